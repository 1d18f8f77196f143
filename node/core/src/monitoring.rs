//! Request monitoring for operators. Nothing in this module affects the replies that clients receive.
//!
//! - Counters: [`stats`], their recent [`history`], and `memcached`.
//! - Failures: [`lost_keys`] and background [`jobs`].
//! - Timing: `stages`, `held` and `slow`.
//! - Individual requests: `tracer`, `spans` and `audited`.
//! - Sampling: [`usage`].
//!
//! These modules do not depend on the node, which calls them from `node/observe.rs`.

pub(crate) mod audited;
pub(crate) mod held;
pub mod history;
pub mod jobs;
pub mod lost_keys;
pub(crate) mod memcached;
pub mod process;
pub(crate) mod slow;
pub(crate) mod spans;
pub(crate) mod stages;
pub mod stats;
pub(crate) mod tracer;
pub mod usage;
