//! Reads a snapshot a few files at a time, and converts its keys into the same requests as an RDB import.
//!
//! ```text
//! files ─► an in-process node ─► SCAN, DUMP … ─► records ─► requests
//! ```
//!
//! A snapshot file also records the changes made to its partition while it was written, so a key may appear several
//! times. Loading the file into a node yields each key's final value. A corrupt file is skipped entirely and reported.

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

/// Maximum total size of the files that are loaded at once. A larger file is loaded by itself.
const LOADED_BYTES: u64 = 16 << 20;

/// A snapshot to import, optionally restricted to one namespace.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    snapshot: Opened,
    only: Option<String>,
}

impl SnapshotSource {
    /// Creates a source for `snapshot`. If `only` is set, only the keys of that namespace are read.
    pub fn new(snapshot: Opened, only: Option<String>) -> SnapshotSource {
        SnapshotSource { snapshot, only }
    }

    /// Returns the path of the manifest, which identifies the snapshot.
    pub fn manifest(&self) -> PathBuf {
        self.snapshot.dir.join(dcache_protocol::snapshot::MANIFEST_FILE)
    }

    /// Returns the snapshot's directory, for display.
    pub fn dir(&self) -> String {
        self.snapshot.dir.display().to_string()
    }

    /// Returns the total size of the snapshot's files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.snapshot.manifest.bytes
    }

    /// Returns the namespace that the import is restricted to, if any.
    pub fn only(&self) -> Option<&str> {
        self.only.as_deref()
    }

    /// Reads the snapshot, skipping the first `from` bytes of files, which were already imported. Passes each batch to
    /// `send`, and stops if it returns `false`.
    pub fn read(
        &self,
        requests: &mut ImportRequests,
        from: u64,
        send: &mut dyn FnMut(ImportBatch) -> bool,
    ) -> Result<(), CliError> {
        let manifest = &self.snapshot.manifest;
        if from == 0 && self.only.is_none() {
            for code in manifest.libraries.values() {
                requests.take(Record::Library(code.clone().into()), 0, None);
            }
        }

        let mut loaded = LoadedSnapshot::new(&self.snapshot, LOADED_BYTES);
        let mut at = 0;
        let mut files = &manifest.files[..];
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
                    requests.skip(&format!("corrupt file, {error}"), file.path.as_bytes());
                }
            }
            if !send_requests(&mut loaded, requests, send)? {
                return Ok(());
            }

            // The import can resume after each group of files.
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

/// Converts all loaded keys into requests. Returns `false` if `send` asked to stop.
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

        while let Some(mut record) = reader.next_record().map_err(|damage| broken(damage.to_string()))? {
            if let Record::Key(key) = &mut record {
                let database = u16::try_from(key.database).unwrap_or_default();
                requests.tags = loaded.tags_of(database, &key.name);
                requests.flags = loaded.flags_of(database, &key.name);
                // `DUMP` does not mark a cached integer.
                key.is_marked = loaded.needs_mark(database, &key.name);
            }
            requests.take_inner(record);
            if !requests.ready.drain(..).all(&mut *send) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
