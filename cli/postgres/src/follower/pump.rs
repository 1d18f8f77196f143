//! Turns the stream into invalidations.
//!
//! Names are sent whenever the stream pauses, so one commit is sent at once, and the commits that arrive meanwhile form
//! the next batch. Nothing is read while a batch waits; the backlog stays in the slot.

use super::changes::{Cause, Changes, Work};
use super::confirmations::Confirmations;
use super::progress::{Concern, Reply};
use super::reset::Resets;
use super::visibility::Visibility;
use super::{Follower, one_line};
use crate::check::Setup;
use crate::postgres::pgoutput::{Message, Relation, decode};
use crate::postgres::{Event, Lsn, PgError, Receiver, SqlState};
use dcache_app::error::{CliError, Result};
use dcache_app::exit::Exit;
use dcache_protocol::control::InvalidateRequest;
use dcache_protocol::names::NameBatch;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// Interval at which standbys are probed. A pending reset is advanced at the shorter one.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const RESET_INTERVAL: Duration = Duration::from_millis(100);

/// Time without a message after which the stream counts as lost. A server that skips a large transaction is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// Time without a message after which the source is degraded. Each feedback asks for a keepalive.
const SILENCE_NOTICE_DELAY: Duration = Duration::from_secs(3);

/// Delay before a failed invalidation is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Minimum interval between log lines about the same table and cause.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

pub struct Pump<'a> {
    follower: &'a Follower,
    setup: &'a Setup,
    visibility: Visibility<'a>,
    resets: Resets<'a>,
    confirmations: &'a Confirmations,
    changes: Changes<'a>,
    /// The transactions that have begun to arrive, and are not known to be visible.
    unseen: Vec<u32>,
    /// A position just beyond the start of the latest commit record.
    commit_position: Lsn,
    /// The end of the latest complete transaction, or a later keepalive, if that is not invalidated yet.
    complete_until: Option<Lsn>,
    is_in_transaction: bool,
    has_backlog: bool,
    is_silent: bool,
    logged_at: BTreeMap<(usize, Cause), Instant>,
}

impl<'a> Pump<'a> {
    pub fn new(
        follower: &'a Follower,
        setup: &'a Setup,
        visibility: Visibility<'a>,
        resets: Resets<'a>,
        confirmations: &'a Confirmations,
    ) -> Pump<'a> {
        Pump {
            follower,
            setup,
            visibility,
            resets,
            confirmations,
            changes: Changes::new(&follower.source.tables),
            unseen: Vec::new(),
            commit_position: Lsn::default(),
            complete_until: None,
            is_in_transaction: false,
            has_backlog: false,
            is_silent: false,
            logged_at: BTreeMap::new(),
        }
    }

    /// Follows the stream. Returns `Ok` if the cluster no longer knows the source.
    pub async fn run(mut self, mut receiver: Receiver) -> Result<()> {
        let started_at = Instant::now();
        let mut received_at = started_at;
        let mut upkeep_at = started_at;

        loop {
            if Instant::now() >= upkeep_at {
                match self.follower.progress.take_reply(started_at) {
                    Some(Reply::Unknown) => return Ok(()),
                    Some(Reply::Record(record)) => self.resets.observe(&record),
                    None => {}
                }

                self.upkeep().await?;
                upkeep_at = Instant::now() + if self.resets.is_pending() { RESET_INTERVAL } else { UPKEEP_INTERVAL };
            }

            let Ok(event) = tokio::time::timeout_at(upkeep_at.into(), receiver.next()).await else {
                self.check_silence(received_at.elapsed())?;
                continue;
            };

            if std::mem::take(&mut self.is_silent) {
                self.follower.progress.set_concern(Concern::Silence, None);
            }

            self.receive(event).await?;
            while receiver.has_event() {
                self.receive(receiver.next().await).await?;
            }

            if self.complete_until.is_some() {
                self.flush().await?;
            }
            received_at = Instant::now();
        }
    }

    /// Reports a stream that has stalled, because commits may be waiting behind it.
    fn check_silence(&mut self, silence: Duration) -> Result<()> {
        if silence > SILENCE_TIMEOUT {
            return Err(PgError::Timeout(SILENCE_TIMEOUT).into());
        }
        if silence < SILENCE_NOTICE_DELAY {
            return Ok(());
        }

        let progress = &self.follower.progress;
        if !self.has_backlog {
            progress.note_backlog(silence);
        }

        self.is_silent = true;
        progress.set_concern(Concern::Silence, Some("the replication stream has stalled".into()));
        Ok(())
    }

    async fn upkeep(&mut self) -> Result<()> {
        self.visibility.await_replicas(Lsn::default()).await;
        self.resets.cover_absence(&self.visibility).await?;
        self.resets.advance(&mut self.visibility).await
    }

    async fn receive(&mut self, event: std::result::Result<Event, PgError>) -> Result<()> {
        let event = event.inspect_err(|error| self.follower.is_slot_stuck.set(error.is(SqlState::UndefinedObject)))?;
        let (sent_at_us, payload) = match event {
            Event::Data { sent_at_us, payload } => (sent_at_us, payload),
            // Confirming this position lets the WAL of other tables and databases go.
            Event::Keepalive(position) => {
                if !self.is_in_transaction {
                    self.complete_until = self.complete_until.max(Some(position));
                }
                return Ok(());
            }
        };

        match decode(&payload).map_err(PgError::invalid)? {
            Message::Begin { commit_lsn, committed_at_us, xid } => {
                if !std::mem::replace(&mut self.has_backlog, true) {
                    let age_us = u64::try_from(sent_at_us.saturating_sub(committed_at_us)).unwrap_or(0);
                    self.follower.progress.note_backlog(Duration::from_micros(age_us));
                }

                self.is_in_transaction = true;
                self.unseen.push(xid);
                self.commit_position = Lsn(commit_lsn.saturating_add(1));
            }
            Message::Commit { end_lsn } => {
                self.is_in_transaction = false;
                self.complete_until = Some(Lsn(end_lsn));
            }
            Message::Relation(relation) => {
                let tables = self.tables_of(&relation).await?;
                self.changes.define(&relation, &tables);
            }
            Message::Change(change) => {
                let is_followed = self.changes.add(&change);
                self.follower.progress.changes.update(|count| count + u64::from(is_followed));
            }
            Message::Truncate(relations) => {
                for relation in relations {
                    self.changes.truncate(relation);
                }
            }
            Message::Other => {}
        }

        if self.changes.is_full() {
            self.flush().await?;
        }
        Ok(())
    }

    /// Returns the indexes of the tables that a relation is, or is a partition or a child of.
    async fn tables_of(&mut self, relation: &Relation) -> Result<Vec<usize>> {
        // The transaction may have created the relation.
        self.await_server().await?;

        let sql = format!(
            "WITH RECURSIVE line AS (SELECT oid FROM pg_class WHERE oid = '{}'
                UNION SELECT inhparent FROM pg_inherits JOIN line ON inhrelid = oid) SELECT oid FROM line",
            relation.oid
        );
        let rows = self.visibility.connection.query(&sql).await?;
        let ancestors: Vec<u32> = rows.iter().flatten().flatten().filter_map(|oid| oid.parse().ok()).collect();

        let name = [relation.schema.clone(), relation.name.clone()];
        let mut tables = Vec::new();

        for (index, (table, found)) in self.follower.source.tables.iter().zip(&self.setup.tables).enumerate() {
            let is_member = match found {
                Some(found) if !ancestors.is_empty() => ancestors.contains(&found.oid),
                // A relation that has been dropped since may have been any table's partition.
                Some(found) => found.has_children,
                None => false,
            };
            tables.extend((is_member || table.name.spellings.contains(&name)).then_some(index));
        }
        Ok(tables)
    }

    async fn await_server(&mut self) -> Result<()> {
        self.visibility.await_server(&self.unseen, self.commit_position).await?;
        self.unseen.clear();
        Ok(())
    }

    /// Invalidates the names that have been collected. The rest of the current transaction may still be to come.
    async fn flush(&mut self) -> Result<()> {
        let work = self.changes.take(Instant::now());

        if !work.is_empty() {
            self.await_server().await?;
            self.visibility.await_replicas(self.commit_position).await;
            self.resets.cover_absence(&self.visibility).await?;
            self.invalidate(work).await?;
        }

        // Only the current transaction can add further names.
        let current = self.unseen.pop().filter(|_| self.is_in_transaction);
        self.unseen = current.into_iter().collect();

        if let Some(position) = self.complete_until.take() {
            self.confirmations.push(position);
            self.has_backlog = false;
        }
        if !self.is_in_transaction {
            self.follower.progress.note_caught_up();
        }
        Ok(())
    }

    async fn invalidate(&mut self, Work { batches, changed, mut whole }: Work) -> Result<()> {
        let Follower { source, progress, .. } = self.follower;
        let options = InvalidateRequest { database: source.database, leave_room: true, ..InvalidateRequest::default() };

        for mut batch in batches {
            match send(self.follower, &batch.take(&options)).await {
                Err(error) if error.exit == Exit::Limit => {
                    whole.extend(changed.iter().map(|table| (*table, Cause::CacheFull)));
                    break;
                }
                result => result?,
            }
        }

        invalidate_tables(self.follower, whole.keys().copied()).await?;
        progress.table_invalidations.update(|count| count + whole.len() as u64);

        for (table, cause) in whole.into_iter().filter(|(_, cause)| *cause != Cause::Configured) {
            if self.logged_at.get(&(table, cause)).is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                self.logged_at.insert((table, cause), Instant::now());
                progress.log(&format!(
                    "invalidated all of {}, because {}",
                    source.tables[table].name,
                    cause.describe()
                ));
            }
        }
        Ok(())
    }
}

/// Invalidates `all` of the tables with these indexes.
pub async fn invalidate_tables(follower: &Follower, tables: impl Iterator<Item = usize>) -> Result<()> {
    let options = InvalidateRequest { database: follower.source.database, ..InvalidateRequest::default() };
    let mut names = tables.flat_map(|table| &follower.source.tables[table].all).peekable();
    let mut batch = NameBatch::default();

    while let Some((kind, name)) = names.next() {
        batch.add(*kind, name.clone());
        if batch.is_full() || names.peek().is_none() {
            send(follower, &batch.take(&options)).await?;
        }
    }
    Ok(())
}

/// Sends `request` until it succeeds, or fails for a reason that a retry cannot change.
async fn send(follower: &Follower, request: &InvalidateRequest) -> Result<()> {
    let Follower { control, progress, .. } = follower;
    let mut has_failed = false;

    let result = loop {
        let Err(error) = control.invalidate(request).await.map_err(CliError::from) else { break Ok(()) };
        let is_transient = matches!(error.exit, Exit::Unreachable | Exit::Timeout)
            || (error.exit == Exit::Limit && !request.leave_room);
        if !is_transient {
            break Err(error);
        }

        // The first failure is reported, because the later ones differ only in their details.
        if !std::mem::replace(&mut has_failed, true) {
            progress.set_concern(Concern::Waiting, Some(format!("cannot invalidate: {}", one_line(&error))));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };

    if has_failed {
        progress.set_concern(Concern::Waiting, None);
    }
    result
}
