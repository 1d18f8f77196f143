//! The data plane: worker threads and the connections that they serve.
//!
//! ```text
//! client ─► accept ─► (tls_acceptor) ─► pool ─► connection ─► reply_queue
//!                                                   ├─► forward            requests for other nodes' keys
//!                                                   ├─► replication_link   writes for replicas
//!                                                   └─► pubsub_link        messages and tracking notifications
//! ```

pub mod accept;
mod api_requests;
pub mod connection;
pub mod dial;
pub mod forward;
pub mod pool;
mod prefetch_batch;
mod pubsub_link;
mod rdb_sync;
pub mod replication_link;
mod reply_queue;
pub mod script_threads;
pub mod tls_acceptor;
pub mod worker;
