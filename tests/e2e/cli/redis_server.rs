//! The binary under the name `redis-server`.

mod access;
mod directives;
mod disk_errors;
mod export;
mod files;
mod first_import;
mod maxmemory;
mod saves;

use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::os::unix::process::CommandExt;
use std::process::Command;

fn command(home: &Home, args: &[&str]) -> Command {
    let mut command = home.dcache();
    command.arg0("/usr/bin/redis-server").args(args).current_dir(home.path());
    for name in ["DCACHE_LISTEN", "DCACHE_CONTROL", "DCACHE_PEERS"] {
        command.env(name, home.free_address());
    }
    command
}

/// Starts a server on a new port, and waits until it is ready.
fn start(home: &Home, args: &[&str]) -> (Process, RespClient) {
    start_command(home, &mut command(home, args))
}

fn start_command(home: &Home, command: &mut Command) -> (Process, RespClient) {
    let port = home.free_port().to_string();
    let log = home.file("redis.log", "");
    let more = ["--bind", home.host(), "--port", &port, "--logfile", log.to_str().unwrap()];
    let mut process = Process(command.args(more).spawn().unwrap());
    wait_until("the server is ready", || {
        let text = std::fs::read_to_string(&log).unwrap();
        assert!(process.0.try_wait().unwrap().is_none(), "{text}");
        text.contains("node ready").then_some(())
    });
    (process, RespClient::connect(&format!("{}:{port}", home.host())))
}

fn stop(mut process: Process) {
    send("TERM", process.id());
    assert_eq!(process.wait(), 0);
}

fn setting(client: &mut RespClient, name: &str) -> String {
    client.request(&["CONFIG", "GET", name]).lines().nth(4).unwrap().into()
}

/// Returns an RDB file with the string `key` in `database`, and without a checksum.
fn dump(database: u8) -> Vec<u8> {
    [&b"REDIS0009\xfe"[..], &[database], b"\x00\x03key\x03old\xff", &[0; 8]].concat()
}

#[test]
fn directives_apply_until_they_are_removed() {
    let home = Home::new();
    home.file(
        "redis.conf",
        "requirepass \"a b\"\nuser app on >pw ~* +get\ntimeout 600\nmaxmemory-policy volatile-ttl\nhz 5\n",
    );
    let (server, mut client) = start(&home, &["redis.conf", "--maxmemory", "64mb"]);
    assert!(client.request(&["GET", "a"]).starts_with("-NOAUTH"));
    assert_eq!(client.request(&["AUTH", "app", "pw"]) + &client.request(&["AUTH", "a b"]), "+OK\r\n+OK\r\n");
    let names = ["requirepass", "timeout", "maxmemory-policy", "maxmemory"];
    assert_eq!(names.map(|name| setting(&mut client, name)), ["a b", "600", "volatile-ttl", "67108864"]);
    assert!(std::fs::read_to_string(home.path().join("redis.log")).unwrap().contains("hz: not needed"));
    let file = home.path().canonicalize().unwrap().join("redis.conf");
    assert!(client.request(&["INFO", "server"]).contains(&format!("config_file:{}\r\n", file.display())));
    client.request(&["ACL", "SETUSER", "kept"]);
    stop(server);
    let (_server, mut client) = start(&home, &[]);
    assert_eq!(names.map(|name| setting(&mut client, name)), ["", "0", "noeviction", "0"]);
    assert_eq!(client.request(&["ACL", "USERS"]), "*2\r\n$7\r\ndefault\r\n$4\r\nkept\r\n");
}

#[test]
fn dump_is_imported_once_and_survives_a_crash() {
    let home = Home::new();
    let file = home.file("dump.rdb", dump(0));
    // A server that saves nothing does not use the dump up.
    stop(start(&home, &["--save", ""]).0);
    drop(start(&home, &["--requirepass", "secret"]));
    let (server, mut client) = start(&home, &[]);
    assert_eq!(client.request(&["GETSET", "key", "new"]), "$3\r\nold\r\n");
    stop(server);
    let (_server, mut client) = start(&home, &[]);
    assert_eq!(client.request(&["GET", "key"]), "$3\r\nnew\r\n");
    assert!(std::fs::read(file).unwrap().windows(8).any(|bytes| bytes == b"\x03key\x03new"), "the stop has saved it");
}

#[test]
fn incomplete_import_fails_every_start() {
    let home = Home::new();
    for bytes in [dump(20), dump(0)[..18].to_vec()] {
        home.file("dump.rdb", bytes);
        let outcome = run(&mut command(&home, &["--port", "0", "--unixsocket", "redis.sock"]));
        assert!(outcome.code == 1 && outcome.stderr.contains("cannot import"), "{}", outcome.stderr);
    }
}

#[test]
fn daemon_reports_its_start_or_its_failure() {
    let home = Home::new();
    let args = ["--daemonize", "yes", "--pidfile", "pid", "--port", "0", "--unixsocket", "redis.sock", "--save", ""];
    assert_eq!(run(&mut command(&home, &args)).code, 0);
    let second = run(&mut command(&home, &args));
    send("TERM", std::fs::read_to_string(home.path().join("pid")).unwrap().trim().parse().unwrap());
    assert!(second.code == 1 && second.stderr.contains("another process is listening"), "{}", second.stderr);
    wait_until("its files are removed", || {
        ["pid", "redis.sock"].iter().all(|name| !home.path().join(name).exists()).then_some(())
    });
}

#[test]
fn check_reads_a_server_without_a_cluster() {
    let home = Home::new();
    let (_server, mut client) = start(&home, &["--maxmemory", "64mb", "--maxmemory-policy", "volatile-lfu"]);
    client.request(&["SET", "a", "1"]);
    let source = format!("redis://{}", client.stream().peer_addr().unwrap());
    let report = home.ok(&["import", &source, "--check"]);
    assert!(report.text().contains("--eviction lfu --evict expiring --memory-max 67108864"), "{}", report.text());
    client.request(&["SWAPDB", "0", "1"]);
    let report = home.run(&["import", &source, "--check", "-o", "json"]);
    assert_eq!((report.code, &report.json()["findings"][0]["name"]), (9, &"SWAPDB".into()));
}
