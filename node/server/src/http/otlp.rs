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
//! `monitoring/spans.rs` in `node/core` selects the requests that get spans, and `otlp/messages.rs` builds the
//! messages.

mod messages;
mod proto;

use crate::cluster::Cluster;
use crate::config::OtlpEndpoint;
use crate::http::metrics;
use anyhow::Context as _;
use dcache_node_io::sys::threads;
use dcache_node_io::telemetry::SpanCounts;
use messages::QueuedSpan;
use prost::Message;
use proto::ExportTraceServiceResponse;
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::redirect::Policy;
use reqwest::{StatusCode, Url};
use rustls::RootCertStore;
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

/// Timeout for a request to the collector.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_BYTES_MAX: usize = 64 << 10;

/// Maximum time that shutdown waits for the final export.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

/// Handle to the exporter thread, which runs until [`OtlpExporter::finish`] is called.
pub struct OtlpExporter {
    end: watch::Sender<bool>,
    ended: Receiver<()>,
}

impl OtlpExporter {
    /// Starts the exporter thread. Returns `None` if no endpoint is configured.
    pub fn start(endpoint: Option<OtlpEndpoint>, cluster: &Arc<Cluster>) -> anyhow::Result<Option<OtlpExporter>> {
        let Some(endpoint) = endpoint else { return Ok(None) };
        let counts = cluster.shared.spans.clone().unwrap_or_default();
        let (queue, spans) = sync_channel(QUEUED_MAX);
        let (end, ending) = watch::channel(false);
        let (ended_tx, ended) = sync_channel(1);
        let exporter = Exporter {
            http: client(&endpoint)?,
            cluster: cluster.clone(),
            spans,
            batch: Vec::new(),
            counts: counts.clone(),
            traces_to: OtlpDestination::new("spans", endpoint.traces),
            metrics_to: OtlpDestination::new("metrics", endpoint.metrics),
        };
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.context("cannot create the OpenTelemetry runtime")?;
        threads::spawn_beside("otlp", move || {
            runtime.block_on(exporter.run(ending));
            // The receiver is gone if `finish` has timed out.
            let _ = ended_tx.send(());
        })?;
        listen(cluster, queue, counts);
        Ok(Some(OtlpExporter { end, ended }))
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

fn client(endpoint: &OtlpEndpoint) -> anyhow::Result<reqwest::Client> {
    let mut builder = reqwest::Client::builder()
        .no_proxy()
        .redirect(Policy::none())
        .timeout(RESPONSE_TIMEOUT)
        .default_headers(endpoint.headers.clone())
        .user_agent(concat!("dcache/", env!("CARGO_PKG_VERSION")));
    if endpoint.traces.scheme() == "http" {
        // Use an empty root store to avoid loading the system's CA certificates, which plain HTTP does not need.
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let tls = tls.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
        builder = builder.tls_backend_preconfigured(tls);
    }
    builder.build().context("cannot create the OpenTelemetry HTTP client")
}

struct Exporter {
    http: reqwest::Client,
    cluster: Arc<Cluster>,
    spans: Receiver<QueuedSpan>,
    /// Spans that have left the queue but that the collector has not accepted yet.
    batch: Vec<QueuedSpan>,
    counts: Arc<SpanCounts>,
    traces_to: OtlpDestination,
    metrics_to: OtlpDestination,
}

impl Exporter {
    async fn run(mut self, mut ending: watch::Receiver<bool>) {
        let mut metrics_at = Instant::now();
        while !*ending.borrow_and_update() {
            if Instant::now() >= metrics_at {
                metrics_at = Instant::now() + METRICS_INTERVAL;
                self.send_metrics().await;
            }
            self.send_spans().await;
            // Wait for the next interval or for shutdown. The sender lives until the node has stopped.
            let _ = tokio::time::timeout(SPANS_INTERVAL, ending.changed()).await;
        }
        self.send_spans().await;
        self.send_metrics().await;
    }

    async fn send_metrics(&mut self) {
        let message = messages::metrics(&self.cluster, &metrics::all(&self.cluster).await);
        // Ignore failures, because the next export supersedes this one.
        let _ = self.metrics_to.send(&self.http, message.encode_to_vec()).await;
    }

    /// Sends the queued spans in batches. Stops at a retryable failure and keeps that batch for the next attempt.
    async fn send_spans(&mut self) {
        loop {
            let available = BATCH_MAX - self.batch.len();
            self.batch.extend(self.spans.try_iter().take(available));
            if self.batch.is_empty() {
                return;
            }
            let message = messages::spans(&self.cluster, &self.batch);
            let refused = match self.traces_to.send(&self.http, message.encode_to_vec()).await {
                Ok(response) => response.min(self.batch.len() as u64),
                Err(SendFailure::Later) => return,
                Err(SendFailure::Refused) => self.batch.len() as u64,
            };
            self.counts.sent.fetch_add(self.batch.len() as u64 - refused, Relaxed);
            self.counts.dropped.fetch_add(refused, Relaxed);
            self.batch.clear();
        }
    }
}

/// The URL for one signal (spans or metrics), and whether the last export to it failed.
struct OtlpDestination {
    what: &'static str,
    url: Url,
    has_failed: bool,
}

enum SendFailure {
    /// A temporary failure. The same request may succeed later.
    Later,
    Refused,
}

impl OtlpDestination {
    fn new(what: &'static str, url: Url) -> OtlpDestination {
        OtlpDestination { what, url, has_failed: false }
    }

    /// Posts a message and returns the number of spans that the collector rejected. Logs once when exports start
    /// failing, and once when they recover.
    async fn send(&mut self, http: &reqwest::Client, message: Vec<u8>) -> Result<u64, SendFailure> {
        let (what, url) = (self.what, self.url.as_str());
        let failed = match post(http, &self.url, message).await {
            Ok(refused) => {
                if std::mem::take(&mut self.has_failed) {
                    tracing::info!(url, "the OpenTelemetry collector is accepting {what} again");
                }
                return Ok(refused);
            }
            Err(failed) => failed,
        };
        let (why, failure) = failed;
        if !std::mem::replace(&mut self.has_failed, true) {
            tracing::warn!(url, why, "cannot export {what} to the OpenTelemetry collector; clients are not affected");
        }
        Err(failure)
    }
}

async fn post(http: &reqwest::Client, url: &Url, message: Vec<u8>) -> Result<u64, (String, SendFailure)> {
    let headers = HeaderMap::from_iter([(CONTENT_TYPE, "application/x-protobuf".parse().expect("a valid header"))]);
    let request = http.post(url.clone()).headers(headers).body(message);
    let mut response = request.send().await.map_err(|error| (root(&error), SendFailure::Later))?;
    match response.status() {
        StatusCode::OK => {}
        status @ (StatusCode::TOO_MANY_REQUESTS
        | StatusCode::BAD_GATEWAY
        | StatusCode::SERVICE_UNAVAILABLE
        | StatusCode::GATEWAY_TIMEOUT) => {
            return Err((format!("the collector responded with {status}"), SendFailure::Later));
        }
        status => return Err((format!("the collector responded with {status}"), SendFailure::Refused)),
    }
    let mut response_body = Vec::new();
    while let Ok(Some(bytes)) = response.chunk().await {
        response_body.extend_from_slice(&bytes);
        if response_body.len() > RESPONSE_BYTES_MAX {
            return Ok(0);
        }
    }
    // The response to a metrics export has the same fields, so one type decodes both.
    let partial = ExportTraceServiceResponse::decode(&response_body[..])
        .ok()
        .and_then(|response_body| response_body.partial_success);
    Ok(partial.map_or(0, |partial| u64::try_from(partial.rejected_spans).unwrap_or(0)))
}

/// Returns the message of the root cause of `error`, which is the most specific.
fn root(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    cause.to_string()
}
