//! Who is told what without having asked: subscribers ([`pubsub`]), clients that keep copies of keys ([`tracking`]), `MONITOR`
//! ([`monitor`]) and cluster-aware clients ([`news`]). [`interests`] carries it between nodes, and [`crate::clients::push`] to a client.

pub mod interests;
pub mod monitor;
pub mod news;
pub mod pubsub;
pub mod tracking;
