//! Control API calls for users.

use crate::{Control, Error};
use dcache_protocol::control::{
    List, UserChange, UserCheckRequest, UserCheckResult, UserExport, UserRefusal, UserStatus,
};
use reqwest::Method;

impl Control {
    /// Lists all users.
    pub async fn users(&self) -> Result<Vec<UserStatus>, Error> {
        Ok(self.read::<List<UserStatus>>("/v1/users").await?.items)
    }

    /// Creates users or changes their rules, atomically.
    pub async fn change_users(&self, change: &UserChange) -> Result<Vec<UserStatus>, Error> {
        Ok(self.change::<_, List<UserStatus>>(Method::POST, "/v1/users", Some(change)).await?.items)
    }

    /// Deletes a user and returns its last status.
    pub async fn delete_user(&self, name: &str) -> Result<UserStatus, Error> {
        self.change(Method::DELETE, &path(name), None::<&()>).await
    }

    /// Checks whether a user is allowed to run `command`, without running it.
    pub async fn can(&self, name: &str, command: &[String]) -> Result<UserCheckResult, Error> {
        let question = UserCheckRequest { command: command.to_vec() };
        self.change(Method::POST, &format!("{}/can", path(name)), Some(&question)).await
    }

    /// Returns all users as the lines of an ACL file, including their password hashes.
    pub async fn export_users(&self) -> Result<Vec<String>, Error> {
        Ok(self.read::<UserExport>("/v1/user-export").await?.lines)
    }

    /// Returns the ACL denials that the responding node has recorded.
    pub async fn user_log(&self) -> Result<Vec<UserRefusal>, Error> {
        Ok(self.read::<List<UserRefusal>>("/v1/user-log").await?.items)
    }
}

/// Returns a user's API path. The name is percent-encoded, because it may contain any character except a space.
fn path(name: &str) -> String {
    let mut path = String::from("/v1/users/");
    for byte in name.bytes() {
        match byte {
            b'0'..=b'9' | b'A'..=b'Z' | b'a'..=b'z' | b'-' | b'_' => path.push(byte.into()),
            byte => path += &format!("%{byte:02X}"),
        }
    }
    path
}

#[cfg(test)]
mod tests {
    #[test]
    fn user_names_are_percent_encoded_in_paths() {
        assert_eq!(super::path("ana"), "/v1/users/ana");
        assert_eq!(super::path("../a?b"), "/v1/users/%2E%2E%2Fa%3Fb");
    }
}
