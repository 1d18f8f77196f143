//! Holds replies until their log entries are committed, so that a strong namespace never exposes a result that a
//! failover could undo.

use super::Replication;
use super::disk_writes::{DISK, NOT_ON_DISK};
use super::write_log::LOG;
use dcache_protocol::PartitionId;
use dcache_state::clients::Wake;
use dcache_state::clients::wire_format::WireFormat;
use dcache_state::monitoring::held::HeldRequest;

/// The partition ID in a wait for keyspace events to reach other nodes. No real partition has it.
pub(super) const EVENTS: PartitionId = PartitionId(u16::MAX - 2);

/// A reply's dependency on a log entry, which must be committed before the reply is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitWait {
    /// The partition whose log contains the entry.
    pub partition: PartitionId,
    /// The term in which the entry was recorded or read.
    pub term: u64,
    /// The entry's sequence number.
    pub seq: u64,
    /// The offset at which the reply starts in its output buffer.
    pub start: usize,
    /// The offset at which the reply ends (exclusive).
    pub end: usize,
    /// `true` if the request only read data and changed nothing.
    pub is_read: bool,
    /// `true` if the connection must close, instead of sending an error, if the entry is not confirmed.
    pub hangs_up: bool,
}

impl CommitWait {
    /// Returns whether the reply only waits for its keyspace events. Such a wait cannot fail.
    pub fn is_for_events(&self) -> bool {
        self.partition == EVENTS
    }
}

impl Replication {
    /// Returns a wait for the keyspace events that have been published so far, if other nodes lack some.
    #[inline]
    pub fn wait_for_events(&self) -> Option<CommitWait> {
        let seq = self.events.deliveries.pending()?;
        Some(CommitWait { partition: EVENTS, term: 0, seq, start: 0, end: 0, is_read: false, hangs_up: false })
    }
}

/// The state of a [`CommitWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitState {
    /// The entry is committed.
    Ready,
    /// The reply must wait until this sequence number is committed.
    Waiting(u64),
    /// The term ended before the entry was committed. This node cannot know whether the entry survived.
    Lost,
}

/// The error that replaces a write's reply if the write cannot be confirmed.
pub const NOT_CONFIRMED: &[u8] =
    b"-TIMEOUT the write is not confirmed by all in-sync replicas: it may have been applied or may still be \
         applied\r\n";
/// The error that replaces a read's reply if the value cannot be confirmed.
pub const NOT_CONFIRMED_READ: &[u8] =
    b"-TIMEOUT the value is not confirmed by all in-sync replicas: nothing was changed, retry the read\r\n";

/// The variants of those two errors for a write that waits for the write log.
const NOT_IN_LOG: &[u8] =
    b"-TIMEOUT the write log is not responding or cannot be written: the command took effect in memory, but a restart \
      may undo it\r\n";
const NOT_IN_LOG_READ: &[u8] =
    b"-TIMEOUT the value is not in the write log yet: nothing was changed, retry the read\r\n";

/// A buffer of replies, in request order, that is held until their log entries are committed.
pub struct HeldReplies {
    /// The encoded replies.
    pub bytes: Vec<u8>,
    commit_waits: Vec<CommitWait>,
    /// Number of leading `commit_waits` that are resolved.
    settled: usize,
    /// Called when `awaited` is committed or lost. Initially `awaited` is the last wait, because all others are usually
    /// committed by then.
    wake: Wake,
    awaited: Option<CommitWait>,
    requests: Vec<HeldRequest>,
    is_cut: bool,
}

impl std::fmt::Debug for HeldReplies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HeldReplies")
            .field("commit_waits", &self.commit_waits)
            .field("settled", &self.settled)
            .finish_non_exhaustive()
    }
}

impl HeldReplies {
    /// Holds the replies in `bytes`. `wake` is called whenever the result of [`HeldReplies::settle`] may have changed.
    pub fn new(
        bytes: Vec<u8>,
        mut commit_waits: Vec<CommitWait>,
        replication: &Replication,
        wake: &Wake,
    ) -> HeldReplies {
        replication.write_log.extend(&mut commit_waits);

        let awaited = commit_waits.last().copied();
        if let Some(wait) = &awaited {
            replication.wait_for(wait, wake.clone());
        }

        HeldReplies {
            bytes,
            commit_waits,
            settled: 0,
            wake: wake.clone(),
            awaited,
            requests: Vec::new(),
            is_cut: false,
        }
    }

    /// Attaches the requests that these replies belong to.
    pub fn of(self, requests: Vec<HeldRequest>) -> HeldReplies {
        HeldReplies { requests, ..self }
    }

    /// Takes the attached requests, to pass to `Node::on_requests_completed` once the replies are released.
    pub fn take_requests(&mut self) -> Vec<HeldRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Returns `true` if `bytes` ends before a reply that was not confirmed ([`CommitWait::hangs_up`]). The connection
    /// must close after sending them.
    pub fn is_cut(&self) -> bool {
        self.is_cut
    }

    /// Returns `true` if all replies can be sent. A reply whose entry was lost is replaced by a `TIMEOUT` error.
    pub fn settle(&mut self, replication: &Replication) -> bool {
        while let Some(wait) = self.commit_waits.get(self.settled).copied() {
            match replication.commit_state(&wait) {
                CommitState::Waiting(_) => {
                    self.wait_for(wait, replication);
                    return false;
                }
                CommitState::Ready => self.settled += 1,
                CommitState::Lost => self.replace(wait),
            }
        }
        true
    }

    /// Ensures that a wakeup is registered while `wait` is unresolved.
    fn wait_for(&mut self, wait: CommitWait, replication: &Replication) {
        let is_awaited = |awaited: &CommitWait| matches!(replication.commit_state(awaited), CommitState::Waiting(_));
        if !self.awaited.as_ref().is_some_and(is_awaited) {
            self.awaited = Some(wait);
            replication.wait_for(&wait, self.wake.clone());
        }
    }

    /// Replaces all unresolved replies with a `TIMEOUT` error. Called when the wait has taken too long.
    pub fn give_up(&mut self) {
        while let Some(wait) = self.commit_waits.get(self.settled).copied() {
            if wait.is_for_events() { self.settled += 1 } else { self.replace(wait) }
        }
    }

    fn replace(&mut self, wait: CommitWait) {
        let text = match wait {
            CommitWait { partition: DISK, .. } => NOT_ON_DISK,
            CommitWait { partition: LOG, is_read: true, .. } => NOT_IN_LOG_READ,
            CommitWait { partition: LOG, .. } => NOT_IN_LOG,
            CommitWait { is_read: true, .. } => NOT_CONFIRMED_READ,
            CommitWait { .. } => NOT_CONFIRMED,
        };
        // A memcached request is always held on its own. Its reply is empty if the request is quiet.
        let format = self.requests.first().map_or(WireFormat::Resp, |request| request.format);
        let error = if format.fails_as_miss() { Vec::new() } else { format.error(text[1..].trim_ascii_end()) };
        self.bytes.splice(wait.start..wait.end, error.iter().copied());
        let shift = |at: usize| (at + error.len()).wrapping_sub(wait.end - wait.start);
        let is_memcached = format != WireFormat::Resp;
        for request in self.requests.iter_mut().filter(|request| is_memcached || request.replies.end > wait.start) {
            if request.replies.start <= wait.start {
                request.unconfirmed = (text, request.unconfirmed.1 + 1);
            } else {
                request.replies.start = shift(request.replies.start);
            }
            request.replies.end = shift(request.replies.end);
        }

        // A disk that is late leaves no doubt that the command has taken effect.
        if wait.hangs_up && wait.partition != DISK && wait.partition != LOG {
            self.bytes.truncate(wait.start);
            self.commit_waits.truncate(self.settled);
            self.is_cut = true;
            return;
        }

        // A reply may wait for several entries, but must be replaced only once.
        let rest = self.commit_waits[self.settled..].iter().filter(|other| other.start != wait.start);
        let rest: Vec<CommitWait> =
            rest.map(|other| CommitWait { start: shift(other.start), end: shift(other.end), ..*other }).collect();
        self.commit_waits.truncate(self.settled);
        self.commit_waits.extend(rest);
    }
}
