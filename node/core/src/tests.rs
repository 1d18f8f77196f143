//! The crate's shared test fixture, and its tests of client memory, leases, open requests, request paths, the reply limit
//! and stale-while-revalidate.

mod classes;
mod client_memory;
pub(crate) mod fixture;
mod grace;
mod lease;
mod open_requests;
mod paths;
mod reply_limit;
