//! An in-process node, which replays a file of snapshot format 1 or an append-only file to get each key's final value.

use crate::sys::exemption::Exemption;
use crate::sys::os;
use dcache_core::{Node, Session, Step};
use dcache_protocol::PartitionId;
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::value::{Value, encode_request, parse_value, skip_value};
use dcache_protocol::snapshot::Manifest;
use dcache_rdb::file::WholeKey;
use dcache_replication::frozen::Selection;
use dcache_storage::file;
use dcache_storage::seal::SecretKey;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The in-process node's memory limit is `MEMORY_EACH` times the file size plus `MEMORY_LEAST` bytes, because entries
/// are larger in memory than on disk.
const MEMORY_EACH: u64 = 4;
const MEMORY_LEAST: u64 = 1 << 30;

/// An in-process node that holds the keys of a file.
pub struct LoadedSnapshot {
    node: Arc<Node>,
    session: Session,
    /// Declared last, so that it ends after the node has been freed.
    _exemption: Option<Exemption>,
}

impl LoadedSnapshot {
    /// Creates an empty node with the namespaces of `manifest`, and enough memory for `bytes` of snapshot files.
    pub fn new(manifest: &Manifest, bytes: u64) -> LoadedSnapshot {
        let memory_bytes = bytes.saturating_mul(MEMORY_EACH) + MEMORY_LEAST;
        let node = Node::for_files(manifest.partitions, &manifest.namespaces, &manifest.pin_rules, memory_bytes);
        let session = Session::of_node(&node, 0, Arc::new(|| {}));
        LoadedSnapshot { node, session, _exemption: None }
    }

    /// Creates an empty node that is filled by requests instead of files, with enough memory for `bytes` of them.
    pub fn without_files(bytes: u64) -> LoadedSnapshot {
        // A short command can create a large value, so the node may also use all of the machine's memory.
        let estimate = bytes.saturating_mul(MEMORY_EACH) + MEMORY_LEAST;
        let memory_bytes = estimate.max(os::memory_bytes().unwrap_or(0));

        let node = Node::for_files(1, &[], &[], memory_bytes);
        let session = Session::of_node(&node, 0, Arc::new(|| {}));
        LoadedSnapshot { node, session, _exemption: Some(Exemption::begin()) }
    }

    /// Returns whether a key belongs to the namespace `name`.
    pub fn is_in_namespace(&self, name: &str, database: u16, key: &[u8]) -> bool {
        let view = self.node.view();
        view.namespace(view.namespace_of(view.database(database), key)).name == name
    }

    /// Loads a partition file.
    pub(super) fn load(&mut self, partition: PartitionId, path: &Path, key: Option<&SecretKey>) -> io::Result<()> {
        let mut has_capacity = true;
        file::read(path, key, |head, frame| {
            self.node.engine().invalidations().raise(head.logical_time);
            has_capacity &= self.node.replicator().load(partition, frame);
        })?;

        match has_capacity {
            true => Ok(()),
            false => Err(io::Error::new(io::ErrorKind::InvalidData, "the file contains data that no node could store")),
        }
    }

    /// Passes the chunks of all keys to `visit`, until it returns `false`. Returns `false` in that case.
    pub(super) fn read_chunks(&self, visit: &mut dyn FnMut(&[u8]) -> bool) -> bool {
        let replicator = self.node.replicator();
        let id = replicator.new_frozen_id();
        replicator.freeze(id, &self.node.view(), 0, Selection::default()).expect("only sets of clients are limited");

        let read = |number| replicator.read_frozen(id, number).expect("nothing else uses this node");
        (0..).map_while(read).all(|chunk| visit(&chunk))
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
