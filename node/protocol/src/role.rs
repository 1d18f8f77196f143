//! Roles, which govern access to the control API. Data commands are governed by ACL rules instead (see
//! [`crate::user`]).

use serde::{Deserialize, Serialize};
use std::fmt;

/// A control API role. Each role includes the permissions of those before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// May query only what a client needs to locate its keys. Every user who can log in has at least this role.
    #[default]
    None,
    /// Has read-only access.
    View,
    /// May also change namespaces, nodes and operations.
    Operate,
    /// May also manage users and tokens, form clusters and perform actions that lose data.
    Admin,
}

impl Role {
    /// All roles, from least to most privileged.
    pub const ALL: [Role; 4] = [Role::None, Role::View, Role::Operate, Role::Admin];

    /// Returns the role's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            Role::None => "none",
            Role::View => "view",
            Role::Operate => "operate",
            Role::Admin => "admin",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}
