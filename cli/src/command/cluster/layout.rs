//! `dcache cluster replicas|zone`: changes the replica count or a node's zone, and moves partitions to match.

use super::membership::{carry_out, describe_plan};
use super::{node, operation};
use crate::args::layout::{ClusterReplicas, ClusterZone};
use crate::args::operation::StartFlags;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::clean;
use dcache_app::{App, is_describing};
use dcache_protocol::control::ClusterStatus;
use dcache_protocol::operation::{OperationKind, PlanRequest};

pub async fn replicas(app: &App, args: &ClusterReplicas) -> Result<Exit> {
    let wanted = PlanRequest { to: Some(args.count.to_string()), ..PlanRequest::of(OperationKind::Replicas) };
    change(app, wanted, &args.start, "the replica count", |status| Ok(status.replicas.to_string())).await
}

pub async fn zone(app: &App, args: &ClusterZone) -> Result<Exit> {
    let nodes = vec![args.node.clone()];
    let to = Some(args.zone.clone());
    let wanted = PlanRequest { nodes, to, ..PlanRequest::of(OperationKind::Zone) };
    let subject = format!("the zone of {}", clean(&args.node));
    change(app, wanted, &args.start, &subject, |status| Ok(node::find(status, &args.node)?.zone.clone())).await
}

/// Fails if the cluster is below the protocol level `needed`. An older node could only report an unknown request.
pub fn require_level(status: &ClusterStatus, needed: u16) -> Result<()> {
    if status.level >= needed {
        return Ok(());
    }
    Err(CliError::new(Exit::Conflict, "this command is unavailable until all nodes are upgraded")
        .why(format!("it requires protocol level {needed}, but the cluster is at level {}", status.level))
        .hint("list the nodes' versions: dcache node list -o wide"))
}

/// Runs the operation that changes `subject`, whose value `current` reads from the status.
async fn change(
    app: &App,
    wanted: PlanRequest,
    flags: &StartFlags,
    subject: &str,
    current: impl Fn(&ClusterStatus) -> Result<String>,
) -> Result<Exit> {
    if is_describing(app) {
        return describe_plan(app);
    }

    let control = app.control()?;
    let status = control.cluster().await?;

    let from = clean(&current(&status)?);
    let to = clean(wanted.to.as_deref().unwrap_or_default());
    let running = operation::in_progress(&control).await?;
    match &running {
        _ if flags.dry_run => {}
        Some(running)
            if (running.planned_kind(), &running.nodes, &running.to) == (wanted.kind, &wanted.nodes, &wanted.to) =>
        {
            return operation::join(app, running.clone(), &flags.wait).await;
        }
        // A cancelled operation can leave moves to make although the value is unchanged.
        None if from == to && control.plan(&wanted).await?.moves.is_empty() => {
            app.out.status(&format!("{subject} is already {to}; nothing to do"));
            return Ok(Exit::Ok);
        }
        _ => {}
    }

    let question = match from.is_empty() || from == to {
        true => format!("Set {subject} to {to}?"),
        false => format!("Change {subject} from {from} to {to}?"),
    };
    carry_out(app, &control, wanted, flags, running, |_| (question.clone(), Some(Danger::Moderate))).await
}
