//! Decides what a poll must fetch, and applies its result.

use super::{App, Screen};
use crate::event::{PollResult, Wants};
use crate::rows::{activity, keys};
use crate::table::{Pane, Table};
use crate::theme::Meaning;
use dcache_protocol::control::PartitionTable;
use dcache_protocol::operation::OperationStatus;
use std::time::Duration;

/// Interval between polls for key usage.
const USAGE_INTERVAL: Duration = Duration::from_secs(5);

/// The latest partition table, with request rates computed from the last two polls.
#[derive(Clone, Debug, Default)]
pub struct PartitionPoll {
    pub table: PartitionTable,
    /// Request rate of each partition. `None` unless the same primary served it in both polls.
    pub ops_per_second: Vec<Option<f64>>,
    at: Duration,
}

/// The operations returned by the last successful poll.
#[derive(Clone, Debug)]
pub struct OperationPoll {
    /// All known operations, newest first.
    pub all: Vec<OperationStatus>,
    pub at: Duration,
}

impl OperationPoll {
    /// Returns the operation in progress.
    pub fn in_progress(&self) -> Option<&OperationStatus> {
        OperationStatus::in_progress(&self.all)
    }
}

impl App {
    /// Returns the data that the next poll must fetch for the current screen.
    pub fn wants(&self) -> Wants {
        Wants {
            partitions: self.screen == Screen::Slots,
            log: matches!(self.screen, Screen::Overview | Screen::Replication | Screen::Events),
            operations: self.screen == Screen::Rebalance,
            // Poll key usage less often, because each node has to sample its entries.
            usage: self.screen == Screen::Keys && self.usage_due <= self.now,
            advice: self.screen == Screen::Curve && self.curve.is_due(self.now),
            history: self.status.is_none(),
            namespaces: self.screen == Screen::Namespaces,
            clients: self.screen == Screen::Clients,
            slow: self.screen == Screen::Slowlog,
            lines: self.screen == Screen::Logs,
        }
    }

    pub(super) fn fetched(&mut self, fetched: PollResult) {
        match &fetched.cluster {
            Ok(_) => self.failures = 0,
            Err(_) => self.failures += 1,
        }

        // While paused, discard the result so that the display stays frozen. The header shows PAUSED.
        if self.paused {
            return;
        }

        self.needs_login = fetched.needs_login;
        match fetched.cluster {
            Ok(mut status) => {
                self.error = None;
                status.nodes.sort_by(|a, b| a.name.cmp(&b.name));
                // Switching screens polls early, and a rate over a few milliseconds would show as a spike.
                if self.status.is_none() || fetched.at.saturating_sub(self.sampled_at) >= self.refresh / 2 {
                    self.history.record(&status, fetched.history.as_ref(), fetched.at);
                    self.sampled_at = fetched.at;
                }
                self.notice_changes(&status);
                self.fetched_at = fetched.at;
                self.status = Some(status);
            }
            Err(why) => {
                if self.error.is_none() {
                    let what = if self.needs_login { "login required" } else { "cluster is not responding" };
                    self.see(Meaning::Critical, format!("{what}: {why}"));
                }
                self.error = Some(why);
                self.history.gap(fetched.at);
            }
        }

        match fetched.partitions {
            Some(Ok(table)) => {
                self.partitions_error = None;
                self.partitions = Some(partitions(self.partitions.take(), table, fetched.at));
            }
            Some(Err(why)) => self.partitions_error = Some(why),
            None => {}
        }

        self.log = fetched.log.or(self.log.take());
        match fetched.operations {
            Some(Ok(all)) => {
                self.operations_error = None;
                self.operations = Some(OperationPoll { all, at: fetched.at });
            }
            Some(Err(why)) => self.operations_error = Some(why),
            None => {}
        }

        if let Some(advice) = fetched.advice {
            self.curve.set_advice(advice, fetched.at);
        }

        if let Some(usage) = fetched.usage {
            self.usage_due = fetched.at + USAGE_INTERVAL;
            self.hot_keys = usage.hot.as_ref().map(|hot| hot.items.clone()).unwrap_or_default();
            self.store(Pane::Hot, usage.hot.map(|hot| keys::hot(&self.theme, &hot)));
            self.store(Pane::Groups, usage.groups.map(|groups| keys::groups(&self.theme, &groups)));
            self.store(Pane::Largest, usage.largest.map(|largest| keys::largest(&largest)));
        }

        match fetched.namespaces {
            Some(Ok(namespaces)) => {
                self.tables.remove(&Pane::Namespaces);
                self.namespaces = namespaces;
            }
            Some(Err(why)) => self.store(Pane::Namespaces, Err(why)),
            None => {}
        }

        if let Some(clients) = fetched.clients {
            self.store(Pane::Clients, clients.map(|clients| activity::clients(&self.theme, &clients)));
        }
        if let Some([slow, large]) = fetched.slow {
            let title = "Slow requests, newest first (dcache slowlog)";
            self.store(Pane::Slow, slow.map(|slow| activity::timed(title, &slow.items, "none").without(&slow.missing)));
            self.store(Pane::Large, large.map(|large| activity::large(&large.items).without(&large.missing)));
        }
        if let Some(lines) = fetched.lines {
            self.store(Pane::Logs, lines.map(|lines| activity::logs(&lines)));
        }

        // Tie the cursor to its node, so that a change of order cannot redirect an action.
        if self.state(Pane::Nodes).selected.is_none() {
            self.select(Pane::Nodes, |at| at);
        }
    }

    fn store(&mut self, pane: Pane, table: Result<Table, String>) {
        self.tables.insert(pane, table.unwrap_or_else(|why| Table::failed(format!("{pane:?}"), &why)));
    }
}

fn partitions(before: Option<PartitionPoll>, table: PartitionTable, at: Duration) -> PartitionPoll {
    let rate = |number: usize| {
        let before = before.as_ref()?;
        let seconds = at.checked_sub(before.at)?.as_secs_f64();
        let owner = |table: &PartitionTable| {
            let index = table.primary.get(number).copied().flatten()?;
            table.nodes.get(usize::from(index)).cloned()
        };
        let same =
            owner(&before.table) == owner(&table) && *table.served.get(number)? && *before.table.served.get(number)?;
        let delta = table.ops.get(number)?.checked_sub(*before.table.ops.get(number)?)?;
        (same && seconds > 0.0).then(|| delta as f64 / seconds)
    };
    let ops_per_second = (0..table.primary.len()).map(rate).collect();
    PartitionPoll { ops_per_second, table, at }
}
