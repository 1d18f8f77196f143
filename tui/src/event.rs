//! Everything that can happen to the dashboard, and everything it can have done. Doing it is in `fetch.rs` and the loop.

use crate::change::{Accepted, ClusterChange};
use crossterm::event::KeyEvent;
use dcache_protocol::advice::Advice;
use dcache_protocol::control::{ClusterEvent, ClusterStatus, PartitionTable};
use dcache_protocol::operation::{OperationId, OperationStatus, Plan};
use dcache_protocol::usage::{LargestKeys, Usage};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;

/// One thing that happened. Time comes with events; the state has no clock of its own.
#[derive(Clone, Debug)]
pub enum Event {
    Key(KeyEvent),
    /// The terminal has another size now.
    Resized {
        width: u16,
        height: u16,
    },
    /// Time passed: since the dashboard was opened, and the wall clock in milliseconds since 1970.
    Tick {
        now: Duration,
        unix_ms: u64,
    },
    Fetched(Box<PollResult>),
    Response(ApiResponse),
}

/// What the cluster answered to an [`ApiCall`]. A failure is lines to be read, the first of them what failed.
#[derive(Clone, Debug)]
pub enum ApiResponse {
    Planned { node: String, result: Result<Box<Plan>, Vec<String>> },
    Changed { change: ClusterChange, result: Result<Accepted, Vec<String>> },
}

/// What one poll brought; also a line of a recording.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PollResult {
    /// When it was complete, since the dashboard was opened.
    #[serde(with = "milliseconds")]
    pub at: Duration,
    /// The whole cluster, or why there is no answer.
    pub cluster: Result<ClusterStatus, String>,
    /// It answers, and refuses to tell whoever asks.
    #[serde(default)]
    pub needs_login: bool,
    /// Only asked for while the Slots screen is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub partitions: Option<Result<PartitionTable, String>>,
    /// What happened to the cluster, oldest first. Only asked for while the Replication screen is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<Result<Vec<ClusterEvent>, String>>,
    /// The newest first. Only asked for while the Rebalance screen is shown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operations: Option<Result<Vec<OperationStatus>, String>>,
    /// Only asked for while the Keys screen is shown, and not with every poll.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<KeyUsage>,
    /// Only asked for while the Curve screen is shown, and not with every poll.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<Result<Advice, String>>,
}

/// Which keys are asked for and held, or why that is not told: names of keys are for fewer than figures are.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyUsage {
    pub hot: Result<Usage, String>,
    pub groups: Result<Usage, String>,
    pub largest: Result<LargestKeys, String>,
}

/// What a screen needs of a poll beside the cluster's status.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Wants {
    pub partitions: bool,
    pub log: bool,
    pub operations: bool,
    pub usage: bool,
    pub advice: bool,
}

impl Wants {
    pub const ALL: Wants = Wants { partitions: true, log: true, operations: true, usage: true, advice: true };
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
    /// A poll that brought nothing.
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
        }
    }

    /// Whether something is not in it that is needed now, though the cluster answers.
    pub fn lacks(&self, wants: Wants) -> bool {
        let is_missing = (wants.partitions && self.partitions.is_none())
            || (wants.log && self.log.is_none())
            || (wants.operations && self.operations.is_none())
            || (wants.usage && self.usage.is_none())
            || (wants.advice && self.advice.is_none());
        self.cluster.is_ok() && is_missing
    }
}

/// What the loop must do after an event.
#[derive(Clone, Debug, PartialEq)]
pub enum LoopEffect {
    None,
    /// Do not wait for the next poll.
    FetchNow,
    /// So many seconds on in the recording, or back.
    Skip(i64),
    /// Ask the cluster; the answer is an [`Event::Response`].
    Call(ApiCall),
    Suspend,
    Quit,
}

/// What the cluster is asked beside polls. All but the first were confirmed.
#[derive(Clone, Debug, PartialEq)]
pub enum ApiCall {
    /// What a drain of the node would do. Changes nothing.
    Plan {
        node: String,
    },
    /// A drain begins, by the plan that was shown.
    Drain {
        node: String,
        plan: Box<Plan>,
    },
    Failover {
        node: String,
    },
    Pause {
        id: OperationId,
    },
    Resume {
        id: OperationId,
    },
    Cancel {
        id: OperationId,
    },
}

impl ApiCall {
    pub fn into_response(self, result: Result<Accepted, Vec<String>>) -> ApiResponse {
        let change = match self {
            ApiCall::Plan { node } | ApiCall::Drain { node, .. } => ClusterChange::Drain { node },
            ApiCall::Failover { node } => ClusterChange::Failover { node },
            ApiCall::Pause { id } => ClusterChange::Pause { id },
            ApiCall::Resume { id } => ClusterChange::Resume { id },
            ApiCall::Cancel { id } => ClusterChange::Cancel { id },
        };
        ApiResponse::Changed { change, result }
    }

    pub fn failed(self, why: Vec<String>) -> ApiResponse {
        match self {
            ApiCall::Plan { node } => ApiResponse::Planned { node, result: Err(why) },
            other => other.into_response(Err(why)),
        }
    }
}
