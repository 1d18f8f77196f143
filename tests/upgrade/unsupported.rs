//! This build and a release that is too old to run beside it: refused starts, and upgrades with a full stop.

use crate::{PREVIOUS, UNSUPPORTED, cluster_file, new_build, stop};
use dcache_harness::history::wait_until_healthy;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, Process, status, wait_until};
use dcache_protocol::LEVEL;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// The exit code for incompatible versions.
const EXIT_VERSION: i32 = 13;

/// Enough keys to cover partitions of every pair of nodes.
const KEYS: usize = 32;

const ADVICE: &str = "upgrade every node to 0.3.0 first";

#[test]
fn member_refuses_to_start_and_changes_no_file() {
    for is_encrypted in [false, true] {
        let home = Home::for_busy_failover();
        let mut nodes = UNSUPPORTED.cluster(&home);
        if is_encrypted {
            secure(&home, &nodes[0]);
        }
        stop(&mut nodes[2]);

        let error = refused_start(&home, "n3", &[]);
        assert!(error.contains("which runs 0.2.0"), "{error}");

        nodes[2] = nodes[2].again(&home, &UNSUPPORTED.binary());
        wait_until_healthy(&home, &nodes[2]);
    }
}

#[test]
fn rolling_upgrade_is_refused_before_it_starts() {
    let home = Home::for_busy_failover();
    let nodes = UNSUPPORTED.cluster(&home);
    let to = env!("CARGO_PKG_VERSION");

    for args in [&["cluster", "upgrade", "plan", "--to", to][..], &["cluster", "upgrade", "start", "--to", to, "--yes"]]
    {
        let refused = nodes[0].run(&home, args);
        assert_eq!(refused.code, 7, "{}", refused.stderr);
        assert!(refused.stderr.contains(ADVICE), "{}", refused.stderr);
    }
    nodes[0].ok(&home, &["cluster", "upgrade", "plan", "--to", "0.3.0"]);
}

#[test]
fn joining_node_refuses_and_changes_no_file() {
    let home = Home::for_busy_failover();
    let nodes = UNSUPPORTED.cluster(&home);
    let peers = nodes[0].peers.as_str();

    let mut used = UNSUPPORTED.start(&home, "used", &[]);
    stop(&mut used);
    for name in ["fresh", "used"] {
        let error = refused_start(&home, name, &["--join", peers]);
        assert!(error.contains("which runs 0.2.0"), "{error}");
    }

    secure(&home, &nodes[0]);
    let token = wait_until("a token is created", || {
        let created = nodes[0].run(&home, &["cluster", "token", "create"]);
        (created.code == 0).then_some(created.stdout)
    });
    let token = home.file("token", token);
    let error = refused_start(&home, "fresh", &["--join", peers, "--token-file", token.to_str().unwrap()]);
    assert!(error.contains("which runs 0.2.0"), "{error}");

    assert!(!data_dir(&home, "fresh").exists());
    assert_eq!(status(&home, &nodes[0])["nodes"].as_array().unwrap().len(), 3);
}

#[test]
fn node_refuses_beside_an_unfinished_upgrade() {
    let home = Home::for_busy_failover();
    let mut nodes = stopped_cluster(&home);
    for node in &mut nodes[..2] {
        *node = node.again(&home, &PREVIOUS.binary());
    }
    wait_until_serving(&home, &nodes[0]);

    let member = refused_start(&home, "n3", &[]);
    let joining = refused_start(&home, "n4", &["--join", &nodes[0].peers]);

    for error in [member, joining] {
        assert!(error.contains("which runs 0.3.0") && error.contains("protocol level 9"), "{error}");
    }
}

#[test]
fn old_directories_serve_with_a_member_missing() {
    let home = Home::for_busy_failover();
    let mut nodes = stopped_cluster(&home);
    for node in &mut nodes[..2] {
        *node = node.again(&home, &new_build(&home));
    }
    wait_until_serving(&home, &nodes[0]);
    wait_until_serving(&home, &nodes[1]);
    assert_eq!(status(&home, &nodes[0])["level"], UNSUPPORTED.level);

    // The missing member returns with its old binary, and is kept out.
    nodes[2] = nodes[2].again(&home, &UNSUPPORTED.binary());
    let rejections = |node: &Node| node.log().matches("the peer runs an older release").count();
    wait_until("a rejection is logged", || nodes[..2].iter().any(|node| rejections(node) > 0).then_some(()));
    for node in &nodes[..2] {
        wait_until_serving(&home, node);
        assert!(rejections(node) <= 1, "{}", node.log());
    }

    kill(&mut nodes[2]);
    nodes[2] = nodes[2].again(&home, &new_build(&home));
    wait_until("the level rises", || (status(&home, &nodes[0])["level"] == LEVEL).then_some(()));
    wait_until("all partitions are served", || (accepted_writes(&nodes[0]) == KEYS).then_some(()));
}

#[test]
fn unregistered_node_stops_when_old_peers_start() {
    let home = Home::for_busy_failover();
    let mut nodes = stopped_cluster(&home);

    nodes[0] = nodes[0].again(&home, &new_build(&home));
    for node in &mut nodes[1..] {
        *node = node.again(&home, &UNSUPPORTED.binary());
    }

    assert_eq!(nodes[0].process.wait(), EXIT_VERSION);
    assert!(nodes[0].log().contains(ADVICE), "{}", nodes[0].log());
    wait_until_serving(&home, &nodes[1]);

    // This build has used the directory, which now needs at least the previous release.
    let (code, error) = failed_start(&home, &UNSUPPORTED.binary(), "n1", &[]);
    assert!(code != 0 && error.contains("cluster at protocol level 10"), "{error}");

    nodes[0] = nodes[0].again(&home, &PREVIOUS.binary());
    wait_until_serving(&home, &nodes[0]);
}

#[test]
fn old_node_of_another_cluster_is_ignored() {
    let home = Home::for_busy_failover();
    let mut nodes = stopped_cluster(&home);

    let addresses = nodes[2].addresses();
    let addresses = addresses.each_ref().map(String::as_str);
    let _outsider = Node::start_at(&home, "stranger", UNSUPPORTED.dcache(&home), addresses, &[]);

    for node in &mut nodes[..2] {
        *node = node.again(&home, &new_build(&home));
    }
    wait_until_serving(&home, &nodes[0]);
}

#[test]
fn cluster_init_refuses_an_unsupported_node() {
    let home = Home::for_failover();
    let nodes = [Node::start(&home, "n1", &[]), UNSUPPORTED.start(&home, "n2", &[])];

    let refused = nodes[0].run(&home, &["cluster", "init", "--yes", "-f", &cluster_file(&home, &nodes)]);

    assert_eq!(refused.code, 7, "{refused:?}");
    assert!(refused.stderr.contains("runs 0.2.0") && refused.stderr.contains(ADVICE), "{refused:?}");
    for node in &nodes {
        assert_eq!(status(&home, node)["formed"], false, "{}", node.name);
    }
}

/// Forms a cluster with the unsupported release, and kills its nodes.
fn stopped_cluster(home: &Home) -> Vec<Node> {
    let mut nodes = UNSUPPORTED.cluster(home);
    for node in &mut nodes {
        kill(node);
    }
    nodes
}

fn kill(node: &mut Node) {
    node.process.0.kill().unwrap();
    node.process.wait();
}

fn secure(home: &Home, node: &Node) {
    wait_until("peer TLS is enabled", || (node.run(home, &["cluster", "secure", "--yes"]).code == 0).then_some(()));
}

/// Waits until `node` has a quorum and accepts writes. The partitions of a missing member wait for it, because it may
/// have the only copy of their keys.
fn wait_until_serving(home: &Home, node: &Node) {
    wait_until("the node has a quorum", || {
        let status = node.run(home, &["cluster", "status", "-o", "json"]);
        (status.code == 0 && status.json()["quorum"] == true).then_some(())
    });

    wait_until("a write succeeds", || (accepted_writes(node) > 0).then_some(()));
}

/// Writes `KEYS` keys through `node`, and returns how many it accepted.
fn accepted_writes(node: &Node) -> usize {
    let mut client = RespClient::connect(&node.gateway);
    (0..KEYS).filter(|number| client.request(&["SET", &format!("key{number}"), "1"]) == "+OK\r\n").count()
}

/// Starts this build as the node `name`, asserts that it refuses with instructions and changes no file, and returns its
/// output.
fn refused_start(home: &Home, name: &str, args: &[&str]) -> String {
    let dir = data_dir(home, name);
    let before = files(&dir);

    let (code, error) = failed_start(home, &new_build(home), name, args);

    assert_eq!(code, EXIT_VERSION, "{error}");
    assert!(error.contains(ADVICE), "{error}");
    assert!(files(&dir) == before, "{} has changed", dir.display());
    error
}

/// Starts a node from `binary` that is expected to exit, and returns its exit code and output.
pub fn failed_start(home: &Home, binary: &Path, name: &str, args: &[&str]) -> (i32, String) {
    let mut command = home.program(&binary.to_string_lossy());
    command.args(["node", "start", "--name", name, "--memory", "256MiB"]).args(args);
    command.arg("--data-dir").arg(data_dir(home, name));
    for flag in ["--gateway", "--listen", "--control", "--peers"] {
        command.arg(flag).arg(home.free_address());
    }

    let log = home.path().join("failed-start.log");
    command.stdout(Stdio::null()).stderr(fs::File::create(&log).unwrap());
    let code = Process(command.spawn().unwrap()).wait();

    (code, fs::read_to_string(log).unwrap())
}

/// Returns the default data directory of the node `name`.
fn data_dir(home: &Home, name: &str) -> PathBuf {
    home.path().join("data/dcache").join(name)
}

/// Returns the contents of every file below `dir`. A directory has no contents.
fn files(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let mut found = BTreeMap::new();
    if !dir.exists() {
        return found;
    }

    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
            found.insert(path, None);
        } else {
            let contents = fs::read(&path).unwrap();
            found.insert(path, Some(contents));
        }
    }
    found
}
