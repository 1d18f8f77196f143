//! Loads snapshot files into an in-process node, so that commands such as `SCAN` and `DUMP` can read their keys.

use super::opened::{Opened, SnapshotError};
use crate::sys::exemption::Exemption;
use crate::sys::os;
use dcache_core::{Node, Session, Step};
use dcache_protocol::PartitionId;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value, skip_value};
use dcache_protocol::snapshot::SnapshotFile;
use dcache_rdb::file::WholeKey;
use std::sync::Arc;

/// The in-process node's memory limit is `MEMORY_EACH` times the file size plus `MEMORY_LEAST` bytes, because entries
/// are larger in memory than on disk.
const MEMORY_EACH: u64 = 4;
const MEMORY_LEAST: u64 = 1 << 30;

/// An in-process node that holds some of a snapshot's files.
pub struct LoadedSnapshot {
    node: Arc<Node>,
    session: Session,
    held: Vec<PartitionId>,
    /// Declared last, so that it ends after the node has been freed.
    _exemption: Option<Exemption>,
}

impl LoadedSnapshot {
    /// Creates an empty node with enough memory for `bytes` of snapshot files, or for the largest file if that is
    /// larger.
    pub fn new(snapshot: &Opened, bytes: u64) -> LoadedSnapshot {
        let manifest = &snapshot.manifest;
        let most = manifest.files.iter().map(|file| file.bytes).max().unwrap_or(0).max(bytes);
        let memory_bytes = most.saturating_mul(MEMORY_EACH) + MEMORY_LEAST;
        let node = Node::for_files(manifest.partitions, &manifest.namespaces, &manifest.pin_rules, memory_bytes);
        let session = Session::of_node(&node, 0, Arc::new(|| {}));
        LoadedSnapshot { node, session, held: Vec::new(), _exemption: None }
    }

    /// Creates an empty node that is filled by requests instead of files, with enough memory for `bytes` of them.
    pub fn without_files(bytes: u64) -> LoadedSnapshot {
        // A short command can create a large value, so the node may also use all of the machine's memory.
        let estimate = bytes.saturating_mul(MEMORY_EACH) + MEMORY_LEAST;
        let memory_bytes = estimate.max(os::memory_bytes().unwrap_or(0));

        let node = Node::for_files(1, &[], &[], memory_bytes);
        let session = Session::of_node(&node, 0, Arc::new(|| {}));
        LoadedSnapshot { node, session, held: Vec::new(), _exemption: Some(Exemption::begin()) }
    }

    /// Loads a file. If `only` is set, loads only the keys of that namespace.
    pub fn load(&mut self, snapshot: &Opened, file: &SnapshotFile, only: Option<&str>) -> Result<(), SnapshotError> {
        self.held.push(file.partition);
        let mut has_capacity = true;
        snapshot.read_file(file, |logical_time, frame| {
            self.node.engine().invalidations().raise(logical_time);
            has_capacity &= self.node.replicator().load(file.partition, frame, only);
        })?;
        match has_capacity {
            true => Ok(()),
            false => Err(snapshot.damaged(file, "the file contains data that no node could store")),
        }
    }

    /// Unloads all files.
    pub fn clear(&mut self) {
        for number in self.held.drain(..) {
            self.node.replicator().unload(number);
        }
    }

    /// Returns the number of loaded keys.
    pub fn entries(&self) -> u64 {
        self.node.items()
    }

    /// Returns the hashes of a key's tags, which no command exposes.
    pub fn tags_of(&self, database: u16, key: &[u8]) -> Vec<u64> {
        self.node.replicator().tags_of(database, key)
    }

    /// Returns the client flags of a memcached item, or 0 for any other key.
    pub fn flags_of(&self, database: u16, key: &[u8]) -> u32 {
        self.node.replicator().flags_of(database, key)
    }

    /// Returns whether a key's payload must be marked to keep its class of eviction.
    pub fn needs_mark(&self, database: u16, key: &[u8]) -> bool {
        self.node.replicator().needs_mark(database, key)
    }

    /// Passes each key to `visit`, until that returns `false`.
    pub fn for_each_key(&self, visit: &mut dyn FnMut(WholeKey<'_>) -> bool) {
        dcache_core::files::for_each_key(&self.node, visit);
    }

    /// Runs `requests` against `database` and returns their replies in order.
    pub fn request(&mut self, database: u16, requests: &[Vec<Vec<u8>>]) -> Vec<Value> {
        let mut input = Vec::new();
        encode_request(&[&b"SELECT"[..], database.to_string().as_bytes()], &mut input);
        for request in requests {
            encode_request(request, &mut input);
        }

        let mut replies = Vec::new();
        self.run(&input, &mut |reply| {
            if let Ok(Some((value, _))) = parse_value(reply, &Limits::default()) {
                replies.push(value);
            }
        });

        // Drop the reply to `SELECT`.
        replies.drain(..1.min(replies.len()));
        replies
    }

    /// Runs encoded requests, and passes each reply to `take`. Stops at a request that would have to wait.
    pub fn run(&mut self, mut input: &[u8], take: &mut dyn FnMut(&[u8])) {
        let mut out = Vec::new();

        loop {
            out.clear();
            let advance = self.session.advance(&self.node, input, &mut out);
            input = &input[advance.consumed..];

            let mut rest = &out[..];
            while let Ok(Some(length)) = skip_value(rest) {
                take(&rest[..length]);
                rest = &rest[length..];
            }
            if !matches!(advance.step, Step::OutputFull) {
                return;
            }
        }
    }
}
