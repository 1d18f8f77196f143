//! `dcache source run`: follows a database until it is stopped.
//!
//! The follower refuses to start with an incomplete set-up. Afterwards it never gives up: each failure ends its
//! *session*, and the next session resumes from the slot.
//!
//! | file | job |
//! |---|---|
//! | `session.rs` | connects, prepares the slot, and watches the set-up |
//! | `pump.rs` | turns the stream into invalidations |
//! | `changes.rs` | collects the names of changed rows |
//! | `visibility.rs`, `replica.rs` | wait until a commit can be read |
//! | `reset.rs` | invalidates everything after changes may have been missed |
//! | `progress.rs` | logs the state, and sends it in heartbeats |

mod budget;
mod changes;
mod confirmations;
mod progress;
mod pump;
mod replica;
mod reset;
mod session;
mod slot;
mod visibility;

use super::check::{Problem, count_errors, find_problems};
use super::file::Source;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::signals::CliSignals;
use dcache_app::{App, is_describing};
use dcache_client::Control;
use dcache_protocol::source::SourceState;
use dcache_protocol::text::counted;
use progress::Progress;
use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

/// The first delay after a failed session. It doubles up to the second.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(2);

/// The state that outlives a session.
struct Follower {
    source: Source,
    control: Control,
    progress: Progress,
    /// The warnings at the start. A later one, such as for a tag rule that was removed, makes the source degraded.
    accepted: Vec<Problem>,
    /// Whether the slot has changes from a time when the publication had another name, which PostgreSQL cannot decode.
    is_slot_stuck: Cell<bool>,
}

pub async fn command(app: &App, file: &Path) -> Result<Exit> {
    if is_describing(app) {
        app.out.line("This command has no table columns or JSON fields to describe.")?;
        return Ok(Exit::Ok);
    }

    let source = Source::load(file)?;
    let control = app.control()?;
    let accepted = require_complete_setup(app, &source, &control).await?;

    let mut signals = CliSignals::listen()?;
    let progress = Progress::new(app.out.clone(), &source.name);
    let follower = Follower { source, control, progress, accepted, is_slot_stuck: Cell::new(false) };

    tokio::select! {
        _ = signals.next() => {}
        never = follower.follow() => match never {},
        never = follower.progress.send_heartbeats(&follower.control) => match never {},
    }

    follower.progress.report_stop(&follower.control).await;
    Ok(Exit::Ok)
}

/// Fails if the set-up has errors. Returns its warnings.
async fn require_complete_setup(app: &App, source: &Source, control: &Control) -> Result<Vec<Problem>> {
    let problems = find_problems(source, control).await?;
    for problem in &problems {
        app.out.status(&problem.describe());
    }

    match count_errors(&problems) {
        0 => Ok(problems),
        errors => Err(CliError::new(Exit::Conflict, format!("source {} is not ready", source.name))
            .why(format!("its set-up has {} that could leave values stale", counted(errors, "problem")))
            .hint("list the fixes: dcache source check -f FILE")),
    }
}

impl Follower {
    async fn follow(&self) -> ! {
        let mut delay = RETRY_DELAY_MIN;

        loop {
            let started_at = Instant::now();
            match session::run(self).await {
                Ok(()) => self.progress.set_state(SourceState::Starting, None),
                Err(error) => self.progress.set_state(SourceState::Failing, Some(one_line(&error))),
            }

            if started_at.elapsed() > RETRY_DELAY_MAX {
                delay = RETRY_DELAY_MIN;
            }
            tokio::time::sleep(delay).await;
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }
}

/// Returns an error's message with its cause.
fn one_line(error: &CliError) -> String {
    match &error.why {
        Some(why) => format!("{}: {why}", error.message),
        None => error.message.clone(),
    }
}
