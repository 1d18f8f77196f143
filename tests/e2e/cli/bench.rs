//! `dcache bench`: its report, its cleanup, and latencies that a closed-loop benchmark would hide.

use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, code, fake, read_all, send, wait_until};
use dcache_protocol::resp::value::skip_value;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[test]
fn bench_reports_results_and_preserves_existing_keys() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let saved = home.path().join("before.json");
    let saved = saved.to_str().unwrap();
    let first = ["bench", "--duration", "1s", "--keys", "1000", "--clients", "4", "--save", saved, "-o", "json"];
    let report = node.ok(&home, &first).json();
    let number = |name: &str| report[name].as_u64().unwrap();
    assert!(number("reads") > number("writes") && number("writes") > 0, "{report}");
    assert_eq!((number("hits"), &report["errors"]), (number("reads"), &serde_json::json!({})), "{report}");
    let latency = ["p50", "p90", "p99", "p999", "longest"].map(|name| report["latencyUs"][name].as_f64().unwrap());
    assert!(latency[0] > 0.0 && latency.is_sorted(), "{report}");

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["DBSIZE"]), ":0\r\n");
    assert_eq!(client.request(&["SET", "own", "value"]), "+OK\r\n");
    let second = ["bench", "--duration", "1s", "--keys", "10", "--rate", "100", "--zipf", "1", "--compare", saved];
    let unasked = node.run(&home, &second);
    assert!(
        unasked.code == 2 && unasked.stderr.contains("already has keys (1)") && unasked.stderr.contains("--yes"),
        "{unasked:?}"
    );
    let compared = node.ok(&home, &[&second[..], &["--yes"]].concat());
    assert!(compared.text().contains("BEFORE") && compared.stderr.contains("settings differ"), "{compared:?}");
    assert_eq!(
        (client.request(&["DBSIZE"]), client.request(&["GET", "own"])),
        (":1\r\n".into(), "$5\r\nvalue\r\n".into())
    );
}

#[test]
fn interrupted_bench_reports_partial_results() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut command = node.dcache(&home);
    command.args(["bench", "--workload", "write", "--duration", "1h", "-o", "json"]);
    let mut bench = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut client = RespClient::connect(&node.gateway);
    wait_until("clients write", || (client.request(&["DBSIZE"]) != ":0\r\n").then_some(()));
    send("INT", bench.id());
    let (text, stderr) = (read_all(bench.stdout.take().unwrap()), read_all(bench.stderr.take().unwrap()));
    assert_eq!(code(bench.wait().unwrap()), 130, "{stderr}");
    let report: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert!(report["writes"].as_u64() > Some(0) && stderr.contains("expire"), "{report}\n{stderr}");
    let key = client.request(&["RANDOMKEY"]);
    let time_to_live = client.request(&["PTTL", key.lines().nth(1).unwrap()]);
    assert!(time_to_live.trim_start_matches(':').trim_end().parse::<i64>().unwrap() > 0, "{time_to_live}");
}

#[test]
fn invalid_flags_fail_before_connecting() {
    let home = Home::new();
    let closed = fake::closed(&home);
    let large = ["--clients", "1000", "--pipeline", "1000", "--size", "64MiB"];
    for wrong in [&["--clients", "0"][..], &["--duration", "25h"], &["--size", "0"], &["--zipf", "-1"], &large] {
        let outcome = home.run(&[&["bench", "--endpoint", &closed], wrong].concat());
        assert_eq!(outcome.code, 2, "{outcome:?}");
    }
    let outcome = home.run(&["bench", "--endpoint", &closed]);
    assert_eq!(outcome.code, 4, "{outcome:?}");
}

const STALL: Duration = Duration::from_secs(1);

/// Replies `:0` to every request. The 50th request stalls all connections for `STALL`.
fn respond(mut stream: TcpStream, completed: &Mutex<u32>) {
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(read @ 1..) = stream.read(&mut buffer) {
        received.extend_from_slice(&buffer[..read]);
        while let Some(request) = skip_value(&received).unwrap() {
            received.drain(..request);
            let mut completed = completed.lock().unwrap();
            *completed += 1;
            if *completed == 50 {
                std::thread::sleep(STALL);
            }
            // The client may have disconnected.
            let _ = stream.write_all(b":0\r\n");
        }
    }
}

#[test]
fn fixed_rate_latency_includes_server_stall() {
    let home = Home::new();
    let completed = Arc::new(Mutex::new(0));
    let gateway = fake::listen(move |stream| {
        let completed = completed.clone();
        std::thread::spawn(move || respond(stream, &completed));
    });
    let control = fake::control_of(&gateway, "0.1.0");
    let load = ["--workload", "write", "--clients", "4", "--pipeline", "16", "--rate", "200", "--duration", "3s"];
    let report = home.run(&[&["bench", "--endpoint", &control, "-o", "json"][..], &load].concat()).json();
    // Every scheduled request is counted, including those that were due during the stall.
    let counted = ["writes", "unsent"].map(|name| report[name].as_u64().unwrap()).iter().sum::<u64>();
    let errors = report["errors"].as_object().unwrap().values().filter_map(serde_json::Value::as_u64).sum::<u64>();
    assert_eq!(counted + errors, 600, "{report}");
    // A third of the requests were due during the stall, while all four clients were blocked. A tenth of all requests
    // therefore waited for at least 0.7 s.
    let p90 = report["latencyUs"]["p90"].as_f64().unwrap();
    assert!(p90 > 300_000.0, "{report}");
}
