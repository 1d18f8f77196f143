//! Runs the clients, one request at a time, and starts the incidents.

use super::cost::Meter;
use super::features::{Feature, Features};
use super::incidents::{Incident, until_mid_request, until_mid_split};
use super::layout::PREFIXES;
use super::memcached;
use super::model::{Permit, Span};
use super::observers::Observers;
use super::oracle::{Concurrent, Context, Oracle};
use super::permits::Causes;
use super::rare::{Rare, round_retries};
use super::reference::{Reference, enable_events};
use super::scans::Scans;
use super::unit::{Args, Form, KeyId, Outcome, Unit, Watch, args, show};
use super::users;
use super::workload::{BLOCK_TIMEOUT, Workload};
use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::World;
use dcache_cluster::metadata::Command;
use dcache_core::ListenerKind;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use dcache_protocol::{Consistency, Persist};
use dcache_sim::random::Random;
use std::borrow::Cow;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const CLIENTS: usize = 3;
const EPISODES: usize = 3;

/// The number of steps before each incident, and the most during one.
const CALM_STEPS: usize = 25;
const INCIDENT_STEPS_MAX: usize = 60;

/// The time after which a client gives up and closes its connection.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The time within which a healthy cluster withdraws the registrations of a client that is no longer blocked.
const WITHDRAWAL: Duration = Duration::from_millis(50);

/// The number of possible states at which the driver reads all keys.
const UNCERTAINTY_MAX: usize = 8;

/// The database that holds the keys which only use up memory.
const BALLAST_DATABASE: &str = "2";

/// A violation of a guarantee.
pub type Checked<T = ()> = Result<T, String>;

/// A connection to a gateway.
pub struct Client {
    pub id: u64,
    pub connection: Connection,
    port: ListenerKind,
    /// The watched keys, the time of `WATCH`, and whether a transaction may abort although they have not changed.
    watch: Option<(Watch, Duration, bool)>,
}

pub struct Driver {
    pub world: Rc<World>,
    pub features: Features,
    pub workload: Workload,
    pub oracle: Oracle,
    pub causes: Causes,
    pub observers: Observers,
    pub scans: Scans,
    pub version: Version,
    /// The nodes to which no client connects.
    pub avoided: Vec<usize>,
    /// Whether a request may still take effect. No other is sent until the next audit.
    pub is_in_doubt: bool,
    /// The time at which a blocking command last ended.
    unblocked_at: Duration,
    /// The time at which the latest incidents began.
    incident_at: Duration,
    clients: Vec<Option<Client>>,
}

impl Client {
    /// Connects to the gateway port of a random running node that is not `avoided`.
    pub async fn connect(world: &Rc<World>, avoided: &[usize], version: Version) -> Option<Client> {
        Client::connect_to(world, avoided, version, ListenerKind::Gateway).await
    }

    /// Like [`Client::connect`], for any port that speaks RESP.
    pub async fn connect_to(
        world: &Rc<World>,
        avoided: &[usize],
        version: Version,
        port: ListenerKind,
    ) -> Option<Client> {
        let mut client = Client::open(world, avoided, port)?;
        let hello = client.send(&[args(&["HELLO", &version.number().to_string()])]).await?;
        (!matches!(hello[0], Value::Error(_))).then_some(client)
    }

    fn open(world: &World, avoided: &[usize], port: ListenerKind) -> Option<Client> {
        let nodes = world.nodes().filter(|node| !avoided.contains(node));
        let running = nodes.filter_map(|node| world.process(node));
        let members: Vec<_> = running.filter(|process| process.core.view().metadata.is_formed()).collect();
        let process = members.get(world.random(0..members.len() as u64) as usize)?.clone();

        let id = world.next_value();
        let mut connection = Connection::open_port(process, port);
        if world.setting.mixed.is_some_and(|features| features.has(Feature::Fragments)) {
            connection.fragmenter = Some(Random::new(world.seed ^ id));
        }

        Some(Client { id, connection, port, watch: None })
    }

    /// Sends requests at once. Returns `None` if the connection closes before all have a reply.
    pub async fn send(&mut self, requests: &[Args]) -> Option<Vec<Value>> {
        if self.port == ListenerKind::Memcached {
            let bytes: Vec<u8> = requests.iter().flat_map(|request| memcached::encode(request)).collect();
            let response = self.connection.send_memcached(&bytes, REQUEST_TIMEOUT).await?;
            return Some(memcached::parse_each(&response, requests.len()));
        }

        self.connection.send(requests, REQUEST_TIMEOUT).await
    }

    /// Sends units as one pipeline.
    pub async fn run(&mut self, world: &Rc<World>, units: &[Unit]) -> (Vec<Outcome>, Span) {
        let start = now();
        let requests: Vec<Args> = units.iter().flat_map(|unit| unit.requests.clone()).collect();
        let mut replies = self.send(&requests).await.into_iter().flatten();

        let mut outcomes = Vec::new();
        for unit in units {
            let is_denial = |reply: &Value| matches!(reply, Value::Error(text) if text.starts_with("NOPERM"));
            let denials = replies.by_ref().take(unit.requests.len() - 1).filter(is_denial).count();

            let reply = replies.next();
            let shown = reply.as_ref().map_or("no reply".into(), show);
            world.note(&format!("client {} at node {} since {start:?}: {unit} => {shown}", self.id, self.node()));

            // A single server also discards a transaction with a denied command.
            outcomes.push(match reply {
                Some(reply) if unit.is_restricted && denials > 0 => Outcome::Replied(reply),
                reply => Outcome::new(reply.as_ref()),
            });
        }
        (outcomes, Span { start, end: now() })
    }

    pub fn node(&self) -> usize {
        self.connection.process.index
    }
}

impl Driver {
    pub fn new(world: Rc<World>, features: Features) -> Driver {
        let workload = Workload::new(world.seed, features);
        let version = if features.has(Feature::Resp3) { Version::Resp3 } else { Version::Resp2 };
        let oracle = Oracle::new(Reference::new(workload.names(), version), workload.keys.len());

        Driver {
            causes: Causes::new(&world, &workload.keys),
            observers: Observers::default(),
            scans: Scans::default(),
            avoided: Vec::new(),
            is_in_doubt: false,
            unblocked_at: Duration::ZERO,
            incident_at: Duration::ZERO,
            clients: (0..CLIENTS).map(|_| None).collect(),
            world,
            features,
            workload,
            oracle,
            version,
        }
    }

    pub async fn run(mut self) -> Checked {
        self.set_up().await?;

        for _ in 0..EPISODES {
            for _ in 0..CALM_STEPS {
                self.step().await?;
                if self.is_in_doubt || !(1..UNCERTAINTY_MAX).contains(&self.oracle.uncertainty()) {
                    self.audit(&[]).await?;
                }
            }
            self.audit(&[]).await?;

            let incidents = Incident::choose(&self.world, self.features);
            if !incidents.is_empty() {
                self.endure(&incidents).await?;
            }
        }

        self.finish_scans().await?;
        self.check_at_rest().await
    }

    async fn set_up(&mut self) -> Checked {
        for spec in &self.world.layout.namespaces {
            self.world.note(&format!("{spec:?}"));
        }

        let mut changes = Vec::new();
        if self.features.has(Feature::KeyEvents) {
            changes.push(enable_events());
        }
        if self.features.has(Feature::ScriptTimeLimit) {
            let values = [("script-time-max".into(), Some("15".into()))].into();
            changes.push(Command::ChangeSettings { values, by: "simulator".into(), revision: None });
        }
        if self.features.has(Feature::SlowLog) {
            let values = [("slowlog-log-slower-than".into(), Some("0".into()))].into();
            changes.push(Command::ChangeSettings { values, by: "simulator".into(), revision: None });
        }
        if self.features.has(Feature::Users) {
            changes.push(users::create(&self.workload.names()));
        }

        let first = self.world.process(0).expect("the first node is running");
        for change in changes {
            assert!(first.propose(change).await, "a healthy cluster commits a change");
        }

        self.until_healthy().await?;
        self.fill_scanned_keys().await?;
        self.audit(&[]).await
    }

    /// Sends requests during the incidents, and audits the keys afterwards.
    async fn endure(&mut self, incidents: &[Incident]) -> Checked {
        // The oracle remembers only recent changes, so the disks must not lag behind an earlier incident.
        let has_files = matches!(self.world.layout.namespaces[0].persist, Some(Persist::Every(_)));
        if has_files || super::incidents::has_power_failures(&self.world) {
            sleep(Duration::from_secs(2)).await;
        }

        // The audit has assumed that all writes are replicated.
        sleep(MS * 30).await;

        self.note_keys();
        self.causes.incidents.extend(incidents);
        self.incident_at = now();
        let world = self.world.clone();
        let start = |incident: &Incident| {
            let delay = MS * world.random(0..40) as u32;
            let request = self.features.has(Feature::MidRequest).then(|| until_mid_request(world.clone()));
            let is_during_split = incident.is_fault() && incidents.contains(&Incident::Split);
            let split = is_during_split.then(|| until_mid_split(world.clone(), *incident));
            let incident = incident.run(world.clone());
            world.count_fault();
            tokio::task::spawn_local(async move {
                sleep(delay).await;
                if let Some(split) = split {
                    split.await;
                } else if let Some(request) = request {
                    request.await;
                }
                incident.await;
            })
        };
        let tasks: Vec<_> = incidents.iter().map(start).collect();

        let began = now();
        let victims = incidents.iter().find_map(|incident| incident.lasting_victims());
        for step in 0..INCIDENT_STEPS_MAX {
            let has_ended = tasks.iter().all(|task| task.is_finished());
            let is_overdue = victims.is_some() && now() > began + Duration::from_secs(2);
            if has_ended || is_overdue || self.is_in_doubt || self.oracle.uncertainty() == 0 {
                break;
            }
            if step > INCIDENT_STEPS_MAX / 3 {
                sleep(MS * world.random(0..150) as u32).await;
            }
            self.step().await?;
        }

        if let Some(victims) = victims {
            self.work_around(incidents, victims, began).await?;
        }
        for task in tasks {
            task.await.expect("no incident panics");
        }
        self.until_healthy().await?;
        self.audit(&[]).await
    }

    /// Sends one request, or a few that belong together.
    pub async fn step(&mut self) -> Checked {
        if self.world.random(0..3) == 0 {
            sleep(MS * self.world.random(0..12) as u32).await;
        }

        let number = self.world.random(0..CLIENTS as u64) as usize;
        let mut client = self.clients[number].take().filter(|client| !self.avoided.contains(&client.node()));
        if client.as_ref().is_none_or(|client| client.connection.is_closed()) {
            client = Client::connect(&self.world, &self.avoided, self.version).await;
        }
        let Some(mut client) = client else { return Ok(()) };

        let has = |feature| self.features.has(feature);
        let is_calm = self.causes.incidents.is_empty();
        match self.world.random(0..100) {
            0..35 if client.watch.is_some() => self.run_watched(&mut client).await?,
            35..60 if client.watch.is_some() && has(Feature::Reverts) => self.revert_watched(&mut client).await?,
            _ if client.watch.is_some() => {}
            26..32 if has(Feature::Waiters) && is_calm => self.wake_waiters(&mut client).await?,
            3..5 if has(Feature::LongPipelines) && is_calm => self.run_long_pipeline(&mut client).await?,
            5 if has(Feature::Crowds) && is_calm => self.serve_crowd(&mut client).await?,
            6 if has(Feature::ImpatientConsumers) && is_calm => self.feed_impatient_consumers(&mut client).await?,
            8..15 | 94..97 if has(Feature::Runs) => {
                let units: Vec<Unit> =
                    (0..self.world.random(3..12)).map(|_| self.workload.unit_of_run(false)).collect();
                self.world.count_success(Feature::Runs.counter());
                self.run_units(&mut client, &units).await?;
            }
            0..15 if has(Feature::Pipelines) => {
                let units: Vec<Unit> = (0..self.world.random(2..6)).map(|_| self.workload.unit()).collect();
                self.run_units(&mut client, &units).await?;
            }
            15..22 if has(Feature::Watches) => self.watch(&mut client).await,
            22..29 if has(Feature::Blocking) => self.block(&mut client).await?,
            29..39 if has(Feature::Tracking) => self.fill_cache(&mut client).await?,
            39..49 if has(Feature::Scans) => self.continue_scans().await?,
            49..55 if has(Feature::MemoryLimit) || has(Feature::Eviction) => self.change_ballast(&mut client).await,
            62..74 if has(Feature::Users) => self.run_restricted().await?,
            55..70 if has(Feature::Wait) => self.wait_for_replicas(&mut client).await?,
            76..86 | 97..100 if has(Feature::SharedRounds) => self.burst_of_runs(&mut client).await?,
            60..62 | 74..76 if has(Feature::RacingReads) => self.race_reads(&mut client).await?,
            70..82 if has(Feature::Concurrent) => self.burst(&mut client).await?,
            82..94 if has(Feature::Memcached) => self.run_memcached().await?,
            _ => {
                let unit = self.workload.unit();
                self.run_units(&mut client, &[unit]).await?;
            }
        }

        self.clients[number] = Some(client);
        Ok(())
    }

    pub async fn run_units(&mut self, client: &mut Client, units: &[Unit]) -> Checked<Vec<Outcome>> {
        let retries = units.iter().all(|unit| unit.form == Form::Script).then(|| round_retries(&self.world));
        let meter = Meter::read(&self.world);
        let (outcomes, span) = client.run(&self.world, units).await;
        self.check_cost(units, &outcomes, &meter)?;
        if retries.is_some_and(|before| round_retries(&self.world) > before) {
            Rare::ScriptRestart.count(&self.world);
        }

        let permits = self.permits();

        // Such a script closes the connection if it is stopped, so the whole pipeline has no replies.
        let may_hang_up = self.features.has(Feature::ScriptTimeLimit) && units.iter().any(Unit::flushes);
        if may_hang_up && client.connection.is_closed() {
            self.oracle.give_up();
            self.is_in_doubt = true;
            for unit in units {
                self.observers.expect_messages(client.id, unit, &Outcome::Unknown, false)?;
                self.observers.expect_events(None, unit, &self.workload.keys);
            }
            self.excuse_watches();
            return Ok(outcomes);
        }

        for (unit, outcome) in units.iter().zip(&outcomes) {
            let unit = &*self.with_lost_token(unit, outcome, &permits);
            self.note_outcome(client, unit, outcome)?;
            self.oracle.check(unit, outcome, self.context(client, unit, outcome, span, &permits))?;
            self.observers.expect_events(self.oracle.events.take(), unit, &self.workload.keys);
        }

        self.observers.note_awaited();
        Ok(outcomes)
    }

    /// Lets a `cas` fail if the write that stored its token may be lost. The model has no tokens that it could roll back.
    fn with_lost_token<'a>(&self, unit: &'a Unit, outcome: &Outcome, permits: &[Permit]) -> Cow<'a, Unit> {
        let may_lose_write = |key: &usize| {
            let permit = permits[*key];
            let is_eventual = self.causes.spec(*key).consistency != Consistency::Strong;
            permit.reloaded.is_some() || permit.may_rewind || (permit.may_lose_latest && is_eventual)
        };

        let mut unit = Cow::Borrowed(unit);
        let has_failed = unit.form == Form::Memcached && *outcome == Outcome::Replied(memcached::parse(b"EXISTS\r\n"));
        if has_failed && unit.keys.iter().any(may_lose_write) {
            unit.to_mut().commands[0][memcached::TOKEN_AT] = memcached::OUTDATED_TOKEN.into();
        }
        unit
    }

    /// Returns a new client that can send `unit`.
    pub async fn connect_for(&self, unit: &Unit) -> Option<Client> {
        if unit.form != Form::Memcached {
            return Client::connect(&self.world, &self.avoided, self.version).await;
        }

        self.world.count_success(Feature::Memcached.counter());
        Client::open(&self.world, &self.avoided, ListenerKind::Memcached)
    }

    /// Sends memcached commands. A hit of `gets` is followed by a `cas`, sometimes after another command.
    async fn run_memcached(&mut self) -> Checked {
        let Some(unit) = self.workload.memcached() else { return Ok(()) };
        let Some(mut client) = self.connect_for(&unit).await else { return Ok(()) };

        if self.world.random(0..3) == 0 {
            let writes = self.workload.memcached_writes();
            return self.run_units(&mut client, &writes).await.map(drop);
        }

        let outcomes = self.run_units(&mut client, std::slice::from_ref(&unit)).await?;
        let [Outcome::Replied(reply)] = &outcomes[..] else { return Ok(()) };
        let Some(id) = memcached::cas_id(reply) else { return Ok(()) };
        let keys = unit.keys.clone();

        let mut has_stored = false;
        for mut unit in self.workload.memcached_cas(&unit, &id) {
            if self.is_in_doubt || client.connection.is_closed() {
                break;
            }

            if unit.commands[0][0] == "cas" {
                let token = if has_stored { memcached::OUTDATED_TOKEN } else { memcached::CURRENT_TOKEN };
                unit.commands[0][memcached::TOKEN_AT] = token.into();
            }

            let outcomes = self.run_units(&mut client, std::slice::from_ref(&unit)).await?;
            let [Outcome::Replied(reply)] = &outcomes[..] else { break };
            has_stored |= memcached::has_stored(reply) && unit.keys == keys;
        }
        Ok(())
    }

    pub fn permits(&mut self) -> Vec<Permit> {
        let permits = self.causes.permits(&self.world);
        if (0..permits.len()).any(|key| self.causes.is_unpredictable(key)) {
            self.oracle.give_up();
        }
        permits
    }

    pub fn context<'a>(
        &self,
        client: &Client,
        unit: &Unit,
        outcome: &Outcome,
        span: Span,
        permits: &'a [Permit],
    ) -> Context<'a> {
        let specs = || unit.keys.iter().map(|key| self.causes.spec(*key));
        let strong = specs().filter(|spec| spec.consistency == Consistency::Strong).count();

        // Only a unit that has run to its end is sure to have used its strong key.
        let has_all_keys = unit.commands.iter().any(|command| matches!(&*command[0], "KEYS" | "SCAN" | "FLUSHDB"));
        let has_used_all = matches!(unit.form, Form::Transaction | Form::Script)
            && matches!(outcome, Outcome::Replied(Value::Array(_)))
            && !has_all_keys;
        let is_strong = strong == unit.keys.len() || (strong > 0 && has_used_all);

        // These are the exceptions under "What a failure loses" in `guarantees.md`.
        let is_cached =
            unit.watch.is_none() && unit.only_replaces_values() && specs().any(|spec| !spec.protects_keys());
        let has_replicas = self.world.layout.replicas > 0;
        let is_divisible = (strong == 0 && (is_cached || !has_replicas))
            || unit.flushes()
            || specs().any(|spec| spec.replicas == Some(0));

        Context { span, connection: client.id, permits, is_strong, is_divisible }
    }

    /// Checks that a failure has a cause, and reports the unit to the observers.
    pub fn note_outcome(&mut self, client: &Client, unit: &Unit, outcome: &Outcome) -> Checked {
        let has = |feature| self.features.has(feature);
        let has_limit = has(Feature::MemoryLimit) || has(Feature::Eviction);
        let is_unknown_script = |reply: &Value| matches!(reply, Value::Error(text) if text.starts_with("NOSCRIPT"));
        let (kind, has_cause) = match outcome {
            Outcome::Replied(Value::Array(replies)) if replies.iter().any(is_unknown_script) => ("NOSCRIPT", false),
            Outcome::Replied(_) => ("success", true),
            Outcome::Refused(text) if text.contains("part of") => return Err(format!("{unit} was torn: {text}")),
            Outcome::Refused(text) if text.contains("OOM") => ("OOM", has_limit),
            Outcome::Refused(text) if text.contains("Script stopped") => {
                ("time limit", unit.form == Form::Script || unit.commands.iter().any(|command| command[0] == "EVALSHA"))
            }
            // A replica can leave the in-sync set just after the fault that delayed it has ended.
            Outcome::Refused(text) if text.contains("NOREPLICAS") => {
                ("refused", self.causes.is_interrupted() || self.causes.has_lacked_a_replica(&self.world))
            }
            Outcome::Refused(text) if text.starts_with("EXECABORT") => {
                ("EXECABORT", has_limit || self.causes.is_interrupted())
            }
            Outcome::Refused(_) => ("refused", self.causes.is_interrupted()),
            // A script that flushes runs without undo data, so a lack of memory leaves its outcome open.
            Outcome::Unknown if has_limit && unit.flushes() => ("unknown", true),
            Outcome::Unknown if unit.flushes() && self.causes.is_only_stalled(&self.world) => ("unknown", false),
            Outcome::Unknown => ("unknown", self.causes.is_interrupted()),
        };
        if !has_cause && let Outcome::Replied(reply) = outcome {
            return Err(format!("unknown script: {unit} returned {}", show(reply)));
        }
        if !has_cause {
            return Err(format!("{unit} failed without a fault: {outcome:?}"));
        }

        self.world.count_success(format!("{:?}: {kind}", unit.form));
        if let Some(event) = Rare::of_outcome(unit, outcome) {
            event.count(&self.world);
        }

        // Such a request has no undo data, so any part of it may remain ("Atomicity" in `transactions.md`).
        let is_refused = |reply: &Value| matches!(reply, Value::Error(text) if text.starts_with("OOM") || text.starts_with("NOREPLICAS"));
        let has_refusal = matches!(outcome, Outcome::Replied(Value::Array(replies)) if replies.iter().any(is_refused));
        if unit.flushes() && (*outcome == Outcome::Unknown || has_refusal) {
            self.oracle.give_up();
        }
        let may_lose_a_key = unit.commands.len() > 1 && unit.keys.iter().any(|key| self.causes.may_evict_held(*key));
        if may_lose_a_key || unit.has_unfinished_scan(outcome) {
            self.oracle.give_up();
        }

        // Without replicas, a node that is marked down can return with its part ("What a failure loses" in `guarantees.md`).
        let may_keep_part = unit.keys.iter().any(|key| self.causes.has_no_replica(*key));
        let is_strong = |key: &KeyId| self.causes.spec(*key).consistency == Consistency::Strong;
        let is_spread = unit.keys.len() > 1 && !unit.keys.iter().all(is_strong);
        if may_keep_part && is_spread && unit.writes() && *outcome == Outcome::Unknown {
            self.oracle.give_up();
        }

        self.is_in_doubt |= *outcome == Outcome::Unknown && unit.writes();
        self.observers.expect_messages(client.id, unit, outcome, !self.causes.is_interrupted())?;

        for watcher in self.clients.iter_mut().flatten().filter_map(|client| client.watch.as_mut()) {
            watcher.2 |= unit.writes() && !watcher.0.keys.is_disjoint(&unit.keys);
        }
        Ok(())
    }

    async fn watch(&mut self, client: &mut Client) {
        let keys = [self.workload.any_key(), self.workload.any_key()];
        let request = args(&["WATCH", &self.workload.keys[keys[0]].name, &self.workload.keys[keys[1]].name]);

        let began = now();
        let replies = client.send(std::slice::from_ref(&request)).await;
        self.world.note(&format!("client {} at node {}: {request:?} => {replies:?}", client.id, client.node()));

        match replies.as_deref() {
            Some([Value::Simple(_)]) => {
                let may_abort =
                    !self.causes.incidents.is_empty() || self.oracle.may_have_changed(keys.into_iter(), began);
                client.watch = Some((Watch { keys: keys.into(), since: self.oracle.units }, began, may_abort));
            }
            _ => client.connection.close(),
        }
    }

    /// Changes a watched key and restores its value, which must still abort the transaction.
    async fn revert_watched(&mut self, client: &mut Client) -> Checked {
        let (watch, _, may_abort) = client.watch.as_mut().expect("the client watches keys");
        let units = self.workload.revert_pair(*watch.keys.first().expect("a watch has a key"));

        *may_abort = true;
        self.run_units(client, &units).await?;
        Ok(())
    }

    /// Lets every open watch abort its transaction. `EXEC` may do so after a primary has changed.
    pub fn excuse_watches(&mut self) {
        for watcher in self.clients.iter_mut().flatten().filter_map(|client| client.watch.as_mut()) {
            watcher.2 = true;
        }
    }

    async fn run_watched(&mut self, client: &mut Client) -> Checked {
        let (watch, since, may_abort) = client.watch.take().expect("the client watches keys");
        let keys = watch.keys.clone();
        let unit = Unit { watch: Some(watch), ..self.workload.transaction() };

        let (mut outcomes, span) = client.run(&self.world, std::slice::from_ref(&unit)).await;
        let mut outcome = outcomes.remove(0);
        let permits = self.permits();

        if outcome == Outcome::Replied(Value::Null) {
            let may_abort = may_abort
                || !self.causes.incidents.is_empty()
                || keys.iter().any(|key| permits[*key].may_vanish)
                || self.oracle.may_have_changed(keys.iter().copied(), since);
            if !may_abort {
                return Err(format!("{unit} was aborted, but no watched key has changed"));
            }
            Rare::WatchAborted.count(&self.world);
            outcome = Outcome::Refused("nil".into());
        } else {
            self.note_outcome(client, &unit, &outcome)?;
        }

        self.oracle.check(&unit, &outcome, self.context(client, &unit, &outcome, span, &permits))?;
        self.observers.expect_events(self.oracle.events.take(), &unit, &self.workload.keys);
        Ok(())
    }

    /// Sends a blocking command on a new connection, and a write through `client` while it may be blocked.
    async fn block(&mut self, client: &mut Client) -> Checked {
        let Some((waiting, waking)) = self.workload.blocking_pair() else { return Ok(()) };
        let Some(mut waiter) = Client::connect(&self.world, &self.avoided, self.version).await else { return Ok(()) };

        let delay = MS * self.world.random(0..15) as u32;
        self.block_and_wake((&mut waiter, waiting), (client, waking), delay).await?;
        Ok(())
    }

    /// Sends a blocking command, and a write after `delay`. Returns whether the command has returned data only then.
    pub async fn block_and_wake(
        &mut self,
        (waiter, waiting): (&mut Client, Unit),
        (client, waking): (&mut Client, Unit),
        delay: Duration,
    ) -> Checked<bool> {
        let world = self.world.clone();
        let wake = async {
            sleep(delay).await;
            client.run(&world, std::slice::from_ref(&waking)).await
        };
        let ((waited, waiter_span), (woke, span)) =
            tokio::join!(waiter.run(&world, std::slice::from_ref(&waiting)), wake);

        self.note_outcome(waiter, &waiting, &waited[0])?;
        self.note_outcome(client, &waking, &woke[0])?;
        self.observers.expect_events(None, &waiting, &self.workload.keys);
        self.observers.expect_events(None, &waking, &self.workload.keys);

        // A pop skips a key that is still reserved for an earlier client ("BLPOP" in `clients.md`).
        let healthy_until = if self.causes.has_fault() { self.incident_at } else { waiter_span.start };
        let may_be_reserved = healthy_until < self.unblocked_at + WITHDRAWAL;
        if may_be_reserved && waiting.keys.len() > 1 && waiting.writes() {
            self.oracle.give_up();
        }
        self.unblocked_at = waiter_span.end;

        let permits = self.permits();
        let context = self.context(client, &waking, &woke[0], span, &permits);
        let write = Concurrent { unit: &waking, outcome: &woke[0], context, position: None };
        let context = self.context(waiter, &waiting, &waited[0], waiter_span, &permits);
        let wait = Concurrent { unit: &waiting, outcome: &waited[0], context, position: None };

        // A client that times out well after the write must not have missed it.
        let has_timed_out = waited[0] == Outcome::Replied(Value::Null);
        if has_timed_out && self.causes.incidents.is_empty() && span.end < waiter_span.start + BLOCK_TIMEOUT / 2 {
            self.oracle.check(write.unit, write.outcome, write.context)?;
            self.oracle.check(wait.unit, wait.outcome, wait.context)?;
            return Ok(false);
        }
        self.oracle.check_concurrent(&[wait, write])?;

        let has_data = matches!(waited[0], Outcome::Replied(Value::Array(_) | Value::Map(_)));
        Ok(has_data && waiter_span.end >= span.start)
    }

    async fn wait_for_replicas(&mut self, client: &mut Client) -> Checked {
        let replicas = self.causes.newest.replica_count();
        let replies = client.send(&[args(&["WAIT", &replicas.to_string(), "100"])]).await;
        self.world.note(&format!("client {} at node {}: WAIT => {replies:?}", client.id, client.node()));

        let has_unreplicated = self.world.layout.namespaces.iter().any(|spec| spec.replicas == Some(0));
        let is_confirmed = matches!(replies.as_deref(), Some([Value::Integer(count)]) if *count >= i64::from(replicas));
        if replicas == 0 || has_unreplicated || !is_confirmed || self.causes.has_lost_a_partition() {
            return Ok(());
        }

        Rare::WaitConfirmed.count(&self.world);
        self.oracle.confirm(client.id)
    }

    /// Adds or deletes keys that compete with the workload for the memory of a namespace.
    async fn change_ballast(&mut self, client: &mut Client) {
        let prefix = PREFIXES[self.world.random(0..PREFIXES.len() as u64) as usize];
        let deletes = self.world.random(0..6) == 0;

        let mut requests = vec![args(&["SELECT", BALLAST_DATABASE])];
        for _ in 0..if deletes { 20 } else { 150 } {
            let key = format!("{prefix}ballast{}", self.world.random(0..600));
            let value = "b".repeat(self.world.random(20..6000) as usize);
            requests.push(if deletes {
                args(&["DEL", &key])
            } else {
                args(&["SET", &key, &value, "NX", "EX", "1000"])
            });
        }
        requests.push(args(&["SELECT", "0"]));

        if self.causes.is_interrupted() || client.send(&requests).await.is_none() {
            client.connection.close();
        }
    }
}
