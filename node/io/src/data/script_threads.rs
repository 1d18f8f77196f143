//! The thread pool that runs Lua scripts.
//!
//! Each thread has its own Lua state and sleeps until a job is submitted. `dcache-core` decides which jobs run and in
//! what order.
//!
//! The sleeping thread with the lowest index is woken first. The same few threads therefore do most of the work, and
//! the others never create a Lua state.

use crate::state::Shared;
use dcache_core::script::{LuaVm, Outside, STACK_BYTES, THREADS_MAX};
use parking_lot::{Condvar, Mutex};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

#[derive(Default)]
struct ParkedThreads {
    sleepers: Mutex<Sleepers>,
    bells: [Condvar; THREADS_MAX],
}

#[derive(Default)]
struct Sleepers {
    asleep: BTreeSet<usize>,
    /// Number of wake-ups that found no sleeping thread. A thread that is about to sleep consumes one and stays awake.
    calls: usize,
}

impl ParkedThreads {
    fn wake_one(&self) {
        let mut sleepers = self.sleepers.lock();
        match sleepers.asleep.pop_first() {
            Some(first) => drop(self.bells[first].notify_one()),
            None => sleepers.calls += 1,
        }
    }

    fn sleep(&self, index: usize) {
        let mut sleepers = self.sleepers.lock();
        if sleepers.calls > 0 {
            sleepers.calls -= 1;
            return;
        }
        sleepers.asleep.insert(index);
        while sleepers.asleep.contains(&index) {
            self.bells[index].wait(&mut sleepers);
        }
    }
}

/// Starts the script threads. They are never joined, because a script might not terminate.
pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let parked = Arc::new(ParkedThreads::default());
    let waker = parked.clone();
    shared.core.scripts().on_work(Arc::new(move || waker.wake_one()));

    for index in 0..THREADS_MAX {
        let shared = shared.clone();
        let parked = parked.clone();
        let thread = std::thread::Builder::new().name(format!("script-{index}")).stack_size(STACK_BYTES);
        thread.spawn(move || run(&shared, index, &parked))?;
    }
    Ok(())
}

/// The host functions that every script machine uses to sleep and to log.
pub const OUTSIDE: Outside = Outside { pause: std::thread::park_timeout, log };

fn run(shared: &Arc<Shared>, index: usize, parked: &ParkedThreads) {
    let mut machine = LuaVm::new(&shared.core, index, OUTSIDE);
    loop {
        parked.sleep(index);
        while shared.watchdog.watch_script(index, || machine.run_next()) {
            flush_if_awaited(shared);
        }
    }
}

/// Sends a script's writes to the replicas if a client waits for them. Any other flush is left to the worker that sends
/// the reply.
pub fn flush_if_awaited(shared: &Shared) {
    let replication = shared.core.replication();
    if replication.has_changed() && replication.is_awaited() {
        shared.replication_links.flush(&shared.core);
    }
}

/// Logs a message from a script's `redis.log` call.
fn log(level: u8, text: &[u8]) {
    let text = String::from_utf8_lossy(text);
    match level {
        0 => tracing::trace!("script: {text}"),
        1 => tracing::debug!("script: {text}"),
        2 => tracing::info!("script: {text}"),
        _ => tracing::warn!("script: {text}"),
    }
}
