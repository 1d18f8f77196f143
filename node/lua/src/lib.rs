//! Lua 5.1 with the libraries that Redis offers to scripts: `cjson`, `cmsgpack`, `struct` and `bit`.
//!
//! This crate builds and links the library that `mlua` calls. It is the stock library, except for `string_hash.h`.
//! Running scripts is the job of `dcache-core`.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod bits;
pub mod error;
pub mod format;
pub mod heap;
pub mod json;
pub mod msgpack;
pub mod pattern;
pub mod structs;
