//! One process of the standalone node. Calls stand in for its threads.

use super::busy_disk::{self, BusyDisk};
use super::history::Keys;
use super::{Mode, NOW, Run};
use crate::script_threads::OUTSIDE;
use crate::volume::{DATA_DIR, Mount};
use dcache_cluster::metadata::Metadata;
use dcache_core::script::LuaVm;
use dcache_core::{Clock, Config, ListenerKind, Node, ReplyOutcome, Session, Step};
use dcache_node_io::persist::{Store, recover_standalone};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{Consistency, Incarnation, NodeId, NodeRecord, Persist};
use dcache_replication::commit_wait::HeldReplies;
use dcache_state::clients::Wake;
use dcache_state::saves::SaveSettings;
use dcache_storage::directory::Owners;
use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

const ID: NodeId = NodeId(1);
const PARTITIONS: u16 = 8;
const SAVE_INTERVAL_MS: u64 = 60_000;
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// Size of a value of which two fill the log's buffer, which wakes its thread in the middle of a request.
const LARGE_BYTES: usize = 140 << 10;

const STRINGS: [&str; 6] = ["s0", "s1", "s2", "s3", "s4", "s5"];
const LISTS: [&str; 4] = ["l0", "l1", "l2", "l3"];
const SORTED_SETS: [&str; 2] = ["z0", "z1"];

const TRANSFER: &str = "redis.call('APPEND', KEYS[1], ARGV[1]) redis.call('SET', KEYS[2], ARGV[2]) \
                        return redis.call('RPUSH', KEYS[3], 'script')";

thread_local! {
    /// The process whose log thread may run while a request is in progress.
    static WRITING: RefCell<Weak<Process>> = const { RefCell::new(Weak::new()) };
}

pub fn unix_ms() -> u64 {
    1_800_000_000_000 + NOW.get().as_millis() as u64
}

pub struct Server(Rc<Process>);

pub struct Process {
    run: Rc<Run>,
    core: Arc<Node>,
    store: Arc<Store>,
    machine: RefCell<LuaVm>,
    /// The replies that wait for the disk, each with the state after its request, and whether that is a `FLUSHALL`.
    held: RefCell<Vec<(HeldReplies, usize, bool)>>,
    synced_at: Cell<Duration>,
}

impl std::ops::Deref for Server {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.0
    }
}

fn metadata_of(mode: Mode, incarnation: Incarnation) -> Metadata {
    let mut metadata = Metadata::standalone(NodeRecord::new(ID, incarnation, "n1"));
    metadata.partitions = PARTITIONS;
    metadata.table = metadata.table.iter().take(usize::from(PARTITIONS)).cloned().collect();

    for spec in metadata.namespaces.values_mut() {
        spec.persist = Some(if mode == Mode::Save { Persist::Every(SAVE_INTERVAL_MS) } else { Persist::Log });
        spec.consistency = if mode == Mode::Always { Consistency::Strong } else { Consistency::Eventual };
    }
    metadata
}

fn no_wake() -> Wake {
    Arc::new(|| {})
}

impl Server {
    /// Starts process number `count`, and waits until it has recovered its keys.
    pub fn start(run: &Rc<Run>, count: u64) -> Result<Server, String> {
        let incarnation = Incarnation(count);
        let mut metadata = metadata_of(run.mode, incarnation);
        let config = Config {
            id: ID,
            incarnation,
            workers: 1,
            replication_streams: 1,
            memory_bytes: 64 << 20,
            memory_ceiling_bytes: None,
            renames: Default::default(),
            clock: Clock { monotonic: || NOW.get(), unix_ms },
            clients_max: 100,
            seed: count,
            hash_seed: Some(count),
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
        };

        let core = Node::new(config, Arc::new(metadata.clone()));
        core.saves().stand_in_for_redis(Some(SaveSettings { interval_ms: SAVE_INTERVAL_MS, ..Default::default() }));

        let disk = Arc::new(BusyDisk(Mount::attach(&run.volume)));
        let owners = Owners { node: ID, cluster: None, earlier_process: None };
        let store =
            Store::open_on(disk, core.clone(), DATA_DIR.as_ref(), owners, &[]).map_err(|error| error.to_string())?;
        recover_standalone(&store, &mut metadata);
        core.publish(Arc::new(metadata), None);
        core.maintain(0, 1);

        let machine = RefCell::new(LuaVm::new(&core, 0, OUTSIDE));
        let synced_at = Cell::new(NOW.get());
        let process = Rc::new(Process { run: run.clone(), core, store, machine, held: RefCell::default(), synced_at });
        process.step_disk();
        process.step_disk();
        if let Some(why) = process.store.unreadable() {
            return Err(format!("the files are unreadable: {why}"));
        }

        process.core.replication().write_log.on_records(Arc::new(write_during_request));
        Ok(Server(process))
    }

    /// Lets clients run between the disk's operations from now on.
    pub fn begin_interleaving(&self) {
        if !self.core.replication().write_log.is_failing() {
            let process = self.0.clone();
            busy_disk::set_meanwhile(Some(Rc::new(move || process.run_clients())));
        }
    }

    /// Stops gracefully. Returns whether all keys were saved.
    pub fn stop(&self) -> bool {
        busy_disk::set_meanwhile(None);
        self.store.write_last(&self.core.view().metadata, Duration::from_secs(3600)).is_ok()
    }

    pub fn kill(self) {
        busy_disk::set_meanwhile(None);
    }

    /// Runs one request that changes keys, and records the resulting state.
    pub fn write(&self) {
        WRITING.set(Rc::downgrade(&self.0));
        self.0.write();
        WRITING.take();
    }
}

/// Runs the log's thread inside a request. The disk often stops right then, with a part of the request in the log.
fn write_during_request() {
    let Some(process) = WRITING.take().upgrade() else { return };
    process.store.append_to_log();

    if process.run.chance(100) {
        busy_disk::undisturbed(|| process.store.sync_log());
        process.run.volume.lock().changes_left = Some(0);
    }
}

impl Process {
    fn run_clients(&self) {
        if self.run.chance(300) {
            self.write();
        }
        if self.run.chance(150) {
            self.store.append_to_log();
            self.collect_replies();
        }
    }

    fn write(&self) {
        let requests = self.random_requests();
        let is_flush = requests.iter().any(|request| request[0] == "FLUSHALL");
        let held = self.request(&requests);

        let mut history = self.run.history.borrow_mut();
        history.push(self.read_keys());

        let words: Vec<&str> = requests.iter().flatten().take(14).map(|word| &word[..word.len().min(8)]).collect();
        self.run.trace(&format!("state {}: {}", history.current(), words.join(" ")));
        self.held.borrow_mut().push((held, history.current(), is_flush));
    }

    fn random_requests(&self) -> Vec<Vec<String>> {
        let random = &mut *self.run.random.borrow_mut();
        let [string, other_string] = [*random.pick(&STRINGS), *random.pick(&STRINGS)];
        let [list, other_list] = [*random.pick(&LISTS), *random.pick(&LISTS)];
        let set = *random.pick(&SORTED_SETS);
        let number = random.within(0..1_000_000);
        let ttl = random.within(100..4000);
        let value =
            if random.chance(250) { format!("{number}{}", ".".repeat(LARGE_BYTES)) } else { number.to_string() };
        let items = (0..random.within(1..200)).map(|item| format!("{item}")).collect::<Vec<_>>().join(" ");

        let text = match random.within(0..100) {
            0..10 => format!("SET {string} {value}"),
            10..17 => format!("SET {string} {number} PX {ttl}"),
            17..24 => format!("PEXPIRE {} {ttl}", random.pick(&[string, list, set])),
            24..29 => format!("PERSIST {}", random.pick(&[string, list, set])),
            29..34 => format!("APPEND {string} {number}"),
            34..38 => format!("DEL {string} {list}"),
            38..46 => format!("RPUSH {list} {items}"),
            46..54 => format!("LMOVE {list} {other_list} LEFT RIGHT"),
            54..60 => format!("ZINCRBY {set} {number} {}", number % 20),
            60..70 => format!("MSET {string} {value} {other_string} {value} s0 {number}"),
            70..82 => {
                format!("MULTI;SET {string} {value};RPUSH {list} {number};SET {other_string} {value};LPOP l0;EXEC")
            }
            82..90 => format!("EVAL SCRIPT 3 {string} {other_string} {list} {value} {value}"),
            90..93 => format!("MOVE {string} 1"),
            93..96 => format!("SELECT 1;SET {string} {number}"),
            96..99 => format!("SELECT {};FLUSHDB", number % 2),
            _ => "FLUSHALL".into(),
        };

        let word = |word: &str| if word == "SCRIPT" { TRANSFER.into() } else { word.into() };
        text.split(';').map(|request| request.split(' ').map(word).collect()).collect()
    }

    /// Runs requests on a new connection, and returns their replies.
    fn request(&self, requests: &[Vec<String>]) -> HeldReplies {
        let core = &self.core;
        let mut input = Vec::new();
        for request in requests {
            encode_request(request, &mut input);
        }

        let mut session = Session::new(core, ListenerKind::Gateway, 0, "a:1".into(), "b:1".into(), no_wake());
        let mut out = Vec::new();
        let advance = session.advance(core, &input, &mut out);
        assert_eq!(advance.consumed, input.len());

        let mut waits = advance.commit_waits;
        if let Step::Forward(pending_reply) = advance.step {
            core.submit(0, pending_reply.job().expect("only scripts are deferred"), no_wake());
            while self.machine.borrow_mut().run_next() {}

            let ReplyOutcome::Done(of_script, _) = pending_reply.finish(core, Vec::new(), &mut out) else {
                panic!("a script has no reason to wait");
            };
            waits.extend(of_script);
        }

        HeldReplies::new(out, waits, core.replication(), &no_wake())
    }

    pub fn read_keys(&self) -> Keys {
        let groups =
            [(&STRINGS[..], "GET KEY"), (&LISTS, "LRANGE KEY 0 -1"), (&SORTED_SETS, "ZRANGE KEY 0 -1 WITHSCORES")];
        let mut keys = Keys::new();

        for database in 0..2 {
            for (key, read) in groups.iter().flat_map(|(keys, read)| keys.iter().map(move |key| (*key, read))) {
                let reply = |request: &str| {
                    let request = request.replace("KEY", key).split(' ').map(String::from).collect();
                    self.request(&[vec!["SELECT".into(), database.to_string()], request]).bytes.split_off(5)
                };

                let expiry = String::from_utf8(reply("PEXPIRETIME KEY")).expect("an integer");
                let expiry: i64 = expiry[1..].trim().parse().expect("an integer");
                if expiry != -2 {
                    let mut hasher = DefaultHasher::new();
                    reply(read).hash(&mut hasher);
                    keys.insert((database, key), (hasher.finish(), u64::try_from(expiry).ok()));
                }
            }
        }
        keys
    }

    /// Returns whether a write is accepted. It changes nothing.
    pub fn takes_writes(&self) -> bool {
        self.request(&[vec!["DEL".into(), "missing".into()]]).bytes == b":0\r\n"
    }

    pub fn collect_replies(&self) {
        self.held.borrow_mut().retain_mut(|(held, state, is_flush)| {
            if !held.settle(self.core.replication()) {
                return true;
            }

            let has_error = held.bytes.split(|byte| *byte == b'\n').any(|line| line.starts_with(b"-"));
            if !has_error {
                self.run
                    .history
                    .borrow_mut()
                    .acknowledge(*state, self.run.mode != Mode::Save || *is_flush && self.has_files());
            }
            false
        });
    }

    /// Returns whether anything is saved. Otherwise a flush has nothing to undo, and saves nothing.
    fn has_files(&self) -> bool {
        self.store.stats().partitions > 0
    }

    /// Runs the `log` thread, and the `log-sync` thread if it is due.
    pub fn append_to_log(&self) {
        self.store.append_to_log();

        let is_due = NOW.get() >= self.synced_at.get() + SYNC_INTERVAL;
        if is_due || self.core.replication().write_log.is_sync_awaited() {
            self.synced_at.set(NOW.get());
            self.store.sync_log();
        }
    }

    /// Lets time pass, and runs all background work.
    pub fn pass(&self, time: Duration) {
        NOW.set(NOW.get() + time);
        self.core.maintain(0, 1);
        self.append_to_log();
        self.step_disk();
    }

    fn step_disk(&self) {
        let mut metadata = (*self.core.view().metadata).clone();
        if let Some(command) = self.store.step(&metadata) {
            metadata.apply(&command, unix_ms()).expect("the change is valid");
            self.core.publish(Arc::new(metadata), None);
        }
    }

    /// Saves the keys like `BGSAVE`, or shortens the log like `BGREWRITEAOF`.
    pub fn checkpoint(&self) {
        if self.run.mode != Mode::Save {
            self.core.saves().request_rewrite();
            return self.step_disk();
        }

        let state = self.run.history.borrow().current();
        if self.store.save_now().is_ok() {
            self.run.history.borrow_mut().saved(state);
        }
    }
}
