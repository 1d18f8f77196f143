//! Observers of the frames on links, for the probes, the faults that aim at a commit, and the trace.

use crate::net::now;
use crate::process::Process;
use crate::world::World;
use dcache_cluster::failover::Member;
use dcache_cluster::replication::Body;
use dcache_protocol::peer::{DataHeader, DataStatus, LinkKind, ReplicationHello, decode_data_reply};
use dcache_replication::{decode_frame, effect};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// The first bytes of the message that asks a decider to commit a round.
const COMMIT_PREFIX: &[u8] = &[0, 2];

/// The unanswered requests of a data link by their ID, with the time at which they were sent.
type OpenRequests = Rc<RefCell<BTreeMap<u64, (Vec<u8>, Duration)>>>;

/// An observer of one direction of a link.
pub struct Tap {
    /// The node that has opened the link, and its peer.
    from: usize,
    to: usize,
    traffic: Traffic,
    /// The bytes that have not formed a whole frame yet.
    buffer: Vec<u8>,
    /// The bytes at the start of the stream that belong to no frame.
    preamble: usize,
}

enum Traffic {
    Requests(OpenRequests),
    Replies(OpenRequests),
    Replication(Member),
}

impl Tap {
    /// Returns the taps that this run needs on a link from `here`, and on its opposite direction.
    pub fn pair(world: &World, here: &Process, to: usize, kind: LinkKind) -> [Option<Tap>; 2] {
        let tap = |traffic, preamble| Some(Tap { from: here.index, to, traffic, buffer: Vec::new(), preamble });

        match kind {
            LinkKind::Data if world.setting.runs_rounds() || world.setting.is_traced => {
                let open = OpenRequests::default();
                [tap(Traffic::Requests(open.clone()), 0), tap(Traffic::Replies(open), 0)]
            }
            LinkKind::Replication if world.setting.is_traced => {
                [tap(Traffic::Replication(here.member()), ReplicationHello::BYTES), None]
            }
            _ => [None, None],
        }
    }

    /// Observes a segment before it leaves.
    pub async fn observe(&mut self, world: &World, segment: &[u8]) {
        let skipped = self.preamble.min(segment.len());
        self.preamble -= skipped;
        self.buffer.extend_from_slice(&segment[skipped..]);

        let mut rest = &self.buffer[..];
        let mut has_commit = false;
        while let Some(frame) = take_frame(&mut rest) {
            match &self.traffic {
                Traffic::Requests(open) => has_commit |= note_request(open, frame),
                Traffic::Replies(open) => self.note_reply(world, open, frame),
                Traffic::Replication(sender) => self.trace_replication(*sender, frame),
            }
        }
        let length = self.buffer.len() - rest.len();
        self.buffer.drain(..length);

        if has_commit && let Some(observer) = world.on_commit.take() {
            // The observer runs before the message leaves, unless it has stopped waiting.
            let _ = observer.send(self.from);
            tokio::task::yield_now().await;
        }
    }

    fn note_reply(&self, world: &World, open: &OpenRequests, frame: &[u8]) {
        let reply = decode_data_reply(frame).expect("a node's own frames are valid");
        let (request, sent) = open.borrow_mut().remove(&reply.id).expect("a request has one reply");

        if reply.status == DataStatus::Replied && world.setting.mixed.is_some() {
            world.probes.borrow_mut().on_served(world, self.to, &request, reply.resp);
        }
        if world.setting.is_traced {
            let exchange = format!("{} => {:?} {}", printable(&request), reply.status, printable(reply.resp));
            eprintln!("{:?} call {} > {} since {sent:?}: {exchange}", now(), self.from, self.to);
        }
    }

    fn trace_replication(&self, sender: Member, frame: &[u8]) {
        let Some((partition, message)) = decode_frame(sender, frame) else { return };
        let body = match &message.body {
            Body::Append { previous, entries, commit, .. } => {
                let effects: Vec<String> = entries.iter().map(|entry| describe_effect(&entry.effect)).collect();
                format!("Append {effects:?} after {previous:?}, commit {commit}")
            }
            Body::Chunk { attempt, index, start, end, .. } => {
                format!("Chunk {index} of {attempt}, {start:?} to {end:?}")
            }
            body => format!("{body:?}"),
        };

        eprintln!("{:?} frame {} > {}: {partition:?} term {}: {body}", now(), self.from, self.to, message.term);
    }
}

/// Remembers a request until its reply. Returns whether it commits a round.
fn note_request(open: &OpenRequests, frame: &[u8]) -> bool {
    let (header, request) = DataHeader::decode(frame).expect("a node's own frames are valid");

    open.borrow_mut().insert(header.id, (request.to_vec(), now()));
    request.starts_with(COMMIT_PREFIX)
}

/// Removes a length-prefixed frame from the front of `bytes`, if it is complete.
fn take_frame<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = bytes.split_first_chunk::<4>()?;
    let (frame, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;

    *bytes = rest;
    Some(frame)
}

/// Formats a binary message compactly, without its zero bytes and line ends.
fn printable(bytes: &[u8]) -> String {
    bytes.escape_ascii().to_string().replace("\\x00", "").replace("\\r\\n", " ").replace("\\x", "%")
}

/// Returns the kind of an encoded effect, and its key.
fn describe_effect(bytes: &[u8]) -> String {
    let Some((_, effect)) = effect::decode_tagged(effect::addressed(bytes).1) else { return "record".into() };

    let kind: String = format!("{effect:?}").chars().take_while(char::is_ascii_alphabetic).collect();
    let key = effect.place().map_or(&[][..], |(_, _, key)| key);
    format!("{kind} {}", key.escape_ascii())
}
