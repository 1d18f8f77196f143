//! Starts an operation: shows its plan, asks for confirmation and submits it to the cluster.
//!
//! A plan is valid for one cluster epoch, which can change before the operation starts, for example if a node joins or
//! a partition fails over. The operation is then planned again. `--yes` accepts the new plan if it is equivalent.
//! Without `--yes`, the user is shown the new plan and asked to confirm again.

use super::{App, not_waited_for, see_through, watch};
use crate::args::operation::WaitFlags;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::signals::CliSignals;
use dcache_client::Control;
use dcache_protocol::operation::{OperationStatus, Plan, PlanRequest, StartRequest};
use std::collections::BTreeSet;

/// Maximum number of plans to try before reporting the conflict to the user.
const PLANS_MAX: usize = 5;

/// The inputs for confirming a plan, and for replanning it if it becomes stale.
pub struct Confirmation<'a> {
    /// The request that produced the plan. `None` if the user supplied the plan, which must then not be replaced.
    pub wanted: Option<PlanRequest>,
    /// Callback that shows a plan and asks for confirmation.
    pub confirm: &'a dyn Fn(&Plan) -> Result<()>,
    /// Callback that returns extra text for the success message.
    pub after: &'a dyn Fn(&Plan) -> Option<String>,
}

impl<'a> Confirmation<'a> {
    pub fn new(wanted: PlanRequest, confirm: &'a dyn Fn(&Plan) -> Result<()>) -> Confirmation<'a> {
        Confirmation { wanted: Some(wanted), confirm, after: &|_| None }
    }
}

/// Returns whether plan `new` has the same effect as plan `old` and adds no warnings. Replica placement may differ.
fn does_the_same(new: &Plan, old: &Plan) -> bool {
    let nodes = |plan: &Plan| plan.nodes.iter().cloned().collect::<BTreeSet<String>>();
    let is_known = |warning: &String| old.warnings.contains(warning);
    (new.kind, &new.to, nodes(new)) == (old.kind, &old.to, nodes(old))
        && (new.moves.is_empty() || !old.moves.is_empty())
        && new.warnings.iter().all(is_known)
}

/// Asks for confirmation, starts the operation and, unless `--no-wait` is set, watches it until it finishes.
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
            // The epoch is unchanged, so the plan was not rejected for being stale.
            return Err(refused);
        }

        plans += 1;
        if !app.global.yes {
            app.out.status("the cluster has changed; this is the updated plan");
            (confirmation.confirm)(&next)?;
        } else if !does_the_same(&next, &request.plan) {
            return Err(refused.hint("the plan has changed: review it with --dry-run, then run the command again"));
        }
        request.plan = next;
    };

    if let Some(exit) = is_leaving {
        watch::still_running(app, &started);
        return Ok(exit);
    }
    begun(app, started, wait, &mut signals, (confirmation.after)(&request.plan)).await
}

/// Watches a newly started operation until it finishes. With `--no-wait`, only prints its id.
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
    /// The operation started. Includes an exit code if a signal arrived during the request.
    Started(Box<OperationStatus>, Option<Exit>),
    /// A second signal arrived before the cluster responded.
    Left(Exit),
    /// The cluster reported a conflict, possibly because the plan is stale.
    Refused(CliError),
}

async fn begin(control: &Control, request: &StartRequest, signals: &mut CliSignals) -> Result<StartOutcome> {
    let mut is_leaving = None;
    let call = control.start_operation(request);
    tokio::pin!(call);
    let response = loop {
        tokio::select! {
            response = &mut call => break response,
            // Keep waiting after the first signal, because only the response shows whether the operation started.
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
