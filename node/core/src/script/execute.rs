//! Runs one command of a script or transaction within its job's attempt, wherever its keys are.
//!
//! The attempt takes each slot when it is first used. A command on local keys then runs directly, and one on remote
//! keys costs a round trip, for which the thread blocks. `NotServing` from any function here means that the attempt has
//! an abort cause and must stop.

use super::attempt::Attempt;
use super::machine::{ScriptHost, stopped};
use crate::gateway::scan::scan_held;
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, Invocation, RunMode};
use crate::isolation::{after_partial_run, is_refusal};
use crate::job::{AbortReason, Job};
use crate::round::compose::{Composed, Owners, encoded};
use crate::round::plan::{Plan, all_owners, owner_of};
use crate::round::retry::AbortCause;
use crate::round::tasks::RoundContext;
use crate::route::{self, Route};
use crate::strategy::{is_strong, may_anchor};
use crate::transaction::{with_args, with_call, with_request};
use dcache_commands::{Command, Gather, InternalFlags, Routing, keys_of, written_keys};
use dcache_keyspace::KeyPlace;
use dcache_keyspace::scan::COUNT_DEFAULT;
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_replication::commit::Deciders;
use dcache_replication::commit::message::{Locking, Timing};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::locks::{Denial, Grant, Lock, OnConflict};
use dcache_state::view::View;
use std::collections::BTreeSet;
use std::time::Duration;

/// Interval at which a blocked thread checks its timeouts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Number of undeclared slots beyond which a script has all clean partitions marked dirty, instead of waiting for each.
const SLOTS_AWAITED_SINGLY_MAX: usize = 64;

/// The `COUNT` up to which the pages of a script's scan grow. Lua can `unpack` about 8,000 values.
const SCAN_COUNT_MAX: usize = 1000;

/// A job on its thread.
pub(super) struct Execution<'a> {
    pub host: &'a ScriptHost,
    pub view: &'a View,
    pub job: &'a Job,
    pub attempt: &'a mut Attempt,
    pub state: &'a mut ClientState,
}

/// The place at which a command runs.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub route: Route<'a>,
    first_key: Option<KeyPlace>,
}

impl<'a> Execution<'a> {
    /// Returns where a command runs.
    #[inline]
    pub fn target(&self, command: &'static Command, args: Args<'_>) -> Result<Target<'a>, WireError> {
        let view = self.view;
        let database = self.state.context.database;
        let engine = self.host.node.engine();
        let first_key = command.first_key(args).map(|key| KeyPlace::new(engine, view.pins(), database, key));
        if view.owns_everything() || self.job.request().is_one_slot {
            return Ok(Target { route: Route::Local, first_key });
        }

        let first = first_key.map(|place| place.slot);
        let route = route::route(view, ListenerKind::Gateway, command, args, (database, first), Duration::ZERO)?;
        Ok(Target { route, first_key })
    }

    /// Runs a command and appends its reply.
    #[inline]
    pub fn execute(
        &mut self,
        target: Target<'_>,
        command: &'static Command,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let node = &*self.host.node;
        let database = self.state.context.database;
        let flushes = command.internal_flags.has(InternalFlags::FLUSHES);
        let is_contained =
            || self.attempt.timing == Timing::Irreversible && route::implied_slot(command, database).is_some();
        if flushes && !self.attempt.history.is_exclusive && self.attempt.can_undo(self.job) && !is_contained() {
            // Without undo data, it would be too late to find out that a node is down.
            if let Route::Everywhere(_) = target.route {
                all_owners(self.view).map_err(|error| self.stop_if_down(error))?;
                self.attempt.history.needs_all_nodes = true;
            }
            // No flush can be undone, so refusing this one would refuse them all.
            self.attempt.is_idempotent = true;
            return self.fail(AbortCause::CannotUndo);
        }

        let lists_all_slots = command.lists_keys() && route::implied_slot(command, database).is_none();
        let reads_all_slots = lists_all_slots || route::pattern_slots(self.view, command, args, database).len() > 1;
        if reads_all_slots && !self.attempt.history.needs_all_slots && self.attempt.can_undo(self.job) {
            self.attempt.history.needs_all_slots = true;
            return self.fail(AbortCause::Conflict);
        }

        self.attempt.is_idempotent = self.attempt.is_idempotent && self.is_idempotent(command, args);
        let route = match target.route {
            Route::Local if node.moves_large_value(self.view, command, args, database) && self.may_move_parts() => {
                Route::Together
            }
            route => route,
        };
        if !matches!(route, Route::Local) {
            self.check_may_leave()?;
        }
        if !node.replication().clean.is_empty() && command.is_write() {
            self.await_dirty(command, args)?;
        }

        match route {
            Route::Local => self.run_here(target.first_key, command, args, out),
            Route::Together | Route::Sequential => {
                let view = self.view;
                let version = self.state.context.version;
                // These write their target first, but Redis reports the change of the source first.
                if matches!(command.name, "rename" | "renamenx" | "smove") {
                    let source = owner_of(view, view.slot_in(database, &args[1]))?;
                    self.attempt.round.event_order.add(node, source);
                }

                Composed { node, view, command, args, database, version, owners: self }.run(out)
            }
            Route::Everywhere(Gather::Cursor) => self.scan(args).map(|page| out.extend(page)),
            _ => {
                let replies = self.run_all(database, &[args.encoded()])?;
                for reply in &replies {
                    out.extend_from_slice(reply);
                }
                Ok(())
            }
        }
    }

    /// Returns whether a call leaves it safe to repeat the job after a failure has kept some of its writes.
    #[inline]
    fn is_idempotent(&self, command: &'static Command, args: Args<'_>) -> bool {
        // Another call could change the inputs.
        let is_only_call = || with_request(&self.job.request().bytes, |own, _| own.id == command.id) == Some(true);

        command.is_blind(args) || (command.stores_result(args) && is_only_call())
    }

    /// Returns a page of a `SCAN`. Each costs a round trip, so the default `COUNT` doubles with every call of a job.
    fn scan(&mut self, args: Args<'_>) -> Result<Vec<u8>, WireError> {
        let count = COUNT_DEFAULT.saturating_mul(2usize.saturating_pow(self.attempt.scans));
        let count = count.min(SCAN_COUNT_MAX).to_string();
        self.attempt.scans = self.attempt.scans.saturating_add(1);

        // A `COUNT` of the script comes later, and takes precedence.
        let words: Vec<&[u8]> =
            args.iter().take(2).chain([b"COUNT", count.as_bytes()]).chain(args.iter().skip(2)).collect();
        let view = self.view;
        let RequestContext { database, version, .. } = self.state.context;

        let run = |request| Ok(self.run_all(database, &[request])?.concat());
        with_args(&encoded(&words), |args| scan_held(view, args, version, run)).unwrap_or(Err(WireError::Syntax))
    }

    /// Waits until a write's local partitions are marked dirty. A restart for each of them could take too long.
    #[cold]
    fn await_dirty(&mut self, command: &'static Command, args: Args<'_>) -> Result<(), WireError> {
        let node = &*self.host.node;
        let view = self.view;
        let database = self.state.context.database;
        let is_dirty = |view: &View| node.replication().require_dirty(view, command, args, database).is_ok();
        if is_dirty(view) {
            return Ok(());
        }

        // The refusal is expected. It starts the marking of the partitions that the script is likely to need next.
        let _ = match self.attempt.held.len() > SLOTS_AWAITED_SINGLY_MAX + self.job.slots.len() {
            true => node.replication().require_all_dirty(view),
            false => node.replication().require_dirty_slots(view, self.job.slots.iter().copied().filter_map(Slot::new)),
        };

        // A worker must not block.
        if self.host.is_worker() {
            return self.fail(AbortCause::Conflict);
        }

        let deadline = node.now() + node.failure_timeout().gateway_retry();

        // The script holds no slot of these partitions yet, so one may move to another node and stay clean.
        self.block_on(|_, cx| (is_dirty(&node.view()) || cx.now >= deadline).then_some(()))?;

        if is_dirty(view) { Ok(()) } else { self.fail(AbortCause::NotServing(view.me)) }
    }

    /// Stops the attempt unless it can send a request to another node.
    pub(super) fn check_may_leave(&mut self) -> Result<(), WireError> {
        if self.attempt.held.iter().filter_map(|slot| Slot::new(*slot)).any(|slot| !self.view.is_mine(slot)) {
            return self.fail(AbortCause::NotServing(self.view.me));
        }
        if self.host.is_worker() { self.fail(AbortCause::Conflict) } else { Ok(()) }
    }

    /// Takes the watched keys of a transaction, and checks that they have not changed.
    pub fn check_watched(&mut self, watched: &[(u16, &[u8], u64)]) -> Result<(), WireError> {
        let mut plan = Plan::default();
        for (database, key, fingerprint) in watched {
            let slot = self.view.slot_in(*database, key);
            self.use_key(*database, key)?;
            if !self.view.is_mine(slot) {
                self.use_planned_key(*database, key, slot)?;
            }
            plan.work_for(self.view, slot)?.add_watched(*database, key, *fingerprint);
        }
        self.run_plan(&mut plan)
    }

    /// Stops the attempt if `error` reports an unavailable key, so that the job does not commit without that key.
    pub fn stop_if_down(&mut self, error: WireError) -> WireError {
        if !matches!(error, WireError::ClusterDown { .. }) {
            return error;
        }
        if !self.attempt.can_undo(self.job) {
            return after_partial_run(&error);
        }

        self.attempt.round.abort_cause.get_or_insert(AbortCause::Failed(error));
        WireError::NotServing
    }

    /// Routes and runs a command outside a script.
    pub fn run(&mut self, command: &'static Command, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        let target = self.target(command, args).map_err(|error| self.stop_if_down(error))?;
        match self.execute(target, command, args, out) {
            Err(error) if is_refusal(&error) && self.attempt.timing == Timing::Tentative => {
                self.fail(AbortCause::Failed(error))
            }
            result => result,
        }
    }

    pub fn fail<T>(&mut self, abort_cause: AbortCause) -> Result<T, WireError> {
        self.attempt.round.abort_cause.get_or_insert(abort_cause);
        Err(WireError::NotServing)
    }

    /// Blocks the thread until `poll` returns a result or the script is aborted.
    pub fn block_on<T>(
        &mut self,
        mut poll: impl FnMut(&mut Attempt, &RoundContext<'_>) -> Option<T>,
    ) -> Result<T, WireError> {
        let host = self.host;
        let mut is_blocked = false;
        let result = loop {
            let result = poll(
                self.attempt,
                &RoundContext { wake: Some(&host.wake), ..RoundContext::new(&host.node, self.view, host.worker) },
            );
            if result.is_some() || self.job.end() != AbortReason::Not {
                break result;
            }

            if !std::mem::replace(&mut is_blocked, true) {
                host.wake_completed();
                host.node.scripts.set_blocked(true);
                self.attempt.release_group(&RoundContext::new(&host.node, self.view, host.worker));
            }
            host.pause(POLL_INTERVAL);
        };

        if is_blocked {
            host.node.scripts.set_blocked(false);
        }
        result.map_or_else(|| self.fail(AbortCause::Failed(WireError::Other(stopped(self.job).into()))), Ok)
    }

    /// Anchors the round if the key is strong.
    #[inline]
    fn use_key(&mut self, database: u16, key: &[u8]) -> Result<(), WireError> {
        if !self.host.node.replication().has_strong() {
            return Ok(());
        }

        let slot = self.view.slot_in(database, key);
        if is_strong(&self.host.node, self.view, database, key, slot) { self.anchor_at(slot) } else { Ok(()) }
    }

    /// Anchors a round that may write before it sends a step for the key. The deciders cannot change after that.
    fn use_planned_key(&mut self, database: u16, key: &[u8], slot: Slot) -> Result<(), WireError> {
        let is_needed = self.job.may_write && !self.attempt.history.is_exclusive;
        if !is_needed || !may_anchor(&self.host.node, self.view, database, key, slot) {
            return Ok(());
        }

        // A local anchor saves the commit a round trip.
        let mut held = self.attempt.held.iter().filter_map(|slot| Slot::new(*slot));
        let local = held.find(|slot| self.view.is_replicated_slot(*slot));
        self.anchor_at(local.unwrap_or(slot))
    }

    /// Keeps a local write together with the job's other writes: in a group while they are all in one partition, and
    /// otherwise with an anchor.
    #[inline]
    fn use_written_key(&mut self, database: u16, key: &[u8], slot: Slot) -> Result<(), WireError> {
        let node = &*self.host.node;
        let partition = self.view.partition_of(slot);
        let Attempt { round, history, confinement, .. } = &mut *self.attempt;

        let grouped = round.local.grouped();
        if grouped == Some(partition) || round.anchor().is_some() || history.is_exclusive || confinement.is_some() {
            return Ok(());
        }
        if grouped.is_none() && round.deciders.is_none() && round.local.open_group(node, partition) {
            return Ok(());
        }

        if may_anchor(node, self.view, database, key, slot) { self.anchor_at(slot) } else { Ok(()) }
    }

    /// Makes the partition of `slot` the round's anchor, unless it has one or cannot be undone.
    pub(super) fn anchor_at(&mut self, slot: Slot) -> Result<(), WireError> {
        if let Some(confinement) = self.attempt.confinement {
            return if confinement.allows_strong { Ok(()) } else { self.fail(AbortCause::CannotUndo) };
        }
        if self.attempt.round.anchor().is_some() || !self.attempt.can_undo(self.job) {
            return Ok(());
        }

        let partition = self.view.partition_of(slot);
        self.attempt.history.anchor = Some(slot);
        self.attempt.history.slots.insert(slot.number());

        // The participants on other nodes rely on the deciders that they were given.
        if self.attempt.round.deciders.is_some() {
            return self.fail(AbortCause::Conflict);
        }

        self.keep_undo_data();
        self.attempt.round.anchor_in(&RoundContext::new(&self.host.node, self.view, self.host.worker), partition);
        if self.attempt.round.abort_cause.is_some() { Err(WireError::NotServing) } else { Ok(()) }
    }

    pub(super) fn keep_undo_data(&mut self) {
        if !self.job.has_written() && !self.attempt.history.is_exclusive {
            self.attempt.timing = Timing::Tentative;
        }
    }

    /// Takes a local slot, unless the attempt holds it.
    #[inline]
    pub fn hold(&mut self, slot: Slot) -> Result<(), WireError> {
        if !self.view.is_mine(slot) {
            return self.fail(AbortCause::NotServing(self.view.me));
        }
        if self.attempt.confinement.is_some_and(|confinement| confinement.partition != self.view.partition_of(slot)) {
            return self.fail(AbortCause::CannotUndo);
        }

        self.attempt.held.binary_search(&slot.number()).map(drop).or_else(|at| self.acquire(slot.number(), at))
    }

    fn acquire(&mut self, slot: u16, at: usize) -> Result<(), WireError> {
        let node = &*self.host.node;
        let wanted = [Lock::on_slot(slot)];
        let can_undo = self.attempt.can_undo(self.job);
        let mut grant = self.attempt.round.local.claim.acquire(&wanted, OnConflict::Overtake);

        // A worker must not block, because the holder may need that worker.
        if grant != Grant::Granted && !self.host.is_worker() {
            let deadline = node.now() + node.failure_timeout().gateway_retry();
            grant = self.block_on(|attempt, cx| {
                let claim = &mut attempt.round.local.claim;
                // A job that cannot restart keeps asking.
                let insists = !can_undo && cx.now < deadline;
                match claim.grant() {
                    Grant::Denied(_) if insists => _ = claim.acquire(&wanted, OnConflict::Overtake),
                    Grant::Waiting => claim.wait(deadline, false, cx.waker()),
                    grant => return Some(grant),
                }
                None
            })?;
        }

        self.attempt.held.insert(at, slot);
        match grant {
            Grant::Granted if node.replication().is_numbered_as(self.view) => {
                node.locks.await_announced(self.host.worker)
            }
            Grant::Granted | Grant::Denied(Denial::Draining) => return self.fail(AbortCause::NotServing(self.view.me)),
            _ => return self.fail(AbortCause::Conflict),
        }

        self.attempt.round.local.touch(node, self.view, slot);
        Ok(())
    }

    #[inline]
    fn run_here(
        &mut self,
        place: Option<KeyPlace>,
        command: &'static Command,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let node = &*self.host.node;
        let view = self.view;
        let database = self.state.context.database;
        for (index, key) in keys_of(command, args).enumerate() {
            self.use_key(database, key)?;
            let slot =
                place.filter(|_| index == 0).map_or_else(|| self.view.slot_in(database, key), |place| place.slot);
            self.hold(slot)?;
        }
        route::implied_slot(command, database).map_or(Ok(()), |slot| self.hold(slot))?;

        if command.is_write() && view.has_replicas() {
            match (place, command.routing) {
                (Some(place), Routing::Single) => {
                    self.use_written_key(database, command.first_key(args).unwrap_or_default(), place.slot)?;
                }
                _ => {
                    for key in written_keys(command, args) {
                        self.use_written_key(database, key, view.slot_in(database, key))?;
                    }
                }
            }
        }

        let listener_kind = if self.job.request().is_one_slot { ListenerKind::Cluster } else { ListenerKind::Gateway };
        let now = if view.has_replicas() { node.now() } else { Duration::ZERO };
        let now_ms = self.host.now_ms.get();
        let site = CallSite { node, view, worker: self.host.worker, listener_kind, now, now_ms };
        let invocation = Invocation::new(site, command, args, database, place, RunMode::Admitted);

        if command.is_write() {
            self.attempt.round.event_order.add(node, view.me);
        }

        let had_written = self.job.set_written(self.job.has_written() || command.is_write());
        match self.attempt.round.local.run(&invocation, self.attempt.timing, self.state, out) {
            Err(_) if self.attempt.round.local.is_undo_full() => self.fail(AbortCause::CannotUndo),
            Err(why @ (WireError::NotServing | WireError::NoLease)) => {
                self.job.set_written(had_written || self.attempt.round.local.has_changes());
                self.fail(AbortCause::Failed(why))
            }
            // Until its first write, a script can handle the error itself.
            Err(error)
                if is_refusal(&error)
                    && self.attempt.timing == Timing::Tentative
                    && (had_written || self.attempt.round.local.has_changes()) =>
            {
                self.fail(AbortCause::Failed(error))
            }
            result => result,
        }
    }

    /// Runs encoded commands in one round trip. The keys of each must be on one node, unless it can be split.
    pub(super) fn run_all(&mut self, database: u16, requests: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, WireError> {
        let mut plan = Plan::default();
        let mut replies = Vec::new();
        for request in requests {
            let planned = with_call(request, |command, args| {
                for key in keys_of(command, args) {
                    let slot = self.view.slot_in(database, key);
                    plan.work_for(self.view, slot)?.add_slot(slot.number());
                    self.attempt.history.slots.insert(slot.number());
                    self.use_key(database, key)?;
                    self.use_planned_key(database, key, slot)?;
                }
                plan.add(self.view, database, command, args, request)
            });
            planned.unwrap_or(Err(WireError::Syntax)).map_err(|error| self.stop_if_down(error))?;
        }

        self.attempt.remote_calls += 1;
        self.run_plan(&mut plan).inspect_err(|_| self.forbid_fatal_repeat(requests))?;

        let cx = RoundContext::new(&self.host.node, self.view, self.host.worker);
        let merged =
            plan.merge(&cx, self.state.context.version, &mut Vec::new(), |_, reply| replies.push(reply.to_vec()));
        merged.map_or_else(|| self.fail(AbortCause::Abandoned), |()| Ok(replies))
    }

    /// Ends the job instead of restarting it, if one of `requests` may have made another node fail.
    #[cold]
    fn forbid_fatal_repeat(&mut self, requests: &[Vec<u8>]) {
        let amplifies = |request: &Vec<u8>| with_call(request, |command, args| command.may_amplify(args)) == Some(true);

        if let Some(cause) = &mut self.attempt.round.abort_cause
            && cause.may_be_crash()
            && requests.iter().any(amplifies)
        {
            *cause = AbortCause::Failed(crate::round::retry::not_repeated());
        }
    }

    /// Adds the job's declared slots to the plan, and chooses the deciders if the round first leaves this node.
    fn enlist_participants(&mut self, plan: &mut Plan) {
        let view = self.view;
        let job = self.job;
        let declared = || job.slots.iter().filter_map(|slot| Some((owner_of(view, Slot::new(*slot)?).ok()?, *slot)));
        let round = &mut self.attempt.round;

        // A node's first step also takes the declared slots there, so that any conflict comes early.
        for part in plan.parts.iter_mut().filter(|part| part.node != view.me && !round.involves(part.node)) {
            for (node, slot) in declared() {
                if node == part.node {
                    part.work.add_slot(slot);
                }
            }
        }

        if round.deciders.is_none() && plan.parts.iter().any(|part| part.node != view.me) {
            // Nodes that are not deciders learn the outcome one round trip later.
            let likely: BTreeSet<_> =
                declared().map(|(node, _)| node).chain(plan.parts.iter().map(|part| part.node)).collect();
            round.deciders = Some(Deciders::Nodes(likely.into_iter().filter(|node| *node != view.me).collect()));
            self.keep_undo_data();
        }
    }

    fn run_plan(&mut self, plan: &mut Plan) -> Result<(), WireError> {
        self.enlist_participants(plan);

        let job = self.job;
        job.set_written(job.has_written() || plan.writes());

        let mut header = job.request().header(self.view, plan.covers_nodes());
        header.context.version = self.state.context.version;
        // A node would refuse an epoch that it has not reached, and an exclusive attempt cannot be repeated.
        header.epoch = self.attempt.epoch.unwrap_or(header.epoch);

        self.block_on(|attempt, cx| {
            attempt.round.poll_prepare(cx, header, (Locking::Overtake, attempt.timing), &mut plan.parts).then_some(())
        })?;

        if self.attempt.round.abort_cause.is_some() { Err(WireError::NotServing) } else { Ok(()) }
    }
}
