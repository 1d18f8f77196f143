//! Code shared by the two simulators in `tests/`. The process tests use the linearizability checker too.

pub mod linearizable;
pub mod random;
