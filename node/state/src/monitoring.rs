//! Request monitoring for operators. Nothing in this module affects the replies that clients receive.
//!
//! - Counters: [`stats`], their recent [`history`], and `memcached`.
//! - Failures: [`lost_keys`] and background [`jobs`].
//! - Timing: `stages`, `held` and `slow`.
//! - Individual requests: `tracer`, `spans` and `audited`.
//! - Sampling: [`usage`].
//!
//! These modules do not depend on the node, which calls them from `node/observe.rs`.

pub mod audited;
pub mod held;
pub mod history;
pub mod jobs;
pub mod lost_keys;
pub mod memcached;
pub mod process;
pub mod slow;
pub mod spans;
pub mod stages;
pub mod stats;
pub mod tracer;
pub mod usage;
