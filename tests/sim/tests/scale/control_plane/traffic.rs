//! Message and byte counters. A request and its response are two messages.

use dcache_protocol::NodeId;
use serde::Serialize;
use std::collections::BTreeMap;

/// Size of the length and the ID that precede each message.
const FRAME_HEADER_BYTES: u64 = 12;

#[derive(Clone, Copy, Debug, Default)]
pub struct Sent {
    pub messages: u64,
    pub bytes: u64,
}

/// The traffic that each node has sent.
#[derive(Debug, Default)]
pub struct Traffic(BTreeMap<NodeId, Sent>);

impl Traffic {
    pub fn record(&mut self, from: NodeId, message: &impl Serialize) {
        let sent = self.0.entry(from).or_default();
        sent.messages += 1;
        sent.bytes += FRAME_HEADER_BYTES + serde_json::to_vec(message).expect("keys are strings").len() as u64;
    }

    /// Returns the traffic of the node that sent the most bytes.
    pub fn busiest(&self) -> Sent {
        self.0.values().copied().max_by_key(|sent| sent.bytes).unwrap_or_default()
    }

    /// Returns the traffic of the median node, by bytes sent.
    pub fn median(&self) -> Sent {
        let mut all: Vec<Sent> = self.0.values().copied().collect();
        all.sort_by_key(|sent| sent.bytes);
        all.get(all.len() / 2).copied().unwrap_or_default()
    }
}
