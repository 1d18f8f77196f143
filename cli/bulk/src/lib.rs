//! The commands that do work for every key: `dcache bench`, `import`, `export` and `source`.
//!
//! They are a crate of their own so that release builds can optimise them and leave the rest of the CLI unoptimised.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod args;
pub mod bench;
pub mod encoding;
pub mod export;
pub mod import;
mod rows;
pub mod source;

use dcache_app::error::Result;
use dcache_app::exit::Exit;
use std::pin::Pin;

/// A running command.
///
/// The entry points return boxed futures because the body of an `async fn` is compiled in the crate that polls it, and
/// the CLI crate is not optimised.
pub type CommandFuture<'a> = Pin<Box<dyn Future<Output = Result<Exit>> + 'a>>;
