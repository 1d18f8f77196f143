//! Cluster-wide settings, as read and changed through the control API.
//!
//! Settings are stored in the metadata, so they survive a restart of all nodes. Changes can be rolled back.

use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The setting for the time a node may be down before its replicas are rebuilt on other nodes.
pub const REBUILD_AFTER: &str = "rebuild-after";

/// The read-only setting that shows the cluster's [`crate::FailureTimeout`].
pub const FAILURE_TIMEOUT: &str = "failure-timeout";

/// The setting that controls whether partitions are automatically assigned to nodes that join.
pub const AUTO_REBALANCE: &str = "auto-rebalance";

/// The setting that controls whether a returning node becomes primary for its former partitions again.
pub const FAILBACK: &str = "failback";

/// The key under which the metadata stores [`FAILBACK`]. Every other setting is stored under its name.
pub const FAILBACK_KEY: &str = "give-back";

/// The setting that controls how key names are shown to operators: `plain` for full names, or `groups` for only their
/// leading segments.
pub const KEY_NAMES: &str = "key-names";

/// The setting for the master names that the Sentinel port answers to, separated by commas.
pub const SENTINEL_NAMES: &str = "sentinel-names";

/// The default of [`SENTINEL_NAMES`].
pub const SENTINEL_NAMES_DEFAULT: &str = "mymaster";

/// The setting for automatic snapshots: a [`crate::snapshot::Schedule`], or `off` for on-demand snapshots only.
pub const SNAPSHOT_SCHEDULE: &str = "snapshot-schedule";

/// New setting values by name. `None` resets a setting to its default.
pub type SettingValues = BTreeMap<String, Option<String>>;

/// A setting and its current value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Setting {
    /// The setting's name.
    pub name: String,
    /// Alternative names of the setting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
    /// The current value.
    pub value: String,
    /// The default value.
    pub default: String,
    /// A description of the setting.
    pub about: String,
}

impl Setting {
    /// Returns the key under which the metadata stores the setting.
    pub fn key(&self) -> &str {
        if self.name == FAILBACK { FAILBACK_KEY } else { &self.name }
    }
}

/// Returns the name of the setting that the metadata stores under `key`.
pub fn name_of(key: &str) -> &str {
    if key == FAILBACK_KEY { FAILBACK } else { key }
}

/// The list of all settings. Kind `Settings`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The revision number, which increases with every change. 0 if no setting has ever been changed.
    pub revision: u64,
    /// The settings.
    pub items: Vec<Setting>,
}

/// A change to one setting.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SettingChange {
    /// The setting's name.
    pub name: String,
    /// The old value, or `None` for the default.
    pub before: Option<String>,
    /// The new value, or `None` for the default.
    pub after: Option<String>,
}

/// One revision in the history of the settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SettingsRevision {
    /// The revision number.
    pub number: u64,
    /// Time of the revision, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The user who made the change. Empty if unknown.
    pub by: String,
    /// The settings that changed.
    pub changes: Vec<SettingChange>,
}

/// The body of `PUT /v1/settings`. The changes are applied atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct SettingsRequest {
    /// The new values.
    pub set: SettingValues,
    /// If set, the request is rejected if the settings have changed since this revision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
    /// Whether to return the resulting settings without applying them.
    #[serde(default)]
    pub dry_run: bool,
}

/// Returns the values that undo all revisions after `to`. `revisions` must be ordered oldest first.
///
/// Returns `None` if one of those revisions is no longer in the history.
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
    fn rollback_restores_earlier_values() {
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
