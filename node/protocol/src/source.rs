//! Sources: databases whose changes a follower process, `dcache source run`, turns into invalidations.
//!
//! The metadata has a [`SourceRecord`] for each source, which changes only around a *reset*: the invalidation of all its
//! values after changes may have been missed. Followers report their progress in heartbeats, which a node keeps in memory.

use serde::{Deserialize, Serialize};
use std::fmt;

/// Maximum number of sources in a cluster.
pub const SOURCES_MAX: usize = 64;

/// Maximum length of a source's name, which is part of its replication slot's name.
pub const SOURCE_NAME_BYTES_MAX: usize = 32;

/// Maximum length of any other text in a record or a heartbeat.
pub const SOURCE_TEXT_BYTES_MAX: usize = 1024;

/// Age of a heartbeat from which its follower counts as stopped.
pub const HEARTBEAT_TIMEOUT_MS: u64 = 5_000;

/// The stream of changes that a source follows. If any part changes, the source needs a reset.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SourceIdentity {
    /// The name of the database.
    pub database: String,
    /// The name of the replication slot.
    pub slot: String,
    /// PostgreSQL's system identifier.
    pub system_id: String,
    /// PostgreSQL's timeline, which changes when a standby is promoted.
    pub timeline: u32,
    /// The OID of the publication.
    pub publication_oid: u32,
    /// A hash of the publication's contents, the templates, and the problems of the set-up.
    pub fingerprint: String,
}

/// A source in the metadata. Kind `Source`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SourceRecord {
    /// The stream that the source follows.
    pub identity: SourceIdentity,
    /// The reason for a reset that has begun but is not complete.
    pub pending_reset: Option<String>,
    /// A number that increases with each reset that begins.
    pub revision: u64,
    /// A hash of the standbys and their start times at the end of the last reset. A standby that has restarted may have
    /// returned to an earlier position.
    pub standbys: String,
}

/// The body of `POST /v1/sources/{name}/resets`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct CompletedReset {
    /// The revision at which the reset began.
    pub revision: u64,
    /// A hash of the standbys and their start times.
    pub standbys: String,
}

/// The body of `PUT /v1/sources/{name}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ResetRequest {
    /// The stream that the source follows from now on.
    pub identity: SourceIdentity,
    /// The reason why changes may have been missed.
    pub reason: String,
}

/// The state of a source, or of one of its followers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SourceState {
    /// Changes are being invalidated.
    Streaming,
    /// Changes are being received, but a problem delays them or weakens the guarantee.
    Degraded,
    /// The follower is connecting, or creating its slot.
    Starting,
    /// The follower cannot receive changes, and keeps trying.
    Failing,
    /// The follower is waiting, because another connection uses the slot.
    Standby,
    /// No follower is running.
    #[default]
    Stopped,
}

/// The body of `POST /v1/sources/{name}/heartbeat`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Heartbeat {
    /// The follower's host name and process ID.
    pub follower: String,
    /// The follower's state.
    pub state: SourceState,
    /// The reason for the state, if it is not the normal one.
    pub problem: Option<String>,
    /// The age of the oldest change that is not invalidated yet, in milliseconds. `None` until the follower has streamed.
    pub lag_ms: Option<u64>,
    /// The size of the WAL that the slot has not confirmed.
    pub lag_bytes: Option<u64>,
    /// The number of row changes that the follower has received.
    pub changes: u64,
    /// The number of times that it has invalidated a whole table instead of single rows.
    pub table_invalidations: u64,
}

/// A follower's latest heartbeat to one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ReceivedHeartbeat {
    /// The name of the source.
    pub source: String,
    /// The time since the heartbeat arrived, in milliseconds.
    pub age_ms: u64,
    /// The heartbeat.
    pub heartbeat: Heartbeat,
}

/// The state and lag of a source. An item of `SourceList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct SourceStatus {
    /// The source's name.
    pub name: String,
    /// The state of its most active follower.
    pub state: SourceState,
    /// The reason for the state, if it is not the normal one.
    pub problem: Option<String>,
    /// The age of the oldest change that may not be invalidated yet, in milliseconds, if it is known.
    pub lag_ms: Option<u64>,
    /// The size of the WAL that the slot has not confirmed, if it is known.
    pub lag_bytes: Option<u64>,
    /// The running followers, most active first.
    pub followers: Vec<String>,
    /// The number of row changes that the first follower has received.
    pub changes: u64,
    /// The number of times that it has invalidated a whole table instead of single rows.
    pub table_invalidations: u64,
    /// The reason for a reset that is not complete.
    pub pending_reset: Option<String>,
    /// The stream that the source follows.
    pub identity: SourceIdentity,
}

impl SourceState {
    /// All states, from the most active to the least.
    pub const ALL: [SourceState; 6] = [
        SourceState::Streaming,
        SourceState::Degraded,
        SourceState::Starting,
        SourceState::Failing,
        SourceState::Standby,
        SourceState::Stopped,
    ];

    /// Returns the state's name in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            SourceState::Streaming => "streaming",
            SourceState::Degraded => "degraded",
            SourceState::Starting => "starting",
            SourceState::Failing => "failing",
            SourceState::Standby => "standby",
            SourceState::Stopped => "stopped",
        }
    }
}

impl fmt::Display for SourceState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Checks that `name` can name a source.
pub fn check_source_name(name: &str) -> Result<(), String> {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');

    match (1..=SOURCE_NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_allowed) {
        true => Ok(()),
        false => Err(format!("a source's name must be 1 to {SOURCE_NAME_BYTES_MAX} lowercase letters, digits, - or _")),
    }
}
