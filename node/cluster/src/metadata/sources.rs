//! Records the sources, and the resets that they owe.
//!
//! A follower begins a reset before it does anything that loses changes, such as replacing its slot. If it then crashes,
//! the next follower finds the reset pending and carries it out.

use super::{ChangeRefused, Metadata};
use crate::events::NewEvent;
use dcache_protocol::control::{EventKind, Severity};
use dcache_protocol::source::{
    CompletedReset, ResetRequest, SOURCE_TEXT_BYTES_MAX, SOURCES_MAX, SourceIdentity, SourceRecord, check_source_name,
};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The sources, by name.
pub type Sources = BTreeMap<String, SourceRecord>;

/// A change to one source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum SourceChange {
    /// Creates or replaces the source, with a pending reset.
    BeginReset(Box<ResetRequest>),
    /// Completes the pending reset, unless a later one has begun.
    EndReset(CompletedReset),
    /// Deletes the source.
    Delete,
}

impl Metadata {
    pub(super) fn change_source(&mut self, name: &str, change: &SourceChange) -> Result<(), ChangeRefused> {
        match change {
            SourceChange::BeginReset(request) => self.begin_reset(name, request),
            SourceChange::EndReset(reset) => self.end_reset(name, reset),
            SourceChange::Delete => self.sources.remove(name).map(drop).ok_or(ChangeRefused::NoChange),
        }
    }

    fn end_reset(&mut self, name: &str, reset: &CompletedReset) -> Result<(), ChangeRefused> {
        check_lengths(&[&reset.standbys])?;

        let is_pending =
            |record: &&mut SourceRecord| record.revision == reset.revision && record.pending_reset.is_some();
        let record = self.sources.get_mut(name).filter(is_pending).ok_or(ChangeRefused::NoChange)?;

        record.pending_reset = None;
        record.standbys = reset.standbys.clone();
        Ok(())
    }

    fn begin_reset(&mut self, name: &str, request: &ResetRequest) -> Result<(), ChangeRefused> {
        check_source_name(name).map_err(ChangeRefused::Invalid)?;

        let SourceIdentity { database, slot, system_id, fingerprint, .. } = &request.identity;
        check_lengths(&[database, slot, system_id, fingerprint, &request.reason])?;

        // Each of them would receive only a part of the changes.
        let mut others = self.sources.iter().filter(|(other, _)| *other != name);
        if let Some((other, _)) = others.clone().find(|(_, record)| record.identity.slot == *slot) {
            return Err(ChangeRefused::Invalid(format!("source {other} has the same slot name; choose another name")));
        }
        if others.nth(SOURCES_MAX - 1).is_some() {
            return Err(ChangeRefused::Invalid(format!("a cluster can have at most {SOURCES_MAX} sources")));
        }

        // Unlike a counter in the record, the epoch also increases across a deletion.
        let record = SourceRecord {
            identity: request.identity.clone(),
            pending_reset: Some(request.reason.clone()),
            revision: self.epoch.0 + 1,
            standbys: String::new(),
        };
        self.sources.insert(name.into(), record);
        Ok(())
    }
}

fn check_lengths(texts: &[&str]) -> Result<(), ChangeRefused> {
    match texts.iter().all(|text| text.len() <= SOURCE_TEXT_BYTES_MAX) {
        true => Ok(()),
        false => Err(ChangeRefused::Invalid(format!("each field is limited to {SOURCE_TEXT_BYTES_MAX} bytes"))),
    }
}

impl SourceChange {
    /// Returns the event for this change. It has no kind of its own, which the previous release could not parse.
    pub(super) fn event(&self, name: &str) -> NewEvent {
        let (level, what) = match self {
            SourceChange::BeginReset(request) => {
                (Severity::Warning, format!("may have missed changes: {}", request.reason))
            }
            SourceChange::EndReset(_) => (Severity::Info, "has invalidated all its values".into()),
            SourceChange::Delete => (Severity::Info, "deleted".into()),
        };

        let detail = format!("source {name} {what}");
        NewEvent { level, node: None, detail, ..NewEvent::of_node(EventKind::OperationChanged, "") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::Command;
    use dcache_protocol::LEVEL;

    fn apply(metadata: &mut Metadata, name: &str, change: SourceChange) -> Result<(), ChangeRefused> {
        metadata.apply(&Command::ChangeSource { name: name.into(), change }, 0).map(drop)
    }

    fn begin(slot: &str) -> SourceChange {
        let identity = SourceIdentity { slot: slot.into(), ..SourceIdentity::default() };
        SourceChange::BeginReset(Box::new(ResetRequest { identity, reason: "the slot is missing".into() }))
    }

    fn end(revision: u64) -> SourceChange {
        SourceChange::EndReset(CompletedReset { revision, ..CompletedReset::default() })
    }

    #[test]
    fn only_the_latest_reset_can_be_completed() {
        let mut metadata = Metadata { level: LEVEL, ..Metadata::empty() };
        assert_eq!(apply(&mut metadata, "shop", begin("a")), Ok(()));
        let first = metadata.sources["shop"].revision;

        assert_eq!(apply(&mut metadata, "shop", SourceChange::Delete), Ok(()));
        assert_eq!(apply(&mut metadata, "shop", begin("a")), Ok(()));
        assert_eq!(apply(&mut metadata, "shop", end(first)), Err(ChangeRefused::NoChange));

        let revision = metadata.sources["shop"].revision;
        assert_eq!(apply(&mut metadata, "shop", end(revision)), Ok(()));
        assert_eq!(metadata.sources["shop"].pending_reset, None);
    }

    #[test]
    fn sources_cannot_share_a_slot() {
        let mut metadata = Metadata { level: LEVEL, ..Metadata::empty() };

        assert_eq!(apply(&mut metadata, "a-b", begin("a_b")), Ok(()));
        assert!(matches!(apply(&mut metadata, "a_b", begin("a_b")), Err(ChangeRefused::Invalid(_))));
    }

    #[test]
    fn older_cluster_refuses_a_source() {
        let mut metadata = Metadata { level: 9, ..Metadata::empty() };
        assert!(matches!(apply(&mut metadata, "shop", begin("a")), Err(ChangeRefused::TooEarly(_))));
    }
}
