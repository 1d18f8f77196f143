//! The local clusters of this machine: their records on disk, their ports and their processes.

pub mod ports;
pub mod process;
pub mod record;
