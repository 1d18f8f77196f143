//! Clients that increment a counter without waiting for replies, as a multiplexed client does.
//!
//! A request can be refused and retried while later ones are on their way to the same node. They must not overtake it,
//! so the replies must increase.

use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::{CALM_FROM, World};
use dcache_protocol::resp::value::Value;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The number of requests that a client sends, one per millisecond, before it reads the replies.
const BURST: usize = 200;

const TIMEOUT: Duration = Duration::from_secs(6);

/// The name under which a run counts the bursts that it has checked.
pub const CHECKED_BURSTS: &str = "checked bursts";

/// Runs the client of one gateway until the faults stop.
pub async fn run(world: Rc<World>, node: usize) {
    let key = format!("s:counter:{node}");
    let requests = vec![vec!["INCR", &key]; BURST];

    while now() < CALM_FROM {
        sleep(MS * world.random(1..200) as u32).await;
        let Some(process) = world.process(node) else { continue };

        let generation = world.generation_of(&key);
        let Some(replies) = Connection::open(process).send_paced(&requests, MS, TIMEOUT).await else { continue };
        // A partition that has lost all of its replicas starts empty.
        if world.generation_of(&key) != generation {
            continue;
        }

        let counts: Vec<i64> = replies.iter().filter_map(Value::as_integer).collect();
        if let Some(pair) = counts.windows(2).find(|pair| pair[0] >= pair[1]) {
            world.violate(format!("the increments of {key} ran out of order: {pair:?}"));
        }
        world.count_success(CHECKED_BURSTS.into());
    }
}
