//! TTLs and leases while the wall clock jumps.

use super::fixture::{Caller, Cluster, UNIX_MS, pass, set_clock_ahead};
use dcache_cluster::lease::lease_end;
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

const HOUR_MS: i64 = 3_600_000;
const SECOND: Duration = Duration::from_secs(1);

/// Sets the wall clock and runs maintenance so that each node notices.
fn set(cluster: &Cluster, ahead_ms: i64) {
    set_clock_ahead(ahead_ms);
    cluster.nodes.iter().for_each(|node| _ = node.maintain(0, 1));
}

fn number(client: &mut Caller<'_>, line: &str) -> i64 {
    let reply = client.run(line);
    reply.trim_start_matches(':').trim_end().parse().unwrap_or_else(|_| panic!("{line}: {reply}"))
}

#[test]
fn ttl_is_unaffected_by_wall_clock_changes() {
    for ahead_ms in [HOUR_MS, -HOUR_MS, HOUR_MS * 24 * 365, 30] {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("SET lock v EX 60");
        client.run("HSET hash f v");
        client.run("HEXPIRE hash 60 FIELDS 1 f");
        client.run("XADD jobs 1-1 f v");
        client.run("XGROUP CREATE jobs g 0");
        client.run("XREADGROUP GROUP g me STREAMS jobs >");
        set(&cluster, ahead_ms);
        pass(SECOND);
        assert_eq!(number(&mut client, "PTTL lock"), 59_000, "{ahead_ms}");
        assert_eq!(client.request("HPTTL hash FIELDS 1 f"), "*1|:59000|", "{ahead_ms}");
        assert_eq!(
            client.request("XAUTOCLAIM jobs g other 30000 0 JUSTID"),
            "*3|$3|0-0|*0|*0|",
            "the entry has not been idle long enough to claim"
        );
        pass(SECOND * 58);
        cluster.nodes[0].maintain(0, 1);
        assert_eq!(client.request("GET lock"), "$1|v|", "{ahead_ms}");
        pass(SECOND);
        cluster.nodes[0].maintain(0, 1);
        assert_eq!(
            (client.request("GET lock"), client.request("EXISTS hash")),
            ("$-1|".into(), ":0|".into()),
            "{ahead_ms}"
        );
        set_clock_ahead(0);
    }
}

#[test]
fn absolute_times_follow_current_wall_clock() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let start = UNIX_MS as i64;
    client.run("SET a v PX 60000");
    assert_eq!(number(&mut client, "PEXPIRETIME a"), start + 60_000);
    for ahead_ms in [HOUR_MS, -HOUR_MS] {
        set(&cluster, ahead_ms);
        let now = start + ahead_ms;
        assert_eq!(number(&mut client, "PEXPIRETIME a"), now + 60_000, "the remaining TTL is unchanged");
        client.run(&format!("SET b v PXAT {}", now + 5000));
        client.run("SET c v");
        client.run(&format!("EXPIREAT c {}", (now + 5000) / 1000));
        client.run("HSET d f v");
        client.run(&format!("HPEXPIREAT d {} FIELDS 1 f", now + 5000));
        for command in ["PTTL b", "PTTL c"] {
            assert_eq!(number(&mut client, command), 5000, "{command}");
        }
        assert_eq!(client.request("HPTTL d FIELDS 1 f"), "*1|:5000|");
        assert_eq!(client.request("HPEXPIRETIME d FIELDS 1 f"), format!("*1|:{}|", now + 5000));
        assert!(client.run("TIME").contains(&format!("\r\n{}\r\n", now / 1000)), "{}", client.run("TIME"));
        assert!(client.run("XADD s * f v").contains(&format!("\r\n{now}-0")));
        client.run("DEL s");
        client.run(&format!("SET e v PXAT {}", now - 1));
        assert_eq!(client.request("EXISTS e"), ":0|");
    }
    set_clock_ahead(0);
}

#[test]
fn time_command_returns_unique_timestamps() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let replies = client.send("TIME\r\n".repeat(2000).as_bytes());
    let replies = String::from_utf8(replies).expect("numbers");
    let parts: Vec<u64> = replies.lines().filter_map(|line| line.parse().ok()).collect();
    let last_us: Vec<u64> = parts.as_chunks::<2>().0.iter().map(|[seconds, us]| seconds * 1_000_000 + us).collect();
    assert_eq!(last_us.len(), 2000);
    assert!(last_us.is_sorted_by(|a, b| a < b));
    assert!(last_us[1999] - last_us[0] < 10_000, "timestamps stay close to the real time");
}

#[test]
fn forward_clock_jump_revokes_current_and_pending_leases() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let started = node.monotonic();
    node.renew_lease(lease_end(started, node.failure_timeout()));
    assert!(node.has_lease(node.monotonic()));
    // Simulate a 10 s VM pause. Only the wall clock, which the host corrects, reflects it.
    set(&cluster, 10_000);
    assert!(!node.has_lease(node.monotonic()));
    node.renew_lease(lease_end(started, node.failure_timeout()));
    assert!(!node.has_lease(node.monotonic()), "a grant requested before the jump is ignored");
    pass(Duration::from_millis(1));
    node.renew_lease(lease_end(node.monotonic(), node.failure_timeout()));
    assert!(node.has_lease(node.monotonic()));
    set(&cluster, 0);
    assert!(node.has_lease(node.monotonic()), "a backward jump keeps the lease");
}
