//! The verbs that bring data from a Redis server's file and write one: `import` and `export`.

use crate::import::text::FileFormat;
use clap::{ArgGroup, Args, ValueEnum, ValueHint};
use dcache_rdb::RdbVersion;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub struct Import {
    /// The file that Redis, Valkey or KeyDB saved (RDB), or rows of text; `-` reads stdin; or such a server, as redis://HOST:PORT
    #[arg(value_hint = ValueHint::FilePath)]
    pub file: PathBuf,

    /// What the file is [default: by its first bytes; of stdin rdb]
    #[arg(long, value_name = "FORMAT")]
    pub format: Option<FileFormat>,

    /// Only these databases of the file, and where their keys go, as 0=0,3=1; 3 alone is 3=3 [default: all, each to its own]
    #[arg(long, value_name = "FROM=TO", value_delimiter = ',', value_parser = database)]
    pub database: Vec<(u64, u16)>,

    /// Only keys that match, as `user:*`
    #[arg(long = "match", value_name = "PATTERN")]
    pub pattern: Option<OsString>,

    /// What becomes of a key that is in the cluster already
    #[arg(long, value_name = "WHAT", default_value = "replace")]
    pub on_conflict: OnConflict,

    /// Read the whole file and tell what is in it; change nothing
    #[arg(long)]
    pub dry_run: bool,

    /// Begin anew, even if an import of this file was interrupted
    #[arg(long)]
    pub from_start: bool,

    /// Follow a server's writes until Ctrl-C, instead of ending once all it has is there
    #[arg(long)]
    pub live: bool,

    /// Have a server take no writes for so long, and wait until its live import has them all: now move the clients
    #[arg(long, value_name = "DUR", num_args = 0..=1, require_equals = true, default_missing_value = "60s", value_parser = dcache_app::flags::value::duration, conflicts_with = "live")]
    pub switch: Option<Duration>,

    /// File with the server's password in one line
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub source_password_file: Option<PathBuf>,

    /// Authorities that signed the server's certificate (rediss://), instead of this machine's
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub source_cacert: Option<PathBuf>,

    /// Folder for what the server sent and the cluster does not have yet [default: the one for temporary files]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    pub spool: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum OnConflict {
    /// The file's value takes its place
    Replace,
    /// It stays as it is
    Keep,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what").required(true).args(["rdb", "ndjson", "csv"]))]
pub struct ExportArgs {
    /// Write a file that Redis and Valkey load (RDB); it takes the place of one that is there
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub rdb: Option<PathBuf>,

    /// Write one JSON object a line; `-` writes to stdout
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub ndjson: Option<PathBuf>,

    /// Write a table; `-` writes to stdout
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub csv: Option<PathBuf>,

    /// Only keys of this namespace
    #[arg(long)]
    pub namespace: Option<String>,

    /// Only keys that match, as `user:*`
    #[arg(long = "match", value_name = "PATTERN")]
    pub pattern: Option<OsString>,

    /// The format's version: 9 for Redis 5 and 6, 10 for Redis 7 and later and Valkey, 12 for Redis 7.4 and later, 80 for Valkey 9 and later
    /// [default: 10, or 12 if fields of hashes expire]
    #[arg(long, requires = "rdb", value_parser = version)]
    pub version: Option<RdbVersion>,
}

fn version(text: &str) -> Result<RdbVersion, String> {
    let known = [RdbVersion::REDIS_5, RdbVersion::REDIS_7, RdbVersion::REDIS_7_4, RdbVersion::VALKEY_9];
    let version = text.parse().ok().map(RdbVersion).filter(|version| known.contains(version));
    version.ok_or_else(|| "it can be 9, 10, 12 or 80".into())
}

/// `3=1`, or `3` for `3=3`.
fn database(text: &str) -> Result<(u64, u16), String> {
    let (from, to) = text.split_once('=').unwrap_or((text, text));
    let from = from.parse().map_err(|_| format!("{from:?} is no number of a database"))?;
    let last = dcache_protocol::namespace::DATABASES - 1;
    let to = to.parse().ok().filter(|to| *to <= last).ok_or_else(|| format!("dcache has databases 0 to {last}"))?;
    Ok((from, to))
}
