//! Redis and memcached clients on real connections.

mod blocking;
mod bounds;
mod grace;
mod memory;
mod pipelines;
mod pubsub;
mod scripts;
mod tags;
mod transactions;
