//! `dcache export` finds a server that was started from a Redis configuration.

use super::{command, start, stop};
use dcache_harness::*;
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
