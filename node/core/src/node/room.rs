//! Decides whether this node has room for a value that is about to move in parts (`round/transfer.rs`).
//!
//! The value fits if the keys that must not be evicted fit once it has moved. Until its round ends, the source and the
//! replaced target also exist as undo data. For that, the node grants an *allowance*: memory beyond its limit, which the
//! memory monitor does not evict entries for. Undo data for which the machine has no memory must fit within the limit.

use super::Node;
use dcache_engine::{EntrySize, Kind};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::size::format_size;
use dcache_protocol::{NodeId, Slot};
use dcache_state::view::View;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

/// Approximate size of a part. A value up to this size moves whole.
const PART_BYTES: usize = 256 << 10;

/// A move is expected to take a millisecond per this many bytes. After that, the node checks whether it has ended.
const BYTES_PER_MS: u64 = 4 << 10;

/// Time by which an allowance outlasts its move, so that the memory monitor can release the undo data's heap blocks.
const ALLOWANCE_MARGIN: Duration = Duration::from_secs(5);

/// An allowance leaves 1/`OVERHEAD_SHARE` of the node's limit of the machine's memory to buffers and code.
const OVERHEAD_SHARE: u64 = 4;

/// Undo data of up to 1/`UNCOUNTED_SHARE` of the node's limit is ordinary overhead, and needs no allowance.
const UNCOUNTED_SHARE: u64 = 64;

/// A key and its database.
pub(crate) type KeyIn<'a> = (u16, &'a [u8]);

/// A value that is about to be moved or copied.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shipment<'a> {
    pub source: KeyIn<'a>,
    pub target: KeyIn<'a>,
    /// The memory that the value takes.
    pub bytes: u64,
    pub removes_source: bool,
}

impl<'a> Shipment<'a> {
    /// Returns the [`PeerCommand::Room`] that asks another node.
    pub fn request(&self) -> Vec<u8> {
        let (source_database, source) = self.source;
        let (target_database, target) = self.target;
        let args: [&[u8]; _] = [
            PeerCommand::Room.word(),
            &source_database.to_le_bytes(),
            source,
            &target_database.to_le_bytes(),
            target,
            &self.bytes.to_le_bytes(),
            &[u8::from(self.removes_source)],
        ];

        let mut request = Vec::new();
        encode_request(&args, &mut request);
        request
    }

    /// Parses the arguments of [`Shipment::request`].
    fn parse(args: Args<'a>) -> Option<Shipment<'a>> {
        let key_at = |index| Some((u16::from_le_bytes(args.get(index)?.try_into().ok()?), args.get(index + 1)?));
        let bytes = u64::from_le_bytes(args.get(5)?.try_into().ok()?);

        Some(Shipment { source: key_at(1)?, target: key_at(3)?, bytes, removes_source: args.get(6)? == [1] })
    }
}

/// The part size, and the allowances that this node has granted.
#[derive(Debug)]
pub(super) struct Room {
    part_bytes: AtomicUsize,
    allowances: Mutex<Vec<Allowance>>,
}

/// Memory beyond the limit for one shipment. It ends by itself, because the coordinator may fail.
#[derive(Clone, Copy, Debug)]
struct Allowance {
    bytes: u64,
    /// The slots of the source and the target.
    slots: [Slot; 2],
    /// The latest time at which the move is known or expected to be in progress.
    moves_until: Duration,
    has_moved: bool,
}

impl Default for Room {
    fn default() -> Room {
        Room { part_bytes: AtomicUsize::new(PART_BYTES), allowances: Mutex::default() }
    }
}

impl Node {
    /// Returns the size of the parts in which this node moves a value.
    pub(crate) fn part_bytes(&self) -> usize {
        self.room.part_bytes.load(Relaxed)
    }

    /// Sets the size of parts, so that tests can move small values in several.
    pub fn set_part_bytes(&self, bytes: usize) {
        assert!(bytes > 0, "a part is not empty");
        self.room.part_bytes.store(bytes, Relaxed);
    }

    /// Returns the bytes by which the undo data of moving values may exceed the memory limit at present.
    pub fn allowance_bytes(&self) -> u64 {
        let mut allowances = self.room.allowances.lock();
        allowances.retain(|allowance| self.now() < allowance.moves_until + ALLOWANCE_MARGIN);
        allowances.iter().map(|allowance| allowance.bytes).sum()
    }

    /// Extends the allowances of the moves that take longer than expected. A slow move would otherwise evict other keys.
    pub(super) fn extend_allowances(&self, now: Duration) {
        let is_overdue = |allowance: &Allowance| !allowance.has_moved && allowance.moves_until <= now;
        let overdue = Vec::from_iter(self.room.allowances.lock().iter().copied().filter(is_overdue));

        for Allowance { slots, .. } in overdue {
            // LOCK: this takes the lock of a partition, and therefore runs outside that of the allowances.
            let is_moving = slots.into_iter().any(|slot| self.has_open_round_in(slot));

            for allowance in self.room.allowances.lock().iter_mut().filter(|it| is_overdue(it) && it.slots == slots) {
                match is_moving {
                    true => allowance.moves_until = now,
                    false => allowance.has_moved = true,
                }
            }
        }
    }

    /// Returns whether a request may have undo data for `slot` on this node, as its primary or as a replica.
    fn has_open_round_in(&self, slot: Slot) -> bool {
        self.locks.are_used_in(slot.number()) || self.replicator().has_undo(self.view().partition_of(slot))
    }

    /// Returns the nodes that store a key: its primary, and its replicas if it has any.
    pub(crate) fn holders_of<'v>(
        &self,
        view: &'v View,
        (database, key): KeyIn<'_>,
    ) -> impl Iterator<Item = NodeId> + use<'v> {
        let partition = &view.metadata.table[view.partition_of(view.slot_in(database, key)).index()];
        let is_replicated = self.replication().is_replicated(view.namespace_of(database, key));

        partition.holder().into_iter().chain(partition.backups().filter(move |_| is_replicated))
    }

    /// Returns the size of a key that this node stores.
    pub(crate) fn size_of(&self, view: &View, (database, key): KeyIn<'_>) -> Option<EntrySize> {
        self.engine().entry_size(view.slot_in(database, key).number(), database, key)
    }

    /// Fails if this node cannot store its share of a shipment, and otherwise grants an allowance. Evicts nothing.
    pub(crate) fn admit_shipment(&self, view: &View, shipment: Shipment<'_>) -> Result<(), WireError> {
        let source = self.size_of(view, shipment.source);
        let removed_source = source.filter(|_| shipment.removes_source);
        let replaced = self.size_of(view, shipment.target);

        let removed_bytes: u64 = [removed_source, replaced].iter().flatten().map(|entry| entry.bytes).sum();
        let undo_bytes = removed_bytes.saturating_sub(self.engine().limit_bytes() / UNCOUNTED_SHARE);
        let allowance = undo_bytes.min(self.spare_system_bytes());

        let (database, target) = shipment.target;
        let namespace = view.namespace_of(database, target);
        let mut in_namespace = 0;
        let mut in_node = (undo_bytes - allowance) as i64;
        if self.holders_of(view, shipment.target).any(|node| node == view.me) {
            in_namespace += shipment.bytes as i64;
            in_node += shipment.bytes as i64;
        }

        // A string keeps its memory until its last part has moved.
        let source_growth = source.map(|entry| (entry, removed_source.is_none() || entry.kind == Kind::String));
        for (entry, stays) in source_growth.into_iter().chain(replaced.map(|entry| (entry, false))) {
            // Evictable entries count as free memory, unless the shipment needs them.
            let growth = (i64::from(stays) - i64::from(entry.is_protected)) * entry.bytes as i64;
            in_node += growth;
            if entry.namespace == namespace {
                in_namespace += growth;
            }
        }

        let (node_room, namespace_room) = self.replicator().room_for(namespace);
        let missing =
            in_node.saturating_sub_unsigned(node_room).max(in_namespace.saturating_sub_unsigned(namespace_room));
        if missing > 0 {
            self.engine().count_refused(namespace);
            return Err(lacks_room(view, missing.unsigned_abs()));
        }

        if allowance > 0 {
            let slots = [shipment.source, shipment.target].map(|(database, key)| view.slot_in(database, key));
            let moves_until = self.now() + Duration::from_millis((shipment.bytes + removed_bytes) / BYTES_PER_MS);

            self.room.allowances.lock().push(Allowance { bytes: allowance, slots, moves_until, has_moved: false });
        }
        Ok(())
    }

    /// Handles [`PeerCommand::Room`].
    pub(crate) fn respond_with_room(
        &self,
        view: &View,
        version: Version,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        self.admit_shipment(view, Shipment::parse(args).ok_or(WireError::Syntax)?)?;
        Reply::new(out, version).ok();
        Ok(())
    }

    /// Returns the largest further allowance: the memory that the machine has beside a full node, and at most the limit.
    fn spare_system_bytes(&self) -> u64 {
        let limit = self.engine().limit_bytes();
        let spare = match self.process().system_bytes() {
            0 => limit,
            system => system.saturating_sub(limit + limit / OVERHEAD_SHARE).min(limit),
        };

        spare.saturating_sub(self.allowance_bytes())
    }
}

fn lacks_room(view: &View, missing_bytes: u64) -> WireError {
    let node = view.metadata.nodes.get(&view.me).map_or("a node", |node| &node.name);

    WireError::Other(format!(
        "OOM {node} needs another {} to move the value, and nothing was changed. Delete keys, or raise --memory or the \
         namespace's memory-max",
        format_size(missing_bytes)
    ))
}
