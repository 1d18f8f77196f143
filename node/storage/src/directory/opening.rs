//! Opens the store: reads the manifest, converts the files of earlier releases, and checks the listed files.
//!
//! | found | result |
//! |---|---|
//! | no manifest and no files | an empty store |
//! | files of an earlier release | They are converted. They are newer than any manifest, whose files are preserved |
//! | a manifest that cannot be read, or files without one | Nothing is loaded or changed until an operator acts |
//! | files without a manifest, on a cluster member without a write log | The files are preserved, and count as damaged |
//! | the store of another node or cluster | It is preserved, and counts as damaged |

use super::garbage::Needed;
use super::{Directory, State, name_of};
use crate::file::{FileHead, inspect, inspect_head};
use crate::manifest::copies::{Copies, FILE_NAMES};
use crate::manifest::{Entry, Fault, FileName, Manifest, StoredFile};
use crate::migration::Unreadable;
use crate::segment::SegmentId;
use crate::{ALL_SLOTS, KEPT_DIR, STORE_DIR, migration};
use dcache_base::disk::{Disk, LocalDisk, unless_missing};
use dcache_base::paths::parent_of;
use dcache_protocol::{Incarnation, NodeId};
use parking_lot::Mutex;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The IDs that a node's files may carry.
#[derive(Clone, Copy, Debug)]
pub struct Owners {
    /// The node, which owns the files that it wrote as a standalone one.
    pub node: NodeId,
    /// Its cluster, if it is a member.
    pub cluster: Option<NodeId>,
    /// The last process of an earlier release that used the directory.
    pub earlier_process: Option<Incarnation>,
}

/// The facts about a store that are known before it is opened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Summary {
    /// Whether anything is saved, even if it is unreadable.
    pub has_state: bool,
    /// The value of [`Manifest::checkpoint`].
    pub checkpoint: Option<u64>,
}

impl Owners {
    fn contains(&self, id: NodeId) -> bool {
        id == self.node || Some(id) == self.cluster
    }
}

/// Describes the store in `data_dir`, without changing it.
pub fn peek(data_dir: &Path) -> Summary {
    let path = data_dir.join(STORE_DIR);
    let manifest = Copies::new(&path).read(&LocalDisk).ok().flatten();
    let is_earlier = migration::is_needed(&LocalDisk, data_dir).unwrap_or(false);

    match manifest.filter(|manifest| !is_earlier || manifest.migration.has_earlier_files) {
        Some(manifest) => Summary { has_state: !manifest.is_empty(), checkpoint: manifest.checkpoint },
        None => Summary {
            has_state: LocalDisk.list(&path).is_ok_and(|paths| !paths.is_empty()),
            checkpoint: migration::stored_chain(&path),
        },
    }
}

impl Directory {
    /// Opens the store in `data_dir`. [`Directory::unread`] reports a failure.
    pub fn open(disk: Arc<dyn Disk>, data_dir: &Path, owners: Owners) -> Directory {
        Directory::open_with(disk, data_dir, owners, Unreadable::Await)
    }

    fn open_with(disk: Arc<dyn Disk>, data_dir: &Path, owners: Owners, unreadable: Unreadable) -> Directory {
        let path = data_dir.join(STORE_DIR);
        let copies = Mutex::new(Copies::new(&path));
        let state = Mutex::default();
        let directory = Directory { disk, path, owners, key: None, state, copies, collecting: Mutex::default() };

        if let Err(error) = directory.load(unreadable) {
            *directory.state.lock() = State { unread: Some(error.to_string()), ..State::default() };
        }
        directory
    }

    /// Returns the reason why the contents of the directory are unknown, if they are.
    pub fn unread(&self) -> Option<String> {
        self.state.lock().unread.clone()
    }

    /// Fails if a standalone node's state lacks files, and has unlisted ones in their place.
    pub fn require_one_moment(&self) -> io::Result<()> {
        let damage = self.manifest(|manifest| {
            let damage = manifest.entries.values().find_map(Entry::damage);
            damage.filter(|_| manifest.is_one_state()).map(str::to_owned)
        });
        let Some(damage) = damage else { return Ok(()) };

        let listed = self.manifest(Needed::by);
        let paths = self.disk.list(&self.path)?;
        if paths.iter().filter_map(|path| FileName::parse(name_of(path))).all(|name| listed.has_file(name)) {
            return Ok(());
        }

        Err(io::Error::other(format!(
            "{damage}, and other files are from another moment than the manifest, as after an interrupted save or in a \
             copy taken during one; restore a backup, or delete manifest.1 and manifest.2, start, and run dcache node \
             discard-files to load each partition as it is"
        )))
    }

    /// Tries again to read a manifest that could not be read.
    pub fn retry(&self) -> io::Result<()> {
        self.read_again(&mut self.copies.lock(), Unreadable::Await)
    }

    /// Gives up what has kept the directory from being read. An earlier release's store is converted without its
    /// unreadable files. Files without a manifest are preserved, and count as earlier saves of their partitions.
    pub fn give_up_unread(&self) -> io::Result<()> {
        let is_earlier = migration::is_needed(&*self.disk, parent_of(&self.path))?;
        let read = self.read_again(&mut self.copies.lock(), Unreadable::GiveUp);
        if is_earlier || read.is_ok() {
            return read;
        }

        let manifest = self.salvage()?;
        self.state.lock().manifest = manifest.clone();
        self.keep()?;

        let mut copies = self.copies.lock();
        for path in FILE_NAMES.map(|name| self.path.join(name)) {
            unless_missing(self.disk.remove_file(&path))?;
        }
        Copies::new(&self.path).write(&*self.disk, &manifest)?;

        self.read_again(&mut copies, Unreadable::Await)
    }

    /// Returns a manifest that lists the newest intact file of each partition, and vouches for none.
    fn salvage(&self) -> io::Result<Manifest> {
        let paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();
        let mut names = Vec::from_iter(paths.iter().filter_map(|path| FileName::parse(name_of(path))));
        names.sort_unstable_by_key(|name| name.serial);

        let mut manifest = Manifest::default();
        for name in names {
            let Ok(summary) = inspect(&*self.disk, &self.path.join(name.to_string())) else { continue };
            let mut entry = Entry::of_file(name, summary);

            entry.mark_incomplete();
            entry.head = FileHead { chain: None, copy_of: None, salt: None, ..entry.head };
            manifest.entries.insert(entry.head.partition.slots(entry.head.partitions), entry);
        }
        Ok(manifest)
    }

    /// Deletes all saved state.
    pub fn reset(&self) -> io::Result<()> {
        self.update(|manifest, _| manifest.clear());
        self.state.lock().has_encrypted_files = false;
        self.commit()?;
        self.collect_garbage()
    }

    /// Reads the manifest if that has failed so far, and applies this process's discards to it.
    pub(super) fn read_again(&self, copies: &mut Copies, unreadable: Unreadable) -> io::Result<()> {
        if self.unread().is_none() {
            return Ok(());
        }

        // A new directory does all the work of a start. Only its result is taken over.
        let fresh = Directory::open_with(self.disk.clone(), parent_of(&self.path), self.owners, unreadable);
        let mut loaded = fresh.state.into_inner();
        if let Some(why) = loaded.unread {
            return Err(io::Error::other(why));
        }
        *copies = fresh.copies.into_inner();

        let mut state = self.state.lock();
        state.outdatings.apply_all(&mut loaded.manifest);
        for (slots, record) in state.manifest.emptied.iter() {
            loaded.manifest.emptied.insert(slots, *record);
        }

        let outdatings = std::mem::take(&mut state.outdatings);
        let kept = std::mem::take(&mut state.kept);
        *state = State { outdatings, kept, is_changed: loaded.is_changed || state.is_changed, ..loaded };
        Ok(())
    }

    fn load(&self, unreadable: Unreadable) -> io::Result<()> {
        let disk = &*self.disk;
        let data_dir = parent_of(&self.path);

        let mut copies = self.copies.lock();
        copies.settle(disk);
        let manifest = copies.read(disk)?;
        let is_changed = manifest.is_some() && !copies.are_equal;
        drop(copies);

        let paths = unless_missing(disk.list(&self.path))?.unwrap_or_default();
        let is_found = manifest.is_some();
        let manifest = manifest.unwrap_or_default();
        let is_converted = manifest.migration.has_earlier_files;

        let listed = manifest.entries.values().filter_map(|entry| Some(entry.file?.name));
        let present = paths.iter().filter_map(|path| FileName::parse(name_of(path)));
        let next_serial = listed.chain(present).map(|name| name.serial).max().unwrap_or(0) + 1;

        let committed = Needed::by(&manifest);
        let attempted = committed.clone();
        *self.state.lock() =
            State { manifest, is_changed, is_created: is_found, committed, attempted, next_serial, ..State::default() };

        if is_converted || migration::is_needed(disk, data_dir)? {
            let why = |error: io::Error| io::Error::other(format!("cannot convert {}: {error}", self.path.display()));
            self.migrate(is_converted, unreadable).map_err(why)?;
        } else if !is_found {
            self.handle_lost_manifest(&paths)?;
        }

        self.keep_foreign_state()?;
        self.inspect_files();
        self.state.lock().has_garbage = true;
        Ok(())
    }

    fn migrate(&self, is_converted: bool, unreadable: Unreadable) -> io::Result<()> {
        let disk = &*self.disk;
        let data_dir = parent_of(&self.path);

        if !is_converted {
            if !self.is_empty() {
                self.keep()?;
                tracing::warn!("an earlier release has written to the store; the files before are in {KEPT_DIR}/");
            }

            self.remove_unlisted_links()?;

            let mut next_serial = self.state.lock().next_serial;
            let converted = migration::convert(disk, data_dir, self.owners, unreadable, &mut next_serial)?;
            self.state.lock().next_serial = next_serial;

            if converted.has_orphaned_log {
                tracing::warn!("the write log has no log.json, and is not replayed; it is preserved in {KEPT_DIR}/");
                self.keep_earlier_files()?;
            }

            // The links must be durable before they are listed.
            unless_missing(self.sync())?;
            self.update(|manifest, _| *manifest = converted.manifest);
        }

        self.commit()?;
        migration::remove_earlier_files(disk, data_dir)?;

        self.update(|manifest, _| manifest.migration.has_earlier_files = false);
        self.commit()
    }

    /// Preserves a store that another node or cluster has written, and marks its entries as damaged.
    fn keep_foreign_state(&self) -> io::Result<()> {
        let is_foreign = |entry: &Entry| !self.owners.contains(entry.head.cluster);
        if !self.manifest(|manifest| manifest.entries.values().any(is_foreign)) {
            return Ok(());
        }

        self.keep()?;
        let why = format!("{} was written for another cluster or node", self.path.display());
        tracing::error!("{why}, and is preserved in {KEPT_DIR}/; to restore a backup, copy its whole data directory");

        for entry in self.state.lock().manifest.entries.values_in(ALL_SLOTS).filter(|entry| is_foreign(entry)) {
            entry.fault = Some(Fault::Damaged(why.clone()));
        }
        Ok(())
    }

    /// Deletes the links of a conversion that has failed.
    fn remove_unlisted_links(&self) -> io::Result<()> {
        let listed = self.state.lock().committed.clone();
        let mut paths = unless_missing(self.disk.list(&self.path))?.unwrap_or_default();
        paths.retain(|path| FileName::parse(name_of(path)).is_some_and(|name| !listed.has_file(name)));

        paths.iter().try_for_each(|path| self.disk.remove_file(path))
    }

    fn keep_earlier_files(&self) -> io::Result<()> {
        let dir = self.new_kept_dir()?;

        for path in self.disk.list(&self.path)? {
            let is_new = FileName::parse(name_of(&path)).is_some() || FILE_NAMES.contains(&name_of(&path));
            if !is_new && path.extension().is_some() {
                self.disk.link_or_copy(&path, &dir.join(name_of(&path)))?;
            }
        }
        self.disk.sync_dir(&dir)
    }

    /// Fails if there are files, unless the other nodes can replace them.
    fn handle_lost_manifest(&self, paths: &[PathBuf]) -> io::Result<()> {
        let names = || paths.iter().filter_map(|path| FileName::parse(name_of(path)));
        let has_log = paths.iter().any(|path| SegmentId::parse(name_of(path)).is_some());
        if names().next().is_none() && !has_log {
            return Ok(());
        }

        let why = format!("both copies of the manifest in {} are missing or damaged", self.path.display());
        if has_log || self.owners.cluster.is_none() {
            return Err(io::Error::other(why));
        }

        tracing::error!("{why}; the files are not loaded, and are preserved in {KEPT_DIR}/");
        self.state.lock().manifest = self.salvage()?;
        self.keep()?;
        self.state.lock().manifest = Manifest::default();

        // The entries refer to files that are gone, so their keys are reported as lost.
        for name in names() {
            let path = self.path.join(name.to_string());
            let head = inspect_head(&*self.disk, &path);
            self.disk.remove_file(&path)?;

            if let Ok(head) = head {
                let slots = head.partition.slots(head.partitions);
                let entry = Entry { head, file: Some(StoredFile { name, bytes: 0, stamp: 0 }), ..Entry::default() };
                self.update(|manifest, _| manifest.entries.insert(slots, entry));
            }
        }
        Ok(())
    }
}
