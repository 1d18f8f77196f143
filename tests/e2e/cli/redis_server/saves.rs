//! Saves, backups, restores and `SHUTDOWN`, as operators script them for Redis.

use super::{command, dump, setting, start, start_command, stop};
use dcache_harness::resp::{RespClient, request};
use dcache_harness::store::{manifests, partition_files};
use dcache_harness::*;

const OK: &str = "+OK\r\n";

pub(super) fn info(client: &mut RespClient, field: &str) -> String {
    let text = client.request(&["INFO", "persistence"]);
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.unwrap_or_else(|| panic!("no {field} in {text}")).into()
}

fn wait_for_info(client: &mut RespClient, field: &str, value: &str) {
    wait_until(field, || (info(client, field) == value).then_some(()));
}

pub(super) fn value(client: &mut RespClient) -> Option<String> {
    client.request(&["GET", "key"]).lines().nth(1).map(String::from)
}

/// Sends `SHUTDOWN`, and waits for the server to exit without a reply.
pub(super) fn shut_down(mut server: Process, mut client: RespClient, options: &[&str]) {
    client.send(&request(&[&["SHUTDOWN"], options].concat()));
    assert_eq!(client.rest().unwrap_or_default(), b"");
    assert_eq!(server.wait(), 0);
}

/// Makes saves fail, because the temporary file cannot be created.
fn block_saves(home: &Home) -> std::path::PathBuf {
    let path = home.path().join("temp-dcache-dump.rdb");
    std::fs::create_dir(&path).unwrap();
    path
}

#[test]
fn backup_restores_the_state_at_bgsave() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.send(&[&["SET", "key", "before"][..], &["BGSAVE"], &["SET", "key", "after"]].map(request).concat());
    assert_eq!([(); 3].map(|()| client.reply()).concat(), b"+OK\r\n+Background saving started\r\n+OK\r\n");

    wait_for_info(&mut client, "rdb_bgsave_in_progress", "0");
    assert_eq!(info(&mut client, "rdb_last_bgsave_status"), "ok");
    assert_eq!(info(&mut client, "rdb_changes_since_last_save"), "1");
    assert_eq!(client.request(&["LASTSAVE"]), format!(":{}\r\n", info(&mut client, "rdb_last_save_time")));

    let path = std::path::Path::new(&setting(&mut client, "dir")).join(setting(&mut client, "dbfilename"));
    let backup = std::fs::read(&path).unwrap();
    client.request(&["SET", "other", "1"]);
    stop(server);

    std::fs::write(&path, backup).unwrap();
    let (server, mut client) = start(&home, &[]);
    assert_eq!(value(&mut client).unwrap(), "before");
    assert_eq!(client.request(&["DBSIZE"]), ":1\r\n");

    // A file is restored only once.
    client.request(&["CONFIG", "SET", "appendonly", "yes"]);
    wait_for_info(&mut client, "aof_rewrite_in_progress", "0");
    client.request(&["SET", "key", "later"]);
    drop(server);
    assert_eq!(value(&mut start(&home, &["--appendonly", "yes"]).1).unwrap(), "later");
}

#[test]
fn backup_keeps_the_eviction_class_of_strings() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["APPEND", "data", "text"]);
    client.request(&["SET", "cached", "\x01binary"]);
    assert_eq!(client.request(&["SAVE"]), "+OK\r\n");

    // A payload includes the class.
    let payloads = |client: &mut RespClient| ["data", "cached"].map(|key| client.request(&["DUMP", key]));
    let before = payloads(&mut client);

    let other = Home::new();
    other.file("dump.rdb", std::fs::read(home.path().join("dump.rdb")).unwrap());
    stop(server);

    let (_server, mut client) = start(&other, &[]);
    assert_eq!(payloads(&mut client), before);
}

#[test]
fn failed_restore_keeps_the_saved_keys() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "own"]);
    stop(server);

    let path = home.file("dump.rdb", &dump(0)[..18]);
    let outcome = run(&mut command(&home, &["--port", "0", "--unixsocket", "redis.sock"]));
    assert!(outcome.code == 1 && outcome.stderr.contains("cannot import"), "{}", outcome.stderr);

    std::fs::remove_file(path).unwrap();
    assert_eq!(value(&mut start(&home, &[]).1).unwrap(), "own");
}

#[test]
fn replaced_dump_beside_a_log_is_refused() {
    let home = Home::new();
    let (server, mut client) = start(&home, &["--appendonly", "yes"]);
    client.request(&["SET", "key", "logged"]);
    stop(server);

    home.file("dump.rdb", dump(0));
    let outcome = run(&mut command(&home, &["--appendonly", "yes", "--port", "0", "--unixsocket", "redis.sock"]));
    let choices = ["appendonly no", "move that file away"];
    assert!(outcome.code == 1 && choices.iter().all(|it| outcome.stderr.contains(it)), "{}", outcome.stderr);

    assert_eq!(value(&mut start(&home, &["--appendonly", "no"]).1).unwrap(), "old");
}

#[test]
fn save_point_counts_changes() {
    let home = Home::new();
    let (server, mut client) = start(&home, &["--save", "1 3"]);
    client.request(&["MSET", "key", "saved", "other", "1"]);
    wait_until("two seconds have passed", || {
        let started: u64 = info(&mut client, "rdb_last_save_time").parse().unwrap();
        (client.request(&["TIME"]).lines().nth(2)?.parse::<u64>().ok()? > started + 2).then_some(())
    });
    assert_eq!(info(&mut client, "rdb_saves"), "0");

    client.request(&["EXPIRE", "other", "100"]);
    wait_for_info(&mut client, "rdb_saves", "1");
    client.request(&["SET", "key", "lost"]);
    drop(server);
    assert_eq!(value(&mut start(&home, &[]).1).unwrap(), "saved");
}

#[test]
fn shutdown_saves_as_its_options_say() {
    let home = Home::new();
    for (save, options, written, expected) in [
        ("60 1", &[][..], "first", "first"),
        ("60 1", &["NOSAVE"], "second", "first"),
        ("", &[], "third", "first"),
        ("", &["SAVE", "NOW"], "fourth", "fourth"),
    ] {
        let (server, mut client) = start(&home, &["--save", save]);
        client.request(&["SET", "key", written]);
        shut_down(server, client, options);

        assert_eq!(value(&mut start(&home, &["--save", save]).1).unwrap(), expected, "{options:?}");
    }
}

#[test]
fn removing_the_save_points_protects_the_last_save() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "saved"]);
    assert_eq!(client.request(&["SAVE"]), OK);

    assert_eq!(client.request(&["CONFIG", "SET", "save", ""]), OK);
    client.request(&["DEL", "key"]);
    shut_down(server, client, &[]);

    assert_eq!(value(&mut start(&home, &[]).1).as_deref(), Some("saved"));
}

#[test]
fn failing_saves_stop_writes_and_shutdowns() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "kept"]);
    let obstacle = block_saves(&home);

    assert!(client.request(&["SAVE"]).starts_with("-ERR cannot save"));
    assert!(client.request(&["SHUTDOWN"]).starts_with("-ERR Errors trying to SHUTDOWN"));
    assert_eq!(client.request(&["SET", "other", "1"]), OK);

    client.request(&["BGSAVE"]);
    wait_for_info(&mut client, "rdb_last_bgsave_status", "err");
    for refused in [&["SET", "key", "no"][..], &["PING"], &["EVAL", "return redis.call('DEL', 'key')", "0"]] {
        assert!(client.request(refused).starts_with("-MISCONF"), "{refused:?}");
    }
    assert_eq!(value(&mut client).unwrap(), "kept");

    assert_eq!(client.request(&["CONFIG", "SET", "stop-writes-on-bgsave-error", "no"]), OK);
    assert_eq!(client.request(&["SET", "other", "2"]), OK);

    std::fs::remove_dir(obstacle).unwrap();
    shut_down(server, client, &[]);
    assert_eq!(value(&mut start(&home, &[]).1).unwrap(), "kept");
}

#[test]
fn encrypted_keys_never_reach_an_rdb_file() {
    let home = Home::new();
    let mut server = command(&home, &["--port", "0", "--unixsocket", "redis.sock", "--logfile", "redis.log"]);
    let mut server = Process(server.env("DCACHE_PERSIST_KEY", "command:printf %064d 0").spawn().unwrap());

    let reply = wait_until("the server replies", || {
        let mut stream = std::os::unix::net::UnixStream::connect(home.path().join("redis.sock")).ok()?;
        std::io::Write::write_all(&mut stream, b"SET key secret\r\nBGSAVE\r\nQUIT\r\n").ok()?;
        Some(read_all(stream)).filter(|reply| reply.starts_with(OK))
    });
    assert!(reply.contains("encrypted at rest"), "{reply}");

    send("TERM", server.id());
    assert_eq!(server.wait(), 0);
    assert!(!home.path().join("dump.rdb").exists());
}

#[test]
fn appendonly_keeps_acknowledged_writes() {
    for fsync in ["everysec", "always"] {
        let home = Home::new();
        let args = ["--appendonly", "yes", "--appendfsync", fsync, "--save", ""];
        let (server, mut client) = start(&home, &args);
        assert_eq!([setting(&mut client, "appendonly"), setting(&mut client, "appendfsync")], ["yes", fsync]);

        client.request(&["SET", "key", "a"]);
        assert!(client.request(&["BGREWRITEAOF"]).starts_with("+Background append only file rewriting"));
        wait_for_info(&mut client, "aof_rewrite_in_progress", "0");
        client.request(&["APPEND", "key", "b"]);
        assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
        client.request(&["APPEND", "key", "c"]);

        drop(server);
        assert_eq!(value(&mut start(&home, &args).1).unwrap(), "abc");
    }
}

#[test]
fn log_started_at_run_time_supersedes_the_dump() {
    for is_own_dump in [false, true] {
        let home = Home::new();
        home.file("dump.rdb", dump(0));
        let (server, mut client) = start(&home, &["--save", ""]);
        if is_own_dump {
            client.request(&["SET", "key", "saved"]);
            assert_eq!(client.request(&["SAVE"]), OK);
        }

        assert_eq!(client.request(&["CONFIG", "SET", "appendonly", "yes"]), OK);
        client.request(&["DEL", "key"]);
        assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
        drop(server);

        assert_eq!(value(&mut start(&home, &["--save", "", "--appendonly", "yes"]).1), None);
    }
}

#[test]
fn write_log_follows_the_append_only_name() {
    let home = Home::new();
    let logged = |more: &[&str]| start(&home, &[&["--appendonly", "yes", "--save", ""], more].concat());

    let (server, mut client) = logged(&[]);
    client.request(&["SET", "key", "first"]);
    let port = client.stream().peer_addr().unwrap().port();
    stop(server);

    assert_eq!(value(&mut logged(&["--appendfilename", "other.aof"]).1), None);

    let port = port.to_string();
    let host = home.host();
    let args = ["--appendonly", "yes", "--dbfilename", "new.rdb", "--bind", host, "--port", &port];
    let _server = Process(command(&home, &args).args(["--logfile", "new.log"]).spawn().unwrap());
    wait_until("the server is ready", || {
        std::fs::read_to_string(home.path().join("new.log")).ok()?.contains("node ready").then_some(())
    });
    assert_eq!(value(&mut RespClient::connect(&format!("{host}:{port}"))).unwrap(), "first");
}

#[test]
fn clients_get_loading_until_the_import_ends() {
    let home = Home::new();
    let mut keys = b"REDIS0009\xfe\x00".to_vec();
    let count = sized(100_000, 3_000_000);
    for number in 0..count {
        keys.extend(format!("\x00\x07{number:07}\x01v").bytes());
    }
    home.file("dump.rdb", [&keys[..], b"\xff", &[0; 8]].concat());

    let port = home.free_port();
    let args = ["--bind", home.host(), "--port", &port.to_string(), "--save", "", "--logfile", "redis.log"];
    let _server = Process(command(&home, &args).spawn().unwrap());
    let timeout = std::time::Duration::from_secs(60);
    let mut client = wait_until("it listens", || RespClient::try_connect(&format!("{}:{port}", home.host()), timeout));

    let mut was_loading = false;
    wait_until("the keys are loaded", || {
        let is_loading = info(&mut client, "loading") == "1";
        let reply = client.request(&["DBSIZE"]);

        was_loading |= is_loading;
        assert!(reply == format!(":{count}\r\n") || (is_loading && reply.starts_with("-LOADING")), "{reply}");
        reply.starts_with(':').then_some(())
    });
    assert!(was_loading);
}

/// Returns the directory with the partition files of the only server in `home`.
pub(super) fn store_dir(home: &Home) -> std::path::PathBuf {
    let mut paths = std::fs::read_dir(home.path()).unwrap().map(|entry| entry.unwrap().path());
    paths.find(|path| path.join("redis-conf.json").exists()).unwrap().join("store")
}

#[test]
fn dump_replaces_a_deleted_store() {
    for appendonly in ["no", "yes"] {
        let home = Home::new();
        let args = ["--appendonly", appendonly];
        let (server, mut client) = start(&home, &args);
        client.request(&["SET", "key", "saved"]);
        stop(server);

        std::fs::remove_dir_all(store_dir(&home)).unwrap();
        assert_eq!(value(&mut start(&home, &args).1).as_deref(), Some("saved"));
    }
}

#[test]
fn deleted_store_never_revives_append_only_files() {
    let home = Home::new();
    let args = ["--appendonly", "yes"];
    home.file("appendonly.aof", request(&["SET", "key", "outdated"]));
    let (server, mut client) = start(&home, &args);
    client.request(&["SET", "key", "saved"]);
    wait_until("the file is renamed", || home.path().join("appendonly.aof.outdated").exists().then_some(()));
    stop(server);

    std::fs::remove_dir_all(store_dir(&home)).unwrap();
    assert_eq!(value(&mut start(&home, &args).1).as_deref(), Some("saved"));
}

#[test]
fn flush_does_not_revive_the_dump() {
    for is_swept in [false, true] {
        let home = Home::new();
        home.file("dump.rdb", dump(0));
        let (server, mut client) = start(&home, &[]);

        // The dump keeps the key, because the flush cannot replace it.
        block_saves(&home);
        assert_eq!(client.request(&["FLUSHALL"]), OK);
        if is_swept {
            wait_until("the files are deleted", || partition_files(&store_dir(&home)).is_empty().then_some(()));
        }
        drop(server);

        assert_eq!(value(&mut start(&home, &[]).1), None);
    }
}

#[test]
fn rewrite_without_a_log_takes_a_checkpoint() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "rewritten"]);

    assert!(client.request(&["BGREWRITEAOF"]).starts_with("+Background append only file rewriting"));
    wait_for_info(&mut client, "aof_rewrite_in_progress", "0");
    assert_eq!(info(&mut client, "aof_last_bgrewrite_status"), "ok");
    assert_eq!(info(&mut client, "aof_rewrites"), "1");
    assert!(!home.path().join("dump.rdb").exists());
    drop(server);

    assert_eq!(value(&mut start(&home, &["--appendonly", "yes"]).1).unwrap(), "rewritten");

    let unsaved = Home::new();
    let (_server, mut client) = start(&unsaved, &["--save", ""]);
    assert!(client.request(&["BGREWRITEAOF"]).starts_with("-ERR"));
}

#[test]
fn unreadable_files_are_named_as_the_cause() {
    let home = Home::new();
    let (server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "saved"]);
    stop(server);

    for manifest in manifests(&store_dir(&home)) {
        std::fs::remove_file(&manifest).unwrap();
        std::fs::create_dir(&manifest).unwrap();
    }

    let port = home.free_port();
    let control = home.free_address();
    let mut server = command(&home, &["--bind", home.host(), "--port", &port.to_string(), "--logfile", "redis.log"]);
    let _server = Process(server.env("DCACHE_CONTROL", &control).spawn().unwrap());
    let timeout = std::time::Duration::from_secs(60);
    let mut client = wait_until("it listens", || RespClient::try_connect(&format!("{}:{port}", home.host()), timeout));

    for refused in [&["GET", "key"][..], &["MSET", "a", "1", "b", "2"], &["DBSIZE"], &["SCAN", "0"]] {
        let reply = client.request(refused);
        assert!(reply.starts_with("-CLUSTERDOWN") && reply.contains("cannot read its persisted files"), "{reply}");
    }

    let report = wait_until("the files are reported", || {
        let report = run(home.dcache().env("DCACHE_ENDPOINTS", &control).arg("doctor")).text().to_string();
        report.contains("DISK-03").then_some(report)
    });
    assert!(report.find("DISK-03") < report.find("COPY-01") && !report.contains("nodes that are down"), "{report}");
}

#[test]
fn signals_follow_their_directives() {
    let home = Home::new();
    for (save, option, written, expected) in [("", "save", "first", "first"), ("60 1", "nosave", "second", "first")] {
        let (server, mut client) = start(&home, &["--save", save, "--shutdown-on-sigterm", option]);
        client.request(&["SET", "key", written]);
        stop(server);

        assert_eq!(value(&mut start(&home, &["--save", save]).1).unwrap(), expected, "{option}");
    }
}

#[test]
fn repeated_sigterm_does_not_abort_the_save() {
    let home = Home::new();
    let (mut server, mut client) = start(&home, &[]);
    client.request(&["SET", "key", "saved"]);

    wait_until("the server has stopped", || {
        send("TERM", server.id());
        server.0.try_wait().unwrap()
    });

    assert_eq!(server.wait(), 0);
    assert_eq!(value(&mut start(&home, &[]).1).unwrap(), "saved");
}

#[test]
fn shutdown_save_fails_if_nothing_can_be_saved() {
    let home = Home::new();
    let (_server, mut client) = start(&home, &["--save", "", "--dbfilename", ""]);
    client.request(&["SET", "key", "unsaved"]);

    assert!(client.request(&["SHUTDOWN", "SAVE"]).starts_with("-ERR Errors trying to SHUTDOWN"));
    assert_eq!(value(&mut client).unwrap(), "unsaved");
}

/// Like [`start`], but keeps the data directory. Without persistence, each port has its own.
pub(super) fn start_in_place(home: &Home, args: &[&str]) -> (Process, RespClient) {
    start_command(home, command(home, args).env("DCACHE_DATA_DIR", home.path().join("own")))
}

#[test]
fn imported_append_only_file_never_returns() {
    let home = Home::new();
    let start_with = |appendonly| start_in_place(&home, &["--save", "", "--appendonly", appendonly]);
    home.file("appendonly.aof", request(&["SET", "key", "outdated"]));
    stop(start_with("yes").0);

    home.file("dump.rdb", dump(0));
    for appendonly in ["no", "yes", "yes"] {
        let (server, mut client) = start_with(appendonly);
        assert_eq!(value(&mut client).unwrap(), "old");
        stop(server);
    }
}

/// Starts a server, and gives the keys `job:*` a write log of their own.
fn start_with_logged_jobs(home: &Home, args: &[&str]) -> (Process, RespClient) {
    let control = home.free_address();
    let mut command = command(home, args);
    command.env("DCACHE_CONTROL", &control).env("DCACHE_DATA_DIR", home.path().join("own"));

    let (server, mut client) = start_command(home, &mut command);
    home.ok(&["namespace", "set", "jobs", "--prefix", "job:", "--persist", "log", "--endpoint", &control]);

    assert_eq!(client.request(&["WAITAOF", "1", "0", "0"]), "*2\r\n:1\r\n:0\r\n");
    (server, client)
}

#[test]
fn dump_does_not_overwrite_a_logged_namespace() {
    let home = Home::new();
    let (server, mut client) = start_with_logged_jobs(&home, &["--save", ""]);
    client.request(&["MSET", "key", "dumped", "job:1", "old", "job:2", "old"]);
    assert_eq!(client.request(&["SAVE"]), OK);

    client.request(&["SET", "job:1", "new"]);
    client.request(&["DEL", "job:2"]);
    stop(server);

    let values = start_in_place(&home, &["--save", ""]).1.request(&["MGET", "key", "job:1", "job:2"]);
    assert_eq!(values, "*3\r\n$6\r\ndumped\r\n$3\r\nnew\r\n$-1\r\n");
}

#[test]
fn restore_beside_another_namespace_replaces_all_keys() {
    let home = Home::new();
    let (server, mut client) = start_with_logged_jobs(&home, &[]);
    client.request(&["SET", "other", "1"]);
    stop(server);

    home.file("dump.rdb", dump(0));
    let (_server, mut client) = start_in_place(&home, &["--save", ""]);
    assert_eq!(client.request(&["KEYS", "*"]), "*1\r\n$3\r\nkey\r\n");
}
