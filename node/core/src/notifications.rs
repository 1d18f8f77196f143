//! Who is told what without having asked: subscribers ([`pubsub`]), clients that keep copies of keys ([`tracking`]), `MONITOR`
//! ([`monitor`]) and cluster-aware clients ([`topology`]). [`interests`] carries it between nodes, and [`crate::clients::push`] to a client.

pub mod interests;
pub mod monitor;
pub mod pubsub;
pub mod topology;
pub mod tracking;
