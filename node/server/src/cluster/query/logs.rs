//! Remote access to the nodes' logs, for operators without a shell on the machines: recent lines and the log filter.

use crate::cluster::rpc::{Call, Response};
use crate::cluster::{Cluster, internal};
use dcache_node_io::telemetry::filter;
use dcache_protocol::control::ApiError;
use dcache_protocol::log::{LogFilter, LogFilterChange, LogFilters, LogLine, LogLines, LogQuery};
use std::sync::Arc;
use std::time::Duration;

/// Applies `change`, if any, to this node's log filter, and returns the filter in effect.
pub(crate) fn change_filter(change: Option<LogFilterChange>) -> Response {
    if let Some(change) = change {
        let lasts = Duration::from_millis(change.for_ms);
        if let Err(why) = filter::change(change.filter.as_deref(), lasts) {
            return Response::Failed(internal(why));
        }
        let LogFilter { filter, .. } = filter::in_force();
        match change.filter {
            Some(_) => tracing::info!(filter, "log filter changed for {lasts:?}"),
            None => tracing::info!(filter, "log filter reset to its startup value"),
        }
    }
    Response::LogFilter(filter::in_force())
}

impl Cluster {
    /// Returns the most recent log lines of one node or of all nodes, oldest first (`GET /v1/log`).
    pub async fn log_lines(self: &Arc<Cluster>, node: Option<&str>, query: LogQuery) -> Result<LogLines, ApiError> {
        let extract = |response| match response {
            Response::Log(lines) => Some(lines),
            _ => None,
        };
        let (nodes, missing) = self.query_named(node, Call::Log(query), extract).await?;
        let of_node = |(node, lines): (String, Vec<LogLine>)| {
            lines.into_iter().map(move |line| LogLine { node: node.clone(), ..line })
        };
        let mut items: Vec<LogLine> = nodes.into_iter().flat_map(of_node).collect();
        // The sort is stable, so each node's lines keep their order.
        items.sort_by_key(|line| line.at_unix_ms);
        items.drain(..items.len().saturating_sub(query.limit));
        Ok(LogLines { items, missing })
    }

    /// Reads or changes the log filter of one node or of all nodes (`GET` and `PUT /v1/log-filter`).
    pub async fn log_filters(
        self: &Arc<Cluster>,
        node: Option<&str>,
        change: Option<LogFilterChange>,
    ) -> Result<LogFilters, ApiError> {
        let extract = |response| match response {
            Response::LogFilter(filter) => Some(filter),
            _ => None,
        };
        let (nodes, missing) = self.query_named(node, Call::LogFilter { change }, extract).await?;
        let mut items: Vec<LogFilter> = nodes.into_iter().map(|(node, filter)| LogFilter { node, ..filter }).collect();
        items.sort_by(|one, other| one.node.cmp(&other.node));
        Ok(LogFilters { items, missing })
    }
}
