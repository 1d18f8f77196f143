//! Exports metrics and spans to an OpenTelemetry collector using OTLP over HTTP, if `otlp-endpoint` is set.
//!
//! ```text
//! completed request ─► bounded queue ─► `otlp` thread ─► POST …/v1/traces, every second if there are spans
//! values of /metrics ─────────────────► `otlp` thread ─► POST …/v1/metrics, every 15 s
//! ```
//!
//! Clients never wait for the collector. While it is unavailable, spans stay in the queue, and those that do not fit
//! are dropped and counted. Metrics need no queue, because each export supersedes the previous one.
//!
//! `monitoring/spans.rs` in `node/core` selects the requests that get spans, `otlp/messages.rs` builds the messages,
//! and `otlp/destination.rs` sends them.

mod destination;
mod messages;
mod proto;

use crate::cluster::Cluster;
use crate::config::OtlpEndpoint;
use crate::http::metrics;
use dcache_node_io::sys::{process, threads};
use dcache_node_io::telemetry::SpanCounts;
use dcache_protocol::control::Job;
use destination::{Destination, SendFailure};
use messages::QueuedSpan;
use prost::Message;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::watch;

/// Maximum number of spans waiting to be sent.
const QUEUED_MAX: usize = 4096;
const BATCH_MAX: usize = 512;

const SPANS_INTERVAL: Duration = Duration::from_secs(1);
const METRICS_INTERVAL: Duration = Duration::from_secs(15);

/// Maximum time that shutdown waits for the final export.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle to the exporter thread, which runs until [`OtlpExporter::finish`] is called.
pub struct OtlpExporter {
    end: watch::Sender<bool>,
    ended: Receiver<()>,
}

impl OtlpExporter {
    /// Starts the exporter thread. The error is a warning for the operator.
    pub fn start(endpoint: OtlpEndpoint, cluster: &Arc<Cluster>) -> Result<OtlpExporter, String> {
        let failed = |error: std::io::Error| format!("--otlp-endpoint is ignored: cannot start the exporter: {error}");
        let counts = cluster.shared.spans.clone().unwrap_or_default();
        let (queue, spans) = sync_channel(QUEUED_MAX);
        let (end, ending) = watch::channel(false);
        let (ended_tx, ended) = sync_channel(1);
        let exporter = Exporter {
            http: endpoint.client()?,
            attributes: endpoint.attributes,
            cluster: cluster.clone(),
            spans,
            batch: Vec::new(),
            counts: counts.clone(),
            traces_to: Destination::new("spans", endpoint.traces),
            metrics_to: Destination::new("metrics", endpoint.metrics),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(failed)?;
        threads::spawn_beside("otlp", move || {
            runtime.block_on(exporter.run(ending));
            // The receiver is gone if `finish` has timed out.
            let _ = ended_tx.send(());
        })
        .map_err(failed)?;
        listen(cluster, queue, counts);
        Ok(OtlpExporter { end, ended })
    }

    /// Stops the exporter, and waits up to [`FINISH_TIMEOUT`] for it to send the remaining data.
    pub fn finish(self) {
        self.end.send_replace(true);
        let _ = self.ended.recv_timeout(FINISH_TIMEOUT);
    }
}

/// Registers a callback that queues each span, or counts it as dropped if the queue is full.
fn listen(cluster: &Cluster, queue: SyncSender<QueuedSpan>, counts: Arc<SpanCounts>) {
    cluster.shared.core.on_span(move |span| {
        let span = QueuedSpan {
            parent: span.parent,
            command: span.command,
            database: span.database,
            client: span.client.into(),
            ended_at: SystemTime::now(),
            took: span.took,
            stages: span.stages,
            error: span.error.map(str::to_owned),
        };
        if queue.try_send(span).is_err() {
            counts.dropped.fetch_add(1, Relaxed);
        }
    });
}

struct Exporter {
    http: reqwest::Client,
    /// The configured resource attributes.
    attributes: BTreeMap<String, String>,
    cluster: Arc<Cluster>,
    spans: Receiver<QueuedSpan>,
    /// Spans that have left the queue but that the collector has not accepted yet.
    batch: Vec<QueuedSpan>,
    counts: Arc<SpanCounts>,
    traces_to: Destination,
    metrics_to: Destination,
}

impl Exporter {
    async fn run(mut self, mut ending: watch::Receiver<bool>) {
        let mut metrics_at = Instant::now();
        while !*ending.borrow_and_update() {
            if Instant::now() >= metrics_at && self.metrics_to.is_ready(false) {
                metrics_at = Instant::now() + METRICS_INTERVAL;
                self.send_metrics().await;
            }
            if self.traces_to.is_ready(false) {
                self.send_spans().await;
            }
            // Wait for the next interval or for shutdown. The sender lives until the node has stopped.
            let _ = tokio::time::timeout(SPANS_INTERVAL, ending.changed()).await;
        }
        if self.traces_to.is_ready(true) {
            self.send_spans().await;
        }
        if self.metrics_to.is_ready(true) {
            self.send_metrics().await;
        }
    }

    async fn send_metrics(&mut self) {
        let resource = messages::resource(&self.cluster, &self.attributes);
        let message = messages::metrics(resource, &metrics::all(&self.cluster).await);
        // A failed export is not repeated, because the next one supersedes it.
        let _ = self.metrics_to.send(&self.http, message.encode_to_vec()).await;
        let result = self.metrics_to.error.clone().map_or(Ok(()), Err);
        self.cluster.shared.core.jobs().record(Job::OtlpExport, process::unix_ms(), result);
    }

    /// Sends the queued spans in batches. Stops at a retryable failure and keeps that batch for the next attempt.
    async fn send_spans(&mut self) {
        loop {
            let available = BATCH_MAX - self.batch.len();
            self.batch.extend(self.spans.try_iter().take(available));
            if self.batch.is_empty() {
                return;
            }
            let message = messages::spans(messages::resource(&self.cluster, &self.attributes), &self.batch);
            let refused = match self.traces_to.send(&self.http, message.encode_to_vec()).await {
                Ok(response) => response.min(self.batch.len() as u64),
                Err(SendFailure::Later(_)) => return,
                Err(SendFailure::Refused) => self.batch.len() as u64,
            };
            self.counts.sent.fetch_add(self.batch.len() as u64 - refused, Relaxed);
            self.counts.dropped.fetch_add(refused, Relaxed);
            self.batch.clear();
        }
    }
}
