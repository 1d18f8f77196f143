//! The scope of eviction, and the mapping between a namespace's settings and Redis's `maxmemory-policy`.

use super::{Eviction, NamespaceSpec};
use crate::level::{EVICTION_SCOPE, SAFE_DEFAULTS, level_first};
use crate::persist::Persist;
use serde::{Deserialize, Serialize};

/// The keys that a namespace's policy may evict.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EvictionScope {
    /// Any key.
    #[default]
    All,
    /// Only keys with a TTL. If none is left, a write that does not fit fails with `-OOM`.
    Expiring,
    /// Only cached values: keys with a TTL and, without the write log, tagged values, memcached items and strings that
    /// were written whole. Other keys are data, as is every key under a pin rule.
    Cached,
}

/// The keys of a namespace that may be evicted, given all of its settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Evictable {
    /// No key.
    Nothing,
    /// Keys with a TTL, unless they are under a pin rule.
    UnpinnedExpiring,
    /// Keys with a TTL.
    Expiring,
    /// Cached values, unless they are under a pin rule.
    Cached,
    /// Any key.
    All,
}

impl EvictionScope {
    /// The scope of a new node or cluster.
    pub const INITIAL: EvictionScope = EvictionScope::Cached;

    /// All scopes.
    pub const ALL: [EvictionScope; 3] = [EvictionScope::All, EvictionScope::Expiring, EvictionScope::Cached];

    /// Returns the scope's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            EvictionScope::All => "all",
            EvictionScope::Expiring => "expiring",
            EvictionScope::Cached => "cached",
        }
    }

    /// Returns the lowest protocol level that supports the scope.
    pub fn level(self) -> u16 {
        match self {
            EvictionScope::All => level_first(),
            EvictionScope::Expiring => EVICTION_SCOPE,
            EvictionScope::Cached => SAFE_DEFAULTS,
        }
    }
}

impl Evictable {
    /// Returns whether some key is evictable under `self`, but must be kept under `other`.
    pub fn exceeds(self, other: Evictable) -> bool {
        let is_within = match self {
            Evictable::Nothing => true,
            Evictable::UnpinnedExpiring => other != Evictable::Nothing,
            Evictable::Expiring | Evictable::Cached | Evictable::All => other == self || other == Evictable::All,
        };

        !is_within
    }
}

/// The values of `maxmemory-policy`, each with its equivalent. All but `volatile-cached` are Redis's. Libraries such as
/// Symfony take the prefix `volatile-` to mean that their collections without a TTL are kept, which holds for it too.
pub const POLICIES: [(&str, EvictionScope, Eviction); 9] = [
    ("volatile-lru", EvictionScope::Expiring, Eviction::Lru),
    ("volatile-lfu", EvictionScope::Expiring, Eviction::Lfu),
    ("volatile-random", EvictionScope::Expiring, Eviction::Random),
    ("volatile-ttl", EvictionScope::Expiring, Eviction::Fifo),
    ("allkeys-lru", EvictionScope::All, Eviction::Lru),
    ("allkeys-lfu", EvictionScope::All, Eviction::Lfu),
    ("allkeys-random", EvictionScope::All, Eviction::Random),
    ("noeviction", EvictionScope::All, Eviction::None),
    ("volatile-cached", EvictionScope::Cached, Eviction::Auto),
];

impl NamespaceSpec {
    /// Returns the closest `maxmemory-policy`.
    pub fn maxmemory_policy(&self) -> &'static str {
        let closest = match self.eviction {
            Eviction::None => Eviction::None,
            _ if self.evict == EvictionScope::Cached => Eviction::Auto,
            Eviction::Lfu | Eviction::WTinyLfu => Eviction::Lfu,
            Eviction::Fifo if self.evict == EvictionScope::Expiring => Eviction::Fifo,
            Eviction::Random => Eviction::Random,
            _ => Eviction::Lru,
        };
        POLICIES.iter().find(|row| (row.1, row.2) == (self.evict, closest)).map_or("noeviction", |row| row.0)
    }

    /// Applies a `maxmemory-policy`. A policy that is reported under that name, such as `auto` for LRU, is kept.
    pub fn set_maxmemory_policy(&mut self, name: &str) -> Result<(), String> {
        let Some((name, scope, policy)) = POLICIES.iter().find(|row| row.0.eq_ignore_ascii_case(name)) else {
            return Err(format!("argument(s) must be one of the following: {}", POLICIES.map(|row| row.0).join(", ")));
        };

        // `noeviction` names no scope. If eviction is enabled again later, data must still be kept.
        if *policy != Eviction::None || self.evict != EvictionScope::Cached {
            self.evict = *scope;
        }
        if self.maxmemory_policy() != *name {
            self.eviction = *policy;
        }
        Ok(())
    }

    /// Returns the keys that may be evicted. `persist` must be the mode in effect, even if it is inherited.
    pub fn evictable(&self, persist: Option<Persist>) -> Evictable {
        match self.evict {
            _ if self.eviction == Eviction::None => Evictable::Nothing,
            EvictionScope::All => Evictable::All,
            EvictionScope::Expiring => Evictable::Expiring,
            EvictionScope::Cached if persist == Some(Persist::Log) => Evictable::UnpinnedExpiring,
            EvictionScope::Cached => Evictable::Cached,
        }
    }

    /// Returns whether at least some keys must never be evicted.
    pub fn protects_keys(&self) -> bool {
        self.eviction == Eviction::None || self.evict != EvictionScope::All
    }

    /// Returns whether a write of an ordinary size can fail for lack of memory. Under a small limit, there may be too
    /// little to evict.
    pub fn may_refuse_for_memory(&self) -> bool {
        self.protects_keys() || self.memory_max_bytes.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_policy_reads_back_from_any_start() {
        for eviction in Eviction::ALL {
            for (name, ..) in POLICIES {
                let mut spec = NamespaceSpec { eviction, ..NamespaceSpec::default_namespace() };
                spec.set_maxmemory_policy(&name.to_uppercase()).expect("known");
                assert_eq!(spec.maxmemory_policy(), name);
                if eviction == Eviction::Auto {
                    assert_eq!(spec.eviction == Eviction::Auto, name.ends_with("lru") || name.ends_with("cached"));
                }
            }
        }
    }

    #[test]
    fn redis_policies_replace_the_cached_scope() {
        let cached = NamespaceSpec { evict: EvictionScope::Cached, ..NamespaceSpec::default_namespace() };
        let after = |name| {
            let mut spec = cached.clone();
            spec.set_maxmemory_policy(name).expect("known");
            spec
        };

        assert_eq!(after("volatile-cached"), cached);
        assert_eq!(after("allkeys-lru").evictable(None), Evictable::All);
        assert_eq!(after("volatile-lru").evictable(None), Evictable::Expiring);
        assert_eq!(after("noeviction").evictable(None), Evictable::Nothing);
        assert_eq!(after("noeviction").evict, EvictionScope::Cached);
    }
}
