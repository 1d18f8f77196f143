//! Creates, updates and deletes namespaces.

use super::{ChangeRefused, Metadata};
use dcache_protocol::{NamespaceSpec, namespace};

impl Metadata {
    pub(super) fn set_namespace(&mut self, spec: &NamespaceSpec) -> Result<(), ChangeRefused> {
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

    pub(super) fn delete_namespace(&mut self, name: &str) -> Result<(), ChangeRefused> {
        if name == namespace::DEFAULT {
            return Err(ChangeRefused::Invalid(
                "namespace `default` cannot be deleted: it holds the keys that match no other namespace".into(),
            ));
        }
        self.namespaces.remove(name).map(|_| ()).ok_or_else(|| ChangeRefused::NoSuchNamespace(name.into()))
    }
}
