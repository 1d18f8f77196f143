//! The `:` prompt, which opens screens and contexts and runs Redis commands.
//!
//! A screen's name opens the screen only if it stands alone, so `keys` is a screen and `keys *` is a Redis command.
//! The history stays in memory, because commands can contain passwords and values.

use super::{App, Screen};
use crate::change::ClusterChange;
use crate::cluster::{Effect, RedisCommand};
use crate::event::LoopEffect;
use crate::query::{KeyRef, ScanFilter};
use crate::table::Pane;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::parse::split_command_line;

const HISTORY_MAX: usize = 200;

/// The syntax of the dashboard's own commands, apart from the names of screens.
const BUILT_IN: [&str; 6] = ["browse PATTERN", "ctx [NAME]", "db NUMBER", "key NAME", "help", "quit"];

impl App {
    /// Returns the lines that start with `text`: the dashboard's own commands first, then those of Redis.
    pub fn completions(&self, text: &str) -> Vec<String> {
        let text = text.trim_start().to_lowercase();
        let screens = Screen::ALL.iter().map(|(_, screen)| screen.title().to_lowercase());
        let built_in = BUILT_IN.iter().filter_map(|syntax| syntax.split(' ').next()).map(String::from);
        let contexts = self.contexts.iter().flat_map(|name| [format!("ctx {name}"), format!("context {name}")]);
        let redis = self.commands.iter().filter(|command| command.effect != Effect::NeedsConnection);

        let mut lines: Vec<String> = Vec::new();
        for line in screens.chain(built_in).chain(contexts).chain(redis.map(|command| command.name.clone())) {
            if line.to_lowercase().starts_with(&text)
                && line.contains(' ') == text.contains(' ')
                && !lines.contains(&line)
            {
                lines.push(line);
            }
        }
        lines
    }

    /// Returns the syntax of the command that `text` starts with.
    pub fn syntax(&self, text: &str) -> Option<&str> {
        let words: Vec<String> = text.split_whitespace().take(2).map(str::to_lowercase).collect();
        let built_in =
            BUILT_IN.into_iter().find(|syntax| syntax.split(' ').next() == words.first().map(String::as_str));
        built_in.or_else(|| Some(&self.command(&words)?.syntax))
    }

    pub(super) fn run_line(&mut self, line: &str) -> Result<LoopEffect, String> {
        let args = split_command_line(line.as_bytes()).map_err(|_| "unbalanced quotes")?;
        let words: Vec<String> = args.iter().take(2).map(|arg| String::from_utf8_lossy(arg).to_lowercase()).collect();
        let Some(name) = words.first() else { return Ok(LoopEffect::None) };

        self.command_history.retain(|earlier| earlier != line);
        self.command_history.push(line.into());
        self.command_history.drain(..self.command_history.len().saturating_sub(HISTORY_MAX));

        let screen =
            Screen::ALL.iter().map(|(_, screen)| *screen).find(|screen| screen.title().eq_ignore_ascii_case(name));
        match (name.as_str(), &args[1..], screen) {
            (_, [], Some(screen)) => return Ok(self.show(screen)),
            ("ns" | "namespace", [], _) => return Ok(self.show(Screen::Namespaces)),
            ("q" | "q!" | "quit" | "exit", [], _) => return Ok(LoopEffect::Quit),
            ("help", [], _) => self.help = true,
            _ if self.playing.is_some() => return Err("a recording offers only its screens".into()),
            ("ctx" | "context" | "contexts", [], _) => self.open_view(Pane::Contexts),
            ("ctx" | "context", [name], _) => return Ok(LoopEffect::Switch(String::from_utf8_lossy(name).into())),
            ("browse" | "browser", pattern @ ([] | [_]), _) => {
                self.browser.filter.namespace = None;
                self.search(&pattern.concat());
            }
            ("key", [name], _) => self.open_key(KeyRef { database: self.database(), name: name.clone() }, false),
            ("db" | "select", [_], _) => {
                let database = words[1].parse().ok().filter(|number| *number < DATABASES);
                let database = database.ok_or_else(|| format!("databases are numbered 0 to {}", DATABASES - 1))?;
                self.set_scan_filter(ScanFilter { database, ..self.browser.filter.clone() });
                self.notice = Some(format!("the browser and the prompt now use database {database}"));
            }
            _ => {
                let unknown =
                    || self.syntax(line).map_or("unknown command".into(), |syntax| format!("usage: {syntax}"));
                let command = self.command(&words).ok_or_else(unknown)?;
                let name = command.name.to_uppercase();
                match command.effect {
                    Effect::Reads => self.open_command(line.into(), args),
                    Effect::Changes => {
                        return Ok(self.propose(ClusterChange::Command { name, database: self.database(), args }));
                    }
                    Effect::NeedsConnection => {
                        return Err(format!("{name} needs a connection of its own; use redis-cli"));
                    }
                }
            }
        }

        Ok(LoopEffect::None)
    }

    /// Finds a command by the first two words of a request.
    fn command(&self, words: &[String]) -> Option<&RedisCommand> {
        let find = |name: &String| self.commands.iter().find(|command| command.name == *name);
        find(&words.join(" ")).or_else(|| find(words.first()?))
    }
}
