//! Control API bodies for user management.
//!
//! Rules use the Redis ACL syntax (see [`crate::user`]). Requests may contain password hashes, but only [`UserExport`]
//! returns them.

use crate::Role;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The response to `GET /v1/users/{name}`. Kind `User`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserStatus {
    /// The user's name.
    pub name: String,
    /// Whether the user may log in.
    pub enabled: bool,
    /// Whether any password is accepted (`nopass`).
    pub any_password: bool,
    /// The number of passwords that the user has.
    pub passwords: usize,
    /// The user's ACL rules, excluding passwords.
    pub rules: String,
    /// The user's role in the control API.
    #[serde(default)]
    pub role: Role,
}

/// The body of `POST /v1/users`: changes to one or more users, applied atomically. The response has kind `UserList`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserChange {
    /// The ACL rules to apply, keyed by user name. Each user's rules are applied in order.
    pub users: BTreeMap<String, Vec<String>>,
    /// New roles for some of the users in `users`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub roles: BTreeMap<String, Role>,
}

/// The response to `GET /v1/whoami`: the caller's identity as the node sees it. Kind `Caller`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct CallerStatus {
    /// The authenticated user, or `None` if authentication was not required.
    pub user: Option<String>,
    /// The caller's role.
    pub role: Role,
    /// Whether the node requires authentication, because a password is set.
    pub needs_login: bool,
}

/// The response to `GET /v1/user-export`: all users in Redis ACL file format, including password hashes. Kind
/// `UserExport`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserExport {
    /// The lines of the ACL file.
    pub lines: Vec<String>,
}

/// The body of `POST /v1/users/{name}/can`: a command to check against the user's permissions without running it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserCheckRequest {
    /// The command's name and arguments.
    pub command: Vec<String>,
}

/// The response to a [`UserCheckRequest`]. Kind `UserCheckResult`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserCheckResult {
    /// Whether the user may run the command.
    pub allowed: bool,
    /// The reason why the command is denied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

/// An ACL log entry: an attempt that a node denied. `GET /v1/user-log` lists these newest first. Kind `UserLog`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct UserRefusal {
    /// Name of the node that denied the attempt.
    pub node: String,
    /// Time of the most recent occurrence, in Unix milliseconds.
    pub at_unix_ms: u64,
    /// The number of occurrences.
    pub count: u64,
    /// The user's name.
    pub user: String,
    /// The check that failed: `auth`, `command`, `key` or `channel`.
    pub reason: String,
    /// The context of the command: `toplevel`, `multi` or `lua`.
    pub context: String,
    /// The command, key or channel that was denied.
    pub object: String,
    /// The client's `CLIENT LIST` line. Empty for a script that ran on behalf of another node's client.
    pub client: String,
}
