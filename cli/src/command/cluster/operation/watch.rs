//! Polls an operation until it finishes, and reports its progress.
//!
//! The operation runs in the cluster, so the watcher can exit at any time. A failed poll is retried, on another node if
//! necessary.
//!
//! On a terminal, progress is shown as bars. Otherwise there is one line at the start, one for every ten seconds or ten
//! percent of progress, and one with the result. `--progress json` writes a JSON line for each change instead.

use super::describe::{ended, guard, how_far, moves_nothing, moving, named, percent, started, upgrade_step};
use crate::args::operation::{ProgressForm, WatchFlags};
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Board, BoardReading, Output, clean};
use dcache_app::signals::CliSignals;
use dcache_client::{Control, Error as ClientError};
use dcache_protocol::control::ErrorCode;
use dcache_protocol::operation::{OperationId, OperationState, OperationStatus};
use dcache_protocol::size::{format_duration_ms, format_size};
use dcache_protocol::time::rfc3339_seconds;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum time to tolerate "not found" responses from a node that has not yet learned of the operation.
const UNKNOWN_FOR: Duration = Duration::from_secs(10);

const REPORT_INTERVAL: Duration = Duration::from_secs(10);
const REPORT_PERCENT_STEP: u64 = 10;
/// Minimum interval between percentage-based progress lines, so that a short operation does not print ten of them.
const PERCENT_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Time without progress after which the operation is reported as stalled.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// Maximum number of in-progress moves to display.
const MOVING_SHOWN: usize = 4;

/// The reason why watching ended.
pub enum WatchEnd {
    Over(Box<OperationStatus>),
    /// A signal arrived, with the corresponding exit code. The operation continues.
    Left(Exit),
}

/// Polls until the operation finishes, `--wait-timeout` expires or a signal arrives.
pub async fn to_end(
    app: &App,
    control: &Control,
    first: OperationStatus,
    flags: &WatchFlags,
    signals: &mut CliSignals,
) -> Result<WatchEnd> {
    let until = flags.wait_timeout.map(|time| tokio::time::Instant::now() + time);
    let mut reporter = ProgressReporter::begin(app, flags.progress, &first);
    let mut status = first;
    let mut unknown_since: Option<Instant> = None;

    while !status.state.is_over() {
        let late = async {
            match until {
                Some(until) => tokio::time::sleep_until(until).await,
                None => std::future::pending().await,
            }
        };
        let response = tokio::select! {
            exit = signals.next() => {
                reporter.clear();
                still_running(app, &status);
                return Ok(WatchEnd::Left(exit));
            }
            () = late => {
                reporter.clear();
                return Err(too_late(&status, flags.wait_timeout.unwrap_or_default()));
            }
            response = fetch_status(control, status.id) => response,
        };

        match response {
            Ok(next) => {
                unknown_since = None;
                // Keep the original node names, because a removed node no longer has one. An upgrade is the exception,
                // because nodes can be added to it.
                status = match next.upgrade {
                    Some(_) => next,
                    None => OperationStatus { nodes: status.nodes, ..next },
                };
                reporter.report(&status);
            }
            Err(ClientError::Api(error)) if error.code == ErrorCode::NotFound => {
                if unknown_since.get_or_insert_with(Instant::now).elapsed() > UNKNOWN_FOR {
                    reporter.clear();
                    return Err(error.into());
                }
            }
            Err(
                error @ (ClientError::Malformed { .. } | ClientError::Version { .. } | ClientError::Endpoint { .. }),
            ) => {
                reporter.clear();
                return Err(error.into());
            }
            Err(error) => reporter.silent(&status, &error.to_string()),
        }
    }

    reporter.end(&status);
    Ok(WatchEnd::Over(Box::new(status)))
}

async fn fetch_status(control: &Control, id: OperationId) -> std::result::Result<OperationStatus, ClientError> {
    tokio::time::sleep(POLL_INTERVAL).await;
    control.operation(id, false).await
}

/// Prints how to watch or cancel an operation that continues after this command exits.
pub fn still_running(app: &App, status: &OperationStatus) {
    let id = status.id;
    app.out.status(&format!(
        "operation {id} is still running; watch it: dcache op watch {id}   cancel it: dcache op cancel {id}"
    ));
}

fn too_late(status: &OperationStatus, waited: Duration) -> CliError {
    let id = status.id;
    let waited = format_duration_ms(waited.as_millis() as u64);
    CliError::new(Exit::Timeout, format!("{} did not finish within {waited}", named(status)))
        .why(format!("it is still running: {}", how_far(status)))
        .hint(format!("watch it: dcache op watch {id}"))
        .hint(format!("cancel it: dcache op cancel {id}"))
}

/// A reporter that prints an operation's progress in the selected style.
struct ProgressReporter {
    form: ProgressStyle,
    out: Output,
    /// The time when watching started, and the bytes transferred by then.
    begun: (Instant, u64),
    /// The time of the last change in the operation's status, and that status.
    changed: (Instant, LastShown),
    last_report: (Instant, u64),
    is_silent: bool,
}

enum ProgressStyle {
    Board(Board),
    Lines,
    Json,
    Quiet,
}

type LastShown = (OperationState, u64, u64, Option<String>);

fn seen(status: &OperationStatus) -> LastShown {
    let waits_for = match &status.upgrade {
        Some(upgrade) => upgrade_step(status, upgrade),
        None => status.held.clone(),
    };
    (status.state, status.steps().0 + status.moves_failed, status.bytes_done, waits_for)
}

impl ProgressReporter {
    fn begin(app: &App, form: Option<ProgressForm>, status: &OperationStatus) -> ProgressReporter {
        let form = match form.unwrap_or(ProgressForm::Auto) {
            _ if app.out.quiet => ProgressStyle::Quiet,
            ProgressForm::Json => ProgressStyle::Json,
            ProgressForm::Auto if app.out.stderr_is_terminal => ProgressStyle::Board(Board::start()),
            ProgressForm::Auto | ProgressForm::Lines => ProgressStyle::Lines,
        };

        let now = Instant::now();
        let reporter = ProgressReporter {
            form,
            out: app.out.clone(),
            begun: (now, status.bytes_done),
            changed: (now, seen(status)),
            last_report: (now, percent(status)),
            is_silent: false,
        };

        match &reporter.form {
            ProgressStyle::Board(board) => board.show(&reporter.reading(status)),
            ProgressStyle::Lines if !status.state.is_over() => reporter.line(started(status)),
            ProgressStyle::Json => reporter.json(status),
            ProgressStyle::Lines | ProgressStyle::Quiet => {}
        }
        reporter
    }

    fn report(&mut self, status: &OperationStatus) {
        self.is_silent = false;
        let before = std::mem::replace(&mut self.changed.1, seen(status));
        let is_changed = before != self.changed.1;
        if is_changed {
            self.changed.0 = Instant::now();
        }

        match &self.form {
            ProgressStyle::Board(board) => board.show(&self.reading(status)),
            ProgressStyle::Json if is_changed => self.json(status),
            ProgressStyle::Lines if !status.state.is_over() => {
                // Report every change of state or step. An upgrade has few steps, and each one matters to the operator.
                let is_turned = before.0 != status.state || before.3 != self.changed.1.3;
                let since = self.last_report.0.elapsed();
                let at = self.last_report.1;
                let is_far = percent(status) >= at + REPORT_PERCENT_STEP && since >= PERCENT_REPORT_INTERVAL;
                let is_due = since >= REPORT_INTERVAL || is_far;

                if is_turned || is_due {
                    self.last_report = (Instant::now(), percent(status));
                    self.line(self.progress(status));
                }
            }
            ProgressStyle::Json | ProgressStyle::Lines | ProgressStyle::Quiet => {}
        }
    }

    /// Reports that no node responded to a poll.
    fn silent(&mut self, status: &OperationStatus, why: &str) {
        let text = format!("no node is responding, retrying: {}", clean(why));
        match &self.form {
            ProgressStyle::Board(board) => board.show(&BoardReading { guard: text, ..self.reading(status) }),
            ProgressStyle::Lines if !self.is_silent => self.line(format!("{} {text}", named(status))),
            ProgressStyle::Lines | ProgressStyle::Json | ProgressStyle::Quiet => {}
        }
        self.is_silent = true;
    }

    fn end(self, status: &OperationStatus) {
        match self.form {
            ProgressStyle::Board(board) => board.clear(),
            ProgressStyle::Lines => self.line(ended(status)),
            ProgressStyle::Json | ProgressStyle::Quiet => {}
        }
    }

    fn clear(self) {
        if let ProgressStyle::Board(board) = self.form {
            board.clear();
        }
    }

    fn line(&self, text: String) {
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        self.out.status(&format!("{} {text}", rfc3339_seconds(now_ms)));
    }

    fn json(&self, status: &OperationStatus) {
        // Serialization cannot fail, because the status contains only numbers and strings.
        if let Ok(text) = serde_json::to_string(status) {
            self.out.status(&text);
        }
    }

    /// Returns the recent transfer rate in bytes per second, falling back to the average since watching started.
    fn rate(&self, status: &OperationStatus) -> u64 {
        let (begun, before) = self.begun;
        let average = status.bytes_done.saturating_sub(before) as f64 / begun.elapsed().as_secs_f64().max(0.25);
        if status.bytes_a_second > 0 { status.bytes_a_second } else { average as u64 }
    }

    /// Formats the rate and remaining time, such as `19.8MiB/s eta 1m48s`. Returns an empty string if they are unknown.
    fn speed(&self, status: &OperationStatus) -> String {
        let rate = self.rate(status);
        if status.state != OperationState::Running || rate == 0 || status.bytes_done >= status.bytes_total {
            return String::new();
        }
        let left_ms = status.bytes_total.saturating_sub(status.bytes_done) as f64 / rate as f64 * 1000.0;
        format!(" {}/s eta {}", tight(rate), format_duration_ms((left_ms as u64).max(1000)))
    }

    fn progress(&self, status: &OperationStatus) -> String {
        let (done, all) = status.steps();
        let made = format!("{done}/{all}");
        let bytes = match status.bytes_total {
            0 => String::new(),
            all => format!(" {}/{}", tight(status.bytes_done), tight(all)),
        };
        format!("{} {made}{bytes}{}{}", named(status), self.speed(status), self.remark(status, "  "))
    }

    /// Returns a note, prefixed with `before`, if the operation is paused, cancelling, waiting or stalled. For an
    /// upgrade, the note is the current step.
    fn remark(&self, status: &OperationStatus, before: &str) -> String {
        let stalled = self.changed.0.elapsed();
        match (status.state, &status.held) {
            (OperationState::Paused, _) => format!("{before}paused"),
            (OperationState::Cancelling, _) => format!("{before}cancelling"),
            (_, Some(why)) if status.upgrade.is_none() => format!("{before}waiting: {}", clean(why)),
            _ if status.upgrade.is_some() => {
                let now = status.upgrade.as_ref().and_then(|upgrade| upgrade_step(status, upgrade));
                now.map(|now| format!("{before}now: {now}")).unwrap_or_default()
            }
            _ if stalled >= STALLED_AFTER => {
                let at: Vec<String> = status.moving.iter().take(MOVING_SHOWN).map(moving).collect();
                let at = if at.is_empty() { String::new() } else { format!(" at {}", at.join(", ")) };
                format!("{before}no progress for {}{at}", format_duration_ms(stalled.as_millis() as u64))
            }
            _ => String::new(),
        }
    }

    fn reading(&self, status: &OperationStatus) -> BoardReading {
        let now: Vec<String> = status.moving.iter().take(MOVING_SHOWN).map(moving).collect();
        let more = status.moving.len().saturating_sub(MOVING_SHOWN);
        let more = if more > 0 { format!("   and {more} more") } else { String::new() };
        let remark = self.remark(status, "");
        let (done, all) = status.steps();

        if let Some(upgrade) = &status.upgrade {
            return BoardReading {
                moves_done: done,
                moves: all,
                state: named(status),
                now: upgrade_step(status, upgrade).unwrap_or_else(|| "-".into()),
                guard: "-".into(),
                speed: "-".into(),
                ..BoardReading::default()
            };
        }

        BoardReading {
            moves_done: done,
            moves: all,
            state: named(status),
            bytes_done: status.bytes_done,
            bytes: status.bytes_total,
            speed: format!(
                "{} / {}  {}",
                format_size(status.bytes_done),
                format_size(status.bytes_total),
                self.speed(status)
            ),
            now: if now.is_empty() { "-".into() } else { format!("{}{more}", now.join("   ")) },
            guard: match remark.is_empty() {
                true if moves_nothing(status) => "-".into(),
                true => guard(status),
                false => remark,
            },
        }
    }
}

/// Formats a size without the space before its unit, for dense progress lines.
fn tight(bytes: u64) -> String {
    format_size(bytes).replace(' ', "")
}
