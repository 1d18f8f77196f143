//! Storage of a node's Raft vote and log entries.
//!
//! A metadata log is small, so all of it is held in memory. On disk, it is a [`Wal`] of [`LogRecord`]s.
//!
//! ```text
//! log          votes, entries, truncations and purges; synced before they are acknowledged
//! committed    the last commit position known to this node; only a hint, so it is overwritten in place and never synced
//! ```
//!
//! The hint lets a restarted node restore its metadata without waiting for a leader. A purge follows a snapshot and
//! rewrites the log without the purged entries. Files are written on tokio's blocking threads, so a slow disk delays
//! the log but not other tasks on its runtime. Snapshots are in `state_machine.rs`.

use super::directory::LogDirectory;
use super::state_machine::Snapshots;
use super::wal::{StoreError, Wal, crc32};
use super::{LogId, RaftEntry, TypeConfig, Vote};
use openraft::OptionalSend;
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::ops::RangeBounds;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const LOG: &str = "log";
const HINT: &str = "committed";

/// The size of the hint file, which holds a checksum and JSON padded with spaces.
const HINT_BYTES: usize = 256;

/// One change to the vote or the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
enum LogRecord {
    Vote(Vote),
    Append(Vec<RaftEntry>),
    /// Removes all entries from this index onwards.
    Truncate(u64),
    /// Removes all entries up to and including this ID, because a snapshot covers them.
    Purge(LogId),
}

/// One node's log storage. Clones share the same state.
#[derive(Clone, Debug)]
pub struct LogStore {
    content: Arc<Mutex<Content>>,
    /// LOCK: held for a single write. Once the log is running, it is taken only on blocking threads and never together
    /// with `content`.
    wal: Arc<Mutex<Wal>>,
    dir: LogDirectory,
    /// Whether a purge waits until a snapshot that covers the purged entries is on disk.
    awaits_snapshots: bool,
}

/// Time that a purge waits for its snapshot to be written before it fails.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Clone, Debug, Default)]
struct Content {
    vote: Option<Vote>,
    committed: Option<LogId>,
    purged: Option<LogId>,
    entries: BTreeMap<u64, RaftEntry>,
}

impl LogStore {
    /// Opens the log, creating it if necessary.
    pub fn open(dir: LogDirectory) -> Result<LogStore, StoreError> {
        let mut content = Content::default();
        let wal = Wal::open(dir.clone(), LOG, |body| {
            let record: LogRecord = serde_json::from_slice(body).map_err(|error| error.to_string())?;
            content.change(record)
        })?;

        let hint = dir.read(HINT).map_err(StoreError::io(&dir.path(HINT)))?.unwrap_or_default();
        content.committed = read_hint(&hint).filter(|committed| Some(committed.index) <= content.last_index());

        let content = Arc::new(Mutex::new(content));
        let wal = Arc::new(Mutex::new(wal));
        Ok(LogStore { content, wal, dir, awaits_snapshots: false })
    }

    /// Makes purges wait for their snapshot, which must be stored on the same disk.
    ///
    /// openraft installs a received snapshot and purges the entries it covers concurrently. A crash in between must not
    /// leave a log that starts after the newest snapshot.
    pub fn awaiting_snapshots(self) -> LogStore {
        LogStore { awaits_snapshots: true, ..self }
    }

    /// Rewrites the whole log. After a failed write, data that can be read from the file may not have reached the disk.
    pub fn rewrite(&self) -> io::Result<()> {
        self.replace(&self.content.lock().clone())
    }

    /// Replaces the log with one that contains only `vote` and starts after `purged`.
    pub fn begin_after(&self, purged: LogId, vote: Vote) -> io::Result<()> {
        let content = Content { vote: Some(vote), purged: Some(purged), ..Content::default() };
        self.replace(&content)?;
        *self.content.lock() = content;
        write_hint(&self.dir, None)
    }

    fn replace(&self, content: &Content) -> io::Result<()> {
        let bodies: Vec<Vec<u8>> = content.records().map(|r| serde_json::to_vec(&r)).collect::<Result<_, _>>()?;
        self.wal.lock().replace(bodies.iter().map(Vec::as_slice))
    }

    /// Returns all entries, including uncommitted ones.
    pub fn entries(&self) -> Vec<RaftEntry> {
        self.content.lock().entries.values().cloned().collect()
    }

    pub fn vote(&self) -> Option<Vote> {
        self.content.lock().vote
    }

    async fn until_snapshot(&self, index: u64) -> io::Result<()> {
        let until = Instant::now() + SNAPSHOT_TIMEOUT;
        while self.on_disk(|store| Snapshots::newest_index(&store.dir)).await? < Some(index) {
            if Instant::now() >= until {
                return Err(io::Error::other(format!("timed out waiting for a snapshot that covers entry {index}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns `true` if this node has ever voted or accepted a leader.
    pub fn has_voted(&self) -> bool {
        self.content.lock().vote.is_some()
    }

    /// Returns the ID of the last purged entry. Entries up to it exist only in a snapshot.
    pub fn purged(&self) -> Option<LogId> {
        self.content.lock().purged
    }

    /// Writes `record` to disk, then applies it in memory.
    async fn change(&self, record: LogRecord) -> io::Result<()> {
        let body = serde_json::to_vec(&record)?;
        self.on_disk(move |store| store.wal.lock().append(&body)).await?;
        self.content.lock().change(record).map_err(io::Error::other)
    }

    async fn on_disk<T: Send + 'static>(
        &self,
        write: impl FnOnce(&LogStore) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = self.clone();
        self.dir.run(move || write(&store)).await
    }
}

impl Content {
    fn last_index(&self) -> Option<u64> {
        let last = self.entries.last_key_value().map(|(index, _)| *index);
        last.or(self.purged.map(|id| id.index))
    }

    fn change(&mut self, record: LogRecord) -> Result<(), String> {
        match record {
            LogRecord::Vote(vote) => self.vote = Some(vote),
            LogRecord::Append(entries) => self.append(entries)?,
            LogRecord::Truncate(since) => drop(self.entries.split_off(&since)),
            LogRecord::Purge(upto) => {
                self.entries = self.entries.split_off(&(upto.index + 1));
                self.purged = Some(upto);
            }
        }
        Ok(())
    }

    fn append(&mut self, entries: Vec<RaftEntry>) -> Result<(), String> {
        for entry in entries {
            let index = entry.log_id.index;
            // The log must have no gaps. It may start at any index and entries may be overwritten, because openraft's
            // test suite does both.
            if self.last_index().is_some_and(|last| index > last + 1) {
                return Err(format!("entry {index} does not follow entry {:?}", self.last_index()));
            }
            self.entries.insert(index, entry);
        }
        Ok(())
    }

    /// Returns the records that recreate this content.
    fn records(&self) -> impl Iterator<Item = LogRecord> + '_ {
        let vote = self.vote.map(LogRecord::Vote);
        let purged = self.purged.map(LogRecord::Purge);
        let entries = self.entries.values().map(|entry| LogRecord::Append(vec![entry.clone()]));
        vote.into_iter().chain(purged).chain(entries)
    }
}

fn write_hint(dir: &LogDirectory, committed: Option<LogId>) -> io::Result<()> {
    let mut bytes = vec![0; 4];
    serde_json::to_writer(&mut bytes, &committed)?;
    bytes.resize(HINT_BYTES, b' ');
    let sum = crc32(&bytes[4..]).to_le_bytes();
    bytes[..4].copy_from_slice(&sum);
    dir.overwrite(HINT, &bytes)
}

/// Parses the commit hint. Returns `None` if it is missing or torn, in which case the leader supplies the commit
/// position.
fn read_hint(bytes: &[u8]) -> Option<LogId> {
    let (sum, body) = bytes.get(..HINT_BYTES)?.split_first_chunk::<4>()?;
    (crc32(body) == u32::from_le_bytes(*sum)).then(|| serde_json::from_slice(body).ok())??
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<RaftEntry>> {
        Ok(self.content.lock().entries.range(range).map(|(_, entry)| entry.clone()).collect())
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.content.lock().vote)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let content = self.content.lock();
        let last = content.entries.last_key_value().map(|(_, entry)| entry.log_id);
        Ok(LogState { last_purged_log_id: content.purged, last_log_id: last.or(content.purged) })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        self.change(LogRecord::Vote(*vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.on_disk(move |store| write_hint(&store.dir, committed)).await?;
        self.content.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.content.lock().committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = RaftEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let record = LogRecord::Append(entries.into_iter().collect());
        self.change(record).await?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.change(LogRecord::Truncate(last.map_or(0, |last| last.index + 1))).await
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        let mut content = self.content.lock().clone();
        content.change(LogRecord::Purge(log_id)).map_err(io::Error::other)?;

        if self.awaits_snapshots {
            self.until_snapshot(log_id.index).await?;
        }

        let replace = move |store: &LogStore| {
            store.replace(&content)?;
            *store.content.lock() = content;
            Ok(())
        };
        self.on_disk(replace).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::EntryPayload;
    use openraft::storage::RaftLogStorageExt;
    use openraft::testing::log_id;

    fn id(index: u64) -> LogId {
        log_id::<TypeConfig>(1, 1, index)
    }

    fn entries(indexes: std::ops::Range<u64>) -> Vec<RaftEntry> {
        indexes.map(|index| RaftEntry { log_id: id(index), payload: EntryPayload::Blank }).collect()
    }

    fn open(dir: &tempfile::TempDir) -> LogStore {
        LogStore::open(LogDirectory::open(dir.path()).expect("opens")).expect("opens")
    }

    fn indexes(store: &LogStore) -> Vec<u64> {
        store.content.lock().entries.keys().copied().collect()
    }

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_time().build().expect("runtime").block_on(test);
    }

    #[test]
    fn acknowledged_writes_survive_restart() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let mut store = open(&dir);
            store.save_vote(&Vote::new(3, 7)).await.expect("saves");
            store.blocking_append(entries(0..10)).await.expect("appends");
            store.truncate_after(Some(id(6))).await.expect("truncates");
            store.blocking_append(entries(7..9)).await.expect("appends");
            store.save_committed(Some(id(6))).await.expect("saves");
            for purged in [false, true] {
                if purged {
                    store.purge(id(4)).await.expect("purges");
                    store.blocking_append(entries(9..10)).await.expect("appends");
                }
                let mut again = open(&dir);
                assert_eq!(indexes(&again), if purged { Vec::from_iter(5..10) } else { Vec::from_iter(0..9) });
                assert_eq!(again.read_vote().await.expect("reads"), Some(Vote::new(3, 7)));
                assert_eq!(again.read_committed().await.expect("reads"), Some(id(6)));
                assert_eq!(again.purged(), purged.then(|| id(4)));
            }
        });
    }

    #[test]
    fn purge_waits_for_snapshot_on_disk() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let mut store = open(&dir).awaiting_snapshots();
            store.blocking_append(entries(0..10)).await.expect("appends");
            let mut purging = std::pin::pin!(store.purge(id(4)));
            let pending =
                std::future::poll_fn(|context| std::task::Poll::Ready(purging.as_mut().poll(context).is_pending()));
            assert!(pending.await);
            assert_eq!(open(&dir).purged(), None, "a crash at this point loses nothing");
            std::fs::write(dir.path().join(format!("snapshot-{:020}", 4)), "").expect("writes");
            purging.await.expect("purges");
            assert_eq!(open(&dir).purged(), Some(id(4)));
        });
    }

    #[test]
    fn torn_or_out_of_range_hint_is_ignored() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let mut store = open(&dir);
            store.blocking_append(entries(0..3)).await.expect("appends");
            store.save_committed(Some(id(5))).await.expect("saves");
            assert_eq!(open(&dir).read_committed().await.expect("reads"), None);
            store.save_committed(Some(id(1))).await.expect("saves");
            let mut torn = store.dir.read(HINT).expect("reads").expect("hint exists");
            torn[40] = b'9';
            store.dir.overwrite(HINT, &torn).expect("writes");
            assert_eq!(open(&dir).read_committed().await.expect("reads"), None);
        });
    }

    #[test]
    fn log_with_gap_is_rejected() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let store = open(&dir);
            for record in [LogRecord::Append(entries(0..3)), LogRecord::Append(entries(4..5))] {
                let body = serde_json::to_vec(&record).expect("writes");
                store.wal.lock().append(&body).expect("writes");
            }
            let error =
                LogStore::open(LogDirectory::open(dir.path()).expect("opens")).expect_err("log has a gap").to_string();
            assert!(error.contains("entry 4 does not follow entry Some(2)"), "{error}");
        });
    }
}
