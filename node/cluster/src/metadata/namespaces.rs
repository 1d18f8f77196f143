//! Creates, updates and deletes namespaces.

use super::{ChangeRefused, Metadata};
use dcache_protocol::{NamespaceSpec, namespace};
use std::collections::BTreeSet;

impl Metadata {
    /// Returns whether some namespace still has the defaults of an earlier release. See [`super::Command::AdoptDefaults`].
    pub fn has_outdated_defaults(&self) -> bool {
        self.namespaces.values().any(|spec| spec.inherited.is_none())
    }

    pub(super) fn set_namespace(&mut self, spec: &NamespaceSpec) -> Result<(), ChangeRefused> {
        self.insert_namespace(spec)?;
        self.resolve_namespaces(std::slice::from_ref(spec))
    }

    pub(super) fn delete_namespace(&mut self, name: &str) -> Result<(), ChangeRefused> {
        self.remove_namespace(name)?;
        self.resolve_namespaces(&[])
    }

    pub(super) fn adopt_defaults(&mut self, keep_data: &BTreeSet<String>) -> Result<(), ChangeRefused> {
        if !self.has_outdated_defaults() {
            return Err(ChangeRefused::NoChange);
        }

        namespace::adopt_defaults(&mut self.namespaces, keep_data);
        Ok(())
    }

    /// Passes inherited settings down after a change in which the `changed` namespaces were inserted.
    pub(super) fn resolve_namespaces(&mut self, changed: &[NamespaceSpec]) -> Result<(), ChangeRefused> {
        let is_stated = |name: &str, _| changed.iter().any(|spec| spec.name == name);
        namespace::resolve(&mut self.namespaces, &NamespaceSpec::initial(), is_stated);

        for spec in self.namespaces.values().filter(|spec| spec.inherited.is_some()) {
            spec.check().map_err(|why| ChangeRefused::Invalid(format!("namespace {}: {why}", spec.name)))?;
        }
        Ok(())
    }

    /// Adds or replaces a namespace. [`Metadata::resolve_namespaces`] must follow.
    pub(super) fn insert_namespace(&mut self, spec: &NamespaceSpec) -> Result<(), ChangeRefused> {
        spec.check().map_err(ChangeRefused::Invalid)?;
        let clash = self.namespaces.values().find(|n| n.name != spec.name && n.matches == spec.matches);
        if let Some(other) = clash {
            return Err(ChangeRefused::Invalid(format!("namespace `{}` already matches the same keys", other.name)));
        }
        if self.namespaces.get(&spec.name) == Some(spec) {
            return Err(ChangeRefused::NoChange);
        }
        if self.namespaces.len() >= namespace::NAMESPACES_MAX && !self.namespaces.contains_key(&spec.name) {
            return Err(ChangeRefused::Invalid(format!(
                "a cluster can have at most {} namespaces",
                namespace::NAMESPACES_MAX
            )));
        }

        self.namespaces.insert(spec.name.clone(), spec.clone());
        Ok(())
    }

    /// Removes a namespace. [`Metadata::resolve_namespaces`] must follow.
    pub(super) fn remove_namespace(&mut self, name: &str) -> Result<(), ChangeRefused> {
        if name == namespace::DEFAULT {
            return Err(ChangeRefused::Invalid(
                "namespace `default` cannot be deleted: it holds the keys that match no other namespace".into(),
            ));
        }
        self.namespaces.remove(name).map(|_| ()).ok_or_else(|| ChangeRefused::NoSuchNamespace(name.into()))
    }
}
