//! The scratch node: a standalone node embedded in this one, which is empty between requests.
//!
//! A cross-node request runs on it with the fetched values, and so produces the same reply and keyspace events as on
//! any single node.

use super::compose::{decoded, encoded, wrapped};
use crate::gateway::serve;
use crate::node::{Node, ScratchNode};
use dcache_cluster::metadata::Metadata;
use dcache_commands::{Command, InternalFlags, sort, written_keys};
use dcache_keyspace::events::{EventClass, EventFilter, HELD_MAX, KeyEvent, hold_back};
use dcache_keyspace::internal::fetched_bytes_max;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Version;
use dcache_protocol::resp::value::Value;
use dcache_protocol::{Eviction, NodeRecord, NodeState};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::config::Config;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of keys that a request may read through patterns.
const KEYS_MAX: usize = 100_000;

/// Time by which expiry is postponed on the scratch node. The owners have found the values alive by their rounds'
/// frozen clocks, so none may expire here.
const POSTPONEMENT_MS: i64 = 365 * 24 * 3600 * 1000;

/// The fetched value of each key, or `None` if it does not exist.
pub(super) type Values = BTreeMap<Vec<u8>, Option<Dumped>>;

/// The result of running a request on the scratch node.
pub(super) enum ScratchOutcome {
    /// The request also reads these keys, which must be fetched first.
    Wants(BTreeSet<Vec<u8>>),
    /// The request has run, or has failed with an error reply.
    Computed(Computed),
}

/// The reply to a request, and the effects that the owners of its keys must repeat.
pub(super) struct Computed {
    pub reply: Vec<u8>,
    /// The number of times that each missing key was read. These reads precede the changes.
    pub misses: BTreeMap<Box<[u8]>, usize>,
    pub changes: Vec<Change>,
}

/// A write to one key.
pub(super) struct Change {
    pub key: Vec<u8>,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Dumped>,
    /// The names of the write's keyspace events, in order.
    pub events: Vec<&'static str>,
}

/// A key's `DUMP` payload, and its expiry in Unix milliseconds or 0.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Dumped(Vec<u8>, i64);

impl Dumped {
    pub fn without_ttl(payload: &[u8]) -> Dumped {
        Dumped(payload.to_vec(), 0)
    }

    pub fn payload(&self) -> &[u8] {
        &self.0
    }

    /// Returns the requests that fetch `key`. `wrapper` precedes their arguments.
    pub fn requests(wrapper: &[&[u8]], key: &[u8]) -> [Vec<u8>; 2] {
        [wrapped(wrapper, &[b"DUMP", key]), wrapped(wrapper, &[b"PEXPIRETIME", key])]
    }

    /// Removes the last two replies, which answer [`Dumped::requests`]. Returns `None` if the key does not exist.
    pub fn pop(replies: &mut Vec<Value>) -> Option<Dumped> {
        match (replies.pop()?, replies.pop()?) {
            (Value::Integer(expiry @ -1..), Value::Bulk(payload)) => Some(Dumped(payload, expiry.max(0))),
            _ => None,
        }
    }

    /// Returns the request that stores the value at `key`. `wrapper` precedes its arguments.
    pub fn restore(&self, wrapper: &[&[u8]], key: &[u8], options: &[&[u8]]) -> Vec<u8> {
        self.restore_later(0, wrapper, key, options)
    }

    fn restore_later(&self, delay_ms: i64, wrapper: &[&[u8]], key: &[u8], options: &[&[u8]]) -> Vec<u8> {
        let expiry = if self.1 == 0 { 0 } else { self.1.saturating_add(delay_ms) }.to_string();
        let restore: &[&[u8]] = &[b"RESTORE", key, expiry.as_bytes(), &self.0, b"ABSTTL"];
        encoded(&[wrapper, restore, options].concat())
    }
}

impl ScratchNode {
    pub(super) fn of(node: &Node) -> ScratchNode {
        let memory_bytes = fetched_bytes_max(node.config.memory_bytes);
        let config = Config { workers: 1, memory_bytes, clients_max: 0, ..node.config.clone() };
        let view = node.view();
        let record = view.metadata.nodes.values().next().expect("the cluster has at least one node");
        let me = NodeRecord { id: config.id, incarnation: config.incarnation, state: NodeState::Up, ..record.clone() };

        let mut metadata = Metadata::standalone(me);
        // Reject values that do not fit, because evicting an input would change the result.
        for namespace in metadata.namespaces.values_mut() {
            namespace.eviction = Eviction::None;
        }

        ScratchNode(Mutex::new(Node::new(config, metadata.into())))
    }

    pub(super) fn run(
        &self,
        command: &'static Command,
        args: Args<'_>,
        version: Version,
        values: &Values,
    ) -> Result<ScratchOutcome, WireError> {
        let scratch = self.0.lock();
        let scratch = Cleared(&scratch);
        for request in
            values.iter().filter_map(|(key, value)| Some(value.as_ref()?.restore_later(POSTPONEMENT_MS, &[], key, &[])))
        {
            scratch.request(&request).map_err(|why| {
                WireError::Other(format!(
                    "{why} (this command gathers values from several nodes on one node): nothing ran; use one hash tag \
                     or a pinned namespace"
                ))
            })?;
        }

        if command.internal_flags.has(InternalFlags::BY_PATTERN) {
            let wanted = scratch.missing_for_sort(args, values);
            if wanted.len() > KEYS_MAX {
                let text = format!(
                    "ERR the patterns refer to {} keys across nodes; at most {KEYS_MAX} can be fetched",
                    wanted.len()
                );
                return Err(WireError::Other(text));
            }
            if !wanted.is_empty() {
                return Ok(ScratchOutcome::Wants(wanted));
            }
        }

        let (reply, events) = scratch.record(&args.encoded(), version)?;
        let has_written = command.is_write() && !reply.starts_with(b"-");
        let written: BTreeSet<&[u8]> = written_keys(command, args).filter(|_| has_written).collect();

        let mut changes = Vec::new();
        for key in written {
            let value = scratch.dump(key)?;
            let of_key = events.iter().filter(|event| *event.key == *key && event.class != EventClass::MISS);
            let names: Vec<&'static str> = of_key.map(|event| event.name).collect();

            // Storing an equal value is a change too. A hash whose fields have expired only here changes without an event.
            if !names.is_empty() || values.get(key) != Some(&value) {
                changes.push(Change { key: key.to_vec(), value, events: names });
            }
        }

        let mut misses: BTreeMap<Box<[u8]>, usize> = BTreeMap::new();
        for event in events.into_iter().filter(|event| event.class == EventClass::MISS) {
            *misses.entry(event.key).or_default() += 1;
        }

        Ok(ScratchOutcome::Computed(Computed { reply, misses, changes }))
    }
}

/// Guard for the scratch node that empties it on drop.
struct Cleared<'a>(&'a Node);

impl Cleared<'_> {
    fn request(&self, request: &[u8]) -> Result<Value, WireError> {
        decoded(&self.request_as(request, Version::Resp2))
    }

    /// Returns the keys that a `SORT` needs next: those of `BY` for all elements, and then those of `GET` for its page.
    fn missing_for_sort(&self, args: Args<'_>, values: &Values) -> BTreeSet<Vec<u8>> {
        for lookup in sort::lookups(args) {
            // If the listing fails, the request itself will report that.
            let listed = self.request(&encoded(&lookup.listing)).unwrap_or(Value::Null);
            let elements = listed.as_slice().unwrap_or_default().iter().filter_map(Value::as_bytes);

            let keys = elements.flat_map(|element| lookup.keys_of(element));
            let missing: BTreeSet<Vec<u8>> = keys.filter(|key| !values.contains_key(key)).collect();
            if !missing.is_empty() {
                return missing;
            }
        }
        BTreeSet::new()
    }

    fn dump(&self, key: &[u8]) -> Result<Option<Dumped>, WireError> {
        let replies = Dumped::requests(&[], key).into_iter().map(|request| self.request(&request));
        let dumped = Dumped::pop(&mut replies.collect::<Result<_, _>>()?);

        Ok(dumped.map(|Dumped(payload, expiry)| Dumped(payload, (expiry - POSTPONEMENT_MS).max(0))))
    }

    /// Runs a request, and returns its reply and its keyspace events of all classes.
    fn record(&self, request: &[u8], version: Version) -> Result<(Vec<u8>, Vec<KeyEvent>), WireError> {
        let mut events = Vec::new();
        self.0.keyspace.events.want(EventFilter::parse(b"KAmn").expect("the letters are valid"));
        let reply = hold_back(&mut events, || self.request_as(request, version));
        self.0.keyspace.events.want(EventFilter::default());

        if events.len() >= HELD_MAX {
            let text = format!("ERR the command reads missing keys across nodes {HELD_MAX} times or more: nothing ran");
            return Err(WireError::Other(text));
        }
        Ok((reply, events))
    }

    fn request_as(&self, request: &[u8], version: Version) -> Vec<u8> {
        let mut reply = Vec::new();
        let header = DataHeader::new(RequestContext { version, ..RequestContext::default() });
        ReplyBuffer::with_parts(&mut reply, &mut Vec::new(), |out| {
            serve(self.0, &self.0.view(), 0, header, request, out)
        });
        reply
    }
}

impl Drop for Cleared<'_> {
    fn drop(&mut self) {
        self.request_as(&encoded(&[b"FLUSHALL"]), Version::Resp2);
        for stripe in 0..self.0.engine().stripes() {
            while !self.0.engine().free_step(stripe) {}
        }
    }
}
