//! The cost of requests in a healthy cluster: messages between nodes, and evictions.
//!
//! The number of messages may depend on the number of nodes, but not on the number of keys or on who is watching.
//! Beyond that, each part of a value that moves takes a message to read it and one to write it.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::unit::{Form, Outcome, Unit, args};
use crate::world::World;
use dcache_protocol::resp::value::Value;
use futures_util::future::join_all;
use tokio::time::sleep;

/// The most requests that one command, or one pipeline of single-key commands, may cause for each node.
const MESSAGES_PER_NODE: u64 = 10;

/// The bytes of a pipeline that may cost as much as one command. A connection reads a longer one in several batches.
const BATCH_BYTES: usize = 256 << 10;

/// The number of commands in a long pipeline.
const LONG_PIPELINE: usize = 100;

/// The number of clients that wait for one key, and the most requests between nodes for serving each.
const CROWD: usize = 150;
const MESSAGES_PER_WAITER: u64 = 3;

/// The totals of a cluster's counters.
#[derive(Clone, Copy)]
pub struct Meter {
    messages: u64,
    flights: u64,
    evictions: u64,
}

impl Meter {
    pub fn read(world: &World) -> Meter {
        let processes = world.nodes().filter_map(|node| world.process(node));
        let evictions = processes.flat_map(|process| process.core.engine().stats()).map(|stats| stats.evictions).sum();

        let probes = world.probes.borrow();
        Meter { messages: probes.served - probes.parts, flights: probes.flights, evictions }
    }
}

impl Driver {
    /// Checks what `units` have cost since the reading `before`.
    pub fn check_cost(&self, units: &[Unit], outcomes: &[Outcome], before: Meter) -> Checked {
        if !self.causes.incidents.is_empty() {
            return Ok(());
        }

        let after = Meter::read(&self.world);
        if let ([unit], [Outcome::Refused(error)]) = (units, outcomes)
            && unit.form == Form::Command
            && after.evictions > before.evictions
        {
            return Err(format!(
                "evictions: {unit} evicted {} keys, and failed: {error}",
                after.evictions - before.evictions
            ));
        }

        let is_simple = |unit: &Unit| unit.form == Form::Command && unit.keys.len() == 1 && unit.is_single_key();
        // A read that may go to a replica ends a pipeline's run.
        let is_one_run = units.iter().all(is_simple) && !self.features.has(Feature::ReplicaReads);
        let is_bounded = matches!(units, [Unit { form: Form::Command, .. }]) || is_one_run;
        // The requests of a pipeline for one node are forwarded one by one, but travel together.
        let messages = if units.len() > 1 { after.flights - before.flights } else { after.messages - before.messages };

        let bytes: usize = units.iter().flat_map(|unit| unit.requests.iter().flatten()).map(String::len).sum();
        let batches = 1 + bytes / BATCH_BYTES;
        if is_bounded && messages > MESSAGES_PER_NODE * (batches * self.world.layout.nodes) as u64 {
            return Err(format!("messages: {} units, starting with {}, took {messages}", units.len(), units[0]));
        }
        Ok(())
    }

    /// Sends a long pipeline of single-key commands.
    pub async fn run_long_pipeline(&mut self, client: &mut Client) -> Checked {
        let units: Vec<Unit> = (0..LONG_PIPELINE).map(|_| self.workload.single_key_command()).collect();

        self.world.count_success(Feature::LongPipelines.counter());
        self.run_units(client, &units).await.map(drop)
    }

    /// Blocks many clients on a key of their own, and serves them all with one push.
    pub async fn serve_crowd(&mut self, writer: &mut Client) -> Checked {
        let mut waiters = Vec::new();
        for _ in 0..CROWD {
            waiters.extend(Client::connect(&self.world, &[], self.version).await);
        }
        self.world.count_success(Feature::Crowds.counter());

        // The key is in another database than the model's, and in a namespace without a limit.
        let key = format!("{}crowd{}", super::layout::SCANNED_PREFIX, self.world.next_value());
        let select = |database| args(&["SELECT", database]);
        let pop = [select("3"), args(&["BLPOP", &key, "5"])];
        let mut push = args(&["RPUSH", &key]);
        push.extend((0..waiters.len()).map(|element| element.to_string()));

        let world = self.world.clone();
        let wake = async {
            sleep(3 * super::waiters::BLOCKED_AFTER).await;

            let before = Meter::read(&world);
            writer.send(&[select("3"), push, select("0")]).await;
            before
        };
        let (replies, before) = tokio::join!(join_all(waiters.iter_mut().map(|waiter| waiter.send(&pop))), wake);

        let served = replies.iter().flatten().filter(|replies| matches!(replies[1], Value::Array(_))).count();
        if served < waiters.len() {
            return Err(format!("crowd: only {served} of {} waiters were served", waiters.len()));
        }

        let messages = Meter::read(&world).messages - before.messages;
        if messages > MESSAGES_PER_WAITER * served as u64 {
            return Err(format!("messages: serving {served} waiters took {messages}"));
        }
        Ok(())
    }
}
