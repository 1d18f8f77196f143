//! Memory use: resident memory stays near the configured limit under any workload, and large values can be read,
//! including by many clients at once.

use dcache_harness::history::formed;
use dcache_harness::resp::{RespClient, request};
use dcache_harness::{Home, Node, Rng, memcached, wait_until};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

const MIB: u64 = 1 << 20;

fn field(pid: u32, name: &str) -> Option<String> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.map(|value| value.trim().into())
}

/// Returns the node's anonymous resident memory in MiB. File-backed pages are excluded, because a test binary can be
/// several hundred MiB.
fn resident_mib(node: &Node) -> u64 {
    let kib = field(node.process.id(), "RssAnon").unwrap();
    kib.trim_end_matches(" kB").parse::<u64>().unwrap() / 1024
}

/// Runs `work` and returns each node's peak resident memory in MiB, sampled every 10 ms.
pub(super) fn peak_during(nodes: &[Node], work: impl FnOnce()) -> Vec<u64> {
    let is_over = AtomicBool::new(false);
    let peaks: Vec<AtomicU64> = nodes.iter().map(|_| AtomicU64::new(0)).collect();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                nodes.iter().zip(&peaks).for_each(|(node, peak)| _ = peak.fetch_max(resident_mib(node), Relaxed));
                std::thread::park_timeout(Duration::from_millis(10));
            }
        });
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        is_over.store(true, Relaxed);
        if let Err(panic) = result {
            std::panic::resume_unwind(panic);
        }
    });
    peaks.into_iter().map(AtomicU64::into_inner).collect()
}

/// Returns the memory limit plus the overhead that a process is allowed, in MiB.
pub(super) fn allowed_mib(limit_mib: u64) -> u64 {
    limit_mib * 115 / 100 + 28
}

/// Sends pipelined requests until `bytes` have been written. `args` returns a request and the bytes that it counts for.
fn fill(address: &str, bytes: u64, seed: u64, args: impl Fn(&mut Rng) -> (Vec<String>, usize)) {
    const BATCH_SIZE: usize = 32;
    let (mut client, mut rng, mut written) = (RespClient::connect(address), Rng(seed), 0);
    while written < bytes {
        let mut requests = Vec::new();
        for _ in 0..BATCH_SIZE {
            let (args, length) = args(&mut rng);
            written += length as u64;
            requests.extend(request(&args.iter().map(String::as_str).collect::<Vec<_>>()));
        }
        client.send(&requests);
        for _ in 0..BATCH_SIZE {
            let reply = client.reply();
            assert!(!reply.starts_with(b"-"), "{}", String::from_utf8_lossy(&reply));
        }
    }
}

#[test]
fn node_stays_near_its_memory_limit() {
    let home = Home::busy();
    let nodes = [Node::start(&home, "n1", &["--memory", "16MiB"])];
    let value = "v".repeat(64_000);
    let set = |rng: &mut Rng| (vec!["SET".into(), rng.next_u64().to_string(), value.clone()], value.len());

    let peaks = peak_during(&nodes, || fill(&nodes[0].gateway, 64 * MIB, 1, set));

    assert!(peaks[0] <= allowed_mib(16), "{peaks:?} MiB");
}

#[test]
#[cfg(feature = "volume")]
fn replicated_nodes_stay_near_their_memory_limit() {
    const LIMIT_MIB: u64 = 64;
    let home = Home::busy();
    let memory = format!("{LIMIT_MIB}MiB");
    let start = |number| Node::start(&home, &format!("n{number}"), &["--memory", &memory]);
    let nodes = formed(&home, (1..=3).map(start).collect(), 1);
    // Small values need many requests per byte, so fewer bytes are written.
    for (length, written) in [(100, 20 * MIB), (2000, 120 * MIB), (20_000, 200 * MIB)] {
        let peaks = peak_during(&nodes, || {
            let set = |rng: &mut Rng| {
                let value = "v".repeat(length / 2 + rng.next_u64() as usize % length);
                (vec!["SET".into(), format!("{length}:{}", rng.next_u64()), value], length + 50)
            };
            fill(&nodes[0].gateway, written, length as u64, set);
        });
        assert!(
            peaks.iter().all(|peak| *peak <= allowed_mib(LIMIT_MIB)),
            "{peaks:?} MiB with values of {length} bytes"
        );
    }
}

#[test]
#[cfg(feature = "volume")]
fn memory_freed_by_collections_is_reused_for_strings() {
    const LIMIT_MIB: u64 = 96;
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", &format!("{LIMIT_MIB}MiB")]);
    node.ok(&home, &["namespace", "set", "default", "--evict", "all", "--yes"]);

    let mut client = RespClient::connect(&node.gateway);
    for round in 0..3u64 {
        let hash = |rng: &mut Rng| {
            let key = format!("h:{}", rng.next_u64() % 3000);
            let mut args = vec!["HSET".into(), key];
            (0..20).for_each(|_| args.extend([format!("{:x}", rng.next_u64()), "v".repeat(40)]));
            (args, 20 * 100)
        };
        fill(&node.gateway, LIMIT_MIB * MIB, round + 1, hash);
        // Delete every second hash to fragment the heap.
        let gone: Vec<String> = (0..3000).step_by(2).map(|number| format!("h:{number}")).collect();
        let args: Vec<&str> = ["DEL"].into_iter().chain(gone.iter().map(String::as_str)).collect();
        assert!(client.request(&args).starts_with(':'));
        let set = |rng: &mut Rng| (vec!["SET".into(), format!("{:x}", rng.next_u64()), "s".repeat(2000)], 2050);
        fill(&node.gateway, 2 * LIMIT_MIB * MIB, round + 100, set);
        wait_until("memory is near the limit again", || (resident_mib(&node) <= allowed_mib(LIMIT_MIB)).then_some(()));
    }
}

#[test]
#[cfg(feature = "volume")]
fn surviving_collections_do_not_pin_freed_memory() {
    const LIMIT_MIB: u64 = 128;
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", &format!("{LIMIT_MIB}MiB")]);
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["CONFIG", "SET", "maxmemory-policy", "volatile-lru"]), "+OK\r\n");
    fill(&node.gateway, 100 * MIB, 1, |rng| {
        let number = rng.next_u64() % 2000;
        let mut args = vec![["HSET", "SADD", "ZADD", "RPUSH"][number as usize % 4].into(), format!("c:{number}")];
        (0..4).for_each(|_| args.extend([rng.next_u64().to_string(), format!("{:0100}", rng.next_u64())]));
        (args, 4 * 180)
    });
    for number in (0..2000).filter(|number| number % 5 != 0) {
        assert_eq!(client.request(&["DEL", &format!("c:{number}")]), ":1\r\n");
    }
    let dump = |client: &mut RespClient| -> Vec<_> {
        (0..2000).step_by(5).map(|number| client.request(&["DUMP", &format!("c:{number}")])).collect()
    };
    let before = dump(&mut client);
    wait_until("the freed memory is returned", || (resident_mib(&node) < LIMIT_MIB * 3 / 8).then_some(()));
    assert!(dump(&mut client) == before, "a collection has changed");
}

#[test]
fn flushed_collections_leave_room_for_new_ones() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &["--memory", "24MiB"]);
    let mut client = RespClient::connect(&node.gateway);

    let element = "x".repeat(1000);
    for round in 0..3 {
        for list in 0..24 {
            let key = format!("list{list}");
            let push: Vec<&str> = ["RPUSH", &key].into_iter().chain([element.as_str(); 600]).collect();
            assert_eq!(client.request(&push), ":600\r\n", "{key} in round {round}");
        }
        assert_eq!(client.request(&["FLUSHALL"]), "+OK\r\n");
    }
}

#[test]
fn transparent_huge_pages_are_disabled() {
    let home = Home::new();
    let node = Node::start(&home, "n1", &[]);
    // Kernels before 5.0 do not report this field.
    let output = field(node.process.id(), "THP_enabled");
    assert!(output.as_deref().is_none_or(|enabled| enabled == "0"), "{output:?}");
}

#[test]
#[cfg(feature = "volume")]
fn value_larger_than_buffer_budget_round_trips() {
    const LENGTH: usize = 80 << 20;
    let home = Home::busy();
    let memory = ["--memory", "256MiB"];
    let nodes = formed(&home, (1..=2).map(|number| Node::start(&home, &format!("n{number}"), &memory)).collect(), 0);
    let value = "x".repeat(LENGTH);
    for key in ["a", "b", "c", "d"] {
        let mut client = RespClient::connect(&nodes[0].gateway);
        assert_eq!(client.request(&["SET", key, &value]), "+OK\r\n", "{key}");
        let reply = client.request(&["GET", key]);
        assert!(reply.len() == LENGTH + 13 && reply.ends_with("x\r\n"), "{key}: {} bytes", reply.len());
        assert_eq!(client.request(&["DEL", key]), ":1\r\n");
    }
}

#[test]
fn value_that_cannot_fit_evicts_nothing() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &[["--memory", "32MiB"], memcached::FLAGS].concat());
    let mut client = RespClient::connect(&node.gateway);
    let small = "s".repeat(20_000);
    for number in 0..1100 {
        assert_eq!(client.request(&["SET", &format!("cached:{number}"), &small]), "+OK\r\n");
    }
    let keys = client.request(&["DBSIZE"]);

    for mib in [14, 20, 60] {
        let reply = client.request(&["SET", "large", &"x".repeat(mib << 20), "EX", "100"]);
        assert!(reply.starts_with("-OOM"), "{mib} MiB: {reply}");
        assert_eq!(client.request(&["DBSIZE"]), keys, "{mib} MiB");
    }

    assert_eq!(client.request(&["MULTI"]), "+OK\r\n");
    assert_eq!(client.request(&["DEL", "cached:0"]), "+QUEUED\r\n");
    assert!(client.request(&["RPUSH", "list", "a", &"x".repeat(20 << 20), "b"]).starts_with("-OOM"));
    assert!(client.request(&["EXEC"]).starts_with("-EXECABORT"));
    assert_eq!(client.request(&["DBSIZE"]), keys);

    let script = "return redis.call('set', KEYS[1], ARGV[1])";
    assert!(client.request(&["EVAL", script, "1", "large", &"x".repeat(20 << 20)]).starts_with("-OOM"));
    assert_eq!(client.request(&["DBSIZE"]), keys);

    let requests = format!("set large 0 0 {}|{}|add cached:0 0 0 1|x|", 20 << 20, "x".repeat(20 << 20));
    assert_eq!(memcached::exchange(&node, &requests), "SERVER_ERROR object too large for cache|NOT_STORED|");
    assert_eq!(client.request(&["DBSIZE"]), keys);
}

#[test]
fn long_multi_get_does_not_fail_the_next_set() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &[["--memory", "32MiB"], memcached::FLAGS].concat());

    let keys = format!(" {}", "k".repeat(249)).repeat(36_000);
    assert_eq!(memcached::exchange(&node, &format!("get{keys}|set small 0 0 1|x|")), "END|STORED|");
}

/// Starts three nodes of 64 MiB, and fills them with `count` cached values of 20 kB.
fn filled_cluster(home: &Home, count: usize) -> (Vec<Node>, RespClient) {
    let start = |number| Node::start(home, &format!("n{number}"), &["--memory", "64MiB"]);
    let nodes = formed(home, (1..=3).map(start).collect(), 1);

    let mut client = RespClient::connect(&nodes[0].gateway);
    let small = "s".repeat(20_000);
    for number in 0..count {
        assert_eq!(client.request(&["SET", &format!("cached:{number}"), &small, "EX", "1000"]), "+OK\r\n");
    }

    (nodes, client)
}

#[test]
fn built_value_that_replicas_cannot_fit_evicts_nothing() {
    let home = Home::busy();
    let (_nodes, mut client) = filled_cluster(&home, 2400);

    assert!(client.request(&["SETRANGE", "built", "41943040", "x"]).starts_with("-OOM"));
    assert!(client.request(&["SETBIT", "built", "335544320", "1"]).starts_with("-OOM"));
    assert_eq!(client.request(&["DBSIZE"]), ":2400\r\n");
}

/// No header reveals the size of these requests, so the gateway needs room for the part that arrives before it knows.
#[test]
fn write_of_many_values_is_refused_while_it_arrives() {
    const TOO_LARGE: &str = "-OOM the write is too large";

    let home = Home::busy();
    let (_nodes, mut client) = filled_cluster(&home, 1300);
    let value = "v".repeat(100_000);
    let keys: Vec<String> = (0..400).map(|number| format!("new:{number}")).collect();

    let pairs = keys.iter().flat_map(|key| [key.as_str(), value.as_str()]);
    let reply = client.request(&["MSET"].into_iter().chain(pairs).collect::<Vec<_>>());
    assert!(reply.starts_with(TOO_LARGE), "{reply}");
    assert_eq!(client.request(&["DBSIZE"]), ":1300\r\n");

    assert_eq!(client.request(&["MULTI"]), "+OK\r\n");
    let replies: Vec<String> = keys.iter().map(|key| client.request(&["SET", key, &value])).collect();
    assert!(replies.iter().any(|reply| reply.starts_with(TOO_LARGE)));
    assert!(client.request(&["EXEC"]).starts_with("-EXECABORT"));
    assert_eq!(client.request(&["DBSIZE"]), ":1300\r\n");
}

#[test]
fn large_request_buffers_are_returned_to_the_os() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &["--memory", "256MiB"]);
    let mut client = RespClient::connect(&node.gateway);
    let (before, word) = (resident_mib(&node), "x".repeat(20 << 20));
    (0..5).for_each(|_| assert!(client.request(&["ECHO", &word]).len() > word.len()));
    wait_until("the heap keeps none of the buffers", || (resident_mib(&node) < before + 12).then_some(()));
}

#[test]
#[cfg(feature = "volume")]
fn concurrent_large_reads_are_all_served() {
    const READERS: usize = 40;
    let home = Home::busy();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    let keys: Vec<String> = (0..50).map(|number| format!("page:{number}")).collect();
    for key in &keys {
        assert_eq!(client.request(&["SET", key, &"p".repeat(100_000)]), "+OK\r\n");
    }
    let args: Vec<&str> = ["MGET"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    std::thread::scope(|scope| {
        for _ in 0..READERS {
            scope.spawn(|| {
                let mut reader = RespClient::connect(&node.gateway);
                reader.send(&request(&args).repeat(3));
                for _ in 0..3 {
                    assert!(reader.reply().len() > 5_000_000);
                }
            });
        }
        // Other clients are still served.
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_millis(300) {
            assert_eq!(client.request(&["PING"]), "+PONG\r\n");
        }
    });
}

#[test]
#[cfg(feature = "volume")]
fn forwarded_replies_wait_for_a_slow_reader() {
    const PAGES: usize = 1000;
    let home = Home::busy();
    let memory = ["--memory", "256MiB"];
    let nodes = formed(&home, (1..=3).map(|number| Node::start(&home, &format!("n{number}"), &memory)).collect(), 0);
    let (mut client, mut other) = (RespClient::connect(&nodes[0].gateway), RespClient::connect(&nodes[0].gateway));
    for page in 0..50 {
        assert_eq!(client.request(&["SET", &format!("page:{page}"), &"p".repeat(100_000)]), "+OK\r\n");
    }
    let requests: Vec<u8> = (0..PAGES).flat_map(|page| request(&["GET", &format!("page:{}", page % 50)])).collect();
    client.send(&requests);
    // Another client reads the same amount before the first one reads any reply.
    (0..PAGES).for_each(|page| assert!(other.request(&["GET", &format!("page:{}", page % 50)]).len() > 100_000));
    (0..PAGES).for_each(|page| assert!(client.reply().len() > 100_000, "reply {page}"));
}

#[test]
#[cfg(feature = "volume")]
fn append_does_not_copy_a_large_value() {
    let home = Home::busy();
    let node = Node::start(&home, "n1", &[]);
    let mut client = RespClient::connect(&node.gateway);
    assert_eq!(client.request(&["SET", "log", &"l".repeat(20 << 20)]), "+OK\r\n");
    let cpu_ms = || {
        let text = std::fs::read_to_string(format!("/proc/{}/stat", node.process.id())).unwrap();
        let fields: Vec<&str> = text.rsplit_once(')').unwrap().1.split_whitespace().collect();
        fields[11..=12].iter().map(|ticks| ticks.parse::<u64>().unwrap() * 10).sum::<u64>()
    };
    let before = cpu_ms();
    for number in 1..=3000 {
        let length = (20 << 20) + number * 10;
        assert_eq!(client.request(&["APPEND", "log", "ten bytes."]), format!(":{length}\r\n"));
        assert_eq!(client.request(&["SETBIT", "log", &(number * 5000).to_string(), "1"]).len(), 4);
    }
    // Copying the value for each change would move 120 GB, about a minute of CPU time.
    let took = cpu_ms() - before;
    assert!(took < 15_000, "{took} ms of CPU time for 6000 small changes");
    assert_eq!(client.request(&["STRLEN", "log"]), format!(":{}\r\n", (20 << 20) + 30_000));
}
