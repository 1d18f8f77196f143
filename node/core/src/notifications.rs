//! Server-initiated messages to clients.
//!
//! The recipients are subscribers ([`pubsub`]), clients that use client-side caching ([`tracking`]), `MONITOR` clients
//! ([`monitor`]) and cluster-aware clients ([`topology`]). [`interests`] carries notifications between nodes, and
//! [`crate::clients::push`] queues them for a client.

pub mod interests;
pub mod monitor;
pub mod pubsub;
pub mod topology;
pub mod tracking;
