//! The effects of Redis's saves on the rest of the node.

use super::Node;
use super::pause::Pause;
use dcache_state::saves::{SaveState, Saves};
use std::time::Duration;

/// Time after which the pause for a shutdown ends by itself.
const SHUTDOWN_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

impl Node {
    /// Returns the state of Redis's saves.
    #[inline]
    pub fn saves(&self) -> &Saves {
        &self.saves
    }
}

/// Changes the state of the saves, and stops or resumes writes as it then requires.
pub(crate) fn update_saves(node: &Node, change: impl FnOnce(&mut SaveState)) {
    node.saves.update(|state| {
        change(state);
        node.replication.write_log.set_failed_save(state.stops_writes());
    });
}

/// Ends the current save. A successful `result` has the engine's count of changes at its point in time.
pub fn end_save(node: &Node, result: Result<u64, String>) {
    update_saves(node, |state| {
        state.end_save(node.now(), node.wall_ms(), result);

        // The node has become a member of a cluster, whose settings apply instead.
        if node.view().metadata.is_formed() {
            state.settings = None;
            state.saves.has_failed = false;
        }
    });
}

/// Pauses or resumes writes, which the save before a shutdown would miss.
pub fn pause_for_shutdown(node: &Node, is_paused: bool) {
    if !is_paused {
        return node.pause.unpause();
    }

    node.pause.add(None, Pause { until: node.now() + SHUTDOWN_PAUSE_MAX, is_for_all: false });
}
