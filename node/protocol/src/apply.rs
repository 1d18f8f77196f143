//! The bodies of `POST /v1/apply`, which makes namespaces, pin rules, users and settings match a declaration in one
//! commit.

use crate::Role;
use crate::namespace::{NamespaceDeclaration, Protection, ProtectionLoss};
use crate::user::check_hash;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The body of `POST /v1/apply`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct ApplyRequest {
    /// The name that is recorded on the objects that this request creates.
    pub owner: String,
    /// The declared namespaces.
    #[serde(default)]
    pub namespaces: Vec<NamespaceDeclaration>,
    /// The patterns of all pin rules. Other rules are removed, even without `prune`. If omitted, the rules are kept.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pin_rules: Option<Vec<String>>,
    /// The declared users, by name.
    #[serde(default)]
    pub users: BTreeMap<String, DeclaredUser>,
    /// The declared settings, by name.
    #[serde(default)]
    pub settings: BTreeMap<String, String>,
    /// Whether to delete the objects that `owner` created and no longer declares.
    #[serde(default)]
    pub prune: bool,
    /// The protections that keys may lose although no declaration sets the weaker value. A dry run lists them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub accept_loss: Vec<Protection>,
    /// Whether to return the changes without making them.
    #[serde(default)]
    pub dry_run: bool,
    /// The plan ID from a dry run. If set, the request is rejected if it would now make different changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub plan: Option<String>,
}

/// The desired state of a user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct DeclaredUser {
    /// Whether the user may log in.
    pub enabled: bool,
    /// All ACL rules, separated by spaces, without passwords, `on` or `off`.
    pub rules: String,
    /// The role in the control API. If omitted, `default` keeps its role and other users have none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<Role>,
    /// The SHA-256 hashes of all passwords, in hex. If empty, the user keeps its passwords.
    #[serde(default)]
    pub password_hashes: Vec<String>,
}

impl DeclaredUser {
    /// Checks that no password is misplaced or malformed. The error never quotes one.
    pub fn check(&self) -> Result<(), String> {
        for rule in self.rules.split_whitespace() {
            if rule.trim_start_matches('(').starts_with(['>', '<', '#', '!']) {
                return Err("`rules` must not contain passwords; use `password-file` or `password-hash`".into());
            }
            if ["on", "off", "reset", "resetpass"].iter().any(|word| rule.eq_ignore_ascii_case(word)) {
                return Err(format!("`rules` must not contain `{rule}`; use `enabled` and the password fields"));
            }
        }
        self.password_hashes.iter().try_for_each(|hash| check_hash(hash)).map_err(|why| why.to_string())
    }
}

/// The response to an [`ApplyRequest`]. It contains no password hashes. Kind `ApplyResult`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ApplyResult {
    /// A hash of `changes`.
    pub plan: String,
    /// Whether changes were committed.
    pub applied: bool,
    /// The objects that differ from the declaration.
    pub changes: Vec<ObjectChange>,
    /// Consequences that an operator should confirm, such as turning authentication off.
    pub risks: Vec<String>,
    /// The protections that keys lose although no declaration sets the weaker value. They must be in `acceptLoss`.
    #[serde(default)]
    pub losses: Vec<ProtectionLoss>,
    /// Other warnings.
    pub remarks: Vec<String>,
}

/// The type of a declared object. The snapshot schedule is a setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    /// A namespace.
    Namespace,
    /// A user.
    User,
    /// One cluster-wide setting.
    Setting,
    /// A pin rule, named by its pattern.
    Pin,
}

impl ObjectKind {
    /// Returns the kind's lowercase name.
    pub fn name(self) -> &'static str {
        match self {
            ObjectKind::Namespace => "namespace",
            ObjectKind::User => "user",
            ObjectKind::Setting => "setting",
            ObjectKind::Pin => "pin",
        }
    }
}

/// The effect of a change on an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ObjectAction {
    /// Creates the object, or sets a setting that was unset.
    Create,
    /// Changes an existing object.
    Update,
    /// Deletes the object, or resets a setting to its default.
    Delete,
}

/// A change to one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChange {
    /// The type of the object.
    pub object: ObjectKind,
    /// The object's name.
    pub name: String,
    /// The effect on the object.
    pub action: ObjectAction,
    /// The fields that differ.
    pub fields: Vec<FieldChange>,
}

/// A change to one field, formatted for display.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// The field's name.
    pub name: String,
    /// The old value, if the field was set.
    pub before: Option<String>,
    /// The new value, if the field remains set.
    pub after: Option<String>,
}
