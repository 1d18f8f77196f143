//! The I/O around `dcache-core`: client connections, links to other nodes, TLS, files and threads.
//!
//! All code that runs for a client request and does I/O is in this crate, which is fully optimised in release builds.
//! The control plane (`dcache-server`) starts it and shares [`state::Shared`] with it. A module imports only from the
//! modules below it:
//!
//! ```text
//! data        workers, client connections, forwarding and replication links
//! state       state shared by all threads
//! persist     partition files, the invalidation log, snapshots
//! net         plain and TLS streams, certificates
//! event_loop  a worker's tasks, sockets and timers
//! telemetry   the log and the audit log
//! sys         the operating system: clocks, threads, timers, sockets
//! ```

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod data;
mod event_loop;
pub mod net;
pub mod persist;
pub mod state;
pub mod sys;
pub mod telemetry;

pub use event_loop::GuestLoop;
