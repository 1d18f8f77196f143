//! Transaction tests, on one node and across nodes.

mod together;

use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;

fn play(client: &mut Caller<'_>, script: &[(&str, &str)]) {
    for (request, expected) in script {
        assert_eq!(client.request(request), *expected, "{request}");
    }
}

#[test]
fn missing_value_fails_only_its_own_command() {
    let cluster = Cluster::new(3);
    let keys = [0, 1, 2].map(|node| key_of(node, 3, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);

    for (first, second) in [(&keys[0], &keys[0]), (&keys[1], &keys[1]), (&keys[1], &keys[2])] {
        for name in ["mset", "msetnx"] {
            let error = format!("-ERR wrong number of arguments for '{name}' command|");
            play(
                &mut client,
                &[
                    ("MULTI", "+OK|"),
                    (&format!("SET {first} 1"), "+QUEUED|"),
                    (&format!("{name} {first} 2 {second}"), "+QUEUED|"),
                    (&format!("GETSET {first} 3"), "+QUEUED|"),
                    (&format!("SET {second} 4"), "+QUEUED|"),
                    ("EXEC", &format!("*4|+OK|{error}$1|1|+OK|")),
                    ("MULTI", "+OK|"),
                    (&format!("{name} {first}"), &error),
                    ("EXEC", "-EXECABORT Transaction discarded because of previous errors.|"),
                ],
            );

            let script = format!("return redis.pcall('{name}', KEYS[1], 1, KEYS[2])");
            assert_eq!(client.call(&["EVAL", &script, "2", first, second]), error.replace('|', "\r\n"));
        }
    }
}

#[test]
fn commands_are_queued_and_run_together() {
    let cluster = Cluster::new(1);
    for listener_kind in [ListenerKind::Gateway, ListenerKind::Cluster] {
        let mut client = cluster.client(0, listener_kind);
        let mut other = cluster.client(0, listener_kind);
        play(
            &mut client,
            &[
                ("EXEC", "-ERR EXEC without MULTI|"),
                ("DISCARD", "-ERR DISCARD without MULTI|"),
                ("MULTI", "+OK|"),
                ("MULTI", "-ERR MULTI calls can not be nested|"),
                ("WATCH {a}", "-ERR WATCH inside MULTI is not allowed|"),
                ("SET {a} 1", "+QUEUED|"),
                ("INCR {a}", "+QUEUED|"),
                ("SAVE", "-ERR Command not allowed inside a transaction|"),
                ("INCRBYFLOAT {a}x", "-ERR wrong number of arguments for 'incrbyfloat' command|"),
            ],
        );
        assert_eq!(other.request("GET {a}"), "$-1|");
        assert!(other.run("CLIENT LIST").contains(" multi=2 "));
        play(
            &mut client,
            &[
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors.|"),
                ("GET {a}", "$-1|"),
                ("MULTI", "+OK|"),
                ("SET {a} x", "+QUEUED|"),
                ("INCR {a}", "+QUEUED|"),
                ("GET {a}", "+QUEUED|"),
                ("PING", "+QUEUED|"),
                ("EXEC", "*4|+OK|-ERR value is not an integer or out of range|$1|x|+PONG|"),
                ("MULTI", "+OK|"),
                ("DEL {a}", "+QUEUED|"),
                ("DISCARD", "+OK|"),
                ("GET {a}", "$1|x|"),
                ("MULTI", "+OK|"),
                ("EXEC", "*0|"),
                ("MULTI", "+OK|"),
                ("NOSUCH", "-ERR unknown command 'NOSUCH', with args beginning with: |"),
                ("EXEC", "-EXECABORT Transaction discarded because of previous errors.|"),
                ("MULTI", "+OK|"),
                ("RESET", "+RESET|"),
                ("DEL {a}", ":1|"),
            ],
        );
        assert!(other.run("CLIENT LIST").contains(" multi=-1 "));
    }
}

#[test]
fn writes_to_other_keys_never_abort_a_transaction() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    (0..3_000).for_each(|job| assert_eq!(client.request(&format!("WATCH job:{job}")), "+OK|"));
    for key in 0..3_000 {
        play(&mut other, &[(&format!("WATCH other:{key}"), "+OK|"), (&format!("SET other:{key} 1"), "+OK|")]);
    }
    play(&mut client, &[("MULTI", "+OK|"), ("SET job:0 1", "+QUEUED|"), ("EXEC", "*1|+OK|")]);
}

#[test]
fn changed_watched_key_aborts_transaction() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    for (touch, changed) in [
        ("SET k 2", true),
        ("DEL k", true),
        ("EXPIRE k 100", true),
        ("FLUSHALL", true),
        ("SET other 1", false),
        ("GET k", false),
        ("PING", false),
    ] {
        client.run("SET k 1");
        assert_eq!(client.request("WATCH k none"), "+OK|");
        other.run(touch);
        client.run("MULTI");
        client.run("SET k 3");
        assert_eq!(client.request("EXEC"), if changed { "*-1|" } else { "*1|+OK|" }, "{touch}");
    }
    client.run("WATCH k");
    assert_eq!(client.request("UNWATCH"), "+OK|");
    other.run("SET k 9");
    client.run("MULTI");
    assert_eq!(client.request("EXEC"), "*0|");
    client.run("WATCH new");
    other.run("SET new 1");
    client.run("HELLO 3");
    client.run("MULTI");
    assert_eq!(client.request("EXEC"), "_|");
    client.run("MULTI");
    client.run("GET k");
    assert_eq!(client.request("EXEC"), "*1|$1|9|", "EXEC clears the watched keys");
}

#[test]
fn published_messages_arrive_after_exec_reply() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("HELLO 3");
    client.run("SUBSCRIBE c");
    client.run("MULTI");
    client.run("PUBLISH c 1");
    client.run("PING");
    assert_eq!(client.request("EXEC"), "*2|:1|+PONG|");
    assert_eq!(client.pushes(), ">3|$7|message|$1|c|$1|1|");
}

#[test]
fn cluster_port_requires_one_local_slot() {
    let cluster = Cluster::new(2);
    let (one, two, elsewhere) = (key_of(0, 2, 0), key_of(0, 2, 1), key_of(1, 2, 0));
    let mut client = cluster.client(0, ListenerKind::Cluster);
    client.run("MULTI");
    assert!(client.request(&format!("GET {elsewhere}")).starts_with("-MOVED "));
    assert_eq!(client.request("EXEC"), "-EXECABORT Transaction discarded because of previous errors.|");
    client.run("MULTI");
    client.run(&format!("SET {one} 1"));
    client.run(&format!("SET {two} 1"));
    assert_eq!(client.request("EXEC"), "-CROSSSLOT Keys in request don't hash to the same slot|");
    assert_eq!(client.request(&format!("GET {one}")), "$-1|");
    assert!(client.request(&format!("WATCH {elsewhere}")).starts_with("-MOVED "));
}

#[test]
fn gateway_runs_transaction_on_key_owner() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    let (here, there, third) = (key_of(0, 3, 0), key_of(1, 3, 0), key_of(2, 3, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let before = cluster.carried.get();
    client.run("MULTI");
    client.run(&format!("SET {there} 1"));
    client.run(&format!("INCR {there}"));
    assert_eq!(client.request("EXEC"), "*2|+OK|:2|");
    assert_eq!(cluster.carried.get() - before, 1, "the transaction is forwarded as one request");
    client.run("MULTI");
    client.run(&format!("MSET {here} 1 {there} 1 {third} 1"));
    client.run(&format!("INCR {there}"));
    client.run(&format!("MGET {here} {there} {third}"));
    client.run("DBSIZE");
    client.run("ECHO end");
    assert_eq!(
        client.request("EXEC"),
        "*5|+OK|:2|*3|$1|1|$1|2|$1|1|:3|$3|end|",
        "the commands run separately, in order"
    );
    let calls = |name| {
        let stats = client.node.command_stats();
        stats.iter().find(|stats| stats.name == name).map(|stats| (stats.calls, stats.errors))
    };
    assert_eq!(
        (calls("echo"), calls("dbsize")),
        (Some((1, 0)), Some((1, 0))),
        "local commands are counted like forwarded ones"
    );
    assert_eq!(client.request(&format!("WATCH {there}")), "+OK|");
    client.run("MULTI");
    client.run(&format!("INCR {there}"));
    assert_eq!(client.request("EXEC"), "*1|:3|");
    client.run(&format!("WATCH {there}"));
    cluster.client(2, ListenerKind::Gateway).run(&format!("SET {there} 9"));
    client.run("MULTI");
    client.run(&format!("INCR {there}"));
    assert_eq!(client.request("EXEC"), "*-1|");
    client.run(&format!("WATCH {there}"));
    client.run("MULTI");
    client.run(&format!("SET {here} 5"));
    assert_eq!(client.request("EXEC"), "*1|+OK|");
    let mut subscriber = cluster.client(2, ListenerKind::Gateway);
    subscriber.run("SUBSCRIBE done");
    client.run("MULTI");
    client.run(&format!("SET {here} 7"));
    client.run("PUBLISH done x");
    assert_eq!(client.request("EXEC"), "*2|+OK|:1|");
    assert_eq!(subscriber.pushes(), "*3|$7|message|$4|done|$1|x|");
}

#[test]
fn transaction_stays_atomic_while_its_slot_moves() {
    let cluster = Cluster::new(2);
    let key = key_of(1, 2, 0);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("MULTI");
    client.run(&format!("SET {key} 1"));
    client.run(&format!("INCR {key}"));
    let mut moved = fixture::metadata(2);
    moved.epoch.0 += 1;
    moved.table.iter_mut().for_each(|partition| *partition = fixture::held_by(0));
    cluster.nodes[1].publish(std::sync::Arc::new(moved.clone()), None);
    let request = "EXEC\r\n";
    let mut out = Vec::new();
    let node = client.node.clone();
    let advance = client.session.advance(&node, request.as_bytes(), &mut out);
    let crate::Step::Forward(pending_reply) = advance.step else { panic!("{:?}", advance.step) };
    cluster.nodes[0].publish(std::sync::Arc::new(moved), None);
    cluster.finish(&node, *pending_reply, &mut out);
    assert_eq!(String::from_utf8_lossy(&out), "*2\r\n+OK\r\n:2\r\n");
    assert_eq!(client.request(&format!("GET {key}")), "$1|2|");
}

#[test]
fn change_of_primary_aborts_watching_transaction() {
    // The partition moves to the gateway, moves to a third node, or returns to its first primary.
    for (primary, term) in [(0, 2), (2, 2), (1, 3)] {
        let cluster = Cluster::new(3);
        let key = key_of(1, 3, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        assert_eq!(client.request(&format!("WATCH {key}")), "+OK|");

        let mut moved = fixture::metadata(3);
        moved.epoch.0 += 1;
        for partition in moved.table.filter_mut(|partition| partition.holder() == Some(fixture::id(1))) {
            *partition = fixture::held_by(primary);
            partition.term = term;
        }
        cluster.publish(&moved);

        let set = format!("SET {key} v");
        play(&mut client, &[("MULTI", "+OK|"), (&set, "+QUEUED|"), ("EXEC", "*-1|")]);

        assert_eq!(client.request(&format!("WATCH {key}")), "+OK|");
        play(&mut client, &[("MULTI", "+OK|"), (&set, "+QUEUED|"), ("EXEC", "*1|+OK|")]);
    }
}

/// Returns a request that creates a 2000-element collection at the key `big`.
fn filled(command: &str) -> String {
    let elements = (0..2000).map(|number| match command {
        "HSET" | "ZADD" => format!(" {number} {number}"),
        _ => format!(" member:{number}"),
    });
    format!("{command} big{}", elements.collect::<String>())
}

#[test]
fn watch_detects_changes_to_small_and_large_collections() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    for (fill, touch, changed) in [
        ("SADD", "SADD big more", true),
        ("SADD", "SADD big member:7", false),
        ("SADD", "SREM big none", false),
        ("SADD", "SPOP big", true),
        ("SADD", "SCARD big", false),
        ("SADD", "EXPIRE big 100", true),
        ("SADD", "DEL big", true),
        ("HSET", "HSET big 7 8", true),
        ("HSET", "HGETALL big", false),
        ("HSET", "HDEL big none", false),
        ("ZADD", "ZADD big 8 7", true),
        ("ZADD", "ZADD big 7 7", false),
        ("ZADD", "ZPOPMIN big", true),
        ("RPUSH", "LSET big 1000 x", true),
        ("RPUSH", "LRANGE big 0 -1", false),
        ("RPUSH", "LTRIM big 1 -1", true),
        ("RPUSH", "RENAME big elsewhere", true),
        ("RPUSH", "COPY small big REPLACE", true),
        ("RPUSH", "SADD small a", false),
        ("RPUSH", "SADD small c", true),
        ("RPUSH", "SREM small a", true),
        ("RPUSH", "HSET hash f 1", true),
        ("RPUSH", "HSET hash f 2", true),
    ] {
        other.run("FLUSHALL");
        other.run(&filled(fill));
        other.run("SADD small a b");
        other.run("HSET hash f 1");
        assert_eq!(client.request("WATCH big small hash none"), "+OK|");
        other.run(touch);
        client.run("MULTI");
        client.run("SCARD small");
        assert_eq!(client.request("EXEC") == "*-1|", changed, "{fill} {touch}");
    }
}

#[test]
fn collection_commands_run_together() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(0, ListenerKind::Gateway);
    let mut listener = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET notify-keyspace-events KA slowlog-log-slower-than 0");
    listener.run("PSUBSCRIBE __keyspace@*");
    client.run("MULTI");
    for request in ["RPUSH l a b", "LMOVE l m LEFT LEFT", "SADD l x", "ZADD z 1 a", "ZPOPMIN z", "HINCRBY h f 2"] {
        assert_eq!(client.request(request), "+QUEUED|");
    }
    assert_eq!(other.request("EXISTS l m z h"), ":0|");
    assert_eq!(listener.pushes(), "");
    assert_eq!(
        client.request("EXEC"),
        "*6|:2|$1|a|-WRONGTYPE Operation against a key holding the wrong kind of value|:1|*2|$1|a|$1|1|:2|"
    );
    let pushes = listener.pushes();
    let names: Vec<&str> = pushes.split("*4|").skip(1).filter_map(|event| event.split('|').nth(7)).collect();
    assert_eq!(names, ["rpush", "lpush", "lpop", "zadd", "zpopmin", "del", "hincrby"]);
    assert_eq!(other.request("LRANGE m 0 -1"), "*1|$1|a|");
    other.run("SADD slow a b c");
    let slow = other.run("SLOWLOG GET 3");
    assert!(slow.contains("SADD\r\n$4\r\nslow\r\n") && slow.contains("LRANGE\r\n$1\r\nm\r\n"), "{slow}");
    client.run(
        "CONFIG SET slowlog-log-slower-than -1 commandlog-request-larger-than 1000 commandlog-reply-larger-than 1000",
    );
    other.run(&filled("SADD"));
    other.run("SMEMBERS big");
    assert!(other.run("COMMANDLOG GET 1 large-request").contains("SADD\r\n$3\r\nbig\r\n"));
    assert!(other.run("COMMANDLOG GET 1 large-reply").contains("SMEMBERS\r\n$3\r\nbig\r\n"));
}

#[test]
fn oom_rejects_transaction_before_anything_runs() {
    let cluster = Cluster::new(1);
    let (mut client, mut operator) =
        (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    let full = "CONFIG SET maxmemory 1 maxmemory-policy noeviction";
    let oom = "OOM command not allowed when used memory > 'maxmemory'.";
    client.run("SET k v");
    play(&mut client, &[("MULTI", "+OK|"), ("DEL k", "+QUEUED|"), ("SET k w", "+QUEUED|")]);
    operator.run(full);
    let refused = format!("-EXECABORT Transaction discarded because of: {oom}|");
    play(&mut client, &[("EXEC", &refused), ("GET k", "$1|v|")]);
    let refused = format!("-{oom}|");
    play(
        &mut client,
        &[
            ("MULTI", "+OK|"),
            ("GET k", "+QUEUED|"),
            ("SET k w", &refused),
            ("EXEC", "-EXECABORT Transaction discarded because of previous errors.|"),
            ("MULTI", "+OK|"),
            ("GET k", "+QUEUED|"),
            ("EXEC", "*1|$1|v|"),
        ],
    );
    for (first_line, runs) in
        [("", true), ("#!lua\n", false), ("#!lua flags=allow-oom\n", true), ("#!lua flags=no-writes\n", true)]
    {
        let reply = client.call(&["EVAL", &format!("{first_line}return 1"), "0"]);
        assert_eq!(reply.starts_with(":1"), runs, "{first_line}: {reply}");
        assert!(runs || reply.starts_with("-OOM allow-oom flag is not set on the script"), "{reply}");
    }
}
