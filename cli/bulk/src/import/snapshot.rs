//! Reads the files of a snapshot, some at a time, and makes the same requests of their keys as of a Redis server's file.
//!
//! ```text
//! files ─► a node in this process ─► SCAN, DUMP … ─► records ─► requests
//! ```
//!
//! A file has what became of its partition while it was written, so a key may be in it several times. Which value it had in the end, that
//! node knows. A file that is damaged is left out as a whole, and told.

use super::requests::{ImportBatch, ImportRequests};
use dcache_app::error::CliError;
use dcache_node::snapshot::{LoadedSnapshot, Opened};
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::value::owned_args;
use dcache_protocol::snapshot::SnapshotFile;
use dcache_rdb::RdbVersion;
use dcache_rdb::export::{Export, ExportFilter};
use dcache_rdb::file::{Bookmark, FileReader, Record};
use std::path::PathBuf;

/// Bytes of files that are loaded at a time, or of one that is larger.
const LOADED_BYTES: u64 = 16 << 20;

/// A snapshot, or its keys of one namespace.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    snapshot: Opened,
    only: Option<String>,
}

impl SnapshotSource {
    pub fn new(snapshot: Opened, only: Option<String>) -> SnapshotSource {
        SnapshotSource { snapshot, only }
    }

    /// What tells it from another one.
    pub fn manifest(&self) -> PathBuf {
        self.snapshot.dir.join(dcache_protocol::snapshot::MANIFEST_FILE)
    }

    pub fn dir(&self) -> String {
        self.snapshot.dir.display().to_string()
    }

    pub fn bytes(&self) -> u64 {
        self.snapshot.manifest.bytes
    }

    pub fn only(&self) -> Option<&str> {
        self.only.as_deref()
    }

    /// `from`: so many bytes of files were done before. `send` takes full batches; false: nobody wants more.
    pub fn read(
        &self,
        requests: &mut ImportRequests,
        from: u64,
        send: &mut dyn FnMut(ImportBatch) -> bool,
    ) -> Result<(), CliError> {
        let manifest = &self.snapshot.manifest;
        if from == 0 && self.only.is_none() {
            manifest.libraries.values().for_each(|code| requests.take(Record::Library(code.clone().into()), 0, None));
        }
        let mut loaded = LoadedSnapshot::new(&self.snapshot, LOADED_BYTES);
        let (mut at, mut files) = (0, &manifest.files[..]);
        while !files.is_empty() {
            let (group, rest) = files.split_at(count_of_group(files));
            files = rest;
            at += group.iter().map(|file| file.bytes).sum::<u64>();
            if at <= from {
                continue;
            }
            loaded.clear();
            for file in group {
                if let Err(error) = loaded.load(&self.snapshot, file, self.only()) {
                    requests.skip(&format!("a damaged file, {error}"), file.path.as_bytes());
                }
            }
            if !send_requests(&mut loaded, requests, send)? {
                return Ok(());
            }
            // Reading can go on behind it.
            requests.flush_at(Bookmark { at, version: RdbVersion::REDIS_7_4, database: 0, checksum: 0 });
            if !requests.ready.drain(..).all(&mut *send) {
                return Ok(());
            }
        }
        Ok(())
    }
}

fn count_of_group(files: &[SnapshotFile]) -> usize {
    let mut bytes = 0;
    let fits = |file: &&SnapshotFile| {
        bytes += file.bytes;
        bytes <= LOADED_BYTES
    };
    files.iter().take_while(fits).count().max(1)
}

/// Makes requests of all keys that are loaded. False: nobody wants them.
fn send_requests(
    loaded: &mut LoadedSnapshot,
    requests: &mut ImportRequests,
    send: &mut dyn FnMut(ImportBatch) -> bool,
) -> Result<bool, CliError> {
    let size = [owned_args(&[b"DBSIZE"])];
    let has_keys = |database: &u16| loaded.request(*database, &size).iter().any(|size| size.as_integer() > Some(0));
    let databases: Vec<u16> = (0..DATABASES).filter(has_keys).collect();
    let version = Some(RdbVersion::REDIS_7_4);
    let mut export = Export::new(ExportFilter { databases, pattern: None, has_libraries: false, version });
    let mut reader = FileReader::new();
    let broken = |why: String| CliError::new(dcache_app::exit::Exit::Bug, why);
    while let Some(batch) = export.next_batch() {
        let replies = loaded.request(batch.database, &batch.requests);
        export.take_replies(replies).map_err(broken)?;
        reader.feed(&export.take_bytes());
        while let Some(record) = reader.next_record().map_err(|damage| broken(damage.to_string()))? {
            if let Record::Key(key) = &record {
                let database = u16::try_from(key.database).unwrap_or_default();
                requests.tags = loaded.tags_of(database, &key.name);
            }
            requests.take_inner(record);
            if !requests.ready.drain(..).all(&mut *send) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
