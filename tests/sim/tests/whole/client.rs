//! Simulated clients. Each has a connection to one node's gateway, sends one request at a time, and records the
//! replies.

use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::{CALM_FROM, END, MAX_STALENESS, World};
use dcache_sim::linearizable::{Kind, Operation};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

pub const CLIENTS: usize = 6;
/// The number of keys in the strong namespace. The last `TTL_KEYS` of them are written with a TTL.
const STRONG_KEYS: u64 = 10;
const TTL_KEYS: u64 = 2;
const EVENTUAL_KEYS: u64 = 4;
/// The number of keys in the namespace that allows replica reads.
const ANY_KEYS: u64 = 4;
/// The number of keys in the unreplicated namespace.
const UNCOPIED_KEYS: u64 = 4;

pub fn strong_key(number: u64) -> String {
    format!("s:{number}")
}

pub fn all_keys() -> Vec<String> {
    let eventual = (0..EVENTUAL_KEYS).map(|number| format!("e:{number}"));
    let any = (0..ANY_KEYS).map(|number| format!("a:{number}"));
    let uncopied = (0..UNCOPIED_KEYS).map(|number| format!("u:{number}"));
    (0..STRONG_KEYS).map(strong_key).chain(eventual).chain(any).chain(uncopied).collect()
}

/// Runs one client until the faults stop.
pub async fn run(world: Rc<World>, number: usize) {
    let mut connection: Option<Connection> = None;
    while now() < CALM_FROM {
        let think = world.random(1..60);
        sleep(MS * think as u32).await;
        let Some(connected) = &mut connection else {
            let some = world.random(0..world.nodes().len() as u64) as usize;
            connection = world.process(some).map(Connection::open);
            continue;
        };
        let is_usable = match world.random(0..8) {
            0 | 1 => any_replica(&world, connected, number).await,
            kind => one(&world, connected, number, kind > 2).await,
        };
        if !is_usable {
            connection = None;
        }
    }
}

/// Sends one random read or write and records the result. Returns `false` if the connection is no longer usable.
async fn one(world: &Rc<World>, connection: &mut Connection, number: usize, is_strong: bool) -> bool {
    let of_strong = world.random(0..STRONG_KEYS);
    let key = match (is_strong, world.random(0..2)) {
        (true, _) => strong_key(of_strong),
        (false, 0) => format!("e:{}", world.random(0..EVENTUAL_KEYS)),
        (false, _) => format!("u:{}", world.random(0..UNCOPIED_KEYS)),
    };
    let has_ttl = is_strong && of_strong >= STRONG_KEYS - TTL_KEYS;
    let timeout = MS * [300, 1000, 6000][world.random(0..3) as usize];
    let value = world.random(0..2).is_multiple_of(2).then(|| world.next_value());
    let (begin, generation) = (micros(now()), world.generation_of(&key));
    let ttl = world.random(50..800).to_string();
    let (known, at) = (world.acknowledged(&key), connection.process.index);
    let reply = match value {
        Some(value) if has_ttl => connection.request(&["SET", &key, &value.to_string(), "PX", &ttl], timeout).await,
        Some(value) => connection.request(&["SET", &key, &value.to_string()], timeout).await,
        None => connection.request(&["GET", &key], timeout).await,
    };
    let end = micros(now());
    world.note(&format!("{number} at node {at} {key} {value:?} {reply:?} since {begin}"));
    // Without faults, every namespace must stay linearizable while partitions move.
    let is_strong = is_strong || world.setting.is_calm;
    let unknown = |kind| Operation { begin, end: u64::MAX, kind };
    match (value, reply.as_deref()) {
        (Some(value), Some("+OK\r\n")) => {
            world.record(&key, is_strong, Operation { begin, end, kind: Kind::Write(value) });
            if !has_ttl {
                world.acknowledge(&key, generation);
            }
        }
        (Some(value), None) => world.record(&key, is_strong, unknown(Kind::Write(value))),
        (Some(value), Some(error)) if error.starts_with("-TIMEOUT") => {
            world.record(&key, is_strong, unknown(Kind::Write(value)));
        }
        // A rejected write is not recorded, so a later read of its value is a violation.
        (_, Some(error)) if error.starts_with('-') => world.count_error(error),
        (Some(_), Some(other)) => world.violate(format!("SET {key}: {other}")),
        (None, Some("$-1\r\n")) => {
            world.record(&key, is_strong, Operation { begin, end, kind: Kind::Read(None) });
            let is_lost = is_strong && known.is_some() && known == world.generation_of(&key);
            if is_lost {
                world.violate(format!("{key} is lost: a read since {begin} missed, in generation {known:?}"));
            }
        }
        (None, Some(reply)) => match reply.split("\r\n").nth(1).and_then(|text| text.parse().ok()) {
            Some(seen) => world.record(&key, is_strong, Operation { begin, end, kind: Kind::Read(Some(seen)) }),
            None => world.violate(format!("GET {key}: {reply}")),
        },
        (None, None) => {}
    }
    reply.is_some()
}

/// Reads, or less often writes, a key that any replica may serve. Returns `false` if the connection is no longer
/// usable.
async fn any_replica(world: &Rc<World>, connection: &mut Connection, number: usize) -> bool {
    let key = format!("a:{}", world.random(0..ANY_KEYS));
    let timeout = MS * [300, 1000, 6000][world.random(0..3) as usize];
    let value = (world.random(0..3) == 0).then(|| world.next_value());
    let (begin, term, at) = (micros(now()), world.term_of(&key), connection.process.index);
    let reply = match value {
        Some(value) => connection.request(&["SET", &key, &value.to_string()], timeout).await,
        None => connection.request(&["GET", &key], timeout).await,
    };
    let end = micros(now());
    world.note(&format!("{number} at node {at} {key} {value:?} {reply:?} since {begin}"));
    match (value, reply.as_deref()) {
        (Some(value), Some("+OK\r\n")) => world.staleness.borrow_mut().wrote(&key, value, (begin, end), term),
        (Some(value), _) => world.staleness.borrow_mut().wrote(&key, value, (begin, u64::MAX), term),
        (None, Some(reply)) if reply.starts_with('-') => world.count_error(reply),
        (None, Some(reply)) => {
            let seen = reply.split("\r\n").nth(1).and_then(|text| text.parse().ok());
            // Allow 5% for clock drift.
            let horizon = begin.saturating_sub(micros(MAX_STALENESS) * 105 / 100);
            let checked = world.staleness.borrow().check(&key, seen, horizon, world.term_of(&key));
            if let Err(wrong) = checked
                && !world.setting.ignores_age
            {
                world.violate(format!("stale read starting at {begin} us: {wrong}"));
            }
        }
        (None, None) => {}
    }
    reply.is_some()
}

/// Checks after the faults have stopped that every key can be written through one node and read through another, and
/// that the replicas converge.
pub async fn check_calm(world: Rc<World>) {
    let mut connections: Vec<Connection> =
        world.nodes().filter_map(|node| world.process(node)).map(Connection::open).collect();
    if connections.len() < world.nodes().len() {
        return world.violate("a node is missing after the faults have stopped".into());
    }
    for (turn, key) in all_keys().into_iter().enumerate() {
        let (writer, reader) = (turn % connections.len(), (turn + 1) % connections.len());
        let value = world.next_value().to_string();
        let left = END.saturating_sub(now());
        let reply = connections[writer].request(&["SET", &key, &value], left).await;
        if reply.as_deref() != Some("+OK\r\n") {
            return world.violate(format!("{key} cannot be written after the faults have stopped: {reply:?}"));
        }
        if key.starts_with("a:") {
            // A replica may lag by up to `MAX_STALENESS`.
            sleep(MAX_STALENESS * 2).await;
        }
        let reply = connections[reader].request(&["GET", &key], left).await;
        if reply != Some(format!("${}\r\n{value}\r\n", value.len())) {
            return world.violate(format!("{key} has the wrong value after the faults have stopped: {reply:?}"));
        }
    }
    // An expired key must be removed from all replicas.
    let (key, left) = (strong_key(STRONG_KEYS - 1), END.saturating_sub(now()));
    let reply = connections[0].request(&["SET", &key, "0", "PX", "20"], left).await;
    if reply.as_deref() != Some("+OK\r\n") {
        return world.violate(format!("{key} cannot be written with a TTL: {reply:?}"));
    }
    sleep(MS * 100).await;
    while !world.diverged().is_empty() {
        if now() >= END {
            return world.violate(format!("replicas of {:?} differ after the faults have stopped", world.diverged()));
        }
        sleep(MS * 20).await;
    }
    world.was_calm.set(true);
}

pub fn micros(duration: Duration) -> u64 {
    duration.as_micros() as u64
}
