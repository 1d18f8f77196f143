//! The import report: imported keys by type, and skipped keys by reason.
//!
//! The report is saved with each checkpoint, so the final report of a resumed import covers the whole file.

use dcache_app::error::Result;
use dcache_app::output::{Column, Output, Style, Table, clean, paint, show_bytes};
use dcache_protocol::size::format_size;
use dcache_protocol::text::counted;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of example keys reported for each reason.
const NAMES_MAX: usize = 5;

/// Maximum number of distinct reasons. Nodes could return any number of different errors.
const REASONS_MAX: usize = 50;
const OTHER: &str = "another reason";

/// Maximum length of a reason or an example key, in characters. Both can quote the input.
const TEXT_CHARS_MAX: usize = 300;

/// The advice for an append-only file with commands that cannot be replayed.
pub const REWRITE_HINT: &str =
    "to replace the logged commands with their results, run BGREWRITEAOF on the old server first";

/// A group of keys that share a reason.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGroup {
    pub keys: u64,
    /// The names of the first few keys.
    pub first: Vec<String>,
}

/// Keys grouped by reason. Reasons are keys in the JSON report, so the wording of the fixed ones must not change.
pub type Reasons = BTreeMap<String, KeyGroup>;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ImportReport {
    /// Number of imported keys, by type.
    pub imported: BTreeMap<String, u64>,
    pub libraries: u64,
    pub expired: u64,
    /// Number of keys that already existed in the cluster and were kept.
    pub kept: u64,
    /// Number of keys excluded by `--database` or `--match`.
    pub left_out: u64,
    pub skipped: Reasons,
    /// Keys that were imported incompletely, by the kind of data that was omitted.
    pub partly: Reasons,
    /// Number of bytes read from the file.
    pub bytes: u64,
    /// Number of replicated commands applied after a live source's RDB file, or replayed from an AOF.
    #[serde(skip_serializing_if = "is_zero")]
    pub commands: u64,
    /// Whether the file's checksum is correct. `None` if it has none.
    pub checksum: Option<bool>,
    /// Whether `skipped` includes commands of an append-only file.
    #[serde(skip)]
    pub has_skipped_commands: bool,
    /// Keys that were imported as written, but perhaps not as intended, by their peculiarity.
    #[serde(skip)]
    pub suspect: Reasons,
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

/// Adds keys to the group for `reason`, or to the catch-all group if there are too many reasons.
fn add(reasons: &mut Reasons, reason: &str, keys: u64, names: Vec<String>) {
    let shorten = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
    let reason = &*shorten(reason);
    let is_known = reasons.contains_key(reason) || reasons.len() < REASONS_MAX;
    let group = reasons.entry(if is_known { reason } else { OTHER }.into()).or_default();
    group.keys += keys;
    group.first.extend(names.iter().map(|name| shorten(name)));
    group.first.truncate(NAMES_MAX);
}

fn merge(reasons: &mut Reasons, more: Reasons) {
    for (reason, group) in more {
        add(reasons, &reason, group.keys, group.first);
    }
}

pub const COLUMNS: &[Column] =
    &[Column::new("TYPE", "data type"), Column::new("KEYS", "number of keys imported").number()];

impl ImportReport {
    pub fn imported(&mut self, kind: &str) {
        match self.imported.get_mut(kind) {
            Some(keys) => *keys += 1,
            None => _ = self.imported.insert(kind.into(), 1),
        }
    }

    pub fn skipped(&mut self, reason: &str, key: &[u8]) {
        self.skipped_many(1, reason, key);
    }

    /// Reports `keys` keys as skipped, for which `item` stands.
    pub fn skipped_many(&mut self, keys: u64, reason: &str, item: &[u8]) {
        add(&mut self.skipped, reason, keys, vec![show_bytes(item)]);
    }

    /// Reports a command of an append-only file that cannot be replayed.
    pub fn skipped_command(&mut self, name: &str, why: &str, key: &[u8]) {
        self.skipped(&format!("{name}: {why}"), key);
        self.has_skipped_commands = true;
    }

    /// Reports `keys` imported keys of type `kind` as skipped after all. `key` is one of them.
    pub fn missing(&mut self, kind: &str, keys: u64, reason: &str, key: &[u8]) {
        if let Some(imported) = self.imported.get_mut(kind) {
            *imported = imported.saturating_sub(keys);
        }
        add(&mut self.skipped, reason, keys, vec![show_bytes(key)]);
    }

    pub fn partly(&mut self, reason: &str, key: &[u8]) {
        add(&mut self.partly, reason, 1, vec![show_bytes(key)]);
    }

    pub fn suspect(&mut self, reason: &str, key: &[u8]) {
        add(&mut self.suspect, reason, 1, vec![show_bytes(key)]);
    }

    pub fn keys(&self) -> u64 {
        self.imported.values().sum()
    }

    pub fn skipped_keys(&self) -> u64 {
        self.skipped.values().map(|group| group.keys).sum()
    }

    /// Merges the counts of a later batch into this report.
    pub fn add(&mut self, more: ImportReport) {
        for (kind, keys) in more.imported {
            *self.imported.entry(kind).or_default() += keys;
        }
        self.libraries += more.libraries;
        self.expired += more.expired;
        self.kept += more.kept;
        self.left_out += more.left_out;
        self.commands += more.commands;
        self.has_skipped_commands |= more.has_skipped_commands;
        merge(&mut self.skipped, more.skipped);
        merge(&mut self.partly, more.partly);
        merge(&mut self.suspect, more.suspect);
        self.bytes = self.bytes.max(more.bytes);
        self.checksum = more.checksum.or(self.checksum);
    }

    /// Returns whether every selected, unexpired key was imported and the checksum was not wrong.
    pub fn is_whole(&self) -> bool {
        self.skipped.is_empty() && self.checksum != Some(false)
    }

    /// Prints the report. `done` is the verb of the summary line, such as "imported".
    pub fn print(&self, out: &Output, done: &str) -> Result<()> {
        if out.is_machine() {
            return out.object("ImportReport", self);
        }

        let mut table = Table::new(COLUMNS);
        for (kind, keys) in &self.imported {
            table.row(vec![kind.clone(), keys.to_string()]);
        }
        if table.rows() > 0 {
            out.table(&table)?;
        }

        for (what, count) in [
            ("function libraries", self.libraries),
            ("expired keys", self.expired),
            ("existing keys kept", self.kept),
            ("keys excluded by filters", self.left_out),
            ("replicated commands", self.commands),
        ] {
            if count > 0 {
                out.status(&format!("{what}: {count}"));
            }
        }

        let warnings =
            [(&self.suspect, "imported with"), (&self.partly, "imported without"), (&self.skipped, "skipped:")];
        for (groups, what) in warnings {
            for (reason, KeyGroup { keys, first }) in groups {
                let more = if *keys > first.len() as u64 { " …" } else { "" };
                let sign = paint(Style::Yellow, "!");
                let reason = clean(reason);
                out.status(&format!("{sign} {what} {reason}: {} ({}{more})", counted(keys, "key"), first.join(", ")));
            }
        }

        if self.checksum == Some(false) {
            out.status(&format!(
                "{} checksum mismatch: the file is corrupt or was modified after it was saved",
                paint(Style::Red, "!")
            ));
        }

        let sign = if self.is_whole() { paint(Style::Green, "✔") } else { paint(Style::Yellow, "!") };
        let keys = self.keys();
        let size = format_size(self.bytes);
        out.status(&format!("{sign} {done} {} from {size}", counted(keys, "key")));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merging_sums_counts_and_caps_examples() {
        let mut one = ImportReport::default();
        (0..9u8).for_each(|key| one.skipped("an array", &[b'a' + key]));
        one.imported("string");
        let mut two = one.clone();
        two.add(one);
        assert_eq!((two.keys(), two.skipped_keys()), (2, 18));
        assert_eq!(two.skipped["an array"].first, ["a", "b", "c", "d", "e"]);
        (0..100).for_each(|reason: u32| two.skipped(&reason.to_string(), b"k"));
        assert!(two.skipped.len() <= REASONS_MAX + 1);
        assert_eq!(two.skipped_keys(), 118);
    }
}
