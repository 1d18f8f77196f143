//! `dcache exec`: runs one Redis command through a gateway, with the context's login and TLS settings.

use super::key_value::read_stdin;
use super::reply;
use crate::args::data::Exec;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::gateway::{GatewayClient, checked};
use dcache_app::output::{clean, show_bytes};
use dcache_app::{App, is_describing};
use dcache_client::{Error as ClientError, Value};
use dcache_commands::{Command, Flags, lookup, lookup_subcommand};
use dcache_protocol::control::Envelope;
use serde::Serialize;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

/// Commands that keep sending messages after their reply.
const STREAMING: [&str; 4] = ["subscribe", "psubscribe", "ssubscribe", "monitor"];

/// Commands whose reply is a multi-line report, which is printed without quotes.
const REPORTS: [&str; 7] =
    ["info", "client|list", "client|info", "cluster|info", "cluster|nodes", "latency|doctor", "memory|doctor"];

/// Commands and subcommands that change nothing, although they lack the `readonly` flag.
const INSPECTING: &str = "ping echo time info role lastsave command get list len help stats doctor whoami users \
                          getuser cat nodes slots shards keyslot channels numsub numpat exists latest history \
                          histogram dryrun docs count";

/// A reply in machine-readable output.
#[derive(Serialize)]
struct ExecReply {
    reply: serde_json::Value,
}

pub async fn run(app: &App, args: &Exec) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Reply", &["reply"])?;
        return Ok(Exit::Ok);
    }

    let mut request: Vec<Vec<u8>> = args.command.iter().map(|word| word.as_bytes().to_vec()).collect();
    if args.stdin {
        request.push(read_stdin(app)?);
    }

    let command = find(&request);
    let name = command.map_or("", |command| command.name);
    let title = command.map_or_else(|| show_bytes(&request[0]), |_| name.replace('|', " ")).to_uppercase();
    if let Some(hint) = alternative(name) {
        return Err(CliError::usage(format!("{title} needs a connection that outlives one command")).hint(hint));
    }
    if !command.is_some_and(changes_nothing) {
        app.confirm_if_protected(&format!("Run {title}?"))?;
    }

    let mut gateway = GatewayClient::open(app, None).await?;
    gateway.select(args.db).await?;
    if app.out.is_machine() {
        // RESP3 distinguishes maps and numbers from lists and strings.
        gateway.call(&["HELLO", "3"]).await?;
    }

    let is_streaming = STREAMING.contains(&name);
    let waits = is_streaming || command.is_some_and(|command| may_block(command, &request));
    if waits && app.global.scales_timeout {
        gateway.connection().set_timeout(Duration::MAX);
    }
    if waits && app.out.stderr_is_terminal {
        app.out.status("waiting; press Ctrl-C to stop");
    }

    let first = gateway.call(&request).await.map_err(|error| match command {
        None => error.hint("pass each argument as a separate word; to list the commands: dcache help commands"),
        Some(_) => error,
    })?;
    print(app, args, name, &first)?;
    if !is_streaming {
        return Ok(Exit::Ok);
    }

    loop {
        let message = gateway.connection().receive().await.map_err(ClientError::of_read)?;
        print(app, args, name, &checked(message)?)?;
    }
}

fn find(request: &[Vec<u8>]) -> Option<&'static Command> {
    match (lookup(request.first()?)?, request.get(1)) {
        (container, Some(name)) if container.is_container => lookup_subcommand(container, name),
        (command, _) => Some(command),
    }
}

/// Returns the replacement for a command that only affects the rest of its connection. Running `MULTI` or `SELECT`
/// would print OK, and wrongly suggest that it applies to the next `dcache exec`.
fn alternative(name: &str) -> Option<&'static str> {
    match name {
        "select" => Some("pass --db N"),
        "auth" => Some("run dcache login, or pass --user NAME and --password-file FILE"),
        "multi" | "watch" => Some("run several commands atomically with a script: dcache exec EVAL SCRIPT 0"),
        "sync" | "psync" => Some("dcache export --rdb dump.rdb"),
        "client|reply" | "client|tracking" => Some("use a Redis client, such as redis-cli"),
        _ => None,
    }
}

/// Returns whether a command can run without confirmation.
pub fn changes_nothing(command: &Command) -> bool {
    let last_word = command.name.rsplit('|').next();
    command.is_read() || STREAMING.contains(&command.name) || INSPECTING.split(' ').any(|word| Some(word) == last_word)
}

fn may_block(command: &Command, request: &[Vec<u8>]) -> bool {
    match command.name {
        "xread" | "xreadgroup" => request.iter().any(|word| word.eq_ignore_ascii_case(b"block")),
        _ => command.flags.has(Flags::BLOCKING),
    }
}

fn print(app: &App, args: &Exec, name: &str, value: &Value) -> Result<()> {
    let out = &app.out;
    if out.is_machine() {
        let body = ExecReply { reply: reply::to_json(value) };
        return match (STREAMING.contains(&name), out.format) {
            (false, _) => out.object("Reply", &body),
            (true, Format::Yaml) => out.line("---").and_then(|()| out.object("Reply", &body)),
            (true, _) => out.json_line(&Envelope::new("Reply", &body)),
        };
    }

    if args.raw || !(out.is_terminal || args.no_raw) {
        return out.data(&reply::raw(value));
    }

    let lines = match value.as_bytes().filter(|_| REPORTS.contains(&name)) {
        Some(report) => String::from_utf8_lossy(report).lines().map(clean).collect(),
        None => reply::annotated(value),
    };
    out.line(&lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_writing_command_skips_confirmation() {
        for command in dcache_commands::COMMANDS.iter() {
            let is_change =
                ["config|set", "acl|setuser", "client|kill", "publish", "invalidate"].contains(&command.name);
            assert!(!(changes_nothing(command) && (command.may_write() || is_change)), "{}", command.name);
        }
    }
}
