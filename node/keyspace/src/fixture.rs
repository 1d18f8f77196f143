//! Test fixture: a keyspace without a node.
//!
//! It dispatches only the commands that this crate's tests use. The full command table is in the `core` crate.

use crate::changes::Changes;
use crate::namespaces::Namespaces;
use crate::{Context, Keyspace, Slots, SplitMix, dump, stream};
use dcache_engine::{Engine, EngineConfig, NamespaceConfig, Policy};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::encode_request;
use dcache_protocol::{SLOTS, Slot, slot_in};
use std::collections::BTreeMap;
use std::time::Duration;

/// The fixed current time of every test, in Unix milliseconds.
const NOW_MS: u64 = 1_700_000_000_000;

pub struct Keys {
    keyspace: Keyspace,
    namespaces: Namespaces,
}

struct All;

impl Slots for All {
    fn is_mine(&self, _: Slot) -> bool {
        true
    }

    fn term_of(&self, _: Slot) -> Option<u64> {
        None
    }

    fn are_all_mine(&self) -> bool {
        true
    }
}

impl Keys {
    pub fn new() -> Keys {
        let engine = Engine::new(EngineConfig {
            memory_bytes: 64 << 20,
            slots: SLOTS,
            threads: 1,
            slot_of: |database, key| slot_in(database, key).number(),
        });
        let keyspace = Keyspace {
            engine,
            events: Default::default(),
            changes: Changes::default(),
            random: SplitMix::new(1),
            unix: Default::default(),
            monotonic: || Duration::ZERO,
            is_clock_frozen: false,
            reply_bytes_max: crate::reply_budget::reply_bytes_max(64 << 20),
        };
        Keys { keyspace, namespaces: Namespaces::new(&BTreeMap::new(), &BTreeMap::new()) }
    }

    /// Returns a keyspace that evicts keys to stay within `bytes`.
    pub fn with_limit(bytes: u64) -> Keys {
        let keys = Keys::new();
        let config = NamespaceConfig { policy: Policy::Lru, memory_max_bytes: Some(bytes), ..Default::default() };

        keys.keyspace.engine.configure(&[Some(config)]);
        keys
    }

    /// Runs an inline request and returns the raw reply.
    pub fn run_line(&self, line: &str) -> String {
        String::from_utf8(self.run(format!("{line}\r\n").as_bytes())).expect("text")
    }

    pub fn request(&self, args: &[&[u8]]) -> Vec<u8> {
        let mut request = Vec::new();
        encode_request(args, &mut request);
        self.run(&request)
    }

    fn run(&self, request: &[u8]) -> Vec<u8> {
        let mut parser = Parser::new(Limits::default());
        assert!(matches!(parser.parse(request), Ok(Progress::Request { .. })), "the request is incomplete");
        let args = parser.args(request);

        let mut out = Vec::new();
        let mut waits_for = None;
        let mut context = Context {
            keyspace: &self.keyspace,
            namespaces: &self.namespaces,
            slots: &All,
            limits: None,
            host: 0,
            database: 0,
            now_ms: NOW_MS,
            client: 1,
            no_touch: false,
            only_reads: false,
            is_quiet: false,
            is_cluster_port: false,
            args,
            first_key: None,
            promised: &[],
            waits_for: &mut waits_for,
            reply: Reply::new(&mut out, Version::Resp2),
        };

        if let Err(error) = command_of(&args[0], args.get(1))(&mut context) {
            out.clear();
            Reply::new(&mut out, Version::Resp2).error(&error);
        }
        out
    }
}

type Run = fn(&mut Context<'_>) -> Result<(), WireError>;

fn command_of(name: &[u8], subcommand: Option<&[u8]>) -> Run {
    match (name, subcommand) {
        (b"DUMP", _) => dump::dump,
        (b"SADD", _) => crate::set::sadd,
        (b"PFADD", _) => crate::hyperloglog::pfadd,
        (b"PFCOUNT", _) => crate::hyperloglog::pfcount,
        (b"RESTORE", _) => dump::restore,
        (b"XADD", _) => stream::xadd,
        (b"XCLAIM", _) => stream::groups::xclaim,
        (b"XGROUP", Some(b"CREATE")) => stream::groups::xgroup_create,
        (b"XINFO", Some(b"GROUPS")) => stream::info::xinfo_groups,
        (b"XINFO", Some(b"STREAM")) => stream::info::xinfo_stream,
        (b"XLEN", _) => stream::xlen,
        (b"XPENDING", _) => stream::groups::xpending,
        (b"XRANGE", _) => stream::xrange,
        (b"XREADGROUP", _) => stream::read::xreadgroup,
        (b"XREVRANGE", _) => stream::xrevrange,
        _ => panic!("add {} to the fixture's command table", String::from_utf8_lossy(name)),
    }
}
