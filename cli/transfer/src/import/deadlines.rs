//! The expiry times of the keys that a live import has written.
//!
//! A replica never expires a key by itself, because a renewal may be on its way. The cluster does expire keys, so that
//! their TTLs are right whenever the import stops. The import therefore remembers each deadline. Once one has passed,
//! the key's value in the cluster no longer counts, and the next command that depends on it makes the import read the
//! key from the source again.

use super::commands::{Scope, SourceWrite};
use dcache_rdb::RdbKind;
use dcache_rdb::payload::{PayloadReader, body_of};
use dcache_rdb::value::Element;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};

/// Returns a hash that identifies a key.
pub fn key_id(database: u64, name: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    (database, name).hash(&mut hasher);
    hasher.finish()
}

/// Deadlines in Unix milliseconds, by [`key_id`]. There is at most one entry per scope for each source key with a TTL.
#[derive(Debug, Default)]
pub struct Deadlines {
    keys: HashMap<u64, u64>,
    /// A lower bound on the expiry times of each hash's fields.
    fields: HashMap<u64, u64>,
}

impl Deadlines {
    /// Records that a key, or one of its fields, expires at `at_ms`.
    pub fn set(&mut self, id: u64, scope: Scope, at_ms: u64) {
        match scope {
            Scope::Key => _ = self.keys.insert(id, at_ms),
            Scope::HashField => {
                let soonest = self.fields.entry(id).or_insert(at_ms);
                *soonest = at_ms.min(*soonest);
            }
        }
    }

    /// Returns the time at which the key or one of its fields first expires, or `u64::MAX` if nothing does.
    pub fn soonest(&self, id: u64) -> u64 {
        [&self.keys, &self.fields].into_iter().filter_map(|map| map.get(&id).copied()).min().unwrap_or(u64::MAX)
    }

    /// Returns whether the key itself expires at or before `now_ms`.
    pub fn has_expired(&self, id: u64, now_ms: u64) -> bool {
        self.keys.get(&id).is_some_and(|at_ms| *at_ms <= now_ms)
    }

    /// Replaces a key's deadlines with those of a restored `DUMP` payload.
    pub fn restore(&mut self, id: u64, payload: &[u8], expires_at_ms: Option<u64>) {
        self.remove(id);
        if let Some(at_ms) = expires_at_ms {
            self.set(id, Scope::Key, at_ms);
        }

        let reader = body_of(payload).ok().and_then(|(body, version)| PayloadReader::new(body, version).ok());
        let Some(mut reader) = reader.filter(|reader| reader.kind() == Some(RdbKind::Hash)) else { return };
        while let Ok(Some(element)) = reader.next_element() {
            if let Element::Field { expires_at_ms: Some(at_ms), .. } = element {
                self.set(id, Scope::HashField, at_ms);
            }
        }
    }

    /// Records the effect of `command`, whose keys are `ids`. A deadline that outlives its TTL only costs an extra
    /// read, so the rarer ways of removing a TTL are ignored.
    pub fn apply(&mut self, command: &SourceWrite, ids: &[u64], now_ms: u64) {
        match (&*command.name, ids) {
            ("RENAME" | "RENAMENX" | "COPY", [from, to]) => {
                for map in [&mut self.keys, &mut self.fields] {
                    match if command.name == "COPY" { map.get(from).copied() } else { map.remove(from) } {
                        Some(at_ms) => map.insert(*to, at_ms),
                        None => map.remove(to),
                    };
                }
            }
            ("PERSIST", [id]) => _ = self.keys.remove(id),
            ("RESTORE", [id]) => self.restore(*id, command.arg(3), None),
            _ if command.overwrites() => {
                for id in ids {
                    self.remove(*id);
                }
            }
            _ => {}
        }

        if let Some(expiry) = command.expiry() {
            for id in ids {
                self.set(*id, expiry.scope, expiry.at_ms(now_ms));
            }
        }
    }

    /// Forgets the keys that expired before `at_ms`. The import must have applied all writes up to that time, so that
    /// these keys have expired on the source too.
    pub fn prune(&mut self, at_ms: u64) {
        self.keys.retain(|_, deadline| *deadline >= at_ms);
    }

    /// Forgets the deadlines of a hash's fields.
    pub fn remove_fields(&mut self, id: u64) {
        self.fields.remove(&id);
    }

    fn remove(&mut self, id: u64) {
        self.keys.remove(&id);
        self.fields.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::import::commands::tests::command;

    #[test]
    fn deadlines_follow_the_commands() {
        let mut deadlines = Deadlines::default();
        for (text, ids, expected) in [
            ("SET a v PXAT 50", &[1][..], [50, u64::MAX]),
            ("APPEND a v", &[1], [50, u64::MAX]),
            ("SET a v KEEPTTL", &[1], [50, u64::MAX]),
            ("PEXPIRE a 60", &[1], [70, u64::MAX]),
            ("RENAME a b", &[1, 2], [u64::MAX, 70]),
            ("COPY b a", &[2, 1], [70, 70]),
            ("PERSIST b", &[2], [70, u64::MAX]),
            ("HPEXPIREAT b 30 FIELDS 1 f", &[2], [70, 30]),
            ("HPEXPIREAT b 90 FIELDS 1 g", &[2], [70, 30]),
            ("SET a v", &[1], [u64::MAX, 30]),
            ("DEL b", &[2], [u64::MAX, u64::MAX]),
            ("MSETEX 2 a v b v PXAT 50", &[1, 2], [50, 50]),
            ("MSETEX 2 a v b v KEEPTTL", &[1, 2], [50, 50]),
            ("MSETEX 1 a keepttl", &[1], [u64::MAX, 50]),
        ] {
            deadlines.apply(&command(text), ids, 10);
            assert_eq!([deadlines.soonest(1), deadlines.soonest(2)], expected, "{text}");
        }
    }
}
