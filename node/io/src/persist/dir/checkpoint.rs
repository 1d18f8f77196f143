//! The files of checkpoints in `store/`: the manifest, the log's segments, and partition files that are not in use yet.
//!
//! A *staged* file, `NNNNN.next`, replaces its partition's file once the manifest names its chain. That is done after
//! the commit, or at the next start, so a crash leaves either all old files or all new ones.

use super::{KEPT_DIR, StoreDir, VoidDirs};
use crate::persist::file::{FileHead, FileSummary, PartitionWriter, inspect, is_corrupt};
use crate::persist::flushed::FlushedDatabases;
use crate::persist::seal::SecretKey;
use crate::persist::write_log::manifest::{MANIFEST_FILE, Manifest};
use crate::persist::write_log::segment::{SegmentId, SegmentReader, SegmentWriter};
use dcache_base::disk::{FileWriter, unless_missing};
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, PartitionId};
use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

/// The way in which a new partition file comes into use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Publication {
    /// Together with all others, by [`StoreDir::settle`].
    Staged,
    /// On its own, by [`StoreDir::publish`].
    Single,
}

impl Publication {
    fn extension(self) -> &'static str {
        match self {
            Publication::Staged => "next",
            Publication::Single => "tmp",
        }
    }
}

/// A partition file that is being written under the name for its [`Publication`].
pub struct NewFile {
    writer: PartitionWriter,
    head: FileHead,
    publication: Publication,
}

/// A [`NewFile`] that is complete, but neither synced nor in use.
pub struct FinishedFile {
    file: FileWriter,
    summary: FileSummary,
    publication: Publication,
}

impl NewFile {
    /// Appends a frame.
    pub fn add(&mut self, frame: &[u8]) -> io::Result<()> {
        self.writer.add(frame)
    }

    /// Writes the footer.
    pub fn finish(self, position: Position) -> io::Result<FinishedFile> {
        let NewFile { writer, head, publication } = self;
        let summary = FileSummary { head, position, bytes: writer.bytes() };

        Ok(FinishedFile { file: writer.finish_unsynced(position)?, summary, publication })
    }
}

impl FinishedFile {
    pub fn partition(&self) -> PartitionId {
        self.summary.head.partition
    }

    pub fn stamp(&self) -> u32 {
        self.summary.stamp()
    }
}

/// Syncs several files, with far fewer commits of the disk than one after the other.
pub fn sync_together(files: &[FinishedFile]) -> io::Result<()> {
    for finished in files {
        finished.file.0.start_writeback();
    }
    files.iter().try_for_each(|finished| finished.file.sync_and_release())
}

fn flushed_meanwhile() -> io::Error {
    io::Error::new(io::ErrorKind::Interrupted, "all keys were flushed during the save")
}

impl StoreDir {
    /// Returns a number that changes when all files are discarded.
    pub fn epoch(&self) -> u64 {
        self.state.lock().discards_of_all
    }

    /// Returns whether there is a manifest, even if it cannot be read.
    pub fn has_log(&self) -> bool {
        self.state.lock().has_log
    }

    /// Returns whether the write log is that of a cluster member.
    pub fn has_member_log(&self) -> bool {
        self.state.lock().manifest.as_ref().is_some_and(|manifest| manifest.member.is_some())
    }

    /// Returns whether the write log is that of a standalone node.
    pub fn has_standalone_log(&self) -> bool {
        self.state.lock().manifest.as_ref().is_some_and(|manifest| manifest.member.is_none())
    }

    /// Returns the manifest, if there is one.
    pub fn manifest(&self) -> Option<Manifest> {
        self.state.lock().manifest.clone()
    }

    /// Returns the epoch of the checkpoint whose log was folded into the partition's file, or 0.
    pub fn log_epoch(&self, partition: PartitionId) -> Epoch {
        let state = self.state.lock();
        let link = state.files.get(&partition).and_then(|file| file.head.log.as_ref());
        link.map_or(Epoch(0), |link| link.epoch)
    }

    /// Reads the manifest from the disk. The error is a message for the operator.
    pub fn load_manifest(&self) -> Result<Option<Manifest>, String> {
        let path = self.dir.join(MANIFEST_FILE);
        let epoch = self.epoch();
        let read =
            self.disk.read(&path).and_then(|bytes| Ok(bytes.map(|it| serde_json::from_slice(&it)).transpose()?));

        let mut state = self.state.lock();
        if state.discards_of_all == epoch && !state.forgotten.contains(&None) {
            state.has_log = !matches!(read, Ok(None));
            state.manifest = read.as_ref().ok().cloned().flatten();
        }
        read.map_err(|error: io::Error| format!("{}: {error}", path.display()))
    }

    /// Replaces the manifest, after everything that it refers to is durable. Fails if `epoch` is over.
    pub fn write_manifest(&self, epoch: u64, manifest: &Manifest) -> io::Result<()> {
        self.replace_manifest(&mut self.names.lock(), epoch, manifest)
    }

    pub(super) fn replace_manifest(&self, names: &mut VoidDirs, epoch: u64, manifest: &Manifest) -> io::Result<()> {
        self.remove(names)?;
        if self.epoch() != epoch {
            return Err(flushed_meanwhile());
        }

        self.disk.create_dir_all(&self.dir)?;
        self.sync()?;
        self.disk.replace(&self.dir.join(MANIFEST_FILE), "tmp", &serde_json::to_vec(manifest)?)?;

        let mut state = self.state.lock();
        if state.discards_of_all != epoch {
            return Err(flushed_meanwhile());
        }
        state.has_log = true;
        state.manifest = Some(manifest.clone());
        Ok(())
    }

    /// Returns the segments that belong to `manifest`, in order.
    pub fn segments(&self, manifest: &Manifest) -> io::Result<Vec<SegmentId>> {
        let paths = self.list()?;
        let all = paths.iter().filter_map(|path| SegmentId::parse(path.file_name()?.to_str()?));

        let mut segments: Vec<SegmentId> = all.filter(|segment| manifest.needs(*segment)).collect();
        segments.sort_unstable();
        Ok(segments)
    }

    /// Starts a segment, and replaces any other with its name.
    pub fn create_segment(&self, id: SegmentId) -> io::Result<SegmentWriter> {
        self.disk.create_dir_all(&self.dir)?;
        SegmentWriter::new(self.disk.create(&self.dir.join(id.file_name()))?, id, self.key.as_ref())
    }

    /// Opens a segment for reading.
    pub fn open_segment(&self, id: SegmentId) -> io::Result<SegmentReader> {
        SegmentReader::open(&*self.disk, &self.dir.join(id.file_name()), id, self.key.as_ref())
    }

    /// Makes later reads of a segment return what is on the disk.
    pub fn forget_cached_segment(&self, id: SegmentId) {
        self.disk.forget_cached(&self.dir.join(id.file_name()));
    }

    /// Makes a segment of an earlier process durable.
    pub fn sync_segment(&self, id: SegmentId) -> io::Result<()> {
        self.disk.sync_file(&self.dir.join(id.file_name()))
    }

    /// Deletes a segment.
    pub fn remove_segment(&self, id: SegmentId) -> io::Result<()> {
        self.disk.remove_file(&self.dir.join(id.file_name()))
    }

    /// Starts a new file for the partition in `head`.
    pub fn create_for(&self, publication: Publication, head: &FileHead) -> io::Result<NewFile> {
        let head = FileHead { salt: self.key.as_ref().map(|_| SecretKey::salt()), ..head.clone() };

        let path = self.path_with(head.partition, publication.extension());
        let file = match unless_missing(self.disk.create(&path))? {
            Some(file) => file,
            None => self.disk.create_dir_all(&self.files_dir()).and_then(|()| self.disk.create(&path))?,
        };

        let writer = PartitionWriter::new(file, &head, self.key.as_ref())?;
        Ok(NewFile { writer, head, publication })
    }

    /// Replaces the partition's file with its new one, which must be synced.
    pub fn publish(&self, file: &FinishedFile) -> io::Result<()> {
        let _names = self.names.lock();
        let path = self.path_with(file.partition(), file.publication.extension());
        self.install(&path, file.summary.clone())
    }

    fn install(&self, path: &Path, file: FileSummary) -> io::Result<()> {
        let partition = file.head.partition;
        let epoch = self.epoch();
        let before = self.path(partition);
        let after = self.path_with(partition, "part");

        // If a crash leaves both names, the one without flushed databases is used.
        self.disk.rename(path, &after)?;
        if before != after {
            unless_missing(self.disk.remove_file(&before))?;
        }

        let mut state = self.state.lock();
        if state.discards_of_all == epoch && !state.forgotten.contains(&None) {
            state.unlist(partition);
            state.forgotten.remove(&Some(partition));
            state.flushes.add_file(partition, FlushedDatabases::default());
            state.files.insert(partition, file);
        }
        Ok(())
    }

    /// Brings the directory in line with the manifest on disk: installs the staged files that it has committed, and
    /// deletes all other new files and segments. No other chain may be in progress.
    pub fn settle(&self) -> io::Result<()> {
        let mut names = self.names.lock();
        self.remove(&mut names)?;

        let manifest = self.load_manifest().map_err(io::Error::other)?;
        let paths = self.list()?;
        let has_extension = |path: &Path, extension: &str| path.extension().is_some_and(|it| it == extension);
        if manifest.is_none() && !paths.iter().any(|path| has_extension(path, "next") || has_extension(path, "log")) {
            return Ok(());
        }

        // The manifest may not be durable yet, if its writer has failed or was killed.
        self.sync()?;

        let mut has_segments = false;
        for path in &paths {
            let segment = path.file_name().and_then(|name| SegmentId::parse(name.to_str()?));
            let is_needed = segment.zip(manifest.as_ref()).is_some_and(|(segment, manifest)| manifest.needs(segment));
            has_segments |= is_needed;

            if has_extension(path, Publication::Staged.extension()) {
                self.settle_file(path, manifest.as_ref())?;
            } else if has_extension(path, Publication::Single.extension()) || (segment.is_some() && !is_needed) {
                self.disk.remove_file(path)?;
            }
        }

        // A manifest that adds nothing to the files is removed, so that partitions are saved one at a time again.
        let has_no_log = |it: &Manifest| !it.is_live && it.synced == it.start && !has_segments;
        if manifest.is_some_and(|it| has_no_log(&it) && it.flushed.is_empty() && it.files.is_empty()) {
            self.sync()?;
            self.remove_manifest()?;
        }
        Ok(())
    }

    fn settle_file(&self, path: &Path, manifest: Option<&Manifest>) -> io::Result<()> {
        match inspect(&*self.disk, path) {
            Ok(file) if manifest.is_some_and(|manifest| file.head.any_chain() == Some(manifest.chain)) => {
                self.install(path, file)
            }
            Err(error) if !is_corrupt(&error) && error.kind() != io::ErrorKind::InvalidInput => Err(error),
            _ => self.disk.remove_file(path),
        }
    }

    /// Preserves a log that has no manifest, before [`StoreDir::settle`] deletes it.
    pub(super) fn keep_orphaned_log(&self) -> io::Result<()> {
        let is_segment = |path: &PathBuf| path.file_name().and_then(|name| SegmentId::parse(name.to_str()?)).is_some();
        if self.has_log() || !self.list()?.iter().any(is_segment) {
            return Ok(());
        }

        tracing::warn!(
            "{} is missing, because the first checkpoint was interrupted or the file was deleted; the write log is not \
             replayed, and is preserved in {KEPT_DIR}/",
            self.dir.join(MANIFEST_FILE).display()
        );
        self.keep_all()
    }

    /// Fails if a file that `manifest` lists is gone or damaged.
    pub fn check_files(&self, manifest: &Manifest) -> io::Result<()> {
        let state = self.state.lock();
        let is_known = |partition| state.files.contains_key(partition) || state.unreadable.contains_key(partition);
        let missing: Vec<PartitionId> = manifest.files.iter().filter(|it| !is_known(it)).copied().collect();
        drop(state);

        let Some(first) = missing.first() else { return Ok(()) };
        let path = self.path_with(*first, "part");
        let others =
            if missing.len() > 1 { format!(", as are {} other files", missing.len() - 1) } else { String::new() };
        Err(io::Error::other(format!("{} is missing or damaged{others}", path.display())))
    }

    /// Returns the path of the directory.
    pub fn location(&self) -> &Path {
        &self.dir
    }

    /// Gives up the log if an older release, which ignores it, has saved keys since.
    pub(super) fn drop_log_if_overtaken(&self) -> io::Result<()> {
        let Some(manifest) = self.manifest().filter(|it| !it.is_live && it.member.is_none()) else { return Ok(()) };
        let is_newer = |head: &FileHead| head.chain.is_none() && head.written_unix_ms > manifest.written_unix_ms;

        if self.files().values().any(|file| is_newer(&file.head)) {
            self.remove_manifest()?;
            self.settle()?;
        }
        Ok(())
    }

    /// Deletes the manifest, and thereby gives up the log.
    pub fn remove_manifest(&self) -> io::Result<()> {
        unless_missing(self.disk.remove_file(&self.dir.join(MANIFEST_FILE)))?;

        let mut state = self.state.lock();
        state.has_log = false;
        state.manifest = None;
        drop(state);

        self.sync()
    }

    /// Lists the log and the partition files. After a split, the latter are in a subdirectory.
    pub(super) fn list(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = Vec::new();
        for dir in BTreeSet::from([self.dir.clone(), self.files_dir()]) {
            paths.extend(unless_missing(self.disk.list(&dir))?.unwrap_or_default());
        }

        paths.retain(|path| path.extension().is_some());
        Ok(paths)
    }
}
