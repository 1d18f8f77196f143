//! Every write command in the command table survives a crash after the next periodic save.
//!
//! Each key has a partition of its own, whose file is up to date before the command runs. Only that command can
//! therefore cause the partition to be saved again.

use super::*;
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{PartitionId, slot_of};

/// One sample per command on keys. `$list` and `$list2` stand for two keys that [`setup_of`] creates as lists.
const KEY_SAMPLES: &str = include_str!("every_write.txt");

/// The samples that affect the whole node, so that each needs a crash of its own.
const NODE_SAMPLES: [&str; 6] = [
    "FLUSHALL",
    "FLUSHDB",
    "FUNCTION DELETE old",
    "FUNCTION FLUSH",
    "FUNCTION LOAD NEW_LIBRARY",
    "FUNCTION RESTORE DUMPED_LIBRARY",
];

/// The write command that dcache always refuses.
const REFUSED: &str = "SWAPDB 0 1";

/// The number of partitions of a standalone node.
const PARTITIONS: u16 = 1024;

const MODES: [Mode; 3] = [Mode::Alone, Mode::Transaction, Mode::Script];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Alone,
    Transaction,
    Script,
}

/// A sample with keys of its own.
#[derive(Debug)]
struct Case {
    line: String,
    keys: Vec<String>,
    mode: Mode,
}

#[test]
#[cfg(feature = "slow")]
fn periodic_save_contains_every_write_command() {
    let home = Home::busy();
    let mut server = Server::start(&home);

    let samples: Vec<&str> = KEY_SAMPLES.lines().chain(NODE_SAMPLES).chain([REFUSED]).collect();
    for name in server.send("ACL CAT write").lines().filter(|line| !line.starts_with(['*', '$'])) {
        let prefix = format!("{} ", name.replace('|', " ").to_uppercase());
        assert!(samples.iter().any(|sample| format!("{sample} ").starts_with(&prefix)), "{name} has no sample");
    }
    assert!(server.send(REFUSED).starts_with("-ERR SWAPDB is not supported"));

    check_node_samples(&mut server);
    check_key_samples(&mut server);
}

fn check_node_samples(server: &mut Server<'_>) {
    let state = |server: &mut Server<'_>| ["GET key", "FCALL old 0", "FCALL new 0"].map(|line| server.send(line));

    for (line, mode) in NODE_SAMPLES.into_iter().flat_map(|line| MODES.map(|mode| (line, mode))) {
        for setup in ["SET key 1", "FUNCTION FLUSH", "FUNCTION LOAD OLD_LIBRARY"] {
            server.send(setup);
        }
        stop(&mut server.node);
        server.restart();

        let before = state(server);
        let is_allowed = server.run(&Case { line: line.into(), keys: Vec::new(), mode });
        let after = state(server);
        assert_eq!(before != after, is_allowed, "{line} {mode:?}");

        server.crash();
        assert_eq!(state(server), after, "{line} {mode:?}");
    }
}

fn check_key_samples(server: &mut Server<'_>) {
    let mut cases = Vec::new();
    for sample in KEY_SAMPLES.lines() {
        cases.extend(MODES.map(|mode| server.prepare(sample, mode, "b")));
        // A long element selects the other encoding of a collection, which is changed in place.
        cases.push(server.prepare(sample, Mode::Alone, &"b".repeat(9000)));
    }
    let before: Vec<String> = cases.iter().map(|case| server.state(case)).collect();
    server.await_save();

    let allowed: Vec<bool> = cases.iter().map(|case| server.run(case)).collect();
    server.await_save();
    let after: Vec<String> = cases.iter().map(|case| server.state(case)).collect();

    server.crash();
    for (index, case) in cases.iter().enumerate() {
        assert_eq!(before[index] != after[index], allowed[index], "the sample must change a key: {case:?}");
        assert_eq!(server.state(case), after[index], "{case:?}");
    }
}

/// Returns the commands that create the key for a placeholder.
fn setup_of(placeholder: &str) -> &'static [&'static str] {
    match placeholder.trim_end_matches('2') {
        "$none" => &["SET {KEY}neighbour 1"],
        "$string" => &["SET KEY 10 EX 9000"],
        "$other" => &["SET KEY 20"],
        "$tagged" => &["SET KEY 10 TAGS 1 tag"],
        "$hll" => &["PFADD KEY a"],
        "$geo" => &["GEOADD KEY 1 1 a 3 3 ELEMENT"],
        "$hash" => &["HSET KEY a 1 b ELEMENT", "HEXPIRE KEY 9000 FIELDS 1 a"],
        "$list" => &["RPUSH KEY a ELEMENT"],
        "$set" => &["SADD KEY a ELEMENT"],
        "$zset" => &["ZADD KEY 1 a 2 ELEMENT"],
        "$stream" => &[
            "XADD KEY 1-0 f v",
            "XADD KEY 2-0 f ELEMENT",
            "XGROUP CREATE KEY group 0",
            "XREADGROUP GROUP group first COUNT 1 STREAMS KEY >",
        ],
        _ => panic!("unknown placeholder {placeholder}"),
    }
}

/// A standalone node that saves every second, and its client.
struct Server<'h> {
    home: &'h Home,
    node: Node,
    client: RespClient,
    /// One key for each partition that is still unused.
    free_keys: BTreeMap<PartitionId, String>,
    /// The arguments that a line cannot contain, by their names in the samples.
    payloads: BTreeMap<&'static str, Vec<u8>>,
}

impl Server<'_> {
    fn start(home: &Home) -> Server<'_> {
        let node = Node::start(home, "n1", &[]);
        node.ok(home, &["namespace", "set", "default", "--persist", "1s"]);

        let keys = (0..20_000).map(|number| format!("k{number}"));
        let free_keys = keys.map(|key| (PartitionId::of(slot_of(key.as_bytes()), PARTITIONS), key)).collect();
        let library = |name| format!("#!lua name={name}\nredis.register_function('{name}', function() end)").into();
        let payloads = [("OLD_LIBRARY", library("old")), ("NEW_LIBRARY", library("new"))].into();
        let mut server = Server { home, client: RespClient::connect(&node.gateway), node, free_keys, payloads };

        server.send("SET key dumped");
        server.send("FUNCTION LOAD NEW_LIBRARY");
        for (name, args) in [("DUMPED_KEY", ["DUMP", "key"]), ("DUMPED_LIBRARY", ["FUNCTION", "DUMP"])] {
            server.client.send(&request(&args));
            let reply = server.client.reply();
            let start = reply.iter().position(|byte| *byte == b'\n').unwrap() + 1;
            server.payloads.insert(name, reply[start..reply.len() - 2].into());
        }
        server
    }

    fn crash(&mut self) {
        kill(std::slice::from_mut(&mut self.node));
        self.restart();
    }

    fn restart(&mut self) {
        self.node = self.node.again(self.home, binary());
        self.node.wait_until_ready();
        self.client = RespClient::connect(&self.node.gateway);
    }

    /// Sends the words of `line`, and returns the reply with non-ASCII bytes as Latin-1.
    fn send(&mut self, line: &str) -> String {
        let words = line.split_whitespace();
        let args: Vec<&[u8]> =
            words.map(|word| self.payloads.get(word).map_or(word.as_bytes(), Vec::as_slice)).collect();
        let mut bytes = Vec::new();
        encode_request(&args, &mut bytes);

        self.client.send(&bytes);
        self.client.reply().into_iter().map(char::from).collect()
    }

    /// Creates the keys of a sample. Collections contain `element`.
    fn prepare(&mut self, sample: &str, mode: Mode, element: &str) -> Case {
        let mut case = Case { line: sample.into(), keys: Vec::new(), mode };

        for placeholder in sample.split(' ').filter(|word| word.starts_with('$')) {
            let (_, key) = self.free_keys.pop_first().expect("an unused partition");
            for setup in setup_of(placeholder) {
                let reply = self.send(&setup.replace("KEY", &key).replace("ELEMENT", element));
                assert!(!reply.starts_with('-'), "{setup}: {reply}");
            }

            case.line = case.line.replacen(placeholder, &key, 1);
            case.keys.push(key);
        }
        case
    }

    /// Runs a case. Returns `false` if its command is not allowed in that mode.
    fn run(&mut self, case @ Case { line, keys, mode }: &Case) -> bool {
        let reply = match mode {
            Mode::Alone => self.send(line),
            Mode::Transaction => ["MULTI", line, "EXEC"].map(|line| self.send(line)).concat(),
            Mode::Script => {
                self.send(&format!("EVAL redis.call(unpack(ARGV)) {} {} {line}", keys.len(), keys.join(" ")))
            }
        };

        let Some(error) = reply.lines().find(|line| line.starts_with('-')) else { return true };
        let is_restricted = ["FUNCTION", "INVALIDATE"].iter().any(|name| line.starts_with(name));
        assert!(is_restricted && *mode != Mode::Alone, "{case:?}: {error}");
        false
    }

    /// Returns the values, TTLs and tags of a case's keys.
    fn state(&mut self, case: &Case) -> String {
        let mut state = String::new();

        for key in &case.keys {
            let reads: &[&str] = match self.send(&format!("TYPE {key}")).trim() {
                "+hash" => &["HMGET KEY a b c", "HPEXPIRETIME KEY FIELDS 1 a"],
                "+list" => &["LRANGE KEY 0 -1"],
                "+set" => &["SORT_RO KEY ALPHA"],
                "+zset" => &["ZRANGE KEY 0 -1 WITHSCORES"],
                "+stream" => &["XINFO STREAM KEY FULL"],
                "+none" => &["SELECT 1", "GET KEY", "SELECT 0"],
                _ => &["GET KEY"],
            };
            for read in reads.iter().chain(&["PEXPIRETIME KEY", "TAG HAS KEY tag"]) {
                state += &self.send(&read.replace("KEY", key));
            }
        }
        state
    }

    /// Waits for a save that covers all earlier writes.
    ///
    /// Partitions are saved in order. When a later one is saved for the second time, all earlier ones were old enough.
    fn await_save(&mut self) {
        let (partition, key) = self.free_keys.pop_last().expect("an unused partition");
        let prefix = format!("{:05}-", partition.0);
        let is_own = |file: &std::path::PathBuf| file.file_name().unwrap().to_string_lossy().starts_with(&prefix);

        for value in ["first-marker", "second-marker"] {
            self.send(&format!("SET {key} {value}"));
            wait_until("the marker is saved", || {
                listed_files(self.home, "n1").into_iter().find(|file| is_own(file) && keys_in(file, &key, value) > 0)
            });
        }
    }
}
