//! Waits until committed transactions can be read on the followed server and on the listed standbys.
//!
//! On a primary, a commit is in the WAL before its transaction leaves the snapshots, and a synchronous standby can keep
//! it there for long. On a standby, the snapshot is unreliable, but a commit is visible once its record is replayed.

use super::Follower;
use super::progress::{Concern, Progress};
use super::replica::Replica;
use crate::check::{Server, hash_of};
use crate::postgres::{Connection, Lsn, PgError, Snapshot};
use dcache_app::error::Result;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

/// Bounds of the poll interval, which is a tenth of the time that a wait has taken.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(100);

/// Duration from which a wait makes the source degraded.
const LONG_WAIT: Duration = Duration::from_secs(5);

/// Removes the waits from a dev build, so that a test can show that they are needed.
const SKIP_VARIABLE: &str = "_DCACHE_SOURCE_SKIPS_WAIT";

pub struct Visibility<'a> {
    follower: &'a Follower,
    /// A connection to the followed server.
    pub connection: Connection,
    server: &'a Server,
    replicas: Vec<Replica>,
    /// The newest position that was waited for.
    latest: Arc<AtomicU64>,
    skips_waits: bool,
}

/// The pauses of one wait.
struct Wait<'a> {
    progress: &'a Progress,
    started_at: Instant,
}

impl<'a> Visibility<'a> {
    pub fn new(follower: &'a Follower, connection: Connection, server: &'a Server) -> Visibility<'a> {
        Visibility {
            follower,
            connection,
            server,
            replicas: follower.source.replicas.iter().map(|settings| Replica::new(settings, server)).collect(),
            latest: Arc::default(),
            skips_waits: cfg!(debug_assertions) && std::env::var_os(SKIP_VARIABLE).is_some(),
        }
    }

    /// Waits until the transactions `xids` are visible on the followed server.
    ///
    /// `position` must be beyond the start of their commit records.
    pub async fn await_server(&mut self, xids: &[u32], position: Lsn) -> Result<()> {
        let wait = Wait::new(&self.follower.progress);

        while !xids.is_empty() && !self.skips_waits {
            let is_visible = match self.server.is_standby {
                true => self.position().await? >= position,
                false => self.snapshot().await.map(|snapshot| xids.iter().all(|xid| snapshot.shows(*xid)))?,
            };
            if is_visible {
                break;
            }
            wait.pause(|| "a commit is not visible yet; it may be waiting for a synchronous standby".into()).await;
        }
        Ok(())
    }

    /// Waits until each standby has replayed the WAL up to `position`, or is absent.
    pub async fn await_replicas(&mut self, position: Lsn) {
        self.latest.fetch_max(position.0, Relaxed);
        let wait = Wait::new(&self.follower.progress);

        for (replica, settings) in self.replicas.iter_mut().zip(&self.follower.source.replicas) {
            while !self.skips_waits && replica.replayed(&self.latest).await.is_some_and(|replayed| replayed < position)
            {
                wait.pause(|| format!("waiting for the standby {} to catch up", settings.hosts[0])).await;
            }
        }
    }

    /// Returns the reason why the first absent standby is absent.
    pub fn absence(&self) -> Option<&str> {
        self.replicas.iter().find_map(Replica::absence)
    }

    /// Returns a hash of the standbys' start times, as of the last wait for them.
    pub fn standbys(&self) -> String {
        let followed = self.server.is_standby.then_some(self.server.started_at.as_str());
        let times = self.replicas.iter().filter_map(Replica::started_at).chain(followed);

        hash_of(&times.map(String::from).collect::<Vec<_>>())
    }

    /// Returns the end of the WAL that the followed server has, and that standbys can receive.
    pub async fn position(&mut self) -> Result<Lsn> {
        let function = if self.server.is_standby { "pg_last_wal_replay_lsn" } else { "pg_current_wal_flush_lsn" };
        Ok(self.connection.value(&format!("SELECT {function}()")).await?.try_into()?)
    }

    /// Returns a transaction ID above those of all transactions that have committed in the WAL but may not be visible.
    pub async fn horizon(&mut self) -> Result<u64> {
        if self.server.is_standby {
            return Ok(0);
        }

        let xid = self.connection.value("SELECT pg_current_xact_id()").await?;
        Ok(xid.parse().map_err(PgError::invalid)?)
    }

    /// Returns whether all transactions below `horizon` have ended. A standby must instead have replayed what its slots
    /// have confirmed, which it may lack after a crash.
    pub async fn has_passed(&mut self, horizon: u64) -> Result<bool> {
        if self.server.is_standby {
            let sql = "SELECT FROM pg_replication_slots WHERE confirmed_flush_lsn > pg_last_wal_replay_lsn()";
            return Ok(self.connection.query(sql).await?.is_empty());
        }

        Ok(self.snapshot().await?.xmin >= horizon)
    }

    async fn snapshot(&mut self) -> Result<Snapshot> {
        Ok(self.connection.value("SELECT pg_current_snapshot()").await?.parse()?)
    }
}

impl<'a> Wait<'a> {
    fn new(progress: &'a Progress) -> Wait<'a> {
        Wait { progress, started_at: Instant::now() }
    }

    async fn pause(&self, problem: impl FnOnce() -> String) {
        let waited = self.started_at.elapsed();
        if waited >= LONG_WAIT {
            self.progress.set_concern(Concern::Waiting, Some(problem()));
        }

        tokio::time::sleep((waited / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)).await;
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        if self.started_at.elapsed() >= LONG_WAIT {
            self.progress.set_concern(Concern::Waiting, None);
        }
    }
}
