//! `dcache snapshot`: backing up a cluster to a directory and restoring it, including with node failures, damaged files
//! and missing encryption keys.

use dcache_harness::history::formed_of;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

/// The encryption key of the encrypted sample.
const KEY: &str = "command:printf %064d 0";

const OWN_DISK: &str = "/proc/self/cwd";

const NAMESPACES: &str = "namespaces:\n  - {name: carts, match: {prefix: \"cart:\"}, default-ttl: 1h}\n  \
                          - {name: strong, match: {prefix: \"s:\"}, consistency: strong}\n";

fn fill(address: &str, prefix: &str, keys: usize, value: &str) {
    let mut client = RespClient::connect(address);
    client.send(&(0..keys).flat_map(|n| request(&["SET", &format!("{prefix}{n}"), value])).collect::<Vec<u8>>());
    (0..keys).for_each(|_| assert_eq!(client.reply(), b"+OK\r\n"));
}

fn path(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn snapshot_dir(home: &Home, name: &str) -> PathBuf {
    let dir = home.path().join(name);
    std::fs::create_dir_all(&dir).unwrap();
    dir
}

/// Returns the complete snapshots in `dir`, newest first.
fn listed(home: &Home, dir: &Path) -> Vec<PathBuf> {
    let list = home.ok(&["snapshot", "list", path(dir), "-o", "json"]).json();
    list["items"].as_array().unwrap().iter().map(|item| item["folder"].as_str().unwrap().into()).collect()
}

/// Creates a snapshot in `dir` and returns its directory.
fn create(home: &Home, node: &Node, dir: &Path) -> PathBuf {
    let done = node.ok(home, &["snapshot", "create", "--to", path(dir), "-o", "json"]).json();
    assert_eq!((&done["state"], &done["movesDone"]), (&"done".into(), &done["movesTotal"]), "{done}");
    done["snapshot"].as_str().unwrap().into()
}

/// Returns a snapshot with a key whose TTL has since passed. The TTL doubles until it outlasts the snapshot.
fn create_with_expired_key(home: &Home, node: &Node, client: &mut RespClient) -> PathBuf {
    for ttl in ["8", "16", "32"] {
        assert_eq!(client.request(&["SET", "short", "v", "EX", ttl]), "+OK\r\n");
        let snapshot = create(home, node, &snapshot_dir(home, &format!("backup-{ttl}")));

        if client.request(&["EXISTS", "short"]) == ":1\r\n" {
            wait_until("the key expires", || (client.request(&["EXISTS", "short"]) == ":0\r\n").then_some(()));
            return snapshot;
        }
    }
    panic!("the snapshot took longer than every TTL");
}

/// Returns the path of the first file that a snapshot's manifest lists.
fn first_file(snapshot: &Path) -> PathBuf {
    let manifest: Value = serde_json::from_slice(&std::fs::read(snapshot.join("manifest.json")).unwrap()).unwrap();
    snapshot.join(manifest["files"][0]["path"].as_str().unwrap())
}

fn operation(home: &Home, node: &Node) -> Option<Value> {
    let shown = node.run(home, &["op", "list", "-o", "json"]);
    (shown.code == 0).then(|| shown.json()["items"][0].clone())
}

/// Starts a rate-limited snapshot and waits until some partitions are written.
fn begin_slowly(home: &Home, node: &Node, to: &str) {
    node.ok(home, &["snapshot", "create", "--to", to, "--rate", sized("16KiB/s", "512KiB/s"), "--no-wait"]);
    wait_until("some partitions are written", || {
        let operation = operation(home, node)?;
        assert_eq!(operation["state"], "running", "{operation}");
        (operation["movesDone"].as_u64()? > 0).then_some(())
    });
}

fn trio(home: &Home, start: impl Fn(&str) -> Node) -> Vec<Node> {
    let nodes = ["n1", "n2", "n3"].map(start).into();
    formed_of(home, nodes, &format!("partitions: 64\nreplicas: 1\n{NAMESPACES}"))
}

/// Exports every key with its type, value and expiry as NDJSON lines, grouped by namespace.
fn rows(home: &Home, node: &Node) -> BTreeMap<String, BTreeSet<String>> {
    let names = node.ok(home, &["namespace", "list", "-o", "name"]);
    let rows = |name: &str| {
        let rows = node.ok(home, &["export", "--ndjson", "-", "--namespace", name]);
        (name.to_string(), rows.text().lines().map(str::to_string).collect())
    };
    names.text().lines().map(rows).collect()
}

#[test]
fn snapshot_restores_into_a_different_topology() {
    let home = Home::new();
    let nodes = trio(&home, |name| Node::start(&home, name, &[]));
    let sample = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/rdb/redis-8.8.rdb");
    nodes[0].ok(&home, &["import", path(&sample)]);
    nodes[0].ok(&home, &["namespace", "set", "carts", "--ttl-jitter", "20%"]);
    for prefix in ["cart:", "s:", "other:"] {
        fill(&nodes[0].gateway, prefix, 500, "value");
    }
    let mut client = RespClient::connect(&nodes[0].gateway);
    assert_eq!(client.request(&["SET", "page:7", "html", "TAGS", "1", "product:42"]), "+OK\r\n");
    assert_eq!(client.request(&["SET", "long", &"x".repeat(700_000), "EX", "5000"]), "+OK\r\n");
    assert_eq!(client.request(&["SELECT", "3"]), "+OK\r\n");
    assert_eq!(client.request(&["RPUSH", "of three", "a", "b"]), ":2\r\n");
    let snapshot = create_with_expired_key(&home, &nodes[1], &mut client);
    let verified = home.ok(&["snapshot", "verify", path(&snapshot), "--deep", "-o", "json"]).json();
    assert_eq!((&verified["partitions"], &verified["damaged"]), (&64.into(), &Value::Array(Vec::new())), "{verified}");

    let one = formed_of(&home, vec![Node::start(&home, "one", &[])], "partitions: 16\nreplicas: 0\n").remove(0);
    let dry = one.ok(&home, &["snapshot", "restore", path(&snapshot), "--dry-run", "-o", "json"]).json();
    assert_eq!(rows(&home, &one), [("default".into(), BTreeSet::new())].into(), "a dry run changes nothing");
    let report = one.ok(&home, &["snapshot", "restore", path(&snapshot), "-o", "json"]).json();
    assert_eq!((&report, &report["expired"], &report["libraries"]), (&dry, &1.into(), &1.into()));
    let all = rows(&home, &one);
    assert_eq!((all["carts"].len(), all["strong"].len()), (500, 500));
    assert!(all == rows(&home, &nodes[0]), "a key has a different value or expiry");

    // Compare the state that exported rows do not include.
    let [mut before, mut after] = [&nodes[0], &one].map(|node| RespClient::connect(&node.gateway));
    for command in [
        &["XPENDING", "stream 3", "two"][..],
        &["XINFO", "GROUPS", "stream 3"],
        &["HPEXPIRETIME", "passing 3", "FIELDS", "1", "item 1"],
        &["PEXPIRETIME", "long"],
        &["FCALL", "f", "0"],
    ] {
        let reply = after.request(command);
        assert!(!reply.starts_with('-'), "{command:?}: {reply}");
        assert_eq!(reply, before.request(command), "{command:?}");
    }
    assert_eq!(after.request(&["INVALIDATE", "TAG", "product:42"]), "+OK\r\n");
    assert_eq!(after.request(&["GET", "page:7"]), "$-1\r\n", "the key kept its tag");
    let carts = one.ok(&home, &["namespace", "show", "carts", "-o", "json"]).json();
    assert_eq!(carts["spec"]["defaultTtlMs"], 3_600_000);

    assert_eq!(after.request(&["FLUSHALL"]), "+OK\r\n");
    assert_eq!(after.request(&["SET", "cart:7", "own"]), "+OK\r\n");
    let only = ["snapshot", "restore", path(&snapshot), "--namespace", "carts", "--on-conflict", "keep", "-o", "json"];
    let report = one.ok(&home, &only).json();
    assert_eq!((&report["imported"]["string"], &report["kept"]), (&499.into(), &1.into()), "{report}");
    assert_eq!(
        (after.request(&["DBSIZE"]), after.request(&["GET", "cart:7"])),
        (":500\r\n".into(), "$3\r\nown\r\n".into())
    );
}

/// Starts three nodes that each seem to have a disk of their own, because [`OWN_DISK`] is a different directory for each.
fn trio_with_own_disks(home: &Home) -> Vec<Node> {
    trio(home, |name| {
        let mut command = home.dcache();
        command.current_dir(snapshot_dir(home, &format!("disk-{name}")));
        Node::start_at(home, name, command, [home.host(); 4], &[])
    })
}

#[test]
fn snapshot_on_own_disks_survives_the_loss_of_any_one() {
    let home = Home::new();
    let nodes = trio_with_own_disks(&home);
    fill(&nodes[0].gateway, "k:", 600, &"v".repeat(4 << 10));
    let snapshot = create(&home, &nodes[0], Path::new(OWN_DISK));

    for lost in ["n1", "n2", "n3"] {
        let own = home.path().join(format!("disk-{lost}")).join(snapshot.file_name().unwrap());
        let away = home.path().join("lost");
        std::fs::rename(&own, &away).unwrap();

        let list = nodes[1].ok(&home, &["snapshot", "list", "-o", "json"]).json();
        assert_eq!(
            (&list["items"][0]["folder"], &list["items"][0]["missingFiles"]),
            (&path(&snapshot).into(), &0.into())
        );
        let verified = nodes[1].ok(&home, &["snapshot", "verify", path(&snapshot)]);
        assert!(verified.stderr.contains("its other copy is intact"), "{verified:?}");

        let mut client = RespClient::connect(&nodes[0].gateway);
        assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
        nodes[1].ok(&home, &["snapshot", "restore", path(&snapshot)]);
        assert_eq!(client.request(&["DBSIZE"]), ":600\r\n", "without {lost}");
        std::fs::rename(&away, &own).unwrap();
    }
}

#[test]
#[cfg(feature = "slow")]
fn snapshot_starts_again_after_a_node_is_killed() {
    const KEYS: usize = 240;
    let home = Home::for_failover();
    let nodes = trio_with_own_disks(&home);
    fill(&nodes[0].gateway, "k:", KEYS, &"v".repeat(sized(4 << 10, 64 << 10)));
    begin_slowly(&home, &nodes[0], OWN_DISK);
    send("KILL", nodes[2].process.id());
    nodes[0].ok(&home, &["op", "throttle", "--rate", "unlimited"]);

    let done =
        wait_until("the others finish it", || operation(&home, &nodes[0]).filter(|it| it["endedUnixMs"].is_u64()));
    assert_eq!(done["state"], "done", "{done}");

    // Each of two nodes has all files.
    let snapshot = listed(&home, &home.path().join("disk-n1")).remove(0);
    let report = home.ok(&["snapshot", "restore", path(&snapshot), "--dry-run", "-o", "json"]).json();
    assert_eq!(report["imported"]["string"], KEYS, "{report}");
}

#[test]
fn download_is_encrypted_pruned_and_restored() {
    let home = Home::new();
    let nodes = trio(&home, |name| Node::start(&home, name, &[]));
    fill(&nodes[0].gateway, "cart:", 500, "known-value");
    let mut client = RespClient::connect(&nodes[0].gateway);
    let library = "#!lua name=kept\nredis.register_function('kept', function() return 7 end)";
    assert!(!client.request(&["FUNCTION", "LOAD", library]).starts_with('-'));
    assert_eq!(client.request(&["SET", "long", &"x".repeat(3 << 20), "TAGS", "1", "t"]), "+OK\r\n");

    let dir = snapshot_dir(&home, "backup");
    let download = || {
        let args = ["snapshot", "create", "--download", path(&dir), "--keep", "1", "--persist-key", KEY, "-o", "json"];
        let done = nodes[0].run(&home, &args);
        assert!(done.code == 0 || done.stderr.contains("in this second"), "{done:?}");
        (done.code == 0).then(|| PathBuf::from(done.json()["folder"].as_str().unwrap()))
    };
    let first = download().unwrap();
    let snapshot = wait_until("a later second begins", download);
    assert_eq!((listed(&home, &dir), first.exists()), (vec![snapshot.clone()], false));
    assert!(!std::fs::read(first_file(&snapshot)).unwrap().windows(11).any(|bytes| bytes == b"known-value"));

    let one = Node::start(&home, "one", &[]);
    one.ok(&home, &["snapshot", "restore", path(&snapshot), "--persist-key", KEY]);
    assert!(rows(&home, &one) == rows(&home, &nodes[0]), "a key has a different value or expiry");
    let mut client = RespClient::connect(&one.gateway);
    assert_eq!(
        [&["FCALL", "kept", "0"][..], &["TAG", "HAS", "long", "t"]].map(|it| client.request(it)),
        [":7\r\n", ":1\r\n"]
    );
}

#[test]
fn user_reads_only_permitted_keys_of_a_snapshot() {
    let home = Home::new();
    let nodes = trio(&home, |name| Node::start(&home, name, &[]));
    let mut admin = RespClient::connect(&nodes[0].gateway);
    fill(&nodes[0].gateway, "cart:", 50, "visible");
    fill(&nodes[0].gateway, "other:", 50, "secret");
    let rules = ["ACL", "SETUSER", "carts", "on", ">pw", "namespace=carts", "allkeys", "+@read"];
    assert_eq!(admin.request(&rules), "+OK\r\n");
    assert_eq!(admin.request(&["ACL", "SETUSER", "pattern", "on", ">pw", "~cart:*", "+@read"]), "+OK\r\n");

    let read_all = |user: &str, options: &[&str]| {
        let mut client = RespClient::connect(&nodes[0].gateway);
        assert_eq!(client.request(&["AUTH", user, "pw"]), "+OK\r\n");
        let begun = client.request(&[&["SNAPSHOT", "BEGIN", "7"], options].concat());
        let ids = begun.lines().filter(|line| line.len() == 16);
        ids.map(|node| client.request(&["SNAPSHOT", "READ", "7", node, "0"])).collect::<String>()
    };

    for all in [read_all("carts", &[]), read_all("pattern", &["MATCH", "cart:*"])] {
        assert_eq!((all.matches("visible").count(), all.matches("secret").count()), (50, 0), "{all}");
    }
    let refused = read_all("pattern", &[]);
    assert!(refused.starts_with("-NOPERM") && !refused.contains("secret"), "{refused}");
}

#[test]
fn snapshot_pauses_and_cancel_removes_its_files() {
    let home = Home::new();
    let nodes = trio(&home, |name| Node::start(&home, name, &[]));
    fill(&nodes[0].gateway, "k:", 240, &"v".repeat(sized(4 << 10, 64 << 10)));
    let dir = snapshot_dir(&home, "backup");
    let wait_for_state = |node: &Node, state: &str| {
        wait_until(&format!("the snapshot is {state}"), || operation(&home, node).filter(|op| op["state"] == state));
    };
    begin_slowly(&home, &nodes[0], path(&dir));
    wait_for_state(&nodes[1], "running");
    let second = nodes[1].run(&home, &["snapshot", "create", "--to", path(&dir)]);
    assert!(second.code == 7 && second.stderr.contains("only one operation can run at a time"), "{second:?}");
    nodes[1].ok(&home, &["op", "pause"]);
    wait_for_state(&nodes[0], "paused");
    assert_eq!(listed(&home, &dir), Vec::<PathBuf>::new());
    nodes[1].ok(&home, &["op", "resume"]);
    nodes[1].ok(&home, &["op", "cancel"]);
    for node in &nodes {
        wait_for_state(node, "cancelled");
    }
    wait_until("the partial snapshot is removed", || std::fs::read_dir(&dir).unwrap().next().is_none().then_some(()));
    create(&home, &nodes[2], &dir);
    assert_eq!(listed(&home, &dir).len(), 1);
}

#[test]
fn corruption_and_missing_encryption_keys_are_reported() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--persist-key", KEY]);
    fill(&node.gateway, "name", 300, &"known-value".repeat(300));
    let snapshot = create(&home, &node, &snapshot_dir(&home, "backup"));
    let file = first_file(&snapshot);
    let bytes = std::fs::read(&file).unwrap();
    assert!(!bytes.windows(5).any(|window| window == b"value" || window == b"name1"));
    let verify = |more: &[&str]| home.run(&[&["snapshot", "verify", path(&snapshot)], more].concat());
    for key in [&[][..], &["--persist-key", "command:printf %064d 1"]] {
        let locked = verify(key);
        assert!(locked.code == 6 && locked.stderr.contains("encrypted with key 007a402e"), "{locked:?}");
    }
    assert_eq!(verify(&["--persist-key", KEY, "--deep"]).code, 0);

    let mut flipped = bytes.clone();
    flipped[bytes.len() / 2] ^= 1;
    std::fs::write(&file, flipped).unwrap();
    let damaged = verify(&["--persist-key", KEY]);
    assert!(damaged.code == 8 && damaged.stderr.contains(path(&file)), "{damaged:?}");

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    let restore = |more: &[&str]| {
        node.run(&home, &[&["snapshot", "restore", path(&snapshot), "--persist-key", KEY], more].concat())
    };
    let refused = restore(&[]);
    assert!(refused.code == 8 && refused.stderr.contains("--partial"), "{refused:?}");
    assert_eq!(client.request(&["DBSIZE"]), ":0\r\n");

    let partly = restore(&["--partial"]);
    assert!(partly.code == 9 && partly.stderr.contains("n1/n1-"), "{partly:?}");
    let restored: usize = client.request(&["DBSIZE"])[1..].trim().parse().unwrap();
    assert!((100..300).contains(&restored), "{restored} keys");
    assert!(partly.stderr.contains(&format!("damaged parts of files: {} keys", 300 - restored)), "{partly:?}");

    std::fs::remove_file(&file).unwrap();
    let missing = restore(&[]);
    assert!(missing.code == 8 && missing.stderr.contains(".part: the file is missing"), "{missing:?}");

    let manifest = snapshot.join("manifest.json");
    let text = std::fs::read_to_string(&manifest).unwrap();
    std::fs::write(&manifest, text.replacen("\"format\": 2", "\"format\": 3", 1)).unwrap();
    let newer = verify(&["--persist-key", KEY]);
    assert!(newer.code == 13 && newer.stderr.contains("newer release"), "{newer:?}");
    std::fs::remove_file(&manifest).unwrap();
    let foreign = verify(&["--persist-key", KEY]);
    assert!(foreign.code == 3 && foreign.stderr.contains("manifest.json is missing"), "{foreign:?}");
    for (to, code) in [(path(&home.path().join("nowhere")), 3), ("backup", 2), ("/", 2), (path(&manifest), 3)] {
        let refused = node.run(&home, &["snapshot", "create", "--to", to]);
        assert!(refused.code == code && refused.stderr.contains("directory"), "{to}: {refused:?}");
    }
}

#[test]
fn schedule_creates_snapshots_and_keeps_the_newest() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let dir = snapshot_dir(&home, "backup");
    let half = snapshot_dir(&home, "backup/half");
    assert!(node.ok(&home, &["snapshot", "schedule"]).stderr.contains("automatic snapshots are disabled"));
    node.ok(&home, &["snapshot", "schedule", "--every", "6h", "--keep", "1", "--to", path(&dir)]);
    let schedule = node.ok(&home, &["snapshot", "schedule", "-o", "json"]).json();
    assert_eq!((&schedule["everyMs"], &schedule["keep"]), (&21_600_000.into(), &1.into()), "{schedule}");
    let first = wait_until("a scheduled snapshot is created", || listed(&home, &dir).pop());
    // Retry, because the first snapshot's operation may still be finishing.
    let second = wait_until("a second snapshot is created", || {
        let created = node.run(&home, &["snapshot", "create", "--to", path(&dir), "-o", "json"]);
        (created.code == 0).then(|| PathBuf::from(created.json()["snapshot"].as_str().unwrap()))
    });
    assert_ne!(first, second);
    wait_until("the older one is removed", || (listed(&home, &dir) == [second.clone()]).then_some(()));
    assert!(half.exists(), "other directories are not removed");
    node.ok(&home, &["snapshot", "schedule", "--off"]);
    assert!(node.ok(&home, &["snapshot", "schedule"]).stderr.contains("automatic snapshots are disabled"));
    let wrong = node.run(&home, &["snapshot", "schedule", "--every", "1s", "--keep", "1", "--to", path(&dir)]);
    assert!(wrong.code == 2 && wrong.stderr.contains("interval must be 1m"), "{wrong:?}");
}

#[test]
#[cfg(feature = "slow")]
fn failing_schedule_is_reported_until_it_succeeds() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let dir = home.path().join("not-mounted");
    node.ok(&home, &["snapshot", "schedule", "--every", "1h", "--keep", "1", "--to", path(&dir)]);
    let reports = |command: &[&str], text: &str| node.run(&home, command).text().contains(text);
    wait_until("an event is recorded", || reports(&["events"], "cannot start the scheduled snapshot").then_some(()));
    assert_eq!(node.run(&home, &["cluster", "status", "--check", "--strict"]).code, 8);
    assert!(reports(&["doctor"], "SNAP-01"));
    let never = "dcache_snapshot_last_success_timestamp_seconds 0\n";
    assert!(reports(&["stats", "--prometheus"], never));

    std::fs::create_dir(&dir).unwrap();
    wait_until("the retry succeeds", || (!reports(&["stats", "--prometheus"], never)).then_some(()));
    assert!(!reports(&["doctor"], "SNAP-01"));
    let snapshot = listed(&home, &dir).remove(0);
    std::fs::remove_file(first_file(&snapshot)).unwrap();
    assert!(home.ok(&["snapshot", "list", path(&dir)]).stderr.contains("lacks 1 file"));
}

#[test]
fn hung_snapshot_blocks_neither_persistence_nor_shutdown() {
    let home = Home::new();
    let mut node = formed_of(&home, vec![Node::start(&home, "n1", &[])], "partitions: 1\nreplicas: 0\n").remove(0);
    node.ok(&home, &["namespace", "set", "default", "--persist", "stop"]);
    node.ok(&home, &["set", "k", "v"]);
    // Pruning reads every manifest in the directory, and opening a FIFO blocks as a hard NFS mount would.
    let (dir, stuck) = (snapshot_dir(&home, "backup"), snapshot_dir(&home, "backup/stuck"));
    assert_eq!(run(home.program("mkfifo").arg(stuck.join("manifest.json"))).code, 0);
    node.ok(&home, &["snapshot", "schedule", "--every", "1h", "--keep", "1", "--to", path(&dir)]);
    wait_until("the snapshot is written", || operation(&home, &node).filter(|op| op["state"] == "done"));

    create(&home, &node, &snapshot_dir(&home, "other"));
    node.ok(&home, &["namespace", "set", "default", "--persist", "1s"]);
    let files = || status(&home, &node)["nodes"][0]["report"]["disk"]["partitions"].as_u64();
    wait_until("the partition is persisted", || files().filter(|files| *files > 0));
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);
}

/// `tests/fixtures/snapshots` has a sample of each format, written by the commit that its README lists.
#[test]
fn snapshots_of_every_format_can_be_restored() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/snapshots");
    let formats: Vec<PathBuf> = std::fs::read_dir(kept).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(formats.len() > 1);
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    for format in formats {
        client.request(&["FLUSHALL"]);
        node.ok(&home, &["snapshot", "restore", path(&format), "--persist-key", KEY]);
        for (command, reply) in [
            (&["GET", "disk:1"][..], "$4\r\nkept\r\n"),
            (&["GET", "s:1"], "$4\r\nkept\r\n"),
            (&["LRANGE", "disk:list", "2", "2"], "*1\r\n$1\r\nc\r\n"),
            (&["HGET", "disk:hash", "f"], "$1\r\nv\r\n"),
            (&["GET", "disk:tagged"], "$5\r\nalive\r\n"),
            (&["FCALL", "kept", "0"], "$3\r\nyes\r\n"),
        ] {
            assert_eq!(client.request(command), reply, "{command:?} of {format:?}");
        }
        if format.ends_with("format-1-pin-rules") {
            assert_eq!(client.request(&["EXISTS", "bull:mail:1", "bull:{mail}:1", "jobs/mail/1"]), ":3\r\n");
        }
        let strong = node.ok(&home, &["namespace", "show", "strong", "-o", "json"]).json();
        assert_eq!(strong["spec"]["consistency"], "strong", "{format:?}");
    }
}
