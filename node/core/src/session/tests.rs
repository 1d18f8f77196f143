//! Tests of a session's input and output: framing, pipelining, protocol errors and statistics.

mod held;
mod hidden;
mod order;
mod plain;
mod refused;
mod tracking;
mod waits;

use super::*;
use crate::tests::fixture::{self, Cluster};
use dcache_protocol::resp::value::encode_request;
use dcache_state::monitoring::stats::CommandOutcome;

fn request(args: &[&str]) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_request(args, &mut bytes);
    bytes
}

#[test]
fn replies_are_independent_of_input_fragmentation() {
    let pipeline: Vec<u8> = [
        request(&["SET", "k", "v1"]),
        b"GET k\r\n".to_vec(),
        request(&["GET", "none"]),
        b"\r\n*0\r\n".to_vec(),
        request(&["APPEND", "k", "\r\n*1"]),
        b"get \"k\"\r\n".to_vec(),
        request(&["DEL", "k"]),
    ]
    .concat();
    let expected = "+OK\r\n$2\r\nv1\r\n$-1\r\n:6\r\n$6\r\nv1\r\n*1\r\n:1\r\n";
    let cluster = Cluster::new(1);
    for (cut, is_read_early) in (0..=pipeline.len()).flat_map(|cut| [(cut, false), (cut, true)]) {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        if is_read_early {
            client.session.read_early(&client.node, &pipeline[..cut]);
        }
        let mut replies = client.send(&pipeline[..cut]);
        replies.extend(client.send(&pipeline[cut..]));
        assert_eq!(String::from_utf8_lossy(&replies), expected, "cut at {cut}, read early: {is_read_early}");
    }
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let replies: Vec<u8> = pipeline.iter().flat_map(|byte| client.send(&[*byte])).collect();
    assert_eq!(String::from_utf8_lossy(&replies), expected, "byte by byte");
}

#[test]
fn only_complete_requests_are_consumed() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let bytes = [request(&["PING"]), request(&["ECHO", "hello"])].concat();
    let mut out = Vec::new();
    let advance = client.session.advance(&client.node, &bytes[..bytes.len() - 3], &mut out);
    assert_eq!(advance.consumed, request(&["PING"]).len());
    assert!(matches!(advance.step, Step::NeedInput { wanted: 3 }), "{:?}", advance.step);
    assert_eq!(out, b"+PONG\r\n");
    let advance = client.session.advance(&client.node, &bytes[advance.consumed..], &mut out);
    assert_eq!(advance.consumed, request(&["ECHO", "hello"]).len());
    assert_eq!(out, b"+PONG\r\n$5\r\nhello\r\n");
}

#[test]
fn full_output_stops_session_until_written() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let value = "x".repeat(40_000);
    client.call(&["SET", "big", &value]);
    let pipeline = request(&["GET", "big"]).repeat(10);
    let (mut consumed, mut replies, mut stops) = (0, 0, 0);
    loop {
        let mut out = Vec::new();
        let advance = client.session.advance(&client.node, &pipeline[consumed..], &mut out);
        consumed += advance.consumed;
        replies += out.len();
        assert!(out.len() < OUTPUT_BYTES_MAX + 40_100, "the output exceeds the limit by at most one reply");
        match advance.step {
            Step::OutputFull => stops += 1,
            Step::NeedInput { .. } => break,
            other => panic!("{other:?}"),
        }
    }
    assert_eq!((consumed, replies), (pipeline.len(), 10 * (40_000 + "$40000\r\n\r\n".len())));
    assert_eq!(stops, 5);
}

#[test]
fn pipelined_requests_see_earlier_state_changes() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let lines =
        ["SELECT 1", "SET k one", "SELECT 0", "GET k", "SET k zero", "SELECT 1", "GET k", "HELLO 3", "GET none"];
    let replies = client.send((lines.join("\r\n") + "\r\n").as_bytes());
    let replies = String::from_utf8_lossy(&replies);
    assert!(replies.starts_with("+OK\r\n+OK\r\n+OK\r\n$-1\r\n+OK\r\n+OK\r\n$3\r\none\r\n%"), "{replies}");
    assert!(replies.ends_with("\r\n_\r\n"), "{replies}");
}

#[test]
fn long_pipeline_is_fully_answered_and_counted() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let (here, there) = (fixture::key_of(0, 3, 0), fixture::key_of(1, 3, 0));
    client.run(&format!("SET {here} word"));
    let mut pipeline = Vec::new();
    let mut expected = String::new();
    for n in 0..1000 {
        match n % 97 {
            50 => pipeline.extend(request(&["SET", &there, &n.to_string()])),
            51 => pipeline.extend(request(&["GET", &there])),
            52 => pipeline.extend(request(&["INCR", &here])),
            53 => pipeline.extend(b"\r\n*0\r\nPING\r\n"),
            _ => pipeline.extend(request(&["GET", &here])),
        }
        expected += &match n % 97 {
            50 => "+OK\r\n".into(),
            51 => format!("${}\r\n{}\r\n", (n - 1).to_string().len(), n - 1),
            52 => "-ERR value is not an integer or out of range\r\n".into(),
            53 => "+PONG\r\n".into(),
            _ => "$4\r\nword\r\n".to_string(),
        };
    }
    let (first, second) = pipeline.split_at(pipeline.len() / 2);
    let replies = [client.send(first), client.send(second)].concat();
    assert_eq!(String::from_utf8_lossy(&replies), expected);
    let stats = client.node.command_stats();
    let mut calls: Vec<(&str, u64, u64)> = stats.iter().map(|f| (f.name.as_str(), f.calls, f.errors)).collect();
    calls.sort_unstable();
    assert_eq!(calls, [("get", 970, 0), ("incr", 10, 10), ("ping", 10, 0), ("set", 11, 0)]);
    let timed: u64 = client.node.latencies_by_command().iter().map(|(_, _, latencies)| latencies.count()).sum();
    assert_eq!(timed, 1001);
}

#[test]
fn only_same_command_requests_share_timing() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let stats = node.stats().worker(0);
    let [get, set, ping] = ["get", "set", "ping"].map(|name| command::lookup(name.as_bytes()).expect("a command"));
    let mut span = Span::begin(node, stats, node.slow.bounds());
    let mut run = |command, outcome| {
        span.before(Some(command));
        fixture::pass(Duration::from_micros(10));
        span.after(command, outcome, 0..0, 0);
    };
    for command in [get, get, get, set, get, ping, ping] {
        run(command, CommandOutcome::Replied);
    }
    run(ping, CommandOutcome::Failed);
    run(get, CommandOutcome::Replied);
    run(get, CommandOutcome::Failed);
    span.end();
    for (command, calls) in [(get, 6), (set, 1), (ping, 3)] {
        let totals = node.stats().command(usize::from(command.id));
        assert_eq!((totals.calls, totals.nanoseconds), (calls, calls * 10_000), "{}", command.name);
    }
}

#[test]
fn protocol_error_replies_once_and_closes() {
    let cluster = Cluster::new(1);
    for (bytes, reply) in [
        (&b"PING\r\n*x\r\nPING\r\n"[..], "+PONG\r\n-ERR Protocol error: invalid multibulk length\r\n"),
        (b"*1\r\n!4\r\n", "-ERR Protocol error: expected '$', got '!'\r\n"),
        (b"*1\r\n$-5\r\n", "-ERR Protocol error: invalid bulk length\r\n"),
        (b"set \"a\r\n", "-ERR Protocol error: unbalanced quotes in request\r\n"),
    ] {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(String::from_utf8_lossy(&client.send(bytes)), reply);
        assert!(client.closed);
    }
}

#[test]
fn unknown_command_and_arity_errors_match_redis() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.run("nosuch"), "-ERR unknown command 'nosuch', with args beginning with: \r\n");
    assert_eq!(
        client.call(&["FOO", "a b", "c\r\nd"]),
        "-ERR unknown command 'FOO', with args beginning with: 'a b' 'c  d' \r\n"
    );
    assert_eq!(client.run("client bogus"), "-ERR unknown subcommand 'bogus'. Try CLIENT HELP.\r\n");
    assert_eq!(
        client.run("CLIENT MAINT_NOTIFICATIONS on"),
        "-ERR unknown subcommand 'MAINT_NOTIFICATIONS'. Try CLIENT HELP.\r\n"
    );
    assert_eq!(client.run("GET"), "-ERR wrong number of arguments for 'get' command\r\n");
    assert_eq!(client.run("client"), "-ERR wrong number of arguments for 'client' command\r\n");
    assert_eq!(client.run("Client SetName"), "-ERR wrong number of arguments for 'client|setname' command\r\n");
    assert!(!client.closed);
    assert_eq!(client.node.stats().totals().errors, 7);
    assert_eq!(client.node.stats().errors().get("ERR"), Some(&7));
}

#[test]
fn http_request_closes_connection() {
    let cluster = Cluster::new(1);
    for line in ["POST / HTTP/1.1", "host: 127.0.0.1:6379"] {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let reply = client.send(format!("{line}\r\nSET pwned 1\r\n").as_bytes());
        assert!(reply.starts_with(b"-ERR unknown command"));
        assert!(client.closed);
        assert_eq!(client.node.items(), 0);
    }
}

#[test]
fn client_reply_suppresses_replies() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.run("CLIENT REPLY SKIP"), "");
    assert_eq!(client.run("PING"), "");
    assert_eq!(client.run("PING"), "+PONG\r\n");
    assert_eq!(client.run("CLIENT REPLY OFF"), "");
    let elsewhere = fixture::key_of(2, 3, 0);
    assert_eq!(client.run(&format!("SET {elsewhere} v")), "", "forwarded replies are suppressed too");
    assert_eq!(client.run("nosuch"), "");
    assert_eq!(
        client.run("SUBSCRIBE c"),
        "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n",
        "subscription confirmations are not suppressed"
    );
    assert_eq!(client.run("UNSUBSCRIBE c"), "*3\r\n$11\r\nunsubscribe\r\n$1\r\nc\r\n:0\r\n");
    assert_eq!(client.run("SUBSCRIBE"), "");
    assert_eq!(client.run("CLIENT REPLY SKIP"), "");
    assert_eq!(client.run("PING"), "");
    assert_eq!(client.run("CLIENT REPLY ON"), "+OK\r\n");
    assert_eq!(client.run(&format!("GET {elsewhere}")), "$1\r\nv\r\n");
    assert_eq!(client.run("CLIENT REPLY maybe"), "-ERR syntax error\r\n");
    assert_eq!(client.run("CLIENT REPLY SKIP"), "");
    assert_eq!(client.run("CLIENT REPLY ON"), "+OK\r\n");
    assert_eq!(client.run("PING"), "+PONG\r\n");
}

#[test]
fn quit_replies_and_closes() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.run("QUIT\r\nPING"), "+OK\r\n");
    assert!(client.closed);
}

#[test]
fn dropping_session_unregisters_client() {
    let cluster = Cluster::new(1);
    let client = cluster.client(0, ListenerKind::Gateway);
    let node = Arc::clone(&client.node);
    assert_eq!(node.clients().count(), 1);
    drop(client);
    assert_eq!((node.clients().count(), node.clients().total()), (0, 1));
}

#[test]
fn traffic_and_commands_are_counted() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let here = fixture::key_of(0, 3, 0);
    let there = fixture::key_of(1, 3, 0);
    let mut sent = 0;
    let mut got = 0;
    for line in [
        format!("SET {here} v"),
        format!("SET {there} v"),
        format!("GET {there}"),
        "GET".into(),
        format!("INCR {here}"),
    ] {
        sent += line.len() + 2;
        got += client.run(&line).len();
    }
    let traffic = client.node.traffic();
    assert_eq!((traffic.bytes_in, traffic.bytes_out), (sent as u64, got as u64));
    assert_eq!((traffic.commands, traffic.errors), (5, 2));
    assert_eq!((traffic.forwarded, traffic.forward_errors, traffic.served_for_peers), (2, 0, 0));
    let served = cluster.nodes[1].traffic();
    assert_eq!((served.commands, served.served_for_peers, served.sets, served.hits), (0, 2, 1, 1));
    let stats = client.node.command_stats();
    let calls: Vec<(&str, u64, u64)> = stats.iter().map(|f| (f.name.as_str(), f.calls, f.errors)).collect();
    assert_eq!(calls, [("set", 2, 0), ("get", 1, 0), ("incr", 1, 1)]);
    let slot = dcache_protocol::slot_of(here.as_bytes());
    let partition = client.node.view().partition_of(slot).index();
    assert_eq!(client.node.partition_stats().ops[partition], 2);
    assert_eq!(client.node.partition_stats().ops.iter().sum::<u64>(), 2);
    assert_eq!(cluster.nodes[1].partition_stats().ops.iter().sum::<u64>(), 2);
}

#[test]
fn slow_log_includes_failures_but_no_secrets() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET slowlog-log-slower-than 0");
    client.run("CONFIG SET commandlog-request-larger-than 0");
    client.run("SET text words");
    assert_eq!(client.request("INCR text"), "-ERR value is not an integer or out of range|");
    client.run("AUTH default secret");
    let slow = client.request("SLOWLOG GET 10");
    assert!(slow.contains("|$4|INCR|$4|text|"), "{slow}");
    let large = client.request("COMMANDLOG GET 10 large-request");
    assert!(large.contains("|$4|AUTH|"), "{large}");
    assert!(!format!("{slow}{large}").contains("secret"), "{slow}{large}");
}
