//! Serves blocked clients after a command has changed their keys.
//!
//! This runs after a whole command, transaction or script, and before that client's next request. Waiters for the key's
//! type are served in queue order until the key has nothing left. The keys that a served request changes are checked in
//! turn, so chains of blocked moves complete. The process terminates because each step removes a waiter.

use super::peers::NOTIFIED_MAX;
use super::{Arrival, QueuePlace, Waiter, WaiterRef, Waiters};
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, RunMode};
use crate::node::Node;
use crate::{route, transaction};
use dcache_commands as command;
use dcache_commands::{Command, Routing};
use dcache_engine::{Kind, ValueRef};
use dcache_keyspace::StreamWant;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::slot_of;
use dcache_replication::reply_buffer::Checkpoint;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::OnConflict;
use dcache_state::view::View;
use std::collections::VecDeque;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// A database number and a key.
pub(crate) type WaitedKey = (u16, Box<[u8]>);

/// The reason for checking the waiters of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Occasion {
    /// A request has written the key. It is held for the remote waiters that this wakes.
    Write,
    /// Like `Write`, but the request may have had its reply already. The hold precedes the requests that wait for the key.
    LateWrite,
    /// The waiter at this position has registered. Older ones are skipped.
    Arrival(Arrival),
    /// The periodic scan, which also looks at the waiters that have a turn already.
    Scan,
}

/// The treatment that a waiter gets.
enum Claimant {
    /// Nothing is left for this waiter or for later ones.
    Exhausted,
    /// The key has nothing for this waiter now.
    Unready,
    Ready {
        /// The number of older waiters that have yet to take their elements.
        ahead: usize,
    },
}

/// The state of a waiter after it has been offered data.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Service {
    /// No data is reserved for it.
    Done,
    /// The waiter has just been notified of its turn.
    Notified,
    /// The waiter has a turn, and has been or will be notified.
    Expected,
    /// The waiter is local, but one of its other keys is locked, or awaits older waiters. It has a turn meanwhile.
    Locked,
}

impl Waiters {
    /// Returns whether a client of another node, or one with keys there, waits for `key`.
    pub fn has_remote_waiter(&self, database: u16, key: &[u8]) -> bool {
        let is_remote = |place: &QueuePlace| matches!(place.waiter, WaiterRef::Remote(..));

        self.may_wait_for(slot_of(key))
            && self
                .queues
                .lock()
                .keys
                .get(&(database, key.into()))
                .is_some_and(|queue| queue.places.values().any(is_remote))
    }

    /// Appends to `ready` the keys with waiters that a command may have changed, for [`Node::wake_blocked`].
    #[inline(always)]
    pub fn queue_wakeups(&self, command: &'static Command, args: Args<'_>, ready: &mut Vec<WaitedKey>) {
        if self.has_waiters() && command.is_write() {
            self.waited(command, args, ready);
        }
    }

    /// Appends to `ready` the request's keys that have waiters, in any database. A request without keys may have
    /// deleted any key, so in that case all keys with waiters that wake on deletion are appended.
    fn waited(&self, command: &'static Command, args: Args<'_>, ready: &mut Vec<WaitedKey>) {
        if command.keys.is_empty() {
            let queues = self.queues.lock();
            ready.extend(queues.keys.iter().filter(|(_, queue)| queue.when_gone > 0).map(|(key, _)| key.clone()));
            return;
        }
        for key in command::keys_of(command, args).filter(|key| self.may_wait_for(slot_of(key))) {
            let queues = self.queues.lock();
            let in_databases = queues.databases.keys().map(|database| (*database, Box::from(key)));
            ready.extend(in_databases.filter(|key| queues.keys.contains_key(key)));
        }
    }

    /// Schedules a key to be checked in the next background step.
    fn schedule_check(&self, key: WaitedKey) {
        self.queues.lock().soon.push(key);
    }

    /// Returns the keys that have waiters older than `age`, each with the value types that those waiters pop from.
    fn ahead<'a>(
        &self,
        database: u16,
        keys: impl Iterator<Item = &'a [u8]>,
        age: Arrival,
        now: Duration,
    ) -> Vec<(WaitedKey, Vec<Kind>)> {
        let mut ahead = Vec::new();
        for key in keys.filter(|key| self.may_wait_for(slot_of(key))) {
            let queues = self.queues.lock();
            let key = (database, Box::from(key));
            let Some(queue) = queues.keys.get(&key) else { continue };
            let waits = |kind: &Kind| {
                let mut older = queue.places.range(..age).map(|(_, place)| place).filter(|place| place.kind == *kind);
                older.any(|place| queues.comes(&place.waiter, now))
            };
            let kinds: Vec<Kind> = [Kind::List, Kind::SortedSet].into_iter().filter(waits).collect();
            if !kinds.is_empty() {
                ahead.push((key, kinds));
            }
        }
        ahead
    }

    /// Returns the first entry in a key's wait queue from the position `start` on. Also returns its position,
    /// and whether any waiter in the queue wakes when the key is deleted.
    fn next_place(&self, key: &WaitedKey, start: Bound<Arrival>) -> Option<(Arrival, QueuePlace, bool)> {
        let queues = self.queues.lock();
        let queue = queues.keys.get(key)?;
        let (age, place) = queue.places.range((start, Bound::Unbounded)).next()?;
        Some((*age, place.clone(), queue.when_gone > 0))
    }
}

impl Node {
    /// Serves the waiters on the keys that commands have queued in `ready`, and empties it. Call this once the enclosing
    /// command, transaction, script or round has ended.
    #[inline]
    pub(crate) fn wake_blocked(&self, view: &View, worker: usize, ready: &mut Vec<WaitedKey>) {
        if !ready.is_empty() {
            self.serve_waiters(view, worker, std::mem::take(ready), Occasion::Write);
        }
    }

    /// Serves the waiters on the keys whose check was put off, or whose turn an older waiter has passed on.
    pub(crate) fn serve_scheduled(&self, worker: usize) {
        if self.blocking.has_waiters() {
            let keys = std::mem::take(&mut self.blocking.queues.lock().soon);
            self.serve_waiters(&self.view(), worker, keys, Occasion::Write);
        }
    }

    /// Serves the waiters on the keys in `ready`.
    pub(crate) fn serve_waiters(&self, view: &View, worker: usize, ready: Vec<WaitedKey>, occasion: Occasion) {
        if ready.is_empty() {
            return;
        }
        let _serving = self.blocking.serving.lock();
        let _passes = self.locks.pass_turns(worker);
        let mut changed = VecDeque::new();
        for key in &ready {
            self.serve_key(view, worker, key, occasion, &mut changed);
        }
        while let Some(key) = changed.pop_front() {
            self.serve_key(view, worker, &key, Occasion::Write, &mut changed);
        }
    }

    /// Returns the sorted keys from which a blocking request must not take, because of waiters older than `age`.
    pub(crate) fn promised(
        &self,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
        age: Arrival,
    ) -> Vec<Box<[u8]>> {
        let mut keys = self.reserved(database, command, args, age);
        if self.would_skip_element(database, command, args, age, &keys) {
            keys = super::keys_of(command, args);
            keys.sort_unstable();
        }

        keys
    }

    /// Returns whether a pop would take from a later key, although older waiters will leave it an element of an earlier,
    /// `reserved` one. It must then wait for them, or it would ignore the order of its keys.
    fn would_skip_element(
        &self,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
        age: Arrival,
        reserved: &[Box<[u8]>],
    ) -> bool {
        let is_move = command.routing == Routing::SameSlot;
        if reserved.is_empty() || is_move {
            return false;
        }

        let keys = || command::keys_of(command, args).map(|key| (database, Box::from(key)));
        let is_free = |key: &WaitedKey| reserved.binary_search(&key.1).is_err();
        let Some(taken) = keys().position(|key| is_free(&key) && self.inspect_key(&key).is_some()) else {
            return false;
        };

        keys().take(taken).any(|key| self.has_surplus(&key, age))
    }

    /// Returns whether a key has more elements than the waiters older than `age` will take, at one each.
    pub(crate) fn has_surplus(&self, key: &WaitedKey, age: Arrival) -> bool {
        let Some((_, elements)) = self.inspect_key(key) else { return false };
        let now = self.now();

        let queues = self.blocking.queues.lock();
        let older = queues.keys.get(key).into_iter().flat_map(|queue| queue.places.range(..age));

        older.filter(|(_, place)| queues.comes(&place.waiter, now)).take(elements).count() < elements
    }

    /// Returns the sorted keys of a blocking request whose elements are reserved for waiters older than `age`. Remote
    /// waiters need a round trip to claim their elements, and a faster client must not take them in the meantime.
    fn reserved(&self, database: u16, command: &'static Command, args: Args<'_>, age: Arrival) -> Vec<Box<[u8]>> {
        if !self.blocking.has_waiters() || !command.is_write() {
            return Vec::new();
        }
        let mut ahead = self.blocking.ahead(database, command::keys_of(command, args), age, self.now());
        // Keep missing keys too, because they may receive an element at any moment.
        ahead.retain(|(key, kinds)| self.inspect_key(key).is_none_or(|(kind, _)| kinds.contains(&kind)));

        let mut keys: Vec<_> = ahead.into_iter().map(|((_, key), _)| key).collect();
        keys.sort_unstable();
        keys
    }

    /// Returns whether one of the keys from [`Node::promised`] has an element.
    pub(crate) fn yields_element(&self, database: u16, promised: &[Box<[u8]>]) -> bool {
        promised.iter().any(|key| self.inspect_key(&(database, key.clone())).is_some())
    }

    fn serve_key(
        &self,
        view: &View,
        worker: usize,
        key: &WaitedKey,
        occasion: Occasion,
        ready: &mut VecDeque<WaitedKey>,
    ) {
        let is_mine = view.is_mine(view.slot_in(key.0, &key.1));
        let Some(_key_guard) = self.enter_keys(view, worker, key.0, &[&key.1]) else {
            // Another request holds the key, so check it again later.
            return self.blocking.schedule_check(key.clone());
        };

        // Waiters that arrive from now on check the key themselves.
        let end = self.blocking.arrivals.end();
        let mut start = Bound::Included(if let Occasion::Arrival(age) = occasion { age } else { Arrival::FIRST });
        let mut turns = 0;
        let mut needs_hold = false;
        let mut has_skipped = false;
        let mut needs_retry = false;

        while let Some((age, place, is_gone_of_use)) =
            self.blocking.next_place(key, start).filter(|(age, ..)| *age < end)
        {
            start = Bound::Excluded(age);
            if !is_mine {
                if let WaiterRef::Own(waiter) = &place.waiter {
                    waiter.moved(view);
                }
                continue;
            }

            let service = match self.claimant(key, (age, &place), turns, is_gone_of_use) {
                Claimant::Exhausted => {
                    self.blocking.end_turns_from(key, age);
                    break;
                }
                Claimant::Unready => Service::Done,
                Claimant::Ready { ahead } => self.serve_or_notify(view, worker, &place, ahead, ready),
            };
            if service == Service::Done {
                self.blocking.end_turn(key, age);
                continue;
            }

            needs_hold |= self.blocking.give_turn(key, age);
            needs_retry |= service == Service::Locked;
            turns += 1;

            // Walking all turns for each waiter would take quadratic time, so stop at the first that has not changed.
            if (service == Service::Expected || turns == NOTIFIED_MAX)
                && !std::mem::replace(&mut has_skipped, true)
                && occasion != Occasion::Scan
                && let Some((count, last)) = self.blocking.last_turn(key)
            {
                turns = count;
                start = Bound::Excluded(last);
            }
        }

        if needs_retry {
            self.blocking.schedule_check(key.clone());
        }

        match occasion {
            Occasion::Write if needs_hold => self.hold_key(view, worker, key, end, OnConflict::Queue),
            Occasion::LateWrite if needs_hold => self.hold_key(view, worker, key, end, OnConflict::QueueFirst),
            _ => {}
        }
        self.blocking.release_hold(key);
    }

    /// Decides whether a key has data for a waiter, given that `turns` older ones are about to come.
    fn claimant(
        &self,
        key: &WaitedKey,
        (age, place): (Arrival, &QueuePlace),
        turns: usize,
        is_gone_of_use: bool,
    ) -> Claimant {
        if let Some(want) = &place.want {
            let is_taken =
                matches!(want, StreamWant::Undelivered(group) if self.blocking.is_turn_of_other(key, group, age));
            let is_met = || self.peek_value(key, |value| want.is_met(value.and_then(ValueRef::as_stream)));

            return if !is_taken && is_met() { Claimant::Ready { ahead: 0 } } else { Claimant::Unready };
        }

        match self.inspect_key(key) {
            None if is_gone_of_use => Claimant::Unready,
            None => Claimant::Exhausted,
            Some((kind, _)) if kind != place.kind => Claimant::Unready,
            Some((_, count)) if turns >= count => Claimant::Exhausted,
            Some(_) => Claimant::Ready { ahead: turns },
        }
    }

    /// Serves a local waiter or notifies a remote one.
    fn serve_or_notify(
        &self,
        view: &View,
        worker: usize,
        place: &QueuePlace,
        ahead: usize,
        ready: &mut VecDeque<WaitedKey>,
    ) -> Service {
        match &place.waiter {
            WaiterRef::Remote(node, token) => self.notify_requester(*node, *token, ahead),
            // The first elements are reserved for notified requesters.
            WaiterRef::Own(_) if ahead > 0 => Service::Expected,
            WaiterRef::Own(waiter) if waiter.claim() => self.serve_one(view, worker, waiter, ready),
            WaiterRef::Own(_) => Service::Done,
        }
    }

    /// Returns the type of a key's value and the number of waiters that it can serve, or `None` if the key does not
    /// exist.
    pub(crate) fn inspect_key(&self, key: &WaitedKey) -> Option<(Kind, usize)> {
        self.peek_value(key, |value| {
            let value = value?;
            let items = value.as_list().map(|list| list.len());
            let count = items.or_else(|| value.as_sorted_set().map(|set| set.len()));

            Some((value.kind(), count.unwrap_or(usize::MAX)))
        })
    }

    fn peek_value<T>(&self, (database, key): &WaitedKey, inspect: impl FnOnce(Option<ValueRef<'_>>) -> T) -> T {
        let now_ms = self.unix_ms();
        let mut guard = self.engine().lock(self.view().slot_in(*database, key).number());
        if guard.is_expiry_deferred(*database, key, now_ms) {
            return inspect(None);
        }

        inspect(guard.peek(*database, key, now_ms).map(|entry| entry.value()))
    }

    /// Runs a waiter's request and delivers the reply. The caller must have claimed the waiter.
    fn serve_one(&self, view: &View, worker: usize, waiter: &Arc<Waiter>, ready: &mut VecDeque<WaitedKey>) -> Service {
        let mut service = Service::Done;
        let mut out = ReplyBuffer::default();
        let mut state = ClientState::new(waiter.context);
        let request = Arc::clone(&waiter.request.lock());

        let ran = transaction::with_request(&request, |command, args| {
            let Some(_key_guard) = self.enter(view, worker, command, args, waiter.context.database) else {
                service = Service::Locked;
                return Err(WireError::NotServing);
            };
            if !route::is_all_mine(view, command, args, waiter.context.database) {
                return Err(WireError::NotServing);
            }

            state.promised = self.reserved(waiter.context.database, command, args, waiter.arrival());
            if self.would_skip_element(waiter.context.database, command, args, waiter.arrival(), &state.promised) {
                service = Service::Locked;
                return Err(WireError::NotServing);
            }

            waiter.track_keys(self);
            CallSite::for_peer(self, view, worker)
                .invocation(command, args, waiter.context.database, RunMode::Standalone)
                .run(&mut state, &mut out)?;
            if state.waits_for.is_some() {
                return Err(WireError::NotServing);
            }
            Ok(())
        });

        match ran.unwrap_or(Err(WireError::Syntax)) {
            Ok(()) => out.hold_as_one(Checkpoint::default()),
            // The waiter keeps its place, because its request found no data after all or cannot run right now.
            Err(WireError::NotServing | WireError::NoLease) => {
                waiter.release();
                return service;
            }
            Err(error) => {
                out.rollback(Checkpoint::default());
                Reply::new(&mut out, waiter.context.version).error(&error);
            }
        }

        self.blocking.unplace(waiter);
        waiter.serve(out);
        ready.extend(state.ready);
        Service::Done
    }
}
