//! Spreads the voters across zones, so that the loss of one zone leaves a quorum wherever that is possible.
//!
//! Nodes without a zone count as one zone.

use crate::metadata::Metadata;
use dcache_protocol::{NodeId, NodeRecord, NodeState, Share};
use std::collections::BTreeSet;

/// Returns whether replacing a voter with another node that is up would spread the voters more evenly.
pub fn can_spread(metadata: &Metadata, voters: &BTreeSet<NodeId>) -> bool {
    spread(metadata, voters, None, |_| true) != *voters
}

/// Returns `voters`, with those in crowded zones replaced by nodes in emptier zones that satisfy `can_vote`. `leader`
/// is never replaced, because that would force an election.
pub(super) fn spread(
    metadata: &Metadata,
    voters: &BTreeSet<NodeId>,
    leader: Option<NodeId>,
    can_vote: impl Fn(NodeId) -> bool,
) -> BTreeSet<NodeId> {
    let mut voters = voters.clone();
    // A drained or stopping node is about to leave.
    let is_candidate = |node: &&NodeRecord| {
        node.state == NodeState::Up && node.share != Share::Drained && !node.is_stopping && can_vote(node.id)
    };
    loop {
        let records = || voters.iter().filter_map(|voter| metadata.nodes.get(voter));
        let crowd = |node: &NodeRecord| records().filter(|voter| voter.zone == node.zone).count();
        let out = records().filter(|voter| Some(voter.id) != leader).max_by_key(|voter| crowd(voter));
        let others = metadata.nodes.values().filter(is_candidate).filter(|node| !voters.contains(&node.id));
        let swap = out.zip(others.min_by_key(|node| crowd(node))).filter(|(out, new)| crowd(new) + 1 < crowd(out));
        let Some((out, new)) = swap.map(|(out, new)| (out.id, new.id)) else { return voters };
        voters.remove(&out);
        voters.insert(new);
    }
}
