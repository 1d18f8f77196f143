//! What the machine does to a node, for `dcache doctor`: memory in swap, processor time that goes to other guests, a disk that fills.

use crate::persist::folder::free_in;
use crate::sys::process;
use dcache_protocol::control::HostFigures;
use parking_lot::Mutex;
use std::path::PathBuf;
use std::time::Duration;

/// Stolen time is told of at least this long: short bursts are usual on virtual machines.
const STOLEN_OVER: Duration = Duration::from_secs(60);

pub struct Host {
    data_dir: PathBuf,
    stolen: Mutex<Stolen>,
}

struct Stolen {
    since: Duration,
    ticks: Option<Ticks>,
    /// Of the stretch that ended at `since`.
    share: Option<f64>,
}

/// Of all processors since the machine's start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ticks {
    stolen: u64,
    all: u64,
}

impl Host {
    pub fn new(data_dir: PathBuf) -> Host {
        let stolen = Stolen { since: process::monotonic(), ticks: ticks_in(&read("/proc/stat")), share: None };
        Host { data_dir, stolen: Mutex::new(stolen) }
    }

    pub fn figures(&self) -> HostFigures {
        let disk = free_in(&self.data_dir);
        HostFigures {
            swapped_bytes: swapped_in(&read("/proc/self/status")),
            stolen_share: self.stolen_share(),
            disk_free_bytes: disk.map(|(free, _)| free),
            disk_reserve_bytes: disk.map(|(_, reserve)| reserve),
        }
    }

    fn stolen_share(&self) -> Option<f64> {
        let (mut stolen, now) = (self.stolen.lock(), process::monotonic());
        if now.saturating_sub(stolen.since) >= STOLEN_OVER {
            let ticks = ticks_in(&read("/proc/stat"));
            let share = stolen.ticks.zip(ticks).and_then(|(before, after)| share_between(before, after));
            *stolen = Stolen { since: now, ticks, share };
        }
        stolen.share
    }
}

/// Empty where the system has no such file.
fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

fn swapped_in(status: &str) -> Option<u64> {
    let kib = status.lines().find_map(|line| line.strip_prefix("VmSwap:"))?.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// The eighth figure is stolen time; those behind it are parts of the first two.
fn ticks_in(stat: &str) -> Option<Ticks> {
    let figures = stat.lines().next()?.strip_prefix("cpu ")?.split_whitespace().take(8);
    let figures: Vec<u64> = figures.map_while(|figure| figure.parse().ok()).collect();
    Some(Ticks { stolen: *figures.get(7)?, all: figures.iter().sum() })
}

fn share_between(before: Ticks, after: Ticks) -> Option<f64> {
    let all = after.all.checked_sub(before.all).filter(|all| *all > 0)?;
    Some(after.stolen.checked_sub(before.stolen)? as f64 / all as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_read_as_the_kernel_writes_them_and_are_none_elsewhere() {
        assert_eq!(swapped_in("VmRSS:\t  900 kB\nVmSwap:\t    2048 kB\n"), Some(2 << 20));
        let before = ticks_in("cpu  100 0 50 800 0 0 0 50 70 0\ncpu0 1 2 3 4 5 6 7 8\n").expect("ticks");
        let after = ticks_in("cpu  150 0 50 825 0 0 0 75 99 0\n").expect("ticks");
        assert_eq!((share_between(before, after), share_between(after, before)), (Some(0.25), None));
        assert_eq!((swapped_in(""), ticks_in(""), ticks_in("cpu  1 2 3 4\n")), (None, None, None));
    }
}
