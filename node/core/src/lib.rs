//! The logic of a cache node, without I/O: sessions, commands, routing and node state.
//!
//! The caller drives this crate through function calls. All workers share one [`Node`]. A worker passes a client's
//! bytes to that client's [`Session`] and writes the output to the socket. The control loop publishes each new version
//! of the metadata, and a timer runs bounded steps of background work. Time comes from the supplied [`Clock`] and
//! randomness from the supplied seed. Nothing in this crate waits for I/O.
//!
//! ```text
//! connection ─ bytes ─► Session::advance ─► bytes | PendingReply ─ sub-requests ─► Node::serve_peer on the owning nodes
//! control    ─ Arc<Metadata> ─► Node::publish ─► swaps in a new View; workers load it once per batch
//! timers     ─► Node::maintain (every 10 ms, on each worker) · Node::sample (every second)
//! ```
//!
//! Shared state is synchronized as follows:
//!
//! - Each engine stripe has a mutex, which is held for one command.
//! - Requests on several keys take key locks, which single-key commands respect.
//! - The view is immutable and is replaced as a whole.
//! - Each counter is written by a single worker.
//! - Client names and background work lists have their own mutexes.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod blocking;
pub mod gateway;
pub mod handlers;
mod isolation;
pub mod job;
mod memcached;
mod node;
mod round;
pub mod route;
pub mod script;
pub mod session;
mod strategy;
pub mod transaction;
mod write_scope;

#[cfg(test)]
mod tests;

pub use blocking::{Blocked, Waited};
pub use dcache_engine::{Class, Relocation};
pub use dcache_replication::Replicator;
pub use dcache_replication::invalidation::Invalidator;
pub use dcache_state::clients::listener_kind::ListenerKind;
pub use dcache_state::clients::traced::TraceParent;
pub use dcache_state::config::Config;
pub use dcache_state::monitoring::audited::Audited;
pub use dcache_state::monitoring::held::HeldRequest;
pub use dcache_state::monitoring::spans::RequestSpan;
pub use dcache_state::monitoring::stages::Stages;
pub use dcache_state::sub_request::{ForwardError, SubRequest};
pub use dcache_state::time::Clock;
pub use dcache_state::view::View;
pub use gateway::admit::Settled;
pub use gateway::{PendingReply, ReplyOutcome, Served};
pub use handlers::sync::FileRequest;
pub use node::{BUSY_TIMEOUT, BusyNodes, Node, PartitionStats, files, key_moves, maxmemory, saving, settings, tuning};
pub use round::RemoteCall;
pub use session::{Advance, Session, Step};
