//! The `store/` directory, and its manifest in memory.
//!
//! ```text
//! write and sync new files ─► update the manifest in memory ─► commit it ─► collect the garbage
//! ```
//!
//! An update does no I/O, so workers can make one. Any thread may commit at any time, so each update must leave a
//! manifest that is true by itself. A commit that fails is simply repeated, and no file is deleted until one succeeds.

mod drafts;
mod encrypt;
mod garbage;
mod kept;
mod opening;
mod reading;
#[cfg(test)]
pub(crate) mod tests;

pub use drafts::{Draft, Outdatings, Ticket, UnsyncedFile};
pub use opening::{Owners, Summary, peek};

use crate::manifest::copies::Copies;
use crate::manifest::{Chain, Entry, Fault, Manifest};
use crate::migration::Unreadable;
use crate::seal::{KEYS_FILE, SecretKey};
use crate::slot_map::ALL_SLOTS;
use crate::space;
use dcache_base::disk::Disk;
use dcache_base::paths::parent_of;
use dcache_protocol::{PartitionId, SlotRange};
use garbage::Needed;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// A node's store.
#[derive(Debug)]
pub struct Directory {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    owners: Owners,
    /// The data key, if files are encrypted at rest.
    key: Option<SecretKey>,
    /// LOCK: never held during I/O, because workers take it.
    state: Mutex<State>,
    /// LOCK: held during a commit; taken before `state`.
    copies: Mutex<Copies>,
    /// LOCK: held while files are deleted or preserved; taken before `copies`.
    collecting: Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    manifest: Manifest,
    /// Whether `manifest` may differ from the one that is on disk, or that is being written.
    is_changed: bool,
    /// Whether a manifest is being written.
    is_committing: bool,
    /// Whether the disk has a manifest.
    is_created: bool,
    /// The reason why the manifest on disk could not be read. It must not be replaced meanwhile.
    unread: Option<String>,
    outdatings: Outdatings,
    /// The files of the last commit that has succeeded, and those of all commits since.
    committed: Needed,
    attempted: Needed,
    /// The serial numbers of the files that are being written.
    drafts: BTreeSet<u64>,
    next_serial: u64,
    /// The chain to which records are appended.
    active_chain: Option<u64>,
    has_garbage: bool,
    /// Whether any listed partition file was found encrypted.
    has_encrypted_files: bool,
    kept: kept::KeptState,
}

impl Directory {
    /// Sets the data key, which encrypts new files and decrypts existing ones.
    pub fn with_key(self, key: Option<SecretKey>) -> Directory {
        Directory { key, ..self }
    }

    /// Returns the data key and the path of the file that stores it in encrypted form, or `None` without encryption at
    /// rest.
    pub fn key(&self) -> Option<(&SecretKey, PathBuf)> {
        Some((self.key.as_ref()?, self.path.with_file_name(KEYS_FILE)))
    }

    /// Returns whether any stored keys need the data key.
    pub fn is_encrypted(&self) -> bool {
        let state = self.state.lock();
        let mut chains = state.manifest.sealed.iter().map(|sealed| &sealed.chain).chain(&state.manifest.log);

        state.has_encrypted_files || chains.any(|chain| chain.is_encrypted)
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Calls `inspect` with the manifest in memory. It must not block.
    pub fn manifest<T>(&self, inspect: impl FnOnce(&Manifest) -> T) -> T {
        inspect(&self.state.lock().manifest)
    }

    /// Returns the entry of each of `count` partitions that has one. Returns none if `count` is from before a split.
    pub fn entries(&self, count: u16) -> BTreeMap<PartitionId, Entry> {
        self.manifest(|manifest| manifest.entries.by_partition(count)).unwrap_or_default()
    }

    /// Returns `true` if the directory is known to hold no saved state.
    pub fn is_empty(&self) -> bool {
        let state = self.state.lock();
        state.manifest.is_empty() && state.unread.is_none()
    }

    /// Returns whether `slots` have a file that survives a power failure, or their last save has found no keys to save.
    pub fn is_saved(&self, slots: SlotRange) -> bool {
        let state = self.state.lock();
        let entry = state.manifest.entries.get(slots).filter(|entry| entry.fault.is_none() && !entry.was_empty);

        entry.is_some_and(|entry| entry.file.is_none_or(|file| state.committed.has_file(file.name)))
    }

    /// Changes the manifest in memory. `change` must not block.
    pub fn update<T>(&self, change: impl FnOnce(&mut Manifest, &Outdatings) -> T) -> T {
        let state = &mut *self.state.lock();
        let result = change(&mut state.manifest, &state.outdatings);

        state.is_changed = true;
        result
    }

    /// Outdates the saved keys of `database`, or all keys, in `slots`. This includes the files that are being written.
    /// Returns whether a commit is needed.
    pub fn discard(&self, slots: SlotRange, database: Option<u16>) -> bool {
        self.state.lock().discard(slots, database)
    }

    /// Like [`Directory::discard`], unless `has_record` returns `true` for the manifest's chain. Its second argument says
    /// whether records are appended to that chain. No checkpoint can replace the chain meanwhile.
    pub fn discard_unless_logged(
        &self,
        slots: SlotRange,
        database: Option<u16>,
        has_record: impl FnOnce(&Chain, bool) -> bool,
    ) -> Option<bool> {
        let mut state = self.state.lock();
        let log = state.manifest.log.as_ref();
        let is_logged = log.is_some_and(|chain| has_record(chain, state.active_chain == Some(chain.id)));

        (!is_logged).then(|| state.discard(slots, database))
    }

    /// Sets or clears the reason why `slots` cannot be loaded, unless their state is no longer that of `entry`.
    pub fn set_fault(&self, slots: SlotRange, entry: &Entry, fault: Option<Fault>) {
        let entries = &mut self.state.lock().manifest.entries;

        for current in entries.values_in(slots).filter(|current| current.file == entry.file) {
            current.fault.clone_from(&fault);
        }
    }

    /// Removes the damaged file of `slots` from the manifest, and leaves the rest of their entry.
    pub fn forget_file(&self, slots: SlotRange) {
        self.update(|manifest, _| {
            for entry in manifest.entries.values_in(slots).filter(|entry| entry.damage().is_some()) {
                entry.file = None;
                entry.fault = None;
                entry.head.is_final = false;
                entry.head.rules = 0;
            }
        });
    }

    /// Makes all updates so far durable. Does no I/O if there are none.
    pub fn commit(&self) -> io::Result<()> {
        let mut copies = self.copies.lock();
        if !self.state.lock().is_changed {
            return Ok(());
        }
        self.read_again(&mut copies, Unreadable::Await)?;

        let mut state = self.state.lock();
        state.manifest.prune();
        let manifest = state.manifest.clone();
        let needed = Needed::by(&manifest);

        state.attempted.add(&needed);
        state.is_changed = false;
        state.is_committing = true;
        drop(state);

        let written = copies.write(&*self.disk, &manifest);

        let mut state = self.state.lock();
        state.is_committing = false;

        if written.is_err() {
            state.is_changed = true;
            return written.map_err(|error| io::Error::new(error.kind(), format!("the manifest: {error}")));
        }

        state.has_garbage |= !needed.covers(&state.attempted);
        state.attempted = needed.clone();
        state.committed = needed;
        state.is_created = true;
        Ok(())
    }

    /// Syncs the directory, so that new files survive a power failure.
    pub fn sync(&self) -> io::Result<()> {
        self.disk.sync_dir(&self.path)
    }

    /// Returns the largest size for which [`Directory::require_free_space`] succeeds.
    pub fn available_bytes(&self, reserve_max: u64) -> u64 {
        let space = space::free_on(&*self.disk, parent_of(&self.path), reserve_max);

        space.map_or(u64::MAX, |(free, reserve)| free.saturating_sub(reserve))
    }

    /// Fails with `StorageFull` if writing `bytes` more bytes would use the disk's reserve, of which at most
    /// `reserve_max` bytes count.
    pub fn require_free_space(&self, bytes: u64, reserve_max: u64) -> io::Result<()> {
        space::require_free_space(&*self.disk, parent_of(&self.path), bytes, reserve_max)
    }
}

impl State {
    fn discard(&mut self, slots: SlotRange, database: Option<u16>) -> bool {
        self.outdatings.add(slots, database);

        let is_everything = slots == ALL_SLOTS && database.is_none();
        let is_affected = if is_everything { !self.manifest.is_empty() } else { self.manifest.entries.overlaps(slots) };
        if is_affected || self.unread.is_some() {
            apply_discard(&mut self.manifest, slots, database);
            self.is_changed = true;
        }

        // The commit in progress may be the one that removes these keys, and may yet fail.
        self.is_changed || self.is_committing
    }
}

fn apply_discard(manifest: &mut Manifest, slots: SlotRange, database: Option<u16>) {
    match database {
        None if slots == ALL_SLOTS => manifest.clear(),
        None => manifest.entries.remove(slots),
        Some(database) => {
            for entry in manifest.entries.values_in(slots).filter(|entry| !entry.was_empty) {
                entry.flushed.insert(database);
            }
        }
    }
}

/// Returns the last part of `path`.
pub(crate) fn name_of(path: &Path) -> &str {
    path.file_name().and_then(|name| name.to_str()).unwrap_or_default()
}
