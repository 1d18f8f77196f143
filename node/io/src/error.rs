//! The error that a node reports when it cannot start with its configuration.

/// Why a node cannot start as asked, in the form the command line prints.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ConfigError {
    pub message: String,
    pub why: Option<String>,
    pub hints: Vec<String>,
    /// The request itself is wrong (exit code 2), as opposed to the machine's state (exit code 1).
    pub usage: bool,
}

impl ConfigError {
    pub fn usage(message: impl Into<String>) -> ConfigError {
        ConfigError { message: message.into(), why: None, hints: Vec::new(), usage: true }
    }

    pub fn failed(message: impl Into<String>) -> ConfigError {
        ConfigError { usage: false, ..ConfigError::usage(message) }
    }

    pub fn why(mut self, why: impl Into<String>) -> ConfigError {
        self.why = Some(why.into());
        self
    }

    pub fn hint(mut self, hint: impl Into<String>) -> ConfigError {
        self.hints.push(hint.into());
        self
    }
}
