//! Sends the requests of an episode to the cluster and to Valkey, one at a time, and compares the replies.

use crate::cluster::{Cluster, Incident};
use crate::connection::Connection;
use crate::features::{Feature, Features};
use crate::reference::{Reference, State, TTLS_MS, Valkey};
use crate::search::{Exchange, Rules, Search};
use crate::transcript::Transcript;
use crate::unit::{Args, Form, Outcome, Unit, Watch, args, show};
use crate::workload::{BLOCK_TIMEOUT, Workload};
use dcache_harness::admin::Admin;
use dcache_harness::wait_until;
use dcache_protocol::Epoch;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use dcache_sim::random::Random;
use std::thread::sleep;
use std::time::{Duration, Instant};

/// The time after which a request with an unknown outcome has either run or locked its keys.
const LATE_ARRIVAL: Duration = Duration::from_millis(700);

/// The most units that a kill can undo. The search for an explanation is exponential in this number.
const RECENT_UNITS_MAX: u64 = 6;

pub struct Driver<'a> {
    transcript: &'a Transcript,
    random: Random,
    features: Features,
    version: Version,
    workload: Workload,
    reference: Reference,
    rules: Rules,
    gateways: Vec<String>,
    /// The open connections that are not in use.
    idle: Vec<Connection>,
    admin: Admin,
    /// The metadata epoch at the start of the episode.
    epoch: Epoch,
    incident: Option<Incident>,
}

/// The units that were sent just before a kill, and that Valkey has not run yet.
pub struct Interrupted {
    recent: Vec<Exchange>,
    in_flight: Unit,
    client: Connection,
}

impl<'a> Driver<'a> {
    /// Empties the cluster and Valkey, and chooses the keys and the features.
    pub fn new(seed: u64, cluster: &Cluster<'_>, valkey: &Valkey, transcript: &'a Transcript) -> Driver<'a> {
        // States are compared through `DUMP`, and Valkey cannot restore Redis's format for fields with a TTL.
        let mut features = Features::from_seed(seed).without(Feature::Subscribers).without(Feature::FieldTtls);
        if cluster.has_previous_release() {
            // Its gateways run `SCRIPT LOAD` after the scripts, and try the keys of a wide pop in another order.
            features = features.without(Feature::ScriptsLoadedInTransactions).without(Feature::WideCommands);
        }

        let version = if features.has(Feature::Resp3) { Version::Resp3 } else { Version::Resp2 };
        let mut workload = Workload::new(seed, features);
        workload.ttls_ms = TTLS_MS;

        let rules = Rules::new(&cluster.layout, &workload.keys);
        transcript.note_episode(&format!("episode with {version:?}; {rules}"));

        let admin = Admin::of(&cluster.nodes);
        let mut driver = Driver {
            transcript,
            random: Random::new(seed),
            features,
            version,
            reference: Reference::new(valkey, workload.names(), version),
            workload,
            rules,
            gateways: cluster.nodes.iter().map(|node| node.gateway.clone()).collect(),
            idle: Vec::new(),
            epoch: admin.status().epoch,
            admin,
            incident: None,
        };

        let flush = Unit::command(args(&["FLUSHDB"]), (0..driver.workload.keys.len()).collect());
        driver.run(vec![flush]);
        driver
    }

    /// Allows the deviations that `incident` can cause, for the rest of the episode.
    pub fn begin(&mut self, incident: Incident) {
        self.transcript.note_episode(&format!("  {incident:?}"));
        self.transcript.count("incidents");
        self.incident = Some(incident);
    }

    /// Sends one request, or a few that belong together.
    pub fn step(&mut self) {
        let count = match self.random.within(0..200) {
            // These often last until their timeout.
            0 if self.features.has(Feature::Blocking) => return self.block(),
            1..15 if self.features.has(Feature::Watches) => return self.watch(),
            15..45 if self.features.has(Feature::Pipelines) => self.random.within(2..6),
            _ => 1,
        };

        let units = self.generate(|workload| (0..count).map(|_| workload.unit()).collect());
        self.run(units);
    }

    /// Checks that all keys equal Valkey's.
    pub fn audit(&mut self) {
        let observed = self.observe();
        assert!(observed == self.reference.state, "the keys differ:{}", self.reference.differences(&observed));
    }

    /// Sends a few units that may not reach the replicas, and calls `kill` while one more is in flight.
    pub fn interrupt(&mut self, kill: impl FnOnce()) -> Interrupted {
        self.wait_for_replicas();

        let count = self.random.within(1..RECENT_UNITS_MAX + 2);
        let mut units = self.generate(|workload| (0..count).map(|_| workload.unit()).collect());
        for unit in &mut units {
            if unit.form == Form::Transaction && self.random.chance(300) {
                let request = self.add_watch(unit);
                unit.requests.insert(0, request);
            }
        }
        let in_flight = units.pop().expect("there is at least one unit");

        let mut writer = self.take_client();
        let mut client = self.take_client();
        let mut recent = Vec::new();
        for unit in units {
            let exchange = self.exchange(&mut writer, unit);
            assert!(exchange.outcome != Outcome::Unknown, "{} failed before the kill", exchange.unit);
            recent.push(exchange);
        }

        client.start(std::slice::from_ref(&in_flight));
        sleep(Duration::from_micros(self.random.within(0..400)));
        kill();
        self.transcript.note_request("SIGKILL");
        Interrupted { recent, in_flight, client }
    }

    /// Checks what the kill has left, and brings Valkey in line with it.
    pub fn recover(&mut self, interrupted: Interrupted) {
        let Interrupted { recent, in_flight, mut client } = interrupted;
        let replicated = self.reference.state.clone();
        for exchange in &recent {
            self.compare(exchange);
        }

        let in_flight = self.finish(&mut client, in_flight);
        let observed = self.observe_settled();
        let mut search = self.search(&observed, true);
        let is_allowed = search.allows_loss(&replicated, &recent, &in_flight);
        let latest = search.reference.state.clone();
        if !search.leads_from(&latest, &[&in_flight]) {
            self.transcript.count("kills that lost writes");
        }

        assert!(
            is_allowed,
            "the kill has torn a request or lost too much. Valkey has not run {}, the last request:{}",
            in_flight.unit,
            self.reference.differences(&observed)
        );
        self.reference.adopt(observed);
    }

    /// Returns the first units from `next` that both the cluster and Valkey can run.
    fn generate(&mut self, mut next: impl FnMut(&mut Workload) -> Vec<Unit>) -> Vec<Unit> {
        loop {
            let units = next(&mut self.workload);
            if self.reference.can_judge(&units) {
                return units;
            }
            self.transcript.count("skipped");
        }
    }

    /// Sends units as one pipeline, and checks them.
    fn run(&mut self, units: Vec<Unit>) {
        let mut client = self.take_client();
        client.start(&units);
        let exchanges: Vec<Exchange> = units.into_iter().map(|unit| self.finish(&mut client, unit)).collect();

        self.idle.push(client);
        self.check(&exchanges);
    }

    /// Sends `WATCH`, a unit through another connection, and a transaction.
    fn watch(&mut self) {
        let mut units = self.generate(|workload| vec![workload.unit(), workload.transaction()]);
        let mut transaction = units.pop().expect("there are two units");
        let request = self.add_watch(&mut transaction);
        let keys = transaction.watch.clone().expect("the transaction is watched").keys;

        let mut client = self.take_client();
        let watch = self.exchange(&mut client, Unit::command(request, keys.clone()));
        if watch.outcome != Outcome::Replied(Value::Simple("OK".into())) {
            assert!(self.may_fail(), "{} has failed", watch.unit);
            return;
        }

        let before = self.reference.state.clone();
        let may_be_written = units[0].writes() && !units[0].keys.is_disjoint(&keys);
        self.run(units);
        let has_changed = keys.iter().any(|key| before[*key] != self.reference.state[*key]);

        let mut exchange = self.exchange(&mut client, transaction);
        self.idle.push(client);
        match exchange.outcome {
            Outcome::Replied(_) => assert!(!has_changed, "{} ran although a watched key had changed", exchange.unit),
            Outcome::Unknown if has_changed => exchange.outcome = aborted(),
            Outcome::Unknown => {}
            Outcome::Refused(_) => assert!(
                may_be_written || self.may_have_new_primaries(),
                "{} was aborted, but no watched key had changed",
                exchange.unit
            ),
        }
        self.check(&[exchange]);
    }

    /// Marks a transaction as watched, and returns its `WATCH` request.
    fn add_watch(&mut self, transaction: &mut Unit) -> Args {
        let keys = [self.workload.any_key(), self.workload.any_key()];
        transaction.watch = Some(Watch { keys: keys.into(), since: 0 });
        args(&["WATCH", &self.workload.keys[keys[0]].name, &self.workload.keys[keys[1]].name])
    }

    /// Sends a blocking command, and a write through another connection while it may be blocked.
    fn block(&mut self) {
        let units = self.generate(|workload| match workload.blocking_pair() {
            Some((waiting, waking)) => vec![waiting, waking],
            None => Vec::new(),
        });
        let Ok([waiting, waking]) = <[Unit; 2]>::try_from(units) else { return };
        let mut waiter = self.take_client();
        let mut waker = self.take_client();

        let began = Instant::now();
        waiter.start(std::slice::from_ref(&waiting));
        sleep(Duration::from_micros(self.random.within(0..3000)));
        let woke = self.exchange(&mut waker, waking);
        let is_early = began.elapsed() < BLOCK_TIMEOUT / 2;
        let waited = self.finish(&mut waiter, waiting);
        self.idle.extend([waiter, waker]);

        // A client that times out well after the write must not have missed it.
        let mut orders = vec![vec![&woke, &waited]];
        if waited.outcome != Outcome::Replied(Value::Null) || !is_early || self.may_have_new_primaries() {
            orders.push(vec![&waited, &woke]);
        }
        self.resolve(&orders);
    }

    /// Waits until no kill can undo the writes of the episode.
    fn wait_for_replicas(&mut self) {
        for client in &mut self.idle {
            let replies = client.call(&[args(&["WAIT", "1", "30000"])]);
            assert_eq!(replies, Some(vec![Value::Integer(1)]), "WAIT at {}", client.address);
        }
    }

    fn exchange(&mut self, client: &mut Connection, unit: Unit) -> Exchange {
        client.start(std::slice::from_ref(&unit));
        self.finish(client, unit)
    }

    /// Receives the reply to a unit, and checks that a failure has a cause.
    fn finish(&mut self, client: &mut Connection, unit: Unit) -> Exchange {
        let reply = client.finish(&unit);
        let node = 1 + self.gateways.iter().position(|address| *address == client.address).expect("a known gateway");
        let watched = if unit.watch.is_some() { "watched " } else { "" };
        let shown = reply.as_ref().map_or("no reply".into(), show);
        self.transcript.note_request(&format!("n{node}: {watched}{unit} => {shown}"));

        if unit.watch.is_some() && reply == Some(Value::Null) {
            self.transcript.count("aborted");
            return Exchange { unit, outcome: aborted() };
        }

        let outcome = self.outcome(&unit, reply.as_ref());
        let (kind, has_cause) = match &outcome {
            Outcome::Replied(_) => ("replies", true),
            Outcome::Refused(text) if text.contains("part of") => panic!("{unit} was torn: {text}"),
            Outcome::Refused(_) => ("refused", self.may_fail()),
            Outcome::Unknown => ("unknown", self.may_fail()),
        };
        assert!(has_cause, "{unit} failed although no node has stopped: {shown}");

        self.transcript.count(kind);
        Exchange { unit, outcome }
    }

    /// Returns the meaning of a reply. If a unit may be torn, a failure does not say which of its parts have run.
    fn outcome(&self, unit: &Unit, reply: Option<&Value>) -> Outcome {
        let outcome = Outcome::new(reply);
        let is_partial = match &outcome {
            Outcome::Refused(text) => text.contains("part of"),
            Outcome::Replied(Value::Array(parts)) if unit.form == Form::Transaction => {
                parts.iter().any(|part| !matches!(Outcome::new(Some(part)), Outcome::Replied(_)))
            }
            _ => false,
        };

        let is_kill = matches!(self.incident, Some(Incident::Kill { .. }));
        if is_partial && self.rules.may_tear(unit, is_kill) { Outcome::Unknown } else { outcome }
    }

    fn check(&mut self, exchanges: &[Exchange]) {
        if exchanges.iter().any(is_in_doubt) {
            return self.resolve(&[exchanges.iter().collect()]);
        }
        for exchange in exchanges {
            self.compare(exchange);
        }
    }

    /// Runs a unit on Valkey if the cluster has replied to it, and compares the replies.
    fn compare(&mut self, exchange: &Exchange) {
        let Exchange { unit, outcome: Outcome::Replied(reply) } = exchange else { return };
        let expected = self.reference.run(unit);

        assert!(
            self.reference.is_same_reply(unit, &expected, reply),
            "the replies to {unit} differ\n  Valkey: {}\n  dcache: {}\n  sent: {:?}",
            show(&expected),
            show(reply),
            unit.requests
        );
    }

    /// Checks that one of `orders` explains the replies and the keys, and brings Valkey in line with the keys.
    fn resolve(&mut self, orders: &[Vec<&Exchange>]) {
        let has_doubt = orders[0].iter().copied().any(is_in_doubt);
        let observed = if has_doubt { self.observe_settled() } else { self.observe() };

        let before = self.reference.state.clone();
        let mut search = self.search(&observed, false);
        let is_explained = orders.iter().any(|order| search.leads_from(&before, order));

        assert!(
            is_explained,
            "no server could have these replies and keys. Valkey has not run the last {} requests:{}",
            orders[0].len(),
            self.reference.differences(&observed)
        );
        self.reference.adopt(observed);
    }

    fn search<'s>(&'s mut self, observed: &'s State, is_after_kill: bool) -> Search<'s> {
        Search { reference: &mut self.reference, rules: &self.rules, observed, is_after_kill }
    }

    /// Reads the cluster's keys once the requests that are in doubt have ended.
    fn observe_settled(&mut self) -> State {
        // Such a request may be waiting for a failover, so its time counts from the moment that all keys are served.
        self.observe();
        sleep(LATE_ARRIVAL);
        let mut previous = self.observe();

        wait_until("the keys stop changing", || {
            let state = self.observe();
            (std::mem::replace(&mut previous, state.clone()) == state).then_some(state)
        })
    }

    fn observe(&mut self) -> State {
        wait_until("all keys can be read", || {
            let mut client = self.take_client();
            let state = self.reference.read(&mut client);
            self.idle.push(client);
            state
        })
    }

    /// Returns a connection to a random gateway that is up.
    fn take_client(&mut self) -> Connection {
        let first = self.random.within(0..self.gateways.len() as u64) as usize;
        let mut order = self.gateways.clone();
        order.rotate_left(first);

        wait_until("a gateway accepts a client", || order.iter().find_map(|address| self.connect(address)))
    }

    fn connect(&mut self, address: &str) -> Option<Connection> {
        let idle = self.idle.iter().position(|client| client.address == address).map(|at| self.idle.remove(at));
        idle.filter(Connection::is_open).or_else(|| Connection::open(address, self.version))
    }

    fn may_fail(&self) -> bool {
        self.incident.is_some_and(Incident::interrupts)
    }

    /// Returns whether a partition may have changed primary during the episode, for example by a late failback.
    fn may_have_new_primaries(&self) -> bool {
        self.incident.is_some() || self.admin.status().epoch != self.epoch
    }
}

/// Returns the outcome of a transaction whose watched keys have changed.
fn aborted() -> Outcome {
    Outcome::Refused("nil".into())
}

fn is_in_doubt(exchange: &Exchange) -> bool {
    exchange.outcome == Outcome::Unknown && exchange.unit.writes()
}
