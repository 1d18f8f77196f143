//! Expands and validates paths that an operator typed.

use crate::error::ConfigError;
use rustix::fs::Access;
use std::io;
use std::path::{Path, PathBuf};

/// Validates a path and expands a leading `~` to the home directory, for paths that did not pass through a shell.
pub fn expand_dir(path: PathBuf) -> Result<PathBuf, ConfigError> {
    let Some(text) = path.to_str() else { return Ok(path) };
    let wrong =
        |why: &str| ConfigError::usage(format!("invalid directory {text:?}")).why(why).hint("specify the full path");
    if text.trim() != text || text.is_empty() {
        return Err(wrong("the path is empty or has leading or trailing whitespace"));
    }
    if text.starts_with('$') {
        return Err(wrong("environment variables are not expanded here"));
    }
    let Some(rest) = text.strip_prefix('~') else { return Ok(path) };
    match rest.strip_prefix('/') {
        Some(rest) => {
            dirs::home_dir().map(|home| home.join(rest)).ok_or_else(|| wrong("the home directory is unknown"))
        }
        None if rest.is_empty() => dirs::home_dir().ok_or_else(|| wrong("the home directory is unknown")),
        None => Err(wrong("only ~ is expanded, not ~USER")),
    }
}

/// Fails unless this process may create files in `dir` or, if `dir` does not exist, may create it. Writes nothing.
pub fn check_writable(dir: &Path) -> io::Result<()> {
    let dir = std::path::absolute(dir)?;
    let existing = dir.ancestors().find(|ancestor| ancestor.exists()).unwrap_or(&dir);
    if !existing.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    Ok(rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK)?)
}

/// Returns the directory that contains `path`, which is `.` for a bare file name.
pub fn parent_of(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}
