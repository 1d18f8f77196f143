//! Checks invalidations: a value written before an invalidation began is never read after that invalidation was
//! acknowledged, in any namespace and through any node.
//!
//! These clients use their own keys, so the other clients' histories are not affected.

use crate::client::micros;
use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::{CALM_FROM, World};
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::time::sleep;

/// The number of keys per namespace and tag.
const KEYS: u64 = 3;
const TAGS: u64 = 2;
const NAMESPACES: [&str; 4] = ["s", "e", "u", "a"];

/// The times of a request and its reply, in microseconds. The end is `u64::MAX` if there was no reply.
type Span = (u64, u64);

#[derive(Default)]
pub struct Invalidated {
    writes: BTreeMap<u64, Span>,
    /// The acknowledged invalidations, by tag or prefix.
    invalidations: BTreeMap<String, Vec<Span>>,
    pub completed: u64,
    pub reads: u64,
}

impl Invalidated {
    /// Checks a read that began at `begin` and returned `value`. Returns an error if one of `subjects` had invalidated
    /// that value.
    fn check(&self, subjects: &[String], value: u64, begin: u64) -> Result<(), String> {
        let written = self.writes.get(&value).copied().unwrap_or_default();
        // The comparisons are strict, because events with the same timestamp may have happened in either order.
        let ends = |invalidation: &&Span| written.1 < invalidation.0 && invalidation.1 < begin;
        for subject in subjects {
            if let Some(invalidation) =
                self.invalidations.get(subject).and_then(|invalidations| invalidations.iter().find(ends))
            {
                return Err(format!(
                    "{value}, written in {written:?}, was invalidated by {subject} in {invalidation:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Writes, reads and invalidates tagged keys until the faults stop.
pub async fn run(world: Rc<World>, number: usize) {
    let mut connection: Option<Connection> = None;
    while now() < CALM_FROM {
        sleep(MS * world.random(1..20) as u32).await;
        let Some(connected) = &mut connection else {
            let some = world.random(0..world.nodes().len() as u64) as usize;
            connection = world.process(some).map(Connection::open);
            continue;
        };
        if !one(&world, connected, number).await {
            connection = None;
        }
    }
}

/// Sends one random request. Returns `false` if the connection is no longer usable.
async fn one(world: &Rc<World>, connection: &mut Connection, number: usize) -> bool {
    let (namespace, tag) = (NAMESPACES[world.random(0..4) as usize], world.random(0..TAGS));
    let prefix = format!("{namespace}:p{tag}");
    let key = format!("{prefix}:{}", world.random(0..KEYS));
    let (tag, begin) = (format!("t{tag}"), micros(now()));
    let timeout = MS * [300, 1000, 6000][world.random(0..3) as usize];
    let reply = match world.random(0..8) {
        0 => {
            let (kind, subject) = if world.random(0..4) == 0 { ("PREFIX", &prefix) } else { ("TAG", &tag) };
            let reply = connection.request(&["INVALIDATE", kind, subject], timeout).await;
            world.note(&format!("{number} invalidates {subject} since {begin}: {reply:?}"));
            if reply.as_deref() == Some("+OK\r\n") {
                let mut invalidated = world.invalidated.borrow_mut();
                invalidated.completed += 1;
                invalidated.invalidations.entry(subject.clone()).or_default().push((begin, micros(now())));
            }
            reply
        }
        1..4 => {
            let value = world.next_value();
            world.invalidated.borrow_mut().writes.insert(value, (begin, u64::MAX));
            let reply = connection.request(&["SET", &key, &value.to_string(), "TAGS", "1", &tag], timeout).await;
            world.note(&format!("{number} writes {key} {value} since {begin}: {reply:?}"));
            if reply.as_deref() == Some("+OK\r\n") {
                world.invalidated.borrow_mut().writes.insert(value, (begin, micros(now())));
            }
            reply
        }
        _ => {
            let reply = connection.request(&["GET", &key], timeout).await;
            world.note(&format!("{number} reads {key} since {begin}: {reply:?}"));
            let value = reply.as_ref().and_then(|reply| reply.split("\r\n").nth(1)?.parse().ok());
            if let Some(value) = value {
                world.invalidated.borrow_mut().reads += 1;
                let checked = world.invalidated.borrow().check(&[tag, prefix], value, begin);
                if let Err(wrong) = checked {
                    world.violate(format!("{key} read since {begin}: {wrong}"));
                }
            }
            reply
        }
    };
    reply.is_some()
}

#[test]
fn only_earlier_writes_count_as_invalidated() {
    let mut invalidated = Invalidated::default();
    invalidated.writes.extend([(1, (0, 10)), (2, (5, 25)), (3, (0, u64::MAX))]);
    invalidated.invalidations.insert("t".into(), vec![(20, 30)]);
    for (value, begin, is_right) in [(1, 30, true), (1, 31, false), (2, 40, true), (3, 40, true)] {
        assert_eq!(invalidated.check(&["t".into()], value, begin).is_ok(), is_right, "{value} {begin}");
    }
}
