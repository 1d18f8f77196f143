//! Persistence: which keys are restored after one node or all nodes are stopped or killed, and which must not come
//! back.

mod changes;
mod defaults;
mod every_write;
mod faulty_disks;
mod retention;
mod write_log;

use dcache_harness::history::{formed_of, wait_until_healthy};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use dcache_storage::directory::Owners;
use dcache_storage::{Directory, OverlayDisk, STORE_DIR};
use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

/// Returns the number of keys that [`fill`] writes.
fn key_count() -> usize {
    sized(500, 2_000)
}

fn binary() -> &'static Path {
    Path::new(dcache_harness::binary())
}

fn fill(address: &str, prefix: &str, value: &str) {
    let mut client = RespClient::connect(address);
    let requests: Vec<u8> = (0..key_count()).flat_map(|n| request(&["SET", &format!("{prefix}{n}"), value])).collect();
    client.send(&requests);
    (0..key_count()).for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
}

/// Returns how many of the keys exist, or `None` if some of their slots are not served.
fn count(address: &str, prefix: &str) -> Option<usize> {
    let mut client = RespClient::connect(address);
    let keys: Vec<String> = (0..key_count()).map(|n| format!("{prefix}{n}")).collect();
    let args: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    client.request(&args).trim().strip_prefix(':')?.parse().ok()
}

fn served(address: &str, prefix: &str) -> usize {
    wait_until("all keys are served", || count(address, prefix))
}

fn stop(node: &mut Node) {
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0, "{}", node.log());
}

/// Kills all `nodes` at once with SIGKILL.
fn kill(nodes: &mut [Node]) {
    nodes.iter().for_each(|node| send("KILL", node.process.id()));
    nodes.iter_mut().for_each(|node| _ = node.process.wait());
}

/// Restarts `nodes` concurrently.
fn start_all(home: &Home, nodes: &mut [Node]) {
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(move || *node = node.again(home, binary()));
        }
    });
}

/// Returns the partition files in the data directory of `node`.
fn files(home: &Home, node: &str) -> Vec<std::path::PathBuf> {
    let mut found = Vec::new();
    let mut dirs = vec![home.path().to_path_buf()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.path() {
                path if path.is_dir() => dirs.push(path),
                path if path.extension().is_some_and(|extension| extension == "part") => found.push(path),
                _ => {}
            }
        }
    }
    found.retain(|path| path.iter().any(|part| part == node));
    found
}

/// Returns the partition files that `node` would load after a crash. Unlike [`files`], these exclude the drafts, and the
/// files that have been replaced.
fn listed_files(home: &Home, node: &str) -> Vec<std::path::PathBuf> {
    let all = files(home, node);
    let Some(data_dir) = all.first().and_then(|file| file.parent()?.parent()) else { return Vec::new() };
    let Ok(disk) = OverlayDisk::new(data_dir, STORE_DIR) else { return Vec::new() };

    let owners = Owners { node: Default::default(), cluster: None, earlier_process: None };
    let dir = Directory::open(std::sync::Arc::new(disk), data_dir, owners);
    dir.manifest(|manifest| manifest.entries.values().filter_map(|entry| dir.path_of(entry)).collect())
}

/// Counts the distinct keys with `prefix` and `value` in `file`. A key that changed while the file was being written
/// may appear twice.
fn keys_in(file: &Path, prefix: &str, value: &str) -> usize {
    let bytes = std::fs::read(file).unwrap_or_default();
    let begins = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(prefix.as_bytes()));
    let found = begins.filter_map(|at| {
        let rest = &bytes[at + prefix.len()..];
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        let follows = rest[digits..].iter().take(value.len() + 8).copied().collect::<Vec<u8>>();
        follows.windows(value.len()).any(|window| window == value.as_bytes()).then(|| rest[..digits].to_vec())
    });
    found.collect::<std::collections::BTreeSet<Vec<u8>>>().len()
}

#[test]
fn restart_restores_only_persisted_namespaces() {
    let home = Home::for_failover();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "off", "--yes"]);
    node.ok(&home, &["namespace", "set", "carts", "--prefix", "cart:", "--persist", "stop"]);
    node.ok(&home, &["namespace", "set", "strong", "--prefix", "s:", "--consistency", "strong", "--persist", "stop"]);
    for prefix in ["cart:", "s:", "other:"] {
        fill(&node.gateway, prefix, "known-value");
    }
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["SET", "cart:short", "v", "PX", "1"]), "+OK\r\n");
    assert_eq!(client.request(&["SET", "cart:long", &"x".repeat(700_000), "EX", "1000"]), "+OK\r\n");
    assert_eq!(client.request(&["HSET", "cart:hash", "field", "1", "other", "2"]), ":2\r\n");
    assert_eq!(client.request(&["SELECT", "3"]), "+OK\r\n");
    assert_eq!(client.request(&["RPUSH", "cart:list", "a", "b"]), ":2\r\n");
    stop(&mut node);
    for file in files(&home, "n1") {
        let bytes = std::fs::read(&file).unwrap();
        assert!(!bytes.windows(6).any(|window| window == b"other:"), "{file:?}");
    }

    node = node.again(&home, binary());
    node.wait_until_ready();
    assert_eq!(
        ["cart:", "s:"].map(|prefix| count(&node.gateway, prefix)),
        [Some(key_count()); 2],
        "a ready node serves its keys immediately"
    );
    assert_eq!(served(&node.gateway, "other:"), 0);
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["EXISTS", "cart:short"]), ":0\r\n");
    assert_eq!(client.request(&["STRLEN", "cart:long"]), ":700000\r\n");
    let left: u64 = client.request(&["TTL", "cart:long"]).trim()[1..].parse().unwrap();
    assert!((900..=1000).contains(&left), "{left}");
    assert_eq!(client.request(&["HGET", "cart:hash", "field"]), "$1\r\n1\r\n");
    assert_eq!(client.request(&["SELECT", "3"]), "+OK\r\n");
    assert_eq!(client.request(&["LRANGE", "cart:list", "0", "-1"]), "*2\r\n$1\r\na\r\n$1\r\nb\r\n");

    kill(std::slice::from_mut(&mut node));
    node = node.again(&home, binary());
    assert_eq!(["cart:", "s:"].map(|prefix| served(&node.gateway, prefix)), [key_count(); 2]);

    assert_eq!(RespClient::connect(&node.gateway).request(&["FLUSHALL"]), "+OK\r\n");
    kill(std::slice::from_mut(&mut node));
    node = node.again(&home, binary());
    assert_eq!(served(&node.gateway, "cart:"), 0);
}

#[test]
fn periodic_persistence_runs_while_serving_clients() {
    // Long enough not to appear in a checksum by chance.
    const NOT_PERSISTED: &str = "not-kept:";
    let home = Home::for_failover();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1s"]);
    node.ok(&home, &["namespace", "set", "private", "--prefix", NOT_PERSISTED, "--persist", "off"]);
    fill(&node.gateway, "a:", "1");
    fill(&node.gateway, NOT_PERSISTED, "1");
    // Each round changes every key while files are being written.
    for round in 2..6 {
        fill(&node.gateway, "a:", &round.to_string());
    }
    fill(&node.gateway, "a:", "last");
    let is_written = || {
        let all: Vec<u8> = files(&home, "n1").iter().flat_map(|file| std::fs::read(file).unwrap_or_default()).collect();
        let count: usize = listed_files(&home, "n1").iter().map(|file| keys_in(file, "a:", "last")).sum();
        (count >= key_count()).then_some(all)
    };
    let all = wait_until("all keys are on disk", is_written);
    assert!(!all.windows(NOT_PERSISTED.len()).any(|window| window == NOT_PERSISTED.as_bytes()));
    kill(std::slice::from_mut(&mut node));
    node = node.again(&home, binary());
    assert_eq!((served(&node.gateway, "a:"), served(&node.gateway, NOT_PERSISTED)), (key_count(), 0));
    assert_eq!(RespClient::connect(&node.gateway).request(&["GET", "a:7"]), "$4\r\nlast\r\n");

    let events = node.ok(&home, &["events"]);
    assert!(events.text().contains("from disk, with data up to"), "{events:?}");
}

/// The keys of one partition are rewritten in order, round after round. The restored state must be a prefix of one
/// round, followed by the values from before that round.
#[test]
#[cfg(feature = "volume")]
fn partition_file_is_a_point_in_time_snapshot() {
    let home = Home::for_failover();
    let mut node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1s"]);
    let (mut round, mut now, mut before) = (0, vec![0; key_count()], BTreeMap::new());
    let written_at = || listed_files(&home, "n1").iter().filter_map(|file| file.metadata().ok()?.modified().ok()).max();
    for _ in 0..4 {
        let mut client = RespClient::connect(&node.gateway);
        let last = written_at();
        wait_until("a file is written while keys change", || {
            round += 1;
            before.insert(round, now.clone());
            let requests = |n| request(&["SET", &format!("{{t}}:{n}"), &round.to_string()]);
            client.send(&(0..key_count()).flat_map(requests).collect::<Vec<u8>>());
            (0..key_count()).for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
            now.fill(round);
            (written_at() > last).then_some(())
        });
        kill(std::slice::from_mut(&mut node));
        node = node.again(&home, binary());
        served(&node.gateway, "{t}:");
        let mut client = RespClient::connect(&node.gateway);
        let got = (0..key_count()).map(|n| client.request(&["GET", &format!("{{t}}:{n}")]));
        now = got.map(|reply| reply.lines().nth(1).map_or(0, |value| value.parse().unwrap())).collect();
        let count = now.iter().take_while(|value| **value == now[0]).count();
        assert!(now[0] > 0, "nothing was restored");
        assert_eq!(now[count..], before[&now[0]][count..], "{count} keys of round {}", now[0]);
    }
}

/// Uses a standalone node, started with no key, the wrong key, both keys, and then only the new key.
#[test]
fn encrypted_files_leak_nothing_and_need_their_key() {
    let home = Home::new();
    let key = |name: &str, digit: &str| {
        let path = home.file(name, digit.repeat(64));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        format!("file:{}", path.display())
    };
    let (old, new) = (key("old.key", "a"), key("new.key", "b"));
    let dir = home.path().join("sealed");
    let start = |keys: &[&str]| {
        let dir = dir.to_string_lossy();
        let mut args = vec!["--data-dir", &*dir];
        keys.iter().for_each(|key| args.extend(["--persist-key", key]));
        Node::start(&home, "n1", &args)
    };
    let mut node = start(&[&old]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "1s"]);
    fill(&node.gateway, "name", "known-value");
    assert_eq!(RespClient::connect(&node.gateway).request(&["INVALIDATE", "PREFIX", "name-of-none"]), "+OK\r\n");
    stop(&mut node);
    let all = |of: &Path| -> Vec<std::path::PathBuf> {
        std::fs::read_dir(of).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file()).collect()
    };
    let files = [all(&dir), all(&dir.join("store"))].concat();
    assert!(files.len() > 10, "{files:?}");
    for file in files {
        let bytes = std::fs::read(&file).unwrap();
        assert!(!bytes.windows(5).any(|window| window == b"value" || window == b"name1"), "{file:?}");
        assert!(!bytes.windows(12).any(|window| window == b"name-of-none"), "{file:?}");
    }

    for keys in [vec![], vec![&*new]] {
        let mut node = start(&keys);
        faulty_disks::wait_until_blocked(&home, &node);
        assert_eq!(count(&node.gateway, "name"), None);
        let shown = node.ok(&home, &["node", "show", "n1"]);
        assert!(shown.text().contains("cannot be read or written: the files are encrypted with key"), "{shown:?}");
        stop(&mut node);
    }
    for keys in [vec![&*new, &*old], vec![&*new]] {
        let mut node = start(&keys);
        assert_eq!(served(&node.gateway, "name"), key_count());
        stop(&mut node);
    }

    // A new data key could not open the files, so the node must not generate one until they are given up.
    std::fs::remove_file(dir.join("keys.json")).unwrap();
    let node = start(&[&new]);
    faulty_disks::wait_until_blocked(&home, &node);
    node.ok(&home, &["node", "discard-files", "n1", "--confirm", "n1", "--yes"]);
    wait_until("the node has restarted by itself", || node.log().contains("node ready in").then_some(()));
    assert_eq!(served(&node.gateway, "name"), 0);
}

#[test]
fn first_start_with_a_key_keeps_the_invalidations() {
    for signal in ["TERM", "KILL"] {
        let home = Home::new();
        let mut node = Node::start(&home, "n1", &[]);
        node.ok(&home, &["namespace", "set", "default", "--persist", "30d"]);

        let run = |node: &Node, line: &str| {
            let args: Vec<&str> = line.split(' ').collect();
            assert_eq!(RespClient::connect(&node.gateway).request(&args), "+OK\r\n", "{line}");
        };
        run(&node, "SET gone 1 TAGS 1 old");
        run(&node, "SET kept 1 TAGS 1 new");
        stop(&mut node);

        let mut node = Node::start(&home, "n1", &[]);
        node.wait_until_ready();
        run(&node, "INVALIDATE TAG old");
        send(signal, node.process.id());
        node.process.wait();

        let node = Node::start(&home, "n1", &["--persist-key", "command:printf %064d 1"]);
        node.wait_until_ready();
        let mut client = RespClient::connect(&node.gateway);
        assert_eq!(["gone", "kept"].map(|key| client.request(&["EXISTS", key])), [":0\r\n", ":1\r\n"], "{signal}");
    }
}

fn trio(home: &Home) -> Vec<Node> {
    let nodes = (1..=3).map(|n| Node::start(home, &format!("n{n}"), &[])).collect();
    let spec = "partitions: 64\nreplicas: 1\nnamespaces:\n  \
                - {name: default, persist: 1s}\n  \
                - {name: strong, match: {prefix: \"s:\"}, consistency: strong}\n";
    formed_of(home, nodes, spec)
}

#[test]
fn graceful_cluster_shutdown_preserves_every_key() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    for prefix in ["e:", "s:"] {
        fill(&nodes[0].gateway, prefix, "v");
    }
    nodes.iter_mut().for_each(stop);
    start_all(&home, &mut nodes);
    nodes.iter().for_each(Node::wait_until_ready);
    assert_eq!(
        ["e:", "s:"].map(|prefix| count(&nodes[0].gateway, prefix)),
        [Some(key_count()); 2],
        "ready nodes serve their keys immediately"
    );
    wait_until_healthy(&home, &nodes[0]);
    // The keys are replicated again, so any node can fail.
    send("KILL", nodes[2].process.id());
    assert_eq!([served(&nodes[0].gateway, "e:"), served(&nodes[1].gateway, "s:")], [key_count(); 2]);
}

#[test]
fn strong_writes_need_no_election_after_leader_stops() {
    // The survivor cannot elect a leader on its own, and its lease outlasts the test.
    let home = Home::new();
    let nodes = ["n1", "n2"].map(|name| Node::start(&home, name, &[])).into();
    let spec = "replicas: 1\nnamespaces:\n  - {name: default, persist: stop, consistency: strong}\n";
    let mut nodes = formed_of(&home, nodes, spec);

    let status = status(&home, &nodes[0]);
    let leader = nodes.iter().position(|node| status["leader"] == node.name.as_str()).unwrap();
    stop(&mut nodes[leader]);

    fill(&nodes[1 - leader].gateway, "s:", "v");
}

#[test]
#[cfg(feature = "slow")]
fn restarted_node_resumes_from_its_own_files() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    for prefix in ["e:", "s:"] {
        fill(&nodes[0].gateway, prefix, "v");
    }
    for restarted in 0..3 {
        wait_until_healthy(&home, &nodes[restarted]);
        stop(&mut nodes[restarted]);
        let other = (restarted + 1) % 3;
        let mut client = RespClient::connect(&nodes[other].gateway);
        for prefix in ["e:", "s:"] {
            assert_eq!(client.request(&["SET", &format!("{prefix}{restarted}"), "newer"]), "+OK\r\n");
            assert_eq!(client.request(&["DEL", &format!("{prefix}{}", 10 + restarted)]), ":1\r\n");
        }
        nodes[restarted] = nodes[restarted].again(&home, binary());
        let name = nodes[restarted].name.clone();
        // The count grows in batches, because a file is read only once its partition's primary has made contact.
        wait_until("it has read more than 10 of its about 42 files", || {
            let node = nodes[other].run(&home, &["node", "show", &name, "-o", "json"]);
            node.json()["report"]["disk"]["partitionsRead"].as_u64().filter(|read| *read > 10)
        });
        wait_until_healthy(&home, &nodes[restarted]);
    }
    // Each replica must be complete, whichever node fails.
    for killed in 0..3 {
        send("KILL", nodes[killed].process.id());
        nodes[killed].process.wait();
        let address = nodes[(killed + 1) % 3].gateway.clone();
        assert_eq!([served(&address, "e:"), served(&address, "s:")], [key_count() - 3; 2]);
        let mut client = RespClient::connect(&address);
        for key in ["e:0", "e:1", "e:2", "s:0", "s:1", "s:2"] {
            assert_eq!(client.request(&["GET", key]), "$5\r\nnewer\r\n", "{key}");
        }
        nodes[killed] = nodes[killed].again(&home, binary());
        wait_until_healthy(&home, &nodes[killed]);
    }
}

#[test]
#[cfg(feature = "volume")]
fn node_behind_the_log_receives_only_differences() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    nodes[0].ok(&home, &["namespace", "set", "private", "--prefix", "p:", "--persist", "off"]);
    fill(&nodes[0].gateway, "p:", "v");
    let value = "v".repeat(2_000);
    fill(&nodes[0].gateway, "s:", &value);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let tagged = |client: &mut RespClient| {
        (0..100).for_each(|n| {
            assert_eq!(client.request(&["SET", &format!("s:t{n}"), "same", "TAGS", "1", "t"]), "+OK\r\n")
        });
    };
    tagged(&mut client);
    wait_until_healthy(&home, &nodes[0]);
    stop(&mut nodes[2]);
    for n in 0..100 {
        assert_eq!(client.request(&["SET", &format!("s:{n}"), "newer"]), "+OK\r\n");
        assert_eq!(client.request(&["DEL", &format!("s:{}", 100 + n)]), ":1\r\n");
        assert_eq!(client.request(&["EXPIRE", &format!("s:{}", 200 + n), "1000"]), ":1\r\n");
    }
    // Write the same values again after the invalidation. The invalidation record must not apply to them.
    assert_eq!(client.request(&["INVALIDATE", "TAG", "t"]), "+OK\r\n");
    tagged(&mut client);
    // Write more than the replication logs retain.
    let long = "x".repeat(100_000);
    for key in (0..1_000).map(|n| format!("passing:{n}")) {
        assert_eq!(
            (client.request(&["SET", &key, &long]), client.request(&["DEL", &key])),
            ("+OK\r\n".into(), ":1\r\n".into())
        );
    }
    nodes[2] = nodes[2].again(&home, binary());
    nodes[2].wait_until_ready();
    wait_until_healthy(&home, &nodes[0]);
    wait_until("most of its partitions were synced by comparison", || {
        let shown = nodes[0].run(&home, &["node", "show", "n3", "-o", "json"]).json();
        let metric = |name: &str| shown["report"]["replication"][name].as_u64();
        // The node holds two thirds of the keys, so a full sync would send much more.
        (metric("compared")? > 30 && metric("syncBytes")? < (key_count() * value.len() / 4) as u64).then_some(())
    });
    // Make the restarted node serve the tagged values.
    for name in ["n1", "n2"] {
        nodes[2].ok(&home, &["cluster", "failover", name]);
        (0..100).for_each(|n| assert_eq!(client.request(&["GET", &format!("s:t{n}")]), "$4\r\nsame\r\n"));
        wait_until_healthy(&home, &nodes[0]);
    }
    for killed in 0..2 {
        kill(&mut nodes[killed..=killed]);
        assert_eq!(["s:", "p:"].map(|prefix| served(&nodes[2].gateway, prefix)), [key_count() - 100, key_count()]);
        let mut client = RespClient::connect(&nodes[2].gateway);
        for n in 0..100 {
            assert_eq!(client.request(&["GET", &format!("s:{n}")]), "$5\r\nnewer\r\n");
            assert_ne!(client.request(&["TTL", &format!("s:{}", 200 + n)]), ":-1\r\n");
            assert_eq!(client.request(&["STRLEN", &format!("s:{}", 300 + n)]), ":2000\r\n");
        }
        nodes[killed] = nodes[killed].again(&home, binary());
        wait_until_healthy(&home, &nodes[killed]);
    }
}

#[test]
fn cluster_crash_returns_to_the_last_save() {
    const VALUE: &str = "of-a-client";
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    fill(&nodes[0].gateway, "s:", VALUE);
    fill(&nodes[0].gateway, "e:", VALUE);
    let written = || {
        let all = ["n1", "n2", "n3"].map(|name| listed_files(&home, name)).concat();
        // Each key is written by its primary and by its replica.
        let saved = |prefix| all.iter().map(|file| keys_in(file, prefix, VALUE)).sum::<usize>();
        (saved("e:").min(saved("s:")) >= 2 * key_count()).then_some(())
    };
    wait_until("all keys are on disk", written);
    kill(&mut nodes);
    start_all(&home, &mut nodes);
    assert_eq!((served(&nodes[0].gateway, "e:"), served(&nodes[1].gateway, "s:")), (key_count(), key_count()));
    let events = nodes[0].ok(&home, &["events"]);
    for expected in ["restarted; it may have keys on disk", "partitions from disk, with data up to"] {
        assert!(events.text().contains(expected), "{events:?}");
    }

    wait_until_healthy(&home, &nodes[0]);
    // Partitions that are failing back reject `FLUSHALL` briefly.
    let mut client = RespClient::connect(&nodes[0].gateway);
    wait_until("all is flushed", || (client.request(&["FLUSHALL"]) == "+OK\r\n").then_some(()));
    kill(&mut nodes);
    start_all(&home, &mut nodes);
    assert_eq!(served(&nodes[0].gateway, "e:"), 0);
}

#[test]
fn invalidations_survive_a_cluster_crash() {
    let home = Home::for_failover();
    let mut nodes = trio(&home);
    let mut client = RespClient::connect(&nodes[0].gateway);
    let keys: Vec<String> = (0..200).map(|n| format!("t:{n}")).collect();
    for (n, key) in keys.iter().enumerate() {
        let tag = if n % 2 == 0 { "even" } else { "odd" };
        assert_eq!(client.request(&["SET", key, "tagged", "TAGS", "1", tag]), "+OK\r\n");
        assert_eq!(client.request(&["SET", &format!("page:{n}"), "tagged"]), "+OK\r\n");
    }
    let written = || {
        let all = ["n1", "n2", "n3"].map(|name| listed_files(&home, name)).concat();
        let of = |file: &std::path::PathBuf| {
            std::fs::read(file).unwrap_or_default().windows(6).filter(|window| window == b"tagged").count()
        };
        (all.iter().map(of).sum::<usize>() >= 4 * keys.len()).then_some(())
    };
    wait_until("all keys are on disk", written);
    assert_eq!(client.request(&["INVALIDATE", "TAG", "odd"]), "+OK\r\n");
    assert_eq!(client.request(&["INVALIDATE", "PREFIX", "page:"]), "+OK\r\n");
    kill(&mut nodes);
    start_all(&home, &mut nodes);
    let count = |prefix: &str, first: usize| {
        let keys: Vec<String> = (first..200).step_by(2).map(|n| format!("{prefix}{n}")).collect();
        let args: Vec<&str> = ["EXISTS"].into_iter().chain(keys.iter().map(String::as_str)).collect();
        wait_until("they are served", || {
            RespClient::connect(&nodes[1].gateway).request(&args).trim().strip_prefix(':')?.parse::<usize>().ok()
        })
    };
    // A node hides all tagged values until it has the other nodes' invalidation records. The invalidated keys are
    // therefore counted after the valid ones.
    wait_until("the valid keys are visible", || {
        let living = count("t:", 0);
        assert_eq!([count("t:", 1), count("page:", 0)], [0, 0]);
        (living == 100).then_some(())
    });
}
