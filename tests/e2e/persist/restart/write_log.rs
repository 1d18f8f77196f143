//! `--persist log` in a cluster. The simulator covers power failures, and crashes at any moment.

use super::*;
use std::path::PathBuf;

const VALUE: &str = "of-a-client";

const LOGGED: &str = "namespaces:
  - {name: default, persist: log}
  - {name: strong, match: {prefix: 's:'}, consistency: strong}
  - {name: private, match: {prefix: 'p:'}, persist: 'off'}
";

fn cluster(home: &Home, count: usize, spec: &str, args: &[&str]) -> Vec<Node> {
    let nodes = (1..=count).map(|number| Node::start(home, &format!("n{number}"), args)).collect();
    formed_of(home, nodes, &format!("partitions: 16\n{spec}"))
}

fn crash_all(home: &Home, nodes: &mut [Node]) {
    kill(nodes);
    start_all(home, nodes);
}

/// Returns the files below `dir`, except the nodes' own logs.
fn stored_files(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for path in std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()) {
        match path.is_dir() {
            true => found.extend(stored_files(&path)),
            false if path.iter().any(|part| part == "store") => found.push(path),
            false => {}
        }
    }
    found
}

fn is_on_disk(home: &Home, text: &str) -> bool {
    let has_text = |bytes: Vec<u8>| bytes.windows(text.len()).any(|window| window == text.as_bytes());
    stored_files(home.path()).into_iter().any(|path| std::fs::read(path).is_ok_and(has_text))
}

/// Flips a byte in the middle of the log of `node`.
fn damage_log(home: &Home, node: &str) {
    let is_segment = |path: &PathBuf| path.extension().unwrap() == "log" && path.iter().any(|part| part == node);
    let segments = stored_files(home.path()).into_iter().filter(is_segment);
    let segment = segments.max_by_key(|path| path.metadata().unwrap().len()).unwrap();

    let mut bytes = std::fs::read(&segment).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(segment, bytes).unwrap();
}

#[test]
fn crashes_of_all_nodes_lose_no_logged_key() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 3, LOGGED, &[]);
    for prefix in ["e:", "s:"] {
        fill(&nodes[0].gateway, prefix, VALUE);
    }
    fill(&nodes[0].gateway, "p:", "never-on-disk");

    // The second crash finds files that the first recovery has not replaced yet.
    for _ in 0..2 {
        crash_all(&home, &mut nodes);
        let counts = ["e:", "s:", "p:"].map(|prefix| served(&nodes[1].gateway, prefix));
        assert_eq!(counts, [key_count(), key_count(), 0]);
    }

    assert!(is_on_disk(&home, VALUE) && !is_on_disk(&home, "never-on-disk"));
    wait_until_healthy(&home, &nodes[0]);
}

#[test]
fn restart_rewrites_no_data() {
    for is_member in [false, true] {
        let home = Home::for_failover();
        let mut nodes = match is_member {
            true => cluster(&home, 1, "replicas: 0\n", &[]),
            false => vec![Node::start(&home, "n1", &[])],
        };
        nodes[0].ok(&home, &["namespace", "set", "default", "--persist", "log"]);

        for prefix in ["a:", "b:", "c:"] {
            fill(&nodes[0].gateway, prefix, VALUE);
            crash_all(&home, &mut nodes);

            assert_eq!([prefix, "a:"].map(|prefix| served(&nodes[0].gateway, prefix)), [key_count(); 2]);
            assert!(files(&home, "n1").is_empty(), "the keys are only in the logs");
        }

        RespClient::connect(&nodes[0].gateway).request(&["BGREWRITEAOF"]);
        let has_log = || stored_files(home.path()).iter().any(|path| path.extension().unwrap() == "log");
        wait_until("the checkpoint has released the logs", || (!has_log()).then_some(()));

        crash_all(&home, &mut nodes);
        assert_eq!(["a:", "b:", "c:"].map(|prefix| served(&nodes[0].gateway, prefix)), [key_count(); 3]);
    }
}

#[test]
fn log_protects_writes_right_after_it_is_set() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 2, "replicas: 0\n", &[]);
    fill(&nodes[0].gateway, "s:early", VALUE);

    nodes[0].ok(&home, &["namespace", "set", "s", "--prefix", "s:", "--consistency", "strong", "--persist", "log"]);
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
    fill(&nodes[0].gateway, "s:late", VALUE);

    crash_all(&home, &mut nodes);
    assert_eq!(["s:early", "s:late"].map(|prefix| served(&nodes[0].gateway, prefix)), [key_count(); 2]);
    wait_until_healthy(&home, &nodes[0]);
}

#[test]
fn log_protects_keys_that_were_unreplicated() {
    let in_one_step: &[&[&str]] = &[&["delete", "u"]];
    let in_two_steps: &[&[&str]] = &[&["set", "u", "--replicas", "none"], &["set", "u", "--persist", "log"]];

    for changes in [in_one_step, in_two_steps] {
        let home = Home::for_failover();
        let spec = format!("{LOGGED}  - {{name: u, match: {{prefix: 'u:'}}, replicas: 0, persist: 'off'}}\n");
        let mut nodes = cluster(&home, 2, &spec, &[]);
        fill(&nodes[0].gateway, "u:", VALUE);

        for change in changes {
            nodes[0].ok(&home, &[&["namespace"], *change, &["--yes", "--confirm", "u"]].concat());
        }
        let reply = RespClient::connect(&nodes[0].gateway).request(&["WAITAOF", "1", "0", "0"]);
        assert!(reply.starts_with("*2\r\n:1\r\n"), "{reply}");

        crash_all(&home, &mut nodes);
        assert_eq!(served(&nodes[0].gateway, "u:"), key_count(), "{changes:?}");
    }
}

#[test]
fn namespace_that_leaves_the_log_briefly_is_saved_again() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 2, LOGGED, &[]);
    fill(&nodes[0].gateway, "s:old", VALUE);

    let mut client = RespClient::connect(&nodes[0].gateway);
    let listing = client.request(&["KEYS", "s:*"]);
    let delete: Vec<&str> = ["DEL"].into_iter().chain(listing.lines().filter(|line| line.starts_with("s:"))).collect();

    nodes[0].ok(&home, &["namespace", "set", "strong", "--persist", "off"]);
    client.request(&delete);
    nodes[0].ok(&home, &["namespace", "set", "strong", "--persist", "log"]);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:1\r\n");

    crash_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "s:old"), 0);
}

#[test]
fn flush_survives_a_crash_and_leaves_the_disk() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 3, LOGGED, &[]);
    fill(&nodes[0].gateway, "s:old", "flushed-value");

    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    fill(&nodes[0].gateway, "s:new", VALUE);
    assert_eq!(client.request(&["SET", "e", "1"]), "+OK\r\n");
    assert_eq!(client.request(&["WAITAOF", "1", "1", "0"]), "*2\r\n:1\r\n:1\r\n");
    wait_until("the flushed keys have left the disk", || (!is_on_disk(&home, "flushed-value")).then_some(()));

    crash_all(&home, &mut nodes);
    assert_eq!(["s:old", "s:new"].map(|prefix| served(&nodes[0].gateway, prefix)), [0, key_count()]);
}

#[cfg(feature = "slow")]
#[test]
fn restart_does_not_hide_an_unlogged_script_write() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 3, LOGGED, &[]);
    let after_script = |tag: usize, prefix: &str| {
        let mut client = RespClient::connect(&nodes[0].gateway);
        let declared = format!("e:{{{tag}}}");
        let computed = format!("{prefix}{{{tag}}}");
        assert_eq!(
            client.request(&["EVAL", "return redis.call('INCR', ARGV[1])", "1", &declared, &computed]),
            ":1\r\n"
        );
        client
    };
    let is_confirmed = |client: &mut RespClient| client.request(&["WAITAOF", "1", "0", "0"]).starts_with("*2\r\n:1");

    let mut unlogged: Vec<RespClient> = (0..16).map(|tag| after_script(tag, "p:")).collect();
    let mut logged = after_script(0, "e:");
    assert!(is_confirmed(&mut logged));

    stop(&mut nodes[1]);
    start_all(&home, &mut nodes[1..2]);

    assert!(!unlogged.iter_mut().any(is_confirmed));
    assert!(is_confirmed(&mut logged));
}

#[test]
fn damaged_log_of_the_only_node_waits() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 1, &format!("replicas: 0\n{LOGGED}"), &[]);
    fill(&nodes[0].gateway, "e:", VALUE);
    stop(&mut nodes[0]);
    damage_log(&home, "n1");

    start_all(&home, &mut nodes);
    faulty_disks::wait_until_blocked(&home, &nodes[0]);
    assert_eq!(count(&nodes[0].gateway, "e:"), None);

    nodes[0].ok(&home, &["node", "discard-files", "n1", "--confirm", "n1", "--yes"]);
    assert!(served(&nodes[0].gateway, "e:") < key_count());
}

#[test]
#[cfg(feature = "slow")]
fn node_with_a_damaged_log_rejoins() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 3, LOGGED, &[]);
    fill(&nodes[0].gateway, "s:", VALUE);
    stop(&mut nodes[2]);
    damage_log(&home, "n3");

    start_all(&home, &mut nodes[2..]);
    wait_until_healthy(&home, &nodes[0]);
    crash_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "s:"), key_count());
}

#[test]
#[cfg(feature = "slow")]
fn encrypted_log_survives_a_split_and_a_crash() {
    let home = Home::for_failover();
    let args = ["--persist-key", crate::persist::old_formats::KEY];
    let mut nodes = cluster(&home, 3, LOGGED, &args);
    fill(&nodes[0].gateway, "s:before", VALUE);
    nodes[0].ok(&home, &["rebalance", "--partitions", "64", "--yes"]);
    fill(&nodes[0].gateway, "s:after", VALUE);

    kill(&mut nodes);
    for node in &mut nodes {
        let addresses = node.addresses();
        *node = Node::start_at(&home, &node.name, home.dcache(), addresses.each_ref().map(String::as_str), &args);
    }

    assert_eq!(["s:before", "s:after"].map(|prefix| served(&nodes[0].gateway, prefix)), [key_count(); 2]);
    assert!(!is_on_disk(&home, VALUE));
}

#[test]
fn interval_replaces_the_log_without_loss() {
    let home = Home::for_failover();
    let mut nodes = cluster(&home, 2, LOGGED, &[]);
    fill(&nodes[0].gateway, "e:", VALUE);

    nodes[0].ok(&home, &["namespace", "set", "default", "--persist", "1h"]);
    let has_log = || stored_files(home.path()).iter().any(|path| path.extension().unwrap() == "log");
    wait_until("the log is deleted", || (!has_log()).then_some(()));

    crash_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "e:"), key_count());
}
