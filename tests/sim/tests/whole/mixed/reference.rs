//! The single server with which the cluster is compared: a standalone node without a memory limit, whose clock stands
//! still. The differential tests tie such a node to Redis.

use super::memcached;
use super::model::{Entry, Expiry, Span};
use super::recent_runs::RecentRuns;
use super::unit::{Args, Form, KeyId, Unit, args, normalize};
use super::users;
use crate::script_threads::OUTSIDE;
use dcache_cluster::metadata::{Command, Metadata};
use dcache_core::script::LuaVm;
use dcache_core::{Clock, Config, ListenerKind, Node, PendingReply, ReplyOutcome, Session, Step};
use dcache_protocol::resp::parse::Limits;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_protocol::{Incarnation, NodeId, NodeRecord};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

/// A key with a TTL is loaded with this one plus its number, which shows where a command has carried that TTL.
const MARKER_TTL_MS: i64 = 1 << 40;

/// The channels of the keyspace events of database 0.
pub const EVENT_PATTERN: &str = "__keyspace@0__:*";

/// A key and the name of a keyspace event.
pub type Event = (String, String);

pub struct Reference {
    core: Arc<Node>,
    machine: LuaVm,
    client: Session,
    listener: Session,
    memcached: Session,
    /// The connection of the user with a restrictive ACL.
    restricted: Session,
    names: Vec<String>,
    recent: RecentRuns,
}

/// The result of running a unit.
#[derive(Clone)]
pub struct Evaluation {
    pub reply: Value,
    /// The entries of the unit's keys.
    pub after: Vec<(KeyId, Option<Rc<Entry>>)>,
    pub events: Vec<Event>,
}

/// Returns the change that enables keyspace events.
pub fn enable_events() -> Command {
    let values = [("notify-keyspace-events".to_owned(), Some("KA".to_owned()))].into();
    Command::ChangeSettings { values, by: "simulator".into(), revision: None }
}

/// Parses complete replies.
pub fn parse_all(mut bytes: &[u8]) -> Vec<Value> {
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        let (reply, length) = parse_value(bytes, &Limits::default()).ok().flatten().expect("a well-formed reply");
        replies.push(reply);
        bytes = &bytes[length..];
    }
    replies
}

pub fn text(value: &Value) -> String {
    String::from_utf8_lossy(value.as_bytes().unwrap_or_default()).into_owned()
}

/// Returns the keyspace event in a push message, if it is one.
pub fn event_in(push: &Value) -> Option<Event> {
    let [_, _, channel, event] = push.as_slice()? else { return None };
    Some((text(channel).split_once(':')?.1.to_owned(), text(event)))
}

impl Reference {
    pub fn new(names: Vec<String>, version: Version) -> Reference {
        let record = NodeRecord::new(NodeId(1), Incarnation(1), "reference");
        let config = Config {
            id: record.id,
            incarnation: record.incarnation,
            workers: 1,
            replication_streams: 1,
            memory_bytes: 1 << 30,
            clock: Clock { monotonic: || Duration::from_secs(1), unix_ms: || 1_700_000_000_000 },
            clients_max: 10,
            seed: 1,
            hash_seed: Some(1),
            fill_secret: |bytes| bytes.fill(7),
            process_id: 1,
            memory_ceiling_bytes: None,
            renames: Default::default(),
        };

        let mut metadata = Metadata::standalone(record);
        let core = Node::new(config, Arc::new(metadata.clone()));
        metadata.apply(&enable_events(), 0).expect("the setting is valid");
        metadata.apply(&users::create(&names), 0).expect("the rules are valid");
        core.publish(Arc::new(metadata), None);

        let session = |port| Session::new(&core, port, 0, "client:1".into(), "node:1".into(), Arc::new(|| {}));
        let mut reference = Reference {
            machine: LuaVm::new(&core, 0, OUTSIDE),
            client: session(ListenerKind::Gateway),
            listener: session(ListenerKind::Gateway),
            memcached: session(ListenerKind::Memcached),
            restricted: session(ListenerKind::Gateway),
            core,
            names,
            recent: RecentRuns::default(),
        };

        reference.send(&[args(&["PSUBSCRIBE", EVENT_PATTERN])]);
        std::mem::swap(&mut reference.client, &mut reference.listener);

        let hello = args(&["HELLO", &version.number().to_string()]);
        reference.send_restricted(&[hello.clone(), users::login()]);
        reference.send(&[hello]);
        reference
    }

    /// Runs `unit` on a keyspace with the given entries. `span` is the time in which the cluster ran it.
    pub fn run(&mut self, entries: &[Option<Rc<Entry>>], unit: &Unit, span: Span) -> Evaluation {
        if let Some(evaluation) = self.recent.find(entries, unit, span) {
            return evaluation.clone();
        }

        let evaluation = self.evaluate(entries, unit, span);
        self.recent.insert(entries, unit, span, evaluation.clone());
        evaluation
    }

    fn evaluate(&mut self, entries: &[Option<Rc<Entry>>], unit: &Unit, span: Span) -> Evaluation {
        for &key in &unit.keys {
            if let Some(entry) = &entries[key] {
                let ttl_ms = if entry.expiry.is_some() { MARKER_TTL_MS + key as i64 } else { 0 };
                self.restore(&self.names[key].clone(), ttl_ms, &entry.payload, entry.flags);
            }
        }
        self.take_events();

        let reply = match unit.form {
            Form::Blocking => self.run_without_blocking(unit),
            Form::Memcached => self.run_memcached(unit.commands[0].clone()),
            _ if unit.is_restricted => self.send_restricted(&unit.requests).pop().expect("a reply"),
            _ => self.send(&unit.requests).pop().expect("a reply"),
        };
        let events = self.take_events();

        let after = unit.keys.iter().map(|&key| (key, self.take_entry(key, entries, unit, span))).collect();
        Evaluation { reply: self.normalized(unit, reply), after, events }
    }

    /// Returns the reply in a form that does not depend on which server sent it.
    pub fn normalized(&mut self, unit: &Unit, mut reply: Value) -> Value {
        for (command, part) in unit.parts(&mut reply) {
            match (&*command[0], &*part) {
                ("DUMP", Value::Bulk(payload)) => *part = self.decode(payload),
                ("gets", _) => memcached::remove_cas_ids(part),
                (name, _) => normalize(name, part),
            }
        }
        reply
    }

    /// Returns the contents of a `DUMP` payload.
    pub fn decode(&mut self, payload: &[u8]) -> Value {
        self.restore("decoded", 0, payload, 0);
        self.take_contents("decoded")
    }

    fn run_memcached(&mut self, mut command: Args) -> Value {
        if command[0] == "cas" && command[memcached::TOKEN_AT] == memcached::CURRENT_TOKEN {
            // Unlike `gets`, `me` does not count as an access.
            let details = self.exchange(ListenerKind::Memcached, format!("me {}\r\n", command[1]).as_bytes());
            let details = String::from_utf8_lossy(&details);
            let token = details.split(' ').find_map(|word| word.strip_prefix("cas="));
            command[memcached::TOKEN_AT] = token.unwrap_or(memcached::OUTDATED_TOKEN).into();
        }

        memcached::parse(&self.exchange(ListenerKind::Memcached, &memcached::encode(&command)))
    }

    fn run_without_blocking(&mut self, unit: &Unit) -> Value {
        let transaction = Unit::transaction(unit.commands.clone(), unit.keys.clone());
        let replies = self.send(&transaction.requests).pop().expect("a reply");
        replies.as_slice().expect("the transaction runs")[0].clone()
    }

    fn restore(&mut self, name: &str, ttl_ms: i64, payload: &[u8], flags: u32) {
        let ttl_ms = ttl_ms.to_string();
        let flags = flags.to_string();
        let replies =
            self.send(&[vec![b"RESTORE", name.as_bytes(), ttl_ms.as_bytes(), payload, b"FLAGS", flags.as_bytes()]]);
        assert_eq!(replies, [Value::Simple("OK".into())], "a payload of DUMP can be restored");
    }

    /// Deletes a key and returns its entry. `before` holds the entries that were loaded.
    fn take_entry(&mut self, key: KeyId, before: &[Option<Rc<Entry>>], unit: &Unit, span: Span) -> Option<Rc<Entry>> {
        let name = self.names[key].clone();
        let replies = self.send(&[args(&["DUMP", &name]), args(&["PTTL", &name])]);
        let [Value::Bulk(payload), Value::Integer(ttl_ms)] = &replies[..] else { return None };

        let expiry = match *ttl_ms {
            ..0 => None,
            MARKER_TTL_MS.. => before[(ttl_ms - MARKER_TTL_MS) as usize].as_ref().and_then(|entry| entry.expiry),
            ttl_ms => Some(Expiry::new(span, Duration::from_millis(ttl_ms as u64)).set_by(unit)),
        };
        let flags = flags_of(&self.core, name.as_bytes());
        Some(Entry::new(payload.clone(), self.take_contents(&name), flags, expiry))
    }

    /// Deletes a key and returns its type and contents.
    fn take_contents(&mut self, name: &str) -> Value {
        let kind = text(&self.send(&[args(&["TYPE", name])])[0]);
        let reads = match &*kind {
            "string" => vec![args(&["GET", name])],
            "list" => vec![args(&["LRANGE", name, "0", "-1"])],
            "hash" => vec![args(&["HGETALL", name]), args(&["HPTTL", name, "FIELDS", "3", "x", "y", "z"])],
            "set" => vec![args(&["SMEMBERS", name])],
            "zset" => vec![args(&["ZRANGE", name, "0", "-1", "WITHSCORES"])],
            _ => vec![
                args(&["XRANGE", name, "-", "+"]),
                args(&["XINFO", "GROUPS", name]),
                args(&["XPENDING", name, "g"]),
                args(&["XINFO", "STREAM", name]),
                args(&["XINFO", "CONSUMERS", name, "g"]),
            ],
        };

        let mut contents = self.send(&reads);
        for (read, reply) in reads.iter().zip(&mut contents) {
            normalize(&read[0], reply);
        }
        if let Value::Bulk(bytes) = &mut contents[0]
            && bytes.starts_with(b"HYLL")
            && let Some(cached_count) = bytes.get_mut(8..16)
        {
            cached_count.fill(0);
        }
        // The other fields depend on the representation or on the time.
        if let Some(info) = contents.get_mut(3) {
            let counters = ["last-generated-id", "entries-added", "max-deleted-entry-id"];
            *info = Value::Array(counters.iter().map(|name| field(info, name)).collect());
        }
        if let Some(Value::Array(consumers)) = contents.get_mut(4) {
            *consumers = consumers.iter().map(|info| field(info, "name")).collect();
        }
        // The error for a missing group names the key.
        contents.retain(|reply| !matches!(reply, Value::Error(_)));

        self.send(&[args(&["DEL", name])]);
        contents.insert(0, Value::Simple(kind));
        Value::Array(contents)
    }

    fn take_events(&mut self) -> Vec<Event> {
        let mut out = Vec::new();
        while self.listener.has_pushes(&self.core) {
            self.listener.write_pushes(&self.core, &mut out);
        }
        parse_all(&out).iter().filter_map(event_in).collect()
    }

    fn send<A: AsRef<[u8]>>(&mut self, requests: &[Vec<A>]) -> Vec<Value> {
        let mut input = Vec::new();
        for request in requests {
            encode_request(request, &mut input);
        }
        parse_all(&self.exchange(ListenerKind::Gateway, &input))
    }

    fn send_restricted(&mut self, requests: &[Args]) -> Vec<Value> {
        std::mem::swap(&mut self.client, &mut self.restricted);
        let replies = self.send(requests);
        std::mem::swap(&mut self.client, &mut self.restricted);
        replies
    }

    fn exchange(&mut self, port: ListenerKind, input: &[u8]) -> Vec<u8> {
        let mut written = Vec::new();
        let mut out = Vec::new();
        let mut consumed = 0;
        loop {
            let session = if port == ListenerKind::Memcached { &mut self.memcached } else { &mut self.client };
            let advance = session.advance(&self.core, &input[consumed..], &mut out);
            consumed += advance.consumed;
            match advance.step {
                Step::NeedInput { .. } => return [written, out].concat(),
                Step::OutputFull => written.append(&mut out),
                Step::Forward(pending_reply) => self.finish(*pending_reply, &mut out),
                step => panic!("a single server with one client does not stop with {step:?}"),
            }
        }
    }

    fn finish(&mut self, pending_reply: PendingReply, out: &mut Vec<u8>) {
        if let Some(job) = pending_reply.job() {
            self.core.submit(0, job, Arc::new(|| {}));
            // A script that flushes restarts once.
            for _ in 0..3 {
                while self.machine.run_next() {}
                self.core.poll_rounds(0);
            }
            assert!(job.reply.is_settled(), "nothing delays a job on a single server");
        }

        if let ReplyOutcome::Again(again) = pending_reply.finish(&self.core, Vec::new(), out) {
            self.finish(again, out);
        }
    }
}

/// Returns a field of a reply to `XINFO`.
fn field(info: &Value, name: &str) -> Value {
    let fields: Vec<&Value> = match info {
        Value::Map(pairs) => pairs.iter().flat_map(|(name, value)| [name, value]).collect(),
        other => other.as_slice().into_iter().flatten().collect(),
    };

    let mut rest = fields.into_iter().skip_while(|field| field.as_bytes() != Some(name.as_bytes()));
    rest.nth(1).expect("the reply has the field").clone()
}

/// Returns the client flags of a memcached item in database 0, or 0 for any other key.
pub fn flags_of(core: &dcache_core::Node, key: &[u8]) -> u32 {
    let view = core.view();
    let database = view.database(0);
    let tags = core.engine().lock(view.slot_in(database, key).number()).tags(database, key, 0);

    dcache_engine::Tags::of_entry(&tags).item().unwrap_or_default().flags
}

#[cfg(test)]
mod memcached_tests {
    use super::*;
    use crate::mixed::memcached::{CURRENT_TOKEN, OUTDATED_TOKEN, parse};
    use crate::mixed::unit::Outcome;

    #[test]
    fn only_the_current_token_stores() {
        let mut reference = Reference::new(vec!["k".into()], Version::Resp2);
        let span = Span { start: Duration::ZERO, end: Duration::ZERO };
        let mut entries = vec![None];
        let mut run = |words: &[&str]| {
            let mut evaluation = reference.run(&entries, &Unit::memcached(args(words), [0].into()), span);
            entries[0] = evaluation.after.remove(0).1;
            evaluation.reply
        };

        assert_eq!(run(&["set", "k", "0", "0", "old"]), parse(b"STORED\r\n"));

        assert_eq!(run(&["cas", "k", "0", "0", CURRENT_TOKEN, "new"]), parse(b"STORED\r\n"));
        assert_eq!(run(&["cas", "k", "0", "0", OUTDATED_TOKEN, "newer"]), parse(b"EXISTS\r\n"));
    }

    #[test]
    fn server_errors_keep_their_meaning() {
        let outcome = |response: &str| Outcome::new(Some(&parse(response.as_bytes())));

        assert_eq!(outcome("SERVER_ERROR TIMEOUT the write is not confirmed\r\n"), Outcome::Unknown);
        assert!(matches!(outcome("SERVER_ERROR out of memory storing object\r\n"), Outcome::Refused(_)));
        assert!(matches!(outcome("VALUE k 0 1\r\nx\r\nSERVER_ERROR TRYAGAIN later\r\nEND\r\n"), Outcome::Refused(_)));
    }
}
