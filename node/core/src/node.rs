//! The [`Node`] type: its shared state, current view, lease and background work.

mod busy;
mod cas_ids;
mod clocks;
mod compression;
mod delayed_flush;
pub mod files;
mod finish;
pub mod key_moves;
pub mod maxmemory;
mod observe;
pub(crate) mod pause;
mod policies;
pub(crate) mod room;
pub mod saving;
pub mod settings;
mod shutdown;
pub(crate) mod slow;
mod stats;
mod subsystems;
#[cfg(test)]
mod tests;
pub mod tuning;
mod upkeep;
mod usage;
mod users;

pub use busy::{BUSY_TIMEOUT, BusyNodes};
pub(crate) use finish::Finished;
pub use stats::PartitionStats;

use crate::round::Rounds;
use crate::{blocking, script};
use cas_ids::CasIds;
use dcache_cluster::metadata::Metadata;
use dcache_commands as command;
use dcache_commands::Command;
use dcache_engine::Engine;
use dcache_keyspace::changes::Changes;
use dcache_keyspace::events::Events;
use dcache_keyspace::{Keyspace, SplitMix};
use dcache_notifications::interests::Interests;
use dcache_notifications::topology;
use dcache_notifications::topology::TopologyPushes;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::tls::Certificate;
use dcache_protocol::{Epoch, FailureTimeout, NodeId, PartitionId, SLOTS};
use dcache_replication::Replication;
use dcache_replication::invalidation::InvalidationState;
use dcache_state::access::acl_log::AclLog;
use dcache_state::access::failed_logins::FailedLogins;
use dcache_state::clients::{self, Clients, Wake};
use dcache_state::config::Config;
use dcache_state::idle::Idleness;
use dcache_state::lease::Lease;
use dcache_state::locks::Locks;
use dcache_state::monitoring::audited::AuditListener;
use dcache_state::monitoring::history::{History, InfoBase};
use dcache_state::monitoring::memcached::MemcachedStats;
use dcache_state::monitoring::process::ProcessUsage;
use dcache_state::monitoring::slow::SlowLogs;
use dcache_state::monitoring::spans::SpanListener;
use dcache_state::monitoring::stats::Stats;
use dcache_state::monitoring::tracer::Tracer;
use dcache_state::monitoring::usage::errors::ErrorTables;
use dcache_state::monitoring::usage::sampler::Sampler;
use dcache_state::saves::Saves;
use dcache_state::time;
use dcache_state::view;
use dcache_state::view::{NamespaceIds, Published, View};
use delayed_flush::DelayedFlush;
use parking_lot::{MappedMutexGuard, Mutex};
use pause::PauseState;
use policies::{configure, configure_tags};
use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;
use upkeep::Upkeep;

/// A cache node: its keyspace, view, clients and counters. Shared by all workers.
#[derive(Debug)]
pub struct Node {
    me: Weak<Node>,
    pub(crate) config: Config,
    started: Duration,
    pub(crate) time: time::Time,
    pub(crate) keyspace: Keyspace,
    pub(crate) replication: Arc<Replication>,
    pub(crate) view: Published,
    /// The epoch of the latest view that has been fully applied. All metadata changes up to this epoch are in effect.
    in_force: AtomicU64,
    namespace_ids: Mutex<NamespaceIds>,
    pub(crate) clients: Clients,
    topology_pushes: TopologyPushes,
    pub(crate) scripts: Arc<script::Scripts>,
    pub(crate) locks: Arc<Locks>,
    pub(crate) rounds: Rounds,
    busy_nodes: BusyNodes,
    pub(crate) interests: Interests,
    pub(crate) memcached: MemcachedStats,
    pub(crate) cas_ids: CasIds,
    pub(crate) delayed_flush: DelayedFlush,
    pub(crate) blocking: Arc<blocking::Waiters>,
    pub(crate) pause: PauseState,
    room: room::Room,
    saves: Saves,
    memory_limits: maxmemory::MemoryLimits,
    pub(crate) slow: SlowLogs,
    pub(crate) tracer: Tracer,
    pub(crate) spans: SpanListener,
    pub(crate) acl_log: AclLog,
    pub(crate) failed_logins: FailedLogins,
    pub(crate) audit: AuditListener,
    /// Clients that are idle for longer than this are disconnected. 0 disables the timeout.
    pub(crate) idle_seconds_max: AtomicU64,
    /// `true` if the `DEBUG` command is allowed.
    pub(crate) has_debug: AtomicBool,
    /// `true` if active expiry is on. Otherwise expired entries are removed only when they are accessed.
    pub(crate) expires: AtomicBool,
    process: ProcessUsage,
    stats: Stats,
    pub(crate) sampler: Sampler,
    pub(crate) errors: ErrorTables,
    history: Mutex<History>,
    upkeep: Upkeep,
    forecasts: compression::Forecasts,
    idleness: Idleness,
    pub(crate) lease: Lease,
    invalidations: InvalidationState,
    /// The directives of the Redis configuration that the node was started with.
    pub(crate) directives: std::sync::OnceLock<std::collections::BTreeMap<String, String>>,
    /// The values that `CONFIG SET` has given to [`tuning::PARAMETERS`].
    pub(crate) tuning: Mutex<BTreeMap<&'static str, String>>,
    /// The certificate presented to TLS clients, or `None` if no listener uses TLS.
    pub(crate) certificate: Mutex<Option<Certificate>>,
    /// The baseline set by `CONFIG RESETSTAT`, which `INFO` subtracts.
    pub(crate) info_base: Mutex<InfoBase>,
    /// The private node that runs cross-node requests on fetched values. Created on first use.
    pub(crate) scratch: OnceLock<ScratchNode>,
}

/// A private node that runs requests, one at a time, on values fetched from other nodes.
pub(crate) struct ScratchNode(pub Mutex<Arc<Node>>);

impl std::fmt::Debug for ScratchNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ScratchNode")
    }
}

impl Node {
    /// Creates a node with `metadata` as its initial view.
    pub fn new(config: Config, metadata: Arc<Metadata>) -> Arc<Node> {
        Arc::new_cyclic(|me| Node::with_handle(config, metadata, me))
    }

    /// Returns another reference to this node.
    pub(crate) fn shared(&self) -> Arc<Node> {
        self.me.upgrade().expect("the node is in use")
    }

    fn with_handle(config: Config, metadata: Arc<Metadata>, me: &Weak<Node>) -> Node {
        let engine_config = dcache_engine::EngineConfig {
            memory_bytes: config.memory_bytes,
            slots: SLOTS,
            threads: config.workers,
            slot_of: |database, key| dcache_protocol::slot_in(database, key).number(),
        };
        let engine = match config.hash_seed {
            Some(seed) => Engine::with_seed(engine_config, seed),
            None => Engine::with_ceiling(engine_config, config.memory_ceiling_bytes.unwrap_or(0)),
        };

        let memory_limits = maxmemory::MemoryLimits::new(&engine);
        let started = (config.clock.monotonic)();
        let threads = config.workers.max(1) + script::THREADS_MAX;

        let mut namespace_ids = NamespaceIds::default();
        let ids = namespace_ids.assign(metadata.namespaces.keys());
        let view = View::new(metadata.clone(), None, config.member(), ids, None);
        configure(&engine, &view);
        configure_tags(&engine, None, &view);

        let events = Arc::new(Events::default());
        let locks = Arc::new(Locks::new(threads));
        let replication =
            Arc::new(Replication::new(&config, engine.shared_invalidations(), Arc::clone(&events), Arc::clone(&locks)));
        engine.set_journal(replication.clone());

        let time = time::Time::new(&config.clock);
        let pause = PauseState::new(Arc::clone(&events), config.clock);
        let keyspace = Keyspace {
            engine,
            events,
            changes: Changes::default(),
            random: SplitMix::new(config.seed),
            unix: Arc::clone(&time.unix),
            monotonic: config.clock.monotonic,
            is_clock_frozen: false,
            reply_bytes_max: dcache_keyspace::reply_budget::reply_bytes_max(config.memory_bytes),
        };

        let clients = Clients::new(config.clients_max, config.memory_bytes);
        let client_memory = Arc::clone(clients.memory());
        let interests = Interests::new(&view, started);

        let node = Node {
            me: me.clone(),
            started,
            time,
            keyspace,
            replication,
            in_force: AtomicU64::new(view.epoch().0),
            view: Published::new(view, threads),
            namespace_ids: Mutex::new(namespace_ids),
            clients,
            topology_pushes: TopologyPushes::default(),
            scripts: Arc::new(script::Scripts::new(threads, config.workers.div_ceil(2), &client_memory)),
            locks,
            rounds: Rounds::new(config.workers),
            busy_nodes: BusyNodes::new(config.id, config.clock),
            interests,
            memcached: MemcachedStats::default(),
            cas_ids: CasIds::default(),
            delayed_flush: DelayedFlush::default(),
            blocking: Arc::new(blocking::Waiters::new(client_memory.buffer_limit())),
            pause,
            room: room::Room::default(),
            saves: Saves::default(),
            memory_limits,
            slow: SlowLogs::default(),
            tracer: Tracer::default(),
            spans: SpanListener::default(),
            acl_log: AclLog::default(),
            failed_logins: FailedLogins::default(),
            audit: AuditListener::default(),
            idle_seconds_max: AtomicU64::new(0),
            has_debug: AtomicBool::new(false),
            expires: AtomicBool::new(true),
            process: ProcessUsage::default(),
            stats: Stats::new(threads, command::COMMANDS.len()),
            sampler: Sampler::new(threads, config.seed),
            errors: ErrorTables::new(threads),
            history: Mutex::new(History::new(started, command::COMMANDS.len())),
            upkeep: Upkeep::default(),
            forecasts: Default::default(),
            idleness: Idleness::default(),
            lease: Lease::new(config.clock, metadata.failure_timeout()),
            invalidations: InvalidationState::default(),
            directives: Default::default(),
            tuning: Mutex::default(),
            certificate: Mutex::default(),
            info_base: Mutex::default(),
            scratch: OnceLock::new(),
            config,
        };

        node.clients.set_tag(node.view().client_tag());
        node.act_on_settings(&BTreeMap::new(), node.view().metadata.settings.values());
        node
    }

    /// Applies a new version of the metadata. Must be called by one thread at a time, in commit order.
    ///
    /// Entries in slots that this node has lost are dropped in the background. A slot that it gains starts empty,
    /// because anything left from an earlier ownership is stale.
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
        if self.lease.has_been_held_for(view::HANDING_OVER, now) {
            next.follow(&before, now);
        }

        self.memory_limits.follow(&self.config, self.engine(), &next);
        configure(self.engine(), &next);
        configure_tags(self.engine(), Some(&before), &next);
        policies::note_takeovers(self.engine(), &before, &next, self.time.entry_ms(now));
        self.upkeep.about_to_publish(self, &before, &next);
        // Writes under the previous view may have left no stamp, or have left it on another node.
        self.replication().stamps.set_all(now);
        self.blocking.about_to_publish(self.unix_ms());
        self.replicator().configure_replication(&next);
        self.clients.set_tag(next.client_tag());

        let next = Arc::new(next);
        self.view.replace(Arc::clone(&next));
        self.replicator().follow_split(&next.metadata);

        self.scripts.repeats.follow(&before.metadata.libraries, &next.metadata.libraries, now);
        self.upkeep.published(&before, &next, now);
        self.notifier().interests_of_view(&before, &next);
        self.blocking.follow(&before, &next);
        self.pause.follow(&next);
        self.follow_users(&before, &next);
        self.act_on_settings(before.metadata.settings.values(), next.metadata.settings.values());
        self.invalidator().follow_members(&next);

        self.in_force.store(next.epoch().0, Release);
        self.mark_active();
        self.scripts.acts_on(next.epoch(), now, self.failure_timeout());

        if let Some(push) = topology::between(&before, &next) {
            self.topology_pushes.add(push);
            for client in self.clients.list() {
                if client.wants_topology_pushes() {
                    client.wake();
                }
            }
        }
    }

    /// Stops dropping the entries of lost slots. Called at shutdown, so that they can be saved to disk even if another
    /// node serves them by then.
    pub fn keep_lost(&self) {
        self.upkeep.keep_lost();
    }

    /// Returns the latest epoch that is fully applied on this node.
    pub(crate) fn epoch_in_force(&self) -> Epoch {
        Epoch(self.in_force.load(Acquire))
    }

    /// Returns the current view. Load it once per batch of work.
    pub fn view(&self) -> Arc<View> {
        self.view.newest()
    }

    /// Returns the current view without writing to memory that workers share. Hold the guard for one batch, and do not
    /// call this again while holding it.
    pub(crate) fn view_of_worker(&self, worker: usize) -> MappedMutexGuard<'_, Arc<View>> {
        self.view.of_worker(worker)
    }

    /// Runs one step of background work, typically about 0.1 ms: expiring entries in this worker's stripes,
    /// dropping lost slots, and reclassifying entries after namespace changes. Each worker calls this every 10 ms, and
    /// less often while the node is idle.
    ///
    /// Returns `true` if it ran out of time, and should be called again soon.
    pub fn maintain(&self, worker: usize, workers: usize) -> bool {
        self.engine().watch_removals(self.keyspace.events.has_subscribers());
        let has_more = self.upkeep.step(self, worker, workers);
        if self.is_waited_for() {
            self.mark_active();
        }
        self.scripts.wake_forgotten();
        self.maintain_rounds(worker);
        if worker == 0 {
            let now = self.now();
            self.invalidator().maintain_invalidations(now);
            self.flush_when_due(worker);
            self.extend_allowances(now);
            self.replicator().expire_frozen();
            self.replication().write_log.check_progress(now);
            self.lease.check_clocks(&self.time);
            self.locks.sweep(now, &self.scripts.sweep(now));
            self.scripts.acts_on(self.epoch_in_force(), self.now(), self.failure_timeout());
            self.idleness.enter_idle_if_due(now);
        }
        if worker == 0 && self.blocking.has_waiters() {
            self.maintain_waiters(worker);
        }
        if self.keyspace.events.has_subscribers() {
            self.notifier().publish_key_events();
        }
        has_more
    }

    /// Registers `wake` to be called, on any thread, whenever the node leaves the idle state. Only the first
    /// registration takes effect.
    pub fn on_activity(&self, wake: Wake) {
        self.idleness.on_activity(wake);
    }

    /// Returns `true` if the node is idle, so that [`Node::maintain`] can be called less often.
    pub fn is_idle(&self) -> bool {
        self.idleness.is_idle()
    }

    /// Records activity, leaving the idle state if necessary.
    #[inline]
    pub(crate) fn mark_active(&self) {
        self.idleness.mark_active(&self.lease, &self.time);
    }

    /// Returns `true` if something depends on timely background work, so the node must not become idle.
    fn is_waited_for(&self) -> bool {
        self.blocking.has_waiters()
            || self.scripts.needs_upkeep()
            || self.lease.is_missing_invalidations()
            || self.keyspace.events.has_subscribers()
    }

    /// Samples the counters for recent rates and latencies. Called once per second by a single thread.
    pub fn sample(&self) {
        let totals = self.totals();
        self.history.lock().push(self.now(), totals, self.engine().used_bytes(), &self.stats);
        self.sampler.follow_load();
        self.upkeep.find_strays(self);
        self.process().note_peak(self.engine().used_bytes());
        self.end_idle_clients();
        self.end_clients_of_expired_tokens();
        self.tracer.end_forgotten(self.now());
        self.keyspace.changes.on_idle(&self.keyspace);
    }

    /// Returns the memory used by entries and tables, including memory that could be released immediately, and the
    /// memory limit. Both are in bytes.
    pub fn memory(&self) -> (u64, u64) {
        (self.engine().resident_bytes(), self.engine().limit_bytes())
    }

    /// Fails if the buffers for a write of `bytes` could evict entries, and still leave too little to store it.
    pub(crate) fn check_write_size(&self, bytes: usize) -> Result<(), WireError> {
        /// The size up to which the buffers fit in the node's allowance for overhead.
        const SMALL_BYTES: usize = 256 << 10;
        const TOO_LARGE: &str =
            "OOM the write is too large for the node's memory. Send less at once, or raise --memory";

        match bytes <= SMALL_BYTES || self.engine().may_buffer(bytes as u64) {
            true => Ok(()),
            false => Err(WireError::Other(TOO_LARGE.into())),
        }
    }

    /// Evicts a few entries if the engine is above its limit. Returns `true` if there may be more to evict.
    pub fn trim_step(&self) -> bool {
        const ENTRIES: usize = 64;
        self.engine().trim_step(ENTRIES, self.unix_ms()) >= ENTRIES
    }

    /// Frees a little of the space that deleted entries take. Returns `true` if there may be more.
    pub fn compact_step(&self) -> bool {
        self.engine().compact_step(self.unix_ms())
    }

    /// Allows clients to use the `DEBUG` command.
    pub fn allow_debug(&self) {
        self.has_debug.store(true, Relaxed);
    }

    /// Disconnects clients that have exceeded the idle timeout. Subscribers, monitors and blocked clients are exempt.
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

        for client in self.clients.list() {
            if is_idle(&client) {
                client.kill();
            }
        }
    }

    /// Returns `true` if at least one slot is served by a reachable node.
    pub fn is_serving(&self) -> bool {
        self.view().slots_served() > 0
    }

    /// Returns the cluster's failure timeout.
    pub fn failure_timeout(&self) -> FailureTimeout {
        self.lease.failure_timeout()
    }

    /// Sets the failure timeout of a member that has not yet read or received its cluster's metadata.
    pub fn set_failure_timeout(&self, timeout: FailureTimeout) {
        self.lease.set_failure_timeout(timeout);
    }

    /// Extends the lease to the monotonic time `until`, as granted by the metadata leader.
    pub fn renew_lease(&self, until: Duration) {
        let now = self.now();
        if self.lease.is_revoked(until) {
            return;
        }

        let is_after_gap = !self.lease.was_granted(now);
        let is_first = self.lease.is_first();
        if is_after_gap {
            self.mark_active();
            self.lease.restart(now, is_first);
        }

        self.invalidator().note_lease(is_after_gap, until, now);
        self.lease.extend(until);
    }

    /// Returns `true` if this node may serve at `now`: its lease guarantees that no replica has been promoted in its
    /// place, and it is not missing any invalidations.
    pub fn has_lease(&self, now: Duration) -> bool {
        self.lease.is_held(now)
    }

    /// Hides tagged entries if the lease has lapsed at `now`, and shows them again once it is back.
    #[inline]
    pub(crate) fn check_lease(&self, now: Duration) {
        self.lease.check(self.engine(), now);
    }

    /// Returns the size at which a reply stops growing, and its request fails.
    #[inline]
    pub fn reply_bytes_max(&self) -> usize {
        self.keyspace.reply_bytes_max
    }

    /// Returns `true` if this node may have missed invalidations, and so refuses requests that could meet tagged entries.
    #[inline]
    pub(crate) fn hides_tagged(&self) -> bool {
        self.lease.hides_tagged(self.engine(), &self.view)
    }

    /// Returns `true` if this node is serving the replicated partition `number`, which guarantees that no other node
    /// is.
    pub fn serves(&self, number: PartitionId) -> bool {
        self.has_lease(self.now()) && self.replication.serving(number) != 0
    }

    /// Returns the settings that the node was created with.
    pub fn config(&self) -> &Config {
        &self.config
    }

    /// Returns the registry of connected clients.
    pub fn clients(&self) -> &Clients {
        &self.clients
    }

    /// Returns the per-worker counters.
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the process's memory and CPU usage.
    pub fn process(&self) -> &ProcessUsage {
        &self.process
    }

    /// Returns the nodes that are busy with a long command.
    pub fn busy_nodes(&self) -> &BusyNodes {
        &self.busy_nodes
    }

    /// Returns the time since the node was created.
    pub fn uptime(&self) -> Duration {
        self.now().saturating_sub(self.started)
    }

    /// Returns the scripting state: queued and running scripts, and their time limits.
    pub fn scripts(&self) -> &script::Scripts {
        &self.scripts
    }

    /// Returns the replication state, including the outgoing message queues.
    pub fn replication(&self) -> &Replication {
        &self.replication
    }

    /// Returns the storage engine.
    pub fn engine(&self) -> &Engine {
        &self.keyspace.engine
    }

    /// Returns `false` if [`Node::is_out_of_memory_for`] holds for no command.
    pub(crate) fn is_any_full(&self, view: &View) -> bool {
        self.replication().has_full_replicas() || view.namespaces().any(|(id, _)| self.is_full(id))
    }

    /// Returns `true` if the command may allocate and the namespace of its first key is full and has nothing to
    /// evict, here or on a replica.
    pub(crate) fn is_out_of_memory_for(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
    ) -> bool {
        let namespace = || view.namespace_of(database, command.first_key(args).unwrap_or_default());
        command.may_allocate()
            && (self.is_full(namespace())
                || self.replication().check_replica_memory(self.engine(), view, command, args, database).is_err())
    }

    pub(crate) fn topology_pushes(&self) -> &TopologyPushes {
        &self.topology_pushes
    }

    pub(crate) fn now(&self) -> Duration {
        (self.config.clock.monotonic)()
    }

    /// Returns the node's monotonic time, against which client timeouts are measured.
    pub fn monotonic(&self) -> Duration {
        self.now()
    }

    /// Returns the next number in the pseudorandom sequence determined by the seed.
    pub(crate) fn random(&self) -> u64 {
        self.keyspace.random.draw()
    }

    /// Frees the ids of deleted namespaces. No entry may still carry one.
    pub(crate) fn settle_namespaces(&self) {
        self.namespace_ids.lock().settle();
    }

    pub(crate) fn history(&self) -> &Mutex<History> {
        &self.history
    }
}
