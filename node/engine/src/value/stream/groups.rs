//! A stream's consumer groups: their positions, consumers, and pending (delivered but unacknowledged) entries.
//!
//! A group's pending entries are indexed by ID and name their consumer. Each consumer also keeps its own IDs, so the
//! cost of listing them does not depend on other consumers' pending entries. Both indexes are stored in blocks
//! (`ordered`). The pending blocks of all groups are numbered so that a copy cursor survives changes: a block's number
//! never decreases.
//!
//! The memory of each `BTreeMap` is estimated as if its nodes were half full. The operations that change groups are in
//! `edit`.

use super::StreamId;
use super::ordered::Ordered;
use crate::value::allocated;
use std::collections::BTreeMap;
use std::ops::RangeBounds;
use std::sync::Arc;

#[derive(Debug, Default)]
pub(super) struct Groups {
    by_name: BTreeMap<Box<[u8]>, Group>,
    /// Heap bytes of all groups' contents and names.
    bytes: usize,
    /// The number of the first pending block. The other blocks follow consecutively, group by group.
    first_number: u64,
}

impl Clone for Groups {
    /// Recomputes the heap size, because cloned blocks have no spare capacity.
    fn clone(&self) -> Groups {
        let by_name = self.by_name.clone();
        let bytes = by_name.iter().map(|(name, group)| name_bytes(name) + group.bytes()).sum();
        Groups { by_name, bytes, ..*self }
    }
}

/// A consumer group.
#[derive(Debug, Default)]
pub struct Group {
    last_delivered: StreamId,
    entries_read: Option<u64>,
    consumers: BTreeMap<Arc<[u8]>, Consumer>,
    pending: Ordered<PendingEntry>,
    /// Heap bytes of the consumers' names and pending IDs.
    consumers_bytes: usize,
}

impl Clone for Group {
    fn clone(&self) -> Group {
        let consumers = self.consumers.clone();
        let pending = self.pending.clone();
        let consumers_bytes = consumers.iter().map(|(name, of)| name_bytes(name) + of.ids.heap_bytes()).sum();
        Group { consumers, pending, consumers_bytes, ..*self }
    }
}

/// A consumer in a consumer group.
#[derive(Clone, Debug, Default)]
pub struct Consumer {
    /// Time of the consumer's last request, in Unix milliseconds.
    pub seen_ms: u64,
    /// Time of the last delivery to the consumer, in Unix milliseconds, if any.
    pub active_ms: Option<u64>,
    /// IDs of the consumer's pending entries.
    ids: Ordered<()>,
}

/// An entry that was delivered to a consumer but not acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingEntry {
    /// The consumer that owns the entry.
    pub consumer: Arc<[u8]>,
    /// Time of the last delivery, in Unix milliseconds.
    pub delivered_ms: u64,
    /// Number of deliveries, to any consumer.
    pub count: u64,
}

/// Returns an upper bound on the heap size of a `BTreeMap` with `count` pairs of `pair` bytes each.
fn tree_bytes(count: usize, pair: usize) -> usize {
    match count {
        0 => 0,
        _ => (count / 5 + 1) * allocated(11 * pair + 16),
    }
}

fn name_bytes(name: &[u8]) -> usize {
    allocated(name.len() + 16)
}

impl Consumer {
    /// Returns the number of entries pending for this consumer.
    pub fn pending_len(&self) -> usize {
        self.ids.len()
    }
}

impl Group {
    /// Returns the highest ID delivered to any consumer.
    pub fn last_delivered(&self) -> StreamId {
        self.last_delivered
    }

    /// Returns the number of entries that the group has read, if known.
    pub fn entries_read(&self) -> Option<u64> {
        self.entries_read
    }

    /// Returns the consumers, ordered by name.
    pub fn consumers(&self) -> impl ExactSizeIterator<Item = (&[u8], &Consumer)> {
        self.consumers.iter().map(|(name, consumer)| (&name[..], consumer))
    }

    /// Returns the consumer with this name.
    pub fn consumer(&self, name: &[u8]) -> Option<&Consumer> {
        self.consumers.get(name)
    }

    /// Returns the number of pending entries.
    pub fn pending_len(&self) -> usize {
        self.pending.len()
    }

    /// Returns the pending entries in a range of IDs.
    pub fn pending(
        &self,
        range: impl RangeBounds<StreamId>,
    ) -> impl DoubleEndedIterator<Item = (StreamId, &PendingEntry)> {
        self.pending.range(range)
    }

    /// Returns one consumer's pending entries in a range of IDs.
    pub fn pending_of(
        &self,
        consumer: &[u8],
        range: impl RangeBounds<StreamId>,
    ) -> impl DoubleEndedIterator<Item = (StreamId, &PendingEntry)> {
        let ids = self.consumers.get(consumer).map(|consumer| consumer.ids.range(range));
        ids.into_iter().flatten().filter_map(|(id, ())| Some((id, self.pending.get(id)?)))
    }

    /// Returns the pending entries in block `index`.
    pub(super) fn pending_block(&self, index: usize) -> impl Iterator<Item = (StreamId, &PendingEntry)> {
        self.pending.block(index)
    }

    /// Returns the pending entry with this ID.
    pub fn pending_at(&self, id: StreamId) -> Option<&PendingEntry> {
        self.pending.get(id)
    }

    fn bytes(&self) -> usize {
        tree_bytes(self.consumers.len(), size_of::<(Arc<[u8]>, Consumer)>())
            + self.pending.heap_bytes()
            + self.consumers_bytes
    }

    fn put_consumer(&mut self, name: &[u8]) -> (&Arc<[u8]>, &mut Consumer) {
        if !self.consumers.contains_key(name) {
            self.consumers_bytes += name_bytes(name);
            self.consumers.insert(name.into(), Consumer::default());
        }
        let mut range =
            self.consumers.range_mut::<[u8], _>((std::ops::Bound::Included(name), std::ops::Bound::Unbounded));
        range.next().expect("the consumer exists or was just inserted")
    }

    pub(super) fn set_consumer(&mut self, name: &[u8], seen_ms: u64, active_ms: Option<u64>) {
        let consumer = self.put_consumer(name).1;
        consumer.seen_ms = seen_ms;
        consumer.active_ms = active_ms;
    }

    pub(super) fn note_seen(&mut self, name: &[u8], seen_ms: u64) {
        if let Some(consumer) = self.consumers.get_mut(name) {
            consumer.seen_ms = seen_ms;
        }
    }

    pub(super) fn remove_consumer(&mut self, name: &[u8]) {
        let Some(consumer) = self.consumers.remove(name) else { return };
        self.consumers_bytes -= name_bytes(name) + consumer.ids.heap_bytes();
        for (id, ()) in consumer.ids.range(..) {
            self.pending.remove(id);
        }
    }

    pub(super) fn set_pending(&mut self, id: StreamId, name: &[u8], delivered_ms: u64, count: u64) {
        if let Some(pending) = self.pending.get_mut(id).filter(|pending| *pending.consumer == *name) {
            pending.delivered_ms = delivered_ms;
            pending.count = count;
            return;
        }

        self.remove_pending(id);
        let (name, consumer) = self.put_consumer(name);
        let before = consumer.ids.heap_bytes();
        consumer.ids.insert(id, ());
        let after = consumer.ids.heap_bytes();
        let consumer = Arc::clone(name);

        self.consumers_bytes = self.consumers_bytes - before + after;
        self.pending.insert(id, PendingEntry { consumer, delivered_ms, count });
    }

    pub(super) fn remove_pending(&mut self, id: StreamId) {
        let Some(pending) = self.pending.remove(id) else { return };
        if let Some(consumer) = self.consumers.get_mut(&pending.consumer) {
            let before = consumer.ids.heap_bytes();
            consumer.ids.remove(id);
            self.consumers_bytes = self.consumers_bytes - before + consumer.ids.heap_bytes();
        }
    }
}

impl Groups {
    pub fn get(&self, name: &[u8]) -> Option<&Group> {
        self.by_name.get(name)
    }

    /// Returns the groups, ordered by name.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = (&[u8], &Group)> {
        self.by_name.iter().map(|(name, group)| (&name[..], group))
    }

    pub fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    /// Sets a group's position, creating the group if necessary.
    pub fn set(&mut self, name: &[u8], last_delivered: StreamId, entries_read: Option<u64>) {
        let group = match self.by_name.get_mut(name) {
            Some(group) => group,
            None => {
                self.bytes += name_bytes(name);
                self.by_name.entry(name.into()).or_default()
            }
        };
        group.last_delivered = last_delivered;
        group.entries_read = entries_read;
    }

    pub fn remove(&mut self, name: &[u8]) {
        if let Some(group) = self.by_name.remove(name) {
            self.bytes -= name_bytes(name) + group.bytes();
            self.first_number = self.first_number.wrapping_add(group.pending.blocks() as u64);
        }
    }

    /// Applies `change` to a group, if it exists, and updates the accounting.
    pub fn change(&mut self, name: &[u8], change: impl FnOnce(&mut Group)) {
        let Some(group) = self.by_name.get_mut(name) else { return };
        let before = group.bytes();
        let gone_before = group.pending.blocks_gone();

        change(group);
        self.bytes = self.bytes - before + group.bytes();
        // Renumber the earlier blocks upwards, so that a copy in progress may repeat blocks but never skips one.
        self.first_number = self.first_number.wrapping_add(group.pending.blocks_gone() - gone_before);
    }

    pub fn first_number(&self) -> u64 {
        self.first_number
    }

    /// Returns the pending blocks of all groups, starting at overall position `index`. Yields each block's group name,
    /// group, and index within the group.
    pub fn blocks_from(&self, index: usize) -> impl Iterator<Item = (&[u8], &Group, usize)> {
        let mut before = 0;
        self.iter().flat_map(move |(name, group)| {
            let from = index.saturating_sub(before);
            before += group.pending.blocks();
            (from..group.pending.blocks()).map(move |block| (name, group, block))
        })
    }

    pub fn heap_bytes(&self) -> usize {
        tree_bytes(self.by_name.len(), size_of::<(Box<[u8]>, Group)>()) + self.bytes
    }

    /// Frees part of one group: its pending entries first, then its consumers, then the group itself. Returns the bytes
    /// freed, or `None` if nothing is left.
    pub fn free_step(&mut self, count: usize) -> Option<usize> {
        let before = self.heap_bytes();
        let name = self.by_name.keys().next()?.clone();

        let mut is_done = false;
        self.change(&name, |group| {
            let ids: Vec<StreamId> = group.pending(..).rev().take(8 * count).map(|(id, _)| id).collect();
            for id in &ids {
                group.remove_pending(*id);
            }
            if group.pending.is_empty() {
                let gone = std::iter::from_fn(|| group.consumers.pop_last()).take(8 * count - ids.len());
                group.consumers_bytes -= gone.map(|(name, _)| name_bytes(&name)).sum::<usize>();
            }
            is_done = group.consumers.is_empty() && group.pending.is_empty();
        });
        if is_done {
            self.remove(&name);
        }

        // Report at least one byte, so that the caller sees progress and continues.
        Some((before - self.heap_bytes()).max(1))
    }
}

#[cfg(test)]
impl Groups {
    /// Asserts that the incrementally maintained byte counts match a recount.
    pub fn check_bytes(&self) {
        let of_consumer = |(name, of): (&Arc<[u8]>, &Consumer)| name_bytes(name) + of.ids.heap_bytes();
        for group in self.by_name.values() {
            assert_eq!(group.consumers_bytes, group.consumers.iter().map(of_consumer).sum::<usize>());
        }
        let of_group = |(name, group): (&[u8], &Group)| name_bytes(name) + group.bytes();
        assert_eq!(self.bytes, self.iter().map(of_group).sum::<usize>());
    }
}
