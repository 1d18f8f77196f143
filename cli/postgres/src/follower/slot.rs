//! Prepares the replication slot. PostgreSQL admits one connection to a slot at a time, which elects the active follower.

use super::Follower;
use crate::postgres::{Connection, PgError, escape_identifier, escape_literal};
use dcache_app::error::Result;
use dcache_client::Error;
use dcache_protocol::control::ErrorCode;
use dcache_protocol::source::{ResetRequest, SourceIdentity, SourceRecord, SourceState};
use serde::Deserialize;
use std::time::Duration;

/// Poll interval while another connection uses the slot.
const STANDBY_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which the creation of a slot is reported as waiting.
const CREATION_NOTICE_DELAY: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
pub struct Slot {
    /// The server process that uses the slot.
    active_pid: Option<u32>,
    is_lost: bool,
    /// The size of the WAL that the slot has not confirmed.
    pub lag_bytes: Option<u64>,
}

impl Slot {
    /// Returns the slot `name`, if it exists.
    pub async fn read(connection: &mut Connection, name: &str) -> std::result::Result<Option<Slot>, PgError> {
        let sql = format!(
            "SELECT active_pid, wal_status IS NOT DISTINCT FROM 'lost' AS is_lost,
                greatest(0, CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END
                    - confirmed_flush_lsn)::int8 AS lag_bytes
            FROM pg_replication_slots WHERE slot_name = {}",
            escape_literal(name)
        );
        Ok(connection.rows(&sql).await?.pop())
    }
}

/// Waits until no other connection uses the slot. Returns whether one did.
pub async fn await_free(follower: &Follower, connection: &mut Connection, name: &str) -> Result<bool> {
    let mut has_waited = false;

    while let Some(Slot { active_pid: Some(pid), .. }) = Slot::read(connection, name).await? {
        follower
            .progress
            .set_state(SourceState::Standby, Some(format!("PostgreSQL's process {pid} is using the slot")));
        has_waited = true;
        tokio::time::sleep(STANDBY_INTERVAL).await;
    }
    Ok(has_waited)
}

/// Ensures that the slot exists and continues the stream that the cluster has followed. Otherwise replaces it.
///
/// The order makes a crash harmless: a missing slot causes a reset, and the reset is recorded before the new slot exists.
pub async fn prepare(follower: &Follower, replication: &mut Connection, identity: &SourceIdentity) -> Result<()> {
    let slot = Slot::read(replication, &identity.slot).await?;
    let record = record(follower).await?;
    let stuck = follower.is_slot_stuck.take().then_some("its slot cannot be decoded with this publication");
    let Some(reason) = reason_to_replace(slot.as_ref(), record.as_ref(), identity).or(stuck) else { return Ok(()) };

    let name = escape_identifier(&identity.slot);
    if slot.is_some() {
        replication.query(&format!("DROP_REPLICATION_SLOT {name}")).await?;
    }
    begin_reset(follower, identity, reason).await?;

    let command = format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput NOEXPORT_SNAPSHOT");
    let mut creation = std::pin::pin!(replication.query_without_timeout(&command));

    if let Ok(result) = tokio::time::timeout(CREATION_NOTICE_DELAY, &mut creation).await {
        return Ok(result.map(drop)?);
    }

    let problem = "creating the slot waits for the transactions that are open on the primary";
    follower.progress.set_state(SourceState::Starting, Some(problem.into()));
    Ok(creation.await.map(drop)?)
}

/// Returns the source's record, if the cluster has one.
pub async fn record(follower: &Follower) -> Result<Option<SourceRecord>> {
    match follower.control.source(&follower.source.name).await {
        Err(Error::Api(error)) if error.code == ErrorCode::NotFound => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// Records in the cluster that all values of the source must be invalidated.
pub async fn begin_reset(follower: &Follower, identity: &SourceIdentity, reason: &str) -> Result<SourceRecord> {
    let request = ResetRequest { identity: identity.clone(), reason: reason.into() };
    let record = follower.control.begin_source_reset(&follower.source.name, &request).await?;

    follower.progress.log(&format!("changes may have been missed, because {reason}"));
    Ok(record)
}

fn reason_to_replace(slot: Option<&Slot>, record: Option<&SourceRecord>, now: &SourceIdentity) -> Option<&'static str> {
    let Some(SourceRecord { identity: before, .. }) = record else { return Some("the source is new") };

    if (&before.system_id, &before.database) != (&now.system_id, &now.database) {
        return Some("the database is a different one");
    }
    if before.timeline != now.timeline {
        return Some("the database has a new timeline");
    }

    // The changes from before the publication existed cannot be decoded.
    if before.publication_oid != now.publication_oid {
        return Some("the publication was replaced");
    }

    match slot {
        None => Some("its slot is missing"),
        Some(slot) => slot.is_lost.then_some("PostgreSQL has invalidated its slot"),
    }
}
