//! One method for each route of the control API.

use super::{Control, LEARNED_MAX};
use crate::Error;
use crate::endpoint::{base_url, short};
use dcache_protocol::advice::Advice;
use dcache_protocol::apply::{ApplyRequest, ApplyResult};
use dcache_protocol::checks::Checkup;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::control::{
    ApiError, CallerStatus, ClusterEvent, ClusterStatus, ErrorCode, FailoverResult, InitRequest, InitResult,
    InvalidateRequest, Invalidation, List, Location, MaintenanceRequest, NamespaceStatus, NodeIdentity, NodeName,
    NodeReport, PartitionTable, RecoverResult, Reloads,
};
use dcache_protocol::encoding::to_base64_url;
use dcache_protocol::history::ClusterHistory;
use dcache_protocol::log::{LogFilterChange, LogFilters, LogLines, LogQuery};
use dcache_protocol::misses::Misses;
use dcache_protocol::namespace::{NamespaceDeclaration, PinRule, Protection, is_name};
use dcache_protocol::operation::{OperationId, OperationStatus, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::settings::{Settings, SettingsRequest, SettingsRevision};
use dcache_protocol::snapshot::{FileQuery, FileRange, SnapshotRequest, SnapshotSummary};
use dcache_protocol::source::{CompletedReset, Heartbeat, ResetRequest, SourceRecord};
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::{KeySample, LargestKeys, SlowLogReason, SlowRequests, Usage};
use reqwest::Method;

impl Control {
    /// Returns the cluster status, and records every node's control API address as a fallback.
    pub async fn cluster(&self) -> Result<ClusterStatus, Error> {
        let status: ClusterStatus = self.read("/v1/cluster").await?;
        let addresses: Vec<String> = status.nodes.iter().map(|node| self.beside(&node.addresses.control)).collect();
        let mut known = self.known();
        known.failure_timeout = status.formed.then_some(status.failure_timeout);
        for address in addresses {
            if let Ok(url) = base_url(&address)
                && !known.endpoints.contains(&url)
                && known.endpoints.len() < known.given + LEARNED_MAX
            {
                known.endpoints.push(url);
            }
        }
        drop(known);
        Ok(status)
    }

    /// Recovers the cluster on the responding node after a permanent loss of quorum.
    pub async fn recover(&self) -> Result<RecoverResult, Error> {
        self.change(Method::POST, "/v1/cluster/recover", None::<&()>).await
    }

    /// Switches a node's partitions over to their replicas.
    pub async fn failover(&self, node: &str) -> Result<FailoverResult, Error> {
        let path = self.node_path(node)?;
        self.change(Method::POST, &format!("{path}/failover"), None::<&()>).await
    }

    /// Makes a drained node eligible for partitions again. No data moves.
    pub async fn undrain(&self, node: &str) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::POST, &format!("{path}/undrain"), None::<&()>).await
    }

    /// Puts a node in maintenance until the given Unix time in milliseconds. 0 ends maintenance.
    pub async fn maintenance(&self, node: &str, until_unix_ms: u64) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::PUT, &format!("{path}/maintenance"), Some(&MaintenanceRequest { until_unix_ms })).await
    }

    /// Removes a node that is empty or down. `loses` allows dropping data that has no other replica.
    pub async fn forget(&self, node: &str, loses: bool) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::DELETE, &format!("{path}?loses={loses}"), None::<&()>).await
    }

    /// Deletes the persisted files that a node cannot read.
    pub async fn discard_files(&self, node: &str) -> Result<NodeName, Error> {
        let path = self.node_path(node)?;
        self.change(Method::POST, &format!("{path}/discard-files"), None::<&()>).await
    }

    /// Plans an operation without starting it.
    pub async fn plan(&self, request: &PlanRequest) -> Result<Plan, Error> {
        self.change(Method::POST, "/v1/plan", Some(request)).await
    }

    /// Starts a planned operation.
    pub async fn start_operation(&self, request: &StartRequest) -> Result<OperationStatus, Error> {
        self.change(Method::POST, "/v1/operations", Some(request)).await
    }

    /// Starts writing a snapshot of all keys to a directory.
    pub async fn create_snapshot(&self, request: &SnapshotRequest) -> Result<OperationStatus, Error> {
        self.change(Method::POST, "/v1/snapshots", Some(request)).await
    }

    /// Lists the snapshots in the cluster's destinations, newest first.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotSummary>, Error> {
        Ok(self.read::<List<SnapshotSummary>>("/v1/snapshots").await?.items)
    }

    /// Reads a part of a snapshot's file from a node's disk.
    pub async fn snapshot_file(&self, query: &FileQuery) -> Result<FileRange, Error> {
        let node = query.node.map(|node| format!("&node={node}")).unwrap_or_default();
        self.read(&format!("/v1/snapshots/file?path={}&offset={}{node}", escaped(&query.path), query.offset)).await
    }

    /// Lists operations, newest first.
    pub async fn operations(&self) -> Result<Vec<OperationStatus>, Error> {
        Ok(self.read::<List<OperationStatus>>("/v1/operations").await?.items)
    }

    /// Returns an operation. With `moves`, includes its moves while it is in progress.
    pub async fn operation(&self, id: OperationId, moves: bool) -> Result<OperationStatus, Error> {
        self.read(&format!("/v1/operations/{id}?moves={moves}")).await
    }

    /// Pauses a running operation.
    pub async fn pause_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/pause"), None::<&()>).await
    }

    /// Resumes a paused operation.
    pub async fn resume_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/resume"), None::<&()>).await
    }

    /// Cancels an operation and rolls back its unfinished moves.
    pub async fn cancel_operation(&self, id: OperationId) -> Result<OperationStatus, Error> {
        self.change(Method::POST, &format!("/v1/operations/{id}/cancel"), None::<&()>).await
    }

    /// Changes the rate and concurrency limits of an operation.
    pub async fn pace_operation(&self, id: OperationId, pace: &Pace) -> Result<OperationStatus, Error> {
        self.change(Method::PUT, &format!("/v1/operations/{id}/pace"), Some(pace)).await
    }

    fn node_path(&self, node: &str) -> Result<String, Error> {
        if !is_name(node) {
            return Err(Error::Malformed { endpoint: self.endpoint(), why: format!("invalid node name {node:?}") });
        }
        Ok(format!("/v1/nodes/{node}"))
    }

    /// Runs the `doctor` checks, which are more thorough than the status.
    pub async fn checkup(&self) -> Result<Checkup, Error> {
        self.read("/v1/doctor").await
    }

    /// Returns the recent metrics of every node.
    pub async fn history(&self) -> Result<ClusterHistory, Error> {
        self.read("/v1/history").await
    }

    /// Returns the causes of read misses, by namespace.
    pub async fn misses(&self) -> Result<Misses, Error> {
        self.read("/v1/misses").await
    }

    /// Returns counts of error replies, by kind, command and client.
    pub async fn client_errors(&self, limit: u16) -> Result<ClientErrors, Error> {
        self.read(&format!("/v1/errors?limit={limit}")).await
    }

    /// Returns the predicted effect of more memory, less memory or longer TTLs.
    pub async fn advice(&self) -> Result<Advice, Error> {
        self.read("/v1/advice").await
    }

    /// Returns the most requested keys of the last minute.
    pub async fn hot_keys(&self, limit: u16, namespace: Option<&str>) -> Result<Usage, Error> {
        self.read(&keys_path("hot", limit, namespace)?).await
    }

    /// Returns the most requested key groups and their memory use.
    pub async fn key_groups(&self, limit: u16, namespace: Option<&str>) -> Result<Usage, Error> {
        self.read(&keys_path("groups", limit, namespace)?).await
    }

    /// Returns the largest keys, optionally in one namespace.
    pub async fn largest_keys(&self, limit: u16, namespace: Option<&str>) -> Result<LargestKeys, Error> {
        self.read(&keys_path("largest", limit, namespace)?).await
    }

    /// Returns slow log entries from all nodes.
    pub async fn slow_requests(&self, which: SlowLogReason, limit: u16) -> Result<SlowRequests, Error> {
        let which = match which {
            SlowLogReason::Slow => "slow",
            SlowLogReason::LargeRequest => "large-request",
            SlowLogReason::LargeReply => "large-reply",
            SlowLogReason::Waited => "waited",
        };
        self.read(&format!("/v1/slowlog?which={which}&limit={limit}")).await
    }

    /// Starts or resumes the trace `id`, which the caller chooses. Returns the requests completed since the last call.
    pub async fn traced(&self, id: u64, filter: &TraceFilter) -> Result<TracedRequests, Error> {
        let TraceFilter { client, key, group, slower_us } = filter;
        let words = [("client", client), ("key", key), ("group", group)];
        let words = words.into_iter().filter_map(|(name, word)| Some(format!("&{name}={}", escaped(word.as_ref()?))));
        self.read(&format!("/v1/trace?id={id}&slowerUs={slower_us}{}", words.collect::<String>())).await
    }

    /// Returns the newest log lines of one node, or of all nodes.
    pub async fn log_lines(&self, node: Option<&str>, query: LogQuery) -> Result<LogLines, Error> {
        let LogQuery { age_ms, level, limit } = query;
        let age = age_ms.map(|age| format!("&ageMs={age}")).unwrap_or_default();
        // A valid name needs no escaping.
        let node = node.map(|name| format!("&node={name}")).unwrap_or_default();
        self.read(&format!("/v1/log?limit={limit}&level={}{age}{node}", level.as_str())).await
    }

    /// Returns each node's log filter.
    pub async fn log_filters(&self) -> Result<LogFilters, Error> {
        self.read("/v1/log-filter").await
    }

    /// Temporarily changes, or resets, the log filter of one node or of all nodes.
    pub async fn change_log_filter(&self, change: &LogFilterChange) -> Result<LogFilters, Error> {
        self.change(Method::PUT, "/v1/log-filter", Some(change)).await
    }

    /// Returns statistics of sampled keys, by namespace.
    pub async fn key_sample(&self) -> Result<KeySample, Error> {
        self.read("/v1/keys/sample").await
    }

    /// Returns the clients that sent the most requests in the last minute.
    pub async fn client_traffic(&self, limit: u16) -> Result<Usage, Error> {
        self.read(&format!("/v1/clients/traffic?limit={limit}")).await
    }

    /// Returns the primary and the stats of each partition.
    pub async fn partitions(&self) -> Result<PartitionTable, Error> {
        self.read("/v1/partitions").await
    }

    /// Returns the responding node's identity.
    pub async fn node(&self) -> Result<NodeIdentity, Error> {
        let node = self.read("/v1/node").await?;
        self.learn_failure_timeout(&node);
        Ok(node)
    }

    /// Returns the caller's identity, as authenticated by the responding node.
    pub async fn whoami(&self) -> Result<CallerStatus, Error> {
        self.read("/v1/whoami").await
    }

    /// Returns the responding node's stats.
    pub async fn report(&self) -> Result<NodeReport, Error> {
        self.read("/v1/report").await
    }

    /// Returns the cluster events that follow event `after`, oldest first.
    pub async fn events(&self, after: u64) -> Result<Vec<ClusterEvent>, Error> {
        Ok(self.read::<List<ClusterEvent>>(&format!("/v1/events?after={after}")).await?.items)
    }

    /// Returns every namespace with its stats.
    pub async fn namespaces(&self) -> Result<Vec<NamespaceStatus>, Error> {
        Ok(self.read::<List<NamespaceStatus>>("/v1/namespaces").await?.items)
    }

    /// Returns one namespace with its stats.
    pub async fn namespace(&self, name: &str) -> Result<NamespaceStatus, Error> {
        self.read(&namespace_path(name)?).await
    }

    /// Creates or replaces a namespace. Keys may lose the `accepted` protections even if the declaration does not set them.
    pub async fn set_namespace(
        &self,
        declaration: &NamespaceDeclaration,
        accepted: &[Protection],
    ) -> Result<NamespaceStatus, Error> {
        let path = namespace_path(&declaration.spec.name)? + &accept_loss_query(accepted);
        self.change(Method::PUT, &path, Some(declaration)).await
    }

    /// Deletes a namespace and returns its last status. Its keys may lose the `accepted` protections.
    pub async fn delete_namespace(&self, name: &str, accepted: &[Protection]) -> Result<NamespaceStatus, Error> {
        let path = namespace_path(name)? + &accept_loss_query(accepted);
        self.change(Method::DELETE, &path, None::<&()>).await
    }

    /// Returns the pin rules.
    pub async fn pin_rules(&self) -> Result<Vec<PinRule>, Error> {
        Ok(self.read::<List<PinRule>>("/v1/pins").await?.items)
    }

    /// Adds a pin rule, unless it exists.
    pub async fn add_pin_rule(&self, pattern: &str) -> Result<PinRule, Error> {
        self.change(Method::PUT, &format!("/v1/pins/{}", escaped(pattern)), None::<&()>).await
    }

    /// Deletes a pin rule.
    pub async fn delete_pin_rule(&self, pattern: &str) -> Result<PinRule, Error> {
        self.change(Method::DELETE, &format!("/v1/pins/{}", escaped(pattern)), None::<&()>).await
    }

    /// Invalidates keys by tag, prefix or name.
    pub async fn invalidate(&self, request: &InvalidateRequest) -> Result<Invalidation, Error> {
        self.change(Method::POST, "/v1/invalidate", Some(request)).await
    }

    /// Returns the record of a source.
    pub async fn source(&self, name: &str) -> Result<SourceRecord, Error> {
        self.read(&format!("/v1/sources/{}", escaped(name))).await
    }

    /// Creates or replaces a source, with a pending reset.
    pub async fn begin_source_reset(&self, name: &str, request: &ResetRequest) -> Result<SourceRecord, Error> {
        self.change(Method::PUT, &format!("/v1/sources/{}", escaped(name)), Some(request)).await
    }

    /// Completes a reset of a source.
    pub async fn end_source_reset(&self, name: &str, reset: &CompletedReset) -> Result<SourceRecord, Error> {
        self.change(Method::POST, &format!("/v1/sources/{}/resets", escaped(name)), Some(reset)).await
    }

    /// Reports the state of a source's follower.
    pub async fn send_source_heartbeat(&self, name: &str, heartbeat: &Heartbeat) -> Result<SourceRecord, Error> {
        self.change(Method::POST, &format!("/v1/sources/{}/heartbeat", escaped(name)), Some(heartbeat)).await
    }

    /// Deletes a source.
    pub async fn delete_source(&self, name: &str) -> Result<SourceRecord, Error> {
        self.change(Method::DELETE, &format!("/v1/sources/{}", escaped(name)), None::<&()>).await
    }

    /// Reloads the certificate files of one node, or of all nodes.
    pub async fn reload(&self, node: Option<&str>) -> Result<Reloads, Error> {
        // A valid name needs no escaping.
        let of = node.map(|name| format!("?node={name}")).unwrap_or_default();
        self.change(Method::POST, &format!("/v1/reload{of}"), None::<&()>).await
    }

    /// Returns the cluster-wide settings.
    pub async fn settings(&self) -> Result<Settings, Error> {
        self.read("/v1/settings").await
    }

    /// Returns recent changes to the settings, oldest first.
    pub async fn settings_revisions(&self) -> Result<Vec<SettingsRevision>, Error> {
        self.read::<List<SettingsRevision>>("/v1/settings/revisions").await.map(|list| list.items)
    }

    /// Changes settings and returns the result. A dry run only returns it.
    pub async fn change_settings(&self, request: &SettingsRequest) -> Result<Settings, Error> {
        self.change(Method::PUT, "/v1/settings", Some(request)).await
    }

    /// Makes namespaces, users and settings match a declaration. A dry run only returns the changes.
    pub async fn apply(&self, request: &ApplyRequest) -> Result<ApplyResult, Error> {
        self.change(Method::POST, "/v1/apply", Some(request)).await
    }

    /// Forms a cluster through the first reachable endpoint. With `dry_run`, only plans it.
    pub async fn init(&self, request: &InitRequest) -> Result<InitResult, Error> {
        self.change(Method::POST, "/v1/cluster/init", Some(request)).await
    }

    /// Returns the location of a key in a database.
    pub async fn locate(&self, database: u16, key: &[u8]) -> Result<Location, Error> {
        self.read(&format!("/v1/locate?keyBase64={}&database={database}", to_base64_url(key))).await
    }

    /// Returns `true` if the responding node is ready: `GET /readyz`.
    pub async fn is_ready(&self) -> Result<bool, Error> {
        let (_, status, _) = self.send(Method::GET, "/readyz", None, true).await?;
        Ok(status == 200)
    }

    /// Returns the responding node's metrics in the Prometheus text format: `GET /metrics`.
    pub async fn metrics(&self) -> Result<String, Error> {
        let (endpoint, status, body) = self.send(Method::GET, "/metrics", None, true).await?;
        match (status, String::from_utf8(body)) {
            (200, Ok(text)) => Ok(text),
            (status, _) => Err(Error::Malformed { endpoint: short(&endpoint), why: format!("HTTP status {status}") }),
        }
    }
}

/// Percent-encodes a query value or a path segment.
fn escaped(text: &str) -> String {
    let byte = |byte: u8| match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' => char::from(byte).to_string(),
        other => format!("%{other:02X}"),
    };
    text.bytes().map(byte).collect()
}

fn keys_path(what: &str, limit: u16, namespace: Option<&str>) -> Result<String, Error> {
    // A valid name needs no escaping.
    let namespace = namespace.map(|name| namespace_path(name).map(|_| format!("&namespace={name}"))).transpose()?;
    Ok(format!("/v1/keys/{what}?limit={limit}{}", namespace.unwrap_or_default()))
}

fn namespace_path(name: &str) -> Result<String, Error> {
    if !dcache_protocol::namespace::is_name(name) || name.bytes().all(|b| b == b'.') {
        return Err(Error::Api(ApiError {
            code: ErrorCode::Invalid,
            message: format!("invalid namespace name {name:?}"),
            why: Some(
                "a name must have 1 to 64 letters, digits, '-', '_' or '.', and cannot consist only of dots".into(),
            ),
            hints: Vec::new(),
        }));
    }
    Ok(format!("/v1/namespaces/{name}"))
}

fn accept_loss_query(accepted: &[Protection]) -> String {
    let names: Vec<&str> = accepted.iter().map(|protection| protection.name()).collect();

    if names.is_empty() { String::new() } else { format!("?acceptLoss={}", names.join(",")) }
}
