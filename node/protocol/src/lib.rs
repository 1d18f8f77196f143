//! Wire formats and shared types of dcache.
//!
//! - Clients use RESP2 or RESP3 ([`resp`]) on the gateway port and the cluster port.
//! - Operators use JSON over HTTP ([`control`]) on the control API port.
//! - Nodes exchange length-prefixed frames ([`peer`]) on the peer port.
//!
//! The same core types ([`Slot`], [`NodeRecord`], [`NamespaceSpec`], [`PartitionId`]) are used in API requests, the
//! replicated metadata, a worker's view and the dashboard. This crate does no I/O, reads no clock and has no async
//! code. Redis's RDB file format is in the `dcache-rdb` crate.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod address;
pub mod advice;
pub mod apply;
pub mod checks;
pub mod client_errors;
pub mod clock;
pub mod compression;
pub mod control;
pub mod encoding;
pub mod error;
pub mod failure_timeout;
pub mod glob;
pub mod history;
pub mod level;
pub mod log;
pub mod misses;
pub mod names;
pub mod namespace;
pub mod node;
pub mod operation;
pub mod partition;
pub mod peer;
pub mod persist;
pub mod resp;
pub mod role;
pub mod settings;
pub mod size;
pub mod slot;
pub mod snapshot;
pub mod source;
pub mod tag_rule;
pub mod text;
pub mod time;
pub mod tls;
pub mod token;
pub mod trace;
pub mod usage;
pub mod user;

pub use failure_timeout::FailureTimeout;
pub use level::{LEVEL, LEVEL_OLDEST};
pub use namespace::{Consistency, Eviction, EvictionScope, Match, NamespaceSpec, Placement};
pub use node::{Addresses, Incarnation, NodeId, NodeRecord, NodeState, Share};
pub use partition::{Epoch, PartitionId, Seq};
pub use persist::Persist;
pub use role::Role;
pub use slot::{SLOTS, Slot, SlotRange, slot_in, slot_of};

/// The version that this build reports in its banner, in `INFO`, in the control API and to peers.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Redis version that dcache reports to clients.
///
/// Clients enable features based on it. Sidekiq rejects versions below 7.0.0. redis-py supports client-side caching
/// from 7.4.0, which is also the version that added hash field expiry. rueidis switches to `CLUSTER SHARDS` at version
/// 8.
pub const REDIS_VERSION: &str = "7.4.0";
