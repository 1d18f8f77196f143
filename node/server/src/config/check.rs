//! `node start --check`: validates the configuration and opens every file that a start would read, without changing
//! anything. It is safe to run while the node is running.

use super::data_dir::Identity;
use super::{Config, StartOptions};
use dcache_base::error::ConfigError;
use dcache_base::paths::check_writable;
use dcache_node_io::net::tls::ListenerTls;
use dcache_node_io::net::tls::links::LinkTls;
use dcache_node_io::net::tls::secret::ClusterSecret;
use dcache_node_io::net::tls::token::JoinSecret;
use dcache_storage::KeySource;
use std::path::{Path, PathBuf};

/// The files and subdirectories of the data directory that a start opens, besides those that the check parses.
const STATE_FILES: [&str; 7] = ["raft", "store", "marks.log", "empty.json", "unserved.json", "audit.log", "lock"];

/// Result of `node start --check`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckReport {
    /// The config file that was checked, if any.
    pub file: Option<PathBuf>,
    /// The treatment of each Redis directive that is not among the warnings.
    pub directives: Vec<String>,
    /// Problems that would not prevent the node from starting.
    pub warnings: Vec<String>,
}

/// Validates the configuration like [`Config::load`], reads the files and keys that it names, and returns any warnings.
pub fn check(options: &StartOptions) -> Result<CheckReport, ConfigError> {
    let config = Config::load(options)?;
    let mut warnings = config.warnings.clone();
    let mut directives = Vec::new();
    for (line, is_warning) in config.redis.report_lines() {
        if is_warning {
            warnings.push(line);
        } else {
            directives.push(line);
        }
    }
    if let Some(tls) = config.tls.clone().map(ListenerTls::open).transpose()? {
        warnings.extend(tls.validity_warning().or_else(|| tls.expiry_warning()));
        warnings.extend(tls.name_warning(config.announce.as_deref()));
    }
    warnings.extend(config.otlp.as_ref().and_then(|endpoint| endpoint.client().err()));

    let dir = &config.data_dir;
    let starts_as_new_node = !config.join.is_empty() && Identity::is_removed(dir);
    let state = if starts_as_new_node { None } else { Identity::peek(dir)? };
    check_writable(dir).map_err(|error| {
        ConfigError::failed(format!("cannot write to data directory {}", dir.display()))
            .why(error.to_string())
            .hint("run the check as the node's user, or choose another directory: --data-dir DIR")
    })?;
    KeySource::verify(&config.persist_keys, state.as_ref().map(|_| dir.as_path())).map_err(|why| {
        ConfigError::usage("cannot get the key for encryption at rest")
            .why(why)
            .hint("check --persist-key, and run the check as the node's user, with the node's environment")
    })?;

    if let Some(state) = &state {
        LinkTls::open(dir, state.id)?;
        STATE_FILES.iter().try_for_each(|name| open_all(&dir.join(name), 1))?;
    }
    config.cluster_secret_file.as_deref().map(ClusterSecret::check).transpose()?;

    // A node that is already in a cluster does not read its join token.
    if let Some(path) = config.token_file.filter(|_| state.is_none_or(|state| state.cluster.is_none())) {
        JoinSecret::from_file(path)?;
    }

    Ok(CheckReport { file: options.file.clone().or(options.redis_conf.clone()), directives, warnings })
}

/// Opens the file at `path`, or the files up to `depth` levels below it. A missing file is not an error, because a
/// running node may have just removed it.
fn open_all(path: &Path, depth: u8) -> Result<(), ConfigError> {
    let entries = match depth > 0 && path.is_dir() {
        true => std::fs::read_dir(path).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
        false => std::fs::File::open(path).map(|_| Vec::new()),
    };
    match entries {
        Ok(entries) => entries.iter().try_for_each(|entry| open_all(entry, depth - 1)),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(ConfigError::failed(format!("cannot open {}", path.display()))
            .why(error.to_string())
            .hint("run the check as the node's user, and make that user the owner of the data directory")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_reads_every_file_and_key() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name);
        let valid = StartOptions { data_dir: Some(path("data")), ..StartOptions::default() };
        let failure = |options: StartOptions| format!("{:?}", check(&options).expect_err("invalid"));
        assert!(check(&valid).is_ok() && !path("data").exists());

        let (join, token_file) = (vec!["127.0.0.1".into()], Some(path("missing.token")));
        assert!(failure(StartOptions { join, token_file, ..valid.clone() }).contains("missing.token"));
        let persist_key = vec![format!("file:{}", path("missing.key").display())];
        assert!(failure(StartOptions { persist_key, ..valid.clone() }).contains("missing.key"));
        drop(Identity::open(&path("data"), None).expect("created"));
        for name in ["raft/log", "store/00001.part", "marks.log"] {
            // A link to itself cannot be opened, even by root.
            let file = path("data").join(name);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("created");
            std::os::unix::fs::symlink(&file, &file).expect("linked");
            assert!(failure(valid.clone()).contains(name));
            std::fs::remove_file(file).expect("removed");
        }
        std::fs::write(path("data/keys.json"), "{").expect("written");
        assert!(failure(valid.clone()).contains("keys.json"));
        std::fs::write(path("data/node.json"), "{").expect("written");
        assert!(failure(valid).contains("node.json"));
    }
}
