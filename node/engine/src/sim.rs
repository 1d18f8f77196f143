//! A trace simulator that compares the engine's eviction policies with exact reference algorithms, without a server.
//!
//! `trace` parses traces and `shapes` generates them. `exact` implements FIFO, LRU and the offline optimum, `replay`
//! runs a policy on a metadata-only store, and `report` compares the results. The `sim` benchmark is the command-line
//! interface. A node does not use this module.

mod exact;
mod replay;
mod report;
mod shapes;
mod trace;

pub use exact::{Score, fifo, lru, optimum};
pub use replay::{ReplayClock, ReplayResult, replay};
pub use report::ReplayReport;
pub use shapes::WorkloadShape;
pub use trace::{Trace, TraceOp, TraceRequest};
