//! One node: what it holds, the state of the metadata it acts on, its lease, and its work in the background.

mod clocks;
mod delayed_flush;
mod idle;
mod observe;
pub(crate) mod pause;
mod policies;
pub(crate) mod settings;
pub(crate) mod slow;
mod stats;
#[cfg(test)]
mod tests;
mod upkeep;
mod usage;
mod users;

pub use stats::PartitionStats;

use crate::access::acl_log::AclLog;
use crate::clients::{self, Clients};
use crate::command::Command;
use crate::invalidation::InvalidationState;
use crate::monitoring::audited::AuditListener;
use crate::monitoring::history::{History, InfoBase};
use crate::monitoring::memcached::MemcachedStats;
use crate::monitoring::slow::SlowLogs;
use crate::monitoring::spans::SpanListener;
use crate::monitoring::stats::Stats;
use crate::monitoring::tracer::Tracer;
use crate::monitoring::usage::errors::ErrorTables;
use crate::monitoring::usage::sampler::Sampler;
use crate::notifications::interests::Interests;
use crate::notifications::topology;
use crate::notifications::topology::TopologyPushes;
use crate::replication::Replication;
use crate::time::Clock;
use crate::view::{Alone, NamespaceIds, Published, View};
use crate::{blocking, command, script, time, view};
use dcache_cluster::failover::Member;
use dcache_cluster::lease::lease_end;
use dcache_cluster::metadata::Metadata;
use dcache_engine::Engine;
use dcache_keyspace::changes::Changes;
use dcache_keyspace::events::Events;
use dcache_keyspace::{Keyspace, SplitMix};
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::tls::Certificate;
use dcache_protocol::{Epoch, FailureTimeout, Incarnation, NodeId, PartitionId, SLOTS};
use delayed_flush::DelayedFlush;
use idle::Idleness;
use parking_lot::{MappedMutexGuard, Mutex};
use pause::Pause;
use policies::{configure, configure_tags};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use upkeep::Upkeep;

/// What a node is made with and keeps for its life.
#[derive(Clone, Debug)]
pub struct Config {
    pub id: NodeId,
    /// Of this process's life.
    pub incarnation: Incarnation,
    /// Threads that will drive sessions; their numbers are 0 to `workers - 1`.
    pub workers: usize,
    /// Limit of the cache's memory, keys and overhead included.
    pub memory_bytes: u64,
    pub clock: Clock,
    /// Most clients connected at once.
    pub clients_max: usize,
    /// Where random choices start from; any number.
    pub seed: u64,
    /// Fills bytes by chance that nobody can foresee, for what is secret.
    pub fill_secret: fn(&mut [u8]),
    /// Of the operating system, for `INFO`.
    pub process_id: u32,
}

impl Config {
    /// This process, as the cluster names it.
    pub fn member(&self) -> Member {
        Member { node: self.id, incarnation: self.incarnation }
    }
}

/// One node: memory, view, clients and counters. Shared by all workers.
#[derive(Debug)]
pub struct Node {
    pub(crate) config: Config,
    started: Duration,
    pub(crate) time: time::Time,
    pub(crate) keyspace: Keyspace,
    pub(crate) replication: Arc<Replication>,
    view: Published,
    /// Of the newest view that nothing is left to be done for: what was agreed on up to there is in force.
    in_force: AtomicU64,
    namespace_ids: Mutex<NamespaceIds>,
    pub(crate) clients: Clients,
    topology_pushes: TopologyPushes,
    pub(crate) scripts: Arc<script::Scripts>,
    pub(crate) interests: Interests,
    pub(crate) memcached: MemcachedStats,
    pub(crate) delayed_flush: DelayedFlush,
    pub(crate) blocking: Arc<blocking::Waiters>,
    pub(crate) pause: Mutex<Option<Pause>>,
    pub(crate) slow: SlowLogs,
    pub(crate) tracer: Tracer,
    pub(crate) spans: SpanListener,
    pub(crate) acl_log: AclLog,
    pub(crate) audit: AuditListener,
    /// A client that is idle so long is ended; 0: none is.
    pub(crate) idle_seconds_max: AtomicU64,
    /// DEBUG is allowed.
    pub(crate) has_debug: AtomicBool,
    /// Entries whose time has come go by themselves, and not only when they are looked for.
    pub(crate) expires: AtomicBool,
    peak_bytes: AtomicU64,
    /// Microseconds of the processors, in the kernel and outside.
    cpu_us: [AtomicU64; 2],
    stats: Stats,
    pub(crate) sampler: Sampler,
    pub(crate) errors: ErrorTables,
    history: Mutex<History>,
    upkeep: Upkeep,
    idleness: Idleness,
    /// The cluster's failure timeout in milliseconds.
    failure_timeout_ms: AtomicU64,
    /// Nanoseconds of the monotonic clock.
    lease_until: AtomicU64,
    /// Leases that end before this do not count; the same clock.
    lease_beyond: AtomicU64,
    /// When the lease began that has not run out since; the same clock. 0: it is the first.
    leased_since: AtomicU64,
    pub(crate) invalidations: InvalidationState,
    resident_bytes: AtomicU64,
    /// Memory that the machine, or a limit on the process, has; 0: not known.
    pub(crate) system_bytes: AtomicU64,
    buffer_bytes: AtomicU64,
    /// One a worker, for requests of other nodes, so that a warm one allocates nothing.
    parsers: Box<[Mutex<Parser>]>,
    /// Shown to clients by TLS; none: no door takes it.
    pub(crate) certificate: Mutex<Option<Certificate>>,
    /// What `CONFIG RESETSTAT` subtracts from what `INFO` shows.
    pub(crate) info_base: Mutex<InfoBase>,
    /// Made when it is needed.
    pub(crate) scratch: OnceLock<ScratchNode>,
}

/// Where requests run on values that were brought. One at a time.
pub(crate) struct ScratchNode(pub Mutex<Box<Node>>);

impl std::fmt::Debug for ScratchNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScratchNode")
    }
}

impl Node {
    /// A node that acts on `metadata` at once.
    pub fn new(config: Config, metadata: Arc<Metadata>) -> Node {
        let engine = Engine::new(dcache_engine::EngineConfig {
            memory_bytes: config.memory_bytes,
            slots: SLOTS,
            threads: config.workers,
            slot_of: |database, key| dcache_protocol::slot_in(database, key).number(),
        });
        let started = (config.clock.monotonic)();
        let threads = config.workers.max(1) + script::THREADS_MAX;
        let mut namespace_ids = NamespaceIds::new();
        let ids = namespace_ids.assign(metadata.namespaces.keys());
        let view = View::new(metadata.clone(), None, config.member(), ids, None);
        configure(&engine, &view);
        configure_tags(&engine, None, &view);
        let events = Arc::new(Events::default());
        let replication = Arc::new(Replication::new(
            config.clock,
            config.memory_bytes,
            engine.shared_invalidations(),
            Arc::clone(&events),
        ));
        engine.set_journal(replication.clone());
        let time = time::Time::new(&config.clock);
        let keyspace = Keyspace {
            engine,
            events,
            changes: Changes::default(),
            random: SplitMix::new(config.seed),
            unix: Arc::clone(&time.unix),
            monotonic: config.clock.monotonic,
        };
        let node = Node {
            started,
            time,
            keyspace,
            replication,
            in_force: AtomicU64::new(view.epoch().0),
            view: Published::new(view, threads),
            namespace_ids: Mutex::new(namespace_ids),
            clients: Clients::new(config.clients_max),
            topology_pushes: TopologyPushes::default(),
            scripts: Arc::new(script::Scripts::new(threads, config.workers.div_ceil(2))),
            interests: Interests::default(),
            memcached: MemcachedStats::default(),
            delayed_flush: DelayedFlush::default(),
            blocking: Arc::default(),
            pause: Mutex::default(),
            slow: SlowLogs::default(),
            tracer: Tracer::default(),
            spans: SpanListener::default(),
            acl_log: AclLog::default(),
            audit: AuditListener::default(),
            idle_seconds_max: AtomicU64::new(0),
            has_debug: AtomicBool::new(false),
            expires: AtomicBool::new(true),
            peak_bytes: AtomicU64::new(0),
            cpu_us: Default::default(),
            stats: Stats::new(threads, command::COMMANDS.len()),
            sampler: Sampler::new(threads, config.seed),
            errors: ErrorTables::new(threads),
            history: Mutex::new(History::new(started, command::COMMANDS.len())),
            upkeep: Upkeep::default(),
            idleness: Idleness::new(),
            failure_timeout_ms: AtomicU64::new(metadata.failure_timeout().into()),
            lease_until: AtomicU64::new(0),
            lease_beyond: AtomicU64::new(0),
            leased_since: AtomicU64::new(0),
            invalidations: InvalidationState::default(),
            resident_bytes: AtomicU64::new(0),
            system_bytes: AtomicU64::new(0),
            buffer_bytes: AtomicU64::new(0),
            parsers: (0..threads).map(|_| Mutex::new(Parser::new(Limits::default()))).collect(),
            certificate: Mutex::default(),
            info_base: Mutex::default(),
            scratch: OnceLock::new(),
            config,
        };
        node.act_on_settings(&BTreeMap::new(), node.view().metadata.settings.values());
        node
    }

    /// Acts on a new state of the metadata. Called by one thread at a time, with states in the order they were agreed.
    ///
    /// Entries of slots this node lost are dropped in the background. A slot it gains begins empty: what may be left in it
    /// from an earlier ownership is stale.
    pub fn publish(&self, metadata: Arc<Metadata>, leader: Option<NodeId>) {
        if metadata.is_formed() {
            self.set_failure_timeout(metadata.failure_timeout());
        }
        let before = self.view();
        let mut next = {
            let mut ids = self.namespace_ids.lock();
            let ids = ids.assign(metadata.namespaces.keys());
            View::new(metadata.clone(), leader, self.config.member(), ids, Some(&before))
        };
        if before.metadata.partitions != next.metadata.partitions {
            self.stats.reset_partition_ops();
        }
        let now = self.now();
        if before.metadata.cluster_id != next.metadata.cluster_id {
            self.time.begin(now);
        }
        if self.has_had_lease(view::HANDING_OVER, now) {
            next.follow(&before, now);
        }
        configure(self.engine(), &next);
        configure_tags(self.engine(), Some(&before), &next);
        policies::note_takeovers(self.engine(), &before, &next, self.time.entry_ms(now));
        self.upkeep.about_to_publish(&before, &next, self.engine());
        self.configure_replication(&next);
        let next = Arc::new(next);
        self.view.replace(Arc::clone(&next));
        self.scripts.repeats.follow(&before.metadata.libraries, &next.metadata.libraries, now);
        self.upkeep.published(&before, &next, now);
        self.interests_of_view(&before, &next);
        self.blocking.follow(&before, &next);
        self.follow_users(&before, &next);
        self.act_on_settings(before.metadata.settings.values(), next.metadata.settings.values());
        self.follow_members(&next);
        self.in_force.store(next.epoch().0, Release);
        self.mark_active();
        self.scripts.acts_on(next.epoch(), now, self.failure_timeout());
        if let Some(push) = topology::between(&before, &next) {
            self.topology_pushes.add(push);
            self.clients.list().iter().filter(|client| client.wants_topology_pushes()).for_each(|client| client.wake());
        }
    }

    /// The process is about to end: what it holds stays for its files, whoever serves it by then.
    pub fn keep_lost(&self) {
        self.upkeep.keep_lost();
    }

    /// What was agreed on up to there is in force on this node.
    pub(crate) fn epoch_in_force(&self) -> Epoch {
        Epoch(self.in_force.load(Acquire))
    }

    /// The view of this moment. Load it once for a batch of work.
    pub fn view(&self) -> Arc<View> {
        self.view.newest()
    }

    /// The same for a worker, without a write to memory that workers share. Hold it for one batch of work, and do not ask
    /// again meanwhile.
    pub(crate) fn view_of_worker(&self, worker: usize) -> MappedMutexGuard<'_, Arc<View>> {
        self.view.of_worker(worker)
    }

    /// As long as this is held nothing but the worker's own batch runs on this node. None: another worker asked before.
    pub(crate) fn alone(&self, worker: usize) -> Option<Alone<'_>> {
        self.view.alone(worker)
    }

    /// One bounded step of background work, of about a millisecond at most: expiry of this worker's share of the memory,
    /// dropping lost slots, sorting entries into changed namespaces. Every worker calls it every 10 ms, and seldom while the node
    /// rests.
    pub fn maintain(&self, worker: usize, workers: usize) {
        self.engine().watch_removals(self.keyspace.events.has_subscribers());
        let has_more = self.upkeep.step(self, worker, workers);
        if has_more || self.is_waited_for() {
            self.mark_active();
        }
        self.scripts.wake_forgotten();
        if worker == 0 {
            let now = self.now();
            self.abandon_catch_up(now);
            self.check_lease(now);
            self.flush_when_due(worker);
            self.check_clocks();
            self.scripts.sweep(self.now());
            self.scripts.acts_on(self.epoch_in_force(), self.now(), self.failure_timeout());
            self.enter_idle_if_due(now);
        }
        if worker == 0 && self.blocking.has_waiters() {
            self.maintain_waiters(worker);
        }
        if self.keyspace.events.has_subscribers() {
            self.publish_key_events();
        }
    }

    /// Whether somebody waits for what upkeep does in time.
    fn is_waited_for(&self) -> bool {
        self.blocking.has_waiters()
            || self.scripts.needs_upkeep()
            || self.is_missing_invalidations()
            || self.keyspace.events.has_subscribers()
    }

    /// Takes the samples behind recent rates and latencies. Called once a second by one thread.
    pub fn sample(&self) {
        let totals = self.totals();
        self.history.lock().push(self.now(), totals, &self.stats);
        self.sampler.follow_load();
        self.upkeep.find_strays(self);
        self.note_peak(self.engine().used_bytes());
        self.end_idle_clients();
        self.tracer.end_forgotten(self.now());
        self.keyspace.changes.on_idle(&self.keyspace);
    }

    /// Memory that entries and tables take, with what could go back at once, and the limit for them, in bytes.
    pub fn memory(&self) -> (u64, u64) {
        (self.engine().resident_bytes(), self.engine().limit_bytes())
    }

    /// Others than entries take so many bytes of the limit: clients' writes make room for that from now on.
    pub fn set_outside_bytes(&self, bytes: u64) {
        self.engine().set_outside_bytes(bytes);
    }

    /// Clients may use DEBUG from now on.
    pub fn allow_debug(&self) {
        self.has_debug.store(true, Relaxed);
    }

    /// The most memory that entries and tables are known to have taken; `used` is what they take now.
    pub(crate) fn note_peak(&self, used: u64) -> u64 {
        self.peak_bytes.fetch_max(used, Relaxed).max(used)
    }

    /// Subscribers, and clients that wait for keys, are not idle when they are silent.
    fn end_idle_clients(&self) {
        let most = self.idle_seconds_max.load(Relaxed);
        if most == 0 {
            return;
        }
        let now_ms = clients::millis(self.now());
        let is_idle = |client: &clients::Client| {
            let idle_ms = now_ms.saturating_sub(client.active_ms.load(Relaxed));
            let is_listening = client.is_subscriber() || client.is_monitor.load(Relaxed);
            idle_ms / 1000 > most && !is_listening && !client.is_blocked.load(Relaxed)
        };
        self.clients.list().iter().filter(|client| is_idle(client)).for_each(|client| client.kill());
    }

    /// Whether any slot is served by a node that is up, so that requests have somewhere to go.
    pub fn is_serving(&self) -> bool {
        self.view().slots_served() > 0
    }

    /// Returns the cluster's failure timeout.
    pub fn failure_timeout(&self) -> FailureTimeout {
        // Only valid values are stored.
        FailureTimeout::try_from(self.failure_timeout_ms.load(Relaxed)).unwrap_or_default()
    }

    /// Sets the failure timeout of a member that has not yet read or received its cluster's metadata.
    pub fn set_failure_timeout(&self, timeout: FailureTimeout) {
        self.failure_timeout_ms.store(timeout.into(), Relaxed);
    }

    /// The metadata leader granted this process a lease; it runs until that moment of the monotonic clock.
    pub fn renew_lease(&self, until: Duration) {
        let now = self.now();
        if nanos(until) <= self.lease_beyond.load(Relaxed) {
            return;
        }
        let is_after_gap = !self.was_granted(now);
        // Before the first one nothing was served, so it has no gap before it.
        let is_first = self.lease_until.load(Relaxed) == 0 && self.lease_beyond.load(Relaxed) == 0;
        if is_after_gap {
            self.mark_active();
            self.leased_since.store(if is_first { 0 } else { nanos(now).max(1) }, Relaxed);
        }
        self.note_lease(is_after_gap, now);
        self.lease_until.fetch_max(nanos(until), Relaxed);
    }

    /// Ends the lease, and with it all that were asked for until now: only one that is asked for later counts.
    pub(crate) fn drop_lease(&self) {
        self.lease_beyond.store(nanos(lease_end(self.now(), self.failure_timeout())), Relaxed);
        self.lease_until.store(0, Relaxed);
    }

    /// Whether, at that moment, no other node may have taken over what this one serves.
    pub fn has_lease(&self, now: Duration) -> bool {
        self.was_granted(now) && !self.is_missing_invalidations()
    }

    /// The same, whatever this node still lacks.
    fn was_granted(&self, now: Duration) -> bool {
        now.as_nanos() < u128::from(self.lease_until.load(Relaxed))
    }

    /// Whether it has had a lease for so long without a gap: then what it loses now it handed over itself.
    fn has_had_lease(&self, time: Duration, now: Duration) -> bool {
        let since = self.leased_since.load(Relaxed);
        self.has_lease(now) && (since == 0 || nanos(now).saturating_sub(since) >= nanos(time))
    }

    /// Whether this node answers for a copied partition at this moment. No other one does.
    pub fn serves(&self, number: PartitionId) -> bool {
        self.has_lease(self.now()) && self.replication.serving(number) != 0
    }

    pub fn config(&self) -> &Config {
        &self.config
    }

    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Since the node was made.
    pub fn uptime(&self) -> Duration {
        self.now().saturating_sub(self.started)
    }

    /// Scripts: what waits, what runs, and how long it may.
    pub fn scripts(&self) -> &script::Scripts {
        &self.scripts
    }

    /// Copies of partitions, and what goes to other nodes for them.
    pub fn replication(&self) -> &Replication {
        &self.replication
    }

    pub fn engine(&self) -> &Engine {
        &self.keyspace.engine
    }

    /// Whether a request may take memory where the namespace of its first key has none left and evicts nothing.
    pub(crate) fn is_out_of_memory_for(&self, view: &View, command: &Command, args: Args<'_>, database: u16) -> bool {
        let namespace = || view.namespace_of(database, command.first_key(args).unwrap_or_default());
        command.may_allocate() && self.engine().is_full(namespace())
    }

    pub(crate) fn topology_pushes(&self) -> &TopologyPushes {
        &self.topology_pushes
    }

    pub(crate) fn now(&self) -> Duration {
        (self.config.clock.monotonic)()
    }

    /// The node's clock, by which a client's time to wait is over.
    pub fn monotonic(&self) -> Duration {
        self.now()
    }

    /// A number that follows from the seed and how often this was called.
    pub(crate) fn random(&self) -> u64 {
        self.keyspace.random.draw()
    }

    pub(crate) fn resident_bytes(&self) -> u64 {
        self.resident_bytes.load(Relaxed)
    }

    pub(crate) fn buffer_bytes(&self) -> u64 {
        self.buffer_bytes.load(Relaxed)
    }

    pub(crate) fn spare_parser(&self, worker: usize) -> &Mutex<Parser> {
        &self.parsers[worker.min(self.parsers.len() - 1)]
    }

    /// No entry carries the id of a namespace that is gone.
    pub(crate) fn settle_namespaces(&self) {
        self.namespace_ids.lock().settle();
    }

    pub(crate) fn history(&self) -> &Mutex<History> {
        &self.history
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}
