//! Tests of expired keys in a namespace with a stale-while-revalidate window.

use super::fixture::{self, Cluster, pass};
use crate::tests::transcript::play;
use dcache_protocol::{Match, NamespaceSpec};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

/// Returns a cluster in which keys with the prefix `p:` have a one-minute stale-while-revalidate window and a
/// five-second refresh lease.
fn cluster(count: usize) -> Cluster {
    let cluster = Cluster::new(count);
    let mut metadata = fixture::metadata(count);
    let pages = NamespaceSpec {
        name: "pages".into(),
        matches: Some(Match::Prefix("p:".into())),
        grace_ms: Some(60_000),
        lease_ms: Some(5_000),
        ..NamespaceSpec::default_namespace()
    };
    assert_eq!(pages.check(), Ok(()));
    metadata.namespaces.insert(pages.name.clone(), pages);
    cluster.publish(&metadata);
    cluster
}

#[test]
fn one_client_misses_while_others_read_stale_value() {
    let cluster = cluster(2);
    let [mut one, mut other] = [0, 1].map(|node| cluster.client(node, ListenerKind::Gateway));
    play(
        &mut one,
        "SET p:k old PX 1000 => +OK
         SET k old PX 1000 => +OK
         HSET p:h f old => :1
         PEXPIRE p:h 1000 => :1
         ~ 1000
         GET k => $-1
         GET k => $-1
         GET p:k => $-1
         GET p:k => $3 old
         GETRANGE p:k 0 1 => $2 ol
         STRLEN p:k => :3
         MGET p:k p:x => *2 $3 old $-1
         HGET p:h f => $-1
         HGETALL p:h => *2 $1 f $3 old",
    );
    play(&mut other, "GET p:k => $3 old");
    play(&mut one, "SET p:k new PX 1000 => +OK");
    play(&mut other, "GET p:k => $3 new");
}

#[test]
fn stale_key_is_absent_except_for_reads_and_listings() {
    let cluster = cluster(1);
    play(
        &mut cluster.client(0, ListenerKind::Gateway),
        "MSET p:a 7 p:b 7 p:c 7 p:d 7 p:e 7 p:f 7 p:g 7 => +OK
         RPUSH p:list 1 2 => :2
         PEXPIRE p:list 1000 => :1
         PEXPIRE p:a 1000 => :1
         PEXPIRE p:b 1000 => :1
         PEXPIRE p:c 1000 => :1
         PEXPIRE p:d 1000 => :1
         PEXPIRE p:e 1000 => :1
         PEXPIRE p:f 1000 => :1
         PEXPIRE p:g 1000 => :1
         ~ 1000
         GET p:a => $-1
         GET p:a => $1 7
         EXISTS p:a => :0
         TTL p:a => :-2
         TYPE p:a => +none
         KEYS p:a => *1 $3 p:a
         SCAN 0 MATCH p:a COUNT 1000 => *2 $1 0 *1 $3 p:a
         TOUCH p:a => :0
         EXPIRE p:a 100 => :0
         SET p:a 8 XX => $-1
         GETEX p:a PERSIST => $-1
         DUMP p:a => $-1
         GET p:a => $1 7
         SET p:a 8 NX => +OK
         INCR p:b => :1
         APPEND p:c x => :1
         GETSET p:d 9 => $-1
         SET p:e 9 GET => $-1
         SETRANGE p:f 1 x => :2
         RPUSH p:list 3 => :1
         LRANGE p:list 0 -1 => *1 $1 3
         DEL p:g => :0
         GET p:g => $-1
         GET p:g => $-1",
    );
}

#[test]
fn commands_that_delete_also_remove_stale_values() {
    let cluster = cluster(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut memcached = cluster.client(0, ListenerKind::Memcached);
    let string = "SET p:k old";
    for (write, request) in [
        (string, "GETDEL p:k"),
        (string, "EXPIRE p:k 0"),
        (string, "PEXPIREAT p:k 1"),
        (string, "GETEX p:k PXAT 1"),
        (string, "DELIFEQ p:k old"),
        (string, "DELEX p:k IFEQ old"),
        (string, "INCREX p:k PXAT 1"),
        (string, "RENAME p:k p:other"),
        (string, "MOVE p:k 1"),
        (string, "md p:k|"),
        (string, "touch p:k -1|"),
        (string, "gat -1 p:k|"),
        (string, "mg p:k T-1|"),
        ("HSET p:k f old", "HDEL p:k f"),
        ("HSET p:k f old", "HEXPIRE p:k 0 FIELDS 1 f"),
        ("RPUSH p:k old", "LPOP p:k"),
        ("RPUSH p:k old", "LTRIM p:k 1 0"),
        ("SADD p:k old", "SPOP p:k"),
        ("ZADD p:k 1 old", "ZREMRANGEBYRANK p:k 0 -1"),
    ] {
        client.run(write);
        play(&mut client, "PEXPIRE p:k 1000 => :1\n ~ 1000\n KEYS * => *1 $3 p:k");
        let reply = if request.ends_with('|') { memcached.memcached(request) } else { client.request(request) };
        assert_eq!(client.request("KEYS *"), "*0|", "{request}: {reply}");
    }
}

#[test]
fn transactions_and_scripts_read_stale_values() {
    let cluster = cluster(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    play(&mut client, "SET p:k old PX 1000 => +OK\n ~ 1000\n GET p:k => $-1\n MULTI => +OK\n GET p:k => +QUEUED");
    assert_eq!(client.request("EXEC"), "*1|$3|old|");
    assert_eq!(client.call(&["EVAL", "return redis.call('GET', KEYS[1])", "1", "p:k"]), "$3\r\nold\r\n");
    assert_eq!(client.call(&["EVAL", "return redis.call('INCR', KEYS[1])", "1", "p:k"]), ":1\r\n");
}

#[test]
fn tracking_clients_are_invalidated_when_value_goes_stale() {
    let cluster = cluster(1);
    let [mut reader, mut refresher, mut subscriber] = [(); 3].map(|()| cluster.client(0, ListenerKind::Gateway));
    refresher.run("CONFIG SET notify-keyspace-events Ex");
    subscriber.run("SUBSCRIBE __keyevent@0__:expired");
    reader.run("HELLO 3");
    reader.run("CLIENT TRACKING ON");
    refresher.run("SET p:k old PX 1000");
    reader.run("GET p:k");
    pass(Duration::from_millis(1_100));
    cluster.exchange_interests();
    let expected = ">2|$10|invalidate|*1|$3|p:k|";
    assert_eq!(reader.pushes(), expected, "the cached value has expired");
    assert_eq!(refresher.request("GET p:k"), "$-1|");
    assert_eq!(reader.request("GET p:k"), "$3|old|");
    cluster.exchange_interests();
    assert_eq!(reader.pushes(), expected, "a stale value must not be cached");
    reader.run("GET p:k");
    reader.pushes();
    assert_eq!(subscriber.pushes(), "", "the key is kept during the stale window");
    pass(Duration::from_secs(60));
    cluster.exchange_interests();
    assert_eq!(subscriber.pushes(), "*3|$7|message|$22|__keyevent@0__:expired|$3|p:k|");
    assert_eq!(reader.request("GET p:k"), "_|");
}

#[test]
fn memcached_flags_report_stale_value_and_lease() {
    let cluster = cluster(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut play = |script: &[(&str, &str)]| {
        for (request, expected) in script {
            assert_eq!(client.memcached(request), *expected, "{request}");
        }
    };
    play(&[("set p:a 5 1 3|old|", "STORED|"), ("set p:b 5 1 3|old|", "STORED|")]);
    pass(Duration::from_secs(1));
    play(&[
        ("mg p:a v f|", "VA 3 f5 X W|old|"),
        ("mg p:a v f|", "VA 3 f5 Z X|old|"),
        ("mg p:a v T30|", "VA 3 Z X|old|"),
        ("get p:a|", "VALUE p:a 5 3|old|END|"),
        ("get p:b|", "END|"),
        ("get p:b|", "VALUE p:b 5 3|old|END|"),
        ("add p:b 0 0 3|new|", "STORED|"),
        ("ms p:a 3|new|", "HD|"),
        ("mg p:a v f|", "VA 3 f0|new|"),
    ]);
}
