//! The commands that do work for every key: `dcache bench`, `dcache import` and `dcache export`.
//!
//! They are a crate of their own so that release builds can optimise them and leave the rest of the CLI unoptimised.

pub mod args;
pub mod bench;
pub mod encoding;
pub mod export;
pub mod import;
mod rows;
