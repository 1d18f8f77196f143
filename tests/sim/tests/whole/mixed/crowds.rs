//! Many blocked clients in a healthy cluster. They are too many for the oracle, so these checks only require that each
//! element is delivered once, and that nothing stalls.
//!
//! The keys are in another database than the model's, and in a namespace without a limit.

use super::cost::Meter;
use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::layout::SCANNED_PREFIX;
use super::unit::{Args, args};
use super::waiters::BLOCKED_AFTER;
use crate::net::{MS, now};
use crate::world::World;
use dcache_protocol::resp::value::Value;
use futures_util::future::join_all;
use std::cell::Cell;
use std::time::Duration;
use tokio::time::sleep;

const DATABASE: &str = "3";

/// The number of clients that wait for one key, and the most requests between nodes for serving each.
const CROWD: usize = 150;
const MESSAGES_PER_WAITER: u64 = 3;

/// The longest time for serving them all, which is far less than a round trip for each.
const CROWD_TIMEOUT: Duration = Duration::from_millis(100);

/// The numbers of consumers, of their queues, and of the pushes to those.
const CONSUMERS: usize = 8;
const QUEUES: usize = 3;
const PUSHES: usize = 12;

/// The longest time for such a push. It is less than the time after which a hold expires.
const PUSH_TIMEOUT: Duration = Duration::from_millis(200);

impl Driver {
    /// Blocks many clients on a key of their own, and serves them all with one push.
    pub async fn serve_crowd(&mut self, writer: &mut Client) -> Checked {
        let mut waiters = self.connect_many(CROWD).await;
        self.world.count_success(Feature::Crowds.counter());

        let key = self.new_queue();
        let pop = args(&["BLPOP", &key, "5"]);
        let mut push = args(&["RPUSH", &key]);
        push.extend((0..waiters.len()).map(|element| element.to_string()));

        let world = self.world.clone();
        let wake = async {
            sleep(3 * BLOCKED_AFTER).await;

            let before = (Meter::read(&world), now());
            request(writer, push).await.map(|_| before)
        };
        let pops = join_all(waiters.iter_mut().map(|waiter| request(waiter, pop.clone())));
        let (replies, before) = tokio::join!(pops, wake);
        let (before, pushed_at) = before?;

        let served = replies.iter().filter(|reply| matches!(reply, Ok(Value::Array(_)))).count();
        if served < waiters.len() {
            return Err(format!("crowd: only {served} of {} waiters were served", waiters.len()));
        }

        let messages = Meter::read(&world).messages - before.messages;
        let took = now() - pushed_at;
        if messages > MESSAGES_PER_WAITER * served as u64 || took > CROWD_TIMEOUT {
            return Err(format!("messages: serving {served} waiters took {messages}, and {took:?}"));
        }
        Ok(())
    }

    /// Feeds consumers that block on several keys, and time out again and again.
    pub async fn feed_impatient_consumers(&mut self, writer: &mut Client) -> Checked {
        let mut consumers = self.connect_many(CONSUMERS).await;
        self.world.count_success(Feature::ImpatientConsumers.counter());

        let queues: Vec<String> = (0..QUEUES).map(|_| self.new_queue()).collect();
        let is_fed = Cell::new(false);
        let feed = async {
            let pushed = produce(&self.world, writer, &queues).await;
            is_fed.set(true);
            pushed
        };
        let pops = join_all(consumers.iter_mut().map(|client| consume(&self.world, client, &queues, &is_fed)));
        let (popped, pushed) = tokio::join!(pops, feed);

        let mut found = popped.into_iter().collect::<Checked<Vec<_>>>()?.concat();
        for queue in &queues {
            if let Value::Array(left) = request(writer, args(&["LPOP", queue, "1000"])).await? {
                found.extend(left.iter().filter_map(number_of));
            }
        }

        found.sort_unstable();
        match found.iter().copied().eq(0..pushed?) {
            true => Ok(()),
            false => Err(format!("consumers: the elements that were popped or left are {found:?}")),
        }
    }

    async fn connect_many(&self, count: usize) -> Vec<Client> {
        let mut clients = Vec::new();
        for _ in 0..count {
            clients.extend(Client::connect(&self.world, &[], self.version).await);
        }
        clients
    }

    fn new_queue(&self) -> String {
        format!("{SCANNED_PREFIX}crowd{}", self.world.next_value())
    }
}

/// Pushes consecutive numbers, and returns how many.
async fn produce(world: &World, writer: &mut Client, queues: &[String]) -> Checked<u64> {
    let mut count = 0;
    for _ in 0..PUSHES {
        sleep(MS * world.random(0..6) as u32).await;

        let end = count + world.random(1..5);
        let mut push = args(&["RPUSH", &queues[world.random(0..QUEUES as u64) as usize]]);
        push.extend((count..end).map(|element| element.to_string()));
        count = end;

        let began = now();
        request(writer, push).await?;
        if now() - began > PUSH_TIMEOUT {
            return Err(format!("consumers: a push took {:?}", now() - began));
        }
    }
    Ok(count)
}

/// Pops until the producer has finished, and returns the elements.
async fn consume(world: &World, client: &mut Client, queues: &[String], is_fed: &Cell<bool>) -> Checked<Vec<u64>> {
    let mut pop = args(&["BLPOP"]);
    pop.extend((0..world.random(1..4)).map(|_| queues[world.random(0..QUEUES as u64) as usize].clone()));
    pop.push(format!("0.{:03}", world.random(2..15)));

    let mut popped = Vec::new();
    while !is_fed.get() {
        if let Value::Array(pair) = request(client, pop.clone()).await? {
            popped.extend(pair.last().and_then(number_of));
        }
    }
    Ok(popped)
}

/// Sends a command on the queues, which must succeed.
async fn request(client: &mut Client, command: Args) -> Checked<Value> {
    let name = command[0].clone();
    let replies = client.send(&[args(&["SELECT", DATABASE]), command, args(&["SELECT", "0"])]).await;

    match replies.map(|mut replies| replies.swap_remove(1)) {
        Some(Value::Error(error)) => Err(format!("crowd: {name} failed with {error}")),
        Some(reply) => Ok(reply),
        None => Err(format!("crowd: {name} lost its connection")),
    }
}

fn number_of(element: &Value) -> Option<u64> {
    let Value::Bulk(text) = element else { return None };
    str::from_utf8(text).ok()?.parse().ok()
}
