//! Timekeeping: the time used for expiry, and the time shown to users.
//!
//! ```text
//!   monotonic    advances steadily, even in suspend; local to each node    leases, timers, latencies
//!   entry time   Unix milliseconds that never jump; the same on all nodes  expiry, idle times, messages between nodes
//!   Unix time    entry time plus an offset; jumps when clocks are set      TIME, EXPIREAT, EXPIRETIME, reports
//! ```
//!
//! Entry time is read from the wall clock once, at startup, and then advances with the monotonic clock. A one-minute
//! TTL therefore lasts one minute regardless of wall clock changes, and a key with an absolute expiry keeps the TTL
//! that it had when the expiry was set. Entry time and Unix time are equal until a wall clock is changed.
//!
//! **Between nodes**, every heartbeat and heartbeat response carries a [`ClockReading`]. A node follows the metadata
//! leader's entry time: it corrects a large difference in one step, and drift by one millisecond per heartbeat.
//! However, a node that has kept the cluster's time for longer takes precedence. A newly started leader adopts the time
//! of the node that requests a lease from it, so that the TTLs on the other nodes are unaffected. Unix time is the
//! median of all nodes' wall clocks, so a single wrong clock has no effect and is reported.
//!
//! `Node::maintain` and the heartbeat code decide when the clocks are read.

use dcache_keyspace::UnixTime;
use dcache_protocol::NodeId;
use dcache_protocol::clock::ClockReading;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// Clock differences below this are ignored, so that the timestamps shown to users stay stable.
const IGNORED_MS: i64 = 20;

/// A difference between two nodes of at least this size is not treated as drift, and is corrected in one step.
const STEP_MS: i64 = 1000;

/// A node takes precedence over another if it has kept the cluster's time for this much longer.
const LONGER_MS: u64 = 2000;

/// Time for which another node's clock reading stays valid.
const READING_MAX_AGE: Duration = Duration::from_secs(3);

/// The monotonic and wall clocks are read in sequence. The reading is discarded if that takes longer than this.
const MAX_READING_GAP: Duration = Duration::from_millis(1);

/// Maximum number of readings at startup. If none is quick enough, an unchecked one is used.
const START_READINGS_MAX: usize = 100;

/// The clock functions that are this crate's only source of time.
#[derive(Clone, Copy, Debug)]
pub struct Clock {
    /// Returns the time since an arbitrary starting point. Never decreases.
    pub monotonic: fn() -> Duration,
    /// Returns milliseconds since the Unix epoch. May jump, so only the `time` module reads it.
    pub unix_ms: fn() -> u64,
}

impl Clock {
    /// Returns the monotonic and the wall clock time of one instant, or `None` if the thread was suspended in between.
    fn read_both(&self) -> Option<(Duration, u64)> {
        let before = (self.monotonic)();
        let unix_ms = (self.unix_ms)();
        let now = (self.monotonic)();

        (now.saturating_sub(before) <= MAX_READING_GAP).then_some((now, unix_ms))
    }
}

/// One node's entry time and Unix time.
#[derive(Debug)]
pub struct Time {
    /// Entry time minus monotonic time.
    offset_ms: AtomicI64,
    /// The offset between Unix time and entry time.
    pub unix: Arc<UnixTime>,
    /// The last timestamp returned by [`Time::unix_us`], kept so that each timestamp is unique.
    last_issued_us: AtomicU64,
    /// LOCK: a leaf lock. Must be held to change `offset_ms` or `unix`.
    clocks: Mutex<Clocks>,
}

#[derive(Debug)]
struct Clocks {
    /// This node's wall clock minus its monotonic clock.
    wall_ms: i64,
    /// Time at which the cluster began keeping this entry time, on this node's monotonic clock. May predate this
    /// process.
    kept_since_ms: i64,
    /// For each other node, the offset of its wall clock from entry time in milliseconds, and when that reading
    /// arrived.
    others: BTreeMap<NodeId, (i64, Duration)>,
    /// Time at which the leader last reported Unix time.
    led_at: Option<Duration>,
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// Adds a signed offset to a timestamp, saturating at the Unix epoch.
fn moved(at_ms: u64, by_ms: i64) -> u64 {
    at_ms.saturating_add_signed(by_ms)
}

impl Time {
    /// Starts entry time at the current wall clock time.
    pub fn new(clock: &Clock) -> Time {
        // An error here would be corrected as drift, which moves the absolute expiry times that are set meanwhile.
        let reading = (0..START_READINGS_MAX).find_map(|_| clock.read_both());
        let (now, unix_ms) = reading.unwrap_or_else(|| ((clock.monotonic)(), (clock.unix_ms)()));

        // Round up. Otherwise an absolute expiry could appear further away here than it is by the client's clock.
        let is_between = !now.subsec_nanos().is_multiple_of(1_000_000);
        let wall_ms = unix_ms as i64 - millis(now) + i64::from(is_between);
        Time {
            offset_ms: AtomicI64::new(wall_ms),
            unix: Arc::default(),
            last_issued_us: AtomicU64::new(0),
            clocks: Mutex::new(Clocks { wall_ms, kept_since_ms: millis(now), others: BTreeMap::new(), led_at: None }),
        }
    }

    /// Converts the monotonic time `now` to entry time.
    #[inline]
    pub fn entry_ms(&self, now: Duration) -> u64 {
        moved(millis(now) as u64, self.offset_ms.load(Relaxed))
    }

    /// Returns Unix time in microseconds. Results increase strictly unless the wall clock is set back.
    pub fn unix_us(&self, now: Duration) -> u64 {
        let now_us = self.unix.at(self.entry_ms(now)) * 1000 + now.as_micros() as u64 % 1000;
        // Bursts of requests can push the last timestamp slightly ahead of the clock. A gap of a second or more means
        // that the clock was set back, so accept the clock's value.
        let next =
            |last_us: u64| Some(if last_us >= now_us && last_us - now_us < 1_000_000 { last_us + 1 } else { now_us });
        match self.last_issued_us.try_update(Relaxed, Relaxed, next) {
            Ok(last_us) | Err(last_us) => next(last_us).unwrap_or(now_us),
        }
    }

    /// Reads the wall clock. If it has jumped forward, returns the size of the jump.
    pub fn observe(&self, clock: &Clock) -> Option<Duration> {
        let (now, unix_ms) = clock.read_both()?;

        let mut clocks = self.clocks.lock();
        let set_by = unix_ms as i64 - millis(now) - clocks.wall_ms;
        if set_by.abs() >= IGNORED_MS {
            clocks.wall_ms += set_by;
        }
        self.reach_consensus(&mut clocks, now);
        (set_by >= IGNORED_MS).then(|| Duration::from_millis(set_by as u64))
    }

    /// Sets Unix time to the median of the known wall clocks, unless the leader has recently reported Unix time.
    fn reach_consensus(&self, clocks: &mut Clocks, now: Duration) {
        let is_recent = |at: Duration| now.saturating_sub(at) <= READING_MAX_AGE;
        if clocks.led_at.is_some_and(is_recent) {
            return;
        }
        clocks.others.retain(|_, (_, at)| is_recent(*at));
        let own = clocks.wall_ms - self.offset_ms.load(Relaxed);
        let mut all: Vec<i64> = clocks.others.values().map(|(ahead, _)| *ahead).chain([own]).collect();
        all.sort();
        let now_ahead = self.unix.ahead_ms();
        // With an even number of clocks, pick the middle value that causes the smaller change, because two clocks
        // cannot show which of them is wrong.
        let middle = [all[(all.len() - 1) / 2], all[all.len() / 2]];
        let median = if middle[0].abs_diff(now_ahead) <= middle[1].abs_diff(now_ahead) { middle[0] } else { middle[1] };
        if (median - now_ahead).abs() >= IGNORED_MS {
            self.unix.set_ahead_ms(median);
        }
    }

    /// Resets the synchronization state when the node joins a different cluster, as if that cluster's time began `now`.
    pub fn begin(&self, now: Duration) {
        let mut clocks = self.clocks.lock();
        (clocks.kept_since_ms, clocks.led_at) = (millis(now), None);
        clocks.others.clear();
    }

    /// Returns the offset of this node's wall clock from the cluster's Unix time, or 0 if the offset is negligible.
    pub fn wall_ahead_ms(&self) -> i64 {
        let ahead = self.clocks.lock().wall_ms - self.offset_ms.load(Relaxed) - self.unix.ahead_ms();
        if ahead.abs() < IGNORED_MS { 0 } else { ahead }
    }

    /// Builds the clock reading for a heartbeat, which carries this node's wall clock, or for a heartbeat response,
    /// which carries the cluster's Unix time.
    pub fn reading(&self, now: Duration, is_response: bool) -> ClockReading {
        let clocks = self.clocks.lock();
        ClockReading {
            now_ms: self.entry_ms(now),
            kept_ms: (millis(now) - clocks.kept_since_ms).max(0) as u64,
            unix_ahead_ms: match is_response {
                true => self.unix.ahead_ms(),
                false => clocks.wall_ms - self.offset_ms.load(Relaxed),
            },
        }
    }

    /// Processes the clock reading in a heartbeat from `node`.
    pub fn receive(&self, node: NodeId, reading: &ClockReading, now: Duration) {
        let mut clocks = self.clocks.lock();
        let kept_ms = (millis(now) - clocks.kept_since_ms).max(0) as u64;
        if reading.kept_ms > kept_ms.saturating_add(LONGER_MS) {
            let difference = reading.now_ms as i64 - self.entry_ms(now) as i64;
            if difference.abs() >= STEP_MS {
                self.shift(difference);
            }
            clocks.kept_since_ms = millis(now) - reading.kept_ms as i64;
        }
        clocks.others.insert(node, (reading.unix_ahead_ms, now));
        self.reach_consensus(&mut clocks, now);
    }

    /// Adjusts to the clock reading in the leader's response to a heartbeat that was sent at `sent`.
    pub fn follow(&self, reading: &ClockReading, sent: Duration, now: Duration) {
        let mut clocks = self.clocks.lock();
        let kept_ms = (millis(now) - clocks.kept_since_ms).max(0) as u64;
        let way_ms = millis(now.saturating_sub(sent)) / 2;
        let difference = reading.now_ms as i64 + way_ms - self.entry_ms(now) as i64;
        if difference.abs() >= STEP_MS {
            if kept_ms > reading.kept_ms.saturating_add(LONGER_MS) {
                // The leader has not adopted the cluster's time yet.
                return;
            }
            self.shift(difference);
        } else if difference.abs() > IGNORED_MS / 2 + way_ms {
            self.shift(difference.signum());
        }
        clocks.kept_since_ms = clocks.kept_since_ms.min(millis(now) - reading.kept_ms as i64);
        clocks.led_at = Some(now);
        if (reading.unix_ahead_ms - self.unix.ahead_ms()).abs() >= IGNORED_MS {
            self.unix.set_ahead_ms(reading.unix_ahead_ms);
        }
    }

    /// Shifts entry time by `by_ms` without changing Unix time.
    fn shift(&self, by_ms: i64) {
        self.offset_ms.fetch_add(by_ms, Relaxed);
        self.unix.stay(by_ms);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_fixture::{monotonic, pass, set_clock_ahead, unix_ms};

    const HOUR_MS: i64 = 3_600_000;

    /// A set of nodes, each with its own wall clock offset in milliseconds.
    struct Clocks {
        nodes: Vec<(Time, i64)>,
    }

    impl Clocks {
        fn new(ahead_ms: &[i64]) -> Clocks {
            Clocks { nodes: ahead_ms.iter().map(|ahead| Clocks::start(*ahead)).collect() }
        }

        fn start(ahead_ms: i64) -> (Time, i64) {
            set_clock_ahead(ahead_ms);
            (Time::new(&Clock { monotonic, unix_ms }), ahead_ms)
        }

        /// Runs `rounds` rounds of heartbeats to `leader`, each with a 2 ms round trip.
        fn beat(&self, leader: usize, rounds: usize) {
            for _ in 0..rounds {
                pass(Duration::from_millis(200));
                for (time, ahead_ms) in &self.nodes {
                    set_clock_ahead(*ahead_ms);
                    time.observe(&Clock { monotonic, unix_ms });
                }
                let now = || (Clock { monotonic, unix_ms }.monotonic)();
                for (number, (time, _)) in self.nodes.iter().enumerate().filter(|(number, _)| *number != leader) {
                    let (sent, reading) = (now(), time.reading(now(), false));
                    pass(Duration::from_millis(1));
                    self.nodes[leader].0.receive(dcache_fixture::id(number), &reading, now());
                    let response = self.nodes[leader].0.reading(now(), true);
                    pass(Duration::from_millis(1));
                    time.follow(&response, sent, now());
                }
            }
            set_clock_ahead(0);
        }

        /// Returns the largest entry time difference between nodes, and each node's Unix time offset from the true
        /// time.
        fn seen(&self) -> (u64, Vec<i64>) {
            let now = (Clock { monotonic, unix_ms }.monotonic)();
            let true_ms = (Clock { monotonic, unix_ms }.unix_ms)() as i64;
            let entry: Vec<u64> = self.nodes.iter().map(|(time, _)| time.entry_ms(now)).collect();
            let spread = entry.iter().max().zip(entry.iter().min()).map_or(0, |(max, min)| max - min);
            (spread, self.nodes.iter().map(|(time, _)| time.unix.at(time.entry_ms(now)) as i64 - true_ms).collect())
        }
    }

    #[test]
    fn nodes_agree_on_time_despite_one_wrong_clock() {
        for wrong in 0..3 {
            for by_ms in [HOUR_MS, -HOUR_MS] {
                let mut ahead_ms = [0, 3, -4];
                ahead_ms[wrong] += by_ms;
                let clocks = Clocks::new(&ahead_ms);
                clocks.beat(0, 10);
                let (spread, unix) = clocks.seen();
                assert!(spread <= 20, "{spread} ms apart with the clock of node {wrong} off by {by_ms} ms");
                assert!(unix.iter().all(|ahead| ahead.abs() <= 50), "{unix:?}");
                let off = clocks.nodes[wrong].0.wall_ahead_ms();
                assert!((off - by_ms).abs() <= 50, "reported an offset of {off} ms, expected {by_ms} ms");
            }
        }
    }

    #[test]
    fn stall_at_startup_does_not_skew_entry_time() {
        static HAS_STALLED: std::sync::Once = std::sync::Once::new();
        let stalling = || {
            HAS_STALLED.call_once(|| pass(Duration::from_millis(50)));
            unix_ms()
        };

        let time = Time::new(&Clock { monotonic, unix_ms: stalling });
        assert!(time.entry_ms(monotonic()).abs_diff(unix_ms()) <= 1);
    }

    #[test]
    fn restarted_leader_adopts_cluster_time() {
        let mut clocks = Clocks::new(&[0, 0, 0]);
        clocks.beat(0, 50);
        let expires_at_ms = clocks.nodes[1].0.entry_ms((Clock { monotonic, unix_ms }.monotonic)()) + 60_000;
        // Node 0 restarts with its clock an hour ahead and immediately becomes leader.
        clocks.nodes[0] = Clocks::start(HOUR_MS);
        clocks.beat(0, 5);
        let now = (Clock { monotonic, unix_ms }.monotonic)();
        for (time, _) in &clocks.nodes {
            let left = expires_at_ms as i64 - time.entry_ms(now) as i64;
            assert!((left - 59_000).abs() < 100, "a one-minute TTL has {left} ms left after one second");
        }
        assert!(clocks.seen().1.iter().all(|ahead| ahead.abs() <= 50), "{:?}", clocks.seen());
    }

    #[test]
    fn wall_clock_change_moves_only_unix_time() {
        let mut clocks = Clocks::new(&[0, 0, 0]);
        clocks.beat(0, 10);
        let offset = |clocks: &Clocks| clocks.nodes[2].0.offset_ms.load(Relaxed);
        let before = offset(&clocks);
        clocks.nodes[0].1 = HOUR_MS;
        clocks.beat(0, 20);
        assert!(
            clocks.seen().1.iter().all(|ahead| ahead.abs() <= 50),
            "one clock in three is outvoted: {:?}",
            clocks.seen()
        );
        clocks.nodes[1].1 = HOUR_MS;
        clocks.beat(0, 20);
        assert!(
            clocks.seen().1.iter().all(|ahead| (ahead - HOUR_MS).abs() <= 50),
            "two clocks in three are a majority: {:?}",
            clocks.seen()
        );
        assert!((offset(&clocks) - before).abs() <= 20);
    }
}
