//! The latest changes of which keys have a write log.
//!
//! A node's log protects a key only from the first checkpoint after the key became logged. A recovery therefore cannot
//! judge a log by the present namespaces alone: it asks what has changed since the log's checkpoint.

use super::Metadata;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::{Epoch, Match};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Number of changes that are remembered. Each one starts a checkpoint, after which a node no longer needs it.
const CHANGES_MAX: usize = 16;

/// The keys of each namespace, and whether they are logged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedKeys(Arc<[(Option<Match>, bool)]>);

/// The changes of [`LoggedKeys`] while any namespace had a write log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogHistory {
    /// The epoch of each change and the state that it ended, oldest first.
    changes: Vec<(Epoch, LoggedKeys)>,
    /// The epoch of the latest change that has been forgotten.
    forgotten: Epoch,
}

impl LoggedKeys {
    /// Returns whether `key` in the database with this number is logged.
    fn contains(&self, database: u16, key: &[u8]) -> bool {
        let rank = |matches: &Option<Match>| match matches {
            None => Some(0),
            Some(Match::Database(number)) => (*number == database).then_some(1),
            Some(Match::Prefix(prefix)) => key.starts_with(prefix.as_bytes()).then_some(2 + prefix.len()),
        };

        let matching = self.0.iter().filter_map(|(matches, is_logged)| Some((rank(matches)?, *is_logged)));
        matching.max().is_some_and(|(_, is_logged)| is_logged)
    }

    fn is_empty(&self) -> bool {
        self.0.iter().all(|(_, is_logged)| !is_logged)
    }
}

impl LogHistory {
    /// Returns whether no change has been recorded.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the epoch of the latest change, or 0.
    pub fn latest(&self) -> Epoch {
        self.changes.last().map_or(Epoch(0), |(epoch, _)| *epoch)
    }

    /// Returns whether a key that is logged now has been so ever since the `checkpoint`.
    pub fn has_no_gap(&self, checkpoint: Epoch, database: u16, key: &[u8]) -> bool {
        checkpoint >= self.forgotten && self.since(checkpoint).all(|keys| keys.contains(database, key))
    }

    /// Returns whether a key's records continue the files of the `checkpoint`. If the key became logged later, they may
    /// edit a value that no file has.
    pub fn continues(&self, checkpoint: Epoch, database: u16, key: &[u8]) -> bool {
        let at_checkpoint = self.since(checkpoint).next().filter(|_| checkpoint >= self.forgotten);
        at_checkpoint.is_none_or(|keys| keys.contains(database, key))
    }

    /// Iterates over the states that have ended since `epoch`, oldest first.
    fn since(&self, epoch: Epoch) -> impl Iterator<Item = &LoggedKeys> {
        let first = self.changes.partition_point(|(changed_at, _)| *changed_at <= epoch);
        self.changes[first..].iter().map(|(_, keys)| keys)
    }
}

impl Metadata {
    /// Returns which keys are logged.
    pub fn logged_keys(&self) -> LoggedKeys {
        LoggedKeys(self.namespaces.values().map(|spec| (spec.matches.clone(), self.is_logged(spec))).collect())
    }

    /// Records a change at the present epoch, if the logged keys are no longer those of `before`.
    pub(super) fn note_logged_keys(&mut self, before: LoggedKeys) {
        let after = self.logged_keys();
        if self.level < SAFE_DEFAULTS || after == before || (after.is_empty() && before.is_empty()) {
            return;
        }

        let history = &mut self.log_history;
        history.changes.push((self.epoch, before));
        if history.changes.len() > CHANGES_MAX {
            history.forgotten = history.changes.remove(0).0;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use dcache_protocol::{Incarnation, NamespaceSpec, NodeId, NodeRecord, Persist};

    fn standalone() -> Metadata {
        Metadata::standalone(NodeRecord::new(NodeId(1), Incarnation(1), "n1"))
    }

    fn set(metadata: &mut Metadata, prefix: &str, persist: Persist) -> Epoch {
        let matches = Some(Match::Prefix(prefix.into()));
        let spec = NamespaceSpec {
            name: prefix.into(),
            matches,
            persist: Some(persist),
            ..NamespaceSpec::default_namespace()
        };

        metadata.apply(&Command::SetNamespace { spec: Box::new(spec) }, 0).expect("the change is valid")
    }

    #[test]
    fn newly_logged_keys_need_a_checkpoint() {
        let mut metadata = standalone();
        let first = set(&mut metadata, "a", Persist::Log);
        set(&mut metadata, "ab", Persist::Log);
        let last = set(&mut metadata, "b", Persist::Log);
        let history = &metadata.log_history;

        for (checkpoint, key, expected) in
            [(first, "a", true), (first, "ab", true), (first, "b", false), (last, "b", true)]
        {
            assert_eq!(history.has_no_gap(checkpoint, 0, key.as_bytes()), expected, "{key}");
            assert_eq!(history.continues(checkpoint, 0, key.as_bytes()), expected, "{key}");
        }
    }

    #[test]
    fn pause_of_the_log_leaves_a_gap() {
        let mut metadata = standalone();
        let checkpoint = set(&mut metadata, "a", Persist::Log);
        set(&mut metadata, "a", Persist::Off);
        set(&mut metadata, "a", Persist::Log);

        assert!(!metadata.log_history.has_no_gap(checkpoint, 0, b"a"));
        assert!(metadata.log_history.continues(checkpoint, 0, b"a"));
    }

    #[test]
    fn forgotten_change_counts_as_a_gap() {
        let mut metadata = standalone();
        let checkpoint = set(&mut metadata, "a", Persist::Log);

        for number in 0..=CHANGES_MAX {
            assert!(metadata.log_history.has_no_gap(checkpoint, 0, b"a"));
            set(&mut metadata, &number.to_string(), Persist::Log);
        }
        assert!(!metadata.log_history.has_no_gap(checkpoint, 0, b"a"));
    }
}
