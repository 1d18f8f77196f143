//! Per-slot queues that give scripts exclusive access to their slots.
//!
//! ```text
//! slot 7    ─► [ script A, running ] [ script B ] [ ticket of a client's GET ]     first come, first served
//! slot 9000 ─► [ script A, running ] [ script C ]
//! ```
//!
//! A job is queued on each of its slots and runs when it is at the head of all of them. It joins all of its queues
//! atomically, so any two jobs have the same order in every queue that they share, and they cannot deadlock.
//!
//! Before running a request, a worker announces the slot in its [`WorkerSlot`] and then checks whether the slot has
//! jobs. A job increments the slot's count and then checks the announcements. At least one of the two therefore sees
//! the other. A request that finds jobs takes a ticket, which is a job that does nothing. When the ticket is granted,
//! the client's connection is woken and runs the request normally.
//!
//! Until the first script arrives, and again after an idle period, workers only check one flag per request. The first
//! script then waits until every worker has finished any batch that it started before seeing the flag.
//!
//! The slot of an undeclared key is not among a job's slots. If that slot is free, the script takes it immediately.
//! Otherwise the script restarts at the head of the [`UNDECLARED`] queue, which allows it to wait. It waits only for
//! jobs that already hold all of their slots, and overtakes jobs that are still waiting, because those may be waiting
//! for it on another slot. Two jobs therefore never wait for each other. A script that has written cannot restart, so
//! it waits where it is. A waiting script is *suspended*: calls from other scripts may run on its slots, which breaks
//! any cycle.

use super::Job;
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

/// Pseudo-slot whose queue holds the jobs that may wait for undeclared slots.
pub(crate) const UNDECLARED: u16 = dcache_protocol::SLOTS;

/// Number of times to poll a worker's announcement before giving up or yielding.
const SPIN_LIMIT: u32 = 64;

/// Time without jobs after which workers stop announcing their slots.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// Announcement value for a request on several slots.
const MANY: u32 = u32::MAX;

/// A worker's announcement: the slot that it is using plus one, 0 for none, or `MANY`.
#[derive(Debug, Default)]
#[repr(align(128))]
struct WorkerSlot(AtomicU32);

/// Guard that announces a worker as using several slots, and restores the previous announcement on drop.
pub(crate) struct ManySlotsGuard<'a>(Option<(&'a WorkerSlot, u32)>);

impl Drop for ManySlotsGuard<'_> {
    fn drop(&mut self) {
        if let Some((line, before)) = self.0 {
            line.0.store(before, Ordering::Release);
        }
    }
}

#[derive(Debug)]
pub(crate) struct ScriptQueue {
    is_used: AtomicBool,
    has_held_slots: AtomicBool,
    /// Number of times `has_held_slots` has been set. `acknowledged_wakes` is the latest value that all workers have
    /// seen.
    wakes: AtomicU64,
    acknowledged_wakes: AtomicU64,
    /// Number of jobs queued on each slot.
    counts: Box<[AtomicU32]>,
    lines: Box<[WorkerSlot]>,
    places: Mutex<Places>,
    /// Target number of threads running jobs concurrently, not counting those occupied by long jobs.
    threads: usize,
    stuck: AtomicUsize,
}

#[derive(Debug, Default)]
struct Places {
    queues: BTreeMap<u16, VecDeque<Arc<Job>>>,
    ready: VecDeque<Arc<Job>>,
    /// Number of script threads that are awake.
    awake: usize,
    /// Total number of jobs submitted. `idle_since` holds this count and the time when the queue was first seen idle.
    came: u64,
    idle_since: Option<(u64, Duration)>,
}

impl ScriptQueue {
    pub fn new(workers: usize, threads: usize) -> ScriptQueue {
        ScriptQueue {
            is_used: AtomicBool::new(false),
            has_held_slots: AtomicBool::new(false),
            wakes: AtomicU64::new(0),
            acknowledged_wakes: AtomicU64::new(0),
            counts: (0..=UNDECLARED).map(|_| AtomicU32::new(0)).collect(),
            lines: (0..workers).map(|_| WorkerSlot::default()).collect(),
            places: Mutex::default(),
            threads: threads.max(1),
            stuck: AtomicUsize::new(0),
        }
    }

    /// Returns whether a job has ever been submitted.
    #[inline]
    pub fn is_used(&self) -> bool {
        self.is_used.load(Ordering::Relaxed)
    }

    /// Returns whether a job that can hold slots was submitted recently. If so, workers must announce their slots,
    /// which adds a small cost to every request. Changes to users and libraries hold no slots.
    #[inline]
    pub fn has_held_slots(&self) -> bool {
        self.has_held_slots.load(Ordering::Relaxed)
    }

    /// Returns a token for [`ScriptQueue::workers_acknowledged`] if some workers may not have started announcing their
    /// slots yet.
    pub fn unheard(&self) -> Option<u64> {
        let wakes = self.wakes.load(Ordering::SeqCst);
        (self.acknowledged_wakes.load(Ordering::SeqCst) < wakes).then_some(wakes)
    }

    /// Records that every worker has finished the batch that it was running when the token `wakes` was issued.
    pub fn workers_acknowledged(&self, wakes: u64) {
        self.acknowledged_wakes.fetch_max(wakes, Ordering::SeqCst);
    }

    /// Turns off slot announcements once no job has arrived for `IDLE_AFTER`. Called periodically while no job is
    /// running.
    pub fn on_idle(&self, now: Duration) {
        if !self.has_held_slots() {
            return;
        }
        let mut places = self.places.lock();
        let is_idle = places.queues.is_empty() && places.ready.is_empty() && places.awake == 0;
        match places.idle_since {
            Some((came, since)) if is_idle && came == places.came => {
                if now.saturating_sub(since) >= IDLE_AFTER {
                    self.has_held_slots.store(false, Ordering::SeqCst);
                }
            }
            _ => places.idle_since = Some((places.came, now)),
        }
    }

    /// Announces that `worker` is about to use `slots`. Returns `false`, and clears the announcement, if one of the
    /// slots has jobs.
    pub fn enter(&self, worker: usize, slots: &[u16]) -> bool {
        let Some(line) = self.lines.get(worker) else { return true };
        let (announced, is_one) = match slots {
            [] => return true,
            [slot] => (u32::from(*slot) + 1, true),
            _ => (MANY, false),
        };
        line.0.store(announced, Ordering::SeqCst);
        let is_free = |slot: &u16| self.counts[usize::from(*slot)].load(Ordering::SeqCst) == 0;
        let is_entered = if is_one { is_free(&slots[0]) } else { slots.iter().all(is_free) };
        if !is_entered {
            line.0.store(0, Ordering::Release);
        }
        is_entered
    }

    /// Like `enter`, but may be nested inside another announcement. Returns `None` if one of the slots has jobs.
    pub fn enter_within(&self, worker: usize, slots: &[u16]) -> Option<ManySlotsGuard<'_>> {
        let Some(line) = self.lines.get(worker).filter(|_| self.is_used()) else { return Some(ManySlotsGuard(None)) };
        let before = line.0.load(Ordering::SeqCst);
        if slots.iter().all(|slot| before == u32::from(*slot) + 1) {
            return Some(ManySlotsGuard(None));
        }
        let within = ManySlotsGuard(Some((line, before)));
        line.0.store(MANY, Ordering::SeqCst);
        slots.iter().all(|slot| self.counts[usize::from(*slot)].load(Ordering::SeqCst) == 0).then_some(within)
    }

    /// Like `enter`, but for a call from a script, which may enter a slot held by a suspended script.
    pub fn enter_beside(&self, worker: usize, slots: &[u16]) -> bool {
        let Some(line) = self.lines.get(worker) else { return true };
        line.0.store(if let [slot] = slots { u32::from(*slot) + 1 } else { MANY }, Ordering::SeqCst);
        let places = self.places.lock();
        let is_free =
            |slot: &u16| places.queues.get(slot).and_then(VecDeque::front).is_none_or(|first| first.is_suspended());
        let is_entered = slots.iter().all(is_free);
        drop(places);
        if !is_entered {
            line.0.store(0, Ordering::Release);
        }
        is_entered
    }

    pub fn leave(&self, worker: usize) {
        if let Some(line) = self.lines.get(worker) {
            line.0.store(0, Ordering::Release);
        }
    }

    /// Queues a job on its slots. A ticket whose slots are free is granted immediately.
    ///
    /// Returns `true` if the caller must wake a script thread, which is then already counted as awake.
    pub fn submit(&self, job: &Arc<Job>) -> bool {
        self.is_used.store(true, Ordering::SeqCst);
        let mut places = self.places.lock();
        places.came += 1;
        if !self.has_held_slots() && !job.is_proposal() {
            self.wakes.fetch_add(1, Ordering::SeqCst);
            self.has_held_slots.store(true, Ordering::SeqCst);
        }
        let mut missing = 0;
        for slot in &job.slots {
            self.counts[usize::from(*slot)].fetch_add(1, Ordering::SeqCst);
            let queue = places.queues.entry(*slot).or_default();
            missing += usize::from(!queue.is_empty());
            queue.push_back(Arc::clone(job));
        }
        job.missing.store(missing, Ordering::Relaxed);
        if missing == 0 {
            places.ready(Arc::clone(job));
        }
        self.wants_thread(&mut places)
    }

    /// Takes the job's slots so that the caller can run it immediately. Returns `false`, and takes nothing, if a slot
    /// is busy or the workers are not announcing their slots yet.
    pub fn take_free(&self, job: &Arc<Job>) -> bool {
        let mut places = self.places.lock();
        if !self.has_held_slots() || self.unheard().is_some() {
            return false;
        }
        places.came += 1;
        if job.slots.iter().any(|slot| places.queues.contains_key(slot)) {
            return false;
        }
        for slot in &job.slots {
            self.counts[usize::from(*slot)].fetch_add(1, Ordering::SeqCst);
            places.queues.insert(*slot, VecDeque::from([Arc::clone(job)]));
        }
        true
    }

    fn wants_thread(&self, places: &mut Places) -> bool {
        let most = self.threads + self.stuck.load(Ordering::Relaxed);
        let wants = !places.ready.is_empty() && places.awake < most;
        places.awake += usize::from(wants);
        wants
    }

    /// Returns the next runnable job. On `None`, the calling thread no longer counts as awake and must sleep.
    pub fn take(&self) -> Option<Arc<Job>> {
        let mut places = self.places.lock();
        let job = places.ready.pop_front();
        places.awake -= usize::from(job.is_none() && places.awake > 0);
        job
    }

    /// Removes a finished or cancelled job, so that the jobs behind it advance. Returns `true` if the caller must wake
    /// a script thread.
    pub fn finish(&self, job: &Arc<Job>) -> bool {
        let mut places = self.places.lock();
        let acquired = std::mem::take(&mut *job.acquired.lock());
        for slot in job.slots.iter().copied().chain(acquired) {
            self.remove(&mut places, slot, job);
        }
        if !job.has_started() {
            places.ready.retain(|ready| !Arc::ptr_eq(ready, job));
        }
        self.wants_thread(&mut places)
    }

    fn remove(&self, places: &mut Places, slot: u16, job: &Arc<Job>) {
        let Some(queue) = places.queues.get_mut(&slot) else { return };
        let Some(at) = queue.iter().position(|other| Arc::ptr_eq(other, job)) else { return };
        queue.remove(at);
        self.counts[usize::from(slot)].fetch_sub(1, Ordering::SeqCst);
        let next = if at == 0 { queue.front().cloned() } else { None };
        if queue.is_empty() {
            places.queues.remove(&slot);
        }
        if let Some(next) = next
            && next.missing.fetch_sub(1, Ordering::Relaxed) == 1
        {
            places.ready(next);
        }
    }

    /// Acquires an undeclared slot for a running job. Returns `false` if the slot has other jobs. In that case, if
    /// `may_wait` is set, the job has been queued and must poll [`ScriptQueue::may_use`].
    pub fn acquire(&self, job: &Arc<Job>, slot: u16, may_wait: bool) -> bool {
        let mut places = self.places.lock();
        let queue = places.queues.entry(slot).or_default();
        let is_free = queue.is_empty();
        if is_free || may_wait {
            let waits = |other: &Arc<Job>| !other.has_started() && other.missing.load(Ordering::Relaxed) > 0;
            let at = queue.iter().position(waits).unwrap_or(queue.len());
            match at {
                // The job that was at the head of this queue is displaced, so it must wait for this slot again.
                0 => queue.iter().take(1).for_each(|first| _ = first.missing.fetch_add(1, Ordering::Relaxed)),
                // The job is already running, so keep `missing` above zero to stop it from becoming ready again at the
                // head.
                _ => _ = job.missing.fetch_add(2, Ordering::Relaxed),
            }
            queue.insert(at, Arc::clone(job));
            self.counts[usize::from(slot)].fetch_add(1, Ordering::SeqCst);
            job.acquired.lock().push(slot);
        }
        is_free
    }

    /// Returns whether a job may use a slot that it is queued for: it is at the head, or the head is suspended.
    pub fn may_use(&self, job: &Arc<Job>, slot: u16) -> bool {
        let places = self.places.lock();
        let first = places.queues.get(&slot).and_then(VecDeque::front);
        first.is_some_and(|first| Arc::ptr_eq(first, job) || first.is_suspended())
    }

    /// Waits until no worker is running a request on any of `slots`. The slots must have jobs, so that no new request
    /// can start.
    pub fn await_workers(&self, slots: &[u16]) {
        while !self.has_no_workers(slots) {
            std::thread::yield_now();
        }
    }

    /// Like `await_workers`, but spins only briefly. Returns `false` if a worker is still using one of the slots.
    pub fn has_no_workers(&self, slots: &[u16]) -> bool {
        self.lines.iter().all(|line| {
            let is_inside = || {
                let announced = line.0.load(Ordering::SeqCst);
                announced == MANY || slots.iter().any(|slot| announced == u32::from(*slot) + 1)
            };
            let mut spins = 0;
            while is_inside() {
                spins += 1;
                if spins == SPIN_LIMIT {
                    return false;
                }
                std::hint::spin_loop();
            }
            true
        })
    }

    /// Returns the waiting jobs that are queued behind one of the jobs in `behind`, or were submitted before
    /// `since_before`.
    pub fn waiting(&self, behind: &[Arc<Job>], since_before: Option<Duration>) -> Vec<Arc<Job>> {
        let places = self.places.lock();
        let mut found: Vec<Arc<Job>> = Vec::new();
        for queue in places.queues.values() {
            let Some(first) = queue.front() else { continue };
            let is_behind = behind.iter().any(|job| Arc::ptr_eq(job, first));
            for job in queue.iter().skip(1) {
                let is_old = since_before.is_some_and(|since| job.submitted < since);
                let is_known = found.iter().chain(behind).any(|known| Arc::ptr_eq(known, job));
                if (is_behind || is_old) && !is_known {
                    found.push(Arc::clone(job));
                }
            }
        }
        found
    }

    /// Sets the number of threads occupied by long jobs. Returns `true` if the caller must wake a script thread.
    pub fn set_stuck(&self, stuck: usize) -> bool {
        self.stuck.store(stuck, Ordering::Relaxed);
        self.wants_thread(&mut self.places.lock())
    }
}

impl Places {
    fn ready(&mut self, job: Arc<Job>) {
        if job.is_ticket() {
            job.grant();
        } else {
            self.ready.push_back(job);
        }
    }
}
