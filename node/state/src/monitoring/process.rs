//! The process's memory and CPU usage. The I/O layer measures them, and `INFO` and `MEMORY` show them.

use std::sync::OnceLock;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

/// The latest measurements of the process.
#[derive(Debug, Default)]
pub struct ProcessUsage {
    peak_bytes: AtomicU64,
    /// System and user CPU time, in microseconds.
    cpu_us: [AtomicU64; 2],
    resident_bytes: AtomicU64,
    /// The machine's memory or the process's memory limit, or 0 if unknown.
    system_bytes: AtomicU64,
    buffer_bytes: AtomicU64,
    is_defragmenting: AtomicBool,
    paths: OnceLock<ProcessPaths>,
}

/// The files that the process was started from. A path is empty if it is unknown.
#[derive(Clone, Debug, Default)]
pub struct ProcessPaths {
    /// The absolute path of the binary.
    pub executable: String,
    /// The absolute path of the redis.conf.
    pub config_file: String,
}

impl ProcessUsage {
    /// Records the process's system and user CPU time, for `INFO`.
    pub fn set_cpu_time(&self, system: Duration, user: Duration) {
        for (place, time) in self.cpu_us.iter().zip([system, user]) {
            place.store(u64::try_from(time.as_micros()).unwrap_or(u64::MAX), Relaxed);
        }
    }

    /// Returns the system and user CPU time in seconds.
    pub fn cpu_seconds(&self) -> [f64; 2] {
        self.cpu_us.each_ref().map(|us| us.load(Relaxed) as f64 / 1e6)
    }

    /// Records the amount of memory available to the process, for `INFO`.
    pub fn set_system_memory(&self, bytes: u64) {
        self.system_bytes.store(bytes, Relaxed);
    }

    /// Records the files that the process was started from, for `INFO`. Only the first call has an effect.
    pub fn set_paths(&self, paths: ProcessPaths) {
        let _ = self.paths.set(paths);
    }

    /// Returns the paths that `INFO` reports.
    pub fn paths(&self) -> ProcessPaths {
        self.paths.get().cloned().unwrap_or_default()
    }

    /// Records the process's resident memory and client buffer usage in bytes, for `INFO`. This crate cannot measure
    /// them itself.
    pub fn set_process_memory(&self, resident_bytes: u64, buffer_bytes: u64) {
        self.resident_bytes.store(resident_bytes, Relaxed);
        self.buffer_bytes.store(buffer_bytes, Relaxed);
    }

    /// Returns the process's resident memory.
    pub fn resident_bytes(&self) -> u64 {
        self.resident_bytes.load(Relaxed)
    }

    /// Returns the memory in connection buffers.
    pub fn buffer_bytes(&self) -> u64 {
        self.buffer_bytes.load(Relaxed)
    }

    /// Records whether the heap is being defragmented, for `INFO`.
    pub fn set_defragmenting(&self, is_defragmenting: bool) {
        self.is_defragmenting.store(is_defragmenting, Relaxed);
    }

    /// Returns whether the heap is being defragmented.
    pub fn is_defragmenting(&self) -> bool {
        self.is_defragmenting.load(Relaxed)
    }

    /// Updates the peak memory usage of entries and tables with the current usage `used`, and returns the peak.
    pub fn note_peak(&self, used: u64) -> u64 {
        self.peak_bytes.fetch_max(used, Relaxed).max(used)
    }

    /// Returns the machine's total memory.
    pub fn system_bytes(&self) -> u64 {
        self.system_bytes.load(Relaxed)
    }
}
