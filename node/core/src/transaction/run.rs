//! Runs the atomic part of a transaction on the node that owns its keys: for a local client, for a peer, or on a script
//! thread.
//!
//! ```text
//! check the watched keys ─► check the memory limits ─► run each request in order and append its reply
//! ```
//!
//! The caller must ensure exclusive access to the keys, and supplies the function that runs a single request.
//! `place.rs` decides where a transaction runs.

use super::{Footprint, NOT_A_REQUEST, number_of, selected_by, with_request};
use crate::handlers::run::run_beyond_reply_limit;
use crate::isolation::is_refusal;
use crate::node::{Finished, Node};
use crate::route;
use crate::strategy::LARGE_BYTES;
use crate::write_scope::{Undo, WriteScope};
use dcache_commands::{Command, Gather, InternalFlags, Routing, keys_of, written_keys};
use dcache_protocol::PartitionId;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::clients::Client;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::view::View;
use std::cell::OnceCell;
use std::sync::Arc;

/// A transaction that is about to run on this node.
pub(crate) struct LocalTransaction<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub worker: usize,
    pub version: Version,
    /// The database of the first request.
    pub database: u16,
    /// The client that sent the transaction, for the slow log and error reports.
    pub client: Option<Arc<Client>>,
    /// The watched keys, as triples of database, key and fingerprint.
    pub watched: Vec<(u16, &'a [u8], u64)>,
    pub requests: Vec<&'a [u8]>,
}

/// A parsed request of a transaction.
#[derive(Clone, Copy)]
pub(crate) struct QueuedRequest<'a> {
    pub bytes: &'a [u8],
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    /// The transaction's later requests, if it is running.
    pub following: &'a [&'a [u8]],
}

/// A callback that runs one request and appends its reply.
pub(crate) type RunOne<'r> = dyn FnMut(&QueuedRequest<'_>, &mut ReplyBuffer) -> Result<(), WireError> + 'r;

impl LocalTransaction<'_> {
    /// Runs the transaction and appends the reply to `EXEC`. On error, no data has changed and nothing is appended.
    pub fn run(&self, out: &mut ReplyBuffer, run_one: &mut RunOne<'_>) -> Result<(), WireError> {
        if !self.is_all_served() {
            return Err(if self.node.hides_tagged() { WireError::NoLease } else { WireError::NotServing });
        }
        if !self.node.replication().clean.is_empty() {
            self.require_dirty()?;
        }

        let is_unchanged =
            |(database, key, number): &(u16, &[u8], u64)| number_of(self.node, self.view, *database, key) == *number;
        if !self.watched.iter().all(is_unchanged) {
            Reply::new(out, self.version).null_array();
            return Ok(());
        }

        let footprint = || {
            Footprint::of(
                self.node,
                self.view,
                (self.database, true),
                self.watched.iter().copied(),
                self.requests.iter().copied(),
            )
        };
        let is_strong = self
            .node
            .replication()
            .has_strong()
            .then(footprint)
            .is_some_and(|all| all.may_write && all.profile.strong.is_some());

        self.scope(is_strong).run(self.node, out, |out| self.run_requests(false, out, run_one))
    }

    /// Fails if a request would write to a clean partition. All such partitions are then marked dirty together.
    #[cold]
    fn require_dirty(&self) -> Result<(), WireError> {
        let view = self.view;
        let mut database = self.database;
        let mut result = Ok(());

        for request in &self.requests {
            let checked = with_request(request, |command, args| {
                let checked = self.node.replication().require_dirty(view, command, args, database);
                database = selected_by(view, command, args).unwrap_or(database);
                checked
            });
            result = result.and(checked.unwrap_or(Ok(())));
        }
        result
    }

    /// Returns the partition of the first write. The transaction would be a round if a failover had to keep that write
    /// together with one in another partition.
    fn first_written_partition(&self) -> Option<PartitionId> {
        let view = self.view;
        let mut database = self.database;

        self.requests.iter().find_map(|request| {
            with_request(request, |command, args| {
                let key = written_keys(command, args).next().filter(|_| command.is_write());
                let slot = key
                    .map(|key| view.slot_in(database, key))
                    .or_else(|| route::implied_slot(command, database).filter(|_| command.is_write()));

                database = selected_by(view, command, args).unwrap_or(database);
                slot.map(|slot| view.partition_of(slot))
            })?
        })
    }

    fn scope(&self, is_strong: bool) -> WriteScope {
        let may_not_fit = self.requests.iter().any(|request| request.len() > LARGE_BYTES);
        let needs_undo = may_not_fit || self.view.may_refuse_writes();

        // A flush cannot be undone, so a later refusal is that command's own error, as in Redis.
        let flushes = || !self.all(|command, _, _| !command.internal_flags.has(InternalFlags::FLUSHES));
        let undo = match () {
            () if (needs_undo || self.view.has_replicas() || is_strong) && flushes() => Undo::Impossible,
            () if is_strong => Undo::Logged,
            () if needs_undo => Undo::Local,
            () => Undo::None,
        };

        let group = if is_strong || !self.view.has_replicas() { None } else { self.first_written_partition() };
        WriteScope { group, undo, is_committed: false }
    }

    /// Runs the requests without checking their keys. If `can_undo` is set, it may fail after some of them have
    /// written.
    pub fn run_requests(
        &self,
        can_undo: bool,
        out: &mut ReplyBuffer,
        run_one: &mut RunOne<'_>,
    ) -> Result<(), WireError> {
        if let Some(refusal) = self.lack_of_memory() {
            return Err(discarded(&refusal));
        }

        let begin = out.len();
        Reply::new(out, self.version).array(self.requests.len());

        let mut database = self.database;
        let mut may_restart = true;
        for (index, bytes) in self.requests.iter().enumerate() {
            let following = &self.requests[index + 1..];
            let ran = with_request(bytes, |command, args| {
                let queued = QueuedRequest { bytes, command, args, database, following };
                database = selected_by(self.view, command, args).unwrap_or(database);
                let ran = self.run_one(&queued, may_restart, out, run_one);
                may_restart &= can_undo || command.is_read();
                ran
            });
            match ran {
                Some(Ok(())) => {}
                Some(Err(error)) => {
                    out.truncate(begin);
                    return Err(error);
                }
                None => Reply::new(out, self.version).error(&NOT_A_REQUEST),
            }
        }
        Ok(())
    }

    /// Runs one request and records its stats. Returns an error if the transaction can be undone and the node refuses
    /// the request or the reply is too large, or if this node does not currently serve the keys and `may_restart` is
    /// set.
    fn run_one(
        &self,
        queued: &QueuedRequest<'_>,
        may_restart: bool,
        out: &mut ReplyBuffer,
        run_one: &mut RunOne<'_>,
    ) -> Result<(), WireError> {
        let start = out.checkpoint();
        let began = self.node.now();
        let stats = self.node.stats().worker(self.worker);

        let ran = if out.len() <= self.node.reply_bytes_max() {
            run_one(queued, out)
        } else if may_restart || dcache_engine::saves_undo() {
            return Err(discarded(&WireError::ReplyTooLarge));
        } else {
            run_beyond_reply_limit(queued.command, out, |out| run_one(queued, out))
        };

        if let Err(error) = ran {
            out.truncate(start.offset);
            let mut reply = Reply::new(out, self.version);
            match error {
                WireError::NotServing | WireError::NoLease if may_restart => return Err(error),
                WireError::NotServing | WireError::NoLease => reply.error(&A_PART_RAN),
                error if is_refusal(&error) && dcache_engine::saves_undo() => return Err(discarded(&error)),
                error => reply.error(&error),
            }
            out.hold_as_one(start);
        }
        let took = self.node.now().saturating_sub(began);
        let has_failed = out.get(start.offset) == Some(&b'-');
        if has_failed {
            self.node.record_error(self.worker, &out[start.offset..], Some(queued.command), self.client.as_deref());
        }
        let outcome = if has_failed { CommandOutcome::Failed } else { CommandOutcome::Replied };
        stats.record(usize::from(queued.command.id), took, outcome, 1);
        if took >= self.node.slow.bounds().took {
            self.node.finish_part(Finished::new(
                self.client.as_deref(),
                queued.command,
                queued.args,
                Stages::run(took),
            ));
        }
        Ok(())
    }

    /// Returns whether this node serves all keys, and can run any flush. It still owns a partition that it has parked
    /// for a switchover, but cannot write to it, and its data there may be stale.
    pub fn is_all_served(&self) -> bool {
        let view = self.view;
        let replication = self.node.replication();
        let serves = |slot| view.is_mine(slot) && replication.is_open(view.partition_of(slot));
        let is_served = |command: &'static Command, args: Args<'_>, database| {
            if command.internal_flags.has(InternalFlags::FLUSHES) && replication.check_flush(view).is_err() {
                return false;
            }
            if command.routing == Routing::Everywhere(Gather::Cursor) && !self.can_scan(command, database) {
                return false;
            }
            if self.node.hides_tagged() && !self.runs_without_lease(command, args, database) {
                return false;
            }

            let slots = keys_of(command, args).map(|key| view.slot_in(database, key));
            command.routing == Routing::Broadcast || slots.chain(route::implied_slot(command, database)).all(serves)
        };
        self.watched.iter().all(|(database, key, _)| serves(view.slot_in(*database, key))) && self.all(is_served)
    }

    #[cold]
    fn runs_without_lease(&self, command: &'static Command, args: Args<'_>, database: u16) -> bool {
        let request = self.node.replicator().guard(self.view, self.node.now(), command, args, database, None);
        command.routing == Routing::Broadcast || request.check_without_lease().is_ok()
    }

    /// Returns whether this node serves every partition of its own that a `SCAN` may read.
    #[cold]
    fn can_scan(&self, command: &Command, database: u16) -> bool {
        // A pinned database has one slot, which is checked like a key's.
        if route::implied_slot(command, database).is_some() {
            return true;
        }

        self.view.own_partitions().all(|partition| self.node.replication().is_open(partition))
    }

    /// Returns the error of the first request that would be rejected for lack of memory. As in Redis, this rejects the
    /// whole transaction.
    fn lack_of_memory(&self) -> Option<WireError> {
        if !self.node.is_any_full(self.view) {
            return None;
        }

        let refusal = OnceCell::new();
        self.all(|command, args, database| {
            let is_refused = self.node.is_out_of_memory_for(self.view, command, args, database)
                && route::is_all_mine(self.view, command, args, database);
            if is_refused {
                let key = command.first_key(args).unwrap_or_default();
                refusal.get_or_init(|| self.view.by_key().out_of_memory(database, key));
            }
            !is_refused
        });
        refusal.into_inner()
    }

    /// Returns `true` if the predicate holds for every request, given the database that the request runs in.
    fn all(&self, is_so: impl Fn(&'static Command, Args<'_>, u16) -> bool) -> bool {
        let mut database = self.database;
        self.requests.iter().all(|request| {
            let found = with_request(request, |command, args| {
                let is_so = is_so(command, args, database);
                database = selected_by(self.view, command, args).unwrap_or(database);
                is_so
            });
            found.unwrap_or(true)
        })
    }
}

fn discarded(cause: &WireError) -> WireError {
    WireError::Other(format!("EXECABORT Transaction discarded because of: {cause}"))
}

const A_PART_RAN: &str = "TRYAGAIN Hash slot is changing hands: part of the transaction ran";
