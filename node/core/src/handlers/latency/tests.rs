//! Tests of the slow log, the command logs and latency monitoring.

use crate::tests::fixture::Cluster;
use dcache_state::clients::listener_kind::ListenerKind;

#[test]
fn slow_requests_are_logged_newest_first() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CLIENT SETNAME me");
    assert_eq!(client.request("SLOWLOG GET"), "*0|");
    client.run("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 3");
    assert_eq!(client.request("SLOWLOG RESET"), "+OK|");
    client.run("GET one");
    client.run("GET two");
    let long = "x".repeat(200);
    client.call(&["SET", "k", &long]);
    let log = client.request("SLOWLOG GET 1");
    let shown = format!("$3|SET|$1|k|$147|{}... (72 more bytes)|$15|192.0.2.1:40000|$2|me|", &long[..128]);
    assert!(log.starts_with("*1|*6|:") && log.contains(&shown), "{log}");
    assert_eq!(client.request("SLOWLOG LEN"), ":3|", "bounded");
    let many: Vec<String> = (0..40).map(|n| n.to_string()).collect();
    let request: Vec<&str> = std::iter::once("MGET").chain(many.iter().map(String::as_str)).collect();
    client.call(&request);
    let log = client.request("SLOWLOG GET 1");
    assert!(log.contains("$2|29|$23|... (10 more arguments)|"), "{log}");
    client.run("CONFIG SET slowlog-log-slower-than -1");
    client.run("SLOWLOG RESET");
    client.run("GET k");
    assert_eq!(client.request("SLOWLOG LEN"), ":0|");
    assert_eq!(client.request("SLOWLOG GET x"), "-ERR count should be greater than or equal to -1|");
    assert_eq!(client.request("SLOWLOG GET -2"), "-ERR count should be greater than or equal to -1|");
}

#[test]
fn queued_and_blocked_commands_are_logged_individually() {
    let cluster = Cluster::new(1);
    let (mut client, mut waiting) =
        (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    let mut operator = cluster.client(0, ListenerKind::Gateway);
    waiting.run("BLPOP l 0");
    ["MULTI", "RPUSH l a", "GET k"].iter().for_each(|line| drop(client.run(line)));
    operator.run("CONFIG SET slowlog-log-slower-than 0");
    client.run("EXEC");
    client.run("CLIENT SETNAME me");
    client.call(&["EVAL", "return redis.call('strlen', KEYS[1])", "1", "k"]);
    assert_eq!(waiting.received(), "*2|$1|l|$1|a|");
    operator.run("CONFIG SET slowlog-log-slower-than -1");
    let log = operator.request("SLOWLOG GET");
    for shown in ["|*3|$5|RPUSH|$1|l|$1|a|", "|*2|$3|GET|$1|k|", "|*3|$5|BLPOP|$1|l|$1|0|", "|*2|$6|strlen|$1|k|"] {
        assert!(log.contains(shown), "{shown}: {log}");
    }
    assert!(log.contains("|$1|1|$1|k|$15|192.0.2.1:40000|$2|me|"), "{log}");
    assert!(!log.contains("EXEC"), "{log}");
}

#[test]
fn large_requests_and_replies_are_logged() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET commandlog-request-larger-than 1000 commandlog-reply-larger-than 1000");
    let long = "x".repeat(2000);
    client.call(&["SET", "k", &long]);
    client.run("GET k");
    assert_eq!(client.request("COMMANDLOG LEN large-request"), ":1|");
    assert_eq!(client.request("COMMANDLOG LEN large-reply"), ":1|");
    assert!(client.request("COMMANDLOG GET -1 large-reply").contains("|:2009|*2|$3|GET|$1|k|"));
    assert_eq!(client.request("COMMANDLOG RESET large-reply"), "+OK|");
    assert_eq!(client.request("COMMANDLOG LEN large-reply"), ":0|");
    assert_eq!(
        client.request("COMMANDLOG LEN odd"),
        "-ERR type should be one of the following: slow, large-request, large-reply|"
    );
}

#[test]
fn latency_subcommands_report_samples() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request("LATENCY LATEST"), "*0|");
    assert_eq!(client.request("LATENCY HISTORY command"), "*0|");
    assert_eq!(client.request("LATENCY RESET"), ":0|");
    assert_eq!(client.request("LATENCY GRAPH x"), "-ERR No samples available for event 'x'|");
    assert!(client.run("LATENCY DOCTOR").contains("latency-monitor-threshold"));
    client.run("GET k");
    client.run("GET k");
    let histogram = client.request("LATENCY HISTOGRAM get nosuch");
    assert_eq!(histogram, "*2|$3|get|*4|$5|calls|:2|$14|histogram_usec|*2|:1|:2|");
    client.node.slow.set_latency_bound_ms(5);
    client.node.slow.note_latency("command", std::time::Duration::from_millis(7), 100);
    client.node.slow.note_latency("command", std::time::Duration::from_millis(6), 101);
    assert_eq!(client.request("LATENCY LATEST"), "*1|*4|$7|command|:101|:6|:7|");
    assert_eq!(client.request("LATENCY HISTORY command"), "*2|*2|:100|:7|*2|:101|:6|");
    assert!(client.run("LATENCY GRAPH command").contains("command - high 7 ms"));
    assert_eq!(client.request("LATENCY RESET command"), ":1|");
}
