//! Partitions move between real nodes under clients that know what every key holds. A suite of its own, since its clients take all
//! that a machine has: `tests/README.md` has the command, which uses the release binary.

#![allow(clippy::unwrap_used)]

mod growing;
mod killed;
