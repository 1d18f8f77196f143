//! Host metrics for `dcache doctor`: swap usage, CPU steal time and free disk space.

use crate::sys::os::{self, Ticks};
use crate::sys::process;
use dcache_protocol::control::HostStats;
use dcache_storage::space::free_in;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::time::Duration;

/// Minimum window for measuring CPU steal time. Short bursts are normal on virtual machines.
const STOLEN_OVER: Duration = Duration::from_secs(60);

/// A sampler of host metrics.
pub struct Host {
    data_dir: PathBuf,
    /// The free and the reserved bytes of the data directory's disk, as last sampled.
    disk: Mutex<Option<(u64, u64)>>,
    stolen: Mutex<Stolen>,
}

struct Stolen {
    since: Duration,
    ticks: Option<Ticks>,
    /// Fraction of CPU time that was stolen in the window that ended at `since`.
    share: Option<f64>,
}

impl Host {
    /// Creates a sampler that reports on the disk holding `data_dir`.
    pub fn new(data_dir: PathBuf) -> Host {
        let stolen = Stolen { since: process::monotonic(), ticks: os::machine_ticks(), share: None };
        Host { disk: Mutex::new(free_in(&data_dir)), data_dir, stolen: Mutex::new(stolen) }
    }

    /// Samples the free disk space. Blocks if the disk does not respond.
    pub fn sample_disk(&self) {
        let disk = free_in(&self.data_dir);
        *self.disk.lock() = disk;
    }

    /// Returns the current host metrics. Steal time is `None` until the first window has elapsed.
    pub fn stats(&self) -> HostStats {
        let disk = *self.disk.lock();
        HostStats {
            swapped_bytes: os::swapped_bytes(),
            stolen_share: self.stolen_share(),
            disk_free_bytes: disk.map(|(free, _)| free),
            disk_reserve_bytes: disk.map(|(_, reserve)| reserve),
        }
    }

    fn stolen_share(&self) -> Option<f64> {
        let mut stolen = self.stolen.lock();
        let now = process::monotonic();
        if now.saturating_sub(stolen.since) >= STOLEN_OVER {
            let ticks = os::machine_ticks();
            let share = stolen.ticks.zip(ticks).and_then(|(before, after)| share_between(before, after));
            *stolen = Stolen { since: now, ticks, share };
        }
        stolen.share
    }
}

fn share_between(before: Ticks, after: Ticks) -> Option<f64> {
    let all = after.all.checked_sub(before.all).filter(|all| *all > 0)?;
    Some(after.stolen.checked_sub(before.stolen)? as f64 / all as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stolen_share_covers_the_time_between_readings() {
        let (before, after) = (Ticks { stolen: 50, all: 1000 }, Ticks { stolen: 75, all: 1100 });
        assert_eq!((share_between(before, after), share_between(after, before)), (Some(0.25), None));
    }
}
