//! The Raft state machine: applies entries to [`Metadata`], publishes the result and stores snapshots.
//!
//! The state is held in memory. A snapshot is one file, `snapshot-<index>`, with a checksum line followed by JSON. It
//! is written to a temporary file and then renamed. The two newest snapshots are kept, and the log reaches back to the
//! older one, so a node can survive losing the newest. On restart, the newest readable snapshot is loaded and the log
//! is replayed on top of it.

use super::directory::LogDirectory;
use super::wal::{StoreError, crc32};
use super::{Applied, LogId, LogMembership, RaftEntry, RaftId, Snapshot, SnapshotMeta, Stamped, TypeConfig};
use dcache_cluster::metadata::Metadata;
use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use tokio::sync::watch;

/// The number of snapshot files to retain.
const SNAPSHOTS_KEPT: usize = 2;

/// The amount added to the epoch when recovering from a lost quorum. It exceeds the number of changes that the lost
/// nodes can have committed without this one.
const EPOCHS_AHEAD: u64 = 1_000_000;

const HEADER: &str = "dcache-snapshot 1 ";

/// One node's state machine. Clones share the same state.
#[derive(Clone, Debug)]
pub struct StateMachine {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug)]
struct Inner {
    state: AppliedState,
    published: watch::Sender<Arc<Metadata>>,
    snapshots: Snapshots,
}

/// The content of a snapshot, both on disk and on the wire.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct AppliedState {
    applied: Option<LogId>,
    membership: LogMembership,
    metadata: Arc<Metadata>,
}

impl AppliedState {
    /// Parses a snapshot's JSON and validates its metadata.
    pub fn read(json: &[u8]) -> Result<AppliedState, String> {
        let state: AppliedState = serde_json::from_slice(json).map_err(|error| error.to_string())?;
        state.metadata.check()?;
        Ok(state)
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }
}

impl StateMachine {
    /// Loads the newest readable snapshot, or starts empty if there is none.
    pub fn open(dir: LogDirectory) -> Result<StateMachine, StoreError> {
        let empty =
            AppliedState { applied: None, membership: LogMembership::default(), metadata: Arc::new(Metadata::empty()) };
        let (snapshots, state) = Snapshots::open(dir.clone()).map_err(StoreError::io(&dir.path("")))?;
        let state = state.unwrap_or(empty);
        let published = watch::channel(state.metadata.clone()).0;
        Ok(StateMachine { inner: Arc::new(Mutex::new(Inner { state, published, snapshots })) })
    }

    pub fn watch(&self) -> watch::Receiver<Arc<Metadata>> {
        self.inner.lock().published.subscribe()
    }

    /// Applies the `entries` that follow the newest snapshot, makes `me` the only voter, and writes the result as a
    /// snapshot at `at`.
    pub fn write_alone(&self, entries: Vec<RaftEntry>, at: LogId, me: RaftId) -> io::Result<Arc<Metadata>> {
        let mut inner = self.inner.lock();
        for entry in entries {
            if Some(entry.log_id) > inner.state.applied {
                inner.state.apply(entry);
            }
        }

        let membership = openraft::Membership::new_with_defaults(vec![BTreeSet::from([me])], []);
        inner.state.applied = Some(at);
        inner.state.membership = LogMembership::new(Some(at), membership);
        // Advance the epoch, so that nodes that had applied more changes do not treat this metadata as stale.
        Arc::make_mut(&mut inner.state.metadata).epoch.0 += EPOCHS_AHEAD;

        let json = serde_json::to_vec(&inner.state)?;
        Snapshots::write(&inner.snapshots.dir, at.index, &json)?;
        Ok(inner.state.metadata.clone())
    }

    /// Returns the ID of the last applied entry.
    pub fn applied(&self) -> Option<LogId> {
        self.inner.lock().state.applied
    }
}

/// The snapshot files on disk.
#[derive(Clone, Debug)]
pub struct Snapshots {
    dir: LogDirectory,
    /// The newest snapshot's metadata and JSON.
    newest: Option<(SnapshotMeta, Arc<Vec<u8>>)>,
}

impl Snapshots {
    fn open(dir: LogDirectory) -> io::Result<(Snapshots, Option<AppliedState>)> {
        for name in Snapshots::names(&dir)?.into_iter().rev() {
            match Snapshots::read(&dir, &name) {
                Ok((state, json)) => {
                    let newest = Some((state.meta(), Arc::new(json)));
                    return Ok((Snapshots { dir, newest }, Some(state)));
                }
                Err(why) => tracing::error!(path = %dir.path(&name).display(), "cannot read snapshot: {why}"),
            }
        }
        Ok((Snapshots { dir, newest: None }, None))
    }

    fn read(dir: &LogDirectory, name: &str) -> Result<(AppliedState, Vec<u8>), String> {
        let mut bytes = dir.read(name).map_err(|error| error.to_string())?.ok_or("the file no longer exists")?;
        let end = bytes.iter().position(|byte| *byte == b'\n').ok_or("missing header line")?;
        let json = bytes.split_off(end + 1);
        if bytes != header(&json).as_bytes() {
            return Err("checksum mismatch".into());
        }
        Ok((AppliedState::read(&json)?, json))
    }

    /// Returns the index of the last entry covered by the newest snapshot on disk.
    pub fn newest_index(dir: &LogDirectory) -> io::Result<Option<u64>> {
        let newest = Snapshots::names(dir)?.pop();
        Ok(newest.and_then(|name| name.strip_prefix("snapshot-")?.parse().ok()))
    }

    /// Returns the snapshot file names, oldest first. Indexes are zero-padded, so the names sort in numeric order.
    fn names(dir: &LogDirectory) -> io::Result<Vec<String>> {
        let is_snapshot = |name: &String| {
            let digits = name.strip_prefix("snapshot-").unwrap_or_default();
            digits.len() == 20 && digits.bytes().all(|byte| byte.is_ascii_digit())
        };
        let mut names: Vec<String> = dir.names()?.into_iter().filter(is_snapshot).collect();
        names.sort();
        Ok(names)
    }

    /// Writes a snapshot and deletes old ones. May block.
    fn write(dir: &LogDirectory, index: u64, json: &[u8]) -> io::Result<()> {
        dir.replace(&format!("snapshot-{index:020}"), &[header(json).as_bytes(), json].concat())?;
        let names = Snapshots::names(dir)?;
        names.iter().take(names.len().saturating_sub(SNAPSHOTS_KEPT)).try_for_each(|name| dir.remove(name))
    }
}

fn header(json: &[u8]) -> String {
    format!("{HEADER}{:08x}\n", crc32(json))
}

impl StateMachine {
    fn apply_and_publish(&self, entries: impl IntoIterator<Item = RaftEntry>) -> Vec<Applied> {
        let mut inner = self.inner.lock();
        let before = inner.state.metadata.epoch;
        let results = entries.into_iter().map(|entry| inner.state.apply(entry)).collect();

        if inner.state.metadata.epoch != before {
            inner.published.send_replace(inner.state.metadata.clone());
        }
        results
    }

    /// Writes a snapshot durably. It becomes the one sent to other nodes, unless a newer one exists.
    async fn keep(&self, meta: SnapshotMeta, json: Vec<u8>) -> io::Result<()> {
        let json = Arc::new(json);
        let dir = self.inner.lock().snapshots.dir.clone();
        let content = json.clone();
        let index = meta.last_log_id.map_or(0, |id| id.index);
        let file = dir.clone();
        dir.run(move || Snapshots::write(&file, index, &content)).await?;

        let newest = &mut self.inner.lock().snapshots.newest;
        if newest.as_ref().is_none_or(|(newest, _)| newest.last_log_id <= meta.last_log_id) {
            *newest = Some((meta, json));
        }
        Ok(())
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, LogMembership)> {
        let inner = self.inner.lock();
        Ok((inner.state.applied, inner.state.membership.clone()))
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let (entries, responders): (Vec<_>, Vec<_>) = entries.try_collect().await?;

        // The changes are published before any proposer learns its result.
        let results = self.apply_and_publish(entries);
        for (responder, result) in responders.into_iter().zip(results) {
            if let Some(responder) = responder {
                responder.send(result);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { state: self.inner.lock().state.clone(), machine: self.clone() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, json: Vec<u8>) -> io::Result<()> {
        let state = AppliedState::read(&json).map_err(io::Error::other)?;
        if state.meta() != *meta {
            return Err(io::Error::other("the snapshot's content does not match its metadata"));
        }

        self.keep(meta.clone(), json).await?;

        let mut inner = self.inner.lock();
        inner.published.send_replace(state.metadata.clone());
        inner.state = state;
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let newest = self.inner.lock().snapshots.newest.clone();
        Ok(newest.map(|(meta, json)| Snapshot { meta, snapshot: json.to_vec() }))
    }
}

impl AppliedState {
    fn apply(&mut self, entry: RaftEntry) -> Applied {
        self.applied = Some(entry.log_id);
        match entry.payload {
            EntryPayload::Blank => Applied(None),
            EntryPayload::Normal(Stamped { at_unix_ms, command }) => {
                Applied(Some(Arc::make_mut(&mut self.metadata).apply(&command, at_unix_ms)))
            }
            EntryPayload::Membership(membership) => {
                self.membership = LogMembership::new(Some(entry.log_id), membership);
                Applied(None)
            }
        }
    }
}

/// A snapshot builder. It holds a copy of the state, so entries can still be applied while it writes.
pub struct Builder {
    state: AppliedState,
    machine: StateMachine,
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let meta = self.state.meta();
        let json = serde_json::to_vec(&self.state)?;
        self.machine.keep(meta.clone(), json.clone()).await?;
        Ok(Snapshot { meta, snapshot: json })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dcache_cluster::metadata::Command;
    use dcache_protocol::{Epoch, Match, NamespaceSpec};
    use openraft::testing::log_id;
    use std::fs;
    use std::path::Path;

    fn entry(index: u64) -> RaftEntry {
        let name = format!("n{index}");
        let matches = Some(Match::Prefix(name.clone()));
        let spec = NamespaceSpec { name, matches, ..NamespaceSpec::default_namespace() };
        let payload =
            EntryPayload::Normal(Stamped { at_unix_ms: 0, command: Command::SetNamespace { spec: Box::new(spec) } });
        RaftEntry { log_id: log_id::<TypeConfig>(1, 1, index), payload }
    }

    fn run(test: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().build().expect("runtime").block_on(test);
    }

    fn files(dir: &Path) -> LogDirectory {
        LogDirectory::open(dir).expect("opens")
    }

    async fn snapshots(dir: &Path, count: u64) -> StateMachine {
        let mut machine = StateMachine::open(files(dir)).expect("opens");
        for index in 1..=count {
            machine.apply_and_publish([entry(index)]);
            machine.get_snapshot_builder().await.build_snapshot().await.expect("builds");
        }
        machine
    }

    #[test]
    fn only_changes_are_published() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let machine = StateMachine::open(files(dir.path())).expect("opens");
            let mut watch = machine.watch();
            let blank = RaftEntry { payload: EntryPayload::Blank, ..entry(1) };
            assert_eq!(machine.apply_and_publish([blank]), [Applied(None)]);
            assert!(!watch.has_changed().expect("open"));
            let results = machine.apply_and_publish([entry(2), entry(3)]);
            assert_eq!(results, [Applied(Some(Ok(Epoch(1)))), Applied(Some(Ok(Epoch(2))))]);
            assert_eq!(watch.borrow_and_update().epoch, Epoch(2));
        });
    }

    #[test]
    fn corrupt_snapshot_falls_back_to_older_one() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            snapshots(dir.path(), 4).await;
            let names = Snapshots::names(&files(dir.path())).expect("lists");
            assert_eq!(names.len(), SNAPSHOTS_KEPT);
            let machine = StateMachine::open(files(dir.path())).expect("opens");
            assert_eq!(machine.applied().map(|id| id.index), Some(4));
            assert_eq!(machine.watch().borrow().epoch, Epoch(4));

            let mut bytes = fs::read(dir.path().join(&names[1])).expect("reads");
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            fs::write(dir.path().join(&names[1]), &bytes).expect("writes");
            let machine = StateMachine::open(files(dir.path())).expect("opens");
            assert_eq!(machine.applied().map(|id| id.index), Some(3));
        });
    }

    #[test]
    fn older_snapshot_does_not_replace_newer_one() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let mut machine = snapshots(dir.path(), 1).await;
            let mut earlier = machine.get_snapshot_builder().await;
            machine.apply_and_publish([entry(2)]);
            machine.get_snapshot_builder().await.build_snapshot().await.expect("builds");
            earlier.build_snapshot().await.expect("builds");
            let current = machine.get_current_snapshot().await.expect("reads").expect("snapshot exists");
            assert_eq!(current.meta.last_log_id.map(|id| id.index), Some(2));
        });
    }

    #[test]
    fn invalid_snapshot_is_rejected() {
        run(async {
            let dir = tempfile::tempdir().expect("temporary directory");
            let mut machine = snapshots(dir.path(), 1).await;
            let good = machine.get_current_snapshot().await.expect("reads").expect("snapshot exists");
            let text = String::from_utf8(good.snapshot).expect("JSON");
            AppliedState::read(text.as_bytes()).expect("valid snapshot");
            AppliedState::read(text.replace("\"partitions\":1,", "\"partitions\":2,").as_bytes())
                .expect_err("partition count does not match the table");
            AppliedState::read(text.replace("\"format\":2,", "\"format\":9,").as_bytes())
                .expect_err("unsupported format");
            AppliedState::read(&text.as_bytes()[1..]).expect_err("invalid JSON");
        });
    }
}
