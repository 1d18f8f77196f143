//! Code shared by the simulators in `tests/`. The process tests use the linearizability checker too.

pub mod linearizable;
pub mod random;
