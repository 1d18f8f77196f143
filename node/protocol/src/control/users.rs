//! Bodies of the control API about users. Rules are Redis's words ([`crate::user`]); hashes of passwords go in, and come out in
//! [`UserExport`] alone.

use crate::Role;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// `GET /v1/users/{name}`. Kind `User`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserStatus {
    pub name: String,
    /// May log in.
    pub enabled: bool,
    /// Any password will do.
    pub any_password: bool,
    /// How many passwords there are.
    pub passwords: usize,
    /// All rules but passwords.
    pub rules: String,
    /// What it may do by the control API.
    #[serde(default)]
    pub role: Role,
}

/// `POST /v1/users`: rules for users, all of them or none. Kind `UserList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserChange {
    /// In the order in which they are applied, by the name of the user.
    pub users: BTreeMap<String, Vec<String>>,
    /// New roles of some of these users.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, Role>,
}

/// `GET /v1/whoami`: who a node takes the caller for. Kind `Caller`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CallerStatus {
    /// None: nobody had to say who he is.
    pub user: Option<String>,
    pub role: Role,
    /// Whether a login is asked for: there is a password.
    pub needs_login: bool,
}

/// `GET /v1/user-export`: lines of a Redis server's ACL file, with hashes of passwords. Kind `UserExport`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserExport {
    pub lines: Vec<String>,
}

/// `POST /v1/users/{name}/can`: a request that is not run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserCheckRequest {
    pub command: Vec<String>,
}

/// Its answer. Kind `UserCheckResult`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserCheckResult {
    pub allowed: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// `GET /v1/user-log`: what a node refused, the newest first. Kind `UserLog`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserRefusal {
    /// The node's name.
    pub node: String,
    /// Of the last time.
    pub at_unix_ms: u64,
    pub count: u64,
    pub user: String,
    /// `auth`, `command`, `key` or `channel`.
    pub reason: String,
    /// `toplevel`, `multi` or `lua`.
    pub context: String,
    /// The command, the key or the channel.
    pub object: String,
    /// The client's line of `CLIENT LIST`; empty for a script of another node's client.
    pub client: String,
}
