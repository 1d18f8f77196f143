//! The engine's journal: turns each change into an effect for the partition's log, and each removal into an event.

use super::effect::Effect;
use super::write_log::Logging;
use super::{LOGGED, NOTHING, RECORDED, REPLICA, REPLICATED, Replication, STRONG};
use dcache_cluster::mutant::{Rule, is_broken};
use dcache_engine::{Cause, EntryChange, Journal, NamespaceId, Tags, Visit};
use dcache_keyspace::events::{EventClass, KeyEvent};
use dcache_protocol::NodeId;
use dcache_protocol::namespace::{DATABASES, PINNED};
use std::sync::atomic::Ordering::{Acquire, Relaxed};

impl Journal for Replication {
    fn gone(&self, database: u16, key: &[u8], cause: Cause) {
        let (class, name) = match cause {
            Cause::Deleted => return,
            Cause::Expired => (EventClass::EXPIRED, "expired"),
            Cause::Invalidated => (EventClass::GENERIC, "del"),
            Cause::Evicted => (EventClass::EVICTED, "evicted"),
        };
        let database = database & !PINNED;
        if self.events.is_of_use(class) {
            self.events.note(KeyEvent { class, name, database, key: key.into(), by: 0 });
        }
    }

    fn stale(&self, database: u16, key: &[u8]) {
        let class = EventClass::STALE;
        let database = database & !PINNED;
        if self.events.is_of_use(class) {
            self.events.note(KeyEvent { class, name: "stale", database, key: key.into(), by: 0 });
        }
    }

    fn fields_gone(&self, database: u16, key: &[u8], is_last: bool) {
        let events = [(EventClass::HASH, "hexpired"), (EventClass::GENERIC, "del")];
        for (class, name) in events.into_iter().take(1 + usize::from(is_last)) {
            if self.events.is_of_use(class) {
                self.events.note(KeyEvent { class, name, database: database % DATABASES, key: key.into(), by: 0 });
            }
        }
    }

    /// Logs a change. The engine calls this before it changes an entry in a journaled slot, and skips the change if
    /// this returns `false`.
    fn record(&self, slot: u16, change: EntryChange<'_>) -> bool {
        let cause = if let EntryChange::Remove { cause, .. } = change { Some(cause) } else { None };
        self.with_effect(slot, change, |namespace, key, effect| self.log_effect(slot, namespace, key, effect, cause))
    }

    fn save_undo(&self, slot: u16, undo: EntryChange<'_>) -> bool {
        self.save_undo_of_thread(slot, undo)
    }

    fn save_miss(&self, miss: dcache_engine::AnsweredMiss) {
        super::undo::save_miss_of_thread(miss);
    }

    fn is_held(&self, slot: u16) -> bool {
        self.locks.are_used_in(slot)
    }

    fn current_request(&self) -> Option<u32> {
        super::write_log::mini_transaction::current_request()
    }

    fn is_loading(&self, slot: u16) -> bool {
        self.of_slot(slot).is_some_and(|(_, partition)| partition.is_loading.load(Acquire))
    }

    fn readers_of(&self, slot: u16, hash: u64) -> Vec<u64> {
        self.frozen_keys.claim(slot, hash, None)
    }

    fn preserve(&self, entry: Visit<'_>, readers: &[u64]) {
        self.frozen_keys.add(entry, readers);
    }

    fn expired(&self, slot: u16, at_ms: u64) {
        self.expiries.note(slot, at_ms);
    }

    fn clock_lag_ms(&self, slot: u16) -> u64 {
        if !self.locks.are_used_in(slot) {
            return 0;
        }

        let lag = self.locks.clock_lag(slot, (self.clock.monotonic)());
        u64::try_from(lag.as_millis()).unwrap_or(u64::MAX)
    }
}

impl Replication {
    /// Calls `take` with the namespace, the key's hash and the effect of a change.
    #[inline]
    pub(super) fn with_effect(
        &self,
        slot: u16,
        change: EntryChange<'_>,
        take: impl FnOnce(NamespaceId, u64, (Tags<'_>, Effect<'_>)) -> bool,
    ) -> bool {
        let mut ops = Vec::new();
        let mut tags_of_value = Tags::NONE;
        let mut time = Default::default();
        let (namespace, key, effect) = match change {
            EntryChange::Set { database, key, hash, value, class, expires_at_ms, tags, namespace } => {
                tags_of_value = tags.or_time(self.invalidations.newest_retired(), &mut time);
                (namespace, hash, Effect::set((database, slot), key, value, class, expires_at_ms, &mut ops))
            }
            EntryChange::Tags { database, key, hash, tags, namespace } => {
                (namespace, hash, Effect::Tags { database, slot, key, tags })
            }
            EntryChange::Edit { database, key, hash, ops, namespace } => {
                (namespace, hash, Effect::Edit { database, slot, key, ops })
            }
            EntryChange::Splice { database, key, hash, at, bytes, namespace } => {
                (namespace, hash, Effect::Splice { database, slot, key, at, bytes })
            }
            EntryChange::Range { database, key, hash, range, namespace } => {
                (namespace, hash, Effect::Range { database, slot, key, range })
            }
            EntryChange::Patch { database, key, hash, patch, namespace } => {
                (namespace, hash, Effect::Patch { database, slot, key, patch })
            }
            EntryChange::Truncate { database, key, hash, length, class, namespace } => {
                (namespace, hash, Effect::Truncate { database, slot, key, length, class })
            }
            EntryChange::Expiry { database, key, hash, expires_at_ms, namespace } => {
                (namespace, hash, Effect::Expiry { database, slot, key, expires_at_ms })
            }
            EntryChange::Remove { database, key, hash, namespace, .. } => {
                (namespace, hash, Effect::Remove { database, slot, key })
            }
        };

        take(self.reclassification.namespace_of(&effect, namespace), key, (tags_of_value, effect))
    }

    /// Returns `false` if the change must not be made. `cause` is set for a removal.
    #[inline]
    fn log_effect(
        &self,
        slot: u16,
        namespace: NamespaceId,
        key: u64,
        effect: (Tags<'_>, Effect<'_>),
        cause: Option<Cause>,
    ) -> bool {
        let Some((number, partition)) = self.of_slot(slot) else { return true };
        let role = partition.role.load(Relaxed);
        if role == NOTHING {
            // Either this node has just dropped the partition, or the partition has no replicas and its changes go to
            // disk.
            let serves = partition.alone.load(Acquire) != 0;
            if serves {
                partition.tap_unlogged(effect);
                self.record_change(partition, namespace, effect, cause);
            }
            return serves;
        }

        if role == REPLICA {
            // A replica reports only evictions, which it makes when it runs out of memory. It now lacks data that the
            // primary has.
            partition.fresh_at.store(0, Relaxed);
            let mut state = partition.state.lock();
            if state.is_split {
                drop(state);
                return self.log_effect(slot, namespace, key, effect, cause);
            }

            match &mut state.replica {
                Some(replica) => replica.note_lossy(),
                None => partition.spoil_awaited(),
            }
            return true;
        }

        let kind = self.kinds[usize::from(namespace.0)].load(Relaxed);
        let is_expiry = cause == Some(Cause::Expired);
        if is_expiry && is_broken(Rule::ExpiryIsLogged) {
            return true;
        }

        if kind & REPLICATED == 0 {
            return match partition.addressee.load(Acquire) {
                0 => {
                    let serves = partition.serving.load(Acquire) != 0;
                    if serves {
                        partition.tap_unlogged(effect);
                    }
                    serves
                }
                node => self.append(number, partition, None, Some(NodeId(node)), Logging::Omitted, effect).is_some(),
            };
        }

        let is_strong = kind & STRONG != 0;
        let logging = match cause {
            _ if kind & LOGGED == 0 => Logging::Omitted,
            None | Some(Cause::Deleted) => Logging::Requested,
            Some(_) => Logging::Background,
        };

        let Some(position) = self.append(number, partition, is_strong.then_some(key), None, logging, effect) else {
            return false;
        };
        if is_strong && !is_broken(Rule::StrongWritesAreStamped) {
            self.stamps.set(&[slot], (self.clock.monotonic)());
        }
        if is_strong && cause != Some(Cause::Evicted) {
            RECORDED.with_borrow_mut(|recorded| recorded.push((number, position)));
        }

        true
    }
}
