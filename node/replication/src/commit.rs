//! The commit protocol of rounds, as pure state machines. `node/ROUNDS.md` explains it, and `round.rs` drives it.
//!
//! A *round* is one attempt to run a request atomically on several nodes. Its *coordinator* prepares a *participant* on
//! each owner. The round's [`Deciders`] determine the outcome, so that participants can end without their coordinator.

pub mod clock;
pub mod message;
#[cfg(test)]
mod tests;

use dcache_cluster::mutant::{Rule, is_broken};
use dcache_protocol::{Incarnation, NodeId, PartitionId};
use message::Status;
use std::cmp::Ordering;
use std::time::Duration;

/// The identity of a lane: consecutive rounds of one coordinator, of which at most one is open.
///
/// A lane is reused only after its round has aborted or has ended on every node. Nodes therefore need to remember just
/// the last round of each lane.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LaneId {
    /// The lane's index on its node.
    pub number: u32,
    /// The node that coordinates the lane's rounds.
    pub node: NodeId,
    /// The process of that node.
    pub incarnation: Incarnation,
}

/// The identity of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RoundId {
    /// The lane that the round belongs to.
    pub lane: LaneId,
    /// The round's position in its lane.
    pub seq: u64,
}

/// The outcome of a round: the calls with a lower index take effect. Only pipelines are cut in the middle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cut(pub u32);

impl Cut {
    /// The outcome in which no call takes effect.
    pub const ABORT: Cut = Cut(0);
    /// The outcome in which all calls take effect.
    pub const COMMIT: Cut = Cut(u32::MAX);
}

/// The partition whose log holds the outcome of a round, and the only term in which it may commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Anchor {
    /// The partition whose log records the outcome.
    pub partition: PartitionId,
    /// The partition's term when the round began.
    pub term: u64,
}

/// The authority on a round's outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Deciders {
    /// The round is committed once any of these nodes has accepted the commit, and aborted once all have promised not
    /// to. The coordinator is never among them.
    Nodes(Vec<NodeId>),
    /// The round is committed once its record is committed in the anchor's log.
    Anchor(Anchor),
}

impl Deciders {
    /// Returns the anchor, if one decides the round.
    pub fn anchor(&self) -> Option<Anchor> {
        if let Deciders::Anchor(anchor) = self { Some(*anchor) } else { None }
    }
}

/// A node's vote on the last round that it has seen in a lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Vote {
    /// The node accepts steps and a commit from the coordinator.
    #[default]
    Open,
    /// The node accepts neither, and acts only on a known outcome.
    Promised,
    /// The round has this outcome.
    Decided(Cut),
}

/// A node's record of one lane.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Ballot {
    /// The position of the round in its lane.
    pub seq: u64,
    /// This node's vote on that round.
    pub vote: Vote,
}

impl Ballot {
    /// Moves on to round `seq` if it is new, and returns how it compares with the round seen before. A participant that
    /// remains of the older of the two must abort.
    pub fn observe(&mut self, seq: u64) -> Ordering {
        let order = seq.cmp(&self.seq);
        if order.is_gt() {
            *self = Ballot { seq, vote: Vote::Open };
        }
        order
    }

    /// Handles the coordinator's commit.
    pub fn commit(&mut self, cut: Cut) {
        if self.vote == Vote::Open || is_broken(Rule::PromisesAreKept) {
            self.vote = Vote::Decided(cut);
        }
    }

    /// Promises not to commit, unless the outcome is already known.
    pub fn promise(&mut self) {
        if self.vote == Vote::Open {
            self.vote = Vote::Promised;
        }
    }

    /// Adopts an outcome that the deciders have reached.
    pub fn learn(&mut self, cut: Cut) {
        if !matches!(self.vote, Vote::Decided(_)) {
            self.vote = Vote::Decided(cut);
        }
    }

    /// Returns the status that reports this vote.
    pub fn status(self) -> Status {
        match self.vote {
            Vote::Open => Status::Open,
            Vote::Promised => Status::Promised,
            Vote::Decided(cut) => Status::Decided(cut),
        }
    }
}

/// The answers of the deciding nodes.
#[derive(Clone, Debug, Default)]
pub struct Tally {
    /// The nodes that may have committed.
    pub waiting: Vec<NodeId>,
    known: Option<Cut>,
}

impl Tally {
    /// Creates a tally that needs a reply from each of the `waiting` nodes.
    pub fn new(waiting: Vec<NodeId>) -> Tally {
        Tally { waiting, known: None }
    }

    /// Adds the reply of `node`.
    pub fn record(&mut self, node: NodeId, status: Status) {
        match status {
            Status::Promised => self.waiting.retain(|other| *other != node),
            status => self.known = self.known.or(status.outcome()),
        }
    }

    /// Returns the round's outcome, once the replies determine it.
    pub fn outcome(&self) -> Option<Cut> {
        self.known.or(self.waiting.is_empty().then_some(Cut::ABORT))
    }
}

/// A coordinator's lanes.
#[derive(Debug, Default)]
pub struct Lanes {
    lanes: Vec<Ballot>,
    free: Vec<u32>,
    /// Lanes whose committed round may not have ended everywhere, with the time at which they were closed.
    retired: Vec<(u32, Duration)>,
}

impl Lanes {
    /// Opens a round, and returns its lane and sequence number.
    pub fn open(&mut self) -> (u32, u64) {
        let number = self.free.pop().unwrap_or_else(|| {
            self.lanes.push(Ballot::default());
            self.lanes.len() as u32 - 1
        });
        let lane = &mut self.lanes[number as usize];
        debug_assert!(lane.seq == 0 || matches!(lane.vote, Vote::Decided(_)), "a lane has at most one open round");

        lane.observe(lane.seq + 1);
        (number, lane.seq)
    }

    /// Records the outcome of the latest round of a lane.
    pub fn decide(&mut self, id: RoundId, cut: Cut) {
        let lane = &mut self.lanes[id.lane.number as usize];
        debug_assert_eq!(lane.seq, id.seq, "only the latest round of a lane is decided");
        debug_assert_eq!(lane.vote, Vote::Open, "a round has one outcome");

        lane.learn(cut);
    }

    /// Closes a decided round. `is_needed` is set if a node may still have to learn that it committed.
    pub fn close(&mut self, id: RoundId, is_needed: bool, now: Duration) {
        debug_assert!(self.lanes[id.lane.number as usize].seq == id.seq, "only the latest round of a lane is closed");
        debug_assert!(self.status(id).outcome().is_some(), "only a decided round is closed");

        if is_needed { self.retired.push((id.lane.number, now)) } else { self.free.push(id.lane.number) }
    }

    /// Reuses the lanes that were retired before `time`.
    pub fn forget_before(&mut self, time: Duration) {
        self.free.extend(self.retired.extract_if(.., |(_, at)| *at < time).map(|(number, _)| number));
    }

    /// Returns the answer for a node that still has a participant in round `id`.
    pub fn status(&self, id: RoundId) -> Status {
        let lane = self.lanes.get(id.lane.number as usize).filter(|lane| lane.seq == id.seq);
        lane.map_or(Status::Decided(Cut::ABORT), |lane| lane.status())
    }
}
