//! `dcache import` and `dcache export`: move keys between a cluster and files or Redis servers.
//!
//! They do work for every key, so release builds optimise this crate more than the rest of the CLI.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod args;
pub mod encoding;
pub mod export;
pub mod frozen;
pub mod import;
mod rows;
