//! Single-node tests of blocking commands: ordering, value types, transactions, chained moves and the ways that a wait
//! ends.

use crate::tests::fixture::{self, Caller, Cluster};
use dcache_protocol::slot_of;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::locks::{Grant, Holder, Lock, OnConflict};
use std::sync::Arc;
use std::time::Duration;

/// Returns a new client that is blocked on the request `line`.
fn waiting<'a>(cluster: &'a Cluster, line: &str) -> Caller<'a> {
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request(line), "", "{line}");
    assert!(client.blocked.is_some(), "{line}");
    client
}

fn field(client: &mut Caller<'_>, name: &str) -> String {
    let info = client.run("INFO clients");
    let line = info.lines().find(|line| line.starts_with(&format!("{name}:"))).expect("a field of INFO");
    line.split_once(':').expect("a value").1.to_string()
}

#[test]
fn info_counts_blocked_clients_with_a_timeout() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let _forever = waiting(&cluster, "BLPOP a 0");
    let mut limited = waiting(&cluster, "BLPOP b 100");
    assert_eq!(field(&mut pusher, "clients_in_timeout_table"), "1");

    pusher.request("RPUSH b x");
    limited.received();
    assert_eq!(field(&mut pusher, "clients_in_timeout_table"), "0");
}

#[test]
fn blocked_clients_are_served_in_order() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut clients: Vec<Caller<'_>> = (0..4).map(|_| waiting(&cluster, "BLPOP k 0")).collect();
    assert_eq!(
        (field(&mut pusher, "blocked_clients"), field(&mut pusher, "total_blocking_keys")),
        ("4".into(), "1".into())
    );
    assert_eq!(pusher.run("CLIENT LIST").matches(" flags=b ").count(), 4);
    assert_eq!(pusher.request("RPUSH k a b"), ":2|", "RPUSH returns the length before any waiter is served");
    assert_eq!(pusher.request("LLEN k"), ":0|");
    let received: Vec<String> = clients.iter_mut().map(Caller::received).collect();
    assert_eq!(received, ["*2|$1|k|$1|a|", "*2|$1|k|$1|b|", "", ""]);
    assert_eq!(pusher.request("RPUSH k c"), ":1|");
    assert_eq!(clients[2].received(), "*2|$1|k|$1|c|");
    assert_eq!(clients[3].received(), "");
    drop(clients);
    assert_eq!(
        (field(&mut pusher, "blocked_clients"), field(&mut pusher, "total_blocking_keys")),
        ("0".into(), "0".into())
    );
    assert!(!pusher.node.blocking.has_waiters());
    assert_eq!(pusher.request("RPUSH k d"), ":1|", "disconnected clients take no elements");
    assert_eq!(pusher.request("LLEN k"), ":1|");
    assert_eq!(pusher.request("BLPOP k 0"), "*2|$1|k|$1|d|", "an existing element is returned immediately");
}

#[test]
fn pipelined_requests_wait_behind_blocked_request() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(client.request("PING\r\nBLPOP k 0\r\nPING\r\nBLPOP k 0\r\nPING"), "+PONG|");
    cluster.client(0, ListenerKind::Gateway).run("RPUSH k a");
    assert_eq!(client.received(), "*2|$1|k|$1|a|+PONG|");
    assert!(client.blocked.is_some());
    cluster.client(0, ListenerKind::Gateway).run("RPUSH k b");
    assert_eq!(client.received(), "*2|$1|k|$1|b|+PONG|");
}

#[test]
fn served_replies_match_nonblocking_commands() {
    for (version, line, push, received) in [
        (2, "BRPOP k 0", "RPUSH k a b", "*2|$1|k|$1|b|"),
        (2, "BLMOVE k t LEFT RIGHT 0", "RPUSH k a b", "$1|a|"),
        (2, "BRPOPLPUSH k t 0", "RPUSH k a b", "$1|b|"),
        (2, "BLMPOP 0 2 none k RIGHT COUNT 2", "RPUSH k a b c", "*2|$1|k|*2|$1|c|$1|b|"),
        (2, "BZPOPMIN k 0", "ZADD k 2 b 1 a", "*3|$1|k|$1|a|$1|1|"),
        (3, "BZPOPMAX k 0", "ZADD k 2 b 1 a", "*3|$1|k|$1|b|,2|"),
        (3, "BZMPOP 0 1 k MIN COUNT 5", "ZADD k 2 b 1 a", "*2|$1|k|*2|*2|$1|a|,1|*2|$1|b|,2|"),
        (2, "BZPOPMIN k 0", "GEOADD k 13 38 a", "*3|$1|k|$1|a|$16|3479065152021743|"),
    ] {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run(&format!("HELLO {version}"));
        assert_eq!(client.request(line), "");
        cluster.client(0, ListenerKind::Gateway).run(push);
        assert_eq!(client.received(), received, "{line}");
    }
}

#[test]
fn blocked_client_times_out() {
    for (version, null) in [(2, "*-1|"), (3, "_|")] {
        for line in ["BLPOP a b 1.5", "BLMOVE a b LEFT LEFT 1.5", "BZPOPMIN a 1.5", "BLMPOP 1.5 1 a LEFT"] {
            let cluster = Cluster::new(1);
            let mut client = cluster.client(0, ListenerKind::Gateway);
            client.run(&format!("HELLO {version}"));
            client.run(line);
            fixture::pass(Duration::from_millis(1499));
            assert_eq!(client.received(), "");
            fixture::pass(Duration::from_millis(1));
            assert_eq!(client.received(), null, "{line}");
            assert!(!client.node.blocking.has_waiters());
        }
    }
}

#[test]
fn arguments_are_validated_before_blocking() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("SET s x");
    for (line, expected) in [
        ("BLPOP k", "-ERR wrong number of arguments for 'blpop' command|"),
        ("BLPOP k x", "-ERR timeout is not a float or out of range|"),
        ("BLPOP k -1", "-ERR timeout is negative|"),
        ("BLPOP k 9223372036854775", "-ERR timeout is out of range|"),
        ("BLPOP s 0", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ("BLPOP k s 0", "-WRONGTYPE Operation against a key holding the wrong kind of value|"),
        ("BLMOVE k t up LEFT x", "-ERR syntax error|"),
        ("BLMOVE k t LEFT LEFT x", "-ERR timeout is not a float or out of range|"),
        ("BLMPOP -1 0 k LEFT", "-ERR timeout is negative|"),
        ("BLMPOP 0 0 k LEFT", "-ERR numkeys should be greater than 0|"),
        ("BLMPOP 0 1 k LEFT COUNT 0", "-ERR count should be greater than 0|"),
        ("BZMPOP 0 1 k LEFT", "-ERR syntax error|"),
    ] {
        assert_eq!(client.request(line), expected, "{line}");
    }
    let many: String = (0..=super::KEYS_MAX).map(|n| format!(" k{n}")).collect();
    assert_eq!(client.request(&format!("BLPOP{many} 0")), "-ERR a client can block on at most 4096 keys|");
    assert!(!client.node.blocking.has_waiters());
}

#[test]
fn values_of_another_type_do_not_wake_clients() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut list = waiting(&cluster, "BLPOP k 0");
    let mut sorted = waiting(&cluster, "BZPOPMIN k 0");
    for line in ["SET k x", "DEL k", "SADD k x", "DEL k", "HSET k f v", "DEL k"] {
        pusher.run(line);
        assert_eq!((list.received(), sorted.received()), (String::new(), String::new()), "{line}");
    }
    pusher.run("ZADD k 1 m");
    assert_eq!((list.received(), sorted.received()), (String::new(), "*3|$1|k|$1|m|$1|1|".into()));
    pusher.run("RPUSH k x");
    assert_eq!(list.received(), "*2|$1|k|$1|x|");
}

#[test]
fn creating_a_list_wakes_blocked_clients() {
    for script in [
        "RPUSH o a|RENAME o k",
        "RPUSH o a|RENAMENX o k",
        "RPUSH o a|COPY o k",
        "RPUSH o a|SORT o ALPHA STORE k",
        "RPUSH o a|LMOVE o k LEFT LEFT",
        "RPUSH o a|RPOPLPUSH o k",
        "SELECT 3|RPUSH k a|MOVE k 0",
        "SELECT 3|RPUSH o a|COPY o k DB 0",
        "MULTI|RPUSH k a|EXEC",
        "RPUSH x y|MULTI|RPUSH k a|GET x|EXEC",
        "MULTI|SET k s|DEL k|LPUSH k a|EXEC",
    ] {
        let cluster = Cluster::new(1);
        let mut client = waiting(&cluster, "BRPOP none k 0");
        let mut other = cluster.client(0, ListenerKind::Gateway);
        other.run("SELECT 5");
        assert_eq!(other.request("BRPOP k 0"), "", "another database");
        let mut pusher = cluster.client(0, ListenerKind::Gateway);
        script.split('|').for_each(|line| drop(pusher.run(line)));
        assert_eq!(client.received(), "*2|$1|k|$1|a|", "{script}");
        assert_eq!(other.received(), "");
    }
    for script in ["ZADD o 1 a|ZUNIONSTORE k 1 o", "ZADD o 1 a|ZRANGESTORE k o 0 -1", "ZINCRBY k 1 a"] {
        let cluster = Cluster::new(1);
        let mut client = waiting(&cluster, "BZPOPMAX k 0");
        let mut pusher = cluster.client(0, ListenerKind::Gateway);
        script.split('|').for_each(|line| drop(pusher.run(line)));
        assert_eq!(client.received(), "*3|$1|k|$1|a|$1|1|", "{script}");
    }
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    pusher.run("RPUSH o a");
    let dumped = {
        let mut out = Vec::new();
        let request = b"DUMP o\r\n";
        pusher.session.advance(&cluster.nodes[0], request, &mut out);
        out[out.iter().position(|byte| *byte == b'\n').expect("a length") + 1..out.len() - 2].to_vec()
    };
    let mut client = waiting(&cluster, "BLPOP k 0");
    let mut request = Vec::new();
    dcache_protocol::resp::value::encode_request(&[&b"RESTORE"[..], b"k", b"0", &dumped], &mut request);
    assert_eq!(pusher.send(&request), b"+OK\r\n");
    assert_eq!(client.received(), "*2|$1|k|$1|a|");
}

#[test]
fn waiters_are_served_after_transaction_ends() {
    let cluster = Cluster::new(1);
    let mut client = waiting(&cluster, "BLPOP k 0");
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    for line in ["MULTI", "LPUSH k a", "DEL k"] {
        pusher.run(line);
    }
    assert_eq!(pusher.request("EXEC"), "*2|:1|:1|");
    assert_eq!(client.received(), "", "the transaction left no element");
    for line in ["MULTI", "LPUSH k a", "DEL k", "LPUSH k b"] {
        pusher.run(line);
    }
    pusher.run("EXEC");
    assert_eq!(client.received(), "*2|$1|k|$1|b|");
    let mut client = waiting(&cluster, "BLPOP k 0");
    for line in ["MULTI", "LPUSH k a", "LPUSH k b", "LPUSH k c"] {
        pusher.run(line);
    }
    assert_eq!(pusher.request("EXEC"), "*3|:1|:2|:3|");
    assert_eq!(client.received(), "*2|$1|k|$1|c|", "the client gets the head of the list as it is after EXEC");
}

#[test]
fn blocking_commands_do_not_block_in_multi() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("RPUSH x a b");
    let lines = [
        "MULTI",
        "BLPOP x 0",
        "BRPOPLPUSH x t 0",
        "BLPOP x 0",
        "BRPOPLPUSH x t 0",
        "BLMPOP 0 1 x LEFT",
        "BZPOPMIN z 0",
    ];
    lines.iter().for_each(|line| drop(client.run(line)));
    assert_eq!(client.request("EXEC"), "*6|*2|$1|x|$1|a|$1|b|*-1|$-1|*-1|*-1|");
    assert!(!client.node.blocking.has_waiters());
    assert!(client.blocked.is_none());
    assert_eq!(client.request("LRANGE t 0 -1"), "*1|$1|b|");
}

#[test]
fn first_ready_key_in_request_order_wins() {
    let cluster = Cluster::new(1);
    let mut client = waiting(&cluster, "BLPOP a b c 0");
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    for line in ["MULTI", "RPUSH c 3", "RPUSH b 2", "EXEC"] {
        pusher.run(line);
    }
    assert_eq!(client.received(), "*2|$1|b|$1|2|");
    let mut client = waiting(&cluster, "BLPOP a a b 0");
    pusher.run("RPUSH a x y");
    assert_eq!(client.received(), "*2|$1|a|$1|x|", "the same key twice");
    assert_eq!(pusher.request("LLEN a"), ":1|");
}

#[test]
fn multi_key_waiters_share_pushed_elements() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut clients: Vec<Caller<'_>> = [
        "BLMPOP 0 2 a b LEFT COUNT 1",
        "BLMPOP 0 2 a b RIGHT COUNT 10",
        "BLMPOP 0 2 a b LEFT COUNT 10",
        "BLMPOP 0 2 a b RIGHT COUNT 1",
    ]
    .iter()
    .map(|line| waiting(&cluster, line))
    .collect();
    for line in ["MULTI", "LPUSH a 1 2 3", "LPUSH b 4 5", "EXEC"] {
        pusher.run(line);
    }
    let received: Vec<String> = clients.iter_mut().map(Caller::received).collect();
    assert_eq!(received, ["*2|$1|a|*1|$1|3|", "*2|$1|a|*2|$1|1|$1|2|", "*2|$1|b|*2|$1|5|$1|4|", ""]);
    pusher.run("LPUSH b 1 2 3");
    assert_eq!(clients[3].received(), "*2|$1|b|*1|$1|1|");
}

#[test]
fn chained_blocked_moves_complete() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut one = waiting(&cluster, "BLMOVE l1 l2 RIGHT LEFT 0");
    let mut two = waiting(&cluster, "BLMOVE l2 l3 LEFT RIGHT 0");
    pusher.run("RPUSH l1 foo");
    assert_eq!((one.received(), two.received()), ("$3|foo|".into(), "$3|foo|".into()));
    assert_eq!(pusher.request("LRANGE l3 0 -1"), "*1|$3|foo|");
    assert_eq!(pusher.request("EXISTS l1 l2"), ":0|");
    // Two moves that form a cycle.
    let mut one = waiting(&cluster, "BRPOPLPUSH c1 c2 0");
    let mut two = waiting(&cluster, "BRPOPLPUSH c2 c1 0");
    pusher.run("RPUSH c1 foo");
    assert_eq!((one.received(), two.received()), ("$3|foo|".into(), "$3|foo|".into()));
    assert_eq!(pusher.request("LRANGE c1 0 -1"), "*1|$3|foo|");
    // A move from a list to itself.
    let mut one = waiting(&cluster, "BRPOPLPUSH s s 0");
    pusher.run("RPUSH s foo");
    assert_eq!(one.received(), "$3|foo|");
    assert_eq!(pusher.request("LRANGE s 0 -1"), "*1|$3|foo|");
}

#[test]
fn move_to_wrong_type_fails_without_popping() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    pusher.run("SET target nolist");
    let mut one = waiting(&cluster, "BRPOPLPUSH k target 0");
    let mut two = waiting(&cluster, "BRPOPLPUSH k other 0");
    pusher.run("RPUSH k a b c");
    assert_eq!(one.received(), "-WRONGTYPE Operation against a key holding the wrong kind of value|");
    assert_eq!(two.received(), "$1|c|");
    assert_eq!(pusher.request("LRANGE k 0 -1"), "*2|$1|a|$1|b|");
}

#[test]
fn clients_can_be_unblocked_or_killed() {
    let cluster = Cluster::new(1);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let mut client = waiting(&cluster, "BLPOP k 0");
    let id = client.session.id();
    assert_eq!(other.request(&format!("CLIENT UNBLOCK {id}")), ":1|");
    assert_eq!(other.request(&format!("CLIENT UNBLOCK {id}")), ":0|", "the client is already unblocked");
    assert_eq!(client.received(), "*-1|");
    client.run("BLPOP k 0");
    assert_eq!(other.request(&format!("CLIENT UNBLOCK {id} ERROR")), ":1|");
    assert_eq!(client.received(), "-UNBLOCKED client unblocked via CLIENT UNBLOCK|");
    assert_eq!(other.request(&format!("CLIENT UNBLOCK {id} TIMEOUT")), ":0|");
    assert_eq!(other.request("CLIENT UNBLOCK x"), "-ERR value is not an integer or out of range|");
    client.run("BLPOP k 0");
    other.run(&format!("CLIENT KILL ID {id}"));
    assert!(client.session.is_killed());
    drop(client);
    assert!(!other.node.blocking.has_waiters());
    other.run("RPUSH k a");
    assert_eq!(other.request("LLEN k"), ":1|");
}

#[test]
fn blocked_move_affects_watch_only_when_served() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut watcher = cluster.client(0, ListenerKind::Gateway);
    for (pushes, expected) in [(false, "*1|$1|v|"), (true, "*-1|")] {
        let client = waiting(&cluster, "BRPOPLPUSH src dst 0");
        for line in ["SET s v", "WATCH dst", "MULTI", "GET s"] {
            watcher.run(line);
        }
        if pushes {
            pusher.run("LPUSH src x");
        }
        assert_eq!(watcher.request("EXEC"), expected);
        drop(client);
    }
}

#[test]
fn client_with_replies_off_blocks_silently() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CLIENT REPLY OFF");
    assert_eq!(client.request("BLPOP k 0\r\nCLIENT REPLY ON"), "");
    assert!(client.blocked.is_some());
    cluster.client(0, ListenerKind::Gateway).run("RPUSH k a");
    assert_eq!(client.received(), "+OK|");
    assert_eq!(client.request("LLEN k"), ":0|");
}

#[test]
fn blocked_request_is_counted_once() {
    let cluster = Cluster::new(1);
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    let mut client = waiting(&cluster, "BLPOP k 0");
    pusher.run("RPUSH k a");
    client.received();
    let calls: Vec<(String, u64)> = pusher.node.command_stats().into_iter().map(|f| (f.name, f.calls)).collect();
    assert_eq!(calls, [("blpop".to_string(), 1), ("rpush".to_string(), 1)]);
}

#[test]
fn expired_key_does_not_wake_clients() {
    let cluster = Cluster::new(1);
    let mut client = waiting(&cluster, "BLPOP k 0");
    let mut pusher = cluster.client(0, ListenerKind::Gateway);
    for line in ["MULTI", "RPUSH k a", "PEXPIRE k -1", "EXEC"] {
        pusher.run(line);
    }
    assert_eq!(client.received(), "");
    assert!(client.blocked.is_some());
}

#[test]
fn waiter_passes_requests_queued_for_its_other_key() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = waiting(&cluster, "BLPOP k other 0");

    let _running = fixture::hold(node, "busy");
    let mut queued = node.locks.claim(0, Holder::Round);
    let locks = ["busy", "other"].map(|key| Lock::on_slot(slot_of(key.as_bytes()).number()));
    assert_eq!(queued.acquire(&locks, OnConflict::Queue), Grant::Waiting);

    cluster.client(0, ListenerKind::Gateway).run("RPUSH k a");
    assert_eq!(client.received(), "*2|$1|k|$1|a|");
}

#[test]
fn key_is_held_for_a_locked_out_waiter() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut first = waiting(&cluster, "BLPOP k other 0");
    let mut second = waiting(&cluster, "BLPOP k 0");

    let running = fixture::hold(node, "other");
    cluster.client(0, ListenerKind::Gateway).run("RPUSH k a b");
    let later = fixture::hold(node, "k");
    assert_eq!((later.grant(), second.received()), (Grant::Waiting, String::new()));

    drop(running);
    node.maintain(0, 1);
    assert_eq!([first.received(), second.received()], ["*2|$1|k|$1|a|", "*2|$1|k|$1|b|"]);
    assert_eq!(later.grant(), Grant::Granted);
}

#[test]
fn background_scan_recovers_missed_wakeup() {
    let cluster = Cluster::new(1);
    let node = Arc::clone(&cluster.nodes[0]);
    let mut client = waiting(&cluster, "BLPOP k 0");
    // Simulate a missed wakeup by hiding the waiter from the push.
    let places = node.blocking.places.swap(0, std::sync::atomic::Ordering::Relaxed);
    cluster.client(0, ListenerKind::Gateway).run("RPUSH k a");
    node.blocking.places.store(places, std::sync::atomic::Ordering::Relaxed);
    assert_eq!(client.received(), "");
    fixture::pass(Duration::from_millis(600));
    node.maintain(0, 1);
    assert_eq!(client.received(), "*2|$1|k|$1|a|");
}
