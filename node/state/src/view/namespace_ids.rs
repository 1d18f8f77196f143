//! The numbers by which this node's engine knows the namespaces.

use dcache_engine::NamespaceId;
use dcache_protocol::namespace;
use std::collections::{BTreeMap, BTreeSet};

/// Assigns namespace ids for this node's engine. The default namespace always has id 0. The id of a deleted namespace
/// becomes free only when no entry can still carry it.
#[derive(Debug)]
pub struct NamespaceIds {
    used: BTreeMap<String, NamespaceId>,
    /// Ids of deleted namespaces that entries may still carry.
    leaving: BTreeSet<u8>,
}

impl Default for NamespaceIds {
    /// Creates the assignment in which only the default namespace has an ID.
    fn default() -> NamespaceIds {
        NamespaceIds {
            used: BTreeMap::from([(namespace::DEFAULT.to_string(), NamespaceId(0))]),
            leaving: BTreeSet::new(),
        }
    }
}

impl NamespaceIds {
    /// Assigns ids to exactly the given names and returns the mapping. Existing names keep their ids.
    pub fn assign<'a>(&mut self, names: impl Iterator<Item = &'a String>) -> &BTreeMap<String, NamespaceId> {
        let names: BTreeSet<&String> = names.collect();
        let gone: Vec<String> =
            self.used.keys().filter(|name| *name != namespace::DEFAULT && !names.contains(name)).cloned().collect();
        for name in gone {
            let id = self.used.remove(&name).expect("the name was just read from this map");
            self.leaving.insert(id.0);
        }
        for name in names {
            if !self.used.contains_key(name)
                && let Some(id) = self.free_id()
            {
                self.leaving.remove(&id);
                self.used.insert(name.clone(), NamespaceId(id));
            }
        }
        &self.used
    }

    /// Frees the ids of deleted namespaces. No entry may still carry one.
    pub fn settle(&mut self) {
        self.leaving.clear();
    }

    /// Returns an id that no entry can carry. If there is none, reuses the id of a deleted namespace, whose remaining
    /// entries are about to be reclassified.
    fn free_id(&self) -> Option<u8> {
        let used: BTreeSet<u8> = self.used.values().map(|id| id.0).collect();
        let unused = || (1..=u8::MAX).filter(|id| !used.contains(id));
        unused().find(|id| !self.leaving.contains(id)).or_else(|| unused().next())
    }
}
