//! Cached, encoded topology replies for a view. The encoding is in `handlers/cluster.rs`.

use dcache_protocol::resp::reply::{Reply, Version};
use std::sync::OnceLock;

/// One view's replies to `CLUSTER SLOTS`, `CLUSTER SHARDS` and `CLUSTER NODES`. Each is encoded on first use, because
/// moving partitions creates many views and few of them are queried.
#[derive(Debug, Default)]
pub struct Topology {
    pub slots: Both,
    pub shards: Both,
    pub nodes: OnceLock<String>,
}

/// One reply, encoded in both RESP versions.
#[derive(Debug, Default)]
pub struct Both {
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
