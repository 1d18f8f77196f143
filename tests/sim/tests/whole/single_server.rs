//! One standalone node with a write log or with Redis's saves, on a disk that fails.
//!
//! Clients write between the disk's operations, so also in the middle of checkpoints. The process is killed or loses
//! power at any of them, and sometimes in the middle of a request. After each restart, the keys must be in a state that
//! existed, and that is no older than the settings promise.

mod busy_disk;
mod history;
mod server;
#[cfg(feature = "sweeps")]
mod sweep;

use crate::volume::Volume;
use dcache_sim::random::Random;
use history::History;
use parking_lot::Mutex;
use server::Server;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// Number of processes in one run, and of steps in each.
const PROCESSES: u64 = 5;
const STEPS_MAX: u64 = 40;

/// Time for which an eventual namespace may keep a write unsynced.
const UNSYNCED_MAX: Duration = Duration::from_secs(2);

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The settings of the default namespace, by their names in Redis.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Save,
    EverySecond,
    Always,
}

/// The state of a run that outlives its processes.
struct Run {
    mode: Mode,
    random: RefCell<Random>,
    volume: Arc<Mutex<Volume>>,
    history: RefCell<History>,
}

/// The counts of one run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub acknowledged: usize,
    pub power_failures: usize,
}

impl Run {
    fn chance(&self, per_mille: u64) -> bool {
        self.random.borrow_mut().chance(per_mille)
    }

    fn within(&self, range: std::ops::Range<u64>) -> u64 {
        self.random.borrow_mut().within(range)
    }

    /// Prints an event and the files, if `DCACHE_SIM_TRACE` is set.
    fn trace(&self, event: &str) {
        if std::env::var_os("DCACHE_SIM_TRACE").is_some() {
            let files = self.volume.lock().contents().into_iter();
            let files: Vec<_> = files.map(|(path, bytes)| format!("{}:{}", path.display(), bytes.len())).collect();
            eprintln!("{:?} {event} {}", NOW.get(), files.join(" ").replace("/data/store/", ""));
        }
    }

    fn has_disk_stopped(&self) -> bool {
        self.volume.lock().changes_left == Some(0)
    }
}

/// Runs one seed. The error describes the first violation.
pub fn run(seed: u64) -> Result<Outcome, String> {
    NOW.set(Duration::from_secs(1));
    let mode = [Mode::Save, Mode::EverySecond, Mode::Always][(seed % 3) as usize];
    let random = RefCell::new(Random::new(seed));
    let run = Rc::new(Run { mode, random, volume: Arc::default(), history: RefCell::default() });

    let mut outcome = Outcome::default();
    let mut oldest = 0;

    for process in 1..=PROCESSES {
        run.trace(&format!("process {process} starts"));
        let violation = |why| format!("seed {seed}, {mode:?}, process {process}: {why}");
        let server = Server::start(&run, process).map_err(violation)?;
        let recovered = server.read_keys();
        let restarted = run.history.borrow_mut().restart(recovered, oldest);
        restarted.map_err(violation)?;

        for _ in 0..run.within(0..STEPS_MAX) {
            step(&run, &server);
            if run.has_disk_stopped() && !repair_disk(&run, &server) {
                break;
            }
        }

        if run.chance(150) && server.stop() {
            run.history.borrow_mut().all_durable();
        }
        server.kill();

        let history = run.history.borrow();
        outcome.acknowledged += history.acknowledged.len();
        oldest = history.survives_crash;

        if run.chance(500) {
            run.volume.lock().lose_power_unordered(&mut run.random.borrow_mut());
            run.trace("the power has failed");
            outcome.power_failures += 1;
            oldest = history.survives_power_failure(mode, NOW.get());
        }
        NOW.set(NOW.get() + Duration::from_millis(run.within(0..3000)));
    }
    Ok(outcome)
}

fn step(run: &Run, server: &Server) {
    server.begin_interleaving();

    match run.within(0..100) {
        0..55 => server.write(),
        55..70 => server.append_to_log(),
        70..85 => server.pass(Duration::from_millis(run.within(1..600))),
        85..95 => server.checkpoint(),
        _ => run.volume.lock().changes_left = Some(run.random.borrow_mut().within(0..30)),
    }
    server.collect_replies();
}

/// Sometimes makes a disk that has stopped work again. Returns `false` if the process must crash instead.
fn repair_disk(run: &Run, server: &Server) -> bool {
    if run.chance(600) {
        return false;
    }

    // These are refused, or get an error for a reply.
    for _ in 0..run.within(0..3) {
        server.write();
        server.append_to_log();
        server.collect_replies();
    }

    run.volume.lock().changes_left = None;
    for _ in 0..3 {
        server.pass(Duration::from_millis(600));
    }
    assert!(server.takes_writes(), "the node recovers from a disk failure");
    true
}

#[test]
fn single_server_recovers_a_recent_state() {
    let outcomes: Vec<Outcome> =
        (1..=dcache_test_size::sized(3, 9)).map(|seed| run(seed).expect("no violation")).collect();

    assert!(outcomes.iter().map(|outcome| outcome.acknowledged).sum::<usize>() > 20, "too little happened");
    assert!(outcomes.iter().any(|outcome| outcome.power_failures > 0), "the power never failed");
}
