//! One process of a standalone node with the default settings. Calls stand in for its threads.

use super::Mode;
use super::history::State;
use crate::volume::{DATA_DIR, Mount, Volume};
use dcache_cluster::metadata::{Command, Metadata};
use dcache_core::{Clock, Config, ListenerKind, Node, Session, Step};
use dcache_node_io::persist::{Store, recover_standalone};
use dcache_protocol::{Incarnation, NodeId, NodeRecord};
use dcache_replication::commit_wait::HeldReplies;
use dcache_state::clients::Wake;
use dcache_storage::directory::Owners;
use parking_lot::Mutex;
use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

const ID: NodeId = NodeId(1);
const PARTITIONS: u16 = 4;

/// Keys in different partitions.
pub const KEYS: [&str; 3] = ["a", "b", "c"];

thread_local! {
    static NOW: Cell<Duration> = const { Cell::new(Duration::from_secs(1)) };
}

pub struct Process {
    core: Arc<Node>,
    store: Arc<Store>,
    mode: Mode,
}

fn unix_ms() -> u64 {
    1_800_000_000_000 + NOW.get().as_millis() as u64
}

fn fresh_metadata(incarnation: Incarnation) -> Metadata {
    let mut metadata = Metadata::standalone(NodeRecord::new(ID, incarnation, "n1"));
    metadata.partitions = PARTITIONS;
    metadata.table = metadata.table.iter().take(usize::from(PARTITIONS)).cloned().collect();
    metadata
}

fn set_mode(metadata: &mut Metadata, mode: Mode) {
    metadata
        .apply(&Command::SetNamespace { spec: Box::new(mode.namespace()) }, unix_ms())
        .expect("the change is valid");
}

impl Process {
    /// Starts the first process, on an empty disk.
    pub fn first(volume: &Arc<Mutex<Volume>>, mode: Mode) -> Process {
        let mut metadata = fresh_metadata(Incarnation(1));
        set_mode(&mut metadata, mode);

        Process::start(volume, None, Incarnation(1), metadata, mode).expect("the disk works")
    }

    /// Starts the next process, on a disk that stops after `operations`. Returns `None` if the start fails.
    pub fn restart(&self, volume: &Arc<Mutex<Volume>>, operations: Option<u64>) -> Option<Process> {
        let incarnation = Incarnation(self.core.config().incarnation.0 + 1);
        let Metadata { nodes, table, .. } = fresh_metadata(incarnation);
        let metadata = Metadata { nodes, table, ..Metadata::clone(&self.core.view().metadata) };

        Process::start(volume, operations, incarnation, metadata, self.mode)
    }

    fn start(
        volume: &Arc<Mutex<Volume>>,
        operations: Option<u64>,
        incarnation: Incarnation,
        mut metadata: Metadata,
        mode: Mode,
    ) -> Option<Process> {
        let config = Config {
            id: ID,
            incarnation,
            workers: 1,
            replication_streams: 1,
            memory_bytes: 32 << 20,
            memory_ceiling_bytes: None,
            renames: Default::default(),
            clock: Clock { monotonic: || NOW.get(), unix_ms },
            clients_max: 100,
            seed: 1,
            hash_seed: Some(1),
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
        };
        let core = Node::new(config, Arc::new(metadata.clone()));

        let disk = Mount::attach(volume);
        volume.lock().changes_left = operations;

        let owners = Owners { node: ID, cluster: None, earlier_process: None };
        let store = Store::open_on(disk, core.clone(), DATA_DIR.as_ref(), owners, &[]).ok()?;
        recover_standalone(&store, &mut metadata);
        core.publish(Arc::new(metadata), None);
        core.maintain(0, 1);

        let process = Process { core, store, mode };
        process.step_disk();
        process.step_disk();
        Some(process)
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub fn is_serving(&self) -> bool {
        self.core.view().metadata.table.iter().all(|config| config.primary.is_some())
    }

    /// Returns whether the write log is in effect for all keys.
    pub fn is_logging(&self) -> bool {
        self.store.is_log_live() && !self.is_change_pending()
    }

    pub fn is_change_pending(&self) -> bool {
        self.store.is_change_pending()
    }

    /// Changes the mode. The `disk` thread gets its turn later.
    pub fn set_mode(&mut self, mode: Mode) {
        if mode == self.mode {
            return;
        }

        let mut metadata = Metadata::clone(&self.core.view().metadata);
        set_mode(&mut metadata, mode);

        self.mode = mode;
        self.core.publish(Arc::new(metadata), None);
    }

    /// Sets all keys of both databases to `number`, in one transaction. Returns whether that was acknowledged.
    pub fn write(&self, number: u64) -> bool {
        let set = KEYS.map(|key| format!("{key} {number}")).join(" ");

        self.request(&format!("MULTI\r\nMSET {set}\r\nSELECT 1\r\nMSET {set}\r\nEXEC\r\n")).is_ok()
    }

    /// Returns the state of the keys. Fails if a database has a part of a write.
    pub fn state(&self) -> Result<State, String> {
        let read = |database: u16| {
            let reply = self.send(&format!("SELECT {database}\r\nMGET {}\r\n", KEYS.join(" "))).bytes;
            let reply = String::from_utf8(reply).expect("the reply is text");
            assert!(reply.starts_with("+OK\r\n*3"), "{reply}");

            match reply.lines().filter_map(|line| line.parse().ok()).collect::<Vec<u64>>()[..] {
                [] => Ok(0),
                [first, second, third] if first == second && first == third => Ok(first),
                _ => Err(format!("a write is torn: {reply:?}")),
            }
        };
        Ok([read(0)?, read(1)?])
    }

    /// Runs requests, and the threads for which they wait. Fails with a reply that is an error or does not come.
    pub fn request(&self, requests: &str) -> Result<(), String> {
        let mut held = self.send(requests);

        for turn in 0..4 {
            if held.settle(self.core.replication()) {
                let reply = String::from_utf8_lossy(&held.bytes).into_owned();
                let is_whole = reply.lines().count() >= requests.lines().count();
                return if is_whole && !reply.lines().any(|line| line.starts_with('-')) { Ok(()) } else { Err(reply) };
            }

            match turn {
                0 => self.store.record_pending(),
                1 => self.store.append_to_log(),
                _ => {
                    self.store.sync_log();
                    self.step_disk();
                }
            }
        }
        Err("no reply".into())
    }

    /// Lets time pass, and runs all background work. Returns whether that has met no error.
    pub fn pass(&mut self, time_ms: u64, rewrites: bool) -> bool {
        let errors = self.store.stats().errors;
        NOW.set(NOW.get() + Duration::from_millis(time_ms));
        if rewrites {
            self.core.saves().request_rewrite();
        }

        self.store.append_to_log();
        self.store.sync_log();
        self.core.maintain(0, 1);
        self.step_disk();

        errors == 0 && self.store.stats().errors == 0
    }

    /// Stops gracefully. Returns whether all keys were saved.
    pub fn stop(&self) -> bool {
        self.store.write_last(&self.core.view().metadata, Duration::from_secs(3600)).is_ok()
    }

    fn send(&self, requests: &str) -> HeldReplies {
        let core = &self.core;
        let wake: Wake = Arc::new(|| {});
        let mut session = Session::new(core, ListenerKind::Gateway, 0, "a:1".into(), "b:1".into(), wake.clone());

        let mut out = Vec::new();
        let first = session.advance(core, requests.as_bytes(), &mut out);
        let mut waits = first.commit_waits;

        // The first write to a clean partition waits for the recorder.
        if matches!(first.step, Step::Pause) {
            self.store.record_pending();
            waits.extend(session.advance(core, &requests.as_bytes()[first.consumed..], &mut out).commit_waits);
        }
        HeldReplies::new(out, waits, core.replication(), &wake)
    }

    fn step_disk(&self) {
        let mut metadata = Metadata::clone(&self.core.view().metadata);

        if let Some(command) = self.store.step(&metadata) {
            metadata.apply(&command, unix_ms()).expect("the change is valid");
            self.core.publish(Arc::new(metadata), None);
        }
    }
}
