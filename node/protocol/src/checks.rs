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
    check("NODE-01", Critical, "a node is gone, and nobody serves its slots", "requests for their keys fail"),
    check("NODE-02", Warning, "a node is gone, and others serve what it did", "the next one to go may take keys along"),
    check("SLOT-01", Critical, "slots have no owner", "requests for their keys fail"),
    check("COPY-01", Critical, "partitions have no copy in sync that is up", "requests for their keys fail"),
    check(
        "COPY-02",
        Warning,
        "partitions have fewer copies than they should",
        "the next node to go may take keys along",
    ),
    check(
        "COPY-03",
        Warning,
        "copies are more than a second behind",
        "a failover would lose that second of eventual namespaces",
    ),
    check("META-01", Critical, "the metadata has no quorum", "nothing can be changed, and no node can be replaced"),
    check("META-02", Warning, "one more voter lost, and the metadata has no quorum", "then no failover happens"),
    check("META-03", Warning, "a node's metadata log stopped, as when its disk is full", "the node does not vote"),
    check("META-04", Warning, "voters are gone for good and not replaced yet", "the quorum is smaller than it seems"),
    check("OPER-01", Warning, "an operation is not finished", "partitions are still on their way"),
    check("OPER-02", Warning, "an operation waits or is paused", "it ends only when somebody sees to it"),
    check("VERS-01", Warning, "nodes run different versions", "what is new works once all have the newest"),
    check("CLOCK-01", Warning, "a node's clock is off by more than a second", "its logs mislead"),
    check("MEM-01", Warning, "a node is full and refuses writes", "clients get errors"),
    check(
        "MEM-03",
        Warning,
        "over a tenth of evicted keys are asked for within a minute",
        "more memory would bring hits",
    ),
    check(
        "MEM-04",
        Warning,
        "a process has a fifth and 28 MiB more memory than limit and buffers",
        "the system may kill it",
    ),
    check("DISK-01", Warning, "the disk of a data directory is nearly full", "a node whose disk is full does not vote"),
    check("DISK-02", Warning, "keys cannot be written to disk or read from it", "a node would start without them"),
    check(
        "LOAD-01",
        Info,
        "a node serves less than half of its share",
        "the others do its work; it stays so after a failover by hand",
    ),
    check("LAT-01", Warning, "a node's p99 is eight times that of the others", "its host, disk or neighbours are slow"),
    check("HOT-01", Warning, "one partition has a fifth of a busy cluster's requests", "more nodes do not help it"),
    check(
        "HOT-02",
        Warning,
        "one key has a fifth of a busy cluster's requests",
        "one core answers for it: have clients cache it",
    ),
    check("BIG-01", Warning, "a value of over 16 MiB is asked for every second", "others wait behind it"),
    check(
        "ERR-01",
        Warning,
        "more than one of 100 requests fails",
        "a program does what it should not, or a node cannot",
    ),
    check("CLNT-01", Info, "clients were refused for their number", "programs cannot connect"),
    check("CLNT-02", Info, "clients were closed for not reading their replies", "what they had asked is lost to them"),
    check("OS-01", Warning, "a twentieth of a node's memory is in swap", "requests wait for the disk"),
    check(
        "OS-02",
        Info,
        "a fifth of the processors' time goes to other guests",
        "requests wait, and leases may run out",
    ),
    check(
        "SEC-01",
        Info,
        "nodes were started with --insecure",
        "everybody who reaches them can read and change all keys",
    ),
];

/// Creates a finding for the check `id`, with that check's severity. Panics if `id` is not in [`CHECKS`].
pub fn finding(id: &str, node: Option<&str>, message: String, hint: Option<String>) -> Finding {
    let check = CHECKS.iter().find(|check| check.id == id).expect("each check has a row");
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
