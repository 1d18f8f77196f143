//! Redis and memcached clients on real connections.

mod blocking;
mod bounds;
mod compression;
mod eviction;
mod grace;
mod instants;
mod listeners;
mod memory;
mod pipelines;
mod pubsub;
mod scripts;
mod shared_memory;
mod tags;
mod transactions;
mod volatile;
