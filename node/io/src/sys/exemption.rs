//! A temporary exemption of the process's overhead from the node's memory limit.
//!
//! A first import replays an append-only file in a second, temporary engine. If the memory monitor counted that as
//! overhead, the keys that it holds would not fit into the node.

use super::os;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// Number of existing [`Exemption`]s.
static EXEMPTIONS: AtomicUsize = AtomicUsize::new(0);

/// A guard that keeps the process's overhead from lowering the engine's limit.
#[derive(Debug)]
pub struct Exemption(());

impl Exemption {
    /// Begins an exemption, which lasts until the guard is dropped.
    pub fn begin() -> Exemption {
        EXEMPTIONS.fetch_add(1, Relaxed);
        Exemption(())
    }

    /// Returns whether any exemption exists.
    pub fn is_active() -> bool {
        EXEMPTIONS.load(Relaxed) > 0
    }
}

impl Drop for Exemption {
    fn drop(&mut self) {
        // The freed heap would otherwise count as overhead from now on.
        os::trim_heap();
        EXEMPTIONS.fetch_sub(1, Relaxed);
    }
}
