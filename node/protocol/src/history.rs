//! Recent metrics of each node, which fill the dashboard's charts when it starts.

use crate::control::Window;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response to `GET /v1/history`. Kind `History`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterHistory {
    /// The samples of about the last two minutes by node name, oldest first.
    pub nodes: BTreeMap<String, Vec<HistorySample>>,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}

/// One node's metrics over about a second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct HistorySample {
    /// Time since the sample was taken, in milliseconds.
    pub age_ms: u64,
    /// The rates since the previous sample.
    pub rates: Window,
    /// The p99 latency of the preceding 10 s in microseconds, or `None` if there were no requests.
    pub p99_us: Option<f64>,
    /// Cache memory in use.
    pub memory_used_bytes: u64,
}
