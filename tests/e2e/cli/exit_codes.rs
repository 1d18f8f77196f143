//! Produces every exit code in `dcache help exit-codes` with the real binary.
//!
//! Some codes, such as `AUTH`, are provoked with a fake server from `dcache_harness::fake`.

use dcache_harness::{Home, Local, Node, Process, fake, is_alive, run, run_with_input, send, wait_until};
use std::ffi::OsStr;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::process::Stdio;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

#[test]
fn ok_not_found_and_conflict() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let set = node.ok(&home, &["set", "greeting", "hello"]);
    assert!(set.stdout.is_empty() && set.stderr.is_empty(), "silent on success: {set:?}");
    assert_eq!(node.ok(&home, &["get", "greeting"]).stdout, b"hello");

    let missing = node.run(&home, &["get", "nosuch"]);
    assert_eq!((missing.code, missing.stderr.as_str()), (3, "dcache: no such key: nosuch\n"));
    assert!(missing.stdout.is_empty());
    let quiet = node.run(&home, &["get", "nosuch", "-q"]);
    assert_eq!((quiet.code, quiet.stderr.as_str()), (3, ""));
    assert_eq!(node.run(&home, &["ttl", "nosuch"]).code, 3);
    assert_eq!(node.run(&home, &["node", "show", "nosuch"]).code, 3);
    let near = node.run(&home, &["node", "show", "n2"]);
    assert!(near.code == 3 && near.stderr.contains("did you mean n1?"), "{near:?}");

    let taken = node.run(&home, &["set", "greeting", "2", "--if-absent"]);
    assert_eq!((taken.code, taken.stderr.as_str()), (7, "dcache: greeting exists; not set\n"));
    assert_eq!(node.run(&home, &["set", "nosuch", "2", "--if-present"]).code, 7);
    assert_eq!(node.ok(&home, &["get", "greeting"]).stdout, b"hello");
}

#[test]
fn failed() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "word", "hello"]);
    let failed = node.run(&home, &["incr", "word"]);
    assert_eq!(failed.code, 1, "{failed:?}");
    assert!(failed.stderr.contains("value is not an integer or out of range"), "{failed:?}");

    // If a port is taken, the error comes with a hint.
    let busy = home.run(&["node", "start", "--name", "n2", "--gateway", &node.gateway]);
    assert_eq!(busy.code, 1, "{busy:?}");
    assert!(busy.stderr.contains("cannot listen on") && busy.stderr.contains("hint"), "{busy:?}");
}

#[test]
fn usage() {
    let home = Home::new();
    for wrong in [
        &["--nosuch"][..],
        &["gte", "k"],
        &["get"],
        &["set", "k"],
        &["mget", "a", "b"],
        &["cluster", "init"],
        &["get", "k", "--timeout", "soon"],
        &["scan", "--cursor", "x"],
        &["get", "zz", "--key-encoding", "hex"],
        &["version", "--endpoint", "nowhere"],
        &["node", "start", "--memory", "lots"],
        &["help", "nosuch"],
    ] {
        let outcome = home.run(wrong);
        assert_eq!(outcome.code, 2, "{wrong:?}: {outcome:?}");
        assert!(outcome.stdout.is_empty() && outcome.stderr.contains("USAGE (exit 2)"), "{wrong:?}: {outcome:?}");
    }
}

#[test]
fn prompt_without_terminal_suggests_yes_flag() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "s", "--prefix", "s:"]);
    let output = node.run(&home, &["namespace", "delete", "s"]);
    assert_eq!(output.code, 2, "{output:?}");
    assert!(output.stderr.contains("--yes"), "{output:?}");
    node.ok(&home, &["namespace", "delete", "s", "--yes"]);
}

#[test]
fn unreachable() {
    let home = Home::new();
    let closed = fake::closed(&home);
    let outcome = home.run(&["get", "k", "--endpoint", &closed]);
    assert_eq!(outcome.code, 4, "{outcome:?}");
    assert!(outcome.stderr.contains(&closed) && outcome.stderr.contains("connection refused"), "{outcome:?}");
}

#[test]
fn timeout_reports_whether_the_outcome_is_known() {
    let home = Home::new();
    let read = home.run(&["node", "list", "--timeout", "200ms", "--endpoint", &fake::silent()]);
    assert_eq!(read.code, 5, "{read:?}");
    assert!(read.stderr.contains("nothing was changed"), "{read:?}");

    let address = fake::control_of(&fake::silent(), "0.1.0");
    // The timeout also covers the request to the control API, which must succeed before the write is sent.
    let write = home.run(&["set", "k", "v", "--timeout", "3s", "--endpoint", &address]);
    assert_eq!(write.code, 5, "{write:?}");
    assert!(write.stderr.contains("the outcome is unknown"), "{write:?}");
}

#[test]
fn write_with_unknown_outcome_exits_as_timeout() {
    let home = Home::new();
    let unconfirmed = fake::gateway(b"-TIMEOUT the write is not confirmed: node n2 did not answer in time\r\n");
    let closed = fake::listen(|stream| {
        // Close the connection after the request arrives, so that its outcome is unknown.
        let _ = (&stream).read(&mut [0; 4096]);
        let _ = stream.shutdown(std::net::Shutdown::Both);
    });
    for gateway in [unconfirmed, closed.clone()] {
        let counted = home.run(&["incr", "c", "--endpoint", &fake::control_of(&gateway, "0.1.0")]);
        assert_eq!(counted.code, 5, "{counted:?}");
    }
    let read = home.run(&["get", "c", "--endpoint", &fake::control_of(&closed, "0.1.0")]);
    assert!(read.code == 4 && read.stderr.contains("nothing was changed"), "{read:?}");
}

#[test]
fn recover_never_falls_back_to_another_endpoint() {
    let home = Home::new();
    let status = serde_json::json!({
        "apiVersion": "dcache/v1", "kind": "ClusterStatus", "warnings": [], "name": "prod", "id": "1", "formed": true, "epoch": 1,
        "leader": null, "quorum": false, "health": "critical", "findings": [], "partitions": 1, "partitionsServed": 0,
        "slotsUnserved": [], "nodes": [], "answeredBy": "n1", "atUnixMs": 1, "collectedInMs": 1
    });
    let (listener, body) = (TcpListener::bind("127.0.0.1:0").unwrap(), status.to_string());
    let named = listener.local_addr().unwrap().to_string();
    let one_shot_server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 4096]).unwrap();
        drop(listener);
        write!(stream, "HTTP/1.1 200 x\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len()).unwrap();
    });
    let is_requested = Arc::new(AtomicBool::new(false));
    let noted = is_requested.clone();
    let other = fake::listen(move |mut stream| {
        let mut request = [0; 4096];
        let length = stream.read(&mut request).unwrap_or_default();

        // The initial status request is hedged to this endpoint if the first one is slow.
        if length > 0 && !request.starts_with(b"GET /v1/cluster ") {
            noted.store(true, Relaxed);
        }
    });
    let outcome = home.run(&[
        "cluster",
        "recover",
        "--yes",
        "--confirm",
        "prod",
        "--timeout",
        "10s",
        "--endpoint",
        &named,
        "--endpoint",
        &other,
    ]);
    one_shot_server.join().unwrap();
    assert!(outcome.stderr.contains("n1 will become the leader"), "{outcome:?}");
    // The exit code is 5 (outcome unknown) if the second connection was still accepted, and 4 otherwise.
    assert!([4, 5].contains(&outcome.code) && !is_requested.load(Relaxed), "{outcome:?}");
}

#[test]
fn non_utf8_arguments_do_not_panic() {
    let home = Home::new();
    let odd = OsStr::from_bytes(b"x\xe4/dcache");
    let closed = run(home.dcache().arg0(odd).args(["get", "k", "--endpoint", &fake::closed(&home)]));
    assert!(closed.code == 4 && closed.stderr.contains("dcache node start"), "{closed:?}");
    let mut completing = home.dcache();
    completing.envs([("COMPLETE", "bash"), ("_CLAP_COMPLETE_INDEX", "2")]);
    let offered = run(completing.args(["--", "dcache", "help"]).arg(odd));
    assert!(offered.code == 0 && offered.stderr.is_empty(), "{offered:?}");
}

#[test]
fn commands_of_other_tools_suggest_the_equivalent() {
    let home = Home::new();
    for (word, instead) in [("health", "cluster status"), ("latency", "dcache slowlog"), ("stop", "cluster stop")] {
        let outcome = home.run(&[word]);
        assert!(outcome.code == 2 && outcome.stderr.contains(instead), "{outcome:?}");
    }
}

#[test]
fn auth() {
    let home = Home::new();
    let address = fake::control_of(&fake::gateway(b"-NOAUTH Authentication required.\r\n"), "0.1.0");
    let outcome = home.run(&["get", "k", "--endpoint", &address]);
    assert_eq!(outcome.code, 6, "{outcome:?}");
}

#[test]
fn unhealthy_names_node_and_slots_until_restart() {
    let home = Home::for_failover();
    let mut local = Local::start_with(&home, "exit-unhealthy", 3, &["--replicas", "0"]);
    let well = home.ok(&["cluster", "status", "--check", "-q"]);
    assert!(well.stdout.is_empty() && well.stderr.is_empty(), "{well:?}");
    send("KILL", local.nodes[1].pid);
    let sick = wait_until("the failure is detected", || {
        let outcome = home.run(&["cluster", "status", "--check"]);
        (outcome.code == 8 && outcome.text().contains("down")).then_some(outcome)
    });
    assert!(sick.text().contains("n2") && sick.text().contains("slots"), "{sick:?}");
    let quiet = home.run(&["cluster", "status", "--check", "-q"]);
    assert!(quiet.code == 8 && quiet.stdout.is_empty() && quiet.stderr.is_empty(), "{quiet:?}");

    let again = local.init_again();
    assert_eq!(again.json()["outcome"], "restarted");
    wait_until("the cluster is healthy again", || {
        (home.run(&["cluster", "status", "--check", "--strict", "-q"]).code == 0).then_some(())
    });
}

#[test]
fn partial() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "a", "1"]);
    let some = node.run(&home, &["mget", "a", "nosuch", "-o", "json"]);
    assert_eq!(some.code, 9, "{some:?}");
    assert_eq!(some.json()["items"][0]["value"], "1");
    assert_eq!(some.json()["items"][1]["value"], serde_json::Value::Null);
    assert_eq!(node.run(&home, &["exists", "a", "nosuch"]).code, 9);
    assert_eq!(node.run(&home, &["exists", "nosuch"]).code, 3);
    assert_eq!(node.run(&home, &["mget", "nosuch", "--null"]).code, 3);
}

#[test]
fn changes() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let set = ["namespace", "set", "s", "--prefix", "s:", "--eviction", "lfu"];
    let dry = [&set[..], &["--dry-run", "--exit-code"]].concat();
    assert_eq!(node.run(&home, &dry).code, 10);
    assert_eq!(node.run(&home, &["namespace", "show", "s"]).code, 3, "a dry run changes nothing");
    node.ok(&home, &set);
    node.ok(&home, &dry);
    let planned = home.run(&["cluster", "init", "--local", "2", "--name", "planned", "--dry-run", "--exit-code"]);
    assert_eq!(planned.code, 10, "{planned:?}");
    assert_eq!(planned.stderr.matches("would start").count(), 2, "{planned:?}");
}

/// `script` runs the command on a terminal and forwards its own stdin as the typed answer.
#[test]
fn declined_at_a_terminal() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["namespace", "set", "s", "--prefix", "s:"]);
    let delete = format!("{} namespace delete s", dcache_harness::binary());
    let answer = |text: &[u8]| {
        let mut command = home.program("script");
        command.args(["-qec", &delete, "/dev/null"]).env("DCACHE_ENDPOINTS", &node.control);
        run_with_input(&mut command, text)
    };
    let declined = answer(b"n\n");
    assert_eq!(declined.code, 11, "{declined:?}");
    assert!(declined.text().contains("[y/N]") && declined.text().contains("nothing was changed"), "{declined:?}");
    node.ok(&home, &["namespace", "show", "s"]);
    let confirmed = answer(b"y\n");
    assert_eq!(confirmed.code, 0, "{confirmed:?}");
    assert_eq!(node.run(&home, &["namespace", "show", "s"]).code, 3);
}

#[test]
fn limit() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let full = ["namespace", "set", "full", "--prefix", "full:", "--eviction", "none", "--memory-max", "1MiB"];
    node.ok(&home, &full);
    let path = home.file("value", vec![b'x'; 700 << 10]);
    let set = |key: &str| node.run(&home, &["set", key, "--file", path.to_str().unwrap()]);
    assert_eq!(set("full:1").code, 0);
    let refused = set("full:2");
    assert_eq!(refused.code, 12, "{refused:?}");
    assert!(refused.stderr.contains("out of memory"), "{refused:?}");

    let huge = home.path().join("huge");
    std::fs::File::create(&huge).unwrap().set_len((512 << 20) + 1).unwrap();
    let outcome = node.run(&home, &["set", "k", "--file", huge.to_str().unwrap()]);
    assert_eq!(outcome.code, 12, "{outcome:?}");
    assert!(outcome.stderr.contains("512 MiB"), "{outcome:?}");
}

#[test]
fn version() {
    let home = Home::new();
    let other_api = fake::control(200, r#"{"apiVersion":"dcache/v2","kind":"Node"}"#.into());
    let outcome = home.run(&["get", "k", "--endpoint", &other_api]);
    assert_eq!(outcome.code, 13, "{outcome:?}");
    assert!(outcome.stderr.contains("dcache/v2"), "{outcome:?}");
    let future = fake::control_of("127.0.0.1:1", "9.0.0");
    let outcome = home.run(&["version", "--endpoint", &future]);
    assert!(outcome.code == 13 && outcome.text().contains("9.0.0"), "{outcome:?}");
}

#[test]
fn panic_writes_a_bug_report() {
    let home = Home::new();
    let outcome = run(home.dcache().env("DCACHE_TEST_PANIC", "1").args(["get", "secret"]));
    assert_eq!(outcome.code, 70, "{outcome:?}");
    assert!(outcome.stderr.contains("BUG (exit 70)") && !outcome.stderr.contains("RUST_BACKTRACE"), "{outcome:?}");
    let path = outcome.stderr.split("this bug and attach ").nth(1).unwrap().lines().next().unwrap();
    let report = std::fs::read_to_string(path).unwrap();
    assert!(report.contains("verb: get") && report.contains("bug.rs"), "{report}");
    assert!(!report.contains("secret"), "arguments may contain user data");
}

#[test]
fn signals_exit_with_128_plus_signal_number() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    for (signal, expected) in [("INT", 130), ("TERM", 143)] {
        let mut command = node.dcache(&home);
        command.args(["cluster", "status", "--watch", "1h"]).stdout(Stdio::piped());
        let mut process = Process(command.spawn().unwrap());
        let stdout = process.0.stdout.take().unwrap();
        let mut lines = std::io::BufRead::lines(std::io::BufReader::new(stdout));
        assert!(lines.next().unwrap().unwrap().contains("nodes"), "the watch has started");
        send(signal, process.id());
        assert_eq!(process.wait(), expected);
    }
}

#[test]
fn closed_pipe_exits_quietly() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    node.ok(&home, &["set", "k", "v"]);
    for args in
        [&["scan"][..], &["get", "k"], &["cluster", "status"], &["help"], &["--help"], &["node", "list", "-o", "json"]]
    {
        let (reader, mut writer) = std::io::pipe().unwrap();
        drop(reader);
        // A process that another test is starting holds a copy of the read end until it calls `exec`.
        wait_until("the pipe has no reader", || writer.write_all(b"x").is_err().then_some(()));

        let (code, stderr) = run_to(node.dcache(&home).args(args), writer);
        assert_eq!((code, stderr.as_str()), (141, ""), "{args:?}");
    }
    // Repeat the check in a real pipeline: `head` exits after one line, and no error is printed.
    let line = format!("{} scan | head -1", dcache_harness::binary());
    let mut command = home.program("sh");
    let outcome = run(command.args(["-c", &line]).env("DCACHE_ENDPOINTS", &node.control));
    assert!(outcome.code == 0 && outcome.stderr.is_empty() && outcome.text().lines().count() == 1, "{outcome:?}");
}

#[test]
fn full_stdout_is_an_error_not_a_panic() {
    let home = Home::new();
    let full = std::fs::File::options().write(true).open("/dev/full").unwrap();
    let outcome = run_to(home.dcache().arg("help"), full);
    assert_eq!(outcome.0, 1, "{outcome:?}");
    assert!(outcome.1.contains("no space left"), "{outcome:?}");
}

fn run_to(command: &mut std::process::Command, stdout: impl Into<Stdio>) -> (i32, String) {
    let output = command.stdout(stdout).stderr(Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
    (output.status.code().unwrap(), String::from_utf8(output.stderr).unwrap())
}

#[test]
fn sigterm_and_sigint_exit_zero() {
    let home = Home::new();
    for signal in ["TERM", "INT"] {
        let mut node = Node::start(&home, "n1", &[]);
        send(signal, node.process.id());
        assert_eq!(node.process.wait(), 0, "{}", node.log());
        assert!(!is_alive(node.process.id()));
    }
}
