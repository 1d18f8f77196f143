//! Plays a recording in the dashboard, with a configurable speed, pausing and seeking.

use crate::app::App;
use crate::event::{Event, LoopEffect};
use crate::recording::{REPEAT_INTERVAL, Recording};
use crate::signals::{SignalAction, Signals};
use crate::{FRAME, LeftBy, Theme, tab, terminal};
use anyhow::Context as _;
use crossterm::event::EventStream;
use futures_util::StreamExt;
use std::time::Duration;
use tokio::time::Instant;

/// Options for playing a recording.
pub struct ReplayOptions {
    /// The recording to play.
    pub file: std::fs::File,
    /// Playback speed, in recorded seconds per real second.
    pub speed: f64,
    /// The screen to show first.
    pub screen: crate::Screen,
    /// The colour and character set options.
    pub theme: Theme,
    /// Whether to capture the mouse.
    pub mouse: bool,
}

/// Amount of history that is replayed after a seek to rebuild the charts, which go back no further.
const HISTORY: Duration = Duration::from_secs(600);

/// A recording and the playback position in it.
struct Player {
    recording: Recording,
    speed: f64,
    /// The playback position, measured from the start of the recording.
    at: Duration,
    /// Index of the next poll to apply.
    shown: usize,
}

impl Player {
    fn tick(&self, app: &mut App) {
        let opened = self.recording.head.opened_unix_ms;
        app.update(Event::Tick { now: self.at, unix_ms: opened + self.at.as_millis() as u64 });
    }

    /// Applies all polls up to the playback position.
    fn catch_up(&mut self, app: &mut App) -> anyhow::Result<()> {
        let until = self.recording.until(self.at);
        let to = self.at;
        while self.shown < until {
            let fetched = self.recording.poll(self.shown)?;
            self.at = fetched.at;
            self.tick(app);
            app.update(Event::Fetched(Box::new(fetched)));
            self.shown += 1;
        }

        self.at = to;
        self.tick(app);
        app.set_over(self.at >= self.recording.ends_at());
        Ok(())
    }

    fn pass(&mut self, time: Duration, app: &mut App) -> anyhow::Result<()> {
        if app.paused {
            return Ok(());
        }
        self.at = (self.at + time.mul_f64(self.speed)).min(self.recording.ends_at());
        self.catch_up(app)
    }

    /// Seeks by `seconds`. A negative value rewinds.
    fn skip(&mut self, seconds: i64, app: &mut App) -> anyhow::Result<()> {
        let by = Duration::from_secs(seconds.unsigned_abs());
        let to = if seconds < 0 { self.at.saturating_sub(by) } else { self.at + by };
        self.at = to.clamp(self.recording.poll_at(0), self.recording.ends_at());
        app.forget();
        self.shown = self.recording.until(self.at.saturating_sub(HISTORY + REPEAT_INTERVAL));
        // Unpause temporarily, because a paused `App` discards polls.
        let is_paused = std::mem::take(&mut app.paused);
        self.catch_up(app)?;
        app.paused = is_paused;
        Ok(())
    }
}

/// Plays a recording until the user quits or a signal arrives.
pub async fn replay(options: ReplayOptions) -> anyhow::Result<LeftBy> {
    let recording = Recording::open(options.file.try_clone()?)?;
    let mut terminal = terminal::enter(options.mouse)?;
    let result = show(recording, &options, &mut terminal).await;
    let restored = terminal::leave();
    let left = result?;
    restored.map(|()| left)
}

async fn show(
    recording: Recording,
    options: &ReplayOptions,
    terminal: &mut ratatui::DefaultTerminal,
) -> anyhow::Result<LeftBy> {
    let ReplayOptions { theme, screen, speed, .. } = *options;
    let head = recording.head.clone();
    let mut app = App::new(theme, head.context, false, head.opened_unix_ms);
    app.play(speed);
    app.screen = screen;
    app.size = terminal.size().context("reading the terminal size")?;
    app.refresh = Duration::from_millis(head.refresh_ms);

    // Start at the first poll, so that the screen is not empty.
    let first = recording.poll_at(0);
    let mut player = Player { recording, speed, at: first, shown: 0 };
    player.catch_up(&mut app)?;

    let mut keys = EventStream::new();
    let mut signals = Signals::listen().context("listening for signals")?;
    let mut frames = tokio::time::interval(FRAME);
    frames.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last = Instant::now();

    loop {
        terminal.draw(|frame| tab::draw(&app, frame)).context("drawing")?;
        let event = tokio::select! {
            biased;
            key = keys.next() => match key {
                Some(Ok(input)) => match terminal::event(input) {
                    Some(event) => event,
                    None => continue,
                },
                Some(Err(error)) => return Err(error).context("reading keys"),
                None => return Ok(LeftBy::Terminate),
            },
            action = signals.next() => {
                match action {
                    SignalAction::Interrupt => return Ok(LeftBy::Interrupt),
                    SignalAction::Terminate => return Ok(LeftBy::Terminate),
                    SignalAction::Suspend => *terminal = terminal::suspend(options.mouse)?,
                    SignalAction::Resume => *terminal = terminal::resume(options.mouse)?,
                }
                last = Instant::now();
                continue;
            }
            _ = frames.tick() => {
                player.pass(last.elapsed(), &mut app)?;
                last = Instant::now();
                continue;
            }
        };

        match app.update(event) {
            LoopEffect::Quit => return Ok(LeftBy::Key),
            LoopEffect::Suspend => {
                *terminal = terminal::suspend(options.mouse)?;
                last = Instant::now();
            }
            LoopEffect::Skip(seconds) => player.skip(seconds, &mut app)?,
            // Playback has no cluster to poll or change.
            LoopEffect::None | LoopEffect::FetchNow | LoopEffect::Call(_) | LoopEffect::Switch(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::PollResult;
    use crate::recording::Recorder;
    use crate::table::Pane;
    use std::io::Seek;

    #[test]
    fn playback_supports_speed_pause_and_seek() {
        let mut file = tempfile::tempfile().expect("a file");
        let copy = file.try_clone().expect("a second handle");
        let mut recorder = Recorder::begin(copy, "prod", 5000, Duration::from_secs(1)).expect("begun");
        for second in 1..=40 {
            recorder.note(&PollResult::failed(Duration::from_secs(second), format!("why {second}")));
        }
        file.rewind().expect("rewound");
        let recording = Recording::open(file).expect("a recording");
        let theme = Theme { colour: false, ascii: true };
        let mut app = App::new(theme, "prod".into(), false, 0);
        app.play(10.0);
        app.states.entry(Pane::Nodes).or_default().filter = "n1".into();
        let mut player = Player { at: recording.poll_at(0), recording, speed: 10.0, shown: 0 };
        let shown = |app: &App| app.error.clone().unwrap_or_default();
        player.catch_up(&mut app).expect("played");
        assert_eq!(shown(&app), "why 1");
        player.pass(Duration::from_millis(2050), &mut app).expect("played");
        assert_eq!((shown(&app).as_str(), app.unix_ms), ("why 21", 26_500));
        app.paused = true;
        player.pass(Duration::from_secs(1), &mut app).expect("played");
        assert_eq!(shown(&app), "why 21");
        player.skip(-10, &mut app).expect("played");
        assert_eq!((shown(&app).as_str(), app.failures, app.state(Pane::Nodes).filter.as_str()), ("why 11", 11, "n1"));
        assert!(app.paused && !app.playing.expect("playing").is_over);
        player.skip(99, &mut app).expect("played");
        assert!(shown(&app) == "why 40" && app.playing.expect("playing").is_over);
        player.skip(-99, &mut app).expect("played");
        assert_eq!(shown(&app), "why 1");
    }
}
