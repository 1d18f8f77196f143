//! The files of snapshots: writing, listing, verifying and reading them, in directories and in S3 buckets.
//!
//! `part.rs` defines the format of a file, and `catalog.rs` handles whole snapshots. `writer.rs` does a node's share of a
//! snapshot operation, and `opened.rs` reads a snapshot without a running node. Every function may block indefinitely, so
//! a node calls them on threads of their own, and holds no lock meanwhile.

mod catalog;
mod loaded;
mod opened;
mod part;
mod writer;

pub use catalog::{Listed, list, prune, remove, write_manifest};
pub use dcache_archive as archive;
pub use dcache_core::Class;
pub use loaded::LoadedSnapshot;
pub use opened::{CheckedFile, FileItem, Opened, SnapshotError};
pub use part::{PartKey, PartWriter};
pub use writer::SnapshotHost;
