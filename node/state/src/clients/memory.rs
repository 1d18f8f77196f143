//! The node-wide total of the memory that is held on behalf of clients.
//!
//! ```text
//! total = reserved: transactions, watches, subscriptions, tracking, undo data, Lua states, cached scripts
//!       + buffered: requests, replies and push messages in transit
//! ```
//!
//! Reserved memory is requested before it is used. If it does not fit, a client that holds much more than the requester
//! is disconnected; if there is none, the request is refused. Buffers cannot be refused, because a reply's size is known
//! only after its command has run. The data plane limits them by pausing and disconnecting clients.

use super::{Client, OpenClients};
use dcache_protocol::error::WireError;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

/// The error for a request that does not fit.
pub const EXHAUSTED: &str =
    "OOM not enough memory for transactions, scripts and other client state. Send less at once, or raise --memory";

/// Sizes up to which a client, and a charge without a client, may use the margin above the limit. The margin keeps
/// ordinary transactions and scripts working while large ones are refused.
const SMALL_CLIENT_BYTES: usize = 4 << 10;
const SMALL_SHARED_BYTES: usize = 2 << 20;

/// The divisor of the node's memory that gives the clients' total, and the minimum of that total.
const SHARED_DIVISOR: u64 = 2;
const SHARED_BYTES_MIN: u64 = 16 << 20;

/// The divisor of the node's memory that gives the limit of all buffers, and the bounds of that limit.
const BUFFER_DIVISOR: u64 = 8;
const BUFFER_BYTES_MIN: u64 = 8 << 20;
const BUFFER_BYTES_MAX: u64 = 4 << 30;

/// The cache is asked to make room whenever the reserved bytes have grown by this much.
const ROOM_STEP_BYTES: usize = 1 << 20;

/// The total that is left to clients however full the node is, unless 1/16 of its memory is more.
const SCARCE_BYTES_MIN: usize = 4 << 20;

/// Maximum contribution of one client's buffers to [`ClientMemory::crowd`].
const CROWD_SHARE_BYTES: usize = 512 << 10;

/// A callback that evicts entries before the given number of reserved bytes is allocated. Returns `false` if the
/// reserved memory does not fit beside the entries that remain.
pub type MakeRoom = Box<dyn Fn(usize) -> bool + Send + Sync>;

/// The total and its limits, in bytes.
pub struct ClientMemory {
    /// The limits while the cache can make room.
    limit_max: usize,
    buffer_limit_max: usize,
    /// The current limits, which are lower while the cache is full of keys that must not be evicted.
    limit: AtomicUsize,
    buffer_limit: AtomicUsize,
    reserved: AtomicUsize,
    buffered: AtomicUsize,
    /// The sum of the clients' buffers, each counted up to `CROWD_SHARE_BYTES`.
    crowd: AtomicUsize,
    /// The reserved bytes for which the cache has made room.
    room: AtomicUsize,
    /// An upper bound of any evictable client's reserved bytes, which saves most searches.
    largest: AtomicUsize,
    /// The reserved bytes of evicted clients, which are released as soon as their workers run.
    leaving: AtomicUsize,
    evicted_clients: AtomicU64,
    clients: OpenClients,
    make_room: OnceLock<MakeRoom>,
}

impl ClientMemory {
    pub(super) fn new(memory_bytes: u64, clients: OpenClients) -> ClientMemory {
        let limit_max = (memory_bytes / SHARED_DIVISOR).max(SHARED_BYTES_MIN) as usize;
        let buffer_limit_max = (memory_bytes / BUFFER_DIVISOR).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX) as usize;

        ClientMemory {
            limit_max,
            buffer_limit_max,
            limit: AtomicUsize::new(limit_max),
            buffer_limit: AtomicUsize::new(buffer_limit_max),
            reserved: AtomicUsize::new(0),
            buffered: AtomicUsize::new(0),
            crowd: AtomicUsize::new(0),
            room: AtomicUsize::new(0),
            largest: AtomicUsize::new(0),
            leaving: AtomicUsize::new(0),
            evicted_clients: AtomicU64::new(0),
            clients,
            make_room: OnceLock::new(),
        }
    }

    /// Sets the callback that makes room in the cache. Call it once, at startup.
    pub fn on_growth(&self, make_room: MakeRoom) {
        let is_first = self.make_room.set(make_room).is_ok();
        debug_assert!(is_first, "the callback is set once");
    }

    /// Returns the limit of the total.
    pub fn limit(&self) -> usize {
        self.limit.load(Relaxed)
    }

    /// Returns the highest value of [`ClientMemory::limit`].
    pub fn limit_max(&self) -> usize {
        self.limit_max
    }

    /// Adjusts the limits to the bytes that the cache has free or can free. `None` means that it can evict every key.
    pub fn follow_cache(&self, spare_bytes: Option<u64>) {
        let guaranteed = (self.limit_max / 8).max(SCARCE_BYTES_MIN);
        let limit = spare_bytes.map_or(self.limit_max, |spare| self.limit_max.min(guaranteed + spare as usize));

        // Every request reads these, so they are written only if they change.
        if limit != self.limit() {
            self.limit.store(limit, Relaxed);
            self.buffer_limit.store(self.buffer_limit_max.min(limit / 2), Relaxed);
        }
    }

    /// Returns the part of the limit that buffers can use without backpressure.
    #[inline]
    pub fn buffer_limit(&self) -> usize {
        self.buffer_limit.load(Relaxed)
    }

    /// Returns the sum of reserved and buffered bytes.
    pub fn total(&self) -> usize {
        self.reserved() + self.buffered()
    }

    /// Returns the bytes outside buffers.
    pub fn reserved(&self) -> usize {
        self.reserved.load(Relaxed)
    }

    /// Returns the bytes in buffers.
    #[inline]
    pub fn buffered(&self) -> usize {
        self.buffered.load(Relaxed)
    }

    /// Returns the bytes that are buffered because of the number of clients, rather than the size of a few.
    #[inline]
    pub fn crowd(&self) -> usize {
        self.crowd.load(Relaxed)
    }

    /// Disconnects a client to free its memory.
    pub fn evict(&self, client: &Client) {
        if !client.usage.is_evicted.swap(true, Relaxed) {
            self.evicted_clients.fetch_add(1, Relaxed);
            client.kill();
        }
    }

    /// Records that a client has been unregistered.
    pub(super) fn forget(&self, client: &Client) {
        self.leaving.fetch_sub(client.usage.leaving.swap(0, Relaxed), Relaxed);
    }

    /// Returns the number of clients that were disconnected to free memory.
    pub fn evicted_clients(&self) -> u64 {
        self.evicted_clients.load(Relaxed)
    }

    /// Returns the bytes that can still be reserved without disconnecting a client.
    pub fn available(&self) -> usize {
        self.reserved_limit().saturating_sub(self.reserved())
    }

    /// Large buffers count only in part, so that one large transfer does not make transactions fail.
    fn reserved_limit(&self) -> usize {
        let buffers = self.buffered().min(self.buffer_limit()).max(self.crowd());
        let limit = self.limit();

        limit - buffers.min(limit / 2)
    }

    /// Frees `missing` bytes for a requester that would hold `held`, by disconnecting a client that holds more than twice
    /// as much. Returns `false` if that is not possible.
    #[cold]
    fn evict_larger(&self, held: usize, is_small: bool, missing: usize) -> bool {
        // The memory is used before it is free, so only a little is granted in advance.
        let is_granted = missing <= held.max(self.buffer_limit() / 2);
        if self.leaving.load(Relaxed) >= missing {
            return is_granted;
        }

        // Clients of moderate size yield only to small ones, or each newcomer would displace one of its peers.
        let tolerated = if is_small { 2 * held } else { (2 * held).max(self.limit() / 16) };
        if self.largest.load(Relaxed) <= tolerated {
            return false;
        }

        let clients = self.clients.lock();
        let candidates = clients.values().filter(|client| client.is_evictable());
        let largest = candidates.max_by_key(|client| client.usage.reserved.load(Relaxed));
        let bytes = largest.map_or(0, |client| client.usage.reserved.load(Relaxed));
        self.largest.store(bytes, Relaxed);
        let Some(largest) = largest.filter(|_| bytes > tolerated) else { return false };

        largest.usage.leaving.store(bytes, Relaxed);
        self.leaving.fetch_add(bytes, Relaxed);
        self.evict(largest);
        is_granted
    }

    /// Makes room in the cache after `added` bytes have raised the reserved ones to `reserved`.
    fn has_room(&self, added: usize, reserved: usize) -> bool {
        // The cache takes back the room that has been released.
        let room_max = reserved - added + ROOM_STEP_BYTES;
        if reserved <= self.room.fetch_min(room_max, Relaxed).min(room_max) {
            return true;
        }

        let has_room = self.make_room.get().is_none_or(|make_room| make_room(added));
        if has_room {
            self.room.store(reserved + ROOM_STEP_BYTES, Relaxed);
        }
        has_room
    }
}

impl fmt::Debug for ClientMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientMemory").field("total", &self.total()).finish_non_exhaustive()
    }
}

/// One client's part of the total.
#[derive(Debug, Default)]
pub struct Usage {
    reserved: AtomicUsize,
    /// The client's part of [`ClientMemory::leaving`].
    leaving: AtomicUsize,
    is_evicted: AtomicBool,
}

impl Usage {
    /// Returns `true` if the client was disconnected to free its memory.
    pub fn is_evicted(&self) -> bool {
        self.is_evicted.load(Relaxed)
    }
}

/// Reserved bytes, which are released on drop.
#[derive(Debug)]
pub struct Charge {
    memory: Arc<ClientMemory>,
    /// The client whose disconnection would release the bytes, if any.
    holder: Weak<Client>,
    bytes: usize,
}

impl Charge {
    /// Creates an empty charge, which counts for `holder` if there is one.
    pub fn new(memory: &Arc<ClientMemory>, holder: Option<&Arc<Client>>) -> Charge {
        Charge { memory: Arc::clone(memory), holder: holder.map(Arc::downgrade).unwrap_or_default(), bytes: 0 }
    }

    /// Returns the reserved size.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Reserves more bytes if they fit. This may evict entries, so the caller must not hold a lock of the engine.
    pub fn try_grow(&mut self, bytes: usize) -> Result<(), WireError> {
        if bytes <= self.memory.limit() {
            // Adding first lets concurrent requests see each other.
            let reserved = self.add(bytes);
            if self.fits(bytes, reserved) {
                return Ok(());
            }
            self.shrink(bytes);
        }

        Err(WireError::Other(EXHAUSTED.into()))
    }

    /// Makes sure that at least `bytes` are reserved. See [`Charge::try_grow`].
    pub fn try_cover(&mut self, bytes: usize) -> Result<(), WireError> {
        if bytes > self.bytes { self.try_grow(bytes - self.bytes) } else { Ok(()) }
    }

    /// Releases `bytes` of the reserved size.
    pub fn shrink(&mut self, bytes: usize) {
        debug_assert!(bytes <= self.bytes, "only reserved bytes are released");
        self.set(self.bytes - bytes);
    }

    /// Records the size without checking the limit.
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            self.add(bytes.wrapping_sub(self.bytes));
        }
    }

    /// Adds a difference, which wraps if it is negative. Returns the node's reserved bytes.
    fn add(&mut self, difference: usize) -> usize {
        self.bytes = self.bytes.wrapping_add(difference);
        if let Some(holder) = self.holder.upgrade() {
            let held = holder.usage.reserved.fetch_add(difference, Relaxed).wrapping_add(difference);
            if held > self.memory.largest.load(Relaxed) && holder.is_evictable() {
                self.memory.largest.fetch_max(held, Relaxed);
            }
        }

        self.memory.reserved.fetch_add(difference, Relaxed).wrapping_add(difference)
    }

    /// Returns `true` if the charge may keep the `added` bytes, which have raised the node's to `reserved`.
    fn fits(&self, added: usize, reserved: usize) -> bool {
        let memory = &*self.memory;
        if reserved < ROOM_STEP_BYTES {
            return true;
        }

        let (held, small) = match self.holder.upgrade() {
            Some(holder) if holder.usage.is_evicted() => return false,
            Some(holder) => (holder.usage.reserved.load(Relaxed), SMALL_CLIENT_BYTES),
            None => (self.bytes, SMALL_SHARED_BYTES),
        };
        let is_small = held <= small;
        let limit = if is_small { memory.limit() + memory.buffer_limit_max / 4 } else { memory.reserved_limit() };
        if reserved > limit && !memory.evict_larger(held, is_small, reserved - limit) {
            return false;
        }

        memory.has_room(added, reserved) || is_small || memory.evict_larger(held, is_small, added)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Buffered bytes, which are released on drop.
#[derive(Debug)]
pub struct BufferCharge {
    memory: Arc<ClientMemory>,
    bytes: usize,
}

impl BufferCharge {
    /// Records a buffer of `bytes`.
    pub fn new(memory: &Arc<ClientMemory>, bytes: usize) -> BufferCharge {
        memory.buffered.fetch_add(bytes, Relaxed);
        BufferCharge { memory: Arc::clone(memory), bytes }
    }

    /// Returns the recorded size.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records a new size for the buffers of one client. Set it to 0 in this way before the charge is dropped.
    #[inline]
    pub fn set_for_client(&mut self, bytes: usize) {
        let [before, after] = [self.bytes, bytes].map(|bytes| bytes.min(CROWD_SHARE_BYTES));
        if after != before {
            self.memory.crowd.fetch_add(after.wrapping_sub(before), Relaxed);
        }
        self.set(bytes);
    }

    /// Records a new size.
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        if bytes != self.bytes {
            // Adding the wrapped difference also handles a decrease.
            self.memory.buffered.fetch_add(bytes.wrapping_sub(self.bytes), Relaxed);
            self.bytes = bytes;
        }
    }
}

impl Drop for BufferCharge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
impl ClientMemory {
    /// Creates the total of a node of 64 MiB without clients.
    pub(crate) fn for_tests() -> Arc<ClientMemory> {
        Arc::new(ClientMemory::new(64 << 20, OpenClients::default()))
    }
}
