//! Tests of the memory that clients share. Each node has 64 MiB, and so 32 MiB for its clients.

use super::fixture::{Caller, Cluster};
use dcache_state::clients::listener_kind::ListenerKind::Gateway;

const MIB: usize = 1 << 20;

/// Opens a transaction and queues writes of 1 MiB until one is refused. Returns the number queued.
fn queue(client: &mut Caller<'_>, count: usize) -> usize {
    let value = "x".repeat(MIB);
    client.run("MULTI");
    (0..count).take_while(|_| client.call(&["SET", "k", &value]) == "+QUEUED\r\n").count()
}

fn total(cluster: &Cluster) -> usize {
    cluster.nodes[0].clients().memory().total()
}

#[test]
fn transactions_share_one_limit() {
    let cluster = Cluster::new(1);
    let [mut first, mut second] = [0; 2].map(|node| cluster.client(node, Gateway));

    assert_eq!(queue(&mut first, 20), 20);
    assert_eq!(queue(&mut second, 20), 11);
    assert_eq!(total(&cluster) / MIB, 20, "a failed transaction keeps nothing");

    assert!(second.request("EXEC").starts_with("-EXECABORT"));
    assert!(first.request("EXEC").starts_with("*20|+OK|"));
    assert_eq!(total(&cluster), 0);
}

#[test]
fn much_larger_holder_is_evicted_unless_exempt() {
    for (no_evict, is_evicted) in [("OFF", true), ("ON", false)] {
        let cluster = Cluster::new(1);
        let [mut large, mut small] = [0; 2].map(|node| cluster.client(node, Gateway));
        large.call(&["CLIENT", "NO-EVICT", no_evict]);

        assert_eq!(queue(&mut large, 31), 31);
        assert_eq!(queue(&mut small, 3) == 3, is_evicted);
        assert_eq!(large.session.is_killed(), is_evicted);
    }
}

#[test]
fn refused_watch_aborts_the_transaction() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);

    assert!(client.call(&["WATCH", &"k".repeat(33 * MIB)]).starts_with("-OOM"));
    queue(&mut client, 1);
    assert!(client.request("EXEC").starts_with("-EXECABORT"));
}

#[test]
fn client_state_counts_until_the_client_leaves() {
    let name = "n".repeat(10_000);
    for lines in ["WATCH $", "SUBSCRIBE $", "CLIENT TRACKING ON BCAST PREFIX $", "CLIENT TRACKING ON;GET $"] {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, Gateway);
        for line in lines.split(';') {
            client.run(&line.replace('$', &name));
        }
        assert!(total(&cluster) > name.len(), "{lines}");

        drop(client);
        assert_eq!(total(&cluster), 0, "{lines}");
    }
}

#[test]
fn unread_message_counts_once() {
    let cluster = Cluster::new(1);
    let mut subscribers = [0; 3].map(|node| cluster.client(node, Gateway));
    for subscriber in &mut subscribers {
        subscriber.run("SUBSCRIBE news");
    }

    cluster.client(0, Gateway).call(&["PUBLISH", "news", &"m".repeat(MIB)]);
    assert_eq!(total(&cluster) / MIB, 1);

    for subscriber in &mut subscribers {
        subscriber.pushes();
    }
    assert_eq!(total(&cluster) / MIB, 0);
}

#[test]
fn script_without_memory_is_undone() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);

    for growth in [
        "local t = {} for i = 1, 50 do t[i] = s .. i end",
        "local t = {} for i = 1, 2^22 do t[i] = i end",
        "local t = {} for i = 1, 50 do t[i] = s end return t",
        "local t = {} for i = 1, 50 do t[i] = s end cjson.encode(t)",
        "local t, j = {}, '[' .. ('[],'):rep(999) .. '0]' for i = 1, 700 do t[i] = cjson.decode(j) end",
        "for i = 1, 1 do s:gsub('^.*', ('%0'):rep(50)) end",
    ] {
        let script = format!("redis.call('set', KEYS[1], 1) local s = ('x'):rep(2^20) {growth}");
        let reply = client.call(&["EVAL", &script, "1", "k"]);

        assert!(reply.starts_with("-OOM not enough memory"), "{growth}: {reply:.200}");
        assert_eq!(client.request("EXISTS k"), ":0|", "{growth}");
        assert!(total(&cluster) < MIB, "{growth}");
    }
}

#[test]
fn garbage_does_not_make_a_script_fail() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, Gateway);

    for work in [
        "for i = 1, 100 do local garbage = s .. -i end",
        "for i = 1, 200000 do local garbage = {i} end",
        "t = nil s = s .. s .. s .. s .. s .. s",
        "t = nil s = s:rep(12)",
    ] {
        let script = format!("local s, t = ('x'):rep(2^20), {{}} for i = 1, 25 do t[i] = s .. i end {work} return 1");
        assert_eq!(client.call(&["EVAL", &script, "0"]), ":1\r\n", "{work}");
    }
}
