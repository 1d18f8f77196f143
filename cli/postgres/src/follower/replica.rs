//! Tracks how far a standby has replayed the WAL.
//!
//! A standby that does not answer for [`UNREACHABLE_TIMEOUT`] is *absent*: changes no longer wait for it, so the values
//! that are read from it can be stale. It counts again once it has caught up. A restart makes it absent too, because it
//! can then return to an earlier position.

use super::one_line;
use crate::check::Server;
use crate::postgres::{Connection, Host, Lsn, Mode, Settings};
use dcache_app::error::{CliError, Result};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

const RETRY_INTERVAL: Duration = Duration::from_millis(250);

pub struct Replica {
    /// The link, unless the standby is absent.
    link: Option<Link>,
    /// The task that returns the link of an absent standby. Dropping it ends the task.
    returning: JoinSet<Link>,
    /// The reason why the standby is absent.
    absence: Option<String>,
}

/// A connection to a standby that is reopened when necessary.
struct Link {
    settings: Settings,
    origin: Server,
    connection: Option<Connection>,
    /// The standby as of the latest connection.
    server: Option<Server>,
    has_restarted: bool,
}

impl Replica {
    /// Tracks a standby of the server `origin`.
    pub fn new(settings: &Settings, origin: &Server) -> Replica {
        let link = Link {
            settings: settings.clone(),
            origin: origin.clone(),
            connection: None,
            server: None,
            has_restarted: false,
        };
        Replica { link: Some(link), returning: JoinSet::new(), absence: None }
    }

    /// Returns the reason why the standby is absent, if it is.
    pub fn absence(&self) -> Option<&str> {
        self.absence.as_deref()
    }

    /// Returns the start time of the standby, if it is present and is not the followed server.
    pub fn started_at(&self) -> Option<&str> {
        let server = self.link.as_ref()?.server.as_ref().filter(|server| server.is_standby)?;
        Some(&server.started_at)
    }

    /// Returns the standby's position, or `None` if it is absent. `latest` is the newest position that was waited for.
    pub async fn replayed(&mut self, latest: &Arc<AtomicU64>) -> Option<Lsn> {
        if let Some(returned) = self.returning.try_join_next() {
            self.link = Some(returned.expect("the task is not cancelled and does not panic"));
            self.absence = None;
        }

        let link = self.link.as_mut()?;
        let why = match link.replayed_with_retries().await {
            Ok(position) if !link.has_restarted => return Some(position),
            Ok(_) => "has restarted".into(),
            Err(why) => format!("is unreachable: {why}"),
        };

        self.absence = Some(format!("the standby {} {why}", link.host()));
        self.returning.spawn(self.link.take()?.catch_up(latest.clone()));
        None
    }
}

impl Link {
    fn host(&self) -> &Host {
        &self.settings.hosts[0]
    }

    async fn replayed_with_retries(&mut self) -> std::result::Result<Lsn, String> {
        let deadline = Instant::now() + UNREACHABLE_TIMEOUT;
        let mut why = "no response".to_string();

        while Instant::now() < deadline {
            match timeout_at(deadline, self.replayed()).await {
                Ok(Ok(position)) => return Ok(position),
                Ok(Err(error)) => why = error.why.clone().unwrap_or_else(|| one_line(&error)),
                Err(_) => break,
            }
            sleep(RETRY_INTERVAL).await;
        }
        Err(why)
    }

    /// Reads the position once. It is cancel safe, because the connection is kept only after a success.
    async fn replayed(&mut self) -> Result<Lsn> {
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => self.connect().await?,
        };

        // After a failover, the list may still have the server that is now being followed.
        let position = match self.server.as_ref().is_some_and(|server| server.is_same(&self.origin)) {
            true => Lsn(u64::MAX),
            false => connection.value("SELECT pg_last_wal_replay_lsn() WHERE pg_is_in_recovery()").await?.try_into()?,
        };

        self.connection = Some(connection);
        Ok(position)
    }

    async fn connect(&mut self) -> Result<Connection> {
        let mut connection = Connection::open(&self.settings, self.host(), Mode::Query).await?;
        let server = Server::read(&mut connection).await?;

        if let Some(why) = server.mismatch(&self.origin) {
            connection.close().await;
            return Err(CliError::failed(format!("it {why}")));
        }

        self.has_restarted |= self.server.as_ref().is_some_and(|before| !before.is_same(&server));
        self.server = Some(server);
        Ok(connection)
    }

    /// Returns when the standby has reached the position that was the `latest` at its first answer.
    async fn catch_up(mut self, latest: Arc<AtomicU64>) -> Link {
        let mut target = None;

        loop {
            match self.replayed().await {
                Ok(position) if position.0 >= *target.get_or_insert(latest.load(Relaxed)) => break,
                Ok(_) => {}
                Err(_) => target = None,
            }
            sleep(RETRY_INTERVAL).await;
        }

        Link { has_restarted: false, ..self }
    }
}
