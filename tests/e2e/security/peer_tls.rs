//! Enabling mutual TLS between nodes without downtime, including when nodes fail during the change. Afterwards, nodes
//! without a certificate are rejected.

use dcache_harness::history::{formed, survive_with, wait_until_healthy};
use dcache_harness::load::Load;
use dcache_harness::resp::RespClient;
use dcache_harness::sized;
use dcache_harness::{Home, Node, send, status, wait_until};
use serde_json::Value;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

fn unencrypted_cluster(home: &Home) -> Vec<Node> {
    let nodes = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &["--insecure"])).collect();
    formed(home, nodes, 1)
}

/// Waits until every node reports that it requires TLS and that all its peer connections are encrypted.
fn wait_until_encrypted(home: &Home, nodes: &[Node]) {
    wait_until("all links are encrypted", || {
        nodes.iter().all(|node| is_encrypted(&status(home, node), nodes.len())).then_some(())
    });
}

fn is_encrypted(status: &Value, nodes: usize) -> bool {
    let reports: Vec<&Value> =
        status["nodes"].as_array().unwrap().iter().map(|node| &node["report"]["links"]).collect();
    let is_so = |links: &&Value| {
        links["mode"] == "required" && links["plain"] == 0 && links["encrypted"].as_u64().is_some_and(|count| count > 0)
    };
    status["links"]["mode"] == "required" && reports.len() == nodes && reports.iter().all(is_so)
}

/// Returns each node's certificate, retrying until all nodes respond.
fn certificates(home: &Home, node: &Node) -> Vec<Value> {
    let listed = wait_until("every node answers", || {
        let listed = node.run(home, &["cert", "list", "-o", "json"]);
        (listed.code == 0).then(|| listed.json())
    });
    listed["items"].as_array().unwrap().iter().map(|item| item["certificate"].clone()).collect()
}

/// Edits the files of stopped nodes so that their certificates are due for renewal. Returns the certificates' serial
/// numbers.
fn certificates_due(home: &Home, nodes: &[Node]) -> Vec<Value> {
    let due = |node: &Node| {
        let path = home.path().join("data/dcache").join(&node.name).join("tls/links.json");
        let mut links: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let about = &mut links["pair"]["about"];
        about["renewsUnixMs"] = 1.into();
        let serial = about["serial"].clone();
        std::fs::write(&path, links.to_string()).unwrap();
        serial
    };
    nodes.iter().map(due).collect()
}

fn restart(home: &Home, node: &mut Node) {
    *node = node.again(home, Path::new(dcache_harness::binary()));
}

/// Pauses `node` until `witness` sees it as down. A plan that is made before that would be outdated at its start.
#[cfg(feature = "slow")]
fn pause(home: &Home, node: &Node, witness: &Node) {
    send("STOP", node.process.id());

    let is_down = |listed: &Value| listed["name"] == *node.name && listed["state"] == "down";
    wait_until("the node is marked down", || {
        status(home, witness)["nodes"].as_array()?.iter().any(is_down).then_some(())
    });
}

fn files_in(dir: &Path) -> Vec<std::path::PathBuf> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}

#[test]
fn peer_tls_is_enabled_without_client_errors() {
    let home = sized(Home::new as fn() -> Home, Home::for_busy_failover)();
    let mut nodes = unencrypted_cluster(&home);
    let before = status(&home, &nodes[0]);
    assert_eq!((&before["links"]["mode"], &before["links"]["encrypted"]), (&"off".into(), &0.into()));
    assert!(certificates(&home, &nodes[0]).iter().all(Value::is_null));
    for args in [&["cert", "rotate"][..], &["cert", "rotate", "--root", "--yes"]] {
        let output = nodes[0].run(&home, args);
        assert!(output.code == 7 && output.stderr.contains("dcache cluster secure"), "{output:?}");
    }
    assert!(nodes[0].ok(&home, &["cluster", "secure", "--dry-run"]).stderr.contains("no changes made"));

    let enable_and_rotate = || {
        nodes[1].ok(&home, &["cluster", "secure", "--yes"]);
        wait_until_encrypted(&home, &nodes);
        // Rotating the node certificates does not interrupt peer connections.
        let first = certificates(&home, &nodes[0]);
        wait_until("every node has a new certificate", || {
            (nodes[2].run(&home, &["cert", "rotate"]).code == 0).then_some(())
        });
        let second = certificates(&home, &nodes[0]);
        assert!(first.iter().zip(&second).all(|(first, second)| first["serial"] != second["serial"]));
        assert!(second.iter().all(|certificate| certificate["root"] == first[0]["root"]), "{second:?}");
        // Rotating the CA does not interrupt them either.
        nodes[0].ok(&home, &["cert", "rotate", "--root", "--yes"]);
        let third = certificates(&home, &nodes[0]);
        let root = &third[0]["root"];
        assert!(*root != first[0]["root"] && third.iter().all(|certificate| certificate["root"] == *root), "{third:?}");
    };
    if sized(false, true) {
        let load = Load::new(120, &nodes);
        load.run(enable_and_rotate);
        load.must_be_right("enabling peer TLS");
    } else {
        enable_and_rotate();
    }

    assert!(nodes[0].ok(&home, &["cluster", "status"]).text().contains("peer connections: encrypted"));
    assert!(nodes[0].ok(&home, &["cluster", "secure", "--yes"]).stderr.contains("already encrypted"));

    // A node without a certificate logs why it is rejected.
    let secret = home.path().join("other.secret");
    let flags = ["--insecure", "--cluster-secret-file", secret.to_str().unwrap()];
    let outsider = Node::start(&home, "stranger", &[&["--join", &nodes[0].peers], &flags[..]].concat());
    wait_until("the rejection is logged", || {
        outsider.log().contains("this cluster requires encrypted peer connections").then_some(())
    });
    let output = status(&home, &nodes[0]);
    assert_eq!(output["nodes"].as_array().unwrap().len(), 3);
    assert!(output["nodes"][0]["report"]["links"]["refused"].as_u64().is_some_and(|count| count > 0), "{output}");

    let metrics = nodes[0].ok(&home, &["stats", "--prometheus"]);
    assert!(metrics.text().contains("dcache_links{tls=\"no\"} 0\n"), "{metrics:?}");

    // Kill all nodes at once, so that each must restart from its own files.
    nodes.iter_mut().for_each(|node| send("KILL", node.process.id()));
    nodes.iter_mut().for_each(|node| assert_eq!(node.process.wait(), 137));
    drop(outsider);

    // The CA key is only stored encrypted, and all files are readable only by their owner.
    // No node is running, so no temporary file is renamed after it has been listed.
    for path in files_in(&home.path().join("data")) {
        let (bytes, is_own) = (std::fs::read(&path).unwrap(), path.ends_with("tls/links.json"));
        let has_key = bytes.windows(11).any(|window| window == b"PRIVATE KEY");
        assert_eq!(has_key, is_own, "{path:?}");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    }

    let before = certificates_due(&home, &nodes);
    nodes.iter_mut().for_each(|node| restart(&home, node));
    wait_until_healthy(&home, &nodes[0]);
    wait_until_encrypted(&home, &nodes);
    wait_until("each node has renewed its certificate", || {
        let now = certificates(&home, &nodes[0]);
        now.iter().all(|certificate| !before.contains(&certificate["serial"])).then_some(())
    });
    wait_until("the audit logs record the renewal", || {
        let logs = files_in(&home.path().join("data")).into_iter().filter(|path| path.ends_with("audit.log"));
        let matching = logs.filter(|log| std::fs::read_to_string(log).unwrap().contains("\"certificate.renewed\""));
        (matching.count() == 3).then_some(())
    });
    assert_eq!(RespClient::connect(&nodes[0].gateway).request(&["SET", "s:a", "1"]), "+OK\r\n");
    assert_eq!(RespClient::connect(&nodes[2].gateway).request(&["GET", "s:a"]), "$1\r\n1\r\n");
}

#[test]
fn cluster_secures_itself_without_the_insecure_flag() {
    let home = Home::new();
    let mut nodes = unencrypted_cluster(&home);
    let restart_with = |node: &mut Node, flags: &[&str]| {
        send("TERM", node.process.id());
        assert_eq!(node.process.wait(), 0);

        let addresses = node.addresses();
        *node = Node::start_at(&home, &node.name, home.dcache(), addresses.each_ref().map(String::as_str), flags);
        node.wait_until_ready();
    };

    // The key is sent only to a node that has the cluster secret.
    let other = home.path().join("other.secret");
    restart_with(&mut nodes[0], &["--cluster-secret-file", other.to_str().unwrap()]);
    let refused = nodes[1].run(&home, &["cluster", "secure", "--yes"]);
    assert!(refused.code == 7 && refused.stderr.contains("the cluster secret of n1 differs"), "{refused:?}");

    restart_with(&mut nodes[1], &[]);
    restart_with(&mut nodes[2], &[]);
    wait_until("the obstacle is reported", || {
        status(&home, &nodes[1])["findings"].to_string().contains("still unencrypted").then_some(())
    });

    restart_with(&mut nodes[0], &[]);
    wait_until_encrypted(&home, &nodes);
    wait_until_healthy(&home, &nodes[0]);
}

#[test]
#[cfg(feature = "slow")]
fn enabling_peer_tls_survives_leader_failure() {
    let home = Home::for_failover();
    let mut nodes = unencrypted_cluster(&home);
    let of = |status: &Value| {
        let leads = |node: &Node| {
            status["nodes"].as_array().unwrap().iter().any(|n| n["leader"] == true && n["name"] == *node.name)
        };
        nodes.iter().position(leads)
    };
    let leader = wait_until("a leader is elected", || of(&status(&home, &nodes[0])));
    let (silent, other) = ((leader + 1) % 3, (leader + 2) % 3);
    // A paused node gets no certificate, so the operation waits for it.
    pause(&home, &nodes[silent], &nodes[other]);
    nodes[other].ok(&home, &["cluster", "secure", "--yes", "--no-wait"]);
    let held = |node: &Node, name: &str| {
        let operation = &status(&home, node)["operation"];
        operation["held"].as_str().is_some_and(|held| held.contains(name)).then_some(())
    };
    wait_until("the operation names the paused node", || held(&nodes[other], &nodes[silent].name));
    send("KILL", nodes[leader].process.id());
    send("CONT", nodes[silent].process.id());
    wait_until("the new leader continues and waits for the old one", || held(&nodes[other], &nodes[leader].name));
    nodes[leader].process.wait();
    restart(&home, &mut nodes[leader]);
    wait_until_encrypted(&home, &nodes);
    wait_until_healthy(&home, &nodes[0]);
    wait_until("the operation has finished", || status(&home, &nodes[other])["operation"].is_null().then_some(()));
}

#[test]
#[cfg(feature = "slow")]
fn enabling_peer_tls_can_be_cancelled_and_retried() {
    let home = Home::for_failover();
    let nodes = unencrypted_cluster(&home);
    let of = |status: &Value| status["nodes"].as_array().unwrap().iter().position(|node| node["leader"] == true);
    let leader = wait_until("a leader is elected", || of(&status(&home, &nodes[0])));
    let silent = &nodes[(leader + 1) % 3];
    // Pause a node so that the operation cannot finish.
    pause(&home, silent, &nodes[leader]);
    nodes[leader].ok(&home, &["cluster", "secure", "--yes", "--no-wait"]);
    nodes[leader].ok(&home, &["op", "cancel", "--yes"]);
    send("CONT", silent.process.id());
    wait_until("peer connections are unencrypted", || {
        let output = status(&home, silent);
        (output["operation"].is_null() && output["links"]["mode"] == "off").then_some(())
    });
    nodes[0].ok(&home, &["cluster", "secure", "--yes"]);
    wait_until_encrypted(&home, &nodes);
}

#[test]
#[cfg(feature = "volume")]
fn strong_writes_survive_kills_with_peer_tls() {
    let home = Home::for_busy_failover();
    let nodes = unencrypted_cluster(&home);
    nodes[0].ok(&home, &["cluster", "secure", "--yes"]);
    survive_with("killed, with encrypted links", &home, nodes, |home, victim, time| {
        send("KILL", victim.process.id());
        time();
        *victim = Node::start(home, &victim.name.clone(), &[]);
    });
}
