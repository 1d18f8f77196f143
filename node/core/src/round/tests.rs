//! Tests of rounds on three nodes without replicas. The simulator covers failovers.

mod clock;
mod composed;
mod listings;
mod pipelines;
mod refusals;
mod scripts;
mod transfer;
mod undo;

use crate::tests::fixture::{self, Caller, Cluster, hold, id, key_of};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::level::level_first;
use dcache_state::clients::listener_kind::ListenerKind::Gateway;
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

/// Returns one key of each node.
fn keys() -> [String; 3] {
    [0, 1, 2].map(|node| key_of(node, 3, 0))
}

fn round_trips(cluster: &Cluster) -> u64 {
    cluster.nodes.iter().map(|node| node.stats().totals().round_trips).sum()
}

fn pipeline(client: &mut Caller<'_>, lines: &str) -> String {
    client.request(&lines.replace('|', "\r\n"))
}

fn move_partitions(cluster: &Cluster, from: usize, to: usize) {
    let mut moved = fixture::metadata(3);
    moved.table.iter_mut().filter(|it| it.holder() == Some(id(from))).for_each(|it| *it = fixture::held_by(to));
    moved.epoch.0 += 1;
    cluster.publish(&moved);
}

fn await_release(cluster: &Cluster) {
    cluster.run_until(|| cluster.nodes.iter().all(|node| !node.has_locks() && !node.has_open_rounds(0)));
}

#[test]
fn requests_take_a_fixed_number_of_round_trips() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let mut client = cluster.client(0, Gateway);
    let each = |command: &str| (0..1000).map(|n| command.replace('#', &n.to_string()) + "|").collect::<String>();
    for (lines, trips) in [
        (format!("MGET {a} {b} {c}"), 1),
        (format!("MSET {a} 1 {b} 1"), 1),
        (format!("MSET {a} 1 {b} 1 {c} 1"), 2),
        (format!("{}PING", each("SET k# v")), 2),
        (format!("{}PING", each("GET k#")), 1),
        (format!("MULTI|{}EXEC", each("SET k# v")), 2),
    ] {
        let (before, carried) = (round_trips(&cluster), cluster.carried.get());
        assert!(!pipeline(&mut client, &lines).contains("|-"));
        assert_eq!(round_trips(&cluster) - before, trips, "{lines:.40}");
        assert!(cluster.carried.get() - carried <= 2 * trips as usize, "{lines:.40}");
    }
}

#[test]
fn plain_commands_beside_a_copy_share_round_trips() {
    let [_, b, c] = keys();
    let writes: String = (0..1000).map(|n| format!("INCRBY k{} {n}|", n % 300)).collect();
    let lines = format!("SET {b} x|MULTI|{writes}COPY {b} {c}|INCR {c}|MGET k1 k2 {c}|SELECT 1|{writes}EXEC");

    let cluster = Cluster::new(3);
    let replies = pipeline(&mut cluster.client(0, Gateway), &lines);

    assert_eq!(replies, pipeline(&mut Cluster::new(1).client(0, Gateway), &lines));
    assert!(round_trips(&cluster) < 25, "{}", round_trips(&cluster));
}

#[test]
fn scan_loop_in_a_script_fetches_growing_pages() {
    let cluster = Cluster::new(3);
    let mut client = cluster.client(0, Gateway);
    let writes: String = (0..5000).map(|n| format!("SET k{n} v|")).collect();
    pipeline(&mut client, &format!("{writes}PING"));

    let script = "local cursor, sizes = '0', {}
        repeat local page = redis.call('SCAN', cursor, unpack(ARGV)); cursor = page[1]; sizes[#sizes + 1] = #page[2]
        until cursor == '0'
        return sizes";
    let mut page_sizes = |options: &[&str]| -> Vec<usize> {
        let reply = client.call(&[&["EVAL", script, "0"], options].concat());
        reply.lines().skip(1).map(|line| line[1..].parse().expect("a number")).collect()
    };

    let default = page_sizes(&["MATCH", "k*"]);
    assert_eq!(default.iter().sum::<usize>(), 5000);
    assert!(default[0] < 20 && default.len() < 20, "{default:?}");
    assert!(page_sizes(&["COUNT", "100"]).iter().all(|size| *size < 250));
}

#[test]
fn concurrent_msets_and_mgets_see_no_mix() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let mut clients = [0, 1, 2].map(|node| cluster.client(node, Gateway));
    let is_whole = |reply: &str| ["0", "1", "2"].iter().any(|v| reply == format!("*3|$1|{v}|$1|{v}|$1|{v}|"));
    for (first, second) in (0..4).flat_map(|first| (0..6).map(move |second| (first, second))) {
        clients[0].call(&["MSET", &a, "0", &b, "0", &c, "0"]);
        let one = clients[0].start(&["MSET", &a, "1", &b, "1", &c, "1"]);
        (0..first).for_each(|_| _ = cluster.hop());
        let two = clients[1].start(&["MSET", &c, "2", &b, "2", &a, "2"]);
        (0..second).for_each(|_| _ = cluster.hop());
        assert!(is_whole(&clients[2].request(&format!("MGET {a} {b} {c}"))));
        assert_eq!([clients[0].finish(one), clients[1].finish(two)], ["+OK|", "+OK|"]);
        assert!(is_whole(&clients[2].request(&format!("MGET {a} {b} {c}"))));
    }
    await_release(&cluster);
}

#[test]
fn mget_notices_a_transaction_after_a_move() {
    let ([_, b, c], cluster) = (keys(), Cluster::new(3));
    let mut reader = cluster.client(0, Gateway);
    cluster.set_stopped(2, true);
    let mget = reader.start(&["MGET", &b, &c]);
    cluster.hop();
    move_partitions(&cluster, 1, 2);
    cluster.client(2, Gateway).call(&["MSET", &b, "1", &c, "1"]);
    cluster.set_stopped(2, false);
    assert_eq!(reader.finish(mget), "*2|$1|1|$1|1|");
}

#[test]
fn round_finishes_after_its_client_leaves() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let mut client = cluster.client(0, Gateway);
    pipeline(&mut client, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}"));
    drop((client.start(&["EXEC"]), client));
    await_release(&cluster);
    assert_eq!(cluster.client(1, Gateway).request(&format!("EXISTS {a} {b} {c}")), ":3|");
}

#[test]
fn watch_covers_keys_of_all_nodes() {
    let (keys, cluster) = (keys(), Cluster::new(3));
    let (mut client, mut other, [a, b, c]) = (cluster.client(0, Gateway), cluster.client(1, Gateway), &keys);
    for (changed, end) in [(&a[..], "*-1|"), (b, "*-1|"), (c, "*-1|"), ("other", "*2|:2|:2|")] {
        client.call(&["WATCH", a, b, c]);
        other.call(&["INCR", changed]);
        assert_eq!(
            pipeline(&mut client, &format!("MULTI|INCR {a}|INCR {c}|EXEC")),
            format!("+OK|+QUEUED|+QUEUED|{end}")
        );
    }
}

#[test]
fn watch_follows_a_moved_key() {
    for to in [0, 2] {
        let ([a, b, c], cluster) = (keys(), Cluster::new(3));
        let mut client = cluster.client(0, Gateway);
        let step = client.session.advance(&client.node, format!("WATCH {b} {c}\r\n").as_bytes(), &mut Vec::new()).step;
        let crate::Step::Forward(watch) = step else { panic!("{step:?}") };
        move_partitions(&cluster, 1, to);
        assert_eq!(client.finish(*watch), "+OK|");
        assert_eq!(pipeline(&mut client, &format!("INCR {b}|MULTI|INCR {a}|EXEC")), ":1|+OK|+QUEUED|*-1|");
    }
}

#[test]
fn scan_in_round_covers_slots_that_have_moved_away() {
    let [a, b, c] = keys();
    let cluster = Cluster::new(3);
    let mut metadata = fixture::metadata(3);
    for partition in metadata.table.iter_mut() {
        *partition = fixture::copied(0, 1);
    }
    metadata.epoch.0 += 1;
    cluster.publish(&metadata);

    // The node owns every slot. The transaction is a round, because it writes to two replicated partitions.
    let mut client = cluster.client(0, Gateway);
    pipeline(&mut client, &format!("MULTI|INCR {a}|INCR {c}|SCAN 0 MATCH {b} COUNT 10000"));
    let exec = client.start(&["EXEC"]);

    let mut spread = fixture::metadata(3);
    spread.epoch.0 += 2;
    cluster.publish(&spread);
    cluster.client(1, Gateway).run(&format!("SET {b} 1"));

    assert_eq!(client.finish(exec), format!("*3|:1|:1|*2|$1|0|*1|${}|{b}|", b.len()));
}

#[test]
fn stopped_coordinator_blocks_keys_only_briefly() {
    for hops in 1..3 {
        let ([a, b, c], cluster) = (keys(), Cluster::new(3));
        let (mut client, mut other) = (cluster.client(0, Gateway), cluster.client(1, Gateway));
        pipeline(&mut client, &format!("MULTI|INCR {a}|INCR {b}|INCR {c}"));
        let (exec, before) = (client.start(&["EXEC"]), other.node.now());
        (0..hops).for_each(|_| _ = cluster.hop());
        cluster.set_stopped(0, true);
        assert_eq!(other.request(&format!("EXISTS {b} {c}")), if hops == 1 { ":0|" } else { ":2|" });
        assert!(other.node.now() - before < Duration::from_millis(150));
        cluster.set_stopped(0, false);
        assert_eq!(client.finish(exec), "*3|:1|:1|:1|");
        await_release(&cluster);
    }
}

#[test]
fn owner_that_misses_the_commit_learns_it() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let _mset = cluster.client(0, Gateway).start(&["MSET", &a, "1", &b, "1", &c, "1"]);
    cluster.hop();
    cluster.broken.borrow_mut().insert(id(2), ForwardError::LinkLost);
    cluster.hop();
    cluster.set_stopped(0, true);
    assert_eq!(cluster.client(2, Gateway).request(&format!("GET {c}")), "$1|1|");
}

#[test]
fn stopped_owner_does_not_block_other_owners() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let (mut client, mut other) = (cluster.client(0, Gateway), cluster.client(1, Gateway));
    cluster.set_stopped(2, true);
    let (mset, before) = (client.start(&["MSET", &a, "1", &b, "1", &c, "1"]), other.node.now());
    cluster.hop();
    assert_eq!(other.request(&format!("EXISTS {a} {b}")), ":0|");
    assert!(other.node.now() - before < Duration::from_millis(150));
    assert!(client.finish(mset).starts_with("-CLUSTERDOWN"));
    cluster.set_stopped(2, false);
    assert_eq!(other.request(&format!("EXISTS {a} {b} {c}")), ":0|");
}

#[test]
fn pipeline_is_cut_at_a_held_key() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let (mut client, held) = (cluster.client(0, Gateway), hold(&cluster.nodes[2], &c));
    let input = format!("INCR {b}\r\nINCR {a}\r\nINCR {c}\r\nINCR {a}\r\nINCR {b}\r\n");
    let advance = client.session.advance(&client.node, input.as_bytes(), &mut Vec::new());
    let crate::Step::Forward(pending_reply) = advance.step else { panic!("{advance:?}") };
    assert_eq!(client.finish(*pending_reply), "");
    assert_eq!(cluster.client(1, Gateway).request(&format!("MGET {a} {b}")), "*2|$1|1|$1|1|");
    drop(held);
    assert_eq!(client.send(input.as_bytes()), b":1\r\n:1\r\n:1\r\n:2\r\n:2\r\n");
}

#[test]
fn only_one_of_two_renames_succeeds() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let (mut one, mut two) = (cluster.client(2, Gateway), cluster.client(2, Gateway));
    one.call(&["SET", &c, "job"]);
    let (first, second) = (one.start(&["RENAME", &c, &a]), two.start(&["RENAME", &c, &b]));
    assert_eq!([one.finish(first), two.finish(second)], ["+OK|", "-ERR no such key|"]);
}

#[test]
fn blocking_move_crosses_nodes() {
    for gateway in 0..3 {
        let ([_, b, c], cluster) = (keys(), Cluster::new(3));
        let (mut worker, mut producer) = (cluster.client(gateway, Gateway), cluster.client(0, Gateway));
        producer.call(&["RPUSH", &b, "one"]);
        assert_eq!(worker.request(&format!("BLMOVE {b} {c} LEFT RIGHT 0")), "$3|one|");
        assert_eq!(producer.request(&format!("LRANGE {c} 0 -1")), "*1|$3|one|");
        assert_eq!(worker.request(&format!("BLMOVE {b} {c} LEFT RIGHT 0")), "");
        assert!(worker.blocked.is_some());
        await_release(&cluster);
    }
}

#[test]
fn restarted_script_takes_effect_and_publishes_once() {
    let ([a, b, c], cluster) = (keys(), Cluster::new(3));
    let (mut client, mut subscriber) = (cluster.client(0, Gateway), cluster.client(0, Gateway));
    subscriber.run("SUBSCRIBE done");
    let script = "redis.call('publish', 'done', 'x') local n = {} \
        for i, key in ipairs(ARGV) do n[i] = redis.call('incr', key) end return n";
    let held = hold(&cluster.nodes[2], &c);
    let pending_reply = client.start(&["EVAL", script, "0", &a, &b, &c]);
    cluster.run_until(|| client.node.stats().totals().round_retries == 1);
    assert_eq!((subscriber.pushes(), cluster.nodes[0].items(), cluster.nodes[1].items()), (String::new(), 0, 0));
    drop(held);
    assert_eq!(client.finish(pending_reply), "*3|:1|:1|:1|");
    assert_eq!(subscriber.pushes(), "*3|$7|message|$4|done|$1|x|");
    await_release(&cluster);
}

#[test]
fn remote_calls_are_reported_by_prefix() {
    let ([a, b, _], cluster) = (keys(), Cluster::new(3));
    let script = "for i = 1, 9 do redis.call('incr', ARGV[1]) end";
    cluster.client(0, Gateway).call(&["EVAL", script, "1", &a, &b]);
    let expected = dcache_protocol::control::RemoteScripts { prefix: "key:".into(), runs: 1, calls: 9 };
    assert_eq!(cluster.nodes[0].report(0, 0).remote_scripts, [expected]);
}

#[test]
fn forwarded_script_is_counted_once() {
    let ([_, b, _], cluster) = (keys(), Cluster::new(3));
    let mut client = cluster.client(0, Gateway);
    client.call(&["EVAL", "return 1", "1", &b]);
    assert!(client.run("INFO commandstats").contains("cmdstat_eval:calls=1,"));
}

/// A cluster keeps the level of an old release until every member has registered again, which a dead member never does.
#[test]
fn requests_do_not_depend_on_the_metadata_level() {
    let metadata = Metadata { level: level_first(), ..fixture::metadata(3) };
    let cluster = Cluster::of((0..3).map(|number| fixture::node(number, &metadata)).collect());
    let mut client = cluster.client(0, Gateway);
    let [a, b, c] = keys();

    let transaction = format!("WATCH {a}|MULTI|RPUSH {a} x|RPUSH {b} y|EXEC");
    assert_eq!(pipeline(&mut client, &transaction), "+OK|+OK|+QUEUED|+QUEUED|*2|:1|:1|");
    assert_eq!(client.request(&format!("LMOVE {a} {b} LEFT LEFT")), "$1|x|");
    assert_eq!(client.request(&format!("MSETEX 2 {a} 1 {c} 2")), ":1|");
    assert_eq!(client.request(&format!("SET {c} 1 TAGS 1 t")), "+OK|");
}

#[test]
fn flush_beside_a_down_node_changes_nothing() {
    let cluster = Cluster::new(2);
    let mut metadata = fixture::metadata(2);
    metadata.nodes.get_mut(&id(1)).expect("a member").state = dcache_protocol::NodeState::Down;
    metadata.epoch.0 += 1;
    cluster.publish(&metadata);

    let reply = cluster.client(0, Gateway).request("FLUSHDB");
    assert!(reply.starts_with("-CLUSTERDOWN") && reply.matches('|').count() == 1, "{reply}");

    let key = fixture::key_of(0, 2, 0);
    let mut client = cluster.client(0, Gateway);
    let reply = client.call(&["EVAL", "redis.call('SET', KEYS[1], 1) redis.call('FLUSHDB')", "1", &key]);
    assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
    assert_eq!(client.request(&format!("EXISTS {key}")), ":0|");
}
