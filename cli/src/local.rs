//! The local clusters of this machine: their records on disk and their processes.

pub mod process;
pub mod record;
