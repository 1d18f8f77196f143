//! `dcache export` finds a server that was started from a Redis configuration.

use super::{command, start, stop};
use dcache_harness::*;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns an export that runs in `dir` and has no cluster selected.
fn export(home: &Home, dir: &str, file: &str) -> Command {
    let mut command = home.dcache();
    command.env_remove("DCACHE_ENDPOINTS").args(["export", "--ndjson", file]).current_dir(home.path().join(dir));
    command
}

#[test]
fn export_uses_the_unix_socket() {
    let home = Home::new();
    home.file("dump.rdb", super::dump(0));
    let args = ["--port", "0", "--unixsocket", "redis.sock", "--logfile", "redis.log"];
    let _server = Process(command(&home, &args).spawn().unwrap());

    let outcome = wait_until("the export succeeds", || {
        let is_started = home.path().join("dcache-dump@redis/redis-conf.json").exists();
        is_started.then(|| run(&mut export(&home, ".", "-"))).filter(|outcome| outcome.code == 0)
    });
    assert!(outcome.text().contains("\"old\"") && outcome.stderr.contains("redis.sock"), "{outcome:?}");
}

#[test]
fn export_reads_the_server_of_its_directory() {
    let home = Home::new();
    let server = |dir: &str, name: &str| {
        std::fs::create_dir_all(home.path().join(dir)).unwrap();
        let (process, mut client) = start(&home, &["--dir", dir, "--dbfilename", name]);
        client.request(&["SET", "server", name]);
        (process, client.stream().peer_addr().unwrap().to_string())
    };
    let _cache = server("cache", "cache.rdb");
    let (queue, address) = server("queue", "queue.rdb");

    for (dir, file) in [("queue", "keys"), (".", "queue/keys")] {
        let outcome = run(&mut export(&home, dir, file));
        assert!(outcome.code == 0 && outcome.stderr.contains(&address), "{outcome:?}");
        assert!(std::fs::read_to_string(home.path().join("queue/keys")).unwrap().contains("queue.rdb"));
    }

    let (second, _) = server("queue", "second.rdb");
    let ambiguous = run(&mut export(&home, "queue", "-"));
    assert!(ambiguous.code == 2 && ambiguous.stderr.matches("--endpoint").count() == 2, "{ambiguous:?}");

    stop(queue);
    assert!(run(&mut export(&home, "queue", "-")).text().contains("second.rdb"));
    stop(second);
    assert!(run(&mut export(&home, "queue", "-")).stderr.contains("is not running"));
}

/// Returns the path and the contents of every file below `dir`.
fn files_in(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = BTreeMap::new();
    for path in std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            files.extend(files_in(&path));
        } else {
            files.insert(path.clone(), std::fs::read(path).unwrap());
        }
    }
    files
}

#[test]
fn stopped_server_is_exported_from_its_directory() {
    for (appendonly, is_killed) in [("yes", true), ("no", false)] {
        let home = Home::new();
        let (server, mut client) = start(&home, &["--appendonly", appendonly, "--requirepass", "secret"]);
        let port = client.stream().peer_addr().unwrap().port();
        let dir = home.path().join(format!("dcache-dump@{port}"));
        let from_dir = |args: &[&str]| run(export(&home, ".", "-").arg("--data-dir").arg(&dir).args(args));

        client.request(&["AUTH", "secret"]);
        client.request(&["RPUSH", "list", "first", "second"]);
        client.request(&["SELECT", "3"]);
        assert_eq!(client.request(&["SET", "other", "third"]), "+OK\r\n");
        assert!(from_dir(&[]).stderr.contains("is running"));
        if is_killed {
            drop(server)
        } else {
            stop(server)
        }

        let before = files_in(&dir);
        let all = from_dir(&[]);
        assert!(all.code == 0 && all.text().lines().count() == 2, "{all:?}");
        assert!(all.text().contains(r#"["first","second"]"#) && all.text().contains("third"), "{all:?}");
        assert_eq!(from_dir(&["--db", "3", "--namespace", "default"]).text().lines().count(), 1);
        assert!(files_in(&dir) == before, "the directory has changed");

        let (damaged, message) = match dcache_harness::store::partition_files(&dir.join("store")).pop() {
            Some(file) => (vec![file], ".part is missing or damaged"),
            None => (dcache_harness::store::manifests(&dir.join("store")).into(), "are missing or damaged"),
        };
        for file in damaged {
            std::fs::write(file, "other contents").unwrap();
        }

        let refused = from_dir(&[]);
        assert!(refused.code == 1 && refused.stderr.contains(message), "{refused:?}");
    }
}
