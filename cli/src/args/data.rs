//! Arguments of the data commands, such as `get`, `set`, `scan` and `exec`.

use clap::{Args, ValueEnum, ValueHint};
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter};
use dcache_app::candidates;
use dcache_app::flags::value::{database, duration};
use dcache_transfer::encoding::KeyEncoding;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Flags that select the namespace and the encoding of key arguments.
#[derive(Clone, Debug, Args)]
pub struct KeyOptions {
    /// Require the keys to be in this namespace, and select its database if it has one
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,

    /// Database number, 0 to 15 [default: 0]
    #[arg(long, alias = "database", value_name = "N", value_parser = database)]
    pub db: Option<u16>,

    /// Encoding of key arguments, for keys that cannot be typed in a shell
    #[arg(long, value_name = "ENCODING", default_value = "plain")]
    pub key_encoding: KeyEncoding,
}

#[derive(Debug, Args)]
pub struct Get {
    /// Key to read
    #[arg(add = ArgValueCompleter::new(candidates::keys))]
    pub key: OsString,

    /// Print this value and exit with code 0 if the key does not exist
    #[arg(long, value_name = "VALUE")]
    pub default: Option<OsString>,

    /// Print a binary value even if stdout is a terminal; print a collection as unescaped lines
    #[arg(long)]
    pub raw: bool,

    /// Also set the key's TTL
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub touch: Option<Duration>,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Mget {
    /// Keys to read
    #[arg(value_name = "KEY", required = true, add = ArgValueCompleter::new(candidates::keys))]
    pub keys: Vec<OsString>,

    /// Print the values in order, each followed by a NUL byte; a missing key has an empty value
    #[arg(long)]
    pub null: bool,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Set {
    /// Key to set
    #[arg(add = ArgValueCompleter::new(candidates::keys))]
    pub key: OsString,

    /// Value to store, or `-` to read it from stdin
    #[arg(required_unless_present = "file", conflicts_with = "file", allow_negative_numbers = true)]
    pub value: Option<OsString>,

    /// Store the value `-` itself instead of reading stdin
    #[arg(long, conflicts_with = "file")]
    pub literal: bool,

    /// Read the value from a file
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath)]
    pub file: Option<PathBuf>,

    /// TTL, such as 500ms, 30s, 10m or 1h30m; if omitted, the key expires only if its namespace sets a TTL
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub ttl: Option<Duration>,

    /// Set the key only if it does not exist; otherwise exit with code 7
    #[arg(long, visible_alias = "nx", conflicts_with = "if_present")]
    pub if_absent: bool,

    /// Set the key only if it exists; otherwise exit with code 7
    #[arg(long, visible_alias = "xx")]
    pub if_present: bool,

    /// Print the previous value, byte for byte
    #[arg(long)]
    pub get: bool,

    /// Tag the key so that it can be invalidated together with others; may be repeated
    #[arg(long = "tag", value_name = "TAG")]
    pub tags: Vec<OsString>,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Del {
    /// Keys to delete
    #[arg(value_name = "KEY", required_unless_present = "pattern", add = ArgValueCompleter::new(candidates::keys))]
    pub keys: Vec<OsString>,

    /// Delete every key that matches a pattern such as `tmp:*`, after confirmation
    #[arg(long, value_name = "PATTERN", conflicts_with = "keys")]
    pub pattern: Option<OsString>,

    /// Maximum number of keys to delete
    #[arg(long, value_name = "N", requires = "pattern", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,

    /// Count the matching keys without deleting them
    #[arg(long, requires = "pattern")]
    pub dry_run: bool,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Invalidate {
    /// Keys to invalidate
    #[arg(
        value_name = "KEY",
        required_unless_present_any = ["tags", "prefixes"],
        add = ArgValueCompleter::new(candidates::keys)
    )]
    pub keys: Vec<OsString>,

    /// Invalidate all keys with this tag; may be repeated
    #[arg(long = "tag", value_name = "TAG")]
    pub tags: Vec<OsString>,

    /// Invalidate all keys with this prefix; may be repeated
    #[arg(long = "prefix", value_name = "TEXT")]
    pub prefixes: Vec<OsString>,

    /// In namespaces with a stale-while-revalidate window, keep serving the stale value until it is refreshed
    #[arg(long)]
    pub soft: bool,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Exists {
    /// Keys to check
    #[arg(value_name = "KEY", required = true, add = ArgValueCompleter::new(candidates::keys))]
    pub keys: Vec<OsString>,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Ttl {
    /// Key to inspect or change
    #[arg(add = ArgValueCompleter::new(candidates::keys))]
    pub key: OsString,

    /// Set the TTL
    #[arg(long, value_name = "DUR", value_parser = duration, conflicts_with = "persist")]
    pub set: Option<Duration>,

    /// Remove the TTL, so that the key does not expire
    #[arg(long = "clear", visible_alias = "persist")]
    pub persist: bool,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Incr {
    /// Key to increment
    #[arg(add = ArgValueCompleter::new(candidates::keys))]
    pub key: OsString,

    /// Amount to add; may be negative
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    pub by: i64,

    /// Set this TTL if the key does not have one
    #[arg(long, value_name = "DUR", value_parser = duration)]
    pub ttl: Option<Duration>,

    #[command(flatten)]
    pub options: KeyOptions,
}

#[derive(Debug, Args)]
pub struct Scan {
    /// Glob pattern: supports `*`, `?`, `[a-z]` and `\` to escape [default: all]
    pub pattern: Option<OsString>,

    /// List only keys in this namespace
    #[arg(short, long, value_name = "NAME", add = ArgValueCandidates::new(candidates::namespaces))]
    pub namespace: Option<String>,

    /// Database number, 0 to 15 [default: 0]
    #[arg(long, alias = "database", value_name = "N", value_parser = database)]
    pub db: Option<u16>,

    /// Extra fields to show for each key
    #[arg(long, value_name = "FIELDS", value_delimiter = ',')]
    pub with: Vec<With>,

    /// Stop after about this many keys and print a cursor to resume from
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: Option<u64>,

    /// Resume from the cursor printed by a scan with --limit
    #[arg(long, value_name = "CURSOR", default_value = "0")]
    pub cursor: String,

    /// End each key with a NUL byte instead of a newline, for `xargs -0`
    #[arg(long)]
    pub null: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum With {
    /// Length of a string, or memory usage of a collection
    Size,
    /// Remaining TTL
    Ttl,
    /// Primary node for the key
    Node,
}

#[derive(Debug, Args)]
pub struct Exec {
    /// Redis command and its arguments; put `--` before arguments that look like flags
    #[arg(value_name = "COMMAND", required = true)]
    pub command: Vec<OsString>,

    /// Database number, 0 to 15 [default: 0]
    #[arg(long, alias = "database", value_name = "N", value_parser = database)]
    pub db: Option<u16>,

    /// Print strings unchanged, one per line; the default if stdout is not a terminal
    #[arg(long, conflicts_with = "no_raw")]
    pub raw: bool,

    /// Print quoted strings and numbered lists; the default on a terminal
    #[arg(long)]
    pub no_raw: bool,

    /// Read the last argument from stdin
    #[arg(long)]
    pub stdin: bool,
}
