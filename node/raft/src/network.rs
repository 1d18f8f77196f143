//! Raft RPCs: encodes outgoing messages for a [`Transport`] and handles incoming ones.
//!
//! ```text
//! message    `Addressed` as JSON: the recipient, and an append, a vote, a pre-vote or a snapshot's metadata
//!            a snapshot adds a newline and its whole JSON (openraft would send chunks as arrays of numbers)
//! response   `LogResponse` as JSON
//! ```
//!
//! Each message names its recipient, because an address is only a hint. A new node may have taken over the address, and
//! its empty log must not respond on behalf of the old node. Each message also has a deadline, because a lost response
//! would otherwise stall replication to that node forever.

use super::election::LeaderDetector;
use super::state_machine::AppliedState;
use super::vote_lease::VoteLease;
use super::{LastResponses, LogId, RaftEntry, RaftId, RaftNode, TypeConfig, Vote};
use dcache_protocol::NodeId;
use openraft::error::{
    Fatal, InstallSnapshotError, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse, SnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Raft, Snapshot, SnapshotMeta};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::io::Cursor;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum and initial number of entries per append message.
const MAX_BATCH_ENTRIES: usize = 64;
const INITIAL_BATCH_ENTRIES: usize = 8;

/// Maximum size of the entries in one append message. A single larger entry is sent on its own.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// The delay before retrying an unreachable node.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);

/// A request-response transport for Raft messages. Messages and responses are UTF-8.
pub trait Transport: Send + Sync + 'static {
    /// Sends `rpc` to the node `to` and returns its response. Fails if there is none within `deadline`.
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>>;
}

/// An error from a [`Transport`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct TransportError {
    /// The reason why there is no response.
    pub why: String,
}

#[derive(Serialize, Deserialize)]
struct Addressed {
    to: NodeId,
    message: LogMessage,
}

/// A Raft message from one node to another.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum LogMessage {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<RaftId>),
    /// A pre-vote: asks whether the recipient would vote for a candidate whose log ends at `last`. The response is not
    /// binding.
    WouldVote {
        last: Option<LogId>,
    },
    /// A snapshot's metadata. The snapshot's content follows the message.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta<RaftId, RaftNode>,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum LogResponse<T> {
    #[serde(rename = "answered")]
    Success(T),
    /// The recipient rejected the message.
    Failed(String),
}

/// The response to [`LogMessage::Vote`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Voted {
    response: VoteResponse<RaftId>,
    /// Milliseconds since the voter last confirmed a leader, or `None` if it never has.
    quiet_ms: Option<u64>,
}

pub struct Network {
    pub transport: Arc<dyn Transport>,
    pub vote_lease: Arc<VoteLease>,
    pub last_responses: LastResponses,
}

pub struct RaftConnection {
    transport: Arc<dyn Transport>,
    vote_lease: Arc<VoteLease>,
    last_responses: LastResponses,
    target: NodeId,
    /// The current limit on entries per message. It shrinks after each append without a response and grows after each
    /// response. With a fixed limit, a batch that is too slow to send or apply in time would be retried forever.
    batch_size: usize,
    /// Whether the last append with entries is still without a response. openraft may have cancelled it.
    awaits_response: bool,
    /// Whether the target has rejected a probe, so that it needs entries from earlier terms.
    is_behind: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: RaftId, _node: &RaftNode) -> RaftConnection {
        RaftConnection {
            transport: self.transport.clone(),
            vote_lease: self.vote_lease.clone(),
            last_responses: self.last_responses.clone(),
            target: NodeId(target),
            batch_size: INITIAL_BATCH_ENTRIES,
            awaits_response: false,
            is_behind: false,
        }
    }
}

/// Sends `message` followed by `attached`. Every failure is reported as `Unreachable`, so that openraft backs off and
/// retries.
pub(super) async fn call<T: DeserializeOwned>(
    transport: &dyn Transport,
    to: NodeId,
    message: LogMessage,
    attached: &[u8],
    deadline: Duration,
) -> Result<T, Unreachable> {
    let unreachable = |why: String| Unreachable::new(&TransportError { why });
    let mut rpc = serde_json::to_vec(&Addressed { to, message }).map_err(|error| unreachable(error.to_string()))?;
    if !attached.is_empty() {
        rpc.push(b'\n');
        rpc.extend_from_slice(attached);
    }

    let response = transport.call(to, rpc, deadline).await.map_err(|error| Unreachable::new(&error))?;
    match serde_json::from_slice(&response) {
        Ok(LogResponse::Success(response)) => Ok(response),
        Ok(LogResponse::Failed(why)) => Err(unreachable(why)),
        Err(error) => Err(unreachable(format!("invalid response: {error}"))),
    }
}

impl RaftConnection {
    async fn call<T: DeserializeOwned>(
        &self,
        message: LogMessage,
        attached: &[u8],
        deadline: Duration,
    ) -> Result<T, Unreachable> {
        call(&*self.transport, self.target, message, attached, deadline).await
    }

    /// Checks with an empty append whether the target already has the entries of `rpc` that earlier leaders wrote. If
    /// so, returns the ID of the last one: by Raft's log matching property, the logs are equal up to there.
    ///
    /// A new openraft leader starts in the middle of its log, and would otherwise resend half of it to every node.
    async fn probe(
        &mut self,
        rpc: &AppendEntriesRequest<TypeConfig>,
        deadline: Duration,
    ) -> Result<Option<LogId>, Unreachable> {
        let old = rpc.entries.partition_point(|entry| entry.log_id.leader_id.term < rpc.vote.leader_id.term);
        // A probe saves no round trip if the entries fit in the first batch.
        if self.is_behind || old <= INITIAL_BATCH_ENTRIES {
            return Ok(None);
        }

        let last = rpc.entries[old - 1].log_id;
        let probe = AppendEntriesRequest { prev_log_id: Some(last), entries: Vec::new(), ..*rpc };
        let response: AppendEntriesResponse<RaftId> = self.call(LogMessage::Append(probe), b"", deadline).await?;

        self.last_responses.lock().insert(self.target.0, Instant::now());
        self.is_behind = !response.is_success();
        Ok(response.is_success().then_some(last))
    }
}

impl RaftNetwork<TypeConfig> for RaftConnection {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftId>, RPCError<RaftId, RaftNode, RaftError<RaftId>>> {
        if let Some(last) = self.probe(&rpc, option.hard_ttl()).await? {
            return Ok(AppendEntriesResponse::PartialSuccess(Some(last)));
        }

        let has_entries = !rpc.entries.is_empty();
        if has_entries && std::mem::replace(&mut self.awaits_response, true) {
            self.batch_size = (self.batch_size / 4).max(1);
        }

        let sent =
            cut(&mut rpc.entries, self.batch_size).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let response = self.call(LogMessage::Append(rpc), b"", option.hard_ttl()).await?;

        if has_entries {
            self.awaits_response = false;
            self.batch_size = (self.batch_size * 2).min(MAX_BATCH_ENTRIES);
        }
        self.last_responses.lock().insert(self.target.0, Instant::now());

        Ok(match (response, sent) {
            (AppendEntriesResponse::Success, Some(last)) => AppendEntriesResponse::PartialSuccess(Some(last)),
            (response, _) => response,
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<RaftId>,
        option: RPCOption,
    ) -> Result<VoteResponse<RaftId>, RPCError<RaftId, RaftNode, RaftError<RaftId>>> {
        let term = rpc.vote.leader_id.term;
        let voted: Voted = self.call(LogMessage::Vote(rpc), b"", option.hard_ttl()).await?;
        if voted.response.vote_granted {
            self.vote_lease.note_vote(term, voted.quiet_ms.map(Duration::from_millis));
        }
        Ok(voted.response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<RaftId>, StreamingError<TypeConfig, Fatal<RaftId>>> {
        let message = LogMessage::Snapshot { vote, meta: snapshot.meta };
        let json = snapshot.snapshot.into_inner();
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = self.call(message, &json, option.hard_ttl()) => Ok(SnapshotResponse::new(response?)),
        }
    }

    /// Never called, because snapshots are sent in one piece by `full_snapshot`.
    async fn install_snapshot(
        &mut self,
        _rpc: InstallSnapshotRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<InstallSnapshotResponse<RaftId>, RPCError<RaftId, RaftNode, RaftError<RaftId, InstallSnapshotError>>>
    {
        let why = "snapshots are not sent in chunks".into();
        Err(RPCError::Network(NetworkError::new(&TransportError { why })))
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE))
    }
}

/// Truncates `entries` to fit in one message. If any were removed, returns the ID of the last remaining entry.
fn cut(entries: &mut Vec<RaftEntry>, most: usize) -> serde_json::Result<Option<LogId>> {
    let is_cut = entries.len() > most;
    entries.truncate(most);
    let mut bytes = 0;
    // A single entry is sent regardless of its size, so skip measuring it. Most messages have at most one.
    for index in 0..if entries.len() > 1 { entries.len() } else { 0 } {
        bytes += serde_json::to_vec(&entries[index])?.len();
        if index > 0 && bytes > APPEND_BYTES_MAX {
            entries.truncate(index);
            return Ok(Some(entries[index - 1].log_id));
        }
    }
    Ok(entries.last().filter(|_| is_cut).map(|entry| entry.log_id))
}

/// Handles a message from another node. Returns the response, and the sender's ID if the message was accepted as coming
/// from the leader.
pub async fn respond(
    raft: &Raft<TypeConfig>,
    me: NodeId,
    vote_lease: &VoteLease,
    detector: &LeaderDetector,
    rpc: &[u8],
) -> (Vec<u8>, Option<NodeId>) {
    let (head, attached) = match rpc.iter().position(|byte| *byte == b'\n') {
        Some(end) => (&rpc[..end], &rpc[end + 1..]),
        None => (rpc, &b""[..]),
    };
    let message = match serde_json::from_slice(head) {
        Ok(Addressed { to, message }) if to == me => message,
        Ok(Addressed { to, .. }) => return (failed(format!("this is node {me}, not {to}")), None),
        Err(error) => return (failed(format!("invalid metadata log message: {error}")), None),
    };

    match message {
        LogMessage::Append(rpc) => {
            let leader = rpc.vote.leader_id().voted_for().map(NodeId);
            let _hearing = vote_lease.leader_guard().await;
            let response = raft.append_entries(rpc).await;
            let is_in_contact =
                matches!(&response, Ok(response) if !matches!(response, AppendEntriesResponse::HigherVote(_)));
            if is_in_contact {
                vote_lease.note_confirmed();
            }
            (encode_response(response), leader.filter(|_| is_in_contact))
        }
        LogMessage::Vote(rpc) => {
            let Some((_alone, quiet)) = vote_lease.vote().await else {
                return (failed("vote rejected: a leader was confirmed too recently".into()), None);
            };
            let quiet_ms = quiet.map(|quiet| quiet.as_millis() as u64);
            (encode_response(raft.vote(rpc).await.map(|response| Voted { response, quiet_ms })), None)
        }
        LogMessage::WouldVote { last } => {
            let would = detector.would_vote(vote_lease, last);
            (encode_response(Ok::<_, Fatal<RaftId>>(would)), None)
        }
        LogMessage::Snapshot { vote, meta } => {
            // Validate the snapshot first. openraft treats a failed installation as a disk failure and stops.
            if let Err(why) = AppliedState::read(attached) {
                return (failed(format!("invalid snapshot: {why}")), None);
            }

            let leader = vote.leader_id().voted_for().map(NodeId);
            let snapshot = Snapshot { meta, snapshot: Box::new(Cursor::new(attached.to_vec())) };
            let response = raft.install_full_snapshot(vote, snapshot).await.map(|response| response.vote);
            let is_in_contact = response.as_ref().is_ok_and(|theirs| *theirs == vote);
            (encode_response(response), leader.filter(|_| is_in_contact))
        }
    }
}

fn encode_response<T: Serialize>(response: Result<T, impl std::fmt::Display>) -> Vec<u8> {
    match response {
        Ok(response) => serde_json::to_vec(&LogResponse::Success(response)).expect("responses have only string keys"),
        Err(error) => failed(error.to_string()),
    }
}

fn failed(why: String) -> Vec<u8> {
    serde_json::to_vec(&LogResponse::<()>::Failed(why)).expect("a string serialises to JSON")
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_cluster::metadata::Command;
    use openraft::{CommittedLeaderId, EntryPayload};

    fn entry(index: u64, bytes: usize) -> RaftEntry {
        let command = Command::DeleteNamespace { name: "x".repeat(bytes) };
        RaftEntry {
            log_id: LogId::new(CommittedLeaderId::new(1, 1), index),
            payload: EntryPayload::Normal(super::super::Stamped { at_unix_ms: 0, command }),
        }
    }

    #[test]
    fn batch_is_truncated_but_keeps_one_entry() {
        let cut_to = |sizes: &[usize]| {
            let mut entries: Vec<RaftEntry> =
                sizes.iter().zip(1..).map(|(bytes, index)| entry(index, *bytes)).collect();
            let last = cut(&mut entries, 3).expect("entries serialise to JSON");
            (entries.len(), last.map(|id| id.index))
        };
        assert_eq!(cut_to(&[]), (0, None));
        assert_eq!(cut_to(&[10, 20, 30]), (3, None));
        assert_eq!(cut_to(&[10, 20, 30, 40]), (3, Some(3)));
        assert_eq!(cut_to(&[3 * APPEND_BYTES_MAX]), (1, None));
        assert_eq!(cut_to(&[3 * APPEND_BYTES_MAX, 1]), (1, Some(1)));
        assert_eq!(cut_to(&[APPEND_BYTES_MAX / 2, APPEND_BYTES_MAX / 3, APPEND_BYTES_MAX / 3]), (2, Some(2)));
    }
}
