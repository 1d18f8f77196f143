//! Options for the log format and the audit log destination.

use dcache_base::error::ConfigError;
use serde::Deserialize;

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum LogFormat {
    /// Text on a terminal, JSON otherwise.
    #[default]
    Auto,
    /// Human-readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// The destination of the audit log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum AuditTo {
    /// `audit.log` in the data directory.
    #[default]
    File,
    /// Standard error.
    Stderr,
    /// No audit log.
    Off,
}

impl LogFormat {
    /// Parses `auto`, `text` or `json`. `None` selects `auto`.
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
    /// Parses `file`, `stderr` or `off`. `None` selects `file`.
    pub fn parse(text: Option<&str>) -> Result<AuditTo, ConfigError> {
        match text {
            None | Some("file") => Ok(AuditTo::File),
            Some("stderr") => Ok(AuditTo::Stderr),
            Some("off") => Ok(AuditTo::Off),
            Some(other) => {
                Err(ConfigError::usage(format!("unknown audit log destination {other:?}"))
                    .hint("use file, stderr or off"))
            }
        }
    }
}
