//! `dcache config`: settings apply to all nodes and survive restarts, whether the CLI or a Redis client changes them.

use dcache_harness::history::{cluster, wait_until_healthy};
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::process::Stdio;

/// Returns the value of the setting `name`, read from `node` with `CONFIG GET`.
fn read(node: &Node, name: &str) -> String {
    let reply = RespClient::connect(&node.gateway).request(&["CONFIG", "GET", name]);
    reply.lines().nth(4).unwrap_or_default().into()
}

fn revision(home: &Home, node: &Node) -> u64 {
    node.ok(home, &["config", "get", "-o", "json"]).json()["revision"].as_u64().unwrap()
}

#[test]
fn settings_are_cluster_wide_durable_and_revertible() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home);
    let set = nodes[0].ok(&home, &["config", "set", "timeout=5m", "slowlog-log-slower-than=5ms"]);
    assert!(set.stderr.contains("timeout  0 -> 300") && set.stderr.contains("as revision 1"), "{set:?}");
    for node in &nodes {
        wait_until("every node applies the setting", || (read(node, "timeout") == "300").then_some(()));
        assert_eq!(read(node, "commandlog-execution-slower-than"), "5000");
    }
    // `CONFIG SET` also applies to all nodes. Setting one class of `client-output-buffer-limit` leaves the others
    // unchanged.
    let mut client = RespClient::connect(&nodes[2].gateway);
    assert_eq!(
        client.request(&["CONFIG", "SET", "slowlog-max-len", "5", "client-output-buffer-limit", "pubsub 1mb 0 0"]),
        "+OK\r\n"
    );
    for node in &nodes {
        assert_eq!(read(node, "slowlog-max-len"), "5");
        assert_eq!(read(node, "client-output-buffer-limit"), "normal 67108864 0 0 slave 0 0 0 pubsub 1048576 0 0");
    }
    // Inside a transaction, `CONFIG SET` does not wait for the other nodes. They apply the change later.
    for args in [&["MULTI"][..], &["CONFIG", "SET", "notify-keyspace-events", "KEA"], &["EXEC"]] {
        client.request(args);
    }
    wait_until("every node publishes events", || {
        nodes.iter().all(|node| read(node, "notify-keyspace-events") == "AKE").then_some(())
    });

    nodes.iter().for_each(|node| send("KILL", node.process.id()));
    nodes.iter_mut().for_each(|node| _ = node.process.wait());
    nodes.iter_mut().for_each(|node| *node = node.again(&home, dcache_harness::binary().as_ref()));
    wait_until_healthy(&home, &nodes[0]);
    for node in &nodes {
        wait_until("the setting survives a restart", || (read(node, "timeout") == "300").then_some(()));
        assert_eq!((read(node, "slowlog-max-len"), read(node, "notify-keyspace-events")), ("5".into(), "AKE".into()));
    }

    let changed = nodes[1].run(&home, &["config", "diff", "--exit-code", "-o", "json"]);
    let names: Vec<String> =
        changed.json()["items"].as_array().unwrap().iter().map(|item| item["name"].as_str().unwrap().into()).collect();
    let set = [
        "client-output-buffer-limit",
        "notify-keyspace-events",
        "slowlog-log-slower-than",
        "slowlog-max-len",
        "timeout",
    ];
    assert_eq!((changed.code, &names[..]), (10, &set.map(String::from)[..]));
    let newest = revision(&home, &nodes[0]);
    nodes[1].ok(&home, &["config", "unset", "timeout"]);
    assert_eq!(nodes[1].ok(&home, &["config", "get", "timeout"]).text(), "0\n");
    nodes[1].ok(&home, &["config", "rollback"]);
    assert_eq!(nodes[1].ok(&home, &["config", "get", "timeout"]).text(), "300\n");
    nodes[1].ok(&home, &["config", "rollback", "0"]);
    assert_eq!(nodes[1].run(&home, &["config", "diff", "--exit-code"]).code, 0);
    let history = nodes[1].ok(&home, &["config", "history", "-o", "json"]).json();
    assert_eq!(history["items"][0]["number"].as_u64(), Some(newest + 3));
    assert_eq!(history["items"].as_array().unwrap().last().unwrap()["changes"][1]["after"], "300");
}

#[test]
fn invalid_settings_are_rejected_without_changes() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for (args, code, expected) in [
        (&["config", "set", "timeuot=5"][..], 3, "did you mean timeout?"),
        (&["config", "set", "timeout=soon"], 2, "timeout cannot be \"soon\""),
        (&["config", "set", "timeout", "slowlog-max-len", "5"], 2, "use timeout=VALUE"),
        (&["config", "set", "timeout=5", "slowlog-max-len=x"], 2, "slowlog-max-len cannot be \"x\""),
        (&["config", "rollback"], 2, "nothing to roll back"),
        (&["config", "edit"], 2, "editing requires an interactive terminal"),
        (&["config", "set", "timeout", "5", "--dry-run", "--exit-code"], 10, "timeout  0 -> 5"),
        (&["config", "set", "timeout", "0", "--dry-run", "--exit-code"], 0, "nothing would change"),
    ] {
        let outcome = node.run(&home, args);
        assert!(outcome.code == code && outcome.stderr.contains(expected), "{args:?} {outcome:?}");
    }
    assert_eq!((revision(&home, &node), read(&node, "timeout")), (0, "0".into()));
}

#[test]
fn settings_and_namespaces_can_be_edited() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let edit = |args: &str, script: &str| {
        let line = format!("'{}' {args} --endpoint {}", dcache_harness::binary(), node.control);
        let mut command = home.program("script");
        command
            .args(["--quiet", "--return", "--command", &line, "/dev/null"])
            .env("EDITOR", format!("sed -i {script}"));
        run(command.stdin(Stdio::null()))
    };
    let edited = edit("config edit", "'s/^timeout: .*/timeout: 5m/'");
    assert!(edited.code == 0 && edited.text().contains("timeout  0 -> 300"), "{edited:?}");
    let kept = edit("config edit", "'s/^timeout: .*/timeout: never/'");
    let path =
        kept.text().split("your edits are saved in ").nth(1).unwrap().split_whitespace().next().unwrap().to_string();
    assert!(kept.code == 2 && std::fs::read_to_string(&path).unwrap().contains("timeout: never"), "{kept:?}");
    std::fs::remove_file(path).unwrap();
    assert_eq!(read(&node, "timeout"), "300");
    let edited = edit("namespace edit default", "'$a default-ttl: 10m'");
    assert!(edited.code == 0 && edited.text().contains("default"), "{edited:?}");
    let namespaces = node.ok(&home, &["namespace", "show", "default", "-o", "json"]).json();
    assert_eq!(namespaces["spec"]["defaultTtlMs"], 600_000);
}
