//! The wire format of replication messages.
//!
//! ```text
//!  every message   partition u16 │ kind u8 │ generation u64 │ term u64 │ then by kind:
//!  append    1     previous: term u64, seq u64 │ commit u64 │ term start u64 │ entries: count u32, each term u64, length u32, effect
//!  ack       2     seq u64 │ applied u64 │ attempt u64 │ has data u8 │ config version u64, optional
//!  behind    3     attempt u64 │ known: u8 0 or 1, term u64, seq u64
//!  chunk     4     attempt u64 │ index u64 │ start: term u64, seq u64 │ as of u64 │ end: u8 0 or 1, u64 │ effects
//!  loaded    5     attempt u64 │ index u64
//!  newer     6
//!  given up  7     attempt u64
//!  append   10     invalidation time u64 │ same as kind 1
//! ```
//!
//! Once tags are in use, an append carries the sender's invalidation clock (`dcache_engine::Invalidations`). The clock
//! of a node that has acknowledged an entry is therefore never behind the time at which that entry was written.
//!
//! An inventory (`comparing.rs`) is handled by the node rather than by a state machine:
//!
//! ```text
//!  inventory       partition u16 │ 11 │ invalidation time u64 │ fingerprints, u64 each
//! ```
//!
//! A message with the partition number 0xffff applies to all partitions:
//!
//! ```text
//!  query     8     requested at u64
//!  levels    9     requested at u64 │ count u32, each partition u16, term u64, seq u64
//!  memory   12     the names of the full namespaces, each followed by a line feed
//! ```
//!
//! Integers are little-endian. The entries in an append are consecutive, so their sequence numbers follow from
//! `previous`. The sender is identified by the peer connection.

use super::comparing::ENTRIES_MAX;
use super::freshness::Level;
use dcache_cluster::failover::Member;
use dcache_cluster::replication::{Body, EffectBytes, Entry, Message, Position};
use dcache_protocol::PartitionId;

/// The partition number of a message that applies to all partitions.
const ALL: u16 = u16::MAX;

/// A message between two nodes that applies to all partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeMessage {
    FreshnessQuery { requested_at: u64 },
    Levels { requested_at: u64, levels: Vec<Level> },
    MemoryReport { full_namespaces: Vec<String> },
}

pub fn encode_memory_report(full_namespaces: &[&str], out: &mut Vec<u8>) {
    out.extend_from_slice(&ALL.to_le_bytes());
    out.push(MEMORY_REPORT);
    for name in full_namespaces {
        out.extend_from_slice(name.as_bytes());
        out.push(b'\n');
    }
}

pub fn encode_freshness_query(requested_at: u64, out: &mut Vec<u8>) {
    out.extend_from_slice(&ALL.to_le_bytes());
    out.push(8);
    out.extend_from_slice(&requested_at.to_le_bytes());
}

pub fn encode_levels(requested_at: u64, levels: &[Level], out: &mut Vec<u8>) {
    out.extend_from_slice(&ALL.to_le_bytes());
    out.push(9);
    out.extend_from_slice(&requested_at.to_le_bytes());
    out.extend_from_slice(&(levels.len() as u32).to_le_bytes());
    for level in levels {
        out.extend_from_slice(&level.partition.0.to_le_bytes());
        out.extend_from_slice(&level.term.to_le_bytes());
        out.extend_from_slice(&level.seq.to_le_bytes());
    }
}

/// Decodes a [`NodeMessage`]. Returns `None` if the bytes are not a valid one.
pub fn decode_of_all(bytes: &[u8]) -> Option<NodeMessage> {
    let mut rest = UnreadEffect(bytes);
    if u16::from_le_bytes(rest.take()?) != ALL {
        return None;
    }

    let [kind] = rest.take()?;
    if kind == MEMORY_REPORT {
        let names = std::str::from_utf8(rest.0).ok()?.lines().take(dcache_engine::NAMESPACES);
        return Some(NodeMessage::MemoryReport { full_namespaces: names.map(String::from).collect() });
    }

    let requested_at = rest.number()?;
    let message = match kind {
        8 => NodeMessage::FreshnessQuery { requested_at },
        9 => {
            let count = u32::from_le_bytes(rest.take()?) as usize;
            // Each partition's log position takes 18 bytes. Cap the allocation by the input length, in case the count
            // is wrong.
            let mut levels = Vec::with_capacity(count.min(rest.0.len() / 18));
            for _ in 0..count {
                let partition = PartitionId(u16::from_le_bytes(rest.take()?));
                levels.push(Level { partition, term: rest.number()?, seq: rest.number()? });
            }
            NodeMessage::Levels { requested_at, levels }
        }
        _ => return None,
    };
    rest.0.is_empty().then_some(message)
}

pub fn encode_inventory(partition: PartitionId, logical_time: u64, fingerprints: &[u64], out: &mut Vec<u8>) {
    out.extend_from_slice(&partition.0.to_le_bytes());
    out.push(INVENTORY);
    out.extend([logical_time].iter().chain(fingerprints).flat_map(|number| number.to_le_bytes()));
}

/// Decodes an inventory into its partition, invalidation time and fingerprints. Returns `None` if the bytes are not a
/// valid inventory.
pub fn decode_inventory(bytes: &[u8]) -> Option<(PartitionId, u64, Vec<u64>)> {
    let mut rest = UnreadEffect(bytes);
    let partition = u16::from_le_bytes(rest.take()?);
    let [INVENTORY] = rest.take()? else { return None };
    let logical_time = rest.number()?;

    let (fingerprints @ [_, ..], []) = rest.0.as_chunks::<8>() else { return None };
    let parse = || fingerprints.iter().copied().map(u64::from_le_bytes).collect();
    (fingerprints.len() <= ENTRIES_MAX).then(|| (PartitionId(partition), logical_time, parse()))
}

/// Encodes a message. `logical_time` is this node's invalidation clock, if tags are in use.
pub fn encode(partition: PartitionId, message: &Message, logical_time: Option<u64>, out: &mut Vec<u8>) {
    let mut put = |bytes: &[u8]| out.extend_from_slice(bytes);
    put(&partition.0.to_le_bytes());

    let kind: u8 = match &message.body {
        Body::Append { .. } if logical_time.is_some() => APPEND_WITH_CLOCK,
        Body::Append { .. } => APPEND,
        Body::Ack { .. } => 2,
        Body::Behind { .. } => 3,
        Body::Chunk { .. } => 4,
        Body::Loaded { .. } => 5,
        Body::Newer => 6,
        Body::GivenUp { .. } => 7,
    };
    put(&[kind]);
    put(&message.generation.to_le_bytes());
    put(&message.term.to_le_bytes());

    match &message.body {
        Body::Append { previous, entries, commit, term_start } => {
            if let Some(logical_time) = logical_time {
                put(&logical_time.to_le_bytes());
            }
            for number in [previous.term, previous.seq, *commit, *term_start] {
                put(&number.to_le_bytes());
            }
            put(&(entries.len() as u32).to_le_bytes());
            for entry in entries {
                put(&entry.position.term.to_le_bytes());
                put(&(entry.effect.len() as u32).to_le_bytes());
                put(&entry.effect);
            }
        }
        Body::Ack { seq, applied, attempt, has_data, config_version } => {
            for number in [seq, applied, attempt] {
                put(&number.to_le_bytes());
            }
            put(&[u8::from(*has_data)]);
            if let Some(config_version) = config_version {
                put(&config_version.to_le_bytes());
            }
        }
        Body::Behind { known, attempt } => {
            put(&attempt.to_le_bytes());
            put(&[u8::from(known.is_some())]);
            let known = known.unwrap_or_default();
            put(&known.term.to_le_bytes());
            put(&known.seq.to_le_bytes());
        }
        Body::Chunk { attempt, index, start, as_of, state, end } => {
            put(&attempt.to_le_bytes());
            put(&index.to_le_bytes());
            for number in [start.term, start.seq, *as_of] {
                put(&number.to_le_bytes());
            }
            put(&[u8::from(end.is_some())]);
            put(&end.unwrap_or_default().to_le_bytes());
            put(state);
        }
        Body::Loaded { attempt, index } => {
            put(&attempt.to_le_bytes());
            put(&index.to_le_bytes());
        }
        Body::GivenUp { attempt } => put(&attempt.to_le_bytes()),
        Body::Newer => {}
    }
}

const APPEND: u8 = 1;
const APPEND_WITH_CLOCK: u8 = 10;
const INVENTORY: u8 = 11;
const MEMORY_REPORT: u8 = 12;

/// Returns the sender's invalidation clock, if the message is an append that carries one.
pub fn logical_time_of(bytes: &[u8]) -> Option<u64> {
    let mut rest = UnreadEffect(bytes);
    let [_, _, APPEND_WITH_CLOCK] = rest.take()? else { return None };
    let _generation = rest.number()?;
    let _term = rest.number()?;
    rest.number()
}

/// Returns the partition number with which a message starts.
pub fn partition_of(bytes: &[u8]) -> Option<PartitionId> {
    bytes.first_chunk().map(|number| PartitionId(u16::from_le_bytes(*number)))
}

/// Returns the partition and commit position of an append, or `None` for any other message.
pub fn commit_of(bytes: &[u8]) -> Option<(PartitionId, u64)> {
    let mut rest = UnreadEffect(bytes);
    let partition = PartitionId(u16::from_le_bytes(rest.take()?));
    let [kind] = rest.take()?;
    let [_generation, _term] = [rest.number()?, rest.number()?];
    if kind == APPEND_WITH_CLOCK {
        rest.number()?;
    }
    let [_previous_term, _previous_seq, commit] = [rest.number()?, rest.number()?, rest.number()?];
    matches!(kind, APPEND | APPEND_WITH_CLOCK).then_some((partition, commit))
}

/// Decodes a message for one partition. Returns `None` if the bytes are not a valid one.
pub fn decode(from: Member, bytes: &[u8]) -> Option<(PartitionId, Message)> {
    let mut rest = UnreadEffect(bytes);
    let partition = PartitionId(u16::from_le_bytes(rest.take()?));
    let [kind] = rest.take()?;
    let generation = rest.number()?;
    let term = rest.number()?;

    let body = match kind {
        APPEND | APPEND_WITH_CLOCK => {
            if kind == APPEND_WITH_CLOCK {
                rest.number()?;
            }
            let previous = rest.position()?;
            let commit = rest.number()?;
            let term_start = rest.number()?;
            let count = u32::from_le_bytes(rest.take()?) as usize;

            // Each entry takes at least 12 bytes. Cap the allocation by the input length, in case the count is wrong.
            let mut entries = Vec::with_capacity(count.min(rest.0.len() / 12));
            // Copy the message once, and let all effects share that allocation.
            let all = EffectBytes::copy_from_slice(rest.0);
            for index in 0..count as u64 {
                let term = rest.number()?;
                let length = u32::from_le_bytes(rest.take()?) as usize;
                let start = all.len() - rest.0.len();
                rest.bytes(length)?;
                let seq = previous.seq.checked_add(1 + index)?;
                entries.push(Entry { position: Position { term, seq }, effect: all.slice(start..start + length) });
            }

            Body::Append { previous, entries, commit, term_start }
        }
        2 => {
            let seq = rest.number()?;
            let applied = rest.number()?;
            let attempt = rest.number()?;
            let [has_data] = rest.take()?;
            let config_version = if rest.0.is_empty() { None } else { Some(rest.number()?) };
            Body::Ack { seq, applied, attempt, has_data: has_data == 1, config_version }
        }
        3 => {
            let attempt = rest.number()?;
            let [is_known] = rest.take()?;
            let known = rest.position()?;
            Body::Behind { known: (is_known == 1).then_some(known), attempt }
        }
        4 => {
            let attempt = rest.number()?;
            let index = rest.number()?;
            let start = rest.position()?;
            let as_of = rest.number()?;
            let [has_end] = rest.take()?;
            let end = rest.number()?;
            let state = EffectBytes::copy_from_slice(std::mem::take(&mut rest.0));
            Body::Chunk { attempt, index, start, as_of, state, end: (has_end == 1).then_some(end) }
        }
        5 => Body::Loaded { attempt: rest.number()?, index: rest.number()? },
        6 => Body::Newer,
        7 => Body::GivenUp { attempt: rest.number()? },
        _ => return None,
    };

    rest.0.is_empty().then_some((partition, Message { from, generation, term, body }))
}

/// A cursor over the bytes that have not been decoded yet.
struct UnreadEffect<'a>(&'a [u8]);

impl<'a> UnreadEffect<'a> {
    fn take<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (taken, rest) = self.0.split_first_chunk::<N>()?;
        self.0 = rest;
        Some(*taken)
    }

    fn number(&mut self) -> Option<u64> {
        self.take().map(u64::from_le_bytes)
    }

    fn position(&mut self) -> Option<Position> {
        Some(Position { term: self.number()?, seq: self.number()? })
    }

    fn bytes(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::{Incarnation, NodeId};

    fn some() -> Vec<Message> {
        let from = Member { node: NodeId(3), incarnation: Incarnation(4) };
        let position = |term, seq| Position { term, seq };
        let entry = |term, seq, text: &str| Entry {
            position: position(term, seq),
            effect: EffectBytes::copy_from_slice(text.as_bytes()),
        };
        let entries = vec![entry(4, 11, "one"), entry(5, 12, "")];
        [
            Body::Append { previous: position(4, 10), entries, commit: 9, term_start: 11 },
            Body::Append { previous: position(0, 0), entries: Vec::new(), commit: 0, term_start: 0 },
            Body::Ack { seq: 12, applied: u64::MAX, attempt: 2, has_data: true, config_version: None },
            Body::Ack { seq: 12, applied: 11, attempt: 2, has_data: false, config_version: Some(13) },
            Body::Behind { known: Some(position(1, 2)), attempt: 3 },
            Body::Behind { known: None, attempt: 4 },
            Body::Chunk {
                attempt: 1,
                index: 2,
                start: position(3, 4),
                as_of: 5,
                state: EffectBytes::from_static(b"state"),
                end: Some(6),
            },
            Body::Loaded { attempt: 1, index: 7 },
            Body::GivenUp { attempt: 8 },
            Body::Newer,
        ]
        .map(|body| Message { from, generation: 7, term: 5, body })
        .into()
    }

    #[test]
    fn messages_round_trip_and_reject_truncation() {
        for message in some() {
            let mut with_clock = Vec::new();
            encode(PartitionId(513), &message, Some(77), &mut with_clock);
            assert_eq!(decode(message.from, &with_clock), Some((PartitionId(513), message.clone())));
            let is_append = matches!(message.body, Body::Append { .. });
            assert_eq!(
                (logical_time_of(&with_clock), commit_of(&with_clock).is_some()),
                (is_append.then_some(77), is_append)
            );
            let mut bytes = Vec::new();
            encode(PartitionId(513), &message, None, &mut bytes);
            assert_eq!(decode(message.from, &bytes), Some((PartitionId(513), message.clone())));
            assert_eq!(logical_time_of(&bytes), None);
            let commit = match message.body {
                Body::Append { commit, .. } => Some((PartitionId(513), commit)),
                _ => None,
            };
            assert_eq!(commit_of(&bytes), commit);
            // A chunk's payload has no length prefix and an ack's last field is optional, so those truncations are
            // valid.
            let whole = if matches!(message.body, Body::Chunk { .. }) { bytes.len() - 5 } else { bytes.len() };
            let shorter = if let Body::Ack { config_version: Some(_), .. } = message.body { whole - 8 } else { whole };
            for length in (0..whole).filter(|length| *length != shorter) {
                assert_eq!(decode(message.from, &bytes[..length]), None, "{message:?} {length}");
            }
        }
    }

    #[test]
    fn node_messages_round_trip_and_reject_truncation() {
        let level = |partition, seq| Level { partition: PartitionId(partition), term: 3, seq };
        let levels = vec![level(0, 1), level(1023, u64::MAX)];
        let (mut request, mut response) = (Vec::new(), Vec::new());
        encode_freshness_query(7, &mut request);
        encode_levels(8, &levels, &mut response);
        assert_eq!(decode_of_all(&request), Some(NodeMessage::FreshnessQuery { requested_at: 7 }));
        assert_eq!(decode_of_all(&response), Some(NodeMessage::Levels { requested_at: 8, levels }));
        assert!((0..response.len()).all(|length| decode_of_all(&response[..length]).is_none()));
        let from = some()[0].from;
        assert!([&request, &response].iter().all(|bytes| decode(from, bytes).is_none() && commit_of(bytes).is_none()));
    }

    #[test]
    fn inventory_round_trips_and_is_bounded() {
        let encoded = |fingerprints: &[u64]| {
            let mut bytes = Vec::new();
            encode_inventory(PartitionId(9), 4, fingerprints, &mut bytes);
            bytes
        };
        let bytes = encoded(&[1, 2, u64::MAX]);
        assert_eq!(decode_inventory(&bytes), Some((PartitionId(9), 4, vec![1, 2, u64::MAX])));
        assert!(decode(some()[0].from, &bytes).is_none() && decode_of_all(&bytes).is_none());
        for wrong in [&bytes[..bytes.len() - 1], &encoded(&[]), &encoded(&vec![0; ENTRIES_MAX + 1])] {
            assert_eq!(decode_inventory(wrong), None);
        }
    }

    #[test]
    fn oversized_entry_count_is_rejected_without_allocation() {
        let mut bytes = Vec::new();
        encode(PartitionId(0), &some()[1], None, &mut bytes);
        let count = bytes.len() - 4;
        bytes[count..].copy_from_slice(&u32::MAX.to_le_bytes());
        assert_eq!(decode(some()[0].from, &bytes), None);
    }
}
