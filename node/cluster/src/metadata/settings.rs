//! Cluster-wide settings, stored as strings by name.
//!
//! The code that uses a setting interprets its value; changes are only checked against size limits here. Recent changes
//! are kept so that they can be listed and rolled back.

use super::{ChangeRefused, Metadata};
use dcache_protocol::control::rebuild_after_default;
use dcache_protocol::settings::{
    AUTO_REBALANCE, FAILBACK_KEY, KEY_NAMES, REBUILD_AFTER, SNAPSHOT_SCHEDULE, SettingChange, SettingValues,
    SettingsRevision,
};
use dcache_protocol::size::parse_duration_ms;
use dcache_protocol::snapshot::Schedule;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of revisions retained.
pub const REVISIONS_MAX: usize = 50;

/// Maximum number of stored settings. It exceeds the number of settings that dcache defines.
const SETTINGS_MAX: usize = 256;

/// Maximum combined length of a setting's name and value.
const BYTES_MAX: usize = 1024;

/// The explicitly set cluster-wide settings and their recent history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterSettings {
    values: BTreeMap<String, String>,
    /// The most recent revisions, oldest first.
    revisions: VecDeque<Arc<SettingsRevision>>,
}

impl ClusterSettings {
    /// Returns the value of a setting, or `None` if it is not set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    /// Returns all explicitly set values, by name.
    pub fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }

    /// Returns the number of the latest revision, or 0 if there is none.
    pub fn revision(&self) -> u64 {
        self.revisions.back().map_or(0, |revision| revision.number)
    }

    /// Returns the retained revisions, oldest first.
    pub fn revisions(&self) -> impl Iterator<Item = &SettingsRevision> {
        self.revisions.iter().map(|revision| &**revision)
    }

    /// Returns whether no setting has ever been changed.
    pub fn is_untouched(&self) -> bool {
        self.revisions.is_empty()
    }
}

impl Metadata {
    pub(super) fn change_settings(
        &mut self,
        values: &SettingValues,
        by: &str,
        of: Option<u64>,
        at_unix_ms: u64,
    ) -> Result<(), ChangeRefused> {
        let settings = &mut self.settings;
        let now = settings.revision();
        if let Some(planned) = of.filter(|of| *of != now) {
            return Err(ChangeRefused::StaleSettings { planned, now });
        }

        let changes = values.iter().filter(|(name, after)| settings.get(name) != after.as_deref());
        let changes = changes.map(|(name, after)| {
            let before = settings.get(name).map(str::to_owned);
            SettingChange { name: name.clone(), before, after: after.clone() }
        });
        let changes: Vec<SettingChange> = changes.collect();
        if changes.is_empty() {
            return Err(ChangeRefused::NoChange);
        }

        let bytes_of = |change: &SettingChange| change.name.len() + change.after.as_ref().map_or(0, String::len);
        let added = changes.iter().filter(|change| change.before.is_none()).count();
        if settings.values.len() + added > SETTINGS_MAX || changes.iter().any(|change| bytes_of(change) > BYTES_MAX) {
            let why = format!("a cluster can have at most {SETTINGS_MAX} settings, each of at most {BYTES_MAX} bytes");
            return Err(ChangeRefused::Invalid(why));
        }

        for SettingChange { name, after, .. } in &changes {
            match after {
                Some(value) => _ = settings.values.insert(name.clone(), value.clone()),
                None => _ = settings.values.remove(name),
            }
        }

        if settings.revisions.len() >= REVISIONS_MAX {
            settings.revisions.pop_front();
        }
        let revision = SettingsRevision { number: now + 1, at_unix_ms, by: by.into(), changes };
        settings.revisions.push_back(Arc::new(revision));
        Ok(())
    }

    /// Returns how long a node may be down before its replicas are rebuilt on other nodes.
    pub fn rebuild_after(&self) -> Duration {
        let set = self.settings.get(REBUILD_AFTER).and_then(|text| parse_duration_ms(text).ok());
        set.map_or_else(|| self.rebuild_after_at_first(), Duration::from_millis)
    }

    /// Returns the rebuild delay that was passed to `cluster init`.
    pub fn rebuild_after_at_first(&self) -> Duration {
        Duration::from_millis(self.spec.as_ref().map_or_else(rebuild_after_default, |spec| spec.rebuild_after_ms))
    }

    /// Returns whether joining nodes are assigned partitions automatically.
    pub fn rebalances_itself(&self) -> bool {
        self.settings.get(AUTO_REBALANCE).map_or_else(|| self.rebalances_itself_at_first(), |text| text == "yes")
    }

    /// Returns whether automatic rebalancing was enabled by `cluster init`.
    pub fn rebalances_itself_at_first(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.auto_rebalance)
    }

    /// Returns the snapshot schedule, or `None` if snapshots are taken only on request.
    pub fn snapshot_schedule(&self) -> Option<Schedule> {
        self.settings.get(SNAPSHOT_SCHEDULE)?.parse().ok()
    }

    /// Returns whether partitions fail back to their preferred primary when it returns.
    pub fn is_failback_enabled(&self) -> bool {
        self.settings.get(FAILBACK_KEY) != Some("no")
    }

    /// Returns whether operators see only the prefixes of key names.
    pub fn hides_key_names(&self) -> bool {
        self.settings.get(KEY_NAMES).is_some_and(|text| text != "plain")
    }
}
