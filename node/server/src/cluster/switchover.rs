//! Switchover: a planned transfer of a node's primary roles to in-sync replicas.
//!
//! Partitions are switched in batches, so that each one is without a primary only briefly. Unplanned failover is not
//! handled here; it is triggered by an expired lease.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, unavailable};
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode, FailoverResult};
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, FailureTimeout, NodeId, NodeRecord, NodeState, PartitionId};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Maximum time to wait for a down node or a lost quorum. The node may just be restarting, as in a rolling restart.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum time that a stopping node waits for the other nodes to learn that it is down.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of partitions that are switched over at once. Writes to a partition pause during its switchover.
const MAX_CONCURRENT: usize = 64;

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time in which clients can finish a last request on a stopping node.
const SHEDDING_TIME: Duration = Duration::from_secs(1);

impl Cluster {
    /// Switches over the partitions of the node called `name` (`POST /v1/nodes/{name}/failover`). Any node can handle
    /// the request.
    pub async fn failover(self: &Arc<Cluster>, name: &str) -> Result<FailoverResult, ApiError> {
        let metadata = self.metadata();
        let Some(node) = metadata.nodes.values().find(|node| node.name == name) else {
            return Err(ApiError {
                code: ErrorCode::NotFound,
                message: format!("no node named {name:?}"),
                why: None,
                hints: vec!["list the nodes: dcache node list".into()],
            });
        };
        if node.id == self.shared.id {
            return Ok(self.hand_over().await);
        }
        match self.call(node.id, &Call::HandOver, self.shared.failure_timeout().switchover() * 2).await {
            Ok(Response::HandedOver(result)) => Ok(result),
            Ok(Response::Failed(error)) => Err(error),
            Ok(_) => Err(unavailable(format!("{name} sent an unexpected response"))),
            Err(error) => Err(error.to_api()),
        }
    }

    /// Switches over every partition that this node serves and that a replica can take without losing writes.
    pub async fn hand_over(self: &Arc<Cluster>) -> FailoverResult {
        // Otherwise a recently started node would request failback of the same partitions.
        self.wants_failback.store(false, Ordering::Release);
        let result = self.hand_over_with_timeout(self.shared.failure_timeout().switchover()).await;

        // The operator's next request may go to any node. One that is slower than this is not worth an error.
        let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, self.until_others_apply(self.metadata().epoch)).await;
        result
    }

    /// Moves active Sentinel clients to other gateways, once no Sentinel names this node any more as of `stopping`.
    async fn shed_clients(self: &Arc<Cluster>, stopping: Epoch) {
        if self.sentinel.get().is_some() && self.shared.core.clients().count() > 0 {
            self.until_others_apply(stopping).await;
            self.shared.is_shedding.store(true, Ordering::Relaxed);
            tokio::time::sleep(SHEDDING_TIME).await;
        }
    }

    /// Prepares for a graceful shutdown: switches this node's partitions over, then marks the node down so that no
    /// primary waits for its replicas.
    pub async fn leave_orderly(self: &Arc<Cluster>, timeout: Duration) {
        let me = self.shared.core.config().member();
        if !self.metadata().is_formed() || !self.has_quorum_within(RETURN_TIMEOUT).await {
            return;
        }

        let stopping = Command::SetStopping { node: me.node, incarnation: me.incarnation };
        // Use the default timeout even if the cluster has a longer one. The other voters may be stopping too, and
        // shutdown should not wait for them.
        let propose = |command| self.propose_with_timeout(command, FailureTimeout::DEFAULT.proposal());
        let leaving = async {
            let stopping =
                propose(stopping).await.map_err(|error| error.message)?.map_err(|refusal| refusal.to_string())?;
            let FailoverResult { moved, kept, took_ms, .. } = self.hand_over_with_timeout(timeout).await;
            tracing::info!(
                "switched over {} in {took_ms} ms; {kept} had no replica to promote",
                counted(moved, "partition")
            );

            self.shed_clients(stopping).await;
            self.until_voters_are_whole().await;
            self.end_rounds().await;
            self.refuse_requests().await?;

            // Partitions that only this node holds would be dropped once it is marked down. Keep them so that they can
            // be saved to disk.
            self.shared.core.keep_lost();
            // From here on, the node no longer renews its lease.
            self.is_leaving.store(true, Ordering::Release);
            let expire = Command::Expire { node: me.node, incarnation: me.incarnation };
            if let Ok(epoch) = propose(expire).await.map_err(|error| error.message)? {
                self.until_others_act_on(epoch).await;
            }
            Ok::<(), String>(())
        };

        match tokio::time::timeout(timeout, leaving).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => tracing::warn!("stopping without a switchover: {why}"),
            Err(_) => tracing::warn!("stopping after a partial switchover: timed out after {timeout:?}"),
        }
    }

    /// Ends the rounds on this node's keys. Call it before the node is marked down and can apply no more outcomes.
    pub(crate) async fn end_rounds(&self) {
        while !self.shared.core.end_rounds() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops serving the partitions that had no successor, and waits until their in-sync replicas have every write.
    ///
    /// If that fails, the node must not mark itself down, because a replica that lacks writes would be promoted.
    async fn refuse_requests(&self) -> Result<(), String> {
        // A replica may be waiting for the metadata, or may have to leave the in-sync set. Either can take an election.
        let until = Instant::now() + FailureTimeout::DEFAULT.proposal();

        while !self.shared.core.replication().refuse_requests() {
            if Instant::now() >= until {
                return Err("the replicas have not confirmed the last writes".into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn has_quorum_within(&self, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        while !self.lead().quorum {
            if Instant::now() >= until {
                return false;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        true
    }

    /// Waits for the leader to replace any voter that is no longer a member, if this node is a voter and a replacement
    /// is available.
    ///
    /// A node that returns with an empty data directory has a new id, and its old id remains a voter until it is
    /// replaced. Until then, the quorum may depend on this node's vote.
    async fn until_voters_are_whole(&self) {
        if !self.lead().voters.contains(&self.shared.id) {
            return;
        }
        loop {
            let metadata = self.metadata();
            let is_gone = |voter: &NodeId| !metadata.nodes.contains_key(voter);
            let may_vote = |node: &&NodeRecord| node.state == NodeState::Up && !node.is_stopping;
            let voters = self.lead().voters;
            let spare = metadata.nodes.values().filter(may_vote).any(|node| !voters.contains(&node.id));
            if !spare || !voters.iter().any(is_gone) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the other nodes have applied `epoch`, which marks this node down, and have closed their data links.
    ///
    /// Gateways forward requests here until they apply it, and close a link once every request on it has its reply. If
    /// this node is the Raft leader, followers would otherwise learn of the change only from the next leader.
    async fn until_others_act_on(self: &Arc<Cluster>, epoch: Epoch) {
        let drained = async {
            self.until_others_apply(epoch).await;
            while !self.shared.inbound_data_links.is_zero() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // A node that is slower than this handles the shutdown like a crash.
        let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, drained).await;
    }

    /// Waits until every other node that responds has applied `epoch`.
    pub(crate) async fn until_others_apply(self: &Arc<Cluster>, epoch: Epoch) {
        let metadata = self.metadata();
        let others = metadata
            .nodes
            .values()
            .filter(|node| node.id != self.shared.id && node.state == NodeState::Up && !node.is_stopping);

        let before = Call::Metadata { epoch: Epoch(epoch.0.saturating_sub(1)) };
        let each = others.map(|node| async {
            while let Ok(Response::Metadata { metadata: None, .. }) =
                self.call(node.id, &before, PROPAGATION_TIMEOUT).await
            {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        join_all(each).await;
    }

    async fn hand_over_with_timeout(self: &Arc<Cluster>, timeout: Duration) -> FailoverResult {
        let begun = Instant::now();
        let me = self.shared.core.config().member();
        let mut acting = self.watch_metadata();
        let served = |metadata: &Metadata| -> Vec<PartitionId> {
            let is_mine = |partition: &Configuration| partition.primary == Some(me);
            let all = metadata.table.iter().enumerate().filter(|(_, partition)| is_mine(partition));
            all.map(|(number, _)| PartitionId(number as u16)).collect()
        };
        let at_first = served(&acting.borrow_and_update()).len();

        loop {
            let metadata = acting.borrow_and_update().clone();
            let stays = |member: &Member| {
                *member != me && metadata.nodes.get(&member.node).is_some_and(|node| !node.is_stopping)
            };
            let may_go = |number: &PartitionId| metadata.table[number.index()].in_sync.iter().any(stays);
            let left = served(&metadata);
            let going: Vec<PartitionId> = left.iter().copied().filter(may_go).take(MAX_CONCURRENT).collect();

            // If a partition has no in-sync replica, this node holds its only copy. Keep waiting while a replica may
            // still catch up.
            let builds = |node: &NodeId| {
                let known = metadata.nodes.get(node).filter(|node| node.id != me.node);
                known.is_some_and(|node| match node.state {
                    NodeState::Up => !node.is_stopping,
                    NodeState::Down => begun.elapsed() < RETURN_TIMEOUT,
                })
            };
            let may_come = left.iter().any(|number| metadata.table[number.index()].replicas.iter().any(builds));
            if (going.is_empty() && !may_come) || begun.elapsed() >= timeout {
                break;
            }

            for number in going {
                self.shared.core.replicator().hand_over(number);
            }
            self.shared.replication_links.flush(&self.shared.core);

            // Check again after a metadata change or the timeout.
            let _ = tokio::time::timeout(POLL_INTERVAL, acting.changed()).await;
        }

        let kept = served(&acting.borrow()).len();
        FailoverResult {
            node: self.me.read().name.clone(),
            moved: at_first.saturating_sub(kept) as u16,
            kept: kept as u16,
            took_ms: begun.elapsed().as_millis() as u64,
        }
    }
}
