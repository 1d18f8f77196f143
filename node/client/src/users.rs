//! The control API about users.

use crate::{Control, Error};
use dcache_protocol::control::{
    List, UserChange, UserCheckRequest, UserCheckResult, UserExport, UserRefusal, UserStatus,
};
use reqwest::Method;

impl Control {
    pub async fn users(&self) -> Result<Vec<UserStatus>, Error> {
        Ok(self.read::<List<UserStatus>>("/v1/users").await?.items)
    }

    /// Creates users or changes their rules, all or none.
    pub async fn change_users(&self, change: &UserChange) -> Result<Vec<UserStatus>, Error> {
        Ok(self.change::<_, List<UserStatus>>(Method::POST, "/v1/users", Some(change)).await?.items)
    }

    /// Answers what the user was.
    pub async fn delete_user(&self, name: &str) -> Result<UserStatus, Error> {
        self.change(Method::DELETE, &path(name), None::<&()>).await
    }

    /// Whether a user may run a command, which is not run.
    pub async fn can(&self, name: &str, command: &[String]) -> Result<UserCheckResult, Error> {
        let question = UserCheckRequest { command: command.to_vec() };
        self.change(Method::POST, &format!("{}/can", path(name)), Some(&question)).await
    }

    /// Lines of an ACL file, with hashes of passwords.
    pub async fn export_users(&self) -> Result<Vec<String>, Error> {
        Ok(self.read::<UserExport>("/v1/user-export").await?.lines)
    }

    /// What the node that answers has refused to users.
    pub async fn user_log(&self) -> Result<Vec<UserRefusal>, Error> {
        Ok(self.read::<List<UserRefusal>>("/v1/user-log").await?.items)
    }
}

/// A user's name may have any character but a space.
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
    fn names_keep_to_their_part_of_the_path() {
        assert_eq!(super::path("ana"), "/v1/users/ana");
        assert_eq!(super::path("../a?b"), "/v1/users/%2E%2E%2Fa%3Fb");
    }
}
