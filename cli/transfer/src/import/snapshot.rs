//! Converts the keys of a snapshot into the same requests as an RDB import.
//!
//! ```text
//! files ─► chunks ─► RDB data ─► records ─► requests
//! ```

use super::requests::{ImportBatch, ImportRequests};
use dcache_app::error::CliError;
use dcache_app::exit::Exit;
use dcache_node::snapshot::{CheckedFile, FileItem, LoadedSnapshot, Opened};
use dcache_rdb::RdbVersion;
use dcache_rdb::export::Export;
use dcache_rdb::file::{Bookmark, FileReader, Record};
use std::collections::VecDeque;
use std::sync::Arc;

/// A snapshot to import, optionally restricted to one namespace.
#[derive(Clone, Debug)]
pub struct SnapshotSource {
    snapshot: Opened,
    files: Arc<[CheckedFile]>,
    only: Option<String>,
}

/// The conversion of a snapshot's chunks.
struct Converter<'a> {
    export: Export,
    reader: FileReader,
    /// The only namespace to restore, and a node that knows its keys.
    only: Option<(&'a str, LoadedSnapshot)>,
    /// Number of whole keys that have been read from the current file, including those that are not wanted.
    keys_read: u64,
    requests: &'a mut ImportRequests,
    send: &'a mut dyn FnMut(ImportBatch) -> bool,
}

impl SnapshotSource {
    /// Creates a source for the verified `files` of `snapshot`. If `only` is set, only the keys of that namespace are read.
    pub fn new(snapshot: Opened, files: Vec<CheckedFile>, only: Option<String>) -> SnapshotSource {
        SnapshotSource { snapshot, files: files.into(), only }
    }

    /// Returns a text that differs between imports of different keys.
    pub fn identity(&self) -> String {
        let manifest = &self.snapshot.manifest;
        let files: Vec<_> = self.files.iter().map(|checked| (checked.file.crc32, checked.is_intact)).collect();

        format!("{} {} {files:?} {:?}", manifest.cluster, manifest.begun_unix_ms, self.only)
    }

    /// Returns the snapshot's directory, for display.
    pub fn dir(&self) -> String {
        self.snapshot.dir.display().to_string()
    }

    /// Returns the total size of the snapshot's files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.snapshot.manifest.bytes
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

        let export = Export::new(Some(RdbVersion::REDIS_7_4));
        let only = self.only.as_deref().map(|name| (name, LoadedSnapshot::new(manifest, 0)));
        let mut converter = Converter { export, reader: FileReader::new(), only, keys_read: 0, requests, send };

        let mut start = 0;
        for checked in &*self.files {
            let end = start + checked.file.bytes;
            if end > from && !(self.read_file(checked, start, from, &mut converter)? && converter.resume_at(end)) {
                break;
            }
            start = end;
        }
        Ok(())
    }

    /// Converts the file that begins at byte `start` of the snapshot. Returns `false` if the receiver has stopped.
    fn read_file(
        &self,
        checked: &CheckedFile,
        start: u64,
        from: u64,
        converter: &mut Converter<'_>,
    ) -> Result<bool, CliError> {
        let mut is_skipping = from > start;
        let mut failure = None;
        converter.keys_read = 0;

        let read = self.snapshot.read_file(checked, &mut |item| match item {
            FileItem::Chunk(_, offset) if is_skipping => {
                is_skipping = offset.is_none_or(|offset| start + offset < from);
                true
            }
            FileItem::Lost if is_skipping => true,
            FileItem::Lost => {
                converter.export.skip_chunk();
                true
            }
            FileItem::Chunk(chunk, offset) => {
                let is_wanted = converter.take(chunk).unwrap_or_else(|why| failure.replace(why).is_some());

                // The loss in a damaged file is known only if one run reads all of it.
                let offset = offset.filter(|_| checked.is_intact);
                is_wanted && offset.is_none_or(|offset| converter.resume_at(start + offset))
            }
        });

        if !checked.is_intact {
            let lost = checked.file.entries.saturating_sub(converter.keys_read);
            converter.requests.skip_many(lost, "lost in the damaged parts of files", checked.file.path.as_bytes());
        }

        let failed =
            |why: String| CliError::new(Exit::Unhealthy, format!("cannot restore all of {}", self.dir())).why(why);
        failure.map_or_else(|| read.map_err(|error| failed(error.to_string())), |why| Err(failed(why)))
    }
}

impl Converter<'_> {
    /// Converts a chunk. Returns `false` if the receiver has stopped.
    fn take(&mut self, chunk: &[u8]) -> Result<bool, String> {
        // RDB data has no place for tags and memcached flags.
        let mut metadata = VecDeque::new();
        self.export.add_chunk(chunk, |entry| {
            self.keys_read += 1;

            let is_wanted =
                self.only.as_ref().is_none_or(|(name, node)| node.is_in_namespace(name, entry.database, &entry.key));
            metadata.extend(is_wanted.then(|| (entry.tags.clone(), entry.flags)));
            is_wanted
        })?;
        self.reader.feed(&self.export.file.take());

        while let Some(record) = self.reader.next_record().map_err(|damage| damage.to_string())? {
            if matches!(record, Record::Key(_)) {
                (self.requests.tags, self.requests.flags) = metadata.pop_front().ok_or("a value is invalid")?;
            }

            self.requests.take_inner(record);
            if !self.send_ready() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Lets an interrupted import resume at byte `at` of the snapshot. Returns `false` if the receiver has stopped.
    fn resume_at(&mut self, at: u64) -> bool {
        self.requests.flush_at(Bookmark { at, version: RdbVersion::REDIS_7_4, database: 0, checksum: 0 });
        self.send_ready()
    }

    fn send_ready(&mut self) -> bool {
        self.requests.ready.drain(..).all(&mut *self.send)
    }
}
