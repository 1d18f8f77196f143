//! Keeps `node.json` up to date while the node runs.
//!
//! The heartbeat, control and HTTP threads read the node's identity, so they must never wait for the disk. A change is
//! made in memory first. The file is then written on a blocking thread, without holding the identity's lock.

use crate::cluster::{Cluster, ShutdownReason, internal};
use crate::config::data_dir::{Identity, IdentityFile};
use dcache_cluster::control::ControlInput;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::sys::process;
use dcache_node_io::sys::tasks;
use dcache_protocol::Epoch;
use dcache_protocol::control::{ApiError, Job};
use dcache_protocol::level::SAFE_DEFAULTS;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the known node addresses are saved, if they have changed.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// The node's identity, and the state of its file.
#[derive(Debug)]
pub struct SharedIdentity {
    identity: Mutex<Identity>,
    /// The contents of the file. Locked during a write, which keeps writes in order.
    saved: Mutex<IdentityFile>,
}

impl SharedIdentity {
    /// Wraps an identity whose state has been saved.
    pub fn new(identity: Identity) -> SharedIdentity {
        SharedIdentity { saved: Mutex::new(identity.state.clone()), identity: Mutex::new(identity) }
    }

    /// Locks the identity. Do no I/O while holding the lock.
    pub fn lock(&self) -> MutexGuard<'_, Identity> {
        self.identity.lock()
    }

    /// Writes the file if the identity has changed. Blocks until it is on disk.
    fn save(&self) -> io::Result<()> {
        let mut saved = self.saved.lock();
        let (dir, state) = {
            let identity = self.lock();
            if identity.state == *saved {
                return Ok(());
            }
            (identity.dir.clone(), identity.state.clone())
        };
        state.write_to(&dir)?;
        *saved = state;
        Ok(())
    }

    fn cannot_write(&self, error: &io::Error) -> ApiError {
        let dir = self.lock().dir.clone();

        ApiError {
            hints: vec!["check the free space and the permissions of that directory, and try again".into()],
            ..internal(format!("cannot write node.json in {}: {error}", dir.display()))
        }
    }
}

impl Cluster {
    /// Writes `node.json` and waits until it is on disk.
    pub(crate) async fn save_identity(&self) -> Result<(), ApiError> {
        let file = self.identity.clone();
        self.unblock(move || file.save().map_err(|error| file.cannot_write(&error))).await?
    }

    /// Runs `work`, which may wait for the data directory's disk, on a blocking thread.
    pub(crate) async fn unblock<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        tasks::run_blocking(&self.runtime, work).await.map_err(|error| internal(error.to_string()))
    }

    /// Records this node's removal and requests a shutdown. A removed node must not rejoin as if it had only been down.
    pub(super) fn note_removed(&self) {
        self.identity.lock().state.is_removed = true;
        self.save_in_background("do not restart this node with the same data directory");
        self.shutdown_reason.send_replace(Some(ShutdownReason::Removed));
    }

    /// Records the cluster's protocol level, so that an older build refuses to start with this data directory.
    pub(super) fn note_level(&self, metadata: &Metadata) {
        // An older build cannot read the store, and without replicas no other node has its keys.
        let has_only_copy = metadata.persists() && metadata.replica_count() == 0;
        let level = if has_only_copy { metadata.level.max(SAFE_DEFAULTS) } else { metadata.level };

        let mut identity = self.identity.lock();
        if identity.state.level < level {
            identity.state.level = level;
            self.save_in_background("do not start an older build with this data directory");
        }
    }

    /// Records whether the cluster requires a login, for the time after a start in which its users are unknown.
    pub(super) fn note_needs_login(&self, needs_login: bool) {
        if self.identity.lock().state.needs_login.replace(needs_login) != Some(needs_login) {
            self.save_in_background("it will be written again in a few seconds");
        }
    }

    fn save_in_background(&self, advice: &'static str) {
        let file = self.identity.clone();
        self.runtime.spawn_blocking(move || {
            if let Err(error) = file.save() {
                tracing::warn!("cannot write node.json: {error}; {advice}");
            }
        });
    }

    /// Saves the known node addresses for the next start, and any other change that is not on disk yet. Blocks until
    /// the file is written.
    pub fn remember_addresses(&self) {
        if self.is_member() {
            let known = self.known();
            self.identity.lock().state.known = known;
        }
        let result = self.identity.save().map_err(|error| self.identity.cannot_write(&error).message);
        if self.shared.core.jobs().record(Job::NodeFile, process::unix_ms(), result.clone()) {
            tracing::warn!("{}; the next start may need --join", result.err().unwrap_or_default());
        }
    }

    /// Applies a command on a standalone node and saves the result.
    pub(super) async fn apply_alone(&self, command: Command) -> Result<Result<Epoch, ChangeRefused>, ApiError> {
        let file = self.identity.clone();
        let applied = self.applied.clone();
        let inputs = self.inputs.clone();
        let acting = self.metadata();

        let apply = move || {
            let mut applied = applied.lock();
            let mut metadata = (**applied.get_or_insert(acting)).clone();
            let result = metadata.apply(&command, process::unix_ms());
            if result.is_ok() {
                let before = file.lock().state.set_standalone(metadata.clone());
                if let Err(error) = file.save() {
                    file.lock().state.standalone = before;
                    let failure = file.cannot_write(&error);
                    return Err(ApiError { message: format!("nothing was changed: {}", failure.message), ..failure });
                }

                let metadata = Arc::new(metadata);
                *applied = Some(metadata.clone());
                // The control loop puts the metadata into effect. The send fails only if the process is exiting.
                let _ = inputs.send(ControlInput::Committed(metadata));
            }
            Ok(result)
        };

        self.unblock(apply).await?
    }
}

/// Saves the known addresses and samples the free disk space, one round at a time. Runs until the process exits.
pub async fn run(cluster: Arc<Cluster>) {
    loop {
        let owned = cluster.clone();
        let round = cluster.unblock(move || {
            owned.remember_addresses();
            owned.shared.host.sample_disk();
        });
        // This fails only if the process is exiting.
        let _ = round.await;
        tokio::time::sleep(SAVE_INTERVAL).await;
    }
}
