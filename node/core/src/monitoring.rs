//! Request monitoring for operators. Nothing in this module affects the replies that clients receive.
//!
//! - Counters: [`stats`], their recent [`history`], and `memcached`.
//! - Timing: `stages`, `held` and `slow`.
//! - Individual requests: `tracer`, `spans` and `audited`.
//! - Sampling: [`usage`].
//!
//! These modules do not depend on the node, which calls them from `node/observe.rs`.

pub(crate) mod audited;
pub(crate) mod held;
pub mod history;
pub(crate) mod memcached;
pub(crate) mod slow;
pub(crate) mod spans;
pub(crate) mod stages;
pub mod stats;
pub(crate) mod tracer;
pub mod usage;
