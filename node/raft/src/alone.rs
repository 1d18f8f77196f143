//! Going on after a majority of the voters is gone for good: the node that is left rewrites its log so that it votes alone. The
//! other nodes that are left follow it as they follow any new leader, and the leader has some of them vote again.
//!
//! Whatever this node's log has counts, agreed on or not: a change that was agreed on may stand there without this node having
//! heard of that. What only the lost nodes had is lost with them. Should they come back after all, their log is the older one.

use super::disk::Disk;
use super::state_machine::StateMachine;
use super::store::LogStore;
use super::wal::StoreError;
use super::{LogId, Vote};
use dcache_cluster::metadata::Metadata;
use dcache_protocol::NodeId;
use openraft::CommittedLeaderId;
use std::sync::Arc;

/// More elections, and more entries, than lost nodes can have had without this one.
const AHEAD: u64 = 1_000_000;

/// Rewrites the log of a node whose log is not open. Returns what it begins with.
pub fn vote_alone(disk: Arc<dyn Disk>, me: NodeId) -> Result<Arc<Metadata>, StoreError> {
    let store = LogStore::open(disk.clone())?;
    let state = StateMachine::open(disk.clone())?;
    let entries = store.entries();
    let last = entries.last().map(|entry| entry.log_id).max(state.applied());
    let term = store.vote().map_or(0, |vote| vote.leader_id().get_term()) + AHEAD;
    let at = LogId::new(CommittedLeaderId::new(term, me.0), last.map_or(0, |last| last.index) + AHEAD);
    let failed = |error| StoreError::io(&disk.path(""))(error);
    // First the snapshot: a log that begins after every snapshot could not be opened.
    let metadata = state.write_alone(entries, at, me.0).map_err(failed)?;
    store.begin_after(at, Vote::new(term, me.0)).map_err(failed)?;
    Ok(metadata)
}
