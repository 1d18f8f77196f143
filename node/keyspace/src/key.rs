//! Generic commands on keys of any type: existence, expiry, renaming, listing and `OBJECT`.
//!
//! `KEYS` and `RANDOMKEY` cover only this node, and the gateway merges the results of all nodes. They skip
//! entries of slots that this node has lost but not yet dropped. If the source and destination of `RENAME` or `COPY`
//! are in different slots, the slots are locked one after the other, so another client's command may run in between.

mod heritage;

use crate::events::EventClass;
use crate::fills::late_fill_error;
use crate::glob::{self, Case};
use crate::number::parse_integer;
use crate::{Context, refused, string_of, text};
use dcache_engine::{Engine, Guard, NamespaceId, Overdraft, Value, ValueRef};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::namespace::PINNED;
use dcache_protocol::{Eviction, SLOTS};
use heritage::Heritage;

/// Number of entries that a scan visits per lock acquisition. Kept small because patterns are matched under the lock.
const VISITS_PER_LOCK: usize = 128;

/// Number of random draws after which `RANDOMKEY` assumes that this node serves no key in the database.
const DRAWS_MAX: u64 = 32;

/// Maximum length of a string that Redis stores in the `embstr` encoding.
const EMBEDDED_BYTES_MAX: usize = 44;

/// Implements `DEL key [key ...]`.
pub fn del(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut count = 0;
    for key in context.args.iter().skip(1) {
        let is_gone = context.remove(&mut context.lock(key), key)?;
        if is_gone {
            context.notify(EventClass::GENERIC, "del", key);
        }
        count += i64::from(is_gone);
    }

    context.reply.integer(count);
    Ok(())
}

/// Implements `UNLINK` as `DEL`, which already frees values outside the lock.
pub fn unlink(context: &mut Context<'_>) -> Result<(), WireError> {
    del(context)
}

/// Implements `EXISTS key [key ...]`.
pub fn exists(context: &mut Context<'_>) -> Result<(), WireError> {
    let count = count_found(context, |key| context.lock(key).peek(context.database, key, context.now_ms).is_some());
    context.reply.integer(count);
    Ok(())
}

/// Implements `TOUCH key [key ...]`.
pub fn touch(context: &mut Context<'_>) -> Result<(), WireError> {
    let count = count_found(context, |key| context.lock(key).touch(context.database, key, context.now_ms));
    context.reply.integer(count);
    Ok(())
}

/// Returns the number of the command's keys that `look_up` finds, and emits `keymiss` for the others.
fn count_found(context: &Context<'_>, look_up: impl Fn(&[u8]) -> bool) -> i64 {
    let mut count = 0;
    for key in context.args.iter().skip(1) {
        match look_up(key) {
            true => count += 1,
            false => context.notify_miss(key),
        }
    }
    count
}

/// Implements `TYPE key`.
pub fn type_of(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(entry) => context.reply.simple(entry.kind_and_bytes().0.name()),
        None => {
            context.notify_miss(key);
            context.reply.simple("none");
        }
    }
    Ok(())
}

/// Implements `EXPIRE key seconds [NX|XX|GT|LT]`.
pub fn expire(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_at(context, 1000, context.now_ms as i64, "expire")
}

/// Implements `PEXPIRE key milliseconds [NX|XX|GT|LT]`.
pub fn pexpire(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_at(context, 1, context.now_ms as i64, "pexpire")
}

/// Implements `EXPIREAT key unix-time-seconds [NX|XX|GT|LT]`.
pub fn expireat(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_at(context, 1000, context.keyspace.unix.epoch_ms(), "expireat")
}

/// Implements `PEXPIREAT key unix-time-milliseconds [NX|XX|GT|LT]`.
pub fn pexpireat(context: &mut Context<'_>) -> Result<(), WireError> {
    expire_at(context, 1, context.keyspace.unix.epoch_ms(), "pexpireat")
}

/// Sets an expiry given in units of `unit_ms` after `base_ms`. An expiry in the past deletes the key.
fn expire_at(context: &mut Context<'_>, unit_ms: i64, base_ms: i64, command: &'static str) -> Result<(), WireError> {
    let key = context.arg(1);
    let only = ExpireOnly::parse(context.args.iter().skip(3))?;
    let number = parse_integer(context.arg(2)).ok_or(WireError::NotInteger)?;
    let at_ms = number.checked_mul(unit_ms).and_then(|ms| ms.checked_add(base_ms));
    let at_ms = u64::try_from(at_ms.ok_or(WireError::InvalidExpire { command })?).unwrap_or(0);
    let at_ms = context.expiry_within(context.namespace_of(key), Some(at_ms)).unwrap_or(at_ms);

    let mut guard = context.lock(key);
    let now = guard.peek(context.database, key, context.now_ms).map(|entry| entry.expires_at_ms());
    let is_set = now.is_some_and(|now| only.allows(now, at_ms));
    if is_set {
        context.expire(&mut guard, key, Some(at_ms))?;
        context.notify(EventClass::GENERIC, context.event_of_expiry(Some(at_ms), "expire"), key);
    } else if now.is_none() && at_ms <= context.now_ms {
        context.remove_stale(&mut guard, key)?;
    }

    context.reply.integer(i64::from(is_set));
    Ok(())
}

/// The `NX`, `XX`, `GT` and `LT` conditions of `EXPIRE`. A key without an expiry compares as having an infinite TTL.
#[derive(Default)]
struct ExpireOnly {
    if_none: bool,
    if_some: bool,
    if_later: bool,
    if_earlier: bool,
}

impl ExpireOnly {
    fn parse<'a>(args: impl Iterator<Item = &'a [u8]>) -> Result<ExpireOnly, WireError> {
        let mut only = ExpireOnly::default();
        for arg in args {
            let is = |name: &str| arg.eq_ignore_ascii_case(name.as_bytes());
            let condition = match () {
                _ if is("nx") => &mut only.if_none,
                _ if is("xx") => &mut only.if_some,
                _ if is("gt") => &mut only.if_later,
                _ if is("lt") => &mut only.if_earlier,
                _ => return Err(other(format!("Unsupported option {}", text(arg, 128)))),
            };
            *condition = true;
        }

        if only.if_none && (only.if_some || only.if_later || only.if_earlier) {
            return Err(other("NX and XX, GT or LT options at the same time are not compatible"));
        }
        if only.if_later && only.if_earlier {
            return Err(other("GT and LT options at the same time are not compatible"));
        }
        Ok(only)
    }

    fn allows(&self, now: Option<u64>, next_ms: u64) -> bool {
        !((self.if_none && now.is_some())
            || (self.if_some && now.is_none())
            || (self.if_later && now.is_none_or(|now| next_ms <= now))
            || (self.if_earlier && now.is_some_and(|now| next_ms >= now)))
    }
}

fn other(text: impl AsRef<str>) -> WireError {
    WireError::Other(format!("ERR {}", text.as_ref()))
}

/// Implements `TTL key`.
pub fn ttl(context: &mut Context<'_>) -> Result<(), WireError> {
    let now_ms = context.now_ms;
    expiry_of(context, |at_ms| (at_ms.saturating_sub(now_ms).saturating_add(500)) / 1000)
}

/// Implements `PTTL key`.
pub fn pttl(context: &mut Context<'_>) -> Result<(), WireError> {
    let now_ms = context.now_ms;
    expiry_of(context, |at_ms| at_ms.saturating_sub(now_ms))
}

/// Implements `EXPIRETIME key`.
pub fn expiretime(context: &mut Context<'_>) -> Result<(), WireError> {
    let unix = &context.keyspace.unix;
    expiry_of(context, |at_ms| unix.at(at_ms).saturating_add(500) / 1000)
}

/// Implements `PEXPIRETIME key`.
pub fn pexpiretime(context: &mut Context<'_>) -> Result<(), WireError> {
    let unix = &context.keyspace.unix;
    expiry_of(context, |at_ms| unix.at(at_ms))
}

/// Replies with the key's expiry as converted by `show`, -1 if it has no expiry, or -2 if the key does not exist.
fn expiry_of(context: &mut Context<'_>, show: impl Fn(u64) -> u64) -> Result<(), WireError> {
    let key = context.arg(1);
    let expiry = context.lock(key).peek(context.database, key, context.now_ms).map(|entry| entry.expires_at_ms());
    if expiry.is_none() {
        context.notify_miss(key);
    }

    context.reply.integer(match expiry {
        Some(Some(at_ms)) => i64::try_from(show(at_ms)).unwrap_or(i64::MAX),
        Some(None) => -1,
        None => -2,
    });
    Ok(())
}

/// Implements `PERSIST key`. In a namespace with a maximum TTL, the key gets that TTL instead of becoming permanent.
pub fn persist(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    let longest = context.expiry_within(context.namespace_of(key), None);

    let mut guard = context.lock(key);
    let had_expiry =
        guard.peek(context.database, key, context.now_ms).is_some_and(|entry| entry.expires_at_ms().is_some());
    if had_expiry {
        context.expire(&mut guard, key, longest)?;
        context.notify(EventClass::GENERIC, "persist", key);
    }

    context.reply.integer(i64::from(had_expiry));
    Ok(())
}

/// Parses a scan cursor, which must be decimal digits that fit in a `u64`.
pub fn parse_cursor(text: &[u8]) -> Option<u64> {
    if text.is_empty() || !text.iter().all(u8::is_ascii_digit) {
        return None;
    }
    text.iter().try_fold(0u64, |cursor, digit| cursor.checked_mul(10)?.checked_add(u64::from(digit - b'0')))
}

/// Scans `count` entries of the selected database in this node's slots below `end_slot`, and calls `visit` for those
/// that the client may see. Returns the engine's next cursor, or 0 at the end.
pub(crate) fn walk(
    context: &Context<'_>,
    mut cursor: u64,
    end_slot: u16,
    count: usize,
    visit: &mut dyn FnMut(&[u8], ValueRef<'_>),
) -> u64 {
    let mut left = count;
    let engine = &context.keyspace.engine;
    let shown = context.shown();
    let is_served = |slot: u16| slot < end_slot && context.is_mine(slot);

    while left > 0 {
        let step = left.min(VISITS_PER_LOCK);
        cursor = engine.scan_slots(&is_served, Some(context.database), cursor, step, context.now_ms, &mut |entry| {
            if shown.has(entry.key) {
                visit(entry.key, entry.value);
            }
        });
        if cursor == 0 {
            break;
        }
        left -= step;
    }
    cursor
}

/// Visits the keys of the selected database that match `pattern`, if this node serves them and the client may see them.
fn each_shown(context: &Context<'_>, pattern: &[u8], visit: &mut dyn FnMut(&[u8])) {
    let shown = context.shown();
    let is_match = |_, key: &[u8]| glob::matches(pattern, key, Case::Sensitive) && shown.has(key);

    context.keyspace.engine.list(|slot| context.is_mine(slot), is_match, context.database, context.now_ms, visit);
}

/// Implements `KEYS pattern`. The result is deduplicated, because a key that is deleted and recreated during the scan
/// may be visited twice.
pub fn keys(context: &mut Context<'_>) -> Result<(), WireError> {
    let mut found = Vec::new();
    each_shown(context, context.arg(1), &mut |key| found.push(Box::<[u8]>::from(key)));

    found.sort_unstable();
    found.dedup();

    context.reply.array(found.len());
    for key in &found {
        context.reply.bulk(key);
    }
    Ok(())
}

/// Implements `RANDOMKEY` for this node's keys.
pub fn randomkey(context: &mut Context<'_>) -> Result<(), WireError> {
    let draw = |_| context.keyspace.engine.random_key(context.database, context.keyspace.random.draw(), context.now_ms);
    let shown = context.shown();
    let drawn =
        (0..DRAWS_MAX).map_while(draw).find(|key| context.is_mine(context.slot_of(key).number()) && shown.has(key));

    // A restricted client may see only a few of many keys, so fall back to a scan.
    let drawn =
        drawn.or_else(|| (!shown.is_everything()).then(|| shown_from(context, context.keyspace.random.draw()))?);

    match drawn {
        Some(key) => context.reply.bulk(key),
        None => context.reply.null(),
    }
    Ok(())
}

/// Scans from a random slot, and returns one of the first keys that the client may see.
fn shown_from(context: &Context<'_>, seed: u64) -> Option<Vec<u8>> {
    let mut cursor = Engine::cursor_of((seed % u64::from(SLOTS)) as u16);
    let mut found: Vec<Vec<u8>> = Vec::new();
    // Scan to the end, then wrap around to the start.
    for _ in 0..2 {
        loop {
            cursor = walk(context, cursor, SLOTS, VISITS_PER_LOCK, &mut |key, _| found.push(key.to_vec()));
            if !found.is_empty() {
                return Some(found.swap_remove((seed >> 16) as usize % found.len()));
            }
            if cursor == 0 {
                break;
            }
        }
    }
    None
}

/// Deletes, one by one, all keys of the selected database that the client may see.
pub fn clear_shown(context: &Context<'_>) -> Result<(), WireError> {
    let mut cursor = 0;
    let mut found: Vec<Vec<u8>> = Vec::new();
    loop {
        cursor = walk(context, cursor, SLOTS, VISITS_PER_LOCK, &mut |key, _| found.push(key.to_vec()));
        for key in found.drain(..) {
            if context.remove(&mut context.lock(&key), &key)? {
                context.notify(EventClass::GENERIC, "del", &key);
            }
        }
        if cursor == 0 {
            return Ok(());
        }
    }
}

/// Counts the keys of the selected database that the client may see.
pub fn count_shown(context: &Context<'_>) -> u64 {
    let mut count = 0;
    each_shown(context, b"*", &mut |_| count += 1);
    count
}

/// Implements `RENAME key newkey`.
pub fn rename(context: &mut Context<'_>) -> Result<(), WireError> {
    if !rename_to(context, true)? {
        return Err(late_fill_error());
    }

    context.reply.ok();
    Ok(())
}

/// Implements `RENAMENX key newkey`.
pub fn renamenx(context: &mut Context<'_>) -> Result<(), WireError> {
    let is_renamed = rename_to(context, false)?;
    context.reply.integer(i64::from(is_renamed));
    Ok(())
}

/// Moves the value, expiry and tags to the target key, and returns whether it did. A late fill stays at the source. A
/// large collection is moved rather than copied, so its memory is not needed twice.
fn rename_to(context: &Context<'_>, replaces: bool) -> Result<bool, WireError> {
    let source = context.arg(1);
    let target = context.arg(2);

    let is_there = |guard: &mut Guard<'_>, key: &[u8]| guard.peek(context.database, key, context.now_ms).is_some();
    let mut guard = context.lock(source);
    if !is_there(&mut guard, source) {
        context.remove_stale(&mut guard, source)?;
        return Err(WireError::NoSuchKey);
    }
    drop(guard);

    if source == target {
        return Ok(replaces);
    }

    let namespace = context.namespace_of(target);
    if context.slot_of(source) != context.slot_of(target) {
        return rename_between_slots(context, replaces, namespace);
    }

    // A large collection keeps its allocation, which only another namespace must find room for.
    let stays = context.namespace_of(source) == namespace;
    let bytes_of = |value: ValueRef<'_>| if stays { value.beside_key().len() } else { value.bytes_to_reserve() };
    let visited = context.lock(source).peek(context.database, source, context.now_ms).map(|e| bytes_of(e.value()));
    let mut guard = context.reserve_and_lock(target, namespace, visited.unwrap_or(0))?;
    if !replaces && is_there(&mut guard, target) {
        return Ok(false);
    }

    let carried = Carried::of(context, &mut guard, source)?;
    if carried.is_refused_at(context, &mut guard, target)? {
        return Ok(false);
    }

    let is_large = |value: ValueRef<'_>| matches!(value, ValueRef::Large(_));
    if guard.peek(context.database, source, context.now_ms).is_some_and(|entry| is_large(entry.value())) {
        return rename_large(context, &mut guard, namespace);
    }

    let (value, expires_at_ms) = read_value(context, &mut guard, source)?;
    carried.heritage.pass_to(&mut guard);

    // Write the target before deleting the source, so that a rejected write loses nothing.
    let expires_at_ms = context.expiry_within(namespace, expires_at_ms);
    let set = guard.set(context.database, target, (&value).into(), expires_at_ms, namespace, context.now_ms);
    set.map_err(|why| context.refusal(why, target))?;
    context.remove(&mut guard, source)?;
    context.check_derived_value(&mut guard, target)?;

    renamed(context, source, target);
    Ok(true)
}

/// The properties of a rename's source that decide whether it is a late fill at the target.
struct Carried {
    heritage: Heritage,
    expires_at_ms: Option<u64>,
}

impl Carried {
    fn of(context: &Context<'_>, guard: &mut Guard<'_>, source: &[u8]) -> Result<Carried, WireError> {
        let entry = guard.peek(context.database, source, context.now_ms).ok_or(WireError::NoSuchKey)?;
        Ok(Carried { heritage: Heritage::of_entry(&entry), expires_at_ms: entry.expires_at_ms() })
    }

    fn is_refused_at(&self, context: &Context<'_>, guard: &mut Guard<'_>, target: &[u8]) -> Result<bool, WireError> {
        let expires_at_ms = context.expiry_within(context.namespace_of(target), self.expires_at_ms);

        self.heritage.pass_to(guard);
        context.refuses_derived_value(guard, context.database, target, expires_at_ms.is_some())
    }
}

/// Renames a large collection within one slot, without copying it.
fn rename_large(context: &Context<'_>, guard: &mut Guard<'_>, namespace: NamespaceId) -> Result<bool, WireError> {
    let source = context.arg(1);
    let target = context.arg(2);

    let from = (context.database, source);
    let to = (context.database, target);
    let expiry = |before| context.expiry_within(namespace, before);
    if !guard.move_large(from, to, expiry, namespace, context.now_ms).map_err(refused)? {
        return Err(WireError::NoSuchKey);
    }
    context.check_derived_value(guard, target)?;

    renamed(context, source, target);
    Ok(true)
}

/// Emits the events of a rename. As in Redis, the target counts as a new key even if it already existed.
fn renamed(context: &Context<'_>, source: &[u8], target: &[u8]) {
    context.notify(EventClass::NEW, "new", target);
    context.notify(EventClass::GENERIC, "rename_from", source);
    context.notify(EventClass::GENERIC, "rename_to", target);
}

/// Fails if the target's namespace has no room for a small source. Putting the source back could evict other keys.
fn reserve_for_rename(context: &Context<'_>, namespace: NamespaceId) -> Result<(), WireError> {
    /// A larger value is not reserved, because the node would have to evict keys to hold it twice.
    const BYTES_MAX: usize = 256 << 10;

    let source = context.arg(1);
    if context.namespace_of(source) == namespace {
        return Ok(());
    }

    let mut guard = context.lock(source);
    let bytes = guard.peek(context.database, source, context.now_ms).map(|entry| entry.value().bytes_to_reserve());
    drop(guard);

    match bytes.filter(|bytes| *bytes <= BYTES_MAX) {
        Some(bytes) => context.reserve_and_lock(context.arg(2), namespace, bytes).map(drop),
        None => Ok(()),
    }
}

/// Renames a key across slots, holding one lock at a time. Restores the source if the target cannot be written.
fn rename_between_slots(context: &Context<'_>, replaces: bool, namespace: NamespaceId) -> Result<bool, WireError> {
    let source = context.arg(1);
    let target = context.arg(2);
    if !replaces && context.lock(target).peek(context.database, target, context.now_ms).is_some() {
        return Ok(false);
    }

    let carried = Carried::of(context, &mut context.lock(source), source)?;
    if carried.is_refused_at(context, &mut context.lock(target), target)? {
        return Ok(false);
    }
    reserve_for_rename(context, namespace)?;

    let mut guard = context.lock(source);
    let heritage = Heritage::of(context, &mut guard, source);
    let taken = guard.take(context.database, source, context.now_ms).map_err(refused)?;
    drop(guard);
    let (value, expires_at_ms) = taken.ok_or(WireError::NoSuchKey)?;

    let put = |key: &[u8], value: Value, namespace: NamespaceId, expires_at_ms: Option<u64>| {
        let reserve = ValueRef::from(&value).bytes_to_reserve() + heritage.tags.len();
        let mut guard = match context.reserve_and_lock(key, namespace, reserve) {
            Ok(guard) => guard,
            Err(error) => return Err((error, value)),
        };
        heritage.pass_to(&mut guard);
        let set = guard.set_value(context.database, key, value, expires_at_ms, namespace, context.now_ms);
        set.map(|_| guard).map_err(|(why, value)| (context.refusal(why, target), value))
    };

    match put(target, value, namespace, context.expiry_within(namespace, expires_at_ms)) {
        Ok(mut guard) => {
            context.check_derived_value(&mut guard, target)?;
            drop(guard);

            renamed(context, source, target);
            Ok(true)
        }
        Err((error, value)) => {
            // The source's namespace may be over its limit, or another thread may have taken the memory.
            let restored = Overdraft::Large.allow(|| put(source, value, context.namespace_of(source), expires_at_ms));
            drop(restored.map_err(|(error, _)| error)?);
            Err(error)
        }
    }
}

/// Returns a clone of the value of `key`, and its expiry.
fn read_value(context: &Context<'_>, guard: &mut Guard<'_>, key: &[u8]) -> Result<(Value, Option<u64>), WireError> {
    let entry = guard.peek(context.database, key, context.now_ms).ok_or(WireError::NoSuchKey)?;
    Ok((entry.value().to_owned(), entry.expires_at_ms()))
}

/// Implements `COPY source destination [DB database] [REPLACE]`.
pub fn copy(context: &mut Context<'_>) -> Result<(), WireError> {
    let source = context.arg(1);
    let target = context.arg(2);
    let (database, replaces) = copy_options(context.args, context.namespaces, context.database)?;
    if context.is_cluster_port && database != 0 {
        return Err(other("Copying to another database is not allowed in cluster mode"));
    }
    if source == target && database == context.database {
        return Err(other("source and destination objects are the same"));
    }
    check_other_database(context, database, target)?;

    // Copying a large source would be wasted if the destination stays.
    let exists = |database: u16, key: &[u8]| {
        let slot = context.namespaces.pins.slot_in(database, key).number();
        context.keyspace.engine.lock(slot).peek(database, key, context.now_ms).is_some()
    };
    if !replaces && exists(context.database, source) && exists(database, target) {
        context.reply.integer(0);
        return Ok(());
    }

    let copied = context.lock(source).peek(context.database, source, context.now_ms).map(|entry| {
        let value = entry.value().to_owned();
        (value, entry.expires_at_ms(), Heritage::of_entry(&entry))
    });
    let is_copied = match copied {
        Some(copied) => put_copy(context, target, database, copied, replaces)?,
        None => {
            context.notify_miss(source);
            false
        }
    };

    context.reply.integer(i64::from(is_copied));
    Ok(())
}

/// Parses the options of `COPY`. Returns the destination's database, and whether to replace an existing key.
pub fn copy_options(
    args: dcache_protocol::resp::parse::Args<'_>,
    namespaces: &crate::namespaces::Namespaces,
    selected: u16,
) -> Result<(u16, bool), WireError> {
    let mut database = selected;
    let mut replaces = false;
    let mut args = args.iter().skip(3);
    while let Some(arg) = args.next() {
        if arg.eq_ignore_ascii_case(b"replace") {
            replaces = true;
            continue;
        }

        let number = args.next().filter(|_| arg.eq_ignore_ascii_case(b"db")).ok_or(WireError::Syntax)?;
        database = parse_database(number, namespaces)?;
    }
    Ok((database, replaces))
}

/// Parses a database number, and returns the database's internal ID.
pub fn parse_database(number: &[u8], namespaces: &crate::namespaces::Namespaces) -> Result<u16, WireError> {
    let number = parse_integer(number).ok_or(WireError::NotInteger)?;
    let number = u16::try_from(number).ok().filter(|n| *n < DATABASES).ok_or(WireError::InvalidDatabase)?;
    Ok(namespaces.database(number))
}

fn put_copy(
    context: &Context<'_>,
    target: &[u8],
    database: u16,
    (value, expires_at_ms, heritage): (Value, Option<u64>, Heritage),
    replaces: bool,
) -> Result<bool, WireError> {
    let namespace = context.namespaces.of(database, target);
    let reserve = ValueRef::from(&value).bytes_to_reserve() + heritage.tags.len();
    let mut guard = context.reserve_and_lock_in(database, target, namespace, reserve)?;
    if !replaces && guard.peek(database, target, context.now_ms).is_some() {
        return Ok(false);
    }

    let expires_at_ms = context.expiry_within(namespace, expires_at_ms);
    heritage.pass_to(&mut guard);
    if !replaces && context.refuses_derived_value(&mut guard, database, target, expires_at_ms.is_some())? {
        return Ok(false);
    }

    let set = guard.set_value(database, target, value, expires_at_ms, namespace, context.now_ms);
    set.map_err(|(why, _)| context.refusal(why, target))?;
    context.check_derived_value_in(&mut guard, database, target)?;

    if context.keyspace.events.are_watched() {
        context.note(EventClass::NEW, "new", database, target);
        context.note(EventClass::GENERIC, "copy_to", database, target);
    }
    Ok(true)
}

/// Checks that this node serves `target` in `database`. In a pinned database, a key name maps to a different slot than
/// in other databases.
fn check_other_database(context: &Context<'_>, database: u16, target: &[u8]) -> Result<(), WireError> {
    let pins = &context.namespaces.pins;
    let is_pinned = (context.database | database) & PINNED != 0 || pins.has_prefixes();
    match is_pinned && database != context.database && !context.is_mine(pins.slot_in(database, target).number()) {
        true => Err(other("CROSSSLOT one of the databases is pinned, and the keys are on different nodes")),
        false => Ok(()),
    }
}

/// Implements `MOVE key db`. Does nothing if the key already exists in the target database.
pub fn move_to(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(1);
    if context.is_cluster_port {
        return Err(other("MOVE is not allowed in cluster mode"));
    }

    let database = parse_database(context.arg(2), context.namespaces)?;
    if database == context.database {
        return Err(other("source and destination objects are the same"));
    }

    let namespace = context.namespaces.of(database, key);
    if context.namespaces.pins.slot_in(database, key) != context.slot_of(key) {
        return Err(other("MOVE is not supported to or from a pinned database; COPY the key, then delete it"));
    }

    let bytes_of = |value: ValueRef<'_>| value.beside_key().len();
    let visited = context.lock(key).peek(context.database, key, context.now_ms).map(|e| bytes_of(e.value()));
    let bytes = visited.unwrap_or(0);
    let mut guard = context.reserve_and_lock(key, namespace, bytes)?;
    if guard.peek(context.database, key, context.now_ms).is_none() {
        context.remove_stale(&mut guard, key)?;
    }

    let is_free = guard.peek(database, key, context.now_ms).is_none();
    let found = guard.peek(context.database, key, context.now_ms).filter(|_| is_free);
    // Only small values are cloned. A large collection is moved with its allocation.
    let small = |value: ValueRef<'_>| (value.stamp().is_none()).then(|| value.to_owned());
    let Some((small, expires_at_ms)) = found.map(|entry| (small(entry.value()), entry.expires_at_ms())) else {
        context.reply.integer(0);
        return Ok(());
    };

    let expiry = |before| context.expiry_within(namespace, before);
    if let Some(value) = small {
        let expires_at_ms = expiry(expires_at_ms);
        Heritage::of(context, &mut guard, key).pass_to(&mut guard);
        guard.set(database, key, (&value).into(), expires_at_ms, namespace, context.now_ms).map_err(refused)?;
        context.remove(&mut guard, key)?;
    } else {
        let from = (context.database, key);
        let to = (database, key);
        if !guard.move_large(from, to, expiry, namespace, context.now_ms).map_err(refused)? {
            // The key was evicted to free memory.
            context.reply.integer(0);
            return Ok(());
        }
    }

    if context.keyspace.events.are_watched() {
        context.note(EventClass::NEW, "new", database, key);
    }
    context.notify(EventClass::GENERIC, "move_from", key);
    if context.keyspace.events.are_watched() {
        context.note(EventClass::GENERIC, "move_to", database, key);
    }

    context.reply.integer(1);
    Ok(())
}

/// Handles `MEMORY USAGE`. The size is known without sampling, so `SAMPLES` is only validated, as Redis would, and then
/// ignored.
pub fn memory_usage(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(2);
    let mut args = context.args.iter().skip(3);
    while let Some(arg) = args.next() {
        let samples = args.next().filter(|_| arg.eq_ignore_ascii_case(b"samples")).ok_or(WireError::Syntax)?;
        if parse_integer(samples).ok_or(WireError::NotInteger)? < 0 {
            return Err(WireError::Syntax);
        }
    }
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(entry) => context.reply.integer(i64::try_from(entry.charged_bytes()).unwrap_or(i64::MAX)),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `OBJECT ENCODING key`. Unlike Redis, dcache does not track in-place modification of strings that have an
/// expiry, so it may not report them as `raw`.
pub fn object_encoding(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(2);
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(entry) if entry.is_changed_in_parts() => context.reply.bulk("raw"),
        Some(entry) => context.reply.bulk(encoding_of(entry.value())?),
        None => context.reply.null(),
    }
    Ok(())
}

/// Returns Redis's name for the encoding of `value`.
pub fn encoding_of(value: ValueRef<'_>) -> Result<&'static str, WireError> {
    if let Some(encoding) = value.encoding() {
        return Ok(encoding);
    }
    Ok(match string_of(value)? {
        text if parse_integer(text).is_some() => "int",
        text if text.len() <= EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    })
}

/// The initial and maximum values of Redis's LFU counter.
const FREQUENCY_FIRST: u64 = 5;
const FREQUENCY_MAX: u64 = 255;

/// Converts a Redis LFU counter to the engine's access count.
pub(super) fn uses_of_frequency(frequency: u64) -> u8 {
    (frequency.min(FREQUENCY_MAX) + 1).saturating_sub(FREQUENCY_FIRST) as u8
}

/// Implements `OBJECT FREQ key`. As in Redis, it fails unless the key's namespace uses LFU eviction.
pub fn object_freq(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(2);
    let is_lfu = context.namespace(context.namespace_of(key)).eviction == Eviction::Lfu;
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(_) if !is_lfu => return Err(other(NOT_LFU)),
        Some(entry) => {
            let frequency = (entry.frequency().saturating_sub(1) + FREQUENCY_FIRST).min(FREQUENCY_MAX);
            context.reply.integer(frequency as i64);
        }
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `OBJECT IDLETIME key`. As in Redis, it fails if the key's namespace uses LFU eviction.
pub fn object_idletime(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(2);
    let is_lfu = context.namespace(context.namespace_of(key)).eviction == Eviction::Lfu;
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(_) if is_lfu => return Err(other(LFU)),
        Some(entry) => context.reply.integer(i64::try_from(entry.idle_ms(context.now_ms) / 1000).unwrap_or(i64::MAX)),
        None => context.reply.null(),
    }
    Ok(())
}

const NOT_LFU: &str = "An LFU maxmemory policy is not selected, access frequency not tracked. Please note that when \
                       switching between policies at runtime LRU and LFU data will take some time to adjust.";
const LFU: &str = "An LFU maxmemory policy is selected, idle time not tracked. Please note that when switching between \
                   policies at runtime LRU and LFU data will take some time to adjust.";

/// Implements `OBJECT REFCOUNT key`. The count is always 1, because values are never shared.
pub fn object_refcount(context: &mut Context<'_>) -> Result<(), WireError> {
    let key = context.arg(2);
    match context.lock(key).peek(context.database, key, context.now_ms) {
        Some(_) => context.reply.integer(1),
        None => context.reply.null(),
    }
    Ok(())
}

/// Implements `OBJECT HELP`.
pub fn object_help(context: &mut Context<'_>) -> Result<(), WireError> {
    super::help::of(
        &mut context.reply,
        "OBJECT",
        &[
            ("ENCODING <key>", "Return the Redis name of the encoding used to store the value of <key>."),
            ("FREQ <key>", "Return the access frequency of <key>. Requires LFU eviction."),
            ("IDLETIME <key>", "Return the number of seconds since the last access to <key>."),
            ("REFCOUNT <key>", "Return the number of references to the value of <key>, which is always 1."),
        ],
    );
    Ok(())
}

/// Rejects `MIGRATE`. Operators move data between nodes with the `dcache cluster` commands.
pub fn migrate(_: &mut Context<'_>) -> Result<(), WireError> {
    Err(WireError::UseVerb { what: "MIGRATE".into(), verb: "dcache cluster status -o wide" })
}
