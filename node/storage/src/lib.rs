//! The files in which a node stores its keys: immutable partition files, a write log, and one manifest.
//!
//! ```text
//! manifest ─► for each range of slots, an entry:   partition file  +  tails of earlier logs  +  link to the current log
//! ```
//!
//! The [`manifest`] alone says what is stored. A file that it does not list is garbage, and a listed one that is missing
//! is damage. Every change, whether a checkpoint, a flush or a shutdown, takes effect by replacing it, so a crash leaves
//! the state before or the state after.
//!
//! This crate knows nothing of a running node. `persist` in `dcache-node-io` decides when to save and what to load.

pub mod directory;
pub mod file;
pub mod invalidation_log;
mod key;
pub mod manifest;
pub mod migration;
mod overlay;
pub mod seal;
pub mod segment;
mod slot_map;
pub mod space;

pub use directory::Directory;
pub use key::KeySource;
pub use overlay::OverlayDisk;
pub use slot_map::{ALL_SLOTS, SlotMap};

/// The directory with the manifest, the partition files and the write log, inside the data directory.
pub const STORE_DIR: &str = "store";

/// The name of that directory while a Redis dump is being restored in its place.
pub const REPLACED_DIR: &str = "store.replaced";

/// The directory, next to [`STORE_DIR`], for files with keys that were not loaded.
pub const KEPT_DIR: &str = "kept";
