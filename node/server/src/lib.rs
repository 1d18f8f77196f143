//! The dcache server: startup, shutdown and the control plane. The data plane is in `dcache-node-io`.
//!
//! A module imports only from the modules below it:
//!
//! ```text
//! startup    binds the ports and starts the threads
//! stopped    reads the keys of a stopped node
//! shutdown   signals and the order of a graceful stop
//! http       the control API, metrics and the OpenTelemetry exporter
//! sentinel   the Sentinel port
//! cluster    membership, RPC between nodes, failover and operations
//! config     flags, node.yaml, redis.conf and the data directory
//! ```

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod cluster;
pub mod config;
mod http;
mod sentinel;
mod shutdown;
mod startup;
mod stopped;

use dcache_base::error::ConfigError;

pub use dcache_cluster::disk_recovery::RECOVERY_DELAY;

pub use config::{CheckReport, Config, StartOptions, TlsOptions, check};
pub use dcache_node_io::persist::snapshot;
pub use dcache_node_io::sys::os::holder_of;
pub use dcache_node_io::sys::sockets::is_address_free;
pub use dcache_storage::KeySource;
pub use http::{HttpRoute, control_routes};
pub use startup::{Hooks, ImportRequest, KeyFilter, run};
pub use stopped::SavedKeys;

/// The error with which a node's log ends if its final save has failed.
pub const UNSAVED_KEYS: &str = "the node stopped without saving all keys";

/// An error that prevented a node from starting, or that stopped it.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The configuration is invalid, or a port, file or directory that it names cannot be used.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster rejected this node's request to join.
    #[error(transparent)]
    Refused(ConfigError),
    /// A peer runs an older release that this one cannot run beside.
    #[error(transparent)]
    OlderPeer(ConfigError),
    /// The node failed for any other reason.
    #[error("the node failed: {0:#}")]
    Failed(anyhow::Error),
}

/// The action that the caller must take after a node has stopped gracefully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitAction {
    /// Exit the process.
    Stop,
    /// Re-execute the process, because a restart was requested.
    Restart,
}
