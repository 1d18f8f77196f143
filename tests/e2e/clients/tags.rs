//! Tags and invalidation on a three-node cluster. An invalidation on one node applies to all nodes, including across
//! kills and restarts.

use dcache_harness::history::{cluster, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, send, status, wait_until};
use std::io::{Read, Write};
use std::net::TcpStream;

const OK: &str = "+OK\r\n";

fn clients(nodes: &[Node]) -> Vec<RespClient> {
    nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect()
}

/// Returns each client's reply to `EXISTS` for `keys`.
fn there(clients: &mut [RespClient], keys: &[String]) -> Vec<String> {
    let args: Vec<&str> = std::iter::once("EXISTS").chain(keys.iter().map(String::as_str)).collect();
    clients.iter_mut().map(|client| client.request(&args).trim().to_owned()).collect()
}

/// Sends a request with a JSON body to the control API, and returns the whole response.
fn http(node: &Node, method: &str, path: &str, body: &str) -> String {
    let mut stream = TcpStream::connect(&node.control).unwrap();
    let length = body.len();
    let head = format!(
        "{method} {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Type: application/json\r\n"
    );
    write!(stream, "{head}Content-Length: {length}\r\n\r\n{body}").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

fn post(node: &Node, path: &str, body: &str) -> serde_json::Value {
    let response = http(node, "POST", path, body);
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    serde_json::from_str(response.split_once("\r\n\r\n").unwrap().1).unwrap()
}

#[test]
fn invalidation_applies_to_all_nodes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients = clients(&nodes);
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    for (number, key) in keys.iter().enumerate() {
        let tag = format!("half:{}", number % 2);
        assert_eq!(clients[number % 3].request(&["SET", key, "1", "TAGS", "2", "all", &tag]), OK);
    }
    assert_eq!(clients[2].request(&["INVALIDATE", "TAG", "half:1"]), OK);
    assert_eq!(there(&mut clients, &keys), [":30"; 3]);

    // Values of every type can be invalidated. A later write starts from an empty value.
    for (key, write) in [
        ("h", ["HSET", "h", "f", "1"]),
        ("l", ["RPUSH", "l", "a", "b"]),
        ("s", ["SADD", "s", "a", "b"]),
        ("z", ["ZADD", "z", "1", "a"]),
    ] {
        clients[0].request(&write);
        assert_eq!(clients[1].request(&["TAG", "ADD", key, "late", "all"]), ":2\r\n");
        assert_eq!(clients[2].request(&["TAG", "HAS", key, "late", "other"]), ":1\r\n");
    }
    assert_eq!(clients[1].request(&["INVALIDATE", "TAG", "late"]), OK);
    assert_eq!(clients[0].request(&["TYPE", "h"]), "+none\r\n");
    assert_eq!(clients[2].request(&["RPUSH", "l", "c"]), ":1\r\n");

    // Invalidate through the CLI, by key prefix and by key name.
    nodes[0].ok(&home, &["set", "page:1", "x", "--tag", "product:42"]);
    nodes[1].ok(&home, &["set", "page:2", "x"]);
    let output = nodes[2].ok(&home, &["invalidate", "--tag", "product:42", "-o", "json"]).json();
    assert_eq!((&output["kind"], &output["tags"]), (&"Invalidation".into(), &1.into()));
    assert_eq!(there(&mut clients, &["page:1".into(), "page:2".into()]), [":1"; 3]);
    assert_eq!(clients[0].request(&["INVALIDATE", "PREFIX", "page:"]), OK);
    clients[1].request(&["SET", "page:new", "x"]);
    assert_eq!(there(&mut clients, &["page:2".into(), "page:new".into()]), [":1"; 3]);
    assert_eq!(clients[2].request(&["INVALIDATE", "KEY", "page:new", "k0", "nosuch"]), OK);
    assert_eq!(there(&mut clients, &["page:new".into(), "k0".into()]), [":0"; 3]);
}

#[test]
fn tag_rules_apply_to_existing_keys() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients = clients(&nodes);
    let keys = ["page:product:42:nl", "page:product:42:be", "page:product:43:nl"].map(String::from);
    keys.iter().for_each(|key| _ = clients[0].request(&["SET", key, "x"]));
    let rule = "page:product:{id}:*=product:{id}";
    nodes[1].ok(&home, &["namespace", "set", "pages", "--prefix", "page:", "--tags", rule]);
    wait_until("all nodes know the rule", || {
        let knows = |node: &Node| node.run(&home, &["namespace", "show", "pages"]).code == 0;
        nodes.iter().all(knows).then_some(())
    });
    assert_eq!(clients[2].request(&["INVALIDATE", "TAG", "product:42"]), OK);
    assert_eq!(there(&mut clients, &keys[..2]), [":0"; 3]);
    assert_eq!(there(&mut clients, &keys[2..]), [":1"; 3]);
    let refused = nodes[0].run(&home, &["namespace", "set", "pages", "--tags", "page:{id}"]);
    assert!(refused.code == 2 && refused.stderr.contains("a key pattern, `=` and a tag"), "{refused:?}");
}

#[test]
fn http_events_invalidate_exactly_once() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients = clients(&nodes);
    let mut set = |key: &str, tag: &str| assert_eq!(clients[0].request(&["SET", key, "x", "TAGS", "1", tag]), OK);
    set("a", "t");
    let event = r#"{"tags":["t"],"keys":["b"],"prefixes":["page:"],"id":"evt-7"}"#;
    assert_eq!(post(&nodes[0], "/v1/invalidate", event)["wasDone"], false);
    set("a", "t");
    assert_eq!(post(&nodes[1], "/v1/invalidate", event)["wasDone"], true);

    // Change events in Debezium's format, first one alone and then a batch.
    ["1", "2", "3"].iter().for_each(|id| set(&format!("page{id}"), &format!("product:{id}")));
    let change = "/v1/invalidate/change?tag=product:%7Bafter.id%7D&tag=product:%7Bbefore.id%7D";
    let insert = r#"{"schema":{},"payload":{"before":null,"after":{"id":1},"op":"c"}}"#;
    assert_eq!(post(&nodes[2], change, insert)["tags"], 1);
    let both = r#"[{"payload":{"before":{"id":2},"after":null}},{"payload":{"before":{"name":"x"},"after":null}}]"#;
    assert_eq!(post(&nodes[2], change, both)["tags"], 1);
    let keys = ["a", "page1", "page2", "page3"].map(String::from);
    let left = keys.each_ref().map(|key| there(&mut clients, std::slice::from_ref(key))[0].clone());
    assert_eq!(left, [":1", ":0", ":0", ":1"]);
}

#[test]
fn change_events_leave_room_for_other_clients() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", "64MiB"]);
    let mut client = RespClient::connect(&node.gateway);

    for (kind, rows) in [("tag", 70_000), ("prefix", 40)] {
        let send = |ids: std::ops::Range<usize>| {
            let events: Vec<String> = ids.map(|id| format!(r#"{{"id":{id}}}"#)).collect();
            let path = format!("/v1/invalidate/change?{kind}=product:%7Bid%7D:");
            http(&node, "POST", &path, &format!("[{}]", events.join(",")))
        };

        assert!(send(0..rows).starts_with("HTTP/1.1 200"), "{kind}");
        assert!(send(rows..2 * rows).starts_with("HTTP/1.1 507"), "{kind}");
        assert!(send(rows - 1..rows).starts_with("HTTP/1.1 200"), "a repeated {kind} takes no room");
        assert_eq!(client.request(&["INVALIDATE", kind, "user:7"]), OK);
    }
}

#[test]
fn heartbeat_to_one_node_shows_on_all() {
    let home = Home::new();
    let nodes = cluster(&home);
    let source = || nodes[2].ok(&home, &["source", "list", "-o", "json"]).json()["items"][0].clone();

    let reset = http(&nodes[0], "PUT", "/v1/sources/shop", r#"{"identity":{"slot":"s"},"reason":"the source is new"}"#);
    assert!(reset.starts_with("HTTP/1.1 200"), "{reset}");
    wait_until("the source has no follower", || (source()["state"] == "stopped").then_some(()));

    wait_until("its lag is reported", || {
        post(&nodes[0], "/v1/sources/shop/heartbeat", r#"{"follower":"a:1","state":"streaming","lagMs":45000}"#);
        nodes[2].run(&home, &["doctor"]).text().contains("source shop is streaming and is 45s behind").then_some(())
    });

    post(&nodes[0], "/v1/sources/shop/heartbeat", r#"{"follower":"a:1","state":"stopped"}"#);
    assert!(nodes[2].ok(&home, &["source", "delete", "shop"]).stderr.contains("pg_drop_replication_slot('s')"));
    assert!(source().is_null());
}

/// An invalidation waits for a dead node only until its lease expires, and still applies after the node restarts.
#[test]
fn invalidations_survive_node_failure_and_restart() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let keys: Vec<String> = (0..60).map(|number| format!("k{number}")).collect();
    let fill = |clients: &mut [RespClient]| {
        for (number, key) in keys.iter().enumerate() {
            assert_eq!(clients[number % 2].request(&["SET", key, "1", "TAGS", "1", "t"]), OK);
        }
    };
    let mut two = clients(&nodes[..2]);
    fill(&mut two);
    send("KILL", nodes[2].process.id());
    // Until the node is marked down, `INVALIDATE` may fail with a retryable error.
    wait_until("the invalidation succeeds without the third node", || {
        (two[0].request(&["INVALIDATE", "TAG", "t"]) == OK).then_some(())
    });
    assert_eq!(there(&mut two, &keys), [":0"; 2]);

    nodes[2] = nodes[2].again(&home, dcache_harness::binary().as_ref());
    wait_until_healthy(&home, &nodes[0]);
    let mut all = clients(&nodes);
    assert_eq!(there(&mut all, &keys), [":0"; 3]);
    fill(&mut all);
    assert_eq!(all[2].request(&["INVALIDATE", "TAG", "t"]), OK);
    assert_eq!(there(&mut all, &keys), [":0"; 3]);
}

#[test]
fn fill_guard_discards_stale_writes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients = clients(&nodes);
    nodes[0]
        .ok(&home, &["namespace", "set", "pages", "--prefix", "page:", "--fill-guard", "30s", "--source-lag", "1s"]);
    wait_until("all nodes know the namespace", || {
        nodes.iter().all(|node| node.run(&home, &["namespace", "show", "pages"]).code == 0).then_some(())
    });
    for (number, prefix) in ["page:", "other:"].repeat(10).into_iter().enumerate() {
        // Without the guard, only the invalidation of a tag discards a fill.
        let left = if prefix == "other:" && number >= 10 { "$3\r\nold\r\n" } else { "$-1\r\n" };
        let key = format!("{prefix}{number}");
        assert_eq!(clients[0].request(&["GET", &key]), "$-1\r\n");
        clients[1].request(&if number < 10 { vec!["INVALIDATE", "TAG", "t"] } else { vec!["DEL", &key] });
        assert_eq!(clients[2].request(&["SET", &key, "old", "TAGS", "1", "t"]), OK);
        assert_eq!(clients[0].request(&["GET", &key]), left, "{key}");
    }
    let refused = nodes[0].run(&home, &["namespace", "set", "pages", "--fill-guard", "1h"]);
    assert!(refused.code == 2 && refused.stderr.contains("`fill-guard` must be 100 ms to 10 minutes"), "{refused:?}");
}

#[test]
fn tracking_clients_are_notified_of_unread_invalidated_keys() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients = clients(&nodes);
    let mut cached: Vec<String> = (0..30).map(|number| format!("k{number}")).collect();
    clients[1].request(&["SET", "part", "1", "TAGS", "1", "t"]);
    cached.iter().for_each(|key| assert_eq!(clients[1].request(&["SET", key, "1", "TAGSOF", "1", "part"]), OK));
    clients[0].request(&["HELLO", "3"]);
    assert_eq!(clients[0].request(&["CLIENT", "TRACKING", "ON"]), OK);
    cached.iter().for_each(|key| assert_eq!(clients[0].request(&["GET", key]), "$1\r\n1\r\n"));
    assert_eq!(clients[2].request(&["INVALIDATE", "TAG", "t"]), OK);
    while !cached.is_empty() {
        let push = String::from_utf8(clients[0].reply()).unwrap();
        cached.retain(|key| !push.lines().any(|line| line == key));
    }
}

#[test]
#[cfg(feature = "volume")]
fn values_written_after_invalidation_survive_restarts() {
    let home = Home::new();
    let mut nodes = cluster(&home);
    let keys: Vec<String> = (0..300).map(|n| format!("s:{}:{n}", ["again", "once", "page"][n % 3])).collect();
    let mut client = RespClient::connect(&nodes[0].gateway);
    for restarted in [1, 2, 1] {
        assert_eq!(client.request(&["INVALIDATE", "TAG", "again"]), OK);
        assert_eq!(client.request(&["INVALIDATE", "PREFIX", "s:page:"]), OK);
        for key in &keys {
            assert_eq!(client.request(&["SET", key, "v", "TAGS", "1", key.split(':').nth(1).unwrap()]), OK);
        }
        send("TERM", nodes[restarted].process.id());
        nodes[restarted].process.wait();
        nodes[restarted] = nodes[restarted].again(&home, dcache_harness::binary().as_ref());
        nodes[restarted].wait_until_ready();
        wait_until("it serves most of its partitions again", || {
            (status(&home, &nodes[0])["nodes"][restarted]["partitions"].as_u64()?
                > u64::from(dcache_harness::partitions() / 4))
            .then_some(())
        });
        wait_until_healthy(&home, &nodes[0]);
        let is_there = |client: &mut RespClient, key: &String| client.request(&["EXISTS", key]) == ":1\r\n";
        wait_until("all keys exist", || keys.iter().all(|key| is_there(&mut client, key)).then_some(()));
    }
}
