//! Tests of `LEASE GET` and `SET … LEASE`, locally and through a gateway, including clients that wait for another
//! client's fill.

use super::fixture::{Caller, Cluster, key_of, pass};
use crate::tests::transcript::play;
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

/// Returns the lease token in a reply, which is 0 if another client holds the lease.
fn token_of(reply: &str) -> u64 {
    let token = reply.split('|').rev().nth(2).and_then(|integer| integer.strip_prefix(':'));
    token.and_then(|token| token.parse().ok()).unwrap_or_else(|| panic!("no token in {reply}"))
}

fn pair(cluster: &Cluster) -> [Caller<'_>; 2] {
    [0, 1].map(|node| cluster.client(node, ListenerKind::Gateway))
}

#[test]
fn only_one_client_gets_lease_for_missing_key() {
    let cluster = Cluster::new(2);
    for owner in [0, 1] {
        let key = key_of(owner, 2, 0);
        let [mut one, mut other] = pair(&cluster);
        let reply = one.request(&format!("LEASE GET {key}"));
        let token = token_of(&reply);
        assert!(token > 0);
        assert_eq!(reply, format!("*4|$-1|$7|missing|:{token}|:10000|"));
        pass(Duration::from_secs(1));
        assert_eq!(other.request(&format!("LEASE GET {key}")), "*4|$-1|$7|missing|:0|:9000|");
        assert_eq!(other.request(&format!("SET {key} mine LEASE {}", token ^ 2)), "$-1|");
        assert_eq!(one.request(&format!("SET {key} new EX 60 LEASE {token}")), "+OK|");
        assert_eq!(one.request(&format!("SET {key} again LEASE {token}")), "$-1|", "a token works only once");
        assert_eq!(other.request(&format!("LEASE GET {key}")), "*4|$3|new|$5|fresh|:0|:60000|");
    }
}

#[test]
fn write_or_deletion_revokes_lease() {
    let cluster = Cluster::new(2);
    let [mut one, mut other] = pair(&cluster);
    for change in ["DEL k", "SET k newer", "FLUSHALL", "HSET k f v", "EXPIRE k 100"] {
        other.run("DEL k");
        let token = token_of(&one.request("LEASE GET k"));
        assert!(token > 0);
        other.run(change);
        let is_revoked = change != "EXPIRE k 100";
        assert_eq!(one.request(&format!("SET k old LEASE {token}")) == "$-1|", is_revoked, "{change}");
    }
}

#[test]
fn expired_lease_is_valid_until_next_is_granted() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let first = token_of(&client.request("LEASE GET k"));
    pass(Duration::from_secs(11));
    assert_eq!(client.request(&format!("SET k late LEASE {first}")), "+OK|");
    client.run("DEL k");
    let second = token_of(&client.request("LEASE GET k"));
    pass(Duration::from_secs(11));
    let third = token_of(&client.request("LEASE GET k"));
    assert!(third > 0 && third != second);
    assert_eq!(client.request(&format!("SET k old LEASE {second}")), "$-1|");
    assert_eq!(client.request(&format!("SET k new LEASE {third}")), "+OK|");
}

#[test]
fn waiting_client_receives_new_value() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    for owner in [0, 1] {
        let key = key_of(owner, 2, 0);
        let [mut one, mut other] = pair(&cluster);
        let token = token_of(&one.request(&format!("LEASE GET {key} WAIT 500")));
        assert!(token > 0, "the lease holder does not wait");
        assert_eq!(other.request(&format!("LEASE GET {key} WAIT 500")), "");
        assert_eq!(other.received(), "");
        assert_eq!(one.request(&format!("SET {key} new LEASE {token}")), "+OK|");
        cluster.exchange_interests();
        assert_eq!(other.received(), "*4|$3|new|$5|fresh|:0|:-1|", "key owned by node {owner}");

        one.run(&format!("DEL {key}"));
        assert!(token_of(&one.request(&format!("LEASE GET {key}"))) > 0);
        assert_eq!(other.request(&format!("LEASE GET {key} WAIT 500")), "");
        pass(Duration::from_millis(501));
        assert_eq!(other.received(), "*-1|", "the wait timed out");
        assert_eq!(other.request(&format!("LEASE GET {key} WAIT 60000")), "");
        pass(Duration::from_millis(9_500));
        assert_eq!(other.received(), "*-1|", "the lease has expired");
        assert!(
            token_of(&other.request(&format!("LEASE GET {key} WAIT 500"))) > 0,
            "the waiting client gets the next lease"
        );
    }
}

#[test]
fn invalid_lease_requests_return_specific_errors() {
    let cluster = Cluster::new(1);
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        "LEASE GET => -ERR wrong number of arguments for 'lease|get' command
         LEASE GET k WAIT => -ERR syntax error
         LEASE GET k SOON 5 => -ERR syntax error
         LEASE GET k WAIT x => -ERR WAIT must be a non-negative number of milliseconds
         LEASE GET k WAIT -1 => -ERR WAIT must be a non-negative number of milliseconds
         RPUSH list a => :1
         LEASE GET list => -WRONGTYPE Operation against a key holding the wrong kind of value
         SET k v LEASE => -ERR syntax error
         SET k v LEASE x => -ERR value is not an integer or out of range
         SET k v LEASE -1 => $-1
         SET k v LEASE 0 => $-1
         EXISTS k => :0",
    );
}
