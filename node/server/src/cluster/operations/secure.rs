//! `cluster secure`: enables mutual TLS between nodes without downtime.
//!
//! A cluster needs this only if an earlier release formed it, or a node with `--insecure`. The leader starts the
//! operation by itself once no node has that flag or that release.
//!
//! The metadata leader drives the operation. Each stage is committed, so a new leader resumes where the previous one
//! stopped.
//!
//! ```text
//! TLS mode   action                                                    complete when
//! off        the leader creates a CA and sends each node the cluster   every node has the key and
//!            key, if it has the cluster secret; each issues its own    a certificate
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
use crate::cluster::certificates::{needs_secret_for_key, not_encrypted};
use crate::cluster::introduction::{IntroductionReply, IntroductionRequest};
use crate::cluster::operations::upgrade::plan_id;
use crate::cluster::rpc::{Call, CallError, Response};
use dcache_cluster::metadata::authority::{Authority, AuthorityChange, Renewal};
use dcache_cluster::metadata::{Command, Metadata, OperationStep};
use dcache_node_io::net::tls::authority::{ClusterKey, fingerprint, make_root};
use dcache_node_io::net::tls::handover::seal_for;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ErrorCode, NodeReport};
use dcache_protocol::level::SAFE_DEFAULTS;
use dcache_protocol::operation::{
    Balance, Operation, OperationKind, OperationState, Pace, Plan, PlanRequest, StartRequest,
};
use dcache_protocol::tls::{LinkStats, NEW_ROOT, TlsMode};
use dcache_protocol::{NodeId, NodeRecord, NodeState};
use std::sync::Arc;
use std::time::Duration;

/// Interval at which the leader of an unencrypted cluster checks whether it can secure it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl Cluster {
    /// Secures an unencrypted cluster as soon as all of its nodes allow it. Returns once the cluster is secure.
    pub async fn secure_when_possible(self: Arc<Cluster>) {
        let mut acting = self.watch_metadata();

        // The wait cannot fail, because the sender lives as long as the process.
        while acting.wait_for(|metadata| metadata.level >= SAFE_DEFAULTS && metadata.is_formed()).await.is_ok() {
            let metadata = self.metadata();
            if self.shared.is_insecure || metadata.links() == TlsMode::Required {
                self.warnings.lock().unsecured = None;
                return;
            }

            let leads = self.log().is_some_and(|log| log.leads_with_quorum());
            let obstacle = match leads && metadata.operation().is_none() {
                true => self.try_to_secure(&metadata).await.err(),
                false => None,
            };
            self.warnings.lock().unsecured = obstacle;

            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts the operation, unless a node was started with `--insecure`. An error describes what prevents it.
    async fn try_to_secure(self: &Arc<Cluster>, metadata: &Metadata) -> Result<(), String> {
        let reports = self.reports().await;
        if reports.iter().any(|report| report.insecure) {
            return Ok(());
        }

        // The operation would wait for such a node, and block the operations that could replace it.
        let is_silent = |node: &&NodeRecord| reports.iter().all(|report| report.id != node.id);
        if let Some(node) = metadata.nodes.values().find(is_silent) {
            return Err(format!("{} is not responding", node.name));
        }

        let start = async {
            let plan = self.plan(&PlanRequest::of(OperationKind::Secure)).await?;
            self.start_operation(StartRequest { plan, pace: Pace::default(), force: Vec::new() }).await
        };
        let status = start.await.map_err(|error| error.message)?;

        tracing::info!(operation = %status.id, "encrypting the peer connections");
        Ok(())
    }

    /// Fails if a running node has a different cluster secret, so that it could not be sent the cluster key.
    pub(crate) async fn require_same_secret(&self, metadata: &Metadata) -> Result<(), ApiError> {
        if !needs_secret_for_key(metadata) {
            return Ok(());
        }

        let calls = metadata.nodes.values().filter(|node| node.state == NodeState::Up).map(|node| async move {
            let address = self.shared.book.peer_address(node.id)?;
            let timeout = self.shared.failure_timeout();

            // A slow node must not delay the plan. The operation waits for it instead.
            let met = tokio::time::timeout(timeout.status(), self.meet(&address, timeout)).await.ok()?;
            matches!(met, Err(CallError::Refused { .. })).then_some(node.name.as_str())
        });
        let others: Vec<&str> = join_all(calls).await.into_iter().flatten().collect();
        if others.is_empty() {
            return Ok(());
        }

        Err(ApiError {
            code: ErrorCode::Conflict,
            message: format!(
                "the cluster secret of {} differs from that of {}",
                others.join(", "),
                self.me.read().name
            ),
            why: Some("the secret proves that the cluster key reaches the right node".into()),
            hints: vec!["restart each node with a copy of the same file: --cluster-secret-file FILE".into()],
        })
    }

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
        names.sort();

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

    // A failed proposal is retried on the next iteration. That must see this step, or it would replace a new CA and
    // its key with yet another one, and could do so for ever.
    if let Ok(Ok(epoch)) = cluster.propose(command).await {
        cluster.metadata_at(epoch).await;
    }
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
        let has_key = match needs_secret_for_key(metadata) {
            true => hand_over_by_secret(cluster, node.id, key).await,
            false => hand_over_to(cluster, node.id, key, id).await,
        };
        match has_key {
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

async fn hand_over_by_secret(cluster: &Cluster, node: NodeId, key: &ClusterKey) -> bool {
    let Some(address) = cluster.shared.book.peer_address(node) else { return false };

    let request = IntroductionRequest::TakeKey { node, key: key.clone() };
    let reply = cluster.introduce(&address, &request, cluster.shared.failure_timeout()).await;
    matches!(reply, Ok(IntroductionReply::Done))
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
