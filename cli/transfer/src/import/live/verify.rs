//! The check behind `--switch`: once everything is applied, compares a sample of the source's keys with the cluster.
//!
//! The sample consists of the most recently written keys and the first keys that `SCAN` returns. Further keys are only
//! checked for existence: all of them if the cluster has evicted any key during the import.

use super::Live;
use super::channel::{Status, SwitchCheck};
use super::connections::offset_in;
use super::keys::SourceKey;
use super::refresh::{KeyState, ReadSize, states_in};
use super::scan::KeyPages;
use crate::import::expiry::CLOCK_MARGIN_MS;
use crate::import::pipeline::Pipeline;
use dcache_app::error::Result;
use dcache_app::output::show_bytes;
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use dcache_rdb::payload::{PayloadReader, body_of};
use dcache_rdb::value::Element;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The number of recently written keys in the sample, and the number of scanned keys per database.
const RECENT_KEYS: usize = 1000;
const SCANNED_KEYS: usize = 2000;

/// The total size of the source's values after which no more of the sample is read.
const SAMPLE_BYTES_MAX: usize = 256 << 20;

/// The number of keys per database that are checked for existence if nothing was evicted.
const EXISTENCE_KEYS: usize = 20_000;

/// The largest difference between two expiry times that count as equal. Servers before Redis 7 replicate TTLs, so their
/// expiry times shift by the replication lag.
const EXPIRY_TOLERANCE_MS: u64 = 2 * CLOCK_MARGIN_MS;

/// Maximum number of keys that a failure names.
const NAMES_MAX: usize = 5;

impl Live<'_> {
    /// Adds `key` to the recently written keys.
    pub(super) fn remember(&mut self, key: &SourceKey) {
        if self.recent.len() == RECENT_KEYS {
            self.recent.pop_front();
        }
        self.recent.push_back(key.clone());
    }

    /// Runs the check that `--switch` is waiting for, if there is one and the import has caught up.
    pub(super) async fn answer_check(&mut self) -> Result<()> {
        let Some(check) = self.mailbox.borrow().pending_check() else { return Ok(()) };
        if self.failure().is_some() || !self.has_caught_up(check).await? {
            return Ok(());
        }
        let verdict = self.verify().await?;
        if self.mailbox.borrow().pending_check() == Some(check) {
            if let Status::Verified(_) = verdict {
                self.start_guard().await?;
            }
            self.mailbox.borrow_mut().verdict = Some((check.id, verdict));
        }
        Ok(())
    }

    async fn has_caught_up(&mut self, check: SwitchCheck) -> Result<bool> {
        let position = match &self.stream {
            Some(stream) => stream.position(),
            // The source may be a replica of the paused server.
            None => offset_in(&self.source.call(&["INFO", "replication"]).await?).unwrap_or(u64::MAX),
        };
        self.note_changed_keys().await?;
        Ok(position >= check.offset && self.backlog().is_none())
    }

    async fn verify(&mut self) -> Result<Status> {
        self.update_slots().await?;
        if let Some(slot) = self.slots.as_ref().and_then(|slots| slots.in_migration()) {
            return Ok(Status::Failed(format!("slot {slot} is being migrated; let the migration finish first")));
        }
        if self.scan.is_some() && self.guard.is_none() {
            self.report.libraries = self.copy_libraries().await?;
        }

        let evictions = self.cluster.evictions().await?;
        let has_evicted = evictions.is_none() || evictions != self.evictions;

        let mut sample: BTreeSet<_> = self.recent.iter().cloned().collect();
        let mut absent: Vec<_> = Vec::new();
        for database in self.source_databases().await? {
            let mut pages = KeyPages::new([database]);
            let mut seen = 0;
            while (has_evicted || seen < EXISTENCE_KEYS)
                && absent.len() < SCANNED_KEYS
                && let Some(keys) = pages.next(&mut self.source).await?
            {
                sample.extend(keys.iter().take(SCANNED_KEYS.saturating_sub(seen)).cloned());
                seen += keys.len();
                absent.extend(self.absent(keys).await?);
            }
        }

        // Compare the absent keys first, because the size limit may cut the list short.
        for key in &absent {
            sample.remove(key);
        }
        let keys: Vec<SourceKey> = absent.into_iter().chain(sample).filter(|key| !self.is_guarded(key)).collect();

        let (compared, differences) = self.compare(&keys).await?;
        Ok(match (differences.len(), self.failure()) {
            (_, Some(failure)) => Status::Failed(failure),
            (0, None) => Status::Verified(compared),
            (count, None) => Status::Failed(format!(
                "{count} of {compared} sampled keys differ: {}{}",
                differences[..count.min(NAMES_MAX)].join(", "),
                if evictions == self.evictions { "" } else { "; the cluster has evicted keys during the import" },
            )),
        })
    }

    /// Returns those of `keys` that do not exist in the cluster.
    async fn absent(&mut self, keys: Vec<SourceKey>) -> Result<Vec<SourceKey>> {
        let mut pipeline = Pipeline::default();
        let exists = |key: &SourceKey| pipeline.push(self.target_of(key), owned_args(&[b"EXISTS", &key.name]));
        let indexes: Vec<usize> = keys.iter().map(exists).collect();
        let replies = self.cluster.pipeline(&pipeline.requests).await?;
        let keys = keys.into_iter().zip(indexes);
        Ok(keys.filter(|(_, index)| replies[*index] == Value::Integer(0)).map(|(key, _)| key).collect())
    }

    /// Compares `keys` on both sides. Returns the number compared, and a description of each difference.
    async fn compare(&mut self, mut keys: &[SourceKey]) -> Result<(u64, Vec<String>)> {
        let mut size = ReadSize::default();
        let mut bytes = 0;
        let mut compared = 0;
        let mut differences = Vec::new();

        while !keys.is_empty() && bytes < SAMPLE_BYTES_MAX {
            let (chunk, rest) = keys.split_at(size.keys().min(keys.len()));
            keys = rest;

            let started_ms = self.rules.now_ms();
            let (originals, _) = self.read_source(chunk).await?;
            size.adapt(&originals);

            let mut pipeline = Pipeline::default();
            let read = |key: &SourceKey| {
                [&b"DUMP"[..], b"PEXPIRETIME"]
                    .map(|name| pipeline.push(self.target_of(key), owned_args(&[name, &key.name])))
            };
            let indexes: Vec<[usize; 2]> = chunk.iter().map(read).collect();
            let copies = states_in(&mut self.cluster.pipeline(&pipeline.requests).await?, &indexes, 0);

            let window = (started_ms.saturating_sub(EXPIRY_TOLERANCE_MS), self.rules.now_ms() + EXPIRY_TOLERANCE_MS);
            for ((key, original), copy) in chunk.iter().zip(&originals).zip(&copies) {
                bytes += original.bytes();
                compared += 1;
                let imposed = self.rules.imposed_ttl_ms(self.target_of(key), &key.name);
                let age_ms = self.started.elapsed().as_millis() as u64 + CLOCK_MARGIN_MS;
                let why = match difference(original, copy, window) {
                    Some(Difference::Expiry) if imposed.is_some() => continue,
                    Some(Difference::Missing) if imposed.is_some_and(|ttl| ttl <= age_ms) => continue,
                    None => continue,
                    Some(Difference::Missing) => "missing in the cluster",
                    Some(Difference::Extra) => "missing on the source",
                    Some(Difference::Value) => "different value",
                    Some(Difference::Expiry) => "different TTL",
                    Some(Difference::Unreadable(why)) => why,
                };
                differences.push(format!("{} in database {} ({why})", show_bytes(&key.name), key.database));
            }
        }
        Ok((compared, differences))
    }

    /// Returns the target database of `key`. Keys without one have been reported, so no check runs.
    fn target_of(&self, key: &SourceKey) -> u16 {
        self.wanted.target(key.database).and_then(|target| target.ok()).unwrap_or_default()
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Difference<'a> {
    Missing,
    Extra,
    Value,
    Expiry,
    Unreadable(&'a str),
}

/// Compares the source's state of a key with the cluster's. The two were not read at the same instant, so keys and
/// fields that expire within `window`, a range of Unix milliseconds, are ignored.
fn difference<'a>(original: &'a KeyState, copy: &'a KeyState, window: (u64, u64)) -> Option<Difference<'a>> {
    let is_expiring = |at_ms: &Option<u64>| at_ms.is_some_and(|at_ms| (window.0..=window.1).contains(&at_ms));
    let content = |payload: &[u8]| digest(payload, window.1);
    match (original, copy) {
        (KeyState::Moved, _) | (_, KeyState::Moved) | (KeyState::Missing, KeyState::Missing) => None,
        (KeyState::Unreadable(why), _) | (_, KeyState::Unreadable(why)) => Some(Difference::Unreadable(why)),
        (KeyState::Present { payload, expires_at_ms }, KeyState::Missing) => {
            (!is_expiring(expires_at_ms) && content(payload) != Some(0)).then_some(Difference::Missing)
        }
        (KeyState::Missing, KeyState::Present { payload, expires_at_ms }) => {
            (!is_expiring(expires_at_ms) && content(payload) != Some(0)).then_some(Difference::Extra)
        }
        (KeyState::Present { payload, expires_at_ms }, KeyState::Present { payload: other, expires_at_ms: at_ms }) => {
            if content(payload) != content(other) {
                return Some(Difference::Value);
            }
            let gap = expires_at_ms.unwrap_or(u64::MAX).abs_diff(at_ms.unwrap_or(u64::MAX));
            (gap > EXPIRY_TOLERANCE_MS).then_some(Difference::Expiry)
        }
    }
}

/// Returns a hash of a payload's content that does not depend on its encoding, or `None` if it cannot be read. Ignores
/// fields that expire by `until_ms`, and returns 0 if nothing else remains.
fn digest(payload: &[u8], until_ms: u64) -> Option<u64> {
    fn hash(value: impl Hash) -> u64 {
        let mut hasher = DefaultHasher::new();
        value.hash(&mut hasher);
        hasher.finish()
    }

    let (body, version) = body_of(payload).ok()?;
    let mut reader = PayloadReader::new(body, version).ok()?;
    let kind = reader.kind()?.name();
    let mut sum = 0u64;
    let mut index = 0u64;
    let mut group = Vec::new();

    while let Some(element) = reader.next_element().ok()? {
        index += 1;
        let part = match element {
            // Ignore a HyperLogLog's content, because equal ones can differ in their encoding and cached count.
            Element::Text(text) if text.starts_with(b"HYLL") => hash(b"HYLL"),
            Element::Text(text) | Element::Member(text) => hash(text),
            Element::Item(item) => hash((index, item)),
            Element::Scored { member, score } => hash((member, (score + 0.0).to_bits())),
            Element::Field { expires_at_ms: Some(at_ms), .. } if at_ms <= until_ms => continue,
            Element::Field { field, value, expires_at_ms } => hash((field, value, expires_at_ms.is_some())),
            Element::Entry { id, fields, .. } => hash((id.ms, id.sequence, fields)),
            Element::State { last_id, .. } => hash((last_id.ms, last_id.sequence)),
            Element::Group { name, last_delivered, .. } => {
                group = name;
                hash((&group, last_delivered.ms, last_delivered.sequence, "delivered"))
            }
            Element::Pending { id, .. } => hash((&group, id.ms, id.sequence)),
            // Servers differ in which reads create a consumer on their replicas.
            Element::Consumer { .. } => continue,
        };
        sum = sum.wrapping_add(hash((kind, part)));
    }
    Some(sum)
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_rdb::payload::of_value;
    use dcache_rdb::write::ValueWriter;
    use dcache_rdb::{RdbKind, RdbVersion};

    fn state(kind: RdbKind, items: &str, expires_at_ms: Option<u64>) -> KeyState {
        let mut writer = ValueWriter::new(kind, RdbVersion::REDIS_7);
        items.bytes().for_each(|item| writer.text(&[item]));
        KeyState::Present { payload: of_value(writer.finish()), expires_at_ms }
    }

    #[test]
    fn keys_are_compared_by_content_and_expiry() {
        let (set, list) = (|items, at_ms| state(RdbKind::Set, items, at_ms), |items| state(RdbKind::List, items, None));
        for (original, copy, expected) in [
            (set("ab", None), set("ba", None), None),
            (list("ab"), list("ba"), Some(Difference::Value)),
            (set("a", None), state(RdbKind::String, "a", None), Some(Difference::Value)),
            (set("a", Some(90_000)), set("a", None), Some(Difference::Expiry)),
            (set("a", Some(90_000)), KeyState::Missing, Some(Difference::Missing)),
            (set("a", Some(15_000)), KeyState::Missing, None),
            // The source's clock is behind the cluster's.
            (set("a", Some(5000)), KeyState::Missing, Some(Difference::Missing)),
            (KeyState::Missing, list("a"), Some(Difference::Extra)),
        ] {
            assert_eq!(difference(&original, &copy, (10_000, 20_000)), expected, "{original:?} {copy:?}");
        }
    }
}
