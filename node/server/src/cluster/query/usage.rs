//! Cluster-wide usage queries: hot keys, large keys, misses, errors and slow requests.
//!
//! Like `status.rs`, this module queries all nodes concurrently. `dcache_state::monitoring::usage` merges the
//! responses.

use crate::cluster::Cluster;
use crate::cluster::rpc::{Call, Response};
use dcache_node_io::sys::tasks::join_all;
use dcache_protocol::advice::Advice;
use dcache_protocol::client_errors::ClientErrors;
use dcache_protocol::control::{ApiError, ErrorCode};
use dcache_protocol::history::ClusterHistory;
use dcache_protocol::level::COMPRESSION;
use dcache_protocol::misses::{Misses, NodeMisses};
use dcache_protocol::trace::{TraceFilter, TracedRequests};
use dcache_protocol::usage::{
    KeySample, LIMIT_MAX, LargestKeys, ROWS_MAX, SampledKeys, SlowLogReason, SlowRequest, SlowRequests, Usage, UsageBy,
};
use dcache_protocol::{NodeRecord, NodeState, PartitionId};
use dcache_state::monitoring::usage::advice::{self, ClusterSetup};
use dcache_state::monitoring::usage::{self, Question, errors, groups, keys, misses};
use futures_util::future::join;
use std::sync::Arc;
use std::time::Duration;

/// Query timeout for a node that is marked down. It is short so that a hung node does not delay every response.
const DEADLINE_WHEN_DOWN: Duration = Duration::from_millis(250);

/// The responses by node name, and the names of the nodes that did not respond.
pub(crate) type NodeResponses<T> = (Vec<(String, T)>, Vec<String>);

fn unnamed<T>(responses: Vec<(String, T)>) -> Vec<T> {
    responses.into_iter().map(|(_, response)| response).collect()
}

impl Cluster {
    /// Handles a usage query from this node or a peer. It runs on a blocking thread, because scanning entries is slow
    /// and must not delay other tasks.
    pub(crate) async fn handle_usage_call(&self, call: Call) -> Response {
        let core = self.shared.core.clone();
        let task = tokio::task::spawn_blocking(move || match call {
            Call::Usage { by } => Response::Usage(core.sampled_usage(by)),
            Call::LargestKeys { count } => Response::LargestKeys(core.largest_keys(count.min(ROWS_MAX))),
            Call::SlowLog { which, count } => Response::SlowLog(core.slow_requests(which, count.min(ROWS_MAX))),
            Call::Misses => Response::Misses(core.misses()),
            Call::History => Response::History(core.history_samples()),
            Call::CompressionForecasts => Response::CompressionForecasts(core.compression_forecasts()),
            Call::Errors => Response::Errors(core.client_errors()),
            Call::Trace { id, filter } => Response::Traced(core.traced(id, filter)),
            _ => Response::SampledKeys(core.sampled_keys()),
        });
        task.await.unwrap_or_else(|error| Response::Failed(crate::cluster::internal(error.to_string())))
    }

    async fn query_all<T>(
        self: &Arc<Cluster>,
        call: Call,
        extract: impl Fn(Response) -> Option<T>,
    ) -> NodeResponses<T> {
        self.query_nodes(|_| true, call, extract).await
    }

    /// Sends `call` to the node named `node`, or to all nodes if it is `None`.
    pub(crate) async fn query_named<T>(
        self: &Arc<Cluster>,
        node: Option<&str>,
        call: Call,
        extract: impl Fn(Response) -> Option<T>,
    ) -> Result<NodeResponses<T>, ApiError> {
        let metadata = self.metadata();
        let is_requested = |record: &NodeRecord| node.is_none_or(|name| record.name == name);
        if let Some(name) = node
            && !metadata.nodes.values().any(is_requested)
        {
            return Err(ApiError {
                code: ErrorCode::NotFound,
                message: format!("no node named {name:?}"),
                why: None,
                hints: vec!["list the nodes: dcache node list".into()],
            });
        }
        Ok(self.query_nodes(is_requested, call, extract).await)
    }

    pub(crate) async fn query_nodes<T>(
        self: &Arc<Cluster>,
        is_requested: impl Fn(&NodeRecord) -> bool,
        call: Call,
        extract: impl Fn(Response) -> Option<T>,
    ) -> NodeResponses<T> {
        let metadata = self.metadata();
        let nodes = metadata.nodes.values().filter(|node| is_requested(node));
        let calls = nodes.map(|node| async { (node.name.clone(), self.query_one(node, &call).await) });

        let mut responses = Vec::new();
        let mut missing = Vec::new();
        for (name, response) in join_all(calls).await {
            match response.and_then(&extract) {
                Some(response) => responses.push((name, response)),
                None => missing.push(name),
            }
        }
        missing.sort();
        (responses, missing)
    }

    async fn query_one(self: &Arc<Cluster>, node: &NodeRecord, call: &Call) -> Option<Response> {
        if node.id == self.shared.id {
            return Some(self.handle_call(call.clone()).await);
        }

        let deadline =
            if node.state == NodeState::Up { self.shared.failure_timeout().usage_query() } else { DEADLINE_WHEN_DOWN };
        self.call(node.id, call, deadline).await.ok()
    }

    /// Returns traffic by key, key group or client (`GET /v1/keys/hot`, `/v1/keys/groups` and `/v1/clients/traffic`).
    pub async fn usage(self: &Arc<Cluster>, question: Question) -> Usage {
        self.usage_for(question, true).await
    }

    /// Like [`Cluster::usage`], for a caller that may or may not see key names. If it may not, groups are built from
    /// redacted names, because a rare key forms a group of its own.
    pub async fn usage_for(self: &Arc<Cluster>, question: Question, sees_key_names: bool) -> Usage {
        let usage = self.query_all(Call::Usage { by: question.by }, |response| match response {
            Response::Usage(usage) => Some(usage),
            _ => None,
        });
        let stored = async {
            match question.by {
                UsageBy::Groups => self.sampled_keys().await,
                UsageBy::Keys | UsageBy::Clients => (Vec::new(), Vec::new()),
            }
        };
        let ((mut usage, mut missing), (mut stored, others)) = join(usage, stored).await;
        missing.extend(others);
        missing.sort();
        missing.dedup();

        let metadata = self.metadata();
        let serving = |partition: u16| {
            let holder = metadata.table.get(PartitionId(partition).index())?.holder()?;
            metadata.nodes.get(&holder).map(|node| node.name.clone())
        };

        // Groups are merged by their redacted names. Keys are merged by their full names and redacted afterwards.
        if question.by == UsageBy::Groups && (!sees_key_names || metadata.hides_key_names()) {
            let requested = usage.iter_mut().flat_map(|(_, usage)| &mut usage.rows).map(|row| &mut row.name);
            let kept = stored.iter_mut().flat_map(|(_, stored)| &mut stored.keys).map(|key| &mut key.name);
            for name in requested.chain(kept) {
                *name = groups::hidden(name);
            }
        }

        let mut response = usage::merge(&question, unnamed(usage), unnamed(stored), missing, serving);
        if question.by == UsageBy::Keys {
            self.hide(response.items.iter_mut().map(|row| &mut row.name));
        }
        response
    }

    /// Redacts key names if the `key-names` setting hides them from operators.
    fn hide<'n>(&self, names: impl Iterator<Item = &'n mut String>) {
        if self.metadata().hides_key_names() {
            for name in names {
                *name = groups::hidden(name);
            }
        }
    }

    async fn counted_misses(self: &Arc<Cluster>) -> NodeResponses<NodeMisses> {
        let extract = |response| match response {
            Response::Misses(misses) => Some(misses),
            _ => None,
        };
        self.query_all(Call::Misses, extract).await
    }

    /// Returns the causes of cache misses across the cluster (`GET /v1/misses`).
    pub async fn misses(self: &Arc<Cluster>) -> Misses {
        let (nodes, missing) = self.counted_misses().await;
        misses::merge(unnamed(nodes), missing)
    }

    /// Returns the recent metrics of every node (`GET /v1/history`).
    pub async fn history(self: &Arc<Cluster>) -> ClusterHistory {
        let extract = |response| match response {
            Response::History(samples) => Some(samples),
            _ => None,
        };
        let (nodes, missing) = self.query_all(Call::History, extract).await;
        ClusterHistory { nodes: nodes.into_iter().collect(), missing }
    }

    /// Returns the error replies that clients have received (`GET /v1/errors`).
    pub async fn client_errors(self: &Arc<Cluster>, most: usize) -> ClientErrors {
        let extract = |response| match response {
            Response::Errors(errors) => Some(errors),
            _ => None,
        };
        let (nodes, missing) = self.query_all(Call::Errors, extract).await;
        errors::merge(unnamed(nodes), missing, most)
    }

    /// Returns the requests captured by trace `id` on all nodes, oldest first (`GET /v1/trace`).
    pub async fn traced(self: &Arc<Cluster>, id: u64, filter: TraceFilter) -> TracedRequests {
        let extract = |response| match response {
            Response::Traced(requests) => Some(requests),
            _ => None,
        };
        let (nodes, missing) = self.query_all(Call::Trace { id, filter }, extract).await;

        let mut all = TracedRequests { missing, ..TracedRequests::default() };
        for (node, requests) in nodes {
            all.left_out += requests.left_out;
            all.items.extend(requests.items.into_iter().map(|request| SlowRequest { node: node.clone(), ..request }));
        }
        all.items.sort_by_key(|request| request.at_unix_ms);
        all
    }

    /// Returns tuning advice based on the nodes' miss statistics (`GET /v1/advice`).
    pub async fn advice(self: &Arc<Cluster>) -> Advice {
        let extract = |response| match response {
            Response::CompressionForecasts(forecasts) => Some(forecasts),
            _ => None,
        };

        // Do not recommend a setting that the metadata would refuse.
        let can_compress = self.metadata().level >= COMPRESSION;
        let forecasts = self.query_nodes(|_| can_compress, Call::CompressionForecasts, extract);
        let ((nodes, mut missing), (forecasts, others)) = join(self.counted_misses(), forecasts).await;
        missing.extend(others);
        missing.sort();
        missing.dedup();

        let metadata = self.metadata();
        let namespaces: Vec<_> = metadata.namespaces.values().collect();
        let node_bytes: Vec<u64> = metadata.nodes.values().map(|node| node.memory_bytes).collect();
        let setting = ClusterSetup { namespaces: &namespaces, node_bytes: &node_bytes };
        advice::advise(unnamed(nodes), unnamed(forecasts).concat(), missing, setting)
    }

    async fn sampled_keys(self: &Arc<Cluster>) -> NodeResponses<SampledKeys> {
        let extract = |response| match response {
            Response::SampledKeys(keys) => Some(keys),
            _ => None,
        };
        self.query_all(Call::SampledKeys, extract).await
    }

    /// Returns a summary of the keys sampled on all nodes (`GET /v1/keys/sample`).
    pub async fn key_sample(self: &Arc<Cluster>) -> KeySample {
        let (nodes, missing) = self.sampled_keys().await;
        keys::summary(unnamed(nodes), missing)
    }

    /// Returns the newest `count` slow log entries across all nodes (`GET /v1/slowlog`).
    pub async fn slow_requests(self: &Arc<Cluster>, which: SlowLogReason, count: usize) -> SlowRequests {
        let extract = |response| match response {
            Response::SlowLog(requests) => Some(requests),
            _ => None,
        };
        let (nodes, missing) = self.query_all(Call::SlowLog { which, count }, extract).await;

        let of_node = |(node, requests): (String, SlowRequests)| {
            requests.items.into_iter().map(move |request| SlowRequest { node: node.clone(), ..request })
        };
        let mut items: Vec<SlowRequest> = nodes.into_iter().flat_map(of_node).collect();
        items.sort_by_key(|request| std::cmp::Reverse(request.at_unix_ms));
        items.truncate(count);
        SlowRequests { items, missing }
    }

    /// Returns the `count` largest keys, optionally in one namespace (`GET /v1/keys/largest`).
    pub async fn largest_keys(self: &Arc<Cluster>, count: usize, namespace: Option<&str>) -> LargestKeys {
        let extract = |response| match response {
            Response::LargestKeys(keys) => Some(keys),
            _ => None,
        };
        // Nodes do not filter by namespace, so fetch the maximum and filter here.
        let of_each = if namespace.is_some() { LIMIT_MAX } else { count };
        let (nodes, missing) = self.query_all(Call::LargestKeys { count: of_each }, extract).await;
        let mut largest = keys::largest(nodes, missing, count, namespace);
        self.hide(largest.items.iter_mut().map(|key| &mut key.name));
        largest
    }
}
