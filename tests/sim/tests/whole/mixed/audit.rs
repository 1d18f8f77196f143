//! The checks that read the whole state: after an incident, during a lasting fault, and at rest.

use super::driver::{Checked, Client, Driver};
use super::incidents::{Incident, LASTING};
use super::model::{Entry, Expiry, Permit, Span};
use super::oracle::Context;
use super::rare::Rare;
use super::unit::{KeyId, Outcome, Unit, args};
use crate::net::{MS, now};
use crate::world::leader;
use dcache_node_control::failback::is_failback_pending;
use dcache_protocol::resp::value::Value;
use dcache_protocol::{NodeState, PartitionId};
use std::rc::Rc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::time::sleep;

/// The time in which a cluster must recover once all faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(90);

/// The time after which a request that was lost in the network can no longer arrive.
pub const LATE_ARRIVAL: Duration = Duration::from_millis(700);

/// The time into a lasting fault from which the majority must serve its keys.
const WORKED_AROUND_AFTER: Duration = Duration::from_secs(11);

/// One key as an audit has read it.
struct Reading {
    unit: Unit,
    reply: Value,
    span: Span,
}

impl Driver {
    /// Reads all keys, checks them and the observers, and forgets the incidents that are not `ongoing`.
    pub async fn audit(&mut self, ongoing: &[Incident]) -> Checked {
        if self.is_in_doubt {
            sleep(LATE_ARRIVAL).await;
        }
        let began = now();

        let mut client =
            Client::connect(&self.world, &self.avoided, self.version).await.ok_or("no node accepts a client")?;
        let mut readings = Vec::new();
        for key in 0..self.workload.keys.len() {
            readings.push(self.read(&mut client, key).await?);
        }

        let permits = self.permits();
        self.oracle.admit_late_writes(&permits, began);

        // The first pass finds out what was lost. The second fails if that has undone a key which was read before.
        let first = permits.iter().map(|permit| Permit { may_be_stale: false, ..*permit });
        let second = permits.iter().map(|permit| Permit { may_vanish: permit.may_vanish, ..Permit::default() });
        for (permits, problem) in [(first.collect::<Vec<_>>(), "wrong data"), (second.collect(), "a torn request")] {
            for Reading { unit, reply, span } in &readings {
                let context =
                    Context { span: *span, connection: 0, permits: &permits, is_strong: false, is_divisible: false };
                let checked = self.oracle.check(unit, &Outcome::Replied(reply.clone()), context);
                checked.map_err(|violation| format!("{problem} after {:?}: {violation}", self.causes.incidents))?;
            }
        }

        if self.oracle.uncertainty() == 0 {
            self.world.count_success("audit: unchecked".into());
            let entries = readings.iter().map(|reading| self.entry(reading)).collect();
            self.oracle.adopt(entries);
        }
        self.world.count_success("audit".into());

        self.check_observers(ongoing).await?;
        if !self.causes.incidents.is_empty() {
            self.excuse_watches();
        }
        if ongoing.is_empty() {
            self.oracle.settle(now());
        }
        self.causes.reset(ongoing);
        self.is_in_doubt = false;
        Ok(())
    }

    /// Adds the consistency, the partition and the primary of each key to the trace.
    pub fn note_keys(&self) {
        let Some(process) = self.world.nodes().find_map(|node| self.world.process(node)) else { return };
        let view = process.core.view();

        for (number, key) in self.workload.keys.iter().enumerate() {
            let slot = view.slot_in(0, key.name.as_bytes());
            let primary = view.metadata.of_slot(slot).primary.and_then(|primary| self.world.index_of(primary.node));
            let consistency = self.causes.spec(number).consistency;

            self.world.note(&format!(
                "key {} is {consistency:?}, in {:?} at node {primary:?}",
                key.name,
                view.partition_of(slot)
            ));
        }
    }

    /// Checks that the nodes which still reach each other serve their keys, and that the others' caches do not go stale.
    pub async fn work_around(&mut self, incidents: &[Incident], victims: [usize; 2], began: Duration) -> Checked {
        sleep((began + WORKED_AROUND_AFTER).saturating_sub(now())).await;

        // A partition that only one node holds waits for that node.
        let is_voter = |node: &usize| *node < self.world.layout.founders.min(3);
        let has_quorum = self.world.layout.founders >= 3 || !victims.iter().any(is_voter);
        let is_replicated = self.world.metadata().table.iter().all(|partition| partition.replicas.len() > 1);
        let needs_replica = self.world.layout.namespaces.iter().any(|spec| spec.min_in_sync.is_some());
        if !has_quorum || !is_replicated || needs_replica || now() > began + WORKED_AROUND_AFTER + MS * 500 {
            return Ok(());
        }

        // The victims may still hold requests that reach the other nodes once the fault ends.
        let was_in_doubt = self.is_in_doubt;
        self.avoided = victims.to_vec();
        let mut client =
            Client::connect(&self.world, &self.avoided, self.version).await.ok_or("no node accepts a client")?;
        for key in 0..self.workload.keys.len() {
            let read = self.read(&mut client, key).await;
            read.map_err(|violation| format!("the majority is blocked by {incidents:?}: {violation}"))?;
        }
        Rare::ServedDuringLastingFault.count(&self.world);

        if !was_in_doubt {
            self.audit(incidents).await?;
            for _ in 0..15 {
                if !self.is_in_doubt && now() < began + WORKED_AROUND_AFTER + Duration::from_secs(2) {
                    self.step().await?;
                }
            }
            sleep((began + LASTING - MS * 200).saturating_sub(now())).await;
            self.check_cache(Duration::ZERO).await?;
        }

        self.avoided.clear();
        Ok(())
    }

    /// Waits until there is a leader, every node serves, every replica is in sync, and no operation is in progress.
    pub async fn until_healthy(&self) -> Checked {
        let deadline = now() + RECOVERY_TIMEOUT;
        let mut healthy_since = now();

        while now() < healthy_since + MS * 300 {
            if let Some(problem) = self.health_problem() {
                healthy_since = now();
                if now() > deadline {
                    return Err(format!("the cluster does not recover from {:?}: {problem}", self.causes.incidents));
                }
            }
            sleep(MS * 50).await;
        }
        Ok(())
    }

    /// Checks that the replicas hold what their primaries do, by promoting them, and that no lock is left.
    pub async fn check_at_rest(&mut self) -> Checked {
        if self.world.metadata().replica_count() > 0 {
            let switchover = Incident::Switchover(self.world.random(0..self.world.layout.founders as u64) as usize);
            self.causes.incidents.push(switchover);
            switchover.run(self.world.clone()).await;
            self.until_healthy().await?;
            self.audit(&[]).await?;
        }

        let deadline = now() + Duration::from_secs(5);
        for process in self.world.nodes().filter_map(|node| self.world.process(node)) {
            while process.core.has_locks() {
                if now() > deadline {
                    return Err(format!("at rest, node {} has locks", process.index));
                }
                sleep(MS * 50).await;
            }
        }

        // A removal that was proposed while there was no leader may have committed since the last check.
        self.until_healthy().await
    }

    fn health_problem(&self) -> Option<String> {
        // Leases outlast their leader, so the partitions may still be served during an election.
        if leader(&self.world).is_none() {
            return Some("there is no metadata leader".into());
        }

        let metadata = self.world.metadata();
        for process in self.world.nodes().filter_map(|node| self.world.process(node)) {
            let record = metadata.nodes.get(&process.record.id);
            let is_up =
                record.is_some_and(|it| it.state == NodeState::Up && it.incarnation == process.record.incarnation);
            if !is_up || process.core.view().epoch() != metadata.epoch {
                return Some(format!("node {} is down or behind", process.index));
            }
            if process.control.wants_failback.load(Relaxed) && is_failback_pending(&metadata, &[process.record.id]) {
                return Some(format!("partitions have not failed back to node {}", process.index));
            }
        }

        for (number, partition) in (0..).map(PartitionId).zip(metadata.table.iter()) {
            let primary = partition.primary.and_then(|primary| self.world.process(self.world.index_of(primary.node)?));
            let is_served = primary.is_some_and(|process| process.with(|core| core.serves(number)));
            if !is_served || partition.in_sync.len() < partition.replicas.len() {
                return Some(format!("{number:?} is {partition:?}"));
            }
        }
        metadata.operation().map(|operation| format!("{operation:?}"))
    }

    /// Reads a key from its primary.
    async fn read(&mut self, client: &mut Client, key: KeyId) -> Checked<Reading> {
        let name = &self.workload.keys[key].name;
        let unit = Unit::transaction(vec![args(&["DUMP", name]), args(&["PTTL", name])], [key].into());

        let start = now();
        let replies = client.send(&unit.requests).await;
        match Outcome::new(replies.iter().flatten().last()) {
            Outcome::Replied(reply @ Value::Array(_)) => Ok(Reading { unit, reply, span: Span { start, end: now() } }),
            outcome => Err(format!("node {} does not serve {name}: {outcome:?}", client.node())),
        }
    }

    fn entry(&mut self, reading: &Reading) -> Option<Rc<Entry>> {
        let [Value::Bulk(payload), Value::Integer(ttl_ms)] = reading.reply.as_slice()? else { return None };
        let expiry = u64::try_from(*ttl_ms).ok().map(|ttl_ms| Expiry::new(reading.span, Duration::from_millis(ttl_ms)));

        let contents = self.oracle.reference.decode(payload);
        let flags = reading.unit.keys.first().and_then(|key| self.flags_of(*key)).unwrap_or(0);

        Some(Entry::new(payload.clone(), contents, flags, expiry))
    }

    /// Returns the flags that a key has on its primary. `DUMP` does not include them.
    fn flags_of(&self, key: KeyId) -> Option<u32> {
        let name = self.workload.keys[key].name.as_bytes();
        let view = self.world.nodes().find_map(|node| self.world.process(node))?.core.view();
        let primary = self.world.metadata().of_slot(view.slot_in(0, name)).primary?;
        let process = self.world.process(self.world.index_of(primary.node)?)?;

        Some(process.with(|core| super::reference::flags_of(core, name)))
    }
}
