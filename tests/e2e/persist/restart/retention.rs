//! Saved keys are removed only if a newer copy is on disk, or the operator asks.

use super::*;
use dcache_harness::store::{obstruct_commits, partition_files};

const VALUE: &str = "of-a-client";

/// Starts a standalone node, sets `flags` on its default namespace, fills it with the prefix `{k}:`, and stops it.
fn saved_node(home: &Home, flags: &[&str], value: &str) -> Node {
    let mut node = Node::start(home, "n1", &[]);
    node.ok(home, &[&["namespace", "set", "default", "--persist", "stop"], flags].concat());
    fill(&node.gateway, "{k}:", value);
    stop(&mut node);
    node
}

fn restart(home: &Home, node: &mut Node) {
    *node = node.again(home, binary());
    node.wait_until_ready();
}

fn crash(home: &Home, node: &mut Node) {
    kill(std::slice::from_mut(node));
    restart(home, node);
}

fn client_of_database_1(node: &Node) -> RespClient {
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["SELECT", "1"]), "+OK\r\n");
    client
}

fn saved_keys(home: &Home, node: &str, prefix: &str) -> usize {
    files(home, node).iter().map(|file| keys_in(file, prefix, VALUE)).sum()
}

fn cluster(home: &Home, nodes: usize, replicas: u8, persist: &str) -> Vec<Node> {
    let nodes = (1..=nodes).map(|number| Node::start(home, &format!("n{number}"), &[])).collect();
    let spec =
        format!("partitions: 16\nreplicas: {replicas}\nnamespaces:\n  - {{name: default, persist: {persist}}}\n");
    formed_of(home, nodes, &spec)
}

/// Saves keys in databases 0 and 1, flushes database 1, and kills all nodes.
fn check_flushdb_then_crash(home: &Home, nodes: &mut [Node]) {
    fill(&nodes[0].gateway, "k:", VALUE);
    assert_eq!(client_of_database_1(&nodes[0]).request(&["MSET", "a", "1", "b", "1"]), "+OK\r\n");
    nodes.iter_mut().for_each(stop);
    start_all(home, nodes);
    assert_eq!(served(&nodes[0].gateway, "k:"), key_count());

    assert_eq!(client_of_database_1(&nodes[0]).request(&["FLUSHDB"]), "+OK\r\n");
    kill(nodes);
    start_all(home, nodes);

    assert_eq!(served(&nodes[0].gateway, "k:"), key_count());
    nodes.iter().for_each(Node::wait_until_ready);
    assert_eq!(client_of_database_1(&nodes[0]).request(&["EXISTS", "a", "b"]), ":0\r\n");
}

#[test]
fn flushdb_spares_other_databases_of_a_node() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1h"]);
    check_flushdb_then_crash(&home, std::slice::from_mut(&mut node));

    // The flush does not apply to later writes.
    client_of_database_1(&node).request(&["SET", "a", "2"]);
    stop(&mut node);
    restart(&home, &mut node);
    assert_eq!(client_of_database_1(&node).request(&["MGET", "a", "b"]), "*2\r\n$1\r\n2\r\n$-1\r\n");
}

#[test]
#[cfg(feature = "slow")]
fn flushdb_spares_other_databases_without_replicas() {
    let home = Home::for_failover();
    check_flushdb_then_crash(&home, &mut cluster(&home, 2, 0, "1h"));
}

#[test]
fn namespace_change_rewrites_the_files() {
    let home = Home::new();
    let mut node = saved_node(&home, &[], VALUE);
    restart(&home, &mut node);

    node.ok(&home, &["namespace", "set", "private", "--prefix", "{k}:49", "--persist", "off"]);
    wait_until("the private keys have left the disk", || (saved_keys(&home, "n1", "{k}:49") == 0).then_some(()));

    crash(&home, &mut node);
    assert_eq!(served(&node.gateway, "{k}:"), key_count() - 11);

    node.ok(&home, &["namespace", "set", "default", "--persist", "off"]);
    stop(&mut node);
    assert!(files(&home, "n1").is_empty());
}

#[test]
#[cfg(feature = "slow")]
fn start_with_too_little_memory_loses_nothing() {
    let home = Home::new();
    let value = "v".repeat(40_000_000 / key_count());
    let mut node = saved_node(&home, &["--eviction", "none"], &value);

    let mut small = Node::start(&home, "n1", &["--memory", "32MiB"]);
    faulty_disks::wait_until_blocked(&home, &small);
    wait_until("loading has ended", || small.log().contains("restart the node with a higher --memory").then_some(()));
    stop(&mut small);

    restart(&home, &mut node);
    assert_eq!(served(&node.gateway, "{k}:"), key_count());
}

#[test]
fn joining_sets_standalone_files_aside() {
    let home = Home::new();
    saved_node(&home, &[], VALUE);
    let others = formed_of(&home, vec![Node::start(&home, "n2", &[])], "partitions: 16\nreplicas: 0\n");

    let mut joined = Node::start(&home, "n1", &["--join", &others[0].peers]);
    let is_kept = |file: &std::path::PathBuf| file.parent().unwrap().ends_with("kept/first");
    wait_until("the files have left the store", || files(&home, "n1").iter().all(is_kept).then_some(()));
    assert_eq!(saved_keys(&home, "n1", "{k}:"), key_count());

    stop(&mut joined);
    let dir = home.path().join("data/dcache/n1");
    let file = home.path().join("keys.ndjson");
    let export = || home.run(&["export", "--data-dir", dir.to_str().unwrap(), "--ndjson", file.to_str().unwrap()]);
    let refused = export();
    assert!(refused.code != 0 && refused.stderr.contains("belongs to a cluster"), "{refused:?}");

    std::fs::rename(dir.join("store"), dir.join("member-store")).unwrap();
    std::fs::rename(dir.join("kept/first"), dir.join("store")).unwrap();
    assert_eq!(export().code, 0);
    assert_eq!(std::fs::read_to_string(&file).unwrap().matches("{k}:").count(), key_count());
}

#[test]
fn kept_files_are_encrypted_and_flushed() {
    let home = Home::new();
    let mut node = saved_node(&home, &[], VALUE);
    let store = files(&home, "n1")[0].parent().unwrap().to_owned();
    let kept = store.with_file_name("kept").join("first");

    // The preserved files have one key only in the write log.
    restart(&home, &mut node);
    node.ok(&home, &["namespace", "set", "default", "--persist", "log"]);
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
    assert_eq!(client.request(&["SET", "logged", VALUE]), "+OK\r\n");
    stop(&mut node);
    copy_files(&store, &kept);

    let key = home.file("disk.key", "a".repeat(64));
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let start = || Node::start(&home, "n1", &["--persist-key", &format!("file:{}", key.display())]);
    let has_value = |entry: std::fs::DirEntry| {
        let bytes = std::fs::read(entry.path()).unwrap_or_else(|_| VALUE.into());
        bytes.windows(VALUE.len()).any(|window| window == VALUE.as_bytes())
    };

    let mut node = start();
    wait_until("all are encrypted", || (!std::fs::read_dir(&kept).unwrap().flatten().any(has_value)).then_some(()));
    stop(&mut node);

    std::fs::remove_dir_all(&store).unwrap();
    copy_files(&kept, &store);
    let node = start();
    assert_eq!(served(&node.gateway, "{k}:"), key_count());

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["EXISTS", "logged"]), ":1\r\n");
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    wait_until("the preserved files are deleted", || (!kept.exists()).then_some(()));
}

#[test]
fn key_encrypts_files_that_are_only_loaded() {
    let home = Home::new();
    let key = home.file("disk.key", "a".repeat(64));
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    let start = |save: &str, flags: &[&str]| {
        let file = home.file("redis.conf", format!("dir {}\nsave {save}\n", home.path().display()));
        let node = Node::start(&home, "n1", &[&["--redis-conf", file.to_str().unwrap()], flags].concat());
        node.wait_until_ready();
        node
    };

    let mut node = start("60 1", &[]);
    fill(&node.gateway, "{k}:", VALUE);
    stop(&mut node);

    let store = home.path().join("dcache-dump@6379/store");
    std::fs::write(store.join("00000.bad"), VALUE).unwrap();

    for _ in 0..2 {
        let mut node = start("''", &["--persist-key", &format!("file:{}", key.display())]);
        assert_eq!(served(&node.gateway, "{k}:"), key_count());
        stop(&mut node);

        for entry in std::fs::read_dir(&store).unwrap().flatten() {
            let bytes = std::fs::read(entry.path()).unwrap();
            assert!(!bytes.windows(VALUE.len()).any(|window| window == VALUE.as_bytes()), "{entry:?}");
        }
    }
}

fn copy_files(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap().flatten() {
        std::fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
    }
}

/// Counts the keys in the files of one manifest. A checkpoint may replace them while they are being read.
fn listed_keys(home: &Home, node: &str) -> usize {
    wait_until("the files stay listed while they are read", || {
        let listed = listed_files(home, node);
        let count = listed.iter().map(|file| keys_in(file, "k:", VALUE)).sum();

        (listed_files(home, node) == listed).then_some(count)
    })
}

#[test]
fn move_ends_after_its_target_has_saved() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 2, 0, "1s");
    fill(&nodes[0].gateway, "k:", VALUE);
    let saved = |node| listed_keys(&home, node);
    wait_until("all keys are on disk", || (saved("n1") + saved("n2") == key_count()).then_some(()));

    let obstacle = obstruct_commits(files(&home, "n1")[0].parent().unwrap());

    nodes[0].ok(&home, &["cluster", "drain", "n2", "--yes", "--no-wait"]);
    wait_until("the target serves all partitions", || {
        (nodes[0].ok(&home, &["node", "show", "n1", "-o", "json"]).json()["partitions"] == 16).then_some(())
    });
    wait_until("a save has failed", || nodes[0].log().contains("cannot write partitions").then_some(()));
    kill(&mut nodes);

    std::fs::remove_dir(obstacle).unwrap();
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "k:"), key_count());

    wait_until("the source has released its files", || files(&home, "n2").is_empty().then_some(()));
    assert_eq!(saved("n1"), key_count());
}

#[test]
fn start_without_save_loads_and_keeps_files() {
    let home = Home::new();
    let start = |save: &str| {
        let file = home.file("redis.conf", format!("dir {}\nsave {save}\n", home.path().display()));
        let node = Node::start(&home, "n1", &["--redis-conf", file.to_str().unwrap()]);
        node.wait_until_ready();
        node
    };
    let mut node = start("60 1");
    fill(&node.gateway, "{k}:", VALUE);
    stop(&mut node);

    for save in ["''", "''", "60 1"] {
        let mut node = start(save);
        assert_eq!(served(&node.gateway, "{k}:"), key_count(), "save {save}");
        RespClient::connect(&node.gateway).request(&["DEL", "{k}:1"]);
        stop(&mut node);
    }

    // Saving another namespace rewrites the shared files, but only once they are preserved.
    let obstacle = home.file("dcache-dump@6379/kept", "");
    let mut node = start("''");
    let outcome = node.run(&home, &["namespace", "set", "other", "--prefix", "other:", "--persist", "1m"]);
    assert_eq!(outcome.code, 9, "{outcome:?}");
    assert!(node.log().contains("cannot keep the earlier files"), "{}", node.log());

    std::fs::remove_file(obstacle).unwrap();
    stop(&mut node);

    let kept = partition_files(&home.path().join("dcache-dump@6379/kept/first"));
    assert_eq!(keys_in(&kept[0], "{k}:", VALUE), key_count() - 1);
}

#[test]
fn move_ends_if_no_key_is_persisted() {
    let home = Home::for_failover();
    let nodes = cluster(&home, 2, 0, "1s");
    nodes[0].ok(&home, &["namespace", "set", "private", "--prefix", "p:", "--persist", "off", "--yes"]);
    fill(&nodes[0].gateway, "p:", VALUE);

    nodes[0].ok(&home, &["cluster", "drain", "n2", "--yes"]);
    assert_eq!(served(&nodes[0].gateway, "p:"), key_count());
}

#[test]
fn stop_that_cannot_save_exits_with_an_error() {
    let home = Home::new();
    let mut node = saved_node(&home, &[], VALUE);
    restart(&home, &mut node);
    fill(&node.gateway, "{k}:", "newer");
    obstruct_commits(files(&home, "n1")[0].parent().unwrap());
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 1, "{}", node.log());
    assert_eq!(saved_keys(&home, "n1", "{k}:"), key_count());
}
