//! Tests of scripts on one node and in a cluster: value conversion, errors, limits and slot locking.

mod functions;
mod here;
mod random;
mod turns;

use super::{LuaVm, Outside, STACK_BYTES};
use crate::session::Step;
use crate::tests::fixture::{self, Caller, Cluster, key_of, pass};
use dcache_protocol::resp::value::encode_request;
use dcache_state::clients::listener_kind::ListenerKind;
use std::sync::Arc;
use std::time::Duration;

fn eval(client: &mut Caller<'_>, script: &str, args: &[&str]) -> String {
    let keys = args.len().to_string();
    let all: Vec<&str> = ["EVAL", script, &keys].into_iter().chain(args.iter().copied()).collect();
    client.call(&all).replace("\r\n", "|")
}

/// Runs a test that reaches a depth limit. The fixture runs scripts on the calling thread.
fn on_script_stack(test: fn()) {
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES).spawn(test).expect("a thread");
    thread.join().expect("the test thread does not panic");
}

#[test]
fn value_conversion_matches_redis() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for (script, reply) in [
        ("return 3.99", ":3|"),
        ("return 'a'", "$1|a|"),
        ("return true", ":1|"),
        ("return false", "$-1|"),
        ("return {1,2,nil,4}", "*2|:1|:2|"),
        ("return {err='MY x'}", "-MY x|"),
        ("return redis.status_reply('fine')", "+fine|"),
        ("return redis.call('ping')", "+PONG|"),
        ("redis.call('set','k',0.1) return redis.call('get','k')", "$3|0.1|"),
        ("redis.call('set','k',1e15) return redis.call('get','k')", "$16|1000000000000000|"),
        ("return redis.call('get','none')", "$-1|"),
        ("return #KEYS + #ARGV", ":0|"),
        ("return cjson.encode({1,{},'x/y'})", "$13|[1,{},\"x\\/y\"]|"),
        ("return {unpack({1,2,3}, 2)}", "*2|:2|:3|"),
        ("return {unpack({1,2,3}, 3, 1)}", "*0|"),
        ("local a = {} for i = 1, 7999 do a[i] = 1 end return redis.call('lpush', 'l', unpack(a))", ":7999|"),
        ("return server.call('ping') == redis.call('ping')", "$-1|"),
        ("return server == redis and os.execute == nil and os.clock() >= 0", ":1|"),
        ("return redis.call('wait', 1, 0)", ":0|"),
        ("return {('k=v'):match('(%w)=(%w)')}", "*2|$1|k|$1|v|"),
        ("return {loadstring('return 1', 'name\\0d')()}", "*1|:1|"),
        ("return {struct.unpack('>I2b', struct.pack('>I2b', 258, -1))}", "*3|:258|:-1|:4|"),
        ("return cmsgpack.unpack(cmsgpack.pack({1,2,3}))[3]", ":3|"),
        ("return bit.tohex(bit.bor(1, 2^31))", "$8|80000001|"),
        (r"return cmsgpack.unpack('\207' .. string.rep('\255', 8))", ":-1|"),
        (r"return select(2, pcall(cmsgpack.unpack, '\129\192\1'))", "$18|table index is nil|"),
    ] {
        assert_eq!(eval(&mut client, script, &[]), reply, "{script}");
    }
}

#[test]
fn errors_include_source_position() {
    on_script_stack(check_error_positions);
}

fn check_error_positions() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let place = |script: &str| {
        let sum = String::from_utf8(super::cache::sum_of(script.as_bytes()).to_vec()).expect("hexadecimal");
        format!(" script: {sum}, on @user_script:1.|")
    };
    for (script, error) in [
        ("return foo", "-ERR user_script:1: Script attempted to access nonexistent global variable 'foo'"),
        ("foo = 1", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("redis.call = nil", "-ERR user_script:1: Attempt to modify a readonly table"),
        ("return redis.call('nosuch')", "-ERR Unknown Redis command called from script"),
        ("return redis.call('get')", "-ERR Wrong number of args calling Redis command from script"),
        ("return redis.call('multi')", "-ERR This Redis command is not allowed from script"),
        ("error('boom')", "-ERR user_script:1: boom"),
        ("unpack({1,2,3}, -2, 2147483647)", "-ERR user_script:1: too many results to unpack"),
        ("unpack({1,2,3}, -2147483648)", "-ERR user_script:1: too many results to unpack"),
        ("unpack({}, 2147483648, 0)", "-ERR user_script:1: too many results to unpack"),
        ("unpack({}, 0/0)", "-ERR user_script:1: too many results to unpack"),
        ("unpack(1)", "-ERR user_script:1: bad argument #1 to 'unpack' (table expected, got number)"),
        ("local _ = string.find('x', nil)", "-ERR user_script:1: bad argument #2 to 'find' (string expected, got nil)"),
        ("local _ = ('a'):rep(200000):find(('a?'):rep(200000))", "-ERR user_script:1: pattern too complex"),
        ("return cjson.decode('x')", "-ERR user_script:1: Expected value but found invalid token at character 1"),
    ] {
        assert_eq!(eval(&mut client, script, &[]), format!("{error}{}", place(script)), "{script}");
    }
    assert_eq!(
        eval(&mut client, "x x", &[]),
        "-ERR Error compiling script (new function): user_script:1: '=' expected near 'x'|"
    );
    assert_eq!(client.request("EVALSHA none 0"), "-NOSCRIPT No matching script. Please use EVAL.|");
    assert_eq!(
        client.call(&["EVAL", "return 1", "2", "a"]),
        "-ERR Number of keys can't be greater than number of args\r\n"
    );
    assert_eq!(client.call(&["EVAL", "return 1", "-1"]), "-ERR Number of keys can't be negative\r\n");
    let write = "return redis.call('set', KEYS[1], 1)";
    let refused = client.call(&["EVAL_RO", write, "1", "k"]);
    assert!(refused.starts_with("-ERR Write commands are not allowed from read-only scripts."), "{refused}");
    // `PUBLISH` counts as a write because other clients observe it.
    let refused = client.call(&["EVAL_RO", "return redis.call('publish', 'c', 'm')", "0"]);
    assert!(refused.starts_with("-ERR Write commands are not allowed from read-only scripts."), "{refused}");
}

/// With the stock hash, these keys share one chain, which `pairs` visits in an order that ignores their contents.
#[test]
fn hash_of_a_string_covers_every_byte() {
    let script = "local function order(first)
          local set, found = {}, {}
          for n = 0, 31 do set['.' .. string.char(first + n) .. string.rep('.', 998)] = n end
          for _, n in pairs(set) do found[#found + 1] = n end
          return table.concat(found, ' ')
        end
        return order(1) ~= order(100)";

    assert_eq!(eval(&mut Cluster::new(1).client(0, ListenerKind::Gateway), script, &[]), ":1|");
}

#[test]
fn tonumber_agrees_with_arithmetic_conversion() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let script = "for _, text in ipairs{'7', '-7', '-0', '007', ' 1', '0x1f', '1e3', '9007199254740993'} do \
                  assert(1 / tonumber(text) == 1 / text, text) end return {tonumber('10', 2), tonumber('x') or -1}";
    assert_eq!(eval(&mut client, script, &[]), "*2|:2|:-1|");
}

#[test]
fn library_output_size_is_bounded() {
    let config = crate::Config { memory_bytes: 256 << 20, ..fixture::config(0) };
    let node = crate::Node::new(config, Arc::new(fixture::metadata(1)));
    fixture::lease(&node);
    let cluster = Cluster::of(vec![node]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let nested = "local t = string.rep('x', 2^20) for i = 1, 12 do t = {t, t} end ";
    for (call, why) in [
        ("return cjson.encode(t)", "Cannot serialise, the output is too long"),
        ("return cmsgpack.pack(t)", "MessagePack output is too long"),
        ("return struct.unpack('b', 'x', 0/0)", "offset must be 1 or greater"),
    ] {
        let reply = eval(&mut client, &format!("{nested}{call}"), &[]);
        assert!(reply.starts_with("-ERR user_script:1: ") && reply.contains(why), "{call}: {reply}");
    }
    client.run("SETRANGE big 1000000 x");
    let hoard =
        "local t = {} for i = 1, 400 do redis.call('setrange', 'big', 0, i) t[i] = redis.call('get', 'big') end";
    assert!(eval(&mut client, hoard, &[]).contains("not enough memory"));
    assert_eq!(eval(&mut client, "return #redis.call('get', 'big')", &[]), ":1000001|");
}

#[test]
fn recursive_table_is_written_to_depth_limit() {
    on_script_stack(|| {
        let cluster = Cluster::new(1);
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let reply = eval(&mut client, "local t = {} for i = 2, 40 do t[i] = i end t[1] = t return t", &[]);
        assert!(
            reply.starts_with("*40|*40|") && reply.ends_with("|:38|:39|:40|"),
            "items beyond the buffered ones are written too"
        );
        assert_eq!(reply.matches("*40|").count(), 1001);
        assert_eq!(reply.matches(":40|").count(), 1000);
    });
}

#[test]
fn eval_runs_when_script_cache_is_full() {
    let cluster = Cluster::new(1);
    {
        let mut cache = cluster.nodes[0].scripts.cache.lock();
        // Analysis stops at a loop, so it does not scan the padding.
        let mut text = b"while".to_vec();
        text.resize(1 << 20, b' ');
        let filled = (0..70u8).filter(|n| cache.add(super::cache::sum_of(&[*n]), &text, true).is_some()).count();
        assert!(filled < 64);
        let rest = vec![b' '; (1 << 20) - 20_000];
        cache.add(super::cache::sum_of(b"rest"), &rest, true);
    }
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let long = format!("return 1 {}", " ".repeat(100_000));
    assert_eq!(eval(&mut client, &long, &[]), ":1|");
    assert!(client.call(&["SCRIPT", "LOAD", &long]).starts_with("-OOM"));
}

#[test]
fn script_state_does_not_leak_to_next_script() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for table in ["redis", "_G", "getmetatable('')", "getmetatable(_G)", "getmetatable(getmetatable(''))"] {
        let reply = eval(&mut client, &format!("table.insert({table}, 1)"), &[]);
        assert!(reply.contains("Attempt to modify a readonly table"), "{table}: {reply}");
    }

    eval(&mut client, "cjson.encode_max_depth(1) collectgarbage('stop') return 1", &[]);
    assert_eq!(eval(&mut client, "return {redis[1] == nil, cjson.encode_max_depth()}", &[]), "*2|:1|:1000|");
    assert!(eval(&mut client, "return getmetatable('').__index.rep ~= nil", &[]).starts_with(":1"));
    assert!(eval(&mut client, "return string.rep('x', 2^30)", &[]).starts_with("-ERR"));
    assert_eq!(eval(&mut client, "return 1", &[]), ":1|");
}

#[test]
fn evalsha_finds_script_cached_on_another_node() {
    let cluster = Cluster::new(3);
    let mut first = cluster.client(0, ListenerKind::Gateway);
    let mut other = cluster.client(1, ListenerKind::Gateway);
    let (here, there) = (key_of(0, 3, 0), key_of(2, 3, 0));
    let script = "return {KEYS[1], redis.call('incr', KEYS[1])}";
    assert_eq!(eval(&mut first, script, &[&here]), format!("*2|${}|{here}|:1|", here.len()));
    let sum = String::from_utf8(super::cache::sum_of(script.as_bytes()).to_vec()).expect("hexadecimal");
    assert_eq!(other.request(&format!("EVALSHA {sum} 1 {there}")), format!("*2|${}|{there}|:1|", there.len()));
    assert_eq!(other.request(&format!("SCRIPT EXISTS {sum} ffff")), "*2|:1|:0|");
    assert_eq!(first.request("SCRIPT FLUSH"), "+OK|");
    assert!(other.request(&format!("EVALSHA {sum} 1 {there}")).starts_with("-NOSCRIPT"));
    assert_eq!(first.call(&["SCRIPT", "LOAD", script]), format!("$40\r\n{sum}\r\n"));
    assert_eq!(other.request(&format!("EVALSHA {sum} 1 {there}")), format!("*2|${}|{there}|:2|", there.len()));
}

#[test]
fn only_the_cluster_port_refuses_cross_slot_scripts() {
    let alone = Cluster::new(1);
    let script = "redis.call('set', KEYS[1], 1) return redis.call('get', 'x' .. KEYS[2])";
    assert_eq!(eval(&mut alone.client(0, ListenerKind::Gateway), script, &["a", "b"]), "$-1|");
    let cluster = Cluster::new(3);
    let crosses = "-CROSSSLOT Keys in request don't hash to the same slot|";
    assert_eq!(eval(&mut cluster.client(0, ListenerKind::Gateway), script, &["a", "b"]), "$-1|");
    assert_eq!(eval(&mut cluster.client(0, ListenerKind::Cluster), script, &["a", "b"]), crosses);
    let there = format!("return redis.call('get', '{}')", key_of(1, 3, 0));
    assert_eq!(
        eval(&mut cluster.client(0, ListenerKind::Gateway), &there, &[]),
        "$-1|",
        "undeclared keys may be on any node"
    );
}

#[test]
fn transactions_can_contain_scripts() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("MULTI");
    client.run("SET {a} 1");
    client.call(&["EVAL", "return redis.call('incrby', KEYS[1], ARGV[1])", "1", "{a}", "5"]);
    client.run("GET {a}");
    assert_eq!(client.request("EXEC"), "*3|+OK|:6|$1|6|");
}

/// Feeds one request to the session without running its script. Returns the unconsumed input, the step and the output.
fn begin(client: &mut Caller<'_>, args: &[&str]) -> (Vec<u8>, Step, Vec<u8>) {
    let mut request = Vec::new();
    encode_request(args, &mut request);
    let mut out = Vec::new();
    let advance = client.session.advance(&client.node, &request, &mut out);
    (request.split_off(advance.consumed), advance.step, out)
}

#[test]
fn request_on_script_slot_waits_then_gets_busy() {
    let cluster = Cluster::new(1);
    let node = Arc::clone(&cluster.nodes[0]);
    let (mut one, mut two) = (cluster.client(0, ListenerKind::Gateway), cluster.client(0, ListenerKind::Gateway));
    let (_, step, _) = begin(&mut one, &["EVAL", "return redis.call('set', KEYS[1], 'by a script')", "1", "k"]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    let job = pending_reply.job().expect("a job").clone();
    node.submit(0, &job, Arc::new(|| {}));

    let (rest, step, out) = begin(&mut two, &["GET", "k"]);
    assert!(matches!(step, Step::Waiting) && out.is_empty(), "{step:?}");
    assert_eq!(two.woken.load(std::sync::atomic::Ordering::Relaxed), 0);
    let (behind, step, _) = begin(&mut one, &["GET", "of another slot"]);
    assert!(matches!(step, Step::Waiting), "the request waits for the same client's script: {step:?}");
    let (_, other, out) = begin(&mut cluster.client(0, ListenerKind::Gateway), &["GET", "of another slot"]);
    assert!(matches!(other, Step::NeedInput { .. }) && out == b"$-1\r\n", "{other:?}");

    let mut machine = LuaVm::new(&node, 0, Outside { pause: |_| (), log: |_, _| () });
    while machine.run_next() {}
    assert_eq!(two.woken.load(std::sync::atomic::Ordering::Relaxed), 1);
    let mut out = Vec::new();
    two.session.advance(&node, &rest, &mut out);
    assert_eq!(out, b"$11\r\nby a script\r\n");

    // Simulate a script that starts and never finishes.
    drop(pending_reply);
    one.session.advance(&node, &behind, &mut Vec::new());
    let (_, step, _) = begin(&mut one, &["EVAL", "return 1", "1", "k"]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    let job = pending_reply.job().expect("a job").clone();
    node.submit(0, &job, Arc::new(|| {}));
    let taken = node.scripts().queue.take().expect("the job is runnable");
    node.scripts().begin(0, &taken, node.now());
    assert_eq!(two.request("SCRIPT KILL"), "-NOTBUSY No scripts in execution right now.|");
    let (rest, step, _) = begin(&mut two, &["GET", "k"]);
    assert!(matches!(step, Step::Waiting), "{step:?}");
    pass(Duration::from_secs(6));
    node.maintain(0, 1);
    let mut out = Vec::new();
    two.session.advance(&node, &rest, &mut out);
    assert_eq!(String::from_utf8_lossy(&out), format!("-{}\r\n", super::BUSY));
    assert_eq!(two.request("SCRIPT KILL"), "+OK|");
    assert_eq!(taken.end(), crate::job::AbortReason::Killed);
    node.scripts().end(0);
    drop(taken.attempt.lock().take());
    assert_eq!(two.request("GET k"), "$11|by a script|");
}

#[test]
fn time_limit_undoes_script_despite_pcall() {
    let cluster = Cluster::new(1);
    let node = Arc::clone(&cluster.nodes[0]);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let script = "redis.call('set', KEYS[1], 1) while true do pcall(function() while true do end end) end";
    let (_, step, _) = begin(&mut client, &["EVAL", script, "1", "k"]);
    let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
    let job = pending_reply.job().expect("a job").clone();
    node.submit(0, &job, Arc::new(|| {}));
    // Request the abort in advance, because the script will occupy this thread.
    job.end_by(crate::job::AbortReason::TimeLimit);
    let mut machine = LuaVm::new(&node, 0, Outside { pause: |_| (), log: |_, _| () });
    while machine.run_next() {}
    let mut out = Vec::new();
    cluster.finish(&node, *pending_reply, &mut out);
    let reply = String::from_utf8_lossy(&out);
    assert!(reply.starts_with("-ERR Script stopped: it ran longer than script-time-max"), "{reply}");
    assert_eq!(client.request("GET k"), "$-1|");
    assert_eq!(node.config().workers, fixture::config(0).workers);
}

#[test]
fn gateway_script_can_use_remote_keys() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    let schedule = key_of(1, 3, 0);
    let queues: Vec<String> = (0..9).map(|n| key_of(n % 3, 3, n)).collect();
    let script = "local q = redis.call('ZPOPMIN', KEYS[1])[1] return redis.call('LPUSH', q, 'job')";
    // Repeat often enough for the script to qualify for a worker if it were eligible.
    for round in 1..=4 {
        for queue in &queues {
            client.run(&format!("ZADD {schedule} 1 {queue}"));
            assert_eq!(eval(&mut client, script, &[&schedule]), format!(":{round}|"), "{queue}");
        }
    }
    let lengths = "local all = {} for i, key in ipairs(ARGV) do all[i] = redis.call('LLEN', key) end return all";
    let args: Vec<&str> = ["EVAL", lengths, "0"].into_iter().chain(queues.iter().map(String::as_str)).collect();
    assert_eq!(client.call(&args), format!("*9\r\n{}", ":4\r\n".repeat(9)));
    let names = format!("'{}', '{}', '{}'", queues[0], queues[1], queues[2]);
    for (call, reply) in [
        (format!("return redis.call('EXISTS', {names})"), ":3|"),
        (format!("return redis.call('SUNIONSTORE', '{}x', 'none', 'nothing')", queues[1]), ":0|"),
        ("return redis.call('DBSIZE')".into(), ":9|"),
        (format!("return redis.call('DEL', {names})"), ":3|"),
        (
            format!("return redis.pcall('INCR', '{}').err", queues[4]),
            "$65|WRONGTYPE Operation against a key holding the wrong kind of value|",
        ),
    ] {
        assert_eq!(eval(&mut client, &call, &[]), reply, "{call}");
    }
    let refused = eval(&mut cluster.client(1, ListenerKind::Cluster), script, &[&schedule]);
    assert!(refused.starts_with("-ERR Lua redis lib command arguments"), "the schedule is empty: {refused}");
    client.run(&format!("ZADD {schedule} 1 {}", queues[2]));
    let refused = eval(&mut cluster.client(1, ListenerKind::Cluster), script, &[&schedule]);
    assert!(refused.contains("non local key"), "the cluster port behaves like Redis Cluster: {refused}");
}

#[test]
fn memory_limit_is_checked_on_written_node() {
    let cluster = Cluster::new(2);
    let (here, there) = (key_of(0, 2, 0), key_of(1, 2, 0));
    let mut client = cluster.client(0, ListenerKind::Gateway);
    client.run("CONFIG SET maxmemory-policy noeviction");
    let value = "x".repeat(60_000);
    // Fill only the first node.
    let mut numbers = 0..;
    while !client.call(&["SET", &format!("{{{here}}}{:?}", numbers.next()), &value]).starts_with("-OOM") {}
    let script = "return redis.call('SET', ARGV[1], 1)";
    assert_eq!(client.call(&["EVAL", script, "0", &there]), "+OK\r\n");
    assert!(client.call(&["EVAL", script, "0", &here]).starts_with("-OOM"));
    client.run("CONFIG RESETSTAT");
    assert!(
        client.call(&["EVAL", "return redis.call('set', KEYS[1], ARGV[1])", "1", &here, &value]).starts_with("-OOM")
    );
    let counted = client.run("INFO commandstats");
    assert!(
        counted.lines().any(|line| line.starts_with("cmdstat_set:calls=0,") && line.contains("rejected_calls=1")),
        "{counted}"
    );
    let library = "#!lua name=l\nredis.register_function('f', function() end)";
    assert!(client.call(&["FUNCTION", "LOAD", library]).starts_with("-OOM"));
}

#[test]
fn pattern_matching_follows_lua() {
    let cluster = Cluster::new(1);
    let mut client = cluster.client(0, ListenerKind::Gateway);
    for (expression, value) in [
        ("('hello world'):find('o w')", "5 7"),
        ("('hello'):find('l')", "3 3"),
        ("('hello'):find('')", "1 0"),
        ("('hello'):find('', 10)", "6 5"),
        ("('hello'):find('xyz')", "nil"),
        ("('a+b'):find('+', 1, true)", "2 2"),
        ("('a.b'):find('.', 2)", "2 2"),
        ("('hello'):find('l+')", "3 4"),
        ("('hello'):find('(l)(l)')", "3 4 l l"),
        ("('hello'):find('^e')", "nil"),
        ("('hello'):find('h', -5)", "1 1"),
        ("('hello'):match('h(.-)o')", "ell"),
        ("('hello'):match('()ll()')", "3 5"),
        ("('key = value'):match('^(%w+)%s*=%s*(%w+)$')", "key value"),
        ("('f(a(b)c)d'):match('%b()')", "(a(b)c)"),
        ("('THE (quick) fox'):find('%((%a+)%)')", "5 11 quick"),
        ("('THE (quick) fox'):gsub('%f[%a]%a+', 'X')", "X (X) X 3"),
        ("('abcabc'):match('(a)bc%1')", "a"),
        ("('2026-12-19'):match('(%d+)-(%d+)-(%d+)')", "2026 12 19"),
        ("('[x]'):match('[]]')", "]"),
        ("('a-z'):match('[a%-z]+')", "a-z"),
        ("('m'):match('[^a-l]')", "m"),
        ("('abc'):match('a?b?c?d?$')", "abc"),
        ("('aaa'):match('a-b')", "nil"),
        ("('aaab'):match('a-b')", "aaab"),
        ("('abc'):gsub('', '-')", "-a-b-c- 4"),
        ("('hello'):gsub('l', {l = 'L'})", "heLLo 2"),
        ("('hello'):gsub('l', function() return nil end)", "hello 2"),
        ("('hello'):gsub('(h)(e)', '%2%1%0%%')", "ehhe%llo 1"),
        ("('hello'):gsub('.', string.upper, 2)", "HEllo 2"),
        ("('abc'):gsub('%w', '%0%0')", "aabbcc 3"),
        ("('abc'):gsub('^a', 'x')", "xbc 1"),
        ("('x'):rep(3)", "xxx"),
        ("('x'):rep(-1)", ""),
        ("(''):rep(1e15)", ""),
    ] {
        let script = format!(
            "local all = {{{expression}}} for i = 1, select('#', {expression}) do all[i] = tostring(all[i]) end return table.concat(all, ' ')"
        );
        assert_eq!(eval(&mut client, &script, &[]), format!("${}|{value}|", value.len()), "{expression}");
    }
    let each = "local all = {} for k, v in ('a=1, b=2'):gmatch('(%w+)=(%w+)') do all[#all + 1] = k .. v end return all";
    assert_eq!(eval(&mut client, each, &[]), "*2|$2|a1|$2|b2|");
    for (expression, error) in [
        ("('x'):find('%')", "malformed pattern (ends with '%')"),
        ("('x'):find('[a')", "malformed pattern (missing ']')"),
        ("('x'):find('(x')", "unfinished capture"),
        ("('x'):match('x)')", "invalid pattern capture"),
        ("('x'):find('%1')", "invalid capture index"),
        ("('x'):gsub('x', '%2')", "invalid capture index"),
        ("('x'):gsub('x', function() return {} end)", "invalid replacement value (a table)"),
        ("('x'):gsub('x')", "bad argument #3 to 'gsub' (string/function/table expected)"),
        ("('x'):rep(1e15)", "not enough memory"),
        ("table.insert({}, -2147483648, 'x')", "position out of bounds"),
        ("table.insert({}, '-2000000000', 'x')", "position out of bounds"),
        ("table.insert({}, 2^31, 'x')", "position out of bounds"),
    ] {
        let reply = eval(&mut client, &format!("local _ = {expression}"), &[]);
        assert!(reply.starts_with("-ERR user_script:1: ") && reply.contains(error), "{expression}: {reply}");
    }
}

#[test]
fn no_script_escapes_the_time_limit() {
    let cluster = Cluster::new(1);
    let node = &cluster.nodes[0];
    for call in [
        "string.find(string.rep('a', 3000), '.-.-.-.-b')",
        "string.match(string.rep('a', 3000), '.-.-.-.-b')",
        "string.gsub(string.rep('a', 3000), '.-.-.-.-b', '')",
        "string.gmatch(string.rep('a', 3000), '.-.-.-.-b')()",
        "string.find(string.rep('a', 100000), string.rep('a?', 200) .. 'b')",
        "string.gfind(string.rep('a', 3000), '.-.-.-.-b')()",
        "loadstring('while true do end', '=dcache')()",
        "xpcall(function() while true do end end, function() while true do end end)",
        "(function(f) f(f, 9) end)(function(f, n) for i = 1, 9 * n do coroutine.wrap(f)(f, n - 1) end end)",
        "(function() while true do pcall(coroutine.wrap(function() while true do end end)) end end)()",
    ] {
        let mut client = cluster.client(0, ListenerKind::Gateway);
        let script = format!("redis.log(redis.LOG_WARNING, 'begun') return {call}");
        let (_, step, _) = begin(&mut client, &["EVAL", &script, "0"]);
        let Step::Forward(pending_reply) = step else { panic!("{step:?}") };
        let job = pending_reply.job().expect("a script");
        node.submit(0, job, Arc::new(|| {}));
        let outside = Outside { pause: |_| (), log: |_, _| pass(Duration::from_secs(60)) };
        let mut machine = LuaVm::new(node, 0, outside);
        // A separate thread enforces the time limit, as on a real node.
        std::thread::scope(|scope| {
            let scripts = node.scripts();
            let sweeper = scope.spawn(move || {
                while !job.reply.is_settled() {
                    scripts.sweep(Duration::from_secs(1_000_000));
                    std::thread::yield_now();
                }
            });
            while machine.run_next() {}
            sweeper.join().expect("the sweeper does not panic");
        });
        let crate::Settled::Replied(_, reply, _) = node.settled(0, job) else { panic!("expected a reply") };
        let reply = String::from_utf8_lossy(&reply);
        assert!(reply.contains("ran longer than script-time-max"), "{call}: {reply}");
    }
}
