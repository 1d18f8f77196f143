//! Who this program logs in as: by flags, then the environment, then the context, then `dcache login`. Control doors and doors of data are
//! told the same.

use crate::auth::profile::Context;
use crate::auth::saved::SavedLogins;
use crate::auth::secret;
use crate::error::{CliError, Result};
use crate::exit::Exit;
use crate::flags::Global;
use dcache_client::{Control, Login};
use dcache_protocol::user::DEFAULT_USER;
use std::path::PathBuf;

/// Where a login is found. No file is read before it is needed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Logins {
    pub user: Option<String>,
    source: SecretSource,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum SecretSource {
    PasswordFile(PathBuf),
    TokenFile(PathBuf),
    /// Prints a token.
    TokenCommand(String),
    /// What `dcache login` kept for these endpoints.
    Saved(Vec<String>),
}

impl Default for SecretSource {
    fn default() -> SecretSource {
        SecretSource::Saved(Vec::new())
    }
}

impl Logins {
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

    /// The same for completions, which must neither wait for a program nor ask anything.
    pub fn without_command(self) -> Logins {
        match self.source {
            SecretSource::TokenCommand(_) => Logins { source: SecretSource::default(), ..self },
            _ => self,
        }
    }

    /// None: nobody logs in.
    pub fn find(&self) -> Result<Option<Login>> {
        let dir = |path: &PathBuf| dcache_node::expand_dir(path.clone());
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

    /// The password alone, which is worth more than a token.
    pub fn password(&self) -> Result<Option<Login>> {
        let SecretSource::PasswordFile(file) = &self.source else { return Ok(None) };
        let password = secret::from_file(&dcache_node::expand_dir(file.clone())?)?;
        Ok(Some(Login::Password { user: self.user.clone().unwrap_or_else(|| DEFAULT_USER.into()), password }))
    }

    /// The same for doors of data, where a user without a password is a mistake.
    pub fn find_for_data(&self) -> Result<Option<Login>> {
        match (self.find()?, &self.user) {
            (None, Some(user)) => Err(CliError::usage(format!("user {user} has to log in with a password"))
                .hint("write it to a file, in one line: --password-file FILE")
                .hint(format!("or log in once: dcache login --user {user}"))),
            (login, _) => Ok(login),
        }
    }
}

/// User and password as doors of data want them.
pub async fn spoken(control: &Control, login: Login) -> Result<(String, String)> {
    let token = match login {
        Login::Password { user, password } => return Ok((user, password)),
        Login::Token(token) => token,
    };
    let caller = control.whoami().await?;
    match caller.user {
        None if caller.needs_login => Err(CliError::new(Exit::Auth, "this token is for the control API alone")
            .why("it is no user's, and keys are for users")
            .hint("log in as one: dcache login")),
        user => Ok((user.unwrap_or_else(|| DEFAULT_USER.into()), token)),
    }
}
