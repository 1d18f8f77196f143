//! The cost of requests in a healthy cluster: messages between nodes, and evictions.
//!
//! The number of messages may depend on the number of nodes, but not on the number of keys or on who is watching.
//! Beyond that, each part of a value that moves takes a message to read it and one to write it.

use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::unit::{Form, Outcome, Unit};
use crate::world::World;
use std::collections::{BTreeMap, BTreeSet};

/// The most requests that one command, or one pipeline of single-key commands, may cause for each node.
const MESSAGES_PER_NODE: u64 = 10;

/// The bytes and the arguments of a pipeline that may cost as much as one command. A connection reads a longer one in
/// several batches.
const BATCH_BYTES: usize = 64 << 10;
const BATCH_ARGS: usize = 4096;

/// The number of commands in a long pipeline.
const LONG_PIPELINE: usize = 100;

/// The totals of a cluster's counters.
pub struct Meter {
    pub messages: u64,
    flights: u64,
    /// The evictions of each namespace, by name.
    evictions: BTreeMap<String, u64>,
}

impl Meter {
    pub fn read(world: &World) -> Meter {
        let mut evictions = BTreeMap::new();
        for process in world.nodes().filter_map(|node| world.process(node)) {
            let view = process.core.view();
            let stats = process.core.engine().stats();
            for (id, spec) in view.namespaces() {
                let count = stats.get(usize::from(id.0)).map_or(0, |stats| stats.evictions);
                *evictions.entry(spec.name.clone()).or_default() += count;
            }
        }

        let probes = world.probes.borrow();
        Meter { messages: probes.served - probes.parts, flights: probes.flights, evictions }
    }
}

impl Driver {
    /// Checks what `units` have cost since the reading `before`.
    pub fn check_cost(&self, units: &[Unit], outcomes: &[Outcome], before: &Meter) -> Checked {
        if !self.causes.incidents.is_empty() {
            return Ok(());
        }

        let after = Meter::read(&self.world);
        if let ([unit], [Outcome::Refused(error)]) = (units, outcomes)
            && unit.form == Form::Command
        {
            let names: BTreeSet<&String> = unit.keys.iter().map(|key| &self.causes.spec(*key).name).collect();
            let total = |meter: &Meter| names.iter().filter_map(|name| meter.evictions.get(*name)).sum::<u64>();

            let evicted = total(&after).saturating_sub(total(before));
            if evicted > 0 {
                return Err(format!("evictions: {unit} evicted {evicted} keys, and failed: {error}"));
            }
        }

        let is_simple = |unit: &Unit| unit.form == Form::Command && unit.keys.len() == 1 && unit.is_single_key();
        // A read that may go to a replica ends a pipeline's run.
        let is_one_run = units.iter().all(is_simple) && !self.features.has(Feature::ReplicaReads);
        let is_bounded = matches!(units, [Unit { form: Form::Command, .. }]) || is_one_run;
        // The requests of a pipeline for one node are forwarded one by one, but travel together.
        let messages = if units.len() > 1 { after.flights - before.flights } else { after.messages - before.messages };

        let args = || units.iter().flat_map(|unit| unit.requests.iter().flatten());
        let batches = 1 + args().map(String::len).sum::<usize>() / BATCH_BYTES + args().count() / BATCH_ARGS;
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
}
