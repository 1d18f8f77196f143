//! The interface between the control tasks and the process that runs them.

use dcache_cluster::disk_recovery::StoredPartition;
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_node_io::state::Shared;
use dcache_node_raft::MetadataLog;
use dcache_protocol::control::ApiError;
use dcache_protocol::{Epoch, NodeId};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;

/// Maximum number of partitions that are switched over at once. Writes to a partition pause during its switchover.
const MAX_CONCURRENT_SWITCHOVERS: usize = 64;

/// The result of a committed command. A refused command leaves the metadata unchanged.
pub type Verdict = Result<Epoch, ChangeRefused>;

/// A node's process, and its calls to other nodes.
#[expect(async_fn_in_trait, reason = "the server's futures are `Send`, and the simulator's are not")]
pub trait Host {
    /// Returns the state that all threads share.
    fn shared(&self) -> &Shared;

    /// Returns the state of the control tasks.
    fn control(&self) -> &ControlState;

    /// Returns the metadata log, or `None` on a standalone node.
    fn log(&self) -> Option<MetadataLog>;

    /// Returns this node's view of the leadership.
    fn lead(&self) -> Lead;

    /// Returns the metadata that is in effect on this node.
    fn metadata(&self) -> Arc<Metadata>;

    /// Subscribes to changes of [`Host::metadata`].
    fn watch_metadata(&self) -> watch::Receiver<Arc<Metadata>>;

    /// Returns whether the node can take traffic.
    fn is_ready(&self) -> bool;

    /// Returns whether Sentinel clients may have been sent to this node.
    fn has_sentinel_port(&self) -> bool;

    /// Commits `command`. After an error, it may or may not have been applied.
    async fn commit(&self, command: Command, timeout: Duration) -> Result<Verdict, ApiError>;

    /// Asks `leader` to commit `command`. The error is the reason for which it has not confirmed that.
    async fn forward(&self, leader: NodeId, command: Command, timeout: Duration) -> Result<Verdict, String>;

    /// Returns whether `node` has applied `epoch`, or `None` if it does not respond.
    async fn has_applied(&self, node: NodeId, epoch: Epoch, timeout: Duration) -> Option<bool>;

    /// Returns the partitions that `member` has on disk, or `None` if that process does not report them.
    async fn stored_partitions(&self, member: Member, timeout: Duration) -> Option<Vec<StoredPartition>>;

    /// Asks `node` to call [`crate::failback::fail_back`] for this process. The request may be lost.
    async fn request_failback(&self, node: NodeId, timeout: Duration);
}

/// The state that the control tasks share.
#[derive(Debug)]
pub struct ControlState {
    /// Set when the process is about to exit and has stopped renewing its lease.
    pub is_leaving: AtomicBool,
    /// Set while other nodes may be serving partitions that should fail back to this node.
    pub wants_failback: AtomicBool,
    /// Maximum number of partitions that a switchover takes at once.
    pub switchover_batch: usize,
}

impl Default for ControlState {
    fn default() -> ControlState {
        ControlState {
            is_leaving: AtomicBool::new(false),
            wants_failback: AtomicBool::new(true),
            switchover_batch: MAX_CONCURRENT_SWITCHOVERS,
        }
    }
}

/// This node's view of the metadata log's leadership.
#[derive(Clone, Debug, Default)]
pub struct Lead {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// Whether the metadata log has a quorum and can commit changes, as far as this node knows.
    pub quorum: bool,
    /// The nodes that vote.
    pub voters: Vec<NodeId>,
}
