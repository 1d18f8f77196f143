//! Concurrent mode: a few clients send one unit or one short pipeline each at about the same time.
//!
//! The oracle searches for the serial orders that explain the replies. A read of the units' keys then rules out those
//! that do not explain the data.

use super::audit::LATE_ARRIVAL;
use super::driver::{Checked, Client, Driver};
use super::features::Feature;
use super::oracle::{CONCURRENT_MAX, Concurrent};
use super::rare::{Rare, round_retries};
use super::unit::{Form, KeyId, Outcome, Unit, args};
use crate::net::MS;
use dcache_protocol::Consistency;
use dcache_protocol::namespace::Reads;
use futures_util::future::join_all;
use std::collections::BTreeSet;
use tokio::time::sleep;

const UNITS_MAX: u64 = 4;

/// The number of units in a burst of runs.
const RUN_UNITS_MAX: usize = 6;

/// The number of keys in a race between reads and writes.
const RACED_KEYS: usize = 2;

/// The number of units from which those of a burst are selected.
const CANDIDATES_MAX: usize = 50;

impl Driver {
    /// Runs a burst on new connections, and reads its keys through `reader`.
    pub async fn burst(&mut self, reader: &mut Client) -> Checked {
        let units = self.contending_units();
        let mut clients = Vec::new();
        for unit in &units {
            let Some(client) = self.connect_for(unit).await else { return Ok(()) };
            clients.push(client);
        }

        let pipelines: Vec<&[Unit]> = units.chunks(1).collect();
        self.world.count_success(Feature::Concurrent.counter());
        self.run_together(clients, &pipelines, 4, reader).await
    }

    /// Like [`Driver::burst`], but each client sends a run. Most use one gateway, so that their runs can share a round.
    pub async fn burst_of_runs(&mut self, reader: &mut Client) -> Checked {
        let units = self.units_of_runs();
        let mut pipelines: Vec<&[Unit]> = Vec::new();
        let mut rest = &units[..];
        while !rest.is_empty() {
            let (pipeline, later) = rest.split_at(rest.len().min(1 + self.world.random(0..5) as usize / 2));
            pipelines.push(pipeline);
            rest = later;
        }

        let others: Vec<usize> = self.world.nodes().filter(|node| *node != reader.node()).collect();
        let mut clients = Vec::new();
        for _ in &pipelines {
            let avoided = if self.world.random(0..4) == 0 { &self.avoided } else { &others };
            let Some(client) = Client::connect(&self.world, avoided, self.version).await else { return Ok(()) };
            clients.push(client);
        }

        self.world.count_success(Feature::SharedRounds.counter());
        let delays = if self.world.random(0..3) == 0 { 4 } else { 1 };
        self.run_together(clients, &pipelines, delays, reader).await
    }

    /// Has one client read a few keys, while another writes them in the opposite order.
    pub async fn race_reads(&mut self, reader: &mut Client) -> Checked {
        let mut writes = Vec::new();
        while writes.len() < RACED_KEYS {
            writes.extend(Some(self.workload.single_key_command()).filter(Unit::writes));
        }

        let name = |key: &KeyId| self.workload.keys[*key].name.as_str();
        let read = |key: &KeyId| Unit::command(args(&["DUMP", name(key)]), [*key].into());
        let reads: Vec<Unit> = writes.iter().rev().flat_map(|write| &write.keys).map(read).collect();

        let mut clients = Vec::new();
        for _ in 0..2 {
            let Some(client) = Client::connect(&self.world, &self.avoided, self.version).await else { return Ok(()) };
            clients.push(client);
        }

        // The writes can overtake the first read only if it is slow.
        let view = clients[0].connection.process.core.view();
        let primary = view.metadata.of_slot(view.slot_in(0, reads[0].commands[0][1].as_bytes())).primary;
        let owner = primary.and_then(|primary| self.world.index_of(primary.node));
        self.world.net.late_request.set(owner.map(|owner| (clients[0].node(), owner, MS * 15)));

        self.world.count_success(Feature::RacingReads.counter());
        let checked = self.run_together(clients, &[&reads, &writes], 4, reader).await;
        self.world.net.late_request.set(None);
        checked
    }

    /// Has each client send its pipeline after less than `delays` milliseconds, and checks the replies and the keys.
    async fn run_together(
        &mut self,
        mut clients: Vec<Client>,
        pipelines: &[&[Unit]],
        delays: u64,
        reader: &mut Client,
    ) -> Checked {
        let world = self.world.clone();
        let retries = round_retries(&world);
        let runs = clients.iter_mut().zip(pipelines).map(|(client, pipeline)| {
            let world = &world;
            async move {
                sleep(MS * world.random(0..delays) as u32).await;
                client.run(world, pipeline).await
            }
        });
        let results = join_all(runs).await;

        if round_retries(&world) > retries {
            Rare::RestartDuringBurst.count(&world);
        }

        let units = pipelines.concat();
        let permits = self.permits();
        let mut concurrent = Vec::new();
        for ((client, pipeline), (outcomes, span)) in clients.iter().zip(pipelines).zip(&results) {
            for (position, (unit, outcome)) in pipeline.iter().zip(outcomes).enumerate() {
                self.note_outcome(client, unit, outcome)?;
                self.observers.expect_events(None, unit, &self.workload.keys);

                let mut context = self.context(client, unit, outcome, *span, &permits);
                if *outcome == Outcome::Unknown {
                    context.span.end += LATE_ARRIVAL;
                }
                if !self.may_see_a_part(unit, &units) {
                    concurrent.push(Concurrent { unit, outcome, context, position: Some(position) });
                }
            }
        }
        self.oracle.check_concurrent(&concurrent)?;
        if !self.causes.has_fault() {
            self.oracle.forget_orders();
        }

        let read = self.read_keys_of(&units, reader).await;
        read.map_err(|violation| format!("concurrent units left wrong data: {violation}"))
    }

    /// Returns isolated units for several runs. A few are of any form, such as scripts, which make the runs wait.
    fn units_of_runs(&mut self) -> Vec<Unit> {
        // During an incident, many outcomes are unknown, and each multiplies the orders to search.
        let count = if self.causes.incidents.is_empty() { RUN_UNITS_MAX } else { CONCURRENT_MAX / 2 };
        let mut units: Vec<Unit> = Vec::new();

        for _ in 0..CANDIDATES_MAX {
            let unit = match self.world.random(0..8) {
                0 => self.workload.unit(),
                kind => self.workload.unit_of_run(kind > 2),
            };
            // Single keys rarely need a round in so short a pipeline.
            if unit.keys.is_empty() || (unit.keys.len() == 1 && self.world.random(0..3) > 0) {
                continue;
            }

            units.push(unit);
            if !self.are_isolated(&units) {
                units.pop();
            }
            if units.len() == count {
                break;
            }
        }
        units
    }

    /// Returns isolated units, each of which shares a key with an earlier one.
    fn contending_units(&mut self) -> Vec<Unit> {
        let count = self.world.random(2..UNITS_MAX + 1) as usize;
        let mut units: Vec<Unit> = Vec::new();

        for _ in 0..CANDIDATES_MAX {
            let is_memcached = self.features.has(Feature::Memcached) && self.world.random(0..4) == 0;
            let memcached = if is_memcached { self.workload.memcached() } else { None };
            let unit = memcached.unwrap_or_else(|| self.workload.unit());

            let contends = units.iter().any(|other| !other.keys.is_disjoint(&unit.keys));
            if unit.keys.is_empty() || !(contends || units.is_empty()) {
                continue;
            }

            units.push(unit);
            if !self.are_isolated(&units) {
                units.pop();
            }
            if units.len() == count {
                break;
            }
        }
        units
    }

    /// Returns whether the units must have a serial order ("atomicity" in `guarantees.md`). `transactions.md` lists
    /// the requests that are not isolated.
    fn are_isolated(&self, units: &[Unit]) -> bool {
        let writers = units.iter().filter(|unit| unit.writes()).count();

        units.iter().all(|unit| {
            let is_split = matches!(unit.form, Form::Command | Form::Memcached) && unit.keys.len() > 1;
            let is_eventual = unit.keys.iter().any(|key| self.causes.spec(*key).consistency == Consistency::Eventual);

            unit.commands.iter().all(|command| match &*command[0] {
                // Even a scan that ends in one page promises only the keys that were present throughout.
                "SCAN" => unit.form != Form::Command,
                // A `get` looks up each key separately.
                "get" => command.len() == 2,
                // In eventual namespaces, they can see the later of two separate writes without the earlier.
                "MGET" | "EXISTS" | "TOUCH" | "XREAD" | "KEYS" | "DBSIZE" => !(is_split && is_eventual && writers > 1),
                _ => true,
            })
        })
    }

    /// Returns whether a replica may serve `read` while one of `units` writes its key. "Replica reads are not isolated"
    /// ("atomicity" in `guarantees.md`), so the reply is not checked.
    fn may_see_a_part(&self, read: &Unit, units: &[Unit]) -> bool {
        let is_on_replicas = |key: &KeyId| self.causes.spec(*key).reads != Reads::Primary;
        let is_written = |key: &KeyId| units.iter().any(|unit| unit.writes() && unit.keys.contains(key));

        let may_use_replica = read.form != Form::Transaction && !read.writes();
        may_use_replica && read.keys.iter().any(|key| is_on_replicas(key) && is_written(key))
    }

    /// Reads the keys of `units` in one transaction. If one of them may still take effect, the next audit does so.
    async fn read_keys_of(&mut self, units: &[Unit], reader: &mut Client) -> Checked {
        let keys: BTreeSet<KeyId> = units.iter().flat_map(|unit| unit.keys.iter().copied()).collect();
        if self.is_in_doubt || keys.is_empty() {
            return Ok(());
        }

        let names = keys.iter().map(|key| self.workload.keys[*key].name.as_str());
        let commands = names.flat_map(|name| [args(&["DUMP", name]), args(&["PTTL", name])]).collect();
        self.run_units(reader, &[Unit::transaction(commands, keys)]).await?;
        Ok(())
    }
}
