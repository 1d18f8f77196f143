//! The control tasks of a node: proposals, repair, switchover, failback and leaving the cluster.
//!
//! The tasks reach their process and the other nodes only through a [`Host`], and spawn nothing, so the server and the
//! simulator run the same code. Most decisions are made by the state machines in `dcache_cluster`.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod failback;
mod host;
pub mod leave;
pub mod proposals;
mod repair;
pub mod switchover;

pub use host::{ControlState, Host, Lead, Verdict};

/// Runs the node's periodic control tasks. Never returns.
pub async fn run(host: &impl Host) {
    tokio::join!(biased; proposals::run(host), repair::run(host), failback::run(host));
}
