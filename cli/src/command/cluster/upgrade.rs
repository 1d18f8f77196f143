//! `dcache cluster upgrade`: plans, starts and reports on a rolling upgrade.
//!
//! The cluster picks the next node and switches its partitions over. The operator, or the system that manages the
//! nodes, then restarts that node with the new version. This command shows which action is needed next.
//!
//! An upgrade is an operation, which `operation.rs` watches and controls.

use super::operation::Confirmation;
use super::{operation, plan};
use crate::args::cluster::{ClusterUpgrade, UpgradePlan, UpgradeStart};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::control::{ClusterStatus, NodeStatus};
use dcache_protocol::operation::{
    OperationId, OperationKind, OperationState, OperationStatus, Pace, Plan, PlanRequest, StartRequest, UpgradePhase,
    UpgradeStatus,
};
use dcache_protocol::text::counted;
use dcache_protocol::{LEVEL_OLDEST, NodeState};
use serde::Serialize;

const KINDS: &[OperationKind] = &[OperationKind::Upgrade];

const PLAN_COLUMNS: &[Column] = &[
    Column::new("TURN", "position in the upgrade order, or - if the node already runs the target version").number(),
    Column::new("NODE", "node name"),
    Column::new("VERSION", "current version"),
    Column::new("STATE", "up or down; the metadata leader is upgraded last"),
    Column::new("PRIM", "number of partitions that the node serves as primary and will switch over").number(),
];

const STATUS_COLUMNS: &[Column] = &[
    Column::new("NODE", "node name"),
    Column::new("VERSION", "current version"),
    Column::new("STATE", "up or down"),
    Column::new("TURN", "done, now or waits; - if the node is not part of the upgrade"),
];

const STATUS_FIELDS: &[&str] = &["id", "to", "state", "level", "nodes", "current", "doing", "now", "why"];

pub async fn run(app: &App, verb: ClusterUpgrade) -> Result<Exit> {
    match verb {
        ClusterUpgrade::Plan(args) => show_plan(app, &args).await,
        ClusterUpgrade::Start(args) => start(app, &args).await,
        ClusterUpgrade::Status(args) => status(app, args.id.as_deref()).await,
        ClusterUpgrade::Watch(args) => operation::watch(app, &args, KINDS).await,
        ClusterUpgrade::Pause(args) => operation::pause(app, &args, KINDS).await,
        ClusterUpgrade::Resume(args) => operation::resume(app, &args, KINDS).await,
        ClusterUpgrade::Cancel(args) => operation::cancel(app, &args, KINDS).await,
    }
}

fn wanted(to: &str) -> PlanRequest {
    PlanRequest { to: Some(to.into()), ..PlanRequest::of(OperationKind::Upgrade) }
}

async fn make(control: &Control, to: &str) -> Result<Plan> {
    Ok(control.plan(&wanted(to)).await?)
}

/// Fails if `to` is this release, and its nodes would refuse to start beside those that are running.
fn require_supported(status: &ClusterStatus, to: &str) -> Result<()> {
    let is_older = |node: &NodeStatus| node.state == NodeState::Up && node.version != to;
    if to != env!("CARGO_PKG_VERSION") || status.level >= LEVEL_OLDEST || !status.nodes.iter().any(is_older) {
        return Ok(());
    }

    let error = CliError::new(Exit::Conflict, format!("this cluster cannot be upgraded to {to} one node at a time"));
    let why = format!("it is at protocol level {}, and {to} needs level {LEVEL_OLDEST}", status.level);
    Err(error.why(why).hint("upgrade every node to 0.3.0 first; see dcache help upgrade-notes"))
}

/// Handles `upgrade plan`: prints the plan without starting the upgrade.
async fn show_plan(app: &App, args: &UpgradePlan) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(PLAN_COLUMNS, "Plan", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let made = make(&control, &args.to).await?;
    let status = control.cluster().await?;
    require_supported(&status, &args.to)?;

    print_plan(app, &made, &status, &args.to)?;
    if !made.nodes.is_empty() {
        app.out.next(&format!("dcache cluster upgrade start --to {}", clean(&args.to)));
    }
    Ok(if args.exit_code && !made.nodes.is_empty() { Exit::Changes } else { Exit::Ok })
}

/// Prints the plan to stdout. With `--quiet` and a table format, prints nothing, because only the exit code is needed.
fn print_plan(app: &App, made: &Plan, status: &ClusterStatus, to: &str) -> Result<()> {
    if app.out.is_machine() {
        return app.out.object("Plan", made);
    }
    if app.out.format == Format::Name {
        return made.nodes.iter().try_for_each(|name| app.out.line(&clean(name)));
    }
    if app.out.quiet {
        return Ok(());
    }
    app.out.line(plan_text(app, made, status, to)?.trim_end())
}

fn plan_text(app: &App, made: &Plan, status: &ClusterStatus, to: &str) -> Result<String> {
    let mut text = format!(
        "cluster {}   plan {}   upgrade to {}\n",
        paint(Style::Bold, &clean(&made.cluster)),
        clean(&made.id),
        clean(to)
    );
    if made.nodes.is_empty() {
        text.push_str(&format!("{}\n", all_run(status, to)));
        return Ok(text);
    }

    let mut table = Table::new(PLAN_COLUMNS);
    let turn = |node: &NodeStatus| made.nodes.iter().position(|name| *name == node.name);
    let mut nodes: Vec<&NodeStatus> = status.nodes.iter().collect();
    nodes.sort_by_key(|node| (turn(node).unwrap_or(usize::MAX), &node.name));
    for node in nodes {
        table.row(vec![
            turn(node).map_or_else(|| "-".into(), |turn| (turn + 1).to_string()),
            clean(&node.name),
            clean(&node.version),
            if node.leader { format!("{}, leads", state(node)) } else { state(node) },
            node.partitions.to_string(),
        ]);
    }
    text.push_str(&app.out.table_text(&table)?);

    for line in plan::remarks(made) {
        text.push_str(&format!("{line}\n"));
    }
    Ok(text)
}

fn state(node: &NodeStatus) -> String {
    match node.state {
        NodeState::Up => "up".into(),
        NodeState::Down => paint(Style::Red, "down"),
    }
}

fn all_run(status: &ClusterStatus, to: &str) -> String {
    match status.nodes.len() {
        1 => format!("the only node already runs {}", clean(to)),
        count => format!("all {count} nodes already run {}", clean(to)),
    }
}

async fn start(app: &App, args: &UpgradeStart) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(PLAN_COLUMNS, "Plan (with --dry-run) or Operation", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let running = operation::in_progress(&control).await?;
    let is_to = |running: &OperationStatus| running.upgrade.as_ref().is_some_and(|upgrade| upgrade.to == args.to);
    if let Some(running) = running.as_ref().filter(|running| is_to(running) && !args.dry_run) {
        return operation::join(app, running.clone(), &args.wait).await;
    }

    let made = make(&control, &args.to).await?;
    let status = control.cluster().await?;
    require_supported(&status, &args.to)?;
    if args.dry_run {
        print_plan(app, &made, &status, &args.to)?;
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }
    if made.nodes.is_empty() {
        app.out.status(&all_run(&status, &args.to));
        return Ok(Exit::Ok);
    }

    if let Some(running) = running {
        return Err(operation::in_progress_error(&running));
    }

    let target = app.target()?;
    let confirm = |made: &Plan| {
        app.out.status(plan_text(app, made, &status, &args.to)?.trim_end());
        let question = match &made.nodes[..] {
            [one] => {
                format!("Switch the partitions of {} over, so that you can restart it with {}?", clean(one), args.to)
            }
            all => format!(
                "Switch the partitions of {} over one node at a time, so that you can restart each \
                     with {}?",
                counted(all.len(), "node"),
                args.to
            ),
        };
        app.confirm(&question, Danger::Moderate, &target)
    };

    let request = StartRequest { plan: made, pace: Pace::default(), force: Vec::new() };
    operation::start(app, &control, request, &args.wait, Confirmation::new(wanted(&args.to), &confirm)).await
}

/// The progress of an upgrade in machine-readable output, with the kind `Upgrade`.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct UpgradeProgress<'a> {
    id: OperationId,
    to: &'a str,
    state: OperationState,
    /// The cluster's protocol level, which rises once every node runs a newer release.
    level: u16,
    nodes: Vec<UpgradeRow<'a>>,
    current: Option<&'a str>,
    #[serde(rename = "doing")]
    phase: Option<UpgradePhase>,
    now: Option<String>,
    why: Option<&'a str>,
}

#[derive(Serialize)]
struct UpgradeRow<'a> {
    name: &'a str,
    version: &'a str,
    state: NodeState,
    turn: UpgradeTurn,
}

/// A node's state within the upgrade.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum UpgradeTurn {
    Done,
    Now,
    Waits,
    /// The node is not part of the upgrade.
    None,
}

async fn status(app: &App, id: Option<&str>) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(STATUS_COLUMNS, "Upgrade", STATUS_FIELDS)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let found = latest(&control, id).await?;
    let cluster = control.cluster().await?;
    let Some(upgrade) = &found.upgrade else {
        return Err(CliError::failed(format!("{} has no version information", operation::named(&found))));
    };

    let progress = progress(&found, upgrade, &cluster);
    if app.out.is_machine() {
        app.out.object("Upgrade", &progress)?;
        return Ok(Exit::Ok);
    }
    print(app, &found, &progress)?;
    Ok(Exit::Ok)
}

/// Fetches the upgrade `id`, or the most recent upgrade if `id` is `None`.
async fn latest(control: &Control, id: Option<&str>) -> Result<OperationStatus> {
    let all = control.operations().await?;
    let upgrades = || all.iter().filter(|status| status.kind == OperationKind::Upgrade);
    let found = match id {
        None => upgrades().next().ok_or_else(|| {
            CliError::new(Exit::NotFound, "no recent upgrade found")
                .hint("preview one: dcache cluster upgrade plan --to VERSION")
        }),
        Some(text) => {
            let ids: Vec<String> = upgrades().map(|status| status.id.to_string()).collect();
            let found = upgrades().find(|status| text.parse() == Ok(status.id));
            found.ok_or_else(|| CliError::no_such("upgrade", text, ids.iter().map(String::as_str)))
        }
    };
    found.cloned()
}

fn progress<'a>(
    status: &'a OperationStatus,
    upgrade: &'a UpgradeStatus,
    cluster: &'a ClusterStatus,
) -> UpgradeProgress<'a> {
    let place = |name: &String| match () {
        () if upgrade.current.as_ref() == Some(name) => UpgradeTurn::Now,
        () if upgrade.done.contains(name) => UpgradeTurn::Done,
        () if status.nodes.contains(name) => UpgradeTurn::Waits,
        () => UpgradeTurn::None,
    };
    let turn = |node: &'a NodeStatus| UpgradeRow {
        name: &node.name,
        version: &node.version,
        state: node.state,
        turn: place(&node.name),
    };

    let planned = |node: &NodeStatus| status.nodes.iter().position(|name| *name == node.name).unwrap_or(usize::MAX);
    let mut nodes: Vec<&NodeStatus> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|node| (planned(node), &node.name));

    UpgradeProgress {
        id: status.id,
        to: &upgrade.to,
        state: status.state,
        level: cluster.level,
        nodes: nodes.into_iter().map(turn).collect(),
        current: upgrade.current.as_deref(),
        phase: upgrade.phase,
        now: operation::upgrade_step(status, upgrade),
        why: status.why.as_deref(),
    }
}

fn print(app: &App, status: &OperationStatus, progress: &UpgradeProgress<'_>) -> Result<()> {
    let mut table = Table::new(STATUS_COLUMNS);
    for UpgradeRow { name, version, state, turn } in &progress.nodes {
        let turn = match turn {
            UpgradeTurn::Done => paint(Style::Green, "done"),
            UpgradeTurn::Now => paint(Style::Yellow, "now"),
            UpgradeTurn::Waits => "waits".into(),
            UpgradeTurn::None => "-".into(),
        };
        table.row(vec![clean(name), clean(version), state.to_string(), turn]);
    }

    if app.out.format == Format::Name {
        return app.out.table(&table);
    }

    app.out.line(&format!(
        "upgrade {} to {}   {}   {}   protocol level {}   elapsed {}",
        progress.id,
        clean(progress.to),
        progress.state,
        operation::how_far(status),
        progress.level,
        operation::took(status)
    ))?;
    app.out.table(&table)?;
    if let Some(now) = &progress.now {
        app.out.line(&format!("now: {now}"))?;
    }
    if let Some(why) = progress.why {
        app.out.line(&format!("why: {}", clean(why)))?;
    }
    Ok(())
}
