//! What a node finds out about its requests, for operators. Nothing here changes what a client is answered.
//!
//! Counted: [`stats`], and their recent past in [`history`]. Timed: `stages`, `held`, `slow`. Followed one by one: `tracer`, `spans`.
//! Sampled: [`usage`].

pub(crate) mod held;
pub mod history;
pub(crate) mod slow;
pub(crate) mod spans;
pub(crate) mod stages;
pub mod stats;
pub(crate) mod tracer;
pub mod usage;
