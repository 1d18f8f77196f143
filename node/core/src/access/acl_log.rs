//! What users were refused of late, behind `ACL LOG` and `dcache user log`, and how often, for `INFO`.
//!
//! The newest stand first. The same thing again within a minute is counted and not kept again. The log is this node's own: what a script
//! is refused stands at the node where the script ran.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Entries kept unless `acllog-max-len` says otherwise, and the most it may say.
const LENGTH: u64 = 128;
pub(crate) const LENGTH_MAX: u64 = 10_000;

/// Entries among which the same thing is looked for.
const ALIKE_AMONG: usize = 10;

/// The same thing after so many milliseconds is another entry.
const GROUPING_WINDOW_MS: u64 = 60_000;

/// Longest name of a user, a key or a channel that is kept.
const TEXT_BYTES_MAX: usize = 1024;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DenialReason {
    Auth,
    Command,
    Key,
    Channel,
}

impl DenialReason {
    pub const ALL: [DenialReason; 4] =
        [DenialReason::Auth, DenialReason::Command, DenialReason::Key, DenialReason::Channel];

    pub fn name(self) -> &'static str {
        ["auth", "command", "key", "channel"][self as usize]
    }
}

/// Where a request was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DenialContext {
    TopLevel,
    Transaction,
    Script,
}

impl DenialContext {
    pub fn name(self) -> &'static str {
        ["toplevel", "multi", "lua"][self as usize]
    }
}

#[derive(Clone, Debug)]
pub(crate) struct AclLogEntry {
    pub id: u64,
    pub count: u64,
    pub reason: DenialReason,
    pub within: DenialContext,
    /// The command, the key or the channel.
    pub object: Vec<u8>,
    pub user: String,
    /// The client's line of `CLIENT LIST`; of the last one, when it happened several times.
    pub client: String,
    pub created_ms: u64,
    pub updated_ms: u64,
}

#[derive(Debug)]
pub(crate) struct AclLog {
    entries: Mutex<VecDeque<AclLogEntry>>,
    next_id: AtomicU64,
    length_max: AtomicU64,
    counts: [AtomicU64; 4],
}

impl Default for AclLog {
    fn default() -> AclLog {
        AclLog {
            entries: Mutex::default(),
            next_id: AtomicU64::new(0),
            length_max: AtomicU64::new(LENGTH),
            counts: Default::default(),
        }
    }
}

impl AclLog {
    pub fn note(
        &self,
        reason: DenialReason,
        within: DenialContext,
        user: &str,
        object: &[u8],
        client: String,
        now_ms: u64,
    ) {
        self.counts[reason as usize].fetch_add(1, Relaxed);
        let most = usize::try_from(self.length_max()).unwrap_or(usize::MAX);
        let object = &object[..object.len().min(TEXT_BYTES_MAX)];
        let user: String = user.chars().take(TEXT_BYTES_MAX / 4).collect();
        let mut entries = self.entries.lock();
        let is_alike = |entry: &AclLogEntry| {
            (entry.reason, entry.within) == (reason, within)
                && entry.user == user
                && entry.object == object
                && now_ms.abs_diff(entry.updated_ms) <= GROUPING_WINDOW_MS
        };
        let known = entries.iter().take(ALIKE_AMONG).position(is_alike).filter(|_| most > 0);
        if let Some(known) = known.and_then(|at| entries.remove(at)) {
            entries.push_front(AclLogEntry { count: known.count + 1, client, updated_ms: now_ms, ..known });
            return;
        }
        if most > 0 {
            let id = self.next_id.fetch_add(1, Relaxed);
            let (object, created_ms, updated_ms) = (object.to_vec(), now_ms, now_ms);
            entries.push_front(AclLogEntry {
                id,
                count: 1,
                reason,
                within,
                object,
                user,
                client,
                created_ms,
                updated_ms,
            });
        }
        entries.truncate(most);
    }

    /// The newest first.
    pub fn entries(&self, most: usize) -> Vec<AclLogEntry> {
        self.entries.lock().iter().take(most).cloned().collect()
    }

    pub fn clear(&self) {
        self.entries.lock().clear();
    }

    pub fn length_max(&self) -> u64 {
        self.length_max.load(Relaxed)
    }

    /// What is there stays until something is added.
    pub fn set_length_max(&self, length: u64) {
        self.length_max.store(length.min(LENGTH_MAX), Relaxed);
    }

    /// How often since the node's start.
    pub fn count(&self, reason: DenialReason) -> u64 {
        self.counts[reason as usize].load(Relaxed)
    }
}
