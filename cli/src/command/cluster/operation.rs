//! `dcache op`: lists and controls long-running operations. Other commands use this module to start and watch them.
//!
//! Operations run in the cluster. The CLI only starts them (`operation/start.rs`) and watches them
//! (`operation/watch.rs`), so it can exit at any time without affecting them.

mod describe;
mod stages;
mod start;
pub mod watch;

use crate::args::operation::{OpCancel, OpName, OpShow, OpThrottle, OpVerb, OpWatch, WaitFlags, WatchFlags};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::operation::{MoveState, MoveStatus, OperationKind, OperationState, OperationStatus, Pace};
use dcache_protocol::size::format_size;
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339_seconds;
pub use describe::{how_far, named, took, upgrade_step};
use describe::{moves_nothing, next, outcome};
pub use stages::OperationStages;
pub use start::{Confirmation, begun, start};
use std::time::Duration;
use watch::WatchEnd;

/// Maximum time to wait for one node while watching an operation, before trying another node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(4);

const COLUMNS: &[Column] = &[
    Column::new("ID", "operation id"),
    Column::new("KIND", "rebalance, add, drain, remove, upgrade, restart, secure or snapshot"),
    Column::new("NODES", "nodes that the operation applies to"),
    Column::new("STATE", "running, waits, paused, cancelling, done, failed or cancelled"),
    Column::new(
        "MOVES",
        "completed and total moves; counts nodes for an upgrade or restart, stages for secure, and partitions for a snapshot",
    )
    .number(),
    Column::new("BYTES", "transferred and total bytes").number(),
    Column::new("STARTED", "start time, by the metadata leader's clock"),
    Column::new("TOOK", "duration, or elapsed time if still in progress").number(),
    Column::new("PLAN", "id of the plan being executed").wide(),
    Column::new("REASON", "reason why the operation failed, was cancelled or is waiting").wide(),
];

const MOVE_COLUMNS: &[Column] = &[
    Column::new("PARTITION", "partition number"),
    Column::new("FROM", "replica set before the move, primary first"),
    Column::new("TO", "replica set after the move, primary first"),
    Column::new("STATE", "waiting, moving, done or failed"),
    Column::new("BYTES", "bytes to transfer, as estimated by the plan").number(),
    Column::new("COPIED", "percentage transferred").number(),
];

const FIELDS: &[&str] = &[
    "id",
    "operation",
    "nodes",
    "state",
    "plan",
    "startedUnixMs",
    "endedUnixMs",
    "pace",
    "held",
    "why",
    "movesTotal",
    "movesDone",
    "movesFailed",
    "bytesTotal",
    "bytesDone",
    "bytesASecond",
    "p99RiseUs",
    "upgrade",
    "snapshot",
    "to",
    "moving",
    "moves",
    "notes",
];

pub async fn run(app: &App, verb: OpVerb) -> Result<Exit> {
    match verb {
        OpVerb::List => list(app, |_| true).await,
        OpVerb::Show(args) => show(app, &args).await,
        OpVerb::Watch(args) => watch(app, &args, &[]).await,
        OpVerb::Pause(args) => pause(app, &args, &[]).await,
        OpVerb::Resume(args) => resume(app, &args, &[]).await,
        OpVerb::Cancel(args) => cancel(app, &args, &[]).await,
        OpVerb::Throttle(args) => throttle(app, &args, &[]).await,
    }
}

/// Prints the `-o help` description for commands that output a single operation.
pub fn describe(app: &App) -> Result<Exit> {
    app.out.describe(&[], "Operation", FIELDS)?;
    Ok(Exit::Ok)
}

/// Returns the operation in progress, if any. A snapshot does not count, because others can start beside it.
pub async fn in_progress(control: &Control) -> Result<Option<OperationStatus>> {
    let mut all = control.operations().await?.into_iter();
    Ok(all.find(|status| !status.state.is_over() && status.kind != OperationKind::Snapshot))
}

/// Returns the error for an attempt to start an operation while `status` is in progress.
pub fn in_progress_error(status: &OperationStatus) -> CliError {
    let id = status.id;
    CliError::new(Exit::Conflict, format!("{} is in progress, and only one operation can run at a time", named(status)))
        .hint(format!("watch it: dcache op watch {id}"))
        .hint(format!("cancel it: dcache op cancel {id}"))
}

/// Fetches the operation with the given id, or the one in progress if there is no id. Fails if `kinds` is not empty and
/// does not contain the operation's kind.
async fn find(control: &Control, name: &OpName, kinds: &[OperationKind]) -> Result<OperationStatus> {
    let all = control.operations().await?;
    let found = match &name.id {
        Some(text) => {
            let wanted = text.parse().ok();
            let ids: Vec<String> = all.iter().map(|status| status.id.to_string()).collect();
            all.into_iter()
                .find(|status| Some(status.id) == wanted)
                .ok_or_else(|| CliError::no_such("operation", text, ids.iter().map(String::as_str)))?
        }
        None => OperationStatus::in_progress(&all).cloned().ok_or_else(|| {
            CliError::new(Exit::NotFound, "no operation is in progress").hint("list recent operations: dcache op list")
        })?,
    };
    if !kinds.is_empty() && !kinds.contains(&found.kind) {
        let kind = kinds.first().map(ToString::to_string).unwrap_or_default();
        return Err(CliError::new(Exit::Conflict, format!("{} is not an operation of kind {kind}", named(&found)))
            .hint(format!("use dcache op for any kind of operation: dcache op show {}", found.id)));
    }
    Ok(found)
}

pub async fn list(app: &App, is_wanted: fn(&OperationStatus) -> bool) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(COLUMNS, "OperationList", &[&["items", "each with"], FIELDS].concat())?;
        return Ok(Exit::Ok);
    }

    let mut all = app.control()?.operations().await?;
    all.retain(is_wanted);
    if app.out.is_machine() {
        app.out.list("OperationList", &all)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for status in &all {
        let nodes: Vec<String> = status.nodes.iter().map(|name| clean(name)).collect();
        let (done, all) = status.steps();
        let bytes = match moves_nothing(status) {
            true => "-".into(),
            false => format!("{} / {}", format_size(status.bytes_done), format_size(status.bytes_total)),
        };
        table.row(vec![
            status.id.to_string(),
            status.planned_kind().to_string(),
            if nodes.is_empty() { "-".into() } else { nodes.join(",") },
            state(status),
            format!("{done}/{all}"),
            bytes,
            rfc3339_seconds(status.started_unix_ms),
            took(status),
            clean(&status.plan),
            status.held.as_ref().or(status.why.as_ref()).map_or_else(|| "-".into(), |why| clean(why)),
        ]);
    }

    app.out.table(&table)?;
    Ok(Exit::Ok)
}

fn state(status: &OperationStatus) -> String {
    match status.state {
        OperationState::Running if status.held.is_some() => paint(Style::Yellow, "waits"),
        OperationState::Running => paint(Style::Green, "running"),
        OperationState::Paused | OperationState::Cancelling => paint(Style::Yellow, &status.state.to_string()),
        OperationState::Failed => paint(Style::Red, "failed"),
        OperationState::Done | OperationState::Cancelled => status.state.to_string(),
    }
}

async fn show(app: &App, args: &OpShow) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(if args.moves { MOVE_COLUMNS } else { &[] }, "Operation", FIELDS)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let found = find(&control, &args.name, &[]).await?;
    let status = control.operation(found.id, args.moves).await?;

    if app.out.is_machine() {
        app.out.object("Operation", &status)?;
    } else if app.out.format == dcache_app::flags::Format::Name {
        app.out.line(&status.id.to_string())?;
    } else {
        print(app, &status)?;
        if args.moves {
            print_moves(app, &status)?;
        }
    }
    Ok(Exit::Ok)
}

fn print(app: &App, status: &OperationStatus) -> Result<()> {
    let out = &app.out;
    out.line(&format!("{}   {}", paint(Style::Bold, &named(status)), state(status)))?;

    let fact = |what: &str, value: String| out.line(&format!("  {what:8}  {value}"));
    if let Some(held) = &status.held {
        fact("waiting", clean(held))?;
    }
    if let Some(why) = &status.why {
        fact("why", clean(why))?;
    }

    match &status.upgrade {
        Some(upgrade) => {
            fact("progress", how_far(status))?;
            if let Some(now) = upgrade_step(status, upgrade) {
                fact("now", now)?;
            }
        }
        None if moves_nothing(status) => fact("stages", how_far(status))?,
        None if status.kind == OperationKind::Snapshot => {
            fact("written", how_far(status))?;
            fact("path", status.snapshot.as_deref().map(clean).unwrap_or_default())?;
            let rate = status.pace.rate_bytes;
            fact("pace", if rate == 0 { "unlimited".into() } else { format!("{}/s per node", format_size(rate)) })?;
        }
        None => facts_of_moves(status).into_iter().try_for_each(|(what, value)| fact(what, value))?,
    }

    fact("plan", clean(&status.plan))?;
    fact("started", rfc3339_seconds(status.started_unix_ms))?;
    match status.ended_unix_ms {
        Some(ended) => fact("ended", format!("{}, after {}", rfc3339_seconds(ended), took(status)))?,
        None => fact("elapsed", took(status))?,
    }

    for (number, each) in status.moving.iter().enumerate() {
        fact(if number == 0 { "now" } else { "" }, describe::moving(each))?;
    }
    for (number, note) in status.notes.iter().enumerate() {
        let text = format!("{}  {}", rfc3339_seconds(note.at_unix_ms), clean(&note.text));
        fact(if number == 0 { "notes" } else { "" }, text)?;
    }
    Ok(())
}

fn facts_of_moves(status: &OperationStatus) -> Vec<(&'static str, String)> {
    let OperationStatus { moves_done, moves_total, moves_failed, .. } = status;
    let moves =
        format!("{moves_done} of {moves_total} done, {moves_failed} failed, {} in progress", status.moving.len());
    let bytes = format!("{} of {}", format_size(status.bytes_done), format_size(status.bytes_total));
    let mut facts = vec![("moves", moves), ("bytes", bytes)];
    if !status.state.is_over() {
        facts.push(("rate", format!("{}/s", format_size(status.bytes_a_second))));
        facts.push(("guard", describe::guard(status)));
    }
    facts.push(("pace", pace(&status.pace)));
    facts
}

fn print_moves(app: &App, status: &OperationStatus) -> Result<()> {
    if status.state.is_over() {
        app.out.status("individual moves are not kept after an operation finishes");
        return Ok(());
    }
    if moves_nothing(status) {
        app.out.status(&format!(
            "{} does not move partitions; to see its progress: dcache op show {}",
            named(status),
            status.id
        ));
        return Ok(());
    }

    let mut table = Table::new(MOVE_COLUMNS);
    for each in &status.moves {
        let names = |names: &[String]| names.iter().map(|name| clean(name)).collect::<Vec<_>>().join(",");
        let MoveStatus { partition, from, to, state, bytes, percent } = each;
        let state = match state {
            MoveState::Waiting => "waiting".into(),
            MoveState::Moving => paint(Style::Yellow, "moving"),
            MoveState::Done => paint(Style::Green, "done"),
            MoveState::Failed => paint(Style::Red, "failed"),
        };
        table.row(vec![
            partition.to_string(),
            names(from),
            names(to),
            state,
            format_size(*bytes),
            format!("{percent}%"),
        ]);
    }
    app.out.table(&table)
}

/// Describes an operation's limits, such as `32 MiB/s per node, 4 concurrent moves, p99 may rise by 2.0 ms`.
fn pace(pace: &Pace) -> String {
    let rate = match pace.rate_bytes {
        0 => "unlimited".into(),
        bytes => format!("{}/s per node", format_size(bytes)),
    };
    let guard = match pace.guard_p99_us {
        0 => "p99 guard off".into(),
        us => format!("p99 may rise by {:.1} ms", us as f64 / 1000.0),
    };
    format!("{rate}, {} concurrent moves, {guard}", pace.moves_at_once)
}

pub async fn watch(app: &App, args: &OpWatch, kinds: &[OperationKind]) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }
    let found = find(&app.control()?, &args.name, kinds).await?;
    let mut signals = CliSignals::listen()?;
    see_through(app, found, &args.watch, &mut signals, None).await
}

pub async fn pause(app: &App, args: &OpName, kinds: &[OperationKind]) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }

    let control = app.control()?;
    let before = find(&control, args, kinds).await?;
    let status = control.pause_operation(before.id).await?;

    let so = match before.state {
        OperationState::Paused => "is already paused".into(),
        _ if status.kind == OperationKind::Restart => "paused: no more nodes will be restarted".into(),
        _ if status.upgrade.is_some() => {
            "paused: no more nodes will be upgraded, and nodes may be rolled back to the previous version".into()
        }
        _ if status.kind == OperationKind::Snapshot => "paused: it starts again when it is resumed".into(),
        _ if status.moving.is_empty() => "paused: no new moves will start".into(),
        _ => format!(
            "paused: the {} in progress will finish, and no new moves will start",
            counted(status.moving.len(), "move")
        ),
    };
    steered(app, &status, &so, Some(format!("dcache op resume {}", status.id)))
}

pub async fn resume(app: &App, args: &OpName, kinds: &[OperationKind]) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }
    let control = app.control()?;
    let before = find(&control, args, kinds).await?;
    let status = control.resume_operation(before.id).await?;
    let so = if before.state == OperationState::Running { "is already running" } else { "resumed" };
    steered(app, &status, so, Some(format!("dcache op watch {}", status.id)))
}

pub async fn throttle(app: &App, args: &OpThrottle, kinds: &[OperationKind]) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }

    let control = app.control()?;
    let before = find(&control, &args.name, kinds).await?;
    if moves_nothing(&before) {
        return Err(CliError::new(
            Exit::Conflict,
            format!("cannot throttle {}: it does not move data", named(&before)),
        ));
    }
    if before.kind == OperationKind::Snapshot && (args.pace.moves_at_once.is_some() || args.pace.guard_p99.is_some()) {
        return Err(CliError::usage(format!("only --rate applies to {}", named(&before))));
    }

    let status = control.pace_operation(before.id, &args.pace.on(before.pace)).await?;
    steered(app, &status, &format!("now runs with these limits: {}", pace(&status.pace)), None)
}

fn steered(app: &App, status: &OperationStatus, so: &str, next: Option<String>) -> Result<Exit> {
    if app.out.is_machine() {
        app.out.object("Operation", status)?;
    }
    app.out.status(&format!("{} {so}", named(status)));
    if let Some(next) = &next {
        app.out.next(next);
    }
    Ok(Exit::Ok)
}

pub async fn cancel(app: &App, args: &OpCancel, kinds: &[OperationKind]) -> Result<Exit> {
    if is_describing(app) {
        return describe(app);
    }

    let control = app.control()?;
    let before = find(&control, &args.name, kinds).await?;
    if before.state == OperationState::Cancelled {
        return steered(app, &before, "is already cancelled", None);
    }

    let status = control.cancel_operation(before.id).await?;
    if args.wait.no_wait {
        let so = match status.upgrade {
            _ if status.kind == OperationKind::Restart => "is being cancelled: no more nodes will be restarted",
            Some(_) => "is being cancelled: every node keeps its current version",
            None if status.kind == OperationKind::Snapshot => {
                "is being cancelled: the partial snapshot will be deleted"
            }
            None if moves_nothing(&status) => {
                "is being cancelled: peer connections return to their previous security settings"
            }
            None => "is being cancelled: unfinished moves will be rolled back",
        };
        return steered(app, &status, so, None);
    }

    let mut signals = CliSignals::listen()?;
    let control = watching(app, &status).await?;
    match watch::to_end(app, &control, status, &args.wait.watch, &mut signals).await? {
        WatchEnd::Left(exit) => Ok(exit),
        WatchEnd::Over(status) if status.state == OperationState::Cancelled => {
            let why = status.why.as_deref().map(|why| format!(": {}", clean(why))).unwrap_or_default();
            steered(app, &status, &format!("cancelled{why}"), None)
        }
        WatchEnd::Over(status) => Err(CliError::new(
            Exit::Conflict,
            format!("{} reached the state {} before it could be cancelled", named(&status), status.state),
        )),
    }
}

/// Attaches to a running operation that an identical, earlier command started.
pub async fn join(app: &App, running: OperationStatus, wait: &WaitFlags) -> Result<Exit> {
    app.out.status(&format!("{} is already in progress", named(&running)));
    if wait.no_wait {
        return not_waited_for(app, &running);
    }
    let mut signals = CliSignals::listen()?;
    see_through(app, running, &wait.watch, &mut signals, None).await
}

fn not_waited_for(app: &App, status: &OperationStatus) -> Result<Exit> {
    match app.out.is_machine() {
        true => app.out.object("Operation", status)?,
        false => app.out.line(&status.id.to_string())?,
    }
    app.out.next(&format!("dcache op watch {}", status.id));
    Ok(Exit::Ok)
}

/// Returns a control API client for watching an operation.
///
/// The client has a short timeout, so that a hung node does not stall the watch. It uses a node that is being removed
/// only if no other node is known, because that node never learns that the operation has finished.
async fn watching(app: &App, status: &OperationStatus) -> Result<Control> {
    let mut endpoints = app.target()?.endpoints;
    let timeout = app.global.timeout.min(RESPONSE_TIMEOUT);
    let control = app.control_at(&endpoints, timeout)?;
    let learned = match control.cluster().await {
        Ok(cluster) => cluster.nodes,
        // Fall back to the configured endpoints.
        Err(_) => Vec::new(),
    };

    let leaves = |name: &String| status.kind == OperationKind::Remove && status.nodes.contains(name);
    for node in learned.iter().filter(|node| leaves(&node.name)) {
        let address = |endpoint: &str| endpoint.split_once("://").map_or(endpoint, |(_, address)| address).to_string();
        endpoints.retain(|endpoint| address(endpoint) != node.addresses.control);
    }

    let others = learned.iter().filter(|node| !leaves(&node.name));
    endpoints.extend(others.map(|node| control.beside(&node.addresses.control)));
    if endpoints.is_empty() {
        endpoints = app.target()?.endpoints;
    }
    app.control_at(&endpoints, timeout)
}

/// Watches an operation until it finishes, and reports the outcome.
async fn see_through(
    app: &App,
    status: OperationStatus,
    flags: &WatchFlags,
    signals: &mut CliSignals,
    after: Option<String>,
) -> Result<Exit> {
    let control = watching(app, &status).await?;
    let status = match watch::to_end(app, &control, status, flags, signals).await? {
        WatchEnd::Left(exit) => return Ok(exit),
        WatchEnd::Over(status) => status,
    };

    if app.out.is_machine() {
        app.out.object("Operation", &status)?;
    }

    let why = |error: CliError| match &status.why {
        Some(why) => error.why(clean(why)),
        None => error,
    };
    match status.state {
        OperationState::Done => {
            // The log of a backup job must say where the snapshot is.
            if app.out.stderr_is_terminal || status.kind == OperationKind::Snapshot {
                let after = after.unwrap_or_default();
                app.out.status(&format!("{} {}{after}", paint(Style::Green, "✔"), outcome(&status)));
            }
            if let Some(next) = next(&status) {
                app.out.next(&next);
            }
            Ok(Exit::Ok)
        }
        OperationState::Cancelled => Err(why(CliError::failed(format!("{} was cancelled", named(&status))))),
        _ => Err(why(CliError::failed(format!("{} failed", named(&status))))
            .hint(format!("see the details: dcache op show {}", status.id))),
    }
}
