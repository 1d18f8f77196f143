//! Recovery from the permanent loss of a quorum: a surviving node rewrites its log so that it is the only voter.
//!
//! The other survivors follow it like any new leader, and it then promotes some of them to voters.
//!
//! All entries in this node's log are applied, committed or not, because an entry may have been committed without this
//! node learning of it. Entries that only the lost nodes had are lost. If those nodes return, their logs compare as
//! older.

use super::directory::LogDirectory;
use super::state_machine::StateMachine;
use super::store::LogStore;
use super::wal::StoreError;
use super::{LeaderId, LogId, Vote};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::NodeId;
use std::sync::Arc;

/// The amount added to the term and the log index. It exceeds any progress that the lost nodes can have made without
/// this one.
const AHEAD: u64 = 1_000_000;

/// Rewrites the log on `disk` so that `me` is the only voter, and returns the resulting metadata. The log must not be
/// open.
pub fn vote_alone(dir: LogDirectory, me: NodeId) -> Result<Arc<Metadata>, StoreError> {
    let store = LogStore::open(dir.clone())?;
    let state = StateMachine::open(dir.clone())?;
    let entries = store.entries();
    let last = entries.last().map(|entry| entry.log_id).max(state.applied());
    let term = store.vote().map_or(0, |vote| vote.leader_id.term) + AHEAD;
    let at = LogId::new(LeaderId { term, node_id: me.0 }, last.map_or(0, |last| last.index) + AHEAD);
    let failed = |error| StoreError::io(&dir.path(""))(error);
    // Write the snapshot first, because a log that starts after the newest snapshot cannot be opened.
    let metadata = state.write_alone(entries, at, me.0).map_err(failed)?;
    store.begin_after(at, Vote::new(term, me.0)).map_err(failed)?;
    Ok(metadata)
}
