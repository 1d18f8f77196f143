//! What time it is for a node, and what nodes tell each other of their clocks. How the times are kept: [`crate::time`].

use super::Node;
use dcache_protocol::NodeId;
use dcache_protocol::clock::ClockReading;
use std::time::Duration;

impl Node {
    /// Entry time: Unix milliseconds that never jump, by which entries expire on all nodes of the cluster. For the engine, and for
    /// whatever is kept; users are told [`Node::wall_ms`].
    pub(crate) fn unix_ms(&self) -> u64 {
        self.time.entry_ms(self.now())
    }

    /// Unix time as users know it, in milliseconds. It jumps when clocks are set.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.time.unix.at(self.unix_ms())
    }

    /// Follows the wall clock where users are told the time.
    ///
    /// A wall clock that is ahead of the monotonic one all at once is also what a virtual machine sees that was paused: no clock of
    /// it went on meanwhile, and others may have taken over what it serves. So its lease has to be granted anew.
    pub(crate) fn check_clocks(&self) {
        if self.time.observe(&self.config.clock).is_some() {
            self.drop_lease();
        }
    }

    /// What this node's clocks say, for a heartbeat.
    pub fn clock_reading(&self) -> ClockReading {
        self.time.reading(self.now(), false)
    }

    /// What Unix time is as far as this node knows, for the answer to a heartbeat.
    pub fn clock_response(&self) -> ClockReading {
        self.time.reading(self.now(), true)
    }

    /// Another node of the cluster says this of its clocks.
    pub fn receive_clock(&self, node: NodeId, reading: &ClockReading) {
        self.time.receive(node, reading, self.now());
    }

    /// The leader of the cluster's metadata answered this to a heartbeat that was sent at that moment.
    pub fn follow_clock(&self, reading: &ClockReading, sent: Duration) {
        self.time.follow(reading, sent, self.now());
    }
}
