//! Wire-level tests of the memcached text protocol.

use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use std::time::Duration;

/// Sends each request in order and checks its reply. `|` stands for CRLF.
fn play(client: &mut Caller<'_>, script: &[(&str, &str)]) {
    for (request, expected) in script {
        assert_eq!(client.memcached(request), *expected, "{request}");
    }
}

#[test]
fn classic_commands_reply_like_memcached() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    play(
        &mut client,
        &[
            ("get a|", "END|"),
            ("set a 5 0 3|abc|", "STORED|"),
            ("get a|", "VALUE a 5 3|abc|END|"),
            ("add a 0 0 1|x|", "NOT_STORED|"),
            ("add b 0 0 1|x|", "STORED|"),
            ("replace c 0 0 1|x|", "NOT_STORED|"),
            ("append a 0 0 1|d|", "STORED|"),
            ("prepend a 0 0 1|_|", "STORED|"),
            ("append c 0 0 1|x|", "NOT_STORED|"),
            ("get a b c|", "VALUE a 5 5|_abcd|VALUE b 0 1|x|END|"),
            ("get b c b|", "VALUE b 0 1|x|VALUE b 0 1|x|END|"),
            ("set n 0 0 2|10|", "STORED|"),
            ("incr n 5|", "15|"),
            ("decr n 100|", "0|"),
            ("incr n 18446744073709551615|", "18446744073709551615|"),
            ("incr n 1|", "0|"),
            ("incr a 1|", "CLIENT_ERROR cannot increment or decrement non-numeric value|"),
            ("incr n x|", "CLIENT_ERROR invalid numeric delta argument|"),
            ("incr none 1|", "NOT_FOUND|"),
            ("delete a|", "DELETED|"),
            ("delete a|", "NOT_FOUND|"),
            ("delete b 0|", "DELETED|"),
            ("touch n 100|", "TOUCHED|"),
            ("touch none 100|", "NOT_FOUND|"),
            ("set q 0 0 1 noreply|x|get q|", "VALUE q 0 1|x|END|"),
            ("set e 0 -1 1|x|get e|", "STORED|END|"),
            ("verbosity 1|", "OK|"),
            ("flush_all|get q|", "OK|END|"),
            ("bogus|", "ERROR|"),
            ("|", "CLIENT_ERROR bad command line format|"),
            ("get|", "ERROR|"),
            ("set a 0 0|", "ERROR|"),
            ("set a x 0 1|y|", "CLIENT_ERROR bad command line format|"),
            ("set a 0 x 1|y|", "CLIENT_ERROR bad command line format|"),
            ("set a 0 0 -1|", "CLIENT_ERROR bad command line format|"),
            ("set a 0 0 1|toolong|get q|", "CLIENT_ERROR bad data chunk|END|"),
            ("stats items|", "END|"),
            // A malformed request still gets exactly one reply.
            ("cas a 0 0 6|barva2|get q|", "CLIENT_ERROR bad command line format|END|"),
            ("set a 0 0 1 x|y|get a|", "STORED|VALUE a 0 1|y|END|"),
            ("delete a 10|", "CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]|"),
            ("verbosity x|", "CLIENT_ERROR bad command line format|"),
            ("verbosity|", "ERROR|"),
        ],
    );
    assert!(client.memcached("version|").starts_with("VERSION "));
    assert!(client.memcached("stats|").contains("STAT cmd_get "));
    let long = "k".repeat(251);
    assert_eq!(client.memcached(&format!("get {long}|")), "CLIENT_ERROR bad command line format|");
    assert_eq!(client.memcached("quit|"), "");
    assert!(client.closed);
}

#[test]
fn cas_lets_only_one_writer_succeed() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    for flags in [0, 7] {
        client.memcached(&format!("set a {flags} 0 3|abc|"));
        let shown = client.memcached("gets a|");
        let id: u64 = shown.split(['|', ' ']).nth(4).expect("an id").parse().expect("a number");
        assert_eq!(client.memcached(&format!("cas a {flags} 0 1 {}|x|", id + 2)), "EXISTS|");
        assert_eq!(client.memcached(&format!("cas a {flags} 0 1 {id}|x|")), "STORED|");
        assert_eq!(client.memcached(&format!("cas a {flags} 0 1 {id}|y|")), "EXISTS|");
        assert_eq!(client.memcached("cas none 0 0 1 5|y|"), "NOT_FOUND|");
        client.memcached("touch a 100|");
        let before = client.memcached("gets a|");
        assert_eq!(client.memcached("gat 0 a|"), format!("VALUE a {flags} 1|x|END|"));
        assert_eq!(client.memcached("gats 50 a|"), before, "a touch does not change the CAS ID");
    }
}

#[test]
fn keys_are_shared_with_redis_clients() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut redis = cluster.client(0, ListenerKind::Gateway);
    redis.run("SET a hello EX 100");
    assert_eq!(client.memcached("get a|"), "VALUE a 0 5|hello|END|");
    client.memcached("set b 9 100 2|hi|");
    assert_eq!(redis.request("GET b"), "$2|hi|");
    assert_eq!(redis.request("TTL b"), ":100|");
    assert_eq!(redis.request("DBSIZE"), ":2|", "item metadata does not count as a key");
    redis.run("SET b other");
    assert_eq!(client.memcached("get b|"), "VALUE b 0 5|other|END|", "the flags belonged to the overwritten value");
    client.memcached("set b 9 0 2|hi|");
    redis.run("FLUSHDB");
    assert_eq!(client.node.items(), 0);
    let month = 60 * 60 * 24 * 30;
    client.memcached(&format!("set c 0 {month} 1|x|"));
    assert_eq!(redis.request("TTL c"), format!(":{month}|"));
    client.memcached("set c 0 1800000000 1|x|");
    assert_eq!(redis.request("EXPIRETIME c"), ":1800000000|");
}

#[test]
fn meta_commands_return_requested_flags() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    play(
        &mut client,
        &[
            ("mn|", "MN|"),
            ("mg a v|", "EN|"),
            ("mg a v q|mn|", "MN|"),
            ("ms a 2 T90 F7|hi|", "HD|"),
            ("mg a v|", "VA 2|hi|"),
            ("mg a t f s v k O123|", "VA 2 t90 f7 s2 ka O123|hi|"),
            ("mg a|", "HD|"),
            ("mg a s k|", "HD s2 ka|"),
            ("ms a 1 ME|x|", "NS|"),
            ("ms b 1 MR|x|", "NS|"),
            ("ms b 1 MA|x|", "NS|"),
            ("ms b 1 MA N0|x|", "HD|"),
            ("ms b 1 MA|y|", "HD|"),
            ("ms b 1 MP|w|", "HD|"),
            ("mg b v|", "VA 3|wxy|"),
            ("ms c 1 q|z|mn|", "MN|"),
            ("ms c 1 E99 q|z|mg c c|", "HD c99|"),
            ("ms c 1 C98|z|", "EX|"),
            ("ms none 1 C98|z|", "NF|"),
            ("ms c 1 C99 c E100|z|", "HD c100|"),
            // With `C`, the value is only returned if it differs from the client's version.
            ("mg c C100 v c|", "HD c100|"),
            ("mg c C99 v c|", "VA 1 c100|z|"),
            ("md c C7|", "EX|"),
            ("md c C100 q|mn|", "MN|"),
            ("md c|", "NF|"),
            ("md c q|ma c q|mn|", "NF|NF|MN|"),
            ("ma n|", "NF|"),
            ("ma n N0 J13 v|", "VA 2|13|"),
            ("ma n v|", "VA 2|14|"),
            ("ma n D5 MD v t|", "VA 1 t-1|9|"),
            ("ma n C0 v|", "VA 2|10|"),
            ("ma n Mx|", "CLIENT_ERROR invalid mode for ma M token|"),
        ],
    );
    assert!(client.memcached("me a|").starts_with("ME a exp=90 la=0 cas="));
    assert_eq!(client.memcached("me none|"), "EN|");
    assert_eq!(client.memcached("mg a !|"), "CLIENT_ERROR invalid flag|");
    assert_eq!(client.memcached("mg a R|"), "CLIENT_ERROR bad token in command line format|");
    // `Zm9v` is "foo" in base64.
    assert_eq!(client.memcached("ms Zm9v 3 b|abc|"), "HD|");
    assert_eq!(client.memcached("get foo|"), "VALUE foo 0 3|abc|END|");
    assert_eq!(client.memcached("mg Zm9v b k v|"), "VA 3 kZm9v b|abc|");
    assert_eq!(client.memcached("mg Zm? b v|"), "CLIENT_ERROR error decoding key|");
}

#[test]
fn meta_replies_echo_key_and_opaque_token() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    play(
        &mut client,
        &[
            ("mg none v k O12|", "EN knone O12|"),
            ("mg bm9uZQ== b k O12|", "EN kbm9uZQ== b O12|"),
            ("md none k O12|", "NF knone O12|"),
            ("ma none k O12|", "NF knone O12|"),
            ("ms k 1|a|", "HD|"),
            ("ms k 2 C1 c k O12 s|bb|", "EX c0 kk O12 s2|"),
            ("ms k 2 ME c|bb|", "NS c0|"),
            ("ms none 2 MA C5|bb|", "NS|"),
            ("ms none 2 MR C5|bb|", "NF|"),
            ("ms k 2 MA C5|bb|", "EX|"),
            ("md k C1 k O12 q|", "EX kk O12|"),
            ("ma k C1 k O12 q|", "EX kk O12|"),
            ("ms k 1 MZ|x|mn|", "CLIENT_ERROR invalid mode for ms M token|MN|"),
            ("mg k v v|", "CLIENT_ERROR duplicate flag|"),
            ("mg k O123456789012345678901234567890123|", "CLIENT_ERROR opaque token too long|"),
            ("ms k|", "CLIENT_ERROR bad command line format|"),
            // A read with `u` does not mark the item as fetched.
            ("mg k h u|", "HD h0|"),
            ("mg k h v|", "VA 1 h0|a|"),
            ("mg k h|", "HD h1|"),
        ],
    );
}

#[test]
fn noreply_suppresses_all_replies() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    for line in [
        "flush_all noreply",
        "flush_all 0 noreply",
        "flush_all x noreply",
        "verbosity 0 noreply",
        "verbosity noreply",
        "cache_memlimit 1 noreply",
        "touch k 0 noreply",
        "incr k 1 noreply",
        "incr k x noreply",
        "delete k noreply",
        "delete k 0 noreply",
        "delete k 10 noreply",
        "set k 0 0 -1 noreply",
    ] {
        assert_eq!(client.memcached(&format!("{line}|mn|")), "MN|", "{line}");
    }
    client.memcached("set a 0 0 1|x|");
    assert_eq!(client.memcached("flush_all noreply|get a|"), "END|");
    client.memcached("set noreply 0 0 1|x|");
    assert_eq!(client.memcached("get a noreply|"), "VALUE noreply 0 1|x|END|", "noreply is a valid key name");
    assert_eq!(client.memcached("delete noreply|"), "DELETED|");
}

#[test]
fn get_accepts_thousands_of_keys() {
    for nodes in [1, 3] {
        let cluster = Cluster::new(nodes);
        let mut client = cluster.client(0, ListenerKind::Memcached);
        let keys: Vec<String> = (0..6000).map(|n| format!("fragment/views/products/{n:0>40}")).collect();
        for key in &keys {
            assert_eq!(client.memcached(&format!("set {key} 0 0 1|x|")), "STORED|");
        }
        let line = format!("get {}\r\n", keys.join(" "));
        let values: String = keys.iter().map(|key| format!("VALUE {key} 0 1\r\nx\r\n")).collect();
        let expected = format!("{values}END\r\n").into_bytes();
        assert!(client.send(line.as_bytes()) == expected, "{nodes} nodes");
        // Send it again in socket-sized chunks.
        let replies: Vec<u8> = line.as_bytes().chunks(16 << 10).flat_map(|chunk| client.send(chunk)).collect();
        assert!(replies == expected, "{nodes} nodes, in chunks");
    }
}

#[test]
fn failed_set_removes_the_old_value() {
    let cluster = Cluster::new(1);
    let mut metadata = fixture::metadata(1);
    let default = metadata.namespaces.values_mut().next().expect("the default namespace exists");
    (default.eviction, default.memory_max_bytes) = (dcache_protocol::Eviction::None, Some(2 << 20));
    cluster.publish(&metadata);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let long = "x".repeat(4 << 20);
    let refused = "SERVER_ERROR out of memory storing object|";
    for (verb, left) in
        [("set a 0 0", "END|"), ("add a 0 0", "VALUE a 0 3|old|END|"), ("append a 0 0", "VALUE a 0 3|old|END|")]
    {
        assert_eq!(client.memcached("set a 0 0 3|old|"), "STORED|");
        assert_eq!(client.memcached(&format!("{verb} {}|{long}|", long.len())), refused, "{verb}");
        assert_eq!(client.memcached("get a|"), left, "{verb}");
    }
    client.memcached("set a 0 0 3|old|");
    assert_eq!(client.memcached(&format!("ms a {}|{long}|", long.len())), refused);
    assert_eq!(client.memcached("get a|"), "END|");
    // A value above the maximum size is rejected before its data is read.
    client.memcached("set a 0 0 3|old|");
    assert_eq!(client.memcached("set a 0 0 600000000|"), "SERVER_ERROR object too large for cache|");
    assert_eq!(cluster.client(0, ListenerKind::Memcached).memcached("get a|"), "END|");
}

#[test]
fn http_requests_are_rejected() {
    let cluster = Cluster::new(1);
    for line in ["GET / HTTP/1.1", "PUT /some/page HTTP/1.0", "DELETE HTTP/1.1"] {
        let mut client = cluster.client(0, ListenerKind::Memcached);
        assert_eq!(client.memcached(&format!("{line}|set a 0 0 1|x|")), "", "{line}");
        assert!(client.closed);
    }
    assert_eq!(cluster.client(0, ListenerKind::Memcached).memcached("get a|"), "END|");
}

#[test]
fn flush_all_can_be_delayed() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let keys: Vec<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
    let set_all = |client: &mut Caller<'_>| {
        keys.iter().for_each(|key| assert_eq!(client.memcached(&format!("set {key} 0 0 1|x|")), "STORED|"));
    };
    let count =
        |client: &mut Caller<'_>| client.memcached(&format!("get {}|", keys.join(" "))).matches("VALUE").count();
    set_all(&mut client);
    assert_eq!(client.memcached("flush_all 10|"), "OK|");
    fixture::pass(Duration::from_secs(9));
    cluster.exchange_interests();
    set_all(&mut client);
    assert_eq!(count(&mut client), 3);
    fixture::pass(Duration::from_secs(1));
    cluster.exchange_interests();
    assert_eq!(count(&mut client), 0, "keys written during the delay are also flushed, on every node");
    set_all(&mut client);
    fixture::pass(Duration::from_secs(20));
    cluster.exchange_interests();
    assert_eq!(count(&mut client), 3, "once");
    assert_eq!(client.memcached("flush_all 5|flush_all|"), "OK|OK|");
    set_all(&mut client);
    fixture::pass(Duration::from_secs(6));
    cluster.exchange_interests();
    assert_eq!(count(&mut client), 3, "a later flush_all cancels the delayed one");
    assert_eq!(client.memcached("flush_all x|"), "CLIENT_ERROR invalid exptime argument|");
}

/// Runs `stats` and returns the values by name.
fn stats_of(client: &mut Caller<'_>, kind: &str) -> std::collections::BTreeMap<String, String> {
    let reply = client.memcached(&format!("stats{kind}|"));
    let lines = reply.split('|').filter_map(|line| line.strip_prefix("STAT ")?.split_once(' '));
    lines.map(|(name, value)| (name.to_string(), value.to_string())).collect()
}

#[test]
fn stats_count_each_operation() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let script = "set a 0 0 1|1|get a none|incr a 2|decr a 1|incr none 1|decr none 1|touch a 9|touch none 9|gat 9 a|\
                  cas a 0 0 1 5|x|cas none 0 0 1 5|x|delete none|set e 0 1 1|x|";
    client.memcached(script);
    let id = client.memcached("gets a|").split(['|', ' ']).nth(4).expect("an id").to_string();
    assert_eq!(client.memcached(&format!("cas a 0 0 1 {id}|y|")), "STORED|");
    fixture::pass(Duration::from_secs(2));
    assert_eq!(client.memcached("get e|delete a|"), "END|DELETED|");
    let expected = [
        ("cmd_get", "4"),
        ("get_hits", "2"),
        ("get_misses", "2"),
        ("get_expired", "1"),
        ("cmd_set", "5"),
        ("cas_hits", "1"),
        ("cas_misses", "1"),
        ("cas_badval", "1"),
        ("incr_hits", "1"),
        ("incr_misses", "1"),
        ("decr_hits", "1"),
        ("decr_misses", "1"),
        ("touch_hits", "2"),
        ("touch_misses", "1"),
        ("cmd_touch", "3"),
        ("delete_hits", "1"),
        ("delete_misses", "1"),
        ("curr_items", "0"),
        ("cmd_flush", "0"),
        ("curr_connections", "1"),
    ];
    let stats = stats_of(&mut client, "");
    for (name, value) in expected {
        assert_eq!(stats.get(name).map(String::as_str), Some(value), "{name}");
    }
    assert_eq!(client.memcached("stats reset|"), "RESET|");
    client.memcached("set b 0 0 3|abc|flush_all|set b 0 0 3|abc|");
    let stats = stats_of(&mut client, "");
    let now = ["cmd_get", "cmd_set", "cas_hits", "cmd_flush", "total_items", "curr_items", "bytes"];
    assert_eq!(now.map(|name| stats[name].as_str()), ["0", "2", "0", "1", "2", "1", "4"]);
}

#[test]
fn stats_supports_common_subcommands() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(stats_of(&mut client, " slabs")["active_slabs"], "0");
    client.memcached("set user:1 0 100 3|abc|set plain 0 0 1|x|");
    assert_eq!(stats_of(&mut client, " items")["items:1:number"], "2");
    assert_eq!(stats_of(&mut client, " slabs")["1:used_chunks"], "2");
    let settings = stats_of(&mut client, " settings");
    assert_eq!((&*settings["maxbytes"], &*settings["maxconns"], &*settings["evictions"]), ("67108864", "100", "on"));
    assert!(stats_of(&mut client, " conns").values().any(|value| value.starts_with("tcp:192.0.2.1:")));
    play(
        &mut client,
        &[
            ("stats sizes|", "STAT sizes_status disabled|END|"),
            ("stats bogus|", "ERROR|"),
            ("stats detail dump|", "END|"),
            ("stats detail on|", "OK|"),
            ("get user:1 user:2 plain|", "VALUE user:1 0 3|abc|VALUE plain 0 1|x|END|"),
            ("set user:3 0 0 1|x|", "STORED|"),
            ("delete user:3|", "DELETED|"),
            ("stats detail dump|", "PREFIX user get 2 hit 1 set 1 del 1|END|"),
            ("stats detail off|get user:1|", "OK|VALUE user:1 0 3|abc|END|"),
            ("stats detail dump|", "PREFIX user get 2 hit 1 set 1 del 1|END|"),
            ("stats detail|", "CLIENT_ERROR usage: stats detail on|off|dump|"),
        ],
    );
}

#[test]
fn keys_can_be_listed() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut redis = cluster.client(0, ListenerKind::Gateway);
    redis.run("HSET hash f v");
    let keys: Vec<String> = (0..3000).map(|number| format!("key {number}%")).collect();
    for key in &keys {
        assert_eq!(redis.call(&["SET", key, "abc"]), "+OK\r\n");
    }
    let mut listed: Vec<String> = Vec::new();
    for node in 0..3 {
        let list = cluster.client(node, ListenerKind::Memcached).memcached("lru_crawler metadump all|mn|");
        let list = list.strip_suffix("END|MN|").expect("the listing ends before the next reply");
        listed.extend(list.lines().map(|line| {
            let (key, rest) = line.strip_prefix("key=").and_then(|line| line.split_once(' ')).expect("a key");
            assert!(rest.starts_with("exp=-1 la=") && rest.contains(" cls=1 size="), "{line}");
            key.replace("%20", " ").replace("%25", "%")
        }));
    }
    listed.sort();
    let mut expected = keys;
    expected.sort();
    assert!(listed == expected, "each string key is listed once");
    client.memcached("flush_all|");
    client.memcached(&format!("set {} 0 0 3|abc|", key_of(0, 3, 0)));
    assert_eq!(client.memcached("stats cachedump 1 0|"), format!("ITEM {} [3 b; 0 s]|END|", key_of(0, 3, 0)));
    assert_eq!(client.memcached("stats cachedump 2 0|"), "END|");
    assert_eq!(client.memcached("stats cachedump 1|"), "CLIENT_ERROR bad command line|");
}

#[test]
fn cache_memlimit_changes_memory_limit() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(client.memcached("cache_memlimit 16|"), "OK|");
    assert_eq!(stats_of(&mut client, "")["limit_maxbytes"], (16 << 20).to_string());
    assert_eq!(
        cluster.client(0, ListenerKind::Gateway).request("CONFIG GET maxmemory"),
        "*2|$9|maxmemory|$8|16777216|"
    );
    assert_eq!(client.memcached("cache_memlimit 4|"), "MEMLIMIT_TOO_SMALL cannot set maxbytes to less than 8m|");
    let expected = client.memcached("cache_memlimit 100000|");
    assert!(expected.starts_with("MEMLIMIT_ADJUST_FAILED this node has 67108864 bytes"), "{expected}");
    assert_eq!(client.memcached("cache_memlimit x|"), "ERROR|");
}

#[test]
fn only_one_client_wins_the_refresh_lease() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    play(
        &mut client,
        &[
            ("mg a N30 v t|", "VA 0 t30 W||"),
            ("mg a N30 v t|", "VA 0 t30 Z||"),
            ("mg a v|", "VA 0 Z||"),
            ("ms a 3 T90|new|", "HD|"),
            ("mg a N30 v t|", "VA 3 t90|new|"),
            // If the item expires soon, one client wins the lease to refresh it early.
            ("mg a R30 v|", "VA 3|new|"),
            ("mg a R100 v|", "VA 3 W|new|"),
            ("mg a R100 v|", "VA 3 Z|new|"),
            // A stale item is still returned, and one client wins the lease to refresh it.
            ("ms a 3 E50|old|", "HD|"),
            ("md a I T30|", "HD|"),
            ("mg a v t|", "VA 3 t30 X W|old|"),
            ("mg a v t|", "VA 3 t30 Z X|old|"),
            ("ms a 4 I C1|late|", "HD|"),
            ("mg a v t|", "VA 4 t30 Z X|late|"),
            ("ms a 4|next|", "HD|"),
            ("mg a v|", "VA 4|next|"),
            // A write with an outdated CAS ID is stored as stale.
            ("ms a 3 E60|one|", "HD|"),
            ("ms a 3 C59 I|two|", "HD|"),
            ("mg a v|", "VA 3 X W|two|"),
            ("md a x|", "HD|"),
            ("mg a v s|", "VA 0 s0||"),
        ],
    );
    // If the winner never stores a value, its lease expires and another client wins.
    play(&mut client, &[("mg b N90 v|", "VA 0 W||"), ("mg b N90 v|", "VA 0 Z||")]);
    fixture::pass(Duration::from_secs(10));
    play(&mut client, &[("mg b N90 v|", "VA 0 W||"), ("mg b N90 v|", "VA 0 Z||")]);
    fixture::pass(Duration::from_secs(100));
    assert_eq!(client.memcached("mg none v|"), "EN|");
}

#[test]
fn any_node_serves_any_key() {
    let cluster = Cluster::new(3);
    let keys: Vec<String> = (0..3).map(|node| key_of(node, 3, 0)).collect();
    let mut client = cluster.client(0, ListenerKind::Memcached);
    for key in &keys {
        assert_eq!(client.memcached(&format!("set {key} 3 0 1|x|")), "STORED|");
        assert_eq!(client.memcached(&format!("set {key} 3 0 1 noreply|x|mn|")), "MN|");
    }
    let mut other = cluster.client(1, ListenerKind::Memcached);
    let values: String = keys.iter().map(|key| format!("VALUE {key} 3 1|x|")).collect();
    assert_eq!(other.memcached(&format!("get {} none {} {}|", keys[0], keys[1], keys[2])), format!("{values}END|"));
    assert_eq!(other.memcached(&format!("mg {} v q|mn|", keys[2])), "VA 1|x|MN|");
    assert_eq!(other.memcached("flush_all|"), "OK|");
    assert_eq!(client.memcached(&format!("get {}|", keys[1])), "END|");
    assert!(cluster.nodes.iter().all(|node| node.items() == 0));
    cluster.broken.borrow_mut().insert(fixture::id(1), dcache_state::sub_request::ForwardError::Unreachable);
    assert!(client.memcached(&format!("get {}|", keys[1])).starts_with("SERVER_ERROR CLUSTERDOWN "));
    cluster.broken.borrow_mut().clear();
    let mut moved = fixture::metadata(3);
    moved.epoch.0 += 1;
    moved.table.iter_mut().for_each(|partition| *partition = fixture::held_by(2));
    cluster.nodes[1].publish(std::sync::Arc::new(moved.clone()), None);
    cluster.nodes[2].publish(std::sync::Arc::new(moved), None);
    client.memcached(&format!("set {} 0 0 1|y|", keys[2]));
    assert_eq!(client.memcached(&format!("get {}|", keys[2])), format!("VALUE {} 0 1|y|END|", keys[2]));
}

#[test]
fn parser_handles_split_and_random_input() {
    let cluster = Cluster::new(1);
    let script = b"set a 1 0 5\r\nab\r\nc\r\nget a\r\nmg a v\r\nincr a 1\r\n";
    let expected =
        "STORED|VALUE a 1 5|ab|c|END|VA 5|ab|c|CLIENT_ERROR cannot increment or decrement non-numeric value|";
    for cut in 0..script.len() {
        let mut client = cluster.client(0, ListenerKind::Memcached);
        let replies = [client.send(&script[..cut]), client.send(&script[cut..])].concat();
        assert_eq!(String::from_utf8_lossy(&replies).replace("\r\n", "|"), expected, "cut at {cut}");
        drop(client);
    }
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(client.memcached("set a 0 0 600000000|xyz|"), "SERVER_ERROR object too large for cache|");
    assert_eq!(client.memcached("get a|"), "", "the input is discarded as part of the oversized value");
    let mut client = cluster.client(0, ListenerKind::Memcached);
    assert_eq!(client.memcached(&format!("{}|", "x".repeat(70_000))), "CLIENT_ERROR line too long|");
    assert!(client.closed);
    let mut state = 7_u64;
    for _ in 0..2000 {
        let mut client = cluster.client(0, ListenerKind::Memcached);
        let args = [
            "get", "set", "ms", "mg", "md", "ma", "cas", "a", " ", "0", "1", "\r\n", "x", "T", "N5", "I", "b", "\0",
            "-1", "noreply",
        ];
        let text: String = (0..12)
            .map(|_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                args[(state >> 40) as usize % args.len()].to_string() + if state >> 63 == 0 { " " } else { "" }
            })
            .collect();
        client.send(text.as_bytes());
    }
}

#[test]
fn long_unterminated_line_is_rejected_except_for_get() {
    let cluster = Cluster::new(1);
    for (begin, is_client) in [("incr", false), ("", false), ("get", true), ("  gets", true)] {
        let mut client = cluster.client(0, ListenerKind::Memcached);
        let (input, mut out) = (format!("{begin}{}", " ".repeat(3000)), Vec::new());
        let advance = client.session.advance(&client.node, input.as_bytes(), &mut out);
        assert_eq!(matches!(advance.step, Step::NeedInput { .. }), is_client, "{begin}: {:?}", advance.step);
        assert_eq!(out, b"");
    }
}

#[test]
fn memcached_requests_appear_in_traces_and_errors() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let filter = dcache_protocol::trace::TraceFilter::default();
    assert!(node.traced(1, filter.clone()).items.is_empty());
    client.memcached("set k 0 0 6|secret|get k|get k other|incr k 1|delete k|nonsense|");
    let shown: Vec<String> = node.traced(1, filter).items.into_iter().map(|item| item.request).collect();
    assert_eq!(shown, ["SET k <6 B>", "GET k", "MGET k other", "INCRBY k", "DEL k"]);
    let errors = node.client_errors().items;
    let kinds: Vec<(&str, u64)> = errors.iter().map(|row| (row.kind.as_str(), row.count)).collect();
    assert!(kinds.contains(&("CLIENT_ERROR", 1)) && kinds.contains(&("ERROR", 1)), "{kinds:?}");
}

#[test]
fn dumps_escape_line_breaks_in_keys() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    // The key is "a\r\n:b".
    client.send(b"stats detail on\r\nms YQ0KOmI= 1 b\r\nx\r\n");

    assert_eq!(client.send(b"stats cachedump 1 0\r\n"), b"ITEM a%0D%0A:b [1 b; 0 s]\r\nEND\r\n");
    assert_eq!(client.send(b"stats detail dump\r\n"), b"PREFIX a%0D%0A get 0 hit 0 set 1 del 0\r\nEND\r\n");
}

#[test]
fn gat_checks_its_expiry_before_any_key() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);

    assert_eq!(client.memcached("gat soon a b|"), "CLIENT_ERROR invalid exptime argument|");
    assert_eq!(client.memcached("gats 5|"), "END|");
}

/// Returns the CAS ID that `gets` reports for `key`.
fn token_of(client: &mut Caller<'_>, key: &str) -> u64 {
    let reply = client.memcached(&format!("gets {key}|"));
    reply.split(['|', ' ']).nth(4).and_then(|id| id.parse().ok()).expect(&reply)
}

#[test]
fn rewriting_the_same_value_outdates_its_token() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Memcached);

    for (number, rewrite) in
        ["set K 0 0 1|7|", "delete K|add K 0 0 1|7|", "incr K 1|decr K 1|", "ms K 1|7|"].iter().enumerate()
    {
        let key = key_of(number % 3, 3, number);
        client.memcached(&format!("set {key} 0 0 1|7|"));
        let token = token_of(&mut client, &key);

        client.memcached(&rewrite.replace('K', &key));
        assert_eq!(client.memcached(&format!("cas {key} 0 0 1 {token}|8|")), "EXISTS|", "{rewrite}");

        let token = token_of(&mut client, &key);
        assert_eq!(client.memcached(&format!("touch {key} 100|cas {key} 0 0 1 {token}|8|")), "TOUCHED|STORED|");
    }
}

#[test]
fn any_redis_write_outdates_the_token() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut redis = cluster.client(0, ListenerKind::Gateway);

    for write in [
        "SET k 7",
        "SET k 7 KEEPTTL",
        "MSET k 7",
        "GETSET k 7",
        "INCRBY k 0",
        "SETRANGE k 0 7",
        "APPEND k \"\"",
        "BITFIELD k SET u8 0 56\r\nBITFIELD k SET u8 0 55",
        "DEL k\r\nSET k 7",
        "RENAME k other\r\nRENAME other k",
        "COPY k other\r\nCOPY other k REPLACE",
        "MOVE k 1\r\nSELECT 1\r\nMOVE k 0\r\nSELECT 0",
    ] {
        client.memcached("set k 5 0 1|7|");

        // The second token is that of a string which a Redis client has written.
        for _ in 0..2 {
            let token = token_of(&mut client, "k");
            redis.run(write);

            let replies = client.memcached(&format!("cas k 0 0 1 {token}|8|cas k 0 0 1 0|8|get k|"));
            assert_eq!(replies, "EXISTS|EXISTS|VALUE k 0 1|7|END|", "{write}");
            assert!(token_of(&mut client, "k") > token, "{write}");
        }
    }
}

#[test]
fn token_survives_what_keeps_the_value() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let mut redis = cluster.client(0, ListenerKind::Gateway);

    for request in ["GET k", "EXPIRE k 100", "GETEX k PERSIST", "SET k 8 NX", "COPY k other"] {
        redis.run("SET k 7 EX 50");
        let token = token_of(&mut client, "k");
        redis.run(request);
        assert_eq!(client.memcached(&format!("cas k 5 50 1 {token}|7|")), "STORED|", "{request}");

        let token = token_of(&mut client, "k");
        redis.run(request);
        assert_eq!(client.memcached("mg k f c|"), format!("HD f5 c{token}|"), "{request}");
    }
    assert_eq!(client.node.items(), 2, "an item is one entry");
}

#[test]
fn rollback_restores_flags_and_token() {
    for level in [dcache_protocol::level::LEVEL_OLDEST, dcache_protocol::LEVEL] {
        let mut metadata = fixture::metadata(1);
        metadata.level = level;
        let cluster = Cluster::of(vec![fixture::node(0, &metadata)]);
        cluster.publish(&metadata);

        let mut client = cluster.client(0, ListenerKind::Memcached);
        let mut redis = cluster.client(0, ListenerKind::Gateway);
        client.memcached("set k 5 0 1|7|");
        let before = client.memcached("gets k|");

        for write in ["SET k 7", "SET k 8", "APPEND k 0", "DEL k", "EXPIRE k 1"] {
            let node = &cluster.nodes[0];
            let undone = node.replicator().all_or_nothing(false, &mut Default::default(), |_| {
                assert!(!redis.run(write).starts_with('-'), "{write}");
                Err(dcache_protocol::error::WireError::OutOfMemory)
            });

            assert!(undone.is_err());
            assert_eq!(client.memcached("gets k|"), before, "{write} at level {level}");
            assert_eq!(node.items(), 1);
        }
    }
}

#[test]
fn only_an_older_token_stores_a_stale_value() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    client.memcached("set k 0 0 1|a|");
    let old = token_of(&mut client, "k");
    client.memcached("set k 0 0 1|b|");
    let future = token_of(&mut client, "k") + 1;

    assert_eq!(client.memcached(&format!("ms k 1 I C{future}|c|mg k v|")), "EX|VA 1|b|");
    assert_eq!(client.memcached(&format!("ms k 1 I C{old}|c|mg k v|")), "HD|VA 1 X W|c|");
}

#[test]
fn meta_flags_combine_as_in_memcached() {
    let cluster = Cluster::new(1);
    play(
        &mut cluster.client(0, ListenerKind::Memcached),
        &[("ma n N100 T5 t|", "HD t5|"), ("ms e 1 T100|x|md e x|mg e t s|", "HD|HD|HD t-1 s0|")],
    );

    assert!(cluster.client(0, ListenerKind::Memcached).memcached("me bg== b|").starts_with("ME bg== exp="));
}

#[test]
fn item_keeps_its_flags_until_it_is_evicted() {
    let mut metadata = fixture::metadata(1);
    let namespace = metadata.namespaces.get_mut(dcache_protocol::namespace::DEFAULT).expect("it always exists");
    namespace.memory_max_bytes = Some(1 << 20);

    let cluster = Cluster::of(vec![fixture::node(0, &metadata)]);
    let mut client = cluster.client(0, ListenerKind::Memcached);
    let value = "v".repeat(500);

    let mut misses = 0;
    for number in 0..10_000 {
        assert_eq!(client.memcached(&format!("set k{number} 5 0 500|{value}|")), "STORED|");

        for read in [number % 10, number / 2] {
            let reply = client.memcached(&format!("mg k{read} f|"));
            assert!(reply == "HD f5|" || reply == "EN|", "k{read} after {number} writes: {reply}");
            misses += usize::from(reply == "EN|");
        }
    }
    assert!(misses > 0, "nothing was evicted");
}
