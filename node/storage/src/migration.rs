//! Converts the store of release 0.3.0 or earlier, which had no manifest.
//!
//! ```text
//! read the earlier files ─► link them under new names ─► commit a manifest ─► delete the earlier names
//! ```
//!
//! Nothing that an earlier release wrote is changed before the commit, so an interrupted conversion starts again. The
//! partition files and the segments keep their formats. These files become parts of the manifest:
//!
//! | name | contents |
//! |---|---|
//! | `store/NNNNN.part`, `store/NNNNN.flushed-D-D.part` | a partition's file, and the databases that were flushed since |
//! | `store/NNNNN.next` | a file that replaces the above if `log.json` names its chain |
//! | `store/N/` | the above and `last.json`, after a split into N partitions. The highest count is the current one |
//! | `store/last.json` | the partitions that were empty or matched their files at shutdown |
//! | `store/log.json` | the chain of the write log |
//! | `empty.json` | the positions at which partitions were flushed or empty |
//! | `unserved.json` | on a standalone node, the process that last changed each partition |
//!
//! Two steps need the cluster's metadata or the data key, and follow later. [`Unfinished`] records them.

use crate::directory::{Owners, name_of};
use crate::file::{FileHead, FileSummary, inspect, inspect_head, unless_corrupt};
use crate::manifest::{Chain, EmptyRecord, Entry, FileName, Manifest, StoredFile};
use crate::segment::SegmentId;
use crate::{ALL_SLOTS, STORE_DIR};
use dcache_base::disk::{Disk, unless_missing};
use dcache_cluster::failover::Member;
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, Incarnation, PartitionId, SLOTS};
use dcache_replication::write_log::Link;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

const LAST_FILE: &str = "last.json";
const LOG_FILE: &str = "log.json";
const EMPTY_FILE: &str = "empty.json";
const UNSERVED_FILE: &str = "unserved.json";

/// The steps of a conversion that remain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Unfinished {
    /// Whether the earlier names have yet to be deleted.
    pub(crate) has_earlier_files: bool,
    /// The entries and the records whose numbers refer to the cluster's initial partition count, which no file states.
    entries: Vec<(PartitionId, Entry)>,
    emptied: Vec<(PartitionId, EmptyRecord)>,
    /// Whether the links to a cluster member's log have yet to be derived from its start records.
    pub lacks_links: bool,
}

/// The treatment of an earlier file that cannot be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unreadable {
    /// The conversion fails.
    Await,
    /// The file counts as missing, at the operator's request.
    GiveUp,
}

/// The result of [`convert`].
pub(crate) struct Converted {
    pub manifest: Manifest,
    /// Whether there are segments but no `log.json`, which would make them garbage.
    pub has_orphaned_log: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LogFile {
    chain: u64,
    start: u64,
    synced: u64,
    is_live: bool,
    is_encrypted: bool,
    rules: u32,
    logical_time: u64,
    written_unix_ms: u64,
    flushed: BTreeSet<u16>,
    /// The partitions that must have a file.
    files: BTreeSet<PartitionId>,
    #[serde(default)]
    epoch: Epoch,
    #[serde(default)]
    member: Option<Incarnation>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LastFile {
    written_by: Incarnation,
    written_unix_ms: u64,
    partitions: Vec<LastPartition>,
    /// The records of earlier processes, for the partitions that no process has held since.
    #[serde(default)]
    earlier: Vec<LastFile>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LastPartition {
    partition: PartitionId,
    generation: u64,
    #[serde(flatten)]
    position: Position,
    is_empty: bool,
}

#[derive(Deserialize)]
struct EmptyPartition {
    partition: PartitionId,
    /// The partition count, or `None` for the cluster's initial one.
    #[serde(default)]
    partitions: Option<u16>,
    #[serde(flatten)]
    record: EmptyRecord,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UnservedFile {
    written_by: Incarnation,
    partitions: Vec<(PartitionId, Incarnation)>,
}

/// A conversion in progress.
struct Conversion<'a> {
    disk: &'a dyn Disk,
    store: PathBuf,
    owners: Owners,
    unreadable: Unreadable,
    log: Option<LogFile>,
    entries: BTreeMap<PartitionId, Entry>,
    next_serial: &'a mut u64,
}

impl Unreadable {
    /// Returns the result of reading `path`, or `None` if the file is given up.
    fn filter<T>(self, path: &Path, read: io::Result<Option<T>>) -> io::Result<Option<T>> {
        match read {
            Err(error) if self == Unreadable::GiveUp => {
                tracing::warn!("giving up {}: {error}", path.display());
                Ok(None)
            }
            read => read.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display()))),
        }
    }
}

impl Unfinished {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Unfinished::default()
    }

    /// Returns whether [`Manifest::place`] has work.
    pub fn needs_count(&self) -> bool {
        self.has_entries() || !self.emptied.is_empty()
    }

    pub(crate) fn has_entries(&self) -> bool {
        !self.entries.is_empty()
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().map(|(_, entry)| entry)
    }

    pub(crate) fn without_entries(self) -> Unfinished {
        Unfinished { entries: Vec::new(), lacks_links: false, ..self }
    }
}

impl Manifest {
    /// Adds the converted entries and records whose slots were unknown. The cluster was formed with `count` partitions.
    pub fn place(&mut self, count: u16) {
        for (partition, mut entry) in std::mem::take(&mut self.migration.entries) {
            if partition.0 < count && !self.entries.overlaps(partition.slots(count)) {
                entry.head.partitions = count;
                self.entries.insert(partition.slots(count), entry);
            }
        }

        let later = std::mem::take(&mut self.emptied);
        for (partition, record) in std::mem::take(&mut self.migration.emptied) {
            if partition.0 < count {
                self.emptied.insert(partition.slots(count), record);
            }
        }
        for (slots, record) in later.iter() {
            self.emptied.insert(slots, *record);
        }
    }
}

/// Returns whether an earlier release has written to the store.
pub(crate) fn is_needed(disk: &dyn Disk, data_dir: &Path) -> io::Result<bool> {
    Ok(!earlier_paths(disk, data_dir)?.is_empty())
}

/// Returns whether `path` is a store that an earlier release has renamed to flush it.
pub fn is_void_dir(path: &Path) -> bool {
    name_of(path).starts_with("store.void")
}

/// Returns the chain in the `log.json` of `store`, if there is a readable one.
pub(crate) fn stored_chain(store: &Path) -> Option<u64> {
    let log: LogFile = serde_json::from_slice(&std::fs::read(store.join(LOG_FILE)).ok()?).ok()?;
    Some(log.chain)
}

/// Deletes the names that only earlier releases use.
pub(crate) fn remove_earlier_files(disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
    for path in earlier_paths(disk, data_dir)? {
        match path.extension().is_none() || is_void_dir(&path) {
            true => disk.remove_dir_all(&path)?,
            false => disk.remove_file(&path)?,
        }
    }

    unless_missing(disk.sync_dir(&data_dir.join(STORE_DIR)))?;
    disk.sync_dir(data_dir)
}

/// Links the partition files under new names, and returns the manifest that lists them.
pub(crate) fn convert(
    disk: &dyn Disk,
    data_dir: &Path,
    owners: Owners,
    unreadable: Unreadable,
    next_serial: &mut u64,
) -> io::Result<Converted> {
    let store = data_dir.join(STORE_DIR);
    let paths = list(disk, &store)?;
    let split_count = paths.iter().filter_map(|path| count_of(path)).max();
    let files_dir = split_count.map_or_else(|| store.clone(), |count| store.join(count.to_string()));

    let log_path = store.join(LOG_FILE);
    let log = disk.read(&log_path).and_then(|bytes| Ok(bytes.map(|it| serde_json::from_slice(&it)).transpose()?));
    let log: Option<LogFile> = unreadable.filter(&log_path, log)?;
    let has_orphaned_log = log.is_none() && paths.iter().any(|path| SegmentId::parse(name_of(path)).is_some());

    let mut conversion = Conversion { disk, store, owners, unreadable, log, entries: BTreeMap::new(), next_serial };
    conversion.add_files(&files_dir)?;
    if let Some(last) = read_or_ignore(disk, unreadable, &files_dir.join(LAST_FILE))? {
        conversion.apply_shutdown(last);
    }
    conversion.apply_unserved(read_or_ignore(disk, unreadable, &data_dir.join(UNSERVED_FILE))?);

    let mut manifest = conversion.into_manifest(split_count);
    let mut emptied: Vec<EmptyPartition> =
        read_or_ignore(disk, unreadable, &data_dir.join(EMPTY_FILE))?.unwrap_or_default();
    emptied.sort_by_key(|it| it.partitions);

    for EmptyPartition { partition, partitions, record } in emptied {
        match partitions {
            Some(count) => manifest.emptied.insert(partition.slots(count), record),
            None => manifest.migration.emptied.push((partition, record)),
        }
    }

    manifest.migration.has_earlier_files = true;
    Ok(Converted { manifest, has_orphaned_log })
}

impl Conversion<'_> {
    fn add_files(&mut self, dir: &Path) -> io::Result<()> {
        let mut files = BTreeMap::new();
        let paths = list(self.disk, dir)?;

        // A partition's file without flushed databases is newer than one with them, and a committed draft is newest.
        for path in &paths {
            let Some((partition, flushed)) = parse_file_name(name_of(path)) else { continue };
            if flushed.is_empty() || !files.contains_key(&partition) {
                files.insert(partition, (path, flushed));
            }
        }
        for path in &paths {
            let Some(number) = name_of(path).strip_suffix(".next").and_then(|it| it.parse().ok()) else { continue };
            let chain = self.inspect(path)?.and_then(|summary| summary.head.any_chain());

            if chain.is_some() && chain == self.log.as_ref().map(|log| log.chain) {
                files.insert(PartitionId(number), (path, BTreeSet::new()));
            }
        }

        for (partition, (path, flushed)) in files {
            let name = self.new_name(partition);
            let entry = match self.inspect(path)? {
                Some(summary) => Entry::of_file(name, summary),
                None => self.damaged_entry(name, inspect_head(self.disk, path).ok()),
            };

            // A file that has been given up may be impossible to link.
            let linked = self.disk.link_or_copy(path, &self.store.join(name.to_string()));
            if self.unreadable == Unreadable::Await || entry.file.is_some_and(|file| file.stamp != 0) {
                linked?;
            }
            self.entries.insert(partition, Entry { flushed, ..entry });
        }

        // A release without a write log may have saved keys since.
        let is_newer =
            |log: &LogFile, head: &FileHead| head.chain.is_none() && head.written_unix_ms > log.written_unix_ms;
        self.log.take_if(|log| {
            !log.is_live && log.member.is_none() && self.entries.values().any(|entry| is_newer(log, &entry.head))
        });

        for partition in self.log.as_ref().map(|log| log.files.clone()).unwrap_or_default() {
            if !self.entries.contains_key(&partition) {
                let name = self.new_name(partition);
                self.entries.insert(partition, self.damaged_entry(name, None));
            }
        }
        Ok(())
    }

    /// Returns the summary of a partition file, or `None` if it is corrupt or given up.
    fn inspect(&self, path: &Path) -> io::Result<Option<FileSummary>> {
        self.unreadable.filter(path, unless_corrupt(inspect(self.disk, path)))
    }

    fn new_name(&mut self, partition: PartitionId) -> FileName {
        *self.next_serial += 1;
        FileName { partition, serial: *self.next_serial - 1 }
    }

    /// Returns a header without a partition count.
    fn blank_head(&self, partition: PartitionId) -> FileHead {
        FileHead { cluster: self.owners.cluster.unwrap_or(self.owners.node), partition, ..FileHead::default() }
    }

    fn damaged_entry(&self, name: FileName, head: Option<FileHead>) -> Entry {
        let head = head.unwrap_or_else(|| self.blank_head(name.partition));
        Entry { head, file: Some(StoredFile { name, bytes: 0, stamp: 0 }), ..Entry::default() }
    }

    fn apply_shutdown(&mut self, mut last: LastFile) {
        for earlier in std::mem::take(&mut last.earlier) {
            self.apply_shutdown(earlier);
        }

        for LastPartition { partition, generation, position, is_empty } in last.partitions {
            if is_empty && self.owners.cluster.is_some() && !self.entries.contains_key(&partition) {
                let head = FileHead { generation, ..self.blank_head(partition) };
                self.entries.insert(partition, Entry { head, position, was_empty: true, ..Entry::default() });
            }

            let Some(entry) = self.entries.get_mut(&partition) else { continue };
            let is_as_then = entry.head.generation == generation && entry.position == position;
            if is_as_then && entry.was_empty == is_empty && entry.flushed.is_empty() {
                entry.head.is_final = true;
                entry.head.written_by = last.written_by;
                entry.head.written_unix_ms = last.written_unix_ms;
            }
        }
    }

    /// Leaves a standalone node's file final only if no process has changed its partition since.
    fn apply_unserved(&mut self, unserved: Option<UnservedFile>) {
        let node = self.owners.node;
        let latest = unserved.as_ref().map(|file| file.written_by).or(self.owners.earlier_process);
        let changed_by: BTreeMap<_, _> = unserved.into_iter().flat_map(|file| file.partitions).collect();

        for (partition, entry) in self.entries.iter_mut().filter(|(_, entry)| entry.head.cluster == node) {
            let head = &mut entry.head;
            let holder = changed_by.get(partition).copied().or(latest).map(|incarnation| Member { node, incarnation });
            let writer = head.is_final.then_some(Member { node, incarnation: head.written_by });

            let origin = head.copy_of.take();
            head.is_final = holder.is_some() && (holder == writer || holder == origin);
        }
    }

    fn into_manifest(mut self, split_count: Option<u16>) -> Manifest {
        let mut manifest = Manifest::default();

        match self.log.take() {
            Some(log) if log.member.is_none() => self.link_to_standalone_log(&log, &mut manifest),
            Some(log) if log.is_live => {
                manifest.log = Some(log.to_chain());
                manifest.migration.lacks_links = true;
            }
            _ => {}
        }

        // The files from before the node joined its cluster have another partition count, and must hide no others.
        let owner = self.owners.cluster.unwrap_or(self.owners.node);
        let mut entries = Vec::from_iter(self.entries);
        entries.sort_by_key(|(_, entry)| entry.head.cluster == owner);

        let own_heads = entries.iter().map(|(_, entry)| &entry.head).filter(|head| head.cluster == owner);
        let known_count = own_heads.map(|head| head.partitions).max().filter(|count| *count > 0);

        for (partition, mut entry) in entries {
            let stated_count = Some(entry.head.partitions).filter(|count| *count > 0);
            let Some(count) = split_count.or(stated_count).or(known_count) else {
                manifest.migration.entries.push((partition, entry));
                continue;
            };

            entry.head.partitions = stated_count.unwrap_or(count);
            entry.head.salt = None;
            if partition.0 < count {
                manifest.entries.insert(partition.slots(count), entry);
            }
        }
        manifest
    }

    /// Makes the files one state, which the log continues in all slots.
    fn link_to_standalone_log(&mut self, log: &LogFile, manifest: &mut Manifest) {
        let link = |from| Some(Link { from, position: Position::default(), is_lossy: false, is_adopted: false });
        manifest.log = Some(log.to_chain());
        manifest.checkpoint = Some(log.chain);

        let head = FileHead {
            cluster: self.owners.node,
            partitions: 1,
            written_unix_ms: log.written_unix_ms,
            logical_time: log.logical_time,
            rules: log.rules,
            chain: Some(log.chain),
            ..FileHead::default()
        };
        let empty = Entry { head, flushed: log.flushed.clone(), link: link(log.start), ..Entry::default() };
        manifest.entries.insert(ALL_SLOTS, empty);

        for entry in self.entries.values_mut() {
            // The footer of a checkpoint's file has a log offset in place of the sequence number.
            let offset = if entry.head.chain.is_some() { std::mem::take(&mut entry.position.seq) } else { 0 };

            entry.link = link(offset.max(log.start));
            entry.head.chain = Some(log.chain);
            entry.flushed.extend(&log.flushed);
        }

        // A damaged file whose slots are unknown must not pass for an empty partition.
        if self.entries.values().all(|entry| entry.head.partitions == 0)
            && let Some((_, mut entry)) = self.entries.pop_first()
        {
            entry.head = FileHead { partition: PartitionId(0), partitions: 1, ..entry.head };
            self.entries.clear();
            manifest.entries.insert(ALL_SLOTS, entry);
        }
    }
}

impl LogFile {
    fn to_chain(&self) -> Chain {
        Chain {
            id: self.chain,
            start: self.start,
            synced: self.synced,
            is_live: self.is_live,
            is_encrypted: self.is_encrypted,
            rules: self.rules,
            epoch: self.epoch,
            writer: self.member.unwrap_or_default(),
            is_of_member: self.member.is_some(),
            has_failed_sync: false,
        }
    }
}

/// Returns the files and directories that only earlier releases write.
fn earlier_paths(disk: &dyn Disk, data_dir: &Path) -> io::Result<Vec<PathBuf>> {
    let mut inside = list(disk, &data_dir.join(STORE_DIR))?;
    inside.retain(|path| {
        let name = name_of(path);
        let is_draft = name.ends_with(".next") || name == "next";
        let is_partition = parse_file_name(name).is_some() || count_of(path).is_some();

        is_draft || is_partition || [LAST_FILE, LOG_FILE].contains(&name)
    });

    let mut beside = list(disk, data_dir)?;
    beside.retain(|path| [EMPTY_FILE, UNSERVED_FILE].contains(&name_of(path)) || is_void_dir(path));

    // An unfinished file is no evidence, because encrypting a file leaves one too.
    let mut paths = [inside, beside].concat();
    if !paths.is_empty() {
        let all = list(disk, &data_dir.join(STORE_DIR))?;
        paths.splice(..0, all.into_iter().filter(|path| name_of(path).ends_with(".tmp")));
    }
    Ok(paths)
}

fn list(disk: &dyn Disk, dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(unless_missing(disk.list(dir))?.unwrap_or_default())
}

/// Returns the partition and the flushed databases in the name of an earlier partition file.
fn parse_file_name(name: &str) -> Option<(PartitionId, BTreeSet<u16>)> {
    let stem = name.strip_suffix(".part")?;
    let (number, list) = stem.split_once(".flushed-").unwrap_or((stem, ""));
    let databases: Result<_, _> = list.split_terminator('-').map(str::parse).collect();

    Some((PartitionId(number.parse().ok()?), databases.ok()?))
}

/// Returns the partition count in the name of a subdirectory.
fn count_of(path: &Path) -> Option<u16> {
    name_of(path).parse().ok().filter(|count: &u16| count.is_power_of_two() && *count <= SLOTS)
}

/// Reads a JSON file. One that is corrupt is logged and ignored.
fn read_or_ignore<T: DeserializeOwned>(disk: &dyn Disk, unreadable: Unreadable, path: &Path) -> io::Result<Option<T>> {
    let log = |error: &serde_json::Error| tracing::error!("ignoring {}, which is corrupt: {error}", path.display());

    Ok(unreadable.filter(path, disk.read(path))?.and_then(|bytes| serde_json::from_slice(&bytes).inspect_err(log).ok()))
}
