//! Settings that hold on all nodes, as texts by name. What a text means is for who acts on it; here they are only bounded. The last changes
//! are kept, so that they can be told and taken back.

use super::{ChangeRefused, Metadata};
use dcache_protocol::control::rebuild_after_default;
use dcache_protocol::settings::{
    AUTO_REBALANCE, FAILBACK, KEY_NAMES, REBUILD_AFTER, SNAPSHOT_SCHEDULE, SettingChange, SettingValues,
    SettingsRevision,
};
use dcache_protocol::size::parse_duration_ms;
use dcache_protocol::snapshot::Schedule;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Changes that are kept.
pub const REVISIONS_MAX: usize = 50;

/// More than there are settings.
const SETTINGS_MAX: usize = 256;

/// Of a name and its value together.
const BYTES_MAX: usize = 1024;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct ClusterSettings {
    values: BTreeMap<String, String>,
    /// The newest last.
    revisions: VecDeque<Arc<SettingsRevision>>,
}

impl ClusterSettings {
    /// None: nobody set it.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub fn values(&self) -> &BTreeMap<String, String> {
        &self.values
    }

    /// Of the newest change; 0: there was none.
    pub fn revision(&self) -> u64 {
        self.revisions.back().map_or(0, |revision| revision.number)
    }

    /// The newest last.
    pub fn revisions(&self) -> impl Iterator<Item = &SettingsRevision> {
        self.revisions.iter().map(|revision| &**revision)
    }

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
            let why = format!("there are at most {SETTINGS_MAX} settings, of {BYTES_MAX} bytes each");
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

    /// How long a node may be down before its copies are built on other nodes.
    pub fn rebuild_after(&self) -> Duration {
        let set = self.settings.get(REBUILD_AFTER).and_then(|text| parse_duration_ms(text).ok());
        set.map_or_else(|| self.rebuild_after_at_first(), Duration::from_millis)
    }

    /// What `cluster init` was given.
    pub fn rebuild_after_at_first(&self) -> Duration {
        Duration::from_millis(self.spec.as_ref().map_or_else(rebuild_after_default, |spec| spec.rebuild_after_ms))
    }

    /// Whether nodes that join get their share by themselves.
    pub fn rebalances_itself(&self) -> bool {
        self.settings.get(AUTO_REBALANCE).map_or_else(|| self.rebalances_itself_at_first(), |text| text == "yes")
    }

    /// What `cluster init` was given.
    pub fn rebalances_itself_at_first(&self) -> bool {
        self.spec.as_ref().is_some_and(|spec| spec.auto_rebalance)
    }

    /// When snapshots are made; none: only when somebody asks for one.
    pub fn snapshot_schedule(&self) -> Option<Schedule> {
        self.settings.get(SNAPSHOT_SCHEDULE)?.parse().ok()
    }

    /// Whether a node that comes back takes over again what it served before.
    pub fn is_failback_enabled(&self) -> bool {
        self.settings.get(FAILBACK) != Some("no")
    }

    /// Whether operators see only the first parts of keys' names.
    pub fn hides_key_names(&self) -> bool {
        self.settings.get(KEY_NAMES).is_some_and(|text| text != "plain")
    }
}
