//! memcached's commands on one key: what they do to an entry, and what they answer. How they stand on the wire is in
//! [`crate::session`]; how they reach the node that has the key, in [`crate::gateway`].
//!
//! The keys are those of database 0, and the values plain strings: what is set here is read by any Redis client, and the other way
//! round. What memcached keeps beside a value is kept beside it here too, only if there is any:
//!
//! ```text
//! database 0   key ─► value                           what every client sees
//! database 16  key ─► flags · id · state · of which   only with flags, a stale mark or an id that was asked for
//!                     value this is
//! ```
//!
//! Who is to make a value anew (`W`, `Z`) is decided by the same leases as for Redis's clients
//! ([`Guard::lease`](dcache_engine::Guard::lease)): a client that does not has to give way to the next one.
//!
//! Both lie in one slot, and change under one lock. An entry whose value was changed by a Redis client has the plain notes again,
//! since these say of which value they are. The id (`cas`) of a plain value is made from its bytes: equal values have equal ids, and
//! `cas` still stores only where nobody changed the value that was read.
//!
//! ```text
//! memcached/options   the flags of meta commands
//! memcached/stats     `stats` and its kinds, from what `monitoring/memcached` counts
//! memcached/dump      which keys there are, for `lru_crawler metadump` and `stats cachedump`
//! ```
//!
//! There are no slabs, and so no commands that move them: all entries are in one class for who asks for figures by class.

pub(crate) mod dump;
mod options;
pub(crate) mod stats;

use crate::command::{self, Categories, Command, Find, Flags, Gateway, KeySpec, Run};
use crate::handlers::Context;
use crate::monitoring::memcached::{DetailOp, MemcachedCounter, MemcachedStats};
use dcache_engine::{Guard, NamespaceId, ValueRef};
use dcache_keyspace::events::EventClass;
use dcache_keyspace::number::parse_integer;
use dcache_keyspace::{refused, string_of};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::NOTES_DATABASE;
use options::MetaOptions;
use std::borrow::Cow;
use std::sync::LazyLock;

/// Longest key.
pub(crate) const KEY_BYTES_MAX: usize = 250;

/// Longest value.
pub(crate) const VALUE_BYTES_MAX: usize = crate::command::string::STRING_BYTES_MAX;

/// A time to live above this many seconds is a moment.
pub(crate) const RELATIVE_SECONDS_MAX: i64 = 60 * 60 * 24 * 30;

const NOTE_BYTES: usize = 4 + 8 + 1 + 8;
const STALE: u8 = 1;
/// An empty value that stands for one that a client is making.
const AWAITED: u8 = 2;

/// What is kept beside a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ItemMeta {
    flags: u32,
    id: u64,
    state: u8,
}

impl ItemMeta {
    fn plain(value: &[u8]) -> ItemMeta {
        ItemMeta { flags: 0, id: id_of(value), state: 0 }
    }

    fn is_plain(&self, value: &[u8]) -> bool {
        *self == ItemMeta::plain(value)
    }

    fn encode(&self, value: &[u8]) -> [u8; NOTE_BYTES] {
        let mut bytes = [0; NOTE_BYTES];
        bytes[..4].copy_from_slice(&self.flags.to_le_bytes());
        bytes[4..12].copy_from_slice(&self.id.to_le_bytes());
        bytes[12] = self.state;
        bytes[13..].copy_from_slice(&id_of(value).to_le_bytes());
        bytes
    }

    /// None when it is of another value.
    fn decode(bytes: &[u8], value: &[u8]) -> Option<ItemMeta> {
        let bytes: &[u8; NOTE_BYTES] = bytes.try_into().ok()?;
        let number = |at: usize| u64::from_le_bytes(std::array::from_fn(|index| bytes[at + index]));
        let flags = u32::from_le_bytes(std::array::from_fn(|index| bytes[index]));
        (number(13) == id_of(value)).then(|| ItemMeta { flags, id: number(4), state: bytes[12] })
    }
}

/// The id of a plain value; never 0. The same on every node (FNV-1a over words, mixed as splitmix64 does).
fn id_of(value: &[u8]) -> u64 {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64 ^ value.len() as u64;
    for chunk in value.chunks(8) {
        let word = chunk.iter().fold(0_u64, |word, byte| word << 8 | u64::from(*byte));
        hash = (hash ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        hash ^= hash >> 29;
    }
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    (hash ^ (hash >> 31)) >> 1 | 1
}

/// Rows for reads and writes, for routing, guarding and counting: as GET's and SET's, whose counters they have.
static ROWS: LazyLock<[Command; 2]> = LazyLock::new(|| {
    const KEY: &[KeySpec] = &[KeySpec { first: 1, last: 0, step: 1, flags: &[], notes: None, find: Find::Range }];
    let row = |name: &'static str, flags: Flags| {
        let like = command::lookup(name.as_bytes()).expect("GET and SET are commands");
        Command {
            arity: -3,
            flags,
            groups: Categories::STRING,
            keys: KEY,
            gateway: Gateway::Single,
            run: Run::Node(run),
            ..*like
        }
    };
    [row("get", Flags::READONLY), row("set", Flags::WRITE.or(Flags::DENYOOM))]
});

/// The row of a verb. `mg` reads, unless it says that it may change something.
pub(crate) fn row_of<'w>(verb: &[u8], mut args: impl Iterator<Item = &'w [u8]>) -> &'static Command {
    let reads = match verb {
        b"get" | b"gets" | b"me" => true,
        b"mg" => !args.any(|word| matches!(word.first(), Some(b'N' | b'R' | b'T' | b'E'))),
        _ => false,
    };
    if reads { &ROWS[0] } else { &ROWS[1] }
}

/// What memcached says to a request it does not understand.
pub(crate) const BAD_FORMAT: &str = "CLIENT_ERROR bad command line format\r\n";

/// Why a request was not done, in memcached's words.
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

/// An error of ours in memcached's words.
pub(crate) fn error_line(error: &WireError) -> String {
    match error {
        WireError::OutOfMemory => "SERVER_ERROR out of memory storing object\r\n".into(),
        WireError::ValueTooLarge => "SERVER_ERROR object too large for cache\r\n".into(),
        error => format!("SERVER_ERROR {}\r\n", error.to_string().replace(['\r', '\n'], " ")),
    }
}

/// What `cache_memlimit` answers, by the reply to the `CONFIG SET` it stands for.
pub(crate) fn memlimit_reply(reply: &[u8]) -> String {
    if reply.starts_with(b"+") {
        return "OK\r\n".into();
    }
    let text = String::from_utf8_lossy(reply);
    let why = text.rsplit(" - ").next().unwrap_or(&text).trim_start_matches("-ERR ").trim_end();
    format!("MEMLIMIT_ADJUST_FAILED {}\r\n", why.replace(['\r', '\n'], " "))
}

fn run(context: &mut Context<'_>) -> Result<(), WireError> {
    let flag = context.reply.buffered();
    let ran = Item::new(context).run();
    match ran {
        Ok(()) => Ok(()),
        Err(MemcachedError::Client(text)) => {
            context.reply.truncate(flag);
            context.reply.raw(text.as_bytes());
            Ok(())
        }
        Err(MemcachedError::Server(error)) if matches!(error, WireError::NotServing | WireError::NoLease) => Err(error),
        Err(MemcachedError::Server(error)) => {
            context.reply.truncate(flag);
            context.reply.raw(error_line(&error).as_bytes());
            Ok(())
        }
    }
}

/// One request about one key.
struct Item<'a> {
    context: dcache_keyspace::Context<'a>,
    stats: &'a MemcachedStats,
    key: &'a [u8],
    namespace: NamespaceId,
}

/// How a value is looked for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// As a read: a hit or a miss, and a use.
    Counted,
    Unnoticed,
    /// Also past its time. It was counted before.
    Old,
}

/// What is there.
struct FoundItem<'a> {
    value: Cow<'a, [u8]>,
    expires_at_ms: Option<u64>,
    note: ItemMeta,
    idle_seconds: u64,
    is_used: bool,
    bytes: u64,
}

impl<'a> Item<'a> {
    fn new(context: &'a mut Context<'_>) -> Item<'a> {
        let stats = &context.node.memcached;
        let context = context.keys();
        let key = context.arg(1);
        let namespace = context.namespace_of(key);
        Item { context, stats, key, namespace }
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

    /// Unix milliseconds of a time to live in seconds: 0 never, negative now, large a moment.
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
        let seconds = parse_integer(word).ok_or(MemcachedError::Client("CLIENT_ERROR invalid exptime argument\r\n"))?;
        Ok(self.moment(seconds))
    }

    fn lock(&self) -> Guard<'a> {
        self.context.lock(self.key)
    }

    fn reserve_and_lock(&self, value_bytes: usize) -> MemcachedResult<Guard<'a>> {
        // A note beside it takes its own key along.
        let reserve = value_bytes + self.key.len() + NOTE_BYTES + dcache_engine::ENTRY_OVERHEAD as usize;
        Ok(self.context.reserve_and_lock(self.key, self.namespace, reserve)?)
    }

    fn note_at(&self, guard: &mut Guard<'_>, value: &[u8]) -> ItemMeta {
        // As old as the value may be.
        let entry = guard.peek_held(NOTES_DATABASE, self.key, self.context.now_ms);
        let note = entry.and_then(|entry| ItemMeta::decode(entry.value().as_string()?, value));
        note.unwrap_or_else(|| ItemMeta::plain(value))
    }

    fn count(&self, what: MemcachedCounter) {
        self.stats.count(what);
    }

    fn detail(&self, op: DetailOp) {
        self.stats.detail(self.key, op);
    }

    /// Whether there is an entry, of whatever type. Counts as nothing.
    fn is_there(&self, guard: &mut Guard<'_>) -> bool {
        guard.peek(0, self.key, self.context.now_ms).is_some()
    }

    /// What is there; counted as a hit or a miss, and as a use, if that is said.
    fn find(&self, guard: &mut Guard<'_>, counts: bool) -> MemcachedResult<Option<FoundItem<'a>>> {
        self.find_as(guard, if counts { Lookup::Counted } else { Lookup::Unnoticed })
    }

    /// Whether this client is to make a value anew that is past its time; none: there is none of that kind.
    fn should_refresh_stale(&self, guard: &mut Guard<'_>) -> Option<bool> {
        let now_ms = self.context.now_ms;
        let expires_at_ms = guard.peek_held(0, self.key, now_ms)?.expires_at_ms()?;
        (expires_at_ms <= now_ms).then(|| guard.lease(0, self.key, self.namespace, now_ms).token.is_some())
    }

    fn find_as(&self, guard: &mut Guard<'_>, reads: Lookup) -> MemcachedResult<Option<FoundItem<'a>>> {
        let now_ms = self.context.now_ms;
        // As of long ago, or an entry that has expired would be gone before it is seen.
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
            return Err(MemcachedError::Client("SERVER_ERROR the key holds another type of Redis than a string\r\n"));
        };
        let (value, expires_at_ms, bytes) = (value.to_vec(), entry.expires_at_ms(), entry.charged_bytes());
        let note = self.note_at(guard, &value);
        Ok(Some(FoundItem { value: value.into(), expires_at_ms, note, idle_seconds, is_used, bytes }))
    }

    /// Puts value and note. One that has expired already goes instead.
    fn put(
        &self,
        guard: &mut Guard<'_>,
        value: &[u8],
        note: ItemMeta,
        expires_at_ms: Option<u64>,
        event: &'static str,
    ) -> MemcachedResult {
        let now_ms = self.context.now_ms;
        self.context.put(guard, self.key, ValueRef::String(value), expires_at_ms, self.namespace)?;
        self.count(MemcachedCounter::ItemsStored);
        self.context.notify(EventClass::STRING, event, self.key);
        if note.is_plain(value) || expires_at_ms.is_some_and(|at| at <= now_ms) {
            guard.remove(NOTES_DATABASE, self.key, now_ms).map_err(refused)?;
        } else {
            let bytes = note.encode(value);
            let bytes = ValueRef::String(&bytes);
            let set = guard.set(NOTES_DATABASE, self.key, bytes, expires_at_ms, self.namespace, now_ms);
            set.map_err(refused)?;
        }
        Ok(())
    }

    fn remove(&self, guard: &mut Guard<'_>) -> MemcachedResult<bool> {
        let is_gone = self.context.remove(guard, self.key)?;
        guard.remove(NOTES_DATABASE, self.key, self.context.now_ms).map_err(refused)?;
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
        if guard.peek(NOTES_DATABASE, self.key, self.context.now_ms).is_some() {
            let set = guard.set_expiry(NOTES_DATABASE, self.key, expires_at_ms, self.context.now_ms);
            set.map_err(refused)?;
        }
        Ok(())
    }

    /// What a fresh value has beside it: no mark, and an id no other has where it is not plain.
    fn fresh(&self, flags: u32, value: &[u8]) -> ItemMeta {
        match flags {
            0 => ItemMeta::plain(value),
            flags => ItemMeta { flags, id: self.context.keyspace.random.draw() >> 1 | 1, state: 0 },
        }
    }

    fn get(&mut self, shows_id: bool, expiry: Option<&[u8]>) -> MemcachedResult {
        let (hit, miss) = match expiry {
            Some(_) => (MemcachedCounter::TouchHits, MemcachedCounter::TouchMisses),
            None => (MemcachedCounter::GetHits, MemcachedCounter::GetMisses),
        };
        let expiry = expiry.map(|word| self.expiry(word)).transpose()?;
        let mut guard = self.lock();
        let found = self.find(&mut guard, true)?;
        self.count(if found.is_some() { hit } else { miss });
        self.detail(DetailOp::Get { is_hit: found.is_some() });
        let Some(FoundItem { value, note, .. }) = found else { return Ok(()) };
        if let Some(expires_at_ms) = expiry {
            self.set_expiry(&mut guard, expires_at_ms)?;
        }
        drop(guard);
        let id = if shows_id { format!(" {}", note.id) } else { String::new() };
        self.write_line("VALUE ");
        self.write_line(self.key);
        self.write_line(format!(" {} {}{id}\r\n", note.flags, value.len()));
        self.write_line(&value);
        self.write_line("\r\n");
        Ok(())
    }

    /// `flags exptime [id]` and data.
    fn store(&mut self, verb: &[u8]) -> MemcachedResult {
        self.count(MemcachedCounter::SetCommands);
        self.detail(DetailOp::Set);
        let stored = self.store_if(verb);
        self.or_forget(stored, verb == b"set")
    }

    /// What found no room takes the value before it along, where it was to replace it whatever that was: clients would read the old
    /// one for the new.
    fn or_forget(&mut self, stored: MemcachedResult, replaces: bool) -> MemcachedResult {
        match stored {
            Err(MemcachedError::Server(WireError::OutOfMemory)) => self.count(MemcachedCounter::NoMemory),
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
                    let note = self.fresh(found.note.flags, &value);
                    self.put(&mut guard, &value, note, found.expires_at_ms, "append")?;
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
                    let expires_at_ms = self.context.expiry_of_fill(&mut guard, self.key, expires_at_ms);
                    self.put(&mut guard, data, self.fresh(flags, data), expires_at_ms, "set")?;
                    "STORED\r\n"
                }
            },
        };
        drop(guard);
        self.write_line(reply);
        Ok(())
    }

    /// What `cas` answers when the value is not the one that the client read.
    fn outdated(&self, guard: &mut Guard<'_>, wanted: Option<u64>) -> MemcachedResult<Option<&'static str>> {
        let Some(wanted) = wanted else { return Ok(None) };
        let (what, reply) = match self.find(guard, false)? {
            None => (MemcachedCounter::CasMisses, Some("NOT_FOUND\r\n")),
            Some(found) if found.note.id != wanted => (MemcachedCounter::CasBadValues, Some("EXISTS\r\n")),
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
        let note = self.fresh(found.note.flags, text.as_bytes());
        self.put(&mut guard, text.as_bytes(), note, found.expires_at_ms, "incrby")?;
        drop(guard);
        self.write_line(text + "\r\n");
        Ok(())
    }

    fn touch(&mut self) -> MemcachedResult {
        let expires_at_ms = self.expiry(self.arg(0))?;
        let mut guard = self.lock();
        let is_there = self.is_there(&mut guard);
        if is_there {
            self.set_expiry(&mut guard, expires_at_ms)?;
        }
        drop(guard);
        self.count(if is_there { MemcachedCounter::TouchHits } else { MemcachedCounter::TouchMisses });
        self.write_line(if is_there { "TOUCHED\r\n" } else { "NOT_FOUND\r\n" });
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

    /// The words behind a meta command's key, or behind its length. `shows` are the flags that it answers.
    fn options(&self, first: usize, ends_before: usize, shows: &[u8]) -> MemcachedResult<MetaOptions<'a>> {
        let args = self.context.args.iter().skip(3 + first);
        let count = self.context.args.len().saturating_sub(3 + first + ends_before);
        MetaOptions::parse(args.take(count), shows)
    }

    fn meta_get(&mut self) -> MemcachedResult {
        let mut options = self.options(0, 0, b"cfhklst")?;
        let expiry = options.ttl.map(|seconds| self.moment(seconds));
        // A write makes its room before it locks; a read that might mark what it finds does not wait for any.
        let mut guard = match options.vivify {
            Some(_) => self.reserve_and_lock(0)?,
            None => self.lock(),
        };
        let turn = self.should_refresh_stale(&mut guard);
        let mut found = match turn {
            Some(_) => self.find_as(&mut guard, Lookup::Old)?,
            None => self.find(&mut guard, !options.is_untouched)?,
        };
        self.count(match (expiry, &found) {
            (None, Some(_)) => MemcachedCounter::GetHits,
            (None, None) => MemcachedCounter::GetMisses,
            (Some(_), Some(_)) => MemcachedCounter::TouchHits,
            (Some(_), None) => MemcachedCounter::TouchMisses,
        });
        self.detail(DetailOp::Get { is_hit: found.is_some() });
        if let (None, Some(seconds)) = (&found, options.vivify) {
            let expires_at_ms = self.context.expiry_of_write(self.namespace, self.moment(seconds));
            let id = options.new_id.unwrap_or_else(|| self.context.keyspace.random.draw() >> 1 | 1);
            self.put(&mut guard, b"", ItemMeta { flags: 0, id, state: AWAITED }, expires_at_ms, "set")?;
            found = self.find(&mut guard, false)?;
        }
        let Some(mut found) = found else {
            drop(guard);
            if !options.is_quiet {
                self.show_without_entry(&options, "EN");
            }
            return Ok(());
        };
        let is_stale = found.note.state & STALE != 0 || turn.is_some();
        let left_seconds = found.expires_at_ms.map(|at| at.saturating_sub(self.context.now_ms) / 1000);
        let is_due = options.recache.is_some_and(|bound| left_seconds.is_some_and(|left| left < bound));
        // An old value goes on ending: only a new one lives longer.
        if let (Some(expires_at_ms), None) = (expiry, turn) {
            self.set_expiry(&mut guard, expires_at_ms)?;
            found.expires_at_ms = expires_at_ms;
        }
        let now_ms = self.context.now_ms;
        let is_wanted = is_stale || is_due || found.note.state & AWAITED != 0;
        let is_own =
            turn.unwrap_or_else(|| is_wanted && guard.acquire_refresh_lease(0, self.key, self.namespace, now_ms));
        let is_others = !is_own && (is_wanted || guard.is_leased(0, self.key, now_ms));
        drop(guard);
        let marks = [(is_others, " Z"), (is_stale, " X"), (is_own, " W")];
        let marks: String = marks.iter().filter(|(set, _)| *set).map(|(_, flag)| *flag).collect();
        // The client has this value already.
        options.shows_value &= options.wanted_id != Some(found.note.id);
        self.show(&options, &found, "HD", &marks);
        Ok(())
    }

    /// The reply of a meta command about an entry, with what it asked to be shown.
    fn show(&mut self, options: &MetaOptions<'a>, found: &FoundItem<'_>, code: &str, marks: &str) {
        match options.shows_value {
            true => self.write_line(format!("VA {}", found.value.len())),
            false => self.write_line(code),
        }
        for flag in &options.shown {
            match flag[0] {
                b'c' => self.write_line(format!(" c{}", found.note.id)),
                b'f' => self.write_line(format!(" f{}", found.note.flags)),
                b'h' => self.write_line(format!(" h{}", u8::from(found.is_used))),
                b'l' => self.write_line(format!(" l{}", found.idle_seconds)),
                b's' => self.write_line(format!(" s{}", found.value.len())),
                b't' => {
                    let now_ms = self.context.now_ms;
                    let left = found.expires_at_ms.map(|at| at.saturating_sub(now_ms).div_ceil(1000).to_string());
                    self.write_line(format!(" t{}", left.unwrap_or_else(|| "-1".into())));
                }
                _ => self.show_of_request(options, flag),
            }
        }
        self.write_line(marks);
        self.write_line("\r\n");
        if options.shows_value {
            self.write_line(&found.value);
            self.write_line("\r\n");
        }
    }

    /// The reply when no entry stands behind it: clients match replies to requests by the key and the token.
    fn show_without_entry(&mut self, options: &MetaOptions<'a>, code: &str) {
        self.write_line(code);
        options.shown.iter().for_each(|flag| self.show_of_request(options, flag));
        self.write_line("\r\n");
    }

    fn show_of_request(&mut self, options: &MetaOptions<'a>, flag: &[u8]) {
        match flag[0] {
            b'k' => {
                self.write_line(" k");
                self.write_line(options.key_as_sent.unwrap_or(self.key));
                self.write_line(if options.key_as_sent.is_some() { " b" } else { "" });
            }
            b'O' => {
                self.write_line(" ");
                self.write_line(flag);
            }
            _ => {}
        }
    }

    /// `datalen flags…` and data.
    fn meta_set(&mut self) -> MemcachedResult {
        self.count(MemcachedCounter::SetCommands);
        self.detail(DetailOp::Set);
        let stored = self.meta_set_if();
        self.or_forget(stored, true)
    }

    fn meta_set_if(&mut self) -> MemcachedResult {
        let options = MetaOptions { shows_value: false, ..self.options(1, 1, b"cks")? };
        let data = self.context.arg(self.context.args.len() - 1);
        let mode = options.mode.unwrap_or(b'S').to_ascii_uppercase();
        if !b"SEARP".contains(&mode) {
            return Err(MemcachedError::Client("CLIENT_ERROR invalid mode for ms M token\r\n"));
        }
        let expires_at_ms = options.ttl.and_then(|seconds| self.moment(seconds));
        let mut guard = self.reserve_and_lock(data.len())?;
        // An entry that is replaced whatever it is may be of any type.
        let found = match (mode, options.wanted_id) {
            (b'S', None) => None,
            _ => self.find(&mut guard, false)?,
        };
        // `E` asks for no entry, so there is none to compare.
        let wanted_id = options.wanted_id.filter(|_| mode != b'E');
        let differs = wanted_id.zip(found.as_ref()).is_some_and(|(wanted, found)| wanted != found.note.id);
        // With `I`, what is based on an older value is stored all the same, as stale.
        let is_stale = differs && options.invalidates && matches!(mode, b'S' | b'R');
        if let (b'S' | b'R', Some(_)) = (mode, wanted_id) {
            self.count(match (&found, differs) {
                (None, _) => MemcachedCounter::CasMisses,
                (Some(_), true) => MemcachedCounter::CasBadValues,
                (Some(_), false) => MemcachedCounter::CasHits,
            });
        }
        let code = match (mode, &found) {
            (b'S' | b'R', None) if wanted_id.is_some() => "NF",
            _ if differs && !is_stale => "EX",
            (b'E', Some(_)) | (b'R', None) => "NS",
            (b'A' | b'P', None) if options.vivify.is_none() => "NS",
            _ => "HD",
        };
        if code != "HD" {
            drop(guard);
            // Nothing was stored, so there is no id.
            let (note, value) = (ItemMeta { flags: 0, id: 0, state: 0 }, Cow::Borrowed(data));
            self.show(&options, &FoundItem::stored(value, None, note), code, "");
            return Ok(());
        }
        let (value, flags, expires_at_ms) = match (mode, &found) {
            (b'A' | b'P', Some(found)) => {
                (joined(mode == b'A', &found.value, data)?.into(), found.note.flags, found.expires_at_ms)
            }
            (b'A' | b'P', None) => {
                let expires_at_ms = options.vivify.and_then(|seconds| self.moment(seconds));
                let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                (Cow::Borrowed(data), options.flags, expires_at_ms)
            }
            // What is stale already does not live longer for it.
            (_, Some(found)) if is_stale => (Cow::Borrowed(data), options.flags, found.expires_at_ms),
            _ => {
                let expires_at_ms = self.context.expiry_of_write(self.namespace, expires_at_ms);
                (Cow::Borrowed(data), options.flags, self.context.expiry_of_fill(&mut guard, self.key, expires_at_ms))
            }
        };
        let fresh = self.fresh(flags, &value);
        let state = if is_stale { STALE } else { 0 };
        let note = ItemMeta { id: options.new_id.unwrap_or(fresh.id), state, ..fresh };
        // The client that was told to make the value anew is still at it.
        let keeps_lease = is_stale && guard.is_leased(0, self.key, self.context.now_ms);
        self.put(&mut guard, &value, note, expires_at_ms, "set")?;
        if keeps_lease {
            guard.acquire_refresh_lease(0, self.key, self.namespace, self.context.now_ms);
        }
        drop(guard);
        if !options.is_quiet {
            self.show(&options, &FoundItem::stored(value, expires_at_ms, note), code, "");
        }
        Ok(())
    }

    fn meta_delete(&mut self) -> MemcachedResult {
        let options = self.options(0, 0, b"k")?;
        let mut guard = self.reserve_and_lock(0)?;
        let found = self.find(&mut guard, false)?;
        let code = match &found {
            None => "NF",
            Some(found) if options.wanted_id.is_some_and(|wanted| wanted != found.note.id) => "EX",
            Some(_) => "HD",
        };
        if code == "NF" {
            self.context.note_deletion(&mut guard, self.key, false);
        }
        if let Some(found) = found.filter(|_| code == "HD") {
            let value = if options.empties { &[][..] } else { &found.value };
            let expires_at_ms = match options.ttl {
                Some(seconds) => self.context.expiry_within(self.namespace, self.moment(seconds)),
                None => found.expires_at_ms,
            };
            if options.invalidates {
                let id = options.new_id.unwrap_or_else(|| self.context.keyspace.random.draw() >> 1 | 1);
                self.put(
                    &mut guard,
                    value,
                    ItemMeta { flags: found.note.flags, id, state: STALE },
                    expires_at_ms,
                    "set",
                )?;
            } else if options.empties {
                self.put(&mut guard, value, self.fresh(0, value), expires_at_ms, "set")?;
            } else {
                self.remove(&mut guard)?;
            }
        }
        drop(guard);
        self.count(if code == "HD" { MemcachedCounter::DeleteHits } else { MemcachedCounter::DeleteMisses });
        self.detail(DetailOp::Delete);
        if !(options.is_quiet && matches!(code, "HD" | "NF")) {
            self.show_without_entry(&options, code);
        }
        Ok(())
    }

    fn meta_add(&mut self) -> MemcachedResult {
        let options = self.options(0, 0, b"ckt")?;
        let is_less = match options.mode.unwrap_or(b'I') {
            b'I' | b'i' | b'+' => false,
            b'D' | b'd' | b'-' => true,
            _ => return Err(MemcachedError::Client("CLIENT_ERROR invalid mode for ma M token\r\n")),
        };
        let mut guard = self.reserve_and_lock(20)?;
        let found = self.find(&mut guard, false)?;
        self.count(counted_sum(is_less, found.is_some()));
        let (value, flags, expires_at_ms) = match (found, options.vivify) {
            (None, None) => {
                drop(guard);
                if !options.is_quiet {
                    self.show_without_entry(&options, "NF");
                }
                return Ok(());
            }
            (None, Some(seconds)) => {
                let expires_at_ms = self.context.expiry_of_write(self.namespace, self.moment(seconds));
                (options.initial.to_string(), options.flags, expires_at_ms)
            }
            (Some(found), _) if options.wanted_id.is_some_and(|wanted| wanted != found.note.id) => {
                drop(guard);
                self.show_without_entry(&options, "EX");
                return Ok(());
            }
            (Some(found), _) => {
                let expires_at_ms = match options.ttl {
                    Some(seconds) => self.context.expiry_within(self.namespace, self.moment(seconds)),
                    None => found.expires_at_ms,
                };
                (sum(&found.value, options.delta, is_less)?, found.note.flags, expires_at_ms)
            }
        };
        let fresh = self.fresh(flags, value.as_bytes());
        let note = ItemMeta { id: options.new_id.unwrap_or(fresh.id), ..fresh };
        self.put(&mut guard, value.as_bytes(), note, expires_at_ms, "incrby")?;
        drop(guard);
        if !options.is_quiet {
            self.show(&options, &FoundItem::stored(value.into_bytes().into(), expires_at_ms, note), "HD", "");
        }
        Ok(())
    }

    fn meta_debug(&mut self) -> MemcachedResult {
        self.count(MemcachedCounter::MetaCommands);
        let mut guard = self.lock();
        let found = self.find(&mut guard, false)?;
        drop(guard);
        let Some(found) = found else {
            self.write_line("EN\r\n");
            return Ok(());
        };
        let now_ms = self.context.now_ms;
        let left = found.expires_at_ms.map_or("-1".into(), |at| (at.saturating_sub(now_ms) / 1000).to_string());
        self.write_line("ME ");
        self.write_line(self.key);
        self.write_line(format!(
            " exp={left} la={} cas={} fetch={} cls=1 size={}\r\n",
            found.idle_seconds,
            found.note.id,
            if found.is_used { "yes" } else { "no" },
            found.bytes
        ));
        Ok(())
    }
}

impl<'a> FoundItem<'a> {
    /// An entry that was written just now.
    fn stored(value: Cow<'a, [u8]>, expires_at_ms: Option<u64>, note: ItemMeta) -> FoundItem<'a> {
        FoundItem { value, expires_at_ms, note, idle_seconds: 0, is_used: false, bytes: 0 }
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

/// Decimal digits within `u64`.
pub(crate) fn number_of(text: &[u8]) -> Option<u64> {
    command::key::parse_cursor(text)
}

fn joined(is_behind: bool, value: &[u8], more: &[u8]) -> MemcachedResult<Vec<u8>> {
    if value.len() + more.len() > VALUE_BYTES_MAX {
        return Err(WireError::ValueTooLarge.into());
    }
    Ok(if is_behind { [value, more].concat() } else { [more, value].concat() })
}

/// As memcached counts: up it wraps at 64 bits, down it stops at 0.
fn sum(value: &[u8], by: u64, is_less: bool) -> MemcachedResult<String> {
    let number = number_of(value.trim_ascii_end());
    let number =
        number.ok_or(MemcachedError::Client("CLIENT_ERROR cannot increment or decrement non-numeric value\r\n"))?;
    Ok(if is_less { number.saturating_sub(by) } else { number.wrapping_add(by) }.to_string())
}

#[cfg(test)]
mod tests;
