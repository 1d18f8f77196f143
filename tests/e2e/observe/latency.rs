//! Reported latency matches the time that clients wait, and is attributed to a stage, such as a paused replica or a
//! script ahead in the queue.

use dcache_harness::history::cluster;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, key_of, send, status, wait_until};
use serde_json::Value;
use std::time::{Duration, Instant};

/// Looks up `request` in the cluster-wide slow log that `log` selects, and checks that its stages add up to its
/// duration.
fn logged(home: &Home, node: &Node, log: &[&str], request: &str) -> Option<Value> {
    let listed = node.ok(home, &[&["slowlog"], log, &["--limit", "1000", "-o", "json"]].concat()).json();
    let found = listed["items"].as_array().unwrap().iter().find(|row| row["request"] == request).cloned()?;
    let all: u64 = found["stages"].as_object().unwrap().values().map(|us| us.as_u64().unwrap()).sum();
    assert!(found["value"].as_u64().unwrap().abs_diff(all) <= 4, "stages add up to the time: {found}");
    Some(found)
}

/// Returns the value of the metric line that starts with `prefix`.
fn metric(text: &str, prefix: &str) -> f64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(prefix)).unwrap_or_else(|| panic!("{prefix}"));
    rest.trim().parse().unwrap()
}

#[test]
fn write_latency_includes_waiting_for_replicas() {
    const STALL: Duration = Duration::from_millis(300);
    let home = Home::new();
    let nodes = cluster(&home);
    let key = key_of(&status(&home, &nodes[0]), "n1", "s:own");
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["CLIENT", "SETNAME", "web-7"]), "+OK\r\n");
    nodes[1..].iter().for_each(|node| send("STOP", node.process.id()));
    client.send(&request(&["SET", &key, "v"]));
    wait_until("the primary has executed the write", || {
        let node: Value = serde_json::from_str(&nodes[0].get("/v1/node").1).unwrap();
        (node["items"] == 1).then_some(())
    });

    let begun = Instant::now();
    wait_until("the replicas have been paused long enough", || (begun.elapsed() > STALL).then_some(()));
    nodes[1..].iter().for_each(|node| send("CONT", node.process.id()));
    assert_eq!(client.reply(), b"+OK\r\n");

    // On a busy machine, execution may have been slow too, which puts the request in the other slow log.
    let find = |log: &[&str]| logged(&home, &nodes[0], log, &format!("SET {key} <1 B>"));
    let found = wait_until("it is in a slow log", || find(&["waited"]).or_else(|| find(&[])));
    assert_eq!((&found["node"], &found["client"]), (&"n1".into(), &"web-7".into()));
    // Allow for the delay between executing the write and holding its reply.
    let least = STALL.as_secs_f64() * 0.9;
    assert!(found["stages"]["copiesUs"].as_f64().unwrap() / 1e6 > least, "{found}");
    assert!(["n2", "n3"].contains(&found["lastCopy"].as_str().unwrap()), "{found}");
    let metrics = nodes[0].ok(&home, &["stats", "--prometheus", "--endpoint", &nodes[0].control]);
    for name in
        [r#"dcache_stage_seconds_total{stage="copies"}"#, r#"dcache_request_duration_seconds_sum{command="set"}"#]
    {
        assert!(metric(metrics.text(), name) > least, "{name}");
    }
    let info = client.request(&["INFO", "commandstats"]);
    let of_set = info.lines().find_map(|line| line.strip_prefix("cmdstat_set:calls=1,usec=")).unwrap();
    assert!(of_set.split(',').next().unwrap().parse::<f64>().unwrap() / 1e6 > least, "{info}");
}

#[test]
#[cfg(feature = "slow")]
fn read_behind_a_script_reports_queue_time() {
    let home = Home::new();
    let nodes = cluster(&home);
    // On a busy machine, the script runs for longer than the default `busy-reply-threshold`.
    for node in &nodes {
        assert_eq!(
            RespClient::connect(&node.gateway).request(&["CONFIG", "SET", "busy-reply-threshold", "60000"]),
            "+OK\r\n"
        );
    }
    let (mut script, mut reader) = (RespClient::connect(&nodes[0].gateway), RespClient::connect(&nodes[0].gateway));
    let long = "local sum = 0 for i = 1, 30000000 do sum = sum + i end return redis.call('GET', KEYS[1])";
    let found = wait_until("a read arrives while a script holds its slot", || {
        script.send(&request(&["EVAL", long, "1", "{job}"]));
        assert_eq!(reader.request(&["GET", "{job}:3"]), "$-1\r\n");
        assert_eq!(script.reply(), b"$-1\r\n");
        logged(&home, &nodes[0], &["waited"], "GET {job}:3")
            .filter(|found| found["stages"]["queueUs"].as_u64() > Some(5000))
    });
    assert!(found["stages"]["runUs"].as_u64() < found["stages"]["queueUs"].as_u64(), "{found}");
}

#[test]
fn node_without_clients_shows_forwarded_latency() {
    let home = Home::new();
    let nodes = cluster(&home);
    let key = key_of(&status(&home, &nodes[0]), "n2", "far");
    let mut client = RespClient::connect(&nodes[0].gateway);

    wait_until("n2 has a p99", || {
        client.request(&["GET", &key]);
        let listed = nodes[0].ok(&home, &["node", "list", "--columns", "NODE,P99"]);
        listed.text().lines().any(|row| row.starts_with("n2") && row.ends_with('s')).then_some(())
    });

    let stats = nodes[0].ok(&home, &["stats", "latency", "--node", "n2", "-o", "json"]).json();
    assert_eq!(stats["count"], 0, "the JSON field covers only the node's own clients");
}
