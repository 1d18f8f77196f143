//! Clients for a dcache node: [`Control`] for the HTTP control API, and [`Data`] for RESP over one connection to a
//! gateway port.
//!
//! Both are thin wrappers, and bodies use the types in `dcache_protocol`. Every failure is an [`Error`] that identifies
//! the endpoint and whether a change may have taken effect anyway. The caller decides how to present it to the user.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod control;
mod data;
mod endpoint;
mod links;
mod login;
mod tls;
mod tokens;
mod users;

pub use control::{Control, Exchange};
pub use data::{Data, Limits, Value};
pub use login::Login;
pub use tls::{HandshakeError, Tls, TlsFiles};

use dcache_protocol::control::ApiError;
use std::time::Duration;

/// An error from a call to a node.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// An endpoint is invalid, or none was specified.
    #[error("invalid endpoint {endpoint:?}: {why}")]
    Endpoint {
        /// The endpoint as it was specified.
        endpoint: String,
        /// The reason that it is invalid.
        why: String,
    },
    /// No endpoint could be reached. Nothing was changed.
    #[error("cannot reach any endpoint: {}", list(tried))]
    Unreachable {
        /// Each address that was tried, with the reason that it failed.
        tried: Vec<(String, String)>,
    },
    /// A node was reached, but the TLS handshake failed. Nothing was changed.
    #[error("TLS handshake with {endpoint} failed: {why}")]
    TlsHandshake {
        /// The node's address.
        endpoint: String,
        /// The reason that the handshake failed.
        why: HandshakeError,
    },
    /// A certificate or key file cannot be used.
    #[error("cannot use {path}: {why}")]
    TlsFile {
        /// The path of the file.
        path: String,
        /// The reason that the file cannot be used.
        why: String,
    },
    /// The call timed out.
    #[error("{endpoint} did not respond within {} ms", after.as_millis())]
    Timeout {
        /// The node's address.
        endpoint: String,
        /// The time that the call waited.
        after: Duration,
        /// Whether the request may have taken effect.
        outcome_unknown: bool,
    },
    /// The connection closed or failed before the response arrived, or an earlier call left it unusable.
    #[error("lost the connection to {endpoint} before it responded: {why}")]
    Lost {
        /// The node's address.
        endpoint: String,
        /// The reason that the connection closed.
        why: String,
        /// Whether the request may have taken effect.
        outcome_unknown: bool,
    },
    /// The node responded with an API error.
    #[error("{}", .0.message)]
    Api(ApiError),
    /// The response does not follow the protocol.
    #[error("invalid response from {endpoint}: {why}")]
    Malformed {
        /// The node's address.
        endpoint: String,
        /// A description of the problem.
        why: String,
    },
    /// The node uses a different version of the control API.
    #[error("{endpoint} uses API version {theirs}, but this client uses {ours}")]
    Version {
        /// The node's address.
        endpoint: String,
        /// The node's API version.
        theirs: String,
        /// This client's API version.
        ours: String,
    },
}

impl Error {
    /// Clears `outcome_unknown`. Use this for a read-only request, which cannot have changed anything.
    pub fn of_read(self) -> Error {
        match self {
            Error::Timeout { endpoint, after, .. } => Error::Timeout { endpoint, after, outcome_unknown: false },
            Error::Lost { endpoint, why, .. } => Error::Lost { endpoint, why, outcome_unknown: false },
            other => other,
        }
    }
}

fn list(tried: &[(String, String)]) -> String {
    tried.iter().map(|(endpoint, why)| format!("{endpoint} ({why})")).collect::<Vec<_>>().join(", ")
}

/// Returns the message of the root cause of `error`, in lower case.
fn root(error: &dyn std::error::Error) -> String {
    let mut innermost = error;
    while let Some(source) = innermost.source() {
        innermost = source;
    }
    let text = innermost.to_string();
    // Strip the error number from messages such as "Connection refused (os error 111)".
    let plain = text.split(" (os error").next().unwrap_or_default();
    plain.to_lowercase()
}
