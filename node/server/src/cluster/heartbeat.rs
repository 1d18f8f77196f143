//! The heartbeat thread: drives the [`Heartbeats`] state machine.
//!
//! The thread has its own peer connections, so neither client traffic nor control traffic can delay a heartbeat. The
//! state machine makes all decisions; this module only does the I/O.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Peers, Response};
use dcache_cluster::heartbeat::{HeartbeatOutput, Heartbeats, Input, LeadingTerm};
use dcache_node_io::state::watchdog::Thread;
use dcache_node_io::sys::tasks;
use dcache_node_io::sys::{process, timers};
use dcache_protocol::{Epoch, NodeId, NodeRecord};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

/// A message from another thread to the heartbeat thread.
pub enum HeartbeatInput {
    Machine(Input),
    /// A heartbeat from another node, with the channel for the response.
    Heartbeat {
        cluster_id: NodeId,
        node: NodeRecord,
        responder: oneshot::Sender<Option<Epoch>>,
    },
}

/// Runs the heartbeat loop until the process exits.
pub async fn run(cluster: Arc<Cluster>, mut messages: mpsc::UnboundedReceiver<HeartbeatInput>, peers: Arc<Peers>) {
    let mut acting = cluster.watch_metadata();
    let me = cluster.me.read().clone();
    let mut machine = Heartbeats::new(me, acting.borrow_and_update().clone());
    let pending = RefCell::new(BTreeMap::<u64, oneshot::Sender<Option<Epoch>>>::new());
    let mut next_request_id = 0;
    let mut outputs = Vec::new();

    loop {
        let wait = machine.next_tick().saturating_sub(process::monotonic());
        let due = timers::before(Instant::now() + wait, machine.early());
        let input = tokio::select! {
            () = tokio::time::sleep_until(due), if !cluster.control.is_leaving.load(Ordering::Acquire) => {
                cluster.shared.watchdog.record_progress(Thread::Heartbeat, process::monotonic());
                if cluster.control.is_leaving.load(Ordering::Acquire) {
                    continue;
                }

                let now = process::monotonic();
                let timeout = cluster.shared.failure_timeout();
                let is_replicating = cluster.shared.core.replication().transfers.is_write_in_transit(now);
                if cluster.shared.watchdog.check_busy(now, timeout) || is_replicating {
                    announce_busy(&cluster, &peers);
                }
                Input::Tick { is_fit: cluster.shared.watchdog.may_renew(now, timeout) }
            }
            // This cannot fail, because the sender lives as long as `cluster`.
            _ = acting.changed() => Input::Committed(acting.borrow_and_update().clone()),
            message = messages.recv() => match message {
                None => return,
                Some(HeartbeatInput::Machine(input)) => input,
                Some(HeartbeatInput::Heartbeat { cluster_id, node, responder }) => {
                    next_request_id += 1;
                    pending.borrow_mut().insert(next_request_id, responder);
                    Input::Heartbeat { request_id: next_request_id, cluster_id, node }
                }
            },
        };

        machine.step(process::monotonic(), input, &mut outputs);
        for output in outputs.drain(..) {
            match output {
                HeartbeatOutput::Respond { request_id, lease } => {
                    if let Some(responder) = pending.borrow_mut().remove(&request_id) {
                        // The requester may have disconnected, in which case it sends another heartbeat.
                        let _ = responder.send(lease);
                    }
                }
                HeartbeatOutput::Lease { until } => cluster.shared.core.renew_lease(until),
                HeartbeatOutput::Send { to } => drop(tasks::spawn(send(cluster.clone(), peers.clone(), to))),
                HeartbeatOutput::Confirm { round } => drop(tasks::spawn(confirm(cluster.clone(), round))),
                HeartbeatOutput::Propose(command) => {
                    let cluster = cluster.clone();
                    tasks::spawn(async move {
                        // Never forward this proposal. A new leader may have granted leases that invalidate this node's
                        // decision.
                        let Some(log) = cluster.log() else { return };
                        if let Err(error) =
                            log.propose(command, cluster.shared.failure_timeout().membership_proposal()).await
                        {
                            tracing::debug!("failed to commit a membership change: {error}");
                        }
                    });
                }
            }
        }
    }
}

/// Forwards leadership changes from the control thread to the heartbeat thread.
pub async fn follow_leadership(cluster: Arc<Cluster>, mut leadership: watch::Receiver<dcache_node_raft::Leadership>) {
    loop {
        let known = leadership.borrow_and_update().clone();
        cluster.shared.core.invalidator().set_voters(known.voters.iter().copied());
        let lead = known.is_me.then_some(LeadingTerm { term: known.term, quiet: known.quiet.unwrap_or_default() });
        cluster.beat(Input::Voters(known.voters.clone()));
        cluster.beat(Input::Leadership { leader: known.leader, lead });
        if leadership.changed().await.is_err() {
            cluster.beat(Input::Leadership { leader: None, lead: None });
            return;
        }
    }
}

/// Notifies all nodes that this one is busy, so that they keep waiting for its replies.
fn announce_busy(cluster: &Arc<Cluster>, peers: &Arc<Peers>) {
    let me = cluster.shared.id;
    cluster.shared.core.note_busy(me);

    // If the command has blocked the metadata log, another voter may be the leader without this node knowing.
    let lead = cluster.lead();
    if lead.leader == Some(me) {
        for voter in lead.voters.into_iter().filter(|voter| *voter != me) {
            tasks::spawn(send(Arc::clone(cluster), Arc::clone(peers), voter));
        }
    }

    let metadata = cluster.metadata();
    let timeout = cluster.shared.failure_timeout().heartbeat_reply();
    for node in metadata.nodes.keys().copied().filter(|node| *node != me) {
        let Some(address) = cluster.shared.book.peer_address(node) else { continue };
        let peers = Arc::clone(peers);
        // A lost notice is repeated at the next tick.
        tasks::spawn(async move { _ = peers.call_node(node, &address, &Call::Busy { node: me }, timeout).await });
    }
}

async fn send(cluster: Arc<Cluster>, peers: Arc<Peers>, to: NodeId) {
    let Some(cluster_id) = cluster.cluster_id() else { return };
    let Some(address) = cluster.shared.book.peer_address(to) else { return };

    // Read the clock before sending, because the lease is measured from this instant.
    let sent = process::monotonic();
    let clock = Some(cluster.shared.core.clock_reading());
    let call = Call::Heartbeat { cluster_id, node: cluster.me.read().clone(), clock };
    let response = peers.call_node(to, &address, &call, cluster.shared.failure_timeout().heartbeat_reply()).await;

    if let Ok(Response::Heartbeat { leader, known, lease, clock }) = response
        && known.contains_key(&to)
    {
        for (node, addresses) in known.iter().filter(|(node, _)| **node != cluster.shared.id) {
            match *node == to {
                true => cluster.shared.book.meet(*node, addresses),
                false => cluster.shared.book.learn(*node, addresses),
            }
        }
        if let Some(clock) = clock.filter(|_| leader == Some(to)) {
            cluster.shared.core.follow_clock(&clock, sent);
        }
        cluster.beat(Input::Response { sent, leads: leader == Some(to), lease });
    } else {
        cluster.shared.book.missed(to, &address);
    }
}

async fn confirm(cluster: Arc<Cluster>, round: u64) {
    let upon = match cluster.log() {
        Some(log) => {
            tokio::time::timeout(cluster.shared.failure_timeout().leader_confirmation(), log.as_confirmed_leader())
                .await
                .unwrap_or(None)
        }
        None => None,
    };
    cluster.beat(Input::Confirmed { round, upon });
}
