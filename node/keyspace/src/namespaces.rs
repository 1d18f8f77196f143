//! Which namespace a key is in, and what the operator said about it.
//!
//! ```text
//! key ──► prefixes, sorted: the greatest one ≤ key, or the longest of its own prefixes ──► namespace id
//!     └─► none: the namespace of its database, or the default
//! ```
//!
//! Left out: how a namespace gets its id in the engine, which is the node's business.

use dcache_engine::NamespaceId;
use dcache_protocol::namespace::{self, DATABASES, PINNED, Placement};
use dcache_protocol::{Match, NamespaceSpec};
use std::collections::BTreeMap;

/// The namespaces that the cluster agreed on. Replaced as a whole when that changes.
#[derive(Clone, Debug)]
pub struct Namespaces {
    /// By id.
    specs: Vec<Option<NamespaceSpec>>,
    default: NamespaceSpec,
    prefixes: Vec<NamespacePrefix>,
    databases: [NamespaceId; DATABASES as usize],
    /// A bit of each pinned database.
    pinned: u16,
    has_fills: bool,
}

/// A namespace's prefix; sorted, each with the place of the longest other one that it begins with.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NamespacePrefix {
    bytes: Box<[u8]>,
    id: NamespaceId,
    shorter: Option<u16>,
}

impl Namespaces {
    /// By their names: what the operator said about each, and the ids they have in this node's engine.
    pub fn new(committed: &BTreeMap<String, NamespaceSpec>, ids: &BTreeMap<String, NamespaceId>) -> Namespaces {
        let default = committed.get(namespace::DEFAULT);
        let mut namespaces = Namespaces {
            specs: vec![None; 1],
            default: default.cloned().unwrap_or_else(NamespaceSpec::default_namespace),
            prefixes: Vec::new(),
            databases: [NamespaceId(0); DATABASES as usize],
            pinned: 0,
            has_fills: committed.values().any(|spec| spec.lookback_ms() > 0),
        };
        namespaces.specs[0] = Some(namespaces.default.clone());
        let mut prefixes: Vec<(Box<[u8]>, NamespaceId)> = Vec::new();
        for (name, spec) in committed {
            let Some(&id) = ids.get(name).filter(|id| id.0 != 0) else { continue };
            let index = usize::from(id.0);
            namespaces.specs.resize(namespaces.specs.len().max(index + 1), None);
            namespaces.specs[index] = Some(spec.clone());
            match &spec.matches {
                Some(Match::Prefix(prefix)) => prefixes.push((prefix.as_bytes().into(), id)),
                Some(Match::Database(n)) if *n < DATABASES => {
                    namespaces.databases[usize::from(*n)] = id;
                    namespaces.pinned |= u16::from(spec.placement == Placement::Pinned) << n;
                }
                _ => {}
            }
        }
        prefixes.sort();
        for (bytes, id) in prefixes {
            let shorter = namespaces.longest(&bytes);
            namespaces.prefixes.push(NamespacePrefix { bytes, id, shorter });
        }
        namespaces
    }

    /// The namespace of a key of a numbered database.
    #[inline]
    pub fn of(&self, database: u16, key: &[u8]) -> NamespaceId {
        match self.longest(key) {
            Some(place) => self.prefixes[usize::from(place)].id,
            None => self.databases.get(usize::from(database & !PINNED)).copied().unwrap_or(NamespaceId(0)),
        }
    }

    /// What the operator said about a namespace. An id that is not in use any more has the default's.
    pub fn spec(&self, id: NamespaceId) -> &NamespaceSpec {
        let used = self.specs.get(usize::from(id.0)).and_then(Option::as_ref);
        used.unwrap_or(&self.default)
    }

    /// Whether any namespace guards against values that are older than an invalidation.
    #[inline]
    pub fn has_fills(&self) -> bool {
        self.has_fills
    }

    /// Every namespace with its id, the default first.
    pub fn iter(&self) -> impl Iterator<Item = (NamespaceId, &NamespaceSpec)> {
        (0..=u8::MAX).zip(&self.specs).filter_map(|(id, spec)| Some((NamespaceId(id), spec.as_ref()?)))
    }

    /// What a numbered database is called inside: keys of one that is pinned are others than before. Other numbers stay.
    #[inline]
    pub fn database(&self, number: u16) -> u16 {
        if number == 0 || self.pinned >> (number % DATABASES) & 1 == 0 { number } else { number | PINNED }
    }

    /// Whether every key is in the same namespace under `other`.
    pub fn classify_as(&self, other: &Namespaces) -> bool {
        self.prefixes == other.prefixes && self.databases == other.databases
    }

    /// Place of the longest prefix that `key` begins with. It sorts at or before `key`, and whatever sorts between the two
    /// begins with it too: so it is the greatest one not above `key`, or reached from there over `shorter`.
    #[inline]
    fn longest(&self, key: &[u8]) -> Option<u16> {
        if self.prefixes.is_empty() { None } else { self.longest_of_some(key) }
    }

    fn longest_of_some(&self, key: &[u8]) -> Option<u16> {
        let after = self.prefixes.partition_point(|prefix| *prefix.bytes <= *key);
        let mut place = after.checked_sub(1)? as u16;
        while !key.starts_with(&self.prefixes[usize::from(place)].bytes) {
            place = self.prefixes[usize::from(place)].shorter?;
        }
        Some(place)
    }
}
