//! The record of a round. It prints a summary when the round ends, and the history if the round fails.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Instant;

const REQUESTS_MAX: usize = 60;

pub struct Transcript {
    seed: u64,
    began: Instant,
    episodes: RefCell<Vec<String>>,
    requests: RefCell<VecDeque<String>>,
    counts: RefCell<BTreeMap<&'static str, u64>>,
}

impl Transcript {
    pub fn new(seed: u64) -> Transcript {
        Transcript {
            seed,
            began: Instant::now(),
            episodes: RefCell::default(),
            requests: RefCell::default(),
            counts: RefCell::default(),
        }
    }

    /// Records the start of an episode or an incident.
    pub fn note_episode(&self, text: &str) {
        self.episodes.borrow_mut().push(self.with_time(text));
    }

    pub fn note_request(&self, text: &str) {
        let mut requests = self.requests.borrow_mut();
        if requests.len() == REQUESTS_MAX {
            requests.pop_front();
        }
        requests.push_back(self.with_time(text));
    }

    pub fn count(&self, event: &'static str) {
        *self.counts.borrow_mut().entry(event).or_default() += 1;
    }

    fn with_time(&self, text: &str) -> String {
        format!("{:9.4} {text}", self.began.elapsed().as_secs_f64())
    }
}

impl Drop for Transcript {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("episodes and incidents:\n{}", self.episodes.get_mut().join("\n"));
            println!("last requests:\n{}", self.requests.get_mut().make_contiguous().join("\n"));
            println!("to repeat this round, set DCACHE_LOCKSTEP_SEED={}", self.seed);
        }
        println!("seed {}, {:.0?}: {:?}", self.seed, self.began.elapsed(), self.counts.get_mut());
    }
}
