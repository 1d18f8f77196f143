//! The `CONFIG` parameters that control saves, on a node that stands in for a Redis server.
//!
//! They belong to the process. Only the settings of the default namespace that they imply are stored in the metadata.

use crate::handlers::CommandContext;
use dcache_engine::NamespaceId;
use dcache_protocol::{NamespaceSpec, Persist};
use dcache_state::saves::{SavePoint, SaveSettings};

pub(super) const NAMES: [&str; 4] = ["appendfsync", "appendonly", "save", "stop-writes-on-bgsave-error"];

/// The values of the parameters in [`NAMES`].
#[derive(Clone, Debug)]
pub(super) struct SaveParameters {
    pub settings: SaveSettings,
    is_append_only: bool,
}

impl SaveParameters {
    /// Returns the current values, or `None` if the node has no such parameters.
    pub fn of(context: &CommandContext<'_>) -> Option<SaveParameters> {
        let settings = context.node.saves().settings().filter(|_| !context.view.metadata.is_formed())?;
        let is_append_only = context.view.namespace(NamespaceId::DEFAULT).persist == Some(Persist::Log);

        Some(SaveParameters { settings, is_append_only })
    }

    /// Returns a value as `CONFIG GET` shows it.
    pub fn get(&self, name: &str) -> String {
        let switch = |is_on| if is_on { "yes" } else { "no" }.to_string();
        let point = |point: &SavePoint| format!("{} {}", point.seconds, point.changes);

        match name {
            "appendfsync" => self.settings.fsync.clone(),
            "appendonly" => switch(self.is_append_only),
            "save" => self.settings.points.iter().map(point).collect::<Vec<_>>().join(" "),
            _ => switch(self.settings.stops_writes),
        }
    }

    /// Changes a value. The error is Redis's reason for rejecting it.
    pub fn set(&mut self, name: &str, value: &str) -> Result<(), &'static str> {
        let value = value.to_ascii_lowercase();
        let switch = || match value.as_str() {
            "yes" => Ok(true),
            "no" => Ok(false),
            _ => Err("argument must be 'yes' or 'no'"),
        };

        match name {
            "appendfsync" if ["everysec", "always", "no"].contains(&value.as_str()) => self.settings.fsync = value,
            "appendfsync" => return Err("argument(s) must be one of the following: everysec, always, no"),
            "appendonly" => self.is_append_only = switch()?,
            "save" => self.settings.points = SavePoint::parse_all(&value).ok_or("Invalid save parameters")?,
            _ => self.settings.stops_writes = switch()?,
        }

        if self.settings.is_temporary && (self.is_append_only || !self.settings.points.is_empty()) {
            return Err("nothing can be saved, because dir was not writable at startup");
        }
        Ok(())
    }

    /// Gives the default namespace the settings that these values imply.
    ///
    /// Persistence is never turned off, because that would delete the saved keys. Without save points, none are written.
    pub fn apply_to(&self, spec: &mut NamespaceSpec) {
        let is_off = spec.persist.is_none_or(|persist| persist == Persist::Off);
        let persist = match self.is_append_only {
            true => Some(Persist::Log),
            false if spec.persist == Some(Persist::Log) || (is_off && !self.settings.points.is_empty()) => {
                Some(Persist::Every(self.settings.interval_ms))
            }
            false => spec.persist,
        };

        let is_always_synced = self.is_append_only && self.settings.fsync == "always";
        if is_always_synced || spec.persist == Some(Persist::Log) {
            spec.set_always_synced(is_always_synced);
        }
        spec.persist = persist;
    }
}
