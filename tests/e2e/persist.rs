//! Persistence, snapshots, import and export.

mod import;
mod old_formats;
mod restart;
mod rows;
mod snapshots;
