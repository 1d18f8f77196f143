//! `dcache top`: opens the live dashboard, replays a recording, or prints the cluster's state once.

mod access;

use super::bundle::new_file;
use crate::args::observe::{Top, TopScreen};
use crate::command::cluster::status;
use dcache_app::auth::profile::Profiles;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::{App, is_describing};
use dcache_protocol::size::format_size;
use dcache_protocol::text::counted;
use dcache_tui::{LeftBy, Options, ReplayOptions, Screen, Theme};
use std::fs::File;
use std::io::{self, IsTerminal};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

const SPEEDS: RangeInclusive<f64> = 0.1..=1000.0;

const REFRESH_MIN: Duration = Duration::from_millis(200);
const REFRESH_MAX: Duration = Duration::from_secs(3600);

pub async fn top(app: &App, args: &Top) -> Result<Exit> {
    if is_describing(app) {
        app.out.describe(&[], "Snapshot", &["cluster", "partitions"])?;
        return Ok(Exit::Ok);
    }

    if !(REFRESH_MIN..=REFRESH_MAX).contains(&args.refresh) {
        return Err(CliError::usage("--refresh must be between 200ms and 1h"));
    }

    let colour = app.out.has_colour();
    let ascii = args.ascii || !is_utf8_locale(|name| std::env::var(name).ok());
    let theme = Theme { colour, ascii };
    if let Some(path) = &args.replay {
        return replay(args, path, theme).await;
    }

    if args.once {
        let snapshot = dcache_tui::once(&app.control()?).await?;
        match app.out.is_machine() {
            true => app.out.object("Snapshot", &snapshot)?,
            false => status::print(app, &snapshot.cluster)?,
        }
        return Ok(Exit::Ok);
    }

    let has_terminal = io::stdout().is_terminal() && io::stdin().is_terminal();
    if !has_terminal && args.record.is_none() {
        return Err(no_terminal());
    }

    let cluster = access::cluster(app)?;
    let options = Options {
        contexts: Profiles::load()?.contexts.into_keys().collect(),
        open_context: access::opener(app, cluster.clone()),
        cluster,
        commands: access::commands(),
        mouse: !args.no_mouse,
        read_only: args.read_only,
        change_timeout: app.global.timeout,
        refresh: args.refresh,
        screen: screen(args.screen),
        theme,
        record: args.record.as_deref().map(new_file).transpose()?,
    };

    dcache_app::signals::leave_to_command();
    let left = match has_terminal {
        true => dcache_tui::run(options).await?,
        false => dcache_tui::record(options).await?,
    };

    if let Some(path) = &args.record
        && let Some(recorded) = left.recorded
    {
        let path = path.display();
        app.out.status(&format!("recorded {}, {}", counted(recorded.polls, "poll"), format_size(recorded.bytes)));
        if let Some(why) = recorded.broke_off {
            return Err(CliError::failed(format!("the recording stopped early: cannot write {path}")).why(why));
        }
        app.out.next(&format!("dcache top --replay {path}"));
    }

    match (left.by, left.last_error) {
        (LeftBy::Interrupt, _) => Ok(Exit::Interrupted),
        (LeftBy::Terminate, _) => Ok(Exit::Terminated),
        (LeftBy::Key, Some(why)) if left.needs_login => {
            Err(CliError::new(Exit::Auth, "the cluster requires a login").why(why).hint("log in first: dcache login"))
        }
        // Repeat the last error, because it disappeared with the dashboard.
        (LeftBy::Key, Some(why)) => Err(CliError::new(Exit::Unreachable, "the cluster stopped responding").why(why)),
        (LeftBy::Key, None) => Ok(Exit::Ok),
    }
}

async fn replay(args: &Top, path: &Path, theme: Theme) -> Result<Exit> {
    if !SPEEDS.contains(&args.speed) {
        return Err(CliError::usage("--speed must be between 0.1 and 1000"));
    }
    let cannot = || format!("cannot replay {}", path.display());
    let file = File::open(path).map_err(|error| CliError::failed(cannot()).why(error))?;
    if !io::stdout().is_terminal() || !io::stdin().is_terminal() {
        return Err(no_terminal());
    }
    dcache_app::signals::leave_to_command();
    let options = ReplayOptions { file, speed: args.speed, screen: screen(args.screen), theme, mouse: !args.no_mouse };
    match dcache_tui::replay(options).await.map_err(|error| CliError::failed(cannot()).why(error))? {
        LeftBy::Interrupt => Ok(Exit::Interrupted),
        LeftBy::Terminate => Ok(Exit::Terminated),
        LeftBy::Key => Ok(Exit::Ok),
    }
}

fn no_terminal() -> CliError {
    CliError::usage("the dashboard requires a terminal")
        .hint("to print the current state once: dcache top --once -o json")
}

fn screen(screen: TopScreen) -> Screen {
    match screen {
        TopScreen::Overview => Screen::Overview,
        TopScreen::Nodes => Screen::Nodes,
        TopScreen::Slots => Screen::Slots,
        TopScreen::Replication => Screen::Replication,
        TopScreen::Rebalance => Screen::Rebalance,
        TopScreen::Keys => Screen::Keys,
        TopScreen::Events => Screen::Events,
        TopScreen::Curve => Screen::Curve,
        TopScreen::Namespaces => Screen::Namespaces,
        TopScreen::Browser => Screen::Browser,
        TopScreen::Clients => Screen::Clients,
        TopScreen::Slowlog => Screen::Slowlog,
        TopScreen::Logs => Screen::Logs,
    }
}

/// Returns whether the locale uses UTF-8, according to the first of `LC_ALL`, `LC_CTYPE` and `LANG` that is set.
/// Assumes UTF-8 if none is set.
fn is_utf8_locale(variable: impl Fn(&str) -> Option<String>) -> bool {
    let set = |name| variable(name).filter(|value| !value.is_empty());
    match ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(set) {
        Some(locale) => {
            let locale = locale.to_ascii_lowercase();
            locale.contains("utf-8") || locale.contains("utf8")
        }
        None => true,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_locale_variable_determines_utf8() {
        let with = |all: &str, lang: &str| {
            is_utf8_locale(|name| match name {
                "LC_ALL" => Some(all.into()),
                "LANG" => Some(lang.into()),
                _ => None,
            })
        };
        assert!(with("", "de_DE.UTF-8") && with("", "") && with("C.utf8", "C"));
        assert!(!with("C", "de_DE.UTF-8") && !with("", "POSIX"));
    }
}
