//! Tests of the engine through its public API, built as one binary.

#![cfg_attr(not(feature = "volume"), allow(dead_code, unused_imports, reason = "the volume tests use the rest"))]
#![allow(clippy::unwrap_used)]

mod cached;
mod collections;
mod compression;
mod curve;
mod grace;
mod held;
mod history;
mod inspect;
mod journal;
mod large;
mod misses;
mod model;
mod parts;
mod promises;
mod protected;
mod records;
mod tags;
