//! Serving those who wait: what becomes of a key that a command has changed.
//!
//! Called behind the command, the transaction or the script as a whole, before its client's next request runs. The first of the
//! queue whose kind the key is of is served, then the next, as long as there is something. What a served request changes is looked
//! at in its turn, so moves that wait for each other follow one another; each takes a waiter away, so this ends.

use super::{QueuePlace, Waiter, WaiterRef, Waiters};
use crate::command::Command;
use crate::handlers::ClientState;
use crate::node::Node;
use crate::view::View;
use crate::{command, gateway, route, transaction};
use dcache_engine::Kind;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{slot_in, slot_of};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A key of a database.
pub(crate) type WaitedKey = (u16, Box<[u8]>);

impl Waiters {
    /// Keys of a request that somebody waits for, in whatever database. A request without keys may have removed any.
    pub fn waited(&self, command: &'static Command, args: Args<'_>, ready: &mut Vec<WaitedKey>) {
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

    /// A key is to be looked at with the next background step.
    fn schedule_check(&self, key: WaitedKey) {
        self.queues.lock().soon.push(key);
    }

    /// Keys for which clients older than `age` wait, each with the kinds of value that they take elements from.
    fn ahead<'a>(
        &self,
        database: u16,
        keys: impl Iterator<Item = &'a [u8]>,
        age: u64,
        now: Duration,
    ) -> Vec<(WaitedKey, Vec<Kind>)> {
        let mut ahead = Vec::new();
        for key in keys.filter(|key| self.may_wait_for(slot_of(key))) {
            let (queues, key) = (self.queues.lock(), (database, Box::from(key)));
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

    /// The place behind this age in a key's queue, and whether anybody there waits for the key to be gone.
    fn next_place(&self, key: &WaitedKey, after: u64) -> Option<(u64, QueuePlace, bool)> {
        let queues = self.queues.lock();
        let queue = queues.keys.get(key)?;
        let (age, place) = queue.places.range(after + 1..).next()?;
        Some((*age, place.clone(), queue.when_gone > 0))
    }
}

impl Node {
    /// A command has run that may have changed its keys.
    #[inline]
    pub(crate) fn after_write(&self, view: &View, worker: usize, command: &'static Command, args: Args<'_>) {
        if self.blocking.has_waiters() && command.is_write() {
            let mut ready = Vec::new();
            self.blocking.waited(command, args, &mut ready);
            self.serve_waiters(view, worker, ready);
        }
    }

    /// Several requests have run as one.
    pub(crate) fn after_writes(&self, view: &View, worker: usize, requests: &[impl AsRef<[u8]>]) {
        if !self.blocking.has_waiters() {
            return;
        }
        let mut ready = Vec::new();
        for request in requests {
            transaction::with_request(request.as_ref(), |command, args| {
                if command.is_write() {
                    self.blocking.waited(command, args, &mut ready);
                }
            });
        }
        self.serve_waiters(view, worker, ready);
    }

    /// Looks at keys for which somebody waits.
    pub(crate) fn serve_waiters(&self, view: &View, worker: usize, ready: Vec<WaitedKey>) {
        self.serve_waiters_from(view, worker, ready, 0);
    }

    /// Looks at keys for clients that wait for them and are no older than `from`.
    pub(crate) fn serve_waiters_from(&self, view: &View, worker: usize, ready: Vec<WaitedKey>, from: u64) {
        if ready.is_empty() {
            return;
        }
        let _serving = self.blocking.serving.lock();
        let mut changed = VecDeque::new();
        ready.iter().for_each(|key| self.serve_key(view, worker, key, from, &mut changed));
        while let Some(key) = changed.pop_front() {
            self.serve_key(view, worker, &key, 0, &mut changed);
        }
    }

    /// Keys of a request that may wait whose elements are for clients older than `age`, which wait for them already. Those at other
    /// nodes are told and come for theirs: who is quicker must not take them.
    pub(crate) fn promised(
        &self,
        database: u16,
        command: &'static Command,
        args: Args<'_>,
        age: u64,
    ) -> Vec<Box<[u8]>> {
        if !self.blocking.has_waiters() || !command.is_write() {
            return Vec::new();
        }
        let mut ahead = self.blocking.ahead(database, command::keys_of(command, args), age, self.now());
        // An empty key may have an element in a moment.
        ahead.retain(|(key, kinds)| self.inspect_key(key).is_none_or(|(kind, _)| kinds.contains(&kind)));
        ahead.into_iter().map(|((_, key), _)| key).collect()
    }

    fn serve_key(&self, view: &View, worker: usize, key: &WaitedKey, from: u64, ready: &mut VecDeque<WaitedKey>) {
        let slot = slot_in(key.0, &key.1);
        let is_mine = view.is_mine(slot);
        let Some(_turn) = self.scripts.queue.enter_within(worker, &[slot.number()]) else {
            // A script is on it.
            return self.blocking.schedule_check(key.clone());
        };
        // Whoever comes while this runs looks for himself.
        let end = self.blocking.next.load(Relaxed);
        // Elements that are kept for askers on their way.
        let (mut after, mut kept) = (from.saturating_sub(1), 0);
        while let Some((age, place, is_gone_of_use)) = self.blocking.next_place(key, after) {
            if age >= end {
                return;
            }
            after = age;
            if !is_mine {
                if let WaiterRef::Own(waiter) = &place.waiter {
                    waiter.moved(view);
                }
                continue;
            }
            let found = self.inspect_key(key);
            match found {
                None if !is_gone_of_use => return,
                Some((_, count)) if kept >= count => return,
                _ => {}
            }
            let is_for_it = found.is_some_and(|(kind, _)| kind == place.kind);
            if !is_for_it && !place.when_gone {
                continue;
            }
            let is_behind = place.takes_turns() && kept > 0;
            match &place.waiter {
                // The first elements are for those on their way: looked at again when they have come.
                WaiterRef::Own(_) if is_behind => kept += 1,
                WaiterRef::Own(waiter) if waiter.claim() => self.serve_one(view, worker, waiter, ready),
                WaiterRef::Own(_) => {}
                WaiterRef::Remote(node, token) => kept += usize::from(self.notify_requester(*node, *token, is_behind)),
            }
        }
    }

    /// The kind of a key's value, and how many waiters it can have something for.
    fn inspect_key(&self, (database, key): &WaitedKey) -> Option<(Kind, usize)> {
        let mut guard = self.engine().lock(slot_in(*database, key).number());
        let value = guard.peek(*database, key, self.unix_ms())?.value();
        let items = value.as_list().map(|list| list.len());
        let count = items.or_else(|| value.as_sorted_set().map(|set| set.len()));
        Some((value.kind(), count.unwrap_or(usize::MAX)))
    }

    /// Runs a waiter's request, which its connection leaves alone meanwhile.
    fn serve_one(&self, view: &View, worker: usize, waiter: &Arc<Waiter>, ready: &mut VecDeque<WaitedKey>) {
        let (mut out, mut commit_waits, mut changed) = (Vec::new(), Vec::new(), Vec::new());
        let request = Arc::clone(&waiter.request.lock());
        let ran = transaction::with_request(&request, |command, args| {
            let slots: Vec<u16> =
                command::keys_of(command, args).map(|key| slot_in(waiter.database, key).number()).collect();
            let Some(_turn) = self.scripts.queue.enter_within(worker, &slots) else {
                // LOCK: its keys' lock is not held while the queues' is taken.
                let key = waiter.placed.lock().first().cloned();
                if let Some(key) = key {
                    self.blocking.schedule_check((waiter.database, key));
                }
                return Err(WireError::NotServing);
            };
            if !route::is_all_mine(view, command, args, waiter.database) {
                return Err(WireError::NotServing);
            }
            let mut state = ClientState::of_peer(waiter.database, waiter.version);
            state.id = waiter.client.id;
            state.promised = self.promised(waiter.database, command, args, waiter.token);
            gateway::run_served(self, view, worker, command, args, &mut state, &mut out, &mut commit_waits)?;
            if state.waits_for.is_some() {
                return Err(WireError::NotServing);
            }
            if command.is_write() {
                self.blocking.waited(command, args, &mut changed);
            }
            Ok(())
        });
        match ran.unwrap_or(Err(WireError::Syntax)) {
            Ok(()) => commit_waits.iter_mut().for_each(|wait| (wait.start, wait.end) = (0, out.len())),
            // There is nothing for it after all, or not now: it keeps its place.
            Err(WireError::NotServing | WireError::NoLease) => return waiter.release(),
            Err(error) => {
                out.clear();
                commit_waits.clear();
                Reply::new(&mut out, waiter.version).error(&error);
            }
        }
        self.blocking.unplace(waiter);
        waiter.serve(out, commit_waits);
        ready.extend(changed);
    }
}
