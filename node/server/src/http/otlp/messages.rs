//! Converts metrics and spans to OTLP messages (<https://opentelemetry.io/docs/specs/otlp/>).
//!
//! Metrics keep their `/metrics` names and also carry a unit. Spans and their attributes follow OpenTelemetry's
//! semantic conventions for databases.

use super::proto::{
    AnyValue, AttributeValue, Data, ExportMetricsServiceRequest, ExportTraceServiceRequest, Gauge, Histogram,
    HistogramDataPoint, InstrumentationScope, KeyValue, Metric, Number, NumberDataPoint, Resource, ResourceMetrics,
    ResourceSpans, SPAN_KIND_SERVER, STATUS_CODE_ERROR, ScopeMetrics, ScopeSpans, Span, Status, Sum,
    TEMPORALITY_CUMULATIVE,
};
use crate::cluster::Cluster;
use crate::http::metrics::{Metric as NodeMetric, MetricKind, MetricValue, Metrics, Point};
use dcache_core::{Stages, TraceParent};
use dcache_node_io::sys::process;
use dcache_protocol::VERSION;
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Span flags. `SAMPLED` marks the trace as recorded, `IS_REMOTE` marks the parent span as belonging to another
/// process, and `HAS_IS_REMOTE` marks the `IS_REMOTE` bit as valid.
const SAMPLED: u32 = 0x001;
const HAS_IS_REMOTE: u32 = 0x100;
const IS_REMOTE: u32 = 0x200;

/// A completed request that is waiting to be exported as a span.
#[derive(Clone, Debug)]
pub struct QueuedSpan {
    pub parent: Option<TraceParent>,
    pub command: &'static str,
    pub database: u16,
    pub client: String,
    pub ended_at: SystemTime,
    pub took: Duration,
    pub stages: Stages,
    pub error: Option<String>,
}

fn nanoseconds(at: SystemTime) -> u64 {
    let since = at.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_nanos()).unwrap_or(u64::MAX)
}

fn attribute(key: &str, value: AttributeValue) -> KeyValue {
    KeyValue { key: key.into(), value: Some(AnyValue { value: Some(value) }) }
}

fn text(key: &str, value: impl Into<String>) -> KeyValue {
    attribute(key, AttributeValue::String(value.into()))
}

/// Returns the resource that identifies this node. The instance id is the node name, which is unique in the cluster.
/// `configured` attributes take precedence.
pub fn resource(cluster: &Cluster, configured: &BTreeMap<String, String>) -> Resource {
    let identity = cluster.identify();
    let mut attributes = BTreeMap::from([
        ("service.name", "dcache"),
        ("service.instance.id", identity.node.name.as_str()),
        ("service.version", VERSION),
    ]);
    if identity.cluster_id.is_some() {
        attributes.insert("service.namespace", &identity.cluster_name);
    }
    attributes.extend(configured.iter().map(|(key, value)| (key.as_str(), value.as_str())));
    Resource { attributes: attributes.into_iter().map(|(key, value)| text(key, value)).collect() }
}

fn scope() -> InstrumentationScope {
    InstrumentationScope { name: "dcache".into(), version: VERSION.into() }
}

pub fn metrics(resource: Resource, metrics: &Metrics) -> ExportMetricsServiceRequest {
    let now = nanoseconds(SystemTime::now());
    let reported = metrics.0.iter().filter(|metric| !metric.points.is_empty());
    let scope_metrics =
        ScopeMetrics { scope: Some(scope()), metrics: reported.map(|sample| metric(sample, now)).collect() };
    let all = ResourceMetrics { resource: Some(resource), scope_metrics: vec![scope_metrics] };
    ExportMetricsServiceRequest { resource_metrics: vec![all] }
}

fn metric(sample: &NodeMetric, now: u64) -> Metric {
    // Counters accumulate from the start of the process.
    let since = process::started_at() * 1_000_000_000;
    let data = match sample.kind {
        MetricKind::Counter => Data::Sum(Sum {
            data_points: sample.points.iter().filter_map(|point| number(point, since, now)).collect(),
            aggregation_temporality: TEMPORALITY_CUMULATIVE,
            is_monotonic: true,
        }),
        MetricKind::Gauge | MetricKind::Untyped => {
            Data::Gauge(Gauge { data_points: sample.points.iter().filter_map(|point| number(point, 0, now)).collect() })
        }
        MetricKind::Histogram => Data::Histogram(Histogram {
            data_points: sample.points.iter().filter_map(|point| histogram(point, since, now)).collect(),
            aggregation_temporality: TEMPORALITY_CUMULATIVE,
        }),
    };
    Metric {
        name: sample.name.into(),
        description: sample.help.into(),
        unit: unit(sample.name).into(),
        data: Some(data),
    }
}

/// Returns the OpenTelemetry unit that corresponds to the unit suffix of a Prometheus metric name.
fn unit(name: &str) -> &'static str {
    let name = name.trim_end_matches("_total");
    match name.rsplit('_').next() {
        Some("seconds") => "s",
        Some("bytes") => "By",
        _ => "",
    }
}

fn labels(point: &Point) -> Vec<KeyValue> {
    point.labels.iter().map(|(label, value)| text(label, value.as_str())).collect()
}

fn number(point: &Point, since: u64, now: u64) -> Option<NumberDataPoint> {
    let value = match point.value {
        MetricValue::Whole(value) => Number::Int(i64::try_from(value).unwrap_or(i64::MAX)),
        MetricValue::Real(value) => Number::Double(value),
        MetricValue::Buckets(_) => return None,
    };
    Some(NumberDataPoint {
        attributes: labels(point),
        start_time_unix_nano: since,
        time_unix_nano: now,
        value: Some(value),
    })
}

fn histogram(point: &Point, since: u64, now: u64) -> Option<HistogramDataPoint> {
    let MetricValue::Buckets(buckets) = &point.value else { return None };
    let mut below = 0;
    let cumulative = buckets.cumulative.iter().map(|(_, count)| *count).chain([buckets.count]);
    let bucket_counts = cumulative.map(|count| count - std::mem::replace(&mut below, count)).collect();
    Some(HistogramDataPoint {
        attributes: labels(point),
        start_time_unix_nano: since,
        time_unix_nano: now,
        count: buckets.count,
        sum: Some(buckets.sum),
        bucket_counts,
        explicit_bounds: buckets.cumulative.iter().map(|(bound, _)| *bound).collect(),
    })
}

pub fn spans(resource: Resource, requests: &[QueuedSpan]) -> ExportTraceServiceRequest {
    let spans = requests.iter().map(span).collect();
    let scope_spans = ScopeSpans { scope: Some(scope()), spans };
    let all = ResourceSpans { resource: Some(resource), scope_spans: vec![scope_spans] };
    ExportTraceServiceRequest { resource_spans: vec![all] }
}

fn span(request: &QueuedSpan) -> Span {
    let operation = request.command.to_uppercase().replace('|', " ");
    let mut attributes = vec![
        text("db.system.name", "redis"),
        text("db.operation.name", operation.as_str()),
        text("db.namespace", request.database.to_string()),
    ];
    if let Some((host, port)) = request.client.rsplit_once(':') {
        attributes.push(text("client.address", host.trim_matches(['[', ']'])));
        attributes.extend(port.parse().ok().map(|port| attribute("client.port", AttributeValue::Int(port))));
    }

    let Stages { queue, run, node, replication } = request.stages;
    let stages = [
        ("dcache.queue_us", queue),
        ("dcache.run_us", run),
        ("dcache.node_us", node),
        ("dcache.copies_us", replication),
    ];
    for (key, time) in stages.into_iter().filter(|(_, time)| !time.is_zero()) {
        let us = i64::try_from(time.as_micros()).unwrap_or(i64::MAX);
        attributes.push(attribute(key, AttributeValue::Int(us)));
    }

    let mut status = None;
    if let Some(error) = &request.error {
        attributes.extend(["db.response.status_code", "error.type"].map(|key| text(key, error.as_str())));
        status = Some(Status { code: STATUS_CODE_ERROR });
    }

    let origin = if request.parent.is_some() { IS_REMOTE } else { 0 };
    Span {
        trace_id: request.parent.map_or_else(rand::random::<[u8; 16]>, |parent| parent.trace).to_vec(),
        span_id: rand::random::<[u8; 8]>().to_vec(),
        parent_span_id: request.parent.map(|parent| parent.span.to_vec()).unwrap_or_default(),
        flags: SAMPLED | HAS_IS_REMOTE | origin,
        name: operation,
        kind: SPAN_KIND_SERVER,
        start_time_unix_nano: nanoseconds(request.ended_at.checked_sub(request.took).unwrap_or(UNIX_EPOCH)),
        end_time_unix_nano: nanoseconds(request.ended_at),
        attributes,
        status,
    }
}
