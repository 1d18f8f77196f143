//! How an operation starts: its plan is shown, somebody agrees, and the cluster is asked for it.
//!
//! A plan holds for one state of the cluster, which may change before the operation starts: a node joins, a partition fails over. Then
//! the operation is planned again. `--yes` agrees to a new plan that does the same; anybody else is shown it and asked again.

use super::{App, not_waited_for, see_through, watch};
use crate::args::operation::WaitFlags;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::signals::CliSignals;
use dcache_client::Control;
use dcache_protocol::operation::{OperationStatus, Plan, PlanRequest, StartRequest};
use std::collections::BTreeSet;

/// How often an operation is planned again before its operator is told.
const PLANS_MAX: usize = 5;

/// What an operator is to agree to.
pub struct Confirmation<'a> {
    /// What the plan was made from; none: the operator wrote it, and another one is not what was meant.
    pub wanted: Option<PlanRequest>,
    /// Shows a plan and asks.
    pub confirm: &'a dyn Fn(&Plan) -> Result<()>,
    /// What a success adds to its line.
    pub after: &'a dyn Fn(&Plan) -> Option<String>,
}

impl<'a> Confirmation<'a> {
    pub fn new(wanted: PlanRequest, confirm: &'a dyn Fn(&Plan) -> Result<()>) -> Confirmation<'a> {
        Confirmation { wanted: Some(wanted), confirm, after: &|_| None }
    }
}

/// Whether a new plan does what an old one does, with nothing new to heed. Which copies go where may differ.
fn does_the_same(new: &Plan, old: &Plan) -> bool {
    let nodes = |plan: &Plan| plan.nodes.iter().cloned().collect::<BTreeSet<String>>();
    let is_known = |warning: &String| old.warnings.contains(warning);
    (new.kind, &new.to, nodes(new)) == (old.kind, &old.to, nodes(old))
        && (new.moves.is_empty() || !old.moves.is_empty())
        && new.warnings.iter().all(is_known)
}

/// Asks, starts an operation and, unless it is not to be waited for, watches it to its end.
pub async fn start(
    app: &App,
    control: &Control,
    mut request: StartRequest,
    wait: &WaitFlags,
    confirmation: Confirmation<'_>,
) -> Result<Exit> {
    (confirmation.confirm)(&request.plan)?;
    let mut signals = CliSignals::listen()?;
    let mut plans = 1;
    let (started, is_leaving) = loop {
        let refused = match begin(control, &request, &mut signals).await? {
            StartOutcome::Started(started, is_leaving) => break (*started, is_leaving),
            StartOutcome::Left(exit) => return Ok(exit),
            StartOutcome::Refused(error) => error,
        };
        let Some(wanted) = confirmation.wanted.as_ref().filter(|_| plans < PLANS_MAX) else { return Err(refused) };
        let next = control.plan(wanted).await?;
        if next.epoch == request.plan.epoch {
            // Nothing has changed: it was refused for another reason.
            return Err(refused);
        }
        plans += 1;
        if !app.global.yes {
            app.out.status("the cluster has changed since: this is the plan now");
            (confirmation.confirm)(&next)?;
        } else if !does_the_same(&next, &request.plan) {
            return Err(refused.hint("the plan is another one now: look at it with --dry-run, then run this again"));
        }
        request.plan = next;
    };
    if let Some(exit) = is_leaving {
        watch::still_running(app, &started);
        return Ok(exit);
    }
    begun(app, started, wait, &mut signals, (confirmation.after)(&request.plan)).await
}

/// What follows on a start: the operation is watched to its end, unless nobody waits for it.
pub async fn begun(
    app: &App,
    started: OperationStatus,
    wait: &WaitFlags,
    signals: &mut CliSignals,
    after: Option<String>,
) -> Result<Exit> {
    if wait.no_wait {
        return not_waited_for(app, &started);
    }
    if app.out.stderr_is_terminal {
        app.out.status(&format!("operation {}", started.id));
    }
    see_through(app, started, &wait.watch, signals, after).await
}

enum StartOutcome {
    /// It runs; with an exit code when somebody wants to leave.
    Started(Box<OperationStatus>, Option<Exit>),
    /// Somebody left before the cluster answered.
    Left(Exit),
    /// Something is in its way, which may be that its plan is old.
    Refused(CliError),
}

async fn begin(control: &Control, request: &StartRequest, signals: &mut CliSignals) -> Result<StartOutcome> {
    let mut is_leaving = None;
    let call = control.start_operation(request);
    tokio::pin!(call);
    let response = loop {
        tokio::select! {
            response = &mut call => break response,
            // The first waits for the answer, as without it nobody could tell what was begun.
            exit = signals.next() => match is_leaving {
                None => is_leaving = Some(exit),
                Some(exit) => return Ok(StartOutcome::Left(exit)),
            },
        }
    };
    match response.map_err(CliError::from) {
        Ok(started) => Ok(StartOutcome::Started(Box::new(started), is_leaving)),
        Err(error) if error.exit == Exit::Conflict && is_leaving.is_none() => Ok(StartOutcome::Refused(error)),
        Err(error) => Err(error),
    }
}
