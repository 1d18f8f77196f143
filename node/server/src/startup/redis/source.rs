//! Decides at startup whether the keys come from the node's own files or from Redis's.
//!
//! The node's own files are used as long as Redis's files are the ones that it has imported or written. A file that has
//! been replaced since is a backup to restore.
//!
//! | change | `appendonly no` | `appendonly yes` |
//! |---|---|---|
//! | the RDB file is replaced | It is loaded | The start is refused, because Redis would ignore it |
//! | the RDB file is deleted | The node starts empty | The write log is loaded, with a warning |
//! | the append-only files are replaced | They are ignored, as in Redis | The start is refused, because Redis may have run by accident |
//!
//! If `store/` has been deleted, the node has no files of its own, and imports the RDB file again.
//!
//! With `save ""`, a dump that the node has loaded or written is newer than its own files, until persistence is turned on
//! and a checkpoint completes. [`NewerDump`] records that.

use super::Record;
use crate::config::Config;
use crate::config::redis::RedisConfig;
use anyhow::Context as _;
use dcache_base::disk::{Disk, LocalDisk};
use dcache_base::error::ConfigError;
use dcache_protocol::Persist;
use dcache_storage::directory::peek;
use dcache_storage::migration::is_void_dir;
use dcache_storage::{KEPT_DIR, REPLACED_DIR, STORE_DIR};
use serde::{Deserialize, Serialize};
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// Number of bytes at each end of a file that identify its contents. An RDB file ends with a checksum.
const SAMPLE_BYTES: u64 = 4096;

/// The identity of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Fingerprint {
    bytes: u64,
    sum: u32,
    /// The modification time in nanoseconds, which distinguishes a copy from the original.
    modified_ns: i64,
}

impl Fingerprint {
    pub fn of(path: &Path) -> io::Result<Fingerprint> {
        let mut file = File::open(path)?;
        let metadata = file.metadata()?;

        let mut sample = Vec::new();
        file.by_ref().take(SAMPLE_BYTES).read_to_end(&mut sample)?;
        file.seek(SeekFrom::Start(metadata.len().saturating_sub(SAMPLE_BYTES)))?;
        file.take(SAMPLE_BYTES).read_to_end(&mut sample)?;

        let modified_ns = metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec());
        Ok(Fingerprint { bytes: metadata.len(), sum: crc32fast::hash(&sample), modified_ns })
    }

    fn has_contents_of(&self, other: &Fingerprint) -> bool {
        (self.bytes, self.sum) == (other.bytes, other.sum)
    }
}

/// Redis's files as they were when the node's own files superseded them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct RedisFiles {
    /// The RDB file, and its predecessor while it is being replaced.
    dumps: Vec<Fingerprint>,
    append_only: Vec<Fingerprint>,
    /// The inode of the data directory. If it differs, all files have been copied and have new modification times.
    inode: u64,
}

impl RedisFiles {
    /// Examines the files that the configuration names.
    pub fn read(redis: &RedisConfig, data_dir: &Path) -> anyhow::Result<RedisFiles> {
        let fingerprints = |paths: Vec<PathBuf>| -> anyhow::Result<Vec<Fingerprint>> {
            let files = paths.into_iter().filter(|path| path.is_file());
            files
                .map(|path| Fingerprint::of(&path).with_context(|| format!("cannot read {}", path.display())))
                .collect()
        };

        let mut logs = Vec::from_iter(redis.path("appendfilename"));
        let dir = redis.path("appenddirname").filter(|_| redis.manifest().is_some_and(|path| path.exists()));
        if let Some(entries) = dir.and_then(|dir| fs::read_dir(dir).ok()) {
            let is_own = |name: &str| name.starts_with(redis.value("appendfilename"));
            logs.extend(entries.flatten().filter(|it| is_own(&it.file_name().to_string_lossy())).map(|it| it.path()));
        }
        logs.sort();

        Ok(RedisFiles {
            dumps: fingerprints(Vec::from_iter(redis.path("dbfilename")))?,
            // A node that does not use these files need not be able to read them.
            append_only: fingerprints(logs).unwrap_or_default(),
            inode: fs::metadata(data_dir)?.ino(),
        })
    }

    /// Returns the append-only files.
    pub fn log(&self) -> &[Fingerprint] {
        &self.append_only
    }

    /// Returns whether the append-only files have the contents of `log`.
    pub fn has_log(&self, log: &[Fingerprint]) -> bool {
        let mut pairs = self.append_only.iter().zip(log);
        self.append_only.len() == log.len() && pairs.all(|(now, then)| now.has_contents_of(then))
    }

    /// Returns whether there is an RDB file.
    pub fn has_dump(&self) -> bool {
        !self.dumps.is_empty()
    }

    /// Returns whether the RDB file has the contents of one that is `known`.
    pub fn has_dump_of(&self, known: &RedisFiles) -> bool {
        self.dumps.iter().any(|now| known.dumps.iter().any(|then| now.has_contents_of(then)))
    }

    pub fn without_dump(&self) -> RedisFiles {
        RedisFiles { dumps: Vec::new(), ..self.clone() }
    }

    pub fn forget_dump(&mut self) {
        self.dumps.clear();
    }

    pub fn forget_log(&mut self) {
        self.append_only.clear();
    }

    /// Returns the file that Redis would load. Append-only files are outdated once they have been `imported`.
    pub fn source(&self, redis: &RedisConfig, imported: &[Fingerprint]) -> Option<PathBuf> {
        match !imported.is_empty() && self.has_log(imported) {
            true => redis.path("dbfilename").filter(|_| self.has_dump()),
            false => redis.dump(),
        }
    }

    /// Returns the files to remember after a start that has found the `current` ones and restores nothing.
    pub fn confirmed_by(&self, current: &RedisFiles, redis: &RedisConfig) -> RedisFiles {
        // Files that are ignored now may be restored by a later start.
        let is_append_only = redis.value("appendonly") == "yes";
        let append_only = if is_append_only { &current.append_only } else { &self.append_only };

        RedisFiles { append_only: append_only.clone(), ..current.clone() }
    }

    /// Returns the file to restore, given the files that are `known`. `is_newer` means that the node wrote the dump itself.
    pub fn replaced(
        &self,
        known: &RedisFiles,
        is_newer: bool,
        config: &Config,
    ) -> Result<Option<PathBuf>, ConfigError> {
        let redis = &config.redis;
        let is_append_only = redis.value("appendonly") == "yes";

        let is_same_log = self.has_log(&known.append_only);
        let has_log = !self.append_only.is_empty();
        let data_dir = config.data_dir.display();

        if is_append_only && has_log && !is_same_log {
            return Err(ConfigError::failed(format!("the append-only files in {} have changed", redis.value("dir")))
                .why("the write log has other keys, and it is unclear which keys you want")
                .hint(format!("to load those files, move {data_dir} away"))
                .hint("to keep the keys of the write log, move those files away"));
        }

        let counts_copies = self.inode == known.inode;
        let is_known = |now: &Fingerprint| {
            known.dumps.iter().any(|then| if counts_copies { now == then } else { now.has_contents_of(then) })
        };
        let Some(path) = redis.path("dbfilename").filter(|_| !self.dumps.iter().all(is_known)) else { return Ok(None) };

        if !is_append_only || is_newer {
            return Ok(Some(path));
        }

        let others = if has_log { " and the append-only files" } else { "" };
        Err(ConfigError::failed(format!("{} was replaced, but appendonly is on", path.display()))
            .why("the write log has the keys from before, and it is unclear which keys you want")
            .hint(format!("to restore that file, start once with appendonly no, or move {data_dir}{others} away"))
            .hint("to keep the keys of the write log, move that file away"))
    }
}

/// A dump, or the lack of one, that is newer than the node's own files.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct NewerDump {
    dump: Option<Fingerprint>,
    /// The chain of the node's latest checkpoint at that time. A later checkpoint has another.
    chain: Option<u64>,
}

impl NewerDump {
    /// Describes the dump among `files`, with which the node has started.
    pub fn among(files: &RedisFiles, data_dir: &Path) -> NewerDump {
        NewerDump { dump: files.dumps.last().copied(), chain: peek(data_dir).checkpoint }
    }

    /// Returns whether there was a dump.
    pub fn exists(&self) -> bool {
        self.dump.is_some()
    }

    /// Returns whether the dump is among `files`.
    pub fn is_among(&self, files: &RedisFiles) -> bool {
        self.dump.as_ref().is_some_and(|dump| files.dumps.iter().any(|file| file.has_contents_of(dump)))
    }
}

/// Makes the node's own files the source again if the previous process has saved the default namespace after its dump.
pub(super) fn supersede_newer_dump(record: &mut Record, data_dir: &Path) {
    let chain = peek(data_dir).checkpoint;

    if let Some(newer) = record.newer_dump.take_if(|newer| chain.is_some() && chain != newer.chain) {
        record.redis_files.get_or_insert_default().dumps.extend(newer.dump);
        record.is_imported = true;
    }
}

/// Records that an RDB file that is about to replace the current one is newer than the node's own files.
pub(super) fn note_newer_dump(data_dir: &Path, dump: Fingerprint) -> anyhow::Result<()> {
    let newer = NewerDump { dump: Some(dump), chain: peek(data_dir).checkpoint };
    Record::update(data_dir, |record| {
        record.newer_dump = Some(newer);
        record.is_dump_pending = true;
    })
}

/// Records that the node's own files supersede an RDB file that is about to replace the `current` one.
pub(super) fn note_own_dump(data_dir: &Path, dump: Fingerprint, current: Option<Fingerprint>) -> anyhow::Result<()> {
    Record::update(data_dir, |record| {
        // The latest known file is not the current one if its rename has failed.
        let known = record.redis_files.get_or_insert_default();
        known.dumps.retain(|known| Some(*known) == current);
        known.dumps.push(dump);
        record.newer_dump = None;
        record.is_imported = true;
        record.is_dump_pending = true;
    })
}

/// Records that the RDB file was replaced. A copy of its predecessor is a backup from now on.
pub(super) fn forget_previous_dump(data_dir: &Path) -> anyhow::Result<()> {
    Record::update(data_dir, |record| {
        record.is_dump_pending = false;
        if let Some(known) = &mut record.redis_files {
            known.dumps.drain(..known.dumps.len().saturating_sub(1));
        }
    })
}

/// Returns whether the node has saved any keys, or a log.
pub(super) fn has_own_files(data_dir: &Path) -> bool {
    peek(data_dir).has_state
}

/// Makes the RDB file the source again if the directory of the node's own files has been deleted.
pub(super) fn fall_back_if_store_is_lost(record: &mut Record, config: &Config) -> Result<(), ConfigError> {
    let data_dir = &config.data_dir;
    if !record.has_store || !record.is_imported || !is_store_missing(data_dir) {
        return Ok(());
    }

    let store = data_dir.join(STORE_DIR);
    let source = config.redis.dump();
    if source.is_some() && source != config.redis.path("dbfilename") {
        return Err(ConfigError::failed(format!("{} is missing", store.display()))
            .why("Redis's append-only files lack all writes since their import, and it is unclear which keys you want")
            .hint("to load the RDB file, or to start empty if there is none, move the append-only files away")
            .hint(format!("to load the append-only files, move {} away", data_dir.display())));
    }

    if let Some(dump) = &source
        && let Some(why) = super::saver::why_no_dump(config)
    {
        return Err(ConfigError::failed(format!("{} is missing", store.display()))
            .why(format!("{} is not kept up to date, because {why}", dump.display()))
            .hint("to start empty, move that file away")
            .hint(format!("to load it, move {} away", data_dir.display())));
    }

    match source {
        Some(dump) => tracing::warn!("{} is missing, so {} is loaded", store.display(), dump.display()),
        None => tracing::warn!("{} is missing, so the node starts empty", store.display()),
    }
    record.is_imported = false;
    Ok(())
}

/// Discards the node's own files after the RDB file has been deleted, if Redis would have no other source.
pub(super) fn follow_deleted_dump(config: &Config) -> io::Result<()> {
    let data_dir = &config.data_dir;
    if !has_own_files(data_dir) {
        return Ok(());
    }

    if config.redis.persist() == Persist::Log || super::saver::why_no_dump(config).is_some() {
        let data_dir = data_dir.display();
        tracing::warn!("the RDB file is gone, but the saved keys are loaded; to start empty, remove {data_dir} too");
        return Ok(());
    }

    begin_restore(data_dir)?;
    if let Some(kept) = finish_restore(data_dir)? {
        tracing::warn!("the RDB file is gone, so the node starts empty; its keys stay in {}", kept.display());
    }
    Ok(())
}

/// Returns whether `store/` is absent, unless an earlier release has renamed it for a flush.
fn is_store_missing(data_dir: &Path) -> bool {
    let Ok(entries) = fs::read_dir(data_dir) else { return false };

    !entries.flatten().any(|entry| entry.file_name() == STORE_DIR || is_void_dir(&entry.path()))
}

/// Creates `store/` unless it exists.
pub(super) fn create_store(data_dir: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(data_dir.join(STORE_DIR))?;
    LocalDisk.sync_dir(data_dir)
}

/// Moves the node's own files out of the way of a restore.
pub(super) fn begin_restore(data_dir: &Path) -> io::Result<()> {
    let store = data_dir.join(STORE_DIR);
    fs::create_dir_all(&store)?;
    fs::rename(store, data_dir.join(REPLACED_DIR))?;
    create_store(data_dir)
}

/// Preserves the files that a restore has replaced, if any. Returns their directory.
pub(super) fn finish_restore(data_dir: &Path) -> io::Result<Option<PathBuf>> {
    let replaced = data_dir.join(REPLACED_DIR);
    if !replaced.exists() {
        return Ok(None);
    }

    let kept = data_dir.join(KEPT_DIR).join("replaced");
    if kept.exists() {
        fs::remove_dir_all(&kept)?;
    }
    fs::create_dir_all(data_dir.join(KEPT_DIR))?;
    fs::rename(replaced, &kept)?;

    LocalDisk.sync_dir(data_dir)?;
    Ok(Some(kept))
}

/// Puts the node's own files back after a restore that failed or was interrupted.
pub(super) fn undo_restore(data_dir: &Path) -> io::Result<()> {
    let replaced = data_dir.join(REPLACED_DIR);
    if !replaced.exists() {
        return Ok(());
    }

    let store = data_dir.join(STORE_DIR);
    if store.exists() {
        fs::remove_dir_all(&store)?;
    }
    LocalDisk.rename_durably(&replaced, &store)
}
