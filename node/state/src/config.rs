//! The settings that a node is created with.

use crate::time::Clock;
use dcache_cluster::failover::Member;
use dcache_commands::Renames;
use dcache_protocol::{Incarnation, NodeId};

/// Node settings that are fixed for the lifetime of the process.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's id.
    pub id: NodeId,
    /// Identifies this run of the node's process.
    pub incarnation: Incarnation,
    /// Number of threads that drive sessions. Workers are numbered from 0 to `workers - 1`.
    pub workers: usize,
    /// Number of replication streams to each other node. The receiver applies each stream on one worker.
    pub replication_streams: usize,
    /// The cache's memory limit, including keys and overhead.
    pub memory_bytes: u64,
    /// The size up to which the memory limit follows `CONFIG SET maxmemory`. `None` if the limit is fixed.
    pub memory_ceiling_bytes: Option<u64>,
    /// The commands that clients call by another name, or cannot call.
    pub renames: Renames,
    /// The source of time.
    pub clock: Clock,
    /// Maximum number of connected clients.
    pub clients_max: usize,
    /// Seed for non-cryptographic randomness. Any value is valid.
    pub seed: u64,
    /// A fixed seed for the hash tables, which makes simulations reproducible. A server must not set it, because a
    /// client that knows the seed can choose colliding keys.
    pub hash_seed: Option<u64>,
    /// Fills a buffer with cryptographically secure random bytes.
    pub fill_secret: fn(&mut [u8]),
    /// The operating system's process id, for `INFO`.
    pub process_id: u32,
}

/// Each further stream costs system calls, so there is only one for this many workers.
const WORKERS_PER_STREAM: usize = 4;
const STREAMS_MAX: usize = 8;

impl Config {
    /// Returns the number of replication streams that suits a node with `workers`.
    pub fn streams_for(workers: usize) -> usize {
        workers.div_ceil(WORKERS_PER_STREAM).clamp(1, STREAMS_MAX)
    }

    /// Returns this process's identity in the cluster.
    pub fn member(&self) -> Member {
        Member { node: self.id, incarnation: self.incarnation }
    }
}
