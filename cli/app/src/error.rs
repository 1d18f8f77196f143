//! The CLI's error type, which holds a message, a cause, hints and an exit code. `output.rs` prints it.
//!
//! This module also converts client, control API, error reply and configuration errors to that type.

use crate::exit::Exit;
use dcache_base::error::ConfigError;
use dcache_client::{Error as ClientError, HandshakeError};
use dcache_protocol::control::{ApiError, ErrorCode};
use std::fmt::Display;

/// A command failure, in the form that is shown to the user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CliError {
    /// The exit code.
    pub exit: Exit,
    /// A description of what failed.
    pub message: String,
    /// The cause of the failure, if known.
    pub why: Option<String>,
    /// Suggestions for what to do next.
    pub hints: Vec<String>,
    /// Whether this is a routine result of a data command, such as a missing key. It is printed as one line, or not at
    /// all with `--quiet`.
    pub is_brief: bool,
}

/// A result whose error type is [`CliError`].
pub type Result<T> = std::result::Result<T, CliError>;

impl CliError {
    /// Creates an error with the given exit code and message.
    pub fn new(exit: Exit, message: impl Into<String>) -> CliError {
        CliError { exit, message: message.into(), why: None, hints: Vec::new(), is_brief: false }
    }

    /// Creates a general error, with exit code 1.
    pub fn failed(message: impl Into<String>) -> CliError {
        CliError::new(Exit::Failed, message)
    }

    /// Creates a usage error, with exit code 2.
    pub fn usage(message: impl Into<String>) -> CliError {
        CliError::new(Exit::Usage, message)
    }

    /// Creates a one-line error for a routine result of a data command.
    pub fn brief(exit: Exit, message: impl Into<String>) -> CliError {
        CliError { is_brief: true, ..CliError::new(exit, message) }
    }

    /// Creates a not-found error for the `what` named `name`, suggesting similar names from `known`.
    pub fn no_such<'a>(what: &str, name: &str, known: impl IntoIterator<Item = &'a str>) -> CliError {
        let known: Vec<&str> = known.into_iter().collect();
        let mut error = CliError::new(Exit::NotFound, format!("no {what} named {name:?}"));
        let near = nearest(name, &known);
        if !near.is_empty() {
            error = error.hint(format!("did you mean {}?", near.join(", ")));
        } else if known.is_empty() {
            error = error.why(format!("no {what} exists yet"));
        } else {
            let shown: Vec<&str> = known.iter().copied().take(8).collect();
            let more = if known.len() > shown.len() { ", …" } else { "" };
            error = error.hint(format!("available: {}{more}", shown.join(", ")));
        }
        error
    }

    /// Sets the cause of the error.
    pub fn why(mut self, why: impl Display) -> CliError {
        self.why = Some(why.to_string());
        self
    }

    /// Adds a hint.
    pub fn hint(mut self, hint: impl Into<String>) -> CliError {
        self.hints.push(hint.into());
        self
    }

    /// Converts a node's error reply, choosing the exit code from its first word.
    pub fn from_reply(text: &str) -> CliError {
        let code = text.split(' ').next().unwrap_or_default();
        let rest = text.get(code.len()..).unwrap_or_default().trim();

        match code {
            // An unknown outcome must use the timeout code, so that a script that retries on other codes does not apply
            // a write twice.
            _ if code == "TIMEOUT" || rest.contains("outcome unknown") => {
                CliError::new(Exit::Timeout, rest).hint("check the key's value before retrying")
            }
            "CLUSTERDOWN" | "TRYAGAIN" => {
                CliError::new(Exit::Unreachable, rest).hint("check which nodes are down: dcache cluster status")
            }
            "OOM" => CliError::new(Exit::Limit, "out of memory: the node cannot evict anything to make space")
                .why(text)
                .hint("raise the limit or allow eviction: dcache namespace set NAME --memory-max SIZE --eviction lru"),
            "NOAUTH" => CliError::new(Exit::Auth, "the node requires a login")
                .hint("pass --password-file FILE, and --user NAME for any user other than default")
                .hint(
                    "to apply this to every command, pass the same flags to dcache context add, or set \
                     DCACHE_USER and DCACHE_PASSWORD_FILE",
                ),
            "WRONGPASS" => {
                CliError::new(Exit::Auth, "the password is wrong, or the user is disabled or does not exist")
                    .hint("list the users: dcache user list")
            }
            "NOPERM" => CliError::new(Exit::Auth, rest)
                .hint("check permissions: dcache user list; see recent denials: dcache user log"),
            "WRONGTYPE" => {
                CliError::failed(text).hint("show the key's type: dcache exec TYPE KEY; print any key: dcache get KEY")
            }
            "NOPROTO" => CliError::new(Exit::Version, rest),
            _ if is_too_large(rest) => CliError::new(Exit::Limit, rest)
                .hint("give each node more memory (dcache node start --memory), or split the value"),
            "ERR" => CliError::failed(rest),
            _ => CliError::failed(text),
        }
    }
}

/// Returns whether an error reply means that the request was too large.
fn is_too_large(text: &str) -> bool {
    ["exceeds maximum allowed size", "too large", "too big", "invalid bulk length"]
        .iter()
        .any(|words| text.contains(words))
}

/// Returns up to three names from `known` that are similar to `name`, closest first.
pub fn nearest<'a>(name: &str, known: &[&'a str]) -> Vec<&'a str> {
    let lower = name.to_lowercase();
    let mut near: Vec<(usize, &str)> = known
        .iter()
        .map(|&other| (strsim::levenshtein(&lower, &other.to_lowercase()), other))
        .filter(|(distance, other)| *distance <= 2.max(other.len() / 3) || (lower.len() > 1 && other.starts_with(name)))
        .collect();
    near.sort_unstable();
    near.dedup();
    near.into_iter().take(3).map(|(_, other)| other).collect()
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> CliError {
        let message = error.to_string();
        match error {
            ClientError::Endpoint { .. } => {
                CliError::usage(message).hint("an endpoint is the HOST:PORT address of a node's control API")
            }
            ClientError::Unreachable { tried } => {
                let list: Vec<String> = tried.iter().map(|(endpoint, why)| format!("{endpoint}: {why}")).collect();

                // These failures mean that something is listening.
                let is_other_port = |why: &str| {
                    ["invalid http", "connection reset", "connection closed"].iter().any(|text| why.contains(text))
                };
                if let [(endpoint, why)] = &tried[..]
                    && is_other_port(why)
                {
                    return CliError::new(Exit::Unreachable, format!("{endpoint} did not respond as a control API"))
                        .why(why)
                        .hint("by default, the control API is on port 7401")
                        .hint("6379 and 7400 are Redis ports, and 7402 is the peer port");
                }

                CliError::new(Exit::Unreachable, "no endpoint responded")
                    .why(list.join("; "))
                    .hint(
                        "if nothing is running, start a node (dcache node start) or a cluster (dcache cluster \
                         init --local 3)",
                    )
                    .hint(
                        "to use another cluster, pass -c NAME (see dcache context list) or --endpoint \
                             HOST:PORT of its control API",
                    )
            }
            ClientError::Timeout { outcome_unknown, .. } => CliError::new(Exit::Timeout, message)
                .why(match outcome_unknown {
                    true => "the outcome is unknown: the change may have been applied",
                    false => "nothing was changed",
                })
                .hint("increase the timeout: --timeout 60s"),
            ClientError::Lost { outcome_unknown: true, .. } => CliError::new(Exit::Timeout, message)
                .why("the outcome is unknown: the change may have been applied")
                .hint("check the current state before retrying"),
            ClientError::Lost { .. } => CliError::new(Exit::Unreachable, message).why("nothing was changed"),
            ClientError::TlsHandshake { why, .. } => hint_of(&why, CliError::new(Exit::Unreachable, message)),
            ClientError::TlsFile { .. } => CliError::usage(message)
                .hint("certificates and keys must be PEM files, and keys must not have a passphrase"),
            ClientError::Api(error) => error.into(),
            ClientError::Malformed { .. } => CliError::failed(message)
                .hint("check that this is the control API port of a dcache node; the default is 7401"),
            ClientError::Version { .. } => {
                CliError::new(Exit::Version, message).hint("use a dcache client of the same version as the nodes")
            }
        }
    }
}

/// Adds hints for fixing a failed TLS handshake to `error`.
fn hint_of(why: &HandshakeError, error: CliError) -> CliError {
    let error = error.why("no request was sent, and nothing was changed");
    match why {
        HandshakeError::UnknownAuthority => {
            error.hint("pass the CA that signed the node's certificate: --cacert ca.crt")
        }
        HandshakeError::OtherName(_) => error
            .hint(
                "connect using a name in the node's certificate, and advertise that name: dcache node start \
                 --announce NAME",
            )
            .hint("or add this name to the certificate as a subject alternative name"),
        HandshakeError::Expired => {
            error.hint("renew the node's certificate files; it reloads them within a minute, or on SIGHUP")
        }
        HandshakeError::NotTls => {
            error.hint("omit https:// and --cacert, or enable TLS on the node: dcache help security")
        }
        HandshakeError::Refused(_) => {
            error.hint("pass a client certificate that the node trusts: --cert FILE --cert-key FILE")
        }
        HandshakeError::Other(_) => error.hint("see dcache help security"),
    }
}

impl From<ApiError> for CliError {
    fn from(error: ApiError) -> CliError {
        let exit = match error.code {
            ErrorCode::Invalid => Exit::Usage,
            ErrorCode::NotFound => Exit::NotFound,
            ErrorCode::Conflict | ErrorCode::LossNotAccepted => Exit::Conflict,
            ErrorCode::Unavailable => Exit::Unreachable,
            ErrorCode::Timeout => Exit::Timeout,
            ErrorCode::Limit => Exit::Limit,
            ErrorCode::Unauthenticated | ErrorCode::Forbidden => Exit::Auth,
            ErrorCode::Internal | ErrorCode::Unknown => Exit::Failed,
        };
        CliError { exit, message: error.message, why: error.why, hints: error.hints, is_brief: false }
    }
}

impl From<ConfigError> for CliError {
    fn from(error: ConfigError) -> CliError {
        let exit = if error.usage { Exit::Usage } else { Exit::Failed };
        CliError { exit, message: error.message, why: error.why, hints: error.hints, is_brief: false }
    }
}

/// Uses the outermost error as the message and the rest of the chain as the cause.
impl From<anyhow::Error> for CliError {
    fn from(error: anyhow::Error) -> CliError {
        let causes: Vec<String> = error.chain().skip(1).map(ToString::to_string).collect();
        let failed = CliError::failed(error.to_string());
        if causes.is_empty() { failed } else { failed.why(causes.join(": ")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_errors_map_to_exit_codes() {
        let exit = |code| CliError::from(ApiError { code, message: "x".into(), why: None, hints: Vec::new() }).exit;
        assert_eq!(exit(ErrorCode::Invalid), Exit::Usage);
        assert_eq!(exit(ErrorCode::NotFound), Exit::NotFound);
        assert_eq!(exit(ErrorCode::Conflict), Exit::Conflict);
        assert_eq!(exit(ErrorCode::Unavailable), Exit::Unreachable);
        assert_eq!(exit(ErrorCode::Timeout), Exit::Timeout);
        assert_eq!(exit(ErrorCode::Limit), Exit::Limit);
        assert_eq!(exit(ErrorCode::Internal), Exit::Failed);
        assert_eq!(exit(ErrorCode::Unauthenticated), Exit::Auth);
        assert_eq!(exit(ErrorCode::Forbidden), Exit::Auth);
        assert_eq!(serde_json::from_str::<ErrorCode>("\"SOMETHING_NEW\"").ok(), Some(ErrorCode::Unknown));
    }

    #[test]
    fn error_replies_map_to_exit_codes() {
        let exit = |text| CliError::from_reply(text).exit;
        assert_eq!(exit("OOM command not allowed when used memory > 'maxmemory'."), Exit::Limit);
        assert_eq!(exit("ERR string exceeds maximum allowed size (proto-max-bulk-len)"), Exit::Limit);
        assert_eq!(exit("CLUSTERDOWN Hash slot not served: node n2 is down"), Exit::Unreachable);
        assert_eq!(exit("CLUSTERDOWN node n2 did not answer: outcome unknown"), Exit::Timeout);
        assert_eq!(exit("TIMEOUT the write is not confirmed: node n2 did not answer in time"), Exit::Timeout);
        assert_eq!(exit("ERR the value is too large for this node"), Exit::Limit);
        assert_eq!(exit("NOAUTH Authentication required."), Exit::Auth);
        assert_eq!(exit("NOPERM this user has no permissions"), Exit::Auth);
        assert_eq!(exit("WRONGTYPE Operation against a key"), Exit::Failed);
        assert_eq!(exit(""), Exit::Failed);
        assert_eq!(CliError::from_reply("ERR syntax error").message, "syntax error");
    }

    #[test]
    fn similar_names_are_suggested() {
        let known = ["cache-a1", "cache-a2", "cache-b1", "other"];
        assert_eq!(nearest("cache-a3", &known), ["cache-a1", "cache-a2", "cache-b1"]);
        assert_eq!(nearest("othr", &known), ["other"]);
        assert!(nearest("zzzzzz", &known).is_empty());
        assert_eq!(CliError::no_such("node", "othr", known).hints, ["did you mean other?"]);
        assert!(CliError::no_such("node", "zzzzzz", known).hints[0].starts_with("available: cache-a1"));
    }
}
