//! The thread that trains compression dictionaries and recompresses stored values.

use crate::sys::process;
use dcache_core::Node;
use std::time::Duration;

/// Interval between checks while a namespace is compressed and the node is active, and otherwise.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A variable with which test suites have every string compressed.
const FORCE_VARIABLE: &str = "DCACHE_FORCE_COMPRESSION";

/// Prepares the engine. Call this before it stores a key.
pub fn prepare(core: &Node) {
    core.engine().set_cpu_clock(process::thread_cpu_time);
    if std::env::var_os(FORCE_VARIABLE).is_some_and(|value| value == "1") {
        tracing::warn!("{FORCE_VARIABLE} is set: all strings are compressed, whatever their namespace's setting");
        core.engine().force_compression();
    }
}

/// Runs until the process exits. The thread is parked until a namespace is compressed.
pub fn run(core: &Node) {
    core.engine().register_compression_thread();
    loop {
        while core.compress_step() {}
        let has_dictionaries = core.engine().release_dictionaries();
        match core.engine().compresses() {
            true if !core.is_idle() => std::thread::park_timeout(POLL_INTERVAL),
            false if !has_dictionaries => std::thread::park(),
            _ => std::thread::park_timeout(IDLE_POLL_INTERVAL),
        }
    }
}
