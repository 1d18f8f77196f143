//! Runs the scenario for many seeds, and reports each failure with the features that it needs.
//!
//! `DCACHE_SIM_FEATURES` replaces the features that the seeds would choose, and `DCACHE_SIM_WITHOUT` removes some.
//! The sweep runs one seed per core at a time. Pass `-- --nocapture` to see its coverage and its slow seeds.
//! `DCACHE_SIM_TIMEOUT` sets the time limit of a seed in seconds, for sweeps that run at a low priority.

use super::coverage::Coverage;
use super::features::Features;
use crate::runs::{first_panic, number};
use crate::world::{self, Outcome, Setting};
use parking_lot::Mutex;
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc;
use std::time::{Duration, Instant};

const DEFAULT_SEEDS: u64 = if cfg!(feature = "sweeps") { 200 } else { 4 };

/// The number of seeds from which a sweep must reach every rare event and every pair of features.
const COVERING_SEEDS: u64 = 2000;

/// The real time above which a seed is reported as slow.
const SLOW_SEED: Duration = Duration::from_secs(5);

/// The real time after which a seed fails. A node that loops without yielding stops the simulated clock.
const SEED_TIMEOUT_SECONDS: u64 = 300;

/// The state that the threads of a sweep share.
struct Sweep {
    is_traced: bool,
    /// The number of failures that are shrunk.
    shrinks: u64,
    failures: AtomicU64,
    coverage: Mutex<Coverage>,
}

fn features_from(variable: &str) -> Option<Features> {
    std::env::var(variable).ok().map(|list| Features::parse(&list))
}

/// Runs one seed. A panic or an endless loop counts as a violation.
fn run(seed: u64, features: Features, is_traced: bool) -> Outcome {
    let simulate = move || {
        let mut outcome = Outcome::default();
        let setting = Setting { mixed: Some(features), is_traced, ..Setting::default() };

        if let Some(message) = first_panic(AssertUnwindSafe(|| outcome = world::run(seed, setting))) {
            outcome.violation = Some(message);
        }
        outcome
    };

    // The nodes have thread-local state, which a run that panics could pass on to the next one.
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(simulate()).is_ok());

    let time_limit = Duration::from_secs(number("DCACHE_SIM_TIMEOUT", SEED_TIMEOUT_SECONDS));
    let timed_out = |_| Outcome { violation: Some("the run never ends".into()), ..Outcome::default() };
    receiver.recv_timeout(time_limit).unwrap_or_else(timed_out)
}

/// Returns the first word of a violation after its time.
fn symptom(violation: &str) -> Option<&str> {
    violation.split([' ', '(']).nth(2)
}

/// Switches off each feature without which the seed still fails in the same way. Returns the others, and the violation.
fn shrink(seed: u64, mut features: Features, mut violation: String) -> (Features, String) {
    for feature in features.iter() {
        let smaller = run(seed, features.without(feature), false).violation;
        if let Some(smaller) = smaller.filter(|smaller| symptom(smaller) == symptom(&violation)) {
            features = features.without(feature);
            violation = smaller;
        }
    }
    (features, violation)
}

impl Sweep {
    fn run_seed(&self, seed: u64) {
        let chosen = features_from("DCACHE_SIM_FEATURES").unwrap_or_else(|| Features::from_seed(seed));
        let features = features_from("DCACHE_SIM_WITHOUT").unwrap_or_default().iter().fold(chosen, Features::without);

        let began = Instant::now();
        let outcome = run(seed, features, self.is_traced);
        let took = began.elapsed();
        if took > SLOW_SEED {
            eprintln!("seed {seed} took {took:.1?} with {features:?}");
        }
        self.coverage.lock().add(seed, features, outcome.successes);

        let Some(violation) = outcome.violation else { return };
        let shrinks = self.failures.fetch_add(1, Relaxed) < self.shrinks && !self.is_traced;
        let (features, violation) = if shrinks { shrink(seed, features, violation) } else { (features, violation) };

        let variables = format!("DCACHE_SIM_FIRST={seed} DCACHE_SIM_SEEDS=1 DCACHE_SIM_FEATURES={features:?}");
        eprintln!("seed {seed}: {violation}\n  {variables} DCACHE_SIM_TRACE=1 cargo sweeps one_server");
    }
}

#[test]
fn cluster_behaves_like_one_server() {
    let first = number("DCACHE_SIM_FIRST", 1);
    let seeds = number("DCACHE_SIM_SEEDS", DEFAULT_SEEDS);
    let sweep = Sweep {
        is_traced: std::env::var("DCACHE_SIM_TRACE").is_ok(),
        shrinks: number("DCACHE_SIM_SHRINK", 3),
        failures: AtomicU64::new(0),
        coverage: Mutex::default(),
    };

    // The traces of concurrent runs would be interleaved.
    let threads = if sweep.is_traced { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) };
    let unclaimed = Mutex::new(first..first + seeds);
    let claim = || unclaimed.lock().next();
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = claim() {
                    sweep.run_seed(seed);
                }
            });
        }
    });

    let coverage = sweep.coverage.into_inner();
    eprintln!("{coverage}");
    assert_eq!(sweep.failures.into_inner(), 0, "failed seeds out of {seeds}");

    let gaps = coverage.gaps();
    assert!(seeds < COVERING_SEEDS || gaps.is_empty(), "{seeds} seeds never reached {gaps:?}");
}

/// Seeds that have found rare faults. A change to the generator or to the nodes can alter what they do.
#[cfg(feature = "sweeps")]
#[test]
fn regression_seeds_pass() {
    use super::features::{FEATURES, Feature};

    for (seed, fault) in [
        (10116, "a restarted replica evicts keys of its file, and never completes a sync"),
        (11047, "SMOVE into a full namespace loses the member"),
        (11758, "LMPOP is retried after one of its keys has moved"),
        (20436, "a transaction that is undone has published a message"),
        (20869, "DBSIZE counts a moving partition twice"),
        (21708, "an undone edit of a stream aborts a WATCH"),
        (22722, "a deposed primary confirms that watched keys are unchanged"),
        (22893, "a refused XREADGROUP creates its consumer"),
        (23168, "a full stop loses the last writes of the primary that restarts first"),
        (23521, "a switchover of a partition that a script has not written makes its outcome unknown"),
        (24841, "a refused RENAME leaves the rest of its transaction"),
        (27088, "KEYS in a transaction lists a partition twice"),
        (27930, "a refused RENAME in a compressed namespace loses its source"),
        (30675, "a crash empties a partition whose replicas were removed"),
        (30943, "SCAN sees the writes of a transaction after its abort"),
        (33372, "a failover keeps the coordinator's part of a refused MSET"),
        (47465, "a script that flushes fails on a node whose metadata lags"),
        (51154, "the loss of an anchor without replicas undoes an acknowledged write on another node"),
        (52147, "a replica evicts the collection that it is editing, and keeps the edit"),
        (52982, "DBSIZE omits the keys of a node that is stopping"),
        (56553, "a deposed node runs a forwarded request after its gateway has given up"),
        (104331, "FLUSHDB fails halfway while a partition moves"),
        (112744, "a redirect target misses the invalidations of a node that is marked down"),
        (132471, "a script without undo data restarts after it has published"),
        (143152, "trimming spins while a switchover rejects its evictions"),
        (162101, "a lossy primary removes the other replicas during a full stop, and saves nothing"),
        (165575, "the last in-sync replica is lossy, is marked down during a full stop, and saves nothing"),
        (188227, "XGROUP CREATECONSUMER evicts its own stream, and reports that the consumer exists"),
        (232243, "SCAN in a transaction closes the connection if its node has just lost slots"),
        (232258, "the undone deletion of a large collection aborts a watching transaction"),
        (246458, "a newly synced primary only probes a replica that misses its first message, and then removes it"),
        (275874, "a write is refused after a flush, and EXEC reports that nothing ran"),
        (296580, "a replica serves a value that a running script then overwrites"),
        (299029, "a replica serves a write of a transaction that WATCH aborts"),
        (303789, "a stopping node reads a partition that it has lost by marking itself down"),
        (320656, "FLUSHDB on one of two nodes empties that node, and reports that it has not run"),
        (901555, "a switchover just after a strong pipeline has committed makes its outcome unknown"),
        (904466, "a partition gains a replica during a round, and keeps the round's writes after its abort"),
        (932595, "the checker expects atomicity for a key whose replica a drain has removed"),
        (938382, "a pop times out, because its element is reserved for a client that has left"),
        (1000248, "the checker takes two streams that differ only in their count of added entries for equal"),
        (1040824, "a pipeline is cut at a parked partition, and loses the replies to its earlier writes"),
        (1107725, "a late heartbeat marks a stopped node up, and another node disconnects its subscriber"),
        (52, "a node that has returned disconnects a new subscriber for the silence before it was marked down"),
        (1212484, "recovery expires a key before it reads the change that removes its TTL"),
        (1214677, "the checker expects a graceful stop during the election that follows a pause"),
        (1216466, "the checker expects leases during the election that follows a pause"),
        (1267986, "a move never ends if the learner's report of its logged data is lost"),
        (1298345, "a transaction runs up to a flush that a parked partition refuses"),
        (1311955, "KEYS in a pipeline's script sees a later write of an aborted round"),
        (1312590, "a transaction that has already failed waits for its keys"),
        (1314504, "writes are refused after a pause, as if the disk had stalled"),
        (1351894, "a transaction is confirmed before its end is in another node's write log"),
        (1355146, "the checker expects a write that changes nothing to break a watch"),
        (1363257, "a stopping primary yields to a replica that lacks its last write"),
        (1364142, "the checker expects a recent file of a namespace that only checkpoints save"),
        (1393435, "a transaction runs up to a SCAN that a switchover refuses"),
        (1398324, "the checker expects no consumer from an XREADGROUP that is refused after it has blocked"),
        (2000523, "the time limit tears a script that flushes, while it waits for other nodes"),
        (2000531, "a replica reserves memory for a removal, and drops the key"),
        (2001725, "KEYS lists only one of two keys with the same deadline"),
        (2002222, "a peer's marker disconnects a client that has subscribed after its node returned"),
        (2002736, "FLUSHDB overtakes an earlier write, if one other node owns every slot"),
        (2003213, "an addition to a large stream evicts keys, and then does not fit"),
        (2003404, "a write evicts keys although data leaves no room for it"),
        (2003970, "a woken pop fails on a key of another type that was written later"),
        (2006224, "a woken pop and a transaction wait for each other, until the pop's hold expires"),
        (2007200, "a blocked move and a script wait for each other, until the move's hold expires"),
        (2009735, "a part of a copy evicts its own target, and the copy is repeated until it times out"),
        (2011045, "a write that cannot fit evicts a key, because few protected bytes count as none"),
        (2020489, "a part of a copy evicts its own target instead of using its overdraft"),
        (2024090, "a small write is refused, because other stripes keep the heap pages that they charged ahead"),
        (2030678, "a write that a namespace's maximum refuses evicts the keys of another namespace"),
        (2035726, "a transaction runs before a local waiter, because it has queued for the waiter's other key"),
        (2051623, "a renamed collection evicts keys for its entry, and then does not fit"),
        (2054179, "a medium edit of a large hash evicts keys for its entry, and then does not fit"),
        (2038007, "an addition that makes a sorted set large evicts keys, and then does not fit"),
        (2042199, "a write stops evicting half-way, because it has found more protected entries"),
        (2042989, "MSET evicts keys for its first value, and its second does not fit"),
        (2047915, "a switchover waits for an earlier proposal, which an outage of the leader has lost"),
        (2049467, "a committed flush is unconfirmed, because its partition has moved away before the reply"),
        (2061836, "a subscriber is disconnected, because it has not read for a minute"),
        (2063159, "a pop takes from its second key, although an older waiter leaves it an element of the first"),
        (2069387, "a small edit of a large hash evicts a key in advance, and then does not fit"),
        (2072660, "a move waits for the file of a partition that has no key to save"),
        (2076566, "SCAN returns a key that is kept for a waiter"),
        (2083543, "a refused RENAMENX into a full namespace evicts keys to restore its source"),
    ] {
        // A feature that is newer than the seed would change its run.
        let first_seeds = [
            (Feature::Users, 1_100_000),
            (Feature::GradualSwitchovers, 1_100_000),
            (Feature::Streams, 1_120_000),
            (Feature::WriteLog, 1_260_000),
            (Feature::LongOutages, 1_400_000),
            (Feature::Fragments, 1_406_000),
            (Feature::ImpatientConsumers, 2_001_000),
        ];
        let newest = FEATURES.iter().filter(|(feature, _)| *feature >= Feature::Waiters);
        let newest = newest.map(|(feature, _)| (*feature, 1_500_000));
        let newer = first_seeds.into_iter().chain(newest).filter(|(_, first)| seed < *first);
        let features = newer.fold(Features::from_seed(seed), |features, (feature, _)| features.without(feature));

        assert_eq!(run(seed, features, false).violation, None, "seed {seed}: {fault}");
    }
}
