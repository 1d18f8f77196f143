//! Reads passwords and tokens from a hidden prompt, a file, stdin or a command.
//!
//! Secrets are never accepted as arguments, which other users of the machine can see, and this module never prints
//! them.

use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::output::Output;
use crossterm::event::{Event, KeyCode, KeyEventKind, KeyModifiers, read};
use crossterm::terminal::{disable_raw_mode, enable_raw_mode};
use dcache_base::password;
use dcache_protocol::token;
use dcache_protocol::user::{DEFAULT_USER, PASSWORD_BYTES_MAX};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, IsTerminal, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError, mpsc};
use std::time::Duration;

/// Reads a password from a file that contains a single line.
pub fn from_file(path: &Path) -> Result<String> {
    let failed = |why: String| {
        CliError::usage(format!("cannot read a password from {}", path.display()))
            .why(why)
            .hint("the file must contain the password on a single line")
    };
    let file = File::open(path).map_err(|error| failed(error.to_string()))?;
    password::read(file).map_err(failed)
}

/// Reads a token from a file. Fails if the file is accessible to other users.
pub fn token_from_file(path: &Path) -> Result<String> {
    let failed = |why: String| CliError::usage(format!("cannot read a token from {}", path.display())).why(why);
    let file = File::open(path).map_err(|error| failed(error.to_string()))?;
    let metadata = file.metadata().map_err(|error| failed(error.to_string()))?;
    // Check only regular files. Other users cannot read a pipe that the shell created.
    if metadata.is_file() && !is_private(metadata.mode(), metadata.gid()) {
        let path = path.display();
        return Err(CliError::usage(format!("the token file {path} is accessible to other users"))
            .hint(format!("chmod 600 {path}")));
    }
    token_in(password::read(file))
        .map_err(|why| failed(why).hint("create a token: dcache token create NAME --out FILE"))
}

/// Returns `true` if only its owner can access a file, or if in addition a group of this process can read it.
/// Kubernetes mounts secrets that way for a pod with an `fsGroup`.
fn is_private(mode: u32, group: u32) -> bool {
    let is_member = || {
        let groups = rustix::process::getgroups().unwrap_or_default();
        groups.into_iter().chain([rustix::process::getegid()]).any(|own| own.as_raw() == group)
    };
    match mode & 0o077 {
        0 => true,
        0o040 => is_member(),
        _ => false,
    }
}

/// Tokens cached by command, so that each `token-command` runs only once even if several nodes are contacted.
static PRINTED: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

/// Timeout for a `token-command`. It is long because the command may prompt the user.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a context's `token-command` and returns the token that it prints.
pub fn token_of_command(command: &str) -> Result<String> {
    let mut printed = PRINTED.lock().unwrap_or_else(PoisonError::into_inner);
    if let Some(token) = printed.get(command) {
        return Ok(token.clone());
    }

    let failed = |why: String| {
        CliError::usage(format!("cannot get a token from the context's token-command {command:?}"))
            .why(why)
            .hint("the command must print the token on a single line and exit with code 0")
    };
    let mut child = Command::new("sh")
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|error| failed(error.to_string()))?;

    let (sender, receiver) = mpsc::channel();
    if let Some(stdout) = child.stdout.take() {
        // The thread ends when the command closes its output, or when this process exits.
        std::thread::spawn(move || sender.send(password::read(stdout)));
    }
    let Ok(line) = receiver.recv_timeout(COMMAND_TIMEOUT) else {
        // Ignore errors, because the command may have just exited.
        let _ = child.kill();
        return Err(failed(format!("it did not print a token within {} s", COMMAND_TIMEOUT.as_secs())));
    };

    let status = child.wait().map_err(|error| failed(error.to_string()))?;
    if !status.success() {
        return Err(failed(format!("it failed with {status}")));
    }

    let token = token_in(line).map_err(failed)?;
    printed.insert(command.into(), token.clone());
    Ok(token)
}

fn token_in(line: std::result::Result<String, String>) -> std::result::Result<String, String> {
    let token = line?;
    match token::id_in(token.as_bytes()) {
        Some(_) => Ok(token),
        None => Err("a token must start with dct_, followed by an id and a secret".into()),
    }
}

/// Prompts for a user name. Returns the default user if the answer is empty or prompting is not possible.
pub fn prompt_user(out: &Output, no_input: bool) -> Result<String> {
    if no_input || !io::stdin().is_terminal() {
        return Ok(DEFAULT_USER.into());
    }
    out.prompt(&format!("User [{DEFAULT_USER}]: "));
    let mut line = String::new();
    let read = io::stdin().lock().take(4096).read_line(&mut line);
    read.map_err(|error| CliError::failed("cannot read the user name").why(error))?;
    Ok(match line.trim() {
        "" => DEFAULT_USER.into(),
        name => name.into(),
    })
}

/// Prompts for an existing password, or reads it from stdin if stdin is not a terminal.
pub fn prompt_password(out: &Output, whose: &str, no_input: bool) -> Result<String> {
    if !io::stdin().is_terminal() {
        return of_stdin();
    }
    if no_input {
        return Err(CliError::usage("a password is required, but --no-input disables the prompt")
            .hint("pipe the password to stdin"));
    }
    prompt(out, &format!("Password for {whose}: "))
}

fn of_stdin() -> Result<String> {
    let failed = |why: String| {
        CliError::usage("cannot read a password from stdin").why(why).hint("provide the password as a single line")
    };
    password::read(io::stdin().lock()).map_err(failed)
}

/// Prompts twice for a new password, or reads it from stdin if stdin is not a terminal.
pub fn prompt_new_password(out: &Output, whose: &str, no_input: bool) -> Result<String> {
    if !io::stdin().is_terminal() {
        return of_stdin();
    }
    if no_input {
        return Err(CliError::usage("a password is required, but --no-input disables the prompt")
            .hint("pipe the password to stdin"));
    }
    let first = prompt(out, &format!("New password for {whose}: "))?;
    let second = prompt(out, "Retype the password: ")?;
    match first == second {
        _ if first.is_empty() => Err(CliError::new(Exit::Declined, "no password entered; nothing was changed")),
        true => Ok(first),
        false => Err(CliError::usage("the passwords do not match; nothing was changed")),
    }
}

/// A guard that takes the terminal out of raw mode when dropped.
struct Hidden;

impl Drop for Hidden {
    fn drop(&mut self) {
        // Ignore errors, because a closed terminal cannot be restored.
        let _ = disable_raw_mode();
    }
}

/// Prints `question` and reads a line from the terminal without echoing it.
fn prompt(out: &Output, question: &str) -> Result<String> {
    let failed = |error: io::Error| CliError::failed("cannot read the password").why(error);
    // Turn echo off first: a password that is pasted as soon as the prompt appears must not be shown.
    enable_raw_mode().map_err(failed)?;
    let hidden = Hidden;
    out.prompt(question);

    let mut typed = String::new();
    let is_given = loop {
        match read().map_err(failed)? {
            Event::Key(key) if key.kind == KeyEventKind::Release => {}
            Event::Key(key) => match key.code {
                KeyCode::Enter => break true,
                KeyCode::Esc => break false,
                KeyCode::Char('c' | 'd') if key.modifiers.contains(KeyModifiers::CONTROL) => break false,
                KeyCode::Char('u') if key.modifiers.contains(KeyModifiers::CONTROL) => typed.clear(),
                KeyCode::Char(character) if typed.len() < PASSWORD_BYTES_MAX => typed.push(character),
                KeyCode::Backspace => _ = typed.pop(),
                _ => {}
            },
            Event::Paste(text) => typed.push_str(&text),
            _ => {}
        }
    };

    drop(hidden);
    out.prompt("\n");

    match is_given {
        true => Ok(typed),
        false => Err(CliError::new(Exit::Interrupted, "interrupted; nothing was changed")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_group_may_read_a_token_file() {
        let own = rustix::process::getegid().as_raw();
        assert!(is_private(0o440, own) && is_private(0o600, 4_000_000));
        assert!(!is_private(0o440, 4_000_000) && !is_private(0o660, own) && !is_private(0o444, own));
    }
}
