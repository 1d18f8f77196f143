//! Settings that hold for the whole cluster, as the control API tells and changes them. They are kept with the metadata, so they stay when
//! all nodes start again, and each change can be taken back.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// How long a node may be down before its copies are built on other nodes.
pub const REBUILD_AFTER: &str = "rebuild-after";

/// The read-only setting that shows the cluster's [`crate::FailureTimeout`].
pub const FAILURE_TIMEOUT: &str = "failure-timeout";

/// Whether nodes that join get their share by themselves.
pub const AUTO_REBALANCE: &str = "auto-rebalance";

/// Whether a node that comes back takes over again what it served before.
pub const FAILBACK: &str = "give-back";

/// What operators are shown of keys' names: `plain`, or `groups` for their first parts only.
pub const KEY_NAMES: &str = "key-names";

/// When snapshots are made ([`crate::snapshot::Schedule`]); `off`: only when somebody asks for one.
pub const SNAPSHOT_SCHEDULE: &str = "snapshot-schedule";

/// New values by name; none: the value that holds when nobody sets one.
pub type SettingValues = BTreeMap<String, Option<String>>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    pub name: String,
    /// Other names of the same.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    pub value: String,
    /// What holds when nobody sets it.
    pub default: String,
    /// What it decides.
    pub about: String,
}

/// Kind `Settings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// Grows with every change of them; 0: nobody ever changed one.
    pub revision: u64,
    pub items: Vec<Setting>,
}

/// What a change did to one setting; none: what holds when nobody sets it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    pub name: String,
    pub before: Option<String>,
    pub after: Option<String>,
}

/// One change of settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SettingsRevision {
    pub number: u64,
    pub at_unix_ms: u64,
    /// The user who made it; empty: it is not known.
    pub by: String,
    pub changes: Vec<SettingChange>,
}

/// `PUT /v1/settings`: all of it or nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsRequest {
    pub set: SettingValues,
    /// Refused when others changed settings since this revision; none: whatever they did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Only answer what settings would be.
    #[serde(default)]
    pub dry_run: bool,
}

/// What takes all changes after a revision back, the newest revisions last. None: one of them is not known any more.
pub fn rolled_back(revisions: &[SettingsRevision], to: u64) -> Option<SettingValues> {
    let newest = revisions.last().map_or(0, |revision| revision.number);
    let later: Vec<&SettingsRevision> = revisions.iter().filter(|revision| revision.number > to).collect();
    if later.len() as u64 != newest.saturating_sub(to) {
        return None;
    }
    let changes = later.iter().rev().flat_map(|revision| &revision.changes);
    Some(changes.map(|change| (change.name.clone(), change.before.clone())).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revision(number: u64, name: &str, before: Option<&str>, after: Option<&str>) -> SettingsRevision {
        let change = SettingChange { name: name.into(), before: before.map(Into::into), after: after.map(Into::into) };
        SettingsRevision { number, at_unix_ms: 0, by: String::new(), changes: vec![change] }
    }

    #[test]
    fn what_is_rolled_back_is_as_it_was_then() {
        let revisions = [
            revision(4, "timeout", None, Some("10")),
            revision(5, "timeout", Some("10"), Some("20")),
            revision(6, "slowlog-max-len", Some("5"), None),
        ];
        let to = |number| rolled_back(&revisions, number);
        assert_eq!(to(6), Some(SettingValues::new()));
        assert_eq!(
            to(4),
            Some([("timeout", "10"), ("slowlog-max-len", "5")].map(|(n, v)| (n.into(), Some(v.into()))).into())
        );
        assert_eq!(
            to(3),
            Some(SettingValues::from([("timeout".into(), None), ("slowlog-max-len".into(), Some("5".into()))]))
        );
        assert_eq!(to(2), None);
    }
}
