//! Counts of error replies sent to clients, by error kind, command and client. The counts are exact, not sampled.

use serde::{Deserialize, Serialize};

/// Maximum number of distinct rows that a node tracks.
pub const ROWS_MAX: usize = 512;

/// The `kind` of the overflow row, which counts all errors that have no row of their own. Its command and client are
/// empty.
pub const OTHER: &str = "other";

/// The error count for one combination of error kind, command and client name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ErrorRow {
    /// The first word of the error reply, such as `WRONGTYPE`.
    pub kind: String,
    /// The command's name. Empty if the request named an unknown command.
    pub command: String,
    /// The client's name, or its address if it has no name.
    pub client: String,
    /// The number of errors.
    pub count: u64,
    /// Time of the first error, in Unix milliseconds.
    pub first_unix_ms: u64,
    /// Time of the most recent error, in Unix milliseconds.
    pub last_unix_ms: u64,
}

/// The response to `GET /v1/errors`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClientErrors {
    /// The rows, most frequent first. The [`OTHER`] row comes last.
    pub items: Vec<ErrorRow>,
    /// Names of the nodes that did not respond.
    #[serde(default)]
    pub missing: Vec<String>,
}
