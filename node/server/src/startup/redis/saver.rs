//! The `save` thread, which carries out Redis's saves and `SHUTDOWN`.
//!
//! ```text
//! temporary RDB file ─► the node's own files ─► note the RDB file in redis-conf.json ─► rename it
//! ```
//!
//! In this order, a restart never prefers own files that are older than the RDB file, and never takes the RDB file for a
//! backup that an operator has put in place.

use super::outdated::Outdated;
use super::source::{self, Fingerprint};
use super::{is_default_saved, is_on};
use crate::cluster::{Cluster, ShutdownReason};
use crate::config::Config;
use crate::config::redis::RedisConfig;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_base::paths::check_writable;
use dcache_core::Node;
use dcache_core::saving::{end_save, pause_for_shutdown};
use dcache_node_io::sys::{process, threads};
use dcache_protocol::Persist;
use dcache_protocol::namespace::DEFAULT;
use dcache_state::saves::{SaveCause, SavePoint, SaveSettings, SaveTask, Shutdown};
use parking_lot::Mutex;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks of the save points, and the same while the node is idle.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Saves the keys of a node that was started with a Redis configuration.
pub struct Saver {
    cluster: Arc<Cluster>,
    data_dir: PathBuf,
    redis: RedisConfig,
    is_encrypted: bool,
    /// LOCK: held during a save.
    saving: Mutex<()>,
}

/// Returns the reason why no RDB file may be written, if so.
pub fn why_no_dump(config: &Config) -> Option<&'static str> {
    match config.persist_keys.is_empty() {
        true => why_unwritable(&config.redis),
        false => Some("the keys are encrypted at rest"),
    }
}

fn why_unwritable(redis: &RedisConfig) -> Option<&'static str> {
    if check_writable(Path::new(redis.value("dir"))).is_err() {
        Some("dir is not writable")
    } else if redis.path("dbfilename").is_none_or(|path| path.exists() && !path.is_file()) {
        Some("dbfilename does not name a regular file")
    } else {
        None
    }
}

/// Returns the settings of a standalone node.
pub fn settings(config: &Config) -> SaveSettings {
    let redis = &config.redis;

    SaveSettings {
        points: SavePoint::parse_all(redis.value("save")).unwrap_or_default(),
        stops_writes: redis.value("stop-writes-on-bgsave-error") == "yes",
        fsync: redis.value("appendfsync").into(),
        interval_ms: redis.save_interval_ms(),
        without_dump: why_no_dump(config),
        is_temporary: redis.is_data_dir_temporary,
    }
}

impl Saver {
    /// Starts the thread.
    pub fn start(config: &Config, cluster: &Arc<Cluster>) -> io::Result<Arc<Saver>> {
        let saver = Arc::new(Saver {
            cluster: cluster.clone(),
            data_dir: config.data_dir.clone(),
            redis: config.redis.clone(),
            is_encrypted: !config.persist_keys.is_empty(),
            saving: Mutex::default(),
        });

        let own = saver.clone();
        threads::spawn_beside("save", move || own.run())?;
        Ok(saver)
    }

    fn core(&self) -> &Node {
        &self.cluster.shared.core
    }

    fn run(&self) {
        let saves = self.core().saves();
        let thread = std::thread::current();
        saves.on_task(Arc::new(move || thread.unpark()));

        let mut set_aside = Outdated::default();
        while !saves.is_stopping() {
            self.allow_dump_if_writable();
            self.set_aside_outdated(&mut set_aside);

            match saves.next_task(process::monotonic(), || self.core().engine().changes()) {
                Some(SaveTask::Stop(shutdown)) => self.shut_down(shutdown),
                // The failure is logged, and clients see it in INFO.
                Some(SaveTask::Save(cause)) => _ = self.save(cause, &|| saves.shutdown().is_none()),
                Some(SaveTask::Checkpoint) => self.checkpoint(),
                None if self.core().is_idle() || !saves.has_points() => std::thread::park_timeout(IDLE_POLL_INTERVAL),
                None => std::thread::park_timeout(POLL_INTERVAL),
            }
        }
    }

    /// Returns the path of the RDB file, unless none may be written.
    fn dump(&self) -> Option<PathBuf> {
        let is_allowed = self.core().saves().settings().is_some_and(|settings| settings.without_dump.is_none());
        self.redis.path("dbfilename").filter(|_| is_allowed)
    }

    /// Resumes writing the RDB file once the operator has corrected its directory. Later errors fail the saves, as in Redis.
    fn allow_dump_if_writable(&self) {
        let saves = self.core().saves();
        let is_suspended = !self.is_encrypted && saves.settings().is_some_and(|it| it.without_dump.is_some());

        if is_suspended && why_unwritable(&self.redis).is_none() {
            saves.update(|state| {
                if let Some(settings) = &mut state.settings {
                    settings.without_dump = None;
                }
            });
        }
    }

    /// Renames the files that have become outdated since the last call, which has left its result in `before`.
    fn set_aside_outdated(&self, before: &mut Outdated) {
        if self.core().saves().is_loading() {
            return;
        }

        let metadata = self.cluster.metadata();
        let persist = metadata.namespaces.get(DEFAULT).and_then(|spec| spec.persist);

        // Until a checkpoint has the keys, Redis's files may be their only copy.
        let is_member = metadata.is_formed();
        let is_saved = is_member || self.cluster.shared.store.has_saved_all_keys();
        let outdated = Outdated {
            dump: is_saved && (is_member || (self.is_encrypted && is_on(persist))),
            log: is_saved && persist == Some(Persist::Log),
            is_member,
        };

        if std::mem::replace(before, outdated) != outdated
            && let Err(error) = outdated.set_aside(&self.redis, &self.data_dir)
        {
            tracing::warn!("{error:#}; that file is no longer updated, so change any backup job that copies it");
        }
    }

    /// Returns whether `shutdown` saves the keys. Those of a node that has not loaded all of its own stay as they are.
    fn is_saved_by(&self, shutdown: Shutdown) -> bool {
        let saves = self.core().saves();
        let has_all_keys = !saves.is_loading() && self.cluster.unserved().reading == 0;

        shutdown.saves.unwrap_or_else(|| saves.has_points())
            && saves.settings().is_some()
            && !self.cluster.metadata().is_formed()
            && has_all_keys
    }

    /// Returns whether the save points have been removed at run time, and nothing else asks for a save.
    fn is_saving_turned_off(&self) -> bool {
        let saves = self.core().saves();
        let metadata = self.cluster.metadata();
        let at_save_points = saves.interval_ms().map(Persist::Every);
        let mut persisted = metadata.namespaces.values().filter(|spec| is_on(spec.own_persist()));

        !saves.has_points()
            && !metadata.is_formed()
            && is_default_saved(&metadata)
            && persisted.all(|spec| spec.name == DEFAULT && spec.persist == at_save_points)
    }

    /// Stops the node. As in Redis, it keeps running if its keys cannot be saved.
    fn shut_down(&self, shutdown: Shutdown) {
        let saves = self.core().saves();
        let mut is_saved = true;

        if self.is_saved_by(shutdown) {
            pause_for_shutdown(self.core(), true);
            is_saved = self.save(SaveCause::Foreground, &|| saves.shutdown() == Some(shutdown)).is_ok();
        }

        if saves.shutdown().is_some_and(|latest| latest != shutdown) {
            return;
        }
        if (is_saved || shutdown.is_forced) && saves.accept_shutdown() {
            let skips_save = shutdown.saves.map_or_else(|| self.is_saving_turned_off(), |saves| !saves);
            let keeps_files = !is_saved || skips_save;
            self.cluster.shutdown_reason.send_replace(Some(ShutdownReason::Requested { keeps_files }));
            return;
        }

        pause_for_shutdown(self.core(), false);
        if saves.refuse_shutdown() {
            tracing::error!(
                "not stopping, because the keys cannot be saved; SHUTDOWN NOSAVE stops the node without them"
            );
        }
    }

    /// Updates the RDB file after the node has stopped serving, if writes have slipped in since the last save.
    pub fn finish(&self) -> io::Result<()> {
        let saves = self.core().saves();
        let is_due = self.is_saved_by(saves.shutdown().unwrap_or_default());

        match is_due && self.dump().is_some() && saves.has_unsaved(self.core().engine().changes()) {
            true => self.save(SaveCause::Foreground, &|| true),
            false => Ok(()),
        }
    }

    fn save(&self, cause: SaveCause, should_continue: &dyn Fn() -> bool) -> io::Result<()> {
        let _saving = self.saving.lock();
        let core = self.core();
        core.saves().begin_save(cause, process::monotonic());

        let result = match &self.dump() {
            Some(path) => self.save_with_dump(path, should_continue),
            None => self.save_without_dump(),
        };

        match &result {
            Ok(_) if cause == SaveCause::Flush => {}
            Ok(_) => tracing::info!("saved the keys"),
            Err(error) => tracing::error!("cannot save the keys: {error}"),
        }
        end_save(core, result.as_ref().copied().map_err(io::Error::to_string));
        result.map(drop)
    }

    /// Saves the node's own files for a `BGREWRITEAOF` without a write log.
    fn checkpoint(&self) {
        let _saving = self.saving.lock();
        let saves = self.core().saves();
        saves.begin_checkpoint(process::monotonic());

        let result = match is_default_saved(&self.cluster.metadata()) {
            true => self.cluster.shared.store.save_now(),
            false => Err(io::Error::other("persistence has been turned off")),
        };

        if let Err(error) = &result {
            tracing::error!("cannot save the keys for BGREWRITEAOF: {error}");
        }
        saves.end_rewrite(process::monotonic(), result.is_ok());
    }

    fn save_without_dump(&self) -> io::Result<u64> {
        let persist = self.cluster.metadata().namespaces.get(DEFAULT).and_then(|spec| spec.persist);
        if !is_on(persist) {
            let why = self.core().saves().settings().and_then(|settings| settings.without_dump).unwrap_or_default();
            return Err(io::Error::other(format!("there is no save point, and no RDB file is written because {why}")));
        }

        let changes = self.core().engine().changes();
        self.cluster.shared.store.save_now().map(|()| changes)
    }

    fn save_with_dump(&self, path: &Path, should_continue: &dyn Fn() -> bool) -> io::Result<u64> {
        // The name is constant, so that the file of a killed process does not stay forever.
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let temporary = path.with_file_name(format!("temp-dcache-{name}"));

        let result = self.write_files(&temporary, path, should_continue).and_then(|changes| {
            LocalDisk.rename_durably(&temporary, path)?;
            source::forget_previous_dump(&self.data_dir).map_err(io::Error::other)?;
            Ok(changes)
        });

        if result.is_err() {
            // The file may not have been created.
            let _ = fs::remove_file(&temporary);
        }
        result
    }

    fn write_files(&self, temporary: &Path, path: &Path, should_continue: &dyn Fn() -> bool) -> io::Result<u64> {
        let store = &self.cluster.shared.store;

        // A link that someone has left under this name must not be followed.
        let _ = fs::remove_file(temporary);
        let file = File::create_new(temporary)?;

        // Some file systems have no permissions. Elsewhere, a failure leaves the file private.
        let _ = file.set_permissions(Permissions::from_mode(self.redis.dump_mode));

        let changes = store.write_dump(&file, should_continue)?;
        store.save_now()?;

        let dump = Fingerprint::of(temporary)?;
        let noted = match is_default_saved(&self.cluster.metadata()) {
            true => source::note_own_dump(&self.data_dir, dump, Fingerprint::of(path).ok()),
            false => source::note_newer_dump(&self.data_dir, dump),
        };

        noted.map_err(io::Error::other)?;
        Ok(changes)
    }
}
