//! Streams: entries grouped into nodes of consecutive IDs.
//!
//! ```text
//!   nodes   │ first ID … last ID │ │ … │ │ … │      ascending, each with about 100 entries at most (`node`)
//! ```
//!
//! Entries are appended at the back and mostly removed from the front, so the nodes are kept in a ring buffer. Both
//! operations touch one node, and a lookup by ID is a binary search. Nodes are numbered so that a copy cursor survives
//! changes: a node after the cursor never gets a number before it.
//!
//! Consumer groups are in `groups`, journaled changes in `edit`, and incremental copying in `walk`.

mod edit;
mod groups;
mod id;
pub(super) mod node;
mod ordered;
#[cfg(test)]
mod tests;
mod walk;

pub use groups::{Consumer, Group, PendingEntry};
pub use id::StreamId;
pub use node::StreamEntry;

use super::{Op, allocated};
use groups::Groups;
pub(super) use node::Node;
use std::collections::VecDeque;
use std::ops::RangeInclusive;

/// The entries that trimming keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// The newest entries, up to this many.
    Length(u64),
    /// The entries with this ID or a higher one.
    From(StreamId),
}

/// The precision of trimming.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Precision {
    /// Removes exactly the entries that are not kept.
    Exact,
    /// Removes whole nodes only.
    Nodes {
        /// Maximum number of entries to remove.
        limit: Option<u64>,
    },
}

/// A stream: entries ordered by ID, and their consumer groups.
#[derive(Debug, Default)]
pub struct Stream {
    nodes: VecDeque<Node>,
    /// Heap bytes of all nodes' blocks, including allocator overhead.
    blocks: usize,
    /// The number of the first node, for copy cursors.
    first_number: u64,
    length: u64,
    last_id: StreamId,
    max_deleted_id: StreamId,
    entries_added: u64,
    groups: Option<Box<Groups>>,
}

impl Clone for Stream {
    /// Recomputes the heap size, because cloned blocks have no spare capacity.
    fn clone(&self) -> Stream {
        let nodes = self.nodes.clone();
        let blocks = nodes.iter().map(|node| allocated(node.capacity())).sum();
        Stream { nodes, blocks, groups: self.groups.clone(), ..*self }
    }
}

impl Stream {
    pub(super) const fn new() -> Stream {
        Stream {
            nodes: VecDeque::new(),
            blocks: 0,
            first_number: 0,
            length: 0,
            last_id: StreamId::MIN,
            max_deleted_id: StreamId::MIN,
            entries_added: 0,
            groups: None,
        }
    }

    /// Returns the consumer groups, ordered by name.
    pub fn groups(&self) -> impl Iterator<Item = (&[u8], &Group)> {
        self.groups.iter().flat_map(|groups| groups.iter())
    }

    /// Returns the consumer group with this name.
    pub fn group(&self, name: &[u8]) -> Option<&Group> {
        self.groups.as_ref()?.get(name)
    }

    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.length
    }

    /// Returns whether the stream has no entries.
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Returns the highest ID ever added.
    pub fn last_id(&self) -> StreamId {
        self.last_id
    }

    /// Returns the highest ID that was explicitly deleted. Trimming does not count.
    pub fn max_deleted_id(&self) -> StreamId {
        self.max_deleted_id
    }

    /// Returns the total number of entries ever added.
    pub fn entries_added(&self) -> u64 {
        self.entries_added
    }

    /// Returns the number of nodes, which `XINFO STREAM` reports as radix tree keys.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the entries, grouped by node.
    pub fn by_node(&self) -> impl Iterator<Item = impl Iterator<Item = StreamEntry<'_>>> {
        // Trimming may leave a node with no live entries.
        self.nodes.iter().filter(|node| node.live > 0).map(Node::entries)
    }

    /// Overrides the stream's metadata, as `XSETID` does.
    pub fn set(&mut self, last_id: StreamId, entries_added: Option<u64>, max_deleted_id: Option<StreamId>) {
        self.last_id = last_id;
        self.entries_added = entries_added.unwrap_or(self.entries_added);
        self.max_deleted_id = max_deleted_id.unwrap_or(self.max_deleted_id);
    }

    /// Returns the ID for an entry added at `now_ms`, or `None` if the IDs are exhausted.
    pub fn next_id(&self, now_ms: u64) -> Option<StreamId> {
        if now_ms > self.last_id.ms { Some(StreamId::new(now_ms, 0)) } else { self.last_id.next() }
    }

    /// Returns the next ID in millisecond `ms`, or `None` if the last ID is past it or its sequence numbers are
    /// exhausted.
    pub fn next_id_in(&self, ms: u64) -> Option<StreamId> {
        match ms.cmp(&self.last_id.ms) {
            std::cmp::Ordering::Less => None,
            std::cmp::Ordering::Equal => Some(StreamId::new(ms, self.last_id.sequence.checked_add(1)?)),
            std::cmp::Ordering::Greater => Some(StreamId::new(ms, 0)),
        }
    }

    /// Appends an entry. Returns `false` if `id` is not greater than the last ID.
    pub fn append(&mut self, id: StreamId, fields: &[(&[u8], &[u8])]) -> bool {
        self.append_at_node(id, fields, false).is_some()
    }

    /// Appends an entry, in a new node if `begins` is set. Returns whether it started a node, or `None` if `id` is not
    /// greater than the last ID.
    fn append_at_node(&mut self, id: StreamId, fields: &[(&[u8], &[u8])], begins: bool) -> Option<bool> {
        if id <= self.last_id {
            return None;
        }
        if let Some(node) = self.nodes.back_mut().filter(|node| id <= node.last) {
            // The node's last entries were deleted, and the stream's last ID was then lowered.
            node.forget_deleted();
            if id <= node.last {
                return None;
            }
        }

        let begins = begins || self.nodes.back().is_none_or(|node| node.is_full_for(fields));
        self.put_at(self.nodes.len(), id, fields, begins);
        self.entries_added = self.entries_added.saturating_add(1);
        self.last_id = id;
        Some(begins)
    }

    /// Returns the number of entries ever added to the last node, including deleted ones.
    fn last_node_entries(&self) -> usize {
        self.nodes.back().map_or(0, |node| node.taken())
    }

    /// Appends an entry to the node before `index`, or inserts a new node at `index` if `begins` is set.
    fn put_at(&mut self, index: usize, id: StreamId, fields: &[(&[u8], &[u8])], begins: bool) {
        match index.checked_sub(1).filter(|_| !begins).and_then(|index| self.nodes.get_mut(index)) {
            Some(node) => {
                self.blocks -= allocated(node.capacity());
                node.push(id, fields);
                self.blocks += allocated(node.capacity());
            }
            None => self.insert_node(index, Node::new(id, fields)),
        }
        self.length += 1;
    }

    fn insert_node(&mut self, index: usize, node: Node) {
        self.blocks += allocated(node.capacity());
        if self.nodes.capacity() == 0 {
            self.nodes.reserve_exact(1);
        }
        self.nodes.insert(index, node);
    }

    /// Inserts an entry at the position of its ID. Returns `false` if it already exists.
    fn put(&mut self, id: StreamId, fields: &[(&[u8], &[u8])], begins: bool) -> bool {
        let at = self.nodes.partition_point(|node| node.last < id);
        let Some(node) = self.nodes.get(at).filter(|node| node.first <= id) else {
            let is_full = at.checked_sub(1).is_none_or(|before| self.nodes[before].is_full_for(fields));
            self.put_at(at, id, fields, begins || is_full);
            return true;
        };
        if node.entries().any(|entry| entry.id == id) {
            return false;
        }

        // Move the later entries to their own node, so that this entry and its successors can be appended.
        let before = node.part(|other| other < id);
        let behind = node.part(|other| other > id);
        self.blocks -= allocated(node.capacity());
        self.nodes.remove(at);

        if let Some(behind) = behind {
            self.insert_node(at, behind);
        }
        let begins = begins || before.is_none();
        let at = match before {
            Some(before) => {
                self.insert_node(at, before);
                at + 1
            }
            None => at,
        };
        self.put_at(at, id, fields, begins);
        true
    }

    /// Returns the entries in a range of IDs, in ascending order.
    pub fn range(&self, ids: RangeInclusive<StreamId>) -> impl Iterator<Item = StreamEntry<'_>> {
        let (start, end) = ids.into_inner();
        let node = self.nodes.partition_point(|node| node.last < start);
        let entries = self.nodes.range(node..).take_while(move |node| node.first <= end).flat_map(Node::entries);
        entries.skip_while(move |entry| entry.id < start).take_while(move |entry| entry.id <= end)
    }

    /// Returns the entries in a range of IDs, in descending order.
    pub fn range_back(&self, ids: RangeInclusive<StreamId>) -> impl Iterator<Item = StreamEntry<'_>> {
        let (start, end) = ids.into_inner();
        let nodes = self.nodes.partition_point(|node| node.first <= end);
        let nodes = self.nodes.range(..nodes).rev().take_while(move |node| node.last >= start);
        let entries = nodes.flat_map(|node| node.entries().collect::<Vec<_>>().into_iter().rev());
        entries.skip_while(move |entry| entry.id > end).take_while(move |entry| entry.id >= start)
    }

    /// Deletes an entry by ID. Returns `false` if it does not exist.
    pub fn delete(&mut self, id: StreamId) -> bool {
        let is_gone = self.take_out(id);
        if is_gone {
            self.max_deleted_id = self.max_deleted_id.max(id);
        }
        is_gone
    }

    fn take_out(&mut self, id: StreamId) -> bool {
        let at = self.nodes.partition_point(|node| node.last < id);
        let Some(node) = self.nodes.get_mut(at) else { return false };
        let before = allocated(node.capacity());
        if !node.delete(id) {
            return false;
        }

        self.blocks -= before;
        if node.live > 0 {
            self.blocks += allocated(node.capacity());
        } else {
            self.nodes.remove(at);
            // Renumber the earlier nodes upwards, so that a copy in progress may repeat a node but never skips one.
            self.first_number = self.first_number.wrapping_add(1);
        }
        self.length -= 1;
        true
    }

    /// Returns the entry with this ID.
    pub fn get(&self, id: StreamId) -> Option<StreamEntry<'_>> {
        self.range(id..=id).next()
    }

    /// Removes entries from the front and returns their number.
    pub fn trim(&mut self, keep: Keep, precision: Precision) -> u64 {
        self.trim_keeping(keep, precision, None)
    }

    /// Like `trim`, but saves the original of every removed or modified node in `gone_from`, for rollback.
    fn trim_keeping(&mut self, keep: Keep, precision: Precision, mut gone_from: Option<&mut Vec<Node>>) -> u64 {
        let limit = match precision {
            Precision::Nodes { limit: Some(limit) } => limit,
            _ => u64::MAX,
        };

        let mut gone = 0;
        while let Some(node) = self.nodes.front_mut() {
            let live = u64::from(node.live);
            if matches!(keep, Keep::Length(length) if self.length <= length) || gone + live > limit {
                break;
            }

            let is_whole = match keep {
                Keep::Length(length) => self.length - live >= length,
                Keep::From(id) => node.last < id,
            };
            if !is_whole && precision != Precision::Exact {
                break;
            }

            self.blocks -= allocated(node.capacity());
            if is_whole {
                let node = self.nodes.pop_front();
                if let Some(gone_from) = &mut gone_from {
                    gone_from.extend(node);
                }
                self.first_number = self.first_number.wrapping_add(1);
                gone += live;
                self.length -= live;
                continue;
            }

            if let Some(gone_from) = gone_from {
                gone_from.push(node.clone());
            }

            let mut too_many = match keep {
                Keep::Length(length) => self.length - length,
                Keep::From(_) => u64::MAX,
            };
            let some = u64::from(node.delete_front(|entry| {
                let is_gone = too_many > 0 && !matches!(keep, Keep::From(id) if entry >= id);
                too_many -= u64::from(is_gone);
                is_gone
            }));

            self.blocks += allocated(node.capacity());
            gone += some;
            self.length -= some;
            break;
        }

        gone
    }

    /// Restores the nodes that [`Stream::trim_keeping`] saved.
    pub(super) fn put_back(&mut self, nodes: Vec<Node>) {
        // The last saved node also contains the entries that survived in it, so remove those first.
        let Some(last) = nodes.last().map(|node| node.last) else { return };
        self.trim(last.next().map_or(Keep::Length(0), Keep::From), Precision::Exact);
        for node in nodes.into_iter().rev() {
            self.first_number = self.first_number.wrapping_sub(1);
            self.length += u64::from(node.live);
            self.insert_node(0, node);
        }
    }

    /// Returns the number of entries ever added up to and including `id`, or `None` if that cannot be determined.
    pub fn entries_up_to(&self, id: StreamId) -> Option<u64> {
        if self.entries_added == 0 || (self.is_empty() && id <= self.last_id) {
            return Some(self.entries_added);
        }
        if id > self.last_id || (id != StreamId::MIN && id < self.max_deleted_id) {
            return None;
        }
        if id == self.last_id {
            return Some(self.entries_added);
        }
        let first = self.first_id();
        // A client may have set `entries_added` below the length with `XSETID`, so the subtraction may wrap.
        let before = self.entries_added.wrapping_sub(self.length);
        (!self.may_have_holes() && id <= first).then(|| before.wrapping_add(u64::from(id == first)))
    }

    /// Returns the number of entries not yet delivered to a consumer group at this position, or `None` if that cannot
    /// be determined.
    pub fn lag(&self, last_delivered: StreamId, entries_read: Option<u64>) -> Option<u64> {
        if self.entries_added == 0 || self.is_empty() {
            return Some(0);
        }
        let first = self.first_id();
        if last_delivered < first && self.max_deleted_id < first {
            return Some(self.length);
        }
        let has_holes_ahead = self.has_holes_from(last_delivered);
        let read = entries_read.filter(|_| !has_holes_ahead).or_else(|| self.entries_up_to(last_delivered))?;
        Some(self.entries_added.wrapping_sub(read))
    }

    /// Returns whether an entry after the first one may have been deleted.
    fn may_have_holes(&self) -> bool {
        !self.is_empty() && self.max_deleted_id != StreamId::MIN && self.max_deleted_id >= self.first_id()
    }

    /// Returns whether an entry at or after `id` may have been deleted.
    pub fn has_holes_from(&self, id: StreamId) -> bool {
        self.may_have_holes() && id <= self.max_deleted_id
    }

    /// Returns the ID of the first entry, or 0-0 if the stream is empty.
    pub fn first_id(&self) -> StreamId {
        self.nodes.front().and_then(|node| node.entries().next()).map_or(StreamId::MIN, |entry| entry.id)
    }

    /// Returns the heap bytes used, including allocator overhead.
    pub fn heap_bytes(&self) -> usize {
        let groups = self.groups.as_ref().map_or(0, |groups| allocated(size_of::<Groups>()) + groups.heap_bytes());
        allocated(self.nodes.capacity() * size_of::<Node>()) + self.blocks + groups
    }

    /// Frees up to `count` nodes, or else part of the groups. Returns the bytes freed, or `None` if nothing is left.
    pub(super) fn free_step(&mut self, count: usize) -> Option<usize> {
        if self.nodes.is_empty() {
            return self.groups.as_mut()?.free_step(count);
        }
        let gone = self.nodes.drain(self.nodes.len().saturating_sub(count)..);
        let freed = gone.map(|node| allocated(node.capacity())).sum();
        self.blocks -= freed;
        Some(freed)
    }

    /// Relocates node number `position`. Returns the next position, or `None` at the end.
    pub(super) fn relocate(&mut self, position: usize, relocation: &mut super::Relocation) -> Option<usize> {
        self.nodes.get_mut(position)?.relocate(relocation);
        Some(position + 1)
    }
}
