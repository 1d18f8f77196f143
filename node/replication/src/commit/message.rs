//! The messages of rounds and their encoding. They travel on data links in place of RESP.
//!
//! ```text
//! request    0 │ kind u8 │ fields                  RESP never starts with 0
//! round      node u64 │ incarnation u64 │ lane u32 │ seq u64
//! anchor     0, or 1 │ partition u16 │ term u64
//! call       index u32 │ database u16 │ length u32 │ RESP request
//! response   (length u32 │ RESP reply)* │ number u32 │ status u8
//! ```
//!
//! A step that only locks responds with the earliest instant that its participant can serve, as a u64 in place of the
//! replies.
//!
//! Integers are little-endian. A reply of length 0 stands for a call whose partition the node has lost.

use super::clock::FrozenClock;
use super::{Anchor, Cut, Deciders, LaneId, RoundId};
use bytes::{Buf, BufMut};
use dcache_protocol::{Incarnation, NodeId, PartitionId};
use std::time::Duration;

/// The way in which a step takes its locks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Locking {
    /// All of them, without waiting.
    Try = 0,
    /// The locks of as many leading calls as possible, without waiting. Each call has one key.
    Prefix = 1,
    /// All of them, in turn. The coordinator visits the nodes in the order of their IDs.
    Ordered = 2,
    /// All of them, waiting only where no deadlock is possible.
    Overtake = 3,
}

/// The time at which a step's calls run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timing {
    /// When the round commits.
    Deferred = 0,
    /// At once, with undo data.
    Tentative = 1,
    /// At once, without undo data.
    Irreversible = 2,
}

/// The work for one node in one round trip. Each field is a sequence of encoded items.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Work<T> {
    /// Whole slots to take, besides the locks of the calls.
    pub slots: T,
    /// Watched keys, each encoded as a call that holds the fingerprint and the key.
    pub watched: T,
    /// The encoded calls to run.
    pub calls: T,
}

impl Work<Vec<u8>> {
    /// Adds a slot to lock.
    pub fn add_slot(&mut self, slot: u16) {
        self.slots.put_u16_le(slot);
    }

    /// Adds a watched key, with the fingerprint that it must still have.
    pub fn add_watched(&mut self, database: u16, key: &[u8], fingerprint: u64) {
        Call { index: 0, database, request: &[&fingerprint.to_le_bytes(), key].concat() }.encode(&mut self.watched);
    }

    /// Returns a view of the encoded lists.
    pub fn borrow(&self) -> Work<&[u8]> {
        Work { slots: &self.slots, watched: &self.watched, calls: &self.calls }
    }
}

impl<'a> Work<&'a [u8]> {
    /// Returns whether the work neither reads nor writes.
    pub fn only_takes_slots(self) -> bool {
        self.calls.is_empty() && self.watched.is_empty()
    }

    /// Iterates over the slots to lock.
    pub fn slots(mut self) -> impl Iterator<Item = u16> {
        std::iter::from_fn(move || self.slots.try_get_u16_le().ok())
    }

    /// Returns the database, name and fingerprint of each watched key.
    pub fn watched(self) -> impl Iterator<Item = (u16, &'a [u8], u64)> {
        calls_in(self.watched).filter_map(|Call { database, mut request, .. }| {
            request.try_get_u64_le().ok().map(|fingerprint| (database, request, fingerprint))
        })
    }
}

/// The size of an encoded [`Call`] without its request: the index, the database and the request's length.
pub const CALL_HEADER_BYTES: usize = 10;

/// A command whose keys are all on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<'a> {
    /// The number that is compared with the [`Cut`]: 0 in an atomic request, and a [`unit_index`] in a pipeline.
    pub index: u32,
    /// The database that the request runs in.
    pub database: u16,
    /// The encoded request.
    pub request: &'a [u8],
}

/// Returns the index of the calls of a pipeline's unit. It is odd if the unit is *compound*: a transaction or a command
/// with several keys.
#[inline]
pub fn unit_index(position: usize, is_compound: bool) -> u32 {
    2 * (position as u32 + 1) + u32::from(is_compound)
}

/// Returns whether a call with this index belongs to a compound unit of a pipeline.
#[inline]
pub fn is_compound(index: u32) -> bool {
    index % 2 == 1
}

/// Returns the number of a pipeline's units that take effect with this outcome.
pub fn units_before(cut: Cut) -> usize {
    (cut.0 as usize / 2).saturating_sub(1)
}

impl Call<'_> {
    /// Appends the wire format to `out`.
    #[inline]
    pub fn encode(self, out: &mut Vec<u8>) {
        out.reserve(CALL_HEADER_BYTES + self.request.len());
        out.extend_from_slice(&self.index.to_le_bytes());
        out.extend_from_slice(&self.database.to_le_bytes());
        put_bytes(self.request, out);
    }
}

/// Appends encoded `calls` to `out`, and adds `shift` to their indexes.
pub fn append_shifted(calls: &[u8], shift: u32, out: &mut Vec<u8>) {
    let mut at = out.len();
    out.extend_from_slice(calls);
    if shift == 0 {
        return;
    }

    for call in calls_in(calls) {
        out[at..at + 4].copy_from_slice(&(call.index + shift).to_le_bytes());
        at += CALL_HEADER_BYTES + call.request.len();
    }
}

/// Decodes a sequence of calls.
#[inline]
pub fn calls_in(mut bytes: &[u8]) -> impl Iterator<Item = Call<'_>> {
    std::iter::from_fn(move || {
        let (&[a, b, c, d, e, f], rest) = bytes.split_first_chunk()?;
        bytes = rest;
        let index = u32::from_le_bytes([a, b, c, d]);
        let database = u16::from_le_bytes([e, f]);
        Some(Call { index, database, request: take_bytes(&mut bytes)? })
    })
}

/// A prepare request, which creates or extends a node's participant in a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<'a> {
    /// The round that the step belongs to.
    pub id: RoundId,
    /// The nodes that decide the round's outcome.
    pub deciders: Deciders,
    /// Time for which the coordinator may be silent before the participant is finished without it.
    pub probe_timeout: Duration,
    /// The way in which the participant takes its locks.
    pub locking: Locking,
    /// The point at which the participant runs the calls.
    pub timing: Timing,
    /// Whether the node has no participant yet. If this is not set and it has none, it has lost its participant.
    pub is_first: bool,
    /// Whether to commit as well, because all other participants are ready.
    pub commits: bool,
    /// The slots, watched keys and calls of this step.
    pub work: Work<&'a [u8]>,
    /// The time that the calls see.
    pub clock: Option<FrozenClock>,
}

/// A request from a round's coordinator or participant to another node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Message<'a> {
    /// Runs as many leading calls as possible, outside any round. They see the given entry time, if there is one.
    Batch(&'a [u8], Option<u64>),
    /// One step of a round.
    Step(Step<'a>),
    /// Asks a decider to commit. Its deferred calls then see the given time.
    Commit(RoundId, Option<Anchor>, Cut, Option<FrozenClock>),
    /// Like `Commit`, and lets the anchor's primary release that partition's keys at once.
    CommitAndRelease(RoundId, Anchor),
    /// Announces the outcome.
    Finish(RoundId, Cut),
    /// Asks a decider for the outcome, or else for a promise not to commit.
    Query(RoundId, Option<Anchor>),
    /// Asks the coordinator whether the round is still open.
    Probe(RoundId),
    /// Asks a node to send a query to a decider that the sender cannot reach. It replies [`Status::Open`] until it has
    /// the decider's response.
    Relay(RoundId, Option<Anchor>, NodeId),
}

impl<'a> Message<'a> {
    /// Returns whether a forwarded request is a message rather than RESP.
    #[inline]
    pub fn is_one(bytes: &[u8]) -> bool {
        bytes.first() == Some(&0)
    }

    /// Returns the wire format.
    pub fn encode(&self) -> Vec<u8> {
        let (kind, id, anchor, number, work) = match self {
            Message::Batch(calls, None) => return [&[0, 0], *calls].concat(),
            Message::Batch(calls, Some(at_ms)) => return [&[0, 8][..], &at_ms.to_le_bytes(), calls].concat(),
            Message::Step(step) => {
                (1, step.id, step.deciders.anchor(), step.probe_timeout.as_millis() as u32, step.work)
            }
            Message::Commit(id, anchor, cut, _) => (2, *id, *anchor, cut.0, Work::default()),
            Message::Finish(id, cut) => (3, *id, None, cut.0, Work::default()),
            Message::Query(id, anchor) => (4, *id, *anchor, 0, Work::default()),
            Message::Probe(id) => (5, *id, None, 0, Work::default()),
            Message::Relay(id, anchor, _) => (6, *id, *anchor, 0, Work::default()),
            Message::CommitAndRelease(id, anchor) => (7, *id, Some(*anchor), 0, Work::default()),
        };

        let mut out = Vec::with_capacity(96 + work.calls.len());
        out.extend([0, kind]);
        put_round(id, anchor, &mut out);
        out.put_u32_le(number);

        if let Message::Relay(_, _, decider) = self {
            out.put_u64_le(decider.0);
        }
        if let Message::Commit(.., Some(clock)) = self {
            clock.encode(&mut out);
        }
        if let Message::Step(step) = self {
            out.extend([step.locking as u8, step.timing as u8, step.is_first.into(), step.commits.into()]);
            if let Deciders::Nodes(nodes) = &step.deciders {
                out.put_u16_le(nodes.len() as u16);
                for node in nodes {
                    out.put_u64_le(node.0);
                }
            }
            for bytes in [work.slots, work.watched, work.calls] {
                put_bytes(bytes, &mut out);
            }
            if let Some(clock) = step.clock {
                clock.encode(&mut out);
            }
        }
        out
    }

    /// Parses the wire format. Returns `None` if it is malformed.
    pub fn decode(bytes: &'a [u8]) -> Option<Message<'a>> {
        let (&[0, kind], mut rest) = bytes.split_first_chunk()? else { return None };
        if matches!(kind, 0 | 8) {
            let at_ms = (kind == 8).then(|| rest.try_get_u64_le()).transpose().ok()?;
            return Some(Message::Batch(rest, at_ms));
        }

        let (id, anchor) = take_round(&mut rest)?;
        let number = rest.try_get_u32_le().ok()?;
        match kind {
            1 => Step::decode(id, anchor, Duration::from_millis(number.into()), rest).map(Message::Step),
            2 => Some(Message::Commit(id, anchor, Cut(number), FrozenClock::decode(rest))),
            3 => Some(Message::Finish(id, Cut(number))),
            4 => Some(Message::Query(id, anchor)),
            5 => Some(Message::Probe(id)),
            6 => Some(Message::Relay(id, anchor, NodeId(rest.try_get_u64_le().ok()?))),
            7 => Some(Message::CommitAndRelease(id, anchor?)),
            _ => None,
        }
    }
}

impl<'a> Step<'a> {
    fn decode(id: RoundId, anchor: Option<Anchor>, probe_timeout: Duration, bytes: &'a [u8]) -> Option<Step<'a>> {
        let (&[locking, timing, is_first, commits], mut rest) = bytes.split_first_chunk()?;
        let locking =
            *[Locking::Try, Locking::Prefix, Locking::Ordered, Locking::Overtake].get(usize::from(locking))?;
        let timing = *[Timing::Deferred, Timing::Tentative, Timing::Irreversible].get(usize::from(timing))?;

        let deciders = match anchor {
            Some(anchor) => Deciders::Anchor(anchor),
            None => {
                let nodes = (0..rest.try_get_u16_le().ok()?).map(|_| rest.try_get_u64_le().ok().map(NodeId));
                Deciders::Nodes(nodes.collect::<Option<_>>()?)
            }
        };

        let work =
            Work { slots: take_bytes(&mut rest)?, watched: take_bytes(&mut rest)?, calls: take_bytes(&mut rest)? };
        let clock = if rest.is_empty() { None } else { Some(FrozenClock::decode(rest)?) };

        Some(Step {
            id,
            deciders,
            probe_timeout,
            locking,
            timing,
            is_first: is_first != 0,
            commits: commits != 0,
            work,
            clock,
        })
    }
}

/// The result of a [`Message`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    /// A batch has run. Holds the microseconds since a round of several nodes last wrote to one of its slots.
    Ran(u32),
    /// A step has succeeded for the calls before this cut.
    Ready(Cut),
    /// Another request holds one of the keys.
    Conflict,
    /// The node cannot serve the request now.
    NotServing,
    /// A watched key has changed.
    Changed,
    /// The undo data would be too large, or the units of a pipeline cannot run in one round.
    TooLarge,
    /// The request must fail. The response holds the error's text instead of replies.
    Failed,
    /// The round has no outcome yet.
    Open,
    /// The node will not commit the round.
    Promised,
    /// The round has this outcome.
    Decided(Cut),
    /// Like `Decided`, and the node's participant has ended, so the node will not ask about the round again.
    Ended(Cut),
}

impl Status {
    /// Returns the round's outcome, if this status includes it.
    pub fn outcome(self) -> Option<Cut> {
        if let Status::Decided(cut) | Status::Ended(cut) = self { Some(cut) } else { None }
    }

    /// Completes a response.
    pub fn encode(self, out: &mut Vec<u8>) {
        let (code, number) = match self {
            Status::Ran(age) => (b'a', age),
            Status::Ready(cut) => (b'r', cut.0),
            Status::Conflict => (b'c', 0),
            Status::NotServing => (b'n', 0),
            Status::Changed => (b'w', 0),
            Status::TooLarge => (b'l', 0),
            Status::Failed => (b'f', 0),
            Status::Open => (b'o', 0),
            Status::Promised => (b'p', 0),
            Status::Decided(cut) => (b'd', cut.0),
            Status::Ended(cut) => (b'e', cut.0),
        };
        out.put_u32_le(number);
        out.push(code);
    }
}

/// A decoded response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The state of the round on the responding node.
    pub status: Status,
    /// The replies, which [`take_bytes`] reads one at a time.
    pub replies: Vec<u8>,
}

impl Response {
    /// Returns `None` for anything else, such as the error that replaces a response that replicas did not confirm.
    pub fn decode(mut replies: Vec<u8>) -> Option<Response> {
        let &[number @ .., code] = replies.last_chunk::<5>()?;
        let number = u32::from_le_bytes(number);
        let status = match code {
            b'a' => Status::Ran(number),
            b'r' => Status::Ready(Cut(number)),
            b'c' => Status::Conflict,
            b'n' => Status::NotServing,
            b'w' => Status::Changed,
            b'l' => Status::TooLarge,
            b'f' => Status::Failed,
            b'o' => Status::Open,
            b'p' => Status::Promised,
            b'd' => Status::Decided(Cut(number)),
            b'e' => Status::Ended(Cut(number)),
            _ => return None,
        };
        replies.truncate(replies.len() - 5);
        Some(Response { status, replies })
    }
}

pub(crate) fn put_round(id: RoundId, anchor: Option<Anchor>, out: &mut Vec<u8>) {
    out.put_u64_le(id.lane.node.0);
    out.put_u64_le(id.lane.incarnation.0);
    out.put_u32_le(id.lane.number);
    out.put_u64_le(id.seq);
    out.push(anchor.is_some().into());
    if let Some(anchor) = anchor {
        out.put_u16_le(anchor.partition.0);
        out.put_u64_le(anchor.term);
    }
}

pub(crate) fn take_round(bytes: &mut &[u8]) -> Option<(RoundId, Option<Anchor>)> {
    let node = NodeId(bytes.try_get_u64_le().ok()?);
    let incarnation = Incarnation(bytes.try_get_u64_le().ok()?);
    let lane = LaneId { number: bytes.try_get_u32_le().ok()?, node, incarnation };
    let id = RoundId { lane, seq: bytes.try_get_u64_le().ok()? };

    if bytes.try_get_u8().ok()? == 0 {
        return Some((id, None));
    }
    Some((
        id,
        Some(Anchor { partition: PartitionId(bytes.try_get_u16_le().ok()?), term: bytes.try_get_u64_le().ok()? }),
    ))
}

/// Appends `bytes` with a length prefix.
#[inline]
pub fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Removes a length-prefixed item from the front of `bytes`.
#[inline]
pub fn take_bytes<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (item, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    *bytes = rest;
    Some(item)
}
