//! Element operations on a collection, and their encoding. Used to journal changes to large collections and to copy
//! them.
//!
//! ```text
//!   put    1 │ field │ value │ expiry in ms u64, 0: never       hash
//!   drop   2 │ field or member                                  hash, set, sorted set
//!   add    3 │ member                                           set
//!   score  4 │ member │ f64                                     sorted set
//!   at     5 │ number i64 │ item                                list
//!   from   6 │ number i64                                       list: removes the items before the number
//!   until  7 │ number i64                                       list: removes the items from the number on
//!
//!   streams; an ID is two u64, and an unknown number is u64::MAX:
//!   entry     8 │ ID │ 1 if it starts a node │ entries added u64, 0 unless new │ one item holding the names and values
//!   gone      9 │ ID
//!   before   10 │ ID                                            removes the entries before the ID
//!   state    11 │ last ID │ highest deleted ID │ entries added u64
//!   group    12 │ name │ last delivered ID │ entries read u64
//!   ungroup  13 │ name
//!   consumer 14 │ group │ name │ seen at ms u64 │ active at ms u64
//!   leave    15 │ group │ name                                  also removes the consumer's pending entries
//!   pending  16 │ group │ consumer │ ID │ delivered at ms u64 │ delivery count u64
//!   acked    17 │ group │ ID
//! ```
//!
//! Every operation is idempotent: applying it twice, or to a state that already includes it, has no further effect. To
//! allow this, list items have numbers that stay fixed when items are added or removed at either end. A removal from
//! the middle renumbers and resends the items on the shorter side. Byte strings are encoded as `packed` items, and
//! integers are little-endian.

use super::StreamId;
use super::packed::{put_item, take_item};

/// Encoding of an unknown number.
const UNKNOWN: u64 = u64::MAX;

/// An idempotent operation on the elements of a collection.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Op<'a> {
    /// Sets a hash field.
    Put {
        /// The field's name.
        field: &'a [u8],
        /// The field's value.
        value: &'a [u8],
        /// The field's expiry time in Unix milliseconds, if any.
        expires_at_ms: Option<u64>,
    },
    /// Removes a hash field, or a member of a set or sorted set.
    Drop {
        /// The field or member.
        key: &'a [u8],
    },
    /// Adds a member to a set.
    Add {
        /// The member.
        member: &'a [u8],
    },
    /// Adds a member to a sorted set, or updates its score.
    Score {
        /// The member.
        member: &'a [u8],
        /// The new score.
        score: f64,
    },
    /// Replaces a list item, or adds one at either end.
    At {
        /// The item's number, which is stable when other items are added or removed at the ends.
        number: i64,
        /// The item.
        item: &'a [u8],
    },
    /// Trims the front of a list.
    From {
        /// The number of the first item to keep.
        number: i64,
    },
    /// Trims the back of a list.
    Until {
        /// The number of the first item to remove.
        number: i64,
    },
    /// Adds an entry to a stream.
    Entry {
        /// The entry's ID.
        id: StreamId,
        /// Whether the entry starts a new node.
        begins: bool,
        /// For a newly appended entry, the total number of entries ever added. `None` for a copied or restored entry.
        added: Option<u64>,
        /// The field names and values, as alternating packed items.
        fields: &'a [u8],
    },
    /// Removes a stream entry.
    Gone {
        /// The entry's ID.
        id: StreamId,
    },
    /// Trims the front of a stream.
    Before {
        /// The lowest ID to keep.
        id: StreamId,
    },
    /// Sets a stream's metadata.
    State {
        /// The highest ID ever added.
        last_id: StreamId,
        /// The highest ID that was explicitly deleted.
        max_deleted_id: StreamId,
        /// The total number of entries ever added.
        entries_added: u64,
    },
    /// Creates a consumer group, or updates its position.
    Group {
        /// The group's name.
        name: &'a [u8],
        /// The highest ID delivered to the group.
        last_delivered: StreamId,
        /// The number of entries that the group has read, if known.
        entries_read: Option<u64>,
    },
    /// Removes a consumer group.
    Ungroup {
        /// The group's name.
        name: &'a [u8],
    },
    /// Creates a consumer, or updates its timestamps.
    Consumer {
        /// The group's name.
        group: &'a [u8],
        /// The consumer's name.
        name: &'a [u8],
        /// Time of the consumer's last request, in Unix milliseconds.
        seen_ms: u64,
        /// Time of the last delivery to the consumer, in Unix milliseconds, if any.
        active_ms: Option<u64>,
    },
    /// Removes a consumer and its pending entries.
    Leave {
        /// The group's name.
        group: &'a [u8],
        /// The consumer's name.
        name: &'a [u8],
    },
    /// Makes an entry pending for a consumer.
    Pending {
        /// The group's name.
        group: &'a [u8],
        /// The consumer that owns the entry.
        consumer: &'a [u8],
        /// The entry's ID.
        id: StreamId,
        /// Time of the last delivery, in Unix milliseconds.
        delivered_ms: u64,
        /// Number of deliveries.
        count: u64,
    },
    /// Removes an entry from a group's pending entries.
    Acked {
        /// The group's name.
        group: &'a [u8],
        /// The entry's ID.
        id: StreamId,
    },
}

impl<'a> Op<'a> {
    /// Returns the size of the element that the operation may add, or `None` if it adds none.
    pub(crate) fn added_bytes(&self) -> Option<usize> {
        match self {
            Op::Put { field, value, .. } => Some(field.len() + value.len()),
            Op::Add { member } | Op::Score { member, .. } => Some(member.len()),
            Op::At { item, .. } => Some(item.len()),
            Op::Entry { fields, .. } => Some(fields.len()),
            Op::Group { name, .. } | Op::Consumer { name, .. } | Op::Pending { consumer: name, .. } => Some(name.len()),
            Op::Drop { .. } | Op::From { .. } | Op::Until { .. } | Op::Gone { .. } | Op::Before { .. } => None,
            Op::State { .. } | Op::Ungroup { .. } | Op::Leave { .. } | Op::Acked { .. } => None,
        }
    }

    /// Appends the encoded operation to `out`.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Op::Put { field, value, expires_at_ms } => {
                out.push(1);
                put_item(field, out);
                put_item(value, out);
                out.extend_from_slice(&expires_at_ms.unwrap_or(0).to_le_bytes());
            }
            Op::Drop { key } => {
                out.push(2);
                put_item(key, out);
            }
            Op::Add { member } => {
                out.push(3);
                put_item(member, out);
            }
            Op::Score { member, score } => {
                out.push(4);
                put_item(member, out);
                out.extend_from_slice(&score.to_bits().to_le_bytes());
            }
            Op::At { number, item } => {
                out.push(5);
                out.extend_from_slice(&number.to_le_bytes());
                put_item(item, out);
            }
            Op::From { number } => {
                out.push(6);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Op::Until { number } => {
                out.push(7);
                out.extend_from_slice(&number.to_le_bytes());
            }
            Op::Entry { id, begins, added, fields } => {
                out.push(8);
                put_id(id, out);
                out.push(u8::from(*begins));
                out.extend_from_slice(&added.unwrap_or(0).to_le_bytes());
                put_item(fields, out);
            }
            Op::Gone { id } => {
                out.push(9);
                put_id(id, out);
            }
            Op::Before { id } => {
                out.push(10);
                put_id(id, out);
            }
            Op::State { last_id, max_deleted_id, entries_added } => {
                out.push(11);
                put_id(last_id, out);
                put_id(max_deleted_id, out);
                out.extend_from_slice(&entries_added.to_le_bytes());
            }
            Op::Group { name, last_delivered, entries_read } => {
                out.push(12);
                put_item(name, out);
                put_id(last_delivered, out);
                out.extend_from_slice(&entries_read.unwrap_or(UNKNOWN).to_le_bytes());
            }
            Op::Ungroup { name } => {
                out.push(13);
                put_item(name, out);
            }
            Op::Consumer { group, name, seen_ms, active_ms } => {
                out.push(14);
                put_item(group, out);
                put_item(name, out);
                out.extend_from_slice(&seen_ms.to_le_bytes());
                out.extend_from_slice(&active_ms.unwrap_or(UNKNOWN).to_le_bytes());
            }
            Op::Leave { group, name } => {
                out.push(15);
                put_item(group, out);
                put_item(name, out);
            }
            Op::Pending { group, consumer, id, delivered_ms, count } => {
                out.push(16);
                put_item(group, out);
                put_item(consumer, out);
                put_id(id, out);
                out.extend_from_slice(&delivered_ms.to_le_bytes());
                out.extend_from_slice(&count.to_le_bytes());
            }
            Op::Acked { group, id } => {
                out.push(17);
                put_item(group, out);
                put_id(id, out);
            }
        }
    }

    /// Decodes one operation from untrusted bytes and advances `rest`. Returns `None` if it is truncated or invalid.
    pub fn take(rest: &mut &'a [u8]) -> Option<Op<'a>> {
        let (kind, after) = rest.split_first()?;
        *rest = after;

        Some(match kind {
            1 => {
                let field = take_item(rest)?;
                let value = take_item(rest)?;
                Op::Put { field, value, expires_at_ms: Some(take_word(rest)?).filter(|at| *at != 0) }
            }
            2 => Op::Drop { key: take_item(rest)? },
            3 => Op::Add { member: take_item(rest)? },
            4 => {
                let member = take_item(rest)?;
                let score = f64::from_bits(take_word(rest)?);
                // Reject NaN, which cannot be ordered.
                if score.is_nan() {
                    return None;
                }
                Op::Score { member, score }
            }
            5 => Op::At { number: take_item_number(rest)?, item: take_item(rest)? },
            6 => Op::From { number: take_word(rest)? as i64 },
            7 => Op::Until { number: take_word(rest)? as i64 },
            8 => {
                let id = take_id(rest)?;
                let begins = take_byte(rest)? != 0;
                let added = Some(take_word(rest)?).filter(|added| *added != 0);
                let fields = take_item(rest)?;
                are_pairs(fields).then_some(Op::Entry { id, begins, added, fields })?
            }
            9 => Op::Gone { id: take_id(rest)? },
            10 => Op::Before { id: take_id(rest)? },
            11 => {
                let last_id = take_id(rest)?;
                let max_deleted_id = take_id(rest)?;
                Op::State { last_id, max_deleted_id, entries_added: take_word(rest)? }
            }
            12 => {
                let name = take_item(rest)?;
                let last_delivered = take_id(rest)?;
                Op::Group { name, last_delivered, entries_read: take_known(rest)? }
            }
            13 => Op::Ungroup { name: take_item(rest)? },
            14 => {
                let group = take_item(rest)?;
                let name = take_item(rest)?;
                Op::Consumer { group, name, seen_ms: take_word(rest)?, active_ms: take_known(rest)? }
            }
            15 => Op::Leave { group: take_item(rest)?, name: take_item(rest)? },
            16 => {
                let group = take_item(rest)?;
                let consumer = take_item(rest)?;
                let id = take_id(rest)?;
                Op::Pending { group, consumer, id, delivered_ms: take_word(rest)?, count: take_word(rest)? }
            }
            17 => Op::Acked { group: take_item(rest)?, id: take_id(rest)? },
            _ => return None,
        })
    }
}

fn put_id(id: &StreamId, out: &mut Vec<u8>) {
    out.extend_from_slice(&id.ms.to_le_bytes());
    out.extend_from_slice(&id.sequence.to_le_bytes());
}

fn take_id(rest: &mut &[u8]) -> Option<StreamId> {
    Some(StreamId::new(take_word(rest)?, take_word(rest)?))
}

/// Decodes the number of a list item. A list moves by one number per push, so it never gets near the limits of `i64`.
/// Numbers near them are rejected, because arithmetic on them could overflow.
fn take_item_number(rest: &mut &[u8]) -> Option<i64> {
    Some(take_word(rest)? as i64).filter(|number| number.unsigned_abs() < 1 << 62)
}

fn take_byte(rest: &mut &[u8]) -> Option<u8> {
    let (byte, after) = rest.split_first()?;
    *rest = after;
    Some(*byte)
}

fn take_known(rest: &mut &[u8]) -> Option<Option<u64>> {
    Some(Some(take_word(rest)?).filter(|number| *number != UNKNOWN))
}

/// Returns whether `items` holds a non-zero, even number of complete items.
fn are_pairs(mut items: &[u8]) -> bool {
    let mut count = 0usize;
    while take_item(&mut items).is_some() {
        count += 1;
    }
    items.is_empty() && count > 0 && count.is_multiple_of(2)
}

fn take_word(rest: &mut &[u8]) -> Option<u64> {
    let (word, after) = rest.split_first_chunk::<8>()?;
    *rest = after;
    Some(u64::from_le_bytes(*word))
}

/// Decodes operations from `bytes`, stopping at the first one that is truncated or invalid.
pub fn ops_in(mut bytes: &[u8]) -> impl Iterator<Item = Op<'_>> {
    std::iter::from_fn(move || Op::take(&mut bytes))
}
