//! A report that compares the miss ratios of policies with the reference algorithms, per cell and in summary.
//!
//! A *cell* is one trace at one cache size, given as a fraction of the trace's footprint.

use super::exact::{fifo, lru, optimum};
use super::replay::{ReplayClock, replay};
use super::trace::Trace;
use crate::Policy;
use std::fmt::Write as _;

/// Minimum number of cached objects, and minimum size fraction (`SHARE_MIN`), for a cell to count in the summary.
const HELD_MIN: usize = 500;
const SHARE_MIN: f64 = 0.01;

#[derive(Debug)]
struct Cell {
    share: f64,
    held: usize,
    lru: f64,
    fifo: f64,
    optimum: f64,
    /// Miss ratio of each policy.
    misses: Vec<f64>,
}

/// The results of the replays so far.
#[derive(Debug)]
pub struct ReplayReport {
    policies: Vec<Policy>,
    clock: ReplayClock,
    cells: Vec<Cell>,
}

impl ReplayReport {
    /// Creates an empty report that compares `policies`.
    pub fn new(policies: &[Policy], clock: ReplayClock) -> ReplayReport {
        ReplayReport { policies: policies.to_vec(), clock, cells: Vec::new() }
    }

    /// Returns the table's header line.
    pub fn heading(&self) -> String {
        let names = self.policies.iter().map(|policy| format!(" {:>9}", policy.name())).collect::<String>();
        format!("{:<14} {:>5} {:>7} {:>7} {:>7} {:>7} |{names}", "trace", "%", "objects", "lru*", "fifo*", "optimum")
    }

    /// Replays a trace at each cache size in `shares`, given as fractions of its footprint. Returns one table row per
    /// size.
    pub fn add(&mut self, name: &str, trace: &Trace, shares: &[f64]) -> String {
        let mut lines = String::new();
        for &share in shares {
            let capacity = (trace.footprint as f64 * share) as u64;
            let exact = lru(trace, capacity);
            let misses = self.policies.iter().map(|policy| replay(trace, capacity, *policy, self.clock).score.ratio());
            let cell = Cell {
                share,
                held: exact.held,
                lru: exact.ratio(),
                fifo: fifo(trace, capacity).ratio(),
                optimum: optimum(trace, capacity).ratio(),
                misses: misses.collect(),
            };

            let Cell { held, lru, fifo, optimum, .. } = cell;
            let percent = share * 100.0;
            let of_policies = cell.misses.iter().map(|misses| format!(" {misses:>9.4}")).collect::<String>();
            _ = writeln!(
                lines,
                "{name:<14} {percent:>5} {held:>7} {lru:>7.4} {fifo:>7.4} {optimum:>7.4} |{of_policies}"
            );
            self.cells.push(cell);
        }
        lines
    }

    /// Summarizes all cells. Shows how much of the gap between LRU and the optimum each policy closes, and its worst
    /// cell relative to LRU. Also shows how far `lru` and `fifo` deviate from the exact algorithms.
    pub fn summary(&self) -> String {
        let mut lines = String::new();
        let counts = |cell: &&Cell| cell.held >= HELD_MIN && cell.share >= SHARE_MIN;
        for (index, policy) in self.policies.iter().enumerate() {
            let cells: Vec<&Cell> = self.cells.iter().filter(counts).collect();
            let closed: f64 =
                cells.iter().map(|cell| part(cell.lru - cell.misses[index], cell.lru - cell.optimum)).sum();
            let worst = cells.iter().map(|cell| part(cell.misses[index] - cell.lru, cell.lru)).fold(f64::MIN, f64::max);

            let closed = 100.0 * closed / cells.len().max(1) as f64;
            let worst = 100.0 * worst;
            let cells = cells.len();
            _ = writeln!(
                lines,
                "{policy:<10} closes {closed:>6.2} % of the gap from lru* to the optimum; worst against \
                     lru* {worst:>+6.2} % ({cells} cells with at least 1 % and {HELD_MIN} objects)"
            );
        }

        for policy in [Policy::Lru, Policy::Fifo] {
            let Some(index) = self.policies.iter().position(|other| *other == policy) else { continue };
            for (least, most) in [(2000, usize::MAX), (200, 2000)] {
                let cells =
                    self.cells.iter().filter(|cell| cell.share >= SHARE_MIN && (least..most).contains(&cell.held));
                let exact = |cell: &Cell| if policy == Policy::Lru { cell.lru } else { cell.fifo };
                let off = cells.map(|cell| part(cell.misses[index] - exact(cell), exact(cell)));
                let worst = off.fold(0.0, |worst: f64, off| if off.abs() > worst.abs() { off } else { worst });

                let name = policy.name();
                let to = if most == usize::MAX { "up".to_owned() } else { format!("to {most}") };
                _ = writeln!(
                    lines,
                    "{name:<10} deviates from exact by at most {:>+6.2} %, from {least} objects {to}",
                    100.0 * worst
                );
            }
        }

        lines
    }
}

fn part(of: f64, whole: f64) -> f64 {
    if whole.abs() < 1e-9 { 0.0 } else { of / whole }
}
