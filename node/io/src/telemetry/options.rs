//! Where a node's logs go, and in which form.

use crate::error::ConfigError;
use serde::Deserialize;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text on a terminal, JSON elsewhere.
    #[default]
    Auto,
    Text,
    Json,
}

/// Where the audit log goes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuditTo {
    /// `audit.log` in the data directory.
    #[default]
    File,
    Stderr,
    Off,
}

impl LogFormat {
    pub fn parse(text: Option<&str>) -> Result<LogFormat, ConfigError> {
        match text {
            None | Some("auto") => Ok(LogFormat::Auto),
            Some("text") => Ok(LogFormat::Text),
            Some("json") => Ok(LogFormat::Json),
            Some(other) => {
                Err(ConfigError::usage(format!("unknown log format {other:?}")).hint("use auto, text or json"))
            }
        }
    }
}

impl AuditTo {
    pub fn parse(text: Option<&str>) -> Result<AuditTo, ConfigError> {
        match text {
            None | Some("file") => Ok(AuditTo::File),
            Some("stderr") => Ok(AuditTo::Stderr),
            Some("off") => Ok(AuditTo::Off),
            Some(other) => {
                Err(ConfigError::usage(format!("the audit log cannot go to {other:?}")).hint("use file, stderr or off"))
            }
        }
    }
}
