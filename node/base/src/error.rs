//! The error that a node reports when it cannot start with its configuration.

/// A startup error, structured for display by the CLI.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    /// A one-line description of the failure.
    pub message: String,
    /// The cause of the failure, if known.
    pub why: Option<String>,
    /// Suggestions for fixing the problem.
    pub hints: Vec<String>,
    /// Whether the configuration itself is invalid (exit code 2), as opposed to a failure on this machine (exit code
    /// 1).
    pub usage: bool,
}

impl ConfigError {
    /// Creates an error for invalid configuration (exit code 2).
    pub fn usage(message: impl Into<String>) -> ConfigError {
        ConfigError { message: message.into(), why: None, hints: Vec::new(), usage: true }
    }

    /// Creates an error for a failure on this machine (exit code 1).
    pub fn failed(message: impl Into<String>) -> ConfigError {
        ConfigError { usage: false, ..ConfigError::usage(message) }
    }

    /// Sets the cause of the error.
    pub fn why(mut self, why: impl Into<String>) -> ConfigError {
        self.why = Some(why.into());
        self
    }

    /// Adds a suggestion for fixing the problem.
    pub fn hint(mut self, hint: impl Into<String>) -> ConfigError {
        self.hints.push(hint.into());
        self
    }
}
