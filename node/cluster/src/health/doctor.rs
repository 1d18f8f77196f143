//! What `dcache doctor` finds beside what the status shows all the time: figures that are off, which may be as they should.

use dcache_protocol::checks;
use dcache_protocol::control::{ClusterStatus, Finding, NodeReport, NodeStatus, PartitionTable};
use dcache_protocol::misses::{Misses, NamespaceMisses};
use dcache_protocol::size::{format_count, format_duration_ms, format_size};
use dcache_protocol::sort::ColdSort;
use dcache_protocol::usage::{LargestKeys, Usage};

/// Below this many requests a second no key or partition is hot.
const BUSY_FROM: f64 = 1000.0;

/// The share of requests from which on one of many is hot.
const HOT_SHARE: f64 = 0.2;

/// How often slower than the others a node may be.
const SLOWER: f64 = 8.0;

/// A p99 that is nobody's trouble, in microseconds.
const QUICK_US: f64 = 1000.0;

const BIG_BYTES: u64 = 16 << 20;

/// What a process has beside its keys, however few these are.
const PROGRAM_BYTES: u64 = 28 << 20;

/// The share of a node's memory that may be in swap, and of the processors' time that may go to other guests.
const SWAPPED: f64 = 0.05;
const STOLEN: f64 = 0.2;

/// Copies may be so far behind.
const BEHIND_MS: u64 = 1000;

/// The share of requests that may fail, and from how many errors a second on that counts.
const FAILING: f64 = 0.01;
const ERRORS_FROM: f64 = 1.0;

/// The share of evicted keys that may be asked for again within a minute, and the sampled misses it takes to say so.
const TOO_SOON: f64 = 0.1;
const SAMPLED_MIN: u64 = 1000;

/// What there is to look at.
#[derive(Clone, Copy, Debug)]
pub struct Evidence<'a> {
    pub status: &'a ClusterStatus,
    pub partitions: &'a PartitionTable,
    pub hot: &'a Usage,
    pub largest: &'a LargestKeys,
    pub misses: &'a Misses,
}

fn finding(id: &str, node: Option<&str>, message: String, hint: &str) -> Finding {
    checks::finding(id, node, message, Some(hint.into()))
}

/// All findings, the gravest first.
pub fn diagnose(evidence: Evidence<'_>) -> Vec<Finding> {
    let nodes = &evidence.status.nodes;
    let mut findings = evidence.status.findings.clone();
    findings.extend(evidence.status.idle_nodes().into_iter().map(|(node, share)| {
        let message = format!("{} serves {} partitions, and its share is {share}", node.name, node.partitions);
        finding("LOAD-01", Some(&node.name), message, "give it back: dcache rebalance")
    }));
    findings.extend(
        nodes
            .iter()
            .filter_map(|node| Some((node, node.report.as_ref()?)))
            .flat_map(|(node, report)| {
                [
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
    findings.extend(hot_partition(evidence.partitions));
    findings.extend(hot_keys(evidence.hot, evidence.largest));
    findings.extend(evidence.misses.items.iter().filter_map(evicted_too_soon));
    findings.extend(
        evidence
            .status
            .open_nodes()
            .map(|nodes| finding("SEC-01", None, nodes, "have clients log in: dcache help users")),
    );
    findings.cold_sort_by_key(|finding| std::cmp::Reverse(finding.level));
    findings
}

fn behind(report: &NodeReport) -> Option<Finding> {
    let worst = report.replication.links.iter().max_by_key(|link| link.lag_ms)?;
    (worst.lag_ms >= BEHIND_MS).then(|| {
        let message =
            format!("copies on {} are {} behind {}", worst.node, format_duration_ms(worst.lag_ms), report.name);
        finding("COPY-03", Some(&worst.node), message, "look at that node's load and network: dcache stats replication")
    })
}

fn bloated(report: &NodeReport) -> Option<Finding> {
    let expected = report.memory_limit_bytes + report.buffer_bytes;
    (report.memory_limit_bytes > 0 && report.resident_bytes > expected + expected / 5 + PROGRAM_BYTES).then(|| {
        let message = format!(
            "{} has {} of memory, of which {} are its limit and {} buffers",
            report.name,
            format_size(report.resident_bytes),
            format_size(report.memory_limit_bytes),
            format_size(report.buffer_bytes)
        );
        finding("MEM-04", Some(&report.name), message, "leave room for it on the host, or lower --memory")
    })
}

fn unwritten(report: &NodeReport) -> Option<Finding> {
    let disk = report.disk.as_ref()?;
    let what = match (&disk.locked, disk.errors) {
        (Some(why), _) => why.clone(),
        (None, 0) => return None,
        (None, errors) => format!("{errors} files of keys could not be written or read"),
    };
    Some(finding(
        "DISK-02",
        Some(&report.name),
        format!("{}: {what}", report.name),
        "dcache help disk; the node's log has each",
    ))
}

fn slow(nodes: &[NodeStatus], node: &NodeStatus, report: &NodeReport) -> Option<Finding> {
    let p99 = |report: &NodeReport| (report.latency.count > 0).then_some(report.latency.p99_us);
    let others = nodes.iter().filter(|other| other.id != node.id).filter_map(|other| p99(other.report.as_ref()?));
    let mut others: Vec<f64> = others.collect();
    others.cold_sort_by(f64::total_cmp);
    // Of two nodes nobody knows which is the odd one.
    let median = *others.get(others.len() / 2).filter(|_| others.len() >= 2)?;
    let own = p99(report)?;
    (own >= QUICK_US && own >= median * SLOWER).then(|| {
        let message =
            format!("the p99 of {} is {:.1} ms, and {:.1} ms elsewhere", node.name, own / 1000.0, median / 1000.0);
        finding("LAT-01", Some(&node.name), message, "look at its host: dcache top, screen 2, and SLOWLOG GET there")
    })
}

fn failing(report: &NodeReport) -> Option<Finding> {
    let window = report.windows.iter().find(|window| window.name == "1m").or(report.windows.first())?;
    let is_failing =
        window.errors_per_second >= ERRORS_FROM && window.errors_per_second > window.ops_per_second * FAILING;
    is_failing.then(|| {
        let (errors, all) = (format_count(window.errors_per_second), format_count(window.ops_per_second));
        let message = format!("{} answers {errors} of {all} requests a second with an error", report.name);
        finding("ERR-01", Some(&report.name), message, "see which commands and clients: dcache stats errors")
    })
}

fn refused(report: &NodeReport) -> Option<Finding> {
    (report.connections_rejected > 0).then(|| {
        let message = format!(
            "{} refused {} clients since its start",
            report.name,
            format_count(report.connections_rejected as f64)
        );
        finding(
            "CLNT-01",
            Some(&report.name),
            message,
            "find who opens so many (CLIENT LIST), or let the node open more files (ulimit -n, LimitNOFILE)",
        )
    })
}

fn cut_off(report: &NodeReport) -> Option<Finding> {
    (report.connections_cut > 0).then(|| {
        let count = format_count(report.connections_cut as f64);
        let message =
            format!("{} closed {count} clients that did not read or stood still, since its start", report.name);
        finding("CLNT-02", Some(&report.name), message, "see which: dcache node logs --level warn")
    })
}

fn swapped(report: &NodeReport) -> Option<Finding> {
    let swapped = report.host.swapped_bytes?;
    (swapped as f64 > (swapped + report.resident_bytes) as f64 * SWAPPED).then(|| {
        let message = format!("{} of the memory of {} are in swap", format_size(swapped), report.name);
        finding("OS-01", Some(&report.name), message, "lower --memory, or take other programs off its host")
    })
}

fn stolen(report: &NodeReport) -> Option<Finding> {
    let share = report.host.stolen_share.filter(|share| *share > STOLEN)?;
    let message =
        format!("{:.0}% of the processors' time on the host of {} went to other guests", share * 100.0, report.name);
    Some(finding("OS-02", Some(&report.name), message, "move the node to a machine with cores of its own"))
}

fn short_of_disk(report: &NodeReport) -> Option<Finding> {
    let (free, reserve) = report.host.disk_free_bytes.zip(report.host.disk_reserve_bytes)?;
    (free < reserve).then(|| {
        let message = format!("the data directory of {} has {} free", report.name, format_size(free));
        finding("DISK-01", Some(&report.name), message, &format!("make room for {} at least", format_size(reserve)))
    })
}

fn hot_partition(table: &PartitionTable) -> Option<Finding> {
    let all: u64 = table.ops_a_second.iter().sum();
    let (number, ops) = table.ops_a_second.iter().enumerate().max_by_key(|(_, ops)| **ops)?;
    let share = *ops as f64 / all.max(1) as f64;
    // A few large partitions have large shares.
    let is_hot = all as f64 >= BUSY_FROM && share >= HOT_SHARE && table.ops_a_second.len() as f64 > 2.0 / HOT_SHARE;
    is_hot.then(|| {
        let node = table.primary.get(number).copied().flatten().and_then(|index| table.nodes.get(usize::from(index)));
        let message = format!("partition {number} has {:.0}% of all requests", share * 100.0);
        finding("HOT-01", node.map(String::as_str), message, "see which keys: dcache keys hot")
    })
}

fn hot_keys(hot: &Usage, largest: &LargestKeys) -> Vec<Finding> {
    let mut findings = Vec::new();
    let all = hot.requests as f64 * 1000.0 / hot.window_ms.max(1000) as f64;
    let first = hot.items.first().filter(|first| all >= BUSY_FROM && first.share - first.share_error >= HOT_SHARE);
    findings.extend(first.map(|first| {
        let message = format!("one key has {:.0}% of all requests", first.share * 100.0);
        finding(
            "HOT-02",
            first.node.as_deref(),
            message,
            "see which: dcache keys hot; have clients keep it (CLIENT TRACKING), or split it",
        )
    }));
    let is_selected = |key: &&dcache_protocol::usage::StoredKey| {
        hot.items.iter().any(|row| row.name == key.name && row.requests_a_second >= 1.0)
    };
    let big = largest.items.iter().filter(|key| key.bytes > BIG_BYTES).find(is_selected);
    findings.extend(big.map(|key| {
        let message = format!("a value of {} is asked for every second", format_size(key.bytes));
        finding("BIG-01", key.node.as_deref(), message, "see which: dcache keys big; split it, or ask for parts of it")
    }));
    findings
}

fn evicted_too_soon(misses: &NamespaceMisses) -> Option<Finding> {
    let soon = misses.evicted_soon?;
    let is_sure = misses.misses_a_second * misses.evicted.share >= 1.0 && misses.sampled >= SAMPLED_MIN;
    (is_sure && soon.share - soon.error > TOO_SOON).then(|| {
        let message = format!(
            "{:.0}% of the keys evicted from {} are asked for again within a minute",
            soon.share * 100.0,
            misses.namespace
        );
        finding("MEM-03", None, message, "see what more memory would bring: dcache advise")
    })
}

#[cfg(test)]
mod tests;
