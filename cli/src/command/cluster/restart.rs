//! `dcache cluster restart`: starts a rolling restart. `operation.rs` watches and controls it once it is running.

use super::operation::OperationStages;
use super::{node, plan};
use crate::args::cluster::ClusterRestart;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::{App, is_describing};
use dcache_protocol::operation::{OperationKind, PlanRequest};

pub async fn run(app: &App, args: &ClusterRestart) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Plan (with --dry-run) or Operation", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    let status = control.cluster().await?;
    args.nodes.iter().try_for_each(|name| node::find(&status, name).map(drop))?;
    let stages = OperationStages {
        wanted: PlanRequest { nodes: args.nodes.clone(), ..PlanRequest::of(OperationKind::Restart) },
        joins: args.nodes.is_empty(),
        what: "nodes to restart, one at a time",
        question: "Restart these nodes?",
        is_done: "no nodes to restart",
    };
    stages.run(app, &control, args.dry_run, &args.wait).await
}
