//! What a view answers to clients that ask for the topology, kept encoded. How it is written: `handlers/cluster.rs`.

use dcache_protocol::resp::reply::{Reply, Version};
use std::sync::OnceLock;

/// The three topology answers of one view, each encoded when it is first asked for: while partitions move there are many views,
/// and few that anybody asks.
#[derive(Debug, Default)]
pub(crate) struct Topology {
    pub slots: Both,
    pub shards: Both,
    pub nodes: OnceLock<String>,
}

/// The same answer in both protocol versions.
#[derive(Debug, Default)]
pub(crate) struct Both {
    resp2: OnceLock<Vec<u8>>,
    resp3: OnceLock<Vec<u8>>,
}

impl Both {
    pub fn of(&self, version: Version, write: impl FnOnce(&mut Reply<'_>)) -> &[u8] {
        let encoded = match version {
            Version::Resp2 => &self.resp2,
            Version::Resp3 => &self.resp3,
        };
        encoded.get_or_init(|| {
            let mut bytes = Vec::new();
            write(&mut Reply::new(&mut bytes, version));
            bytes
        })
    }
}
