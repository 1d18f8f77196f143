//! Gives the dashboard access to the user's clusters, and classifies Redis commands for its prompt.

use crate::command::data::exec::changes_nothing;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::gateway::GatewayClient;
use dcache_commands::{COMMANDS, Categories, Command, Flags, manual};
use dcache_tui::{Cluster, Connecting, Effect, OpenContext, RedisCommand};
use std::rc::Rc;
use std::time::Duration;

/// Maximum duration of one poll. A longer wait would leave misleading, stale data on the screen.
const POLL_TIMEOUT_MAX: Duration = Duration::from_secs(3);

/// The commands that only make sense on a connection that stays open, apart from subscriptions and transactions.
const NEEDS_CONNECTION: &str = "auth hello reset monitor readonly readwrite asking wait waitaof client|reply \
    client|setname client|setinfo client|tracking client|caching client|no-evict client|no-touch";

/// Returns the cluster that `app` selects.
pub fn cluster(app: &App) -> Result<Cluster> {
    let target = app.target()?;
    let mut app = app.clone();
    // Later connections must reach the same cluster, even if another terminal selects a different context.
    match &target.context {
        Some(name) => app.global.context = Some(name.clone()),
        None => app.global.endpoints.clone_from(&target.endpoints),
    }
    // Tracing requests for `--verbose` would corrupt the screen.
    app.out.verbose = 0;

    let control = app.control_of(&target, &target.endpoints, app.global.timeout.min(POLL_TIMEOUT_MAX))?;
    let known = control.clone().with_timeout(app.global.timeout);
    let connect = move || -> Connecting {
        let app = app.clone();
        let control = known.clone();
        Box::pin(async move { GatewayClient::bare_connection(&app, control).await.map_err(describe) })
    };

    let context = target.context.unwrap_or_else(|| target.endpoints.join(","));
    Ok(Cluster { context, protected: target.protected, control, connect: Rc::new(connect) })
}

/// Returns a function that opens a context. Credentials from flags apply only to the `first` one.
pub fn opener(app: &App, first: Cluster) -> OpenContext {
    let app = app.clone();
    Box::new(move |name| {
        if name == first.context {
            return Ok(first.clone());
        }

        let mut app = app.clone();
        let global = &mut app.global;
        global.endpoints = Vec::new();
        global.trust = Default::default();
        global.user = None;
        global.password_file = None;
        global.token_file = None;
        global.context = Some(name.into());

        cluster(&app).map_err(describe)
    })
}

pub fn commands() -> Vec<RedisCommand> {
    let describe = |command: &Command| RedisCommand {
        name: command.name.replace('|', " "),
        syntax: manual::syntax(command),
        effect: effect(command),
    };
    COMMANDS.iter().map(describe).collect()
}

fn effect(command: &Command) -> Effect {
    // XREAD and XREADGROUP block only on request.
    let blocks = command.flags.has(Flags::BLOCKING) && !command.categories().has(Categories::STREAM);
    let is_stateful = command.name.ends_with("subscribe") || command.categories().has(Categories::TRANSACTION);
    if blocks || is_stateful || NEEDS_CONNECTION.split(' ').any(|name| name == command.name) {
        Effect::NeedsConnection
    } else if changes_nothing(command) {
        Effect::Reads
    } else {
        Effect::Changes
    }
}

fn describe(error: CliError) -> String {
    [error.message].into_iter().chain(error.why).chain(error.hints).collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_reads_run_without_confirmation() {
        let of = |name: &str| COMMANDS.iter().find(|command| command.name == name).map(effect);
        let changes =
            "set getex flushall eval fcall publish config config|set client|kill acl|log script|flush xreadgroup";
        for (names, expected) in [
            (changes, Effect::Changes),
            ("get ping config|get xread", Effect::Reads),
            (NEEDS_CONNECTION, Effect::NeedsConnection),
        ] {
            let wrong: Vec<&str> = names.split(' ').filter(|name| of(name) != Some(expected)).collect();
            assert!(wrong.is_empty(), "not {expected:?}: {wrong:?}");
        }
        assert!(COMMANDS.iter().all(|command| !command.is_write() || effect(command) != Effect::Reads));
    }
}
