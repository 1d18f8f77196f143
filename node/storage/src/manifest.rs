//! The manifest: the one record of what the store contains.
//!
//! An [`Entry`] is the saved state of a range of slots. To recover it, load its file, and then replay its tails.
//!
//! ```text
//!  checkpoint ─► file + link ─ restart: the log is sealed ─► file + tail ─ the new log adopts it ─► file + tail + link
//! ```
//!
//! A *chain* is a stretch of the write log without gaps, and each process begins its own. A link says from which offset
//! the current chain continues an entry. *Sealing* turns each link into a tail, whose end is known. No data is rewritten.

pub(crate) mod copies;

use crate::file::{FileHead, FileSummary};
use crate::migration::Unfinished;
use crate::slot_map::{ALL_SLOTS, SlotMap};
use dcache_cluster::replication::Position;
use dcache_protocol::{Epoch, Incarnation, PartitionId};
use dcache_replication::write_log::{Link, Tail};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The contents of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The saved states.
    pub entries: SlotMap<Entry>,
    /// The chain to which the entries' links refer.
    pub log: Option<Chain>,
    /// The chains of earlier processes to which the entries' tails refer, oldest first.
    pub sealed: Vec<SealedChain>,
    /// The last time that a cluster member's slots were flushed or empty. These records outlive the entries.
    pub emptied: SlotMap<EmptyRecord>,
    /// An ID that changes whenever a standalone node saves its keys from scratch.
    pub checkpoint: Option<u64>,
    /// The steps that remain after the files of an earlier release were converted.
    #[serde(default, skip_serializing_if = "Unfinished::is_empty")]
    pub migration: Unfinished,
}

/// The saved state of a range of slots.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Entry {
    /// The facts about the state. They start as the header of the file, and are kept up to date here.
    pub head: FileHead,
    /// The position in the replication log at the end of the last tail.
    pub position: Position,
    /// The partition file, or `None` if the save found no keys.
    pub file: Option<StoredFile>,
    /// Whether this only records that the slots were empty at shutdown. That counts only if its writer was in sync.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub was_empty: bool,
    /// The databases that were flushed later, and whose keys must not be loaded.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub flushed: BTreeSet<u16>,
    /// The records that follow the file, by the ID of their chain, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub tails: Vec<(u64, Tail)>,
    /// The place from which [`Manifest::log`] continues the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// The reason why this process cannot load the state.
    #[serde(skip)]
    pub fault: Option<Fault>,
}

/// A reference to a partition file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoredFile {
    /// The file's name.
    #[serde(flatten)]
    pub name: FileName,
    /// The size of its frames.
    pub bytes: u64,
    /// The result of [`FileSummary::stamp`], which distinguishes it from a file of another directory with the same name.
    pub stamp: u32,
}

/// The name of a partition file, such as `00012-345.part`. Only the serial number identifies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileName {
    /// The partition's number when the file was written.
    pub partition: PartitionId,
    /// A number that is higher than those of all earlier files.
    pub serial: u64,
}

/// The reason why an entry cannot be loaded. The texts are messages for the operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A file cannot be read at the moment, and is retried.
    Unreadable(String),
    /// A tail cannot be read at the moment, and is retried.
    UnreadableTail(String),
    /// The keys do not fit in memory. That is not retried.
    Oversized(String),
    /// A file is missing or corrupt.
    Damaged(String),
}

/// The current chain of the write log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Chain {
    /// The ID in the names of its segments.
    pub id: u64,
    /// The offset of the first record that any link needs.
    pub start: u64,
    /// An offset up to which the chain is known to be durable. One that ends earlier is damaged.
    pub synced: u64,
    /// Whether it has every acknowledged write of the logged namespaces. Otherwise it is the window of one save.
    pub is_live: bool,
    /// Whether its segments are encrypted.
    pub is_encrypted: bool,
    /// Checksum of the persistence rules at `start`.
    pub rules: u32,
    /// The epoch of the node's metadata at `start`.
    pub epoch: Epoch,
    /// The process that writes it.
    pub writer: Incarnation,
    /// Whether that process is a cluster member.
    pub is_of_member: bool,
    /// Whether a sync has failed and ended it. The bytes after `synced` may then be unreadable.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_failed_sync: bool,
}

/// A chain of an earlier process, whose end is known.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SealedChain {
    /// The chain. Its `synced` offset is its end.
    #[serde(flatten)]
    pub chain: Chain,
    /// The mini-transactions that never ended, and whose records are void.
    pub open: BTreeSet<u64>,
}

/// The state of a partition when it was flushed or found empty.
///
/// A partition without a file may be empty, or its file may have been lost. Only these records distinguish the two, and
/// they keep the older files of other nodes from bringing flushed keys back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EmptyRecord {
    /// The partition's generation.
    pub generation: u64,
    /// Its position in the replication log.
    #[serde(flatten)]
    pub position: Position,
    /// Whether it has received keys since.
    pub is_refilled: bool,
    /// Whether only one database was flushed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_partly_flushed: bool,
}

impl Manifest {
    /// Returns `true` if nothing has been saved.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.log.is_none() && self.checkpoint.is_none() && !self.migration.has_entries()
    }

    /// Returns whether any entry needs, or may come to need, a write log.
    pub fn has_log(&self) -> bool {
        self.log.is_some() || !self.sealed.is_empty()
    }

    /// Returns whether the entries are one state of a standalone node, which must be loaded whole or not at all.
    pub fn is_one_state(&self) -> bool {
        self.entries.values().any(|entry| entry.head.chain.is_some())
    }

    /// Returns the total size of the partition files.
    pub fn file_bytes(&self) -> u64 {
        let files = self.entries.values().filter_map(|entry| entry.file);
        let by_serial: BTreeMap<u64, u64> = files.map(|file| (file.name.serial, file.bytes)).collect();

        by_serial.values().sum()
    }

    /// Iterates over the sealed chains that the current one continues. A checkpoint releases them.
    pub fn adopted_chains(&self) -> impl Iterator<Item = &Chain> {
        let is_adopted = |chain: &&Chain| self.entries.values().any(|it| it.link.is_some() && it.has_tail_in(chain.id));

        self.sealed.iter().map(|sealed| &sealed.chain).filter(is_adopted)
    }

    /// Removes all saved state.
    pub fn clear(&mut self) {
        *self = Manifest {
            emptied: std::mem::take(&mut self.emptied),
            migration: std::mem::take(&mut self.migration).without_entries(),
            ..Manifest::default()
        };
    }

    /// Replaces the current chain. The links to records that it lacks are removed.
    pub fn set_log(&mut self, log: Option<Chain>) {
        let is_same = self.log.as_ref().map(|chain| chain.id) == log.as_ref().map(|chain| chain.id);
        let start = log.as_ref().filter(|_| is_same).map_or(u64::MAX, |chain| chain.start);
        self.log = log;

        self.entries.retain(|entry| {
            let is_cut_off = entry.link.take_if(|link| link.from < start).is_some();

            // Such an entry would claim that a partition is empty, and only the log has made that true.
            let is_bare = entry.file.is_none() && entry.tails.is_empty() && !entry.head.is_final;
            !(is_cut_off && is_bare && entry.head.chain.is_none())
        });
    }

    /// Links every entry to the start of the current chain, unless it has a link.
    pub fn link_all(&mut self) {
        let Some(chain) = &self.log else { return };

        for entry in self.entries.values_in(ALL_SLOTS) {
            let position = entry.position;
            entry.link.get_or_insert(Link { from: chain.start, position, is_lossy: false, is_adopted: true });
        }
    }

    /// Forgets the sealed chains in which no entry has a tail.
    pub(crate) fn prune(&mut self) {
        let entries = &self.entries;
        self.sealed.retain(|sealed| entries.values().any(|entry| entry.has_tail_in(sealed.chain.id)));
    }
}

impl Entry {
    /// Returns the entry for a file that has just been written.
    pub fn of_file(name: FileName, summary: FileSummary) -> Entry {
        let file = StoredFile { name, bytes: summary.bytes, stamp: summary.stamp() };
        Entry { head: summary.head, position: summary.position, file: Some(file), ..Entry::default() }
    }

    /// Returns the processes for which the state has every committed write of the logged namespaces.
    pub fn logged_by(&self) -> &[Incarnation] {
        self.head.log.as_ref().map_or(&[], |link| &link.complete_for)
    }

    /// Returns whether the state is the one at a shutdown, and no flush has changed it.
    pub fn is_final(&self) -> bool {
        self.head.is_final && self.flushed.is_empty()
    }

    /// Returns whether the state has records in the chain with this `id`.
    pub fn has_tail_in(&self, id: u64) -> bool {
        self.tails.iter().any(|(chain, _)| *chain == id)
    }

    /// Gives up all records after the first `count` tails.
    pub fn cut_tails(&mut self, count: usize) {
        self.tails.truncate(count);
        self.link = None;
        self.position.seq = 0;
        self.mark_incomplete();
    }

    /// Records that the state may lack acknowledged writes.
    pub fn mark_incomplete(&mut self) {
        self.head.is_final = false;

        if let Some(log) = &mut self.head.log {
            log.complete_for.clear();
        }
    }

    /// Returns the reason why the state must be waited for, if it may still become available.
    pub fn unreadable(&self) -> Option<&str> {
        match &self.fault {
            Some(Fault::Unreadable(why) | Fault::UnreadableTail(why) | Fault::Oversized(why)) => Some(why),
            Some(Fault::Damaged(_)) | None => None,
        }
    }

    /// Returns the reason why the state is lost, if it is.
    pub fn damage(&self) -> Option<&str> {
        match &self.fault {
            Some(Fault::Damaged(why)) => Some(why),
            _ => None,
        }
    }
}

impl FileName {
    /// Parses the name of a partition file. Returns `None` for any other name.
    pub fn parse(file_name: &str) -> Option<FileName> {
        let (partition, serial) = file_name.strip_suffix(".part")?.split_once('-')?;
        Some(FileName { partition: PartitionId(partition.parse().ok()?), serial: serial.parse().ok()? })
    }
}

impl std::fmt::Display for FileName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:05}-{}.part", self.partition.0, self.serial)
    }
}
