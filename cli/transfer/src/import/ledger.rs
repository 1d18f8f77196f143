//! The record of the keys that an import has stored, which is compared with the cluster at the end.
//!
//! A successful write does not prove that the key is still there: a full node evicts earlier keys to make room, and a
//! failover can lose recent writes. The ledger holds every key until it reaches its size limit. From then on it keeps
//! the keys with the lowest hashes, which form a uniform sample, and the number of missing keys is an estimate.

use super::deadlines::key_id;
use super::expiry::{CLOCK_MARGIN_MS, ExpiryRules};
use super::pipeline::Pipeline;
use super::report::ImportReport;
use dcache_app::App;
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_app::gateway::{BATCH, GatewayClient};
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use dcache_rdb::RdbKind;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::BTreeMap;

/// Memory limit of a ledger, which is enough for about half a million keys.
const BYTES_MAX: usize = 96 << 20;

/// Size limit of the sample that is saved with a checkpoint.
const CHECKPOINT_BYTES_MAX: usize = 128 << 10;

/// Approximate memory use of an entry, excluding the key's name.
const ENTRY_BYTES: usize = 160;

pub(super) const MISSING: &str = "evicted or deleted before the import finished";

/// A key that the cluster has accepted.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredKey {
    database: u16,
    name: Vec<u8>,
    kind: Cow<'static, str>,
    stored_at_ms: u64,
    expires_at_ms: Option<u64>,
}

/// The stored keys, or a sample of them.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Ledger {
    keys: BTreeMap<u64, StoredKey>,
    /// The lowest hash that is excluded from the sample. `None` if the ledger is complete.
    ceiling: Option<u64>,
    bytes: usize,
}

impl Ledger {
    /// Records that a key was stored at `now_ms`.
    pub fn record(&mut self, database: u16, name: &[u8], kind: RdbKind, expires_at_ms: Option<u64>, now_ms: u64) {
        let id = key_id(database.into(), name);
        if self.ceiling.is_some_and(|ceiling| id >= ceiling) {
            return;
        }

        let key =
            StoredKey { database, name: name.to_vec(), kind: kind.name().into(), stored_at_ms: now_ms, expires_at_ms };
        if self.keys.insert(id, key).is_none() {
            self.bytes += ENTRY_BYTES + name.len();
        }

        while self.bytes > BYTES_MAX
            && let Some((id, key)) = self.keys.pop_last()
        {
            self.bytes -= ENTRY_BYTES + key.name.len();
            self.ceiling = Some(id);
        }
    }

    /// Forgets a key that the import itself has deleted.
    pub fn forget(&mut self, database: u16, name: &[u8]) {
        if self.keys.remove(&key_id(database.into(), name)).is_some() {
            self.bytes -= ENTRY_BYTES + name.len();
        }
    }

    /// Returns a sample that is small enough to be saved with each checkpoint.
    pub fn for_checkpoint(&self) -> Ledger {
        let mut sample = Ledger { ceiling: self.ceiling, ..Ledger::default() };
        for (id, key) in &self.keys {
            if sample.bytes + ENTRY_BYTES + key.name.len() > CHECKPOINT_BYTES_MAX {
                sample.ceiling = Some(*id);
                break;
            }
            sample.bytes += ENTRY_BYTES + key.name.len();
            sample.keys.insert(*id, key.clone());
        }
        sample
    }

    /// Checks that the recorded keys exist in the cluster. Those that do not, and cannot have expired, are reported as
    /// skipped instead of imported.
    pub async fn verify(
        &self,
        app: &App,
        gateway: &mut GatewayClient,
        rules: &ExpiryRules,
        report: &mut ImportReport,
    ) -> Result<()> {
        let keys = self.keys.values().collect::<Vec<_>>();
        let mut missing = Vec::new();
        for keys in keys.chunks(BATCH) {
            let mut keys = keys.to_vec();
            keys.sort_by_key(|key| key.database);
            let mut pipeline = Pipeline::default();
            let exists = |key: &&StoredKey| pipeline.push(key.database, owned_args(&[b"EXISTS", &key.name]));
            let indexes: Vec<usize> = keys.iter().map(exists).collect();

            let replies = gateway.pipeline(&pipeline.requests).await?;
            if let Some(Value::Error(text)) = replies.iter().find(|reply| matches!(reply, Value::Error(_))) {
                let error = CliError::from_reply(text);
                if error.exit != Exit::Auth {
                    return Err(error);
                }
                app.out.status("cannot check that the keys are still in the cluster: this user may not run EXISTS");
                return Ok(());
            }

            let now_ms = rules.now_ms() + CLOCK_MARGIN_MS;
            let may_have_expired = |key: &StoredKey| {
                let imposed = rules.imposed_ttl_ms(key.database, &key.name);
                key.expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms)
                    || imposed.is_some_and(|ttl| key.stored_at_ms.saturating_add(ttl) <= now_ms)
            };
            let absent = keys.into_iter().zip(indexes).filter(|(_, index)| replies[*index] == Value::Integer(0));
            missing.extend(absent.map(|(key, _)| key).filter(|key| !may_have_expired(key)));
        }

        let reason = if self.ceiling.is_some() { format!("{MISSING} (estimated)") } else { MISSING.into() };
        let mut counted = 0;
        for (index, key) in missing.iter().enumerate() {
            let total = self.estimate(index + 1);
            report.missing(&key.kind, total - counted, &reason, &key.name);
            counted = total;
        }
        Ok(())
    }

    /// Returns the number of stored keys that `sampled` entries stand for.
    fn estimate(&self, sampled: usize) -> u64 {
        let weight = self.ceiling.map_or(1.0, |ceiling| u64::MAX as f64 / ceiling as f64);
        (sampled as f64 * weight) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_sample_estimates_the_key_count() {
        let mut ledger = Ledger::default();
        for number in (0..20_000).chain(0..100) {
            ledger.record(0, format!("key:{number}").as_bytes(), RdbKind::String, None, 0);
        }
        assert_eq!(ledger.estimate(ledger.keys.len()), 20_000);
        let sample = ledger.for_checkpoint();
        assert!(sample.bytes <= CHECKPOINT_BYTES_MAX);
        assert!((17_000..23_000).contains(&sample.estimate(sample.keys.len())));
    }
}
