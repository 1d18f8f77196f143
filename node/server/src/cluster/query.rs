//! Requests that one node sends to all nodes and merges: status, key usage, logs and reloads.

pub mod logs;
pub mod reload;
pub mod status;
pub mod usage;
