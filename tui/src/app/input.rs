//! The line editor in the footer, and the effect of each kind of input.

use super::App;
use crate::change::ClusterChange;
use crate::event::LoopEffect;
use crate::query::{KeyRef, ScanFilter};
use crate::table::Pane;
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use dcache_protocol::size::{parse_duration_ms, parse_size};
use std::time::Duration;

/// Maximum length of a line, in bytes.
const INPUT_MAX: usize = 64 << 10;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Purpose {
    Filter(Pane),
    Go,
    Pattern,
    Command,
    Ttl(KeyRef),
    Limit { namespace: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LineInput {
    pub purpose: Purpose,
    /// The text before and after the cursor.
    pub before: String,
    pub after: String,
    /// The completions that Tab cycles through, starting with the current one.
    pub completions: Vec<String>,
    /// Number of steps taken back in the history.
    recalled: usize,
}

impl Purpose {
    /// Returns the label before the text, and the hint after it.
    pub fn labels(&self) -> (&'static str, &'static str) {
        match self {
            Purpose::Filter(_) => ("filter: ", "enter applies, esc clears"),
            Purpose::Go => ("go to partition or key: ", ""),
            Purpose::Pattern => ("search: ", "a prefix, or a pattern such as user:*:cart"),
            Purpose::Command => (":", "a screen, ctx, db, key or a Redis command; tab completes"),
            Purpose::Ttl(_) => ("TTL: ", "such as 30s or 2h, or none"),
            Purpose::Limit { .. } => ("memory limit per node: ", "such as 512MiB, or none"),
        }
    }
}

impl App {
    pub(super) fn begin_input(&mut self, purpose: Purpose, before: String) {
        self.input = Some(LineInput { purpose, before, after: String::new(), completions: Vec::new(), recalled: 0 });
    }

    /// Inserts typed or pasted text. Pasted text never acts as key presses.
    pub(super) fn insert(&mut self, text: &str) {
        match &mut self.input {
            None => self.notice = Some("press : or / before pasting".into()),
            Some(_) if text.contains(['\r', '\n']) => self.notice = Some("paste one line at a time".into()),
            Some(input) if input.before.len() + input.after.len() + text.len() > INPUT_MAX => {
                self.notice = Some("a line is limited to 64 KiB".into());
            }
            Some(input) => input.before.push_str(text),
        }
        self.apply_filter();
    }

    pub(super) fn typed(&mut self, mut input: LineInput, key: KeyEvent) -> LoopEffect {
        let LineInput { purpose, before, after, completions, recalled } = &mut input;
        let cycled = std::mem::take(completions);
        let mut text = String::new();

        match (key.code, key.modifiers.contains(KeyModifiers::CONTROL)) {
            (KeyCode::Esc, _) => {
                if let Purpose::Filter(pane) = purpose {
                    self.state_mut(*pane).filter.clear();
                }
                return LoopEffect::None;
            }
            (KeyCode::Enter, _) => match self.submit(purpose.clone(), &format!("{before}{after}")) {
                Ok(effect) => return effect,
                // Keep the line, so that it can be corrected.
                Err(why) => self.notice = Some(why),
            },
            (KeyCode::Backspace, _) | (KeyCode::Char('h'), true) => _ = before.pop(),
            (KeyCode::Delete, _) if !after.is_empty() => _ = after.remove(0),
            (KeyCode::Left, _) => {
                if let Some(c) = before.pop() {
                    after.insert(0, c);
                }
            }
            (KeyCode::Right, _) if !after.is_empty() => before.push(after.remove(0)),
            (KeyCode::Home, _) | (KeyCode::Char('a'), true) => after.insert_str(0, &std::mem::take(before)),
            (KeyCode::End, _) | (KeyCode::Char('e'), true) => before.push_str(&std::mem::take(after)),
            (KeyCode::Char('u'), true) => before.clear(),
            (KeyCode::Char('w'), true) => before.truncate(before.trim_end().rfind(' ').map_or(0, |space| space + 1)),
            (KeyCode::Up | KeyCode::Down, _) if *purpose == Purpose::Command => {
                let history = &self.command_history;
                let step = if key.code == KeyCode::Up { 1 } else { -1 };
                *recalled = recalled.saturating_add_signed(step).min(history.len());
                *before = history.get(history.len() - *recalled).cloned().unwrap_or_default();
                *after = String::new();
            }
            (KeyCode::Tab, _) if *purpose == Purpose::Command => {
                *completions =
                    if cycled.len() > 1 { [&cycled[1..], &cycled[..1]].concat() } else { self.completions(before) };
                if let Some(first) = completions.first() {
                    before.clone_from(first);
                }
            }
            (KeyCode::Char(c), false) => text.push(c),
            _ => {}
        }

        self.input = Some(input);
        self.insert(&text);
        LoopEffect::None
    }

    /// Lists the keys that match a glob pattern. Text without a wildcard is a prefix.
    pub(super) fn search(&mut self, text: &[u8]) {
        let is_prefix = !text.is_empty() && !text.iter().any(|byte| b"*?[".contains(byte));
        let pattern = if is_prefix { dcache_protocol::glob::glob_of_prefix(text) } else { text.into() };
        self.browse(ScanFilter { pattern, ..self.browser.filter.clone() });
    }

    fn apply_filter(&mut self) {
        if let Some(LineInput { purpose: Purpose::Filter(pane), before, after, .. }) = &self.input {
            let state = self.states.entry(*pane).or_default();
            state.filter = format!("{before}{after}");
            state.selected = None;
        }
    }

    fn submit(&mut self, purpose: Purpose, text: &str) -> Result<LoopEffect, String> {
        let optional = |parse: fn(&str) -> Result<u64, String>| match text.trim() {
            text if text.eq_ignore_ascii_case("none") => Ok(None),
            text if parse(text)? == 0 => Err("enter more than 0, or none".to_string()),
            text => parse(text).map(Some),
        };
        match purpose {
            // A long list of connections is filtered when it arrives.
            Purpose::Filter(_) => self.query_due = Duration::ZERO,
            Purpose::Go => self.go(text),
            Purpose::Pattern => self.search(text.as_bytes()),
            Purpose::Command => return self.run_line(text.trim()),
            Purpose::Ttl(key) => {
                return Ok(self.propose(ClusterChange::Expire { key, ttl_ms: optional(parse_duration_ms)? }));
            }
            Purpose::Limit { namespace } => {
                return Ok(self.propose(ClusterChange::Limit { namespace, bytes: optional(parse_size)? }));
            }
        }
        Ok(LoopEffect::None)
    }
}
