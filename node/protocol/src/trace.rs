//! Types for live request tracing, which shows an operator the completed requests that match a filter.

use crate::usage::SlowRequest;
use serde::{Deserialize, Serialize};

/// Maximum number of requests traced per second. Requests over the limit are only counted.
pub const A_SECOND: u32 = 1000;

/// Maximum length of a name or pattern in a [`TraceFilter`], in bytes.
pub const WORD_BYTES_MAX: usize = 512;

/// A filter for traced requests. A request must match every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TraceFilter {
    /// The client's name, or its address with or without the port.
    pub client: Option<String>,
    /// A key that the request accesses.
    pub key: Option<String>,
    /// A key group, such as `user:*:profile`.
    pub group: Option<String>,
    /// The minimum duration of the request, in microseconds.
    pub slower_us: u64,
}

/// The response to `GET /v1/trace`: the requests traced since the previous poll.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TracedRequests {
    /// The requests, oldest first.
    pub items: Vec<SlowRequest>,
    /// The number of matching requests that were dropped because the trace was over its limit.
    pub left_out: u64,
    /// Names of the nodes that did not respond.
    pub missing: Vec<String>,
}
