//! Heartbeats: the state machine with which a node renews its lease and the metadata leader grants leases.
//!
//! ```text
//! every 200 ms   Send to the leader (see search.rs if it does not respond) ─► Response ─► Lease
//! on the leader  Heartbeat ─► Confirm leadership ─► Confirmed ─► Respond, with or without a lease
//!                Tick ─► Propose(Expire) for each node whose leases have all expired
//! ```
//!
//! A confirmation covers only the heartbeats that arrived before it started. A leader that was deposed without noticing
//! therefore cannot grant a lease that its successor does not wait for.
//!
//! Only a recently confirmed leader expires nodes. An isolated leader receives no heartbeats, and the expiries that it
//! appended to its log could be committed after the network heals. Healthy nodes would then leave the in-sync sets one
//! by one, until only a dead node remained.
//!
//! A lease is granted for a metadata epoch, and takes effect once this node has applied that epoch or a later one. A
//! node that was unreachable for a long time may have been failed over and registered again without knowing it, and
//! must not serve its old partitions.
//!
//! The machine runs on its own thread, separate from the control path, because a node whose heartbeats queue behind
//! other work would be declared dead.

mod hints;
mod search;

pub use hints::AddressHints;

use crate::lease::lease_end;
use crate::membership::{HEARTBEAT_INTERVAL, Membership};
use crate::metadata::{Command, Metadata};
use crate::mutant::{Rule, is_broken};
use dcache_protocol::{Epoch, FailureTimeout, Incarnation, NodeId, NodeRecord};
use search::Search;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

/// Minimum interval between two scheduled [`Input::Tick`]s. Ticks run at this rate while this leader is missing a
/// node's heartbeats, or while the watchdog holds back this node's own.
const TICK: Duration = Duration::from_millis(20);

/// Maximum time by which a tick on the leader may fire early.
const EARLY: Duration = Duration::from_millis(10);

/// Maximum time by which a tick on a follower may fire early. The tick only sends a heartbeat, which the leader batches
/// with others anyway.
const BEATS_EARLY: Duration = Duration::from_millis(64);

/// Window within which heartbeats share one leadership confirmation. Each confirmation costs a round trip to every
/// voter.
const GATHER: Duration = Duration::from_millis(192);

/// Time by which a node shortens the interval from a response to its next heartbeat. The leader confirms a batch when
/// its own heartbeat is due, so a heartbeat that arrives just before then waits the least.
const AHEAD: Duration = Duration::from_millis(20);

/// Maximum number of heartbeats waiting for a confirmation. Further heartbeats get a response without a lease.
const WAITING_MAX: usize = 10_000;

/// Maximum number of leases waiting for their metadata epoch to be applied.
const GRANTED_MAX: usize = 16;

/// Time without a reply from the leader after which heartbeats go to other nodes too.
const SEARCH_AFTER: Duration = Duration::from_millis(750);

/// Time after its election during which a leader confirms each heartbeat without batching.
const UNBATCHED_PERIOD: Duration = Duration::from_millis(1500);

/// An input to the [`Heartbeats`] state machine.
#[derive(Clone, Debug)]
pub enum Input {
    /// A timer tick, due at [`Heartbeats::next_tick`].
    Tick {
        /// Whether the watchdog allows this node to renew its lease. If not, no heartbeat is sent.
        is_fit: bool,
    },
    /// This node has applied this metadata and is acting on it.
    Committed(Arc<Metadata>),
    /// This node's view of the metadata leader has been updated.
    Leadership {
        /// The leader, or `None` if no leader is known.
        leader: Option<NodeId>,
        /// The leadership term, if this node is the leader.
        lead: Option<LeadingTerm>,
    },
    /// This node's view of the metadata log's voters has been updated.
    Voters(BTreeSet<NodeId>),
    /// A heartbeat from another node.
    Heartbeat {
        /// The ID that routes the response back to the sender.
        request_id: u64,
        /// The ID of the sender's cluster.
        cluster_id: NodeId,
        /// The sender's node record.
        node: NodeRecord,
    },
    /// The result of a leadership confirmation.
    Confirmed {
        /// The round from the matching [`HeartbeatOutput::Confirm`].
        round: u64,
        /// The metadata with all previously committed entries applied, or `None` if no quorum confirmed this node as
        /// leader.
        upon: Option<Arc<Metadata>>,
    },
    /// The response to a heartbeat that this node sent.
    Response {
        /// The time at which the heartbeat was sent.
        sent: Duration,
        /// Whether the responding node is the leader.
        leads: bool,
        /// The metadata epoch for which a lease was granted, or `None` if it was refused.
        lease: Option<Epoch>,
    },
}

/// A term in which this node is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeadingTerm {
    /// The Raft term.
    pub term: u64,
    /// The period before the election during which no earlier leader can have been confirmed by a quorum.
    pub quiet: Duration,
}

/// An action requested by the [`Heartbeats`] state machine.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "proposals are rare and short-lived")]
pub enum HeartbeatOutput {
    /// Sends a heartbeat with this node's record.
    Send {
        /// The recipient.
        to: NodeId,
    },
    /// Proposes a command to the metadata log.
    Propose(Command),
    /// Checks with a quorum that this node is still the leader.
    Confirm {
        /// The round number to return in [`Input::Confirmed`].
        round: u64,
    },
    /// Responds to another node's heartbeat.
    Respond {
        /// The ID from the matching [`Input::Heartbeat`].
        request_id: u64,
        /// The metadata epoch for which a lease is granted, or `None` to refuse it.
        lease: Option<Epoch>,
    },
    /// Extends this node's lease.
    Lease {
        /// The lease's expiry time on this node's monotonic clock.
        until: Duration,
    },
}

/// The heartbeat state machine. Owned exclusively by the heartbeat thread.
#[derive(Debug)]
pub struct Heartbeats {
    me: NodeRecord,
    metadata: Arc<Metadata>,
    leader: Option<NodeId>,
    search: Search,
    membership: Membership,
    /// The current term, if this node is the leader.
    term: Option<u64>,
    beat_at: Option<Duration>,
    ticked_at: Duration,
    /// Whether, at the last tick, this leader had no recent heartbeat from some node that is marked as up.
    has_silent_node: bool,
    responded_at: Duration,
    /// Heartbeats that arrived after the last confirmation started. Earlier ones are in `confirming`.
    waiting: Vec<PendingBeat>,
    confirming: Vec<PendingBeat>,
    round: u64,
    requested_at: Option<Duration>,
    /// The start time of the last confirmation.
    round_at: Duration,
    led_since: Duration,
    /// The start time of the last successful confirmation, or the time of the election if there has been none.
    confirmed_at: Duration,
    /// The epoch and expiry time of each lease that this node has received for an epoch that it has not applied yet.
    granted: VecDeque<(Epoch, Duration)>,
}

/// A heartbeat that is waiting for a response.
#[derive(Clone, Copy, Debug)]
struct PendingBeat {
    node: NodeId,
    incarnation: Incarnation,
    source: BeatSource,
}

#[derive(Clone, Copy, Debug)]
enum BeatSource {
    Peer { request_id: u64 },
    Local { sent: Duration },
}

impl Heartbeats {
    /// Creates the machine for the node `me`, with no known leader.
    pub fn new(me: NodeRecord, metadata: Arc<Metadata>) -> Heartbeats {
        Heartbeats {
            me,
            metadata,
            leader: None,
            search: Search::default(),
            membership: Membership::default(),
            term: None,
            beat_at: None,
            ticked_at: Duration::ZERO,
            has_silent_node: false,
            responded_at: Duration::ZERO,
            waiting: Vec::new(),
            confirming: Vec::new(),
            round: 0,
            requested_at: None,
            round_at: Duration::ZERO,
            led_since: Duration::ZERO,
            confirmed_at: Duration::ZERO,
            granted: VecDeque::new(),
        }
    }

    /// Processes one input and appends the resulting actions to `out`. `now` is the monotonic time since the process
    /// started, including any time spent suspended.
    pub fn step(&mut self, now: Duration, input: Input, out: &mut Vec<HeartbeatOutput>) {
        match input {
            Input::Tick { is_fit } => self.tick(now, is_fit, out),
            Input::Committed(metadata) => {
                self.metadata = metadata;
                self.take_granted(out);
            }
            Input::Leadership { leader, lead } => self.leadership(now, leader, lead, out),
            Input::Voters(voters) => self.search.voters = voters,
            Input::Heartbeat { request_id, cluster_id, node } => {
                let is_ours = self.metadata.cluster_id == Some(cluster_id);
                if is_ours && self.waiting.len() < WAITING_MAX {
                    self.on_heartbeat(now, &node, BeatSource::Peer { request_id }, out);
                } else {
                    out.push(HeartbeatOutput::Respond { request_id, lease: None });
                }
            }
            Input::Confirmed { round, upon } => self.confirmed(now, round, upon, out),
            Input::Response { sent, leads, lease } => {
                if leads {
                    self.responded_at = now;
                }

                if lease.is_some() && now.saturating_sub(sent) <= HEARTBEAT_INTERVAL {
                    self.beat_at = Some(now.saturating_sub(AHEAD));
                }

                if let Some(epoch) = lease {
                    self.granted(epoch, sent, out);
                }
            }
        }
    }

    /// Returns the cluster's failure timeout. No lease is requested, granted or expired before the metadata is formed.
    fn timeout(&self) -> FailureTimeout {
        self.metadata.failure_timeout()
    }

    fn granted(&mut self, upon: Epoch, sent: Duration, out: &mut Vec<HeartbeatOutput>) {
        if self.granted.len() == GRANTED_MAX {
            self.granted.pop_front();
        }
        self.granted.push_back((upon, lease_end(sent, self.timeout())));
        self.take_granted(out);
    }

    fn take_granted(&mut self, out: &mut Vec<HeartbeatOutput>) {
        let epoch = self.metadata.epoch;
        self.granted.retain(|(upon, until)| {
            let counts = *upon <= epoch || is_broken(Rule::LeaseCountsUponItsState);
            if counts {
                out.push(HeartbeatOutput::Lease { until: *until });
            }
            !counts
        });
    }

    fn tick(&mut self, now: Duration, is_fit: bool, out: &mut Vec<HeartbeatOutput>) {
        let early = self.early();
        self.ticked_at = now;
        if !self.metadata.is_formed() {
            return;
        }

        if self.requested_at.is_some_and(|at| now.saturating_sub(at) > self.timeout().leader_confirmation()) {
            self.confirmed(now, self.round, None, out);
        }

        if is_fit && self.beat_at.is_none_or(|at| now.saturating_sub(at) + early >= HEARTBEAT_INTERVAL) {
            self.beat_at = Some(now);
            self.beat(now, out);
        }

        self.confirm(now, out);
        if self.is_confirmed_lately(now) {
            out.extend(self.membership.expired(now, &self.metadata).map(HeartbeatOutput::Propose));
        }

        self.has_silent_node = self.membership.has_silent_node(now, &self.metadata);
    }

    fn is_confirmed_lately(&self, now: Duration) -> bool {
        now.saturating_sub(self.confirmed_at) <= self.timeout().leader_authority()
            || is_broken(Rule::GrantsAreConfirmed)
    }

    /// Returns the time at which the next [`Input::Tick`] is due.
    pub fn next_tick(&self) -> Duration {
        let beat = self.beat_at.map_or(Duration::ZERO, |at| at + HEARTBEAT_INTERVAL);
        let due = match (self.metadata.is_formed(), self.waiting.is_empty()) {
            (false, _) => self.ticked_at + HEARTBEAT_INTERVAL,
            _ if self.has_silent_node => Duration::ZERO,
            (_, true) => beat,
            (_, false) => beat.min(self.round_at + GATHER),
        };
        due.max(self.ticked_at + TICK)
    }

    /// Returns how much earlier than [`Heartbeats::next_tick`] the tick may fire.
    pub fn early(&self) -> Duration {
        if self.membership.is_leading() {
            return EARLY;
        }
        // Fire at most half an interval early, so that consecutive ticks cannot fire back to back.
        BEATS_EARLY.min(self.next_tick().saturating_sub(self.ticked_at) / 2)
    }

    fn beat(&mut self, now: Duration, out: &mut Vec<HeartbeatOutput>) {
        if self.membership.is_leading() {
            self.responded_at = now;
            let me = self.me.clone();
            return self.on_heartbeat(now, &me, BeatSource::Local { sent: now }, out);
        }

        let leader_responds = now.saturating_sub(self.responded_at) <= SEARCH_AFTER;
        match self.leader.filter(|leader| *leader != self.me.id && leader_responds) {
            Some(to) => out.push(HeartbeatOutput::Send { to }),
            None => {
                let recipients = self.search.recipients(self.me.id, self.leader, &self.metadata);
                out.extend(recipients.into_iter().map(|to| HeartbeatOutput::Send { to }));
            }
        }
    }

    fn on_heartbeat(&mut self, now: Duration, node: &NodeRecord, source: BeatSource, out: &mut Vec<HeartbeatOutput>) {
        out.extend(self.membership.heartbeat(now, node, &self.metadata).map(HeartbeatOutput::Propose));
        self.waiting.push(PendingBeat { node: node.id, incarnation: node.incarnation, source });
        self.confirm(now, out);
    }

    /// Starts a leadership confirmation if heartbeats are waiting and none is in progress. A newly elected leader skips
    /// batching, because its predecessor's leases are about to expire.
    fn confirm(&mut self, now: Duration, out: &mut Vec<HeartbeatOutput>) {
        if !self.membership.is_leading() {
            let refused = std::mem::take(&mut self.waiting);
            return self.respond(&refused, None, out);
        }
        if is_broken(Rule::GrantsAreConfirmed) {
            let waiting = std::mem::take(&mut self.waiting);
            let upon = self.metadata.clone();
            return self.respond(&waiting, Some(&upon), out);
        }

        let gathers =
            now.saturating_sub(self.round_at) + EARLY < GATHER && now.saturating_sub(self.led_since) > UNBATCHED_PERIOD;
        if self.requested_at.is_none() && !self.waiting.is_empty() && !gathers {
            self.confirming = std::mem::take(&mut self.waiting);
            self.round += 1;
            self.requested_at = Some(now);
            self.round_at = now;
            out.push(HeartbeatOutput::Confirm { round: self.round });
        }
    }

    fn confirmed(&mut self, now: Duration, round: u64, upon: Option<Arc<Metadata>>, out: &mut Vec<HeartbeatOutput>) {
        if round != self.round || self.requested_at.take().is_none() {
            return;
        }
        if upon.is_some() {
            if !self.is_confirmed_lately(now) {
                self.membership.begin_grace_period(now);
            }
            self.confirmed_at = self.round_at;
        }
        let completed = std::mem::take(&mut self.confirming);
        self.respond(&completed, upon.as_deref(), out);
        self.confirm(now, out);
    }

    /// Responds to `heartbeats`. `upon` is the latest committed metadata, or `None` if leadership was not confirmed.
    fn respond(&mut self, heartbeats: &[PendingBeat], upon: Option<&Metadata>, out: &mut Vec<HeartbeatOutput>) {
        for PendingBeat { node, incarnation, source } in heartbeats {
            let may = |upon: &&Metadata| self.membership.may_grant(*node, *incarnation, upon);
            let lease = upon.filter(may).map(|upon| upon.epoch);
            match (source, lease) {
                (BeatSource::Peer { request_id }, lease) => {
                    out.push(HeartbeatOutput::Respond { request_id: *request_id, lease })
                }
                (BeatSource::Local { sent }, Some(epoch)) => self.granted(epoch, *sent, out),
                (BeatSource::Local { .. }, None) => {}
            }
        }
    }

    fn leadership(
        &mut self,
        now: Duration,
        leader: Option<NodeId>,
        lead: Option<LeadingTerm>,
        out: &mut Vec<HeartbeatOutput>,
    ) {
        if self.term != lead.map(|lead| lead.term) {
            // The term changed. Another node may have led and granted leases since, so discard the leader state.
            self.membership.follow();
            self.confirmed(now, self.round, None, out);
            if let Some(lead) = lead {
                self.led_since = now;
                self.confirmed_at = now;
                self.membership.lead(now, now.saturating_sub(lead.quiet));
            }
            self.term = lead.map(|lead| lead.term);
        }

        if leader != self.leader {
            self.leader = leader;
            self.responded_at = now;
            // Send a heartbeat to the new leader at the next tick, because this node's lease is about to expire.
            self.beat_at = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICKED: Input = Input::Tick { is_fit: true };

    fn node(id: u64) -> NodeRecord {
        NodeRecord { memory_bytes: 1 << 20, ..NodeRecord::new(NodeId(id), Incarnation(id), format!("n{id}")) }
    }

    fn cluster() -> Arc<Metadata> {
        let mut metadata = Metadata::standalone(node(1));
        metadata.cluster_id = Some(NodeId(99));
        metadata.nodes.extend([2, 3].map(|id| (NodeId(id), node(id))));
        Arc::new(metadata)
    }

    fn at(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn step(heartbeats: &mut Heartbeats, ms: u64, input: Input) -> Vec<HeartbeatOutput> {
        let mut out = Vec::new();
        heartbeats.step(at(ms), input, &mut out);
        out
    }

    fn leader() -> Heartbeats {
        let mut heartbeats = Heartbeats::new(node(1), cluster());
        step(
            &mut heartbeats,
            0,
            Input::Leadership { leader: Some(NodeId(1)), lead: Some(LeadingTerm { term: 1, quiet: Duration::ZERO }) },
        );
        heartbeats
    }

    fn heartbeat_from(request_id: u64, id: u64) -> Input {
        Input::Heartbeat { request_id, cluster_id: NodeId(99), node: node(id) }
    }

    #[test]
    fn heartbeats_go_to_leader_or_other_nodes() {
        let mut heartbeats = Heartbeats::new(node(1), cluster());
        let everyone = [2, 3].map(|id| HeartbeatOutput::Send { to: NodeId(id) });
        let leads = [HeartbeatOutput::Send { to: NodeId(3) }];
        assert_eq!(step(&mut heartbeats, 0, TICKED), everyone);
        assert_eq!(step(&mut heartbeats, 100, TICKED), []);
        step(&mut heartbeats, 150, Input::Leadership { leader: Some(NodeId(3)), lead: None });
        assert_eq!(step(&mut heartbeats, 160, TICKED), leads, "sent immediately");
        assert_eq!(step(&mut heartbeats, 1000, TICKED), everyone, "an unresponsive leader may have been replaced");
        let completed = Input::Response { sent: at(1000), leads: true, lease: Some(Epoch(1)) };
        assert_eq!(step(&mut heartbeats, 1050, completed), [HeartbeatOutput::Lease { until: at(2500) }]);
        assert_eq!(step(&mut heartbeats, 1160, TICKED), []);
        assert_eq!(step(&mut heartbeats, 1220, TICKED), leads, "sent slightly before the leader's next heartbeat");
    }

    #[test]
    fn new_leader_waits_for_all_earlier_leases() {
        let mut heartbeats = Heartbeats::new(node(1), cluster());
        let expire = |id| HeartbeatOutput::Propose(Command::Expire { node: NodeId(id), incarnation: Incarnation(id) });
        let leads = |term, quiet| Input::Leadership {
            leader: Some(NodeId(1)),
            lead: Some(LeadingTerm { term, quiet: Duration::from_millis(quiet) }),
        };
        step(&mut heartbeats, 2000, leads(4, 1100));
        step(&mut heartbeats, 2010, heartbeat_from(1, 2));
        assert!(!step(&mut heartbeats, 2470, TICKED).contains(&expire(3)));
        assert!(step(&mut heartbeats, 2480, TICKED).contains(&expire(3)));
        // The node lost and regained leadership without noticing. Node 2 may hold a lease from the interim leader.
        step(&mut heartbeats, 4000, leads(6, 600));
        assert_eq!(heartbeats.membership.expired(at(4900), &cluster()), None);
        let expired = heartbeats.membership.expired(at(5000), &cluster());
        assert!(matches!(expired, Some(Command::ExpireAll { members }) if members.len() == 3));
    }

    #[test]
    fn lease_requires_confirmation_started_after_the_heartbeat() {
        let mut heartbeats = leader();
        assert_eq!(step(&mut heartbeats, 10, heartbeat_from(1, 2)), [HeartbeatOutput::Confirm { round: 1 }]);
        assert_eq!(step(&mut heartbeats, 11, heartbeat_from(2, 3)), [], "arrived after the confirmation started");
        let granted = |request_id| HeartbeatOutput::Respond { request_id, lease: Some(Epoch(1)) };
        let out = step(&mut heartbeats, 12, Input::Confirmed { round: 1, upon: Some(cluster()) });
        assert_eq!(out, [granted(1), HeartbeatOutput::Confirm { round: 2 }]);
        assert_eq!(
            step(&mut heartbeats, 13, Input::Confirmed { round: 1, upon: Some(cluster()) }),
            [],
            "a result for an earlier round"
        );
        assert_eq!(step(&mut heartbeats, 14, Input::Confirmed { round: 2, upon: Some(cluster()) }), [granted(2)]);
    }

    #[test]
    fn close_heartbeats_share_one_confirmation() {
        let mut heartbeats = leader();
        let confirmed = |round| Input::Confirmed { round, upon: Some(cluster()) };
        let granted = |request_id| HeartbeatOutput::Respond { request_id, lease: Some(Epoch(1)) };
        assert_eq!(step(&mut heartbeats, 5000, heartbeat_from(1, 2)), [HeartbeatOutput::Confirm { round: 1 }]);
        assert_eq!(step(&mut heartbeats, 5001, confirmed(1)), [granted(1)]);
        assert_eq!(step(&mut heartbeats, 5010, heartbeat_from(2, 3)), []);
        assert_eq!(step(&mut heartbeats, 5060, heartbeat_from(3, 2)), []);
        let out = step(&mut heartbeats, 5185, TICKED);
        assert!(out.contains(&HeartbeatOutput::Confirm { round: 2 }), "{out:?}");
        let out = step(&mut heartbeats, 5186, confirmed(2));
        assert!(out.contains(&granted(2)) && out.contains(&granted(3)), "{out:?}");
    }

    #[test]
    fn ticks_are_infrequent_unless_a_node_is_silent() {
        let mut heartbeats = leader();
        step(&mut heartbeats, 4990, heartbeat_from(2, 2));
        step(&mut heartbeats, 4990, heartbeat_from(3, 3));
        step(&mut heartbeats, 4991, Input::Confirmed { round: 1, upon: Some(cluster()) });
        step(&mut heartbeats, 5000, TICKED);
        assert_eq!(heartbeats.next_tick(), at(5182), "heartbeats are waiting for confirmation");
        step(&mut heartbeats, 5182, TICKED);
        step(&mut heartbeats, 5183, Input::Confirmed { round: 2, upon: Some(cluster()) });
        assert_eq!(heartbeats.next_tick(), at(5202), "its own heartbeat");
        step(&mut heartbeats, 5202, TICKED);
        step(&mut heartbeats, 5210, heartbeat_from(4, 2));
        step(&mut heartbeats, 5400, TICKED);
        step(&mut heartbeats, 5600, TICKED);
        assert_eq!(heartbeats.next_tick(), at(5620), "node 3 is silent");
        step(&mut heartbeats, 5600, Input::Tick { is_fit: false });
        assert_eq!(heartbeats.next_tick(), at(5620));
    }

    #[test]
    fn unconfirmed_leader_grants_no_leases() {
        let mut heartbeats = leader();
        assert_eq!(step(&mut heartbeats, 10, TICKED), [HeartbeatOutput::Confirm { round: 1 }], "its own heartbeat");
        assert_eq!(step(&mut heartbeats, 20, heartbeat_from(1, 2)), []);
        let out = step(&mut heartbeats, 1500, TICKED);
        assert_eq!(out, [HeartbeatOutput::Confirm { round: 2 }], "a timeout counts as a failed confirmation");
        let refused = [HeartbeatOutput::Respond { request_id: 1, lease: None }];
        assert_eq!(step(&mut heartbeats, 1510, Input::Confirmed { round: 2, upon: None })[..1], refused);
        step(&mut heartbeats, 1520, Input::Leadership { leader: None, lead: None });
        assert_eq!(
            step(&mut heartbeats, 1530, heartbeat_from(2, 2)),
            [HeartbeatOutput::Respond { request_id: 2, lease: None }]
        );
    }

    #[test]
    fn lease_takes_effect_after_its_epoch_is_applied() {
        let mut heartbeats = Heartbeats::new(node(2), cluster());
        let newer = |epoch| Arc::new(Metadata { epoch: Epoch(epoch), ..(*cluster()).clone() });
        let completed = |ms, epoch| Input::Response { sent: at(ms), leads: true, lease: Some(Epoch(epoch)) };
        assert_eq!(
            step(&mut heartbeats, 5000, completed(4990, 7)),
            [],
            "the node may have been failed over in the meantime"
        );
        assert_eq!(step(&mut heartbeats, 5001, completed(5000, 8)), []);
        assert_eq!(step(&mut heartbeats, 5002, Input::Committed(newer(6))), []);
        let lease = |sent| HeartbeatOutput::Lease { until: lease_end(at(sent), FailureTimeout::DEFAULT) };
        assert_eq!(step(&mut heartbeats, 5003, Input::Committed(newer(7))), [lease(4990)]);
        assert_eq!(step(&mut heartbeats, 5004, Input::Committed(newer(9))), [lease(5000)]);
        assert_eq!(step(&mut heartbeats, 5200, completed(5190, 9)), [lease(5190)]);

        let mut heartbeats = leader();
        assert_eq!(step(&mut heartbeats, 10, TICKED), [HeartbeatOutput::Confirm { round: 1 }], "its own heartbeat");
        assert_eq!(step(&mut heartbeats, 11, Input::Confirmed { round: 1, upon: Some(newer(7)) }), []);
        assert_eq!(step(&mut heartbeats, 12, Input::Committed(newer(7))), [lease(10)]);
    }

    #[test]
    fn leader_expires_silent_nodes() {
        let mut heartbeats = leader();
        step(&mut heartbeats, 1000, heartbeat_from(1, 2));
        step(&mut heartbeats, 1000, Input::Confirmed { round: 1, upon: Some(cluster()) });
        let outsider = Input::Heartbeat { request_id: 2, cluster_id: NodeId(98), node: node(3) };
        assert_eq!(step(&mut heartbeats, 1000, outsider), [HeartbeatOutput::Respond { request_id: 2, lease: None }]);
        let out = step(&mut heartbeats, 1600, TICKED);
        let expire = HeartbeatOutput::Propose(Command::Expire { node: NodeId(3), incarnation: Incarnation(3) });
        assert!(out.contains(&expire), "{out:?}");
    }

    #[test]
    fn isolated_leader_expires_nothing_until_grace_period_ends() {
        let mut heartbeats = leader();
        let proposals =
            |out: Vec<HeartbeatOutput>| out.into_iter().filter(|output| matches!(output, HeartbeatOutput::Propose(_)));
        step(&mut heartbeats, 10, heartbeat_from(1, 2));
        step(&mut heartbeats, 150, heartbeat_from(2, 3));
        step(&mut heartbeats, 190, Input::Confirmed { round: 1, upon: Some(cluster()) });
        for ms in (200..6000).step_by(20) {
            assert_eq!(proposals(step(&mut heartbeats, ms, TICKED)).count(), 0, "at {ms} ms");
        }
        for ms in (6000..6400).step_by(20) {
            let round = heartbeats.round;
            step(&mut heartbeats, ms, Input::Confirmed { round, upon: Some(cluster()) });
            assert_eq!(proposals(step(&mut heartbeats, ms, TICKED)).count(), 0, "at {ms} ms");
        }
        step(&mut heartbeats, 6390, heartbeat_from(3, 2));
        let expire = HeartbeatOutput::Propose(Command::Expire { node: NodeId(3), incarnation: Incarnation(3) });
        let is_expired = (6400..7000).step_by(20).any(|ms| {
            let round = heartbeats.round;
            step(&mut heartbeats, ms, Input::Confirmed { round, upon: Some(cluster()) });
            proposals(step(&mut heartbeats, ms, TICKED)).eq([expire.clone()])
        });
        assert!(is_expired, "only node 3 stayed silent");
    }

    #[test]
    fn standalone_node_sends_no_heartbeats() {
        let mut heartbeats = Heartbeats::new(node(1), Arc::new(Metadata::standalone(node(1))));
        assert_eq!(step(&mut heartbeats, 5000, TICKED), []);
    }
}
