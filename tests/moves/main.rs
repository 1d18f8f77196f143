//! Partition moves between real nodes, under clients that know the value of every key.
//!
//! This is a separate suite because its clients saturate the machine. The command in `tests/README.md` runs it with the
//! release binary.

#![allow(clippy::unwrap_used)]

mod growing;
mod killed;
mod pipelines;
