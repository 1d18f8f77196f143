//! Loads the saved keys of a stopped standalone node into a private node, so that they can be exported.
//!
//! This is the recovery of a normal start, on a disk that keeps all changes in memory ([`OverlayDisk`]). The private node
//! has no listeners.

use super::{Store, recover_standalone};
use crate::sys::{os, process};
use dcache_cluster::metadata::Metadata;
use dcache_core::{Clock, Config, Node, Session, Step};
use dcache_protocol::compression::Compress;
use dcache_protocol::{Consistency, Eviction, Incarnation, NodeRecord, Persist};
use dcache_storage::directory::Owners;
use dcache_storage::manifest::Entry;
use dcache_storage::{KeySource, OverlayDisk, STORE_DIR};
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

/// Memory limit if the size of the machine's memory is unknown.
const FALLBACK_MEMORY_BYTES: u64 = 64 << 30;

const READ_BYTES: usize = 64 << 10;

/// A private node with the saved keys of a data directory.
pub struct StoppedNode {
    core: Arc<Node>,
    _store: Arc<Store>,
}

impl StoppedNode {
    /// Loads all saved keys, or returns the reason why that is not possible.
    ///
    /// `metadata` is the state with which the process `me` would start, and `before` is the last process of an earlier
    /// release.
    pub fn load(
        data_dir: &Path,
        me: &NodeRecord,
        mut metadata: Metadata,
        before: Option<Incarnation>,
        keys: &[KeySource],
    ) -> Result<StoppedNode, String> {
        if !metadata.persists() {
            return Err("persistence was off, so the directory lacks the node's latest keys".into());
        }

        for spec in metadata.namespaces.values_mut() {
            spec.eviction = Eviction::None;
            spec.memory_max_bytes = None;
            spec.memory_min_bytes = None;
            spec.compress = Compress::Off;

            // The last saved value is wanted, even if a crash has outdated it.
            spec.consistency = Consistency::Eventual;
            if spec.persist == Some(Persist::Stop) {
                spec.persist = Some(Persist::Every(u64::MAX));
            }
        }

        let core = Node::new(private_config(me), Arc::new(metadata.clone()));

        let disk = OverlayDisk::new(data_dir, STORE_DIR).map_err(|error| error.to_string())?;
        let owners = Owners { node: me.id, cluster: None, earlier_process: before };
        let store =
            Store::open_on(Arc::new(disk), core.clone(), data_dir, owners, keys).map_err(|it| it.to_string())?;

        if store.dir.is_empty() {
            return Err("it has no saved keys".into());
        }
        if store.dir.manifest(|manifest| manifest.log.as_ref().is_some_and(|chain| chain.is_of_member)) {
            return Err("it has the write log of a cluster".into());
        }

        recover_standalone(&store, &mut metadata);
        store.load_all(metadata)?;
        Ok(StoppedNode { core, _store: store })
    }

    /// Returns whether any key was loaded.
    pub fn has_keys(&self) -> bool {
        self.core.items() > 0
    }

    /// Executes the reads that arrive on `socket`, until it is closed.
    pub fn serve(self, mut socket: UnixStream) -> io::Result<()> {
        let mut session = Session::of_node(&self.core, 0, Arc::new(|| {}));
        let mut input = Vec::new();
        let mut buffer = vec![0; READ_BYTES];

        loop {
            let mut out = Vec::new();
            let advance = session.advance(&self.core, &input, &mut out);
            input.drain(..advance.consumed);
            socket.write_all(&out)?;

            match advance.step {
                Step::OutputFull => {}
                Step::NeedInput { .. } => match socket.read(&mut buffer)? {
                    0 => return Ok(()),
                    length => input.extend_from_slice(&buffer[..length]),
                },
                _ => return Err(io::Error::other("a request cannot complete on a private node")),
            }
        }
    }
}

fn private_config(me: &NodeRecord) -> Config {
    Config {
        id: me.id,
        incarnation: me.incarnation,
        workers: 1,
        replication_streams: 1,
        memory_bytes: os::memory_bytes().unwrap_or(FALLBACK_MEMORY_BYTES),
        memory_ceiling_bytes: None,
        renames: Default::default(),
        clock: Clock { monotonic: process::monotonic, unix_ms: process::unix_ms },
        clients_max: 1,
        seed: 1,
        hash_seed: None,
        fill_secret: |bytes| bytes.fill(0),
        process_id: std::process::id(),
    }
}

impl Store {
    /// Loads and serves every partition that awaits recovery. Fails if any saved key is left out.
    fn load_all(&self, mut metadata: Metadata) -> Result<(), String> {
        self.core.publish(Arc::new(metadata.clone()), None);
        self.core.maintain(0, 1);

        if self.seal_log(&metadata) {
            self.read_due(&metadata);
        }

        if let Some(why) = self.unreadable() {
            return Err(why);
        }
        if let Some(why) = self.dir.manifest(|it| it.entries.values().find_map(Entry::damage).map(String::from)) {
            return Err(why);
        }
        if self.counts.errors.load(Relaxed) > 0 {
            return Err("some of its files cannot be read".into());
        }
        if self.counts.has_omitted_keys.load(Relaxed) {
            return Err("some keys do not fit in memory, or the record of their invalidations is missing".into());
        }

        if let Some(command) = self.serve_recovered(&metadata) {
            metadata.apply(&command, self.unix_ms()).map_err(|error| error.to_string())?;
        }
        if metadata.table.iter().any(|config| config.primary.is_none()) {
            return Err("some partitions could not be loaded".into());
        }

        self.core.publish(Arc::new(metadata), None);
        self.core.maintain(0, 1);
        Ok(())
    }
}
