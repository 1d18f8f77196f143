//! The errors of a PostgreSQL connection.

use dcache_app::error::CliError;
use dcache_app::exit::Exit;
use fallible_iterator::FallibleIterator;
use postgres_protocol::message::backend::ErrorResponseBody;
use std::time::Duration;
use std::{fmt, io};

/// A failure of a connection or a query. It never contains a password.
#[derive(Debug)]
pub enum PgError {
    /// The server has reported an error.
    Server { code: String, message: String },
    /// The connection has failed, or the server has sent something invalid.
    Io(io::Error),
    /// The server has not responded in time.
    Timeout(Duration),
    /// The server asks for a password, and none is configured.
    NoPassword,
    /// TLS or authentication cannot be set up as configured.
    Security(String),
}

/// The server's error codes that need special handling.
#[derive(Clone, Copy, Debug)]
pub enum SqlState {
    InsufficientPrivilege,
    InvalidAuthorization,
    InvalidCatalogName,
    InvalidPassword,
    ObjectInUse,
    TooManyConnections,
    UndefinedObject,
}

impl SqlState {
    fn code(self) -> &'static str {
        match self {
            SqlState::InsufficientPrivilege => "42501",
            SqlState::InvalidAuthorization => "28000",
            SqlState::InvalidCatalogName => "3D000",
            SqlState::InvalidPassword => "28P01",
            SqlState::ObjectInUse => "55006",
            SqlState::TooManyConnections => "53300",
            SqlState::UndefinedObject => "42704",
        }
    }
}

impl PgError {
    /// Returns whether the server has reported `state`.
    pub fn is(&self, state: SqlState) -> bool {
        matches!(self, PgError::Server { code, .. } if code == state.code())
    }

    /// Returns whether the server is running, but does not accept the configured login.
    pub fn is_rejection(&self) -> bool {
        let states = [SqlState::InvalidAuthorization, SqlState::InvalidPassword, SqlState::InvalidCatalogName];
        matches!(self, PgError::NoPassword | PgError::Security(_)) || states.into_iter().any(|state| self.is(state))
    }

    pub(super) fn from_response(body: &ErrorResponseBody) -> PgError {
        let mut code = String::new();
        let mut message = String::new();
        let mut fields = body.fields();

        while let Ok(Some(field)) = fields.next() {
            match field.type_() {
                b'C' => code = String::from_utf8_lossy(field.value_bytes()).into(),
                b'M' => message = String::from_utf8_lossy(field.value_bytes()).into(),
                _ => {}
            }
        }
        PgError::Server { code, message }
    }

    pub(crate) fn invalid(what: impl fmt::Display) -> PgError {
        PgError::Io(io::Error::new(io::ErrorKind::InvalidData, format!("unexpected response: {what}")))
    }
}

impl fmt::Display for PgError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PgError::Server { message, .. } | PgError::Security(message) => f.write_str(message),
            PgError::Io(error) => error.fmt(f),
            PgError::Timeout(time) => write!(f, "no response within {} s", time.as_secs()),
            PgError::NoPassword => f.write_str("the server requires a password, and none is set"),
        }
    }
}

impl From<io::Error> for PgError {
    fn from(error: io::Error) -> PgError {
        PgError::Io(error)
    }
}

impl From<PgError> for CliError {
    fn from(error: PgError) -> CliError {
        match error {
            PgError::Server { .. } => CliError::failed("PostgreSQL reported an error").why(error),
            _ => CliError::new(Exit::Unreachable, "the connection to PostgreSQL failed").why(error),
        }
    }
}
