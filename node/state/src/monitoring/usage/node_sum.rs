//! Aggregates one node's request sample into a bounded number of rows, without copying the sample.
//!
//! For hot keys and clients, only the rows with the most requests are kept. Key groups also need the rare keys, which
//! together may account for most of the traffic. Rare keys that are adjacent in name order are therefore merged into
//! one row, so that no request is omitted. (Systematic sampling: W. G. Madow, 1949.)

use super::sampler::{LookupResult, SampledRequest, WINDOW};
use dcache_protocol::usage::{ROWS_MAX, RequestCounts, SampledRow, SampledUsage, UsageBy};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of clients tracked per row.
const CLIENTS_OF_A_ROW: usize = 8;

/// Lower bound on the per-node row limit, regardless of cluster size.
const ROWS_MIN: usize = 256;

/// The sampled requests for one key or from one client.
type SameSubject<'s> = &'s [Arc<SampledRequest>];

/// Returns the row limit for each node, which is at least [`ROWS_MIN`]. The nodes share one budget, because the
/// requesting node holds all their rows in memory.
pub fn rows_of_a_node(nodes: usize) -> usize {
    (ROWS_MAX / nodes.max(1)).max(ROWS_MIN)
}

/// Sums a node's sampled requests, grouped by `by`, into at most `rows` rows.
pub fn sum(mut sample: Vec<Arc<SampledRequest>>, by: UsageBy, uptime: Duration, rows: usize) -> SampledUsage {
    let weights = || sample.iter().map(|request| f64::from(request.weight));
    let mut usage = SampledUsage {
        window_ms: uptime.min(WINDOW).as_millis() as u64,
        sampled: sample.len() as u64,
        requests: weights().sum(),
        variance: weights().map(|weight| weight * (weight - 1.0)).sum(),
        rows: Vec::new(),
    };
    sample.retain(|request| by == UsageBy::Clients || request.key.is_some());
    sample.sort_by(|a, b| a.subject(by).cmp(&b.subject(by)));
    let mut runs: Vec<SameSubject<'_>> = sample.chunk_by(|a, b| a.subject(by) == b.subject(by)).collect();
    if by == UsageBy::Groups && runs.len() > rows {
        join_neighbours(&runs, rows, &mut usage);
    } else {
        runs.sort_by_cached_key(|run| std::cmp::Reverse(requests(run)));
        usage.rows = runs.iter().take(rows).map(|run| row(run, by)).collect();
    }
    usage
}

/// Merges `runs` (the sampled requests of each key, in key name order) into about `rows` report rows. Frequent keys
/// keep their own row. Rare neighbouring keys share a row, which is named after the last key added to it.
fn join_neighbours(runs: &[SameSubject<'_>], rows: usize, usage: &mut SampledUsage) {
    let step = runs.iter().map(|run| requests(run)).sum::<u64>().div_ceil(rows as u64);
    let (frequent, rare): (Vec<SameSubject<'_>>, Vec<SameSubject<'_>>) =
        runs.iter().partition(|run| requests(run) >= step);
    usage.rows.extend(frequent.iter().map(|run| row(run, UsageBy::Groups)));

    for of_namespace in rare.chunk_by(|a, b| a[0].subject(UsageBy::Groups).0 == b[0].subject(UsageBy::Groups).0) {
        let mut counts = RequestCounts::default();
        let mut squares = 0.0;
        let mut filled = 0;
        for (index, run) in of_namespace.iter().enumerate() {
            for request in run.iter() {
                counts.add(&request.counts());
            }
            squares += (requests(run) as f64).powi(2);
            filled += requests(run);

            if filled >= step || index + 1 == of_namespace.len() {
                // Adjacent keys may belong to different groups, so the row has the variance of a single sampled request
                // of its total weight.
                usage.variance += counts.requests.powi(2) - squares;
                usage.rows.push(SampledRow { counts, ..row(run, UsageBy::Groups) });

                counts = RequestCounts::default();
                squares = 0.0;
                filled %= step;
            }
        }
    }
}

fn requests(run: SameSubject<'_>) -> u64 {
    run.iter().map(|request| u64::from(request.weight)).sum()
}

fn row(run: SameSubject<'_>, by: UsageBy) -> SampledRow {
    let (namespace, name) = run[0].subject(by);
    let partition = run[0].key.as_ref().filter(|_| by != UsageBy::Clients).map(|key| key.partition);

    let mut counts = RequestCounts::default();
    let mut clients = BTreeMap::<String, f64>::new();
    for request in run {
        counts.add(&request.counts());
        let has_capacity = clients.len() < CLIENTS_OF_A_ROW && by != UsageBy::Clients;
        if let Some(requests) = clients.get_mut(&*request.client) {
            *requests += f64::from(request.weight);
        } else if has_capacity {
            clients.insert(request.client.to_string(), f64::from(request.weight));
        }
    }

    SampledRow { name: name.into(), namespace: namespace.into(), partition, counts, clients }
}

impl SampledRequest {
    /// Returns the namespace and name of the row that this request counts towards.
    fn subject(&self, by: UsageBy) -> (&str, &str) {
        match &self.key {
            Some(key) if by != UsageBy::Clients => (&key.namespace, &key.name),
            _ => ("", &self.client),
        }
    }

    fn counts(&self) -> RequestCounts {
        let weight = f64::from(self.weight);
        let if_so = |is_so: bool| if is_so { weight } else { 0.0 };
        RequestCounts {
            requests: weight,
            reads: if_so(matches!(self.found, LookupResult::Hit | LookupResult::Miss)),
            hits: if_so(self.found == LookupResult::Hit),
            errors: if_so(self.found == LookupResult::Error),
            bytes_in: weight * f64::from(self.bytes_in),
            bytes_out: weight * f64::from(self.bytes_out),
        }
    }
}
