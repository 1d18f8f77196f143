//! The log's messages to other nodes, each with a deadline, and its answers to theirs. What carries them is a [`Transport`].
//!
//! ```text
//! message   JSON of an Envelope: whom it is for, and an append, a vote, a question before one, or a snapshot's description
//!           snapshots: a line break and the snapshot's own JSON, whole (openraft would send chunks as lists of numbers)
//! answer    JSON of an Answer
//! ```
//!
//! A message names the node it is for, because an address is only a hint: behind it there may be a new node by now, whose
//! empty log must not answer for the one that was there before. An unanswered message without a deadline would wedge
//! replication to that node for good.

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

/// Entries in one message at most, and in the first ones to a member.
const MAX_BATCH_ENTRIES: usize = 64;
const INITIAL_BATCH_ENTRIES: usize = 8;

/// Entries sent in one message have at most this many bytes, or are one.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Pause after a node could not be reached.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);

/// Carries one message to a node and brings its answer back, within a deadline. Messages and answers are UTF-8.
pub trait Transport: Send + Sync + 'static {
    fn call(
        &self,
        to: NodeId,
        rpc: Vec<u8>,
        deadline: Duration,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<u8>, TransportError>> + Send>>;
}

/// Why a message has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct TransportError {
    pub why: String,
}

#[derive(Serialize, Deserialize)]
struct Addressed {
    to: NodeId,
    message: LogMessage,
}

/// Every message one node's log sends to another's.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum LogMessage {
    Append(AppendEntriesRequest<TypeConfig>),
    Vote(VoteRequest<RaftId>),
    /// Would the node vote for one whose log ends there? It promises nothing.
    WouldVote {
        last: Option<LogId>,
    },
    /// The snapshot itself follows.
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
    /// The log there did not take the message.
    Failed(String),
}

/// The answer to [`LogMessage::Vote`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Voted {
    response: VoteResponse<RaftId>,
    /// So long ago the voter last confirmed a leader; none: never.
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
    /// Entries that one message takes: what the member cannot take in time, here or there, would be sent again and again. Fewer
    /// after each message without an answer, more after each with one.
    batch_size: usize,
    /// The last message with entries has no answer; openraft may have given it up.
    awaits_response: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: RaftId, _node: &RaftNode) -> RaftConnection {
        let (transport, vote_lease, last_responses) =
            (self.transport.clone(), self.vote_lease.clone(), self.last_responses.clone());
        RaftConnection {
            transport,
            vote_lease,
            last_responses,
            target: NodeId(target),
            batch_size: INITIAL_BATCH_ENTRIES,
            awaits_response: false,
        }
    }
}

/// Sends a message and what follows it. Every failure is the node's being out of reach: openraft pauses, then tries again.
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
        Err(error) => Err(unreachable(format!("the answer cannot be read: {error}"))),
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
}

impl RaftNetwork<TypeConfig> for RaftConnection {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<RaftId>, RPCError<RaftId, RaftNode, RaftError<RaftId>>> {
        let has_entries = !rpc.entries.is_empty();
        if has_entries && std::mem::replace(&mut self.awaits_response, true) {
            self.batch_size = (self.batch_size / 4).max(1);
        }
        let sent =
            cut(&mut rpc.entries, self.batch_size).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let response = self.call(LogMessage::Append(rpc), b"", option.hard_ttl()).await?;
        if has_entries {
            (self.awaits_response, self.batch_size) = (false, (self.batch_size * 2).min(MAX_BATCH_ENTRIES));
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

    /// Never called: snapshots go whole, through `full_snapshot`.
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

/// Leaves only as many entries as one message takes; gives the last one left when others were cut off.
fn cut(entries: &mut Vec<RaftEntry>, most: usize) -> serde_json::Result<Option<LogId>> {
    let is_cut = entries.len() > most;
    entries.truncate(most);
    let mut bytes = 0;
    // One goes alone, whatever its size; most messages have one or none.
    for index in 0..if entries.len() > 1 { entries.len() } else { 0 } {
        bytes += serde_json::to_vec(&entries[index])?.len();
        if index > 0 && bytes > APPEND_BYTES_MAX {
            entries.truncate(index);
            return Ok(Some(entries[index - 1].log_id));
        }
    }
    Ok(entries.last().filter(|_| is_cut).map(|entry| entry.log_id))
}

/// Answers another node's message to `me`. Gives the answer and, when it was the leader who spoke and was heard, who that is.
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
        Err(error) => return (failed(format!("not a message of the metadata log: {error}")), None),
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
                return (failed("a leader was confirmed too short a time ago".into()), None);
            };
            let quiet_ms = quiet.map(|quiet| quiet.as_millis() as u64);
            (encode_response(raft.vote(rpc).await.map(|response| Voted { response, quiet_ms })), None)
        }
        LogMessage::WouldVote { last } => {
            let would = detector.would_vote(vote_lease, last);
            (encode_response(Ok::<_, Fatal<RaftId>>(would)), None)
        }
        LogMessage::Snapshot { vote, meta } => {
            // openraft takes a snapshot that cannot be installed for a broken disk, and stops; so it is looked at before.
            if let Err(why) = AppliedState::read(attached) {
                return (failed(format!("the snapshot cannot be used: {why}")), None);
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
        Ok(response) => serde_json::to_vec(&LogResponse::Success(response)).expect("answers have only string keys"),
        Err(error) => failed(error.to_string()),
    }
}

fn failed(why: String) -> Vec<u8> {
    serde_json::to_vec(&LogResponse::<()>::Failed(why)).expect("a string is JSON")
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
    fn messages_are_cut_to_size_but_one_entry_always_goes() {
        let cut_to = |sizes: &[usize]| {
            let mut entries: Vec<RaftEntry> =
                sizes.iter().zip(1..).map(|(bytes, index)| entry(index, *bytes)).collect();
            let last = cut(&mut entries, 3).expect("entries are JSON");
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
