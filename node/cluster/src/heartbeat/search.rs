//! The recipients of a node's heartbeats while no leader responds.
//!
//! The next leader is one of the voters, so they receive every heartbeat. That also opens the link to the next leader
//! before it is elected. A node's list of voters or their addresses may be out of date, so it contacts the other nodes
//! too, but only a few at a time: all nodes lose the leader at once, and all-to-all traffic would delay the election.

use crate::metadata::Metadata;
use dcache_protocol::NodeId;
use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

/// Number of other nodes that a non-voter contacts per heartbeat.
const LEARNER_FANOUT: usize = 4;

/// Number of other nodes that a voter contacts per heartbeat. Voters must find each other to elect a leader.
const VOTER_FANOUT: usize = 32;

/// The state of one node's search for the leader.
#[derive(Debug, Default)]
pub(super) struct Search {
    pub voters: BTreeSet<NodeId>,
    /// The non-voter that was contacted last.
    last: Option<NodeId>,
}

impl Search {
    /// Returns the voters, the last known `leader`, and the next few other nodes. Each node starts after its own ID,
    /// which spreads the load evenly.
    pub fn recipients(&mut self, me: NodeId, leader: Option<NodeId>, metadata: &Metadata) -> BTreeSet<NodeId> {
        let is_peer = |node: &NodeId| *node != me && metadata.nodes.contains_key(node);
        let mut recipients: BTreeSet<NodeId> = self.voters.iter().copied().chain(leader).filter(is_peer).collect();
        let last = self.last.unwrap_or(me);
        let ring = metadata.nodes.range((Excluded(last), Unbounded)).chain(metadata.nodes.range(..=last));
        let fanout = if self.voters.contains(&me) { VOTER_FANOUT } else { LEARNER_FANOUT };
        let others: Vec<NodeId> =
            ring.map(|(node, _)| *node).filter(|node| *node != me && !recipients.contains(node)).take(fanout).collect();
        self.last = others.last().copied();
        recipients.extend(others);
        recipients
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::tests::cluster;

    #[test]
    fn voters_always_and_others_in_turn() {
        let (metadata, me) = (cluster(44), NodeId(20));
        let mut search = Search { voters: [1, 2, 30].map(NodeId).into(), last: None };
        let mut reached = BTreeSet::from([me]);
        for _ in 0..40 / LEARNER_FANOUT {
            let recipients = search.recipients(me, None, &metadata);
            assert!(recipients.is_superset(&search.voters));
            assert_eq!(recipients.len(), 3 + LEARNER_FANOUT);
            reached.extend(recipients);
        }
        assert_eq!(reached.len(), 44);
    }
}
