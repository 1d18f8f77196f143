//! Protects the writes of clients that have switched to the cluster.
//!
//! The source keeps changing after a switch: the writes that the pause held back run, late clients write, and its keys
//! expire. The import still applies these changes, but not to keys that another client of the cluster has
//! changed since the switch. The cluster reports those keys through client-side caching (`CLIENT TRACKING`).

use super::Live;
use super::keys::SourceKey;
use super::push::PushConnection;
use crate::import::deadlines::key_id;
use dcache_app::error::Result;
use std::collections::HashSet;

/// Maximum number of changed keys that are remembered.
const CHANGED_KEYS_MAX: usize = 10_000_000;

/// The record of the keys that other clients have changed in the cluster.
pub struct Guard {
    /// The connection that receives the names. `None` once a change may have been missed, so that every key is guarded.
    changes: Option<PushConnection>,
    /// The hashes of the names. The cluster does not report their databases.
    changed: HashSet<u64>,
    /// The value of `ClusterClient::losses` when tracking started. Tracking ends with the import's connection.
    losses: u64,
}

impl Guard {
    /// Returns the reason that is reported for a write that was not applied.
    pub fn reason(&self) -> &'static str {
        match self.changes {
            Some(_) => "written on the source after the switch, but the cluster's key has changed too",
            None => "written on the source after the switch, when changes in the cluster were not tracked",
        }
    }
}

impl Live<'_> {
    /// Starts to guard other clients' writes, unless an earlier switch has already done so.
    pub(super) async fn start_guard(&mut self) -> Result<()> {
        if self.guard.is_some() {
            return Ok(());
        }

        let gateway = self.cluster.gateway().await?;
        let tracked: Result<PushConnection> = async {
            let mut changes = PushConnection::beside(gateway).await?;
            let id = changes.call(&["CLIENT", "ID"]).await?.as_integer().unwrap_or_default().to_string();
            gateway.call(&["CLIENT", "TRACKING", "ON", "BCAST", "NOLOOP", "REDIRECT", &id]).await?;
            Ok(changes)
        }
        .await;

        match &tracked {
            Ok(_) => self.app.out.status("switched: keys that clients change in the cluster are no longer overwritten"),
            Err(error) => self.warn_untracked(&error.message),
        }
        self.guard = Some(Guard { changes: tracked.ok(), changed: HashSet::new(), losses: self.cluster.losses });
        Ok(())
    }

    /// Records the changes that the cluster has reported so far.
    pub(super) async fn update_guard(&mut self) {
        let Some(Guard { changes: tracked, changed, losses }) = &mut self.guard else { return };
        let Some(changes) = tracked else { return };

        // Tracking ends silently if the import's own connection is closed.
        let is_connected = matches!(self.cluster.attempt(&[vec![b"PING".to_vec()]]).await, Ok(Some(_)));
        let why = match changes.changed_keys().await {
            _ if !is_connected || *losses != self.cluster.losses => "the connection to the cluster was lost".into(),
            Ok(Some(names)) if changed.len() + names.len() <= CHANGED_KEYS_MAX => {
                return changed.extend(names.iter().map(|name| key_id(0, name)));
            }
            Ok(Some(_)) => "too many keys have changed".into(),
            Ok(None) => "a database was flushed, or a node failed".into(),
            Err(error) => error.message,
        };

        *tracked = None;
        *changed = HashSet::new();
        self.warn_untracked(&why);
    }

    /// Returns whether `key` must not be written, because another client may have changed it since the switch.
    pub(super) fn is_guarded(&self, key: &SourceKey) -> bool {
        self.guard
            .as_ref()
            .is_some_and(|guard| guard.changes.is_none() || guard.changed.contains(&key_id(0, &key.name)))
    }

    fn warn_untracked(&self, why: &str) {
        self.warn(&format!("cannot track clients' writes to the cluster ({why}); no more writes will be imported"));
    }
}
