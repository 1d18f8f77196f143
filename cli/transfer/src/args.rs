//! Command-line arguments of `dcache import` and `dcache export`.

use crate::import::text::FileFormat;
use clap::{ArgGroup, Args, ValueEnum, ValueHint};
use dcache_rdb::RdbVersion;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Arguments of `dcache import`.
#[derive(Debug, Args)]
pub struct Import {
    /// Source to import: an RDB file, AOF or appendonlydir from Redis, Valkey or KeyDB, an NDJSON or CSV file, `-` for
    /// stdin, or a running server as redis://HOST:PORT. Files may be gzipped
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,

    /// Format of the file [default: detected from its first bytes and name]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<FileFormat>,

    /// Import only these source databases, and map each to a target database, such as 0=0,3=1; 3 alone means 3=3
    /// [default: all, with unchanged numbers]
    #[arg(long, value_name = "FROM=TO", value_delimiter = ',', value_parser = database)]
    pub database: Vec<(u64, u16)>,

    /// Import only keys that match this pattern, such as `user:*`
    #[arg(long = "match", value_name = "PATTERN")]
    pub pattern: Option<OsString>,

    /// Action to take if a key already exists in the cluster
    #[arg(long, value_name = "WHAT", default_value = "replace")]
    pub on_conflict: OnConflict,

    /// Read the whole file and report its contents without changing anything
    #[arg(long)]
    pub dry_run: bool,

    /// Import nothing; list the server's commands, modules and settings that dcache lacks, and show the equivalent
    /// configuration and the memory needed
    #[arg(long, conflicts_with_all = ["live", "switch", "scan", "database", "pattern", "format"])]
    pub check: bool,

    /// Start from the beginning instead of resuming an interrupted import of this file
    #[arg(long)]
    pub from_start: bool,

    /// Keep replicating the server's writes until Ctrl-C, instead of exiting after the initial sync
    #[arg(long)]
    pub live: bool,

    /// Copy the server's keys with SCAN and DUMP instead of connecting as a replica [default: only if the server
    /// refuses PSYNC]
    #[arg(long, conflicts_with = "switch")]
    pub scan: bool,

    /// Pause writes on the source server for this long, wait for its live import to catch up and compare a sample of
    /// keys, so that clients can switch over
    #[arg(long, value_name = "DUR", num_args = 0..=1, require_equals = true, default_missing_value = "60s", value_parser = dcache_app::flags::value::duration, conflicts_with = "live")]
    pub switch: Option<Duration>,

    /// With --switch, do not pause the source server; stop its writers yourself first
    #[arg(long, requires = "switch")]
    pub no_pause: bool,

    /// File that contains the source server's password on one line
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub source_password_file: Option<PathBuf>,

    /// CA certificates that verify the source server (rediss://), instead of the system's
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub source_cacert: Option<PathBuf>,

    /// Client certificate, for a source server (rediss://) that requires one
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "source_cert_key")]
    pub source_cert: Option<PathBuf>,

    /// Private key of --source-cert
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, requires = "source_cert")]
    pub source_cert_key: Option<PathBuf>,

    /// Directory that buffers data received from the source server until it is imported [default: the system's
    /// temporary directory]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub spool: Option<PathBuf>,
}

impl Import {
    /// Returns the first flag that is set and cannot work without a source server.
    pub fn server_flag(&self) -> Option<&'static str> {
        let flags = [
            ("--live", self.live),
            ("--switch", self.switch.is_some()),
            ("--scan", self.scan),
            ("--source-cert", self.source_cert.is_some()),
        ];
        flags.into_iter().find_map(|(flag, is_set)| is_set.then_some(flag))
    }
}

/// The action to take if an imported key already exists in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnConflict {
    /// Overwrite the existing key
    Replace,
    /// Keep the existing key
    Keep,
}

impl OnConflict {
    /// Returns a sentence for a confirmation prompt that describes the effect on existing keys.
    pub fn consequence(self) -> &'static str {
        match self {
            OnConflict::Replace => "Existing keys with the same names are overwritten.",
            OnConflict::Keep => "Existing keys are kept, unless they are evicted to make room.",
        }
    }
}

/// Arguments of `dcache export`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["rdb", "ndjson", "csv"]))]
pub struct ExportArgs {
    /// Write an RDB file that Redis and Valkey can load, replacing any existing file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub rdb: Option<PathBuf>,

    /// Write one JSON object per line; `-` writes to stdout
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub ndjson: Option<PathBuf>,

    /// Write a CSV file; `-` writes to stdout. Values are not escaped, so a spreadsheet may run them as formulas
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub csv: Option<PathBuf>,

    /// Export only the keys of this namespace
    #[arg(long)]
    pub namespace: Option<String>,

    /// Export only this database [default: all]
    #[arg(long, alias = "database", value_name = "N", value_parser = dcache_app::flags::value::database)]
    pub db: Option<u16>,

    /// Export only keys that match this pattern, such as `user:*`
    #[arg(long = "match", value_name = "PATTERN")]
    pub pattern: Option<OsString>,

    /// RDB format version: 9 for Redis 5 and 6, 10 for Redis 7 and later and Valkey, 12 for Redis 7.4 and later, 80 for
    /// Valkey 9 and later [default: 10, or 12 if any hash field has a TTL]
    #[arg(long, requires = "rdb", value_parser = version)]
    pub version: Option<RdbVersion>,

    /// Choose the oldest RDB format in which this server can load all the data [default: redis]
    #[arg(long = "for", value_name = "SERVER", conflicts_with_all = ["ndjson", "csv", "version"])]
    pub server: Option<Server>,

    /// Export the saved keys of a stopped standalone node from this data directory, which is not changed
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub data_dir: Option<PathBuf>,

    /// Encryption key of that directory: file:PATH, env:NAME or command:LINE
    #[arg(long, requires = "data_dir", value_name = "WHERE")]
    pub persist_key: Vec<dcache_node::KeySource>,
}

/// The server that will load an exported file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Server {
    /// Redis 7 or later; 7.4 if hash fields have TTLs
    Redis,
    /// Any Valkey; 9 or later if hash fields have TTLs
    Valkey,
}

fn version(text: &str) -> Result<RdbVersion, String> {
    let known = [RdbVersion::REDIS_5, RdbVersion::REDIS_7, RdbVersion::REDIS_7_4, RdbVersion::VALKEY_9];
    let version = text.parse().ok().map(RdbVersion).filter(|version| known.contains(version));
    version.ok_or_else(|| "expected 9, 10, 12 or 80".into())
}

/// Parses a database mapping such as `3=1`. A single number maps to itself.
fn database(text: &str) -> Result<(u64, u16), String> {
    let (from, to) = text.split_once('=').unwrap_or((text, text));
    let from = from.parse().map_err(|_| format!("{from:?} is not a database number"))?;
    let last = dcache_protocol::namespace::DATABASES - 1;
    let to = to
        .parse()
        .ok()
        .filter(|to| *to <= last)
        .ok_or_else(|| format!("the target database must be between 0 and {last}"))?;
    Ok((from, to))
}
