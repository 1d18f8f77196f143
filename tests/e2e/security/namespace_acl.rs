//! A user restricted to some namespaces, in a replicated cluster. The user's `FLUSHDB` empties those namespaces on all
//! replicas and leaves the others alone.

use dcache_harness::history::cluster;
use dcache_harness::resp::RespClient;
use dcache_harness::*;

const KEYS: usize = 200;

#[test]
fn restricted_flush_clears_only_the_users_namespaces() {
    let home = Home::for_busy_failover();
    let mut nodes = cluster(&home);
    let mut admin = RespClient::connect(&nodes[0].gateway);
    for number in 0..KEYS {
        assert_eq!(admin.request(&["SET", &format!("s:{number}"), "1"]), "+OK\r\n");
        assert_eq!(admin.request(&["SET", &format!("e:{number}"), "1"]), "+OK\r\n");
    }
    nodes[0].ok(&home, &["user", "set", "team", "on", "nopass", "allkeys", "+@all", "namespace=strong"]);

    let mut team = RespClient::connect(&nodes[1].gateway);
    wait_until("the user", || team.request(&["AUTH", "team", "x"]).starts_with("+OK").then_some(()));
    assert_eq!(team.request(&["DBSIZE"]), format!(":{KEYS}\r\n"));
    assert!(team.request(&["GET", "e:1"]).starts_with("-NOPERM"));
    assert_eq!(team.request(&["FLUSHDB"]), "+OK\r\n");
    assert_eq!(team.request(&["DBSIZE"]), ":0\r\n");

    // After a failover, the promoted replicas must have the same keys.
    send("KILL", nodes[2].process.id());
    nodes[2].process.wait();
    let mut admin = RespClient::connect(&nodes[0].gateway);
    let left = wait_until("a takeover", || admin.request(&["DBSIZE"]).strip_prefix(':')?.trim().parse::<usize>().ok());
    assert_eq!(left, KEYS);
    assert_eq!(admin.request(&["EXISTS", "s:1", "s:2", "s:3", "e:1", "e:2"]), ":2\r\n");
}
