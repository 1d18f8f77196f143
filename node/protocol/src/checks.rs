//! The health checks of `dcache doctor` and the error replies of a cluster, each with its runbook.
//!
//! Findings refer to checks by ID, and an ID never changes its meaning. The troubleshooting page of the manual is
//! generated from these tables.

use crate::control::{Finding, Severity};
use serde::{Deserialize, Serialize};

/// A health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Check {
    /// Stable identifier, such as `NODE-01`.
    pub id: &'static str,
    /// Severity of a finding.
    pub level: Severity,
    /// The condition that the check detects.
    pub finds: &'static str,
    /// The consequence of that condition.
    pub why: &'static str,
    /// Steps that resolve it, in Markdown.
    pub runbook: &'static str,
}

use Severity::{Critical, Info, Warning};

/// All health checks.
pub const CHECKS: &[Check] = &[
    Check {
        id: "NODE-01",
        level: Critical,
        finds: "a node is down, and its slots are not served",
        why: "requests for their keys fail",
        runbook: "Restart the node with its data directory. If it is lost permanently, run `dcache cluster forget \
                  NODE`; keys without a replica are lost.",
    },
    Check {
        id: "NODE-02",
        level: Warning,
        finds: "a node is down, and its replicas were promoted",
        why: "another node failure could lose data",
        runbook: "Restart the node, or run `dcache cluster forget NODE` and add a replacement. Its replicas are \
                  rebuilt automatically after `rebuild-after`.",
    },
    Check {
        id: "NODE-03",
        level: Info,
        finds: "a node has joined but holds no partitions",
        why: "its memory is unused",
        runbook: "Assign partitions to it with `dcache cluster add NODE`, or set `auto-rebalance` to `yes`.",
    },
    Check {
        id: "SLOT-01",
        level: Critical,
        finds: "slots have no primary",
        why: "requests for their keys fail",
        runbook: "Find the nodes that are down with `dcache cluster status`, and restart them. `dcache events` \
                  shows the cause.",
    },
    Check {
        id: "COPY-01",
        level: Critical,
        finds: "partitions have no in-sync node that is up",
        why: "requests for their keys fail",
        runbook: "Restart the nodes that the finding names, with their data directories. The wait has no time limit. \
                  If a node is lost permanently, give it up with `dcache cluster forget` and restore a snapshot.",
    },
    Check {
        id: "COPY-02",
        level: Warning,
        finds: "partitions are under-replicated",
        why: "another node failure could lose data",
        runbook: "Restart any nodes that are down, and follow the sync with `dcache stats replication`. Do not \
                  stop another node until it is complete.",
    },
    Check {
        id: "COPY-03",
        level: Warning,
        finds: "replication lag exceeds one second",
        why: "a failover would lose these writes in eventual namespaces",
        runbook: "Find the lagging node with `dcache stats replication`, and check its CPU and network. Throttle \
                  any operation in progress.",
    },
    Check {
        id: "COPY-04",
        level: Warning,
        finds: "a node has no memory for replicas of keys that must not be evicted",
        why: "those replicas are out of sync, so stopping their primary would lose the keys",
        runbook: "Delete keys, add a node, or restart the full node with more `--memory`. The replicas then sync \
                  automatically.",
    },
    Check {
        id: "META-01",
        level: Critical,
        finds: "the metadata has no Raft quorum",
        why: "failover and configuration changes are impossible",
        runbook: "Restart voters, or repair the network, until a majority is up. If most are lost permanently, run \
                  `dcache cluster recover`.",
    },
    Check {
        id: "META-02",
        level: Warning,
        finds: "losing one more voter would lose the quorum",
        why: "failover would then be impossible",
        runbook: "Restart the voter that is down, or add a node to replace it. Do not stop another node until \
                  then.",
    },
    Check {
        id: "META-03",
        level: Warning,
        finds: "a node cannot write its metadata log",
        why: "the node does not vote",
        runbook: "Free space in its data directory, or repair the disk. The node keeps serving, and rejoins once \
                  it can write.",
    },
    Check {
        id: "META-04",
        level: Warning,
        finds: "removed voters have not been replaced yet",
        why: "the quorum tolerates fewer failures than usual",
        runbook: "Wait a few seconds for the replacement before you stop another node.",
    },
    Check {
        id: "META-05",
        level: Warning,
        finds: "the cluster has too few voters to keep its quorum if one stops",
        why: "the remaining nodes would reject writes, and nothing would fail over",
        runbook: "Join a third node. It becomes a voter automatically, even if it holds no partitions.",
    },
    Check {
        id: "OPER-01",
        level: Info,
        finds: "an operation is in progress",
        why: "partitions are still moving",
        runbook: "Follow it with `dcache op watch ID`. To speed it up, use `dcache op throttle`.",
    },
    Check {
        id: "OPER-02",
        level: Warning,
        finds: "an operation is blocked or paused",
        why: "it may not finish without an operator",
        runbook: "`dcache op show ID` gives the reason. Fix it, or run `dcache op resume ID` or `dcache op cancel \
                  ID`.",
    },
    Check {
        id: "ZONE-01",
        level: Warning,
        finds: "one zone holds enough voters to take the quorum with it",
        why: "nothing would fail over if that zone were lost",
        runbook: "The leader spreads the voters within seconds once all voters are up. Restart any that are down, \
                  and finish a rolling upgrade.",
    },
    Check {
        id: "ZONE-02",
        level: Info,
        finds: "the nodes are in too few zones for the quorum to survive the loss of any one",
        why: "nothing would fail over if the zone with the most voters were lost",
        runbook: "Add a node in a third zone. It becomes a voter automatically, even if it holds no partitions.",
    },
    Check {
        id: "ZONE-03",
        level: Warning,
        finds: "the replicas of some partitions are not spread across zones",
        why: "losing one zone could lose their keys",
        runbook: "Run `dcache rebalance`.",
    },
    Check {
        id: "SNAP-01",
        level: Warning,
        finds: "the latest scheduled snapshot failed or could not start",
        why: "the newest backup is older than intended",
        runbook: "Check that every node can reach the destination, and that it is writable and has space. `dcache events` gives \
                  the reason. The snapshot is retried automatically.",
    },
    Check {
        id: "SNAP-02",
        level: Warning,
        finds: "no scheduled snapshot has completed for more than two intervals",
        why: "the newest backup is older than intended",
        runbook: "Look for a paused, blocked or slow snapshot with `dcache op list`.",
    },
    Check {
        id: "SRC-01",
        level: Warning,
        finds: "a source receives no changes from its database",
        why: "stale values are served until their TTL, and the slot retains WAL",
        runbook: "Start `dcache source run`, or read its log. `dcache source check` names what is missing. If the source \
                  is no longer needed, `dcache source delete -f FILE` also drops its slot.",
    },
    Check {
        id: "SRC-02",
        level: Warning,
        finds: "a source is more than 10 s behind its database",
        why: "values stay stale for that long",
        runbook: "A backlog or a large transaction clears by itself; watch `dcache source list`. Otherwise check the CPU \
                  of the follower and of PostgreSQL's WAL sender.",
    },
    Check {
        id: "SRC-03",
        level: Warning,
        finds: "a source waits for a standby or the cache, or its set-up has become incomplete",
        why: "some values can be stale",
        runbook: "Fix the problem that the finding names; `dcache source check` prints the commands. If changes may have \
                  been missed, the source then invalidates all its values.",
    },
    Check {
        id: "DATA-01",
        level: Warning,
        finds: "a node lost keys in the last 24 hours",
        why: "keys are missing that were not expired, evicted, deleted or invalidated",
        runbook: "`dcache events` shows when and why. Add memory if the keys did not fit, and check the disk if they \
                  were unreadable. Restore a snapshot if the application cannot recompute them.",
    },
    Check {
        id: "DATA-02",
        level: Warning,
        finds: "partitions restarted empty in the last 24 hours",
        why: "no node had their keys in memory or on disk any more",
        runbook: "`dcache events` shows when and why. To prevent this, use replicas, restart nodes one at a time, and \
                  use `--persist log` for keys that must survive a crash. The finding is only a note if no namespace \
                  is persisted.",
    },
    Check {
        id: "JOB-01",
        level: Warning,
        finds: "a background job is failing",
        why: "its work, such as renewing a certificate, is not being done",
        runbook: "The finding names the job and its error. Fix the cause; the job is retried automatically.",
    },
    Check {
        id: "NS-01",
        level: Warning,
        finds: "a namespace has a setting that the cluster cannot satisfy",
        why: "it is less durable than it shows, rejects writes, or matches the wrong keys",
        runbook: "Change the setting with `dcache namespace set NAME`, or add the nodes that it needs.",
    },
    Check {
        id: "NS-02",
        level: Info,
        finds: "a namespace has a setting that has no effect",
        why: "the namespace does not behave as the setting suggests",
        runbook: "Remove or change the setting with `dcache namespace set NAME`.",
    },
    Check {
        id: "VERS-01",
        level: Warning,
        finds: "nodes run different versions",
        why: "new features are unavailable until all are upgraded",
        runbook: "Finish the rolling upgrade. `dcache node list -o wide` shows the version of each node.",
    },
    Check {
        id: "CONF-01",
        level: Warning,
        finds: "a node's configuration has a problem, such as a setting that has no effect",
        why: "the node does not behave as its flags or `node.yaml` suggest",
        runbook: "Correct the setting that the finding names, validate it with `dcache node start --check`, and \
                  restart the node.",
    },
    Check {
        id: "ADDR-01",
        level: Warning,
        finds: "nodes advertise the same cluster or peer address",
        why: "redirects send cluster-aware clients to the wrong node",
        runbook: "Restart each node with `--bind` set to its own address, or with `--announce`.",
    },
    Check {
        id: "ADDR-02",
        level: Info,
        finds: "nodes advertise the same gateway or control API address",
        why: "the CLI and Prometheus can reach only one of them at that address",
        runbook: "Restart each node with `--bind` set to its own address. Ignore this if each node is meant to serve \
                  only its own machine on that port.",
    },
    Check {
        id: "CLOCK-01",
        level: Warning,
        finds: "a node's clock is off by more than a second",
        why: "its log timestamps are misleading",
        runbook: "Synchronise the clock, for example with chrony. TTLs are not affected.",
    },
    Check {
        id: "MEM-01",
        level: Warning,
        finds: "a node is full and rejects writes",
        why: "clients get OOM errors",
        runbook: "Raise the limit of the namespace or the node, or let it evict any key with `dcache namespace set NAME \
                  --eviction auto --evict all`.",
    },
    Check {
        id: "MEM-03",
        level: Warning,
        finds: "over 10 % of evicted keys are requested again within a minute",
        why: "more memory would raise the hit ratio",
        runbook: "Run `dcache advise` to see the expected gain, then add memory or nodes.",
    },
    Check {
        id: "MEM-04",
        level: Warning,
        finds: "resident memory exceeds the limit and buffers by 20 % plus 28 MiB",
        why: "the kernel may kill the process",
        runbook: "Lower `--memory`, or leave more headroom on the host. See [sizing](sizing.md).",
    },
    Check {
        id: "MEM-05",
        level: Warning,
        finds: "keys that must not be evicted take 75 % of a namespace that also caches",
        why: "little memory is left for caching, and writes fail once there is none",
        runbook: "Give the keys a TTL, delete them, or raise the limit. See [namespaces](namespaces.md).",
    },
    Check {
        id: "MEM-06",
        level: Info,
        finds: "a namespace with `--evict all` holds data, on a node where data takes a quarter of the memory",
        why: "a full node evicts its queues and counters like cached values",
        runbook: "Unless those keys are a cache, run `dcache namespace set NAME --evict cached`. An upgrade does that only if \
                  the data fills less than half of the memory.",
    },
    Check {
        id: "DISK-01",
        level: Warning,
        finds: "the disk of a data directory is nearly full",
        why: "a node with a full disk does not vote",
        runbook: "Free space or enlarge the volume.",
    },
    Check {
        id: "DISK-02",
        level: Warning,
        finds: "keys cannot be written to disk or read from it",
        why: "while that lasts, the node would restart without them",
        runbook: "`dcache node show NODE` and `dcache node logs NODE` give the reason. Check the disk, its \
                  permissions and `--persist-key`.",
    },
    Check {
        id: "DISK-03",
        level: Critical,
        finds: "a node cannot read its persisted files",
        why: "it is not ready, and partitions that need those files are unavailable",
        runbook: "Restore the key of `--persist-key`, the files' permissions or the disk; the files are kept. If \
                  they are permanently unreadable, give them up with `dcache node discard-files NODE`.",
    },
    Check {
        id: "DISK-04",
        level: Critical,
        finds: "a node cannot write its write log",
        why: "it refuses writes to logged namespaces",
        runbook: "Free space or repair the disk; writes then resume. In a cluster, `dcache cluster failover NODE` \
                  moves its primaries to their replicas meanwhile.",
    },
    Check {
        id: "LOAD-01",
        level: Info,
        finds: "a node is primary for less than half of its share",
        why: "other nodes carry its load, as after a manual failover",
        runbook: "Run `dcache rebalance`.",
    },
    Check {
        id: "LAT-01",
        level: Warning,
        finds: "a node's p99 latency is eight times that of the others",
        why: "its host is slow or overloaded",
        runbook: "Check `dcache slowlog` and the host. `dcache cluster failover NODE` moves its load away.",
    },
    Check {
        id: "HOT-01",
        level: Warning,
        finds: "one partition gets 20 % of a busy cluster's requests",
        why: "adding nodes does not spread this load",
        runbook: "Find the keys with `dcache keys hot`. Look for an overused hash tag or a pinned namespace.",
    },
    Check {
        id: "HOT-02",
        level: Warning,
        finds: "one key gets 20 % of a busy cluster's requests",
        why: "one node serves all of them",
        runbook: "Find it with `dcache keys hot`. Cache it in the clients with `CLIENT TRACKING`, or split it.",
    },
    Check {
        id: "LUA-01",
        level: Info,
        finds: "scripts average more than eight calls to other nodes",
        why: "each call is a round trip, during which the script's keys stay locked",
        runbook: "While the prefix has no keys, keep each queue in one partition with `dcache pin add 'PREFIX*:'`, or the whole prefix with `dcache namespace set NAME --prefix PREFIX --placement pinned`.",
    },
    Check {
        id: "BIG-01",
        level: Warning,
        finds: "a value over 16 MiB is requested every second",
        why: "other requests queue behind it",
        runbook: "Find it with `dcache keys big`. Split it, or read only the parts that you need.",
    },
    Check {
        id: "ERR-01",
        level: Warning,
        finds: "more than 1 % of requests fail",
        why: "a client is misbehaving, or a node cannot serve it",
        runbook: "`dcache stats errors` shows the commands and clients. Look up the error reply below.",
    },
    Check {
        id: "CLNT-01",
        level: Info,
        finds: "clients were rejected at the connection limit",
        why: "applications cannot connect",
        runbook: "Look for a connection leak with `CLIENT LIST`, or raise the open file limit (`ulimit -n`, \
                  `LimitNOFILE`).",
    },
    Check {
        id: "CLNT-02",
        level: Info,
        finds: "clients were disconnected for not reading their replies",
        why: "their pending replies were lost",
        runbook: "Find them with `dcache node logs --level warn`. Use smaller pipelines, or raise \
                  `client-output-buffer-limit`.",
    },
    Check {
        id: "OS-01",
        level: Warning,
        finds: "over 5 % of a node's memory is in swap",
        why: "requests wait for the disk",
        runbook: "Lower `--memory`, or move other programs off the host.",
    },
    Check {
        id: "OS-02",
        level: Info,
        finds: "CPU steal time exceeds 20 %",
        why: "requests are delayed, and leases may expire",
        runbook: "Move the node to a machine with dedicated cores.",
    },
    Check {
        id: "SEC-01",
        level: Info,
        finds: "nodes were started with --insecure",
        why: "anyone who can reach them can read and change all keys",
        runbook: "Set a password, and restart the nodes with the same `--cluster-secret-file` instead of the flag. See \
                  [security](security.md).",
    },
];

/// The first word and the runbook of each error reply that indicates a problem in the cluster or its configuration.
pub const ERROR_REPLIES: &[(&str, &str)] = &[
    (
        "CLUSTERDOWN",
        "The key's primary is unavailable, or this node has lost the quorum. Retry, if possible on another node. \
         If it persists, run `dcache doctor`.",
    ),
    (
        "MISCONF",
        "The write log is failing or too far behind, or a save has failed. Nothing was written. Check the disk with \
         `dcache doctor`; writes resume when it recovers.",
    ),
    (
        "TRYAGAIN",
        "The slot is changing primary. Retry, unless the message says that part of a script or transaction ran.",
    ),
    (
        "TIMEOUT",
        "A write or invalidation was not confirmed in time, and may have been applied. Read the key, or repeat \
         the request if that is safe. Check `dcache stats replication`.",
    ),
    (
        "NOREPLICAS",
        "Fewer nodes are in sync than the namespace's `--min-in-sync`, which counts the primary. Restart the \
         nodes that are down, or lower the setting.",
    ),
    (
        "OOM",
        "The write does not fit: only keys that must not be evicted are left, the value is too large, or scripts have \
         used up their memory. \
         Check the limits with `dcache namespace show NAME`.",
    ),
    ("MOVED", "A standalone client is connected to the cluster port. Use the gateway port, or a cluster-aware client."),
    (
        "CROSSSLOT",
        "The command needs its keys in one slot. Give them the same hash tag, or pin the database. See \
         [clients](clients.md).",
    ),
    (
        "EXECABORT",
        "A queued command was invalid or was refused, for example with OOM or NOREPLICAS. Nothing ran. \
         Fix the cause that this reply or an earlier one names.",
    ),
    (
        "BUSY",
        "A long script is running; wait, or run `SCRIPT KILL`. After `INVALIDATE`, the tag table is full; retry \
         in a minute.",
    ),
    (
        "LOADING",
        "The node has started but has not reached its cluster yet. Wait for `/readyz`, and check the peer port if \
         it persists.",
    ),
    (
        "DENIED",
        "The node refuses remote clients because no password is set. Run `dcache user passwd default` on its \
         machine.",
    ),
    ("NOAUTH", "The client has not logged in. Configure its user and password."),
    (
        "WRONGPASS",
        "The password is wrong, the token has expired, or the user is disabled. Check `dcache user show NAME`.",
    ),
    (
        "NOPERM",
        "An ACL rule denied the command, key or channel. `dcache user log` and `dcache user can` show the reason.",
    ),
];

/// Returns the troubleshooting page of the manual, in Markdown.
pub fn troubleshooting_page() -> String {
    let mut page = String::from(
        "# Troubleshooting\n\n\
         <!-- Generated from node/protocol/src/checks.rs. -->\n\
         Start with `dcache doctor`, and look up each finding below. For a bug report, attach the output of \
         `dcache bundle create`.\n\n\
         ## Doctor checks\n\n",
    );
    for Check { id, finds, why, runbook, .. } in CHECKS {
        page += &format!("- **{id}**: {finds}; {why}. {runbook}\n");
    }
    page += "\n## Error replies\n\nOther errors mean the same as in Redis. For whether a failed write was applied, see \
             [guarantees](guarantees.md).\n\n";
    for (code, runbook) in ERROR_REPLIES {
        page += &format!("- **{code}**: {runbook}\n");
    }
    page
}

/// Returns a finding with the severity of the check `id`.
///
/// # Panics
///
/// Panics if there is no such check.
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
    /// Number of checks that ran.
    pub checks: u64,
    /// Nodes that did not respond, and so could not be checked.
    pub missing: Vec<String>,
}
