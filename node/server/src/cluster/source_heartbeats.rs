//! The heartbeats that this node has received from the followers of sources.
//!
//! They stay out of the metadata log, where each would advance the epoch. The cluster's status collects them from all nodes.

use dcache_cluster::metadata::Metadata;
use dcache_protocol::source::{Heartbeat, ReceivedHeartbeat};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Instant;

/// Maximum number of followers that are remembered for each source.
const FOLLOWERS_MAX: usize = 8;

/// The latest heartbeat of each follower, oldest first, by source.
#[derive(Debug, Default)]
pub struct SourceHeartbeats(Mutex<BTreeMap<String, Vec<(Instant, Heartbeat)>>>);

impl SourceHeartbeats {
    /// Records a heartbeat, and forgets those of the sources that `metadata` no longer has.
    pub fn record(&self, metadata: &Metadata, source: &str, heartbeat: Heartbeat) {
        let mut sources = self.0.lock();

        let followers = sources.entry(source.into()).or_default();
        followers.retain(|(_, known)| known.follower != heartbeat.follower);
        if followers.len() == FOLLOWERS_MAX {
            followers.remove(0);
        }
        followers.push((Instant::now(), heartbeat));

        sources.retain(|name, _| metadata.sources.contains_key(name));
    }

    /// Returns the heartbeats with their ages.
    pub fn report(&self) -> Vec<ReceivedHeartbeat> {
        let mut report = Vec::new();

        for (source, followers) in self.0.lock().iter() {
            for (received_at, heartbeat) in followers {
                let age_ms = received_at.elapsed().as_millis() as u64;
                report.push(ReceivedHeartbeat { source: source.clone(), age_ms, heartbeat: heartbeat.clone() });
            }
        }
        report
    }
}
