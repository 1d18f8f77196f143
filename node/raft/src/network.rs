//! Raft RPCs: encodes outgoing messages for a [`Transport`] and handles incoming ones.
//!
//! ```text
//! message    `Addressed` as JSON: the recipient, and an append, a vote, a pre-vote or a snapshot's metadata
//!            a snapshot adds a newline and its whole JSON
//! response   `LogResponse` as JSON
//! ```
//!
//! Each message names its recipient, because an address is only a hint. A new node may have taken over the address, and
//! its empty log must not respond on behalf of the old node. Each message also has a deadline, because a lost response
//! would otherwise stall replication to that node forever.

use super::election::LeaderDetector;
use super::state_machine::AppliedState;
use super::vote_lease::VoteLease;
use super::{
    HEARTBEAT, LastResponses, Leadership, LogId, Raft, RaftEntry, RaftId, RaftNode, Snapshot, SnapshotMeta, TypeConfig,
    Vote,
};
use dcache_protocol::NodeId;
use openraft::OptionalSend;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{Fatal, NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The maximum and initial number of entries per append message.
const MAX_BATCH_ENTRIES: usize = 64;
const INITIAL_BATCH_ENTRIES: usize = 8;

/// Maximum size of the entries in one append message. A single larger entry is sent on its own.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// The delay before retrying an unreachable node.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);

/// The minimum interval between two heartbeats to a learner.
const LEARNER_HEARTBEAT_INTERVAL: Duration = HEARTBEAT.checked_div(2).expect("the divisor is not zero");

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
    Vote(VoteRequest<TypeConfig>),
    /// A pre-vote: asks whether the recipient would vote for a candidate whose log ends at `last`. The response is not
    /// binding.
    WouldVote {
        last: Option<LogId>,
    },
    /// A snapshot's metadata. The snapshot's content follows the message.
    Snapshot {
        vote: Vote,
        meta: SnapshotMeta,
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

/// The response to [`LogMessage::Append`].
#[derive(Serialize, Deserialize)]
enum Appended {
    Success,
    /// The recipient lacks the entry that precedes those of the message.
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for Appended {
    fn from(result: AppendResult<TypeConfig>) -> Appended {
        match result {
            Ok(_) => Appended::Success,
            Err(AppendError::Conflict { .. }) => Appended::Conflict,
            Err(AppendError::HigherVote(vote)) => Appended::HigherVote(vote),
        }
    }
}

/// The response to [`LogMessage::Vote`].
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Voted {
    response: VoteResponse<TypeConfig>,
    /// Milliseconds since the voter last confirmed a leader, or `None` if it never has.
    quiet_ms: Option<u64>,
}

#[derive(Clone)]
pub struct Network {
    pub transport: Arc<dyn Transport>,
    pub vote_lease: Arc<VoteLease>,
    pub last_responses: LastResponses,
    pub leadership: watch::Receiver<Leadership>,
}

pub struct RaftConnection {
    network: Network,
    target: NodeId,
    /// The earliest time of the next heartbeat to a learner. `None` if the connection is not for heartbeats.
    next_heartbeat: Option<Instant>,
    /// The current limit on entries per message. It shrinks after each append without a response and grows after each
    /// response. With a fixed limit, a batch that is too slow to send or apply in time would be retried forever.
    batch_size: usize,
    /// Whether the last append with entries is still without a response. openraft may have cancelled it.
    awaits_response: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: RaftId, _node: &RaftNode) -> RaftConnection {
        RaftConnection {
            network: self.clone(),
            target: NodeId(target),
            next_heartbeat: None,
            batch_size: INITIAL_BATCH_ENTRIES,
            awaits_response: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: RaftId, node: &RaftNode) -> RaftConnection {
        RaftConnection { next_heartbeat: Some(Instant::now()), ..self.new_client(target, node).await }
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
) -> Result<T, Unreachable<TypeConfig>> {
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
    ) -> Result<T, Unreachable<TypeConfig>> {
        call(&*self.network.transport, self.target, message, attached, deadline).await
    }

    /// Delays a heartbeat to a learner if it follows the previous one closely.
    ///
    /// openraft sends each leadership confirmation to every member, and a new leader confirms once per round trip. Only
    /// the voters' responses count.
    async fn pace_heartbeat(&mut self) {
        let Some(due) = self.next_heartbeat else { return };

        let is_voter = self.network.leadership.borrow().voters.contains(&self.target);
        if !is_voter && Instant::now() < due {
            tokio::time::sleep_until(due).await;
        }
        self.next_heartbeat = Some(Instant::now() + LEARNER_HEARTBEAT_INTERVAL);
    }
}

impl RaftNetworkV2<TypeConfig> for RaftConnection {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.pace_heartbeat().await;

        let has_entries = !rpc.entries.is_empty();
        if has_entries && std::mem::replace(&mut self.awaits_response, true) {
            self.batch_size = (self.batch_size / 4).max(1);
        }

        cut(&mut rpc.entries, self.batch_size).map_err(|error| RPCError::Network(NetworkError::new(&error)))?;
        let previous = rpc.prev_log_id;
        let last = rpc.entries.last().map(|entry| entry.log_id).or(previous);
        let response = self.call(LogMessage::Append(rpc), b"", option.hard_ttl()).await?;

        if has_entries {
            self.awaits_response = false;
            self.batch_size = (self.batch_size * 2).min(MAX_BATCH_ENTRIES);
        }
        self.network.last_responses.lock().insert(self.target.0, Instant::now());

        match (response, previous) {
            (Appended::Success, _) => Ok(Ok(last)),
            (Appended::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Appended::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Appended::Conflict, None) => Err(Unreachable::from_string("conflict at the start of the log").into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let term = rpc.vote.leader_id.term;
        let voted: Voted = self.call(LogMessage::Vote(rpc), b"", option.hard_ttl()).await?;
        if voted.response.vote_granted {
            self.network.vote_lease.note_vote(term, voted.quiet_ms.map(Duration::from_millis));
        }
        Ok(voted.response)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let message = LogMessage::Snapshot { vote, meta: snapshot.meta };
        tokio::select! {
            closed = cancel => Err(closed.into()),
            response = self.call(message, &snapshot.snapshot, option.hard_ttl()) => Ok(SnapshotResponse::new(response?)),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(UNREACHABLE_PAUSE)))
    }
}

/// Truncates `entries` to fit in one message.
fn cut(entries: &mut Vec<RaftEntry>, most: usize) -> serde_json::Result<()> {
    entries.truncate(most);
    let mut bytes = 0;
    // A single entry is sent regardless of its size, so skip measuring it. Most messages have at most one.
    for index in 0..if entries.len() > 1 { entries.len() } else { 0 } {
        bytes += serde_json::to_vec(&entries[index])?.len();
        if index > 0 && bytes > APPEND_BYTES_MAX {
            entries.truncate(index);
            break;
        }
    }
    Ok(())
}

/// Handles a message from another node. Returns the response, and the sender's ID if the message was accepted as coming
/// from the leader.
pub async fn respond(
    raft: &Raft,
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
            let leader = NodeId(rpc.vote.leader_id.node_id);
            let _hearing = vote_lease.leader_guard().await;
            let response = raft.append_entries(rpc).await.map(Appended::from);
            let is_in_contact = matches!(response, Ok(Appended::Success | Appended::Conflict));
            if is_in_contact {
                vote_lease.note_confirmed();
            }
            (encode_response(response), is_in_contact.then_some(leader))
        }
        LogMessage::Vote(mut rpc) => {
            let Some((_alone, quiet)) = vote_lease.vote().await else {
                return (failed("vote rejected: a leader was confirmed too recently".into()), None);
            };

            // The vote lease has allowed the vote. openraft waives its own lease for a transfer by the current leader.
            rpc.leadership_transfer_from = Some(raft.metrics().borrow_watched().vote);

            let quiet_ms = quiet.map(|quiet| quiet.as_millis() as u64);
            (encode_response(raft.vote(rpc).await.map(|response| Voted { response, quiet_ms })), None)
        }
        LogMessage::WouldVote { last } => {
            let would = detector.would_vote(vote_lease, last);
            (encode_response(Ok::<_, Fatal<TypeConfig>>(would)), None)
        }
        LogMessage::Snapshot { vote, meta } => {
            // Validate the snapshot first. openraft treats a failed installation as a disk failure and stops.
            if let Err(why) = AppliedState::read(attached) {
                return (failed(format!("invalid snapshot: {why}")), None);
            }

            let leader = NodeId(vote.leader_id.node_id);
            let snapshot = Snapshot { meta, snapshot: attached.to_vec() };
            let response = raft.install_full_snapshot(vote, snapshot).await.map(|response| response.vote);
            let is_in_contact = response.as_ref().is_ok_and(|theirs| *theirs == vote);
            (encode_response(response), is_in_contact.then_some(leader))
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
    use openraft::EntryPayload;
    use openraft::testing::log_id;

    fn entry(index: u64, bytes: usize) -> RaftEntry {
        let command = Command::DeleteNamespace { name: "x".repeat(bytes) };
        RaftEntry {
            log_id: log_id::<TypeConfig>(1, 1, index),
            payload: EntryPayload::Normal(super::super::Stamped { at_unix_ms: 0, command }),
        }
    }

    #[test]
    fn batch_is_truncated_but_keeps_one_entry() {
        let cut_to = |sizes: &[usize]| {
            let mut entries: Vec<RaftEntry> =
                sizes.iter().zip(1..).map(|(bytes, index)| entry(index, *bytes)).collect();
            cut(&mut entries, 3).expect("entries serialise to JSON");
            entries.len()
        };
        assert_eq!(cut_to(&[]), 0);
        assert_eq!(cut_to(&[10, 20, 30]), 3);
        assert_eq!(cut_to(&[10, 20, 30, 40]), 3);
        assert_eq!(cut_to(&[3 * APPEND_BYTES_MAX]), 1);
        assert_eq!(cut_to(&[3 * APPEND_BYTES_MAX, 1]), 1);
        assert_eq!(cut_to(&[APPEND_BYTES_MAX / 2, APPEND_BYTES_MAX / 3, APPEND_BYTES_MAX / 3]), 2);
    }
}
