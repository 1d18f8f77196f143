//! Lua scripts and functions on real nodes: endless scripts, `SCRIPT KILL`, the time limit, `EVALSHA` through any node,
//! and libraries that reach all nodes and survive a restart.

use dcache_harness::history::formed;
use dcache_harness::partitions;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, key_of, send, status, wait_until};
use std::io::{Write, read_to_string};
use std::net::TcpStream;
use std::path::Path;
use std::time::{Duration, Instant};

#[test]
fn endless_script_blocks_only_its_slot_until_killed() {
    let home = Home::exclusive();
    let node = Node::start(&home, "n1", &[]);
    let mut endless = RespClient::connect(&node.gateway);
    let mut other = RespClient::connect(&node.gateway);
    assert_eq!(other.request(&["CONFIG", "SET", "busy-reply-threshold", "300"]), "+OK\r\n");
    endless.send(&request(&["EVAL", "while true do pcall(function() while true do end end) end", "1", "held"]));
    wait_until("the slot to be busy", || {
        let reply = other.request(&["GET", "held"]);
        (reply == "-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n")
            .then_some(())
    });
    let begun = Instant::now();
    for n in 0..dcache_harness::sized(20, 1000) {
        assert_eq!(other.request(&["SET", &format!("free:{n}"), "1"]), "+OK\r\n");
        let keys = format!("free:{n}");
        assert_eq!(other.request(&["EVAL", "return redis.call('incr', KEYS[1])", "1", &keys]), ":2\r\n");
    }
    assert!(begun.elapsed() < Duration::from_secs(8), "the requests took {:?}", begun.elapsed());
    assert_eq!(other.request(&["SCRIPT", "KILL"]), "+OK\r\n");
    let reply = String::from_utf8(endless.reply()).unwrap();
    assert!(reply.starts_with("-ERR Script killed by user with SCRIPT KILL."), "{reply}");
    assert_eq!(other.request(&["SET", "held", "1"]), "+OK\r\n");
    assert!(other.request(&["SCRIPT", "KILL"]).starts_with("-NOTBUSY"));
}

#[test]
fn unkillable_script_is_undone_at_the_time_limit() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut endless = RespClient::connect(&node.gateway);
    let mut other = RespClient::connect(&node.gateway);

    // Until it has written, the script can still be killed.
    let script = "redis.call('set', KEYS[1], 1) redis.log(redis.LOG_WARNING, 'has written') while true do end";
    endless.send(&request(&["EVAL", script, "1", "held"]));
    wait_until("the script has written", || node.log().contains("has written").then_some(()));
    let reply = wait_until("the script counts as long-running", || {
        Some(other.request(&["SCRIPT", "KILL"])).filter(|reply| !reply.starts_with("-NOTBUSY"))
    });
    assert!(reply.starts_with("-UNKILLABLE"), "{reply}");

    assert_eq!(other.request(&["CONFIG", "SET", "script-time-max", "1500"]), "+OK\r\n");
    let reply = String::from_utf8(endless.reply()).unwrap();
    assert!(reply.starts_with("-ERR Script stopped: it ran longer than script-time-max"), "{reply}");
    assert_eq!(other.request(&["GET", "held"]), "$-1\r\n");
}

#[test]
fn scripts_are_routed_and_cached_cluster_wide() {
    let home = Home::new();
    let nodes = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[]));
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: sums\npartitions: {}\nnodes:\n{list}", partitions()));
    nodes[0].ok(&home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    let status = status(&home, &nodes[0]);
    let mut clients: Vec<RespClient> = nodes.iter().map(|node| RespClient::connect(&node.gateway)).collect();
    let script = "redis.call('set', KEYS[1], ARGV[1]) return redis.call('get', KEYS[1])";
    let keys = ["n1", "n2", "n3"].map(|name| key_of(&status, name, "scripted"));
    assert_eq!(clients[0].request(&["EVAL", script, "1", &keys[0], "by sum"]), "$6\r\nby sum\r\n");
    let sum = clients[1].request(&["SCRIPT", "LOAD", "return 'another'"]);
    let sum = sum.split("\r\n").nth(1).unwrap().to_string();
    assert_eq!(clients[2].request(&["EVALSHA", &sum, "1", &keys[1]]), "$7\r\nanother\r\n");
    let known = clients[0].request(&["EVAL", "return redis.sha1hex(ARGV[1])", "0", script]);
    let known = known.split("\r\n").nth(1).unwrap().to_string();
    for client in &mut clients {
        for key in &keys {
            assert_eq!(client.request(&["EVALSHA", &known, "1", key, "by sum"]), "$6\r\nby sum\r\n");
        }
    }
    // Pipelined scripts get their replies in order, interleaved with the client's other requests.
    let mut all = Vec::new();
    for n in 0..200 {
        let key = &keys[n % 3];
        all.extend(request(&[
            "EVAL",
            "return redis.call('incr', KEYS[1] .. ARGV[1]) and ARGV[2]",
            "1",
            key,
            "",
            &n.to_string(),
        ]));
        all.extend(request(&["SET", key, &n.to_string()]));
    }
    assert_eq!(clients[1].request(&["DEL", &keys[0], &keys[1], &keys[2]]), ":3\r\n");
    clients[1].send(&all);
    for n in 0..200usize {
        let text = n.to_string();
        assert_eq!(String::from_utf8(clients[1].reply()).unwrap(), format!("${}\r\n{text}\r\n", text.len()));
        assert_eq!(clients[1].reply(), b"+OK\r\n");
    }
}

fn stop(node: &mut Node) {
    send("TERM", node.process.id());
    assert_eq!(node.process.wait(), 0);
}

#[test]
fn library_reaches_all_nodes_and_survives_restart() {
    let home = Home::new();
    let mut nodes = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[]));
    let list: String = nodes.iter().map(|node| format!("  - peers: {}\n", node.peers)).collect();
    let file = home.file("cluster.yaml", format!("name: functions\npartitions: {}\nnodes:\n{list}", partitions()));
    nodes[0].ok(&home, &["cluster", "init", "-f", &file.to_string_lossy(), "--yes"]);
    let status = status(&home, &nodes[0]);
    let keys = ["n1", "n2", "n3"].map(|name| key_of(&status, name, "counted"));
    let library = |step: u8| {
        format!(
            "#!lua name=counters\nredis.register_function('count', function(keys) return redis.call('incrby', keys[1], {step}) end)"
        )
    };
    let mut first = RespClient::connect(&nodes[0].gateway);
    assert_eq!(first.request(&["FUNCTION", "LOAD", &library(1)]), "$8\r\ncounters\r\n");
    // The node that replied has the library already. The other nodes receive it shortly afterwards.
    assert_eq!(first.request(&["FCALL", "count", "1", &keys[0]]), ":1\r\n");
    let mut second = RespClient::connect(&nodes[1].gateway);
    wait_until("the second node to know the function", || {
        (first.request(&["FCALL", "count", "1", &keys[1]]) == ":1\r\n").then_some(())
    });
    assert_eq!(second.request(&["FCALL", "count", "1", &keys[1]]), ":2\r\n");
    let exists = "-ERR Library 'counters' already exists\r\n";
    assert_eq!(second.request(&["FUNCTION", "LOAD", &library(1)]), exists);

    stop(&mut nodes[2]);
    let restarted = nodes[2].again(&home, Path::new(dcache_harness::binary()));
    nodes[2] = restarted;
    let mut third = RespClient::connect(&nodes[2].gateway);
    wait_until("the third node to serve", || {
        let reply = third.request(&["FCALL", "count", "1", &keys[2]]);
        reply.starts_with(':').then_some(())
    });
    assert_eq!(third.request(&["FUNCTION", "LOAD", "REPLACE", &library(10)]), "$8\r\ncounters\r\n");
    wait_until("the other nodes to have the new library", || {
        let before: i64 = second.request(&["GET", &keys[1]]).split("\r\n").nth(1).and_then(|text| text.parse().ok())?;
        let after = first.request(&["FCALL", "count", "1", &keys[1]]);
        (after == format!(":{}\r\n", before + 10)).then_some(())
    });
    assert_eq!(second.request(&["FUNCTION", "FLUSH"]), "+OK\r\n");
    assert_eq!(second.request(&["FCALL", "count", "1", &keys[1]]), "-ERR Function not found\r\n");
}

#[test]
fn standalone_node_persists_libraries_and_kills_functions() {
    let home = Home::new();
    let mut node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let library = "#!lua name=lib\nredis.register_function('endless', function() while true do end end)
redis.register_function('one', function() return 1 end)";
    assert_eq!(client.request(&["FUNCTION", "LOAD", library]), "$3\r\nlib\r\n");
    stop(&mut node);
    let node = node.again(&home, Path::new(dcache_harness::binary()));
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["FCALL", "one", "0"]), ":1\r\n");
    assert_eq!(client.request(&["SET", "held", "1"]), "+OK\r\n");
    let late = "#!lua name=late\nwhile true do end";
    assert_eq!(
        client.request(&["FUNCTION", "LOAD", late]),
        "-ERR Error registering functions: ERR FUNCTION LOAD timeout\r\n"
    );
    let mut endless = RespClient::connect(&node.gateway);
    endless.send(&request(&["FCALL", "endless", "1", "held"]));
    wait_until("the endless function is killed", || (client.request(&["FUNCTION", "KILL"]) == "+OK\r\n").then_some(()));
    let reply = String::from_utf8(endless.reply()).unwrap();
    assert!(reply.starts_with("-ERR Script killed by user with FUNCTION KILL."), "{reply}");
}

/// A short script may run on the client's worker or on another thread. Replies must be in request order either way: on
/// a standalone node, on replicated `strong` partitions, and through a gateway for remote keys.
#[test]
fn pipelined_scripts_and_commands_reply_in_order() {
    let home = Home::new();
    let alone = Node::start(&home, "alone", &[]);
    assert_replies_in_order(&alone.gateway, &["a", "b", "c"].map(String::from));
    let nodes = ["n1", "n2", "n3"].map(|name| Node::start(&home, name, &[]));
    let nodes = formed(&home, nodes.into(), 1);
    let status = status(&home, &nodes[0]);
    let keys = ["n1", "n2", "n3"].map(|name| key_of(&status, name, "s:ordered"));
    for node in &nodes {
        assert_replies_in_order(&node.gateway, &keys);
    }
}

/// Covers a race: a script can find its slot locked, then find it free a moment later and run on the client's worker
/// after all.
#[test]
#[cfg(feature = "volume")]
fn contending_short_scripts_all_get_replies() {
    const CLIENTS: usize = 8;
    let pipelines = 200;
    let home = Home::new();
    let node = Node::start(&home, "alone", &["--workers", "2"]);
    let count = |client: usize| {
        let mut connection = RespClient::connect(&node.gateway);
        for round in 0..pipelines {
            let script = |at| {
                request(&[
                    "EVAL",
                    "return redis.call('incr', KEYS[1])",
                    "1",
                    &format!("k{}", (client + round + at) % 8),
                ])
            };
            connection.send(&(0..16).flat_map(script).collect::<Vec<u8>>());
            (0..16).for_each(|_| assert!(connection.reply().starts_with(b":")));
        }
    };
    std::thread::scope(|scope| (0..CLIENTS).for_each(|client| _ = scope.spawn(move || count(client))));
    assert_eq!(
        RespClient::connect(&node.gateway).request(&["GET", "k0"]),
        format!("$4\r\n{}\r\n", CLIENTS * pipelines * 2)
    );
}

fn assert_replies_in_order(address: &str, keys: &[String; 3]) {
    let mut client = RespClient::connect(address);
    let up = "return redis.call('incrby', KEYS[1], ARGV[1])";
    let shown = "return {KEYS[1], ARGV[1]}";
    for key in keys {
        assert_eq!(client.request(&["SET", key, "0"]), "+OK\r\n");
    }
    let (mut sums, mut pipeline, mut expected) = ([0u64; 3], Vec::new(), Vec::new());
    for number in 1..=400u64 {
        let of = (number as usize * 7 / 3) % 3;
        let (key, text) = (&keys[of], number.to_string());
        let args: Vec<&str> = match number % 8 {
            0 | 1 => vec!["EVAL", up, "1", key, &text],
            2 => vec!["INCRBY", key, &text],
            3 => vec!["ECHO", &text],
            4 => vec!["EVAL", shown, "1", key, &text],
            5 => vec!["EVAL", up, "1", key],
            6 => vec!["EVALSHA", "ffffffffffffffffffffffffffffffffffffffff", "1", key],
            _ => vec!["LPUSH", key, &text],
        };
        let reply = match number % 8 {
            0..=2 => {
                sums[of] += number;
                format!(":{}\r\n", sums[of])
            }
            3 => format!("${}\r\n{text}\r\n", text.len()),
            4 => format!("*2\r\n${}\r\n{key}\r\n${}\r\n{text}\r\n", key.len(), text.len()),
            5 => "-ERR Lua redis lib command arguments must be strings or integers".into(),
            6 => "-NOSCRIPT".into(),
            _ => "-WRONGTYPE".into(),
        };
        pipeline.extend(request(&args));
        expected.push((args.join(" "), reply));
    }
    client.send(&pipeline);
    for (request, expected) in expected {
        let reply = String::from_utf8(client.reply()).unwrap();
        assert!(reply.starts_with(&expected), "{request}: {reply} instead of {expected}");
    }
}

#[test]
fn script_that_polls_time_terminates() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let script = "local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end \
                  local later = now() + 0.05 while now() < later do end return 1";
    assert_eq!(RespClient::connect(&node.gateway).request(&["EVAL", script, "0"]), ":1\r\n");
}

/// Lua code that recurses until it reaches a depth limit, and a part of the resulting error.
const DEEP_CALLS: &[(&str, &str)] = &[
    ("local t = {} t[1] = t cjson.encode_max_depth(1e6) cjson.encode(t)", "excessive depth"),
    // An object takes two of Lua's 8,000 stack slots per level, which run out just before the depth limit.
    ("local t = {} t.a = t cjson.encode_max_depth(1e6) cjson.encode(t)", "out of Lua stack"),
    (r#"cjson.decode_max_depth(1e6) cjson.decode(('{"a":'):rep(1e4))"#, "out of Lua stack"),
    ("cjson.decode_max_depth(1e6) cjson.decode(('['):rep(1e4))", "too many nested"),
    (r"cmsgpack.unpack(('\145'):rep(1e4))", "nested too deeply"),
    (r"cmsgpack.unpack(('\129\1'):rep(1e4))", "nested too deeply"),
    ("string.find('a', ('a-'):rep(1e4))", "pattern too complex"),
    ("string.find('a', ('a*'):rep(1e4))", "pattern too complex"),
    ("assert(loadstring(('function f() '):rep(1e3)))", "too many syntax levels"),
    ("local function f() error(select(2, pcall(f)), 0) end f()", "stack overflow"),
    ("local function f() string.gsub('a', 'a', f) end f()", "stack overflow"),
    ("local function f() table.sort({1, 2}, f) end f()", "stack overflow"),
    ("local function f() coroutine.wrap(f)() end f()", "stack overflow"),
    ("return setmetatable({}, {__index = function(t, k) return t[k] end}).a", "stack overflow"),
];

#[test]
fn depth_limits_fit_the_stack() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let mut check = |command: &[&str], error: &str| {
        let reply = client.request(command);
        assert!(reply.contains(error), "{command:?}: {reply}");
    };

    for (code, error) in DEEP_CALLS {
        check(&["EVAL", code, "1", "key"], error);

        // `gsub` has the largest frames of the functions that call back into the script.
        let nested = format!(
            "local depth, reason = 0
             local function descend()
               depth = depth + 1
               if depth < 190 then string.gsub('a', 'a', descend) else reason = select(2, pcall(function() {code} end)) end
             end
             descend()
             return reason"
        );
        check(&["EVAL", &nested, "1", "key"], error);
    }

    // These replies are too deep for the test client's parser.
    for cycle in ["t[1] = t", "t.set = {[t] = true}", "t.map = {a = t}"] {
        let mut stream = TcpStream::connect(&node.gateway).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        stream.write_all(&request(&["EVAL", &format!("local t = {{}} {cycle} return t"), "1", "key"])).unwrap();
        stream.write_all(&request(&["QUIT"])).unwrap();

        assert!(read_to_string(stream).unwrap().contains("reached lua stack limit"), "{cycle}");
    }

    let source = "function f() ".repeat(1000);
    check(&["SCRIPT", "LOAD", &source], "too many syntax levels");
    check(&["FUNCTION", "LOAD", &format!("#!lua name=deep\n{source}")], "too many syntax levels");
}
