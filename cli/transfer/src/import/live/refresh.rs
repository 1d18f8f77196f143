//! Copies stale keys from the source to the cluster.
//!
//! A round reads some stale keys between two readings of the source's replication offset:
//!
//! ```text
//! stream ───────────────┬─────────────────────┬───────────────►
//!       already part of │ may or may not be:  │ replayed on top
//!       the values read │ the key stays stale │ of the values read
//!                     before                after
//! ```
//!
//! The stream is then replayed up to `after`, and the values are restored. No command that touches a stale key is
//! replayed, and its other keys become stale too. The read needs no transaction, so its keys can be in any slots.

use super::Live;
use super::connections::{error_code, offset_in};
use super::keys::SourceKey;
use crate::import::pipeline::Pipeline;
use dcache_app::error::{CliError, Result};
use dcache_client::Value;
use dcache_protocol::resp::value::owned_args;
use dcache_protocol::text::counted;
use std::collections::{HashMap, VecDeque};
use std::time::{Duration, Instant};

/// Limits on the number of keys in one read. The number adapts, so that a read returns about `READ_BYTES`.
const READ_KEYS_MIN: usize = 4;
const READ_KEYS_MAX: usize = 1000;
const READ_BYTES: usize = 8 << 20;

/// The keys whose value in the cluster may differ from that on the source.
#[derive(Debug, Default)]
pub struct StaleKeys {
    /// The offset of the last command that touched each key.
    touched: HashMap<SourceKey, u64>,
    /// The keys in the order in which they will be read. Excludes those of the round in progress.
    queue: VecDeque<SourceKey>,
    /// The time of the last round, if it read every key that was stale then.
    drained_at: Option<Instant>,
    read_size: ReadSize,
}

impl StaleKeys {
    pub fn len(&self) -> usize {
        self.touched.len()
    }

    pub fn is_empty(&self) -> bool {
        self.touched.is_empty()
    }

    pub fn contains(&self, key: &SourceKey) -> bool {
        self.touched.contains_key(key)
    }

    /// Returns whether a round should start. If the last round read every stale key, the next one waits for `pause`.
    pub fn is_due(&self, pause: Duration) -> bool {
        !self.is_empty() && self.drained_at.is_none_or(|at| at.elapsed() >= pause)
    }

    /// Marks `keys` as stale because of a command that ends at `offset`.
    pub fn mark_all(&mut self, keys: impl IntoIterator<Item = SourceKey>, offset: u64) {
        for key in keys {
            if let Some(touched) = self.touched.get_mut(&key) {
                *touched = offset.max(*touched);
            } else {
                self.queue.push_back(key.clone());
                self.touched.insert(key, offset);
            }
        }
    }

    /// Records that the command that ends at `offset` may have changed any key.
    pub fn touch_all(&mut self, offset: u64) {
        for touched in self.touched.values_mut() {
            *touched = offset;
        }
    }

    /// Starts a round and returns its keys, each of which must be passed to `finish`.
    fn start_round(&mut self) -> Vec<SourceKey> {
        let mut keys: Vec<_> = self.queue.drain(..self.read_size.keys().min(self.queue.len())).collect();
        keys.sort_by_key(|key| key.database);
        self.drained_at = self.queue.is_empty().then(Instant::now);
        keys
    }

    /// Records that `key` has the value that it had at the offset `read_at`, or an unknown value if that is `None`.
    fn finish(&mut self, key: SourceKey, read_at: Option<u64>) {
        if self.touched.get(&key).copied() <= read_at {
            self.touched.remove(&key);
        } else {
            self.queue.push_back(key);
        }
    }
}

/// The number of keys to read at once.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadSize(usize);

impl ReadSize {
    pub fn keys(self) -> usize {
        self.0.max(READ_KEYS_MIN)
    }

    /// Adapts to the sizes of the values in the last read.
    pub fn adapt(&mut self, states: &[KeyState]) {
        let bytes: usize = states.iter().map(KeyState::bytes).sum();
        self.0 = (READ_BYTES * states.len() / bytes.max(1)).min(self.keys() * 4).min(READ_KEYS_MAX);
    }
}

/// The result of reading a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyState {
    Missing,
    Present {
        payload: Vec<u8>,
        expires_at_ms: Option<u64>,
    },
    /// The key belongs to another node of the source cluster.
    Moved,
    /// The server refused the read with this error.
    Unreadable(String),
}

impl KeyState {
    /// Interprets the replies to `DUMP` and to a request for the expiry, which counts from Unix time `since_ms`.
    pub fn of(dump: Value, expiry: &Value, since_ms: u64) -> KeyState {
        let refused = |text: &str| match error_code(text) {
            "MOVED" | "ASK" => KeyState::Moved,
            _ => KeyState::Unreadable(text.into()),
        };
        match (dump, expiry) {
            (Value::Error(text), _) => refused(&text),
            (_, Value::Error(text)) => refused(text),
            (Value::Bulk(payload), Value::Integer(at @ -1..)) => {
                KeyState::Present { payload, expires_at_ms: u64::try_from(*at).ok().map(|at| since_ms + at) }
            }
            _ => KeyState::Missing,
        }
    }

    /// Returns the size of the key's payload.
    pub fn bytes(&self) -> usize {
        if let KeyState::Present { payload, .. } = self { payload.len() } else { 0 }
    }
}

impl Live<'_> {
    /// Copies every stale key, without replaying anything. The stream must not be used afterwards.
    pub(super) async fn refresh_all(&mut self) -> Result<()> {
        // A signal may have interrupted a round.
        self.stale.queue = self.stale.touched.keys().cloned().collect();
        while !self.stale.is_empty() {
            self.refresh(false).await?;
        }
        for (key, _) in self.slots.as_mut().map(|slots| std::mem::take(&mut slots.moved_away)).unwrap_or_default() {
            self.skip("moved to another primary during the import; import that one again", &key);
        }
        Ok(())
    }

    /// Copies one batch of stale keys from the source to the cluster. If `follows` is set, replays the replication
    /// stream up to the end of the read before writing the values, and keys that changed during the read stay stale.
    pub(super) async fn refresh(&mut self, follows: bool) -> Result<()> {
        let keys = self.stale.start_round();
        if self.app.out.verbose > 0 {
            self.app.out.trace(&format!("reading {} from the source", counted(keys.len(), "key")));
        }

        self.update_slots().await?;
        let (states, [before, after]) = self.read_source(&keys).await?;
        self.stale.read_size.adapt(&states);

        let mut read_at = u64::MAX;
        if follows && self.stream.is_some() {
            let Some((before, after)) = before.zip(after) else {
                return Err(self.source.server.refused("INFO", "NOPERM the replication offset cannot be read"));
            };
            self.replay_until(after).await?;
            read_at = before;
        }

        let is_written = self.restore(&keys, states).await?;
        self.update_slots().await?;
        for (key, is_written) in keys.into_iter().zip(is_written) {
            // If the slot has moved since the read, this write may have overtaken one by the new owner's import.
            let has_moved = self.slots.as_mut().is_some_and(|slots| slots.finish_read(&key));
            self.stale.finish(key, (!(is_written && has_moved && follows)).then_some(read_at));
        }
        Ok(())
    }

    /// Reads `keys` from the source. Also returns its replication offsets before and after the reads.
    pub(super) async fn read_source(&mut self, keys: &[SourceKey]) -> Result<(Vec<KeyState>, [Option<u64>; 2])> {
        let has_times = self.source.has_expiry_times;
        let commands: [&[u8]; 2] = [b"DUMP", if has_times { b"PEXPIRETIME" } else { b"PTTL" }];

        let info = owned_args(&[b"INFO", b"replication"]);
        let mut pipeline = Pipeline::default();
        pipeline.requests.push(info.clone());
        let mut read = |key: &SourceKey, command: &[u8]| {
            if self.slots.as_ref().is_some_and(|slots| slots.is_importing(key)) {
                pipeline.push(key.database, owned_args(&[b"ASKING"]));
            }
            pipeline.push(key.database, owned_args(&[command, &key.name]))
        };
        let indexes: Vec<[usize; 2]> = keys.iter().map(|key| commands.map(|command| read(key, command))).collect();
        pipeline.requests.push(info);

        let since_ms = if has_times { 0 } else { self.rules.now_ms() };
        let mut replies = self.source.pipeline(&pipeline.requests).await?;
        let offsets = [replies.first(), replies.last()].map(|info| info.and_then(offset_in));
        Ok((states_in(&mut replies, &indexes, since_ms), offsets))
    }

    /// Writes `states` to the cluster. Returns whether each key was written.
    async fn restore(&mut self, keys: &[SourceKey], states: Vec<KeyState>) -> Result<Vec<bool>> {
        self.update_guard().await;

        let mut pipeline = Pipeline::default();
        let mut indexes = Vec::new();
        for (key, state) in keys.iter().zip(states) {
            let request = self.request_for(key, state);
            indexes.push(request.map(|(database, args)| (database, pipeline.push(database, args))));
        }

        let replies = self.cluster.pipeline(&pipeline.requests).await?;
        for (key, (database, index)) in keys.iter().zip(&indexes).filter_map(|(key, index)| Some((key, (*index)?))) {
            match (&replies[index], &mut self.scan) {
                (Value::Error(text), _) if text.contains("Bad data format") => {
                    self.skip("a type of value that dcache does not have", key);
                }
                (Value::Error(text), _) => self.skip(&CliError::from_reply(text).message, key),
                (_, Some(scan)) => {
                    let times = (self.rules.now_ms(), self.deadlines.soonest(key.id()));
                    scan.record(key, database, &pipeline.requests[index], times, &mut self.report);
                }
                (_, None) => {}
            }
        }

        Ok(indexes.iter().map(Option::is_some).collect())
    }

    /// Returns the target database and the request that give `key` its `state`, or `None` if it must be left alone.
    fn request_for(&mut self, key: &SourceKey, state: KeyState) -> Option<(u16, Vec<Vec<u8>>)> {
        let has_expired = self.deadlines.has_expired(key.id(), self.rules.now_ms());
        let is_handed_over = self.slots.as_ref().is_some_and(|slots| slots.is_handed_over(key));
        let is_foreign = !is_handed_over && self.scan.as_ref().is_some_and(|scan| !scan.has_copied(key));

        let reason = match (self.wanted.target(key.database)?, state) {
            (_, KeyState::Missing) if is_foreign || (has_expired && self.guard.is_some()) => return None,
            (_, KeyState::Moved) => match &mut self.slots {
                Some(slots) => {
                    slots.hand_over(key.clone());
                    return None;
                }
                None => "moved to another primary, and the source refuses CLUSTER NODES".into(),
            },
            (_, KeyState::Unreadable(text)) => format!("the source refused to dump it: {text}"),
            (Err(why), _) => why,
            _ if self.is_guarded(key) => self.guard.as_ref()?.reason().into(),
            (Ok(database), KeyState::Missing) => {
                // Keep the key's own deadline. A replica hides an expired key, whose renewal may still arrive.
                self.deadlines.remove_fields(key.id());
                return Some((database, owned_args(&[b"UNLINK", &key.name])));
            }
            (Ok(database), KeyState::Present { payload, expires_at_ms }) => {
                self.deadlines.restore(key.id(), &payload, expires_at_ms);
                let at_ms = expires_at_ms.unwrap_or(0).to_string().into_bytes();
                let args = [b"RESTORE".to_vec(), key.name.clone(), at_ms, payload];
                let options = owned_args(&[b"REPLACE", b"ABSTTL"]);
                return Some((database, args.into_iter().chain(options).collect()));
            }
        };

        self.skip(&reason, key);
        None
    }
}

/// Extracts the state of each key from `replies`. `indexes` holds the positions of each key's payload and expiry.
pub fn states_in(replies: &mut [Value], indexes: &[[usize; 2]], since_ms: u64) -> Vec<KeyState> {
    let state = |[dump, expiry]: &[usize; 2]| {
        KeyState::of(std::mem::replace(&mut replies[*dump], Value::Null), &replies[*expiry], since_ms)
    };
    indexes.iter().map(state).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_written_during_its_read_stays_stale() {
        let [a, b] = [b"a", b"b"].map(|name| SourceKey { database: 0, name: name.to_vec() });
        let mut stale = StaleKeys::default();
        stale.mark_all([a.clone(), b.clone()], 10);
        let round = stale.start_round();
        stale.mark_all([a.clone()], 20);
        stale.mark_all([b.clone()], 21);
        round.into_iter().for_each(|key| stale.finish(key, Some(20)));
        assert!(!stale.contains(&a));
        assert_eq!(stale.start_round(), [b]);
    }
}
