//! `dcache rebalance`: plans and applies a rebalance. `operation.rs` watches and controls it once it is running.

use super::operation::Confirmation;
use super::{operation, plan};
use crate::args::operation::{PaceFlags, StartFlags, WaitFlags};
use crate::args::rebalance::{PlanFlags, Rebalance, RebalanceApply, RebalanceVerb};
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::clean;
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::PartitionId;
use dcache_protocol::operation::{OperationKind, Pace, Plan, PlanRequest, StartRequest};

const KINDS: &[OperationKind] = &[OperationKind::Rebalance];

pub async fn run(app: &App, args: Rebalance) -> Result<Exit> {
    let Rebalance { verb, plan, out, exit_code, flags, pace, wait } = args;
    let Some(verb) = verb else {
        if plan {
            return show(app, &flags, &pace, out.as_deref(), exit_code).await;
        }
        let start = StartFlags { dry_run: false, force: None, pace, wait };
        return apply(app, &RebalanceApply { file: None, flags, start }).await;
    };

    let is_given =
        plan || flags != PlanFlags::default() || pace != PaceFlags::default() || wait != WaitFlags::default();
    if is_given {
        return Err(CliError::usage("flags must come after the rebalance subcommand")
            .hint("for example: dcache rebalance apply --rate 40MiB/s"));
    }

    match verb {
        RebalanceVerb::Apply(args) => apply(app, &args).await,
        RebalanceVerb::Watch(args) => operation::watch(app, &args, KINDS).await,
        RebalanceVerb::Pause(args) => operation::pause(app, &args, KINDS).await,
        RebalanceVerb::Resume(args) => operation::resume(app, &args, KINDS).await,
        RebalanceVerb::Cancel(args) => operation::cancel(app, &args, KINDS).await,
        RebalanceVerb::Throttle(args) => operation::throttle(app, &args, KINDS).await,
        RebalanceVerb::List => operation::list(app, |status| KINDS.contains(&status.kind)).await,
    }
}

fn wanted(flags: &PlanFlags) -> PlanRequest {
    PlanRequest {
        by: flags.by.unwrap_or_default(),
        pins: flags.pins.iter().copied().map(PartitionId).collect(),
        to: flags.partitions.map(|count| count.to_string()),
        ..PlanRequest::of(OperationKind::Rebalance)
    }
}

async fn make(control: &Control, flags: &PlanFlags) -> Result<Plan> {
    Ok(control.plan(&wanted(flags)).await?)
}

fn has_changes(plan: &Plan) -> bool {
    !plan.moves.is_empty() || plan.split_target().is_some()
}

fn question(plan: &Plan) -> String {
    let moves = plan::partitions(plan.moves.len() as u64);

    match plan.split_target() {
        Some(count) if plan.moves.is_empty() => format!("Split into {count} partitions? This cannot be undone."),
        Some(count) => format!("Split into {count} partitions, and move {moves}? The split cannot be undone."),
        None => format!("Move {moves}?"),
    }
}

/// Handles `--plan`: prints the plan, and saves it to `path` if one is given.
async fn show(
    app: &App,
    flags: &PlanFlags,
    pace: &PaceFlags,
    path: Option<&std::path::Path>,
    exit_code: bool,
) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(plan::COLUMNS, "Plan", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }

    let made = make(&app.control()?, flags).await?;
    if let Some(path) = path {
        plan::save(app, &made, path)?;
    }

    print_plan(app, &made, &pace.on(Pace::default()))?;
    match path {
        _ if !has_changes(&made) => {}
        Some(path) => app.out.next(&format!("dcache rebalance apply {}", clean(&path.display().to_string()))),
        None if let Some(count) = made.split_target() => {
            app.out.next(&format!("dcache rebalance --partitions {count}"))
        }
        None => app.out.next("save it: dcache rebalance --plan --out plan.yaml     run it: dcache rebalance apply"),
    }
    Ok(if exit_code && has_changes(&made) { Exit::Changes } else { Exit::Ok })
}

/// Prints the plan to stdout. With `--quiet` and a table format, prints nothing, because only the exit code is needed.
fn print_plan(app: &App, made: &Plan, pace: &Pace) -> Result<()> {
    if app.out.is_machine() {
        return app.out.object("Plan", made);
    }
    if app.out.format == dcache_app::flags::Format::Name {
        return app.out.line(&clean(&made.id));
    }
    if app.out.quiet {
        return Ok(());
    }
    app.out.line(plan::rebalance_text(&app.out, made, pace)?.trim_end())
}

async fn apply(app: &App, args: &RebalanceApply) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(plan::COLUMNS, "Plan (with --dry-run)", plan::FIELDS)?;
        return Ok(Exit::Ok);
    }

    let StartFlags { dry_run, force, pace, wait } = &args.start;
    let control = app.control()?;
    let made = match &args.file {
        None => make(&control, &args.flags).await?,
        Some(_) if args.flags != PlanFlags::default() => {
            return Err(CliError::usage("--by, --pin and --partitions cannot be used with a plan file")
                .hint("create a new plan: dcache rebalance --plan --by ... --out plan.yaml"));
        }
        Some(path) => {
            let read = plan::load(path)?;
            if read.kind != OperationKind::Rebalance {
                return Err(CliError::usage(format!(
                    "{} is a plan for {}, not for a rebalance",
                    path.display(),
                    read.kind
                ))
                .hint(format!("use the matching command: dcache cluster {}", read.kind)));
            }

            // Request a new plan only to learn the current epoch, so that a stale plan is rejected before the prompt.
            let now = make(&control, &PlanFlags::default()).await?;
            if read.cluster == now.cluster && read.epoch != now.epoch {
                return Err(plan::stale(&read, now.epoch));
            }
            read
        }
    };

    let pace = pace.on(Pace::default());
    if *dry_run {
        print_plan(app, &made, &pace)?;
        app.out.status("no changes made");
        return Ok(Exit::Ok);
    }

    if !has_changes(&made) {
        app.out.status(&format!("nothing to move: imbalance {:.1} %", made.imbalance_after));
        for line in plan::remarks(&made) {
            app.out.status(&line);
        }
        return Ok(Exit::Ok);
    }

    if let Some(running) = operation::in_progress(&control).await? {
        return Err(operation::in_progress_error(&running));
    }

    let target = app.target()?;
    let confirm = |made: &Plan| {
        app.out.status(plan::rebalance_text(&app.out, made, &pace)?.trim_end());
        app.confirm(&question(made), Danger::Moderate, &target)
    };
    let after = |made: &Plan| Some(format!("; imbalance {:.1} %", made.imbalance_after));

    let force = force.iter().map(|check| check.name().to_string()).collect();
    let request = StartRequest { plan: made, pace, force };
    let wanted = args.file.is_none().then(|| wanted(&args.flags));
    operation::start(app, &control, request, wait, Confirmation { wanted, confirm: &confirm, after: &after }).await
}
