//! A problem in the set-up of a source, with its fix.

use dcache_app::output::{Style, clean, paint};
use serde::Serialize;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Level {
    /// The guarantee depends on something that cannot be checked.
    Warning,
    /// The guarantee does not hold.
    Error,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    pub level: Level,
    pub message: String,
    /// The statements that fix it, for a superuser or the table's owner.
    pub sql: Vec<String>,
    /// The shell commands that fix it.
    pub commands: Vec<String>,
    /// Whether a running follower must disconnect. With other errors, it invalidates what it can.
    #[serde(skip)]
    pub prevents_streaming: bool,
}

impl Problem {
    pub fn error(message: String) -> Problem {
        Problem { level: Level::Error, message, sql: Vec::new(), commands: Vec::new(), prevents_streaming: false }
    }

    pub fn warning(message: String) -> Problem {
        Problem { level: Level::Warning, ..Problem::error(message) }
    }

    pub fn fatal(message: String) -> Problem {
        Problem { prevents_streaming: true, ..Problem::error(message) }
    }

    pub fn sql(mut self, statement: impl Into<String>) -> Problem {
        self.sql.push(statement.into());
        self
    }

    pub fn command(mut self, command: String) -> Problem {
        self.commands.push(command);
        self
    }

    /// Returns the message, and each fix on a line of its own.
    pub fn describe(&self) -> String {
        let label = match self.level {
            Level::Error => paint(Style::Red, "error:"),
            Level::Warning => paint(Style::Yellow, "warning:"),
        };

        let fixes = self.sql.iter().chain(&self.commands).map(|fix| format!("\n    {}", clean(fix)));
        format!("{label} {}{}", clean(&self.message), fixes.collect::<String>())
    }
}
