//! One session: three connections to the same server, for the stream, for visibility and for watching the set-up.

use super::Follower;
use super::confirmations::Confirmations;
use super::progress::Concern;
use super::pump::Pump;
use super::reset::Resets;
use super::slot::{self, Slot};
use super::visibility::Visibility;
use crate::check::{self, Server, Setup};
use crate::postgres::{Connection, Host, Mode, PgError, SqlState};
use dcache_app::error::{CliError, Result};
use dcache_protocol::source::{SourceIdentity, SourceState};
use std::time::Duration;

/// Interval at which the slot's lag is read, which also detects a lost server.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Number of those intervals after which the set-up is inspected again.
const WATCHES_PER_INSPECTION: u32 = 3;

/// Follows the database. Returns `Ok` if something has changed that needs a new session.
pub async fn run(follower: &Follower) -> Result<()> {
    let Follower { source, control, progress, .. } = follower;

    let slot = source.slot(&check::cluster_status(control).await?);
    let (host, mut watching) = check::connect(&source.server).await?;
    if slot::await_free(follower, &mut watching, &slot).await? {
        watching.close().await;
        return Ok(());
    }

    let setup = check::inspect(source, &mut watching, &check::namespaces(control).await?).await?;
    if let Some(problem) = setup.problems.iter().find(|problem| problem.prevents_streaming) {
        watching.close().await;
        return Err(CliError::failed(problem.message.clone()));
    }

    let mut replication = open_beside(follower, &host, &setup.server, Mode::Replication).await?;
    let identity = identify(follower, &mut replication, &setup, slot).await?;
    tokio::select! {
        result = slot::prepare(follower, &mut replication, &identity) => result?,
        result = probe(follower, &host, &setup.server) => match result? {},
    }

    let (receiver, feedback) = match replication.stream(&identity.slot, &source.publication).await {
        // Another follower was faster.
        Err(error) if error.is(SqlState::ObjectInUse) => return Ok(()),
        result => result?,
    };

    let visibility = open_beside(follower, &host, &setup.server, Mode::Query).await?;
    let mut visibility = Visibility::new(follower, visibility, &setup.server);
    let resets = Resets::resume(follower, &identity, &mut visibility).await?;

    let new_problem = setup.problems.iter().find(|problem| !follower.accepted.contains(problem));
    progress.set_state(SourceState::Streaming, None);
    progress.set_concern(Concern::Setup, new_problem.map(|problem| problem.message.clone()));

    let confirmations = Confirmations::default();
    tokio::select! {
        result = Pump::new(follower, &setup, visibility, resets, &confirmations).run(receiver) => result,
        result = confirmations.send(feedback) => match result? {},
        result = watch(follower, watching, &setup, &identity.slot) => result,
    }
}

/// Opens a further connection, and ensures that a proxy or a failover has not led it to another server.
async fn open_beside(follower: &Follower, host: &Host, server: &Server, mode: Mode) -> Result<Connection> {
    let settings = &follower.source.server;
    let mut connection = Connection::open(settings, host, mode).await.map_err(|error| error.explain(settings, host))?;

    match Server::read(&mut connection).await?.is_same(server) {
        true => Ok(connection),
        false => Err(CliError::failed(format!("connections to {host} reach different servers"))),
    }
}

async fn identify(
    follower: &Follower,
    replication: &mut Connection,
    setup: &Setup,
    slot: String,
) -> Result<SourceIdentity> {
    let columns = replication.query("IDENTIFY_SYSTEM").await?.pop().unwrap_or_default();
    let timeline = columns.get(1).and_then(|timeline| timeline.as_ref()?.parse().ok());

    Ok(SourceIdentity {
        database: follower.source.server.database.clone(),
        slot,
        system_id: setup.server.system_id.clone(),
        timeline: timeline.ok_or_else(|| PgError::invalid("no timeline"))?,
        publication_oid: setup.publication_oid,
        fingerprint: setup.fingerprint.clone(),
    })
}

/// Fails once the server no longer responds. Creating a slot has no time limit, so it would never notice that.
async fn probe(follower: &Follower, host: &Host, server: &Server) -> Result<!> {
    tokio::time::sleep(WATCH_INTERVAL).await;
    let mut connection = open_beside(follower, host, server, Mode::Query).await?;

    loop {
        tokio::time::sleep(WATCH_INTERVAL).await;
        connection.query("SELECT").await?;
    }
}

/// Returns when the set-up differs from `setup`.
async fn watch(follower: &Follower, mut connection: Connection, setup: &Setup, slot: &str) -> Result<()> {
    let mut namespaces = check::namespaces(&follower.control).await?;

    loop {
        for _ in 0..WATCHES_PER_INSPECTION {
            let slot = Slot::read(&mut connection, slot).await?;
            follower.progress.lag_bytes.set(slot.and_then(|slot| slot.lag_bytes));
            tokio::time::sleep(WATCH_INTERVAL).await;
        }

        // The database must be watched even while the cache is down.
        if let Ok(current) = check::namespaces(&follower.control).await {
            namespaces = current;
        }

        let current = check::inspect(&follower.source, &mut connection, &namespaces).await?;
        if current.fingerprint != setup.fingerprint || !current.server.is_same(&setup.server) {
            follower.progress.log("the set-up has changed");
            return Ok(());
        }
    }
}
