//! Leaves the cluster before a graceful shutdown.
//!
//! The node switches its partitions over, ends its rounds and marks itself down, so that no other node has to wait for
//! its lease to expire. If a step fails, the other nodes handle the shutdown like a crash.

use crate::Host;
use crate::switchover::{
    POLL_INTERVAL, PROPAGATION_TIMEOUT, RETURN_TIMEOUT, Switched, hand_over_with_timeout, until_others_apply,
};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_protocol::text::counted;
use dcache_protocol::{Epoch, FailureTimeout, NodeId, NodeRecord, NodeState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum time that a stopping node spends switching its partitions over.
pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum part of [`LEAVE_TIMEOUT`] for which a stopping metadata leader waits for the primaries to resume commits.
const RESUME_TIMEOUT: Duration = Duration::from_secs(2);

/// Time in which clients can finish a last request on a stopping node.
const SHEDDING_TIME: Duration = Duration::from_secs(1);

/// Switches this node's partitions over and marks it down, within [`LEAVE_TIMEOUT`], and ends its rounds.
pub async fn leave(host: &impl Host) {
    let begun = Instant::now();
    leave_orderly(host, LEAVE_TIMEOUT).await;

    // Leaving may have failed before it got that far. A standalone node needs no peer to end its requests, so it first
    // finishes those that it has received.
    if host.metadata().is_formed() {
        end_rounds(host).await;
    }

    let lead = host.lead();
    if lead.leader != Some(host.shared().id) || !lead.quorum {
        return;
    }

    let timeout = LEAVE_TIMEOUT.saturating_sub(begun.elapsed()).min(RESUME_TIMEOUT);
    if tokio::time::timeout(timeout, until_commits_resume(host)).await.is_err() {
        tracing::warn!("not all nodes have confirmed this shutdown; strong writes may pause until a leader is elected");
    }
}

/// Prepares for a graceful shutdown: switches this node's partitions over, then marks the node down so that no
/// primary waits for its replicas.
async fn leave_orderly(host: &impl Host, timeout: Duration) {
    let me = host.shared().core.config().member();
    if !host.metadata().is_formed() || !has_quorum_within(host, RETURN_TIMEOUT).await {
        return;
    }

    let stopping = Command::SetStopping { node: me.node, incarnation: me.incarnation };
    // Use the default timeout even if the cluster has a longer one. The other voters may be stopping too, and
    // shutdown should not wait for them.
    let propose = |command| host.commit(command, FailureTimeout::DEFAULT.proposal());
    let leaving = async {
        let stopping =
            propose(stopping).await.map_err(|error| error.message)?.map_err(|refusal| refusal.to_string())?;
        let Switched { moved, kept, took } = hand_over_with_timeout(host, timeout).await;
        tracing::info!(
            "switched over {} in {} ms; {kept} had no replica to promote",
            counted(moved, "partition"),
            took.as_millis()
        );

        shed_clients(host, stopping).await;
        until_voters_are_whole(host).await;
        end_rounds(host).await;
        refuse_requests(host).await?;

        // Partitions that only this node holds would be dropped once it is marked down. Keep them so that they can
        // be saved to disk.
        host.shared().core.keep_lost();
        // From here on, the node no longer renews its lease.
        host.control().is_leaving.store(true, Ordering::Release);
        let expire = Command::Expire { node: me.node, incarnation: me.incarnation };
        if let Ok(epoch) = propose(expire).await.map_err(|error| error.message)? {
            until_others_act_on(host, epoch).await;
        }
        Ok::<(), String>(())
    };

    match tokio::time::timeout(timeout, leaving).await {
        Ok(Ok(())) => {}
        Ok(Err(why)) => tracing::warn!("stopping without a switchover: {why}"),
        Err(_) => tracing::warn!("stopping after a partial switchover: timed out after {timeout:?}"),
    }
}

/// Moves active Sentinel clients to other gateways, once no Sentinel names this node any more as of `stopping`.
async fn shed_clients(host: &impl Host, stopping: Epoch) {
    if host.has_sentinel_port() && host.shared().core.clients().count() > 0 {
        until_others_apply(host, stopping).await;
        host.shared().is_shedding.store(true, Ordering::Relaxed);
        tokio::time::sleep(SHEDDING_TIME).await;
    }
}

/// Ends the rounds on this node's keys. Call it before the node is marked down and can apply no more outcomes.
async fn end_rounds(host: &impl Host) {
    while !host.shared().core.end_rounds() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Stops serving the partitions that had no successor, and waits until their in-sync replicas have every write.
///
/// If that fails, the node must not mark itself down, because a replica that lacks writes would be promoted.
async fn refuse_requests(host: &impl Host) -> Result<(), String> {
    // A replica may be waiting for the metadata, or may have to leave the in-sync set. Either can take an election.
    let until = Instant::now() + FailureTimeout::DEFAULT.proposal();

    while !host.shared().core.replication().refuse_requests() {
        if Instant::now() >= until {
            return Err("the replicas have not confirmed the last writes".into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

async fn has_quorum_within(host: &impl Host, timeout: Duration) -> bool {
    let until = Instant::now() + timeout;
    while !host.lead().quorum {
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
async fn until_voters_are_whole(host: &impl Host) {
    if !host.lead().voters.contains(&host.shared().id) {
        return;
    }
    loop {
        let metadata = host.metadata();
        let is_gone = |voter: &NodeId| !metadata.nodes.contains_key(voter);
        let may_vote = |node: &&NodeRecord| node.state == NodeState::Up && !node.is_stopping;
        let voters = host.lead().voters;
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
async fn until_others_act_on(host: &impl Host, epoch: Epoch) {
    let drained = async {
        until_others_apply(host, epoch).await;
        while !host.shared().inbound_data_links.is_zero() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    // A node that is slower than this handles the shutdown like a crash.
    let _ = tokio::time::timeout(PROPAGATION_TIMEOUT, drained).await;
}

/// Waits until the primaries have cleared this node from their departed members, and have applied that change.
///
/// A primary commits nothing until then, and the change needs a metadata leader. If the leader exited first, strong
/// writes would wait for an election, which can outlast the timeout of a forwarded request.
async fn until_commits_resume(host: &impl Host) {
    let Some(log) = host.log() else { return };

    // Watch the log, because the metadata that this node acts on may not include its departure yet.
    let mut committed = log.committed();
    let cleared = committed.wait_for(|metadata| !departure_blocks_commits(metadata, host.shared().id));
    let Ok(metadata) = cleared.await.map(|metadata| Arc::clone(&metadata)) else { return };

    // Departures are tracked only if keys are persisted.
    if metadata.persists() {
        until_others_apply(host, metadata.epoch).await;
    }
}

/// Returns whether a primary that is not itself stopping still lists `node` as departed.
fn departure_blocks_commits(metadata: &Metadata, node: NodeId) -> bool {
    metadata.table.iter().any(|partition| {
        let is_departed = partition.departed.iter().any(|member| member.node == node);
        let primary = partition.primary.and_then(|primary| metadata.nodes.get(&primary.node));

        is_departed && primary.is_some_and(|primary| !primary.is_stopping)
    })
}
