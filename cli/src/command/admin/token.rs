//! `dcache login`, `logout` and `token`: creates, lists and revokes the expiring tokens that the cluster issues.

use crate::args::token::{LoginArgs, TokenCreate, TokenVerb as Verb};
use dcache_app::auth::profile::Target;
use dcache_app::auth::saved::{SavedLogin, SavedLogins};
use dcache_app::auth::secret;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::output::{Column, Style, Table, clean, paint};
use dcache_app::{App, is_describing};
use dcache_base::new_file::write_private;
use dcache_client::{Control, Error, Login};
use dcache_protocol::control::{TokenRequest, TokenStatus};
use dcache_protocol::time::rfc3339_seconds;
use std::time::Duration;

const COLUMNS: &[Column] = &[
    Column::new("ID", "public identifier of the token"),
    Column::new("NAME", "name given to the token at creation"),
    Column::new("USER", "user that the token authenticates as"),
    Column::new("EXPIRES", "expiry time"),
    Column::new("CREATED", "creation time").wide(),
];

pub async fn run(app: &App, verb: Verb) -> Result<Exit> {
    if is_describing(app) {
        let fields =
            &["items", "each with id, name, user, madeUnixMs, endsUnixMs; a new token also has token, its secret"];
        app.out.describe(COLUMNS, "TokenList, Token, NewToken", fields)?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    match verb {
        Verb::Create(args) => create(app, &control, &args).await,
        Verb::List => list(app, &control.tokens().await?),
        Verb::Delete(args) => {
            let token = control.delete_token(&args.id).await?;
            let name = clean(&token.name);
            let user = clean(&token.user);
            app.out.status(&format!("{} token {name:?} of user {user} revoked", paint(Style::Green, "✔")));
            if app.out.is_machine() {
                app.out.object("Token", &token)?;
            }
            Ok(Exit::Ok)
        }
    }
}

fn ms(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

async fn create(app: &App, control: &Control, args: &TokenCreate) -> Result<Exit> {
    if let Some(path) = args.out.as_ref().filter(|path| path.exists()) {
        return Err(
            CliError::usage(format!("{} already exists", path.display())).hint("choose a path that does not exist")
        );
    }

    let request = TokenRequest { name: args.name.clone(), user: args.owner.clone(), life_ms: Some(ms(args.life)) };
    let made = control.make_token(&request).await?;
    let TokenStatus { id, user, ends_unix_ms, .. } = &made.status;
    let until = rfc3339_seconds(*ends_unix_ms);

    if let Some(path) = &args.out {
        if let Err(error) = write_private(path, format!("{}\n", made.token).as_bytes()) {
            let error = CliError::failed(format!("cannot write the token to {}", path.display())).why(error);
            return Err(
                error.hint(format!("the token cannot be retrieved again, so revoke it: dcache token delete {id}"))
            );
        }

        app.out.status(&format!(
            "{} token {id} created for {}, valid until {until}",
            paint(Style::Green, "✔"),
            clean(user)
        ));
        app.out.next(&format!("use it with --token-file {}", path.display()));
        return Ok(Exit::Ok);
    }

    app.out.status(&format!("token {id} created for {}, valid until {until}; it is shown only once", clean(user)));
    match app.out.is_machine() {
        true => app.out.object("NewToken", &made)?,
        false => app.out.line(&made.token)?,
    }
    Ok(Exit::Ok)
}

fn list(app: &App, tokens: &[TokenStatus]) -> Result<Exit> {
    if app.out.is_machine() {
        app.out.list("TokenList", tokens)?;
        return Ok(Exit::Ok);
    }

    let mut table = Table::new(COLUMNS);
    for token in tokens {
        table.row(vec![
            clean(&token.id),
            clean(&token.name),
            clean(&token.user),
            rfc3339_seconds(token.ends_unix_ms),
            rfc3339_seconds(token.made_unix_ms),
        ]);
    }
    app.out.table(&table)?;
    Ok(Exit::Ok)
}

/// Exchanges a password for a token, and saves the token in the state directory for later commands.
pub async fn login(app: &App, args: &LoginArgs) -> Result<Exit> {
    let target = app.target()?;
    match target.trust.control(&target.endpoints, app.global.timeout)?.whoami().await {
        Ok(caller) if !caller.needs_login => {
            app.out.status("no login is required: the cluster has no password yet");
            app.out.next("to require a login: dcache user passwd default");
            return Ok(Exit::Ok);
        }
        // The cluster requires a login.
        Ok(_) | Err(Error::Api(_)) => {}
        Err(error) => return Err(error.into()),
    }

    let login = match target.logins.password()? {
        Some(login) => login,
        None => {
            let user =
                target.logins.user.clone().map_or_else(|| secret::prompt_user(&app.out, app.global.no_input), Ok)?;
            let password = secret::prompt_password(&app.out, &clean(&user), app.global.no_input)?;
            Login::Password { user, password }
        }
    };

    save_login(app, &target, login, args.life).await?;
    Ok(Exit::Ok)
}

/// Exchanges `login` for a token that is valid for `life`, and saves it for later commands to `target`.
pub async fn save_login(app: &App, target: &Target, login: Login, life: Duration) -> Result<()> {
    let control = target.trust.control(&target.endpoints, app.global.timeout)?.logged_in(Some(login));
    let request = TokenRequest { name: "dcache login".into(), user: None, life_ms: Some(ms(life)) };
    let made = control.make_token(&request).await?;
    let role = control.whoami().await?.role;
    let TokenStatus { user, ends_unix_ms, .. } = made.status;

    let mut logins = SavedLogins::load()?;
    let before = logins.take(&target.endpoints);
    logins.add(SavedLogin { endpoints: target.endpoints.clone(), user: user.clone(), token: made.token, ends_unix_ms });
    logins.save()?;

    if let Some(before) = before {
        // Ignore errors, because the previous token expires anyway.
        let _ = control.delete_token(before.id()).await;
    }

    let until = rfc3339_seconds(ends_unix_ms);
    app.out.status(&format!(
        "{} logged in as {} with role {role}, valid until {until}",
        paint(Style::Green, "✔"),
        clean(&user)
    ));
    Ok(())
}

/// Deletes the token saved by [`login`] and revokes it in the cluster.
pub async fn logout(app: &App) -> Result<Exit> {
    let target: Target = app.target()?;
    let mut logins = SavedLogins::load()?;
    let Some(saved) = logins.take(&target.endpoints) else {
        app.out.status("not logged in; nothing to do");
        return Ok(Exit::Ok);
    };
    logins.save()?;

    let control = target.trust.control(&target.endpoints, app.global.timeout)?;
    let id = saved.id().to_owned();
    let deleted = control.logged_in(Some(Login::Token(saved.token))).delete_token(&id).await;

    app.out.status(&format!("{} {} logged out", paint(Style::Green, "✔"), clean(&saved.user)));
    if let Err(error) = deleted {
        app.out.status(&format!(
            "cannot revoke the token in the cluster ({error}); it stays valid until {}",
            rfc3339_seconds(saved.ends_unix_ms)
        ));
    }
    Ok(Exit::Ok)
}

/// Shows the identity with which the cluster serves this caller.
pub async fn whoami(app: &App) -> Result<Exit> {
    const COLUMNS: &[Column] = &[
        Column::new("USER", "user name, or - without a login or with a node's admin.token"),
        Column::new("ROLE", "role in the control API"),
        Column::new("CONTEXT", "context in use"),
        Column::new("ENDPOINT", "control API address that responded"),
    ];

    if is_describing(app) {
        app.out.describe(COLUMNS, "Caller", &["user", "role", "needsLogin"])?;
        return Ok(Exit::Ok);
    }

    let control = app.control()?;
    let caller = control.whoami().await?;
    if app.out.is_machine() {
        return app.out.object("Caller", &caller).map(|()| Exit::Ok);
    }

    let name = |name: Option<String>| clean(name.as_deref().unwrap_or("-"));
    let mut table = Table::new(COLUMNS);
    table.row(vec![name(caller.user), caller.role.to_string(), name(app.target()?.context), control.endpoint()]);
    app.out.table(&table).map(|()| Exit::Ok)
}
