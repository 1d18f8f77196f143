//! The table of cluster health checks. Findings refer to a check by its ID, whose meaning never changes.

use crate::control::{Finding, Severity};
use serde::{Deserialize, Serialize};

/// The definition of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// The stable ID, such as `NODE-01`.
    pub id: &'static str,
    /// The severity of this check's findings.
    pub level: Severity,
    /// The problem that the check detects.
    pub finds: &'static str,
    /// The reason why the problem matters.
    pub why: &'static str,
}

const fn check(id: &'static str, level: Severity, finds: &'static str, why: &'static str) -> Check {
    Check { id, level, finds, why }
}

use Severity::{Critical, Info, Warning};

/// All health checks.
pub const CHECKS: &[Check] = &[
    check("NODE-01", Critical, "a node is down and its slots are not served", "requests for keys in those slots fail"),
    check("NODE-02", Warning, "a node is down and other nodes serve its slots", "another node failure could lose data"),
    check("SLOT-01", Critical, "slots have no owner", "requests for keys in those slots fail"),
    check(
        "COPY-01",
        Critical,
        "partitions have no in-sync node that is up",
        "requests for keys in those partitions fail",
    ),
    check("COPY-02", Warning, "partitions have too few in-sync replicas", "another node failure could lose data"),
    check(
        "COPY-03",
        Warning,
        "replicas lag by more than a second",
        "a failover would lose those writes in eventual namespaces",
    ),
    check(
        "META-01",
        Critical,
        "the metadata log has no quorum",
        "the cluster cannot be changed and no node can be replaced",
    ),
    check(
        "META-02",
        Warning,
        "losing one more voter would lose the quorum",
        "failover is not possible without a quorum",
    ),
    check("META-03", Warning, "a node's metadata log stopped, for example on a full disk", "the node does not vote"),
    check(
        "META-04",
        Warning,
        "permanently lost voters have not been replaced yet",
        "fewer voters are available than it appears",
    ),
    check("OPER-01", Warning, "an operation is in progress", "partitions are still being moved"),
    check("OPER-02", Warning, "an operation is blocked or paused", "it needs an operator's attention to finish"),
    check("VERS-01", Warning, "nodes run different versions", "new features require the new version on all nodes"),
    check("CLOCK-01", Warning, "a node's clock is off by more than a second", "its log timestamps are misleading"),
    check("MEM-01", Warning, "a node is full and rejects writes", "clients receive errors"),
    check(
        "MEM-03",
        Warning,
        "over 10% of evicted keys are requested within a minute",
        "more memory would raise the hit ratio",
    ),
    check(
        "MEM-04",
        Warning,
        "a process exceeds its limit plus buffers by 20% and 28 MiB",
        "the OS may kill the process",
    ),
    check("DISK-01", Warning, "the disk of a data directory is nearly full", "a node with a full disk does not vote"),
    check(
        "DISK-02",
        Warning,
        "keys cannot be written to or read from disk",
        "the node would restart without those keys",
    ),
    check(
        "LOAD-01",
        Info,
        "a node serves less than half of its assigned partitions",
        "other nodes carry its load; this persists after a manual failover",
    ),
    check(
        "LAT-01",
        Warning,
        "a node's p99 latency is eight times that of the others",
        "its host or disk is slow, or it has noisy neighbours",
    ),
    check(
        "HOT-01",
        Warning,
        "one partition receives 20% of a busy cluster's requests",
        "adding nodes does not spread this load",
    ),
    check(
        "HOT-02",
        Warning,
        "one key receives 20% of a busy cluster's requests",
        "a single core serves the key; use client-side caching",
    ),
    check("BIG-01", Warning, "a value larger than 16 MiB is requested every second", "it delays other requests"),
    check(
        "ERR-01",
        Warning,
        "more than 1% of requests fail",
        "a client sends invalid requests, or a node cannot serve them",
    ),
    check("CLNT-01", Info, "clients were rejected at the connection limit", "applications cannot connect"),
    check(
        "CLNT-02",
        Info,
        "clients were disconnected for not reading their replies",
        "they lose the replies to their pending requests",
    ),
    check("OS-01", Warning, "5% of a node's memory is swapped out", "requests wait for disk I/O"),
    check(
        "OS-02",
        Info,
        "20% of CPU time is stolen by other virtual machines",
        "requests are delayed and leases may expire",
    ),
    check(
        "SEC-01",
        Info,
        "nodes were started with --insecure",
        "anyone who can reach them can read and modify all keys",
    ),
];

/// Creates a finding for the check `id`, with that check's severity. Panics if `id` is not in [`CHECKS`].
pub fn finding(id: &str, node: Option<&str>, message: String, hint: Option<String>) -> Finding {
    let check = CHECKS.iter().find(|check| check.id == id).expect("check id is listed in CHECKS");
    Finding { level: check.level, check: id.into(), message, hint, node: node.map(Into::into) }
}

/// The response to `GET /v1/doctor`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Checkup {
    /// The cluster's name.
    pub cluster: String,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
    /// The number of checks that ran.
    pub checks: u64,
    /// Names of the nodes that did not respond. Their own problems are unknown.
    pub missing: Vec<String>,
}
