//! `dcache keys`, `stats`, `doctor`, `trace` and `slowlog`. With few requests, the sampled statistics are exact on
//! every node.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, Outcome, Process, send, status, wait_until};
use serde_json::Value;
use std::fs::{self, File};
use std::process::Command;

fn named<'a>(rows: &'a Value, name: &str) -> &'a Value {
    rows["items"].as_array().unwrap().iter().find(|row| row["name"] == name).unwrap_or_else(|| panic!("{name}: {rows}"))
}

fn near(value: &Value, expected: f64) -> bool {
    (value.as_f64().unwrap() - expected).abs() < 1e-6
}

/// Runs `trace` and calls `load` repeatedly, until the output satisfies `is_enough`. Then interrupts the trace.
fn trace_until(home: &Home, trace: &mut Command, mut load: impl FnMut(), is_enough: impl Fn(&str) -> bool) -> Outcome {
    let [stdout, stderr] = ["trace.out", "trace.err"].map(|name| home.path().join(name));
    trace.stdout(File::create(&stdout).unwrap()).stderr(File::create(&stderr).unwrap());
    let mut process = Process(trace.spawn().unwrap());

    let lines = wait_until("the trace has printed enough requests", || {
        load();

        // The last line may be incomplete.
        let mut bytes = fs::read(&stdout).unwrap();
        let last_newline = bytes.iter().rposition(|byte| *byte == b'\n')?;
        bytes.truncate(last_newline + 1);
        is_enough(&String::from_utf8_lossy(&bytes)).then_some(bytes)
    });

    send("INT", process.id());
    let code = process.wait();
    assert!(matches!(code, 0 | 130), "the trace failed with {code}");

    Outcome { code, stdout: lines, stderr: fs::read_to_string(&stderr).unwrap() }
}

#[test]
fn any_node_reports_cluster_wide_key_usage() {
    let home = Home::for_failover();
    let nodes = cluster(&home);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    for (client, name) in clients.iter_mut().zip(["web", "web", "job"]) {
        assert_eq!(client.request(&["CLIENT", "SETNAME", name]), "+OK\r\n");
        assert_eq!(client.request(&["SET", "config", "on"]), "+OK\r\n");
        for number in 0..30 {
            assert_eq!(client.request(&["GET", "config"]), "$2\r\non\r\n");
            assert_eq!(client.request(&["SET", &format!("user:{number}:name"), "x"]), "+OK\r\n");
        }
        assert_eq!(client.request(&["GET", "no such key"]), "$-1\r\n");
        assert!(client.request(&["INCR", "config"]).starts_with("-ERR"));
    }
    // 3 `CLIENT SETNAME`; 3 writes, 90 reads and 3 errors on `config`; 90 writes to user keys; 3 misses.
    let all = 192.0;
    for node in &nodes {
        let hot = node.ok(&home, &["keys", "hot", "-o", "json"]).json();
        let config = named(&hot, "config");
        assert!(near(&config["share"], 96.0 / all) && config["hitRatio"] == 1.0, "{config}");
        assert!(near(&config["shareError"], 0.0) && config["clients"] == serde_json::json!(["web", "job"]), "{config}");
        assert!(named(&hot, "no such key")["hitRatio"] == 0.0);
        assert_eq!((&hot["requests"], &hot["sampled"]), (&192.into(), &192.into()));
    }
    let groups = nodes[1].ok(&home, &["keys", "groups", "-o", "json"]).json();
    let users = named(&groups, "user:*:name");
    assert!(
        near(&users["share"], 90.0 / all) && users["keys"] == 30 && users["memoryBytes"].as_u64() > Some(300),
        "{users}"
    );
    let traffic = nodes[2].ok(&home, &["stats", "clients", "-o", "json"]).json();
    assert!(near(&named(&traffic, "web")["share"], 2.0 / 3.0), "{traffic}");
    let table = nodes[0].ok(&home, &["keys", "hot", "--limit", "1"]);
    assert!(table.text().contains("config") && table.stderr.contains("all 192 requests"), "{table:?}");

    // The largest key is listed first, whichever node holds it.
    assert_eq!(clients[0].request(&["SET", "report", &"x".repeat(300_000)]), "+OK\r\n");
    assert_eq!(clients[0].request(&["RPUSH", "list", &"y".repeat(100_000), &"z".repeat(100_000)]), ":2\r\n");
    let big = nodes[1].ok(&home, &["keys", "big", "--limit", "2", "-o", "json"]).json();
    let rows: Vec<(&Value, &Value)> =
        big["items"].as_array().unwrap().iter().map(|key| (&key["name"], &key["type"])).collect();
    assert_eq!(rows, [(&"report".into(), &"string".into()), (&"list".into(), &"list".into())], "{big}");
    let sample = nodes[0].ok(&home, &["keys", "sample", "-o", "json"]).json();
    assert_eq!(
        (&sample["items"][0]["keys"], &sample["items"][0]["bytesMax"]),
        (&33.into(), &300_006.into()),
        "{sample}"
    );

    let unknown = nodes[0].run(&home, &["keys", "hot", "--namespace", "nobody"]);
    assert!(unknown.code == 3 && unknown.stderr.contains("no namespace"), "{unknown:?}");
    let mixed = nodes[0].run(&home, &["stats", "clients", "memory"]);
    assert_eq!(mixed.code, 2, "{mixed:?}");

    // A dead node is listed as missing, and its clients' requests are not extrapolated.
    send("KILL", nodes[2].process.id());
    wait_until("the node is marked down", || (status(&home, &nodes[0])["nodes"][2]["state"] == "down").then_some(()));
    let partial = nodes[0].run(&home, &["stats", "clients", "-o", "json"]);
    assert_eq!((partial.code, &partial.json()["missing"]), (9, &serde_json::json!(["n3"])));
}

#[test]
fn misses_are_classified_by_cause() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    for number in 0..60 {
        assert_eq!(client.request(&["SET", &format!("expires:{number}"), "x", "PX", "20"]), "+OK\r\n");
        assert_eq!(client.request(&["SET", &format!("deleted:{number}"), "x"]), "+OK\r\n");
        assert_eq!(client.request(&["DEL", &format!("deleted:{number}")]), ":1\r\n");
    }
    wait_until("all are expired", || (client.request(&["EXISTS", "expires:59"]) == ":0\r\n").then_some(()));
    for number in 0..60 {
        for kind in ["expires", "deleted", "never"] {
            assert_eq!(client.request(&["GET", &format!("{kind}:{number}")]), "$-1\r\n");
        }
        assert_eq!(client.request(&["GET", &format!("never:{number}:either")]), "$-1\r\n");
    }
    for node in &nodes {
        let misses = node.ok(&home, &["stats", "misses", "-o", "json"]).json();
        let all = &misses["items"][0];
        let shares = ["new", "expired", "evicted", "deleted"].map(|cause| all[cause]["share"].as_f64().unwrap());
        assert_eq!((shares, &all["sampled"]), ([0.5, 0.25, 0.0, 0.25], &240.into()), "{misses}");
        assert!(near(&all["new"]["error"], 0.0), "{misses}");
    }
    let table = nodes[1].ok(&home, &["stats", "misses"]);
    assert!(table.text().contains("50.0%") && table.stderr.contains("240 sampled misses"), "{table:?}");
    let counted = |node: &Node| -> u64 {
        let metrics = node.ok(&home, &["stats", "--prometheus"]);
        let of_cause = |line: &str| {
            line.strip_prefix(r#"dcache_sampled_misses_total{namespace="default",cause="deleted"} "#)?.parse().ok()
        };
        metrics.text().lines().find_map(of_cause).unwrap_or_default()
    };
    assert!(nodes.iter().map(counted).max() > Some(0));
    let mixed = nodes[0].run(&home, &["stats", "misses", "--watch"]);
    assert_eq!(mixed.code, 2, "{mixed:?}");

    // With so little data, `advise` makes no recommendation and explains why.
    let advice = nodes[2].ok(&home, &["advise"]);
    assert!(advice.text().contains("no change would clearly help"), "{advice:?}");
    assert!(advice.stderr.contains("default: no recent evictions"), "{advice:?}");
    let advice = nodes[0].ok(&home, &["advise", "-o", "json"]).json();
    assert_eq!((&advice["items"], &advice["curves"]), (&serde_json::json!([]), &serde_json::json!([])), "{advice}");
}

#[test]
fn errors_are_grouped_by_command_and_client() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    for client in &mut clients {
        assert_eq!(client.request(&["CLIENT", "SETNAME", "job-7"]), "+OK\r\n");
    }
    // Whichever node has the key, the requests of two of the three clients are forwarded.
    assert_eq!(clients[0].request(&["RPUSH", "text", "a"]), ":1\r\n");
    for _ in 0..100 {
        clients.iter_mut().for_each(|client| assert!(client.request(&["INCR", "text"]).starts_with("-WRONGTYPE")));
    }
    assert!(clients[0].request(&["NONSENSE"]).starts_with("-ERR"));
    for node in &nodes {
        let errors = node.ok(&home, &["stats", "errors", "-o", "json"]).json();
        let rows: Vec<[&Value; 4]> = errors["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|row| [&row["kind"], &row["command"], &row["client"], &row["count"]])
            .collect();
        let expected = [
            ["WRONGTYPE".into(), "incr".into(), "job-7".into(), Value::from(300)],
            ["ERR".into(), "".into(), "job-7".into(), Value::from(1)],
        ];
        assert_eq!(rows, expected.iter().map(|row| row.each_ref()).collect::<Vec<_>>(), "{errors}");
        assert!(errors["items"][0]["firstUnixMs"].as_u64() <= errors["items"][0]["lastUnixMs"].as_u64(), "{errors}");
    }
    let table = nodes[2].ok(&home, &["stats", "errors"]);
    assert!(table.text().contains("WRONGTYPE") && !table.text().contains("text"), "{table:?}");
}

#[test]
fn doctor_reports_a_dead_node() {
    let home = Home::new();
    let nodes = cluster(&home);
    let well = wait_until("doctor finds no problem", || {
        Some(nodes[0].run(&home, &["doctor"])).filter(|output| output.code == 0)
    });
    assert!(well.text().contains("checks passed"), "{well:?}");
    assert_eq!(nodes[0].ok(&home, &["doctor", "--nagios"]).text().split(" - ").next(), Some("DCACHE OK"));
    send("KILL", nodes[2].process.id());
    let ill = wait_until("doctor reports the node", || {
        Some(nodes[0].run(&home, &["doctor", "node"])).filter(|output| output.code == 8)
    });
    assert!(ill.text().contains("n3") && ill.text().contains("why:") && ill.text().contains("do:"), "{ill:?}");
    let nagios = nodes[1].run(&home, &["doctor", "--nagios", "node"]);
    assert!(matches!(nagios.code, 1 | 2) && nagios.text().lines().count() == 1, "{nagios:?}");
    let findings = nodes[1].run(&home, &["doctor", "-o", "json"]).json();
    assert!(findings["missing"] == serde_json::json!(["n3"]) && findings["checks"].as_u64() > Some(20), "{findings}");

    assert!(nodes[0].ok(&home, &["doctor", "--list", "mem"]).text().contains("MEM-01"));
    let unknown = nodes[0].run(&home, &["doctor", "nonsense"]);
    assert!(unknown.code == 2 && unknown.stderr.contains("--list"), "{unknown:?}");
}

#[test]
fn trace_filters_by_client_across_nodes() {
    let home = Home::new();
    let nodes = cluster(&home);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    for (client, name) in clients.iter_mut().zip(["a", "b", "a"]) {
        assert_eq!(client.request(&["CLIENT", "SETNAME", name]), "+OK\r\n");
    }

    let load = || {
        for number in 0..30 {
            for client in &mut clients {
                assert_eq!(client.request(&["SET", &format!("cart:{number}"), "secret"]), "+OK\r\n");
                assert_eq!(client.request(&["GET", "other"]), "$-1\r\n");
            }
        }
    };
    let is_enough = |text: &str| text.lines().count() > 60 && text.contains("\"n1\"") && text.contains("\"n3\"");
    let trace = ["trace", "--client", "a", "--group", "cart:*", "-o", "ndjson"];
    let traced = trace_until(&home, nodes[1].dcache(&home).args(trace), load, is_enough);

    let lines: Vec<Value> = traced.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    for line in &lines {
        assert!(line["client"] == "a" && line["request"].as_str().unwrap().starts_with("SET cart:"), "{line}");
        let stages: u64 = line["stages"].as_object().unwrap().values().map(|us| us.as_u64().unwrap()).sum();
        assert!(line["value"].as_u64().unwrap().abs_diff(stages) <= 4, "stages add up to the time: {line}");
    }
    let of = |name: &str| lines.iter().filter(|line| line["node"] == name).count();
    assert!(of("n1") > 0 && of("n2") == 0 && of("n3") > 0);
    assert!(!traced.text().contains("secret"));

    nodes[1].ok(&home, &["trace", "--client", "a", "--for", "100ms"]);
    let all = nodes[0].run(&home, &["trace"]);
    assert!(all.code == 2 && all.stderr.contains("--slower"), "{all:?}");
}

#[test]
fn slowlog_covers_all_nodes_and_hides_values() {
    let home = Home::new();
    let nodes = cluster(&home);
    for (node, name) in nodes.iter().zip(["a", "b", "c"]) {
        let mut client = RespClient::connect(&node.gateway);
        client.request(&["CLIENT", "SETNAME", name]);
        // A threshold of 0 logs every request.
        assert_eq!(client.request(&["CONFIG", "SET", "slowlog-log-slower-than", "0"]), "+OK\r\n");
        assert_eq!(client.request(&["SET", &format!("cart:{name}"), "a secret"]), "+OK\r\n");
    }
    let slow = nodes[1].ok(&home, &["slowlog", "--limit", "1000", "-o", "json"]).json();
    for (node, name) in ["n1", "n2", "n3"].iter().zip(["a", "b", "c"]) {
        let request = format!("SET cart:{name} <8 B>");
        let found = slow["items"].as_array().unwrap().iter().find(|row| row["request"] == request.as_str());
        let found = found.unwrap_or_else(|| panic!("{request}: {slow}"));
        assert_eq!((&found["node"], &found["client"]), (&(*node).into(), &name.into()), "{found}");
    }
    assert!(!slow.to_string().contains("secret"));
    let table = nodes[0].ok(&home, &["slowlog", "--node", "n3", "--since", "10m"]);
    assert!(table.text().contains("cart:c") && !table.text().contains("cart:a"), "{table:?}");
}

#[test]
fn hidden_key_names_appear_in_no_output() {
    let home = Home::new();
    let nodes = cluster(&home);
    nodes[0].ok(&home, &["config", "set", "key-names=groups", "slowlog-log-slower-than=0"]);
    for node in &nodes {
        let is_set = || node.ok(&home, &["config", "get", "key-names", "-o", "json"]).json()["revision"] == 1;
        wait_until("every node applies the setting", || is_set().then_some(()));
    }
    let mut client = RespClient::connect(&nodes[0].gateway);
    let load = || {
        for _ in 0..10 {
            assert_eq!(client.request(&["MSET", "user:lovelace:cart", "text", "lovelace", "text"]), "+OK\r\n");
            assert!(client.request(&["INCR", "user:lovelace:cart"]).starts_with("-ERR"));
        }
    };
    let trace = ["trace", "--group", "user:*"];
    let traced = trace_until(&home, nodes[1].dcache(&home).args(trace), load, |text| text.lines().count() > 20);

    let mut shown = vec![traced];
    for args in [&["keys", "hot"][..], &["keys", "big"], &["keys", "groups"], &["slowlog", "--limit", "1000"]] {
        shown.push(nodes[2].ok(&home, args));
    }
    assert!(shown.iter().all(|output| output.text().contains("user:*")), "{shown:?}");
    for args in [&["doctor"][..], &["stats", "errors"], &["keys", "sample"], &["events"], &["node", "logs"]] {
        shown.push(nodes[2].run(&home, args));
    }
    assert!(!format!("{shown:?}").contains("lovelace"), "{shown:?}");
}
