//! `dcache source`: invalidates cached values when rows change in PostgreSQL.
//!
//! ```text
//! slot ─► decode ─► fill the templates ─► wait until the commit is visible ─► POST /v1/invalidate ─► confirm the slot
//! ```
//!
//! PostgreSQL streams a commit before other sessions can see it. A reader that missed in between would cache the old row
//! again, so the follower waits. The namespace's fill guard stops the readers that missed before the invalidation.
//!
//! The follower is a process of its own, so nodes get no database password and decode no rows.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod args;
mod check;
mod file;
mod follower;
mod manage;
mod postgres;

use args::SourceVerb;
use dcache_app::App;
use dcache_app::CommandFuture;

/// Runs a `dcache source` command.
pub fn run(app: &App, verb: SourceVerb) -> CommandFuture<'_> {
    Box::pin(async move {
        match verb {
            SourceVerb::Check(args) => check::command(app, &args.file).await,
            SourceVerb::Run(args) => follower::command(app, &args.file).await,
            SourceVerb::List => manage::list(app).await,
            SourceVerb::Delete(args) => manage::delete(app, &args).await,
        }
    })
}
