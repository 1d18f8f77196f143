//! Catch-up: how a node gets the invalidations that completed while it was down. Its lease takes effect only
//! afterwards.
//!
//! A node is *intact* if it still has every record that it has confirmed, in memory or from its disk. It is *complete*
//! if it is intact and has not been marked down since it last caught up. A node has caught up when it has merged the
//! records of:
//!
//! - a node that has caught up itself; or
//! - all nodes that are up, if one of them is complete or a majority of the voters is intact. Every completed
//!   invalidation is on a majority of the voters, so this holds after a full restart even if a node is late.
//!
//! Otherwise, records may be lost. If they may be on the disk of a voter that is down or cannot read its files, the
//! node waits for that voter to recover or to be removed. If not, it invalidates all tagged entries and counts them as
//! lost.

use super::Invalidator;
use super::wire::{CatchUpReply, Records};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::MergeOptions;
use dcache_protocol::NodeId;
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_state::sub_request::ForwardError;
use dcache_state::view::View;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::Duration;

/// The argument that asks for the archived records too.
const WITH_ARCHIVE: &[u8] = b"archive";

/// How current a node's records are: 0 if it is not intact, or else 1 plus the epoch of its last return for which it
/// has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Completeness(pub u64);

impl Completeness {
    pub const NONE: Completeness = Completeness(0);

    /// The value of an intact node for which the metadata records no return.
    pub const INTACT: Completeness = Completeness(1);

    /// Returns the value that `node` has if it is complete, or `None` if the metadata does not track returns.
    fn required(view: &View, node: NodeId) -> Option<Completeness> {
        let returned = &view.metadata.invalidation_clock.as_ref()?.returned;
        Some(Completeness(1 + returned.get(&node).map_or(0, |epoch| epoch.0)))
    }
}

#[derive(Debug, Default)]
pub(super) struct CatchUp {
    /// The end of the latest lease, or `None` before the first.
    lease_end: Option<Duration>,
    /// The time at which the other nodes were last queried from scratch.
    queried_at: Duration,
    /// Set once the other nodes have been queried more than once.
    is_overdue: bool,
    /// The nodes that have replied since `queried_at`.
    replied: BTreeSet<NodeId>,
    /// The state of each node whose records have been merged.
    merged: BTreeMap<NodeId, Standing>,
    /// The voters whose disks may hold missing records.
    awaited: Vec<NodeId>,
    is_standalone: bool,
}

#[derive(Clone, Copy, Debug)]
struct Standing {
    is_intact: bool,
    is_complete: bool,
    is_log_unreadable: bool,
}

impl Invalidator<'_> {
    pub(super) fn completeness(&self) -> Completeness {
        Completeness(self.invalidations.completeness.load(Acquire))
    }

    fn set_completeness(&self, completeness: Completeness) {
        if self.invalidations.completeness.swap(completeness.0, Release) != completeness.0 {
            self.persist_invalidations(Vec::new(), true);
        }
    }

    /// Stops relying on this node's own records. Called when an operator forces a recovery from quorum loss, because
    /// the lost majority may have marked this node down and completed invalidations without it.
    pub fn distrust_invalidations(&self) {
        self.set_completeness(Completeness::NONE);
    }

    /// Handles a lease grant that lasts until `until`. `is_after_gap` means that the previous lease had lapsed.
    pub fn note_lease(&self, is_after_gap: bool, until: Duration, now: Duration) {
        let view = self.view();
        let mut catch_up = self.invalidations.catch_up.lock();
        let previous_end = catch_up.lease_end.replace(until);
        let is_complete = Completeness::required(&view, view.me) == Some(self.completeness());
        if previous_end.is_none_or(|end| end <= now) {
            self.invalidations.isolation.note_gap(now);
        }
        if previous_end.is_none() || is_after_gap && !is_complete {
            *catch_up = CatchUp { lease_end: Some(until), queried_at: now, ..CatchUp::default() };
            self.lease.set_missing_invalidations(true);
            self.lease.check(self.engine, now);
            self.review(&mut catch_up, &view);
            self.invalidations.sender.wake();
        } else if !self.lease.is_missing_invalidations() {
            self.lease.extend_isolated_reads(until);
        }
    }

    /// Notes that a standalone node has formed or joined a cluster, whose earlier invalidations it does not have.
    pub(super) fn follow_cluster(&self, view: &View) {
        let mut catch_up = self.invalidations.catch_up.lock();
        if view.metadata.is_formed()
            && std::mem::take(&mut catch_up.is_standalone)
            && !self.engine.invalidations().are_used()
        {
            self.set_completeness(Completeness::NONE);
        }
    }

    /// Advances a catch-up that depends on time or on the membership. Called periodically.
    pub(super) fn continue_catch_up(&self, now: Duration) {
        if !self.lease.is_missing_invalidations() && self.lease.has_begun() && self.completeness() != Completeness::NONE
        {
            return;
        }
        let view = self.view();
        let mut catch_up = self.invalidations.catch_up.lock();
        if !view.metadata.is_formed() && view.metadata.nodes.contains_key(&view.me) {
            // A standalone node lacks records only if it found partition files without their invalidation log.
            let is_known = !self.lease.is_missing_invalidations() || self.completeness() != Completeness::NONE;
            catch_up.is_standalone = true;
            self.finish(&mut catch_up, &view, is_known);
        } else if self.lease.is_missing_invalidations() && catch_up.lease_end.is_some() {
            if now.saturating_sub(catch_up.queried_at) >= self.lease.failure_timeout().invalidation_catch_up() {
                // A node that was behind may have caught up by now.
                (catch_up.queried_at, catch_up.is_overdue) = (now, true);
                catch_up.replied.clear();
                self.invalidations.sender.wake();
            }
            self.review(&mut catch_up, &view);
        }
    }

    /// Returns the names of the nodes that must recover or be removed before this node can serve.
    pub fn awaited_for_invalidations(&self) -> Vec<String> {
        let view = self.view();
        let catch_up = self.invalidations.catch_up.lock();
        catch_up.awaited.iter().filter_map(|id| view.node(*id)).map(|node| node.name.to_string()).collect()
    }

    /// Returns the request for the invalidation records of node `of`, or `None` if they are not needed.
    pub fn invalidations_request(&self, of: NodeId) -> Option<Vec<u8>> {
        if !self.lease.is_missing_invalidations() {
            return None;
        }
        let catch_up = self.invalidations.catch_up.lock();
        let mut request = Vec::new();
        encode_request(&[PeerCommand::ListInvalidations.word(), WITH_ARCHIVE], &mut request);
        (catch_up.lease_end.is_some() && !catch_up.replied.contains(&of)).then_some(request)
    }

    /// Merges the invalidation records in another node's reply. Returns `false` if the request must be retried.
    pub fn merge_invalidations(&self, of: NodeId, reply: &Result<Vec<u8>, ForwardError>) -> bool {
        let Some(theirs) = reply.as_ref().ok().and_then(|reply| CatchUpReply::decode(reply)) else {
            return false;
        };

        let view = self.view();
        let mut catch_up = self.invalidations.catch_up.lock();
        if !self.lease.is_missing_invalidations() {
            return true;
        }
        if theirs.epoch < view.epoch().0 {
            // The other node has an older view, so its invalidations may not wait for this node yet.
            return false;
        }

        let options = MergeOptions {
            holds_entries: self.lease.has_begun(),
            advances_records: view.metadata.invalidation_clock.is_none() || is_broken(Rule::RecordsKeepTheirTime),
        };
        if is_broken(Rule::RecordsKeepTheirTime) {
            self.engine.invalidations().set_complete_until(theirs.records.known.logical_time);
        }
        let merged = self.engine.invalidations().merge(&theirs.records.known, options, self.unix_ms());
        if merged.has_unverified {
            self.replication.resync_replicas();
        }

        for (target, logical_time) in &merged.added {
            self.replication.note_key_record(self.config.member(), &view, target, *logical_time);
        }
        self.persist_invalidations(merged.added, false);

        let is_complete =
            Completeness::required(&view, of).is_some_and(|required| theirs.records.completeness == Some(required));
        catch_up.merged.insert(
            of,
            Standing { is_intact: theirs.is_intact, is_complete, is_log_unreadable: theirs.is_log_unreadable },
        );
        catch_up.replied.insert(of);

        match theirs.is_behind {
            true => self.review(&mut catch_up, &view),
            false => self.finish(&mut catch_up, &view, true),
        }
        true
    }

    /// Ends the catch-up if the records merged so far suffice, or if no others can be expected.
    fn review(&self, catch_up: &mut CatchUp, view: &View) {
        let own = Standing {
            is_intact: self.completeness() != Completeness::NONE,
            is_complete: Completeness::required(view, view.me) == Some(self.completeness()),
            is_log_unreadable: self.is_invalidation_log_unreadable(),
        };
        let standing = |id: NodeId| if id == view.me { Some(own) } else { catch_up.merged.get(&id).copied() };
        let voters = self.voters(view);
        let intact_voters = voters.iter().filter(|id| standing(**id).is_some_and(|node| node.is_intact)).count();
        let is_known = intact_voters * 2 > voters.len()
            || view.nodes().iter().any(|node| standing(node.id).is_some_and(|node| node.is_complete))
            || view.nodes().iter().all(|node| standing(node.id).is_some_and(|node| node.is_intact));
        let has_all = view.nodes().iter().all(|node| !node.is_up || standing(node.id).is_some());
        let is_awaited = |id: &NodeId| match standing(*id) {
            // Wait even if no invalidation is known, because this node may have missed the very first one.
            None => !is_broken(Rule::FirstInvalidationIsAwaited) || self.engine.invalidations().are_used(),
            // Once every partition is served, the operator has given up the files that cannot be read.
            Some(node) => node.is_log_unreadable && view.metadata.table.iter().any(|config| config.primary.is_none()),
        };
        let may_be_on_disk = has_all && !is_known && view.metadata.persists();
        let awaited: Vec<NodeId> = voters.into_iter().filter(|id| may_be_on_disk && is_awaited(id)).collect();
        if is_broken(Rule::InvalidationsAreCaughtUp) {
            self.finish(catch_up, view, true);
        } else if has_all && awaited.is_empty() || is_known && catch_up.is_overdue {
            self.finish(catch_up, view, is_known);
        } else {
            catch_up.awaited = awaited;
        }
    }

    /// Ends the catch-up. `is_known` is `false` if records may have been lost.
    fn finish(&self, catch_up: &mut CatchUp, view: &View, is_known: bool) {
        let invalidations = self.engine.invalidations();
        let start = view.metadata.invalidation_clock.as_ref().map_or(0, |range| range.start);
        if !is_known && invalidations.are_used() {
            invalidations.invalidate_all_tagged(start);
            self.replication.resync_replicas();
            self.persist_invalidations(Vec::new(), false);
        } else if !is_known && view.metadata.persists() && !is_broken(Rule::ClockPassesUnreadRecords) {
            // No invalidation is known, but a log that was not read may turn up later. Its records must not apply to
            // the entries that are written from now on.
            invalidations.raise(start);
        }

        self.set_completeness(Completeness::required(view, view.me).unwrap_or(Completeness::INTACT));
        catch_up.awaited.clear();
        if let Some(until) = catch_up.lease_end {
            self.lease.extend_isolated_reads(until);
        }
        self.lease.begin();
        self.lease.set_missing_invalidations(false);
    }

    /// Handles a [`PeerCommand::ListInvalidations`] request from a node that is catching up.
    pub fn write_invalidations(&self, version: Version, out: &mut Vec<u8>) {
        let epoch = self.epoch_in_force.load(Acquire);
        let view = self.view();
        let catch_up = self.invalidations.catch_up.lock();
        let completeness = self.completeness();
        let is_current = match Completeness::required(&view, view.me) {
            Some(required) => completeness == required && view.node(view.me).is_some_and(|me| me.is_up),
            None => self.lease.is_held(self.now()),
        };
        let is_behind = !is_current || catch_up.lease_end.is_none() || self.lease.is_missing_invalidations();
        drop(catch_up);
        let mut records = Records { known: self.engine.invalidations().all(), completeness: Some(completeness) };
        if view.metadata.is_formed() && view.level() < SAFE_DEFAULTS {
            // A node that was standalone has records that release 0.3.0 cannot read.
            for (target, _) in &mut records.known.invalidations {
                *target = target.clone().narrow();
            }
        }
        if is_broken(Rule::ArchivedRecordsAreKept) {
            records.known.archived.clear();
        }
        let reply = CatchUpReply {
            epoch,
            is_behind,
            is_intact: completeness != Completeness::NONE,
            is_log_unreadable: self.is_invalidation_log_unreadable(),
            records,
        };
        Reply::new(out, version).bulk(reply.encode());
    }

    /// Ends the catch-up without any further records, for tests whose nodes have no peers to ask.
    pub fn finish_catch_up(&self) {
        self.finish(&mut self.invalidations.catch_up.lock(), &self.view(), true);
    }
}
