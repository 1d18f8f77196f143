//! Backpressure and eviction for client buffers, which hold incomplete requests and unread replies.
//!
//! Buffers are *full* if they exceed their part of the node's total for clients. A client that needs a large buffer
//! then waits for a *turn*. One client per [`Need`] has the turn and may exceed the limit, which guarantees progress
//! however large a request or reply is. Small requests with small replies never wait.
//!
//! Buffers are *crowded* if they are full because of many clients, rather than a few large ones. Much smaller buffers
//! then count as large.
//!
//! A client is *stalled* if its buffers can only be released once it sends or reads more. The largest stalled clients
//! are disconnected if another client waits for a turn, or if together they exceed the total.

use super::Shared;
use dcache_core::Node;
use dcache_core::session::LARGE_BYTES;
use dcache_state::clients::Client;
use dcache_state::clients::memory::{BufferCharge, ClientMemory};
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::Instant;

/// Replaces [`LARGE_BYTES`] while the buffers are crowded.
const CROWDED_LARGE_BYTES: usize = 16 << 10;

/// The bounds of the limit on one client's unread replies.
const UNREAD_BYTES_MIN: usize = 32 << 20;
const UNREAD_BYTES_MAX: usize = 256 << 20;

/// Time for which a client may stall before it can be evicted.
const GRACE: Duration = Duration::from_secs(1);

/// Replaces `GRACE` if the total is exceeded, and shortly after an eviction, because clients often freeze together.
const SHORT_GRACE: Duration = Duration::from_millis(200);

/// `SHORT_GRACE` is halved after each series of this many evictions, up to `HALVINGS_MAX` times. Otherwise hundreds of
/// frozen clients would each hold a turn for that long.
const EVICTIONS_PER_HALVING: u32 = 4;
const HALVINGS_MAX: u32 = 3;

/// Minimum interval between two searches for clients to evict. Also replaces `GRACE` at twice the total.
const SEARCH_INTERVAL: Duration = Duration::from_millis(10);

/// The reason for which a client needs buffer space. Clients wait only for others with the same need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// To receive the rest of a large request.
    Request,
    /// To run a request that is expected to have a large reply.
    LargeReply,
    /// To run a request that is expected to have a reply of several megabytes.
    HugeReply,
    /// To run a request whose reply may have any size.
    UnknownReply,
    /// To continue although its earlier requests or replies are still buffered.
    Backlog,
}

/// The node-wide state of client buffers.
#[derive(Debug)]
pub struct Buffers {
    memory: Arc<ClientMemory>,
    /// Maximum bytes of unread replies per client.
    pub unread_bytes_max: usize,
    /// Whether the turn of each [`Need`] is taken.
    turns: [AtomicBool; 5],
    /// Whether a client has waited for a turn since the last search.
    has_waiter: AtomicBool,
    stalls: Mutex<Stalls>,
}

#[derive(Debug, Default)]
struct Stalls {
    by_client: BTreeMap<u64, Stall>,
    searched_at: Option<Instant>,
    evicted_at: Option<Instant>,
    /// The number of evictions since the last pause of `GRACE` without one.
    recent_evictions: u32,
}

#[derive(Debug)]
struct Stall {
    client: Arc<Client>,
    since: Instant,
    bytes: usize,
    /// Whether the client has been chosen for eviction. Its own worker has the last word, because a busy worker makes
    /// its clients look stalled.
    is_chosen: bool,
}

impl Buffers {
    /// Derives the limits from the node's memory.
    pub fn new(core: &Node) -> Buffers {
        let memory = Arc::clone(core.clients().memory());
        Buffers {
            unread_bytes_max: memory.buffer_limit().clamp(UNREAD_BYTES_MIN, UNREAD_BYTES_MAX),
            memory,
            turns: Default::default(),
            has_waiter: AtomicBool::new(false),
            stalls: Mutex::default(),
        }
    }

    /// Returns the bytes that are held on behalf of clients, in buffers or otherwise.
    pub fn held(&self) -> u64 {
        self.memory.total() as u64
    }

    /// Returns `true` if clients that need large buffers must take turns.
    #[inline]
    pub fn is_full(&self) -> bool {
        self.memory.buffered() > self.memory.buffer_limit()
    }

    /// Returns `true` if clients may keep empty buffers for reuse.
    pub fn has_spare(&self) -> bool {
        self.memory.buffered() < self.memory.buffer_limit() / 2
    }

    /// Returns `true` if the buffers are full because of many clients.
    #[inline]
    pub fn is_crowded(&self) -> bool {
        self.memory.crowd() > self.memory.buffer_limit() / 2 * 3
    }

    /// Returns `true` if there is no room for another client that does not read, not even for the grace period.
    pub fn is_overcrowded(&self) -> bool {
        let room = self.memory.limit().saturating_sub(self.memory.reserved());
        self.memory.crowd() > room.max(2 * self.memory.buffer_limit())
    }

    /// Returns the size above which a buffer counts as large.
    pub fn large_bytes(&self) -> usize {
        if self.is_crowded() { CROWDED_LARGE_BYTES } else { LARGE_BYTES }
    }

    /// Chooses the stalled clients that must be evicted, if any, and wakes their connections.
    pub fn evict_stalled(&self) {
        if !self.is_full() {
            return;
        }

        let now = Instant::now();
        let mut stalls = self.stalls.lock();
        if stalls.searched_at.is_some_and(|at| now < at + SEARCH_INTERVAL) {
            return;
        }
        stalls.searched_at = Some(now);

        let size = |(id, stall): (&u64, &Stall)| (stall.bytes + stall.client.push_bytes(), *id);
        let mut by_size: BinaryHeap<_> = stalls.by_client.iter().map(size).collect();

        // One client may exceed the total, so that replies of any size can be read at any speed.
        let largest = by_size.peek().map_or(0, |(bytes, _)| *bytes);
        let stalled = by_size.iter().map(|(bytes, _)| bytes).sum::<usize>().min(self.memory.buffered());
        let room = self.memory.limit().saturating_sub(self.memory.reserved());
        let mut excess = stalled.saturating_sub(largest + room.max(self.memory.buffer_limit()));

        if stalls.evicted_at.is_none_or(|at| now >= at + GRACE) {
            stalls.recent_evictions = 0;
        }

        let is_urgent = excess > 0 || stalls.recent_evictions > 0;
        let grace = match is_urgent {
            true if excess > self.memory.limit() => SEARCH_INTERVAL,
            true => SHORT_GRACE / (1 << (stalls.recent_evictions / EVICTIONS_PER_HALVING).min(HALVINGS_MAX)),
            false => GRACE,
        };
        if self.has_waiter.swap(false, Relaxed) {
            excess = self.memory.buffered().saturating_sub(self.memory.buffer_limit());
        }

        while excess > 0
            && let Some((bytes, id)) = by_size.pop()
            && bytes > self.large_bytes()
            && let Some(stall) = stalls.by_client.get_mut(&id)
        {
            if now >= stall.since + grace && stall.client.is_evictable() {
                stall.is_chosen = true;
                stall.client.wake();
                excess = excess.saturating_sub(bytes);
            }
        }
    }

    /// Returns `true` if clients together hold more than their total.
    pub fn is_over_total(&self) -> bool {
        self.memory.total() > self.memory.limit()
    }
}

/// One client's usage in [`Buffers`], which is released on drop.
pub struct BufferAccount {
    shared: Arc<Shared>,
    client: Arc<Client>,
    charge: BufferCharge,
    turn: Cell<Option<Need>>,
    is_stalled: bool,
}

impl BufferAccount {
    /// Creates an empty account.
    pub fn new(shared: Arc<Shared>, client: Arc<Client>) -> BufferAccount {
        let charge = BufferCharge::new(&shared.buffers.memory, 0);
        BufferAccount { shared, client, charge, turn: Cell::new(None), is_stalled: false }
    }

    /// Records that the client now holds `bytes`. Its turn ends if they are few.
    pub fn set(&mut self, bytes: usize) {
        let buffers = &self.shared.buffers;
        self.charge.set_for_client(bytes);

        if self.has_turn() && bytes <= buffers.large_bytes() {
            self.replace_turn(None);
        }
    }

    /// Returns `true` if the account is up to date for an idle client that holds `bytes`.
    #[inline]
    pub fn is_idle(&self, bytes: usize) -> bool {
        bytes == self.charge.bytes() && !self.has_turn() && !self.is_stalled
    }

    /// Returns `true` if the client may currently exceed the limit.
    #[inline]
    pub fn has_turn(&self) -> bool {
        self.turn.get().is_some()
    }

    /// Returns `true` if the client may buffer more data. Takes a turn if that is necessary.
    pub fn may_grow(&self, need: Need) -> bool {
        let buffers = &self.shared.buffers;
        let memory = &buffers.memory;
        if !buffers.is_full() {
            return true;
        }

        match need {
            // A client can end its backlog itself, so it evicts no others, and exceeds the total only on a quiet node.
            Need::Backlog => {
                let is_contended = buffers.is_crowded() || memory.reserved() > memory.buffer_limit();
                !(is_contended && buffers.is_over_total()) && self.take_turn(need)
            }
            Need::UnknownReply if memory.buffered() <= memory.limit() => true,
            // Any turn will do, or two clients could each wait for the other's.
            _ if self.has_turn() || self.take_turn(need) => true,
            _ => {
                buffers.has_waiter.store(true, Relaxed);
                buffers.evict_stalled();
                false
            }
        }
    }

    /// Records since when the client has been stalled, if it is. Returns `true` if it has been chosen for eviction and has
    /// made no progress since.
    #[inline]
    pub fn set_stall(&mut self, since: Option<Instant>) -> bool {
        let since = since.filter(|_| self.charge.bytes() > CROWDED_LARGE_BYTES || self.client.push_bytes() > 0);
        (since.is_some() || self.is_stalled) && self.publish_stall(since)
    }

    /// Disconnects the client to free its buffers.
    pub fn evict(&self) {
        let buffers = &self.shared.buffers;
        let mut stalls = buffers.stalls.lock();
        stalls.evicted_at = Some(Instant::now());
        stalls.recent_evictions = stalls.recent_evictions.saturating_add(1);
        drop(stalls);

        buffers.memory.evict(&self.client);
    }

    fn publish_stall(&mut self, since: Option<Instant>) -> bool {
        self.is_stalled = since.is_some();

        let stalls = &mut self.shared.buffers.stalls.lock().by_client;
        let Some(since) = since else {
            stalls.remove(&self.client.id);
            return false;
        };

        let stall = Stall { client: Arc::clone(&self.client), since, bytes: self.charge.bytes(), is_chosen: false };
        stalls.insert(self.client.id, stall).is_some_and(|old| old.is_chosen && old.since == since)
    }

    fn take_turn(&self, need: Need) -> bool {
        if self.turn.get() == Some(need) {
            return true;
        }

        let was_taken = self.shared.buffers.turns[need as usize].swap(true, Relaxed);
        if !was_taken {
            self.replace_turn(Some(need));
        }

        !was_taken
    }

    fn replace_turn(&self, turn: Option<Need>) {
        if let Some(old) = self.turn.replace(turn) {
            self.shared.buffers.turns[old as usize].store(false, Relaxed);
        }
    }
}

impl Drop for BufferAccount {
    fn drop(&mut self) {
        self.set(0);
        self.set_stall(None);
    }
}
