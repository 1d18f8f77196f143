//! Estimates the memory of keys that must not be evicted, and checks a namespace change against it.

use super::NamespaceSpec;
use crate::Eviction;
use crate::compression::Compress;
use crate::control::{NamespaceStats, NodeReport};
use crate::size::format_size;

/// Approximate hash table bytes per entry. They count towards the node's limit, but not towards the namespace's.
const TABLE_BYTES_PER_KEY: u64 = 10;

impl NamespaceStats {
    /// Returns the memory that the keys which `spec` protects would take on a node that loads them.
    pub fn required_bytes(&self, spec: &NamespaceSpec) -> u64 {
        let stored = if spec.protects_keys() { self.unevictable_bytes(spec.eviction) } else { 0 };

        match self.compression {
            Some(compression) if spec.compress == Compress::Off => {
                let saved = compression.original_bytes.saturating_sub(self.stored_bytes);
                stored + self.part_of(saved, stored)
            }
            _ => stored,
        }
    }

    /// Returns the hash table memory of the keys that `spec` protects.
    pub fn required_table_bytes(&self, spec: &NamespaceSpec) -> u64 {
        self.part_of(self.items * TABLE_BYTES_PER_KEY, self.unevictable_bytes(spec.eviction))
    }

    fn live_bytes(&self) -> u64 {
        self.memory_used_bytes.saturating_sub(self.reclaimable_bytes)
    }

    fn unevictable_bytes(&self, eviction: Eviction) -> u64 {
        match eviction {
            Eviction::None => self.live_bytes(),
            _ => self.live_bytes().min(self.protected_bytes),
        }
    }

    /// Returns the part of `total` that belongs to `bytes` of the namespace's entries.
    fn part_of(&self, total: u64, bytes: u64) -> u64 {
        (u128::from(total) * u128::from(bytes) / u128::from(self.live_bytes().max(1))) as u64
    }
}

impl NamespaceSpec {
    /// Checks that the protected keys on one node still fit after the change from `before` to this spec. `replicas` is
    /// the cluster's replica count. A change that makes nothing worse passes.
    pub fn check_memory(&self, before: &NamespaceSpec, replicas: u8, node: &NodeReport) -> Result<(), String> {
        let Some(stats) = node.namespaces.iter().find(|stats| stats.name == self.name) else { return Ok(()) };

        let gains_replicas = before.replicas == Some(0) && self.replicas != Some(0);
        let factor = if gains_replicas { u64::from(replicas) + 1 } else { 1 };
        let required = stats.required_bytes(self) * factor;
        let grows = required > stats.live_bytes().max(stats.required_bytes(before));

        let refuse = |limit: &str, bytes: u64| {
            Err(format!(
                "namespace {} would need {} on {} for keys that must not be evicted, but {limit} {}",
                self.name,
                format_size(required),
                node.name,
                format_size(bytes)
            ))
        };

        if let Some(max) = self.memory_max_bytes
            && required > max
            && (grows || before.memory_max_bytes.is_none_or(|old| max < old))
        {
            return refuse("its memory-max is", max);
        }

        let others = node.namespaces.iter().filter(|other| other.name != self.name);
        let taken: u64 = others.map(|other| other.unevictable_bytes(other.eviction)).sum();
        let available = node.memory_limit_bytes.saturating_sub(taken + stats.required_table_bytes(self) * factor);
        if grows && required > available {
            return refuse("the node has room for", available);
        }

        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compression::CompressionStats;

    const MIB: u64 = 1 << 20;

    /// Checks a change to a namespace that holds 50 MiB, compressed to 10 MiB, on a node of 40 MiB.
    fn check(max_before: Option<u64>, change: impl Fn(&mut NamespaceSpec)) -> Result<(), String> {
        let before = NamespaceSpec {
            eviction: Eviction::None,
            compress: Compress::Auto,
            memory_max_bytes: max_before,
            replicas: Some(0),
            ..NamespaceSpec::default_namespace()
        };
        let stats = NamespaceStats {
            name: before.name.clone(),
            memory_used_bytes: 14 * MIB,
            reclaimable_bytes: 4 * MIB,
            stored_bytes: 10 * MIB,
            compression: Some(CompressionStats { original_bytes: 50 * MIB, ..CompressionStats::default() }),
            ..NamespaceStats::default()
        };
        let node = NodeReport { memory_limit_bytes: 40 * MIB, namespaces: vec![stats], ..NodeReport::default() };

        let mut after = before.clone();
        change(&mut after);
        after.check_memory(&before, 1, &node)
    }

    #[test]
    fn changes_that_do_not_fit_are_refused() {
        let refusal = check(None, |spec| spec.compress = Compress::Off).expect_err("50 MiB exceed the node");
        assert!(refusal.contains(&format_size(50 * MIB)) && refusal.contains(&format_size(40 * MIB)), "{refusal}");

        assert!(check(None, |spec| spec.memory_max_bytes = Some(9 * MIB)).is_err());
        assert!(check(Some(15 * MIB), |spec| spec.replicas = None).is_err());
    }

    #[test]
    fn harmless_changes_pass() {
        assert_eq!(check(None, |spec| spec.memory_max_bytes = Some(11 * MIB)), Ok(()));
        assert_eq!(check(Some(MIB), |spec| spec.memory_max_bytes = Some(2 * MIB)), Ok(()));
        assert_eq!(check(Some(MIB), |spec| (spec.eviction, spec.compress) = (Eviction::Lru, Compress::Off)), Ok(()));
    }
}
