//! Progress bars and spinners on stderr. Without a terminal, long-running work prints an occasional line instead.

use super::Output;
use dcache_protocol::size::format_count;
use dcache_protocol::text::counted;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::time::{Duration, Instant};

/// Returns the style for `template`, falling back to the default bar if the template is invalid.
fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// Creates a progress bar. Returns `None` if stderr is not a terminal or `--quiet` is set.
fn bar(output: &Output, total: Option<u64>, template: &str) -> Option<ProgressBar> {
    (output.stderr_is_terminal && !output.quiet).then(|| {
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr());
        bar.set_style(style(template));
        bar
    })
}

/// A progress indicator for work that the CLI performs itself. It shows a bar on a terminal. Otherwise it prints one
/// line at the start and at most one every ten seconds.
#[derive(Debug)]
pub struct WorkProgress {
    bar: Option<ProgressBar>,
    output: Output,
    what: String,
    total: u64,
    done: u64,
    last_report: Instant,
}

impl WorkProgress {
    const REPORT_INTERVAL: Duration = Duration::from_secs(10);

    /// Starts the indicator with the label `what`. A `total` of 0 means that the amount of work is unknown.
    pub fn start(output: &Output, what: &str, total: u64) -> WorkProgress {
        let bar = match total {
            0 => bar(output, None, "{spinner} {msg} {elapsed}"),
            _ => bar(output, Some(total), "{spinner} {msg} {bar:24} {pos}/{len} {per_sec} eta {eta}"),
        };

        if let Some(bar) = &bar {
            bar.set_message(what.to_string());
        }
        if bar.is_none() && total > 0 {
            output.status(&format!("{what}: 0/{total}"));
        }

        WorkProgress { bar, output: output.clone(), what: what.into(), total, done: 0, last_report: Instant::now() }
    }

    /// Records `by` more units of completed work.
    pub fn advance(&mut self, by: u64) {
        self.done += by;
        match &self.bar {
            Some(bar) => bar.inc(by),
            None if self.total > 0 && self.last_report.elapsed() >= WorkProgress::REPORT_INTERVAL => {
                self.last_report = Instant::now();
                self.output.status(&format!("{}: {}/{}", self.what, self.done, self.total));
            }
            None => {}
        }
    }

    /// Advances the spinner without recording progress.
    pub fn tick(&self) {
        if let Some(bar) = &self.bar {
            bar.tick();
        }
    }

    /// Removes the indicator from the terminal.
    pub fn finish(self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// A terminal display for a cluster operation: bars for moves and bytes, the moves in progress, and the effect on
/// client latency. Without a terminal, the watcher prints lines instead.
#[derive(Debug)]
pub struct Board {
    drawn: MultiProgress,
    moves: ProgressBar,
    bytes: ProgressBar,
    now: ProgressBar,
    guard: ProgressBar,
}

/// The values that a [`Board`] displays.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardReading {
    /// Number of completed moves or steps.
    pub moves_done: u64,
    /// Total number of moves or steps.
    pub moves: u64,
    /// The label next to the moves bar, which names the operation.
    pub state: String,
    /// Number of bytes transferred.
    pub bytes_done: u64,
    /// Total number of bytes to transfer.
    pub bytes: u64,
    /// The text next to the bytes bar: the amount transferred, the rate and the remaining time.
    pub speed: String,
    /// A description of the current moves or step.
    pub now: String,
    /// The rise in client latency, or the reason why the operation is not progressing.
    pub guard: String,
}

impl Board {
    /// Creates an empty board on stderr.
    pub fn start() -> Board {
        let drawn = MultiProgress::with_draw_target(ProgressDrawTarget::stderr());
        let bar = |template: &str| {
            let bar = drawn.add(ProgressBar::with_draw_target(Some(1), ProgressDrawTarget::hidden()));
            bar.set_style(style(template));
            bar
        };
        Board {
            moves: bar("{spinner} moves  {bar:24}  {pos}/{len}  {percent}%  {msg}"),
            bytes: bar("  bytes  {bar:24}  {msg}"),
            now: bar("  now    {wide_msg}"),
            guard: bar("  guard  {wide_msg}"),
            drawn,
        }
    }

    /// Redraws the board with the values in `reading`.
    pub fn show(&self, reading: &BoardReading) {
        // Show a full bar if the operation has no moves or no bytes.
        let fill = |bar: &ProgressBar, done: u64, all: u64| {
            bar.set_length(all.max(1));
            bar.set_position(if all == 0 { 1 } else { done.min(all) });
        };
        fill(&self.moves, reading.moves_done, reading.moves);
        fill(&self.bytes, reading.bytes_done, reading.bytes);
        self.moves.set_message(reading.state.clone());
        self.bytes.set_message(reading.speed.clone());
        self.now.set_message(reading.now.clone());
        self.guard.set_message(reading.guard.clone());
        for bar in [&self.moves, &self.bytes, &self.now, &self.guard] {
            bar.tick();
        }
    }

    /// Removes the board from the terminal.
    pub fn clear(self) {
        for bar in [&self.moves, &self.bytes, &self.now, &self.guard] {
            bar.finish_and_clear();
        }
        // Ignore errors, because a closed terminal does not need clearing.
        let _ = self.drawn.clear();
    }
}

/// A progress bar for a data transfer. It is shown only on a terminal.
#[derive(Debug)]
pub struct TransferProgress(Option<ProgressBar>);

impl TransferProgress {
    /// Starts the bar. `total` is the size of the transfer in bytes, if known.
    pub fn start(output: &Output, total: Option<u64>) -> TransferProgress {
        let template = match total {
            Some(_) => "{percent:>3} %  {binary_bytes}/{binary_total_bytes}  {binary_bytes_per_sec}  eta {eta}  {msg}",
            None => "{spinner} {binary_bytes}  {binary_bytes_per_sec}  {elapsed}  {msg}",
        };
        TransferProgress(bar(output, total, template))
    }

    /// Sets the number of bytes transferred so far.
    pub fn show_bytes(&self, bytes: u64) {
        if let Some(bar) = &self.0 {
            bar.set_position(bytes);
        }
    }

    /// Sets the number of bytes and keys transferred so far, and the number of keys skipped.
    pub fn show(&self, bytes: u64, keys: u64, skipped: u64) {
        if let Some(bar) = &self.0 {
            let skipped = if skipped > 0 { format!("  {skipped} skipped") } else { String::new() };
            bar.set_message(format!("{}{skipped}", counted(format_count(keys as f64), "key")));
            bar.set_position(bytes);
        }
    }

    /// Removes the bar from the terminal.
    pub fn finish(&self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// A status line with a spinner that is updated in place. It is shown only on a terminal.
#[derive(Debug)]
pub struct LiveLine(Option<ProgressBar>);

impl LiveLine {
    /// Creates an empty status line.
    pub fn start(output: &Output) -> LiveLine {
        LiveLine(bar(output, None, "{spinner} {wide_msg}"))
    }

    /// Replaces the text of the line and advances the spinner.
    pub fn show(&self, text: String) {
        if let Some(line) = &self.0 {
            line.set_message(text);
            line.tick();
        }
    }

    /// Removes the line from the terminal.
    pub fn finish(&self) {
        if let Some(line) = &self.0 {
            line.finish_and_clear();
        }
    }
}
