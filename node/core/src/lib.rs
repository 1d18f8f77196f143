//! The logic of a cache node, without I/O: sessions, commands, routing and node state.
//!
//! The caller drives this crate through function calls. All workers share one [`Node`]. A worker passes a client's
//! bytes to that client's [`Session`] and writes the output to the socket. The control loop publishes each new version
//! of the metadata, and a timer runs bounded steps of background work. Time comes from the supplied [`Clock`] and
//! randomness from the supplied seed. Nothing in this crate waits for I/O.
//!
//! ```text
//! connection ─ bytes ─► Session::advance ─► bytes | Fanout ─ sub-requests ─► Node::serve_peer on the owning nodes
//! control    ─ Arc<Metadata> ─► Node::publish ─► swaps in a new View; workers load it once per batch
//! timers     ─► Node::maintain (every 10 ms, on each worker) · Node::sample (every second)
//! ```
//!
//! Shared state is synchronized as follows:
//!
//! - Each engine stripe has a lock, which is held for one command.
//! - Requests on several keys take intents, which single-key commands respect.
//! - The view is immutable and is replaced as a whole.
//! - Each counter is written by a single worker.
//! - Client names and background work lists have their own small locks.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod access;
pub mod blocking;
pub mod clients;
pub mod command;
mod commit;
mod config;
pub mod gateway;
pub mod handlers;
mod idle;
mod intent;
mod invalidation;
mod isolation;
pub mod job;
mod lease;
mod memcached;
pub mod monitoring;
mod node;
mod notifications;
pub mod replication;
mod round;
pub mod route;
pub mod saves;
pub mod script;
pub mod session;
mod sub_request;
mod time;
pub mod transaction;
pub mod view;

#[cfg(test)]
mod tests;

pub use blocking::{Blocked, Waited};
pub use clients::listener_kind::ListenerKind;
pub use clients::traced::TraceParent;
pub use config::Config;
pub use dcache_engine::{Class, Relocation};
pub use gateway::admit::Settled;
pub use gateway::{Fanout, FanoutOutcome, Served};
pub use invalidation::Invalidator;
pub use monitoring::audited::Audited;
pub use monitoring::held::HeldRequest;
pub use monitoring::spans::RequestSpan;
pub use monitoring::stages::Stages;
pub use node::{BUSY_TIMEOUT, BusyNodes, Node, PartitionStats, files, key_moves, maxmemory, saving, settings, tuning};
pub use replication::Replicator;
pub use round::RemoteCall;
pub use session::{Advance, Session, Step};
pub use sub_request::{ForwardError, SubRequest};
pub use time::Clock;
pub use view::View;
