//! The Valkey server with which the cluster is compared, and the rules by which replies and values are equal.
//!
//! | database | use |
//! |---|---|
//! | 0 | follows the cluster, request by request |
//! | 1 | runs a unit in a state that the cluster may have been in |
//! | 2 | decodes `DUMP` payloads, whose bytes differ between servers |

use crate::connection::Connection;
use crate::unit::{Args, Form, Unit, args, normalize, show};
use dcache_harness::{Home, Process, wait_until};
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::rc::Rc;

/// The TTLs that the generator uses. None ends during an episode, and they differ by more than the tolerance.
pub const TTLS_MS: &[u64] = &[3_600_000, 7_200_000, 86_400_000];

/// The bound on the time between running a request on the cluster and on Valkey, which can include a failover.
const TTL_TOLERANCE_MS: u64 = 30_000;

const DECODED_MAX: usize = 10_000;

/// The commands that would expose the count that Valkey caches in a HyperLogLog, or corrupt the value behind it.
const BYTEWISE: &str = "APPEND SETRANGE GETRANGE SUBSTR LCS SETBIT GETBIT BITCOUNT BITPOS BITOP BITFIELD BITFIELD_RO";

/// The fields of `XINFO` that depend neither on the time nor on the representation.
const STREAM_FIELDS: [&str; 5] = ["last-generated-id", "name", "consumers", "pending", "last-delivered-id"];

/// A running Valkey server, which is killed on drop.
pub struct Valkey {
    address: String,
    _process: Process,
}

/// The value and the expiry time of a key.
pub struct Entry {
    payload: Vec<u8>,
    contents: Value,
    /// The Unix time in milliseconds, or 0 if the key has no TTL.
    expires_at_ms: i64,
}

/// The entry of each key of the workload.
pub type State = Vec<Option<Rc<Entry>>>;

pub struct Reference {
    /// The contents of database 0.
    pub state: State,
    names: Vec<String>,
    /// The names of Valkey's commands, in upper case.
    commands: HashSet<String>,
    main: Connection,
    trial: Connection,
    decoder: Decoder,
}

struct Decoder {
    connection: Connection,
    decoded: HashMap<Vec<u8>, Value>,
}

impl Valkey {
    pub fn start(home: &Home, binary: &Path) -> Valkey {
        let port = home.free_port().to_string();
        let mut command = home.program(&binary.to_string_lossy());
        command.args(["--bind", home.host(), "--port", &port, "--save", "", "--logfile", "valkey.log"]);

        let mut process = Process(command.current_dir(home.path()).spawn().expect("Valkey starts"));
        let address = format!("{}:{port}", home.host());
        wait_until("Valkey accepts connections", || {
            assert!(matches!(process.0.try_wait(), Ok(None)), "Valkey has exited; see valkey.log");
            Connection::open(&address, Version::Resp2)
        });
        Valkey { address, _process: process }
    }

    /// Connects to a database, and empties it.
    fn connect(&self, database: &str, version: Version) -> Connection {
        let mut connection = Connection::open(&self.address, version).expect("Valkey is running");
        call(&mut connection, &[args(&["SELECT", database]), args(&["FLUSHDB"])]);
        connection
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        self.contents == other.contents && self.expires_at_ms.abs_diff(other.expires_at_ms) <= TTL_TOLERANCE_MS
    }
}

impl Entry {
    fn is_hyperloglog(&self) -> bool {
        let parts = self.contents.as_slice().unwrap_or_default();
        parts.iter().filter_map(Value::as_bytes).any(|bytes| bytes.starts_with(b"HYLL"))
    }
}

impl Reference {
    /// Starts with an empty keyspace. `names` are the keys of the workload.
    pub fn new(valkey: &Valkey, names: Vec<String>, version: Version) -> Reference {
        let mut main = valkey.connect("0", version);
        let listed = call(&mut main, &[args(&["COMMAND", "LIST"])]).remove(0);
        let listed = listed.as_slice().expect("Valkey lists its commands").iter().filter_map(Value::as_bytes);

        Reference {
            state: vec![None; names.len()],
            names,
            commands: listed.map(|name| String::from_utf8_lossy(name).to_uppercase()).collect(),
            main,
            trial: valkey.connect("1", version),
            decoder: Decoder { connection: valkey.connect("2", Version::Resp3), decoded: HashMap::new() },
        }
    }

    /// Returns whether Valkey defines the replies to `units` if they run next. It lacks some commands of Redis 8.
    pub fn can_judge(&self, units: &[Unit]) -> bool {
        let names = || units.iter().flat_map(|unit| &unit.commands).map(|command| command[0].as_str());
        let mut entries = units.iter().flat_map(|unit| &unit.keys).filter_map(|key| self.state[*key].as_ref());

        let has_hyperloglog = names().any(|name| name.starts_with("PF")) || entries.any(|entry| entry.is_hyperloglog());
        let is_bytewise = names().any(|name| BYTEWISE.split(' ').any(|bytewise| bytewise == name));

        names().all(|name| self.commands.contains(name)) && !(has_hyperloglog && is_bytewise)
    }

    /// Runs a unit that the cluster has run, and returns the reply.
    pub fn run(&mut self, unit: &Unit) -> Value {
        let reply = run_without_blocking(&mut self.main, unit);
        self.state = self.decoder.read(&mut self.main, &self.names).expect("Valkey is running");
        reply
    }

    /// Returns the reply to `unit` in `state`, and the resulting state.
    pub fn try_in(&mut self, state: &State, unit: &Unit) -> (Value, State) {
        load(&mut self.trial, &self.names, state);
        let reply = run_without_blocking(&mut self.trial, unit);
        (reply, self.decoder.read(&mut self.trial, &self.names).expect("Valkey is running"))
    }

    /// Returns the states between the commands of `unit`, if it starts in `state`.
    pub fn stages(&mut self, state: &State, unit: &Unit) -> Vec<State> {
        load(&mut self.trial, &self.names, state);

        let mut stages = Vec::new();
        for command in &unit.commands[..unit.commands.len() - 1] {
            call(&mut self.trial, std::slice::from_ref(command));
            stages.push(self.decoder.read(&mut self.trial, &self.names).expect("Valkey is running"));
        }
        stages
    }

    /// Continues from a state of the cluster that has passed the checks.
    pub fn adopt(&mut self, state: State) {
        load(&mut self.main, &self.names, &state);
        self.state = state;
    }

    /// Reads the state of the cluster. Returns `None` if a key is unavailable.
    pub fn read(&mut self, gateway: &mut Connection) -> Option<State> {
        self.decoder.read(gateway, &self.names)
    }

    /// Returns whether two replies to `unit` differ only in what Redis leaves unspecified.
    pub fn is_same_reply(&mut self, unit: &Unit, expected: &Value, actual: &Value) -> bool {
        // A client that has blocked already gets another error than a new one, or none.
        if unit.form == Form::Blocking && matches!((expected, actual), (Value::Error(_), Value::Error(_) | Value::Null))
        {
            return true;
        }

        // A page of a scan may end at any slot, such as one that is locked or is changing its primary.
        if unit.form == Form::Command
            && unit.commands[0][0] == "SCAN"
            && let Some([Value::Bulk(cursor), Value::Array(page)]) = actual.as_slice()
            && let Some([_, Value::Array(keys)]) = expected.as_slice()
            && cursor != b"0"
        {
            return page.iter().all(|key| keys.contains(key));
        }

        let (expected, expected_times) = self.normalized(unit, expected.clone());
        let (actual, actual_times) = self.normalized(unit, actual.clone());
        let mut times = expected_times.into_iter().zip(actual_times);

        expected == actual && times.all(|(expected, actual)| expected.abs_diff(actual) <= TTL_TOLERANCE_MS)
    }

    /// Lists the keys whose entries in `observed` differ from Valkey's.
    pub fn differences(&self, observed: &State) -> String {
        let describe = |entry: &Option<Rc<Entry>>| match entry {
            Some(entry) => format!("{}, expiry {}", show(&entry.contents), entry.expires_at_ms),
            None => "nothing".into(),
        };

        let mut text = String::new();
        for (name, (expected, actual)) in self.names.iter().zip(self.state.iter().zip(observed)) {
            if expected != actual {
                text += &format!("\n{name}\n  Valkey: {}\n  dcache: {}", describe(expected), describe(actual));
            }
        }
        text
    }

    /// Returns a reply in a form that does not depend on the server, and the times in it, in milliseconds.
    fn normalized(&mut self, unit: &Unit, mut reply: Value) -> (Value, Vec<i64>) {
        let mut times_ms = Vec::new();

        for (command, part) in unit.parts(&mut reply) {
            match (command[0].as_str(), &mut *part) {
                ("TTL" | "EXPIRETIME", Value::Integer(seconds)) => times_ms.push(*seconds * 1000),
                ("PTTL" | "PEXPIRETIME", Value::Integer(ms)) => times_ms.push(*ms),
                ("DUMP", Value::Bulk(payload)) => *part = self.decoder.decode(payload),
                ("XINFO", Value::Array(groups)) => {
                    for group in groups {
                        erase_lag(group);
                    }
                }
                // Places at the same distance have no defined order.
                (name, Value::Array(places)) if name == "GEOSEARCH" || name.starts_with("GEORADIUS") => {
                    places.sort_by_cached_key(show);
                }
                _ => {}
            }
            normalize(&command[0], part);
        }

        erase_server(&mut reply);
        (reply, times_ms)
    }
}

impl Decoder {
    /// Reads the keys `names` from a server. Returns `None` if one is unavailable.
    fn read(&mut self, server: &mut Connection, names: &[String]) -> Option<State> {
        let requests = names.iter().flat_map(|name| [args(&["DUMP", name]), args(&["PEXPIRETIME", name])]);
        let replies = server.call(&requests.collect::<Vec<Args>>())?;

        let mut state = State::new();
        for pair in replies.chunks(2) {
            state.push(match pair {
                [Value::Null, Value::Integer(-2)] => None,
                [Value::Bulk(payload), Value::Integer(time @ -1..)] => {
                    let contents = self.decode(payload);
                    Some(Rc::new(Entry { payload: payload.clone(), contents, expires_at_ms: (*time).max(0) }))
                }
                _ => return None,
            });
        }
        Some(state)
    }

    /// Returns the type and the contents of a `DUMP` payload.
    fn decode(&mut self, payload: &[u8]) -> Value {
        if let Some(contents) = self.decoded.get(payload) {
            return contents.clone();
        }
        restore(&mut self.connection, "key", 0, payload);

        let reads = [
            args(&["TYPE", "key"]),
            args(&["GET", "key"]),
            args(&["LRANGE", "key", "0", "-1"]),
            args(&["HGETALL", "key"]),
            args(&["SMEMBERS", "key"]),
            args(&["ZRANGE", "key", "0", "-1", "WITHSCORES"]),
            args(&["XRANGE", "key", "-", "+"]),
            args(&["XPENDING", "key", "g"]),
            args(&["XINFO", "STREAM", "key"]),
            args(&["XINFO", "GROUPS", "key"]),
        ];
        let mut parts = call(&mut self.connection, &reads);
        for (read, part) in reads.iter().zip(&mut parts) {
            normalize(&read[0], part);
            if read[0] == "XINFO" {
                keep_stream_fields(part);
            }
        }
        // The reads for the other types have failed.
        parts.retain(|part| !matches!(part, Value::Error(_)));

        let mut contents = Value::Array(parts);
        erase_server(&mut contents);
        if self.decoded.len() == DECODED_MAX {
            self.decoded.clear();
        }
        self.decoded.insert(payload.to_vec(), contents.clone());
        contents
    }
}

fn call<A: AsRef<[u8]>>(valkey: &mut Connection, requests: &[Vec<A>]) -> Vec<Value> {
    valkey.call(requests).expect("Valkey is running")
}

fn run_without_blocking(valkey: &mut Connection, unit: &Unit) -> Value {
    if unit.form != Form::Blocking {
        return call(valkey, &unit.requests).pop().expect("a unit has a request");
    }

    let replies = run_without_blocking(valkey, &Unit::transaction(unit.commands.clone(), unit.keys.clone()));
    replies.as_slice().expect("the transaction runs")[0].clone()
}

/// Replaces the contents of the connection's database.
fn load(valkey: &mut Connection, names: &[String], state: &State) {
    call(valkey, &[args(&["FLUSHDB"])]);
    for (name, entry) in names.iter().zip(state) {
        if let Some(entry) = entry {
            restore(valkey, name, entry.expires_at_ms, &entry.payload);
        }
    }
}

fn restore(valkey: &mut Connection, name: &str, expires_at_ms: i64, payload: &[u8]) {
    let time = expires_at_ms.to_string();
    let request: Vec<&[u8]> = vec![b"RESTORE", name.as_bytes(), time.as_bytes(), payload, b"REPLACE", b"ABSTTL"];
    assert_eq!(call(valkey, &[request]), [Value::Simple("OK".into())], "Valkey restores {}", payload.escape_ascii());
}

/// Removes the text after an error's code, which Valkey words differently from Redis, and a HyperLogLog's cached count.
fn erase_server(reply: &mut Value) {
    match reply {
        Value::Error(text) => text.truncate(text.find(' ').unwrap_or(text.len())),
        Value::Bulk(bytes) if bytes.starts_with(b"HYLL") && bytes.len() >= 16 => bytes[8..16].fill(0),
        Value::Array(items) => {
            for item in items {
                erase_server(item);
            }
        }
        _ => {}
    }
}

/// Removes the lag of a consumer group. Unlike Redis 8, Valkey also counts the entries that have been trimmed.
fn erase_lag(group: &mut Value) {
    match group {
        Value::Map(fields) => fields.retain(|(name, _)| show(name) != "lag"),
        Value::Array(words) => {
            if let Some(at) = words.iter().step_by(2).position(|name| show(name) == "lag") {
                words.drain(2 * at..2 * at + 2);
            }
        }
        _ => {}
    }
}

fn keep_stream_fields(info: &mut Value) {
    match info {
        Value::Map(fields) => fields.retain(|(name, _)| STREAM_FIELDS.contains(&show(name).as_str())),
        Value::Array(groups) => {
            for group in groups {
                keep_stream_fields(group);
            }
        }
        _ => {}
    }
}
