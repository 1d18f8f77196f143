//! The coordinator side of `INVALIDATE`.
//!
//! ```text
//! delete keys ─► first round ─► second round, if a clock is ahead ─► wait for isolated nodes ─► send the event ID
//!      ▲              ▲
//!      └──────────────┴── the membership or a key's primary has changed
//! ```
//!
//! A round sends the invalidation records to every live node until all have confirmed them.
//! [`dcache_replication::invalidation`] explains why the steps are needed.

mod keys;

use super::{CompletedReply, ForwardError, Origin, PendingReply, ReplyPlan};
use crate::handlers::invalidate::Invalidates;
use crate::node::Node;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{InvalidationTarget, LOGICAL_TIME_END};
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::resp::value::encode_request;
use dcache_replication::commit_wait::{CommitState, CommitWait};
use dcache_replication::disk_writes::{NOT_ON_DISK, Until};
use dcache_replication::invalidated::DeletionWait;
use dcache_replication::invalidation::{UNSAVED, members_of, to_args};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::sub_request::SubRequest;
use dcache_state::view::View;
use keys::NamedKeys;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time to wait for a reply before relaying through another node. A severed link is silent and takes seconds to time
/// out.
const DETOUR_AFTER: Duration = Duration::from_millis(250);

/// Initial retry delay. It doubles up to `AGAIN_AFTER_MAX`.
const AGAIN_AFTER: Duration = Duration::from_millis(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_millis(50);

/// Distance that a round keeps from the end of the clock's range, because other workers advance the clock concurrently.
const RANGE_MARGIN: u64 = 1024;

/// State of an invalidation that is being sent to all nodes.
#[derive(Debug)]
pub(super) struct InvalidationRounds {
    targets: Vec<InvalidationTarget>,
    /// The deduplication ID, which is sent to all nodes once the invalidation is complete.
    id: Option<Box<[u8]>>,
    keys: Option<NamedKeys>,
    stage: Stage,
    logical_time: u64,
    /// The highest invalidation time in any reply.
    highest: u64,
    /// Fingerprint of the set of processes that were up when this round began.
    members: u64,
    confirmed: BTreeSet<NodeId>,
    /// The nodes that could not write the records to disk.
    unsaved: BTreeSet<NodeId>,
    /// The log entries that confirm this round on this node, once they are committed.
    own_waits: Vec<CommitWait>,
    /// The target node of each sub-request, in order.
    queried: Vec<NodeId>,
    /// The relay for each node that this one cannot reach directly.
    via: BTreeMap<NodeId, NodeId>,
    /// Number of times that records have been sent.
    attempts: u32,
    until: Duration,
    again_after: Duration,
}

#[derive(Debug)]
enum Stage {
    /// The named keys are being deleted by this split request.
    Deleting(Box<ReplyPlan>),
    /// A round must be started. In the last round, every node has reported its clock and only confirms the records.
    Starting {
        is_last: bool,
    },
    Recording {
        is_last: bool,
    },
    /// The invalidation is complete, and its ID has been sent.
    SendingId,
}

impl PendingReply {
    /// Returns a timeout for the sub-requests that is shorter than the link's own, if this pending reply needs one.
    pub fn early_timeout(&self) -> Option<Duration> {
        let ReplyPlan::Invalidate(rounds) = &self.plan else { return None };
        // Only the first attempt times out early, so that a slow node can still answer a retry.
        (rounds.attempts == 1 && matches!(rounds.stage, Stage::Recording { .. })).then_some(DETOUR_AFTER)
    }

    /// Starts an invalidation on all nodes. Returns `None` if it is already complete, because no other node is up or
    /// its ID has been seen before.
    pub(crate) fn invalidate(
        node: &Node,
        view: &View,
        origin: Origin,
        invalidates: Invalidates,
    ) -> Result<Option<PendingReply>, WireError> {
        let is_alone = view.nodes().iter().all(|other| other.id == view.me);
        if is_alone && view.metadata.persists() && node.invalidator().is_invalidation_log_unreadable() {
            let reason = "this node cannot read its persisted files, so it cannot record an invalidation".into();
            return Err(WireError::ClusterDown { reason });
        }
        let rounds = |targets, id, keys| {
            let has_lease = (is_alone && !node.lease.is_missing_invalidations()) || node.has_lease(node.now());
            has_lease.then(|| InvalidationRounds::new(node, targets, id, keys)).ok_or(WireError::NoLease)
        };
        match invalidates {
            Invalidates::Recorded { id: Some(id), .. } if node.invalidator().has_done(&id) => Ok(None),
            Invalidates::Recorded { targets, id } => {
                let pending_reply = rounds(targets, id, None)?.advance(node, view, origin)?;
                // No barrier, so that pipelined invalidations can run concurrently.
                Ok(pending_reply.map(|pending_reply| PendingReply { barrier: false, ..pending_reply }))
            }
            Invalidates::Keys(request) => {
                let (named, targets) = NamedKeys::new(node, view, origin.context.database, &request);
                let rounds = rounds(targets, None, Some(named))?;
                Ok(Some(rounds.deleting(keys::delete(node, view, origin, &request)?)))
            }
        }
    }
}

/// Returns `true` if other nodes may have changed the membership without this node's knowledge.
fn lacks_lease(node: &Node, view: &View) -> bool {
    view.nodes().iter().any(|other| other.id != view.me) && !node.has_lease(node.now())
}

/// Converts an encoded error reply.
fn error_of(reply: &[u8]) -> WireError {
    WireError::Other(String::from_utf8_lossy(&reply[1..]).trim_end().to_owned())
}

impl InvalidationRounds {
    fn new(node: &Node, targets: Vec<InvalidationTarget>, id: Option<Box<[u8]>>, keys: Option<NamedKeys>) -> Self {
        InvalidationRounds {
            targets,
            id,
            keys,
            stage: Stage::Starting { is_last: false },
            logical_time: 0,
            highest: 0,
            members: 0,
            confirmed: BTreeSet::new(),
            unsaved: BTreeSet::new(),
            own_waits: Vec::new(),
            queried: Vec::new(),
            via: BTreeMap::new(),
            attempts: 0,
            until: node.now() + node.failure_timeout().invalidation(),
            again_after: Duration::ZERO,
        }
    }

    /// Wraps a pending reply that deletes keys, so that the rounds follow it.
    fn deleting(mut self, split: PendingReply) -> PendingReply {
        self.stage = Stage::Deleting(Box::new(split.plan));
        PendingReply { plan: ReplyPlan::Invalidate(Box::new(self)), ..split }
    }

    /// Returns the plan that deletes the named keys, while it is in progress.
    pub(super) fn deletion(&self) -> Option<&ReplyPlan> {
        match &self.stage {
            Stage::Deleting(plan) => Some(plan),
            _ => None,
        }
    }

    /// Runs the steps that need no reply from another node. Returns the next pending reply, or `None` if the
    /// invalidation is complete.
    fn advance(mut self, node: &Node, view: &View, origin: Origin) -> Result<Option<PendingReply>, WireError> {
        loop {
            if let Some(split) = self.keys.as_mut().and_then(|keys| keys.delete_again(view, origin)) {
                return Ok(Some(self.deleting(split)));
            }

            if matches!(self.stage, Stage::Recording { .. }) && self.is_outdated(node, view) {
                self.stage = Stage::Starting { is_last: false };
            }
            if let Stage::Starting { is_last } = self.stage
                && !self.start_round(node, view, is_last)?
            {
                return self.retry(node, view, origin, Vec::new());
            }

            let skips_nodes = self.attempts > 0 && is_broken(Rule::InvalidationsAreEverywhere);
            let sub_requests = if skips_nodes { Vec::new() } else { self.sub_requests(view, origin) };
            let is_committed = |wait: &CommitWait| node.replication().commit_state(wait) == CommitState::Ready;
            if !sub_requests.is_empty()
                || !self.own_waits.iter().all(is_committed)
                || !node.invalidator().has_voter_majority(view)
            {
                return self.retry(node, view, origin, sub_requests);
            }

            let is_first_round = matches!(self.stage, Stage::Recording { is_last: false });
            let was_replicated =
                self.keys.as_mut().is_none_or(|keys| std::mem::replace(&mut keys.are_replicated, true));
            if !was_replicated && view.has_replicas() && view.metadata.persists() {
                // A replica may have started a file between the record and the deletion, so a later record is needed.
                self.stage = Stage::Starting { is_last: false };
            } else if is_first_round && self.highest > self.logical_time && !is_broken(Rule::InvalidationsPassAllClocks)
            {
                self.stage = Stage::Starting { is_last: true };
            } else {
                return self.finish(node, view, origin);
            }
            self.again_after = Duration::ZERO;
        }
    }

    /// Returns `true` if the current round may have skipped a node that has entries with a later invalidation time.
    fn is_outdated(&self, node: &Node, view: &View) -> bool {
        let start = view.metadata.invalidation_clock.as_ref().map_or(0, |range| range.start);
        let is_same = self.members == members_of(view)
            && self.members == node.invalidator().members()
            && self.logical_time >= start;
        let is_lost = |wait: &CommitWait| node.replication().commit_state(wait) == CommitState::Lost;
        (!is_same && !is_broken(Rule::InvalidationsOutliveChanges)) || self.own_waits.iter().any(is_lost)
    }

    /// Stores the records of a new round on this node. Returns `false` if that is not possible yet.
    fn start_round(&mut self, node: &Node, view: &View, is_last: bool) -> Result<bool, WireError> {
        let range = view.metadata.invalidation_clock.as_ref().filter(|_| view.nodes().len() > 1);
        let (start, end) = range.map_or((0, u64::MAX), |range| (range.start, range.end));
        let reached = self.highest.max(start).max(node.engine().invalidations().clock()) + RANGE_MARGIN;
        if reached >= LOGICAL_TIME_END {
            return Err(WireError::Other("ERR the cluster's invalidation clock is exhausted".into()));
        }
        if reached >= end {
            return Ok(false);
        }
        self.own_waits.clear();
        if let Some(wait) = self.deletion_wait() {
            let Ok(waits) = node.replication().await_deletions(view, &self.targets, wait) else { return Ok(false) };
            self.own_waits = waits;
        }
        self.logical_time = match is_last {
            true => node.invalidator().record_invalidations(view, &self.targets, self.highest, true)?,
            false => node.invalidator().record_new_invalidations(view, &self.targets, start)?,
        };
        if self.id.is_some() {
            // Other nodes answer a retry once they have the ID, so this node's disk must have the records before that.
            self.own_waits.extend(node.replication().disk_writes.wait(Until::Attempted, 0..0));
        }
        self.stage = Stage::Recording { is_last };
        self.highest = self.logical_time;
        self.members = members_of(view);
        self.confirmed.clear();
        Ok(true)
    }

    fn deletion_wait(&self) -> Option<DeletionWait> {
        self.keys.as_ref().filter(|keys| !keys.are_replicated).map(|keys| keys.wait)
    }

    /// Returns the requests for the live nodes that have not confirmed the current round.
    fn sub_requests(&mut self, view: &View, origin: Origin) -> Vec<SubRequest> {
        let is_last = !matches!(self.stage, Stage::Recording { is_last: false });
        let numbers = [self.logical_time.to_string(), u8::from(is_last).to_string()];
        let targets = match (&self.stage, &self.id) {
            (Stage::SendingId, Some(id)) => vec![[b"i", &id[..]].concat()],
            _ => to_args(&self.targets),
        };
        let args: Vec<&[u8]> = std::iter::once(PeerCommand::Invalidate.word())
            .chain(numbers.iter().map(String::as_bytes))
            .chain(self.deletion_wait().map(DeletionWait::word))
            .chain(targets.iter().map(Vec::as_slice))
            .collect();
        let is_requested = |id: NodeId| id != view.me && !self.confirmed.contains(&id);
        self.queried =
            view.nodes().iter().filter(|node| node.is_up && is_requested(node.id)).map(|node| node.id).collect();
        let sub_request = |id: &NodeId| match self.via.get(id) {
            None => origin.sub_request(*id, &args),
            Some(via) => {
                let mut request = Vec::new();
                encode_request(&args, &mut request);
                origin.sub_request(*via, &[PeerCommand::InvalidateVia.word(), id.0.to_string().as_bytes(), &request])
            }
        };
        self.queried.iter().map(sub_request).collect()
    }

    /// Returns a pending reply that sends `sub_requests`, if any, after a growing delay. Fails if the deadline has
    /// passed.
    fn retry(
        mut self,
        node: &Node,
        view: &View,
        origin: Origin,
        sub_requests: Vec<SubRequest>,
    ) -> Result<Option<PendingReply>, WireError> {
        let delay = if sub_requests.is_empty() { self.again_after.max(AGAIN_AFTER) } else { self.again_after };
        if node.now() >= self.until && !delay.is_zero() {
            if sub_requests.is_empty() && lacks_lease(node, view) {
                let reason = "this node lost contact with the cluster during the invalidation; retry on another node";
                return Err(WireError::ClusterDown { reason: reason.into() });
            }
            let missing = self.queried.iter().filter_map(|id| view.node(*id)).map(|node| node.name.as_str());
            let by = match missing.collect::<Vec<_>>().join(", ") {
                names if !names.is_empty() => names,
                _ if node.replication().disk_writes.wait(Until::Attempted, 0..0).is_some() => {
                    "this node's disk".to_owned()
                }
                _ if !node.invalidator().has_voter_majority(view) => "a majority of the voters".to_owned(),
                _ => "all nodes, because cluster membership changed".to_owned(),
            };
            return Err(WireError::Other(format!(
                "TIMEOUT the invalidation was not confirmed by {by}; retry the command"
            )));
        }
        self.attempts += u32::from(!sub_requests.is_empty());
        self.again_after = (delay * 2).clamp(AGAIN_AFTER, AGAIN_AFTER_MAX);
        Ok(Some(self.into_pending_reply(origin, sub_requests, delay)))
    }

    /// Completes an invalidation that every live node has confirmed.
    fn finish(mut self, node: &Node, view: &View, origin: Origin) -> Result<Option<PendingReply>, WireError> {
        let now = node.now();
        if lacks_lease(node, view) {
            return self.retry(node, view, origin, Vec::new());
        }
        let remaining = node.invalidator().isolated_reads_end().saturating_sub(now);
        if !remaining.is_zero() && !self.targets.iter().all(InvalidationTarget::is_tag) {
            // Poll, because the wait ends early if the node returns.
            self.until = now + node.failure_timeout().invalidation();
            return Ok(Some(self.into_pending_reply(origin, Vec::new(), remaining.min(AGAIN_AFTER_MAX))));
        }
        self.unsaved.extend(node.replication().disk_writes.is_failing().then_some(view.me));
        if !self.unsaved.is_empty() && !node.invalidator().is_saved_by_majority(view, |id| !self.unsaved.contains(&id))
        {
            return Err(error_of(NOT_ON_DISK));
        }
        let Some(id) = &self.id else { return Ok(None) };
        node.invalidator().note_done(id);
        self.stage = Stage::SendingId;
        self.confirmed.clear();
        let sub_requests = self.sub_requests(view, origin);
        Ok((!sub_requests.is_empty()).then(|| self.into_pending_reply(origin, sub_requests, Duration::ZERO)))
    }

    /// Returns the outcome that the reply needs from this node's own disk.
    fn own_disk(&self, node: &Node, view: &View) -> Until {
        let is_saved_elsewhere =
            node.invalidator().is_saved_by_majority(view, |id| id != view.me && !self.unsaved.contains(&id));
        if is_saved_elsewhere { Until::Attempted } else { Until::Written }
    }

    fn into_pending_reply(self, origin: Origin, sub_requests: Vec<SubRequest>, delay: Duration) -> PendingReply {
        PendingReply { sub_requests, ..PendingReply::new(origin, ReplyPlan::Invalidate(Box::new(self))) }
            .with_barrier(delay)
    }

    /// Processes the replies to the current round.
    fn receive(
        &mut self,
        sub_requests: &[SubRequest],
        replies: &[Result<Vec<u8>, ForwardError>],
    ) -> Result<(), WireError> {
        let mut unreached = Vec::new();
        for ((id, sub_request), reply) in std::mem::take(&mut self.queried).into_iter().zip(sub_requests).zip(replies) {
            let Ok(reply) = reply else {
                self.via.remove(&id);
                unreached.extend((sub_request.to == id).then_some(id));
                continue;
            };
            if reply == NOT_ON_DISK {
                // The node's clock is still needed. Now that it knows of the failure, it confirms a retry as unsaved.
                continue;
            }
            if reply.starts_with(b"-") {
                return Err(error_of(reply));
            }
            self.unsaved.extend(reply.trim_ascii_end().ends_with(UNSAVED.as_bytes()).then_some(id));
            let mut numbers = reply.strip_prefix(b"+").unwrap_or_default().trim_ascii_end().split(|byte| *byte == b' ');
            let mut number = || numbers.next().and_then(dcache_keyspace::key::parse_cursor);
            let Some(logical_time) = number() else { continue };
            let Some(members) = number() else { continue };

            self.highest = self.highest.max(logical_time);
            if members == self.members || is_broken(Rule::InvalidationsOutliveChanges) {
                self.confirmed.insert(id);
            } else {
                self.stage = Stage::Starting { is_last: false };
            }
        }
        for id in unreached {
            // A node that has confirmed may be able to reach this one.
            let reached = self.confirmed.iter().find(|other| **other != id);
            self.via.extend(reached.map(|via| (id, *via)));
        }
        Ok(())
    }
}

impl CompletedReply<'_> {
    pub(super) fn settle_invalidation(
        &self,
        mut rounds: InvalidationRounds,
        replies: Vec<Result<Vec<u8>, ForwardError>>,
        out: &mut ReplyBuffer,
    ) -> Result<Option<PendingReply>, WireError> {
        let is_complete = matches!(rounds.stage, Stage::SendingId);
        match std::mem::replace(&mut rounds.stage, Stage::Starting { is_last: false }) {
            Stage::SendingId => {}
            Stage::Deleting(plan) => {
                let ReplyPlan::Split { merge, fragments } = *plan else { return Err(WireError::Syntax) };
                let start = out.len();
                if let Some(again) = self.settle_split(merge, fragments, replies, out)? {
                    return Ok(Some(rounds.deleting(again)));
                }
                if out[start..].starts_with(b"-") {
                    return Ok(None);
                }

                // The count of deleted keys is not part of the reply, but its commit waits still apply.
                out.truncate(start);
                rounds.until = self.node.now() + self.node.failure_timeout().invalidation();
            }
            stage => {
                rounds.stage = stage;
                rounds.receive(self.sub_requests, &replies)?;
            }
        }
        let until = rounds.own_disk(self.node, self.view);
        let next = if is_complete { None } else { rounds.advance(self.node, self.view, self.retried())? };
        if next.is_none() {
            let start = out.len();
            Reply::new(out, self.origin.context.version).ok();
            let written = self.node.replication().disk_writes.wait(until, start..out.len());
            out.commit_waits.extend(written);
        }
        Ok(next
            .map(|pending_reply| PendingReply { commit_waits: std::mem::take(&mut out.commit_waits), ..pending_reply }))
    }
}
