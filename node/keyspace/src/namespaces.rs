//! Maps keys to namespaces, and namespaces to their settings.
//!
//! ```text
//! key ──► sorted prefixes: find the greatest one ≤ key, then follow `shorter` to a match ──► namespace ID
//!  └─► no match: the namespace of the key's database, or the default namespace
//! ```
//!
//! The node assigns the engine's namespace IDs and passes them in.

use dcache_engine::NamespaceId;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{self, DATABASES, PINNED, Pins, Placement};
use dcache_protocol::{Eviction, EvictionScope, Match, NamespaceSpec};
use std::collections::BTreeMap;
use std::sync::Arc;

/// A lookup table of the committed namespaces. It is replaced as a whole when they change.
#[derive(Clone, Debug)]
pub struct Namespaces {
    /// Namespace settings, indexed by ID.
    specs: Vec<Option<NamespaceSpec>>,
    default: NamespaceSpec,
    prefixes: Vec<NamespacePrefix>,
    databases: [NamespaceId; DATABASES as usize],
    /// A bit mask of the pinned databases.
    pinned: u16,
    /// The pinned prefixes and the pin rules.
    pub pins: Arc<Pins>,
    has_fills: bool,
}

/// An entry in the sorted prefix table. `shorter` is the index of the longest other prefix that this one starts with.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NamespacePrefix {
    bytes: Box<[u8]>,
    id: NamespaceId,
    shorter: Option<u16>,
}

impl Namespaces {
    /// Builds the table from the `committed` settings and this node's engine `ids`, both keyed by namespace name.
    pub fn new(committed: &BTreeMap<String, NamespaceSpec>, ids: &BTreeMap<String, NamespaceId>) -> Namespaces {
        let default = committed.get(namespace::DEFAULT);
        let mut namespaces = Namespaces {
            specs: vec![None; 1],
            default: default.cloned().unwrap_or_else(NamespaceSpec::default_namespace),
            prefixes: Vec::new(),
            databases: [NamespaceId(0); DATABASES as usize],
            pinned: 0,
            pins: Arc::new(Pins::new(committed.values().filter_map(NamespaceSpec::pinned_prefix))),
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

    /// Adds the pin rules with the given patterns.
    pub fn with_pin_rules<'a>(self, patterns: impl IntoIterator<Item = &'a String>) -> Namespaces {
        let pins = Arc::unwrap_or_clone(self.pins).with_rules(patterns);
        Namespaces { pins: Arc::new(pins), ..self }
    }

    /// Returns the namespace of `key` in `database`.
    #[inline]
    pub fn of(&self, database: u16, key: &[u8]) -> NamespaceId {
        match self.longest(key) {
            Some(place) => self.prefixes[usize::from(place)].id,
            None => self.databases.get(usize::from(database & !PINNED)).copied().unwrap_or(NamespaceId(0)),
        }
    }

    /// Returns the settings of a namespace, or those of the default namespace if `id` is no longer in use.
    pub fn spec(&self, id: NamespaceId) -> &NamespaceSpec {
        let used = self.specs.get(usize::from(id.0)).and_then(Option::as_ref);
        used.unwrap_or(&self.default)
    }

    /// Returns the error for a write to `key` that does not fit in memory. Redis's policies get Redis's text.
    #[cold]
    pub fn out_of_memory(&self, database: u16, key: &[u8]) -> WireError {
        let spec = self.spec(self.of(database, key));
        match spec.evict == EvictionScope::Cached && spec.eviction != Eviction::None {
            true => WireError::OnlyDataLeft,
            false => WireError::OutOfMemory,
        }
    }

    /// Returns whether any namespace has a fill guard or a source lag window.
    #[inline]
    pub fn has_fills(&self) -> bool {
        self.has_fills
    }

    /// Returns every namespace with its ID, starting with the default namespace.
    pub fn iter(&self) -> impl Iterator<Item = (NamespaceId, &NamespaceSpec)> {
        (0..=u8::MAX).zip(&self.specs).filter_map(|(id, spec)| Some((NamespaceId(id), spec.as_ref()?)))
    }

    /// Converts a client's database number to the internal one. A pinned database gets the `PINNED` bit, which
    /// separates its keys from those written before it was pinned.
    #[inline]
    pub fn database(&self, number: u16) -> u16 {
        if number == 0 || self.pinned >> (number % DATABASES) & 1 == 0 { number } else { number | PINNED }
    }

    /// Returns whether `other` maps every key to the same namespace and slot.
    pub fn classify_as(&self, other: &Namespaces) -> bool {
        self.prefixes == other.prefixes && self.databases == other.databases && self.pins == other.pins
    }

    /// Returns the index of the longest prefix that `key` starts with.
    ///
    /// That prefix sorts at or before `key`, and every prefix that sorts between the two also starts with it. It is
    /// therefore either the greatest prefix not above `key`, or reachable from that one through `shorter`.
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
