//! How far a command is, for a person at a terminal. Elsewhere only long work says something, now and then.

use super::Output;
use dcache_protocol::size::format_count;
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::time::{Duration, Instant};

/// The template is fixed; were it wrong, the default would do.
fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}

/// None where nobody looks at a terminal.
fn bar(output: &Output, total: Option<u64>, template: &str) -> Option<ProgressBar> {
    (output.stderr_is_terminal && !output.quiet).then(|| {
        let bar = ProgressBar::with_draw_target(total, ProgressDrawTarget::stderr());
        bar.set_style(style(template));
        bar
    })
}

/// Progress of work a person waits for: a bar on a terminal; elsewhere a line at the start and at most one each ten seconds.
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

    /// `total` 0 means it is not known how much there is.
    pub fn start(output: &Output, what: &str, total: u64) -> WorkProgress {
        let bar = match total {
            0 => bar(output, None, "{spinner} {msg} {elapsed}"),
            _ => bar(output, Some(total), "{spinner} {msg} {bar:24} {pos}/{len} {per_sec} eta {eta}"),
        };
        bar.iter().for_each(|bar| bar.set_message(what.to_string()));
        if bar.is_none() && total > 0 {
            output.status(&format!("{what}: 0/{total}"));
        }
        WorkProgress { bar, output: output.clone(), what: what.into(), total, done: 0, last_report: Instant::now() }
    }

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

    /// Keeps a spinner turning while nothing can be counted.
    pub fn tick(&self) {
        if let Some(bar) = &self.bar {
            bar.tick();
        }
    }

    pub fn finish(self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// How far an operation of the cluster is, drawn on a terminal while somebody watches it: a bar of its moves, one of its bytes,
/// what moves now, and what clients feel of it. Where nobody looks at a terminal the watcher writes lines instead.
#[derive(Debug)]
pub struct Board {
    drawn: MultiProgress,
    moves: ProgressBar,
    bytes: ProgressBar,
    now: ProgressBar,
    guard: ProgressBar,
}

/// What a [`Board`] shows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoardReading {
    pub moves_done: u64,
    pub moves: u64,
    pub state: String,
    pub bytes_done: u64,
    pub bytes: u64,
    /// Bytes in words, rate, time left.
    pub speed: String,
    pub now: String,
    pub guard: String,
}

impl Board {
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

    pub fn show(&self, reading: &BoardReading) {
        // An operation without moves, or without bytes, is full from the start.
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

    /// Nothing of it stays on the terminal.
    pub fn clear(self) {
        for bar in [&self.moves, &self.bytes, &self.now, &self.guard] {
            bar.finish_and_clear();
        }
        // A terminal that is gone needs no clearing.
        let _ = self.drawn.clear();
    }
}

/// Bytes that go over.
#[derive(Debug)]
pub struct TransferProgress(Option<ProgressBar>);

impl TransferProgress {
    /// `total`: bytes, if they are known.
    pub fn start(output: &Output, total: Option<u64>) -> TransferProgress {
        let template = match total {
            Some(_) => "{percent:>3} %  {binary_bytes}/{binary_total_bytes}  {binary_bytes_per_sec}  eta {eta}  {msg}",
            None => "{spinner} {binary_bytes}  {binary_bytes_per_sec}  {elapsed}  {msg}",
        };
        TransferProgress(bar(output, total, template))
    }

    pub fn show_bytes(&self, bytes: u64) {
        if let Some(bar) = &self.0 {
            bar.set_position(bytes);
        }
    }

    pub fn show(&self, bytes: u64, keys: u64, skipped: u64) {
        if let Some(bar) = &self.0 {
            let skipped = if skipped > 0 { format!("  {skipped} skipped") } else { String::new() };
            bar.set_message(format!("{} keys{skipped}", format_count(keys as f64)));
            bar.set_position(bytes);
        }
    }

    pub fn finish(&self) {
        if let Some(bar) = &self.0 {
            bar.finish_and_clear();
        }
    }
}

/// A line that says how far a command is.
#[derive(Debug)]
pub struct LiveLine(Option<ProgressBar>);

impl LiveLine {
    pub fn start(output: &Output) -> LiveLine {
        LiveLine(bar(output, None, "{spinner} {wide_msg}"))
    }

    pub fn show(&self, text: String) {
        if let Some(line) = &self.0 {
            line.set_message(text);
            line.tick();
        }
    }

    /// Nothing of it stays on the terminal.
    pub fn finish(&self) {
        if let Some(line) = &self.0 {
            line.finish_and_clear();
        }
    }
}
