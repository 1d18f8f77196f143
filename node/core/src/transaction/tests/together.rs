//! Tests that a transaction replies like a single server, wherever its keys are and whichever of its requests run
//! outside the atomic part.

use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_protocol::NodeState;
use dcache_state::clients::listener_kind::ListenerKind;

fn exec(client: &mut Caller<'_>, requests: &[&str]) -> String {
    assert_eq!(client.request("MULTI"), "+OK|");
    for request in requests {
        assert_eq!(client.request(request), "+QUEUED|", "{request}");
    }
    client.request("EXEC")
}

#[test]
fn keyless_commands_do_not_split_a_transaction() {
    let cluster = Cluster::new(3);
    cluster.exchange_interests();
    for owner in 0..3 {
        let key = key_of(owner, 3, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let mut other = cluster.client(2, ListenerKind::Gateway);
        for (request, expected) in [
            ("PING", "+PONG"),
            ("ECHO x", "$1|x"),
            ("SELECT 0", "+OK"),
            ("PUBLISH c m", ":0"),
            ("WAIT 0 10", ":0"),
            ("CLIENT GETNAME", "$-1"),
            ("CONFIG GET nosuch", "*0"),
            ("RANDOMKEY", &format!("${}|{key}", key.len())),
            ("DBSIZE", ":1"),
            ("KEYS *", &format!("*1|${}|{key}", key.len())),
            ("EVAL 'return 7' 0", ":7"),
            ("SCRIPT EXISTS none", "*1|:0"),
            ("PUBSUB NUMPAT", ":0"),
        ] {
            client.run("FLUSHALL");
            assert_eq!(client.request(&format!("WATCH {key}")), "+OK|");
            let reply = exec(&mut client, &[&format!("SET {key} 1"), request, &format!("INCR {key}")]);
            assert_eq!(reply, format!("*3|+OK|{expected}|:2|"), "{request} at node {owner}");
            client.run(&format!("WATCH {key}"));
            other.run(&format!("SET {key} 5"));
            assert_eq!(
                exec(&mut client, &[request, &format!("INCR {key}")]),
                "*-1|",
                "{request}: the watched key changed"
            );
        }
    }
}

#[test]
fn cluster_wide_commands_keep_their_order() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for owner in 0..3 {
        let key = key_of(owner, 3, 0);
        (0..3).for_each(|node| drop(client.run(&format!("SET {} old", key_of(node, 3, 1)))));
        let reply = exec(&mut client, &["DBSIZE", "FLUSHALL", &format!("SET {key} new"), "ECHO x"]);
        assert_eq!(reply, "*4|:3|+OK|+OK|$1|x|", "node {owner}");
        assert_eq!(client.request(&format!("GET {key}")), "$3|new|", "a write after the flush survives");
        assert_eq!(client.request("DBSIZE"), ":1|");
        client.run("FLUSHALL");
    }
}

#[test]
fn scan_and_randomkey_keep_their_order() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for (first, second) in [(0, 0), (1, 1), (1, 2), (2, 0)] {
        let earlier = key_of(first, 3, 0);
        let later = key_of(second, 3, 1);
        let listed = format!("${}|{earlier}", earlier.len());

        let set_earlier = format!("SET {earlier} 1");
        let delete_earlier = format!("DEL {earlier}");
        let set_later = format!("SET {later} 1");
        let reply = exec(&mut client, &[&set_earlier, "SCAN 0", "RANDOMKEY", &delete_earlier, &set_later]);
        assert_eq!(reply, format!("*5|+OK|*2|$1|0|*1|{listed}|{listed}|:1|+OK|"), "nodes {first} and {second}");

        client.run("FLUSHALL");
    }
    assert_eq!(exec(&mut client, &["SCAN 0"]), "*1|*2|$1|0|*0|");
}

#[test]
fn aborted_transaction_publishes_nothing() {
    let cluster = Cluster::new(2);
    let mut subscriber = cluster.client(1, ListenerKind::Gateway);
    subscriber.run("SUBSCRIBE c");
    cluster.exchange_interests();
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run(&format!("WATCH {key}"));
        cluster.client(0, ListenerKind::Gateway).run(&format!("INCR {key}"));
        assert_eq!(exec(&mut client, &[&format!("SET {key} 1"), "PUBLISH c m"]), "*-1|");
        assert_eq!(subscriber.pushes(), "");
        assert_eq!(
            exec(&mut client, &["PUBLISH c m", &format!("SET {key} 1")]),
            "*2|:1|+OK|",
            "subscribers on all nodes are counted"
        );
        assert_eq!(subscriber.pushes(), "*3|$7|message|$1|c|$1|m|");
    }
}

#[test]
fn select_applies_to_subsequent_commands() {
    let cluster = Cluster::new(2);
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run(&format!("SET {key} zero"));
        assert_eq!(exec(&mut client, &["SELECT 3", &format!("SET {key} three"), "ECHO x"]), "*3|+OK|+OK|$1|x|");
        assert_eq!(client.request(&format!("GET {key}")), "$5|three|");
        let reply = exec(&mut client, &["EVAL 'return 1' 0", "SELECT 0", &format!("GET {key}")]);
        assert_eq!(reply, "*3|:1|+OK|$4|zero|");
        assert_eq!(client.request(&format!("GET {key}")), "$4|zero|", "the SELECT also applies to the client");
    }
    let (mut client, mut other) = (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    let key = key_of(0, 2, 1);
    client.run(&format!("WATCH {key}"));
    client.run("SELECT 1");
    assert_eq!(client.request(&format!("WATCH {key}")), "+OK|", "keys in two databases can be watched");
    other.run(&format!("SET {key} 1"));
    assert_eq!(exec(&mut client, &["PING"]), "*-1|");
}

#[test]
fn oom_aborts_transaction_on_any_owner() {
    let cluster = Cluster::new(2);
    let oom = "OOM command not allowed when used memory > 'maxmemory'.";
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        for script in [false, true] {
            let mut client = cluster.client(0, ListenerKind::Gateway);
            let mut operator = cluster.client(0, ListenerKind::Gateway);
            client.run(&format!("SET {key} v"));
            client.run("MULTI");
            client.run(&format!("DEL {key}"));
            client.run(&format!("SET {key} w"));
            if script {
                client.run(&format!("EVAL 'return 1' 1 {key}"));
            }
            operator.run("CONFIG SET maxmemory 1 maxmemory-policy noeviction");
            let refused = format!("-EXECABORT Transaction discarded because of: {oom}|");
            assert_eq!(client.request("EXEC"), refused, "node {owner}, with a script: {script}");
            assert_eq!(client.request(&format!("GET {key}")), "$1|v|");
            operator.run("CONFIG SET maxmemory 0");
        }
    }
}

#[test]
fn queuing_checks_memory_of_the_key_owner() {
    let cluster = Cluster::new(2);
    let (here, there) = (key_of(0, 2, 0), key_of(1, 2, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET maxmemory-policy noeviction");
    let value = "x".repeat(60_000);
    // Fill only the first node.
    for number in 0.. {
        if client.call(&["SET", &format!("{{{here}}}{number}"), &value]).starts_with("-OOM") {
            break;
        }
    }
    assert_eq!(exec(&mut client, &[&format!("SET {there} 1")]), "*1|+OK|");
    client.run("MULTI");
    assert!(client.request(&format!("SET {here} 1")).starts_with("-OOM"));
}

#[test]
fn commands_are_counted_on_the_executing_node() {
    let cluster = Cluster::new(2);
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("CONFIG SET slowlog-log-slower-than 0");
        cluster.client(1, ListenerKind::Gateway).run("CONFIG SET slowlog-log-slower-than 0");
        assert_eq!(exec(&mut client, &[&format!("SADD {key} a"), &format!("EVAL 'return 1' 1 {key}")]), "*2|:1|:1|");
        let stats = cluster.nodes[owner].command_stats();
        let calls = |name| stats.iter().find(|stats| stats.name == name).map(|stats| stats.calls);
        assert_eq!((calls("sadd"), calls("eval")), (Some(1), Some(1)), "node {owner}");
        let slow = cluster.client(owner, ListenerKind::Gateway).run("SLOWLOG GET 10");
        assert!(slow.contains(&format!("SADD\r\n${}\r\n{key}", key.len())), "{slow}");
    }
}

#[test]
fn rewriting_the_same_value_counts_as_change() {
    let cluster = Cluster::new(2);
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        let (mut client, mut other) =
            (cluster.client(0, ListenerKind::Gateway), cluster.client(1, ListenerKind::Gateway));
        for touch in
            [vec!["SET K x"], vec!["SET K y", "SET K x"], vec!["DEL K", "SET K x"], vec!["EXPIRE K 9", "PERSIST K"]]
        {
            client.run(&format!("SET {key} x"));
            client.run(&format!("WATCH {key}"));
            touch.iter().for_each(|line| drop(other.run(&line.replace('K', &key))));
            assert_eq!(exec(&mut client, &["PING"]), "*-1|", "{touch:?} at node {owner}");
        }
        client.run(&format!("WATCH {key}"));
        other.run(&format!("GET {key}"));
        assert_eq!(exec(&mut client, &["PING"]), "*1|+PONG|");
    }
}

#[test]
fn unserved_slot_rejects_whole_transaction() {
    let cluster = Cluster::new(3);
    let (here, lost) = (key_of(0, 3, 0), key_of(1, 3, 0));
    let mut metadata = fixture::metadata(3);
    metadata.epoch.0 += 1;
    metadata.nodes.get_mut(&fixture::id(1)).expect("a member").state = NodeState::Down;
    for (watched, written) in [(None, &here), (None, &lost), (Some(&lost), &lost)] {
        cluster.publish(&fixture::metadata(3));
        let mut client = cluster.client(0, ListenerKind::Gateway);
        watched.iter().for_each(|key| drop(client.run(&format!("WATCH {key}"))));
        client.run("MULTI");
        client.run(&format!("SET {written} 1"));
        client.run(&format!("SET {lost} 1"));
        cluster.publish(&metadata);
        assert_eq!(client.request("EXEC"), "-CLUSTERDOWN Hash slot not served: node n2 is down|");
        assert_eq!(client.request("EXEC"), "-ERR EXEC without MULTI|");
    }
    assert_eq!(cluster.client(0, ListenerKind::Gateway).request(&format!("EXISTS {here}")), ":0|", "nothing ran");
}

#[test]
fn keyless_script_runs_in_its_own_database() {
    let cluster = Cluster::new(2);
    for owner in 0..2 {
        let (key, other) = (key_of(owner, 2, 0), key_of(owner, 2, 1));
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let script = format!("EVAL \"return redis.call('SET', '{other}', 1)\" 0");
        assert_eq!(exec(&mut client, &[&script, "SELECT 3", &format!("SET {key} 1")]), "*3|+OK|+OK|+OK|");
        assert_eq!(client.request(&format!("EXISTS {other}")), ":0|");
        client.run("SELECT 0");
        assert_eq!(client.request(&format!("EXISTS {other}")), ":1|", "node {owner}");
    }
}

#[test]
fn tracking_clients_are_notified_before_exec_replies() {
    let cluster = Cluster::new(2);
    cluster.exchange_interests();
    for owner in 0..2 {
        let key = key_of(owner, 2, 0);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        client.run("HELLO 3");
        client.run("CLIENT TRACKING ON");
        client.run(&format!("GET {key}"));
        assert_eq!(exec(&mut client, &[&format!("SET {key} 1")]), "*1|+OK|");
        assert!(client.pushes().contains(&key), "node {owner}");
    }
}
