//! New partition files and segments, before the manifest lists them.
//!
//! A flush that arrives while a file is being written applies to that file too. The writer takes a [`Ticket`] first, and
//! applies the later [`Outdatings`] when it lists the file.

use super::{Directory, apply_discard};
use crate::file::{FileHead, FileSummary, PartitionWriter};
use crate::manifest::{Entry, FileName, Manifest};
use crate::seal::SecretKey;
use crate::segment::{SegmentId, SegmentWriter};
use crate::slot_map::ALL_SLOTS;
use dcache_base::disk::FileWriter;
use dcache_cluster::replication::Position;
use dcache_protocol::SlotRange;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// A point in the sequence of discards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Ticket(u64);

/// The discards of this process. Only the latest of each kind is remembered.
#[derive(Debug, Default)]
pub struct Outdatings {
    latest: Ticket,
    tickets: BTreeMap<(SlotRange, Option<u16>), Ticket>,
}

/// A partition file that is being written.
pub struct Draft {
    name: FileName,
    head: FileHead,
    writer: PartitionWriter,
}

/// A complete partition file that has not been synced.
#[derive(Debug)]
pub struct UnsyncedFile(FileWriter);

impl Outdatings {
    /// Returns whether everything was discarded after `ticket`.
    pub fn has_cleared_since(&self, ticket: Ticket) -> bool {
        self.tickets.get(&(ALL_SLOTS, None)).is_some_and(|cleared| *cleared > ticket)
    }

    /// Returns the databases that were discarded after `ticket`, in any slots.
    pub fn databases_since(&self, ticket: Ticket) -> BTreeSet<u16> {
        self.tickets.iter().filter(|(_, at)| **at > ticket).filter_map(|((_, database), _)| *database).collect()
    }

    /// Returns the `entry` of `slots` with the discards after `ticket` applied, or `None` if nothing of it remains.
    pub fn apply(&self, ticket: Ticket, slots: SlotRange, mut entry: Entry) -> Option<Entry> {
        if ticket == self.latest {
            return Some(entry);
        }

        let overlaps = |other: &SlotRange| other.first <= slots.last && slots.first <= other.last;
        for ((_, database), _) in self.tickets.iter().filter(|((other, _), at)| **at > ticket && overlaps(other)) {
            entry.flushed.insert((*database)?);
        }
        Some(entry)
    }

    pub(super) fn add(&mut self, slots: SlotRange, database: Option<u16>) {
        self.latest.0 += 1;
        self.tickets.insert((slots, database), self.latest);
    }

    /// Applies all discards to a manifest that is older than them.
    pub(super) fn apply_all(&self, manifest: &mut Manifest) {
        for (slots, database) in self.tickets.keys() {
            apply_discard(manifest, *slots, *database);
        }
    }
}

impl Draft {
    /// Appends a frame.
    pub fn add(&mut self, frame: &[u8]) -> io::Result<()> {
        self.writer.add(frame)
    }

    /// Writes the footer. The entry must not be listed before [`Directory::sync_files`] has succeeded.
    pub fn finish(self, position: Position) -> io::Result<(Entry, UnsyncedFile)> {
        let summary = FileSummary { head: self.head, position, bytes: self.writer.bytes() };
        let file = self.writer.finish_unsynced(position)?;

        Ok((Entry::of_file(self.name, summary), UnsyncedFile(file)))
    }
}

impl Directory {
    /// Returns the present point in the sequence of discards.
    pub fn ticket(&self) -> Ticket {
        self.state.lock().outdatings.latest
    }

    /// Returns whether everything was discarded after `ticket`.
    pub fn has_cleared_since(&self, ticket: Ticket) -> bool {
        self.state.lock().outdatings.has_cleared_since(ticket)
    }

    /// Writes a manifest if there is none. This must precede the first file, because files without a manifest are damage.
    pub fn prepare(&self) -> io::Result<()> {
        let mut state = self.state.lock();
        if state.is_created {
            return Ok(());
        }

        state.is_changed = true;
        drop(state);
        self.commit()
    }

    /// Starts a partition file. It is safe from the garbage collector until [`Directory::release_drafts`].
    pub fn create(&self, head: &FileHead) -> io::Result<Draft> {
        let mut state = self.state.lock();
        debug_assert!(state.is_created, "the manifest precedes the first file");

        let name = FileName { partition: head.partition, serial: state.next_serial };
        state.next_serial += 1;
        state.drafts.insert(name.serial);
        drop(state);

        let head = FileHead { salt: self.key.as_ref().map(|_| SecretKey::salt()), ..head.clone() };
        let writer = PartitionWriter::new(self.create_file(&name.to_string())?, &head, self.key.as_ref())?;
        Ok(Draft { name, head: FileHead { salt: None, ..head }, writer })
    }

    /// Makes new files durable, with far fewer commits of the disk than one after the other.
    pub fn sync_files(&self, files: &[UnsyncedFile]) -> io::Result<()> {
        if files.is_empty() {
            return Ok(());
        }

        for UnsyncedFile(file) in files {
            file.0.start_writeback();
        }
        files.iter().try_for_each(|UnsyncedFile(file)| file.sync_and_release())?;
        self.sync()
    }

    /// Turns the drafts that the manifest does not list into garbage.
    pub fn release_drafts(&self) {
        let state = &mut *self.state.lock();
        let mut drafts = std::mem::take(&mut state.drafts);

        for file in state.manifest.entries.values().filter_map(|entry| entry.file) {
            drafts.remove(&file.name.serial);
        }
        state.has_garbage |= !drafts.is_empty();
    }

    /// Sets the chain to which records are appended. Its segments are safe from the garbage collector.
    pub fn set_active_chain(&self, id: Option<u64>) {
        let mut state = self.state.lock();
        let before = std::mem::replace(&mut state.active_chain, id);

        state.has_garbage |= before.is_some();
    }

    /// Starts a segment, and replaces any other with its name.
    pub fn create_segment(&self, id: SegmentId) -> io::Result<SegmentWriter> {
        SegmentWriter::new(self.create_file(&id.file_name())?, id, self.key.as_ref())
    }

    fn create_file(&self, name: &str) -> io::Result<FileWriter> {
        let path = self.path.join(name);

        // The directory may have been deleted under the running node.
        match self.disk.create(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.disk.create_dir_all(&self.path)?;
                self.disk.create(&path)
            }
            result => result,
        }
    }
}
