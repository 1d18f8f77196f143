//! Data directories written by earlier releases must open without loss.
//!
//! `tests/fixtures/data-dirs` has a sample of each format, written by the release that `node/README.md` lists for it.

use dcache_harness::resp::RespClient;
use dcache_harness::{Home, Node, wait_until};
use std::path::Path;

/// The encryption key of the samples that are encrypted at rest.
pub(super) const KEY: &str = "command:printf %064d 0";

/// Copies a directory tree.
pub(super) fn copy(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (path, target) = entry.map(|entry| (entry.path(), to.join(entry.file_name()))).unwrap();
        match path.is_dir() {
            true => copy(&path, &target),
            false => drop(std::fs::copy(&path, &target).unwrap()),
        }
    }
}

/// Each sample is a one-node cluster with two namespaces and a function library.
#[test]
fn every_data_directory_format_opens_intact() {
    let kept = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/data-dirs");
    let formats: Vec<_> = std::fs::read_dir(kept).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!formats.is_empty());
    for format in formats {
        let home = Home::new();
        let dir = home.path().join("kept");
        copy(&format, &dir);
        let dir = dir.to_string_lossy();
        // A release's sample uses every feature.
        let has = |feature: &str| format.ends_with(format!("format-1-{feature}")) || format.ends_with("release-0.1.0");
        let key = if has("disk-sealed") { &["--persist-key", KEY][..] } else { &[] };
        let node = Node::start(&home, "n1", &[&["--data-dir", &*dir], key].concat());
        let status = wait_until("the node is healthy", || {
            let status = node.run(&home, &["cluster", "status", "-o", "json"]);
            // A source is reported until it has a follower.
            let is_expected = |finding: &serde_json::Value| finding["level"] == "info" || finding["check"] == "SRC-01";
            let is_healthy =
                |status: &serde_json::Value| status["findings"].as_array().unwrap().iter().all(is_expected);
            (status.code == 0).then(|| status.json()).filter(is_healthy)
        });
        let is_split = format.ends_with("format-1-split");
        let partitions = if is_split { 32 } else { 16 };
        assert_eq!((&status["name"], &status["partitions"]), (&"kept".into(), &partitions.into()), "{format:?}");
        let sessions = node.ok(&home, &["namespace", "show", "sessions", "-o", "json"]).json();
        assert_eq!(sessions["spec"]["defaultTtlMs"], 30 * 60 * 1000, "{format:?}");
        let strong = node.ok(&home, &["namespace", "show", "strong", "-o", "json"]).json();
        assert_eq!(strong["spec"]["consistency"], "strong", "{format:?}");
        let mut client = RespClient::connect(&node.gateway);
        assert_eq!(client.request(&["FCALL", "kept", "0"]), "$3\r\nyes\r\n", "{format:?}");
        if !format.ends_with("format-1") {
            assert_eq!(client.request(&["AUTH", "orders", "orders-password"]), "+OK\r\n");
            assert_eq!(client.request(&["GET", "orders:1"]), "$-1\r\n");
            assert!(client.request(&["GET", "others:1"]).starts_with("-NOPERM"));
        }
        if format.ends_with("format-1-inheritance") {
            let cart = node.ok(&home, &["namespace", "show", "cart"]);
            assert!(cart.text().contains("none (inherited from shop)"), "{cart:?}");
        }
        let is_clean = format.ends_with("format-1-clean");
        if is_clean {
            let found = RespClient::connect(&node.gateway).request(&["EXISTS", "disk:dirty0"]);
            assert_eq!(found, ":0\r\n", "its partition accepted a write before the crash");
        }
        let has_keys = ["disk", "disk-sealed", "level-5", "key-counts", "pinned"].into_iter().any(has);
        if has_keys || is_split || is_clean {
            let mut client = RespClient::connect(&node.gateway);
            for key in ["disk:1", "s:1"] {
                assert_eq!(client.request(&["GET", key]), "$4\r\nkept\r\n", "{key}");
            }
            assert_eq!(client.request(&["LRANGE", "disk:list", "2", "2"]), "*1\r\n$1\r\nc\r\n");
            assert_eq!(client.request(&["HGET", "disk:hash", "f"]), "$1\r\nv\r\n");
            assert_eq!(client.request(&["GET", "disk:tagged"]), "$5\r\nalive\r\n");
            assert_eq!(client.request(&["EXISTS", "disk:gone"]), ":0\r\n", "it was invalidated");
        }
        if format.ends_with("format-1-flushed") {
            let mut client = RespClient::connect(&node.gateway);
            assert_eq!(client.request(&["GET", "disk:1"]), "$4\r\nkept\r\n");
            client.request(&["SELECT", "1"]);
            assert_eq!(client.request(&["GET", "disk:1"]), "$-1\r\n");
        }
        if format.ends_with("format-1-pinned") {
            let found = RespClient::connect(&node.gateway).request(&["EXISTS", "queue:1", "queue:2"]);
            assert_eq!(found, ":2\r\n");
        }
        let has_default_rules = format.ends_with("format-1-born-secure");
        let has_rules = format.ends_with("format-1-pin-rules");
        let rules = node.ok(&home, &["pin", "list", "-o", "name"]);
        let default_rules = if has_default_rules { "bq:*:\nbull:*:\n" } else { "" };
        assert_eq!(rules.text(), if has_rules { "bull:*:\njobs/*/\n" } else { default_rules }, "{format:?}");
        if has_rules {
            let keys = ["EXISTS", "bull:mail:1", "bull:{mail}:1", "bq:mail:1", "jobs/mail/1"];
            assert_eq!(RespClient::connect(&node.gateway).request(&keys), ":4\r\n");
        }
        if format.ends_with("format-1-sources") {
            let source = &node.ok(&home, &["source", "list", "-o", "json"]).json()["items"][0];
            assert_eq!([&source["identity"]["slot"], &source["pendingReset"]], ["dcache_shop_1", "the source is new"]);
        }
        if format.ends_with("format-1-level-8") {
            assert_eq!(status["nodes"][0]["zone"], "assigned");
            assert_eq!(node.ok(&home, &["op", "show", "0002", "-o", "json"]).json()["to"], "0");
            let file = home.file("empty.yaml", "{apiVersion: dcache/v1, kind: Settings, settings: {}}");
            let pruned = node.ok(&home, &["apply", "-f", file.to_str().unwrap(), "--prune", "--yes", "-o", "name"]);
            assert_eq!(pruned.text(), "namespace/declared\n");
        }
        if format.ends_with("format-1-level-9") {
            let pages = node.ok(&home, &["namespace", "show", "pages", "-o", "json"]).json();
            assert_eq!([&pages["spec"]["compress"], &pages["spec"]["reads"]], ["auto", "zone"]);
        }
        let failure_timeout_ms = if format.ends_with("format-1-failure-timeout") { 15_000 } else { 1500 };
        assert_eq!(status["failureTimeoutMs"], failure_timeout_ms, "{format:?}");
        if has("settings") {
            assert_eq!(node.ok(&home, &["config", "get", "timeout"]).text(), "300\n");
            assert_eq!(node.ok(&home, &["config", "get", "rebuild-after"]).text(), "30m\n");
        }
        if has("links") || format.ends_with("format-1-born-secure") {
            assert_eq!(status["links"]["mode"], "required");
            assert!(node.ok(&home, &["cluster", "token", "create"]).text().starts_with("dcj1-"));
            // Rotation proves that the node's key can decrypt the cluster CA.
            node.ok(&home, &["cert", "rotate"]);
        } else {
            wait_until("peer TLS is enabled", || {
                (node.run(&home, &["cluster", "secure", "--yes"]).code == 0).then_some(())
            });
        }
    }
}

/// The sample is a standalone node with `volatile-lru`, whose `redis.conf` defined the user `gone`.
#[test]
fn data_directory_of_a_redis_conf_opens_intact() {
    let home = Home::new();
    let dir = home.path().join("kept");
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/redis-conf-data-dir"), &dir);
    home.file("dump.rdb", "must not be read again");
    let file = home.file("redis.conf", format!("dir {}\n", home.path().display()));
    let args = ["--data-dir", dir.to_str().unwrap(), "--redis-conf", file.to_str().unwrap()];
    for (args, policy, has_user) in [(&args[..2], "volatile-lru", true), (&args[..], "noeviction", false)] {
        let node = Node::start(&home, "kept", args);
        node.wait_until_ready();
        let mut client = RespClient::connect(&node.gateway);
        assert_eq!(client.request(&["GET", "key"]), "$4\r\nkept\r\n");
        assert!(client.request(&["CONFIG", "GET", "maxmemory-policy"]).contains(policy));
        assert_eq!(client.request(&["ACL", "USERS"]).contains("gone"), has_user);
    }
}
