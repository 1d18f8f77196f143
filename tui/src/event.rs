//! The events that drive the dashboard, and the effects that it requests in response.
//!
//! The event loop in `lib.rs` performs the effects, and `fetch.rs` makes the API calls.

use crate::change::{Accepted, ClusterChange};
use crate::query::QueryResult;
use crossterm::event::{KeyEvent, MouseEvent};
use dcache_protocol::advice::Advice;
use dcache_protocol::control::{ClusterEvent, ClusterStatus, NamespaceStatus, PartitionTable};
use dcache_protocol::history::ClusterHistory;
use dcache_protocol::log::LogLines;
use dcache_protocol::operation::{OperationStatus, Plan};
use dcache_protocol::usage::{LargestKeys, SlowRequests, Usage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;

/// An input to `App::update`. The state has no clock, so time also arrives as an event.
#[derive(Clone, Debug)]
pub enum Event {
    Key(KeyEvent),
    KeyAfterEsc(KeyEvent),
    /// A click or a turn of the wheel.
    Mouse(MouseEvent),
    Paste(String),
    /// The terminal was resized.
    Resized {
        width: u16,
        height: u16,
    },
    /// A clock tick. `now` is the time since the dashboard was opened, and `unix_ms` is the wall-clock time.
    Tick {
        now: Duration,
        unix_ms: u64,
    },
    Fetched(Box<PollResult>),
    /// The result of the query that the state names.
    Queried(Result<QueryResult, String>),
    Response(ApiResponse),
}

/// The response to an [`ApiCall`]. An error is a list of lines to display, the first of which says what failed.
#[derive(Clone, Debug)]
pub enum ApiResponse {
    Planned { node: String, result: Result<Box<Plan>, Vec<String>> },
    Changed { change: ClusterChange, result: Result<Accepted, Vec<String>> },
}

/// The result of one poll. A recording stores one per line.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PollResult {
    /// Time at which the poll completed, measured from when the dashboard was opened.
    #[serde(with = "milliseconds")]
    pub at: Duration,
    /// The cluster status, or the error from fetching it.
    pub cluster: Result<ClusterStatus, String>,
    /// Whether the cluster rejected the request as unauthenticated or forbidden.
    #[serde(default)]
    pub needs_login: bool,
    /// The partition table, fetched for the Slots screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<Result<PartitionTable, String>>,
    /// The cluster's event log, oldest first. Fetched for the Overview, Replication and Events screens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<Result<Vec<ClusterEvent>, String>>,
    /// The operations, newest first. Fetched for the Rebalance screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations: Option<Result<Vec<OperationStatus>, String>>,
    /// Key usage, fetched for the Keys screen on some polls only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<KeyUsage>,
    /// Miss ratio curves and advice, fetched for the Curve screen on some polls only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<Result<Advice, String>>,
    /// The metrics from before the first poll, if the cluster keeps them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub history: Option<ClusterHistory>,
    /// The namespaces, fetched for their screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub namespaces: Option<Result<Vec<NamespaceStatus>, String>>,
    /// Traffic by client, fetched for the Clients screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Result<Usage, String>>,
    /// The slow and the large requests, fetched for the Slowlog screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slow: Option<[Result<SlowRequests, String>; 2]>,
    /// The nodes' log lines, fetched for the Logs screen.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lines: Option<Result<LogLines, String>>,
}

/// The three key usage reports. Each can fail separately, because seeing key names requires a higher role than seeing
/// metrics.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyUsage {
    pub hot: Result<Usage, String>,
    pub groups: Result<Usage, String>,
    pub largest: Result<LargestKeys, String>,
}

/// The data that a poll must fetch in addition to the cluster status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    pub partitions: bool,
    pub log: bool,
    pub operations: bool,
    pub usage: bool,
    pub advice: bool,
    pub history: bool,
    pub namespaces: bool,
    pub clients: bool,
    pub slow: bool,
    pub lines: bool,
}

impl Wants {
    /// The data of all screens.
    pub const ALL: Wants = Wants {
        partitions: true,
        log: true,
        operations: true,
        usage: true,
        advice: true,
        history: false,
        namespaces: true,
        clients: true,
        slow: true,
        lines: true,
    };
}

mod milliseconds {
    use super::*;

    pub fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_u64(time.as_millis() as u64)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        u64::deserialize(from).map(Duration::from_millis)
    }
}

impl PollResult {
    /// Creates the result of a poll that failed.
    pub fn failed(at: Duration, why: String) -> PollResult {
        PollResult {
            at,
            cluster: Err(why),
            needs_login: false,
            partitions: None,
            log: None,
            operations: None,
            usage: None,
            advice: None,
            history: None,
            namespaces: None,
            clients: None,
            slow: None,
            lines: None,
        }
    }

    /// Returns `true` if the poll succeeded but did not fetch everything in `wants`.
    pub fn lacks(&self, wants: Wants) -> bool {
        let is_missing = (wants.partitions && self.partitions.is_none())
            || (wants.log && self.log.is_none())
            || (wants.operations && self.operations.is_none())
            || (wants.usage && self.usage.is_none())
            || (wants.advice && self.advice.is_none())
            || (wants.namespaces && self.namespaces.is_none())
            || (wants.clients && self.clients.is_none())
            || (wants.slow && self.slow.is_none())
            || (wants.lines && self.lines.is_none());
        self.cluster.is_ok() && is_missing
    }
}

/// An action for the event loop to perform after an event.
#[derive(Clone, Debug, PartialEq)]
pub enum LoopEffect {
    None,
    /// Poll immediately instead of waiting for the refresh interval.
    FetchNow,
    /// Skip this many seconds in a recording. A negative value rewinds.
    Skip(i64),
    /// Send an API call. Its result arrives as an [`Event::Response`].
    Call(ApiCall),
    /// Connect to the cluster of this context.
    Switch(String),
    Suspend,
    Quit,
}

/// A request for a change. All variants except `Plan` require confirmation.
#[derive(Clone, Debug, PartialEq)]
pub enum ApiCall {
    /// Requests a plan for draining the node, without changing anything.
    Plan { node: String },
    /// Starts a drain with the plan that the user confirmed.
    Drain { node: String, plan: Box<Plan> },
    /// Any other change.
    Change(ClusterChange),
}
