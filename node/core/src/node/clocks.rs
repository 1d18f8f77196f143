//! A node's current time, and the exchange of clock readings between nodes. See [`dcache_state::time`] for the design.

use super::Node;
use dcache_protocol::NodeId;
use dcache_protocol::clock::ClockReading;
use std::time::Duration;

impl Node {
    /// Returns entry time: Unix milliseconds that never jump, by which entries expire on all nodes. Use it for the
    /// engine and for stored timestamps, and use [`Node::wall_ms`] for times shown to users.
    pub(crate) fn unix_ms(&self) -> u64 {
        self.time.entry_ms(self.now())
    }

    /// Returns Unix time in milliseconds, as shown to users. It jumps when wall clocks are changed.
    pub(crate) fn wall_ms(&self) -> u64 {
        self.time.unix.at(self.unix_ms())
    }

    /// Returns the clock reading to send in a heartbeat.
    pub fn clock_reading(&self) -> ClockReading {
        self.time.reading(self.now(), false)
    }

    /// Returns the clock reading, with the cluster's Unix time, to send in a heartbeat response.
    pub fn clock_response(&self) -> ClockReading {
        self.time.reading(self.now(), true)
    }

    /// Processes the clock reading in a heartbeat from `node`.
    pub fn receive_clock(&self, node: NodeId, reading: &ClockReading) {
        self.time.receive(node, reading, self.now());
    }

    /// Adjusts to the clock reading in the metadata leader's response to a heartbeat that was sent at `sent`.
    pub fn follow_clock(&self, reading: &ClockReading, sent: Duration) {
        self.time.follow(reading, sent, self.now());
    }
}
