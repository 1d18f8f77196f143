//! The tests that need whole nodes and belong to no single module, and their fixture.

pub(crate) mod fixture;
pub(crate) mod transcript;

mod classes;
mod client_memory;
mod clocks;
mod disk_recovery;
mod dumps;
mod failed_saves;
mod grace;
mod invalidation;
mod lease;
mod lookup;
mod notifications;
mod open_requests;
mod paths;
mod renames;
mod replies;
mod reply_limit;
mod spans;
mod topology;
mod tracer;
