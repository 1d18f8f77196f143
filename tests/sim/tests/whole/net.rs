//! The simulated network and clocks.
//!
//! The network delays and drops messages, and can be cut in each direction separately. Each node's clock runs at its
//! own rate, and its wall clock can jump.

use dcache_sim::random::Random;
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

pub const MS: Duration = Duration::from_millis(1);

thread_local! {
    static START: Cell<Option<Instant>> = const { Cell::new(None) };
    /// The world time on a thread outside the runtime.
    static FROZEN: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CLOCK: Cell<NodeClock> = const { Cell::new(NodeClock { offset_us: 0, per_mille: 1000, wall_ms: 0 }) };
}

/// The offset and rate of a node's clocks relative to the world clock.
#[derive(Clone, Copy, Debug)]
pub struct NodeClock {
    pub offset_us: u64,
    pub per_mille: u64,
    pub wall_ms: i64,
}

/// Starts the world clock at zero.
pub fn start() {
    START.set(Some(Instant::now()));
}

/// Returns the time on the world clock.
pub fn now() -> Duration {
    START.get().map_or_else(|| FROZEN.get(), |start| start.elapsed())
}

/// Makes [`monotonic`] and [`unix_ms`] use `clock` on this thread.
pub fn use_clock(clock: NodeClock) {
    CLOCK.set(clock);
}

/// The world time and a node's clock, for use on another thread.
pub struct ClockSnapshot(Duration, NodeClock);

pub fn snapshot() -> ClockSnapshot {
    ClockSnapshot(now(), CLOCK.get())
}

/// Sets the clocks of a thread outside the runtime. They are frozen until the next call.
pub fn freeze(ClockSnapshot(time, clock): ClockSnapshot) {
    FROZEN.set(time);
    CLOCK.set(clock);
}

pub fn monotonic() -> Duration {
    let clock = CLOCK.get();
    Duration::from_micros(clock.offset_us + now().as_micros() as u64 * clock.per_mille / 1000)
}

pub fn unix_ms() -> u64 {
    (1_700_000_000_000 + now().as_millis() as i64 + CLOCK.get().wall_ms) as u64
}

pub struct Net {
    pub rng: RefCell<Random>,
    pub cuts: RefCell<BTreeSet<(usize, usize)>>,
    pub loss_per_mille: Cell<u64>,
    /// The maximum delay of a slow message. About 2% of messages are slow.
    pub slow: Cell<Duration>,
    /// The time until which each node is paused.
    pub paused_until: Vec<Cell<Duration>>,
    /// The length of the latest pause that an incident has caused.
    pub last_pause: Cell<Duration>,
    /// The time until which each node's forwarded requests are delayed. Its replies use other connections.
    pub congested_until: Vec<Cell<Duration>>,
    /// The sender and the receiver of the next request that is delayed, and its delay.
    pub late_request: Cell<Option<(usize, usize, Duration)>>,
}

impl Net {
    pub fn new(seed: u64, nodes: usize) -> Net {
        Net {
            rng: RefCell::new(Random::new(seed ^ 0x6e65_7477)),
            cuts: RefCell::default(),
            loss_per_mille: Cell::new(0),
            slow: Cell::new(MS * 20),
            congested_until: (0..nodes).map(|_| Cell::default()).collect(),
            late_request: Cell::default(),
            last_pause: Cell::default(),
            paused_until: (0..nodes).map(|_| Cell::default()).collect(),
        }
    }

    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.cuts.borrow().contains(&(from, to))
    }

    /// Waits while `node` is paused.
    pub async fn awake(&self, node: usize) {
        loop {
            let until = self.paused_until[node].get();
            if until <= now() {
                return;
            }
            sleep((until - now()).min(MS * 20)).await;
        }
    }

    pub fn delay(&self) -> Duration {
        let mut rng = self.rng.borrow_mut();
        let most = if rng.chance(20) { self.slow.get().as_micros() as u64 } else { 800 };
        Duration::from_micros(50 + rng.within(0..most.max(1)))
    }

    /// Simulates the delivery of one message. Returns `false` if it is lost.
    pub async fn carry(&self, from: usize, to: usize) -> bool {
        self.awake(from).await;
        if self.is_cut(from, to) || self.rng.borrow_mut().chance(self.loss_per_mille.get()) {
            return false;
        }
        sleep(self.delay()).await;
        self.awake(to).await;
        !self.is_cut(from, to)
    }
}
