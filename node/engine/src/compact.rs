//! The switch for the encodings that release 0.2.0 cannot read: packed lists of integers, patches and truncations.
//!
//! It decides only what an engine writes. Every engine can read and apply them.

use crate::value::packed::INTEGER_LIST;
use crate::{Edit, Engine, Kind, Overdraft, ValueRef};
use std::sync::atomic::Ordering::Relaxed;

/// Number of entries that a conversion examines per step of its scan.
const SCAN_COUNT: usize = 1024;

impl Engine {
    /// Turns the compact encodings on or off. Turning them off converts the stored lists of integers, because a
    /// standalone node may bring its keys into a cluster with older nodes.
    pub fn use_compact_encodings(&self, on: bool, now_ms: u64) {
        let was_on = self.is_compact.swap(on, Relaxed);
        if was_on && !on {
            Overdraft::Large.allow(|| self.spell_integer_lists(now_ms));
        }
    }

    #[inline]
    pub(crate) fn is_compact(&self) -> bool {
        self.is_compact.load(Relaxed)
    }

    fn spell_integer_lists(&self, now_ms: u64) {
        let mut cursor = 0;
        loop {
            let mut lists = Vec::new();
            cursor = self.scan(cursor, SCAN_COUNT, now_ms, &mut |entry| {
                if let ValueRef::Packed([INTEGER_LIST, ..]) = entry.value {
                    lists.push((entry.slot, entry.namespace, entry.database, entry.key.to_vec()));
                }
            });

            // A list that does not fit stays as it is, which this node can still serve.
            for (slot, namespace, database, key) in lists {
                _ = self.lock(slot).edit(
                    (database, &key),
                    Kind::List,
                    namespace,
                    None,
                    0,
                    now_ms,
                    Edit::spell_integers,
                );
            }
            if cursor == 0 {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EngineConfig, NamespaceId};

    #[test]
    fn turning_off_converts_lists_of_integers() {
        let engine = Engine::new(EngineConfig { memory_bytes: 16 << 20, slots: 1, threads: 1, slot_of: |_, _| 0 });
        let stored = |key: &[u8]| engine.lock(0).peek(0, key, 0).expect("the list exists").value().to_owned();
        engine.use_compact_encodings(true, 0);

        for (key, count) in [(b"a", 3), (b"b", 1000)] {
            let fill = |list: &mut Edit| (0..count).for_each(|_| list.push_back(b"-123456789012345678"));
            engine.lock(0).edit((0, key), Kind::List, NamespaceId::DEFAULT, None, 0, 0, fill).expect("it fits");
        }
        let before = [stored(b"a"), stored(b"b")];
        engine.use_compact_encodings(false, 0);

        for (old, new) in before.iter().zip([stored(b"a"), stored(b"b")]) {
            let (old, new) = (ValueRef::from(old), ValueRef::from(&new));
            assert_eq!(old.beside_key().first(), Some(&INTEGER_LIST));
            assert_ne!(new.beside_key().first(), Some(&INTEGER_LIST));
            assert_eq!(new.ops(), old.ops());
        }
    }
}
