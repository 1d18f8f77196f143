//! Wall clock faults: one node's clock is an hour off or jumps by an hour. Neither safety nor TTLs may depend on the
//! wall clock.

use crate::lab::{Lab, Path, pass};
use dcache_harness::history::*;
use dcache_harness::resp::RespClient;
use dcache_harness::*;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

const HOUR_MS: i64 = 3_600_000;

/// Returns the path of `libfaketime`, from Debian's `faketime` package.
fn library() -> String {
    let found = run(std::process::Command::new("dpkg").args(["-L", "libfaketime"]));
    let path = found.text().lines().find(|line| line.ends_with("/libfaketime.so.1")).map(String::from);
    path.expect("the package faketime is installed")
}

/// Returns a command prefix that offsets the command's wall clock by the amount set with [`jump`].
pub fn command_prefix(lab: &Lab, place: usize) -> Vec<String> {
    let variables = [
        format!("LD_PRELOAD={}", library()),
        format!("FAKETIME_TIMESTAMP_FILE={}", file(lab, place).display()),
        "FAKETIME_NO_CACHE=1".into(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".into(),
        "DONT_FAKE_MONOTONIC=1".into(),
    ];
    ["env".into()].into_iter().chain(variables).collect()
}

fn start(lab: &Lab, place: usize, ahead: &str) -> Node {
    jump(lab, place, ahead);
    let args = command_prefix(lab, place);
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    lab.start_with(place, Path::Direct, &args, &[])
}

fn file(lab: &Lab, place: usize) -> std::path::PathBuf {
    lab.home.path().join(format!("clock-{place}"))
}

/// Sets the clock offset of the node at `place`. The file is replaced atomically, so it is never read half-written.
pub fn jump(lab: &Lab, place: usize, to: &str) {
    let new = lab.home.file("clock-new", to);
    std::fs::rename(new, file(lab, place)).unwrap();
}

fn unix_ms() -> i64 {
    std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis() as i64
}

/// Returns how far the node's wall clock is ahead, in milliseconds.
fn ahead_ms(lab: &Lab, node: &Node) -> i64 {
    status(&lab.home, node)["atUnixMs"].as_i64().unwrap() - unix_ms()
}

/// Records the longest time that this process was not scheduled, in milliseconds. If the whole machine stalls, nodes
/// are marked down regardless of their clocks.
struct Calm<'a>(&'a AtomicU64);

impl Calm<'_> {
    fn watch(&self, is_over: impl Fn() -> bool) {
        let mut last = Instant::now();
        while !is_over() {
            wait_until("a moment", || (last.elapsed() > Duration::from_millis(1)).then_some(()));
            self.0.fetch_max(last.elapsed().as_millis() as u64, SeqCst);
            last = Instant::now();
        }
    }
}

#[test]
fn clock_jump_loses_no_data_or_lease() {
    let lab = Lab::new(3);
    let mut nodes = formed(&lab.home, (0..3).map(|place| start(&lab, place, "+0")).collect(), 1);
    let is_over = std::sync::atomic::AtomicBool::new(false);
    let longest_stall = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| Calm(&longest_stall).watch(|| is_over.load(SeqCst)));
        let _over = Over(&is_over);
        survive_rounds("clock", &lab.home, &mut nodes, |round, nodes| {
            let before = status(&lab.home, &nodes[0]);
            let victim = busiest(&before, nodes, |_| true);
            let witness = (victim + 1) % 3;
            let name = &nodes[victim].name;
            let [long, short, new] = ["s:long:", "s:short:", "s:new:"].map(|prefix| key_of(&before, name, prefix));
            let mut client = RespClient::connect(&nodes[witness].gateway);
            assert_eq!(client.request(&["SET", &long, "v", "PX", &(3 * HOUR_MS).to_string()]), "+OK\r\n");
            assert_eq!(client.request(&["SET", &short, "v", "PX", &(HOUR_MS / 2).to_string()]), "+OK\r\n");
            let is_forwards = round % 2 == 0;
            longest_stall.store(0, SeqCst);
            jump(&lab, victim, if is_forwards { "+3600" } else { "-3600" });
            let ahead = ahead_ms(&lab, &nodes[victim]);
            assert!((ahead.abs() - HOUR_MS).abs() < HOUR_MS / 60, "{ahead} ms ahead");
            time_to_write(&nodes[witness].gateway, &key_of(&before, name, "s:probe:"));
            let is_there = |client: &mut RespClient, key: &str| client.request(&["GET", key]) == "$1\r\nv\r\n";
            assert!(is_there(&mut client, &long), "the three-hour TTL has not expired");
            assert!(is_there(&mut client, &short), "the half-hour TTL has not expired");
            let left: i64 = client.request(&["PTTL", &short]).trim_matches([':', '\r', '\n']).parse().unwrap();
            assert!((HOUR_MS / 2 - 60_000..=HOUR_MS / 2).contains(&left), "{left} ms are left");
            assert_eq!(client.request(&["SET", &new, "v", "PX", "1000"]), "+OK\r\n");
            assert!(is_there(&mut client, &new));
            wait_until("the one-second TTL expires", || (!is_there(&mut client, &new)).then_some(()));
            pass(Duration::from_millis(4500), "three leases");
            jump(&lab, victim, "+0");
            assert!(is_there(&mut client, &long));
            assert!(is_there(&mut client, &short));
            let went_down =
                nodes[witness].ok(&lab.home, &["events", "--node", name, "-o", "json"]).text().contains("node-down");
            let stall = longest_stall.load(SeqCst);
            println!("clock: this process stalled for at most {stall} ms");
            assert!(!went_down || stall > 200, "leases must not depend on the wall clock");
        });
    });
}

#[test]
fn ttls_are_unaffected_by_clock_skew() {
    for (wrong, ahead) in [(0, "+3600"), (2, "-3600")] {
        let lab = Lab::new(3);
        let at = |place| if place == wrong { ahead } else { "+0" };
        let nodes = formed(&lab.home, (0..3).map(|place| start(&lab, place, at(place))).collect(), 1);
        let mut client = RespClient::connect(&nodes[1].gateway);
        let keys: Vec<String> = (0..300).map(|number| format!("session:{ahead}:{number}")).collect();
        for key in &keys {
            assert_eq!(client.request(&["SET", key, "v", "EX", "300"]), "+OK\r\n");
        }
        let check = |what: &str| {
            let mut client = RespClient::connect(&nodes[1].gateway);
            for key in &keys {
                let left: i64 = client.request(&["TTL", key]).trim_matches([':', '\r', '\n']).parse().unwrap();
                assert!((200..=300).contains(&left), "{what}, clock {ahead}: {key} has {left} s");
            }
        };
        check("as written");
        let found = wait_until("the clock skew is reported", || {
            let status = status(&lab.home, &nodes[1]);
            let findings = status["findings"].as_array().unwrap().clone();
            findings.into_iter().find(|finding| finding["check"] == "CLOCK-01")
        });
        assert_eq!(found["node"], nodes[wrong].name.as_str());
        // Move partitions off the skewed node, and then onto it.
        for node in [&nodes[wrong], &nodes[1]] {
            node.ok(&lab.home, &["cluster", "failover", &node.name]);
            check("after a switchover");
        }
    }
}

#[test]
fn running_nodes_renew_certificates_before_expiry() {
    let lab = Lab::new(3);
    let nodes = formed(&lab.home, (0..3).map(|place| start(&lab, place, "+0")).collect(), 1);
    nodes[0].ok(&lab.home, &["cluster", "secure", "--yes"]);
    // The second jump is past the expiry of the original certificates.
    for days in [80, 160] {
        (0..3).for_each(|place| jump(&lab, place, &format!("+{days}d")));
        let renewed_end_ms = unix_ms() + (days + 80) * 24 * HOUR_MS;
        let mut changes = 0;
        wait_until("all certificates have new dates", || {
            // Nodes check their certificates once a minute and on each metadata change, so force a change.
            changes += 1;
            nodes[0].run(&lab.home, &["config", "set", "acllog-max-len", &(days + changes).to_string()]);
            let listed =
                Some(nodes[0].run(&lab.home, &["cert", "list", "-o", "json"])).filter(|list| list.code == 0)?.json();
            let is_new =
                |item: &&serde_json::Value| item["certificate"]["expiresUnixMs"].as_i64() > Some(renewed_end_ms);
            (listed["items"].as_array()?.iter().filter(is_new).count() == 3).then_some(())
        });
        wait_until_healthy(&lab.home, &nodes[0]);
        nodes.iter().for_each(|node| _ = time_to_write(&node.gateway, "s:key"));
    }
}
