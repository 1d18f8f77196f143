//! End-to-end tests of the real binary, grouped by subject. Shared code is in `tests/harness`.

#![allow(clippy::unwrap_used)]

mod cli;
mod clients;
mod cluster;
mod observe;
mod persist;
mod security;
