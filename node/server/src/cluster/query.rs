//! Queries that one node sends to every node, merging the responses: status, key usage, logs and certificate reloads.

pub mod logs;
pub mod reload;
pub mod status;
pub mod usage;
