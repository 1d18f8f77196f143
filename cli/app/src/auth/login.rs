//! Resolves the credentials that the CLI logs in with.
//!
//! The order of precedence is flags, environment variables, the context, and the token saved by `dcache login`. The
//! control API and the gateway use the same credentials.

use crate::auth::profile::Context;
use crate::auth::saved::SavedLogins;
use crate::auth::secret;
use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::flags::Global;
use dcache_client::{Control, Login};
use dcache_protocol::user::DEFAULT_USER;
use std::path::PathBuf;

/// The source of the user's credentials. Files are not read until the credentials are needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logins {
    /// The user name from `--user`, `DCACHE_USER` or the context, if any.
    pub user: Option<String>,
    source: SecretSource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SecretSource {
    PasswordFile(PathBuf),
    TokenFile(PathBuf),
    /// A shell command that prints a token.
    TokenCommand(String),
    /// The token that `dcache login` saved for these endpoints.
    Saved(Vec<String>),
}

impl Default for SecretSource {
    fn default() -> SecretSource {
        SecretSource::Saved(Vec::new())
    }
}

impl Logins {
    /// Selects the source of the credentials for `endpoints`, in order of precedence.
    pub fn of(global: &Global, context: Option<&Context>, endpoints: &[String]) -> Logins {
        let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.trim().is_empty());
        let file = |name: &str| variable(name).map(PathBuf::from);
        let password = |path: PathBuf| SecretSource::PasswordFile(path);
        let source = None
            .or_else(|| global.token_file.clone().map(SecretSource::TokenFile))
            .or_else(|| global.password_file.clone().map(password))
            .or_else(|| file("DCACHE_TOKEN_FILE").map(SecretSource::TokenFile))
            .or_else(|| file("DCACHE_PASSWORD_FILE").map(password))
            .or_else(|| context?.token_command.clone().map(SecretSource::TokenCommand))
            .or_else(|| context?.token_file.clone().map(SecretSource::TokenFile))
            .or_else(|| context?.password_file.clone().map(password));
        Logins {
            user: global.user.clone().or_else(|| variable("DCACHE_USER")).or_else(|| context?.user.clone()),
            source: source.unwrap_or_else(|| SecretSource::Saved(endpoints.to_vec())),
        }
    }

    /// Drops a `token-command` source. Used by shell completion, which must not wait for a command or prompt the user.
    pub fn without_command(self) -> Logins {
        match self.source {
            SecretSource::TokenCommand(_) => Logins { source: SecretSource::default(), ..self },
            _ => self,
        }
    }

    /// Returns `true` if no flag, variable or context supplies credentials, so that a saved login applies.
    pub fn is_saved(&self) -> bool {
        matches!(self.source, SecretSource::Saved(_))
    }

    /// Makes the saved login that is in use, if any, apply to `endpoints` too. They must belong to the same cluster.
    pub fn extend_saved(&self, endpoints: &[String]) -> Result<()> {
        let SecretSource::Saved(known) = &self.source else { return Ok(()) };
        let mut logins = SavedLogins::load()?;
        let Some(mut saved) = logins.take(known) else { return Ok(()) };
        // Older logins for these endpoints would be found first.
        while logins.take(endpoints).is_some() {}
        saved.endpoints.retain(|endpoint| !endpoints.contains(endpoint));
        saved.endpoints.extend_from_slice(endpoints);
        logins.add(saved);
        logins.save()
    }

    /// Loads the credentials. Returns `None` if there are none.
    pub fn find(&self) -> Result<Option<Login>> {
        let dir = |path: &PathBuf| dcache_base::paths::expand_dir(path.clone());
        Ok(match &self.source {
            SecretSource::PasswordFile(_) => self.password()?,
            SecretSource::TokenFile(path) => Some(Login::Token(secret::token_from_file(&dir(path)?)?)),
            SecretSource::TokenCommand(command) => Some(Login::Token(secret::token_of_command(command)?)),
            SecretSource::Saved(endpoints) if endpoints.is_empty() => None,
            SecretSource::Saved(endpoints) => {
                let logins = SavedLogins::load()?;
                let saved = logins.find(endpoints);
                let is_meant = |name: &str| self.user.as_deref().is_none_or(|user| user == name);
                saved.filter(|saved| is_meant(&saved.user)).map(|saved| Login::Token(saved.token.clone()))
            }
        })
    }

    /// Loads the user name and password if the source is a password file. Tokens are ignored, because they grant less
    /// than a password.
    pub fn password(&self) -> Result<Option<Login>> {
        let SecretSource::PasswordFile(file) = &self.source else { return Ok(None) };
        let password = secret::from_file(&dcache_base::paths::expand_dir(file.clone())?)?;
        Ok(Some(Login::Password { user: self.user.clone().unwrap_or_else(|| DEFAULT_USER.into()), password }))
    }

    /// Loads the credentials for the gateway. Unlike [`Logins::find`], this fails if a user is specified without a
    /// password or token.
    pub fn find_for_data(&self) -> Result<Option<Login>> {
        match (self.find()?, &self.user) {
            (None, Some(user)) => Err(CliError::usage(format!("user {user} needs a password to log in"))
                .hint("pass a file that contains the password on one line: --password-file FILE")
                .hint(format!("or log in first: dcache login --user {user}"))),
            (login, _) => Ok(login),
        }
    }
}

/// Returns the user name and password for `AUTH`. For a token, asks the control API which user it belongs to.
pub async fn spoken(control: &Control, login: Login) -> Result<(String, String)> {
    let token = match login {
        Login::Password { user, password } => return Ok((user, password)),
        Login::Token(token) => token,
    };
    let caller = control.whoami().await?;
    match caller.user {
        None if caller.needs_login => Err(CliError::new(Exit::Auth, "this token is valid only for the control API")
            .why("it does not belong to a user, and only users can access keys")
            .hint("log in as a user: dcache login")),
        user => Ok((user.unwrap_or_else(|| DEFAULT_USER.into()), token)),
    }
}
