//! The log of recent access denials, shown by `ACL LOG` and `dcache user log`, and the denial counters for `INFO`.
//!
//! Entries are ordered newest first. An identical denial within a minute increments the existing entry's count instead
//! of adding an entry. The log is local to each node, so a script's denials are logged on the node that ran the script.

use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The default and the maximum value of `acllog-max-len`.
const LENGTH: u64 = 128;
/// The highest value of `acllog-max-len`.
pub const LENGTH_MAX: u64 = 10_000;

/// Number of recent entries that are searched for an identical denial.
const ALIKE_AMONG: usize = 10;

/// An identical denial gets a new entry if the previous one is older than this.
const GROUPING_WINDOW_MS: u64 = 60_000;

/// Maximum stored length of a user name, key or channel.
const TEXT_BYTES_MAX: usize = 1024;

/// The thing that a user was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialReason {
    /// A login.
    Auth,
    /// A command.
    Command,
    /// A key.
    Key,
    /// A channel.
    Channel,
}

impl DenialReason {
    /// All reasons, in the order of their values.
    pub const ALL: [DenialReason; 4] =
        [DenialReason::Auth, DenialReason::Command, DenialReason::Key, DenialReason::Channel];

    /// Returns the name that `ACL LOG` shows.
    pub fn name(self) -> &'static str {
        ["auth", "command", "key", "channel"][self as usize]
    }
}

/// The context in which a request was denied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DenialContext {
    /// A request of its own.
    TopLevel,
    /// A request in a transaction.
    Transaction,
    /// A call from a script.
    Script,
}

impl DenialContext {
    /// Returns the name that `ACL LOG` shows.
    pub fn name(self) -> &'static str {
        ["toplevel", "multi", "lua"][self as usize]
    }
}

/// An entry of `ACL LOG`, which stands for similar denials.
#[derive(Clone, Debug)]
pub struct AclLogEntry {
    /// A number that increases with each entry.
    pub id: u64,
    /// Number of denials.
    pub count: u64,
    /// The thing that was denied.
    pub reason: DenialReason,
    /// The place of the request.
    pub within: DenialContext,
    /// The denied command, key or channel.
    pub object: Vec<u8>,
    /// The user's name.
    pub user: String,
    /// The `CLIENT LIST` line of the client that was denied most recently.
    pub client: String,
    /// The time of the first denial, in Unix milliseconds.
    pub created_ms: u64,
    /// The time of the latest denial, in Unix milliseconds.
    pub updated_ms: u64,
}

/// The recent denials on this node, for `ACL LOG`.
#[derive(Debug)]
pub struct AclLog {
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
    /// Records that `user` was denied `object`.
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
            let object = object.to_vec();
            entries.push_front(AclLogEntry {
                id,
                count: 1,
                reason,
                within,
                object,
                user,
                client,
                created_ms: now_ms,
                updated_ms: now_ms,
            });
        }

        entries.truncate(most);
    }

    /// Returns up to `most` entries, newest first.
    pub fn entries(&self, most: usize) -> Vec<AclLogEntry> {
        self.entries.lock().iter().take(most).cloned().collect()
    }

    /// Removes all entries.
    pub fn clear(&self) {
        self.entries.lock().clear();
    }

    /// Returns the maximum number of entries.
    pub fn length_max(&self) -> u64 {
        self.length_max.load(Relaxed)
    }

    /// Sets the maximum length. The log is not truncated until the next denial.
    pub fn set_length_max(&self, length: u64) {
        self.length_max.store(length.min(LENGTH_MAX), Relaxed);
    }

    /// Returns the number of denials for `reason` since the node started.
    pub fn count(&self, reason: DenialReason) -> u64 {
        self.counts[reason as usize].load(Relaxed)
    }
}
