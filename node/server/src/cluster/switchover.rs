//! Planned failover: a node hands over what it serves to copies in sync, some partitions at a time, so that each is without a
//! primary only for a moment. Unplanned failover needs nobody here: it follows from a lease that ran out.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, unavailable};
use dcache_cluster::failover::{Configuration, Member};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_protocol::control::{ApiError, ErrorCode, FailoverResult};
use dcache_protocol::{Epoch, FailureTimeout, NodeId, NodeRecord, NodeState, PartitionId};
use futures_util::future::join_all;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// How long a node that is down is waited for: it may only be starting again, as when nodes are restarted in a row.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a node that is gone for the others waits until they know.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

/// Partitions that are being handed over at once: while one is, its writes wait.
const MAX_CONCURRENT: usize = 64;

/// How often it is looked how far it came.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Cluster {
    /// `POST /v1/nodes/{name}/failover`, asked of any node.
    pub async fn failover(self: &Arc<Cluster>, name: &str) -> Result<FailoverResult, ApiError> {
        let metadata = self.metadata();
        let Some(node) = metadata.nodes.values().find(|node| node.name == name) else {
            return Err(ApiError {
                code: ErrorCode::NotFound,
                message: format!("no node named {name:?}"),
                why: None,
                hints: vec!["see them all: dcache node list".into()],
            });
        };
        if node.id == self.shared.id {
            return Ok(self.hand_over().await);
        }
        match self.call(node.id, &Call::HandOver, self.shared.failure_timeout().switchover() * 2).await {
            Ok(Response::HandedOver(result)) => Ok(result),
            Ok(Response::Failed(error)) => Err(error),
            Ok(_) => Err(unavailable(format!("{name} gave no answer to the request"))),
            Err(error) => Err(error.to_api()),
        }
    }

    /// Hands over all that this node serves and another one can take over without losing a write.
    pub async fn hand_over(self: &Arc<Cluster>) -> FailoverResult {
        // A node that has only just started would ask for it back.
        self.wants_failback.store(false, Ordering::Release);
        self.hand_over_with_timeout(self.shared.failure_timeout().switchover()).await
    }

    /// Before the process ends: hands over what it serves, then says that it is gone, so that nobody waits for its copies.
    pub async fn leave_orderly(self: &Arc<Cluster>, timeout: Duration) {
        let me = self.shared.core.config().member();
        if !self.metadata().is_formed() || !self.has_quorum_within(RETURN_TIMEOUT).await {
            return;
        }
        let stopping = Command::SetStopping { node: me.node, incarnation: me.incarnation };
        // A shutdown does not wait longer on a cluster with a raised failure timeout: the quorum may have stopped too.
        let propose = |command| self.propose_with_timeout(command, FailureTimeout::DEFAULT.proposal());
        let leaving = async {
            propose(stopping).await.map_err(|error| error.message)?.map_err(|refusal| refusal.to_string())?;
            let FailoverResult { moved, kept, took_ms, .. } = self.hand_over_with_timeout(timeout).await;
            tracing::info!(
                "handed over {moved} partitions in {took_ms} ms, {kept} have no other copy to take them over"
            );
            self.until_voters_are_whole().await;
            // What only this node has would be dropped once nobody serves it, and is to go to its disk.
            self.shared.core.keep_lost();
            // From here on it neither serves nor asks for a lease.
            self.is_leaving.store(true, Ordering::Release);
            let expire = Command::Expire { node: me.node, incarnation: me.incarnation };
            if let Ok(epoch) = propose(expire).await.map_err(|error| error.message)? {
                self.until_others_act_on(epoch).await;
            }
            Ok::<(), String>(())
        };
        match tokio::time::timeout(timeout, leaving).await {
            Ok(Ok(())) => {}
            Ok(Err(why)) => tracing::warn!("stopping without a hand-over: {why}"),
            Err(_) => tracing::warn!("stopping with a part handed over: it took longer than {timeout:?}"),
        }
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

    /// A node that came back with an empty data directory is another voter than the one before, which is gone for good. Until the
    /// leader has put it in that one's place, this node's vote may be the one that a majority needs.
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
        let drained = async {
            join_all(each).await;
            while !self.shared.inbound_data_links.is_zero() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // A node that is slower than this handles the shutdown like a crash.
        let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, drained).await;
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
            // Of what has no other copy in sync this node has the only one: it stays while another one is being built.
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
            going.iter().for_each(|number| self.shared.core.hand_over(*number));
            self.shared.replication_links.flush(&self.shared.core);
            // Either way it is looked again.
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
