//! End-to-end tests of the real binary, grouped by subject. Shared code is in `tests/harness`.

#![cfg_attr(not(feature = "volume"), allow(dead_code, unused_imports, reason = "the volume tests use the rest"))]
#![allow(clippy::unwrap_used)]

mod cli;
mod clients;
mod cluster;
mod observe;
mod persist;
mod security;
