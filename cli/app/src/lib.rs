//! The base that every `dcache` command builds on: global flags, output, errors, credentials and connections.
//!
//! The commands themselves are in `cli/src`, `cli/transfer` and `cli/postgres`. Nothing here depends on them.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod app;
pub mod auth;
pub mod candidates;
pub mod confirm;
pub mod error;
pub mod exit;
pub mod flags;
pub mod gateway;
pub mod os;
pub mod output;
pub mod process_title;
pub mod signals;
pub mod verbs;

pub use app::{App, CommandFuture, is_describing, note_dev_build};
