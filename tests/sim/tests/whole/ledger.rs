//! The expected contents of the cluster in the restart scenario, checked in both directions: no flushed or invalidated
//! value is read, and no value vanishes without a permitted cause.
//!
//! The only permitted causes are these, in either consistency:
//!
//! | mode | may lose | if |
//! |---|---|---|
//! | an interval | the changes since its files were last written | all nodes crashed, or one lost its files |
//! | `stop` | a key, but never reverts to an older value | the same, unless its partition was still clean |

use std::collections::{BTreeMap, BTreeSet};

/// A key's value, or `None` if it does not exist. Every write has a different value.
pub type Value = Option<u64>;

#[derive(Debug, Default)]
struct Key {
    current: Value,
    /// The earlier values that a file may still hold.
    earlier: BTreeSet<Value>,
    /// The values other than `current` that the next read may return.
    permitted: BTreeSet<Value>,
}

#[derive(Debug, Default)]
pub struct Ledger {
    keys: BTreeMap<String, Key>,
    /// The values that must never be read again, each with the command that removed it.
    revoked: BTreeMap<u64, String>,
    /// The key and the tag of every value that was written.
    written: BTreeMap<u64, (String, Option<String>)>,
}

impl Ledger {
    /// Records an acknowledged write, or a deletion if `value` is `None`.
    pub fn write(&mut self, name: &str, value: Value, tag: Option<&str>) {
        let key = self.keys.entry(name.into()).or_default();
        key.earlier.insert(std::mem::replace(&mut key.current, value));
        self.written.extend(value.map(|value| (value, (name.into(), tag.map(String::from)))));
    }

    /// Records that `command` removed all values for whose key and tag `covers` returns `true`.
    pub fn revoke(&mut self, command: &str, covers: impl Fn(&str, Option<&str>) -> bool) {
        for (value, (name, _)) in self.written.iter().filter(|(_, (name, tag))| covers(name, tag.as_deref())) {
            self.revoked.entry(*value).or_insert_with(|| command.into());
            let key = self.keys.get_mut(name).expect("the key was written");
            key.current.take_if(|current| current == value);
            if key.earlier.remove(&Some(*value)) {
                key.earlier.insert(None);
            }
        }
    }

    /// Records that every node has written its files since the last change.
    pub fn save(&mut self) {
        self.keys.values_mut().for_each(|key| key.earlier.clear());
    }

    /// Permits the losses of an outage after which no file is known to be complete.
    pub fn permit_incomplete_recovery(&mut self, is_periodic: bool) {
        self.permit_incomplete_recovery_of(is_periodic, |_| true);
    }

    /// Like [`Ledger::permit_incomplete_recovery`], only for the keys that are `is_affected`.
    pub fn permit_incomplete_recovery_of(&mut self, is_periodic: bool, is_affected: impl Fn(&str) -> bool) {
        for (_, key) in self.keys.iter_mut().filter(|(name, _)| is_affected(name)) {
            match is_periodic {
                true => key.permitted.extend(&key.earlier),
                false => _ = key.permitted.insert(None),
            }
        }
    }

    /// Returns the command that removed `value`, if any.
    pub fn revoked_by(&self, value: u64) -> Option<&str> {
        self.revoked.get(&value).map(String::as_str)
    }

    /// Checks the result of a read. If it is permitted, it becomes the key's current value.
    pub fn check(&mut self, name: &str, seen: Value) -> Result<(), String> {
        if let Some(command) = seen.and_then(|value| self.revoked_by(value)) {
            return Err(format!("{name} came back with {seen:?} after {command}"));
        }
        let key = self.keys.entry(name.into()).or_default();
        if seen != key.current && !key.permitted.contains(&seen) {
            return Err(format!("{name} lost its value {:?} without a permitted cause: read {seen:?}", key.current));
        }
        key.earlier.insert(std::mem::replace(&mut key.current, seen));
        key.permitted.clear();
        Ok(())
    }
}

#[test]
fn ledger_rejects_lost_and_revoked_values() {
    let crashed = |is_periodic| {
        let mut ledger = Ledger::default();
        ["e:1", "s:1"].into_iter().zip([1, 2]).for_each(|(key, value)| ledger.write(key, Some(value), Some("t")));
        ledger.save();
        ["e:1", "s:1"].into_iter().zip([3, 4]).for_each(|(key, value)| ledger.write(key, Some(value), None));
        ledger.permit_incomplete_recovery(is_periodic);
        ledger
    };

    for (key, saved) in [("e:1", Some(1)), ("s:1", Some(2))] {
        for is_periodic in [true, false] {
            assert_eq!(crashed(is_periodic).check(key, saved).is_ok(), is_periodic, "{key}");
            assert_eq!(crashed(is_periodic).check(key, None).is_ok(), !is_periodic, "{key}");
        }
    }

    let mut ledger = crashed(true);
    ledger.revoke("INVALIDATE TAG t", |_, tag| tag == Some("t"));
    assert!(ledger.check("e:1", Some(1)).is_err() && ledger.check("e:1", Some(3)).is_ok());
}
