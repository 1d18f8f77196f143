//! `dcache cluster add|drain|undrain|remove|forget|maintenance`: changes cluster membership and node roles.
//!
//! A command first checks whether there is anything to do. Commands that move keys then show a plan, ask for
//! confirmation, and run as an operation (see `operation.rs`). The others take effect immediately.

use super::operation::Confirmation;
use super::{local, node, operation, plan};
use crate::args::cluster::{
    ClusterAdd, ClusterDrain, ClusterForget, ClusterMaintenance, ClusterRemove, ClusterUndrain, OnOff,
};
use crate::args::operation::{SafetyCheck, StartFlags};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{ClusterStatus, EventKind, NodeStatus};
use dcache_protocol::operation::{OperationKind, OperationStatus, Pace, Plan, PlanRequest, StartRequest};
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
use dcache_protocol::{NodeState, Share};
use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Default duration of a maintenance window.
const MAINTENANCE: Duration = Duration::from_secs(30 * 60);

fn holds_nothing(node: &NodeStatus) -> bool {
    node.partitions == 0 && node.backups == 0
}

/// Describes the partitions that `node` holds, such as `341 primaries and 342 replicas`.
fn holdings(node: &NodeStatus) -> String {
    let count =
        |count: u16, one: &str, more: &str| if count == 1 { format!("1 {one}") } else { format!("{count} {more}") };
    let primaries = count(node.partitions, "primary", "primaries");
    format!("{primaries} and {}", count(node.backups, "replica", "replicas"))
}

pub(super) fn describe_plan(app: &App) -> Result<Exit> {
    app.out.describe(&[], "Plan (with --dry-run) or Operation", plan::FIELDS)?;
    Ok(Exit::Ok)
}

pub async fn add(app: &App, args: &ClusterAdd) -> Result<Exit> {
    if is_describing(app) {
        return describe_plan(app);
    }
    if let Some(count) = args.local {
        return local::add::add(app, count, &args.start).await;
    }

    let control = app.control()?;
    let status = control.cluster().await?;
    let named: Vec<&NodeStatus> =
        args.nodes.iter().map(|name| by_name_or_address(&status, name)).collect::<Result<_>>()?;
    let running = operation::in_progress(&control).await?;
    if let Some(running) = running.as_ref().filter(|running| running.kind == OperationKind::Add) {
        let names: Vec<String> = named.iter().map(|node| node.name.clone()).collect();
        if names.is_empty() || is_about(running, OperationKind::Add, &names) {
            return operation::join(app, running.clone(), &args.start.wait).await;
        }
    }
    let is_new = |node: &&NodeStatus| node.share == Share::Joined && node.state == NodeState::Up;
    let wanted: Vec<&NodeStatus> = match named.is_empty() {
        true => status.nodes.iter().filter(is_new).collect(),
        // A node that holds nothing, for example because its add was cancelled, is added again.
        false => named.into_iter().filter(|node| node.share != Share::Full || holds_nothing(node)).collect(),
    };
    if wanted.is_empty() {
        let text = match args.nodes.len() {
            0 => "no running node is waiting to be added".to_string(),
            1 => format!("{} has already been added", clean(&args.nodes[0])),
            _ => "all of these nodes have already been added".to_string(),
        };
        app.out.status(&text);
        if args.nodes.is_empty() && local::manage::chosen(app, None).is_ok() {
            app.out.next("start a new node and add it: dcache cluster add --local");
        }
        app.out.next("check the balance: dcache rebalance --plan");
        return Ok(Exit::Ok);
    }
    let nodes = wanted.iter().map(|node| node.name.clone()).collect();
    let question = |plan: &Plan| format!("Add {}?", list(&plan.nodes));
    let wanted = PlanRequest { nodes, ..PlanRequest::of(OperationKind::Add) };
    carry_out(app, &control, wanted, &args.start, running, |plan| (question(plan), Some(Danger::Moderate))).await
}

fn list(names: &[String]) -> String {
    names.iter().map(|name| clean(name)).collect::<Vec<_>>().join(", ")
}

/// Finds a node by its name or by any of its addresses.
fn by_name_or_address<'a>(status: &'a ClusterStatus, text: &str) -> Result<&'a NodeStatus> {
    let has_address = |node: &&NodeStatus| {
        let addresses = &node.addresses;
        [&addresses.gateway, &addresses.cluster, &addresses.control, &addresses.peers]
            .into_iter()
            .any(|address| address == text)
    };
    match status.nodes.iter().find(has_address) {
        Some(node) => Ok(node),
        None if text.contains(':') => {
            Err(CliError::new(Exit::NotFound, format!("no node in the cluster has the address {text}"))
                .why("a node must join the cluster before it can be added")
                .hint("start it with the peer address of any member: dcache node start --join HOST:PORT"))
        }
        None => node::find(status, text),
    }
}

pub async fn drain(app: &App, args: &ClusterDrain) -> Result<Exit> {
    if is_describing(app) {
        return describe_plan(app);
    }

    let control = app.control()?;
    let status = control.cluster().await?;
    let node = node::find(&status, &args.node)?;

    let running = operation::in_progress(&control).await?;
    if let Some(running) = same(running.as_ref(), OperationKind::Drain, &args.node) {
        return operation::join(app, running, &args.start.wait).await;
    }

    if node.share == Share::Drained && holds_nothing(node) && running.is_none() {
        let name = clean(&node.name);
        app.out.status(&format!("{name} is already drained"));
        app.out.next(&format!("dcache cluster remove {name}     or undo: dcache cluster undrain {name}"));
        return Ok(Exit::Ok);
    }

    let question = |_: &Plan| (format!("Drain {}?", clean(&args.node)), Some(Danger::Moderate));
    let wanted = PlanRequest { nodes: vec![args.node.clone()], ..PlanRequest::of(OperationKind::Drain) };
    carry_out(app, &control, wanted, &args.start, running, question).await
}

/// Returns whether `running` is an operation of this kind on exactly these nodes.
fn is_about(running: &OperationStatus, kind: OperationKind, nodes: &[String]) -> bool {
    let set = |names: &[String]| names.iter().cloned().collect::<BTreeSet<String>>();
    running.kind == kind && set(&running.nodes) == set(nodes)
}

fn same(running: Option<&OperationStatus>, kind: OperationKind, node: &str) -> Option<OperationStatus> {
    running.filter(|running| is_about(running, kind, &[node.to_string()])).cloned()
}

/// Plans an operation, asks for confirmation, starts it and watches it. With `--dry-run`, only prints the plan.
pub(super) async fn carry_out<'a>(
    app: &App,
    control: &Control,
    wanted: PlanRequest,
    flags: &StartFlags,
    running: Option<OperationStatus>,
    question: impl Fn(&Plan) -> (String, Option<Danger<'a>>),
) -> Result<Exit> {
    let made = control.plan(&wanted).await?;
    let pace = flags.pace.on(Pace::default());
    if flags.dry_run {
        match app.out.is_machine() {
            true => app.out.object("Plan", &made)?,
            false => plan::nodes_lines(&made, &pace, "would").iter().try_for_each(|line| app.out.line(line))?,
        }
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    // Fail before prompting the user. The cluster checks this again when the operation starts.
    if let Some(running) = running {
        return Err(operation::in_progress_error(&running));
    }

    let target = app.target()?;
    let confirm = |made: &Plan| {
        let (question, danger) = question(made);
        let Some(danger) = danger.or(target.protected.then_some(Danger::Moderate)) else { return Ok(()) };
        for line in plan::nodes_lines(made, &pace, "Plan:") {
            app.out.status(&line);
        }
        app.confirm(&question, danger, &target)
    };

    let force = flags.force.iter().map(|check| check.name().to_string()).collect();
    let request = StartRequest { plan: made, pace, force };
    operation::start(app, control, request, &flags.wait, Confirmation::new(wanted, &confirm)).await
}

pub async fn undrain(app: &App, args: &ClusterUndrain) -> Result<Exit> {
    let control = app.control()?;
    let status = control.cluster().await?;
    let node = node::find(&status, &args.node)?;
    let name = clean(&node.name);
    match node.share {
        Share::Full => {
            app.out.status(&format!("{name} is not drained; nothing to do"));
            return Ok(Exit::Ok);
        }
        Share::Joined => {
            return Err(CliError::new(Exit::Conflict, format!("{name} has not been added yet"))
                .hint(format!("add it: dcache cluster add {name}")));
        }
        Share::Drained => {}
    }

    if args.dry_run {
        app.out.status(&format!("would allow {name} to hold partitions again; no data would move"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    control.undrain(&args.node).await?;
    app.out.status(&format!("{} {name} can hold partitions again; no data has moved yet", paint(Style::Green, "✔")));
    app.out.next("dcache rebalance --plan");
    Ok(Exit::Ok)
}

pub async fn remove(app: &App, args: &ClusterRemove) -> Result<Exit> {
    if is_describing(app) {
        return describe_plan(app);
    }
    let control = app.control()?;
    let status = control.cluster().await?;
    let running = operation::in_progress(&control).await?;
    if let Some(running) = same(running.as_ref(), OperationKind::Remove, &args.node) {
        return operation::join(app, running, &args.start.wait).await;
    }
    let Some(node) = member(app, &control, &status, &args.node).await? else { return Ok(Exit::Ok) };
    let name = clean(&node.name);
    let is_empty = holds_nothing(node);
    if !is_empty && !args.drain && !args.start.dry_run {
        return Err(CliError::new(Exit::Conflict, format!("cannot remove {name}: it holds {}", holdings(node)))
            .hint(format!("drain it first: dcache cluster drain {name}, then dcache cluster remove {name}"))
            .hint(format!("or do both in one step: dcache cluster remove {name} --drain")));
    }
    let confirm = |plan: &Plan| {
        // Check the plan too, because the node may have received partitions since its status was fetched.
        let danger = (!is_empty || !plan.moves.is_empty()).then_some(Danger::Severe(&args.node));
        (format!("Move all partitions off {name} and remove it from the cluster?"), danger)
    };
    let wanted = PlanRequest { nodes: vec![args.node.clone()], ..PlanRequest::of(OperationKind::Remove) };
    let exit = carry_out(app, &control, wanted, &args.start, running, confirm).await?;

    if exit == Exit::Ok && !args.start.dry_run && !args.start.wait.no_wait {
        local::record_removal(app, node);

        if let Some(other) = status.nodes.iter().find(|other| other.id != node.id && other.serves()) {
            let closed = clean(&node.addresses.gateway);
            let open = clean(&other.addresses.gateway);
            app.out.status(&format!("clients of {closed} must use another gateway, such as {open}"));
        }
    }
    Ok(exit)
}

/// Finds the node `name`. If it has already been removed from the cluster, prints a message and returns `None`.
async fn member<'a>(
    app: &App,
    control: &Control,
    status: &'a ClusterStatus,
    name: &str,
) -> Result<Option<&'a NodeStatus>> {
    let missing = match node::find(status, name) {
        Ok(node) => return Ok(Some(node)),
        Err(missing) => missing,
    };

    let events = control.events(0).await?;
    let is_removed = |event: &dcache_protocol::control::ClusterEvent| {
        event.kind == EventKind::NodeRemoved && event.node.as_deref() == Some(name)
    };
    if !events.iter().any(is_removed) {
        return Err(missing);
    }

    app.out.status(&format!("{} is not in the cluster; nothing to do", clean(name)));
    Ok(None)
}

pub async fn forget(app: &App, args: &ClusterForget) -> Result<Exit> {
    let control = app.control()?;
    let status = control.cluster().await?;
    let Some(node) = member(app, &control, &status, &args.node).await? else { return Ok(Exit::Ok) };
    let name = clean(&node.name);
    if node.state == NodeState::Up {
        let error = CliError::new(Exit::Conflict, format!("cannot forget {name}: the cluster considers it up"));
        return Err(match node.reachable {
            true => error.hint(format!("remove it gracefully: dcache cluster remove {name} --drain")),
            false if !status.quorum => {
                error.why("it is not responding, but the cluster cannot mark it as down without a quorum").hint(
                    "restart enough voters to restore the quorum; if most are permanently lost: dcache cluster \
                     recover",
                )
            }
            false => {
                error.why("it is not responding, but its lease has not expired yet").hint("try again in a few seconds")
            }
        });
    }
    let loses = args.force == Some(SafetyCheck::LastReplica);
    let replicas = holdings(node);
    if args.dry_run {
        app.out.status(&format!("would forget {name} and rebuild its {replicas} on other nodes"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }
    app.out.status(&format!(
        "{name} is down. Its {replicas} will be rebuilt on other nodes wherever the data has survived."
    ));
    let (question, danger) = match loses {
        true => {
            (format!("Forget {name} and lose the keys that no other node holds?"), Danger::Severe(args.node.as_str()))
        }
        false => (format!("Forget {name}? It will not be able to rejoin with its existing data."), Danger::Moderate),
    };
    app.confirm(&question, danger, &app.target()?)?;
    control.forget(&args.node, loses).await?;
    local::record_removal(app, node);

    app.out.status(&format!("{} {name} has been removed from the cluster", paint(Style::Green, "✔")));
    app.out.next("dcache cluster status");
    Ok(Exit::Ok)
}

pub async fn maintenance(app: &App, args: &ClusterMaintenance) -> Result<Exit> {
    let control = app.control()?;
    let status = control.cluster().await?;
    let node = node::find(&status, &args.node)?;
    match args.what {
        OnOff::On => {
            if let Some(warning) = quorum_warning(&status, node) {
                app.out.status(&format!("{} {}", paint(Style::Yellow, "▲"), clean(&warning)));
            }
            maintenance_on(app, &control, node, args).await
        }
        OnOff::Off if args.time.is_some() => Err(CliError::usage("--for can only be used with `on`")),
        OnOff::Off => maintenance_off(app, &control, node, status.at_unix_ms, args.dry_run).await,
    }
}

/// Returns a warning if the quorum would be lost once `node` and the other nodes in maintenance have stopped.
fn quorum_warning(status: &ClusterStatus, node: &NodeStatus) -> Option<String> {
    let voters: Vec<&NodeStatus> = status.nodes.iter().filter(|node| node.voter).collect();
    let stays = |voter: &NodeStatus| {
        let can_vote = voter.reachable && voter.report.as_ref().is_none_or(|report| report.log_stopped.is_none());
        voter.id != node.id && can_vote && voter.maintenance_until_unix_ms <= status.at_unix_ms
    };

    let remaining = voters.iter().filter(|voter| stays(voter)).count();
    if !node.voter || status.nodes.len() == 1 || remaining > voters.len() / 2 {
        return None;
    }

    Some(format!(
        "stopping {} would lose the quorum: {remaining} of {} voters would be up and not in maintenance, and writes would fail",
        node.name,
        voters.len()
    ))
}

async fn maintenance_on(app: &App, control: &Control, node: &NodeStatus, args: &ClusterMaintenance) -> Result<Exit> {
    let name = clean(&node.name);
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
    let until = now_ms + args.time.unwrap_or(MAINTENANCE).as_millis() as u64;
    let serves = if node.serves() { node.partitions } else { 0 };

    if args.dry_run {
        app.out.status(&format!(
            "would put {name} in maintenance until {} and switch over the {} that it serves",
            rfc3339_seconds(until),
            counted(serves, "partition")
        ));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    let target = app.target()?;
    if target.protected {
        app.confirm(
            &format!("Put {name} in maintenance and switch its partitions over to other nodes?"),
            Danger::Moderate,
            &target,
        )?;
    }

    // Enter maintenance before the switchover, so that no partition fails back to the node in between.
    control.maintenance(&args.node, until).await?;
    app.out.status(&format!("{} {name} is in maintenance until {}", paint(Style::Green, "✔"), rfc3339_seconds(until)));
    if serves == 0 {
        app.out.next(&format!("to end maintenance: dcache cluster maintenance off {name}"));
        return Ok(Exit::Ok);
    }

    let result = control.failover(&args.node).await?;
    let exit = super::status::print_failover(app, &result);
    app.out.next(&format!("to end maintenance: dcache cluster maintenance off {name}"));
    Ok(exit)
}

async fn maintenance_off(app: &App, control: &Control, node: &NodeStatus, now_ms: u64, dry_run: bool) -> Result<Exit> {
    let name = clean(&node.name);
    if node.maintenance_until_unix_ms <= now_ms {
        app.out.status(&format!("{name} is not in maintenance; nothing to do"));
        return Ok(Exit::Ok);
    }
    if dry_run {
        app.out.status(&format!("would take {name} out of maintenance"));
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }
    control.maintenance(&node.name, 0).await?;
    app.out.status(&format!("{} {name} is no longer in maintenance", paint(Style::Green, "✔")));
    app.out.next("dcache rebalance --plan");
    Ok(Exit::Ok)
}
