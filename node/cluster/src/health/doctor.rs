//! Additional checks for `dcache doctor`. They flag unusual metrics, which do not always indicate a problem.

use crate::metadata::Metadata;
use dcache_protocol::Share;
use dcache_protocol::checks;
use dcache_protocol::control::{
    ClusterStatus, Finding, Job, LossCause, NodeReport, NodeStatus, PartitionTable, Severity,
};
use dcache_protocol::misses::{Misses, NamespaceMisses};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::text::counted;
use dcache_protocol::usage::{LargestKeys, Usage};
use std::collections::BTreeMap;

/// Cluster-wide requests per second below which no key or partition is reported as hot.
const BUSY_FROM: f64 = 1000.0;

/// Fraction of all requests at which a key or partition is hot.
const HOT_SHARE: f64 = 0.2;

/// Ratio of a node's p99 latency to the other nodes' median at which the node is reported as slow.
const SLOWER: f64 = 8.0;

/// The p99 latency, in microseconds, below which a node is never reported as slow.
const QUICK_US: f64 = 1000.0;

/// Tolerated average number of calls to other nodes per script. The check needs at least `SCRIPT_RUNS_MIN` runs.
const REMOTE_CALLS: u64 = 8;
const SCRIPT_RUNS_MIN: u64 = 100;

const BIG_BYTES: u64 = 16 << 20;

/// Fixed memory overhead of the process, independent of the number of keys.
const PROGRAM_BYTES: u64 = 28 << 20;

/// Tolerated fraction of a node's memory in swap. `STOLEN` is that of CPU time taken by other virtual machines.
const SWAPPED: f64 = 0.05;
const STOLEN: f64 = 0.2;

/// Replication lag, in milliseconds, at which a finding is raised.
const BEHIND_MS: u64 = 1000;

/// Tolerated fraction of failed requests. Fewer than `ERRORS_FROM` errors per second are never reported.
const FAILING: f64 = 0.01;
const ERRORS_FROM: f64 = 1.0;

/// Tolerated fraction of evicted keys that are requested again within a minute. The check needs at least `SAMPLED_MIN`
/// sampled misses.
const TOO_SOON: f64 = 0.1;
const SAMPLED_MIN: u64 = 1000;

/// Time for which a loss of keys is reported, in milliseconds.
const LOSS_REPORTED_MS: u64 = 24 * 3_600_000;

/// The data that the checks examine.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    /// The cluster status, including each node's report.
    pub status: &'a ClusterStatus,
    /// The cluster metadata.
    pub metadata: &'a Metadata,
    /// The partition table, with request rates.
    pub partitions: &'a PartitionTable,
    /// The most frequently requested keys.
    pub hot: &'a Usage,
    /// The largest keys.
    pub largest: &'a LargestKeys,
    /// The causes of cache misses, per namespace.
    pub misses: &'a Misses,
}

fn finding(id: &str, node: Option<&str>, message: String, hint: &str) -> Finding {
    checks::finding(id, node, message, Some(hint.into()))
}

/// Reports a cluster that tolerates no stop even with all voters up. `META-02` covers voters that are down.
fn too_few_voters(nodes: &[NodeStatus]) -> Option<Finding> {
    let voters: Vec<&str> = nodes.iter().filter(|node| node.voter).map(|node| node.name.as_str()).collect();
    if nodes.len() != 2 || voters.is_empty() {
        return None;
    }

    let message =
        format!("stopping {} would lose the quorum, and the other node would reject writes", voters.join(" or "));
    Some(finding("META-05", None, message, "join a third node: dcache node start --join ADDRESS"))
}

/// Runs all checks and returns their findings together with those of the status, most severe first.
pub fn diagnose(evidence: Evidence<'_>) -> Vec<Finding> {
    let nodes = &evidence.status.nodes;
    let mut findings = evidence.status.findings.clone();
    findings.extend(evidence.status.idle_nodes().into_iter().map(|(node, share)| {
        let message =
            format!("{} serves {} but should serve {share}", node.name, counted(node.partitions, "partition"));
        finding("LOAD-01", Some(&node.name), message, "rebalance the cluster: dcache rebalance")
    }));

    findings.extend(
        nodes
            .iter()
            .filter_map(|node| Some((node, node.report.as_ref()?)))
            .flat_map(|(node, report)| {
                [
                    lost_keys(report),
                    failing_jobs(report),
                    behind(report),
                    bloated(report),
                    unwritten(report),
                    slow(nodes, node, report),
                    failing(report),
                    refused(report),
                    cut_off(report),
                    swapped(report),
                    stolen(report),
                    short_of_disk(report),
                ]
            })
            .flatten(),
    );

    findings.extend(nodes.iter().filter(|node| node.share == Share::Joined && node.serves()).map(|node| {
        let name = &node.name;
        let hint = format!("assign partitions to it: dcache cluster add {}", node.name);
        finding("NODE-03", Some(name), format!("{name} has joined but holds no partitions"), &hint)
    }));

    findings.extend(too_few_voters(nodes));
    findings.extend(lost_partitions(evidence.metadata, evidence.status.at_unix_ms));
    findings.extend(remote_scripts(nodes, evidence.metadata));
    findings.extend(hot_partition(evidence.partitions));
    findings.extend(hot_keys(evidence.hot, evidence.largest));
    findings.extend(evidence.misses.items.iter().filter_map(evicted_too_soon));
    findings.extend(
        evidence
            .status
            .open_nodes()
            .map(|nodes| finding("SEC-01", None, nodes, "require clients to authenticate: dcache help security")),
    );

    findings.sort_by_key(|finding| std::cmp::Reverse(finding.level));
    findings
}

fn lost_keys(report: &NodeReport) -> Option<Finding> {
    let is_old = report.last_loss_unix_ms.is_some_and(|at| report.at_unix_ms.saturating_sub(at) > LOSS_REPORTED_MS);
    (report.lost_keys.total() > 0 && !is_old).then(|| {
        let counts = LossCause::ALL.into_iter().map(|cause| (report.lost_keys.of(cause), cause.explanation()));
        let causes: Vec<String> =
            counts.filter(|(keys, _)| *keys > 0).map(|(keys, why)| format!("{keys} ({why})")).collect();
        let message = format!("{} has lost keys since it started: {}", report.name, causes.join(", "));
        finding("DATA-01", Some(&report.name), message, "see when they were lost: dcache events --level warning")
    })
}

fn lost_partitions(metadata: &Metadata, now_ms: u64) -> Option<Finding> {
    let age_ms = now_ms.saturating_sub(metadata.lost_partitions?.last_unix_ms);
    (age_ms <= LOSS_REPORTED_MS).then(|| {
        let message = format!("partitions restarted empty {} ago", format_duration_ms(age_ms / 1000 * 1000));
        let found = finding("DATA-02", None, message, "see how many and why: dcache events --level warning");
        // Without persistence, empty partitions are the expected result of restarting the whole cluster.
        if metadata.persists() { found } else { Finding { level: Severity::Info, ..found } }
    })
}

fn failing_jobs(report: &NodeReport) -> Option<Finding> {
    let has_own_check = [Job::Persist.name(), Job::SnapshotStart.name()];
    let jobs = report.jobs.iter().filter(|job| !has_own_check.contains(&job.name.as_str()));
    let errors: Vec<String> = jobs.filter_map(|job| Some(format!("{}: {}", job.name, job.error.as_ref()?))).collect();
    (!errors.is_empty()).then(|| {
        let message = format!("background jobs are failing on {}: {}", report.name, errors.join("; "));
        finding("JOB-01", Some(&report.name), message, "see the node's log: dcache node logs --level warn")
    })
}

fn behind(report: &NodeReport) -> Option<Finding> {
    let worst = report.replication.links.iter().max_by_key(|link| link.lag_ms)?;
    (worst.lag_ms >= BEHIND_MS).then(|| {
        let message =
            format!("replicas on {} are {} behind {}", worst.node, format_duration_ms(worst.lag_ms), report.name);
        finding("COPY-03", Some(&worst.node), message, "check that node's load and network: dcache stats replication")
    })
}

fn bloated(report: &NodeReport) -> Option<Finding> {
    let expected = report.memory_limit_bytes + report.buffer_bytes;
    (report.memory_limit_bytes > 0 && report.resident_bytes > expected + expected / 5 + PROGRAM_BYTES).then(|| {
        let message = format!(
            "{} uses {} of memory; its limit is {}, plus {} of buffers",
            report.name,
            format_size(report.resident_bytes),
            format_size(report.memory_limit_bytes),
            format_size(report.buffer_bytes)
        );
        finding("MEM-04", Some(&report.name), message, "reserve enough memory on the host, or lower --memory")
    })
}

fn unwritten(report: &NodeReport) -> Option<Finding> {
    let name = &report.name;
    let hint = "see the node's log for each error, and dcache help persistence";

    let save = report.jobs.iter().find(|job| job.name == Job::Persist.name());
    if let Some(why) = save.and_then(|job| job.error.as_ref()) {
        return Some(finding("DISK-02", Some(name), format!("{name} cannot write to its disk: {why}"), hint));
    }

    let errors = report.disk.as_ref().map(|disk| disk.errors).filter(|errors| *errors > 0)?;
    let message =
        format!("{name} has had {} since its start, but no save is failing now", counted(errors, "disk error"));
    Some(Finding { level: Severity::Info, ..finding("DISK-02", Some(name), message, hint) })
}

fn slow(nodes: &[NodeStatus], node: &NodeStatus, report: &NodeReport) -> Option<Finding> {
    let p99 = |report: &NodeReport| (report.latency.count > 0).then_some(report.latency.p99_us);
    let others = nodes.iter().filter(|other| other.id != node.id).filter_map(|other| p99(other.report.as_ref()?));
    let mut others: Vec<f64> = others.collect();
    others.sort_by(f64::total_cmp);

    // With only two nodes, neither can be identified as the outlier.
    let median = *others.get(others.len() / 2).filter(|_| others.len() >= 2)?;
    let own = p99(report)?;

    (own >= QUICK_US && own >= median * SLOWER).then(|| {
        let message = format!(
            "the p99 latency of {} is {:.1} ms, compared with {:.1} ms on other nodes",
            node.name,
            own / 1000.0,
            median / 1000.0
        );
        finding(
            "LAT-01",
            Some(&node.name),
            message,
            "check its host on screen 2 of dcache top, and run SLOWLOG GET on the node",
        )
    })
}

fn failing(report: &NodeReport) -> Option<Finding> {
    let window = report.windows.iter().find(|window| window.name == "1m").or(report.windows.first())?;
    let is_failing =
        window.errors_per_second >= ERRORS_FROM && window.errors_per_second > window.ops_per_second * FAILING;
    is_failing.then(|| {
        let errors = format_count(window.errors_per_second);
        let all = format_count(window.ops_per_second);
        let message = format!("{} returns errors for {errors} of {all} requests per second", report.name);
        finding("ERR-01", Some(&report.name), message, "list the failing commands and clients: dcache stats errors")
    })
}

fn refused(report: &NodeReport) -> Option<Finding> {
    (report.connections_rejected > 0).then(|| {
        let message = format!(
            "{} has rejected {} client connections since it started",
            report.name,
            format_count(report.connections_rejected as f64)
        );
        finding(
            "CLNT-01",
            Some(&report.name),
            message,
            "find the source of the connections (CLIENT LIST), or raise the open file limit (ulimit -n, \
                 LimitNOFILE)",
        )
    })
}

fn cut_off(report: &NodeReport) -> Option<Finding> {
    (report.connections_cut > 0).then(|| {
        let count = format_count(report.connections_cut as f64);
        let message = format!("{} has disconnected {count} slow or stalled clients since it started", report.name);
        finding("CLNT-02", Some(&report.name), message, "list the clients: dcache node logs --level warn")
    })
}

fn swapped(report: &NodeReport) -> Option<Finding> {
    let swapped = report.host.swapped_bytes?;
    (swapped as f64 > (swapped + report.resident_bytes) as f64 * SWAPPED).then(|| {
        let message = format!("{} of the memory of {} is swapped out", format_size(swapped), report.name);
        finding("OS-01", Some(&report.name), message, "lower --memory, or move other programs off the host")
    })
}

fn stolen(report: &NodeReport) -> Option<Finding> {
    let share = report.host.stolen_share.filter(|share| *share > STOLEN)?;
    let message =
        format!("{:.0}% of the CPU time on the host of {} was stolen by other guests", share * 100.0, report.name);
    Some(finding("OS-02", Some(&report.name), message, "move the node to a machine with dedicated cores"))
}

fn short_of_disk(report: &NodeReport) -> Option<Finding> {
    let (free, reserve) = report.host.disk_free_bytes.zip(report.host.disk_reserve_bytes)?;
    (free < reserve).then(|| {
        let message = format!("the data directory of {} has only {} free", report.name, format_size(free));
        finding(
            "DISK-01",
            Some(&report.name),
            message,
            &format!("ensure that at least {} is free", format_size(reserve)),
        )
    })
}

fn remote_scripts(nodes: &[NodeStatus], metadata: &Metadata) -> Vec<Finding> {
    let mut totals: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for scripts in nodes.iter().flat_map(|node| &node.report).flat_map(|report| &report.remote_scripts) {
        let (runs, calls) = totals.entry(&scripts.prefix).or_default();
        *runs += scripts.runs;
        *calls += scripts.calls;
    }

    let is_pinned = |prefix: &str| metadata.namespaces.values().any(|spec| spec.pinned_prefix() == Some(prefix));
    let has_rule = |prefix: &str| metadata.pin_rules.iter().any(|rule| rule.starts_with(&format!("{prefix}*")));
    totals.retain(|prefix, (runs, calls)| {
        *runs >= SCRIPT_RUNS_MIN && *calls > REMOTE_CALLS * *runs && !is_pinned(prefix) && !has_rule(prefix)
    });

    let report = |(prefix, (runs, calls)): (&str, (u64, u64))| {
        let (subject, name, prefix) = match prefix.strip_suffix(':') {
            Some(name) => (format!("scripts on {prefix}*"), name, prefix),
            None => ("some scripts".into(), "NAME", "PREFIX"),
        };
        let message = format!("{subject} make {} calls to other nodes per run", calls.div_ceil(runs));
        let hint = format!(
            "while the prefix has no keys, pin each queue: dcache pin add '{prefix}*:'; or the whole prefix: \
             dcache namespace set {name} --prefix {prefix} --placement pinned"
        );
        finding("LUA-01", None, message, &hint)
    };

    totals.into_iter().map(report).collect()
}

fn hot_partition(table: &PartitionTable) -> Option<Finding> {
    let all: u64 = table.ops_a_second.iter().sum();
    let (number, ops) = table.ops_a_second.iter().enumerate().max_by_key(|(_, ops)| **ops)?;
    let share = *ops as f64 / all.max(1) as f64;
    // With few partitions, each one naturally receives a large fraction of the requests.
    let is_hot = all as f64 >= BUSY_FROM && share >= HOT_SHARE && table.ops_a_second.len() as f64 > 2.0 / HOT_SHARE;
    is_hot.then(|| {
        let node = table.primary.get(number).copied().flatten().and_then(|index| table.nodes.get(usize::from(index)));
        let message = format!("partition {number} receives {:.0}% of all requests", share * 100.0);
        finding("HOT-01", node.map(String::as_str), message, "list the hot keys: dcache keys hot")
    })
}

fn hot_keys(hot: &Usage, largest: &LargestKeys) -> Vec<Finding> {
    let mut findings = Vec::new();
    let all = hot.requests as f64 * 1000.0 / hot.window_ms.max(1000) as f64;
    let first = hot.items.first().filter(|first| all >= BUSY_FROM && first.share - first.share_error >= HOT_SHARE);
    findings.extend(first.map(|first| {
        let message = format!("one key receives {:.0}% of all requests", first.share * 100.0);
        finding(
            "HOT-02",
            first.node.as_deref(),
            message,
            "find it: dcache keys hot; then cache it in clients (CLIENT TRACKING) or split it",
        )
    }));

    let is_selected = |key: &&dcache_protocol::usage::StoredKey| {
        hot.items.iter().any(|row| row.name == key.name && row.requests_a_second >= 1.0)
    };
    let big = largest.items.iter().filter(|key| key.bytes > BIG_BYTES).find(is_selected);
    findings.extend(big.map(|key| {
        let message = format!("a value of {} is requested at least once per second", format_size(key.bytes));
        finding(
            "BIG-01",
            key.node.as_deref(),
            message,
            "find it: dcache keys big; then split it or read only parts of it",
        )
    }));
    findings
}

fn evicted_too_soon(misses: &NamespaceMisses) -> Option<Finding> {
    let soon = misses.evicted_soon?;
    let is_sure = misses.misses_a_second * misses.evicted.share >= 1.0 && misses.sampled >= SAMPLED_MIN;
    (is_sure && soon.share - soon.error > TOO_SOON).then(|| {
        let message = format!(
            "{:.0}% of the keys evicted from {} are requested again within a minute",
            soon.share * 100.0,
            misses.namespace
        );
        finding("MEM-03", None, message, "estimate the benefit of more memory: dcache advise")
    })
}

#[cfg(test)]
mod tests;
