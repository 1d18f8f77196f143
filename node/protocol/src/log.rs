//! Types for reading node logs and changing log filters remotely, without shell access to the nodes.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::str::FromStr;

/// Maximum number of log lines that a node retains and returns in one response.
pub const LINES_MAX: usize = 1000;

/// The severity of a log line. More severe levels compare as smaller.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogLevel {
    /// An error.
    Error,
    /// A warning.
    Warn,
    /// An informational message.
    Info,
    /// A debugging message.
    Debug,
    /// A very detailed debugging message.
    #[default]
    Trace,
}

impl LogLevel {
    /// Returns the level's lowercase name.
    pub fn as_str(self) -> &'static str {
        match self {
            LogLevel::Error => "error",
            LogLevel::Warn => "warn",
            LogLevel::Info => "info",
            LogLevel::Debug => "debug",
            LogLevel::Trace => "trace",
        }
    }
}

impl FromStr for LogLevel {
    type Err = ();

    fn from_str(word: &str) -> Result<LogLevel, ()> {
        use LogLevel::{Debug, Error, Info, Trace, Warn};
        [Error, Warn, Info, Debug, Trace].into_iter().find(|level| level.as_str().eq_ignore_ascii_case(word)).ok_or(())
    }
}

/// One line of a node's log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogLine {
    /// Name of the node that wrote the line.
    #[serde(default)]
    pub node: String,
    /// The line's sequence number within the process that wrote it.
    pub number: u64,
    /// Time of the line, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The line's severity.
    pub level: LogLevel,
    /// The message text.
    pub message: String,
    /// The line's structured fields, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fields: BTreeMap<String, String>,
    /// The module that wrote the line.
    pub target: String,
}

/// A query for the newest log lines that match.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogQuery {
    /// The maximum age of a line in milliseconds, or `None` for no limit.
    #[serde(default)]
    pub age_ms: Option<u64>,
    /// The minimum severity.
    #[serde(default)]
    pub level: LogLevel,
    /// The maximum number of lines to return.
    pub limit: usize,
}

/// Log lines collected from several nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogLines {
    /// The lines, oldest first.
    pub items: Vec<LogLine>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// The log filter currently in effect on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogFilter {
    /// The node's name.
    #[serde(default)]
    pub node: String,
    /// A level, or directives in the syntax of `DCACHE_LOG`.
    pub filter: String,
    /// Milliseconds until the node reverts to its startup filter. `None` if the startup filter is in effect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub back_in_ms: Option<u64>,
}

/// The log filters of several nodes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogFilters {
    /// The filter of each node that responded.
    pub items: Vec<LogFilter>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// A request to change the log filter temporarily.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogFilterChange {
    /// A level, or directives in the syntax of `DCACHE_LOG`. `None` restores the startup filter.
    #[serde(default)]
    pub filter: Option<String>,
    /// Duration of the change, in milliseconds.
    pub for_ms: u64,
    /// Name of the node to change, or `None` for all nodes.
    #[serde(default)]
    pub node: Option<String>,
}

/// Maximum duration of a log filter change, in milliseconds. Verbose logging would otherwise fill the disk.
pub const FILTER_MS_MAX: u64 = 24 * 60 * 60 * 1000;
