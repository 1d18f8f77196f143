//! What this machine knows about its local clusters: their records on disk and their processes.

pub mod process;
pub mod record;
