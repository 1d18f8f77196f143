//! Restarts with files that are lost, damaged or unreadable. The simulator covers many more combinations.

use super::*;

const VALUE: &str = "of-a-client";

/// Returns the check IDs of the cluster's findings, and the exit code of `cluster status --check`.
fn checks(home: &Home, node: &Node) -> (Vec<String>, i32) {
    let outcome = node.run(home, &["cluster", "status", "--check", "-o", "json"]);
    let findings = outcome.json()["findings"].as_array().unwrap().clone();
    (findings.iter().map(|finding| finding["check"].as_str().unwrap().into()).collect(), outcome.code)
}

/// Waits until `node` reports that it cannot read its files, and checks that it does not claim to be ready.
pub fn wait_until_blocked(home: &Home, node: &Node) {
    let code = wait_until("the unreadable files are reported", || {
        let (ids, code) = checks(home, node);
        ids.iter().any(|id| id == "DISK-03").then_some(code)
    });
    assert_eq!((code, node.readiness().0), (8, 503));
}

#[test]
#[cfg(feature = "slow")]
fn damaged_files_fall_back_to_other_nodes() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    fill(&nodes[0].gateway, "e:", VALUE);
    // The last node to stop is the only one in sync for its partitions.
    nodes.iter_mut().for_each(stop);
    for (turn, file) in files(&home, "n2").into_iter().enumerate() {
        if turn % 2 == 0 { std::fs::remove_file(file) } else { std::fs::write(file, "dcache-part") }.unwrap();
    }
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "e:"), key_count());
}

#[test]
fn keys_of_damaged_files_are_reported_as_lost() {
    let home = Home::for_failover();
    let spec = "partitions: 16\nreplicas: 0\nnamespaces:\n  - {name: default, persist: stop}\n";
    let mut nodes = formed_of(&home, vec![Node::start(&home, "n1", &[])], spec);
    fill(&nodes[0].gateway, "e:", VALUE);
    stop(&mut nodes[0]);
    let file = files(&home, "n1").remove(0);
    let (bytes, in_file) = (std::fs::read(&file).unwrap(), keys_in(&file, "e:", VALUE));
    std::fs::write(&file, &bytes[..bytes.len() / 2]).unwrap();
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "e:"), key_count() - in_file);
    wait_until("the loss is reported", || {
        let report = String::from_utf8(nodes[0].run(&home, &["doctor"]).stdout).unwrap();
        (report.contains("DATA-02") && report.contains(&format!("{in_file} (the data could not be decoded)")))
            .then_some(())
    });
}

#[test]
#[cfg(feature = "slow")]
fn strong_keys_survive_a_crash_before_shutdown() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    fill(&nodes[0].gateway, "s:", VALUE);
    kill(&mut nodes[2..]);
    nodes[..2].iter_mut().for_each(stop);
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "s:"), key_count());
}

#[test]
#[cfg(feature = "volume")]
fn hung_disk_delays_only_the_flush() {
    let home = Home::for_failover();
    let nodes = trio(&home);
    fill(&nodes[0].gateway, "e:", VALUE);
    // Once every partition has a file, only a flush changes the manifest again.
    wait_until("the files are written", || {
        (nodes.iter().map(|node| listed_files(&home, &node.name).len()).sum::<usize>() == 128).then_some(())
    });
    // Opening a FIFO for writing blocks until it has a reader.
    let fifo = files(&home, "n1")[0].with_file_name("manifest.1");
    let aside = home.path().join("fifo");
    assert!(home.program("mkfifo").arg(&aside).status().unwrap().success());
    std::fs::rename(&aside, &fifo).unwrap();

    let (mut flusher, mut client) = (RespClient::connect(&nodes[0].gateway), RespClient::connect(&nodes[0].gateway));
    flusher.be_patient_for(std::time::Duration::from_secs(60));
    let reply = flusher.request(&["FLUSHALL"]);
    assert!(reply.starts_with("-TIMEOUT a node's disk is not responding"), "{reply}");
    fill(&nodes[0].gateway, "s:", VALUE);
    assert_eq!([count(&nodes[0].gateway, "e:"), count(&nodes[0].gateway, "s:")], [Some(0), Some(key_count())]);
    nodes[0].ok(&home, &["cluster", "status", "--check"]);

    std::fs::rename(&fifo, &aside).unwrap();
    std::fs::read(&aside).unwrap();
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
}

#[test]
fn flush_fails_until_it_is_committed() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1h"]);
    fill(&node.gateway, "e:", VALUE);
    stop(&mut node);
    node = node.again(&home, binary());
    assert_eq!(served(&node.gateway, "e:"), key_count());
    let obstacle = dcache_harness::store::obstruct_commits(files(&home, "n1")[0].parent().unwrap());

    let mut client = RespClient::connect(&node.gateway);
    for _ in 0..2 {
        let reply = client.request(&["FLUSHALL"]);
        assert!(reply.starts_with("-TIMEOUT") && reply.contains("cannot be written"), "{reply}");
    }
    std::fs::remove_dir(&obstacle).unwrap();
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    kill(std::slice::from_mut(&mut node));
    node = node.again(&home, binary());
    assert_eq!(served(&node.gateway, "e:"), 0);
}

#[test]
#[cfg(feature = "slow")]
fn unreadable_file_is_awaited_or_discarded() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--consistency", "strong", "--persist", "stop"]);
    fill(&node.gateway, "s:", VALUE);
    stop(&mut node);
    let file = files(&home, "n1").remove(0);
    let (aside, in_file) = (home.path().join("aside"), keys_in(&file, "s:", VALUE));
    // A link to itself cannot be opened, even by root.
    let hide = || std::fs::rename(&file, &aside).and_then(|()| std::os::unix::fs::symlink(&file, &file)).unwrap();

    hide();
    for _ in 0..2 {
        node = node.again(&home, binary());
        wait_until_blocked(&home, &node);
        assert_eq!(count(&node.gateway, "s:"), None);
        stop(&mut node);
    }
    node = node.again(&home, binary());
    std::fs::rename(&aside, &file).unwrap();
    node.wait_until_ready();
    assert_eq!(served(&node.gateway, "s:"), key_count());
    stop(&mut node);

    hide();
    node = node.again(&home, binary());
    wait_until_blocked(&home, &node);
    assert_eq!(node.run(&home, &["node", "discard-files", "n1"]).code, 2, "it needs confirmation");
    node.ok(&home, &["node", "discard-files", "n1", "--confirm", "n1", "--yes"]);
    node.wait_until_ready();
    assert_eq!(served(&node.gateway, "s:"), key_count() - in_file);
}

#[test]
#[cfg(feature = "slow")]
fn cluster_waits_for_its_key_service() {
    let home = Home::for_failover();
    let (key, aside) = (home.file("key", "a".repeat(64)), home.path().join("aside"));
    let source = format!("command:cat {}", key.display());
    let args = ["--persist-key", &source];
    let nodes = (1..=2).map(|n| Node::start(&home, &format!("n{n}"), &args)).collect();
    let spec = "partitions: 16\nreplicas: 1\nnamespaces:\n  - {name: default, persist: stop, consistency: strong}\n";
    let mut nodes = formed_of(&home, nodes, spec);
    fill(&nodes[0].gateway, "s:", VALUE);
    nodes.iter_mut().for_each(stop);

    std::fs::rename(&key, &aside).unwrap();
    for node in &mut nodes {
        let addresses = [&node.gateway, &node.cluster, &node.control, &node.peers].map(String::as_str);
        *node = Node::start_at(&home, &node.name, home.dcache(), addresses, &args);
    }
    nodes.iter().for_each(|node| wait_until_blocked(&home, node));
    std::fs::rename(&aside, &key).unwrap();
    for node in &nodes {
        wait_until("the node has restarted by itself", || node.log().contains("node ready in").then_some(()));
    }
    assert_eq!(served(&nodes[0].gateway, "s:"), key_count());
}
