//! Persistence, snapshots, import and export.

mod aof;
mod import;
mod memcached;
mod old_clusters;
mod old_formats;
mod restart;
mod rows;
mod snapshots;
mod write_log;
