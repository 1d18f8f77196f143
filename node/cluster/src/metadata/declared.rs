//! Commits the changes of one `dcache apply` atomically, and records which objects it created.
//!
//! Ownership ends when an object is deleted by any means, so an object that is later created manually under the same
//! name is never pruned.

use super::error::changed_or_so;
use super::users::{UserRoles, UserRules};
use super::{ChangeRefused, Metadata, PinRuleChange};
use dcache_protocol::NamespaceSpec;
use dcache_protocol::apply::ObjectKind;
use dcache_protocol::settings::SettingValues;
use dcache_protocol::user::DEFAULT_USER;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The owner of each object that `dcache apply` created, by kind and name.
pub type Owners = BTreeMap<ObjectKind, BTreeMap<String, String>>;

/// Changes to namespaces, pin rules, users and settings that take effect together or not at all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ChangeSet {
    /// The owner of the objects that are created, or an empty string for none.
    pub owner: String,
    /// The user who requested the changes, or an empty string if unknown.
    pub by: String,
    /// The namespaces to create or replace.
    pub namespaces: Vec<NamespaceSpec>,
    /// The namespaces to delete.
    pub deleted_namespaces: Vec<String>,
    /// The ACL rules to apply to each user.
    pub rules: UserRules,
    /// New roles for some of these users.
    pub roles: UserRoles,
    /// The users to delete.
    pub deleted_users: Vec<String>,
    /// The settings to change or reset.
    pub settings: SettingValues,
    /// The pin rules to add and to remove. They have no owner, because a declaration lists all of them.
    #[serde(default, skip_serializing_if = "PinRuleChange::is_empty")]
    pub pin_rules: PinRuleChange,
}

impl Metadata {
    /// Returns whether an object exists. A setting exists if it is set explicitly.
    pub fn has_object(&self, kind: ObjectKind, name: &str) -> bool {
        match kind {
            ObjectKind::Namespace => self.namespaces.contains_key(name),
            ObjectKind::User => name == DEFAULT_USER || self.users.contains_key(name),
            ObjectKind::Setting => self.settings.get(name).is_some(),
            ObjectKind::Pin => self.pin_rules.contains(name),
        }
    }

    pub(super) fn apply_set(&mut self, set: &ChangeSet, at_unix_ms: u64) -> Result<(), ChangeRefused> {
        let mut next = self.clone();
        // A proposal may be repeated after a timeout, so a namespace may already be deleted.
        for name in set.deleted_namespaces.iter().filter(|name| self.namespaces.contains_key(*name)) {
            next.remove_namespace(name)?;
        }
        // Remove the old definitions first, so that namespaces can exchange their prefixes.
        next.namespaces.retain(|name, _| set.namespaces.iter().all(|spec| spec.name != *name));
        for spec in &set.namespaces {
            next.insert_namespace(spec)
                .map_err(|why| ChangeRefused::Invalid(format!("namespace {}: {why}", spec.name)))?;
        }
        next.resolve_namespaces(&set.namespaces)?;

        changed_or_so(next.change_pin_rules(&set.pin_rules))?;
        changed_or_so(next.delete_users(&set.deleted_users))?;
        changed_or_so(next.set_users(&set.rules, &set.roles))?;
        changed_or_so(next.change_settings(&set.settings, &set.by, None, at_unix_ms))?;
        if next == *self {
            return Err(ChangeRefused::NoChange);
        }
        let namespaces = set.namespaces.iter().map(|spec| (ObjectKind::Namespace, &spec.name));
        let users = set.rules.keys().map(|name| (ObjectKind::User, name));
        let settings = set.settings.keys().map(|name| (ObjectKind::Setting, name));
        for (kind, name) in namespaces.chain(users).chain(settings) {
            if !set.owner.is_empty() && !self.has_object(kind, name) {
                next.owners.entry(kind).or_default().insert(name.clone(), set.owner.clone());
            }
        }
        *self = next;
        Ok(())
    }

    pub(super) fn drop_owners_of_deleted(&mut self) {
        let mut owners = std::mem::take(&mut self.owners);
        for (kind, names) in &mut owners {
            names.retain(|name, _| self.has_object(*kind, name));
        }
        self.owners = owners;
    }
}
