//! Executes a command on this node, on behalf of a local client, another node or a script.
//!
//! ```text
//! check ─► count the partition ─► call the handler ─► publish key events ─► record commit waits ─► queue wake-ups
//! ```
//!
//! Every path goes through [`Invocation::run`], and [`RunMode`] names the ways in which they differ. The one exception
//! is the fast path of a node without replicas (`session/plain.rs`). Permissions are checked, and reads are tracked, on
//! the client's node before a request is routed, because it may run elsewhere.

use super::{CommandContext, dispatch};
use crate::handlers::ClientState;
use crate::isolation::check_pin_fence;
use crate::node::Node;
use crate::write_scope::{Undo, WriteScope};
use dcache_commands::{Command, Dispatch, InternalFlags, Routing, keys_of, written_keys};
use dcache_engine::Overdraft;
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::disk_writes::Until;
use dcache_replication::guard::StrongKeys;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::View;
use std::time::Duration;

/// Number of arguments from which a command with several keys prefetches them itself.
pub(crate) const PREFETCHING_ARGS: usize = 8;

/// Maximum number of keys that a command prefetches. More could evict each other from the CPU's cache.
const PREFETCHED_MAX: usize = 256;

/// Maximum size of a command's reply in a transaction whose reply has already reached its limit.
const LATE_REPLY_BYTES_MAX: usize = 256;

/// The place and time at which a command runs.
#[derive(Clone, Copy)]
pub(crate) struct CallSite<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub worker: usize,
    pub listener_kind: ListenerKind,
    /// A monotonic time between the request's arrival and the start of its execution. Only used for replicated
    /// partitions.
    pub now: Duration,
    pub now_ms: u64,
}

/// The checks that a command needs before it runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RunMode {
    /// A request of its own, which needs every check.
    Standalone,
    /// Part of a transaction, script or round, which has checked the replicas' memory for all of its commands.
    Admitted,
    /// A deferred call of a committed round. Nothing is checked, because refusing it would split the round.
    Committed,
    /// A command that does not use its keys as their primary, such as `WATCH` or a read from a replica. Nothing is
    /// checked, and it does not count towards a partition's load.
    Unowned,
}

/// A command that is about to run on this node, with all its inputs except the client state and the reply buffer.
#[derive(Clone, Copy)]
pub(crate) struct Invocation<'a> {
    pub site: CallSite<'a>,
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    /// The database, slot and hash of the request's first key.
    place: Option<KeyPlace>,
    mode: RunMode,
    defers_events: bool,
    /// Whether the command was checked against the pin fence when its round was prepared.
    is_prepared: bool,
}

/// Runs a command of a transaction that cannot be undone, and whose reply has reached its limit. A read is refused.
/// Refusing a write would split the transaction, so it runs, and an error replaces its reply if that is large.
#[cold]
pub(crate) fn run_beyond_reply_limit(
    command: &Command,
    out: &mut ReplyBuffer,
    run: impl FnOnce(&mut ReplyBuffer) -> Result<(), WireError>,
) -> Result<(), WireError> {
    if command.is_read() {
        return Err(WireError::ReplyTooLarge);
    }

    let start = out.len();
    run(out)?;
    if out.len() - start <= LATE_REPLY_BYTES_MAX {
        return Ok(());
    }

    out.truncate(start);
    Err(WireError::Other(
        "ERR the command ran, but its result was dropped: the transaction's reply is too large".into(),
    ))
}

impl<'a> CallSite<'a> {
    /// Returns the site for a command that runs now, outside its client's session.
    #[inline]
    pub fn for_peer(node: &'a Node, view: &'a View, worker: usize) -> CallSite<'a> {
        let now = node.now();
        CallSite { node, view, worker, listener_kind: ListenerKind::Peer, now, now_ms: node.time.entry_ms(now) }
    }

    /// Like [`Invocation::new`], for a command whose first key has not been hashed yet.
    #[inline(always)]
    pub fn invocation(self, command: &'static Command, args: Args<'a>, database: u16, mode: RunMode) -> Invocation<'a> {
        let place =
            command.first_key(args).map(|key| KeyPlace::new(self.node.engine(), self.view.pins(), database, key));
        Invocation::new(self, command, args, database, place, mode)
    }
}

impl<'a> Invocation<'a> {
    /// Prepares to run a command whose first key is at `place`.
    #[inline]
    pub fn new(
        site: CallSite<'a>,
        command: &'static Command,
        args: Args<'a>,
        database: u16,
        place: Option<KeyPlace>,
        mode: RunMode,
    ) -> Invocation<'a> {
        Invocation { site, command, args, database, place, mode, defers_events: false, is_prepared: false }
    }

    /// Holds the command's key events back, to be delivered together with those of later commands.
    pub fn deferring_events(self) -> Invocation<'a> {
        Invocation { defers_events: true, ..self }
    }

    /// Marks the command as a deferred call of a committed round, which a pin fence raised since then must not refuse.
    pub fn prepared(self) -> Invocation<'a> {
        Invocation { is_prepared: true, ..self }
    }

    /// Runs the command and appends its reply to `out`. On error, no bytes are appended and the caller must send the
    /// error as the reply.
    ///
    /// Blocked clients are only queued, in [`ClientState::ready`], because they must not see a transaction half done.
    #[inline]
    pub fn run(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        let CallSite { node, view, worker, .. } = self.site;

        if view.fenced().is_some() && !self.is_prepared {
            check_pin_fence(view, self.command, self.args, self.database)?;
        }
        node.replication().require_dirty(view, self.command, self.args, self.database)?;
        if self.mode == RunMode::Standalone {
            node.replication().check_replica_memory(node.engine(), view, self.command, self.args, self.database)?;
        }
        if self.mode != RunMode::Unowned
            && let Some(place) = &self.place
        {
            node.stats().worker(worker).record_partition(view.partition_of(place.slot).index());
        }

        let start = out.len();
        let log = &node.replication().write_log;
        let result = if log.is_in_use() {
            self.run_with_log(client, out)
        } else {
            if self.command.is_write() {
                log.admit_mini_transaction();
            }
            self.run_command(client, out)
        };

        if node.keyspace.events.has_subscribers() && self.command.is_write() && !dcache_engine::saves_undo() {
            out.hold_until(start, node.replication().wait_for_events());
        }

        node.blocking.queue_wakeups(self.command, self.args, &mut client.ready);
        result
    }

    #[inline]
    fn writes_one_entry(&self) -> bool {
        self.command.routing == Routing::Single && self.command.name != "move"
    }

    #[inline(always)]
    fn run_command(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        match self.writes_one_entry() {
            true => self.run_checked(client, out),
            false => self.run_several(client, out),
        }
    }

    /// Runs the command unless the disk is failing, and holds its reply until the write log has its effects.
    #[inline(never)]
    fn run_with_log(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        let Invocation { site: CallSite { node, view, .. }, command, args, database, .. } = *self;
        let replication = node.replication();
        replication.check_disk(view, command, args, database)?;

        let start = out.len();
        match command.dispatch {
            Dispatch::Keys(_) => self.run_command(client, out)?,
            // Below protocol level 11, a memcached item is logged as a value and a note.
            Dispatch::Node(_) => WriteScope::default().run(node, out, |out| self.run_command(client, out))?,
        }

        if replication.write_log.is_on() {
            out.commit_waits.extend(replication.wait_for_disk(view, (command, args, database), start..out.bytes.len()));
        }
        Ok(())
    }

    #[inline]
    fn needs_guard(&self) -> bool {
        let may_refuse = matches!(self.mode, RunMode::Standalone | RunMode::Admitted);
        may_refuse && (self.site.view.is_guarded() || self.site.node.hides_tagged() || self.flushes())
    }

    #[inline]
    fn flushes(&self) -> bool {
        self.command.internal_flags.has(InternalFlags::FLUSHES)
    }

    #[inline]
    fn run_checked(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        if self.needs_guard() { self.run_guarded(client, out) } else { self.call_handler(client, out) }
    }

    #[inline(never)]
    fn run_several(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        if self.args.len() >= PREFETCHING_ARGS && matches!(self.command.routing, Routing::Split(_)) {
            self.prefetch_keys();
        }

        let mut run = || self.scope().run(self.site.node, out, |out| self.run_checked(client, out));

        // As in Redis, consumers can drain a stream on a full node, although their pending entries need memory.
        if self.command.name == "xreadgroup" { Overdraft::Small.allow(run) } else { run() }
    }

    fn prefetch_keys(&self) {
        let CallSite { node, view, .. } = self.site;

        let mut places = Vec::with_capacity(self.args.len().min(PREFETCHED_MAX));
        for key in keys_of(self.command, self.args).take(PREFETCHED_MAX) {
            let place = KeyPlace::new(node.engine(), view.pins(), self.database, key);
            places.push((place.slot.number(), place.hash));
        }
        node.engine().prefetch(&places);
    }

    /// Returns the scope of a command that may write several entries, in which neither a failover nor a refusal keeps only
    /// some of them. A transaction or script has one for all of its commands.
    fn scope(&self) -> WriteScope {
        let CallSite { node, view, .. } = self.site;
        let Some(place) = self.place.filter(|_| self.mode == RunMode::Standalone && self.command.is_write()) else {
            return WriteScope::default();
        };

        // Redis never refuses the other two.
        let needs_memory = || self.command.may_allocate() || matches!(self.command.name, "smove" | "xreadgroup");
        let may_be_refused =
            view.may_refuse_writes() && needs_memory() && written_keys(self.command, self.args).nth(1).is_some();

        let undo = match may_be_refused {
            false => Undo::None,
            true if node.strong_slot(view, self.command, self.args, self.database).is_some() => Undo::Logged,
            true => Undo::Local,
        };
        let group = view.has_replicas().then(|| view.partition_of(place.slot));
        WriteScope { group, undo, is_committed: false }
    }

    fn run_guarded(&self, client: &mut ClientState, out: &mut ReplyBuffer) -> Result<(), WireError> {
        let Invocation { site: CallSite { node, view, now, .. }, command, args, database, place, .. } = *self;
        let guarded = node.replicator().guard(view, now, command, args, database, place);
        let mut begun = StrongKeys::default();
        guarded.begin(&mut begun)?;
        if begun.count() > 1 && command.is_write() && !dcache_engine::saves_undo() {
            let scope = WriteScope { undo: Undo::Logged, ..WriteScope::default() };
            return scope.run(node, out, |out| self.run_guarded(client, out));
        }

        let start = out.len();
        let result = self.call_handler(client, out);

        let reply = start..out.len();
        let ended = guarded.end(&begun, result, reply.clone(), &mut out.commit_waits);
        if ended.is_err() {
            out.truncate(start);
        } else if self.flushes() && !view.metadata.saves_only_at_stop() {
            // With `stop` alone, the flush has already outdated the files, like any other write.
            out.commit_waits.extend(node.replication().disk_writes.wait(Until::Written, reply));
        }
        ended
    }

    #[inline]
    fn call_handler(&self, client: &mut ClientState, out: &mut Vec<u8>) -> Result<(), WireError> {
        let start = out.len();
        let result = match self.command.dispatch {
            Dispatch::Keys(run) => run(&mut self.context(client, out).keys()),
            Dispatch::Node(handler) => dispatch::resolve(handler)(&mut self.context(client, out)),
        };

        if self.site.node.keyspace.events.has_subscribers() {
            self.site.node.notifier().after_command(self.command, self.args, !self.defers_events);
        }
        if result.is_err() {
            // A write can fail after it has written the old value to the reply, if another thread took the memory that
            // it needed.
            out.truncate(start);
        }
        result
    }

    #[inline]
    fn context<'c>(&'c self, client: &'c mut ClientState, out: &'c mut Vec<u8>) -> CommandContext<'c> {
        let reply = Reply::new(out, client.context.version);
        CommandContext {
            node: self.site.node,
            view: self.site.view,
            client,
            listener_kind: self.site.listener_kind,
            database: self.database,
            now_ms: self.site.now_ms,
            only_reads: self.command.is_read(),
            lone_thread: (self.mode == RunMode::Standalone).then_some(self.site.worker),
            args: self.args,
            first_key: self.place.as_ref().and_then(|place| Some((self.command.first_key(self.args)?, place))),
            reply,
        }
    }
}
