//! Namespaces: named sets of keys with their own policies.
//!
//! [`Match`] determines a key's namespace. The longest matching prefix wins, then a matching database. All other keys
//! belong to `default`.

mod declaration;
mod fit;
mod inheritance;
mod key_moves;
mod maxmemory_policy;
mod memory;
mod pin_rules;
mod pinning;
mod pins;
mod protection;

pub use declaration::{NamespaceDeclaration, merge};
pub use fit::{ClusterShape, Misfit, MisfitKind};
pub use inheritance::{Inheritable, NamespaceSpecs, adopt_defaults, is_explicitly_strong, resolve, source_of};
pub use key_moves::{KeyMove, KeyMoves};
pub use maxmemory_policy::{Evictable, EvictionScope, POLICIES as MAXMEMORY_POLICIES};
pub use pin_rules::{DEFAULT_PIN_RULES, InvalidPinPattern, PIN_RULES_MAX, PinPattern, PinRule};
pub use pinning::{Pinning, Relocated};
pub use pins::Pins;
pub use protection::{NamespaceChange, Protection, ProtectionLoss, Transition};

use crate::compression::Compress;
use crate::level::{
    COMPRESSION, GRACE, PERSIST, PINNED_PREFIXES, PLACEMENT, SAFE_DEFAULTS, TAGS, WRITE_LOG, ZONE_READS, level_first,
};
use crate::persist::Persist;
use crate::tag_rule::{TAG_RULES_MAX, TagRule};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

/// The policy that selects entries to evict when memory is needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Eviction {
    /// Uses sampling to select the policy with the lowest miss ratio, and switches when the workload changes.
    #[default]
    Auto,
    /// Evicts the least recently used entry.
    Lru,
    /// Evicts the least frequently used entry, and the oldest one on a tie.
    Lfu,
    /// Evicts the entry that was written first, regardless of reads. With the scope `expiring`, evicts the entry that
    /// expires first.
    Fifo,
    /// S3-FIFO: new entries pass through a small probationary queue.
    S3Fifo,
    /// W-TinyLFU: admits an entry only if it is used more often than the entry it would replace.
    #[serde(rename = "w-tinylfu")]
    WTinyLfu,
    /// LHD (least hit density): evicts the entry with the fewest expected hits per byte and unit of time.
    Lhd,
    /// Greedy-dual size frequency: evicts the entry with the fewest uses per byte.
    Cost,
    /// Evicts a random entry.
    Random,
    /// Never evicts. A write that does not fit fails with `-OOM`.
    None,
}

impl Eviction {
    /// All eviction policies.
    pub const ALL: [Eviction; 10] = [
        Eviction::Auto,
        Eviction::Lru,
        Eviction::Lfu,
        Eviction::Fifo,
        Eviction::S3Fifo,
        Eviction::WTinyLfu,
        Eviction::Lhd,
        Eviction::Cost,
        Eviction::Random,
        Eviction::None,
    ];

    /// Returns the policy's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Eviction::Auto => "auto",
            Eviction::Lru => "lru",
            Eviction::Lfu => "lfu",
            Eviction::Fifo => "fifo",
            Eviction::S3Fifo => "s3-fifo",
            Eviction::WTinyLfu => "w-tinylfu",
            Eviction::Lhd => "lhd",
            Eviction::Cost => "cost",
            Eviction::Random => "random",
            Eviction::None => "none",
        }
    }
}

impl fmt::Display for Eviction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The consistency guarantee of a namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Consistency {
    /// Writes are acknowledged immediately and replicated asynchronously. A failover may lose the most recent writes.
    // Only stored namespaces default to this. New ones get the value of `NamespaceSpec::initial`.
    #[default]
    Eventual,
    /// A write is acknowledged once all in-sync replicas have it, and survives as long as one of them does. A read
    /// returns either the latest acknowledged value or a miss. After a miss, the key stays missing until the next
    /// write.
    Strong,
}

impl Consistency {
    /// All consistency modes.
    pub const ALL: [Consistency; 2] = [Consistency::Eventual, Consistency::Strong];

    /// Returns the mode's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Consistency::Eventual => "eventual",
            Consistency::Strong => "strong",
        }
    }
}

impl fmt::Display for Consistency {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The mechanism that ensures that a read in a strong namespace returns the latest value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum StrongRead {
    /// Relies on the primary's lease. This adds no latency, and is correct as long as clock rates are within 2% of real
    /// time.
    #[default]
    Lease,
    /// After the read, all in-sync replicas confirm that there is no other primary. This costs a round trip but does
    /// not depend on clocks.
    Confirm,
}

impl StrongRead {
    /// All strong read modes.
    pub const ALL: [StrongRead; 2] = [StrongRead::Lease, StrongRead::Confirm];

    /// Returns the mode's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            StrongRead::Lease => "lease",
            StrongRead::Confirm => "confirm",
        }
    }
}

impl fmt::Display for StrongRead {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The nodes that may serve reads in an eventual namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Reads {
    /// Only the primary.
    #[default]
    Primary,
    /// The primary, or any replica whose lag is within [`NamespaceSpec::max_staleness_ms`].
    Any,
    /// Like `any`, but a gateway also prefers a replica in its zone to a primary in another zone.
    Zone,
}

impl Reads {
    /// All read modes.
    pub const ALL: [Reads; 3] = [Reads::Primary, Reads::Any, Reads::Zone];

    /// Returns the mode's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Reads::Primary => "primary",
            Reads::Any => "any",
            Reads::Zone => "zone",
        }
    }
}

impl fmt::Display for Reads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The distribution of a namespace's keys across partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Placement {
    /// Keys are spread over all nodes by hash slot.
    #[default]
    Sharded,
    /// All keys are in one partition, so transactions, scripts and blocking commands need no other node.
    Pinned,
}

impl Placement {
    /// All placement modes.
    pub const ALL: [Placement; 2] = [Placement::Sharded, Placement::Pinned];

    /// Returns the mode's name as written in flags and JSON.
    pub fn name(self) -> &'static str {
        match self {
            Placement::Sharded => "sharded",
            Placement::Pinned => "pinned",
        }
    }
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// The rule that selects a namespace's keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Match {
    /// Keys in any database that start with this prefix (1 to 256 bytes of UTF-8).
    Prefix(String),
    /// All keys in this numbered database (`SELECT n`), from 1 to 15.
    Database(u16),
}

impl fmt::Display for Match {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Match::Prefix(prefix) => write!(f, "prefix {prefix}"),
            Match::Database(number) => write!(f, "database {number}"),
        }
    }
}

/// The settings in effect for a namespace. In a request, `consistency`, `eviction`, `evict`, `persist` and `tags` are
/// inherited from the enclosing namespace if they are omitted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct NamespaceSpec {
    /// The namespace's name: 1 to 64 letters, digits, `-`, `_` or `.`.
    pub name: String,
    /// The rule that selects the namespace's keys. `None` only for `default`.
    #[serde(default, rename = "match", skip_serializing_if = "Option::is_none")]
    pub matches: Option<Match>,
    /// The eviction policy.
    #[serde(default)]
    pub eviction: Eviction,
    /// The keys that the policy may evict.
    #[serde(default)]
    pub evict: EvictionScope,
    /// The compression of strings in memory.
    #[serde(default, skip_serializing_if = "is_default")]
    pub compress: Compress,
    /// The memory limit per node, covering keys, values and overhead. If `None`, only the node's own limit applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_max_bytes: Option<u64>,
    /// Memory per node that other namespaces cannot reclaim from this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_min_bytes: Option<u64>,
    /// The TTL for writes that do not specify one, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_ttl_ms: Option<u64>,
    /// The maximum TTL in milliseconds. It also applies to writes without a TTL.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
    /// The maximum percentage, from 1 to 50, by which a write's TTL is randomly shortened, so that keys written
    /// together do not expire together. `EXPIRE` and related commands are not affected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_jitter_percent: Option<u64>,
    /// The stale-while-revalidate window in milliseconds. For this long after a value expires, one reader gets a miss
    /// and refreshes it while the others receive the stale value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grace_ms: Option<u64>,
    /// Time a reader has to refresh a stale value before another reader is chosen, in milliseconds. Defaults to
    /// [`LEASE_MS_DEFAULT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease_ms: Option<u64>,
    /// The refresh-ahead time in milliseconds: a reader is chosen to refresh a value this long before it expires.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_ms: Option<u64>,
    /// The fill guard window: the maximum time between a miss and the write that fills it, in milliseconds. Such a
    /// write is treated as if it had been made at the time of the miss.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fills_ms: Option<u64>,
    /// The source lag window in milliseconds: the time after an invalidation during which the data source may still
    /// return the old value. Values written in this window live only that long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settle_ms: Option<u64>,
    /// Rules that derive tags from key names. See [`crate::tag_rule`].
    #[serde(default)]
    pub tags: Vec<String>,
    /// The consistency guarantee.
    #[serde(default)]
    pub consistency: Consistency,
    /// The number of replicas, from 0 to [`REPLICAS_MAX`], not counting the primary. 0 disables replication.
    /// Otherwise the cluster's replica count applies, and a higher value is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<u8>,
    /// The minimum number of in-sync nodes, including the primary, required to accept a write. Defaults to 1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_in_sync: Option<u8>,
    /// The read mode of a strong namespace.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strong_read: StrongRead,
    /// The nodes that may serve reads in an eventual namespace.
    #[serde(default, skip_serializing_if = "is_default")]
    pub reads: Reads,
    /// The maximum lag of a replica that serves reads, from 50 to 60,000 milliseconds. Defaults to
    /// [`MAX_STALENESS_MS_DEFAULT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u64>,
    /// Whether a primary that has lost contact with the majority keeps accepting writes. Those writes are lost if a
    /// replica is promoted. Only for eventual namespaces.
    #[serde(default, skip_serializing_if = "is_default")]
    pub minority_writes: bool,
    /// Whether the keys are sharded or kept in one partition. A pinned database includes the keys that match another
    /// namespace's prefix.
    #[serde(default, skip_serializing_if = "is_default")]
    pub placement: Placement,
    /// The persistence mode. If `None`, it is inherited.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub persist: Option<Persist>,
    /// The settings whose values come from the enclosing namespace, and follow it. `None` until every node supports
    /// inheritance.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub inherited: Option<BTreeSet<Inheritable>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Default for [`NamespaceSpec::max_staleness_ms`].
pub const MAX_STALENESS_MS_DEFAULT: u64 = 200;

/// Allowed range of [`NamespaceSpec::max_staleness_ms`].
pub const MAX_STALENESS_MS: std::ops::RangeInclusive<u64> = 50..=60_000;

/// Maximum number of replicas per partition, not counting the primary.
pub const REPLICAS_MAX: u8 = 4;

/// Default time that a reader has to refresh a stale value, in milliseconds.
pub const LEASE_MS_DEFAULT: u64 = 10_000;

/// Allowed range of the stale-while-revalidate window, in milliseconds.
pub const GRACE_MS: std::ops::RangeInclusive<u64> = 1_000..=7 * 24 * 60 * 60 * 1_000;

/// Allowed range of the fill guard and source lag windows, in milliseconds.
const LOOKBACK_RANGE_MS: std::ops::RangeInclusive<u64> = 100..=10 * 60 * 1_000;

/// Minimum for [`NamespaceSpec::lease_ms`].
pub const LEASE_MS_MIN: u64 = 100;

/// Name of the namespace that holds all keys that no other namespace matches. It always exists.
pub const DEFAULT: &str = "default";

/// Maximum number of namespaces in a cluster, including `default`.
pub const NAMESPACES_MAX: usize = 256;

/// Maximum for [`NamespaceSpec::ttl_jitter_percent`].
pub const TTL_JITTER_PERCENT_MAX: u64 = 50;

/// The number of databases (`SELECT 0` to `SELECT 15`).
pub const DATABASES: u16 = 16;

/// A flag added to the number of a pinned database. A database therefore has separate keyspaces when pinned and when
/// sharded.
pub const PINNED: u16 = 0x100;

impl NamespaceSpec {
    /// Returns the `default` namespace of a new node or cluster. Metadata logs replay with these values, so changing one
    /// needs a new protocol level.
    pub fn initial() -> NamespaceSpec {
        NamespaceSpec {
            consistency: Consistency::Strong,
            evict: EvictionScope::INITIAL,
            persist: Persist::INITIAL,
            inherited: Some(Inheritable::ALL.into()),
            ..NamespaceSpec::default_namespace()
        }
    }

    /// Returns the `default` namespace of an empty metadata log. Stored logs replay on top of it, so it never changes.
    pub fn default_namespace() -> NamespaceSpec {
        NamespaceSpec {
            name: DEFAULT.into(),
            matches: None,
            eviction: Eviction::default(),
            evict: EvictionScope::default(),
            compress: Compress::default(),
            memory_max_bytes: None,
            memory_min_bytes: None,
            default_ttl_ms: None,
            max_ttl_ms: None,
            ttl_jitter_percent: None,
            grace_ms: None,
            tags: Vec::new(),
            lease_ms: None,
            ahead_ms: None,
            fills_ms: None,
            settle_ms: None,
            consistency: Consistency::default(),
            replicas: None,
            min_in_sync: None,
            strong_read: StrongRead::default(),
            reads: Reads::default(),
            max_staleness_ms: None,
            minority_writes: false,
            placement: Placement::default(),
            persist: None,
            inherited: None,
        }
    }

    /// Returns the maximum lag of a replica that serves reads.
    pub fn max_staleness(&self) -> Duration {
        Duration::from_millis(self.max_staleness_ms.unwrap_or(MAX_STALENESS_MS_DEFAULT))
    }

    /// Validates the spec. The error is a message for the operator.
    pub fn check(&self) -> Result<(), String> {
        if !is_name(&self.name) {
            return Err(format!("name {:?} must be 1 to 64 letters, digits, '-', '_' or '.'", self.name));
        }
        match (&self.matches, self.name == DEFAULT) {
            (Some(_), true) => {
                return Err(
                    "namespace `default` cannot have a match: it holds all keys that no other namespace matches".into(),
                );
            }
            (None, false) => return Err(format!("namespace `{}` must match a prefix or a database", self.name)),
            (Some(Match::Prefix(p)), _) if p.is_empty() || p.len() > 256 => {
                return Err("the prefix must be 1 to 256 bytes long".into());
            }
            (Some(Match::Database(n)), _) if !(1..DATABASES).contains(n) => {
                return Err(format!(
                    "database {n} is out of range: expected 1 to {} (0 belongs to `default`)",
                    DATABASES - 1
                ));
            }
            _ => {}
        }

        if self.memory_max_bytes == Some(0) {
            return Err("memory maximum must be greater than 0; omit it for no maximum".into());
        }
        if let Some(min) = self.memory_min_bytes
            && let Some(max) = self.memory_max_bytes
            && min > max
        {
            return Err(format!("memory minimum {min} exceeds the maximum {max}"));
        }

        if self.ttl_jitter_percent.is_some_and(|percent| !(1..=TTL_JITTER_PERCENT_MAX).contains(&percent)) {
            return Err(format!("TTL jitter must be 1 to {TTL_JITTER_PERCENT_MAX} percent; omit it for no jitter"));
        }

        if self.replicas.is_some_and(|replicas| replicas > REPLICAS_MAX) {
            return Err(format!("a namespace can have at most {REPLICAS_MAX} replicas"));
        }
        let replicas = self.replicas.unwrap_or(REPLICAS_MAX) + 1;
        if self.min_in_sync.is_some_and(|least| !(1..=replicas).contains(&least)) {
            return Err(format!("min-in-sync must be 1 to {replicas}: it counts in-sync nodes, including the primary"));
        }

        if self.max_staleness_ms.is_some_and(|most| !MAX_STALENESS_MS.contains(&most)) {
            let least = MAX_STALENESS_MS.start();
            let most = MAX_STALENESS_MS.end();
            return Err(format!(
                "maximum staleness must be {least} to {most} ms; omit it for the default of \
                     {MAX_STALENESS_MS_DEFAULT} ms"
            ));
        }
        match self.consistency {
            Consistency::Strong if self.reads != Reads::Primary || self.max_staleness_ms.is_some() => {
                return Err("a strong namespace cannot allow stale reads: only the primary serves its reads".into());
            }
            Consistency::Strong if self.minority_writes => {
                return Err("a strong namespace cannot allow minority writes, because they could be lost".into());
            }
            Consistency::Eventual if self.strong_read == StrongRead::Confirm => {
                return Err("confirmed reads require a strong namespace".into());
            }
            _ => {}
        }

        if self.default_ttl_ms == Some(0) || self.max_ttl_ms == Some(0) {
            return Err("a TTL must be greater than 0; omit it for no TTL".into());
        }
        if let Some(default) = self.default_ttl_ms
            && let Some(max) = self.max_ttl_ms
            && default > max
        {
            return Err(format!("default TTL {default} ms exceeds the maximum TTL {max} ms"));
        }

        if self.tags.len() > TAG_RULES_MAX {
            return Err(format!("a namespace can have at most {TAG_RULES_MAX} tag rules"));
        }
        self.tags.iter().try_for_each(|rule| rule.parse::<TagRule>().map(|_| ()))?;

        self.check_fills()?;
        self.check_grace()
    }

    fn check_fills(&self) -> Result<(), String> {
        for (name, ms) in [("fill-guard", self.fills_ms), ("source-lag", self.settle_ms)] {
            if ms.is_some_and(|ms| !LOOKBACK_RANGE_MS.contains(&ms)) {
                return Err(format!("`{name}` must be 100 ms to 10 minutes; omit it to disable it"));
            }
            if ms.is_some() && self.eviction == Eviction::None {
                return Err(format!(
                    "`{name}` may drop values early, which eviction policy `none` forbids; choose another \
                         policy"
                ));
            }
        }
        Ok(())
    }

    /// Returns the number of milliseconds for which an invalidation can affect later writes.
    pub fn lookback_ms(&self) -> u64 {
        self.fills_ms.unwrap_or(0).saturating_add(self.settle_ms.unwrap_or(0))
    }

    fn check_grace(&self) -> Result<(), String> {
        let Some(grace_ms) = self.grace_ms else {
            return match (self.lease_ms, self.ahead_ms) {
                (None, None) => Ok(()),
                _ => Err("`lease` and `refresh-ahead` require a stale-while-revalidate window; set \
                     `stale-while-revalidate`"
                    .into()),
            };
        };

        if !GRACE_MS.contains(&grace_ms) {
            return Err("the stale-while-revalidate window must be 1 second to 7 days".into());
        }
        if self.lease_ms.is_some_and(|lease_ms| !(LEASE_MS_MIN..=grace_ms).contains(&lease_ms)) {
            return Err(format!(
                "the lease must be at least {LEASE_MS_MIN} ms and no longer than the \
                     stale-while-revalidate window"
            ));
        }
        if self.ahead_ms.is_some_and(|ahead_ms| ahead_ms == 0 || ahead_ms > grace_ms) {
            return Err(
                "`refresh-ahead` must be greater than 0 and no longer than the stale-while-revalidate window; \
                 omit it to disable it"
                    .into(),
            );
        }

        if let Some(ahead_ms) = self.ahead_ms
            && let Some(ttl_ms) = self.max_ttl_ms.or(self.default_ttl_ms)
            && ahead_ms >= ttl_ms
        {
            return Err(format!("`refresh-ahead` ({ahead_ms} ms) must be shorter than the TTL ({ttl_ms} ms)"));
        }

        if self.consistency == Consistency::Strong {
            return Err(
                "a strong namespace cannot use stale-while-revalidate, because its reads are never stale".into()
            );
        }
        if self.eviction == Eviction::None {
            return Err("stale-while-revalidate requires an eviction policy, so that stale values can be evicted \
                     to make room"
                .into());
        }
        Ok(())
    }

    /// Returns the milliseconds that a reader has to refresh a stale value, or `None` if there is no
    /// stale-while-revalidate window.
    pub fn lease(&self) -> Option<u64> {
        self.grace_ms.map(|grace_ms| self.lease_ms.unwrap_or(LEASE_MS_DEFAULT.min(grace_ms)))
    }

    /// Returns `true` if gateways read from replicas in their zone. Refresh leases and the fill guard rule that out,
    /// because they depend on the primary seeing every miss.
    pub fn reads_in_zone(&self) -> bool {
        self.reads == Reads::Zone && self.grace_ms.is_none() && self.fills_ms.is_none()
    }

    /// Returns the lowest protocol level that supports every feature this spec uses. See [`crate::level`].
    pub fn level(&self) -> u16 {
        let others = match self {
            _ if self.inherited.is_some() => SAFE_DEFAULTS,
            _ if self.persist == Some(Persist::Log) => WRITE_LOG,
            _ if self.compress != Compress::default() => COMPRESSION,
            _ if self.reads == Reads::Zone => ZONE_READS,
            _ if self.pinned_prefix().is_some() => PINNED_PREFIXES,
            _ if !self.tags.is_empty() || self.lookback_ms() > 0 => TAGS,
            _ if self.grace_ms.is_some() => GRACE,
            _ if self.persist.is_some() => PERSIST,
            _ if self.placement != Placement::default() => PLACEMENT,
            _ => level_first(),
        };

        others.max(self.evict.level())
    }
}

/// Returns `true` if `text` is a valid name for a node, cluster or namespace.
///
/// A name has 1 to 64 ASCII letters, digits, `-`, `_` or `.`. It must not consist only of dots, because `.` and `..`
/// are special directory names.
pub fn is_name(text: &str) -> bool {
    let is_dots = text.bytes().all(|b| b == b'.');
    (1..=64).contains(&text.len())
        && !is_dots
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.'))
}

/// Returns the namespace of `key`, using the same order as a node: the longest matching prefix, the database, then
/// `default`.
pub fn namespace_of<'a>(specs: &'a [NamespaceSpec], database: u16, key: &[u8]) -> &'a str {
    let by_prefix = specs.iter().filter_map(|spec| match &spec.matches {
        Some(Match::Prefix(prefix)) if key.starts_with(prefix.as_bytes()) => Some((prefix.len(), spec.name.as_str())),
        _ => None,
    });
    let by_database = specs.iter().find(|spec| spec.matches == Some(Match::Database(database)));
    by_prefix.max().map(|(_, name)| name).or(by_database.map(|spec| spec.name.as_str())).unwrap_or(DEFAULT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spec_parses_from_json_and_rejects_unknown_fields() {
        let spec: NamespaceSpec = serde_json::from_str(
            r#"{"name":"sessions","match":{"prefix":"session:"},"eviction":"lfu","memoryMaxBytes":1048576,"defaultTtlMs":60000}"#,
        )
        .expect("valid");
        assert_eq!(spec.matches, Some(Match::Prefix("session:".into())));
        assert_eq!(spec.check(), Ok(()));
        assert!(serde_json::from_str::<NamespaceSpec>(r#"{"name":"a","evction":"lru"}"#).is_err());
    }

    #[test]
    fn eviction_policy_serialises_as_display_name() {
        for policy in Eviction::ALL {
            assert_eq!(serde_json::to_value(policy).expect("a string"), policy.to_string());
        }
    }

    #[test]
    fn invalid_specs_are_rejected() {
        let spec = NamespaceSpec::default_namespace();
        assert!(NamespaceSpec { name: "a b".into(), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { name: "x".into(), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { matches: Some(Match::Database(0)), name: "x".into(), ..spec.clone() }.check().is_err());
        assert!(
            NamespaceSpec { memory_min_bytes: Some(2), memory_max_bytes: Some(1), ..spec.clone() }.check().is_err()
        );
        assert!(NamespaceSpec { ttl_jitter_percent: Some(51), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { replicas: Some(5), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { replicas: Some(1), min_in_sync: Some(3), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { min_in_sync: Some(0), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { max_staleness_ms: Some(49), ..spec.clone() }.check().is_err());
        assert!(NamespaceSpec { strong_read: StrongRead::Confirm, ..spec.clone() }.check().is_err());
        let strong = NamespaceSpec { consistency: Consistency::Strong, ..spec.clone() };
        assert!(NamespaceSpec { reads: Reads::Any, ..strong.clone() }.check().is_err());
        assert!(NamespaceSpec { reads: Reads::Zone, ..strong.clone() }.check().is_err());
        assert_eq!(NamespaceSpec { reads: Reads::Zone, ..NamespaceSpec::default_namespace() }.level(), ZONE_READS);
        assert!(NamespaceSpec { minority_writes: true, ..strong.clone() }.check().is_err());
        assert_eq!(NamespaceSpec { strong_read: StrongRead::Confirm, ..strong }.check(), Ok(()));
        assert!(NamespaceSpec { default_ttl_ms: Some(2), max_ttl_ms: Some(1), ..spec.clone() }.check().is_err());
        let graced = NamespaceSpec { grace_ms: Some(60_000), lease_ms: Some(5_000), ahead_ms: Some(2_000), ..spec };
        assert_eq!(graced.check(), Ok(()));
        for wrong in [
            NamespaceSpec { grace_ms: None, ..graced.clone() },
            NamespaceSpec { grace_ms: Some(999), lease_ms: None, ahead_ms: None, ..graced.clone() },
            NamespaceSpec { grace_ms: Some(u64::MAX), ..graced.clone() },
            NamespaceSpec { lease_ms: Some(60_001), ..graced.clone() },
            NamespaceSpec { lease_ms: Some(0), ..graced.clone() },
            NamespaceSpec { ahead_ms: Some(0), ..graced.clone() },
            NamespaceSpec { default_ttl_ms: Some(2_000), ..graced.clone() },
            NamespaceSpec { consistency: Consistency::Strong, ..graced.clone() },
            NamespaceSpec { eviction: Eviction::None, ..graced.clone() },
        ] {
            assert!(wrong.check().is_err(), "{wrong:?}");
        }
    }
}
