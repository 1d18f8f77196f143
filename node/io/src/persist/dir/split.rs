//! Renumbers the files in `store/` after a split of the partitions.
//!
//! ```text
//! store/00001.part ─ 2 partitions become 4 ─► store/4/00002.part, store/4/00003.part
//! ```
//!
//! The children get hard links to their parent's file, and load only their own slots from it. The links are made in a
//! temporary directory, whose renaming commits the change. The subdirectory with the highest count is the current one,
//! and partition files anywhere else are obsolete.

use super::{StoreDir, StoreDirState};
use crate::persist::file::{FileHead, FileSummary};
use crate::persist::flushed::FlushedDatabases;
use crate::persist::last::{LAST_FILE, Last};
use dcache_base::disk::unless_missing;
use dcache_protocol::{PartitionId, SLOTS};
use dcache_replication::effect::filter_chunk;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

/// The name of the subdirectory while its links are being made.
const STAGING_DIR: &str = "next";

impl StoreDir {
    /// Returns the partition count to which the numbers of the files refer, or `None` for the cluster's initial one.
    pub fn partitions(&self) -> Option<u16> {
        self.state.lock().partitions
    }

    /// Gives each of `after` partitions the file of its parent among `before`. No file may be read or written meanwhile.
    /// After an error, the files have either their old or their new numbers.
    pub fn split(&self, before: u16, after: u16) -> io::Result<()> {
        let mut names = self.names.lock();
        self.remove(&mut names)?;

        let mut paths = unless_missing(self.disk.list(&self.files_dir()))?.unwrap_or_default();
        paths.retain(|path| is_partition_file(path));

        if !paths.is_empty() {
            let staging = self.dir.join(STAGING_DIR);
            self.link_children(&paths, &staging, before, after)?;
            self.disk.rename(&staging, &self.dir.join(after.to_string()))?;
            self.is_unsynced.store(true, Relaxed);
        }

        // Files that were discarded in the meantime are still pending, and are deleted under their new names.
        self.state.lock().split(before, after);

        if !paths.is_empty() {
            self.sync()?;
            self.remove_obsolete()?;
        }
        Ok(())
    }

    /// Returns the directory that contains the current files.
    pub(super) fn files_dir(&self) -> PathBuf {
        match self.partitions() {
            Some(count) => self.dir.join(count.to_string()),
            None => self.dir.clone(),
        }
    }

    /// Returns the highest count for which there is a subdirectory.
    pub(super) fn newest_count(&self) -> io::Result<Option<u16>> {
        let paths = unless_missing(self.disk.list(&self.dir))?.unwrap_or_default();
        Ok(paths.iter().filter_map(|path| count_of(path)).max())
    }

    /// Deletes the links of an unfinished split, and the files from before a completed one.
    pub(super) fn remove_obsolete(&self) -> io::Result<()> {
        let current = self.partitions();

        for path in unless_missing(self.disk.list(&self.dir))?.unwrap_or_default() {
            let is_older = count_of(&path).is_some_and(|count| Some(count) < current);

            if is_older || name_of(&path) == STAGING_DIR {
                self.disk.remove_dir_all(&path)?;
            } else if is_partition_file(&path) && current.is_some() {
                self.disk.remove_file(&path)?;
            }
        }
        Ok(())
    }

    fn link_children(&self, paths: &[PathBuf], staging: &Path, before: u16, after: u16) -> io::Result<()> {
        unless_missing(self.disk.remove_dir_all(staging))?;
        self.disk.create_dir_all(staging)?;

        for path in paths {
            let Some((parent, flushed)) = FlushedDatabases::parse(&name_of(path)) else { continue };
            for child in parent.children(before, after) {
                self.disk.link_or_copy(path, &staging.join(flushed.file_name(child)))?;
            }
        }

        // The file on disk is used, because it may have been unreadable at startup.
        let last = self.disk.read(&self.files_dir().join(LAST_FILE))?;
        if let Some(mut last) = last.and_then(|bytes| serde_json::from_slice::<Last>(&bytes).ok()) {
            last.split(before, after);
            self.disk.replace(&staging.join(LAST_FILE), "tmp", &serde_json::to_vec(&last)?)?;
        }

        self.disk.sync_dir(staging)
    }
}

impl StoreDirState {
    fn split(&mut self, before: u16, after: u16) {
        self.partitions = Some(after);

        let mut files = BTreeMap::new();
        for (parent, file) in std::mem::take(&mut self.files) {
            let factor = u64::from(after / before);
            for partition in parent.children(before, after) {
                let head = FileHead { partition, keys: file.head.keys / factor, ..file.head.clone() };
                files.insert(partition, FileSummary { head, position: file.position, bytes: file.bytes / factor });
            }
        }
        self.files = files;

        self.unreadable = split_map(&self.unreadable, before, after);
        self.flushes.split(before, after);
        for set in [&mut self.oversized, &mut self.unsynced, &mut self.damaged] {
            *set = set.iter().flat_map(|parent| parent.children(before, after)).collect();
        }

        for (parent, head) in std::mem::take(&mut self.casualties) {
            for child in parent.children(before, after) {
                self.casualties.push((child, head.clone().map(|head| head_for(head, child, Some(after)))));
            }
        }

        let mut forgotten = BTreeSet::new();
        for entry in std::mem::take(&mut self.forgotten) {
            match entry {
                Some(parent) => forgotten.extend(parent.children(before, after).map(Some)),
                None => _ = forgotten.insert(None),
            }
        }
        self.forgotten = forgotten;

        if let Some(last) = &mut self.last {
            last.split(before, after);
        }
    }
}

/// Returns a map in which each child has the value of its parent.
pub(in crate::persist) fn split_map<T: Clone>(
    map: &BTreeMap<PartitionId, T>,
    before: u16,
    after: u16,
) -> BTreeMap<PartitionId, T> {
    let mut split = BTreeMap::new();
    for (parent, value) in map {
        split.extend(parent.children(before, after).map(|child| (child, value.clone())));
    }
    split
}

/// Returns the summary of a file for `partition`, or `None` if the file is neither its own nor an ancestor's.
/// `partitions` is the count of the directory.
pub(super) fn summary_for(file: FileSummary, partition: PartitionId, partitions: Option<u16>) -> Option<FileSummary> {
    let factor = sharers(&file.head, partitions);
    if partition.0 / factor != file.head.partition.0 {
        return None;
    }

    let head = head_for(file.head, partition, partitions);
    Some(FileSummary { head, position: file.position, bytes: file.bytes / u64::from(factor) })
}

/// Returns the header of a file with the number of `partition`, and an estimate of its share of the keys. The partition
/// count stays, which marks a shared file.
pub(super) fn head_for(head: FileHead, partition: PartitionId, partitions: Option<u16>) -> FileHead {
    let keys = head.keys / u64::from(sharers(&head, partitions));
    FileHead { partition, keys, ..head }
}

/// Returns a frame without the keys of the other partitions that share the file.
pub(super) fn own_keys<'f>(
    frame: &'f [u8],
    head: &FileHead,
    partition: PartitionId,
    partitions: Option<u16>,
) -> Cow<'f, [u8]> {
    let Some(count) = partitions.filter(|_| sharers(head, partitions) > 1) else { return frame.into() };

    let slots = partition.slots(count);
    filter_chunk(frame, |_, slot| (slots.first.number()..=slots.last.number()).contains(&slot)).into()
}

/// Returns the number of partitions that share a file.
fn sharers(head: &FileHead, partitions: Option<u16>) -> u16 {
    partitions.and_then(|count| count.checked_div(head.partitions)).unwrap_or(1).max(1)
}

/// Returns whether a file belongs to partitions by their numbers.
fn is_partition_file(path: &Path) -> bool {
    let name = name_of(path);
    FlushedDatabases::parse(&name).is_some() || name == LAST_FILE
}

fn name_of(path: &Path) -> Cow<'_, str> {
    path.file_name().unwrap_or_default().to_string_lossy()
}

fn count_of(path: &Path) -> Option<u16> {
    name_of(path).parse().ok().filter(|count: &u16| count.is_power_of_two() && *count <= SLOTS)
}
