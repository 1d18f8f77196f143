//! Cluster-wide invalidation by tag, key prefix and key. Every node that is up stores the invalidation record before
//! the client gets its reply.
//!
//! ```text
//! INVALIDATE on n1 ─► dcache.mark, time 9 ─► every live node ─► replies with its clock; highest is 10 ─► dcache.mark, time 10
//! ```
//!
//! `dcache_engine::Invalidations` defines the invalidation clock and how a record invalidates entries.
//! `gateway/invalidate.rs` runs the rounds and retries. The protocol is correct because:
//!
//! - An entry written earlier has an invalidation time below the clock that its node replies with, and the record gets
//!   the highest of those clocks. The second round is only needed if another invalidation is in progress.
//! - If a node is down, the record gets a time that its clock cannot have reached
//!   (`dcache_cluster::metadata::InvalidationClock`).
//! - An unresponsive node is waited for until the cluster marks it down, and until it has stopped serving the affected
//!   entries (`isolation.rs`).
//! - If only the coordinating node cannot reach a node, the request is relayed through a third node (`relay.rs`).
//! - Each node reports which processes it considers up. If that set changes during an invalidation, all nodes are asked
//!   again. A node that has restarted unnoticed reports another set.
//! - A node that was down fetches the records that it missed before it serves again (`catch_up.rs`). Nodes that persist
//!   keys also persist their records (`persisted.rs`). If too many disks fail for a majority of the voters to do so,
//!   the invalidation still completes in memory, and the client gets an error.
//!
//! Valid entries survive because a record has the same time on every node, however it gets there.

mod catch_up;
mod events;
mod isolation;
mod persisted;
mod relay;
mod wire;

pub use wire::to_args;

use crate::Replication;
use crate::disk_writes::Until;
use crate::invalidated::DeletionWait;
use crate::reply_buffer::ReplyBuffer;
use catch_up::CatchUp;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{Engine, InvalidationTarget, InvalidationsFull, TagHash};
use dcache_protocol::control::{InvalidateRequest, LossCause};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::{NodeId, NodeState};
use dcache_state::clients::WakeSlot;
use dcache_state::config::Config;
use dcache_state::lease::Lease;
use dcache_state::monitoring::lost_keys::LostKeyCounters;
use dcache_state::sub_request::ForwardError;
use dcache_state::time::Time;
use dcache_state::view::{Published, View};
use events::DoneEvents;
use isolation::Isolation;
use parking_lot::Mutex;
use relay::Relays;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The last word of a node's confirmation if it has the records only in memory, because its disk is failing.
pub const UNSAVED: &str = " unsaved";

/// The state that a node needs to keep its invalidation records consistent with the cluster.
#[derive(Debug, Default)]
pub struct InvalidationState {
    /// A hash of the set of processes that are up.
    members: AtomicU64,
    /// This node's `catch_up::Completeness`.
    completeness: AtomicU64,
    /// Set while new records are written to disk.
    are_persisted: AtomicBool,
    /// Set if this node has an invalidation log that it cannot read at the moment.
    is_log_unreadable: AtomicBool,
    /// LOCK: taken before the other locks of this module and those of replication.
    catch_up: Mutex<CatchUp>,
    /// The voters of the metadata log. LOCK: a leaf lock.
    voters: Mutex<BTreeSet<NodeId>>,
    isolation: Isolation,
    relays: Relays,
    /// Wakes the task that sends catch-up requests and relays to other nodes.
    pub sender: WakeSlot,
    done: Mutex<DoneEvents>,
}

/// Records invalidations, persists them, and catches up on those that the node has missed.
#[derive(Clone, Copy)]
pub struct Invalidator<'a> {
    /// The state that these operations change.
    pub invalidations: &'a InvalidationState,
    /// The replication state of all partitions.
    pub replication: &'a Replication,
    /// The node's store.
    pub engine: &'a Engine,
    /// The node's lease.
    pub lease: &'a Lease,
    /// The node's fixed settings.
    pub config: &'a Config,
    /// The node's clocks.
    pub time: &'a Time,
    /// The node's current view.
    pub views: &'a Published,
    /// The epoch of the newest view that has taken effect.
    pub epoch_in_force: &'a AtomicU64,
    /// The counts of the keys that this node has lost.
    pub lost_keys: &'a LostKeyCounters,
}

/// Hashes the set of processes that are up.
pub fn members_of(view: &View) -> u64 {
    let up = view.metadata.nodes.values().filter(|node| node.state == NodeState::Up);
    up.fold(0, |sum: u64, node| {
        let both = node.id.0 ^ node.incarnation.0.rotate_left(32);
        (sum ^ both).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(23)
    })
}

fn busy(full: InvalidationsFull) -> WireError {
    WireError::Other(format!("BUSY {full}; try again in a minute"))
}

impl Invalidator<'_> {
    /// Adapts the invalidation state to the members of a new view.
    pub fn follow_members(&self, view: &View) {
        self.follow_cluster(view);
        self.invalidations.isolation.follow(view, self.now());
        self.lease.set_has_others(view.cluster_id().is_some() && view.nodes().len() > 1);

        // A process that has restarted knows nothing of its predecessor's clock, so it must not confirm in its place. Its
        // fingerprint differs until the cluster has marked the predecessor down.
        let is_successor = view.process_of(view.me).is_some_and(|process| process != self.config.incarnation);
        self.invalidations.members.store(members_of(view) ^ u64::from(is_successor), Release);
        let me = Some(self.config.member());
        if !self.lease.has_begun() && view.metadata.table.iter().any(|config| config.primary == me) {
            self.lease.begin();
        }
    }

    /// Returns whether `request` would leave room for the invalidations of other clients.
    pub fn has_spare_room(&self, request: &InvalidateRequest) -> bool {
        let tags = request.tags.iter().map(|tag| self.engine.shared_tag(TagHash::of(tag.as_bytes())));
        let prefixes = request.prefixes.iter().map(|prefix| (request.database, prefix.as_bytes()));

        self.engine.invalidations().has_spare_room(tags, prefixes, request.soft, self.unix_ms())
    }

    /// Sets the voters of the metadata log.
    pub fn set_voters(&self, voters: impl IntoIterator<Item = NodeId>) {
        *self.invalidations.voters.lock() = voters.into_iter().collect();
    }

    /// Returns the voters that are still members of the cluster.
    fn voters(&self, view: &View) -> Vec<NodeId> {
        self.invalidations.voters.lock().iter().copied().filter(|id| view.node(*id).is_some()).collect()
    }

    /// Returns `true` if a majority of the voters is up, so that any later quorum includes a node that is up now.
    pub fn has_voter_majority(&self, view: &View) -> bool {
        let voters = self.voters(view);
        let up = voters.iter().filter(|id| view.node(**id).is_some_and(|node| node.is_up)).count();
        voters.is_empty() || up * 2 > voters.len() || is_broken(Rule::InvalidationsNeedVoterMajority)
    }

    /// Returns `true` if a majority of the voters is up and satisfies `has_saved`. A standalone node is its own voter.
    pub fn is_saved_by_majority(&self, view: &View, has_saved: impl Fn(NodeId) -> bool) -> bool {
        let voters = self.voters(view);
        let saved = voters.iter().filter(|id| has_saved(**id) && view.node(**id).is_some_and(|node| node.is_up));
        if voters.is_empty() { has_saved(view.me) } else { saved.count() * 2 > voters.len() }
    }

    /// Runs the periodic work on invalidations.
    pub fn maintain_invalidations(&self, now: Duration) {
        self.continue_catch_up(now);
        self.lease.check(self.engine, now);
        let invalidations = self.engine.invalidations();
        invalidations.expire_unsettled(self.unix_ms());
        self.lost_keys.add(LossCause::Unverified, invalidations.take_unverified());
    }

    /// Handles a `dcache.mark` request. Its arguments are the invalidation time, a last-round flag, and the targets.
    pub fn handle_invalidate(
        &self,
        view: &View,
        version: Version,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> Result<(), WireError> {
        let number = |index| args.get(index).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax);
        let logical_time = number(1)?;
        let is_last = number(2)? == 1;
        if let Some(id) = args.get(3).and_then(|arg| arg.strip_prefix(b"i")) {
            self.note_done(id);
            Reply::new(out, version).ok();
            return Ok(());
        }
        let wait = args.get(3).and_then(DeletionWait::from_word);
        let targets = args.iter().skip(3 + usize::from(wait.is_some())).map(wire::targets_of);
        let targets = targets.collect::<Option<Vec<_>>>().ok_or(WireError::Syntax)?.concat();
        let waits = match wait {
            Some(wait) => self.replication.await_deletions(view, &targets, wait)?,
            None => Vec::new(),
        };
        let own = self.record_invalidations(view, &targets, logical_time, is_last)?;

        let start = out.len();
        let disk_writes = &self.replication.disk_writes;
        let (suffix, until) = if disk_writes.is_failing() { (UNSAVED, Until::Attempted) } else { ("", Until::Written) };
        // Read the membership after storing the record, so that any node that comes up later fetches the record from
        // this node.
        Reply::new(out, version).simple(&format!("{own} {}{suffix}", self.members()));
        out.hold_until(start, waits);
        let written = disk_writes.wait(until, start..out.len());
        out.commit_waits.extend(written);
        Ok(())
    }

    /// Stores records on this node at the given invalidation time. Returns a later time if a second round is needed.
    pub fn record_invalidations(
        &self,
        view: &View,
        targets: &[InvalidationTarget],
        logical_time: u64,
        is_last: bool,
    ) -> Result<u64, WireError> {
        for target in targets {
            self.replication.note_key_record(self.config.member(), view, target, logical_time);
        }

        let own = self.engine.invalidations().put(targets, logical_time, is_last, self.unix_ms()).map_err(busy)?;
        self.persist_targets(targets, logical_time);
        Ok(own)
    }

    /// Stores records on this node at a new invalidation time of at least `at_least`, and returns that time.
    pub fn record_new_invalidations(
        &self,
        view: &View,
        targets: &[InvalidationTarget],
        at_least: u64,
    ) -> Result<u64, WireError> {
        let invalidations = self.engine.invalidations();
        for target in targets {
            self.replication.note_key_record(self.config.member(), view, target, invalidations.clock() + 1);
        }

        let logical_time = invalidations.put_next(targets, at_least, self.unix_ms()).map_err(busy)?;
        self.persist_targets(targets, logical_time);
        Ok(logical_time)
    }

    fn persist_targets(&self, targets: &[InvalidationTarget], logical_time: u64) {
        if self.invalidations.are_persisted.load(Acquire) && !is_broken(Rule::InvalidationsArePersisted) {
            self.append_to_log(targets.iter().map(|target| (target.clone(), logical_time)).collect(), false);
        }
    }

    /// Handles a `dcache.markvia` request, which asks this node to relay an invalidation.
    pub fn handle_invalidate_via(&self, version: Version, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        let to = args.get(1).and_then(dcache_keyspace::key::parse_cursor).ok_or(WireError::Syntax)?;
        match self.invalidations.relays.request(NodeId(to), args.get(2).ok_or(WireError::Syntax)?, self.now()) {
            Some(reply) => out.extend_from_slice(&reply),
            None => {
                self.invalidations.sender.wake();
                Reply::new(out, version).integer(0);
            }
        }
        Ok(())
    }

    /// Returns the next invalidation request to relay to node `to`.
    pub fn next_relay(&self, to: NodeId) -> Option<Box<[u8]>> {
        self.invalidations.relays.next(to)
    }

    /// Handles the result of an invalidation that this node has relayed to `to`.
    pub fn relayed(&self, to: NodeId, request: Box<[u8]>, reply: &Result<Vec<u8>, ForwardError>) {
        self.invalidations.relays.on_reply(to, request, reply.as_ref().ok().map(Vec::as_slice));
    }

    /// Returns a fingerprint of the cluster's members.
    pub fn members(&self) -> u64 {
        self.invalidations.members.load(Acquire)
    }

    fn now(&self) -> Duration {
        (self.config.clock.monotonic)()
    }

    fn unix_ms(&self) -> u64 {
        self.time.entry_ms(self.now())
    }

    fn view(&self) -> Arc<View> {
        self.views.newest()
    }
}
