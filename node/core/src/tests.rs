//! The crate's shared test fixture, and its tests of leases and stale-while-revalidate.

pub(crate) mod fixture;
mod grace;
mod lease;
