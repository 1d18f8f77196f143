//! Limits the distinct tags that a source invalidates in a minute, because every node must remember each of them.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::time::{Duration, Instant};

/// A quarter of the smallest tag table.
pub const TAGS_PER_WINDOW: usize = 16_000;

const WINDOW: Duration = Duration::from_secs(60);

/// The hashes of the tags that were first invalidated within the window.
#[derive(Default)]
pub struct TagBudget {
    hasher: RandomState,
    hashes: HashSet<u64>,
    oldest_first: VecDeque<(Instant, u64)>,
}

impl TagBudget {
    /// Returns the number of further tags that may be invalidated.
    pub fn left(&self) -> usize {
        TAGS_PER_WINDOW.saturating_sub(self.hashes.len())
    }

    /// Returns whether `tag` has been counted already, so that repeating it costs nothing.
    pub fn has(&self, tag: &str) -> bool {
        self.hashes.contains(&self.hasher.hash_one(tag))
    }

    pub fn spend(&mut self, tag: &str, now: Instant) {
        let hash = self.hasher.hash_one(tag);
        if self.hashes.insert(hash) {
            self.oldest_first.push_back((now, hash));
        }
    }

    /// Forgets the tags that have left the window.
    pub fn expire(&mut self, now: Instant) {
        while let Some((_, hash)) = self.oldest_first.pop_front_if(|(at, _)| now >= *at + WINDOW) {
            self.hashes.remove(&hash);
        }
    }
}
