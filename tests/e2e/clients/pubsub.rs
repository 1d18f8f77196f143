//! Pub/sub, keyspace notifications, client tracking, transactions and the memcached protocol, checked byte for byte
//! against real nodes.

use dcache_harness::partitions;
use dcache_harness::{Home, Node, key_of, status, wait_until};
use std::time::Instant;
use wire::RawClient;

pub mod wire {
    //! A client that sends and compares raw bytes. In its strings, `|` stands for CRLF.

    use dcache_harness::DEADLINE;
    use dcache_protocol::resp::value::skip_value;
    use std::io::{ErrorKind, Read, Write};
    use std::net::TcpStream;

    pub struct RawClient(TcpStream);

    impl RawClient {
        pub fn to(address: &str) -> RawClient {
            let stream = TcpStream::connect(address).unwrap();
            stream.set_read_timeout(Some(DEADLINE)).unwrap();
            RawClient(stream)
        }

        pub fn send(&mut self, text: &str) {
            self.0.write_all(text.replace('|', "\r\n").as_bytes()).unwrap();
        }

        /// Sends `line` and asserts that the reply is exactly `expected`.
        pub fn request(&mut self, line: &str, expected: &str) {
            self.send(&format!("{line}|"));
            self.expect(expected, line);
        }

        pub fn expect(&mut self, expected: &str, why: &str) {
            let mut bytes = vec![0; expected.replace('|', "\r\n").len()];
            let read = self.0.read_exact(&mut bytes);
            let received = String::from_utf8_lossy(&bytes).replace("\r\n", "|");
            assert!(read.is_ok() && received == expected, "{why}: received {received:?}, expected {expected:?}");
        }

        /// Reads the rest of an array of two integers. The caller has already consumed the first `:`.
        pub fn numbers(&mut self) -> (String, String) {
            let mut number = || {
                let (mut text, mut byte) = (String::new(), [0]);
                while self.0.read_exact(&mut byte).is_ok() && byte[0] != b'\n' {
                    text.push(char::from(byte[0]));
                }
                text.trim().trim_start_matches(':').to_string()
            };
            (number(), number())
        }

        /// Reads a line and returns it without its line ending.
        pub fn line(&mut self) -> String {
            let (mut text, mut byte) = (String::new(), [0]);
            while self.0.read_exact(&mut byte).is_ok() && byte[0] != b'\n' {
                text.push(char::from(byte[0]));
            }
            text.trim().to_string()
        }

        /// Reads an integer reply.
        pub fn integer(&mut self) -> i64 {
            self.line().trim_start_matches(':').parse().unwrap()
        }

        /// Reads one complete RESP reply.
        pub fn reply(&mut self) -> String {
            let (mut reply, mut byte) = (Vec::<u8>::new(), [0]);
            while !reply.ends_with(b"\r\n") || skip_value(&reply).unwrap().is_none() {
                self.0.read_exact(&mut byte).unwrap();
                reply.push(byte[0]);
            }
            String::from_utf8_lossy(&reply).replace("\r\n", "|")
        }

        /// Reads until the node closes or resets the connection.
        pub fn rest(&mut self) -> String {
            let mut all = Vec::new();
            if let Err(error) = self.0.read_to_end(&mut all) {
                assert_eq!(error.kind(), ErrorKind::ConnectionReset, "the node must close the connection");
            }
            String::from_utf8_lossy(&all).replace("\r\n", "|")
        }
    }
}

/// Starts three nodes with `args` and forms a cluster.
pub fn three(home: &Home, args: &[&str]) -> Vec<Node> {
    let nodes: Vec<Node> = (1..=3).map(|n| Node::start(home, &format!("n{n}"), args)).collect();
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: trio\npartitions: {}\nnodes:\n{list}", partitions()));
    nodes[0].ok(home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    nodes
}

#[test]
fn messages_reach_subscribers_on_any_node_and_port() {
    let home = Home::new();
    let nodes = three(&home, &[]);
    let mut old = RawClient::to(&nodes[0].gateway);
    let mut new = RawClient::to(&nodes[1].cluster);
    old.request("SUBSCRIBE news", "*3|$9|subscribe|$4|news|:1|");
    new.send("HELLO 3|");
    new.reply();
    new.request("PSUBSCRIBE n*", ">3|$10|psubscribe|$2|n*|:1|");
    let mut publisher = RawClient::to(&nodes[2].gateway);
    publisher.request("PUBLISH news hello", ":2|");
    old.expect("*3|$7|message|$4|news|$5|hello|", "the first message");
    new.expect(">4|$8|pmessage|$2|n*|$4|news|$5|hello|", "the first message");
    // One publisher's messages arrive in order and without gaps.
    let many: String = (0..500).map(|n| format!("PUBLISH news {n:03}|")).collect();
    publisher.send(&many);
    publisher.expect(&":2|".repeat(500), "all are counted");
    old.expect(&(0..500).map(|n| format!("*3|$7|message|$4|news|$3|{n:03}|")).collect::<String>(), "in order");
    old.send("GET k|");
    assert!(old.reply().starts_with("-ERR Can't execute 'get': only "));
}

#[test]
fn blocked_client_gets_invalidations_before_its_reply() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let (mut waiting, mut other) = (RawClient::to(&node.gateway), RawClient::to(&node.gateway));
    waiting.send("HELLO 3|");
    waiting.reply();
    waiting.request("CLIENT TRACKING ON", "+OK|");
    let stale = |key: &str| format!(">2|$10|invalidate|*1|${}|{key}|", key.len());
    let keys: Vec<String> = (0..3000).map(|n| format!("key:{n}")).collect();
    for round in 0..3 {
        keys.iter().for_each(|key| waiting.send(&format!("GET {key}|")));
        let none = if round == 0 { "_|" } else { "$1|v|" };
        waiting.expect(&none.repeat(keys.len()), "all are read");
        waiting.send("BLPOP queue 0|");
        wait_until("the client is blocked", || {
            other.send("INFO clients|");
            other.reply().contains("blocked_clients:1").then_some(())
        });
        other.request(&format!("SET {} v", keys[0]), "+OK|");
        waiting.expect(&stale(&keys[0]), "notified while blocked");
        let writes: String = keys[1..].iter().map(|key| format!("SET {key} v|")).collect();
        other.send(&format!("{writes}LPUSH queue job|"));
        let output: String = keys[1..].iter().map(|key| stale(key)).collect();
        waiting.expect(&format!("{output}*2|$5|queue|$3|job|"), "notified before the reply");
        other.expect(&format!("{}:1|", "+OK|".repeat(keys.len() - 1)), "all are written");
    }
}

#[test]
fn keyspace_events_reach_every_node() {
    let home = Home::new();
    let nodes = three(&home, &[]);
    let mut client = RawClient::to(&nodes[0].gateway);
    client.request("CONFIG SET notify-keyspace-events KEA", "+OK|");
    let mut listener = RawClient::to(&nodes[1].gateway);
    listener.request("PSUBSCRIBE __keyevent@0__:*", "*3|$10|psubscribe|$16|__keyevent@0__:*|:1|");
    let status = status(&home, &nodes[0]);
    for name in ["n1", "n2", "n3"] {
        let key = key_of(&status, name, "k");
        client.request(&format!("SET {key} v PX 100"), "+OK|");
        let event = |event: &str| {
            let (channel, length) = (format!("__keyevent@0__:{event}"), key.len());
            format!("*4|$8|pmessage|$16|__keyevent@0__:*|${}|{channel}|${length}|{key}|", channel.len())
        };
        listener.expect(&(event("set") + &event("expire") + &event("expired")), name);
    }
}

#[test]
fn tracking_client_is_notified_of_remote_changes() {
    let home = Home::for_failover();
    let mut nodes = three(&home, &[]);
    let mut reader = RawClient::to(&nodes[0].gateway);
    let mut writer = RawClient::to(&nodes[1].gateway);
    reader.send("HELLO 3|");
    reader.reply();
    reader.request("CLIENT TRACKING ON", "+OK|");
    let status = status(&home, &nodes[0]);
    for name in ["n1", "n2", "n3"] {
        let key = key_of(&status, name, "t");
        reader.request(&format!("GET {key}"), "_|");
        writer.request(&format!("SET {key} v"), "+OK|");
        reader.expect(&format!(">2|$10|invalidate|*1|${}|{key}|", key.len()), name);
    }
    let [declared, computed] = ["declared", "computed"].map(|prefix| key_of(&status, "n2", prefix));
    reader.request(&format!("EVAL \"return redis.call('get', ARGV[1])\" 1 {declared} {computed}"), "_|");
    writer.request(&format!("MSET {declared} v {computed} v"), "+OK|");
    reader.expect(&format!(">2|$10|invalidate|*1|${}|{computed}|", computed.len()), "a script has read it");
    let key = key_of(&status, "n3", "lost");
    reader.request(&format!("GET {key}"), "_|");
    nodes[2].process.0.kill().unwrap();
    reader.expect(&format!(">2|$10|invalidate|*1|${}|{key}|", key.len()), "its slot has moved");
}

#[test]
fn transactions_are_atomic_through_any_node() {
    let home = Home::new();
    let nodes = three(&home, &["--workers", "2"]);
    let status = status(&home, &nodes[0]);
    let key = key_of(&status, "n2", "x");
    // Clients on all nodes increment two keys of one slot concurrently. No transaction may see the keys differ.
    let (one, two) = (format!("{{{key}}}1"), format!("{{{key}}}2"));
    std::thread::scope(|scope| {
        for node in &nodes {
            for _ in 0..2 {
                let (one, two) = (&one, &two);
                scope.spawn(move || {
                    let mut client = RawClient::to(&node.gateway);
                    for _ in 0..50 {
                        client.send(&format!("MULTI|INCR {one}|INCR {two}|EXEC|"));
                        client.expect("+OK|+QUEUED|+QUEUED|*2|:", "queued");
                        let numbers = client.numbers();
                        assert_eq!(numbers.0, numbers.1, "both keys were incremented atomically");
                    }
                });
            }
        }
    });
    let mut client = RawClient::to(&nodes[0].gateway);
    client.request(&format!("GET {one}"), "$3|300|");
    client.request(&format!("WATCH {one}"), "+OK|");
    RawClient::to(&nodes[2].gateway).request(&format!("INCR {one}"), ":301|");
    client.send(&format!("MULTI|SET {one} 0|EXEC|"));
    client.expect("+OK|+QUEUED|*-1|", "the watched key has changed");
}

#[test]
fn memcached_clients_share_keys_through_any_node() {
    let home = Home::new();
    let nodes = three(&home, &["--memcached", "127.0.0.1:0"]);
    let address = |node: &Node| {
        let log = node.log();
        let mut words = log.split_whitespace().skip_while(|word| *word != "memcached");
        words.nth(1).unwrap().to_string()
    };
    let mut one = RawClient::to(&address(&nodes[0]));
    let mut two = RawClient::to(&address(&nodes[1]));
    let mut redis = RawClient::to(&nodes[2].gateway);
    for n in 0..20 {
        one.send(&format!("set key{n} 7 0 5|va{n:03}|"));
        one.expect("STORED|", "set");
        two.request(&format!("get key{n}"), &format!("VALUE key{n} 7 5|va{n:03}|END|"));
        redis.request(&format!("GET key{n}"), &format!("$5|va{n:03}|"));
    }
    two.send("get key1 none key2 key3|");
    two.expect("VALUE key1 7 5|va001|VALUE key2 7 5|va002|VALUE key3 7 5|va003|END|", "in the order of the keys");
    let began = Instant::now();
    one.send("mg key1 N30 v f|mg new N30 v t|");
    one.expect("VA 5 f7|va001|VA 0 t30 W||", "a token");
    two.send("mg new N30 v t|");
    let header = two.line();
    let shortest_ttl = 29_u64.saturating_sub(began.elapsed().as_secs());
    let is_taken = (shortest_ttl..=30).any(|ttl| header == format!("VA 0 t{ttl} Z"));
    assert!(is_taken, "another client has the token: {header}");
    two.expect("|", "the value is empty");
    one.request("flush_all", "OK|");
    wait_until("all keys are deleted", || {
        let mut redis = RawClient::to(&nodes[2].gateway);
        redis.send("DBSIZE|");
        (redis.reply() == ":0|").then_some(())
    });
}

#[test]
fn only_the_slow_subscriber_is_disconnected() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut slow = RawClient::to(&node.gateway);
    slow.request("SUBSCRIBE flood", "*3|$9|subscribe|$5|flood|:1|");
    let mut publisher = RawClient::to(&node.gateway);
    let message = "x".repeat(1 << 20);
    let mut receivers = 1;
    for _ in 0..200 {
        publisher.send(&format!("*3|$7|PUBLISH|$5|flood|${}|{message}|", message.len()));
        receivers = publisher.integer();
        if receivers == 0 {
            break;
        }
    }
    assert_eq!(receivers, 0, "at most 32 MiB are queued, plus the socket buffers");
    publisher.request("PING", "+PONG|");
    publisher.send("INFO stats|");
    assert!(publisher.reply().contains("client_output_buffer_limit_disconnections:1|"));
}

#[test]
fn shard_subscriptions_end_when_the_slot_moves() {
    let home = Home::new();
    let nodes = three(&home, &[]);
    let status = status(&home, &nodes[0]);
    let channel = key_of(&status, "n2", "shard");
    let length = channel.len();
    let mut subscriber = RawClient::to(&nodes[1].cluster);
    subscriber.request(&format!("SSUBSCRIBE {channel}"), &format!("*3|$10|ssubscribe|${length}|{channel}|:1|"));
    let mut plain = RawClient::to(&nodes[0].gateway);
    plain.request(&format!("SPUBLISH {channel} hi"), ":1|");
    subscriber.expect(&format!("*3|$8|smessage|${length}|{channel}|$2|hi|"), "through another node");
    let mut wrong = RawClient::to(&nodes[0].cluster);
    wrong.send(&format!("SSUBSCRIBE {channel}|"));
    assert!(wrong.reply().starts_with("-MOVED "));
    nodes[0].ok(&home, &["cluster", "failover", "n2", "--yes", "--timeout", "60s"]);
    subscriber.expect(&format!("*3|$12|sunsubscribe|${length}|{channel}|:0|"), "its slot has moved");
}
