//! `dcache user import`: reads users from a file, reports the consequences, and applies them in one change.

use super::{find, risks, warn};
use crate::args::user::UserImport;
use dcache_app::App;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Style, clean, paint};
use dcache_client::Control;
use dcache_node::config::acl_file;
use dcache_protocol::control::UserChange;
use dcache_protocol::text::counted;
use dcache_protocol::user::{DEFAULT_USER, User, any_command};
use std::io::Read;

/// Maximum size of an imported file. It allows for as many rules as a cluster accepts, plus comments.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Runs `dcache user import`.
pub async fn run(app: &App, control: &Control, args: &UserImport) -> Result<Exit> {
    let shown = args.file.display().to_string();
    let file = acl_file::parse(&shown, &read(args, &shown)?)
        .map_err(|(line, why)| CliError::usage(format!("{shown}, line {line}: {}", clean(&why))))?;

    for warning in &file.warnings {
        warn(app, warning);
    }
    if file.users.is_empty() {
        return Err(CliError::usage(format!("no users found in {shown}"))
            .why("each line of an ACL file starts with `user`")
            .hint("to export the users of a running Redis server: redis-cli ACL LIST > users.acl"));
    }
    if file.skipped > 0 {
        app.out.status(&format!("skipped {} of {shown} with other settings", counted(file.skipped, "line")));
    }

    let names = file.users.keys().map(|name| clean(name)).collect::<Vec<_>>().join(", ");
    let mut question = format!("Import {names}? Any existing rules of these users will be replaced.");
    for (name, rules) in &file.users {
        let before = match name.as_str() {
            DEFAULT_USER => User::try_from(find(control, name).await?.rules).unwrap_or_default(),
            _ => User::default(),
        };
        let mut after = before.clone();
        after.apply_all(rules, &any_command).map_err(CliError::usage)?;

        if name == DEFAULT_USER && risks::disables_login(&before, &after) {
            warn(app, risks::LOGIN_DISABLED);
            question += " Authentication will be turned off.";
        } else if name == DEFAULT_USER && risks::disables_login(&after, &before) {
            warn(app, "this turns authentication on: clients and operators will have to log in");
        }
        if let Some(warning) = risks::flush_warning(name, &after) {
            warn(app, &warning);
        }
    }

    if args.dry_run {
        app.out.status(&format!("would import {names}"));
        return Ok(Exit::Ok);
    }

    let target = app.target()?;
    if target.protected || file.users.contains_key(DEFAULT_USER) {
        app.confirm(&question, Danger::Moderate, &target)?;
    }

    let users = control.change_users(&UserChange { users: file.users, ..UserChange::default() }).await?;
    app.out.status(&format!("{} {} imported: {names}", paint(Style::Green, "✔"), users.len()));

    if app.out.is_machine() {
        app.out.list("UserList", &users)?;
    }
    Ok(Exit::Ok)
}

/// Reads the file to import. `shown` is its name in error messages.
fn read(args: &UserImport, shown: &str) -> Result<String> {
    let failed = |error: std::io::Error| CliError::usage(format!("cannot read {shown}")).why(error);
    let source: Box<dyn Read> = match shown {
        "-" => Box::new(std::io::stdin().lock()),
        _ => Box::new(std::fs::File::open(&args.file).map_err(failed)?),
    };
    dcache_base::text::read(source, FILE_BYTES_MAX).map_err(failed)
}
