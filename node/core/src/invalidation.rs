//! Cluster-wide invalidation by tag and by key prefix. Every node stores the invalidation record before the client gets
//! its reply.
//!
//! ```text
//! INVALIDATE on n1 ─► dcache.mark, time 9 ─► every live node ─► replies with its clock; highest is 10 ─► dcache.mark, time 10
//! ```
//!
//! `dcache_engine::Invalidations` defines the invalidation clock and how a record invalidates entries.
//! `gateway/invalidate.rs` runs the rounds and retries. The protocol is correct because:
//!
//! - An entry written earlier has an invalidation time below the clock that its node replies with, and the record gets
//!   the highest of those clocks.
//! - Replicas receive their primary's clock before they acknowledge an entry, so their replies cover that entry if the
//!   primary fails.
//! - An unresponsive node is waited for until the cluster marks it down. By then its lease has expired, and a node
//!   without a lease hides all tagged entries.
//! - If only the coordinating node cannot reach a node, the request is relayed through a third node (`relay.rs`).
//! - Each node reports which processes it considers up. If that set changes during an invalidation, all nodes are asked
//!   again.
//! - After a gap in its lease, a node does not use the lease until it has fetched the records from a node without a
//!   gap, or from all nodes. If no node knows the records for the gap, it invalidates all its tagged entries. However,
//!   the nodes together know all records if every node has persisted them (`persisted.rs`).
//! - A new process does not build replicas until it has fetched the records once, so that merging them does not
//!   invalidate valid entries.

mod persisted;
mod relay;
#[cfg(test)]
mod tests;

use crate::node::Node;
use crate::sub_request::ForwardError;
use crate::view::View;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{InvalidationTarget, KnownInvalidations, TagHash};
use dcache_protocol::error::WireError;
use dcache_protocol::level::TAGS;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::{NodeId, NodeState};
use parking_lot::Mutex;
use relay::Relays;
use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// Retention time and maximum count for the ids of processed invalidation events.
const DONE_FOR: Duration = Duration::from_secs(600);
const DONE_MAX: usize = 100_000;

/// The ids of processed `INVALIDATE ID` events, in order of time and as a set.
#[derive(Debug, Default)]
struct DoneEvents {
    queue: VecDeque<(Duration, Box<[u8]>)>,
    ids: BTreeSet<Box<[u8]>>,
}

/// The state that a node needs to keep its invalidation records consistent with the cluster.
#[derive(Debug, Default)]
pub(crate) struct InvalidationState {
    /// A hash of the set of processes that are up.
    members: AtomicU64,
    /// Set while other nodes may have records that this node lacks. The lease is not used until it has caught up.
    is_behind: AtomicBool,
    /// Set if the cluster has other nodes, which may invalidate entries that this node holds.
    has_others: AtomicBool,
    /// Set once this process has fetched the other nodes' records or has been a primary. From then on it may hold
    /// entries that it did not get from another node.
    has_begun: AtomicBool,
    /// The highest invalidation time found on disk at startup.
    persisted_clock: AtomicU64,
    /// `are_persisted` is set while new records are written to disk. `were_persisted` is set if this process loaded its
    /// records from disk at startup.
    are_persisted: AtomicBool,
    were_persisted: AtomicBool,
    catching_up: Mutex<CatchingUp>,
    /// LOCK: a leaf lock. Held while hiding or showing tagged entries.
    hiding: Mutex<()>,
    relays: Relays,
    done: Mutex<DoneEvents>,
}

#[derive(Debug, Default)]
struct CatchingUp {
    since: Duration,
    /// The metadata epoch since which this node has had every invalidation record, or `None` if there is no such epoch
    /// yet.
    knows_from: Option<u64>,
    /// The epoch at which the lease was last renewed.
    leased_at: u64,
    /// The nodes whose records have been merged. `is_gap_known` is set if they cover the gap in the lease.
    merged: BTreeSet<NodeId>,
    /// The merged nodes that had loaded their records from disk.
    persisted: BTreeSet<NodeId>,
    is_gap_known: bool,
}

impl DoneEvents {
    fn forget_first(&mut self) {
        if let Some((_, id)) = self.queue.pop_front() {
            self.ids.remove(&id);
        }
    }
}

/// Hashes the set of processes that are up.
fn members_of(view: &View) -> u64 {
    let up = view.metadata.nodes.values().filter(|node| node.state == NodeState::Up);
    up.fold(0, |sum: u64, node| {
        let both = node.id.0 ^ node.incarnation.0.rotate_left(32);
        (sum ^ both).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23)
    })
}

impl Node {
    pub(crate) fn follow_members(&self, view: &View) {
        let has_others = view.cluster_id().is_some() && view.nodes().len() > 1;
        if !has_others && self.may_lack_invalidations(self.now()) {
            // No node is left that could report the invalidations that this node missed, so invalidate all tagged
            // entries.
            self.engine().invalidations().invalidate_all_tagged();
        }
        self.invalidations.has_others.store(has_others, Release);
        self.invalidations.members.store(members_of(view), Release);
        if !has_others {
            self.invalidations.is_behind.store(false, Release);
        }
        let me = Some(self.config.member());
        if !self.invalidations.has_begun.load(Relaxed) && view.metadata.table.iter().any(|config| config.primary == me)
        {
            self.invalidations.has_begun.store(true, Release);
        }
    }

    /// Returns `true` if this process has not fetched its first invalidation records, which could invalidate entries
    /// received now.
    pub(crate) fn awaits_first_invalidations(&self) -> bool {
        !self.invalidations.has_begun.load(Acquire) && self.engine().invalidations().are_used()
    }

    /// Returns `true` if this node may be missing invalidation records.
    #[inline]
    pub(crate) fn is_missing_invalidations(&self) -> bool {
        self.invalidations.is_behind.load(Acquire)
    }

    /// Hides tagged entries if this node has no lease, and shows them otherwise. Called before running requests,
    /// because invalidations do not wait for a node without a lease.
    #[inline]
    pub(crate) fn check_lease(&self, now: Duration) {
        if self.engine().invalidations().hides() != self.may_lack_invalidations(now) {
            self.hide_or_show();
        }
    }

    #[inline]
    fn may_lack_invalidations(&self, now: Duration) -> bool {
        self.invalidations.has_others.load(Acquire) && !self.has_lease(now)
    }

    /// Hides or shows tagged entries. Reads the clock again under the lock, so that a delayed worker cannot undo a
    /// decision based on a later time.
    #[cold]
    fn hide_or_show(&self) {
        let _in_turn = self.invalidations.hiding.lock();
        self.engine().invalidations().hide(self.may_lack_invalidations(self.now()));
    }

    /// Handles a lease grant. `is_after_gap` means that the previous lease had lapsed, so invalidations may have
    /// completed without this node.
    pub(crate) fn note_lease(&self, is_after_gap: bool, now: Duration) {
        let view = self.view();
        let mut catching_up = self.invalidations.catching_up.lock();
        if is_after_gap
            && !is_broken(Rule::InvalidationsAreCaughtUp)
            && self.invalidations.has_others.load(Relaxed)
            && view.level() >= TAGS
        {
            (catching_up.since, catching_up.is_gap_known) = (now, false);
            catching_up.merged.clear();
            catching_up.persisted.clear();
            self.invalidations.is_behind.store(true, Release);
            self.interests.wake();
        } else if !self.is_missing_invalidations() {
            catching_up.leased_at = view.epoch().0;
            self.invalidations.has_begun.store(true, Release);
        }
    }

    /// Stops waiting for the other nodes' records if no other node is up or the catch-up has timed out.
    pub(crate) fn abandon_catch_up(&self, now: Duration) {
        if !self.is_missing_invalidations() {
            return;
        }
        let view = self.view();
        let is_alone = !view.nodes().iter().any(|node| node.is_up && node.id != view.me);
        let mut catching_up = self.invalidations.catching_up.lock();
        if is_alone || now.saturating_sub(catching_up.since) >= self.failure_timeout().invalidation_catch_up() {
            self.caught_up(&mut catching_up);
        }
    }

    /// Returns the request for the invalidation records of node `of`, or `None` if no records are missing or that
    /// node's records have been merged.
    pub(crate) fn invalidations_request(&self, of: NodeId) -> Option<Vec<u8>> {
        if !self.is_missing_invalidations() {
            return None;
        }
        let catching_up = self.invalidations.catching_up.lock();
        let mut request = Vec::new();
        encode_request(&[PeerCommand::ListInvalidations.word()], &mut request);
        (!catching_up.merged.contains(&of)).then_some(request)
    }

    /// Merges the invalidation records in another node's reply. Returns `false` if the request must be retried.
    pub(crate) fn merge_invalidations(&self, of: NodeId, reply: &Result<Vec<u8>, ForwardError>) -> bool {
        let Some(theirs) = reply.as_ref().ok().and_then(|reply| InvalidationsReply::decode(reply)) else {
            return false;
        };
        let view = self.view();
        let mut catching_up = self.invalidations.catching_up.lock();
        if !self.is_missing_invalidations() {
            return true;
        }
        if theirs.epoch < view.epoch().0 {
            // The other node has an older view, so its invalidations may not wait for this node yet.
            return false;
        }
        let is_kept =
            |id: NodeId| id == view.me || id == of && theirs.were_persisted || catching_up.persisted.contains(&id);
        // Every completed invalidation is on the disks of the nodes that were up at the time.
        let is_on_disks = self.has_persisted_invalidations() && view.nodes().iter().all(|node| is_kept(node.id));
        let is_gap_known = catching_up.is_gap_known
            || is_on_disks
            || theirs.knows_from.is_some_and(|from| from <= catching_up.leased_at);
        let own_time = |target: &InvalidationTarget| match target {
            // Tag records need no adjustment, because all tagged entries are about to be invalidated.
            InvalidationTarget::Tag(_) | InvalidationTarget::SoftTag(_) if !theirs.is_behind && !is_gap_known => 0,
            _ if self.invalidations.has_begun.load(Acquire) => u64::MAX,
            _ => self.invalidations.persisted_clock.load(Relaxed),
        };
        if self.engine().invalidations().merge_over(&theirs.known, own_time, self.unix_ms()).is_err() {
            return false;
        }
        catching_up.is_gap_known = is_gap_known;
        catching_up.merged.insert(of);
        if theirs.were_persisted {
            catching_up.persisted.insert(of);
        }
        catching_up.knows_from = match (catching_up.knows_from, theirs.knows_from) {
            (Some(mine), Some(theirs)) => Some(mine.min(theirs)),
            (mine, theirs) => mine.or(theirs),
        };
        let others = view.nodes().iter().filter(|node| node.is_up && node.id != view.me);
        let has_all = others.map(|node| node.id).all(|id| catching_up.merged.contains(&id));
        // If only the disks of all nodes together cover the gap, wait briefly for nodes that may still be starting.
        let may_be_known = self.has_persisted_invalidations() && !catching_up.is_gap_known;
        if !theirs.is_behind || has_all && !may_be_known {
            self.caught_up(&mut catching_up);
        }
        true
    }

    fn caught_up(&self, catching_up: &mut CatchingUp) {
        let invalidations = self.engine().invalidations();
        if !catching_up.is_gap_known {
            // If invalidations have never been used, none can be missing.
            if invalidations.are_used() {
                invalidations.invalidate_all_tagged();
            }
            catching_up.knows_from = Some(self.view().epoch().0);
        }
        catching_up.leased_at = self.view().epoch().0;
        self.invalidations.has_begun.store(true, Release);
        self.invalidations.is_behind.store(false, Release);
    }

    /// Writes this node's invalidation records as the reply to a node that is catching up.
    pub(crate) fn write_invalidations(&self, version: Version, out: &mut Vec<u8>) {
        let catching_up = self.invalidations.catching_up.lock();
        let response = InvalidationsReply {
            epoch: self.epoch_in_force().0,
            knows_from: catching_up.knows_from,
            // A process that has not had a lease since it started also counts as behind.
            is_behind: self.is_missing_invalidations() || catching_up.knows_from.is_none(),
            were_persisted: self.has_persisted_invalidations(),
            known: self.engine().invalidations().all(),
        };
        drop(catching_up);
        Reply::new(out, version).bulk(response.encode());
    }

    /// Handles a [`PeerCommand::Invalidate`] request. Its arguments are the invalidation time, a last-round flag, and
    /// the targets.
    pub(crate) fn handle_invalidate(
        &self,
        version: Version,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let number = |index| args.get(index).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax);
        let (logical_time, is_last) = (number(1)?, number(2)? == 1);
        if let Some(id) = args.get(3).and_then(|arg| arg.strip_prefix(b"i")) {
            self.note_done(id);
            Reply::new(out, version).ok();
            return Ok(());
        }
        let targets = args.iter().skip(3).map(subjects_of).collect::<Option<Vec<_>>>().ok_or(WireError::Syntax)?;
        let own = self.apply_invalidations(&targets.concat(), logical_time, is_last)?;
        // Read the membership after storing the record, so that any node that comes up later fetches the record from
        // this node.
        Reply::new(out, version).simple(&format!("{own} {}", self.members()));
        Ok(())
    }

    /// Returns `true` if the invalidation event `id` was processed within the last ten minutes.
    pub fn has_done(&self, id: &[u8]) -> bool {
        let (now, mut done) = (self.now(), self.invalidations.done.lock());
        while done.queue.front().is_some_and(|(at, _)| now.saturating_sub(*at) >= DONE_FOR) {
            done.forget_first();
        }
        done.ids.contains(id)
    }

    pub(crate) fn note_done(&self, id: &[u8]) {
        let (now, mut done) = (self.now(), self.invalidations.done.lock());
        if done.ids.insert(id.into()) {
            done.queue.push_back((now, id.into()));
        }
        if done.queue.len() > DONE_MAX {
            done.forget_first();
        }
    }

    #[cfg(test)]
    pub(crate) fn finish_catch_up(&self) {
        self.invalidations.is_behind.store(false, Release);
    }

    /// Handles a [`PeerCommand::InvalidateVia`] request, which asks this node to relay an invalidation.
    pub(crate) fn handle_invalidate_via(
        &self,
        version: Version,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let to = args.get(1).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax)?;
        match self.invalidations.relays.request(NodeId(to), args.get(2).ok_or(WireError::Syntax)?, self.now()) {
            Some(reply) => out.extend_from_slice(&reply),
            None => {
                self.interests.wake();
                Reply::new(out, version).integer(0);
            }
        }
        Ok(())
    }

    /// Returns the next invalidation request to relay to node `to`.
    pub(crate) fn next_relay(&self, to: NodeId) -> Option<Box<[u8]>> {
        self.invalidations.relays.next(to)
    }

    pub(crate) fn relayed(&self, to: NodeId, request: Box<[u8]>, reply: &Result<Vec<u8>, ForwardError>) {
        self.invalidations.relays.on_reply(to, request, reply.as_ref().ok().map(Vec::as_slice));
    }

    pub(crate) fn members(&self) -> u64 {
        self.invalidations.members.load(Acquire)
    }
}

impl Node {
    /// Stores invalidation records on this node only, and returns its invalidation clock.
    pub(crate) fn apply_invalidations(
        &self,
        targets: &[InvalidationTarget],
        logical_time: u64,
        is_last: bool,
    ) -> Result<u64, WireError> {
        let put = self.engine().invalidations().put(targets, logical_time, is_last, self.unix_ms());
        let own = put.map_err(|full| WireError::Other(format!("BUSY {full}; try again in a minute")))?;
        self.persist_invalidations(targets, logical_time);
        Ok(own)
    }
}

/// Encodes targets as request arguments: one for all tags of each kind, and one per prefix. An uppercase type byte
/// marks a soft invalidation.
pub(crate) fn to_args(targets: &[InvalidationTarget]) -> Vec<Vec<u8>> {
    let (mut tags, mut soft) = (vec![b't'], vec![b'T']);
    let mut args = Vec::new();
    let mut prefix = |kind: &[u8], database: &u16, bytes: &[u8]| {
        args.push([kind, &database.to_le_bytes(), bytes].concat());
    };
    for target in targets {
        match target {
            InvalidationTarget::Tag(TagHash(hash)) => tags.extend_from_slice(&hash.to_le_bytes()),
            InvalidationTarget::SoftTag(TagHash(hash)) => soft.extend_from_slice(&hash.to_le_bytes()),
            InvalidationTarget::Prefix(database, bytes) => prefix(b"p", database, bytes),
            InvalidationTarget::SoftPrefix(database, bytes) => prefix(b"P", database, bytes),
        }
    }
    args.extend([tags, soft].into_iter().filter(|tags| tags.len() > 1));
    args
}

fn subjects_of(arg: &[u8]) -> Option<Vec<InvalidationTarget>> {
    match arg.split_first()? {
        (kind @ (b't' | b'T'), tags) => {
            let (hashes, rest) = tags.as_chunks::<4>();
            let target = if *kind == b't' { InvalidationTarget::Tag } else { InvalidationTarget::SoftTag };
            let tag = |hash: &[u8; 4]| target(TagHash(u32::from_le_bytes(*hash)));
            rest.is_empty().then(|| hashes.iter().map(tag).collect())
        }
        (kind @ (b'p' | b'P'), prefix) => {
            let (database, bytes) = prefix.split_first_chunk::<2>()?;
            let target = if *kind == b'p' { InvalidationTarget::Prefix } else { InvalidationTarget::SoftPrefix };
            Some(vec![target(u16::from_le_bytes(*database), bytes.into())])
        }
        _ => None,
    }
}

/// Appends each record as its invalidation time (`u64`), the length of its target (`u32`), and the target as encoded by
/// [`to_args`].
fn append_invalidations(invalidations: &[(InvalidationTarget, u64)], bytes: &mut Vec<u8>) {
    for (target, logical_time) in invalidations {
        let arg = to_args(std::slice::from_ref(target)).concat();
        bytes.extend_from_slice(&logical_time.to_le_bytes());
        bytes.extend_from_slice(&(arg.len() as u32).to_le_bytes());
        bytes.extend_from_slice(&arg);
    }
}

fn decode_invalidations(mut bytes: &[u8]) -> Option<Vec<(InvalidationTarget, u64)>> {
    let mut invalidations = Vec::new();
    while !bytes.is_empty() {
        let (logical_time, rest) = bytes.split_first_chunk::<8>()?;
        let (length, rest) = rest.split_first_chunk::<4>()?;
        let (arg, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        invalidations.extend(subjects_of(arg)?.into_iter().map(|target| (target, u64::from_le_bytes(*logical_time))));
        bytes = rest;
    }
    Some(invalidations)
}

/// All of a node's invalidation records, as sent to a node that is catching up:
///
/// ```text
/// header   epoch u64 │ knows from u64, 0 unknown │ flags u8: 1 behind, 2 persisted │ invalidation clock u64 │ floor u64
/// record   invalidation time u64 │ length u32 │ target
/// ```
#[derive(Debug, PartialEq, Eq)]
struct InvalidationsReply {
    epoch: u64,
    knows_from: Option<u64>,
    is_behind: bool,
    /// `true` if the sender loaded its records from disk at startup.
    were_persisted: bool,
    known: KnownInvalidations,
}

impl InvalidationsReply {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(40 + 20 * self.known.invalidations.len());
        bytes.extend_from_slice(&self.epoch.to_le_bytes());
        bytes.extend_from_slice(&self.knows_from.unwrap_or(0).to_le_bytes());
        bytes.push(u8::from(self.is_behind) | u8::from(self.were_persisted) << 1);
        bytes.extend_from_slice(&self.known.logical_time.to_le_bytes());
        bytes.extend_from_slice(&self.known.floor.to_le_bytes());
        append_invalidations(&self.known.invalidations, &mut bytes);
        bytes
    }

    /// Decodes a RESP bulk string reply. Returns `None` if it is malformed.
    fn decode(reply: &[u8]) -> Option<InvalidationsReply> {
        let Ok(Some((Value::Bulk(bytes), _))) = parse_value(reply, &Default::default()) else { return None };
        let number = |bytes: &mut &[u8]| {
            let (number, rest) = bytes.split_first_chunk::<8>()?;
            *bytes = rest;
            Some(u64::from_le_bytes(*number))
        };
        let mut rest = &bytes[..];
        let (epoch, knows_from) = (number(&mut rest)?, Some(number(&mut rest)?).filter(|from| *from > 0));
        let (is_behind, after) = rest.split_first()?;
        rest = after;
        let (logical_time, floor, invalidations) =
            (number(&mut rest)?, number(&mut rest)?, decode_invalidations(rest)?);
        let (is_behind, were_persisted) = (is_behind & 1 == 1, is_behind & 2 == 2);
        Some(InvalidationsReply {
            epoch,
            knows_from,
            is_behind,
            were_persisted,
            known: KnownInvalidations { logical_time, floor, invalidations },
        })
    }
}

#[cfg(test)]
mod answer_tests {
    use super::*;

    #[test]
    fn invalidations_reply_round_trips_and_rejects_truncation() {
        let invalidations = vec![
            (InvalidationTarget::Tag(TagHash(7)), 3),
            (InvalidationTarget::Prefix(0x103, b"page:"[..].into()), u64::MAX),
            (InvalidationTarget::Prefix(0, Box::default()), 0),
            (InvalidationTarget::SoftTag(TagHash(8)), 4),
            (InvalidationTarget::SoftPrefix(1, b"x"[..].into()), 5),
        ];
        let known = KnownInvalidations { logical_time: 9, floor: 2, invalidations };
        for (knows_from, is_behind) in [(Some(5), false), (None, true)] {
            let response = InvalidationsReply {
                epoch: 11,
                knows_from,
                is_behind,
                were_persisted: !is_behind,
                known: known.clone(),
            };
            let (bytes, mut reply) = (response.encode(), Vec::new());
            Reply::new(&mut reply, Version::Resp2).bulk(&bytes);
            assert_eq!(InvalidationsReply::decode(&reply), Some(response));
            for length in (33..bytes.len()).filter(|length| ![33, 50, 70, 85, 102].contains(length)) {
                let mut reply = Vec::new();
                Reply::new(&mut reply, Version::Resp2).bulk(&bytes[..length]);
                assert_eq!(InvalidationsReply::decode(&reply), None, "{length}");
            }
        }
        for other in [&b""[..], b"x", b"t\0\0\0", b"p\0"] {
            assert_eq!(subjects_of(other), None);
        }
    }
}
