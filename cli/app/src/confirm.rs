//! Confirmation prompts for dangerous actions.
//!
//! A moderate action asks `[y/N]`. A severe action, or any action in a protected context, requires typing a name.
//! Without a terminal, a moderate action needs `--yes`, and the others need `--yes --confirm NAME`.
//!
//! Declining exits with code 11. If a prompt is needed but not possible, the error names the missing flags and the exit
//! code is 2.

use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::flags::Global;
use crate::output::{Output, quoted};
use std::io::{self, BufRead, IsTerminal, Read};

/// The severity of an action that needs confirmation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Danger<'a> {
    /// An action that the user confirms by answering yes.
    Moderate,
    /// An action that the user confirms by typing this name.
    Severe(&'a str),
}

/// Maximum length of an answer to a prompt, in bytes.
const ANSWER_BYTES_MAX: u64 = 4096;

/// Asks `question` unless `--yes` and `--confirm` already confirm the action. `protected` is the context's name if the
/// context is protected.
pub fn confirm(
    global: &Global,
    out: &Output,
    question: &str,
    danger: Danger<'_>,
    protected: Option<&str>,
) -> Result<()> {
    let name = match (danger, protected) {
        (_, Some(context)) => Some(context),
        (Danger::Severe(name), None) => Some(name),
        (Danger::Moderate, None) => None,
    };
    let is_confirmed = global.yes && name.is_none_or(|name| global.confirm.as_deref() == Some(name));
    if is_confirmed {
        return Ok(());
    }

    if let Some(name) = name
        && let Some(given) = &global.confirm
        && given != name
    {
        return Err(CliError::usage(format!("--confirm is {given:?}, but this action requires {name:?}")));
    }

    if global.no_input || !io::stdin().is_terminal() {
        let flags = match name {
            Some(name) => format!("--yes --confirm {}", quoted(name)),
            None => "--yes".to_string(),
        };
        return Err(CliError::usage(format!("confirmation required: {question}"))
            .why("cannot prompt, because stdin is not a terminal or --no-input is set")
            .hint(format!("to confirm, add {flags}")));
    }

    let is_yes = match name {
        Some(name) => {
            out.prompt(&format!("{question}\nType {name} to confirm: "));
            read_answer()? == name
        }
        None => {
            out.prompt(&format!("{question} [y/N] "));
            matches!(read_answer()?.to_ascii_lowercase().as_str(), "y" | "yes")
        }
    };

    if is_yes { Ok(()) } else { Err(CliError::brief(Exit::Declined, "declined; nothing was changed")) }
}

fn read_answer() -> Result<String> {
    let mut answer = String::new();
    let read = io::stdin().lock().take(ANSWER_BYTES_MAX).read_line(&mut answer);
    read.map_err(|error| CliError::failed("cannot read the answer").why(error))?;
    Ok(answer.trim().to_string())
}
