//! The RDB encoding of streams: blocks of consecutive entries, stream metadata and consumer groups.
//!
//! ```text
//!   stream     count │ block … │ length │ last ID │ first ID │ highest deleted ID │ entries added │ count │ group … │ producers
//!   block      base ID for its entries │ listpack
//!   listpack   live │ deleted │ count │ field name … │ 0 │ entry …
//!   entry      flags │ ms │ sequence │ values for the block's fields, or count │ name │ value … │ element count of this entry
//!   group      name │ last ID │ entries read │ count │ pending … │ count │ consumer … │ count │ unassigned pending ID …
//!   pending    ID │ delivered ms │ deliveries
//!   consumer   name │ seen ms │ active ms │ count │ pending ID …
//!   producers  2 settings │ count │ (name │ count │ (producer's ID │ entry ID) …) … │ 2 counts
//! ```
//!
//! Redis 5 lacks the first ID, the highest deleted ID, entries added and entries read. Redis 7.2 added the consumer's
//! active time, 8.6 added producers, and 8.8 added pending entries that consumers have released. The writer uses the
//! Redis 7.0 format, or the Redis 5 format if the counts are unknown.

use super::bytes::{UnreadBytes, put_length, put_text};
use super::pack::{Pack, PackWriter, PackedFormat};
use super::value::{Element, ReadStep, StreamCounts, lost};
use super::{Id, Interruption, Parsed, types};
use std::collections::BTreeMap;

/// Entry flags.
const DELETED: i64 = 1;
const SAME_NAMES: i64 = 2;

/// The marker for an unknown count or timestamp.
const UNKNOWN: u64 = u64::MAX;

/// The consumer that is created to own released entries in a group without consumers. The entries stay pending and can
/// be claimed.
const PLACEHOLDER_CONSUMER: &[u8] = b"nobody";

/// A reader for one block of stream entries.
#[derive(Debug)]
struct StreamBlock {
    first: Id,
    pack: Pack,
    names: Vec<Vec<u8>>,
    begins: bool,
}

/// The part of the stream to read next.
#[derive(Debug)]
enum StreamPhase {
    Start,
    Blocks { left: u64 },
    State,
    Groups,
    Group { left: u64 },
    Pending { left: u64, groups: u64 },
    Consumers { groups: u64 },
    Consumer { left: u64, groups: u64 },
    Owned { left: u64, consumers: u64, groups: u64 },
    Unassigned { left: Option<u64>, groups: u64 },
    Producers,
    Producer { left: u64 },
    Produced { left: u64, producers: u64 },
    End,
}

#[derive(Debug)]
pub struct StreamReader {
    number: u8,
    at: StreamPhase,
    block: Option<StreamBlock>,
    /// The delivery time and count of the current group's pending entries that have not been matched to a consumer yet.
    deliveries: BTreeMap<Id, (u64, u64)>,
    /// Whether the current group has a consumer.
    has_consumer: bool,
    has_producers: bool,
}

fn id(rest: &mut UnreadBytes<'_>) -> Parsed<Id> {
    Ok(Id::new(rest.length()?, rest.length()?))
}

fn known(number: u64) -> Option<u64> {
    Some(number).filter(|number| *number != UNKNOWN)
}

impl StreamReader {
    pub fn new(number: u8) -> StreamReader {
        let deliveries = BTreeMap::new();
        StreamReader {
            number,
            at: StreamPhase::Start,
            block: None,
            deliveries,
            has_consumer: false,
            has_producers: false,
        }
    }

    pub fn lost(&self) -> Option<&'static str> {
        self.has_producers.then_some(lost::PRODUCERS)
    }

    pub fn step(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<ReadStep> {
        if let Some(block) = &mut self.block {
            match entry(block)? {
                ReadStep::End => self.block = None,
                step => return Ok(step),
            }
        }

        let (next, parsed) = self.next(rest)?;
        self.at = next;
        Ok(match (parsed, &self.at) {
            (Some(element), _) => ReadStep::Element(element),
            (None, StreamPhase::End) => ReadStep::End,
            (None, _) => ReadStep::Silent,
        })
    }

    /// Reads one step and returns the next phase and any element. Changes no state unless all the bytes it needs are
    /// available.
    fn next(&mut self, rest: &mut UnreadBytes<'_>) -> Parsed<(StreamPhase, Option<Element>)> {
        let number = self.number;
        let next = match self.at {
            StreamPhase::Start => StreamPhase::Blocks { left: rest.length()? },
            StreamPhase::Blocks { left: 0 } => StreamPhase::State,
            StreamPhase::Blocks { left } => self.read_block(rest, left)?,
            StreamPhase::State => return Ok((StreamPhase::Groups, Some(self.read_state(rest)?))),
            StreamPhase::Groups => StreamPhase::Group { left: rest.length()? },
            StreamPhase::Group { left: 0 } if number < types::STREAM_WITH_PRODUCERS => StreamPhase::End,
            StreamPhase::Group { left: 0 } => StreamPhase::Producers,
            StreamPhase::Group { left } => return self.read_group(rest, left),
            StreamPhase::Pending { left: 0, groups } => StreamPhase::Consumers { groups },
            StreamPhase::Pending { left, groups } => self.read_pending(rest, left, groups)?,
            StreamPhase::Consumers { groups } => StreamPhase::Consumer { left: rest.length()?, groups },
            StreamPhase::Consumer { left: 0, groups } if number >= types::STREAM_WITH_REFUSED => {
                StreamPhase::Unassigned { left: None, groups }
            }
            StreamPhase::Consumer { left: 0, groups } => self.end_group(groups)?,
            StreamPhase::Consumer { left, groups } => return self.read_consumer(rest, left, groups),
            StreamPhase::Owned { left: 0, consumers, groups } => StreamPhase::Consumer { left: consumers, groups },
            StreamPhase::Owned { left, consumers, groups } => {
                let pending = self.claimed(Id::from_raw(rest.array()?))?;
                return Ok((StreamPhase::Owned { left: left - 1, consumers, groups }, Some(pending)));
            }
            StreamPhase::Unassigned { left: None, groups } => {
                StreamPhase::Unassigned { left: Some(rest.length()?), groups }
            }
            StreamPhase::Unassigned { left: Some(0), groups } => self.end_group(groups)?,
            StreamPhase::Unassigned { left, groups } if !self.has_consumer => {
                self.has_consumer = true;
                let placeholder =
                    Element::Consumer { name: PLACEHOLDER_CONSUMER.to_vec(), seen_ms: 0, active_ms: None };
                return Ok((StreamPhase::Unassigned { left, groups }, Some(placeholder)));
            }
            StreamPhase::Unassigned { left: Some(left), groups } => {
                let pending = self.claimed(Id::from_raw(rest.array()?))?;
                return Ok((StreamPhase::Unassigned { left: Some(left - 1), groups }, Some(pending)));
            }
            StreamPhase::Producers => {
                rest.skip_lengths(2)?;
                StreamPhase::Producer { left: rest.length()? }
            }
            StreamPhase::Producer { left: 0 } => {
                rest.skip_lengths(2)?;
                StreamPhase::End
            }
            StreamPhase::Producer { left } => self.read_producer(rest, left)?,
            StreamPhase::Produced { left: 0, producers } => StreamPhase::Producer { left: producers },
            StreamPhase::Produced { left, producers } => {
                rest.text()?;
                rest.skip_lengths(2)?;
                StreamPhase::Produced { left: left - 1, producers }
            }
            StreamPhase::End => StreamPhase::End,
        };
        Ok((next, None))
    }

    /// Opens the next of `left` blocks.
    fn read_block(&mut self, rest: &mut UnreadBytes<'_>, left: u64) -> Parsed<StreamPhase> {
        let first = rest.text()?.try_into().map_err(|_| Interruption::Bad("stream block has an invalid base ID"))?;
        self.block = Some(block(Id::from_raw(first), rest.text()?)?);
        Ok(StreamPhase::Blocks { left: left - 1 })
    }

    /// Reads the stream's metadata, which follows its blocks.
    fn read_state(&self, rest: &mut UnreadBytes<'_>) -> Parsed<Element> {
        let _length = rest.length()?;
        let last_id = id(rest)?;
        let counts = match self.number {
            types::STREAM => None,
            _ => {
                let _first_id = id(rest)?;
                let max_deleted_id = id(rest)?;
                Some(StreamCounts { max_deleted_id, entries_added: rest.length()? })
            }
        };
        Ok(Element::State { last_id, counts })
    }

    /// Reads the header of the next of `left` groups.
    fn read_group(&mut self, rest: &mut UnreadBytes<'_>, left: u64) -> Parsed<(StreamPhase, Option<Element>)> {
        let name = rest.text()?;
        let last_delivered = id(rest)?;
        let entries_read = if self.number == types::STREAM { None } else { known(rest.length()?) };
        let pending = rest.length()?;

        self.has_consumer = false;
        let group = Element::Group { name, last_delivered, entries_read };
        Ok((StreamPhase::Pending { left: pending, groups: left - 1 }, Some(group)))
    }

    /// Reads the next of `left` pending entries, and keeps it until a consumer claims it.
    fn read_pending(&mut self, rest: &mut UnreadBytes<'_>, left: u64, groups: u64) -> Parsed<StreamPhase> {
        let id = Id::from_raw(rest.array()?);
        let delivery = (rest.word()?, rest.length()?);
        if self.deliveries.insert(id, delivery).is_some() {
            return Err(Interruption::Bad("duplicate pending stream entry"));
        }
        Ok(StreamPhase::Pending { left: left - 1, groups })
    }

    /// Reads the header of the next of `left` consumers.
    fn read_consumer(
        &mut self,
        rest: &mut UnreadBytes<'_>,
        left: u64,
        groups: u64,
    ) -> Parsed<(StreamPhase, Option<Element>)> {
        let name = rest.text()?;
        let seen_ms = rest.word()?;
        let active_ms = if self.number >= types::STREAM_WITH_ACTIVITY { known(rest.word()?) } else { Some(seen_ms) };
        let next = StreamPhase::Owned { left: rest.length()?, consumers: left - 1, groups };

        self.has_consumer = true;
        Ok((next, Some(Element::Consumer { name, seen_ms, active_ms })))
    }

    /// Checks that every pending entry of the current group has been claimed, and moves on to the remaining `groups`.
    fn end_group(&self, groups: u64) -> Parsed<StreamPhase> {
        if !self.deliveries.is_empty() {
            return Err(Interruption::Bad("pending stream entry has no consumer"));
        }
        Ok(StreamPhase::Group { left: groups })
    }

    /// Reads the header of the next of `left` producers.
    fn read_producer(&mut self, rest: &mut UnreadBytes<'_>, left: u64) -> Parsed<StreamPhase> {
        rest.text()?;
        let count = rest.length()?;
        self.has_producers = true;
        Ok(StreamPhase::Produced { left: count, producers: left - 1 })
    }

    fn claimed(&mut self, id: Id) -> Parsed<Element> {
        let delivery = self.deliveries.remove(&id);
        let (delivered_ms, count) =
            delivery.ok_or(Interruption::Bad("stream consumer owns an entry that is not pending"))?;
        Ok(Element::Pending { id, delivered_ms, count })
    }
}

fn count(pack: &mut Pack) -> Parsed<u64> {
    u64::try_from(pack.number()?).map_err(|_| Interruption::Bad("stream block has a negative count"))
}

fn block(first: Id, bytes: Vec<u8>) -> Parsed<StreamBlock> {
    let mut pack = Pack::new(PackedFormat::Listpack, bytes);
    let _live = pack.number()?;
    let _deleted = pack.number()?;
    let count = count(&mut pack)?;

    let names = (0..count).map(|_| pack.text()).collect::<Parsed<_>>()?;
    if pack.number()? != 0 {
        return Err(Interruption::Bad("stream block has an unterminated field list"));
    }
    Ok(StreamBlock { first, pack, names, begins: true })
}

fn entry(block: &mut StreamBlock) -> Parsed<ReadStep> {
    let Some(flags) = block.pack.next()? else { return Ok(ReadStep::End) };
    let flags = dcache_protocol::resp::parse::parse_integer(&flags)
        .ok_or(Interruption::Bad("stream entry has invalid flags"))?;

    let pack = &mut block.pack;
    let ms = block.first.ms.wrapping_add_signed(pack.number()?);
    let id = Id::new(ms, block.first.sequence.wrapping_add_signed(pack.number()?));
    let fields: Vec<(Vec<u8>, Vec<u8>)> = match flags & SAME_NAMES != 0 {
        true => block.names.iter().map(|name| Ok((name.clone(), pack.text()?))).collect::<Parsed<_>>()?,
        false => (0..count(pack)?).map(|_| Ok((pack.text()?, pack.text()?))).collect::<Parsed<_>>()?,
    };
    let _elements = pack.number()?;

    if flags & DELETED != 0 {
        return Ok(ReadStep::Silent);
    }
    if fields.is_empty() {
        return Err(Interruption::Bad("stream entry has no fields"));
    }

    let begins = std::mem::replace(&mut block.begins, false);
    Ok(ReadStep::Element(Element::Entry { id, begins, fields }))
}

/// The size in bytes at which a block is closed and a new one started.
const BLOCK_BYTES_MAX: usize = 1 << 20;

/// A builder for one block of entries. IDs are stored relative to the first entry, and field names are omitted if they
/// match the first entry's.
#[derive(Debug)]
struct BlockWriter {
    first: Id,
    names: Vec<Vec<u8>>,
    entries: PackWriter,
    count: i64,
}

impl BlockWriter {
    fn entry(&mut self, id: Id, fields: &[(&[u8], &[u8])]) {
        let before = self.entries.count;
        let has_names = fields.iter().map(|(name, _)| *name).eq(self.names.iter().map(Vec::as_slice));
        self.entries.number(if has_names { SAME_NAMES } else { 0 });
        self.entries.number(id.ms.wrapping_sub(self.first.ms) as i64);
        self.entries.number(id.sequence.wrapping_sub(self.first.sequence) as i64);

        if !has_names {
            self.entries.number(fields.len() as i64);
        }
        for (name, value) in fields {
            if !has_names {
                self.entries.text(name);
            }
            self.entries.text(value);
        }

        self.entries.number((self.entries.count - before) as i64);
        self.count += 1;
    }

    fn put(&self, out: &mut Vec<u8>) {
        let mut pack = PackWriter::new();
        pack.number(self.count);
        // No entry is flagged as deleted.
        pack.number(0);
        pack.number(self.names.len() as i64);
        for name in &self.names {
            pack.text(name);
        }
        pack.number(0);
        pack.append(&self.entries);

        put_text(&self.first.raw(), out);
        put_text(&pack.finish(), out);
    }
}

/// A buffered consumer group. RDB stores all of a group's pending entries before its consumers.
#[derive(Debug)]
struct GroupWriter {
    head: Vec<u8>,
    pending: BTreeMap<Id, (u64, u64)>,
    consumers: Vec<(Vec<u8>, u64, Vec<Id>)>,
}

/// A stream encoder. It must receive the entries, then the state, then each group followed by its consumers, and each
/// consumer followed by its pending entries.
#[derive(Debug, Default)]
pub struct StreamWriter {
    blocks: u64,
    length: u64,
    first_id: Id,
    /// The encoded bytes that follow the block count.
    out: Vec<u8>,
    block: Option<BlockWriter>,
    has_counts: bool,
    groups: Vec<GroupWriter>,
}

impl StreamWriter {
    /// Returns the approximate size in bytes so far.
    pub fn bytes(&self) -> usize {
        self.out.len() + self.block.as_ref().map_or(0, |block| block.entries.bytes())
    }

    pub fn entry(&mut self, id: Id, begins: bool, fields: &[(&[u8], &[u8])]) {
        if begins || self.block.as_ref().is_some_and(|block| block.entries.bytes() >= BLOCK_BYTES_MAX) {
            self.end_block();
        }
        if self.length == 0 {
            self.first_id = id;
        }

        self.length += 1;
        let block = self.block.get_or_insert_with(|| BlockWriter {
            first: id,
            names: fields.iter().map(|(name, _)| name.to_vec()).collect(),
            entries: PackWriter::new(),
            count: 0,
        });
        block.entry(id, fields);
    }

    fn end_block(&mut self) {
        if let Some(block) = self.block.take() {
            block.put(&mut self.out);
            self.blocks += 1;
        }
    }

    /// Writes the stream's metadata. Must be called once, after all entries. Without `counts`, the Redis 5 format is
    /// used.
    pub fn state(&mut self, last_id: Id, counts: Option<StreamCounts>) {
        self.end_block();
        put_length(self.length, &mut self.out);
        put_id(last_id, &mut self.out);

        self.has_counts = counts.is_some();
        if let Some(StreamCounts { max_deleted_id, entries_added }) = counts {
            put_id(self.first_id, &mut self.out);
            put_id(max_deleted_id, &mut self.out);
            put_length(entries_added, &mut self.out);
        }
    }

    pub fn group(&mut self, name: &[u8], last_delivered: Id, entries_read: Option<u64>) {
        let mut head = Vec::new();
        put_text(name, &mut head);
        put_id(last_delivered, &mut head);
        if self.has_counts {
            put_length(entries_read.unwrap_or(UNKNOWN), &mut head);
        }
        self.groups.push(GroupWriter { head, pending: BTreeMap::new(), consumers: Vec::new() });
    }

    pub fn consumer(&mut self, name: &[u8], seen_ms: u64) {
        if let Some(group) = self.groups.last_mut() {
            group.consumers.push((name.to_vec(), seen_ms, Vec::new()));
        }
    }

    pub fn pending(&mut self, id: Id, delivered_ms: u64, count: u64) {
        if let Some(group) = self.groups.last_mut()
            && let Some((_, _, pending)) = group.consumers.last_mut()
        {
            pending.push(id);
            group.pending.insert(id, (delivered_ms, count));
        }
    }

    /// Returns the type byte and the encoded value.
    pub fn finish(self) -> (u8, Vec<u8>) {
        let number = if self.has_counts { types::STREAM_WITH_COUNTS } else { types::STREAM };
        let mut out = Vec::with_capacity(self.out.len() + 16);
        put_length(self.blocks, &mut out);
        out.extend_from_slice(&self.out);

        put_length(self.groups.len() as u64, &mut out);
        for group in &self.groups {
            out.extend_from_slice(&group.head);
            put_length(group.pending.len() as u64, &mut out);
            for (id, (delivered_ms, count)) in &group.pending {
                out.extend_from_slice(&id.raw());
                out.extend_from_slice(&delivered_ms.to_le_bytes());
                put_length(*count, &mut out);
            }

            put_length(group.consumers.len() as u64, &mut out);
            for (name, seen_ms, pending) in &group.consumers {
                put_text(name, &mut out);
                out.extend_from_slice(&seen_ms.to_le_bytes());
                put_length(pending.len() as u64, &mut out);
                for id in pending {
                    out.extend_from_slice(&id.raw());
                }
            }
        }
        (number, out)
    }
}

fn put_id(id: Id, out: &mut Vec<u8>) {
    put_length(id.ms, out);
    put_length(id.sequence, out);
}
