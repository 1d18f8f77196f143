//! Exact counts of error replies by error code, command and client, kept on the node that the client is connected to.
//!
//! Each worker has its own bounded table. When a table is full, its least recently updated row is folded into a
//! catch-all row, so current errors always get rows of their own.

use crate::clients::Client;
use dcache_commands::Command;
use dcache_protocol::client_errors::{ClientErrors, ErrorRow, OTHER, ROWS_MAX};
use dcache_protocol::error::error_kind;
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The error code, command and client.
type ErrorKey = (String, String, String);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Occurrences {
    count: u64,
    first_ms: u64,
    last_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct ErrorTable(BTreeMap<ErrorKey, Occurrences>);

/// One error table per worker.
#[derive(Debug)]
pub struct ErrorTables(Box<[Mutex<ErrorTable>]>);

fn other() -> ErrorKey {
    (OTHER.into(), String::new(), String::new())
}

impl ErrorTable {
    fn add(&mut self, key: ErrorKey, more: Occurrences) {
        let found = self.0.entry(key).or_insert(Occurrences { count: 0, ..more });
        found.count += more.count;
        found.first_ms = found.first_ms.min(more.first_ms);
        found.last_ms = found.last_ms.max(more.last_ms);
    }

    fn note(&mut self, key: ErrorKey, at_ms: u64) {
        self.add(key, Occurrences { count: 1, first_ms: at_ms, last_ms: at_ms });
        if self.0.len() > ROWS_MAX {
            let rows = self.0.iter().filter(|(key, _)| **key != other());
            let silent = rows.min_by_key(|(_, occurrences)| occurrences.last_ms).map(|(key, _)| key.clone());
            if let Some((key, occurrences)) = silent.and_then(|key| self.0.remove_entry(&key)) {
                drop(key);
                self.add(other(), occurrences);
            }
        }
    }

    /// Returns the `most` most frequent rows in descending order, followed by a catch-all row for the rest.
    fn into_rows(mut self, most: usize) -> Vec<ErrorRow> {
        let others = self.0.remove(&other());
        let mut rows: Vec<(ErrorKey, Occurrences)> = std::mem::take(&mut self.0).into_iter().collect();
        rows.sort_by_key(|(_, occurrences)| Reverse(occurrences.count));

        let rest = rows.split_off(rows.len().min(most)).into_iter().map(|(_, occurrences)| occurrences);
        for occurrences in others.into_iter().chain(rest) {
            self.add(other(), occurrences);
        }

        let row = |((kind, command, client), Occurrences { count, first_ms, last_ms })| ErrorRow {
            kind,
            command,
            client,
            count,
            first_unix_ms: first_ms,
            last_unix_ms: last_ms,
        };
        rows.into_iter().chain(self.0).map(row).collect()
    }
}

impl FromIterator<ErrorRow> for ErrorTable {
    fn from_iter<I: IntoIterator<Item = ErrorRow>>(rows: I) -> ErrorTable {
        let mut table = ErrorTable::default();
        for ErrorRow { kind, command, client, count, first_unix_ms, last_unix_ms } in rows {
            let occurrences = Occurrences { count, first_ms: first_unix_ms, last_ms: last_unix_ms };
            table.add((kind, command, client), occurrences);
        }
        table
    }
}

impl ErrorTables {
    /// Counts the error reply `reply`. `command` is `None` if the command is unknown.
    pub fn note(&self, worker: usize, reply: &[u8], command: Option<&Command>, client: Option<&Client>, at_ms: u64) {
        let command = command.map_or("", |command| command.name);
        let key = (error_kind(reply).into(), command.into(), client.map(Client::label).unwrap_or_default().into());
        self.0[worker.min(self.0.len() - 1)].lock().note(key, at_ms);
    }

    /// Merges the tables of all workers.
    pub fn sum(&self) -> ClientErrors {
        let mut sum = ErrorTable::default();
        for table in &self.0 {
            for (key, occurrences) in &table.lock().0 {
                sum.add(key.clone(), *occurrences);
            }
        }
        ClientErrors { items: sum.into_rows(ROWS_MAX), missing: Vec::new() }
    }

    /// Creates one empty table for each worker.
    pub fn new(workers: usize) -> ErrorTables {
        ErrorTables((0..workers.max(1)).map(|_| Mutex::default()).collect())
    }
}

/// Merges the nodes' error counts into a cluster-wide report.
pub fn merge(nodes: Vec<ClientErrors>, missing: Vec<String>, most: usize) -> ClientErrors {
    let table: ErrorTable = nodes.into_iter().flat_map(|node| node.items).collect();
    ClientErrors { items: table.into_rows(most), missing }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(client: &str) -> ErrorKey {
        ("ERR".into(), "incr".into(), client.into())
    }

    #[test]
    fn full_table_evicts_least_recently_updated_row() {
        let mut table = ErrorTable::default();
        for number in 0..ROWS_MAX as u64 + 3 {
            table.note(key(&number.to_string()), number);
            table.note(key("0"), number);
        }
        assert_eq!(table.0.len(), ROWS_MAX);
        assert_eq!(table.0[&key("0")].count, ROWS_MAX as u64 + 4);
        assert_eq!(table.0[&other()], Occurrences { count: 4, first_ms: 1, last_ms: 4 });
        assert!(!table.0.contains_key(&key("4")) && table.0.contains_key(&key("5")));
    }

    #[test]
    fn merge_sums_nodes_and_folds_rare_rows() {
        let row = |client: &str, count, first_unix_ms, last_unix_ms| ErrorRow {
            kind: "ERR".into(),
            command: "incr".into(),
            client: client.into(),
            count,
            first_unix_ms,
            last_unix_ms,
        };
        let node = |items| ClientErrors { items, missing: Vec::new() };
        let nodes =
            vec![node(vec![row("a", 2, 5, 9), row("b", 3, 1, 4)]), node(vec![row("a", 2, 3, 7), row("c", 1, 8, 8)])];
        let response = merge(nodes, vec!["n3".into()], 1);
        let others = ErrorRow { kind: OTHER.into(), command: String::new(), client: String::new(), ..row("", 4, 1, 8) };
        assert_eq!(response, ClientErrors { items: vec![row("a", 4, 3, 9), others], missing: vec!["n3".into()] });
    }
}
