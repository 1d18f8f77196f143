//! Membership: the metadata leader's failure detector.
//!
//! Nodes send heartbeats to the leader, and each heartbeat requests a lease. A lease that has definitely expired
//! results in a [`Command::Expire`]. A heartbeat with new information results in a [`Command::Register`].
//!
//! Only the leader decides, and its decisions take effect only through the metadata log. There is no gossip, because
//! fencing needs a single authority.
//!
//! A lease is granted only to a process that is registered and up. It is refused once the process's expiry has been
//! proposed, because that proposal may commit at any time and another node may then be promoted. Lease durations are
//! defined in [`crate::lease`].

use crate::failover::Member;
use crate::lease::Leases;
use crate::metadata::{Command, Metadata};
use dcache_protocol::{Incarnation, NodeId, NodeRecord, NodeState};
use std::collections::BTreeMap;
use std::time::Duration;

/// Interval at which a node renews its lease.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(200);

/// Minimum interval between proposals about the same node, which gives the log time to commit.
const REPROPOSE_AFTER: Duration = Duration::from_millis(500);

/// The leader's membership state. All times are monotonic and relative to the start of the process.
#[derive(Debug, Default)]
pub struct Membership {
    /// The outstanding leases. `None` unless this node is the leader.
    leases: Option<Leases>,
    /// The start of the grace period in which this leader expires no lease.
    listening_since: Duration,
    /// The processes that were registered at the last check. `None` until the first check after the election.
    seen: Option<BTreeMap<NodeId, Incarnation>>,
    proposed: BTreeMap<NodeId, Duration>,
    /// Processes whose expiry has been proposed.
    expiry_proposed: BTreeMap<NodeId, Incarnation>,
    /// The time of the first heartbeat of each stopping node since it was marked down.
    heard_after_stop: BTreeMap<NodeId, Duration>,
}

impl Membership {
    /// Starts acting as the leader, elected at `now`. No earlier leader was confirmed after `since`, and no node is
    /// expired until all leases granted by then have ended.
    pub fn lead(&mut self, now: Duration, since: Duration) {
        *self = Membership { leases: Some(Leases::lead(since)), listening_since: now, ..Membership::default() };
    }

    /// Restarts the grace period after this leader was out of contact with a quorum. Other nodes were silent only
    /// because they could not reach it.
    pub fn begin_grace_period(&mut self, now: Duration) {
        self.listening_since = now;
    }

    /// Stops acting as the leader and discards all leader state.
    pub fn follow(&mut self) {
        *self = Membership::default();
    }

    /// Returns whether this node is acting as the leader.
    pub fn is_leading(&self) -> bool {
        self.leases.is_some()
    }

    /// Records a heartbeat, which may then be granted a lease. Returns a `Register` command to propose if the node is
    /// marked as down or its record has changed.
    pub fn heartbeat(&mut self, now: Duration, node: &NodeRecord, metadata: &Metadata) -> Option<Command> {
        self.leases.as_ref()?;
        let known = metadata.nodes.get(&node.id)?;

        if known.state != NodeState::Up {
            // The expiry has been committed. The node starts afresh once it registers again.
            self.expiry_proposed.remove(&node.id);
        }
        if self.expiry_proposed.get(&node.id) != Some(&node.incarnation)
            && let Some(leases) = &mut self.leases
        {
            // Also record a process that is about to register, so that it is not expired right after registering.
            leases.renew((node.id, node.incarnation), now);
        }

        if self.may_precede_stop(now, node, known) {
            return None;
        }

        let has_changed = known.state != NodeState::Up
            || known.incarnation != node.incarnation
            || known.addresses != node.addresses
            || known.version != node.version
            || known.memory_bytes != node.memory_bytes
            || known.name != node.name;
        (has_changed && self.may_propose(now, node.id)).then(|| Command::Register { node: node.clone() })
    }

    /// Returns whether a heartbeat may have been sent before its process marked itself down. That process is about to
    /// exit, and must stay down. A stopping process that has only lost its lease keeps sending heartbeats, and so returns.
    fn may_precede_stop(&mut self, now: Duration, node: &NodeRecord, known: &NodeRecord) -> bool {
        let has_stopped = known.is_stopping && known.state == NodeState::Down && known.incarnation == node.incarnation;
        if !has_stopped {
            self.heard_after_stop.remove(&node.id);
            return false;
        }

        let first = *self.heard_after_stop.entry(node.id).or_insert(now);
        now < first + HEARTBEAT_INTERVAL
    }

    /// Returns whether this process may be granted a lease once this node's leadership is confirmed.
    pub fn may_grant(&self, node: NodeId, incarnation: Incarnation, metadata: &Metadata) -> bool {
        let is_up = |known: &NodeRecord| known.state == NodeState::Up && known.incarnation == incarnation;
        let is_expiry_proposed = self.expiry_proposed.get(&node) == Some(&incarnation);
        self.leases.is_some() && !is_expiry_proposed && metadata.nodes.get(&node).is_some_and(is_up)
    }

    /// Returns a command that expires all nodes whose leases have ended. They share one command because the order in
    /// which they were detected is meaningless.
    pub fn expired(&mut self, now: Duration, metadata: &Metadata) -> Option<Command> {
        let leases = self.leases.as_mut()?;

        let registered = metadata.nodes.values().map(|node| (node.id, node.incarnation)).collect();
        if let Some(seen) = self.seen.replace(registered) {
            // A newly registered process gets a full lease period for its first heartbeat.
            let is_new = |node: &&NodeRecord| seen.get(&node.id) != Some(&node.incarnation);
            for node in metadata.nodes.values().filter(is_new) {
                leases.renew((node.id, node.incarnation), now);
            }
        }

        let timeout = metadata.failure_timeout();
        if now < self.listening_since + timeout.new_leader_grace() {
            return None;
        }

        leases.forget_silent(now, timeout);

        let is_up = |node: NodeId, incarnation: Incarnation| {
            let known = metadata.nodes.get(&node);
            known.is_some_and(|known| known.state == NodeState::Up && known.incarnation == incarnation)
        };
        self.expiry_proposed.retain(|node, incarnation| is_up(*node, *incarnation));

        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let is_overdue = |node: &&NodeRecord| {
            self.expiry_proposed.contains_key(&node.id) || leases.is_over((node.id, node.incarnation), now, timeout)
        };
        let overdue: Vec<(NodeId, Incarnation)> =
            up.filter(is_overdue).map(|node| (node.id, node.incarnation)).collect();
        self.expiry_proposed.extend(overdue.iter().copied());

        let member = |(node, incarnation)| Member { node, incarnation };
        let members: Vec<Member> =
            overdue.into_iter().filter(|(node, _)| self.may_propose(now, *node)).map(member).collect();
        match members[..] {
            [] => None,
            [Member { node, incarnation }] => Some(Command::Expire { node, incarnation }),
            [..] => Some(Command::ExpireAll { members }),
        }
    }

    /// Returns whether a node that is marked as up has been silent for longer than a new leader's grace period. Always
    /// `false` on a follower.
    pub fn has_silent_node(&self, now: Duration, metadata: &Metadata) -> bool {
        let Some(leases) = &self.leases else { return false };
        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let since = now.saturating_sub(metadata.failure_timeout().new_leader_grace());
        up.into_iter().any(|node| !leases.is_seen_since((node.id, node.incarnation), since))
    }

    fn may_propose(&mut self, now: Duration, node: NodeId) -> bool {
        if self.proposed.get(&node).is_some_and(|at| now.saturating_sub(*at) < REPROPOSE_AFTER) {
            return false;
        }
        self.proposed.insert(node, now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(id: u64, incarnation: u64) -> NodeRecord {
        NodeRecord { memory_bytes: 1 << 20, ..NodeRecord::new(NodeId(id), Incarnation(incarnation), format!("n{id}")) }
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn two_nodes() -> Metadata {
        let mut metadata = Metadata::standalone(node(1, 10));
        metadata.nodes.insert(NodeId(2), node(2, 20));
        metadata
    }

    fn expire(id: u64, incarnation: u64) -> Command {
        Command::Expire { node: NodeId(id), incarnation: Incarnation(incarnation) }
    }

    #[test]
    fn silent_node_expires_only_after_its_lease() {
        let metadata = two_nodes();
        let mut membership = Membership::default();
        assert!(membership.expired(at(9000), &metadata).is_none(), "a follower expires no nodes");
        membership.lead(at(1000), at(1000));
        assert!(membership.expired(at(2500), &metadata).is_none());
        assert_eq!(membership.heartbeat(at(2400), &node(1, 10), &metadata), None);
        assert!(membership.expired(at(2550), &metadata).is_none(), "clocks may drift");
        assert_eq!(membership.expired(at(2600), &metadata), Some(expire(2, 20)));
        assert!(membership.expired(at(2700), &metadata).is_none(), "the expiry was just proposed");
        assert!(membership.expired(at(3101), &metadata).is_some(), "proposed again if it was not committed");
    }

    /// Returns a leader and metadata in which node 2 is stopping and is marked down.
    fn with_stopped_node() -> (Membership, Metadata) {
        let mut metadata = two_nodes();
        let stopping = Command::SetStopping { node: NodeId(2), incarnation: Incarnation(20) };
        metadata.apply(&stopping, 0).expect("the node is up");
        metadata.apply(&expire(2, 20), 0).expect("the node is up");

        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        (membership, metadata)
    }

    #[test]
    fn late_heartbeat_leaves_a_stopped_node_down() {
        let (mut membership, metadata) = with_stopped_node();
        assert_eq!(membership.heartbeat(at(1000), &node(2, 20), &metadata), None);

        let restarted = node(2, 21);
        assert_eq!(membership.heartbeat(at(1001), &restarted, &metadata), Some(Command::Register { node: restarted }));
    }

    #[test]
    fn stopping_node_returns_if_its_heartbeats_continue() {
        let (mut membership, metadata) = with_stopped_node();
        membership.heartbeat(at(1000), &node(2, 20), &metadata);

        let command = membership.heartbeat(at(1200), &node(2, 20), &metadata);
        assert_eq!(command, Some(Command::Register { node: node(2, 20) }));
    }

    #[test]
    fn raised_failure_timeout_delays_expiry() {
        let mut metadata = two_nodes();
        let failure_timeout = "15s".parse().expect("in range");
        let spec = crate::metadata::tests::cluster(1).spec;
        metadata.spec = spec.map(|spec| dcache_protocol::control::ClusterSpec { failure_timeout, ..spec });
        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        membership.heartbeat(at(15_000), &node(1, 10), &metadata);
        assert_eq!(membership.expired(at(15_750), &metadata), None);
        assert_eq!(membership.expired(at(15_751), &metadata), Some(expire(2, 20)));
    }

    #[test]
    fn new_leader_expires_silent_nodes_together_after_grace() {
        let mut metadata = two_nodes();
        for id in [3, 4] {
            metadata.nodes.insert(NodeId(id), node(id, id * 10));
        }
        let mut membership = Membership::default();
        // All leases expired long ago.
        membership.lead(at(5000), at(1000));
        assert!(membership.expired(at(5000), &metadata).is_none());
        membership.heartbeat(at(5100), &node(1, 10), &metadata);
        membership.heartbeat(at(5390), &node(3, 30), &metadata);
        assert!(membership.expired(at(5399), &metadata).is_none());
        let silent = [(2, 20), (4, 40)];
        let members = silent.map(|(id, of)| Member { node: NodeId(id), incarnation: Incarnation(of) }).to_vec();
        assert_eq!(membership.expired(at(5400), &metadata), Some(Command::ExpireAll { members }));
    }

    #[test]
    fn new_node_gets_a_full_lease_period() {
        let mut metadata = two_nodes();
        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        membership.expired(at(100), &metadata);
        membership.heartbeat(at(4900), &node(1, 10), &metadata);
        membership.heartbeat(at(4900), &node(2, 20), &metadata);
        metadata.apply(&Command::Register { node: node(3, 30) }, 0).expect("joins");
        assert_eq!(membership.expired(at(5000), &metadata), None);
        membership.heartbeat(at(6400), &node(1, 10), &metadata);
        membership.heartbeat(at(6400), &node(2, 20), &metadata);
        assert_eq!(membership.expired(at(6600), &metadata), Some(expire(3, 30)), "silence after joining counts");
    }

    #[test]
    fn expiring_node_gets_no_lease_until_reregistered() {
        let mut metadata = two_nodes();
        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        assert!(membership.may_grant(NodeId(2), Incarnation(20), &metadata));
        assert!(!membership.may_grant(NodeId(2), Incarnation(19), &metadata), "another process");
        membership.heartbeat(at(1500), &node(1, 10), &metadata);
        assert_eq!(membership.expired(at(1600), &metadata), Some(expire(2, 20)));
        membership.heartbeat(at(1601), &node(2, 20), &metadata);
        assert!(!membership.may_grant(NodeId(2), Incarnation(20), &metadata), "the expiry may commit at any time");
        assert_eq!(membership.expired(at(2200), &metadata), Some(expire(2, 20)), "the expiry is proposed again");
        metadata.apply(&expire(2, 20), 0).expect("was up");
        assert!(!membership.may_grant(NodeId(2), Incarnation(20), &metadata));
        let back = membership.heartbeat(at(2800), &node(2, 20), &metadata).expect("it registers");
        metadata.apply(&back, 0).expect("was down");
        membership.expired(at(2801), &metadata);
        membership.heartbeat(at(2900), &node(2, 20), &metadata);
        assert!(membership.may_grant(NodeId(2), Incarnation(20), &metadata));
    }

    #[test]
    fn restarted_or_returning_node_is_registered() {
        let mut metadata = two_nodes();
        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        let restarted = node(2, 21);
        assert_eq!(
            membership.heartbeat(at(10), &restarted, &metadata),
            Some(Command::Register { node: restarted.clone() })
        );
        assert_eq!(membership.heartbeat(at(20), &restarted, &metadata), None, "not proposed twice in quick succession");
        metadata.apply(&Command::Register { node: restarted.clone() }, 0).expect("registers");
        assert_eq!(membership.heartbeat(at(600), &restarted, &metadata), None);
        metadata.apply(&expire(2, 21), 0).expect("expires");
        assert!(membership.heartbeat(at(1200), &restarted, &metadata).is_some());
        assert_eq!(
            membership.heartbeat(at(1200), &node(3, 1), &metadata),
            None,
            "an unknown node cannot join by heartbeat"
        );
    }

    #[test]
    fn heartbeat_from_another_process_does_not_renew_lease() {
        let metadata = two_nodes();
        let mut membership = Membership::default();
        membership.lead(at(0), at(0));
        assert!(membership.heartbeat(at(900), &node(2, 19), &metadata).is_some(), "its registration is proposed");
        membership.heartbeat(at(1400), &node(1, 10), &metadata);
        assert_eq!(membership.expired(at(1600), &metadata), Some(expire(2, 20)));
    }
}
