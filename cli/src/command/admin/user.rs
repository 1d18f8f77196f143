//! `dcache user`: manages users and their permissions across all nodes.
//!
//! Rules use the syntax of Redis's `ACL SETUSER`, so Redis ACL files can be imported unchanged. New passwords are
//! hashed before they are sent to the cluster.

mod import;
mod risks;

use super::token;
use crate::args::user::{UserPasswd, UserSet, UserVerb as Verb};
use dcache_app::auth::secret;
use dcache_app::confirm::Danger;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::flags::Format;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_base::new_file::write_private;
use dcache_client::{Control, Login};
use dcache_protocol::control::{UserChange, UserRefusal, UserStatus};
use dcache_protocol::encoding::to_hex;
use dcache_protocol::text::counted;
use dcache_protocol::time::rfc3339;
use dcache_protocol::user::{DEFAULT_USER, User, any_command, hash_password, joined_rules};
use std::collections::BTreeMap;
use std::io::{IsTerminal, Read};
use std::path::Path;
use std::time::Duration;

/// Recommended minimum password length, in characters. Shorter passwords are accepted with a warning.
const LENGTH_GOOD: usize = 12;

/// Lifetime of the login that `user passwd` saves for its caller. Matches the default of `dcache login`.
const LOGIN_LIFETIME: Duration = Duration::from_secs(12 * 3600);

const COLUMNS: &[Column] = &[
    Column::new("USER", "user name"),
    Column::new("ROLE", "role in the control API: none, view, operate or admin"),
    Column::new("LOGIN", "whether the user can log in: on or off"),
    Column::new("PASSWORDS", "number of passwords, or any if every password is accepted"),
    Column::new("KEYS", "allowed key patterns; %R~ is read-only and %W~ is write-only"),
    Column::new("COMMANDS", "allowed commands"),
    Column::new("CHANNELS", "allowed channel patterns").wide(),
    Column::new("RULES", "all rules in ACL LIST format, without passwords").wide(),
];

const LOG_COLUMNS: &[Column] = &[
    Column::new("TIME", "time of the latest denial, by the node's clock"),
    Column::new("NODE", "node that denied the request"),
    Column::new("USER", "user whose request was denied"),
    Column::new("REASON", "auth, command, key or channel"),
    Column::new("OBJECT", "command, key or channel that was denied"),
    Column::new("COUNT", "number of similar denials within a minute").number(),
    Column::new("CONTEXT", "toplevel, multi or lua").wide(),
    Column::new("CLIENT", "the client's line in CLIENT LIST").wide(),
];

pub async fn run(app: &App, verb: Verb) -> Result<Exit> {
    if is_describing(app) {
        let (columns, fields) = match verb {
            Verb::Log(_) => {
                (LOG_COLUMNS, &["items", "each with node, atUnixMs, count, user, reason, context, object, client"])
            }
            _ => (COLUMNS, &["items", "each with name, enabled, anyPassword, passwords, rules, role"]),
        };
        app.out.describe(columns, "UserList, User, UserLog", fields)?;
        return Ok(Exit::Ok);
    }
    let control = app.control()?;
    match verb {
        Verb::List => list(app, &control.users().await?),
        Verb::Show(args) => show(app, &find(&control, &args.name).await?),
        Verb::Set(args) => set(app, &control, &args).await,
        Verb::Delete(args) => delete(app, &control, &args.name).await,
        Verb::Passwd(args) => passwd(app, &control, &args).await,
        Verb::Can(args) => {
            find(&control, &args.name).await?;
            can(app, &control, &args.name, &args.command).await
        }
        Verb::Log(args) => log(app, &control, args.of.as_deref()).await,
        Verb::Import(args) => import::run(app, &control, &args).await,
        Verb::Export(args) => export(app, &control, args.file.as_deref()).await,
    }
}

fn cells(user: &UserStatus) -> Vec<String> {
    // A newer node may return rules that this version cannot parse.
    let rules = User::try_from(user.rules.clone()).unwrap_or_default();
    let own = rules.selectors.first().cloned().unwrap_or_default();
    let more = if rules.selectors.len() > 1 { " …" } else { "" };
    let or_none = |text: String| if text.is_empty() { "-".to_string() } else { clean(&text) };
    vec![
        clean(&user.name),
        user.role.to_string(),
        if user.enabled { "on".into() } else { paint(Style::Yellow, "off") },
        if user.any_password { paint(Style::Yellow, "any") } else { user.passwords.to_string() },
        or_none(own.keys_text()) + more,
        clean(&own.commands_text()) + more,
        or_none(own.channels_text()) + more,
        clean(&user.rules),
    ]
}

fn list(app: &App, users: &[UserStatus]) -> Result<Exit> {
    match app.out.is_machine() {
        true => app.out.list("UserList", users)?,
        false => {
            let mut table = Table::new(COLUMNS);
            for user in users {
                table.row(cells(user));
            }
            app.out.table(&table)?;
        }
    }
    Ok(Exit::Ok)
}

fn show(app: &App, user: &UserStatus) -> Result<Exit> {
    if app.out.is_machine() {
        app.out.object("User", user)?;
    } else if app.out.format == Format::Name {
        app.out.line(&clean(&user.name))?;
    } else {
        app.out.line(&paint(Style::Bold, &clean(&user.name)))?;
        for (column, value) in COLUMNS.iter().zip(cells(user)).skip(1) {
            app.out.line(&format!("  {:11}  {value}", column.name.to_lowercase()))?;
        }
    }
    Ok(Exit::Ok)
}

/// Fetches the user `name`. If there is none, the error suggests similar names.
async fn find(control: &Control, name: &str) -> Result<UserStatus> {
    let mut all = control.users().await?;
    match all.iter().position(|user| user.name == name) {
        Some(index) => Ok(all.swap_remove(index)),
        None => Err(CliError::no_such("user", name, all.iter().map(|user| user.name.as_str()))),
    }
}

fn warn(app: &App, text: &str) {
    app.out.status(&format!("{} {text}", paint(Style::Yellow, "warning:")));
}

fn of_one(name: &str, rules: Vec<String>) -> UserChange {
    UserChange { users: BTreeMap::from([(name.to_owned(), rules)]), ..UserChange::default() }
}

async fn set(app: &App, control: &Control, args: &UserSet) -> Result<Exit> {
    let name = &args.name;
    if args.rules.iter().any(|rule| rule.starts_with(['>', '<', '#'])) {
        return Err(CliError::usage("passwords cannot be passed as arguments")
            .why("other users of this machine can see a process's arguments")
            .hint(format!("set the password with: dcache user passwd {name}")));
    }

    let before = control.users().await?.into_iter().find(|user| user.name == *name);
    if before.is_none() && name.contains(':') {
        return Err(CliError::usage(format!("invalid user name {name:?}"))
            .why(
                "HTTP authentication ends the name at the first colon, so this user could not log in to the \
                 control API",
            )
            .hint("use a different separator, as in app-1"));
    }

    let known = before.as_ref().and_then(|user| User::try_from(user.rules.clone()).ok()).unwrap_or_default();
    let rules = joined_rules(&args.rules).map_err(CliError::usage)?;
    let mut after = known.clone();
    after.apply_all(&rules, &any_command).map_err(CliError::usage)?;

    let verb = if before.is_some() { "change" } else { "create" };
    let has_role = before.as_ref().map(|user| user.role);
    let role = args.role.filter(|role| has_role != Some(*role));
    if before.is_some() && after == known && role.is_none() {
        app.out.status(&format!("{name} is already up to date; nothing to do"));
        return Ok(Exit::Ok);
    }

    let with_role = role.map(|role| format!("role {role}, ")).unwrap_or_default();
    let disables_login = name == DEFAULT_USER && risks::disables_login(&known, &after);
    if disables_login {
        warn(app, risks::LOGIN_DISABLED);
    }
    if let Some(warning) = risks::flush_warning(name, &after) {
        warn(app, &warning);
    }

    if args.dry_run {
        app.out.status(&format!("would {verb} {name}: {with_role}{}", after.shown()));
        return Ok(Exit::Ok);
    }

    let target = app.target()?;
    // Scripts get only the warning, so that they keep working without `--yes`.
    let can_prompt = !app.global.no_input && std::io::stdin().is_terminal();
    if target.protected || (disables_login && can_prompt) {
        app.confirm(&format!("{verb} user {name}: {with_role}{}?", after.shown()), Danger::Moderate, &target)?;
    }

    let roles = role.map(|role| (name.clone(), role)).into_iter().collect();
    let change = UserChange { roles, ..of_one(name, args.rules.clone()) };
    let changed = control.change_users(&change).await?;
    let Some(user) = changed.first() else {
        return Err(CliError::failed("the node's response does not include the changed user"));
    };

    app.out.status(&format!("{} {}: {with_role}{}", paint(Style::Green, "✔"), clean(name), clean(&user.rules)));
    if !user.any_password && user.passwords == 0 {
        app.out.next(&format!("set a password for this user: dcache user passwd {name}"));
    }
    if app.out.is_machine() {
        app.out.object("User", user)?;
    }

    Ok(Exit::Ok)
}

async fn delete(app: &App, control: &Control, name: &str) -> Result<Exit> {
    find(control, name).await?;
    if name == DEFAULT_USER {
        return Err(CliError::usage("the user `default` cannot be deleted")
            .why("clients that do not log in run as this user")
            .hint("to reject clients that do not log in: dcache user set default off"));
    }
    let question = format!("Delete user {}? Its connections will be closed.", clean(name));
    app.confirm(&question, Danger::Moderate, &app.target()?)?;
    let user = control.delete_user(name).await?;
    app.out.status(&format!("{} user {} deleted", paint(Style::Green, "✔"), clean(name)));
    if app.out.is_machine() {
        app.out.object("User", &user)?;
    }
    Ok(Exit::Ok)
}

async fn passwd(app: &App, control: &Control, args: &UserPasswd) -> Result<Exit> {
    let name = &args.name;
    let user = find(control, &args.name).await?;

    let password = match &args.generate {
        Some(path) => generated(path)?,
        None => secret::prompt_new_password(&app.out, &clean(name), app.global.no_input)?,
    };
    if password.chars().count() < LENGTH_GOOD {
        let advice = "use --generate FILE for a strong one";
        warn(app, &format!("a password shorter than {LENGTH_GOOD} characters is easy to guess; {advice}"));
    }

    let reset = (!args.add).then(|| "resetpass".to_owned());
    let rules = reset.into_iter().chain([format!("#{}", hash_password(password.as_bytes()))]).collect();

    // The first password makes a login necessary, and a new password revokes the caller's saved token.
    let caller = control.whoami().await?;
    let target = app.target()?;
    let is_own = match caller.needs_login {
        true => caller.user.as_ref() == Some(name) && !args.add,
        false => name == DEFAULT_USER,
    };

    control.change_users(&of_one(name, rules)).await?;
    app.out.status(&format!("{} new password set for {} on all nodes", paint(Style::Green, "✔"), clean(name)));
    if let Some(path) = &args.generate {
        app.out.next(&format!("read the password from {}", path.display()));
    }

    if !user.enabled {
        app.out.next(&format!("enable the user so that it can log in: dcache user set {name} on"));
    } else if is_own && target.logins.is_saved() {
        let login = Login::Password { user: name.clone(), password };
        if let Err(error) = token::save_login(app, &target, login, LOGIN_LIFETIME).await {
            warn(app, &format!("the password is set, but logging in failed: {}", clean(&error.message)));
            app.out.next("dcache login");
        }
    }

    Ok(Exit::Ok)
}

/// Generates a random 256-bit password and writes it to `path`, which must not exist.
fn generated(path: &Path) -> Result<String> {
    let failed =
        |error: std::io::Error| CliError::failed(format!("cannot write the password to {}", path.display())).why(error);
    if path.exists() {
        return Err(
            CliError::usage(format!("{} already exists", path.display())).hint("choose a path that does not exist")
        );
    }
    let mut bytes = [0; 32];
    std::fs::File::open("/dev/urandom").and_then(|mut source| source.read_exact(&mut bytes)).map_err(failed)?;
    let password = to_hex(&bytes);
    write_private(path, format!("{password}\n").as_bytes()).map_err(failed)?;
    Ok(password)
}

async fn can(app: &App, control: &Control, name: &str, command: &[String]) -> Result<Exit> {
    let response = control.can(name, command).await?;
    if app.out.is_machine() {
        app.out.object("UserAnswer", &response)?;
    } else {
        app.out.line(&clean(response.why.as_deref().unwrap_or("yes")))?;
    }
    Ok(if response.allowed { Exit::Ok } else { Exit::Auth })
}

/// Fetches each node's ACL log and prints the merged entries, newest first.
async fn log(app: &App, control: &Control, of: Option<&str>) -> Result<Exit> {
    let nodes = control.cluster().await?.nodes;
    let mut entries: Vec<UserRefusal> = Vec::new();
    let mut missing: Vec<String> = Vec::new();
    for node in &nodes {
        let address = std::slice::from_ref(&node.addresses.control);
        match app.control_at(address, app.global.timeout)?.user_log().await {
            Ok(of_node) => entries.extend(of_node),
            Err(_) => missing.push(node.name.clone()),
        }
    }

    entries.retain(|entry| of.is_none_or(|name| entry.user == name));
    entries.sort_by_key(|entry| std::cmp::Reverse(entry.at_unix_ms));

    if app.out.is_machine() {
        app.out.list("UserLog", &entries)?;
    } else {
        let mut table = Table::new(LOG_COLUMNS);
        for entry in &entries {
            table.row(vec![
                rfc3339(entry.at_unix_ms),
                clean(&entry.node),
                clean(&entry.user),
                clean(&entry.reason),
                clean(&entry.object),
                entry.count.to_string(),
                clean(&entry.context),
                clean(&entry.client),
            ]);
        }
        app.out.table(&table)?;
    }

    if missing.is_empty() {
        return Ok(Exit::Ok);
    }
    app.out.status(&format!("the log is incomplete: no response from {}", clean(&missing.join(", "))));
    Ok(Exit::Partial)
}

async fn export(app: &App, control: &Control, file: Option<&Path>) -> Result<Exit> {
    let lines = control.export_users().await?;
    let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
    match file {
        None => app.out.data(text.as_bytes())?,
        Some(path) => {
            write_private(path, text.as_bytes())
                .map_err(|error| CliError::failed(format!("cannot write {}", path.display())).why(error))?;
            app.out.status(&format!(
                "{} {} exported to {}",
                paint(Style::Green, "✔"),
                counted(lines.len(), "user"),
                path.display()
            ));
        }
    }
    Ok(Exit::Ok)
}
