//! The control API over raw HTTP: health, metrics and typed errors.

use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node};
use std::io::{Read, Write};
use std::net::TcpStream;

/// Sends one request and returns the response's status and body.
fn http(node: &Node, method: &str, path: &str, body: &str) -> (u16, String) {
    http_with(node, method, path, "Host: localhost", body)
}

/// Like [`http`], with `headers` in place of the `Host` header.
fn http_with(node: &Node, method: &str, path: &str, headers: &str, body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(&node.control).unwrap();
    let head = format!(
        "{method} {path} HTTP/1.1\r\n{headers}\r\nConnection: close\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    stream.write_all(head.as_bytes()).unwrap();
    stream.write_all(body.as_bytes()).unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_string())
}

#[test]
fn openapi_description_is_served_unchanged() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);

    let (code, description) = http(&node, "GET", "/v1/openapi.json", "");
    assert_eq!(code, 200);
    assert!(description == include_str!("../../../node/server/src/http/openapi.json"));
}

#[test]
fn health_metrics_and_versioned_responses() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    client.request(&["SET", "a", "1"]);
    client.request(&["GET", "a"]);
    client.request(&["GET", "nosuch"]);
    client.request(&["INCR", "nosuch", "too", "many"]);
    assert_eq!(http(&node, "GET", "/healthz", "").0, 200);
    assert_eq!(http(&node, "GET", "/readyz", "").0, 200);
    let (code, status) = http(&node, "GET", "/v1/cluster", "");
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    assert_eq!(
        (code, status["apiVersion"].as_str(), status["kind"].as_str()),
        (200, Some("dcache/v1"), Some("ClusterStatus"))
    );
    let (_, metrics) = http(&node, "GET", "/metrics", "");
    for line in [
        "dcache_requests_total{command=\"get\",result=\"ok\"} 2",
        "dcache_hits_total{namespace=\"default\"} 1",
        "dcache_misses_total{namespace=\"default\"} 1",
        "dcache_request_duration_seconds_count{command=\"get\"} 2",
        "dcache_items 1",
        "dcache_namespace_policy_info{namespace=\"default\",eviction=\"auto\",policy=\"lru\"} 1",
        "dcache_connections 1",
        "dcache_connections_total 1",
        "dcache_connections_accepted_total 1",
    ] {
        assert!(metrics.lines().any(|seen| seen == line), "{line} is missing in\n{metrics}");
    }
    // OpenMetrics parsers strip `_total` from counter names. Family names must still be unique after that.
    let types = metrics.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let families = types.map(|(name, kind)| match kind {
        "counter" => name.strip_suffix("_total").expect("a counter's name ends with _total"),
        _ => name,
    });
    let mut seen = std::collections::BTreeSet::new();
    families.for_each(|family| assert!(seen.insert(family), "{family} is declared twice"));
}

#[test]
fn every_error_has_a_typed_code() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let code_of = |(status, body): (u16, String)| {
        let body: serde_json::Value = serde_json::from_str(&body).unwrap_or_else(|error| panic!("{error}: {body}"));
        (status, body["error"]["code"].as_str().unwrap().to_string())
    };
    let cases = [
        ("GET", "/v1/nosuch", "", 404, "NOT_FOUND"),
        ("POST", "/v1/cluster", "", 400, "INVALID"),
        ("GET", "/v1/namespaces/nosuch", "", 404, "NOT_FOUND"),
        ("PUT", "/v1/namespaces/a", "{", 400, "INVALID"),
        ("PUT", "/v1/namespaces/a", r#"{"name":"b","match":{"prefix":"b:"}}"#, 400, "INVALID"),
        ("PUT", "/v1/namespaces/a", r#"{"name":"a"}"#, 400, "INVALID"),
        ("DELETE", "/v1/namespaces/default", "", 400, "INVALID"),
        ("POST", "/v1/cluster/init", r#"{"spec":{"name":"x","nodes":[{"peers":"127.0.0.1:1"}]}}"#, 503, "UNAVAILABLE"),
    ];
    for (method, path, body, status, code) in cases {
        assert_eq!(code_of(http(&node, method, path, body)), (status, code.to_string()), "{method} {path} {body}");
    }
    // Windows editors add a byte order mark and CRLF line endings.
    let saved = "\u{feff}{\"name\":\"b\",\r\n\"match\":{\"prefix\":\"b:\"}}\r\n";
    assert_eq!(http(&node, "PUT", "/v1/namespaces/b", saved).0, 200);
}

#[test]
fn idle_connections_do_not_lock_out_clients() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    // Open more connections than the control API allows. Half of them send a partial request.
    let idle: Vec<TcpStream> = (0..300)
        .map(|number| {
            let mut stream = TcpStream::connect(&node.control).unwrap();
            if number % 2 == 0 {
                stream.write_all(b"GET /healthz HT").unwrap();
            }
            stream
        })
        .collect();
    assert_eq!(http(&node, "GET", "/healthz", "").0, 200);
    drop(idle);
}

#[test]
fn web_pages_cannot_use_the_control_api() {
    let home = Home::new();
    let (local, insecure) = (Node::start(&home, "n1", &[]), Node::start(&home, "n2", &["--insecure"]));
    for (headers, expected) in [
        ("Host: 127.0.0.1:7401", [200, 200]),
        ("Host: 127.0.0.1:7401\r\nOrigin: https://page.example", [403, 403]),
        ("Host: page.example\r\nOrigin: http://page.example", [403, 403]),
        ("Host: balancer.example", [403, 200]),
    ] {
        let statuses = [&local, &insecure].map(|node| http_with(node, "POST", "/v1/reload", headers, "").0);
        assert_eq!(statuses, expected, "{headers}");
    }
    assert_eq!(http_with(&local, "GET", "/healthz", "Host: balancer.example", "").0, 200);
}

#[test]
fn change_events_skip_bad_columns_and_accept_a_token() {
    let home = Home::new();
    let password = home.file("password", "a password\n");
    let login = ["--password-file", password.to_str().unwrap()];
    let node = Node::start(&home, "n1", &login);
    let token = node.ok(&home, &[&["token", "create", "events"][..], &login].concat()).text().trim().to_owned();
    let path = "/v1/invalidate/change?tag=%7Bafter.id%7D";
    let events = r#"[{"after":{"id":""}},{"after":"{\"id\":7}"},{"after":null}]"#;
    assert_eq!(http(&node, "POST", path, events).0, 401);
    assert_eq!(http(&node, "GET", &format!("/v1/users?token={token}"), "").0, 401);
    let (_, body) = http(&node, "POST", &format!("{path}&token={token}"), events);
    let body: serde_json::Value = serde_json::from_str(&body).unwrap();
    assert_eq!(["events", "tags", "skippedNames", "unmatchedEvents"].map(|count| &body[count]), [3, 1, 1, 1], "{body}");
}

#[test]
fn large_bodies_take_proportional_memory() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--memory", "64MiB"]);
    let peak_kib = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", node.process.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    };
    let before = peak_kib();
    let event = format!(r#"{{"after":{{"id":1,"rows":[{}0]}}}}"#, r#"{"a":1},"#.repeat(400_000));
    assert_eq!(http(&node, "POST", "/v1/invalidate/change?tag=%7Bafter.id%7D", &event).0, 200);
    let names = format!(r#"{{"keys":[{}"a"]}}"#, r#""a","#.repeat(1_000_000));
    assert_eq!(http(&node, "POST", "/v1/invalidate", &names).0, 400);
    let growth_mib = (peak_kib() - before) / 1024;
    assert!(growth_mib < 40, "{growth_mib} MiB");
}
