//! The Raft metadata log: proposals, committed state and leadership. This crate hides openraft from the rest of the
//! node.
//!
//! [`MetadataLog`] is a handle to a task that runs on the runtime that opened the log. The voters elect a leader. Only
//! the leader accepts proposals, and only while a quorum responds to it. The caller decides which nodes vote, and the
//! [`Transport`] resolves their addresses.
//!
//! ```text
//! propose ──► openraft ──► network.rs ──► Transport ──► another node's `handle`
//!                │
//!                ├── vote_lease.rs     time since a leader was last confirmed, carried in votes
//!                ├── directory.rs      file access
//!                ├── alone.rs          recovery from the permanent loss of a quorum
//!                ├── store.rs          the vote and the entries, in a write-ahead log (wal.rs)
//!                └── state_machine.rs  Metadata and its snapshots ──► committed
//! ```
//!
//! An openraft leader does not step down when it loses its quorum, and followers keep reporting a leader that has
//! gone silent. [`Leadership`] corrects both. openraft also blocks all its work on disk writes, including heartbeats,
//! so a leader whose disk stalls for longer than an election timeout loses its leadership.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

mod alone;
mod directory;
mod election;
pub mod jitter;
mod network;
mod state_machine;
mod store;
mod vote_lease;
mod wal;

pub use alone::vote_alone;
pub use directory::LogDirectory;
pub use network::{Transport, TransportError};
pub use wal::StoreError;

use dcache_cluster::metadata::{ChangeRefused, Command, Metadata};
use dcache_cluster::repair::Members;
use dcache_protocol::{Epoch, FailureTimeout, NodeId};
use dcache_timers as timers;
use election::{Election, LeaderDetector};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, InitializeError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use openraft::type_config::alias;
use openraft::{Config, Instant as _, ReadPolicy, SnapshotPolicy};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use state_machine::StateMachine;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use store::LogStore;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use vote_lease::VoteLease;

type RaftId = u64;
type RaftNode = openraft::EmptyNode;
type Raft = openraft::Raft<TypeConfig, StateMachine>;
type RaftEntry = alias::EntryOf<TypeConfig>;
type LeaderId = alias::CommittedLeaderIdOf<TypeConfig>;
type LogId = alias::LogIdOf<TypeConfig>;
type Vote = alias::VoteOf<TypeConfig>;
type LogMembership = alias::StoredMembershipOf<TypeConfig>;
type LogMetrics = openraft::RaftMetrics<TypeConfig>;
type SnapshotMeta = alias::SnapshotMetaOf<TypeConfig>;

/// A snapshot, whose content is JSON.
type Snapshot = alias::SnapshotOf<TypeConfig, Vec<u8>>;

/// A command and the leader's wall-clock time when it was proposed.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Stamped {
    at_unix_ms: u64,
    command: Command,
}

/// Omits the command, which can be large and contain secrets.
impl fmt::Display for Stamped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a command proposed at {}", self.at_unix_ms)
    }
}

openraft::declare_raft_types!(
    /// The openraft type configuration of the metadata log.
    pub TypeConfig:
        D = Stamped,
        R = Applied,
        NodeId = RaftId,
        Node = RaftNode,
);

/// The result of applying an entry. `None` for Raft's internal entries, which are blank or change the membership.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied(Option<Result<Epoch, ChangeRefused>>);

/// The interval between the leader's heartbeats.
const HEARTBEAT: Duration = Duration::from_millis(200);

/// The amount by which heartbeats are scheduled early, because aligned timers fire up to 64 ms late.
const BEATS_EARLY: Duration = Duration::from_millis(50);

/// The bounds of the election timeout's random part. The timeout is the upper bound plus a random value between the
/// two, so 1.1 to 1.4 s. That is within the lease that a failover must wait for anyway.
///
/// These are the values at the default failure timeout; see `election.rs`.
const ELECTION: (Duration, Duration) = (Duration::from_millis(400), Duration::from_millis(700));

/// The number of entries by which a member may lag and still count as caught up.
const NEARLY_ALL: u64 = 100;

/// The number of entries between snapshots. It is lower in tests, which must write that many.
const SNAPSHOT_INTERVAL: u64 = if cfg!(test) { 20 } else { 500 };

/// The number of entries retained before the newest snapshot, for lagging nodes and for a restart from the previous
/// snapshot.
const ENTRIES_KEPT: u64 = 2 * SNAPSHOT_INTERVAL;

/// Maximum encoded size of a command, which must fit in a peer frame. Forming a cluster of 1000 nodes takes about 1.5
/// MB.
const COMMAND_BYTES_MAX: usize = 4 << 20;

/// The delay before a proposal is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// The options for [`MetadataLog::open`].
pub struct LogOptions {
    /// This node's ID.
    pub id: NodeId,
    /// The log's files.
    pub dir: LogDirectory,
    /// The transport for messages to other nodes.
    pub transport: Arc<dyn Transport>,
    /// A function that returns the current time in Unix milliseconds.
    pub unix_ms: fn() -> u64,
    /// Whether an earlier write to the log failed. If so, the readable part of the log is rewritten when it is opened.
    pub had_write_failure: bool,
    /// The cluster's failure timeout.
    pub failure_timeout: FailureTimeout,
}

/// This node's view of the log's leadership and voters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current leader. `None` if there is none or it has been silent for the failure timeout.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader.
    pub is_me: bool,
    /// The current Raft term.
    pub term: u64,
    /// The nodes that vote.
    pub voters: BTreeSet<NodeId>,
    quorum: bool,
    /// On the leader, the minimum time between the last confirmation of an earlier leader by a majority and this node's
    /// election. `None` if no earlier leader was confirmed.
    pub quiet: Option<Duration>,
    /// The reason why this node's log stopped, if it did. A stopped log takes no further part in Raft until it is
    /// reopened.
    pub stopped: Option<String>,
}

impl Leadership {
    /// Returns `true` if metadata can change, as far as this node knows. On the leader, a quorum must have responded
    /// within the failure timeout. On other nodes, the leader must be in contact.
    pub fn has_quorum(&self) -> bool {
        self.quorum
    }
}

/// An error from opening the log.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// A file could not be accessed or is corrupt.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log starts after the end of the newest readable snapshot.
    #[error(
        "{}: no snapshot covers the entries up to {purged}, where the log starts; move the node's whole \
             data directory away and let it join as a new node",
        dir.display()
    )]
    NoSnapshot {
        /// The log's directory.
        dir: PathBuf,
        /// The index of the last purged entry.
        purged: u64,
    },
    /// openraft failed to start.
    #[error("{0}")]
    Raft(String),
}

/// The reason why a proposal has no result.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader. The proposal is not in the log.
    #[error("this node is not the metadata leader")]
    NotLeader {
        /// The current leader, if known.
        leader: Option<NodeId>,
    },
    /// This node is the leader but has no quorum. The proposal is not in the log.
    #[error("this node is the metadata leader but has no quorum")]
    NoQuorum,
    /// The deadline expired, or the leader changed. The proposal may still be committed later.
    #[error("the change was not committed before the deadline; the outcome is unknown")]
    TimedOut,
    /// The log stopped. The proposal may have been committed just before that.
    #[error("the metadata log stopped: {0}")]
    Stopped(String),
}

/// An error from a membership change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MemberError(String);

/// A handle to this node's metadata log.
#[derive(Clone)]
pub struct MetadataLog {
    id: NodeId,
    raft: Raft,
    committed: watch::Receiver<Arc<Metadata>>,
    leadership: watch::Receiver<Leadership>,
    last_contact: Arc<Mutex<LeaderContact>>,
    vote_lease: Arc<VoteLease>,
    last_responses: LastResponses,
    /// Time of the last heartbeat triggered by a leadership confirmation.
    beaten_at: Arc<Mutex<Instant>>,
    unix_ms: fn() -> u64,
    failure_timeout: FailureTimeout,
    detector: LeaderDetector,
}

/// Time of each member's last response to an append from this node.
type LastResponses = Arc<Mutex<BTreeMap<RaftId, Instant>>>;

/// The last leader that contacted this node, and the time of that contact.
type LeaderContact = Option<(NodeId, Instant)>;

impl MetadataLog {
    /// Opens the log and restores its state from disk. Must be called on the runtime that will run the log.
    pub async fn open(options: LogOptions) -> Result<MetadataLog, OpenError> {
        let LogOptions { id, dir, transport, unix_ms, had_write_failure, failure_timeout } = options;
        let store = LogStore::open(dir.clone())?.awaiting_snapshots();
        if had_write_failure {
            store.rewrite().map_err(StoreError::io(&dir.path("log")))?;
        }
        let state = StateMachine::open(dir.clone())?;
        if let Some(purged) = store.purged().filter(|purged| Some(*purged) > state.applied()) {
            return Err(OpenError::NoSnapshot { dir: dir.path(""), purged: purged.index });
        }

        let stopped = |error: &dyn fmt::Display| OpenError::Raft(error.to_string());
        let config = Arc::new(config(failure_timeout).validate().map_err(|error| stopped(&error))?);

        let committed = state.watch();
        let is_restart = store.has_voted();
        let vote_lease = Arc::new(VoteLease::new(is_restart));
        let last_responses = LastResponses::default();
        let (publisher, leadership) = watch::channel(Leadership::default());
        let network = network::Network {
            transport: transport.clone(),
            vote_lease: vote_lease.clone(),
            last_responses: last_responses.clone(),
            leadership: leadership.clone(),
        };
        let raft = Raft::new(id.0, config, network, store, state).await.map_err(|error| stopped(&error))?;

        let last_contact: Arc<Mutex<LeaderContact>> = Arc::default();
        let detector = LeaderDetector {
            raft: raft.clone(),
            me: id,
            last_contact: last_contact.clone(),
            committed: committed.clone(),
            failure_timeout,
        };
        tokio::spawn(Election { detector: detector.clone(), transport }.run());
        let beaten_at = Arc::new(Mutex::new(Instant::now()));
        tokio::spawn(beat(raft.clone(), beaten_at.clone(), last_contact.clone()));
        follow(&raft, publisher, id, Arc::clone(&last_contact), Arc::clone(&vote_lease), failure_timeout);

        Ok(MetadataLog {
            id,
            raft,
            committed,
            leadership,
            last_contact,
            vote_lease,
            last_responses,
            beaten_at,
            unix_ms,
            failure_timeout,
            detector,
        })
    }

    /// Returns `true` if the log has an entry or a vote.
    pub async fn is_initialized(&self) -> bool {
        self.raft.is_initialized().await.unwrap_or(false)
    }

    /// Initialises the log with `voters`. Does nothing if it is already initialised.
    ///
    /// All nodes that initialise the same log must be given the same voters.
    pub async fn initialize(&self, voters: &[NodeId]) -> Result<(), MemberError> {
        let voters: BTreeSet<RaftId> = voters.iter().map(|node| node.0).collect();
        match self.raft.initialize(voters).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(MemberError(error.to_string())),
        }
    }

    /// Adds `nodes` as learners, which receive the log but do not vote. Must be called on the leader.
    ///
    /// Returns once the change is committed, without waiting for the nodes to catch up.
    pub async fn add_learners(&self, nodes: &BTreeSet<NodeId>) -> Result<(), MemberError> {
        let nodes = nodes.iter().map(|node| (node.0, RaftNode::new())).collect();
        self.change_members(self.raft.change_membership(openraft::ChangeMembers::AddNodes(nodes), true)).await
    }

    /// Removes a learner, so that it no longer receives the log. Must be called on the leader.
    pub async fn dismiss(&self, node: NodeId) -> Result<(), MemberError> {
        let nodes = BTreeSet::from([node.0]);
        self.change_members(self.raft.change_membership(openraft::ChangeMembers::RemoveNodes(nodes), true)).await
    }

    /// Returns the members and their replication status, or `None` if this node is not the leader.
    pub fn members(&self) -> Option<Members> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let reached = metrics.replication?;
        let last = metrics.last_log_index.unwrap_or(0);
        let is_current = |at: &Option<LogId>| at.is_some_and(|at| at.index + NEARLY_ALL >= last);

        let last_responses = self.last_responses.lock().clone();
        let is_silent = |node: &NodeId| {
            let is_responsive =
                last_responses.get(&node.0).is_some_and(|at| at.elapsed() <= self.failure_timeout.raft_silence());
            *node != self.id && !is_responsive
        };

        let known = self.leadership.borrow();
        let all: BTreeSet<NodeId> = metrics.membership_config.nodes().map(|(id, _)| NodeId(*id)).collect();
        Some(Members {
            leader: known.leader,
            voters: known.voters.clone(),
            current: reached.iter().filter(|(_, at)| is_current(at)).map(|(node, _)| NodeId(*node)).collect(),
            silent: all.iter().copied().filter(is_silent).collect(),
            all,
        })
    }

    /// Replaces the set of voters. Former voters become learners.
    ///
    /// Must be called on the leader. New voters must first be added with [`MetadataLog::add_learners`].
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), MemberError> {
        let voters: BTreeSet<RaftId> = voters.iter().map(|node| node.0).collect();
        self.change_members(self.raft.change_membership(voters, true)).await
    }

    async fn change_members<T, E: fmt::Display>(
        &self,
        change: impl Future<Output = Result<T, E>>,
    ) -> Result<(), MemberError> {
        let timeout = self.failure_timeout.raft_membership_change();
        match tokio::time::timeout(timeout, change).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(error)) => Err(MemberError(error.to_string())),
            Err(_) => Err(MemberError(format!(
                "the membership change was not committed within {timeout:?}; the outcome is unknown"
            ))),
        }
    }

    /// Proposes `command` and waits until it is committed and applied. Must be called on the leader.
    ///
    /// Retries until `deadline` while it is unclear whether this node is the leader.
    pub async fn propose(
        &self,
        command: Command,
        deadline: Duration,
    ) -> Result<Result<Epoch, ChangeRefused>, ProposeError> {
        let bytes = serde_json::to_vec(&command).map_err(|error| ProposeError::Stopped(error.to_string()))?.len();
        if bytes > COMMAND_BYTES_MAX {
            let why =
                format!("the change is {bytes} bytes, larger than the metadata log's limit of {COMMAND_BYTES_MAX}");
            return Ok(Err(ChangeRefused::Invalid(why)));
        }

        // The protocol level never decreases, so a command that is allowed now is still allowed when it is applied.
        if let Err(refusal) = self.committed().borrow().check_level(&command) {
            return Ok(Err(refusal));
        }

        let until = Instant::now() + deadline;
        loop {
            self.await_quorum(until).await?;

            let stamped = Stamped { at_unix_ms: (self.unix_ms)(), command: command.clone() };
            let forward = match timeout_at(until, self.raft.client_write(stamped)).await {
                Err(_) => return Err(ProposeError::TimedOut),
                Ok(Ok(response)) => return Ok(response.data.0.unwrap_or(Err(ChangeRefused::NoChange))),
                Ok(Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward)))) => forward,
                // A later leader has replaced the entry here, but another node that has it may still commit it.
                Ok(Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)))) => {
                    return Err(ProposeError::TimedOut);
                }
                Ok(Err(error)) => return Err(ProposeError::Stopped(error.to_string())),
            };

            let known = self.leadership.borrow().clone();
            if !known.is_me {
                // openraft's view is more recent, but it may name a leader that has failed. Use it only if some leader
                // is in contact.
                let leader = known.leader.and(forward.leader_id.map(NodeId)).or(known.leader);
                return Err(ProposeError::NotLeader { leader });
            }

            // This node has just lost its leadership, or has not fully established it yet.
            if Instant::now() + RETRY_INTERVAL >= until {
                return Err(ProposeError::NotLeader { leader: None });
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Waits until this node has a quorum or is not the leader.
    ///
    /// Without a quorum, a proposal would sit in the leader's log with an unknown outcome. Failing before it is
    /// appended gives a definite result.
    async fn await_quorum(&self, until: Instant) -> Result<(), ProposeError> {
        let mut leadership = self.leadership.clone();
        match timeout_at(until, leadership.wait_for(|known| !known.is_me || known.quorum)).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ProposeError::Stopped("it was shut down or its disk failed".into())),
            Err(_) => Err(ProposeError::NoQuorum),
        }
    }

    /// Returns a receiver for the latest applied metadata.
    pub fn committed(&self) -> watch::Receiver<Arc<Metadata>> {
        self.committed.clone()
    }

    /// Returns a receiver for the leadership state. It is notified only of actual changes, and closes when the log
    /// stops.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.leadership.clone()
    }

    /// Returns `true` if this node is the leader and a quorum has responded recently.
    pub fn leads_with_quorum(&self) -> bool {
        let known = self.leadership.borrow();
        known.is_me && known.quorum
    }

    /// Performs a linearizable read: confirms with a quorum that this node is still the leader, then returns metadata
    /// that includes everything committed before the call. Returns `None` if leadership is not confirmed.
    pub async fn as_confirmed_leader(&self) -> Option<Arc<Metadata>> {
        self.vote_lease.begin_confirmation().await;

        // The confirmation is a round of heartbeats.
        *self.beaten_at.lock() = Instant::now();
        let read = LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.failure_timeout.raft_append());
        self.raft.ensure_linearizable(read).await.ok()?;

        Some(self.committed.borrow().clone())
    }

    /// Handles a Raft message from another node and returns the response.
    pub async fn handle(&self, rpc: &[u8]) -> Vec<u8> {
        let (response, leader) = network::respond(&self.raft, self.id, &self.vote_lease, &self.detector, rpc).await;
        if let Some(leader) = leader {
            *self.last_contact.lock() = Some((leader, Instant::now()));
        }
        response
    }

    /// Stops the log. Pending calls fail, and committed entries remain on disk.
    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!("the metadata log did not shut down cleanly: {error}");
        }
    }
}

/// Returns openraft's settings. Its timers are off, because `beat` and `election.rs` replace them, so its intervals
/// only serve as timeouts.
fn config(failure_timeout: FailureTimeout) -> Config {
    let millis = |duration: Duration| duration.as_millis() as u64;

    Config {
        cluster_name: "dcache".into(),
        enable_tick: false,
        enable_elect: false,
        enable_heartbeat: false,
        // A restarted leader would campaign without a pre-vote, and so depose its successor.
        enable_leader_restore: Some(false),
        // The timeout of an append.
        heartbeat_interval: millis(failure_timeout.raft_append()),
        // The timeout of a vote request, which must be the longer of the two.
        election_timeout_min: millis(failure_timeout.raft_append()) + 1,
        // A leader accepts proposals for this long after a quorum has responded.
        election_timeout_max: millis(failure_timeout.raft_silence()),
        install_snapshot_timeout: millis(failure_timeout.raft_snapshot()),
        snapshot_policy: SnapshotPolicy::LogsSinceLast(SNAPSHOT_INTERVAL),
        max_in_snapshot_log_to_keep: ENTRIES_KEPT,
        ..Config::default()
    }
}

/// Triggers heartbeats periodically, unless a leadership confirmation has just sent one.
///
/// Only a leader sends them, but every trigger also makes openraft publish its metrics.
async fn beat(raft: Raft, beaten_at: Arc<Mutex<Instant>>, last_contact: Arc<Mutex<LeaderContact>>) {
    loop {
        let last = *beaten_at.lock();
        let is_led = last_contact.lock().is_some_and(|(_, at)| at.elapsed() < HEARTBEAT);
        let due = match last.elapsed() < HEARTBEAT {
            // Confirmations recur and carry their own heartbeats, so check again later.
            true => timers::after(last, HEARTBEAT * 2),
            // On a follower, the trigger only refreshes the metrics, so it is not urgent.
            false if is_led => timers::unhurried(Instant::now() + HEARTBEAT),
            false => timers::after(Instant::now(), HEARTBEAT - BEATS_EARLY),
        };
        tokio::time::sleep_until(due).await;
        if beaten_at.lock().elapsed() < HEARTBEAT {
            continue;
        }
        if raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

/// Spawns a task that derives [`Leadership`] from openraft's metrics. They are published at every heartbeat interval,
/// so a silent leader is detected.
fn follow(
    raft: &Raft,
    sender: watch::Sender<Leadership>,
    me: NodeId,
    last_contact: Arc<Mutex<LeaderContact>>,
    vote_lease: Arc<VoteLease>,
    timeout: FailureTimeout,
) {
    let mut metrics = raft.metrics();
    let first = leadership(&metrics.borrow_and_update(), me, *last_contact.lock(), timeout);
    sender.send_replace(first);

    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let mut next = leadership(&metrics.borrow_and_update(), me, *last_contact.lock(), timeout);
            if next.is_me {
                let current = sender.borrow();
                let is_elected = !current.is_me || current.term != next.term;
                next.quiet = if is_elected { vote_lease.quiet(next.term) } else { current.quiet };
            }
            sender.send_if_modified(|current| {
                let has_changed = *current != next;
                *current = next;
                has_changed
            });
        }

        let why = match &metrics.borrow_watched().running_state {
            Err(Fatal::Stopped) => None,
            Err(fatal) => Some(fatal.to_string()),
            Ok(()) => Some("its task panicked".into()),
        };
        let stopped = why.clone();
        if let Some(why) = why {
            tracing::error!(
                "the metadata log stopped; this node keeps serving and will vote again once its data directory is writable: {why}"
            );
        }

        sender.send_modify(|last| *last = Leadership { voters: last.voters.clone(), stopped, ..Leadership::default() });
    });
}

fn leadership(metrics: &LogMetrics, me: NodeId, last_contact: LeaderContact, timeout: FailureTimeout) -> Leadership {
    let is_recent = |silence: Duration| silence <= timeout.raft_silence();
    let is_in_contact =
        |leader: &NodeId| last_contact.is_some_and(|(node, at)| node == *leader && is_recent(at.elapsed()));
    let leader = metrics.current_leader.map(NodeId).filter(|leader| *leader == me || is_in_contact(leader));
    let is_me = leader == Some(me);

    Leadership {
        leader,
        is_me,
        term: metrics.current_term,
        voters: metrics.membership_config.voter_ids().map(NodeId).collect(),
        quiet: None,
        stopped: None,
        quorum: if is_me { quorum_silence(metrics).is_some_and(is_recent) } else { leader.is_some() },
    }
}

/// Returns the time since a quorum last responded to this node as its leader, or `None` if none has.
fn quorum_silence(metrics: &LogMetrics) -> Option<Duration> {
    // The only voter is its own quorum, and openraft records no response from it.
    let is_only_voter = metrics.membership_config.voter_ids().eq([metrics.id]);
    if is_only_voter && metrics.state.is_leader() {
        return Some(Duration::ZERO);
    }

    metrics.last_quorum_acked.map(|at| at.elapsed())
}

#[cfg(test)]
mod tests;
