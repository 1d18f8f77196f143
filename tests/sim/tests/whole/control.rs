//! Connects the real control tasks to a simulated process and network.

use crate::process::Process;
use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_node_control::{ControlState, Host, Lead, Verdict, failback, proposals};
use dcache_node_io::state::Shared;
use dcache_node_raft::MetadataLog;
use dcache_protocol::control::ApiError;
use dcache_protocol::{Epoch, NodeId};
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::task::ready;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;

impl Process {
    /// Runs `future` as code of this process: it reads the node's clock, stands still during a pause, and is cancelled
    /// if the process dies.
    pub async fn run<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let world = self.world()?;
        let mut future = pin!(future);
        let mut awake = pin!(world.net.awake(self.index));

        let polls = poll_fn(|cx| {
            ready!(awake.as_mut().poll(cx));
            awake.set(world.net.awake(self.index));
            self.with(|_| future.as_mut().poll(cx))
        });
        self.while_alive(polls).await
    }

    /// Runs `handler` on another node, and returns its response. A lost message is noticed only at the time limit.
    async fn call<T>(&self, node: NodeId, limit: Duration, handler: impl AsyncFnOnce(&Process) -> T) -> Option<T> {
        let world = self.world()?;
        let to = world.index_of(node)?;

        let exchange = async {
            if !world.net.carry(self.index, to).await {
                pending::<()>().await;
            }

            let there = world.process(to)?;
            let response = there.run(handler(&there)).await?;
            if !world.net.carry(to, self.index).await {
                pending::<()>().await;
            }
            Some(response)
        };
        let response = timeout(limit, exchange).await.ok().flatten();

        self.with(|_| response)
    }
}

impl Host for Process {
    fn shared(&self) -> &Shared {
        &self.shared
    }

    fn control(&self) -> &ControlState {
        &self.control
    }

    fn log(&self) -> Option<MetadataLog> {
        Some(self.log.clone())
    }

    fn lead(&self) -> Lead {
        let known = self.log.leadership().borrow().clone();
        Lead { leader: known.leader, quorum: known.has_quorum(), voters: known.voters.into_iter().collect() }
    }

    fn metadata(&self) -> Arc<Metadata> {
        self.acting.borrow().clone()
    }

    fn watch_metadata(&self) -> watch::Receiver<Arc<Metadata>> {
        self.acting.subscribe()
    }

    fn is_ready(&self) -> bool {
        self.lead().quorum && self.core.has_lease(crate::net::monotonic())
    }

    fn has_sentinel_port(&self) -> bool {
        false
    }

    async fn commit(&self, command: Command, timeout: Duration) -> Result<Verdict, ApiError> {
        proposals::commit(self, &self.log, command, timeout).await
    }

    async fn forward(&self, leader: NodeId, command: Command, timeout: Duration) -> Result<Verdict, String> {
        let propose =
            async |there: &Process| there.log.propose(command, there.shared.failure_timeout().proposal()).await;
        let result = self.call(leader, timeout, propose).await.ok_or("no response")?;

        result.map_err(|error| error.to_string())
    }

    async fn has_applied(&self, node: NodeId, epoch: Epoch, timeout: Duration) -> Option<bool> {
        self.call(node, timeout, async |there| there.metadata().epoch >= epoch).await
    }

    async fn stored_partitions(&self, member: Member, timeout: Duration) -> Option<Vec<StoredPartition>> {
        let report = async |there: &Process| there.store.report().filter(|_| there.member() == member);
        self.call(member.node, timeout, report).await.flatten()
    }

    async fn request_failback(&self, node: NodeId, timeout: Duration) {
        self.call(node, timeout, async |there| failback::fail_back(there, self.member())).await;
    }
}
