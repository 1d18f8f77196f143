//! Commands that report on a running cluster.

pub mod advise;
pub mod bundle;
pub mod doctor;
pub mod errors;
pub mod events;
pub mod key_usage;
pub mod metrics;
pub mod misses;
pub mod slowlog;
pub mod stats;
pub mod top;
pub mod trace;
