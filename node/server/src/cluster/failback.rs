//! A node that comes back takes over again what it served before: others took it over when the node failed or stopped, and without
//! this a round of restarts would end with an idle node. It costs no data, since its copies are in sync by then; writes to a partition
//! wait for a round trip.
//!
//! The order of a partition's copies says who is to serve it, and stays when another one takes over. What `dcache cluster failover`
//! took from a running node stays where it is until that node starts again.

use crate::cluster::Cluster;
use crate::cluster::rpc::Call;
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::Metadata;
use dcache_node_io::sys::timers;
use dcache_protocol::level::FAILBACK;
use dcache_protocol::{NodeId, NodeState, PartitionId, Share};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How often it is looked whether the node is ready to serve what was its own.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The same where nothing is to be taken back: whatever changes that is a change of the metadata.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Partitions that one node gives back at once; each is without a primary for a moment.
const MAX_CONCURRENT: usize = 16;

impl Cluster {
    /// After each start, and after each maintenance: until all that this node is to serve is served by it.
    pub async fn run_failback(self: Arc<Cluster>) {
        let me = self.shared.core.config().member();
        let mut changes = self.watch_metadata();
        let mut visited = Instant::now();
        loop {
            // Maintenance may be over before the next look, so every change is looked at.
            let interval = if self.wants_failback.load(Ordering::Acquire) { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
            let is_time = timeout_at(timers::after(visited, interval), changes.changed()).await.is_err();
            if is_time {
                visited = Instant::now();
            }
            let metadata = self.metadata();
            let Some(record) = metadata.nodes.get(&me.node).filter(|_| metadata.is_formed()) else { continue };
            let is_worked_on = record.maintenance_until_unix_ms > 0;
            if is_worked_on {
                self.wants_failback.store(true, Ordering::Release);
            }
            let may = is_time
                && !is_worked_on
                && !record.is_stopping
                && record.share == Share::Full
                && metadata.is_failback_enabled()
                && metadata.level >= FAILBACK;
            if !self.wants_failback.load(Ordering::Acquire) || !may || self.unready().is_some() {
                continue;
            }
            let served: Vec<NodeId> =
                failback_candidates(&metadata, me).filter_map(|partition| Some(partition.primary?.node)).collect();
            if served.is_empty() {
                self.wants_failback.store(false, Ordering::Release);
                continue;
            }
            let others = metadata.nodes.keys().filter(|node| served.contains(node));
            // Who does not answer is asked again.
            let call = Call::Failback { to: me };
            join_all(others.map(|node| self.call(*node, &call, self.shared.failure_timeout().quick_request()))).await;
        }
    }

    /// Hands some of what this node serves in another one's place over to it.
    pub(crate) fn fail_back(&self, to: Member) {
        let (metadata, me) = (self.metadata(), self.shared.core.config().member());
        // Writes wait until the change is agreed, which takes an election if the leader goes meanwhile.
        let leader = self.lead().leader.and_then(|leader| metadata.nodes.get(&leader));
        if !leader.is_some_and(|leader| leader.state == NodeState::Up && !leader.is_stopping) {
            return;
        }
        let needs_failback =
            |partition: &Configuration| partition.primary == Some(me) && prefers_primary(partition, to);
        let candidates = metadata.table.iter().enumerate().filter(|(_, partition)| needs_failback(partition));
        for (number, _) in candidates.take(MAX_CONCURRENT) {
            self.shared.core.hand_over(PartitionId(number as u16));
        }
        self.shared.replication_links.flush(&self.shared.core);
    }
}

/// What others serve in this one's place, and it could serve now.
fn failback_candidates(metadata: &Metadata, of: Member) -> impl Iterator<Item = &Configuration> {
    metadata.table.iter().filter(move |partition| partition.primary != Some(of) && prefers_primary(partition, of))
}

fn prefers_primary(partition: &Configuration, of: Member) -> bool {
    partition.moving.is_none() && partition.replicas.first() == Some(&of.node) && partition.in_sync.contains(&of)
}
