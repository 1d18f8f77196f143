//! The consistency checks that surround each command on a replicated partition, or on a node without a lease.
//!
//! *Before* the command runs, this node must be serving its partitions. Writes and all access to strong namespaces also
//! require the lease, because another node may be promoted once it expires.
//!
//! *After* a read in a strong namespace, this node must still have been the primary at some point following the read,
//! and the reply is held until every value in it is committed. The reply to a write is held until its log entries are
//! committed. In a namespace with confirmed reads, a read also waits for all in-sync replicas to confirm that this node
//! was still the primary after the read.
//!
//! Tagged entries are hidden while there is no lease, with or without replicas. A request that could meet one is refused
//! before it runs. A request that was admitted sees them even if the lease expires meanwhile, because no invalidation
//! can have completed without this node before the request arrived.
//!
//! Reads in eventual namespaces continue without a lease, because they do not promise the latest write. They stop when
//! the node is isolated (`lease.rs`), or when they would exceed the namespace's bound on staleness.
//! Reads and writes continue regardless if the namespace allows minority writes. However, a read fails if this node is
//! not the primary both before and after it: a former primary discards its unreplicated keys, so a miss would be wrong.

use super::commit_wait::{CommitState, CommitWait};
use super::{ANY_REPLICA, CONFIRM, MINORITY, Partition, Replication, Replicator, STRONG, is_settled};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_commands::{self as command, Command, InternalFlags};
use dcache_engine::Engine;
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::{Consistency, PartitionId};
use dcache_state::lease::Lease;
use dcache_state::view::{Published, View};
use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A command's keys in strong namespaces, with the terms in which their partitions were served when it started.
#[derive(Debug, Default)]
pub struct StrongKeys {
    first: Option<GuardedKey>,
    more: Vec<GuardedKey>,
    /// The partitions that the command reads in eventual namespaces.
    read: Option<PartitionId>,
    more_read: Vec<PartitionId>,
}

impl StrongKeys {
    /// Returns the number of the command's keys that are in strong namespaces.
    pub fn count(&self) -> usize {
        usize::from(self.first.is_some()) + self.more.len()
    }
}

#[derive(Clone, Copy, Debug)]
struct GuardedKey {
    partition: PartitionId,
    term: u64,
    hash: u64,
    is_confirmed: bool,
}

/// A request that is about to run on this node.
#[derive(Clone, Copy)]
pub struct GuardedRequest<'a> {
    replication: &'a Replication,
    engine: &'a Engine,
    lease: &'a Lease,
    views: &'a Published,
    /// The view that the request was routed with.
    pub view: &'a View,
    /// A time between the request's arrival and the start of its execution.
    pub now: Duration,
    /// The request's command.
    pub command: &'static Command,
    /// The request's arguments.
    pub args: Args<'a>,
    /// The database that the request runs in.
    pub database: u16,
    /// The database, slot and hash of the request's first key.
    pub place: Option<KeyPlace>,
}

impl Replication {
    /// Permanently refuses reads and writes in replicated partitions, because this node is about to be marked down and
    /// its replicas can then be promoted before it knows. Returns `true` once they have all earlier writes.
    pub fn refuse_requests(&self) -> bool {
        self.pacing.hurry();

        // A command that has passed the check may not have logged its changes yet, so the first call reports nothing.
        let had_stopped = self.is_leaving.swap(true, Relaxed);

        // A primary that has paused for a switchover serves nothing, but its replicas may still lack writes.
        let is_replicated = |partition: &Partition| {
            let state = partition.state.lock();
            state.replica.as_ref().is_none_or(|replica| !replica.is_primary() || is_settled(replica))
        };
        had_stopped && self.partitions.get().is_none_or(|all| all.list.iter().all(is_replicated))
    }
}

impl<'a> Replicator<'a> {
    /// Prepares the checks for a request. [`GuardedRequest`] describes the arguments.
    #[inline]
    pub fn guard(
        self,
        view: &'a View,
        now: Duration,
        command: &'static Command,
        args: Args<'a>,
        database: u16,
        place: Option<KeyPlace>,
    ) -> GuardedRequest<'a> {
        let Replicator { replication, engine, lease, views, .. } = self;
        GuardedRequest { replication, engine, lease, views, view, now, command, args, database, place }
    }
}

impl GuardedRequest<'_> {
    /// Checks whether the request may run. Must be called immediately before it runs, on the same thread.
    ///
    /// Records the request's keys in `begun`, which must be empty.
    pub fn begin(&self, begun: &mut StrongKeys) -> Result<(), WireError> {
        debug_assert!(begun.first.is_none() && begun.read.is_none(), "a request begins once");

        Replication::begin_command();
        if self.engine.invalidations().hides() {
            self.check_without_lease()?;
        }

        if let [spec] = self.command.keys
            && let Some(place) = self.place
            && let Some(key) = self.args.get(1)
            && spec.is_first_argument()
            && place.database == self.database
        {
            return self.begin_key(key, place, begun);
        }

        let mut partitions = (0..self.view.metadata.partitions).map(PartitionId);
        if self.command.lists_keys() && partitions.any(|partition| self.replication.has_inherited(partition)) {
            return Err(WireError::NotServing);
        }

        for (index, key) in command::keys_of(self.command, self.args).enumerate() {
            let known = self.place.filter(|place| index == 0 && place.database == self.database);
            let place = known.unwrap_or_else(|| KeyPlace::new(self.engine, self.view.pins(), self.database, key));
            self.begin_key(key, place, begun)?;
        }
        Ok(())
    }

    /// Refuses a request that needs the lease, or that could meet a hidden entry.
    #[cold]
    pub fn check_without_lease(&self) -> Result<(), WireError> {
        // The lease may have been renewed since the batch began.
        self.lease.check(self.engine, self.now);
        if !self.lease.hides_tagged(self.engine, self.views) {
            return Ok(());
        }

        let has_undeclared_keys =
            self.command.lists_keys() || self.command.internal_flags.has(InternalFlags::BY_PATTERN);
        if has_undeclared_keys {
            return Err(WireError::NoLease);
        }

        let is_isolated = self.lease.is_isolated(self.engine, self.views);
        for key in command::keys_of(self.command, self.args) {
            let namespace = self.view.namespace(self.view.namespace_of(self.database, key));
            let needs_lease = self.command.is_write() || namespace.consistency == Consistency::Strong;
            let is_refused = is_isolated || (needs_lease && !is_broken(Rule::ServesUnderLease));
            if is_refused && !namespace.minority_writes {
                return Err(WireError::NoLease);
            }

            let slot = self.view.slot_in(self.database, key);
            if self.engine.lock(slot.number()).is_hidden(self.database, key) {
                return Err(WireError::NoLease);
            }
        }
        Ok(())
    }

    #[inline]
    fn begin_key(&self, key: &[u8], place: KeyPlace, begun: &mut StrongKeys) -> Result<(), WireError> {
        let partition = self.view.partition_of(place.slot);
        if !self.view.is_replicated(partition) {
            // Only the write log can block such a partition.
            let kind = || self.replication.kind(self.view.namespace_of(self.database, key));
            let is_blocked = self.view.is_guarded() && self.replication.is_blocked_for(partition, kind());
            return if is_blocked { Err(WireError::NotServing) } else { Ok(()) };
        }
        if self.replication.is_leaving.load(Relaxed) {
            return Err(WireError::NotServing);
        }

        let namespace = self.view.namespace_of(self.database, key);
        let kind = self.replication.kind(namespace);
        let is_strong = kind & STRONG != 0;
        if !is_strong && !self.command.is_write() {
            // This namespace bounds staleness. Another node may have been serving since the lease expired, so the lease
            // must have been valid within that bound.
            let spec = || self.view.namespace(namespace);
            if kind & (ANY_REPLICA | MINORITY) == ANY_REPLICA
                && !self.lease.is_held(self.now.saturating_sub(spec().max_staleness()))
            {
                return Err(WireError::NoLease);
            }

            if !self.replication.is_primary(partition) || self.replication.is_blocked_for(partition, kind) {
                return Err(WireError::NotServing);
            }
            // The successor of a parked primary may have committed a round that is visible in the other partition.
            let is_parked = |partition| !self.replication.accepts_changes(partition);
            if begun.read.is_some_and(|first| first != partition && (is_parked(first) || is_parked(partition))) {
                return Err(WireError::NotServing);
            }

            match begun.read {
                None => begun.read = Some(partition),
                Some(_) => begun.more_read.push(partition),
            }
            return Ok(());
        }

        if kind & MINORITY == 0 && !self.lease.is_held(self.now) && !is_broken(Rule::ServesUnderLease) {
            return Err(WireError::NoLease);
        }
        let term = self.replication.serving(partition);
        if term == 0 || self.replication.is_blocked_for(partition, kind) || !self.replication.is_numbered_as(self.view)
        {
            return Err(WireError::NotServing);
        }

        if self.command.is_write()
            && let Some(least) = self.view.namespace(namespace).min_in_sync
            && self.replication.in_sync(partition) < least
        {
            return Err(WireError::TooFewReplicas);
        }

        if is_strong {
            let is_confirmed = kind & CONFIRM != 0;
            let key = GuardedKey { partition, term, hash: place.hash, is_confirmed };
            match begun.first {
                None => begun.first = Some(key),
                Some(_) => begun.more.push(key),
            }
        }

        Ok(())
    }

    /// Validates the request's result, and adds the commit waits for its reply at `range`.
    ///
    /// If an error replaces the reply, the caller must point the waits at the error instead. [`WireError::NotServing`]
    /// means that the whole request can safely be run again.
    pub fn end(
        &self,
        begun: &StrongKeys,
        result: Result<(), WireError>,
        range: Range<usize>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Result<(), WireError> {
        let replication = self.replication;
        let has_recorded = replication.recorded(range.clone(), commit_waits);
        match &result {
            Err(WireError::NotServing) if has_recorded => {
                let reason = "Hash slot is changing hands: part of the request ran";
                return Err(WireError::TryAgain { reason: reason.into() });
            }
            Err(WireError::NotServing | WireError::NoLease) => return result,
            // Any other error can reveal what was read, just like a successful reply.
            Err(_) | Ok(()) => {}
        }

        if let Some(first) = begun.read {
            let is_primary = |partition: &PartitionId| replication.is_primary(*partition);
            let were_served = is_primary(&first) && begun.more_read.iter().all(is_primary);
            if !were_served || !replication.is_numbered_as(self.view) {
                return Err(WireError::NotServing);
            }
        }

        for key in begun.first.iter().chain(&begun.more) {
            let state = match key.is_confirmed {
                false => replication.key_commit_state(key.partition, key.term, key.hash),
                // The confirming entry is at or after the writes that were read, so its commit also covers any of them
                // that are uncommitted.
                true => replication.confirm(key.partition, key.term).map_or(CommitState::Lost, CommitState::Waiting),
            };
            match state {
                CommitState::Ready => {}
                CommitState::Waiting(seq) => {
                    let wait = CommitWait {
                        partition: key.partition,
                        term: key.term,
                        seq,
                        start: range.start,
                        end: range.end,
                        is_read: !has_recorded,
                        hangs_up: false,
                    };
                    // This reply's waits are at the end of the list.
                    if !commit_waits
                        .iter()
                        .rev()
                        .take_while(|known| known.start == wait.start)
                        .any(|known| *known == wait)
                    {
                        commit_waits.push(wait);
                    }
                }
                // The reply already waits for the log entries that this command wrote, and those waits determine the
                // outcome.
                CommitState::Lost if has_recorded => {}
                CommitState::Lost => return Err(WireError::NotServing),
            }
        }

        result
    }
}
