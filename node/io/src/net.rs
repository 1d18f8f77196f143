//! Byte streams to clients and other nodes, and the TLS that protects them.

pub mod socket;
pub mod stream;
pub mod tls;
