//! The memcached commands that operate on one key: their effect on the entry, and their replies.
//!
//! Parsing is in [`crate::session`], and forwarding to the key's owner is in [`crate::gateway`].
//!
//! Items are ordinary strings in database 0, so memcached and Redis clients can read each other's values. The client
//! flags, the CAS ID and the state are part of the entry ([`ItemMeta`]). Every write here stores a new ID, and a Redis
//! client's write drops all three. Such a string has the flags 0 and matches no ID, until a client asks for one.
//!
//! The `W` and `Z` flags, which select the client that recomputes a value, use the same leases as Redis clients
//! ([`Guard::lease`](dcache_engine::Guard::lease)). If the lease holder does not store a value in time, the lease
//! passes to the next client.
//!
//! ```text
//! memcached/binary    the opcodes and responses of the binary protocol
//! memcached/meta      the meta commands
//! memcached/options   the flags of meta commands
//! memcached/stats     `stats` and its subcommands, from the counters in `monitoring/memcached`
//! memcached/dump      key listings for `lru_crawler metadump` and `stats cachedump`
//! ```
//!
//! dcache has no slabs, so slab management commands are not supported, and per-class stats report all entries in one
//! class.

pub(crate) mod binary;
pub(crate) mod dump;
mod meta;
mod options;
pub(crate) mod stats;

use crate::handlers::CommandContext;
use crate::node::Node;
use dcache_commands::{self as command, Categories, Command, Dispatch, Find, Flags, Handler, KeySpec, Routing};
use dcache_engine::{Guard, ITEM_BYTES, ItemMeta, Kind, NamespaceId, ValueRef};
use dcache_keyspace::events::EventClass;
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::{refused, string_of};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::reply::push_integer;
use dcache_state::monitoring::memcached::{DetailOp, MemcachedCounter};
use dcache_state::view::View;
use std::borrow::Cow;
use std::sync::LazyLock;

/// The version reported to clients. It starts with the memcached release that dcache matches, because clients select
/// features by that number and libmemcached rejects a major version of 0.
pub(crate) const VERSION: &str = concat!("1.6.18-dcache-", env!("CARGO_PKG_VERSION"));

/// Marks a command that stands for a binary request. It follows the expiry of `touch` and replaces the data length of
/// `ms`. Text clients cannot pass it in either position.
pub(crate) const FROM_BINARY: &str = "binary";

/// Marks the `md` that stands for an oversized write, and replies nothing. To any other server, it is a hint for proxies.
pub(crate) const TOO_LARGE_HINT: &str = "Ltoo-large";

/// The internal command for a read in a run, and the end of its reply. A round would take an empty reply for a lost one.
pub(crate) const READ_IN_RUN: &[u8] = b"dcache.memcached-read";
pub(crate) const READ_END: &[u8] = b".";

/// Maximum length of a key, in bytes.
pub(crate) const KEY_BYTES_MAX: usize = 250;

/// Maximum length of a value, in bytes.
pub(crate) const VALUE_BYTES_MAX: usize = dcache_commands::string::STRING_BYTES_MAX;

/// Largest `exptime` that is treated as a TTL in seconds. Larger values are Unix timestamps.
pub(crate) const RELATIVE_SECONDS_MAX: i64 = 60 * 60 * 24 * 30;

/// State flag for a value that has been invalidated, but is still served.
const STALE: u8 = 1;
/// State flag for an empty placeholder value that a client is about to fill.
const AWAITED: u8 = 2;

/// Command descriptors outside the command table: for memcached's reads, for writes that store data, and for other
/// writes. They are used for routing, consistency checks and stats. They share the counters of `GET` and `SET`.
static ROWS: LazyLock<[Command; 3]> = LazyLock::new(|| {
    const KEY: &[KeySpec] = &[KeySpec { first: 1, last: 0, step: 1, flags: &[], notes: None, find: Find::Range }];
    let row = |name: &'static str, flags: Flags| {
        let like = command::lookup(name.as_bytes()).expect("GET and SET are commands");
        Command {
            arity: -3,
            flags,
            groups: Categories::STRING,
            keys: KEY,
            routing: Routing::Single,
            dispatch: Dispatch::Node(Handler::Memcached),
            ..*like
        }
    };
    [row("get", Flags::READONLY), row("set", Flags::WRITE.or(Flags::DENYOOM)), row("set", Flags::WRITE)]
});

/// Returns the read or the write command descriptor for a memcached command. `mg` is a read unless it has one of the
/// flags `N`, `R`, `T` or `E`.
pub(crate) fn row_of<'w>(verb: &[u8], mut args: impl Iterator<Item = &'w [u8]>) -> &'static Command {
    let reads = match verb {
        b"get" | b"gets" | b"me" => true,
        b"mg" => !args.any(|word| matches!(word.first(), Some(b'N' | b'R' | b'T' | b'E'))),
        _ => false,
    };

    let [read, store, update] = &*ROWS;
    match verb {
        _ if reads => read,
        b"delete" | b"md" | b"touch" | b"gat" | b"gats" | b"mg" => update,
        _ => store,
    }
}

/// memcached's reply to a malformed command line.
pub(crate) const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format\r\n";

/// memcached's reply to an oversized value.
pub(crate) const BAD_EXPIRY: &str = "CLIENT_ERROR invalid exptime argument\r\n";
pub(crate) const TOO_LARGE: &str = "SERVER_ERROR object too large for cache\r\n";

const OUT_OF_MEMORY: &str = "SERVER_ERROR out of memory storing object\r\n";
const NOT_A_STRING: &str = "SERVER_ERROR the key holds a Redis value that is not a string\r\n";
const NOT_NUMERIC: &str = "CLIENT_ERROR cannot increment or decrement non-numeric value\r\n";

/// The reason that a memcached request failed: a ready-made error line, or an error to translate.
enum MemcachedError {
    Client(&'static str),
    Server(WireError),
}

impl From<WireError> for MemcachedError {
    fn from(error: WireError) -> MemcachedError {
        MemcachedError::Server(error)
    }
}

type MemcachedResult<T = ()> = Result<T, MemcachedError>;

/// Formats an error as a memcached `SERVER_ERROR` line.
pub(crate) fn error_line(error: &WireError) -> String {
    match error {
        WireError::OutOfMemory | WireError::OnlyDataLeft => OUT_OF_MEMORY.into(),
        WireError::ValueTooLarge => TOO_LARGE.into(),
        error => format!("SERVER_ERROR {}\r\n", error.to_string().replace(['\r', '\n'], " ")),
    }
}

/// Converts the reply of the equivalent `CONFIG SET` into the reply to `cache_memlimit`.
pub(crate) fn memlimit_reply(reply: &[u8]) -> String {
    if reply.starts_with(b"+") {
        return "OK\r\n".into();
    }
    let text = String::from_utf8_lossy(reply);
    let why = text.rsplit(" - ").next().unwrap_or(&text).trim_start_matches("-ERR ").trim_end();
    format!("MEMLIMIT_ADJUST_FAILED {}\r\n", why.replace(['\r', '\n'], " "))
}

/// Runs a memcached request.
pub(crate) fn run(context: &mut CommandContext<'_>) -> Result<(), WireError> {
    let flag = context.reply.buffered();
    let ran = Item::new(context).run();
    match ran {
        Ok(()) => {}
        Err(MemcachedError::Client(text)) => {
            context.reply.truncate(flag);
            context.reply.raw(text.as_bytes());
        }
        Err(MemcachedError::Server(error @ (WireError::NotServing | WireError::NoLease))) => return Err(error),
        Err(MemcachedError::Server(error)) => {
            context.reply.truncate(flag);
            context.reply.raw(error_line(&error).as_bytes());
        }
    }

    if context.arg(0) == READ_IN_RUN {
        context.reply.raw(READ_END);
    }
    Ok(())
}

/// The execution context of one request on one key.
struct Item<'a> {
    context: dcache_keyspace::Context<'a>,
    node: &'a Node,
    view: &'a View,
    key: &'a [u8],
    namespace: NamespaceId,
}

/// The mode of an item lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// A normal read, which counts as a hit or a miss and as an access for eviction.
    Counted,
    Unnoticed,
    /// A lookup that also finds an expired entry. It is not counted, because the preceding lease request was.
    Old,
}

/// An item that a lookup found.
struct FoundItem<'a> {
    value: Cow<'a, [u8]>,
    expires_at_ms: Option<u64>,
    meta: ItemMeta,
    idle_seconds: u64,
    is_used: bool,
    bytes: u64,
}

impl<'a> Item<'a> {
    fn new(context: &'a mut CommandContext<'_>) -> Item<'a> {
        let node = context.node;
        let view = context.view;
        let context = context.keys();
        let key = context.arg(1);
        let namespace = context.namespace_of(key);
        Item { context, node, view, key, namespace }
    }

    fn arg(&self, index: usize) -> &'a [u8] {
        self.context.args.get(3 + index).unwrap_or_default()
    }

    fn write_line(&mut self, text: impl AsRef<[u8]>) {
        self.context.reply.raw(text.as_ref());
    }

    fn run(&mut self) -> MemcachedResult {
        match self.context.arg(2) {
            b"get" => self.get(false, None),
            b"gets" => self.get(true, None),
            b"gat" => self.get(false, Some(self.arg(0))),
            b"gats" => self.get(true, Some(self.arg(0))),
            verb @ (b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas") => self.store(verb),
            b"incr" => self.add(false),
            b"decr" => self.add(true),
            b"touch" => self.touch(),
            b"delete" => self.delete(),
            b"mg" => self.meta_get(),
            b"ms" => self.meta_set(),
            b"md" => self.meta_delete(),
            b"ma" => self.meta_add(),
            b"me" => self.meta_debug(),
            _ => Err(MemcachedError::Client("ERROR\r\n")),
        }
    }

    /// Converts a memcached `exptime` to an expiry time in milliseconds. Zero means no expiry, a negative value has
    /// already expired, and a value above [`RELATIVE_SECONDS_MAX`] is a Unix timestamp.
    fn moment(&self, seconds: i64) -> Option<u64> {
        match seconds {
            0 => None,
            ..0 => Some(0),
            1..=RELATIVE_SECONDS_MAX => Some(self.context.now_ms.saturating_add(seconds.unsigned_abs() * 1000)),
            _ => Some(
                seconds
                    .unsigned_abs()
                    .saturating_mul(1000)
                    .saturating_add_signed(self.context.keyspace.unix.epoch_ms()),
            ),
        }
    }

    fn expiry(&self, word: &[u8]) -> MemcachedResult<Option<u64>> {
        let seconds = parse_integer(word).ok_or(MemcachedError::Client(BAD_EXPIRY))?;
        Ok(self.moment(seconds))
    }

    fn lock(&self) -> Guard<'a> {
        self.context.lock(self.key)
    }

    fn reserve_and_lock(&self, value_bytes: usize) -> MemcachedResult<Guard<'a>> {
        Ok(self.context.reserve_and_lock(self.key, self.namespace, value_bytes + ITEM_BYTES)?)
    }

    fn count(&self, what: MemcachedCounter) {
        self.node.memcached.count(what);
    }

    fn detail(&self, op: DetailOp) {
        self.node.memcached.detail(self.key, op);
    }

    /// Returns `true` if the key exists, whatever its type. This does not count as an access.
    fn is_there(&self, guard: &mut Guard<'_>) -> bool {
        guard.peek(0, self.key, self.context.now_ms).is_some()
    }

    /// Looks up the item. If `counts` is set, the lookup counts as a hit or a miss and as an access.
    fn find(&self, guard: &mut Guard<'_>, counts: bool) -> MemcachedResult<Option<FoundItem<'a>>> {
        self.find_as(guard, if counts { Lookup::Counted } else { Lookup::Unnoticed })
    }

    /// Requests the refresh lease for an expired value that is still stored, and returns whether this client got it.
    /// Returns `None` if there is no such value.
    fn should_refresh_stale(&self, guard: &mut Guard<'_>) -> Option<bool> {
        let now_ms = self.context.now_ms;
        let expires_at_ms = guard.peek_held(0, self.key, now_ms)?.expires_at_ms()?;
        (expires_at_ms <= now_ms).then(|| guard.lease(0, self.key, self.namespace, now_ms).token.is_some())
    }

    fn find_as(&self, guard: &mut Guard<'_>, reads: Lookup) -> MemcachedResult<Option<FoundItem<'a>>> {
        let now_ms = self.context.now_ms;
        // Peek as of time 0, because an expired entry would otherwise be removed before it could be inspected.
        let before = guard.peek(0, self.key, 0).map(|entry| {
            let has_expired = entry.expires_at_ms().is_some_and(|at| at <= now_ms);
            (entry.idle_ms(now_ms) / 1000, entry.frequency() > 0, has_expired)
        });
        let (idle_seconds, is_used, has_expired) = before.unwrap_or_default();
        let entry = match reads {
            Lookup::Counted => self.context.read(guard, self.key, self.namespace),
            Lookup::Unnoticed => guard.peek(0, self.key, now_ms),
            Lookup::Old => guard.peek_held(0, self.key, now_ms),
        };
        let Some(entry) = entry else {
            if reads == Lookup::Counted && has_expired {
                self.count(MemcachedCounter::GetExpired);
            }
            return Ok(None);
        };
        let Ok(value) = string_of(entry.value()) else {
            return Err(MemcachedError::Client(NOT_A_STRING));
        };

        let value = value.to_vec();
        let expires_at_ms = entry.expires_at_ms();
        let bytes = entry.charged_bytes();
        let meta = entry.tags().item().unwrap_or_default();
        Ok(Some(FoundItem { value: value.into(), expires_at_ms, meta, idle_seconds, is_used, bytes }))
    }

    /// Stores a value and its metadata. If the expiry time has already passed, the key is removed instead.
    fn put(
        &self,
        guard: &mut Guard<'_>,
        value: &[u8],
        meta: ItemMeta,
        expires_at_ms: Option<u64>,
        event: &'static str,
    ) -> MemcachedResult {
        guard.describe((0, self.key), self.namespace, meta, self.context.now_ms);
        self.context.put(guard, self.key, ValueRef::String(value), expires_at_ms, self.namespace)?;
        self.count(MemcachedCounter::ItemsStored);
        self.context.notify(EventClass::STRING, event, self.key);
        Ok(())
    }

    fn remove(&self, guard: &mut Guard<'_>) -> MemcachedResult<bool> {
        let is_gone = self.context.remove(guard, self.key)?;
        if is_gone {
            self.context.notify(EventClass::GENERIC, "del", self.key);
        }
        Ok(is_gone)
    }

    fn set_expiry(&self, guard: &mut Guard<'_>, expires_at_ms: Option<u64>) -> MemcachedResult {
        let expires_at_ms = self.context.expiry_within(self.namespace, expires_at_ms);
        self.context.expire(guard, self.key, expires_at_ms)?;
        let event = self.context.event_of_expiry(expires_at_ms, "expire");
        self.context.notify(EventClass::GENERIC, event, self.key);
        Ok(())
    }

    /// Deletes the stale value of a missing item if the requested expiry has already passed.
    fn expire_stale(&self, guard: &mut Guard<'_>, expires_at_ms: Option<u64>) -> MemcachedResult {
        if expires_at_ms.is_some_and(|at| at <= self.context.now_ms) {
            self.context.remove_stale(guard, self.key)?;
        }
        Ok(())
    }

    /// Returns the metadata for a newly written value. `id` is the CAS ID that the client has chosen, if any.
    fn fresh(&self, flags: u32, id: Option<u64>) -> ItemMeta {
        ItemMeta { flags, id: id.unwrap_or_else(|| self.node.cas_ids.next(&self.context)), state: 0 }
    }

    /// Gives a CAS ID to a string that has none, because the client is about to read it.
    fn assign_id(&self, guard: &mut Guard<'_>) -> MemcachedResult {
        let now_ms = self.context.now_ms;
        let Some(entry) = guard.peek_held(0, self.key, now_ms) else { return Ok(()) };
        let meta = entry.tags().item().unwrap_or_default();
        if meta.id != 0 || entry.kind_and_bytes().0 != Kind::String {
            return Ok(());
        }

        // A replica leaves the read to the primary.
        if !self.view.is_mine(self.context.slot_of(self.key)) {
            return Err(WireError::NotServing.into());
        }

        let meta = ItemMeta { id: self.node.cas_ids.next(&self.context), ..meta };
        Ok(guard.set_item(0, self.key, Some(meta), now_ms).map_err(refused)?)
    }

    fn get(&mut self, shows_id: bool, expiry: Option<&[u8]>) -> MemcachedResult {
        let (hit, miss) = match expiry {
            Some(_) => (MemcachedCounter::TouchHits, MemcachedCounter::TouchMisses),
            None => (MemcachedCounter::GetHits, MemcachedCounter::GetMisses),
        };
        let expiry = expiry.map(|word| self.expiry(word)).transpose()?;

        let mut guard = self.lock();
        let is_hit = self.write_item(&mut guard, shows_id)?;
        self.count(if is_hit { hit } else { miss });
        self.detail(DetailOp::Get { is_hit });

        match expiry {
            Some(expires_at_ms) if is_hit => self.set_expiry(&mut guard, expires_at_ms),
            _ => self.expire_stale(&mut guard, expiry.flatten()),
        }
    }

    /// Reads the item, and appends its `VALUE` line and its data. Returns `false` if it is missing.
    fn write_item(&mut self, guard: &mut Guard<'_>, shows_id: bool) -> MemcachedResult<bool> {
        // Peek as of time 0, because the read removes an expired entry.
        let expires_at_ms = guard.peek(0, self.key, 0).and_then(|entry| entry.expires_at_ms());
        if shows_id {
            self.assign_id(guard)?;
        }

        let Some(entry) = self.context.read(guard, self.key, self.namespace) else {
            if expires_at_ms.is_some_and(|at| at <= self.context.now_ms) {
                self.count(MemcachedCounter::GetExpired);
            }
            return Ok(false);
        };
        let value = string_of(entry.value()).map_err(|_| MemcachedError::Client(NOT_A_STRING))?;
        let ItemMeta { flags, id, .. } = entry.tags().item().unwrap_or_default();

        let mut numbers = Vec::with_capacity(48);
        for number in [flags.into(), value.len() as i64] {
            numbers.push(b' ');
            push_integer(number, &mut numbers);
        }
        if shows_id {
            numbers.extend_from_slice(format!(" {id}").as_bytes());
        }

        for part in [b"VALUE ", self.key, &numbers, b"\r\n", value, b"\r\n"] {
            self.write_line(part);
        }
        Ok(true)
    }

    /// Handles a storage command. The arguments are `flags exptime bytes [cas]`, followed by the data.
    fn store(&mut self, verb: &[u8]) -> MemcachedResult {
        self.count(MemcachedCounter::SetCommands);
        self.detail(DetailOp::Set);
        let stored = self.store_if(verb);
        self.or_forget(stored, verb == b"set")
    }

    /// Counts a store that failed for lack of memory or an oversized value. If `replaces` is set, also deletes the old
    /// value, so that clients do not mistake it for the new one.
    fn or_forget(&mut self, stored: MemcachedResult, replaces: bool) -> MemcachedResult {
        match stored {
            Err(MemcachedError::Server(WireError::OutOfMemory | WireError::OnlyDataLeft)) => {
                self.count(MemcachedCounter::NoMemory)
            }
            Err(MemcachedError::Server(WireError::ValueTooLarge)) => self.count(MemcachedCounter::TooLarge),
            _ => return stored,
        }
        if replaces {
            self.remove(&mut self.lock())?;
        }
        stored
    }

    fn store_if(&mut self, verb: &[u8]) -> MemcachedResult {
        let data = self.context.arg(self.context.args.len() - 1);
        let flags = number_of(self.arg(0)).and_then(|flags| u32::try_from(flags).ok());
        let flags = flags.ok_or(MemcachedError::Client(BAD_FORMAT))?;
        let seconds = parse_integer(self.arg(1)).ok_or(MemcachedError::Client(BAD_FORMAT))?;
        let expires_at_ms = self.moment(seconds);
        let wanted = match verb {
            b"cas" => Some(number_of(self.arg(3)).ok_or(MemcachedError::Client(BAD_FORMAT))?),
            _ => None,
        };

        let mut guard = self.reserve_and_lock(data.len())?;
        let reply = match verb {
            b"append" | b"prepend" => match self.find(&mut guard, false)? {
                Some(found) => {
                    let value = joined(verb == b"append", &found.value, data)?;
                    let meta = self.fresh(found.meta.flags, None);
                    self.put(&mut guard, &value, meta, found.expires_at_ms, "append")?;
                    "STORED\r\n"
                }
                None => "NOT_STORED\r\n",
            },
            b"add" if self.is_there(&mut guard) => "NOT_STORED\r\n",
            b"replace" if !self.is_there(&mut guard) => "NOT_STORED\r\n",
            _ => match self.outdated(&mut guard, wanted)? {
                Some(reply) => reply,
                None => {
                    let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                    let checked_ms = match verb {
                        b"add" => self.context.expiry_of_claim(&mut guard, self.key, expires_at_ms),
                        _ => Some(self.context.expiry_of_fill(&mut guard, self.key, expires_at_ms)),
                    };

                    match checked_ms {
                        Some(expires_at_ms) => {
                            self.put(&mut guard, data, self.fresh(flags, None), expires_at_ms, "set")?;
                            "STORED\r\n"
                        }
                        None => "NOT_STORED\r\n",
                    }
                }
            },
        };
        drop(guard);

        self.write_line(reply);
        Ok(())
    }

    /// Returns the failure reply for `cas` if the item is missing or its CAS ID is not `wanted`. Returns `None` if the
    /// store may proceed.
    fn outdated(&self, guard: &mut Guard<'_>, wanted: Option<u64>) -> MemcachedResult<Option<&'static str>> {
        let Some(wanted) = wanted else { return Ok(None) };
        let (what, reply) = match self.find(guard, false)? {
            None => (MemcachedCounter::CasMisses, Some("NOT_FOUND\r\n")),
            Some(found) if found.is_outdated(wanted) => (MemcachedCounter::CasBadValues, Some("EXISTS\r\n")),
            Some(_) => (MemcachedCounter::CasHits, None),
        };
        self.count(what);
        Ok(reply)
    }

    fn add(&mut self, is_less: bool) -> MemcachedResult {
        let by =
            number_of(self.arg(0)).ok_or(MemcachedError::Client("CLIENT_ERROR invalid numeric delta argument\r\n"))?;
        let mut guard = self.reserve_and_lock(20)?;
        let found = self.find(&mut guard, false)?;
        self.count(counted_sum(is_less, found.is_some()));
        let Some(found) = found else {
            drop(guard);
            self.write_line("NOT_FOUND\r\n");
            return Ok(());
        };
        let text = sum(&found.value, by, is_less)?;
        let meta = self.fresh(found.meta.flags, None);
        self.put(&mut guard, text.as_bytes(), meta, found.expires_at_ms, "incrby")?;
        drop(guard);
        self.write_line(text + "\r\n");
        Ok(())
    }

    fn touch(&mut self) -> MemcachedResult {
        let expires_at_ms = self.expiry(self.arg(0))?;
        let mut guard = self.lock();
        let is_there = self.is_there(&mut guard);
        // A binary response includes the flags and the CAS ID.
        let shows_meta = is_there && self.arg(1) == FROM_BINARY.as_bytes();
        if shows_meta {
            self.assign_id(&mut guard)?;
        }
        let found = if shows_meta { self.find(&mut guard, false).unwrap_or(None) } else { None };
        if is_there {
            self.set_expiry(&mut guard, expires_at_ms)?;
        } else {
            self.expire_stale(&mut guard, expires_at_ms)?;
        }
        drop(guard);
        self.count(if is_there { MemcachedCounter::TouchHits } else { MemcachedCounter::TouchMisses });
        match found {
            Some(FoundItem { meta, .. }) => self.write_line(format!("TOUCHED f{} c{}\r\n", meta.flags, meta.id)),
            None => self.write_line(if is_there { "TOUCHED\r\n" } else { "NOT_FOUND\r\n" }),
        }
        Ok(())
    }

    fn delete(&mut self) -> MemcachedResult {
        let mut guard = self.lock();
        let is_there = self.remove(&mut guard)?;
        drop(guard);
        self.count(if is_there { MemcachedCounter::DeleteHits } else { MemcachedCounter::DeleteMisses });
        self.detail(DetailOp::Delete);
        self.write_line(if is_there { "DELETED\r\n" } else { "NOT_FOUND\r\n" });
        Ok(())
    }
}

impl<'a> FoundItem<'a> {
    /// Builds the lookup result for an item that has just been written.
    fn stored(value: Cow<'a, [u8]>, expires_at_ms: Option<u64>, meta: ItemMeta) -> FoundItem<'a> {
        FoundItem { value, expires_at_ms, meta, idle_seconds: 0, is_used: false, bytes: 0 }
    }

    /// Returns whether `wanted` is not the item's CAS ID.
    fn is_outdated(&self, wanted: u64) -> bool {
        self.meta.id == 0 || wanted != self.meta.id
    }
}

fn counted_sum(is_less: bool, is_there: bool) -> MemcachedCounter {
    match (is_less, is_there) {
        (false, true) => MemcachedCounter::IncrHits,
        (false, false) => MemcachedCounter::IncrMisses,
        (true, true) => MemcachedCounter::DecrHits,
        (true, false) => MemcachedCounter::DecrMisses,
    }
}

/// Parses a decimal `u64`.
pub(crate) fn number_of(text: &[u8]) -> Option<u64> {
    command::key::parse_cursor(text)
}

fn joined(is_behind: bool, value: &[u8], more: &[u8]) -> MemcachedResult<Vec<u8>> {
    if value.len() + more.len() > VALUE_BYTES_MAX {
        return Err(WireError::ValueTooLarge.into());
    }
    Ok(if is_behind { [value, more].concat() } else { [more, value].concat() })
}

/// Adds or subtracts `by`. As in memcached, an increment wraps at 64 bits and a decrement stops at 0.
fn sum(value: &[u8], by: u64, is_less: bool) -> MemcachedResult<String> {
    let number = number_of(value.trim_ascii());
    let number = number.ok_or(MemcachedError::Client(NOT_NUMERIC))?;
    Ok(if is_less { number.saturating_sub(by) } else { number.wrapping_add(by) }.to_string())
}

#[cfg(test)]
mod tests;
