//! What a reply waits for: in a strong namespace nothing is told that could turn out not to be so.

use super::Replication;
use crate::clients::Wake;
use crate::monitoring::held::HeldRequest;
use dcache_protocol::PartitionId;

/// A reply that may not go out before an entry of a partition's log is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CommitWait {
    pub partition: PartitionId,
    /// The term it was recorded in.
    pub term: u64,
    pub seq: u64,
    /// Where the reply is in the buffer it was written to.
    pub start: usize,
    pub end: usize,
    /// The reply tells what was read, and changed nothing.
    pub is_read: bool,
}

/// How it stands with a [`CommitWait`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitState {
    /// It is committed.
    Ready,
    /// Until this seq is committed.
    Waiting(u64),
    /// Another term began before; whether it happened is not known here.
    Lost,
}

/// What a client is told in place of a reply that cannot be confirmed: of a write, and of a read.
pub const NOT_CONFIRMED: &[u8] =
    b"-TIMEOUT the write is not confirmed by all copies in sync: it may have happened or may still happen\r\n";
pub const NOT_CONFIRMED_READ: &[u8] =
    b"-TIMEOUT the value is not confirmed by all copies in sync: nothing was changed, read it again\r\n";

/// Replies in a buffer that wait, in order.
pub struct HeldReplies {
    pub bytes: Vec<u8>,
    commit_waits: Vec<CommitWait>,
    /// How many of the holds are settled, from the first on.
    settled: usize,
    /// Called when it stands otherwise with `awaited`, which is the last hold at first: mostly all are ready then.
    wake: Wake,
    awaited: Option<CommitWait>,
    requests: Vec<HeldRequest>,
}

impl std::fmt::Debug for HeldReplies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Held")
            .field("holds", &self.commit_waits)
            .field("settled", &self.settled)
            .finish_non_exhaustive()
    }
}

impl HeldReplies {
    /// `wake` is called whenever [`HeldReplies::settle`] may have another answer.
    pub fn new(bytes: Vec<u8>, commit_waits: Vec<CommitWait>, replication: &Replication, wake: &Wake) -> HeldReplies {
        let awaited = commit_waits.last().copied();
        awaited.iter().for_each(|wait| replication.wait_for(wait, wake.clone()));
        HeldReplies { bytes, commit_waits, settled: 0, wake: wake.clone(), awaited, requests: Vec::new() }
    }

    /// Also keeps the requests that are answered by these replies.
    pub fn of(self, requests: Vec<HeldRequest>) -> HeldReplies {
        HeldReplies { requests, ..self }
    }

    /// The requests, for [`crate::Node::completed`] once the replies may go.
    pub fn take_requests(&mut self) -> Vec<HeldRequest> {
        std::mem::take(&mut self.requests)
    }

    /// Whether every reply may go out. Those that never will are replaced by what is known of them.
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

    /// Makes sure to be woken about a hold that is not settled.
    fn wait_for(&mut self, wait: CommitWait, replication: &Replication) {
        let is_awaited = |awaited: &CommitWait| matches!(replication.commit_state(awaited), CommitState::Waiting(_));
        if !self.awaited.as_ref().is_some_and(is_awaited) {
            self.awaited = Some(wait);
            replication.wait_for(&wait, self.wake.clone());
        }
    }

    /// It took too long: what is not confirmed now is said to be so.
    pub fn give_up(&mut self) {
        while let Some(wait) = self.commit_waits.get(self.settled).copied() {
            self.replace(wait);
        }
    }

    fn replace(&mut self, wait: CommitWait) {
        let text = if wait.is_read { NOT_CONFIRMED_READ } else { NOT_CONFIRMED };
        self.bytes.splice(wait.start..wait.end, text.iter().copied());
        let shift = |at: usize| (at + text.len()).wrapping_sub(wait.end - wait.start);
        for request in self.requests.iter_mut().filter(|request| request.replies.end > wait.start) {
            if request.replies.start <= wait.start {
                request.unconfirmed = (text, request.unconfirmed.1 + 1);
            } else {
                request.replies.start = shift(request.replies.start);
            }
            request.replies.end = shift(request.replies.end);
        }
        // One reply may wait for several entries; it is replaced once.
        let rest = self.commit_waits[self.settled..].iter().filter(|other| other.start != wait.start);
        let rest: Vec<CommitWait> =
            rest.map(|other| CommitWait { start: shift(other.start), end: shift(other.end), ..*other }).collect();
        self.commit_waits.truncate(self.settled);
        self.commit_waits.extend(rest);
    }
}
