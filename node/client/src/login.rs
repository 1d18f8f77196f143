//! Credentials for the control API and the data ports.

use reqwest::RequestBuilder;
use std::fmt;

/// The credentials with which a client authenticates.
#[derive(Clone, PartialEq, Eq)]
pub enum Login {
    /// A user name and password.
    Password {
        /// The user name.
        user: String,
        /// The password, in plaintext.
        password: String,
    },
    /// An API token, which identifies its user.
    Token(String),
}

impl Login {
    pub(crate) fn show(&self, request: RequestBuilder) -> RequestBuilder {
        match self {
            Login::Password { user, password } => request.basic_auth(user, Some(password)),
            Login::Token(token) => request.bearer_auth(token),
        }
    }
}

/// Omits the secret, which must not appear in logs.
impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Login::Password { user, .. } => write!(f, "password of {user}"),
            Login::Token(_) => f.write_str("token"),
        }
    }
}
