//! The shared plan, confirm and start flow for operations whose plan is only a list of nodes, such as `cluster restart`
//! and `cluster secure`.

use super::{Confirmation, in_progress, in_progress_error, join, start};
use crate::args::operation::WaitFlags;
use crate::command::cluster::plan;
use dcache_app::App;
use dcache_app::confirm::Danger;
use dcache_app::error::Result;
use dcache_app::exit::Exit;
use dcache_app::output::clean;
use dcache_client::Control;
use dcache_protocol::operation::{Pace, Plan, PlanRequest, StartRequest};

pub struct OperationStages<'a> {
    pub wanted: PlanRequest,
    /// Whether to attach to a running operation of the same kind instead of failing.
    pub joins: bool,
    /// Text printed before the list of nodes.
    pub what: &'a str,
    pub question: &'a str,
    /// Message printed if the plan contains no nodes.
    pub is_done: &'a str,
}

impl OperationStages<'_> {
    pub async fn run(self, app: &App, control: &Control, dry_run: bool, wait: &WaitFlags) -> Result<Exit> {
        let running = in_progress(control).await?;
        let is_wanted = self.joins && !dry_run;
        if let Some(running) = running.as_ref().filter(|running| is_wanted && running.kind == self.wanted.kind) {
            return join(app, running.clone(), wait).await;
        }

        let made = control.plan(&self.wanted).await?;
        if dry_run && app.out.is_machine() {
            app.out.object("Plan", &made)?;
            return Ok(Exit::Ok);
        }
        if made.nodes.is_empty() {
            app.out.status(self.is_done);
            return Ok(Exit::Ok);
        }

        let show = |made: &Plan| {
            let names: Vec<String> = made.nodes.iter().map(|name| clean(name)).collect();
            app.out.status(&format!("{}: {}", self.what, names.join(", ")));
            for line in plan::remarks(made) {
                app.out.status(&line);
            }
        };
        if dry_run {
            show(&made);
            app.out.status("no changes made");
            return Ok(Exit::Ok);
        }

        if let Some(running) = running {
            return Err(in_progress_error(&running));
        }

        let target = app.target()?;
        let confirm = |made: &Plan| {
            show(made);
            app.confirm(self.question, Danger::Moderate, &target)
        };

        let request = StartRequest { plan: made, pace: Pace::default(), force: Vec::new() };
        start(app, control, request, wait, Confirmation::new(self.wanted, &confirm)).await
    }
}
