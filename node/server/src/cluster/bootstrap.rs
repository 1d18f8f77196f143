//! Forms a cluster from standalone nodes.
//!
//! The coordinating node identifies and validates every node, plans the partition table, creates the cluster CA, has
//! each node adopt the cluster (issue its certificate and open its metadata log), lets the initial voters elect a
//! leader, and commits `Form` as the first log entry. Every step is idempotent, so an interrupted run is completed by
//! running it again. Validation happens before any node is changed.
//!
//! Up to the adoption, the cluster secret authenticates the nodes (`introduction.rs`). A coordinator that was started
//! with `--insecure` uses unencrypted links instead, and creates no CA.

use crate::cluster::introduction::{IntroductionReply, IntroductionRequest};
use crate::cluster::rpc::{Call, CallError, PeerIdentity, Response};
use crate::cluster::{Cluster, internal, unavailable};
use crate::config::data_dir::KnownMembership;
use dcache_cluster::control::ControlInput;
use dcache_cluster::failover::Configuration;
use dcache_cluster::metadata::authority::Authority;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata, initial_pin_rules};
use dcache_cluster::placement::{self, Assignment, Candidate};
use dcache_cluster::repair::{can_spread, voters_of};
use dcache_node_io::net::tls::authority::{ClusterKey, make_root};
use dcache_node_io::net::tls::token::Enrollment;
use dcache_node_io::sys::process::random_u64;
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::control::{ApiError, ClusterSpec, ErrorCode, InitOutcome, InitRequest, InitResult, InitShare};
use dcache_protocol::namespace::{ClusterShape, REPLICAS_MAX, is_name};
use dcache_protocol::namespace::{NamespaceDeclaration, NamespaceSpecs, merge};
use dcache_protocol::size::format_duration_ms;
use dcache_protocol::tls::TlsMode;
use dcache_protocol::{
    Addresses, FailureTimeout, LEVEL, NamespaceSpec, NodeId, NodeRecord, NodeState, Persist, SLOTS, VERSION,
};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum number of nodes in a new cluster.
const NODES_MAX: usize = 1000;

/// The instructions that make a node a member.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Adoption {
    pub membership: KnownMembership,
    /// The addresses of the members.
    pub known: BTreeMap<NodeId, Addresses>,
    /// Whether the node may discard its keys.
    pub drop_keys: bool,
    /// The cluster CA and key, unless the node has them already or the cluster is unencrypted.
    pub enrollment: Option<Enrollment>,
}

impl Cluster {
    /// Runs `cluster init`, with this node as the coordinator. This node must be listed in the spec.
    pub async fn init(self: &Arc<Cluster>, request: InitRequest) -> Result<InitResult, ApiError> {
        let _one_at_a_time = self.forming.lock().await;
        let InitRequest { spec, dry_run, drop_keys } = request;
        check_spec(&spec)?;
        if let Some(result) = already_formed(&self.metadata(), &spec)? {
            return Ok(result);
        }

        if self.me.read().addresses.peers.ends_with(":0") {
            return Err(ApiError {
                why: Some("under the name redis-server, a node opens none unless it is asked to".into()),
                hints: vec!["restart it with one: DCACHE_PEERS=127.0.0.1:7402".into()],
                ..conflict("this node has no peer port".into())
            });
        }

        // Memory limits and zones are not known yet. Neither can make a setting impossible.
        let shape = ClusterShape {
            replicas: Some(spec.replicas),
            nodes: spec.nodes.len(),
            memory_bytes: None,
            has_zones: true,
        };
        let namespaces = self.first_namespaces(&spec);
        for declaration in &spec.namespaces {
            let namespace = &namespaces[&declaration.spec.name];
            namespace.check().and_then(|()| namespace.check_fit(None, shape)).map_err(invalid)?;
        }

        let nodes = self.identify_all(&spec, drop_keys).await?;
        let records = records(&spec, &nodes);
        let candidates: Vec<Candidate> = records
            .iter()
            .map(|node| Candidate { id: node.id, weight: node.weight, zone: node.zone.clone() })
            .collect();
        let primaries = placement::place(spec.partitions, &candidates, &[]);
        let table = placement::place_replicas(&primaries, &candidates, usize::from(spec.replicas) + 1, &[]);
        let plan = shares(&records, &table);
        let cluster_id = self.cluster_id_for(&nodes)?;
        if dry_run {
            return Ok(InitResult { outcome: InitOutcome::Planned, cluster_id: String::new(), plan });
        }

        let known: BTreeMap<NodeId, Addresses> = records.iter().map(|n| (n.id, n.addresses.clone())).collect();
        let enrollment = match self.shared.is_insecure {
            true => None,
            false => Some(self.enrollment_for(cluster_id, &spec, &nodes).await?),
        };
        let authority = enrollment.as_ref().map(|enrollment| Box::new(enrollment.authority.clone()));

        let membership =
            KnownMembership { cluster_id, cluster_name: spec.name.clone(), failure_timeout: spec.failure_timeout };
        self.adopt_all(Adoption { membership, known, drop_keys, enrollment }).await?;

        let voters: Vec<NodeId> = records.iter().take(voters_of(records.len())).map(|node| node.id).collect();
        self.elect(&voters, &records).await?;

        let mine = self.identity.lock().state.standalone.clone();
        // Carry over the users from when this node was standalone.
        let users = self.identity.lock().state.own_users();
        let inherited = mine.as_ref().map(|metadata| metadata.pin_rules.clone());
        let pin_rules = initial_pin_rules(&records, inherited.unwrap_or_default());

        let form = Command::Form {
            cluster_id,
            spec: spec.clone(),
            nodes: records.clone(),
            table,
            namespaces: namespaces.into_values().collect(),
            users,
            pin_rules,
            authority,
        };
        match self.propose(form).await? {
            Ok(_) | Err(ChangeRefused::AlreadyFormed) => {}
            Err(refusal) => return Err(invalid(refusal.to_string())),
        }

        self.await_formed(&spec).await?;
        self.await_spread_voters().await;
        Ok(InitResult { outcome: InitOutcome::Formed, cluster_id: cluster_id.to_string(), plan })
    }

    /// Returns the namespaces of a new cluster: those that this node had as a standalone node, and those of `spec`.
    fn first_namespaces(&self, spec: &ClusterSpec) -> NamespaceSpecs {
        let standalone = self.identity.lock().state.standalone.as_ref().map(|metadata| metadata.namespaces.clone());
        let initial = NamespaceSpec::initial();
        let mut namespaces = standalone.unwrap_or_else(|| [(initial.name.clone(), initial)].into());

        for namespace in namespaces.values_mut().filter(|namespace| namespace.own_persist() == Some(Persist::Log)) {
            if namespace.replicas.take_if(|count| *count == 0).is_some() {
                tracing::warn!("namespace {} is replicated in a cluster, because it has a write log", namespace.name);
            }
        }
        merge(&namespaces, &spec.namespaces, &[], LEVEL)
    }

    /// Identifies all nodes concurrently and checks that each can join. Returns their identities in `spec` order.
    async fn identify_all(&self, spec: &ClusterSpec, drop_keys: bool) -> Result<Vec<PeerIdentity>, ApiError> {
        let calls = join_all(spec.nodes.iter().map(|node| self.identify_candidate(&node.peers, spec))).await;

        let mut nodes = Vec::new();
        let mut silent = Vec::new();
        for call in calls {
            match call {
                Ok(node) => nodes.push(node),
                Err(error @ (CallError::TooOld { .. } | CallError::Refused { .. })) => return Err(error.to_api()),
                Err(error) => silent.push(error.to_string()),
            }
        }

        if !silent.is_empty() {
            return Err(ApiError {
                code: ErrorCode::Unavailable,
                message: format!("{} of {} nodes are unreachable", silent.len(), spec.nodes.len()),
                why: Some(silent.join("; ")),
                hints: vec![
                    "start them with `dcache node start`, and check that the list uses their peer ports".into(),
                ],
            });
        }

        check_nodes(spec, &nodes, self.shared.id, drop_keys)?;
        Ok(nodes)
    }

    /// Identifies a node of `spec`. Fails if that node and this one must not trust each other.
    async fn identify_candidate(&self, address: &str, spec: &ClusterSpec) -> Result<PeerIdentity, CallError> {
        if self.shared.is_insecure {
            return self.identify_at(address, spec.failure_timeout).await;
        }

        let introduced = match self.meet(address, spec.failure_timeout).await {
            Ok(introduced) => introduced,
            // A node of an older release has no cluster secret. `check_nodes` rejects it because of its version.
            Err(error @ CallError::Unreachable { .. }) => match self.identify_at(address, spec.failure_timeout).await {
                Ok(identity) if identity.node.version != VERSION => return Ok(identity),
                Err(error @ CallError::TooOld { .. }) => return Err(error),
                _ => return Err(error),
            },
            Err(error) => return Err(error),
        };

        // The cluster takes this node's users, so this node's administrator must not get past another node's password.
        let is_vouched_for = match (&introduced.passwords, self.default_passwords()) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(theirs), Some(own)) => theirs.iter().any(|hash| own.contains(hash)),
        };
        if !is_vouched_for && !introduced.identity.formed {
            let why = format!(
                "{} has a password that {} lacks. Give the user default the same password on both, or both the \
                 same users",
                introduced.identity.node.name,
                self.me.read().name
            );
            return Err(CallError::Refused { address: address.into(), why });
        }
        Ok(introduced.identity)
    }

    pub(super) async fn identify_at(&self, address: &str, timeout: FailureTimeout) -> Result<PeerIdentity, CallError> {
        match self.peers.call(address, &Call::Identify, timeout.handshake()).await? {
            Response::Identity(identity) => Ok(identity),
            _ => Err(CallError::Unreachable { address: address.into(), why: "it did not identify itself".into() }),
        }
    }

    /// Returns the cluster id left by an interrupted `cluster init`, or a new random id.
    fn cluster_id_for(&self, nodes: &[PeerIdentity]) -> Result<NodeId, ApiError> {
        let begun: BTreeSet<NodeId> = nodes.iter().filter_map(|node| node.cluster_id).collect();
        match begun.into_iter().next() {
            Some(id) => Ok(id),
            None => random_u64().map(NodeId).map_err(|e| internal(format!("cannot generate a cluster id: {e}"))),
        }
    }

    /// Returns the CA that an interrupted `cluster init` has distributed, or a new one.
    ///
    /// The CA must not be replaced, because a metadata log may already hold a `Form` command that names it.
    async fn enrollment_for(
        &self,
        cluster_id: NodeId,
        spec: &ClusterSpec,
        nodes: &[PeerIdentity],
    ) -> Result<Enrollment, ApiError> {
        let begun = spec.nodes.iter().zip(nodes).filter(|(_, node)| node.cluster_id == Some(cluster_id));
        for (listed, _) in begun {
            let reply = self.introduce(&listed.peers, &IntroductionRequest::Credentials, spec.failure_timeout).await;

            if let IntroductionReply::Credentials(Some(enrollment)) = reply.map_err(|error| error.to_api())?
                && enrollment.cluster == cluster_id
            {
                return Ok(Enrollment { known: BTreeMap::new(), ..*enrollment });
            }
        }

        let key = ClusterKey::random();
        let (root, sealed_key) = make_root(cluster_id, &key).map_err(internal)?;
        let authority = Authority { root, sealed_key, links: TlsMode::Required, renewal: None };

        Ok(Enrollment { cluster: cluster_id, authority, key, known: BTreeMap::new() })
    }

    async fn adopt_all(self: &Arc<Cluster>, adoption: Adoption) -> Result<(), ApiError> {
        let others = adoption.known.iter().filter(|(id, _)| **id != self.shared.id);
        let calls = others.map(|(id, addresses)| self.ask_to_adopt(*id, &addresses.peers, &adoption));
        for result in join_all(calls).await {
            result?;
        }

        self.adopt(adoption).await
    }

    async fn ask_to_adopt(&self, node: NodeId, address: &str, adoption: &Adoption) -> Result<(), ApiError> {
        let KnownMembership { cluster_id, cluster_name, failure_timeout } = adoption.membership.clone();
        let unexpected = || unavailable("a node sent an unexpected response when asked to join the cluster".into());

        if adoption.enrollment.is_some() {
            let request = IntroductionRequest::Adopt { node, adoption: Box::new(adoption.clone()) };
            let reply = self.introduce(address, &request, failure_timeout).await;

            return match reply.map_err(|error| error.to_api())? {
                IntroductionReply::Done => Ok(()),
                IntroductionReply::Failed(error) => Err(error),
                _ => Err(unexpected()),
            };
        }

        let known = adoption.known.clone();
        let call = Call::Adopt { cluster_id, cluster_name, known, drop_keys: adoption.drop_keys, failure_timeout };
        let response = self.peers.call_node(node, address, &call, failure_timeout.disk_request()).await;

        match response.map_err(|error| error.to_api())? {
            Response::Adopted => Ok(()),
            Response::Failed(error) => Err(error),
            _ => Err(unexpected()),
        }
    }

    /// Makes this node a member of a cluster and opens its metadata log. The node serves no keys until the first entry
    /// commits.
    pub async fn adopt(self: &Arc<Cluster>, adoption: Adoption) -> Result<(), ApiError> {
        let Adoption { membership, known, drop_keys, enrollment } = adoption;
        let mine = self.identity.lock().state.cluster.clone();
        let KnownMembership { cluster_id, failure_timeout, .. } = membership;
        match mine {
            // The log is already open with the earlier value.
            Some(cluster) if cluster.cluster_id == cluster_id && cluster.failure_timeout != failure_timeout => {
                return Err(conflict(format!(
                    "an interrupted cluster init set failure-timeout {} on node {}. Repeat it with that value",
                    cluster.failure_timeout,
                    self.me.read().name
                )));
            }
            Some(cluster) if cluster.cluster_id == cluster_id => {
                return match enrollment.filter(|_| self.shared.links.mode() != TlsMode::Required) {
                    // The interrupted run was unencrypted.
                    Some(enrollment) => self.enter_with(enrollment).await,
                    None => Ok(()),
                };
            }
            Some(cluster) => {
                return Err(conflict(format!(
                    "node {} belongs to cluster {} ({})",
                    self.me.read().name,
                    cluster.cluster_name,
                    cluster.cluster_id
                )));
            }
            None => {}
        }

        if self.shared.core.items() > 0 && !drop_keys {
            return Err(holds_keys(&self.me.read().name, self.shared.core.items()));
        }

        // The certificate comes first, or a crash would leave a member that accepts unencrypted connections.
        if let Some(enrollment) = enrollment {
            self.enter_with(enrollment).await?;
        }

        {
            let mut identity = self.identity.lock();
            identity.state.cluster = Some(membership);
            identity.state.known = known.clone();
        }
        self.save_identity().await?;

        self.shared.core.set_failure_timeout(failure_timeout);
        for (id, addresses) in known.iter().filter(|(id, _)| **id != self.shared.id) {
            self.shared.book.learn(*id, addresses);
        }

        // The node's own password stays in effect until the cluster's users arrive.
        let users = self.identity.lock().state.own_users();
        // The send fails only if the process is exiting.
        let _ = self.inputs.send(ControlInput::Committed(Arc::new(Metadata { users, ..Metadata::empty() })));
        self.open_log().await
    }

    async fn elect(&self, voters: &[NodeId], records: &[NodeRecord]) -> Result<(), ApiError> {
        let log = self.log().ok_or_else(|| internal("this node has no metadata log".into()))?;
        if !voters.contains(&self.shared.id) {
            let names: Vec<&str> = records.iter().filter(|n| voters.contains(&n.id)).map(|n| n.name.as_str()).collect();
            return Err(invalid(format!(
                "send the request to one of the initial voters, which are the first nodes in the list: {}",
                names.join(", ")
            )));
        }
        match log.is_initialized().await {
            true => Ok(()),
            false => log.initialize(voters).await.map_err(|e| internal(format!("cannot start the metadata log: {e}"))),
        }
    }

    /// Waits for the leader to spread the voters across zones. The first voters are simply the first nodes in the list,
    /// so that every attempt to form the cluster starts the metadata log alike. After a timeout, a health check reports
    /// the voters.
    async fn await_spread_voters(&self) {
        let until = Instant::now() + self.shared.failure_timeout().bootstrap() / 2;
        while can_spread(&self.metadata(), &self.lead().voters.into_iter().collect()) && Instant::now() < until {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Waits until every node has applied the entry that forms the cluster.
    async fn await_formed(&self, spec: &ClusterSpec) -> Result<(), ApiError> {
        let until = Instant::now() + spec.failure_timeout.bootstrap();
        let mut late: Vec<&str> = spec.nodes.iter().map(|node| node.peers.as_str()).collect();
        loop {
            // Each response lists every node's addresses, so wait for one node before polling the others.
            if self.is_formed_at(late[0], spec).await || Instant::now() >= until {
                let mut formed =
                    join_all(late.iter().map(|address| self.is_formed_at(address, spec))).await.into_iter();
                late.retain(|_| formed.next() == Some(false));
            }
            if late.is_empty() {
                return Ok(());
            }
            if Instant::now() >= until {
                return Err(ApiError {
                    code: ErrorCode::Timeout,
                    message: "the cluster is formed, but some nodes have not applied its metadata yet".into(),
                    why: Some(format!("waiting for {}", late.join(", "))),
                    hints: vec!["watch the progress: dcache cluster status --watch".into()],
                });
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn is_formed_at(&self, address: &str, spec: &ClusterSpec) -> bool {
        self.identify_at(address, spec.failure_timeout).await.is_ok_and(|node| node.formed)
    }
}

fn check_spec(spec: &ClusterSpec) -> Result<(), ApiError> {
    if !is_name(&spec.name) {
        return Err(invalid(format!("cluster name {:?} must be 1 to 64 letters, digits, '-', '_' or '.'", spec.name)));
    }
    if !spec.partitions.is_power_of_two() || spec.partitions > SLOTS {
        return Err(invalid(format!(
            "invalid partition count {}: must be a power of two from 1 to {SLOTS}",
            spec.partitions
        )));
    }
    if spec.replicas > REPLICAS_MAX {
        return Err(invalid(format!("invalid replica count {}: must be from 0 to {REPLICAS_MAX}", spec.replicas)));
    }
    if !(1000..=7 * 24 * 3_600_000).contains(&spec.rebuild_after_ms) {
        return Err(invalid(format!(
            "invalid rebuild-after-ms {}: must be from 1000 to 604800000 (7 days)",
            spec.rebuild_after_ms
        )));
    }

    if spec.nodes.is_empty() || spec.nodes.len() > NODES_MAX {
        return Err(invalid(format!(
            "a new cluster must have 1 to {NODES_MAX} nodes, but the list has {}",
            spec.nodes.len()
        )));
    }

    let mut addresses = BTreeSet::new();
    for node in &spec.nodes {
        if !addresses.insert(&node.peers) {
            return Err(invalid(format!("{} is listed twice", node.peers)));
        }
        if node.weight.is_some_and(|weight| !(1..=10_000).contains(&weight)) {
            return Err(invalid(format!("the weight of {} must be from 1 to 10000", node.peers)));
        }
    }

    let mut names = BTreeSet::new();
    for NamespaceDeclaration { spec: namespace, .. } in &spec.namespaces {
        if !names.insert(&namespace.name) {
            return Err(invalid(format!("namespace {} is listed twice", namespace.name)));
        }
    }
    Ok(())
}

fn already_formed(metadata: &Metadata, spec: &ClusterSpec) -> Result<Option<InitResult>, ApiError> {
    let Some(cluster_id) = metadata.cluster_id else { return Ok(None) };
    let Some(before) = &metadata.spec else { return Ok(None) };

    // The file may have either the initial counts or the current ones.
    let replicas = if spec.replicas == before.replicas { before.replicas } else { metadata.replica_count() };
    let partitions = if spec.partitions == before.partitions { before.partitions } else { metadata.partitions };
    let before = &ClusterSpec { replicas, partitions, ..before.clone() };

    // The placeholder of an omitted setting can equal a value that is stated now.
    let mut namespaces = before.namespaces.iter().zip(&spec.namespaces);
    let states_no_more = namespaces.all(|(then, now)| then.omitted.is_subset(&now.omitted));
    if before == spec && states_no_more {
        let records: Vec<NodeRecord> = metadata.nodes.values().cloned().collect();
        let held = |p: &Configuration| Assignment { primary: p.holder(), backups: p.backups().collect() };
        let table: Vec<Assignment> = metadata.table.iter().map(held).collect();
        let plan = shares(&records, &table);
        let outcome = InitOutcome::AlreadyFormed;
        return Ok(Some(InitResult { outcome, cluster_id: cluster_id.to_string(), plan }));
    }

    let mut hints = vec!["running init again cannot change the settings that a cluster was created with".into()];
    if before.replicas != spec.replicas {
        hints.push(format!("to change the replica count: dcache cluster replicas {}", spec.replicas));
    }
    if before.partitions < spec.partitions {
        hints.push(format!("to split the partitions: dcache rebalance --partitions {}", spec.partitions));
    }
    Err(ApiError {
        code: ErrorCode::Conflict,
        message: format!("cluster {} (id {cluster_id}) is already initialised with different settings", metadata.name),
        why: Some(differences(before, spec).join("; ")),
        hints,
    })
}

/// Describes the fields that differ between two specs.
fn differences(before: &ClusterSpec, after: &ClusterSpec) -> Vec<String> {
    let mut found = Vec::new();

    if before.name != after.name {
        found.push(format!("name: {} -> {}", before.name, after.name));
    }
    if before.partitions != after.partitions {
        found.push(format!("partitions: {} -> {}", before.partitions, after.partitions));
    }
    if before.replicas != after.replicas {
        found.push(format!("replicas: {} -> {}", before.replicas, after.replicas));
    }
    if before.rebuild_after_ms != after.rebuild_after_ms {
        let [old, new] = [before, after].map(|spec| format_duration_ms(spec.rebuild_after_ms));
        found.push(format!("rebuild-after: {old} -> {new}"));
    }
    if before.auto_rebalance != after.auto_rebalance {
        found.push(format!("auto-rebalance: {} -> {}", before.auto_rebalance, after.auto_rebalance));
    }
    if before.failure_timeout != after.failure_timeout {
        found.push(format!("failure-timeout: {} -> {}", before.failure_timeout, after.failure_timeout));
    }

    if before.nodes != after.nodes {
        let list = |spec: &ClusterSpec| spec.nodes.iter().map(|n| n.peers.clone()).collect::<Vec<_>>().join(", ");
        let old = list(before);
        let new = list(after);
        found.push(if old == new {
            "nodes: same addresses, different settings".into()
        } else {
            format!("nodes: {old} -> {new}")
        });
    }
    if before.namespaces != after.namespaces {
        found.push("namespaces differ; change them with: dcache namespace set".into());
    }

    found
}

fn check_nodes(spec: &ClusterSpec, nodes: &[PeerIdentity], me: NodeId, drop_keys: bool) -> Result<(), ApiError> {
    if !nodes.iter().any(|node| node.node.id == me) {
        return Err(invalid("the node that received the request is not in the list".into()));
    }

    let mut ids = BTreeMap::new();
    let mut names = BTreeMap::new();
    let begun: BTreeSet<NodeId> = nodes.iter().filter_map(|node| node.cluster_id).collect();
    for (index, (node, wanted)) in nodes.iter().zip(&spec.nodes).enumerate() {
        let name = &node.node.name;
        if let Some(other) = ids.insert(node.node.id, &wanted.peers) {
            return Err(invalid(format!("{other} and {} are the same node, {name}", wanted.peers)));
        }
        if let Some(other) = names.insert(name, &wanted.peers) {
            return Err(conflict(format!(
                "{other} and {} are both named {name}; node names must be unique",
                wanted.peers
            )));
        }
        if let Some(expected) = wanted.name.as_ref().filter(|expected| *expected != name) {
            return Err(conflict(format!("{} is named {name}, not {expected}", wanted.peers)));
        }
        if let Some(error) = nodes[..index].iter().find_map(|other| address_conflict(&other.node, &node.node)) {
            return Err(error);
        }

        if node.node.version != VERSION {
            return Err(conflict(format!("{name} runs version {}, but this node runs {VERSION}", node.node.version)));
        }

        if node.formed || begun.len() > 1 {
            return Err(conflict(format!("{name} belongs to cluster {}", node.cluster_name)));
        }
        if node.items > 0 && !drop_keys {
            return Err(holds_keys(name, node.items));
        }
    }
    Ok(())
}

/// Returns an error if two nodes advertise the same cluster or peer address. Other ports may be meant for each node's
/// own machine, so `doctor` only reports them.
pub(super) fn address_conflict(one: &NodeRecord, other: &NodeRecord) -> Option<ApiError> {
    let a = &one.addresses;
    let b = &other.addresses;
    let ports = [("cluster", &a.cluster, &b.cluster), ("peer", &a.peers, &b.peers)];
    let (port, address, _) = ports.into_iter().find(|(_, a, b)| a == b)?;
    Some(ApiError {
        code: ErrorCode::Conflict,
        message: format!("{} and {} both advertise the {port} address {address}", one.name, other.name),
        why: Some("clients and nodes could reach only one of them at that address".into()),
        hints: vec!["start each node with its own address: dcache node start --bind HOST".into()],
    })
}

fn records(spec: &ClusterSpec, nodes: &[PeerIdentity]) -> Vec<NodeRecord> {
    nodes
        .iter()
        .zip(&spec.nodes)
        .map(|(node, wanted)| NodeRecord {
            weight: wanted.weight.unwrap_or(node.node.weight),
            zone: wanted.zone.clone().unwrap_or_else(|| node.node.zone.clone()),
            state: NodeState::Up,
            ..node.node.clone()
        })
        .collect()
}

fn shares(records: &[NodeRecord], table: &[Assignment]) -> Vec<InitShare> {
    records
        .iter()
        .map(|node| InitShare {
            node: node.name.clone(),
            zone: node.zone.clone(),
            address: node.addresses.cluster.clone(),
            partitions: table.iter().filter(|a| a.primary == Some(node.id)).count() as u16,
            backups: table.iter().filter(|a| a.backups.contains(&node.id)).count() as u16,
        })
        .collect()
}

fn invalid(message: String) -> ApiError {
    ApiError { code: ErrorCode::Invalid, message, why: None, hints: Vec::new() }
}

pub(super) fn conflict(message: String) -> ApiError {
    ApiError { code: ErrorCode::Conflict, message, why: None, hints: Vec::new() }
}

fn holds_keys(name: &str, items: u64) -> ApiError {
    ApiError {
        code: ErrorCode::Conflict,
        message: format!("node {name} already holds {}", dcache_protocol::text::counted(items, "key")),
        why: Some("a node must be empty to join a cluster".into()),
        hints: vec![
            "run FLUSHALL on the node first, or discard its keys: dcache cluster init --drop-keys".into(),
            "to keep the keys, run dcache export before that, and dcache import afterwards".into(),
        ],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_protocol::control::ClusterSpecNode;

    fn spec(nodes: &[&str]) -> ClusterSpec {
        ClusterSpec {
            name: "prod".into(),
            partitions: 16,
            replicas: 1,
            rebuild_after_ms: dcache_protocol::control::rebuild_after_default(),
            failure_timeout: FailureTimeout::DEFAULT,
            auto_rebalance: false,
            nodes: nodes
                .iter()
                .map(|peers| ClusterSpecNode { peers: peers.to_string(), name: None, weight: None, zone: None })
                .collect(),
            namespaces: Vec::new(),
        }
    }

    #[test]
    fn invalid_specs_are_rejected() {
        assert_eq!(check_spec(&spec(&["a:1", "b:1"])), Ok(()));
        assert!(check_spec(&spec(&["a:1", "a:1"])).is_err());
        assert!(check_spec(&spec(&[])).is_err());
        assert!(check_spec(&ClusterSpec { partitions: 12, ..spec(&["a:1"]) }).is_err());
        assert_eq!(check_spec(&ClusterSpec { partitions: 1, ..spec(&["a:1", "b:1"]) }), Ok(()));
        assert!(check_spec(&ClusterSpec { name: "a b".into(), ..spec(&["a:1"]) }).is_err());
    }

    #[test]
    fn differences_lists_changed_fields() {
        let found = differences(&spec(&["a:1"]), &ClusterSpec { partitions: 32, ..spec(&["a:1", "b:1"]) });
        assert_eq!(found, ["partitions: 16 -> 32", "nodes: a:1 -> a:1, b:1"]);
        let after = ClusterSpec { replicas: 2, rebuild_after_ms: 60_000, auto_rebalance: true, ..spec(&["a:1"]) };
        let found = differences(&spec(&["a:1"]), &after);
        assert_eq!(found, ["replicas: 1 -> 2", "rebuild-after: 5m -> 1m", "auto-rebalance: false -> true"]);
    }

    #[test]
    fn voter_count_grows_to_five_at_thirty_nodes() {
        assert_eq!([1, 2, 3, 29, 30].map(voters_of), [1, 2, 3, 3, 5]);
    }
}
