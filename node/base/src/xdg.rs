//! The user's base directories, by the XDG specification on every system.
//!
//! On macOS the `dirs` crate would ignore the `XDG_*` variables and use `~/Library`, contrary to `dcache help environment`.

use std::ffi::OsString;
use std::path::PathBuf;

/// Returns `$XDG_CONFIG_HOME` or `~/.config`.
pub fn config_dir() -> Option<PathBuf> {
    base_dir(std::env::var_os("XDG_CONFIG_HOME"), ".config")
}

/// Returns `$XDG_DATA_HOME` or `~/.local/share`.
pub fn data_dir() -> Option<PathBuf> {
    base_dir(std::env::var_os("XDG_DATA_HOME"), ".local/share")
}

/// Returns `$XDG_STATE_HOME` or `~/.local/state`.
pub fn state_dir() -> Option<PathBuf> {
    base_dir(std::env::var_os("XDG_STATE_HOME"), ".local/state")
}

/// Returns `$XDG_CACHE_HOME` or `~/.cache`.
pub fn cache_dir() -> Option<PathBuf> {
    base_dir(std::env::var_os("XDG_CACHE_HOME"), ".cache")
}

/// Returns `configured` if it is absolute, as the specification requires, and otherwise `default` in the home directory.
fn base_dir(configured: Option<OsString>, default: &str) -> Option<PathBuf> {
    configured.map(PathBuf::from).filter(|path| path.is_absolute()).or_else(|| Some(dirs::home_dir()?.join(default)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_absolute_path_overrides_the_default() {
        assert_eq!(base_dir(Some("/srv/config".into()), ".config"), Some("/srv/config".into()));
        let default = dirs::home_dir().map(|home| home.join(".config"));
        for configured in [None, Some("".into()), Some("relative".into())] {
            assert_eq!(base_dir(configured, ".config"), default);
        }
    }
}
