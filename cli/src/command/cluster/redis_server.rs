//! The behaviour of `redis-server` that belongs to the process: its command line, and running as a daemon.
//!
//! A daemon is this program started again. It reports on its stdout that it is ready, or why it has failed.

use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::process_title::original_args;
use dcache_node::config::redis::RedisConfig;
use dcache_protocol::{REDIS_VERSION, VERSION};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const NAMES: [&str; 2] = ["redis-server", "valkey-server"];

/// The variable that is set for a daemon, and the line that it prints when it is ready.
const DAEMON_VARIABLE: &str = "_DCACHE_DAEMON";
const READY: &str = "ready";

const USAGE: &str = "Usage: redis-server [FILE] [--DIRECTIVE VALUE...]...

Start a dcache node with a Redis or Valkey configuration. Directives on the
command line follow those in the file. See: dcache help migration";

/// Returns whether the program was called by the name of a Redis or Valkey server.
pub fn is_program() -> bool {
    std::env::args_os().next().is_some_and(|program| NAMES.iter().any(|name| Path::new(&program).ends_with(name)))
}

/// Returns the arguments of `redis-server`, or `None` if the program has another name.
pub fn args() -> Result<Option<Vec<String>>> {
    let text =
        |arg: std::ffi::OsString| arg.into_string().map_err(|_| CliError::usage("an argument is not valid UTF-8"));
    is_program().then(|| original_args().iter().skip(1).cloned().map(text).collect()).transpose()
}

/// Returns the text to print instead of starting a node, if the arguments ask for one.
pub fn information(args: &[String]) -> Option<String> {
    match args.first()?.as_str() {
        "-v" | "--version" => Some(version_line()),
        "-h" | "--help" => Some(USAGE.into()),
        _ => None,
    }
}

/// Returns a line in the format that scripts expect from the program that this one replaces, and dcache's version.
fn version_line() -> String {
    let is_valkey = original_args().first().is_some_and(|program| Path::new(program).ends_with("valkey-server"));
    let name = if is_valkey { "Valkey" } else { "Redis" };

    format!("{name} server v={REDIS_VERSION} sha=00000000:0 malloc=libc bits={} build=0 dcache={VERSION}", usize::BITS)
}

fn is_daemon() -> bool {
    std::env::var_os(DAEMON_VARIABLE).is_some()
}

/// Returns whether this process must start a daemon instead of a node.
pub fn must_daemonize(redis: &RedisConfig) -> bool {
    let is_supervised =
        matches!(redis.value("supervised"), "systemd" | "auto") && std::env::var_os("NOTIFY_SOCKET").is_some();
    redis.value("daemonize") == "yes" && !is_supervised && !is_daemon()
}

/// Starts `command` as a daemon, and waits until it is ready.
pub fn daemonize(mut command: Command, redis: &RedisConfig) -> Result<Exit> {
    let failed = || CliError::failed("the node failed to start");
    command.env(DAEMON_VARIABLE, "1").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
    let mut daemon = command.spawn().map_err(|error| failed().why(error))?;
    let mut line = String::new();
    if let Some(stdout) = daemon.stdout.take() {
        BufReader::new(stdout).read_line(&mut line).map_err(|error| failed().why(error))?;
    }

    match (line.trim(), redis.path("logfile")) {
        (READY, _) => Ok(Exit::Ok),
        ("", Some(log)) => Err(failed().hint(format!("see {}", log.display()))),
        ("", None) => Err(failed().hint("to see its log, set logfile or turn off daemonize")),
        (why, _) => Err(failed().why(why)),
    }
}

/// Detaches a daemon from its terminal, and lets its parent exit.
pub fn report_ready() {
    if is_daemon() {
        // Both fail after a restart, when the process has a session and its parent has gone.
        let _ = rustix::process::setsid();
        let _ = writeln!(std::io::stdout(), "{READY}");
    }
}

/// Passes a daemon's error to its parent, if that is still waiting.
pub fn report_failure(error: &CliError) {
    if is_daemon() {
        let why = error.why.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        let _ = writeln!(std::io::stdout(), "{}{why}", error.message);
    }
}
