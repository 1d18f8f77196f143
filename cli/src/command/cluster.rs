//! Commands that operate nodes and clusters.

pub mod apply;
pub mod discard_files;
pub mod init;
pub mod layout;
pub mod local;
pub mod logs;
pub mod membership;
pub mod namespace;
pub mod node;
pub mod operation;
pub mod pin;
pub mod plan;
pub mod rebalance;
pub mod recover;
pub mod redis_server;
pub mod restart;
pub mod secure;
pub mod snapshot;
pub mod spec_files;
pub mod status;
pub mod upgrade;
