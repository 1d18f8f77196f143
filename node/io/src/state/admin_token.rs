//! The admin token, which restores access when all passwords are lost.
//!
//! The token is stored in the data directory. It authenticates as `admin` on this node's control API port, from the
//! local machine only. Anyone who can read the file could already read and modify all of the node's data.

use dcache_base::error::ConfigError;
use dcache_protocol::token::{RANDOM_BYTES, is_hash_of, text_of};
use dcache_protocol::user::hash_password;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The admin token of this process. Only its hash is kept in memory. The default matches no text.
#[derive(Debug, Default)]
pub struct AdminToken {
    /// Path of the token file.
    pub path: PathBuf,
    hash: String,
}

impl AdminToken {
    /// Generates a token and writes it to `admin.token` in `dir`, replacing the token of the previous run.
    pub fn make(dir: &Path) -> Result<AdminToken, ConfigError> {
        AdminToken::make_at(dir.join("admin.token"))
    }

    /// Generates a token and writes it to `path`.
    pub(super) fn make_at(path: PathBuf) -> Result<AdminToken, ConfigError> {
        let mut random = [0; RANDOM_BYTES];
        rand::fill(&mut random);
        let text = text_of(&random);
        write(&path, &text).map_err(|error| {
            ConfigError::failed(format!("cannot write {}", path.display()))
                .why(error.to_string())
                .hint("check the directory's permissions and free space")
        })?;
        Ok(AdminToken { path: std::path::absolute(&path).unwrap_or(path), hash: hash_password(text.as_bytes()) })
    }

    /// Returns `true` if `text` is this token.
    pub fn is(&self, text: &[u8]) -> bool {
        is_hash_of(&self.hash, text)
    }
}

/// Writes the token to a new file that only its owner can read, regardless of the old file's permissions.
fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let temporary = path.with_extension("token.tmp");
    match fs::remove_file(&temporary) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let mut file: File = File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    writeln!(file, "{text}")?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn each_start_creates_new_owner_only_token() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("admin.token");
        fs::write(&path, "").expect("written");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).expect("set");
        let first = AdminToken::make(dir.path()).expect("made");
        let text = fs::read_to_string(&path).expect("there");
        assert_eq!(fs::metadata(&path).expect("there").permissions().mode() & 0o777, 0o600);
        assert!(first.is(text.trim().as_bytes()) && !first.is(text.as_bytes()) && !first.is(b""));
        let second = AdminToken::make(dir.path()).expect("made");
        assert!(!second.is(text.trim().as_bytes()));
    }
}
