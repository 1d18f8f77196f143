//! `cluster secure`: enables mutual TLS between nodes without downtime.
//!
//! The metadata leader drives the operation. Each stage is committed, so a new leader resumes where the previous one
//! stopped.
//!
//! ```text
//! TLS mode   action                                                    complete when
//! off        the leader creates a CA and sends each node the cluster   every node has the key and
//!            key, encrypted for that node; each issues its own         a certificate
//!            certificate
//! optional   nodes replace their unencrypted links with encrypted      no node reports an
//!            ones, and accept both kinds                               unencrypted link
//! required   nodes accept only encrypted links
//! ```
//!
//! CA rotation is the same kind of operation with different stages: nodes trust both CAs, then issue themselves new
//! certificates, then drop the old CA. After that, a leaked copy of the old key is useless.
//!
//! The operation waits for any node that is down, because that node could not rejoin otherwise. For how a link is
//! replaced without losing requests, see `cluster/rpc/connection.rs`, and `data/forward.rs` and
//! `data/replication_link.rs` in `node/io`.

use crate::cluster::Cluster;
use crate::cluster::certificates::not_encrypted;
use crate::cluster::operations::upgrade::plan_id;
use crate::cluster::rpc::{Call, Response};
use dcache_cluster::metadata::authority::{Authority, AuthorityChange, Renewal};
use dcache_cluster::metadata::{Command, Metadata, OperationStep};
use dcache_node_io::net::tls::authority::{ClusterKey, fingerprint, make_root};
use dcache_node_io::net::tls::handover::seal_for;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, NodeReport};
use dcache_protocol::operation::{Balance, Operation, OperationKind, OperationState, Plan, PlanRequest};
use dcache_protocol::sort::ColdSort;
use dcache_protocol::tls::{LinkStats, NEW_ROOT, TlsMode};
use dcache_protocol::{NodeId, NodeRecord, NodeState};
use std::sync::Arc;

impl Cluster {
    /// Plans `cluster secure`. The plan lists every node, or none if TLS is already required and no CA rotation is
    /// requested.
    pub(crate) fn plan_secure(&self, metadata: &Metadata, request: &PlanRequest) -> Result<Plan, ApiError> {
        if request.to.as_ref().is_some_and(|to| to != NEW_ROOT || metadata.links() != TlsMode::Required) {
            return Err(not_encrypted());
        }

        let is_done = metadata.links() == TlsMode::Required && request.to.is_none();
        let nodes: Vec<&NodeRecord> = metadata.nodes.values().filter(|_| !is_done).collect();
        let down = nodes.iter().filter(|node| node.state == NodeState::Down);
        let warnings = down.map(|node| format!("{} is down; the operation will wait for it", node.name)).collect();
        let mut names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        names.cold_sort();

        Ok(Plan {
            id: plan_id(&format!("secure {:?} {names:?} {}", request.to, metadata.topology.0)),
            cluster: metadata.name.clone(),
            epoch: metadata.topology,
            kind: OperationKind::Secure,
            nodes: names,
            by: Balance::Count,
            imbalance_before: 0.0,
            imbalance_after: 0.0,
            bytes: 0,
            to: request.to.clone(),
            moves: Vec::new(),
            shares: Vec::new(),
            warnings,
        })
    }
}

/// Returns the completed and total number of stages of a `Secure` operation, or `None` for any other kind.
pub(crate) fn stages(metadata: &Metadata, operation: &Operation) -> Option<(u64, u64)> {
    let renewal = metadata.authority.as_ref().and_then(|authority| authority.renewal.as_ref());
    let done = match metadata.links() {
        _ if operation.state == OperationState::Done => 2,
        _ if matches!(renewal, Some(Renewal::Wanted | Renewal::Next { .. })) => 0,
        _ if renewal.is_some() => 1,
        TlsMode::Off => 0,
        TlsMode::Optional => 1,
        TlsMode::Required => 2,
    };
    (operation.kind == OperationKind::Secure).then_some((done, 2))
}

/// Proposes the next step of the running `Secure` operation, if there is one. Called on the leader.
pub(crate) async fn step(cluster: &Arc<Cluster>, metadata: &Metadata) {
    let running = metadata.operation().filter(|operation| operation.state == OperationState::Running);
    let running = running.filter(|operation| operation.kind == OperationKind::Secure);
    let Some(operation) = running else { return };
    let Some(id) = metadata.cluster_id else { return };

    let step = |step| Command::StepOperation { operation: operation.id, step };
    let command = match next(cluster, metadata, id).await {
        Ok(Some(change)) => Command::ChangeAuthority { change },
        Ok(None) => step(OperationStep::End { state: OperationState::Done, why: None }),
        Err(held) if operation.held.as_ref() == Some(&held) => return,
        Err(held) => step(OperationStep::Held(Some(held))),
    };

    // A failed proposal is retried on the next iteration.
    let _ = cluster.propose(command).await;
}

/// Returns the change that starts the next stage, or `None` if all stages are complete. An error describes what the
/// operation is waiting for.
async fn next(cluster: &Arc<Cluster>, metadata: &Metadata, id: NodeId) -> Result<Option<AuthorityChange>, String> {
    let Some(authority) = &metadata.authority else { return make(cluster, id).await.map(Some) };
    let nodes = || metadata.nodes.keys().copied().collect();
    let Some(key) = cluster.shared.links.key_of(id, authority.newest_key()) else {
        return match (authority.links, &authority.renewal) {
            // The leader that created this CA is gone and nothing depends on the CA yet, so create a new one.
            (TlsMode::Off, _) | (_, Some(Renewal::Next { .. })) => make(cluster, id).await.map(Some),
            _ => Err(format!("the leader, {}, has lost its cluster key", cluster.me.read().name)),
        };
    };
    if authority.links == TlsMode::Required && matches!(authority.renewal, Some(Renewal::Wanted)) {
        return make(cluster, id).await.map(Some);
    }

    // Distribute the key at every stage, because nodes may have joined since the previous one.
    hand_over_key(cluster, metadata, &key, id).await?;
    Ok(Some(match (authority.links, &authority.renewal) {
        (TlsMode::Off, _) => AuthorityChange::Links { mode: TlsMode::Optional, nodes: nodes() },
        (TlsMode::Optional, _) => {
            all_reports(cluster, metadata, |links| is_left(links, authority)).await?;
            AuthorityChange::Links { mode: TlsMode::Required, nodes: nodes() }
        }
        (TlsMode::Required, Some(Renewal::Next { .. })) => AuthorityChange::UseNext { nodes: nodes() },
        (TlsMode::Required, Some(Renewal::Before { .. })) => {
            let root = fingerprint(&authority.root);
            let has_new = |links: &LinkStats| links.certificate.as_ref().is_some_and(|own| own.root == root);
            all_reports(cluster, metadata, |links| (!has_new(links)).then(|| "has an old certificate".into())).await?;
            AuthorityChange::DropBefore { nodes: nodes() }
        }
        (TlsMode::Required, _) => return Ok(None),
    }))
}

async fn make(cluster: &Cluster, id: NodeId) -> Result<AuthorityChange, String> {
    let key = ClusterKey::random();
    let (root, sealed_key) = make_root(id, &key)?;
    // Save the key before proposing the CA. Otherwise a crash could leave a committed CA whose key no node has.
    let links = cluster.shared.links.clone();
    let saved = cluster.unblock(move || links.take_key(key)).await.map_err(|error| error.message)?;
    saved.map_err(|error| format!("cannot write cluster.key: {error}"))?;
    Ok(AuthorityChange::Make { root, sealed_key })
}

/// Sends the cluster key to every node. Each node then issues itself a certificate if it needs one.
async fn hand_over_key(
    cluster: &Arc<Cluster>,
    metadata: &Metadata,
    key: &ClusterKey,
    id: NodeId,
) -> Result<(), String> {
    let others = metadata.nodes.values().filter(|node| node.id != cluster.shared.id);
    let calls = others.map(|node| async move {
        match hand_over_to(cluster, node.id, key, id).await {
            true => None,
            false if node.state == NodeState::Down => Some(format!("{} (down)", node.name)),
            false => Some(node.name.clone()),
        }
    });
    let lacking: Vec<String> = join_all(calls).await.into_iter().flatten().collect();
    match lacking.is_empty() {
        true => cluster.follow_links_unblocked().await,
        false => Err(format!("nodes without a certificate: {}", lacking.join(", "))),
    }
}

async fn hand_over_to(cluster: &Cluster, node: NodeId, key: &ClusterKey, id: NodeId) -> bool {
    let timeout = cluster.shared.failure_timeout().request();
    let Ok(Response::Receiver { public }) = cluster.call(node, &Call::Receiver, timeout).await else {
        return false;
    };
    let Ok(sealed) = seal_for(&public, key, id) else { return false };
    matches!(cluster.call(node, &Call::TakeKey { sealed }, timeout).await, Ok(Response::HoldsKey))
}

/// Returns the reason that a node is not ready to require TLS, or `None` if it is ready.
fn is_left(links: &LinkStats, authority: &Authority) -> Option<String> {
    match links {
        links if links.mode != authority.links => Some("has not applied the new TLS mode".into()),
        links if links.plain > 0 => Some(format!("has {} unencrypted peer connections", links.plain)),
        _ => None,
    }
}

/// Succeeds if every node responds and `left` returns `None` for each. Otherwise the error lists the remaining nodes.
async fn all_reports(
    cluster: &Arc<Cluster>,
    metadata: &Metadata,
    left: impl Fn(&LinkStats) -> Option<String>,
) -> Result<(), String> {
    let calls = metadata.nodes.values().map(|node| async move { (node, cluster.report_of(node).await) });
    let describe = |(node, report): (&NodeRecord, Result<NodeReport, String>)| {
        let left = report.map_or_else(|_| Some("is not responding".into()), |report| left(&report.links));
        left.map(|left| format!("{} {left}", node.name))
    };
    let left: Vec<String> = join_all(calls).await.into_iter().filter_map(describe).collect();
    if left.is_empty() { Ok(()) } else { Err(left.join(", ")) }
}
