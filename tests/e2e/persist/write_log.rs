//! `--persist log` on a standalone node, across crashes and with damaged files.

use super::old_formats::{KEY, copy};
use dcache_harness::history::formed;
use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, wait_until};
use std::path::{Path, PathBuf};

fn start(home: &Home, args: &[&str]) -> Node {
    let dir = home.path().join("data");
    Node::start(home, "n1", &[&["--data-dir", &*dir.to_string_lossy()], args].concat())
}

fn connect(node: &Node) -> RespClient {
    node.wait_until_ready();
    RespClient::connect(&node.gateway)
}

/// Starts a node whose keys `job:*` are strong and logged, and waits until the log is in effect.
fn with_log(home: &Home, args: &[&str]) -> (Node, RespClient) {
    let node = start(home, args);
    let mut client = connect(&node);

    node.ok(home, &["namespace", "set", "jobs", "--prefix", "job:", "--consistency", "strong", "--persist", "log"]);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
    (node, client)
}

#[test]
fn waitaof_never_confirms_an_unlogged_write() {
    let home = Home::new();
    let standalone = Node::start(&home, "alone", &[]);
    let members = formed(&home, ["n1", "n2"].map(|name| Node::start(&home, name, &[])).into(), 1);
    let script = "return(redis.call('INCR',ARGV[1]))";
    let computed = format!("EVAL {script}");
    let in_transaction = format!("{computed} 1 job:1 plain");
    let writes: [&[&str]; 9] = [
        &["SET plain 1"],
        &["MSET job:1 1 plain 1"],
        &["MULTI", "SET job:1 1", "SET plain 1", "EXEC"],
        &["EVAL return(redis.call('INCR',KEYS[1])) 1 plain"],
        &[&format!("{computed} 0 plain")],
        &["MULTI", &in_transaction, "EXEC"],
        &["XREADGROUP GROUP workers me STREAMS stream >"],
        &["SELECT 1", "SET a 1", "COPY a b DB 0"],
        &["SELECT 1", "SET c 1", "MOVE c 0"],
    ];

    // With both members as gateways, every script runs once locally and once on another node.
    for node in [&standalone, &members[0], &members[1]] {
        node.ok(&home, &["namespace", "set", "jobs", "--prefix", "job:", "--persist", "log"]);
        node.ok(&home, &["namespace", "set", "one", "--database", "1", "--persist", "log"]);
        RespClient::connect(&node.gateway).request(&["XGROUP", "CREATE", "stream", "workers", "0", "MKSTREAM"]);

        let waitaof_after = |lines: &[&str]| {
            let mut client = RespClient::connect(&node.gateway);
            for line in lines {
                client.request(&line.split(' ').collect::<Vec<_>>());
            }
            client.request(&["WAITAOF", "1", "0", "0"])
        };

        for lines in writes {
            assert!(waitaof_after(lines).contains("namespace default, which has no write log"), "{lines:?}");
        }

        // A pipeline's scripts run in a round, and `WAITAOF` arrives before they have.
        let mut client = RespClient::connect(&node.gateway);
        let scripts: String =
            (0..32).map(|tag| format!("EVAL \"{script}\" 1 job:{{{tag}}} plain{{{tag}}}\r\n")).collect();
        client.send(format!("{scripts}WAITAOF 1 0 0\r\n").as_bytes());

        let replies: Vec<String> = (0..=32).map(|_| String::from_utf8(client.reply()).unwrap()).collect();
        assert!(replies[0].starts_with(':') && replies[32].contains("has no write log"), "{replies:?}");

        let logged = ["GET plain", "SET job:1 1", "FLUSHALL", &format!("{computed} 1 job:1 job:2")];
        assert!(waitaof_after(&logged).starts_with("*2\r\n:1\r\n"));
    }
}

#[test]
fn waitaof_notices_namespace_changes_after_a_write() {
    let home = Home::new();
    let standalone = Node::start(&home, "alone", &[]);
    let members = formed(&home, ["n1", "n2"].map(|name| Node::start(&home, name, &[])).into(), 1);
    let changes = [
        ("page:1", "set jobs --prefix job: --persist log", false),
        ("job:1", "set mail --prefix mail: --persist log", true),
        ("job:tmp:1", "set tmp --prefix job:tmp: --persist off", false),
        ("job:tmp:1", "set tmp --persist log", true),
        ("job:tmp:1", "set tmp --persist off", false),
        ("job:1", "delete jobs --yes --confirm jobs", false),
    ];

    for node in [&standalone, &members[0]] {
        for (key, change, is_confirmed) in changes {
            let mut plain = RespClient::connect(&node.gateway);
            let mut queued = RespClient::connect(&node.gateway);
            let mut retrying = RespClient::connect(&node.gateway);
            let mut reader = RespClient::connect(&node.gateway);

            plain.request(&["SET", key, "1"]);
            for request in [&["MULTI"][..], &["SET", key, "2"], &["EXEC"]] {
                queued.request(request);
            }
            reader.request(&["GET", key]);

            // `WAITAOF` does not wait in a transaction. Only a standalone node may have synced by chance.
            for request in [&["SET", key, "3"][..], &["MULTI"], &["WAITAOF", "1", "0", "0"]] {
                retrying.request(request);
            }
            let must_retry = !retrying.request(&["EXEC"]).starts_with("*1\r\n*2\r\n:1");
            assert!(must_retry || node.name == "alone", "{change}");

            node.ok(&home, &["namespace"].into_iter().chain(change.split(' ')).collect::<Vec<_>>());

            let expected = if is_confirmed { "*2\r\n:1\r\n" } else { "-ERR WAITAOF cannot be used" };
            for writer in [&mut plain, &mut queued].into_iter().chain(must_retry.then_some(&mut retrying)) {
                let reply = writer.request(&["WAITAOF", "1", "0", "0"]);
                assert!(reply.starts_with(expected), "{change}: {reply}");
                assert!(is_confirmed || writer.rest().unwrap().is_empty(), "{change}");
            }
            assert!(reader.request(&["WAITAOF", "1", "0", "0"]).starts_with("*2\r\n:1\r\n"), "{change}");
        }

        // Writes that were confirmed before a change do not count against the connection.
        let mut confirmed = RespClient::connect(&node.gateway);
        for change in [&["set", "other", "--prefix", "other:"][..], &["delete", "other", "--yes"], &["list"]] {
            confirmed.request(&["SET", "mail:1", "1"]);
            assert!(confirmed.request(&["WAITAOF", "1", "0", "0"]).starts_with("*2\r\n:1\r\n"), "{change:?}");
            node.ok(&home, &[&["namespace"], change].concat());
        }
    }
}

#[test]
fn only_explicit_strong_syncs_every_write() {
    let home = Home::new();
    let (node, mut client) = with_log(&home, &[]);
    node.ok(&home, &["namespace", "set", "mail", "--prefix", "job:mail:"]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "log"]);
    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");

    // In a transaction, `WAITAOF` reports the state of the log without waiting.
    let mut is_synced_at_reply = |key: &str| {
        for request in [&["INCR", key][..], &["MULTI"], &["WAITAOF", "1", "0", "0"]] {
            client.request(request);
        }
        client.request(&["EXEC"]).starts_with("*1\r\n*2\r\n:1")
    };

    assert!((0..20).all(|_| is_synced_at_reply("job:1") && is_synced_at_reply("job:mail:1")));
    wait_until("a reply precedes its sync", || (!is_synced_at_reply("plain")).then_some(()));
}

fn segments(home: &Home) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(home.path().join("data/store")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "log")).collect()
}

#[test]
fn crash_keeps_only_the_logged_namespace() {
    for args in [&[][..], &["--persist-key", KEY]] {
        let home = Home::new();
        let (node, mut client) = with_log(&home, args);
        client.request(&["MSET", "job:1", "plain text", "page:1", "cached"]);
        client.request(&["SET", "job:tagged", "stale", "TAGS", "1", "old"]);
        assert_eq!(client.request(&["INVALIDATE", "TAG", "old"]), "+OK\r\n");
        drop(node);

        let bytes = std::fs::read(&segments(&home)[0]).unwrap();
        assert_eq!(bytes.windows(10).any(|window| window == b"plain text"), args.is_empty());

        let node = start(&home, args);
        let values = connect(&node).request(&["MGET", "job:1", "page:1", "job:tagged"]);
        assert_eq!(values, "*3\r\n$10\r\nplain text\r\n$-1\r\n$-1\r\n");
    }
}

#[test]
fn stop_saves_keys_that_have_just_become_logged() {
    let home = Home::new();
    let (mut node, mut client) = with_log(&home, &[]);
    client.request(&["SET", "page:1", "cached"]);

    node.ok(&home, &["namespace", "set", "default", "--persist", "log"]);
    dcache_harness::send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);

    let node = start(&home, &[]);
    assert_eq!(connect(&node).request(&["GET", "page:1"]), "$6\r\ncached\r\n");
}

#[test]
fn replay_applies_invalidations_to_the_tags_of_their_time() {
    let before = [
        "SET job:saved 1 TAGS 1 draft",
        "SET job:stays 1 TAGS 1 draft",
        "SET job:soft 1 TAGS 1 old",
        "SET job:retagged 1 TAGS 1 final",
    ];
    let after = [
        "HSET job:logged first 1",
        "TAG ADD job:logged draft",
        "HSET job:logged second 2",
        "TAG REMOVE job:logged draft",
        "TAG REMOVE job:saved draft",
        "TAG REMOVE job:soft old",
        "TAG ADD job:stays other",
        "TAG ADD job:retagged draft",
        "INVALIDATE TAG draft",
        "INVALIDATE SOFT TAG old",
        "HSET job:logged third 3",
    ];
    let run = |client: &mut RespClient, lines: &[&str]| {
        for line in lines {
            let reply = client.request(&line.split(' ').collect::<Vec<_>>());
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        }
    };

    for is_member in [false, true] {
        let home = Home::new();
        let (mut node, mut client) = with_log(&home, &[]);
        if is_member {
            node = formed(&home, vec![node], 0).remove(0);
            client = connect(&node);
        }

        run(&mut client, &before);
        run(&mut client, &["BGREWRITEAOF"]);
        let is_rewritten = |info: String| info.contains("aof_rewrite_in_progress:0").then_some(());
        wait_until("the files have the keys", || is_rewritten(client.request(&["INFO", "persistence"])));
        run(&mut client, &after);
        drop(node);

        let node = start(&home, &[]);
        let mut client = connect(&node);
        let values = client.request(&["MGET", "job:saved", "job:soft", "job:stays", "job:retagged"]);
        assert_eq!(values, "*4\r\n$1\r\n1\r\n$1\r\n1\r\n$-1\r\n$-1\r\n", "member: {is_member}");
        assert_eq!(client.request(&["HLEN", "job:logged"]), ":3\r\n", "member: {is_member}");
    }
}

#[test]
fn torn_tail_is_cut_off() {
    let home = Home::new();
    let (node, mut client) = with_log(&home, &[]);
    client.request(&["SET", "job:1", "whole"]);
    client.request(&["MSET", "job:1", "torn", "job:2", "torn"]);
    drop(node);

    let segment = std::fs::File::options().write(true).open(&segments(&home)[0]).unwrap();
    segment.set_len(segment.metadata().unwrap().len() - 1).unwrap();

    let node = start(&home, &[]);
    let mut client = connect(&node);
    assert_eq!(client.request(&["MGET", "job:1", "job:2"]), "*2\r\n$5\r\nwhole\r\n$-1\r\n");
    client.request(&["SET", "job:3", "later"]);
    drop(node);

    assert_eq!(connect(&start(&home, &[])).request(&["EXISTS", "job:1", "job:3"]), ":2\r\n");
}

#[test]
fn damaged_log_waits_for_the_operator() {
    let home = Home::new();
    let (node, mut client) = with_log(&home, &[]);
    node.ok(&home, &["namespace", "set", "default", "--persist", "log"]);
    for value in ["first", "damaged", "third"] {
        client.request(&["RPUSH", "list", value]);
        client.request(&["WAITAOF", "1", "0", "0"]);
    }
    drop(node);

    for path in segments(&home) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(place) = bytes.windows(7).position(|window| window == b"damaged") {
            bytes[place] ^= 1;
            std::fs::write(path, bytes).unwrap();
        }
    }

    let node = start(&home, &[]);
    wait_until("the damage is reported", || node.readiness().1.contains("damaged").then_some(()));
    node.ok(&home, &["node", "discard-files", "n1", "--confirm", "n1", "--yes"]);

    assert_eq!(connect(&node).request(&["LINDEX", "list", "0"]), "$5\r\nfirst\r\n");
    assert!(home.path().join("data/kept/first/manifest.1").exists());
}

#[test]
fn missing_file_or_segment_waits_for_the_operator() {
    for (extension, is_cut) in [("part", false), ("part", true), ("log", false)] {
        let home = Home::new();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/write-log/plain");
        copy(&fixture, &home.path().join("data"));

        let mut paths = std::fs::read_dir(home.path().join("data/store")).unwrap().map(|entry| entry.unwrap().path());
        let path = paths.find(|path| path.extension().unwrap() == extension).unwrap();
        if is_cut {
            std::fs::write(path, "cut").unwrap()
        } else {
            std::fs::remove_file(path).unwrap()
        }

        // A restart does not clear the fault.
        for is_last in [false, true] {
            let node = start(&home, &[]);
            wait_until("the damage is reported", || node.readiness().1.contains("damaged").then_some(()));

            if is_last {
                node.ok(&home, &["node", "discard-files", "n1", "--confirm", "n1", "--yes"]);
                assert_eq!(connect(&node).request(&["SET", "new", "1"]), "+OK\r\n");
            }
        }
    }
}

#[test]
fn stored_log_opens_intact() {
    for (name, args) in [("plain", &[][..]), ("sealed", &["--persist-key", KEY])] {
        let home = Home::new();
        let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/write-log").join(name);
        copy(&fixture, &home.path().join("data"));

        let node = start(&home, args);
        let mut client = connect(&node);
        assert_eq!(client.request(&["LRANGE", "list", "0", "-1"]), "*2\r\n$4\r\nfile\r\n$3\r\nlog\r\n");
        assert_eq!(client.request(&["MGET", "a", "b", "tagged"]), "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n");
        assert_eq!(client.request(&["MOVE", "a", "1"]), ":1\r\n", "database 1 was flushed");
    }
}

#[test]
fn stored_wide_tags_keep_their_meaning() {
    let home = Home::new();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/write-log/wide-tags"), &home.path().join("data"));

    let node = start(&home, &[]);
    let mut client = connect(&node);
    assert_eq!(client.request(&["MGET", "saved", "logged", "invalidated"]), "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$-1\r\n");

    assert_eq!(client.request(&["INVALIDATE", "TAG", "kept"]), "+OK\r\n");
    assert_eq!(client.request(&["EXISTS", "saved", "logged"]), ":0\r\n");
}

#[test]
fn stored_stamps_match_their_files() {
    let home = Home::new();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/write-log/stamped"), &home.path().join("data"));

    let node = start(&home, &[]);
    let values = connect(&node).request(&["MGET", "job:saved", "job:logged", "cart:1"]);
    assert_eq!(values, "*3\r\n$1\r\n1\r\n$1\r\n2\r\n$1\r\n3\r\n");
}

#[test]
fn stored_manifest_lists_files_and_logs() {
    let home = Home::new();
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/write-log/manifest"), &home.path().join("data"));

    let node = start(&home, &[]);
    let mut client = connect(&node);
    assert_eq!(client.request(&["LRANGE", "list", "0", "-1"]), "*3\r\n$4\r\nfile\r\n$4\r\ntail\r\n$4\r\nlink\r\n");
    assert_eq!(client.request(&["DBSIZE"]), ":1\r\n");
}

#[test]
fn new_cluster_keeps_the_log() {
    let home = Home::new();
    let (mut node, _) = with_log(&home, &[]);
    let spec = home.file("cluster.yaml", format!("name: c\npartitions: 16\nnodes: ['{}']\n", node.peers));
    node.ok(&home, &["cluster", "init", "-f", &spec.to_string_lossy(), "--yes"]);
    assert_eq!(connect(&node).request(&["SET", "job:1", "kept"]), "+OK\r\n");

    dcache_harness::send("KILL", node.process.id());
    node.process.wait();

    let addresses = node.addresses();
    let dir = home.path().join("data");
    let args = ["--data-dir", dir.to_str().unwrap()];
    let node = Node::start_at(&home, "n1", home.dcache(), addresses.each_ref().map(String::as_str), &args);
    assert_eq!(connect(&node).request(&["GET", "job:1"]), "$4\r\nkept\r\n");
}
