//! The tokens saved by `dcache login`.
//!
//! They are stored in the state directory, in a file that only the user can read. A token is looked up by the endpoints
//! that it was created for, regardless of which context lists them.

use crate::auth::profile::state_dir;
use crate::error::{CliError, Result};
use dcache_base::new_file::write_private;
use dcache_protocol::token::id_in;
use serde::{Deserialize, Serialize};
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

/// A token saved by `dcache login`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SavedLogin {
    /// The control API addresses that the token was created for.
    pub endpoints: Vec<String>,
    /// The user that the token authenticates as.
    pub user: String,
    /// The secret token.
    pub token: String,
    /// Expiry time, in milliseconds since the Unix epoch.
    pub ends_unix_ms: u64,
}

impl SavedLogin {
    /// Returns the token's public id, or an empty string if the token is malformed.
    pub fn id(&self) -> &str {
        id_in(self.token.as_bytes()).unwrap_or_default()
    }

    fn is_for(&self, endpoints: &[String]) -> bool {
        endpoints.iter().any(|endpoint| self.endpoints.contains(endpoint))
    }
}

/// The unexpired logins in `logins.json`.
pub struct SavedLogins {
    path: PathBuf,
    all: Vec<SavedLogin>,
}

impl SavedLogins {
    /// Loads the saved logins, skipping expired ones. A missing file is treated as empty.
    pub fn load() -> Result<SavedLogins> {
        SavedLogins::load_from(state_dir()?.join("logins.json"))
    }

    fn load_from(path: PathBuf) -> Result<SavedLogins> {
        let failed = |why: String| {
            CliError::failed(format!("cannot read {}", path.display()))
                .why(why)
                .hint("delete the file and log in again")
        };
        let mut all: Vec<SavedLogin> = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| failed(error.to_string()))?,
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            Err(error) => return Err(failed(error.to_string())),
        };
        let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64);
        all.retain(|saved| saved.ends_unix_ms > now);
        Ok(SavedLogins { path, all })
    }

    /// Returns the login that was saved for any of `endpoints`.
    pub fn find(&self, endpoints: &[String]) -> Option<&SavedLogin> {
        self.all.iter().find(|saved| saved.is_for(endpoints))
    }

    /// Removes and returns the login that was saved for any of `endpoints`.
    pub fn take(&mut self, endpoints: &[String]) -> Option<SavedLogin> {
        let place = self.all.iter().position(|saved| saved.is_for(endpoints))?;
        Some(self.all.remove(place))
    }

    /// Adds a login. It is not written to disk until [`SavedLogins::save`] is called.
    pub fn add(&mut self, saved: SavedLogin) {
        self.all.push(saved);
    }

    /// Writes the file atomically, so that a crash leaves either the old or the new contents.
    pub fn save(&self) -> Result<()> {
        let failed = |why: String| CliError::failed(format!("cannot write {}", shown(&self.path))).why(why);
        let bytes = serde_json::to_vec_pretty(&self.all).map_err(|error| failed(error.to_string()))?;
        write_private(&self.path, &bytes).map_err(|error| failed(error.to_string()))
    }
}

fn shown(path: &Path) -> String {
    path.display().to_string()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn saved_login_matches_its_endpoints_until_expiry() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state").join("logins.json");
        let mut logins = SavedLogins::load_from(path.clone()).unwrap();
        let saved = |endpoint: &str, ends_unix_ms| SavedLogin {
            endpoints: vec![endpoint.into()],
            user: "ana".into(),
            token: "dct_00010203_0405060708090a0b0c0d0e0f1011121314151617".into(),
            ends_unix_ms,
        };
        logins.add(saved("a:1", u64::MAX));
        logins.add(saved("b:1", 1));
        logins.save().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let mut logins = SavedLogins::load_from(path.clone()).unwrap();
        assert_eq!(logins.find(&["c:1".into(), "a:1".into()]).unwrap().id(), "00010203");
        assert!(logins.find(&["b:1".into()]).is_none() && logins.find(&["https://a:1".into()]).is_none());
        assert!(logins.take(&["a:1".into()]).is_some() && logins.find(&["a:1".into()]).is_none());
        fs::write(&path, "{").unwrap();
        assert!(SavedLogins::load_from(path).is_err());
    }
}
