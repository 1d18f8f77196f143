//! OpenTelemetry export of metrics and spans, checked with a fake collector.

use dcache_harness::history::formed;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, key_of, send, status, wait_until};
use opentelemetry_proto::tonic::collector::metrics::v1::ExportMetricsServiceRequest;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::{KeyValue, any_value::Value};
use opentelemetry_proto::tonic::metrics::v1::{Metric, metric::Data, number_data_point};
use opentelemetry_proto::tonic::trace::v1::{Span, Status, span::SpanKind, status::StatusCode};
use prost::Message;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{SystemTime, UNIX_EPOCH};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";

/// A fake OTLP collector that stores the requests it receives. While `is_there` is false, it closes every connection.
#[derive(Clone, Default)]
struct Collector {
    is_there: Arc<AtomicBool>,
    /// The status and headers of the responses, if not `200 OK`.
    response: Arc<Mutex<Option<&'static str>>>,
    metrics: Arc<Mutex<Vec<ExportMetricsServiceRequest>>>,
    traces: Arc<Mutex<Vec<ExportTraceServiceRequest>>>,
}

impl Collector {
    /// Starts a collector and returns it with its URL.
    fn start(is_there: bool) -> (Collector, String) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let collector = Collector { is_there: Arc::new(is_there.into()), ..Collector::default() };
        let serving = collector.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let serving = serving.clone();
                std::thread::spawn(move || serving.serve(&stream));
            }
        });
        (collector, url)
    }

    fn serve(&self, stream: &TcpStream) {
        let mut reader = BufReader::new(stream);
        while self.is_there.load(Relaxed) {
            let (mut head, mut length) = (String::new(), 0);
            while reader.read_line(&mut head).is_ok_and(|read| read > 2) {}
            if head.is_empty() {
                return;
            }
            for line in head.to_lowercase().lines() {
                length = line.strip_prefix("content-length: ").map_or(length, |length| length.parse().unwrap());
                assert!(!line.starts_with("content-type") || line.ends_with("application/x-protobuf"), "{line}");
            }
            let mut body = vec![0; length];
            reader.read_exact(&mut body).unwrap();
            match head.split(' ').nth(1) {
                Some("/v1/metrics") => self.metrics.lock().unwrap().push(Message::decode(&body[..]).unwrap()),
                Some("/v1/traces") => self.traces.lock().unwrap().push(Message::decode(&body[..]).unwrap()),
                _ => panic!("{head}"),
            }
            let mut stream = stream;
            let response = self.response.lock().unwrap().unwrap_or("200 OK");
            stream.write_all(format!("HTTP/1.1 {response}\r\ncontent-length: 0\r\n\r\n").as_bytes()).unwrap();
        }
    }

    fn spans(&self) -> Vec<Span> {
        let traces = self.traces.lock().unwrap();
        let scopes = traces.iter().flat_map(|trace| &trace.resource_spans).flat_map(|all| &all.scope_spans);
        scopes.flat_map(|scope| scope.spans.clone()).collect()
    }
}

fn texts(attributes: &[KeyValue]) -> BTreeMap<&str, String> {
    let text = |attribute: &KeyValue| match attribute.value.clone().unwrap().value.unwrap() {
        Value::StringValue(text) => text,
        Value::IntValue(number) => number.to_string(),
        other => panic!("{other:?}"),
    };
    attributes.iter().map(|attribute| (attribute.key.as_str(), text(attribute))).collect()
}

fn nanoseconds() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_nanos() as u64
}

/// Sends a request preceded by `CLIENT TRACEPARENT`, and returns the reply.
fn traced(client: &mut RespClient, args: &[&str]) -> String {
    let parent = format!("00-{TRACE}-{PARENT}-01");
    assert_eq!(client.request(&["CLIENT", "TRACEPARENT", &parent]), "+OK\r\n");
    client.request(args)
}

#[test]
fn collector_receives_child_spans_and_all_metrics() {
    let home = Home::new();
    let (collector, url) = Collector::start(true);
    let node = |name: &str| Node::start(&home, name, &["--otlp-endpoint", &url]);
    let nodes = formed(&home, vec![node("n1"), Node::start(&home, "n2", &[])], 1);
    let cluster = status(&home, &nodes[0]);
    let [here, there] = ["n1", "n2"].map(|name| key_of(&cluster, name, "s:secret"));
    let begun = nanoseconds();
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(traced(&mut client, &["SET", &here, "hidden"]), "+OK\r\n");
    assert_eq!(traced(&mut client, &["GET", &there]), "$-1\r\n");
    assert!(traced(&mut client, &["INCR", &here]).starts_with("-ERR"));
    client.request(&["GET", &here]);
    let listed = nodes[0].ok(&home, &["metrics", "list", "-o", "json"]).json();
    // Pending telemetry is flushed before the node exits.
    send("TERM", nodes[0].process.id());
    wait_until("the node has exited", || nodes[0].log().contains("stopped, bye").then_some(()));

    // On a busy machine, slow requests may have produced other spans.
    let mut spans = collector.spans();
    spans.retain(|span| !span.parent_span_id.is_empty());
    let name = |span: &Span| (span.name.clone(), texts(&span.attributes).remove("db.response.status_code"));
    let output: Vec<_> = spans.iter().map(name).collect();
    assert_eq!(output, [("SET".into(), None), ("GET".into(), None), ("INCR".into(), Some("ERR".into()))]);
    for span in &spans {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        assert_eq!((hex(&span.trace_id), hex(&span.parent_span_id)), (TRACE.into(), PARENT.into()));
        assert!(span.span_id.len() == 8 && span.kind == SpanKind::Server as i32);
        assert_eq!(span.flags, 0x301, "sampled, with a remote parent");
        assert_eq!(span.status.as_ref().map(Status::code), (span.name == "INCR").then_some(StatusCode::Error));
        // Span times are derived from this machine's clock, so they can be compared with the test's.
        assert!(begun <= span.end_time_unix_nano && span.end_time_unix_nano <= nanoseconds(), "{span:?}");
        assert!(span.start_time_unix_nano <= span.end_time_unix_nano);
        let texts = texts(&span.attributes);
        assert_eq!((&*texts["db.system.name"], &*texts["db.operation.name"]), ("redis", &*span.name));
        assert_eq!((&*texts["db.namespace"], &*texts["client.address"]), ("0", "127.0.0.1"));
        assert!(!format!("{span:?}").contains("secret") && !format!("{span:?}").contains("hidden"));
    }
    // A strong write waits for its replica. A read of a remote key waits for the other node.
    assert!(texts(&spans[0].attributes).contains_key("dcache.copies_us"), "{:?}", spans[0]);
    assert!(texts(&spans[1].attributes).contains_key("dcache.node_us"), "{:?}", spans[1]);

    let last = collector.metrics.lock().unwrap().last().unwrap().resource_metrics[0].clone();
    let resource = last.resource.unwrap();
    let resource = texts(&resource.attributes);
    let named = ["service.name", "service.namespace", "service.instance.id"].map(|name| &*resource[name]);
    assert_eq!(named, ["dcache", "trio", "n1"]);
    let scope = last.scope_metrics[0].scope.as_ref().unwrap();
    assert_eq!((&*scope.name, &scope.version), ("dcache", &resource["service.version"]));
    let metrics = &last.scope_metrics[0].metrics;
    metrics.iter().for_each(is_valid);
    // Every metric in `/metrics` is exported. Gauges are skipped, because some disappear once the node has switched its
    // partitions over. The metrics of sources have no series, because this cluster has no source.
    for metric in listed["items"].as_array().unwrap().iter().filter(|metric| metric["type"] != "gauge") {
        let name = metric["name"].as_str().unwrap();
        let has_series = !name.starts_with("dcache_source_");
        assert_eq!(metrics.iter().any(|sent| sent.name == name), has_series, "{metric}");
    }
    for gauge in ["dcache_memory_limit_bytes", "dcache_connections", "process_start_time_seconds"] {
        assert!(metrics.iter().any(|sent| sent.name == gauge), "{gauge}");
    }
    let requests = metrics.iter().find(|metric| metric.name == "dcache_requests_total").unwrap();
    let Some(Data::Sum(sum)) = &requests.data else { panic!("{requests:?}") };
    let sets = sum.data_points.iter().find(|point| {
        let labels = texts(&point.attributes);
        (&*labels["command"], &*labels["result"]) == ("set", "ok")
    });
    assert_eq!(sets.unwrap().value, Some(number_data_point::Value::AsInt(1)));
}

/// Asserts that `metric` meets the requirements of OTLP.
fn is_valid(metric: &Metric) {
    let unit = match metric.name.trim_end_matches("_total") {
        name if name.ends_with("_seconds") => "s",
        name if name.ends_with("_bytes") => "By",
        _ => "",
    };
    assert_eq!(metric.unit, unit, "{}", metric.name);
    assert!(!metric.description.is_empty());
    let now = nanoseconds();
    match metric.data.as_ref().unwrap() {
        Data::Gauge(gauge) => assert!(gauge.data_points.iter().all(|point| point.time_unix_nano <= now)),
        Data::Sum(sum) => {
            assert!(sum.is_monotonic && sum.aggregation_temporality == 2, "{metric:?}");
            assert!(sum.data_points.iter().all(|point| point.start_time_unix_nano < point.time_unix_nano));
        }
        Data::Histogram(histogram) => {
            assert_eq!(histogram.aggregation_temporality, 2);
            for point in &histogram.data_points {
                assert_eq!(point.bucket_counts.len(), point.explicit_bounds.len() + 1);
                assert_eq!(point.bucket_counts.iter().sum::<u64>(), point.count);
                assert!(point.explicit_bounds.is_sorted() && point.sum.unwrap() >= 0.0);
            }
        }
        other => panic!("{other:?}"),
    }
}

#[test]
#[cfg(feature = "volume")]
fn unavailable_collector_does_not_block_requests() {
    const REQUESTS: usize = 6000;
    let home = Home::new();
    let (collector, url) = Collector::start(false);
    let node = Node::start(&home, "n1", &["--otlp-endpoint", &url]);
    let mut client = RespClient::connect(&node.gateway);
    // Slow requests would produce spans that this test does not count.
    assert_eq!(client.request(&["CONFIG", "SET", "slowlog-log-slower-than", "-1"]), "+OK\r\n");
    let count_in_log = |text: &str| node.log().matches(text).count();
    wait_until("the failed metrics export is logged", || (count_in_log("cannot export metrics") == 1).then_some(()));
    for _ in 0..REQUESTS {
        traced(&mut client, &["PING"]);
    }
    let count = |result: &str| {
        let metrics = node.ok(&home, &["stats", "--prometheus"]);
        let line = format!("dcache_spans_total{{result=\"{result}\"}} ");
        metrics.text().lines().find_map(|text| text.strip_prefix(&line)).unwrap().parse::<usize>().unwrap()
    };
    // Spans are exported periodically, and all of these may have been queued before the first attempt.
    wait_until("the failed span export is logged", || (count_in_log("cannot export spans") == 1).then_some(()));
    let dropped = count("dropped");
    assert!(0 < dropped && dropped < REQUESTS, "{dropped}");
    collector.is_there.store(true, Relaxed);
    wait_until("the others arrive", || (collector.spans().len() == REQUESTS - dropped).then_some(()));
    wait_until("they are counted", || (count("sent") == REQUESTS - dropped).then_some(()));
    assert_eq!((count_in_log("cannot export spans"), count_in_log("is accepting spans again")), (1, 1));
}

#[test]
fn invalid_endpoint_is_rejected_before_startup() {
    let home = Home::new();
    let file = home.file("node.yaml", "otlp-endpoint: collector:4318\n");
    let file = file.to_string_lossy();
    let refused = home.run(&["node", "start", "--check", "-f", &file]);
    assert_eq!(refused.code, 2);
    assert!(refused.stderr.contains("invalid OTLP endpoint \"collector:4318\""), "{refused:?}");
    assert!(refused.stderr.contains("http://127.0.0.1:4318"), "{refused:?}");
    let file = home.file("node.yaml", "otlp-endpoint: http://127.0.0.1:4318\n");
    home.ok(&["node", "start", "--check", "-f", &file.to_string_lossy()]);
}

#[test]
fn exporter_follows_retry_after_and_resource_variables() {
    let home = Home::new();
    let (collector, url) = Collector::start(true);
    *collector.response.lock().unwrap() = Some("429 Too Many Requests\r\nretry-after: 600");
    let mut command = home.dcache();
    command.env("OTEL_SERVICE_NAME", "sessions").env("OTEL_RESOURCE_ATTRIBUTES", "service.name=other,team=a%20b");
    let mut node = Node::start_at(&home, "n1", command, [home.host(); 4], &["--otlp-endpoint", &url]);
    traced(&mut RespClient::connect(&node.gateway), &["PING"]);
    wait_until("the span export is throttled", || node.log().contains("cannot export spans").then_some(()));
    // Even the final export at shutdown must wait.
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);
    let traces = collector.traces.lock().unwrap();
    assert_eq!((traces.len(), collector.metrics.lock().unwrap().len()), (1, 1));
    let resource = texts(&traces[0].resource_spans[0].resource.as_ref().unwrap().attributes);
    assert_eq!((&*resource["service.name"], &*resource["team"]), ("sessions", "a b"));
}

#[test]
fn any_successful_status_counts_as_accepted() {
    for status in ["202 Accepted", "204 No Content"] {
        let home = Home::new();
        let (collector, url) = Collector::start(true);
        *collector.response.lock().unwrap() = Some(status);
        let mut node = Node::start(&home, "n1", &["--otlp-endpoint", &url]);
        traced(&mut RespClient::connect(&node.gateway), &["PING"]);
        wait_until("the span is exported", || (!collector.spans().is_empty()).then_some(()));
        send("TERM", node.process.id());
        assert_eq!(node.process.wait(), 0);
        assert!(!node.log().contains("cannot export"), "{status}: {}", node.log());
    }
}

#[test]
fn missing_ca_certificates_do_not_stop_the_node() {
    let home = Home::new();
    let mut command = home.dcache();
    command.env("SSL_CERT_FILE", home.file("empty.pem", ""));
    let url = format!("https://{}", home.free_address());
    let node = Node::start_at(&home, "n1", command, [home.host(); 4], &["--otlp-endpoint", &url]);
    assert!(node.ok(&home, &["cluster", "status"]).text().contains("--otlp-endpoint is ignored"));
}
