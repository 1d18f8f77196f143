//! `dcache import` and `dcache export` with RDB files: samples written by real servers (
//! `tests/compat/rdb_data.py`), and invalid files.

use dcache_harness::resp::RespClient;
use dcache_harness::tls::{About, Authority, Pair};
use dcache_harness::{Home, Local, Node, Process, read_all, run_with_input, send, sized, wait_until};
use std::path::PathBuf;
use std::process::Stdio;

fn sample(name: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/rdb").join(name)
}

/// Builds an RDB file with `keys` string keys, numbered from 0.
fn file_of(keys: usize) -> Vec<u8> {
    let mut file = b"REDIS0010\xfe\x00".to_vec();
    for number in 0..keys {
        let key = format!("key:{number:08}");
        file.extend([0, key.len() as u8]);
        file.extend(key.as_bytes());
        file.extend(b"\x05value");
    }
    // A checksum of 0 means that the file has none.
    file.extend(b"\xff\0\0\0\0\0\0\0\0");
    file
}

#[test]
fn real_rdb_files_import_with_all_types() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    for (file, has_passing_fields) in [("redis-7.0.rdb", false), ("redis-8.8.rdb", true), ("valkey-9.1.rdb", true)] {
        client.request(&["FLUSHALL"]);
        client.request(&["FUNCTION", "FLUSH"]);
        let path = sample(file);
        let dry = node.ok(&home, &["import", path.to_str().unwrap(), "--dry-run", "-o", "json"]).json();
        assert_eq!(client.request(&["DBSIZE"]), ":0\r\n", "a dry run changes nothing");
        let report = node.ok(&home, &["import", path.to_str().unwrap(), "-o", "json"]).json();
        assert_eq!(report, dry);
        assert_eq!((&report["checksum"], &report["libraries"]), (&true.into(), &1.into()), "{report}");
        let keys: u64 = report["imported"].as_object().unwrap().values().map(|keys| keys.as_u64().unwrap()).sum();
        assert_eq!(client.request(&["DBSIZE"]), format!(":{keys}\r\n"));
        for (request, reply) in [
            (&["GET", "large number"][..], "$13\r\n1099511627776\r\n"),
            (&["STRLEN", "repeated"], ":15000\r\n"),
            (&["STRLEN", "binary"], ":76800\r\n"),
            (&["PEXPIRETIME", "passing"], ":4102444800000\r\n"),
            (&["LRANGE", "list 3", "0", "-1"], "*3\r\n$1\r\n0\r\n$6\r\nitem 1\r\n$6\r\nitem 2\r\n"),
            (&["SISMEMBER", "integers 3", "-5"], ":1\r\n"),
            (&["HGET", "hash 3", "item 1"], "$12\r\nitem 1item 1\r\n"),
            (&["ZSCORE", "infinite", "a"], "$4\r\n-inf\r\n"),
            (&["XLEN", "stream 3"], ":2\r\n"),
            (
                &["XPENDING", "stream 3", "two"],
                "*4\r\n:3\r\n$3\r\n1-1\r\n$3\r\n1-3\r\n*2\r\n*2\r\n$3\r\nann\r\n$1\r\n2\r\n*2\r\n$3\r\nbob\r\n$1\r\n1\r\n",
            ),
            (&["FCALL", "f", "0"], ":1\r\n"),
        ] {
            assert_eq!(client.request(request), reply, "{request:?} of {file}");
        }
        let ends = if has_passing_fields { ":4102444800000" } else { ":-1" };
        for (key, field) in [("passing 3", "item 1"), ("passing long", "goes")] {
            let reply = client.request(&["HPEXPIRETIME", key, "FIELDS", "1", field]);
            assert_eq!(reply, format!("*1\r\n{ends}\r\n"), "{key} of {file}");
        }
    }
}

#[test]
fn import_filters_keys_and_can_keep_existing_ones() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let path = home.file("dump.rdb", file_of(30));
    let import = |more: &[&str]| {
        let args = [&["import", path.to_str().unwrap(), "-o", "json"], more].concat();
        node.ok(&home, &args).json()
    };
    client.request(&["SET", "key:00000007", "own"]);
    let report = import(&["--match", "key:0000000?", "--on-conflict", "keep"]);
    assert_eq!(
        (&report["imported"]["string"], &report["kept"], &report["leftOut"]),
        (&9.into(), &1.into(), &20.into())
    );
    assert_eq!(client.request(&["GET", "key:00000007"]), "$3\r\nown\r\n");
    let report = import(&["--database", "0=2"]);
    assert_eq!(report["imported"]["string"], 30);
    assert_eq!(client.request(&["DBSIZE"]), ":10\r\n", "the others went into database 2");
    client.request(&["SELECT", "2"]);
    assert_eq!(client.request(&["DBSIZE"]), ":30\r\n");
    assert_eq!(import(&["--database", "5"])["leftOut"], 30);
}

#[test]
fn truncated_corrupt_and_foreign_files_are_reported() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let file = std::fs::read(sample("redis-7.0.rdb")).unwrap();
    let import = |bytes: &[u8]| run_with_input(node.dcache(&home).args(["import", "-"]), bytes);
    assert_eq!(import(&file).code, 0);
    let cut = import(&file[..3000]);
    assert!(cut.code == 9 && cut.stderr.contains("cannot read stdin past byte 3000"), "{cut:?}");
    let mut wrong = file.clone();
    let last = wrong.len() - 1;
    wrong[last] ^= 1;
    let wrong = import(&wrong);
    assert!(wrong.code == 9 && wrong.stderr.contains("checksum mismatch"), "{wrong:?}");
    for (bytes, why) in [(&b"hello, this is a text"[..], "not an RDB file"), (b"REDIS0018\xff", "version is newer")] {
        let refused = import(bytes);
        assert!(refused.code == 2 && refused.stderr.contains(why), "{refused:?}");
    }
}

#[test]
fn interrupted_import_resumes() {
    let count = sized(20_000, 300_000);
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let path = home.file("dump.rdb", file_of(count));
    let mut client = RespClient::connect(&node.gateway);
    let mut import = node.dcache(&home);
    import.args(["import", path.to_str().unwrap(), "--timeout", "60s"]).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut import = import.spawn().unwrap();
    let mut keys = || client.request(&["DBSIZE"]).trim_start_matches(':').trim_end().parse::<usize>().unwrap();
    wait_until("some batches of keys", || (keys() > sized(2000, 5000)).then_some(()));
    // The pause blocks the import on its next reply.
    assert_eq!(client.request(&["CLIENT", "PAUSE", "100000", "WRITE"]), "+OK\r\n");
    send("INT", import.id());
    assert_eq!(import.wait().unwrap().code(), Some(130));
    let output = read_all(import.stderr.take().unwrap());
    assert!(output.contains("run the same command again to resume"), "{output}");
    client.request(&["CLIENT", "UNPAUSE"]);
    let rest = node.ok(&home, &["import", path.to_str().unwrap()]);
    assert!(rest.stderr.contains("resuming the interrupted run at byte"), "{rest:?}");
    assert!(rest.text().contains(&format!("string  {count}")), "the report covers the whole file: {rest:?}");
    assert_eq!(client.request(&["DBSIZE"]), format!(":{count}\r\n"));
    let again = node.ok(&home, &["import", path.to_str().unwrap(), "--dry-run"]);
    assert!(!again.stderr.contains("resuming"), "{again:?}");
}

/// Returns every key in databases 0 and 2 with its `DUMP` payload and expiry time, sorted.
fn contents(client: &mut RespClient) -> Vec<String> {
    let mut found = Vec::new();
    for database in ["0", "2"] {
        client.request(&["SELECT", database]);
        let keys = client.request(&["KEYS", "*"]);
        for key in keys.split("\r\n").skip(2).step_by(2).filter(|key| !key.is_empty()) {
            found.push(format!(
                "{database} {key} {} {}",
                client.request(&["DUMP", key]),
                client.request(&["PEXPIRETIME", key])
            ));
        }
    }
    found.sort();
    found
}

#[test]
fn cluster_round_trips_through_an_rdb_file() {
    let home = Home::new();
    let local = Local::start(&home, "c", 3);
    let mut client = RespClient::connect(&format!("127.0.0.1:{}", local.nodes[0].gateway));
    let path = sample("redis-8.8.rdb");
    home.ok(&["import", path.to_str().unwrap()]);
    let keys = sized(200, 3000);
    home.ok(&["import", home.file("dump.rdb", file_of(keys)).to_str().unwrap(), "--database", "0=2"]);
    let (before, out) = (contents(&mut client), home.path().join("out.rdb"));
    assert!(before.len() > keys);
    let report = home.ok(&["export", "--rdb", out.to_str().unwrap(), "-o", "json"]).json();
    assert_eq!(report["keys"], before.len());
    client.request(&["FLUSHALL"]);
    client.request(&["FUNCTION", "FLUSH"]);
    let report = home.ok(&["import", out.to_str().unwrap(), "-o", "json"]).json();
    assert_eq!((&report["checksum"], &report["libraries"]), (&true.into(), &1.into()));
    assert_eq!(contents(&mut client), before);

    home.ok(&["namespace", "set", "some", "--prefix", "key:0000001"]);
    let some = home.ok(&["export", "--rdb", out.to_str().unwrap(), "--namespace", "some", "-o", "json"]);
    assert_eq!(some.json()["keys"], 10);
    let old = home.ok(&["export", "--rdb", out.to_str().unwrap(), "--version", "9"]);
    assert!(old.stderr.contains("without expiry of fields: 2 keys"), "{old:?}");
    assert!(std::fs::read(&out).unwrap().starts_with(b"REDIS0009"));

    let export = |more: &[&str]| {
        let outcome = home.ok(&[&["export", "--rdb", out.to_str().unwrap()], more].concat());
        let read_back = home.ok(&["import", out.to_str().unwrap(), "--dry-run", "-o", "json"]).json();
        assert_eq!(read_back["checksum"], true);

        let head = String::from_utf8_lossy(&std::fs::read(&out).unwrap()[..9]).into_owned();
        (head, outcome.stderr.contains("--for valkey"))
    };
    assert_eq!(export(&[]), ("REDIS0012".into(), true));
    assert_eq!(export(&["--for", "valkey"]), ("VALKEY080".into(), false));
    assert_eq!(export(&["--for", "valkey", "--namespace", "some"]), ("REDIS0010".into(), false));
}

#[test]
fn export_replaces_the_file_atomically() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    client.request(&["SET", "k", "v"]);
    let dir = home.path().join("files");
    std::fs::create_dir(&dir).unwrap();
    let out = dir.join("dump.rdb");
    std::fs::write(&out, "before").unwrap();
    assert_eq!(client.request(&["CLIENT", "PAUSE", "100000", "ALL"]), "+OK\r\n");
    let mut export = node.dcache(&home);
    export.args(["export", "--rdb", out.to_str().unwrap(), "--timeout", "60s"]).stderr(Stdio::null());
    let mut export = export.spawn().unwrap();
    wait_until("the temporary file exists", || (std::fs::read_dir(&dir).unwrap().count() == 2).then_some(()));
    send("INT", export.id());
    assert_eq!(export.wait().unwrap().code(), Some(130));
    assert_eq!(std::fs::read_dir(&dir).unwrap().count(), 1);
    assert_eq!(std::fs::read(&out).unwrap(), b"before");
}

#[test]
fn sync_streams_an_rdb_file_to_authorized_clients() {
    let home = Home::new();
    let local = Local::start(&home, "c", 2);
    let connect = || RespClient::connect(&format!("127.0.0.1:{}", local.nodes[0].gateway));
    home.ok(&["import", home.file("dump.rdb", file_of(2500)).to_str().unwrap(), "--database", "0=2"]);
    let mut client = connect();
    client.send(b"SYNC\r\n");
    let sent = client.rest().unwrap();
    let (length, with_length) = sent.split_at(sent.iter().position(|byte| *byte == b'\n').unwrap() + 1);
    assert_eq!((length, &with_length[..5]), (format!("${}\r\n", with_length.len()).as_bytes(), &b"REDIS"[..]));

    let mut client = connect();
    assert_eq!(client.request(&["REPLCONF", "capa", "eof", "rdb-only", "1"]), "+OK\r\n");
    client.send(b"SYNC\r\nPING\r\n");
    let sent = client.rest().unwrap();
    let (eof_marker, file) = sent.strip_prefix(b"$EOF:").unwrap().split_at(40);
    let file = file.strip_prefix(b"\r\n").unwrap().strip_suffix(eof_marker).unwrap();
    let report = run_with_input(home.dcache().args(["import", "-", "--dry-run", "-o", "json"]), file).json();
    assert_eq!((&report["imported"]["string"], &report["checksum"]), (&2500.into(), &true.into()), "{report}");

    let mut replica = connect();
    assert!(replica.request(&["REPLCONF", "listening-port", "7000"]).starts_with("-ERR Redis cannot be a replica"));
    replica.request(&["REPLCONF", "capa", "eof", "capa", "psync2"]);
    assert!(replica.request(&["SYNC"]).starts_with("-ERR Redis cannot be a replica"));

    let mut reader = connect();
    assert_eq!(reader.request(&["ACL", "SETUSER", "ann", "on", ">secret", "~*", "+@all", "-@dangerous"]), "+OK\r\n");
    reader.request(&["AUTH", "ann", "secret"]);
    reader.request(&["REPLCONF", "capa", "eof"]);
    assert!(reader.request(&["SYNC"]).starts_with("-NOPERM"));
}

#[test]
fn keys_evicted_while_loading_are_reported() {
    let keys: u64 = sized(40, 150);
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    for number in 0..keys {
        assert_eq!(client.request(&["SETRANGE", &format!("key:{number}"), "99999", "x"]), ":100000\r\n");
    }
    let (file, dir) = (home.path().join("dump.rdb"), home.path().to_str().unwrap());
    node.ok(&home, &["export", "--rdb", file.to_str().unwrap()]);
    let snapshot = node.ok(&home, &["snapshot", "create", "--to", dir, "-o", "json"]).json();
    client.request(&["FLUSHALL"]);
    node.ok(&home, &["namespace", "set", "default", "--memory-max", sized("2MiB", "8MiB"), "--evict", "all", "--yes"]);
    for args in
        [&["import", file.to_str().unwrap()][..], &["snapshot", "restore", snapshot["snapshot"].as_str().unwrap()]]
    {
        client.request(&["FLUSHALL"]);
        let outcome = node.run(&home, &[args, &["-o", "json"]].concat());
        assert_eq!(outcome.code, 9, "{outcome:?}");
        let report = outcome.json();
        let missing = report["skipped"]["evicted or deleted before the import finished"]["keys"].as_u64().unwrap();
        assert_eq!(report["imported"]["string"], keys - missing, "{report}");
        assert!(missing > keys / 3, "{report}");
    }
}

#[test]
#[cfg(feature = "slow")]
fn protected_context_guards_bulk_changes() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let file = home.file("dump.rdb", file_of(1));
    let snapshot = node.ok(&home, &["snapshot", "create", "--to", home.path().to_str().unwrap(), "-o", "json"]).json();
    home.ok(&["context", "add", "prod", &node.control, "--protected"]);
    for args in [
        &["import", file.to_str().unwrap()][..],
        &["snapshot", "restore", snapshot["snapshot"].as_str().unwrap()],
        &["invalidate", "--prefix", "key:"],
        &["invalidate", "--tag", "users"],
    ] {
        let refused = home.run(&[args, &["--yes"]].concat());
        assert!(refused.code == 2 && refused.stderr.contains("--confirm prod"), "{refused:?}");
        home.ok(&[args, &["--yes", "--confirm", "prod"]].concat());
    }
    let server = format!("redis://{}", node.gateway);
    assert!(home.run(&["import", &server]).stderr.contains("--confirm prod"));
    home.ok(&["import", file.to_str().unwrap(), "--dry-run"]);
}

/// The source is another dcache node, which refuses `PSYNC` as a managed service does.
#[test]
fn tls_source_without_psync_is_scanned() {
    let home = Home::new();
    let authority = Authority::new(&home, "ca");
    let (ca, flags) = (authority.file.to_str().unwrap(), authority.sign_node(&home, "node").flags());
    let required = ["--tls-ca", ca, "--tls-client-certificates", "required", "--tls-mode", "required"];
    let source = Node::start(&home, "old", &[&flags.each_ref().map(String::as_str)[..], &required].concat());
    let pair = authority.sign(&home, "ana", &["ana"], About { common_name: "ana", ..About::default() });
    let mut writer = RespClient::connect_tls(&source.gateway, &authority.client(Some(&pair)));
    writer.request(&["SELECT", "3"]);
    assert_eq!(writer.request(&["SET", "k", "v", "EX", "1000"]), "+OK\r\n");

    let node = Node::start(&home, "new", &[]);
    let (url, Pair { cert, key }) = (format!("rediss://{}", source.gateway), &pair);
    let import = ["import", &url, "--source-cacert", ca];
    let refused = node.run(&home, &import);
    assert!(refused.code == 4 && refused.stderr.contains("--source-cert FILE"), "{refused:?}");
    let identity = ["--source-cert", cert.to_str().unwrap(), "--source-cert-key", key.to_str().unwrap()];
    let outcome = node.ok(&home, &[import, identity].concat());
    assert!(outcome.stderr.contains("with SCAN and DUMP"), "{outcome:?}");
    let mut client = RespClient::connect(&node.gateway);
    client.request(&["SELECT", "3"]);
    assert_eq!(client.request(&["GET", "k"]), "$1\r\nv\r\n");
    assert_ne!(client.request(&["TTL", "k"]), ":-1\r\n");
}

#[test]
fn live_import_follows_writes_and_switches() {
    let home = Home::new();
    let [source, target] = ["old", "new"].map(|name| Node::start(&home, name, &[]));
    let [mut writer, mut reader] = [&source, &target].map(|node| RespClient::connect(&node.gateway));
    assert_eq!(writer.request(&["SET", "early", "v"]), "+OK\r\n");

    let url = format!("redis://{}", source.gateway);
    let mut command = target.dcache(&home);
    command.args(["import", &url, "--live", "--scan"]).stdout(Stdio::null()).stderr(Stdio::null());
    let mut import = Process(command.spawn().unwrap());
    wait_until("the key is copied", || (reader.request(&["EXISTS", "early"]) == ":1\r\n").then_some(()));

    assert_eq!(writer.request(&["SET", "late", "v"]), "+OK\r\n");
    assert_eq!(writer.request(&["DEL", "early"]), ":1\r\n");
    let switched = target.ok(&home, &["import", &url, "--switch"]);

    assert!(switched.stderr.contains("switch the clients over now"), "{switched:?}");
    assert_eq!(reader.request(&["MGET", "early", "late"]), "*2\r\n$-1\r\n$1\r\nv\r\n");

    send("INT", import.id());
    assert_eq!(import.wait(), 130);
}
