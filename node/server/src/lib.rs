//! The dcache server: startup, shutdown and the control plane. The data plane is in `dcache-node-io`.
//!
//! A module imports only from the modules below it:
//!
//! ```text
//! startup    binds the ports and starts the threads
//! shutdown   signals and the order of a graceful stop
//! http       the control API, metrics and the OpenTelemetry exporter
//! cluster    membership, RPC between nodes, failover and operations
//! config     flags, node.yaml and the data directory
//! ```

mod cluster;
pub mod config;
mod http;
mod shutdown;
mod startup;

/// The command table, from which the CLI generates documentation.
pub use dcache_core::command as commands;

pub use config::yaml::load_yaml;
pub use config::{CheckReport, Config, StartOptions, TlsOptions, check};
pub use dcache_node_io::error::ConfigError;
pub use dcache_node_io::persist::{KeySource, snapshot};
pub use dcache_node_io::sys::os::holder_of;
pub use dcache_node_io::sys::paths::expand_dir;
pub use dcache_node_io::sys::sockets::is_address_free;
pub use dcache_node_io::sys::xdg;
pub use http::{HttpRoute, control_routes};
pub use startup::run;

/// Why a node did not start or run.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The cluster that it is to join does not let it in.
    #[error(transparent)]
    Refused(ConfigError),
    #[error("the node failed: {0:#}")]
    Failed(anyhow::Error),
}

/// How a node ended in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExitAction {
    Stop,
    /// It was asked to start again, which the caller has to see to.
    Restart,
}
