//! A whole node without I/O: sessions, commands, routing, and what a node knows of itself.
//!
//! The world drives it by function calls. [`Node`] is shared by all workers; a worker gives a client's bytes to its
//! [`Session`] and writes what comes out; the control loop publishes each new state of the metadata; a timer has bounded
//! background work done. Time comes from the [`Clock`] it is given, randomness from its seed, and nothing here waits.
//!
//! ```text
//! connection ─ bytes ─► Session::advance ─► bytes | Fanout ─ parts ─► links ─► Node::serve_peer on their owners
//! control    ─ Arc<Metadata> ─► Node::publish ─► one View, swapped; workers load it once a batch
//! timers     ─► Node::maintain (10 ms, every worker its share) · Node::sample (1 s)
//! ```
//!
//! Who owns what: the engine's stripes, each under its lock, held for one command; the view, replaced as a whole; counters,
//! each written by one worker; clients' names and the background work's lists, under small locks of their own.

pub mod access;
pub mod blocking;
pub mod clients;
pub mod command;
pub mod gateway;
pub mod handlers;
mod invalidation;
mod memcached;
pub mod monitoring;
mod node;
mod notifications;
pub mod replication;
pub mod route;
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
pub use gateway::scripts::Settled;
pub use gateway::{Fanout, FanoutOutcome, Served};
pub use monitoring::audited::Audited;
pub use monitoring::held::HeldRequest;
pub use monitoring::spans::RequestSpan;
pub use monitoring::stages::Stages;
pub use node::{Config, Node, PartitionStats};
pub use session::{Advance, Session, Step};
pub use sub_request::{ForwardError, SubRequest};
pub use time::Clock;
pub use view::View;
