//! The coordinator side of `INVALIDATE`.
//!
//! The coordinator sends the invalidation records to every live node until all have confirmed them. If a node's
//! invalidation clock is ahead, it sends them again with the later time. [`crate::invalidation`] explains why the
//! rounds are needed.

use super::{CompletedFanout, Fanout, FanoutPlan, ForwardError, Origin, own_request, split};
use crate::command::{self, Merge};
use crate::handlers::invalidate::Invalidates;
use crate::invalidation::to_args;
use crate::node::Node;
use crate::view::View;
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::InvalidationTarget;
use dcache_protocol::NodeId;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Limits, Parser};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::resp::value::encode_request;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time to wait for a reply before relaying through another node. A severed link is silent and takes seconds to time
/// out.
const DETOUR_AFTER: Duration = Duration::from_millis(250);

/// Initial retry delay. It doubles up to `AGAIN_AFTER_MAX`.
const AGAIN_AFTER: Duration = Duration::from_millis(1);
const AGAIN_AFTER_MAX: Duration = Duration::from_millis(50);

/// State of an invalidation that is being sent to all nodes.
#[derive(Debug)]
pub(super) struct InvalidationRounds {
    targets: Vec<InvalidationTarget>,
    /// The deduplication ID, which is sent to all nodes once the invalidation is complete.
    id: Option<Box<[u8]>>,
    /// Whether the invalidation is complete and only the ID remains to be sent.
    is_done: bool,
    logical_time: u64,
    /// Whether this is the final round. Every node has reported its clock and only needs to confirm the records.
    is_last: bool,
    /// The highest invalidation time in any reply.
    highest: u64,
    /// Fingerprint of the set of processes that were up when this round began.
    members: u64,
    confirmed: BTreeSet<NodeId>,
    /// The target node of each sub-request, in order.
    queried: Vec<NodeId>,
    /// The relay for each node that this one cannot reach directly.
    via: BTreeMap<NodeId, NodeId>,
    until: Duration,
    again_after: Duration,
}

impl InvalidationRounds {
    /// Starts a new round with a later invalidation time.
    fn next_round(&mut self, node: &Node, is_last: bool) -> Result<(), WireError> {
        let invalidations = node.engine().invalidations();
        let logical_time = if is_last { self.highest } else { invalidations.clock() + 1 };
        let own = node.apply_invalidations(&self.targets, logical_time, is_last)?;
        (self.logical_time, self.is_last, self.highest, self.members) =
            (logical_time, is_last, own.max(logical_time), node.members());
        self.confirmed.clear();
        Ok(())
    }
}

impl Fanout {
    /// Returns a timeout for the sub-requests that is shorter than the link's own, if this fan-out needs one.
    pub fn early_timeout(&self) -> Option<Duration> {
        // Only the first attempt times out early, so that a slow node can still answer a retry.
        (matches!(self.plan, FanoutPlan::Invalidate(_)) && !self.barrier).then_some(DETOUR_AFTER)
    }

    /// Starts an invalidation on all nodes. Returns `None` if it is already complete, because no other node is up or
    /// its ID has been seen before.
    pub(crate) fn invalidate(
        node: &Node,
        view: &View,
        origin: Origin,
        invalidates: Invalidates,
    ) -> Result<Option<Fanout>, WireError> {
        let (targets, id) = match invalidates {
            Invalidates::Recorded { targets, id } => (targets, id),
            Invalidates::Keys(request) => {
                let mut parser = Parser::new(Limits::default());
                let args = own_request(&mut parser, &request);
                let command = command::resolve(args)?;
                return split(node, view, Origin { command, ..origin }, Merge::Ok, args).map(Some);
            }
        };
        if id.as_ref().is_some_and(|id| node.has_done(id)) {
            return Ok(None);
        }
        let now = node.now();
        let mut rounds = InvalidationRounds {
            targets,
            id,
            is_done: false,
            logical_time: 0,
            is_last: false,
            highest: 0,
            members: 0,
            confirmed: BTreeSet::new(),
            queried: Vec::new(),
            via: BTreeMap::new(),
            until: now + node.failure_timeout().invalidation(),
            again_after: AGAIN_AFTER,
        };
        let others = view.nodes().iter().any(|other| other.id != view.me);
        if others && !node.has_lease(now) {
            return Err(WireError::NoLease);
        }
        rounds.next_round(node, false)?;
        if let Some(id) = rounds.id.as_ref().filter(|_| !others) {
            node.note_done(id);
        }
        // No barrier, so that pipelined invalidations can run concurrently.
        Ok(rounds.send_round(view, origin, Duration::ZERO).map(|fanout| Fanout { barrier: false, ..fanout }))
    }
}

impl InvalidationRounds {
    /// Sends this round to the live nodes that have not confirmed it. Returns `None` if there are none.
    fn send_round(mut self, view: &View, origin: Origin, delay: Duration) -> Option<Fanout> {
        let numbers = [self.logical_time.to_string(), u8::from(self.is_last).to_string()];
        let mut targets = to_args(&self.targets);
        if let Some(id) = self.id.as_ref().filter(|_| self.is_done) {
            targets = vec![[b"i", &id[..]].concat()];
        }
        let args: Vec<&[u8]> = std::iter::once(PeerCommand::Invalidate.word())
            .chain(numbers.iter().map(String::as_bytes))
            .chain(targets.iter().map(Vec::as_slice))
            .collect();
        let is_requested = |id: NodeId| id != view.me && !self.confirmed.contains(&id);
        let others = view.nodes().iter().filter(|node| node.is_up && is_requested(node.id)).map(|node| node.id);
        let queried: Vec<NodeId> = others.collect();
        let sub_request = |id: &NodeId| match self.via.get(id) {
            None => origin.sub_request(*id, &args),
            Some(via) => {
                let mut request = Vec::new();
                encode_request(&args, &mut request);
                origin.sub_request(*via, &[PeerCommand::InvalidateVia.word(), id.0.to_string().as_bytes(), &request])
            }
        };
        let sub_requests: Vec<_> = queried.iter().map(sub_request).collect();
        self.queried = queried;
        let plan = FanoutPlan::Invalidate(Box::new(self));
        (!sub_requests.is_empty()).then(|| Fanout { sub_requests, barrier: true, delay, ..Fanout::new(origin, plan) })
    }
}

fn lost() -> String {
    "CLUSTERDOWN this node lost contact with the cluster during the invalidation; retry on another node".into()
}

impl CompletedFanout<'_> {
    pub(super) fn settle_invalidation(
        &self,
        mut rounds: InvalidationRounds,
        replies: &[Result<Vec<u8>, ForwardError>],
        out: &mut Vec<u8>,
    ) -> Result<Option<Fanout>, WireError> {
        let CompletedFanout { node, view, sub_requests, .. } = self;
        if rounds.is_done {
            Reply::new(out, self.origin.version).ok();
            return Ok(None);
        }
        let ignores_changes = is_broken(Rule::InvalidationsOutliveChanges);
        let mut is_same = rounds.members == node.members() || ignores_changes;
        let queried = std::mem::take(&mut rounds.queried);
        let mut unreached = Vec::new();
        for ((id, sub_request), reply) in queried.into_iter().zip(*sub_requests).zip(replies) {
            let Ok(reply) = reply else {
                rounds.via.remove(&id);
                unreached.extend((sub_request.to == id).then_some(id));
                continue;
            };
            if let Some(error) = reply.strip_prefix(b"-") {
                let text = String::from_utf8_lossy(error).trim_end().to_owned();
                return Err(WireError::Other(text));
            }
            let mut numbers = reply.strip_prefix(b"+").unwrap_or_default().trim_ascii_end().split(|byte| *byte == b' ');
            let mut number = || numbers.next().and_then(dcache_keyspace::key::parse_cursor);
            let (Some(logical_time), Some(members)) = (number(), number()) else { continue };
            rounds.highest = rounds.highest.max(logical_time);
            if members == rounds.members || ignores_changes {
                rounds.confirmed.insert(id);
            } else {
                is_same = false;
            }
        }
        for id in unreached {
            // A node that has confirmed may be able to reach this one.
            let reached = rounds.confirmed.iter().find(|other| **other != id);
            rounds.via.extend(reached.map(|via| (id, *via)));
        }
        let missing: Vec<&str> = view
            .nodes()
            .iter()
            .filter(|other| other.is_up && other.id != view.me && !rounds.confirmed.contains(&other.id))
            .map(|other| other.name.as_str())
            .collect();
        let now = node.now();
        if is_same && (missing.is_empty() || is_broken(Rule::InvalidationsAreEverywhere)) {
            if rounds.highest > rounds.logical_time && !rounds.is_last && !is_broken(Rule::InvalidationsPassAllClocks) {
                rounds.next_round(node, true)?;
                return self.next_round_or_reply(rounds, Duration::ZERO, out);
            }
            if !node.has_lease(now) {
                return Err(WireError::Other(lost()));
            }
            if let Some(id) = &rounds.id {
                node.note_done(id);
                rounds.is_done = true;
                rounds.confirmed.clear();
                return self.next_round_or_reply(rounds, Duration::ZERO, out);
            }
            Reply::new(out, self.origin.version).ok();
            return Ok(None);
        }
        if now >= rounds.until {
            let names = missing.join(", ");
            let by = if names.is_empty() { "all nodes, because cluster membership changed".to_owned() } else { names };
            return Err(WireError::Other(format!(
                "TIMEOUT the invalidation was not confirmed by {by}; retry the command"
            )));
        }
        let delay = rounds.again_after;
        rounds.again_after = (delay * 2).min(AGAIN_AFTER_MAX);
        if !is_same {
            rounds.next_round(node, false)?;
        }
        self.next_round_or_reply(rounds, delay, out)
    }

    fn next_round_or_reply(
        &self,
        rounds: InvalidationRounds,
        delay: Duration,
        out: &mut Vec<u8>,
    ) -> Result<Option<Fanout>, WireError> {
        match rounds.send_round(self.view, self.retried(), delay) {
            Some(fanout) => Ok(Some(fanout)),
            None if !self.node.has_lease(self.node.now()) => Err(WireError::Other(lost())),
            // No other node is up any more.
            None => {
                Reply::new(out, self.origin.version).ok();
                Ok(None)
            }
        }
    }
}
