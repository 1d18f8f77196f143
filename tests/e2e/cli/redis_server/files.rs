//! Redis's files mean what they mean in Redis, or are moved out of the way.

use super::saves::{info, shut_down, start_in_place, store_dir, value};
use super::{command, dump, start, start_command, stop};
use dcache_harness::history::formed_of;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use std::fs;

const OK: &str = "+OK\r\n";

fn wait_for_file(home: &Home, name: &str) {
    wait_until(name, || home.path().join(name).exists().then_some(()));
}

/// Writes the append-only files of a Redis server with the given `appendfilename`.
fn write_log(home: &Home, name: &str) {
    fs::create_dir_all(home.path().join("appendonlydir")).unwrap();
    home.file(&format!("appendonlydir/{name}.manifest"), format!("file {name}.1.incr.aof seq 1 type i\n"));
    home.file(&format!("appendonlydir/{name}.1.incr.aof"), request(&["SET", "key", "imported"]));
}

#[test]
fn stop_without_a_save_undoes_flushdb() {
    for save in ["3600 1", ""] {
        let home = Home::new();
        let (server, mut client) = start_in_place(&home, &[]);
        client.request(&["SET", "key", "saved"]);
        stop(server);

        let (server, mut client) = start_in_place(&home, &["--save", save]);
        assert_eq!(client.request(&["FLUSHDB"]), OK);
        shut_down(server, client, &["NOSAVE"]);

        let (server, mut client) = start_in_place(&home, &[]);
        assert_eq!(value(&mut client).as_deref(), Some("saved"), "save {save:?}");
        assert_eq!([client.request(&["FLUSHDB"]), client.request(&["SAVE"])], [OK, OK]);
        drop(server);

        assert_eq!(value(&mut start_in_place(&home, &[]).1), None, "save {save:?}");
    }
}

#[test]
fn deleted_dump_leaves_the_server_empty() {
    for save in ["3600 1", ""] {
        let home = Home::new();
        let (server, mut client) = start_in_place(&home, &[]);
        client.request(&["SET", "key", "saved"]);
        stop(server);

        fs::remove_file(home.path().join("dump.rdb")).unwrap();
        for _ in 0..2 {
            assert_eq!(value(&mut start_in_place(&home, &["--save", save]).1), None, "save {save:?}");
        }

        let kept = fs::read_dir(store_dir(&home).with_file_name("kept/replaced")).unwrap();
        assert!(kept.flatten().any(|file| fs::read(file.path()).unwrap().windows(5).any(|bytes| bytes == b"saved")));
    }
}

#[test]
fn deleted_dump_spares_the_write_log() {
    let home = Home::new();
    let (server, mut client) = start(&home, &["--appendonly", "yes"]);
    client.request(&["SET", "key", "logged"]);
    stop(server);

    fs::remove_file(home.path().join("dump.rdb")).unwrap();
    let (_server, mut client) = start(&home, &["--appendonly", "yes"]);
    assert_eq!(value(&mut client).as_deref(), Some("logged"));
    assert!(fs::read_to_string(home.path().join("redis.log")).unwrap().contains("the RDB file is gone"));
}

#[test]
fn imported_append_only_files_are_renamed() {
    let home = Home::new();
    write_log(&home, "appendonly.aof");
    fs::create_dir(home.path().join("appendonlydir.outdated")).unwrap();

    let (server, mut client) = start(&home, &["--appendonly", "yes"]);
    wait_for_file(&home, "appendonlydir.outdated-2/appendonly.aof.manifest");
    assert!(!home.path().join("appendonlydir").exists());
    client.request(&["APPEND", "key", " and changed"]);
    drop(server);

    assert_eq!(value(&mut start(&home, &["--appendonly", "yes"]).1).as_deref(), Some("imported and changed"));
}

#[test]
fn files_of_other_servers_keep_their_names() {
    let home = Home::new();
    write_log(&home, "appendonly.aof");
    write_log(&home, "other.aof");

    let (server, _) = start(&home, &["--appendonly", "yes"]);
    wait_for_file(&home, "appendonlydir/appendonly.aof.manifest.outdated");
    assert!(home.path().join("appendonlydir/other.aof.manifest").exists());
    stop(server);

    assert_eq!(value(&mut start(&home, &["--appendonly", "yes"]).1).as_deref(), Some("imported"));
}

#[test]
fn encrypted_server_renames_the_imported_dump() {
    let home = Home::new();
    home.file("dump.rdb", dump(0));

    for _ in 0..2 {
        let (server, mut client) =
            start_command(&home, command(&home, &[]).env("DCACHE_PERSIST_KEY", "command:printf %064d 0"));
        wait_for_file(&home, "dump.rdb.outdated");

        assert_eq!(value(&mut client).as_deref(), Some("old"));
        assert!(!home.path().join("dump.rdb").exists());
        stop(server);
    }
}

#[test]
fn backup_job_fails_in_a_cluster() {
    let home = Home::new();
    let conf = home.file("redis.conf", format!("dir {}\nsave 900 1\n", home.path().display()));
    let dir = home.path().join("n1");
    let node = Node::start(&home, "n1", &["--redis-conf", conf.to_str().unwrap(), "--data-dir", dir.to_str().unwrap()]);
    node.wait_until_ready();
    assert_eq!(RespClient::connect(&node.gateway).request(&["SAVE"]), OK);

    let node = formed_of(&home, vec![node], "replicas: 0\n").remove(0);
    wait_for_file(&home, "dump.rdb.outdated");

    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(info(&mut client, "rdb_last_bgsave_status"), "ok");
    assert!(client.request(&["BGSAVE"]).starts_with("-ERR"));
    assert_eq!(info(&mut client, "rdb_last_bgsave_status"), "err");
}

#[test]
fn dumps_resume_once_they_can_be_written() {
    let home = Home::new();
    let obstacle = home.path().join("dump.rdb");
    let start = || start_in_place(&home, &[]);
    stop(start().0);
    fs::remove_file(&obstacle).unwrap();
    fs::create_dir(&obstacle).unwrap();

    let (_server, mut client) = start();
    assert!(client.request(&["BGSAVE"]).starts_with("-ERR no RDB file"));
    assert_eq!(info(&mut client, "rdb_last_bgsave_status"), "err");

    fs::remove_dir(&obstacle).unwrap();
    wait_until("a save succeeds", || (client.request(&["SAVE"]) == OK).then_some(()));
    assert!(obstacle.is_file());
    assert_eq!(info(&mut client, "rdb_last_bgsave_status"), "ok");
}

#[test]
fn failed_import_names_the_way_around() {
    let home = Home::new();
    home.file("appendonly.aof", request(&["EVAL", "return redis.call('set', KEYS[1], 'a')", "1", "key"]));

    let outcome = run(&mut command(&home, &["--appendonly", "yes", "--port", "0", "--unixsocket", "redis.sock"]));
    assert!(outcome.code == 1 && outcome.stderr.contains("load the file into Redis"), "{}", outcome.stderr);
}
