//! Incremental copying of a stream as operations: its metadata and groups, then its entries by node, its pending
//! entries by block, and its consumers.
//!
//! ```text
//!   cursor   0: metadata and groups;  1 + node number;  (1 << 22) + 1 + block number;  (3 << 21) + consumer hash bits
//! ```
//!
//! Node and block numbers are truncated to fit. Consumers are few, so each step examines all of them and emits those in
//! one range of name hashes. A cursor therefore keeps its meaning when the stream changes, and needs no stored state.

use super::{Op, Stream};
use crate::value::PLACE_BITS;
use crate::value::packed::put_item;

/// The first cursor for pending entries. Lower cursors refer to nodes.
const PENDING: u64 = 1 << (PLACE_BITS - 1);

/// The first cursor for consumers.
const CONSUMERS: u64 = PENDING + (1 << CONSUMER_BITS);

const CONSUMER_BITS: u32 = PLACE_BITS - 2;

const NODE_MASK: u64 = PENDING / 2 - 1;
const BLOCK_MASK: u64 = NODE_MASK / 2;

/// Approximate encoded size of an operation on a pending entry or a consumer.
const PENDING_BYTES: usize = 64;

/// Returns the top `CONSUMER_BITS` bits of a consumer name's hash.
fn place_of_name(name: &[u8]) -> u64 {
    let hash =
        name.iter().fold(name.len() as u64, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3));
    let mixed = hash.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93) >> (64 - CONSUMER_BITS)
}

/// Converts a cursor to the index of a node or block, given the number of the first one. Cursor 0 is index 0.
fn index_of(place: u64, first_number: u64, mask: u64) -> usize {
    let Some(number) = place.checked_sub(1) else { return 0 };
    let ahead = number.wrapping_sub(first_number) & mask;
    // A cursor that appears far ahead has wrapped: it points to something that was removed from the front.
    if ahead > mask / 8 * 7 { 0 } else { ahead as usize }
}

fn place_of(index: usize, first_number: u64, mask: u64) -> u64 {
    (first_number.wrapping_add(index as u64) & mask) + 1
}

impl Stream {
    /// Implements [`crate::value::Large::walk`] for a stream.
    pub(in crate::value) fn walk(&self, place: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        let mut count = 0;
        if place == 0 {
            visit(self.state());
            for (name, group) in self.groups() {
                count += name.len() + 32;
                visit(Op::Group { name, last_delivered: group.last_delivered(), entries_read: group.entries_read() });
            }
        }

        let has_consumers = self.groups().any(|(_, group)| group.consumers().len() > 0);
        let next = match place {
            CONSUMERS.. => return self.walk_consumers(place - CONSUMERS, bytes, visit),
            PENDING.. => match self.walk_pending(place - PENDING, bytes, visit) {
                0 if has_consumers => CONSUMERS,
                0 => 0,
                next => PENDING + next,
            },
            _ => match self.walk_nodes(place, bytes.saturating_sub(count), visit) {
                0 if has_consumers => PENDING,
                next => next,
            },
        };

        if bytes == usize::MAX && next != 0 { self.walk(next, bytes, visit) } else { next }
    }

    fn walk_nodes(&self, place: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        let from = index_of(place, self.first_number, NODE_MASK);
        let mut count = 0;
        let mut items = Vec::new();
        for (index, node) in self.nodes.iter().enumerate().skip(from) {
            if count >= bytes.max(1) {
                return place_of(index, self.first_number, NODE_MASK);
            }

            let mut begins = true;
            for entry in node.entries() {
                items.clear();
                for (name, value) in entry.fields() {
                    put_item(name, &mut items);
                    put_item(value, &mut items);
                }
                visit(Op::Entry { id: entry.id, begins, added: None, fields: &items });
                count += items.len() + 30;
                begins = false;
            }
        }

        0
    }

    fn walk_pending(&self, place: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        let Some(groups) = &self.groups else { return 0 };
        let from = index_of(place, groups.first_number(), BLOCK_MASK);
        let mut count = 0;
        for (index, (name, group, block)) in (from..).zip(groups.blocks_from(from)) {
            if count >= bytes.max(1) {
                return place_of(index, groups.first_number(), BLOCK_MASK);
            }
            for (id, pending) in group.pending_block(block) {
                let consumer = &pending.consumer[..];
                let delivered_ms = pending.delivered_ms;
                visit(Op::Pending { group: name, consumer, id, delivered_ms, count: pending.count });
                count += PENDING_BYTES;
            }
        }

        0
    }

    fn walk_consumers(&self, from: u64, bytes: usize, visit: &mut dyn FnMut(Op<'_>)) -> u64 {
        const END: u64 = 1 << CONSUMER_BITS;
        let count: usize = self.groups().map(|(_, group)| group.consumers().len()).sum();
        let wanted = (bytes / PENDING_BYTES).max(1);
        let width = if wanted >= count { END } else { (END * wanted as u64 / count as u64).max(1) };
        let end = from.saturating_add(width);
        let is_in = |place: u64| (from..end).contains(&place);

        for (name, group) in self.groups() {
            for (consumer, of) in group.consumers().filter(|(consumer, _)| is_in(place_of_name(consumer))) {
                visit(Op::Consumer { group: name, name: consumer, seen_ms: of.seen_ms, active_ms: of.active_ms });
            }
        }

        if end >= END { 0 } else { CONSUMERS + end }
    }
}
