//! What a node finds out about its requests, for operators. Nothing here changes what a client is answered.
//!
//! Counted: [`stats`], their recent past in [`history`], and `memcached`. Timed: `stages`, `held`, `slow`. Followed one by one: `tracer`,
//! `spans`, `audited`. Sampled: [`usage`]. Nothing here knows the node; it calls these in `node/observe.rs`.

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
