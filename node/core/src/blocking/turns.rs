//! Turns and holds, which make a waiter on another node equal to a local one.
//!
//! One server serves a waiter before its next command. An owner cannot do that for a remote waiter, because it would pop
//! for a client that may have left, or that another owner is serving. It gives the waiter a *turn* instead, and *holds*
//! the key until the waiter has come: it queues for the key's lock, so that later commands wait. Only blocking commands
//! pass the hold, and the waiters' queue keeps them in order. A local waiter gets a turn too while another of its keys is
//! locked.
//!
//! Requests that were already waiting for the lock run before the hold. They overlap the write that woke the waiter, and
//! a busy queue would otherwise take one element per round trip. That does not hold after another node's round, whose client
//! may have sent them after its reply.
//!
//! Several waiters are notified of their turns at once, and their requests arrive in any order. One that is early is
//! parked in the hold until it is first, so a push of many elements does not cost a round trip for each.

use super::{Arrival, KeyQueues, Requester, WaitedKey, WaiterRef, Waiters};
use crate::node::Node;
use dcache_keyspace::StreamWant;
use dcache_state::clients::Wake;
use dcache_state::locks::{Claim, Grant, Holder, OnConflict};
use dcache_state::view::View;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Time for which a key is held without any waiter coming. The gateways of those waiters then get no holds until they
/// are heard from.
const HOLD_TIMEOUT: Duration = Duration::from_millis(250);

/// The waiters of one key for which data is reserved.
#[derive(Default)]
pub(super) struct Turns {
    waiters: BTreeSet<Arrival>,
    /// The last consumer of each group that was given a turn.
    groups: BTreeMap<Box<[u8]>, Arrival>,
    hold: Option<Hold>,
}

struct Hold {
    _claim: Claim,
    /// The hold is for the waiters before this position, which were blocked when the key was written.
    end: Arrival,
    /// The time at which the hold expires. `None` if a waiter has come since the last check.
    until: Option<Duration>,
    parked: BTreeMap<Arrival, ParkedRequest>,
}

/// The request of a waiter that has come before older ones. It runs when this is dropped.
struct ParkedRequest {
    resume: Wake,
    until: Duration,
}

impl Drop for ParkedRequest {
    fn drop(&mut self) {
        (self.resume)();
    }
}

impl Turns {
    /// Ends the turn of a waiter, if it has one.
    pub fn end(&mut self, age: Arrival) {
        if self.waiters.remove(&age)
            && let Some(hold) = &mut self.hold
        {
            hold.until = None;
            hold.parked.remove(&age);
        }
    }
}

impl KeyQueues {
    fn turns(&mut self, key: &WaitedKey) -> Option<&mut Turns> {
        self.keys.get_mut(key).map(|queue| &mut queue.turns)
    }

    /// Releases the holds whose waiters have not come in time.
    pub(super) fn expire_holds(&mut self, now: Duration) {
        for key in std::mem::take(&mut self.held) {
            let Some(queue) = self.keys.get_mut(&key) else { continue };
            let Some(hold) = &mut queue.turns.hold else { continue };

            hold.parked.retain(|_, request| now < request.until);
            if now < *hold.until.get_or_insert(now + HOLD_TIMEOUT) {
                self.held.insert(key);
                continue;
            }

            queue.turns.hold = None;
            let first = queue.turns.waiters.first().and_then(|age| queue.places.get(age));
            if let Some(WaiterRef::Remote(gateway, _)) = first.map(|place| &place.waiter) {
                self.silent.insert(*gateway);
            }
        }
    }
}

impl Waiters {
    /// Gives a turn to the waiter at `age`. Returns whether the turn is new, and the key should be held for it.
    pub(super) fn give_turn(&self, key: &WaitedKey, age: Arrival) -> bool {
        let queues = &mut *self.queues.lock();
        let Some(queue) = queues.keys.get_mut(key) else { return false };
        let Some(place) = queue.places.get(&age) else { return false };

        if let Some(StreamWant::Undelivered(group)) = &place.want {
            queue.turns.groups.insert(group.clone(), age);
        }

        let is_expected = match &place.waiter {
            WaiterRef::Remote(gateway, _) => !queues.silent.contains(gateway),
            // Behind other turns, it must not cause a hold for a silent gateway.
            WaiterRef::Own(_) => queue.turns.waiters.is_empty(),
        };
        queue.turns.waiters.insert(age) && is_expected
    }

    pub(super) fn end_turn(&self, key: &WaitedKey, age: Arrival) {
        if let Some(turns) = self.queues.lock().turns(key) {
            turns.end(age);
        }
    }

    /// Ends the turns of the waiter at `age` and of all later ones.
    pub(super) fn end_turns_from(&self, key: &WaitedKey, age: Arrival) {
        if let Some(turns) = self.queues.lock().turns(key) {
            turns.waiters.split_off(&age);
            if let Some(hold) = &mut turns.hold {
                hold.parked.split_off(&age);
            }
        }
    }

    /// Returns the number of turns on a key, and the position of the last one.
    pub(super) fn last_turn(&self, key: &WaitedKey) -> Option<(usize, Arrival)> {
        let mut queues = self.queues.lock();
        let waiters = &queues.turns(key)?.waiters;

        Some((waiters.len(), *waiters.last()?))
    }

    /// Returns whether a consumer of `group` other than the one at `age` has a turn.
    pub(super) fn is_turn_of_other(&self, key: &WaitedKey, group: &[u8], age: Arrival) -> bool {
        let mut queues = self.queues.lock();
        let Some(turns) = queues.turns(key) else { return false };

        turns.groups.get(group).is_some_and(|other| *other != age && turns.waiters.contains(other))
    }

    /// Parks the request of a waiter whose turn follows that of others. `park` creates it, and the callback that runs it.
    /// Returns `None` if the request must run now.
    pub fn park<T>(&self, requester: Requester, now: Duration, park: impl FnOnce() -> (T, Wake)) -> Option<T> {
        // The thread that has notified the waiter may not have taken the hold yet.
        let _serving = self.serving.lock();
        let KeyQueues { keys, requesters, .. } = &mut *self.queues.lock();

        let registration = requesters.get(&(requester.node, requester.token))?;
        let until = registration.notified_at? + HOLD_TIMEOUT;
        if now >= until || !registration.may_be_parked {
            return None;
        }

        for key in &registration.keys {
            if let Some(queue) = keys.get_mut(&(registration.database, key.clone()))
                && let Turns { waiters, hold: Some(hold), .. } = &mut queue.turns
                && waiters.contains(&registration.age)
                && waiters.first() != Some(&registration.age)
            {
                let (request, resume) = park();
                hold.parked.insert(registration.age, ParkedRequest { resume, until });
                return Some(request);
            }
        }
        None
    }

    /// Releases the hold on a key if its waiters have come. Otherwise resumes the first of them, if it is parked.
    pub(super) fn release_hold(&self, key: &WaitedKey) {
        let mut queues = self.queues.lock();
        let Some(Turns { waiters, groups, hold }) = queues.turns(key) else { return };

        hold.take_if(|hold| waiters.first().is_none_or(|first| *first >= hold.end));
        if let Some((hold, first)) = hold.as_mut().zip(waiters.first()) {
            hold.parked.remove(first);
        }
        if waiters.is_empty() {
            groups.clear();
        }
    }
}

impl Node {
    /// Holds a key for its waiters before `end`. Does nothing if the key's partition is draining.
    pub(super) fn hold_key(&self, view: &View, worker: usize, key: &WaitedKey, end: Arrival, on_conflict: OnConflict) {
        let mut queues = self.blocking.queues.lock();
        let Some(turns) = queues.turns(key) else { return };
        if let Some(hold) = &mut turns.hold {
            hold.end = end;
            return;
        }

        let mut claim = self.locks.claim(worker, Holder::Turn);
        if let Grant::Denied(_) = claim.acquire(&[self.lock_on(view, key.0, &key.1, false)], on_conflict) {
            return;
        }

        turns.hold = Some(Hold { _claim: claim, end, until: None, parked: BTreeMap::new() });
        queues.held.insert(key.clone());
    }
}
