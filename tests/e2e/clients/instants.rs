//! A request takes effect at one instant, although other workers of its node write meanwhile.

use dcache_harness::resp::{RespClient, request};
use dcache_harness::*;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

const KEYS: usize = 200;

/// Repeats `writes` on one connection while `read` runs on several others, so that some are on another worker.
fn race(writes: &[Vec<&str>], read: impl Fn(&mut RespClient) + Sync) {
    let home = Home::new();
    let node = Node::start(&home, "alone", &["--workers", "2"]);
    let pipeline: Vec<u8> = writes.iter().flat_map(|write| request(write)).collect();

    let mut writer = RespClient::connect(&node.gateway);
    let mut write = || {
        writer.send(&pipeline);
        for _ in writes {
            assert_ne!(writer.reply()[0], b'-');
        }
    };
    write();

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Relaxed) {
                write();
            }
        });

        let reads = scope.spawn(|| {
            let mut readers = [(); 3].map(|()| RespClient::connect(&node.gateway));
            for round in 0..sized(60, 900) {
                read(&mut readers[round % 3]);
            }
        });
        let result = reads.join();
        is_over.store(true, Relaxed);
        result.unwrap();
    });
}

fn names() -> Vec<String> {
    (0..KEYS).map(|number| format!("key{number}")).collect()
}

#[test]
fn reads_always_find_a_moving_token() {
    let names = names();
    let step = |at: usize| [vec!["SET", &names[(at + 1) % KEYS], "token"], vec!["DEL", &names[at]]];
    let writes: Vec<Vec<&str>> = (0..KEYS).flat_map(step).collect();

    // The reads go against the direction in which the token moves.
    let on_all = |command| [command].into_iter().chain(names.iter().rev().map(String::as_str)).collect::<Vec<_>>();
    race(&writes, |reader| {
        let counts = [
            reader.request(&on_all("MGET")).matches("token").count(),
            reader.request(&on_all("EXISTS")).trim_matches([':', '\r', '\n']).parse().unwrap(),
            reader.request(&["KEYS", "*"]).matches("key").count(),
            reader.request(&["DBSIZE"]).trim_matches([':', '\r', '\n']).parse().unwrap(),
        ];
        assert!(counts.iter().all(|count| matches!(count, 1 | 2)), "MGET, EXISTS, KEYS and DBSIZE found {counts:?}");
    });
}

#[test]
fn flush_deletes_all_earlier_increments() {
    let names = names();
    let writes: Vec<Vec<&str>> = names.iter().map(|name| vec!["INCR", name]).collect();
    let read: Vec<&str> = ["MGET"].into_iter().chain(names.iter().map(String::as_str)).collect();

    race(&writes, |reader| {
        reader.request(&["FLUSHDB"]);

        // The keys that have been incremented once more than the others are consecutive.
        let reply = reader.request(&read);
        let counts: Vec<&str> = reply.lines().skip(1).filter(|line| *line == "$-1" || !line.starts_with('$')).collect();
        assert!(counts.chunk_by(PartialEq::eq).count() <= 3, "{counts:?}");
    });
}

#[test]
fn sort_patterns_see_whole_transactions() {
    for prefix in ["weight:", "{ids}weight:"] {
        let ids = names();
        let weights: Vec<String> = ids.iter().map(|id| format!("{prefix}{id}")).collect();
        let set_all =
            |value| ["MSET"].into_iter().chain(weights.iter().flat_map(|key| [key.as_str(), value])).collect();
        let add_ids = ["SADD", "ids"].into_iter().chain(ids.iter().map(String::as_str)).collect();

        let pattern = format!("{prefix}*");
        let script = format!("return redis.call('SORT', KEYS[1], 'BY', 'nosort', 'GET', '{pattern}')");
        race(&[add_ids, set_all("even"), set_all("odd")], |reader| {
            for sort in [&["SORT", "ids", "BY", "nosort", "GET", &pattern][..], &["EVAL", &script, "1", "ids"]] {
                let reply = reader.request(sort);
                assert_eq!(reply.matches("even").count().max(reply.matches("odd").count()), KEYS, "{sort:?}");
            }
        });
    }
}

#[test]
fn pops_that_time_out_lose_no_element() {
    let home = Home::new();
    let node = Node::start(&home, "alone", &["--workers", "2"]);
    let pushes = sized(1500, 15_000);

    let is_over = AtomicBool::new(false);
    let consume = || {
        let mut consumer = RespClient::connect(&node.gateway);
        let mut popped = 0;
        while !is_over.load(Relaxed) {
            popped += usize::from(consumer.request(&["BLPOP", "jobs", "0.001"]).contains("job"));
        }
        popped
    };
    let popped: usize = std::thread::scope(|scope| {
        let consumers = [(); 8].map(|()| scope.spawn(consume));

        let mut producer = RespClient::connect(&node.gateway);
        for _ in 0..pushes {
            producer.request(&["RPUSH", "jobs", "job"]);
        }
        is_over.store(true, Relaxed);
        consumers.into_iter().map(|consumer| consumer.join().unwrap()).sum()
    });

    let left = RespClient::connect(&node.gateway).request(&["LLEN", "jobs"]);
    assert_eq!(left, format!(":{}\r\n", pushes - popped));
}
