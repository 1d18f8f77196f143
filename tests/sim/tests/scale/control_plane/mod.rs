//! A simulated control plane, light enough to run 1,000 nodes in one process.
//!
//! Every node runs the production metadata log (openraft), metadata, heartbeat machine and repair. Traffic is counted
//! as the frames of the server's own message types. `node.rs` replaces the server's tasks that connect these parts.
//!
//! A message takes 1 or 2 ms and is never lost. Computation, disk writes and connecting take no simulated time, and
//! bandwidth is unlimited. There is no data plane, so replicas are in sync as soon as their primary proposes it. Also
//! left out are TCP and TLS overhead, status queries, the polls of nodes without a lease, and the calls with which
//! `cluster init` identifies, adopts and awaits the nodes.

mod disk;
pub mod layout;
#[path = "../../../../../node/server/src/cluster/rpc/messages.rs"]
mod messages;
mod node;
pub mod traffic;
pub mod world;
