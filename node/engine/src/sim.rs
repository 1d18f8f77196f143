//! Policies judged by traces, without a server: the engine's own policies on a store of metadata, and exact references.
//!
//! `trace` reads, `shapes` generates, `exact` holds FIFO, LRU and the optimum, `replay` runs a policy, `report` sets one beside the other. The
//! bench `sim` is all of it at the command line. Nothing of this is used by a node.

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
