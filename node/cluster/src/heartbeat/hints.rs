//! The addresses that a heartbeat response passes on, besides the responder's own.
//!
//! If there is a leader, the sender needs only its address. Otherwise, every node may have changed address at once, a
//! candidate must find the voters, and the responder may be the only node that all of them have contacted. It then
//! passes on the voters' addresses, and a varying sample of all addresses in case its list of voters is out of date.
//!
//! During an election a voter responds to every node, so the cost of a response must not grow with the cluster.

use crate::ring::hash;
use dcache_protocol::{Addresses, NodeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// Number of sampled addresses in a response.
const SAMPLE_SIZE: usize = 4;

/// Time for which loaded addresses are reused. It is shorter than the heartbeat interval.
const CACHE_TTL: Duration = Duration::from_millis(100);

/// A short-lived cache of node addresses, from which each response gets a few.
#[derive(Debug, Default)]
pub struct AddressHints {
    /// The addresses, sorted by node ID.
    cached: Vec<(NodeId, Addresses)>,
    /// The leader at the time that `cached` was loaded.
    leader: Option<NodeId>,
    expires_at: Duration,
    responses: u64,
}

impl AddressHints {
    /// Returns the addresses for one response. Calls `load` if the cache has expired or the leader has changed.
    pub fn select(
        &mut self,
        now: Duration,
        leader: Option<NodeId>,
        voters: &[NodeId],
        load: impl FnOnce() -> BTreeMap<NodeId, Addresses>,
    ) -> BTreeMap<NodeId, Addresses> {
        if now >= self.expires_at || leader != self.leader {
            self.cached = load().into_iter().collect();
            self.leader = leader;
            self.expires_at = now + CACHE_TTL;
        }

        let find = |node: &NodeId| self.cached.get(self.cached.binary_search_by_key(node, |(id, _)| *id).ok()?);
        if let Some(leader) = leader {
            return find(&leader).cloned().into_iter().collect();
        }

        // Senders take turns, so a plain rotation could give one of them the same sample every time.
        self.responses += 1;
        let (front, back) = self.cached.split_at(hash(self.responses, 0) as usize % self.cached.len().max(1));
        back.iter().chain(front).take(SAMPLE_SIZE).chain(voters.iter().filter_map(find)).cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn addresses() -> BTreeMap<NodeId, Addresses> {
        (0..100).map(|id| (NodeId(id), Addresses::default())).collect()
    }

    #[test]
    fn small_responses_eventually_cover_every_node() {
        let (mut hints, mut seen, mut loads) = (AddressHints::default(), BTreeMap::new(), 0);
        for ms in 0..1000 {
            let selected = hints.select(Duration::from_millis(ms), None, &[NodeId(7)], || {
                loads += 1;
                addresses()
            });
            assert!(selected.contains_key(&NodeId(7)) && selected.len() <= 1 + SAMPLE_SIZE);
            seen.extend(selected);
        }
        assert_eq!((seen.len(), loads), (100, 10));
    }

    #[test]
    fn new_leader_is_passed_on_immediately() {
        let mut hints = AddressHints::default();
        assert!(hints.select(Duration::ZERO, None, &[NodeId(7)], BTreeMap::new).is_empty());
        assert!(hints.select(Duration::ZERO, Some(NodeId(3)), &[NodeId(7)], addresses).into_keys().eq([NodeId(3)]));
    }
}
