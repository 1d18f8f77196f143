//! Files of a snapshot as a node that is asked for their keys, in this process and by function calls: `SCAN`, `DUMP` and the like tell what is
//! in them.

use super::opened::{Opened, SnapshotError};
use dcache_core::{Node, Session, Step};
use dcache_protocol::PartitionId;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::snapshot::SnapshotFile;
use std::sync::Arc;

/// Entries take more in memory than in a file: this often the bytes of a file at most, and so many besides.
const MEMORY_EACH: u64 = 4;
const MEMORY_LEAST: u64 = 1 << 30;

pub struct LoadedSnapshot {
    node: Arc<Node>,
    session: Session,
    held: Vec<PartitionId>,
}

impl LoadedSnapshot {
    /// For files of that snapshot, `bytes` at a time at most, or one that is larger.
    pub fn new(snapshot: &Opened, bytes: u64) -> LoadedSnapshot {
        let manifest = &snapshot.manifest;
        let most = manifest.files.iter().map(|file| file.bytes).max().unwrap_or(0).max(bytes);
        let memory_bytes = most.saturating_mul(MEMORY_EACH) + MEMORY_LEAST;
        let node = Node::for_files(manifest.partitions, &manifest.namespaces, memory_bytes);
        let session = Session::of_node(&node, 0, Arc::new(|| {}));
        LoadedSnapshot { node, session, held: Vec::new() }
    }

    /// Loads a file, or its keys of one namespace.
    pub fn load(&mut self, snapshot: &Opened, file: &SnapshotFile, only: Option<&str>) -> Result<(), SnapshotError> {
        self.held.push(file.partition);
        let mut has_capacity = true;
        snapshot.read_file(file, |logical_time, frame| {
            self.node.advance_invalidation_clock(logical_time);
            has_capacity &= self.node.load(file.partition, frame, only);
        })?;
        match has_capacity {
            true => Ok(()),
            false => Err(snapshot.damaged(file, "it has what no node could hold")),
        }
    }

    /// Forgets what was loaded.
    pub fn clear(&mut self) {
        self.held.drain(..).for_each(|number| self.node.unload(number));
    }

    pub fn entries(&self) -> u64 {
        self.node.items()
    }

    /// Hashes of a key's tags, which no command tells.
    pub fn tags_of(&self, database: u16, key: &[u8]) -> Vec<u32> {
        self.node.tags_of(database, key)
    }

    /// Replies to requests of one database, in their order.
    pub fn request(&mut self, database: u16, requests: &[Vec<Vec<u8>>]) -> Vec<Value> {
        let mut input = Vec::new();
        encode_request(&[&b"SELECT"[..], database.to_string().as_bytes()], &mut input);
        requests.iter().for_each(|request| encode_request(request, &mut input));
        let (mut consumed, mut replies) = (0, Vec::new());
        loop {
            let mut out = Vec::new();
            let advance = self.session.advance(&self.node, &input[consumed..], &mut out);
            consumed += advance.consumed;
            let mut rest = &out[..];
            while let Ok(Some((value, length))) = parse_value(rest, &Limits::default()) {
                replies.push(value);
                rest = &rest[length..];
            }
            if !matches!(advance.step, Step::OutputFull) {
                break;
            }
        }
        // The first is that of SELECT.
        replies.drain(..1.min(replies.len()));
        replies
    }
}
