//! The execution context of a key command, and the operations that all commands share: locking, reading, writing and
//! notifying.
//!
//! `GET` and `SET` neither allocate nor use dynamic dispatch here. [`Slots`] is called only by commands that scan all
//! keys or access keys outside their own slot.

use super::{KeyPlace, Keyspace};
use crate::events::{EventClass, KeyEvent};
use crate::namespaces::Namespaces;
use dcache_engine::{
    Class, ENTRY_OVERHEAD, EntryRef, Guard, Kind, NamespaceId, OutOfMemory, Refused, SlotRole, Stream, StreamId,
    ValueRef, Writer, charge,
};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{NamespaceSpec, Slot};
use std::time::Duration;

/// The set of slots that this node serves. The engine may still hold entries of slots that the node has lost.
pub trait Slots {
    /// Returns whether this node serves `slot`.
    fn is_mine(&self, slot: Slot) -> bool;

    /// Returns whether this node serves every slot.
    fn are_all_mine(&self) -> bool;

    /// Returns the term in which this node is the primary of `slot`, or `None` if it is not or belongs to no cluster.
    fn term_of(&self, slot: Slot) -> Option<u64>;
}

/// The ACL restrictions of a client on database-wide commands.
pub trait KeyRestrictions {
    /// Returns the names of the namespaces that a database-wide request may see or flush, or `None` for all of them.
    fn namespaces(&self, args: Args<'_>) -> Option<Vec<&str>>;
}

/// The condition that a blocking request waits for when it finds no data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitsFor {
    /// The type of value that unblocks the client.
    pub kind: Kind,
    /// The keys that the client blocks on.
    pub keys: Vec<Box<[u8]>>,
    /// The deadline on the monotonic clock. `None` blocks indefinitely.
    pub until: Option<Duration>,
    /// The entries that end the wait, for each of the keys. Empty unless these are streams.
    pub wants: Vec<StreamWant>,
    /// The encoded request to retry instead of the original, if the original would mean something else later (`XREAD`
    /// with `$`).
    pub request: Option<Vec<u8>>,
}

/// The entries of one stream that a blocked reader waits for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamWant {
    /// The entries after this ID.
    After(StreamId),
    /// The entries that this group has not received. The wait also ends if the group is gone.
    Undelivered(Box<[u8]>),
}

impl StreamWant {
    /// Returns whether the reader would get a reply. `stream` is `None` if the key holds none.
    pub fn is_met(&self, stream: Option<&Stream>) -> bool {
        let has_after = |stream: &Stream, id: StreamId| {
            id.next().is_some_and(|next| stream.range(next..=StreamId::MAX).next().is_some())
        };

        match self {
            StreamWant::After(id) => stream.is_some_and(|stream| has_after(stream, *id)),
            StreamWant::Undelivered(group) => {
                stream.and_then(|stream| Some(has_after(stream, stream.group(group)?.last_delivered()))).unwrap_or(true)
            }
        }
    }
}

/// The execution context of one key command.
pub struct Context<'a> {
    /// The node's storage engine and related state.
    pub keyspace: &'a Keyspace,
    /// The committed namespace configuration.
    pub namespaces: &'a Namespaces,
    /// The slots that this node serves.
    pub slots: &'a dyn Slots,
    /// The client's ACL restrictions on database-wide commands. `None` if it may access the whole database.
    pub limits: Option<&'a dyn KeyRestrictions>,
    /// The internal number of the selected database (see [`Namespaces::database`]).
    pub database: u16,
    /// The current entry time: Unix milliseconds on a clock that never jumps. Constant for the whole command.
    pub now_ms: u64,
    /// The client's identity in key events: its client ID or a cluster-wide number. 0 if unknown.
    pub client: u64,
    /// A hash of the client's IP address, without the port. 0 if unknown.
    pub host: u64,
    /// Whether the client's reads leave the eviction order unchanged (`CLIENT NO-TOUCH`).
    pub no_touch: bool,
    /// Whether the command is read-only, and may therefore return an expired value within a stale-while-revalidate
    /// window.
    pub only_reads: bool,
    /// Whether the command emits no events, and its reads count as neither hits, misses nor accesses. Set only by
    /// [`crate::internal`], which also clears `only_reads`.
    pub is_quiet: bool,
    /// Whether the request arrived on the cluster port, where a node serves only its own slots.
    pub is_cluster_port: bool,
    /// All arguments of the request, starting with the command name.
    pub args: Args<'a>,
    /// The request's first key, with its precomputed slot and hash.
    pub first_key: Option<(&'a [u8], &'a KeyPlace)>,
    /// Keys whose elements are reserved for clients that blocked earlier. Blocking commands treat them as empty. Sorted.
    pub promised: &'a [Box<[u8]>],
    /// The output for a blocking command that found no data: the condition to wait for, if the client may block.
    pub waits_for: &'a mut Option<Box<WaitsFor>>,
    /// The writer for the command's reply.
    pub reply: Reply<'a>,
}

/// Returns the "wrong number of arguments" error for `command`.
pub fn wrong_arity(command: &str) -> WireError {
    WireError::WrongArity { command: command.into() }
}

/// Returns Redis's error for a subcommand that validates its own argument count.
pub fn unknown_subcommand_or_arity(container: &str, subcommand: &[u8]) -> WireError {
    let subcommand = text(subcommand, 128);
    let text = format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {container} HELP.");
    WireError::Other(text)
}

/// Returns at most `bytes_max` bytes of a client's argument as text, for use in an error message.
pub fn text(arg: &[u8], bytes_max: usize) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(bytes_max)]).into_owned()
}

/// Returns the bytes of a string value, or `WRONGTYPE` for any other type.
pub fn string_of(value: ValueRef<'_>) -> Result<&[u8], WireError> {
    value.as_string().ok_or(WireError::WrongType)
}

/// Converts the engine's reason for rejecting a write into an error reply.
pub fn refused(refused: Refused) -> WireError {
    match refused {
        Refused::OutOfMemory(_) => WireError::OutOfMemory,
        Refused::Journal => WireError::NotServing,
    }
}

/// A filter that selects the keys of a database that are in namespaces visible to a client.
pub struct VisibleKeys<'a> {
    namespaces: &'a Namespaces,
    database: u16,
    /// Names of the visible namespaces. `None` if all are visible.
    names: Option<Vec<&'a str>>,
}

impl VisibleKeys<'_> {
    /// Returns whether every key is visible.
    pub fn is_everything(&self) -> bool {
        self.names.is_none()
    }

    /// Returns whether `key` is visible.
    pub fn has(&self, key: &[u8]) -> bool {
        let name = || self.namespaces.spec(self.namespaces.of(self.database, key)).name.as_str();
        self.names.as_ref().is_none_or(|names| names.contains(&name()))
    }
}

impl<'a> Context<'a> {
    /// Returns the argument at `index`, or an empty slice if it is missing. The arity check normally rules that out.
    #[inline]
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).unwrap_or_default()
    }

    /// Returns the lowercase command name for error messages, without any subcommand.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(self.arg(0)).to_ascii_lowercase()
    }

    /// Returns the "wrong number of arguments" error for this command.
    pub fn wrong_arity(&self) -> WireError {
        wrong_arity(&self.name())
    }

    /// Reports that a command modified or missed `key`.
    ///
    /// Call this for every modification, under the key's lock or right after releasing it. Client-side caching and
    /// `WATCH` rely on it. It costs one atomic load if nothing is listening.
    #[inline]
    pub fn notify(&self, class: EventClass, event: &'static str, key: &[u8]) {
        if self.keyspace.events.are_watched() {
            self.note(class, event, self.database, key);
        }
    }

    /// Emits the event for a read of a key that does not exist.
    #[inline]
    pub fn notify_miss(&self, key: &[u8]) {
        self.notify(EventClass::MISS, "keymiss", key);
    }

    /// Returns the event to emit after setting an expiry: `del` if the expiry has already passed, and `event`
    /// otherwise.
    pub fn event_of_expiry(&self, expires_at_ms: Option<u64>, event: &'static str) -> &'static str {
        if expires_at_ms.is_some_and(|at| at <= self.now_ms) { "del" } else { event }
    }

    /// Like [`Context::notify`], but for a key in any `database`.
    #[cold]
    pub fn note(&self, class: EventClass, name: &'static str, database: u16, key: &[u8]) {
        if self.is_quiet {
            return;
        }

        if class.is_change() {
            self.keyspace.changes.count(self.keyspace, database, key);
        }
        if self.keyspace.events.is_of_use(class) {
            let database = database % DATABASES;
            self.keyspace.events.note_command(KeyEvent { class, name, database, key: key.into(), by: self.client });
        }
    }

    /// Returns the namespace of `key` in the selected database.
    #[inline]
    pub fn namespace_of(&self, key: &[u8]) -> NamespaceId {
        self.namespaces.of(self.database, key)
    }

    /// Returns the keys of the selected database that a database-wide request may see or delete.
    pub fn shown(&self) -> VisibleKeys<'a> {
        let names = self.limits.and_then(|limits| limits.namespaces(self.args));
        VisibleKeys { namespaces: self.namespaces, database: self.database, names }
    }

    /// Returns the settings of a namespace.
    pub fn namespace(&self, id: NamespaceId) -> &'a NamespaceSpec {
        self.namespaces.spec(id)
    }

    /// Returns the slot of `key` in the selected database.
    #[inline]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        self.namespaces.pins.slot_in(self.database, key)
    }

    /// Returns the slot and hash of `key`. Reuses the precomputed values if `key` is the same slice as the request's
    /// first key.
    #[inline(always)]
    pub fn place_of(&self, key: &[u8]) -> KeyPlace {
        match self.first_key {
            Some((first, place)) if std::ptr::eq(first, key) => *place,
            _ => KeyPlace::new(&self.keyspace.engine, &self.namespaces.pins, self.database, key),
        }
    }

    /// Locks the slot of `key`, for a read or for a write that needs no extra memory.
    #[inline]
    pub fn lock(&self, key: &[u8]) -> Guard<'a> {
        let place = self.place_of(key);
        self.keyspace.engine.lock(place.slot.number()).knows(place.database, key, place.hash)
    }

    /// Reserves memory for a value of `value_bytes` at `key`, and locks the key's slot.
    #[inline]
    pub fn reserve_and_lock(
        &self,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        self.reserve_and_lock_place(self.place_of(key), key, namespace, value_bytes)
    }

    /// Like [`Context::reserve_and_lock`], for a string of `length` bytes that the command builds. The journal copies
    /// it whole, so it is refused before it evicts anything unless it fits beside that copy.
    pub fn reserve_for_built(&self, key: &[u8], length: usize, reserve: usize) -> Result<Guard<'a>, WireError> {
        let engine = &self.keyspace.engine;
        let place = self.place_of(key);
        if engine.role(place.slot.number()) == SlotRole::Journaled && !engine.may_buffer(length as u64) {
            return Err(self.namespaces.out_of_memory(self.database, key));
        }

        self.reserve_and_lock_place(place, key, self.namespace_of(key), reserve)
    }

    /// Fails if a namespace has no room for all of its keys and values among `pairs`, so that a request that does not fit
    /// writes and evicts nothing.
    pub fn check_room<'k>(&self, pairs: impl Iterator<Item = (&'k [u8], &'k [u8])>) -> Result<(), WireError> {
        let mut needs = Vec::new();
        for (key, value) in pairs {
            let namespace = self.namespace_of(key);
            match needs.iter_mut().find(|(_, known, _)| *known == namespace) {
                Some((_, _, bytes)) => *bytes += key.len() + value.len() + ENTRY_OVERHEAD as usize,
                None => needs.push((key, namespace, value.len())),
            }
        }

        for (key, namespace, bytes) in needs {
            if self.keyspace.engine.may_lack_room(namespace, bytes as u64) {
                drop(self.reserve_and_lock(key, namespace, bytes)?);
            }
        }
        Ok(())
    }

    /// Like [`Context::reserve_and_lock`], but for a key in another `database`. This node must serve that key.
    pub fn reserve_and_lock_in(
        &self,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        self.reserve_and_lock_place(
            KeyPlace::new(&self.keyspace.engine, &self.namespaces.pins, database, key),
            key,
            namespace,
            value_bytes,
        )
    }

    #[inline(always)]
    fn reserve_and_lock_place(
        &self,
        place: KeyPlace,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        let bytes = charge(key.len(), value_bytes as u64);
        let writer = || if self.arg(0).eq_ignore_ascii_case(b"restore") { Writer::Import } else { Writer::Client };
        let guard =
            self.keyspace.engine.reserve_for_command(writer, place.slot.number(), namespace, bytes, self.now_ms);
        let guard = guard.map_err(|OutOfMemory| self.namespaces.out_of_memory(place.database, key))?;
        Ok(guard.knows(place.database, key, place.hash))
    }

    /// Returns the entry of `key` for a command that reads it.
    ///
    /// Counts a hit or a miss and an access, unless the client has set `CLIENT NO-TOUCH`. A read-only command may get a
    /// stale entry.
    #[inline]
    pub fn read<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8], namespace: NamespaceId) -> Option<EntryRef<'g>> {
        debug_assert!(!(self.is_quiet && self.only_reads), "a quiet read never takes the fast path");

        let entry = match self.only_reads && !self.no_touch && !self.namespaces.has_fills() {
            true => guard.get_for(self.host, (self.database, key), namespace, self.now_ms),
            false => self.read_otherwise(guard, key, namespace),
        };
        if entry.is_none() {
            self.notify_miss(key);
        }
        entry
    }

    /// Like [`Context::read`], for a command that then replaces the value. Its miss must not make that write look fresh.
    pub(crate) fn read_replaced<'g>(
        &self,
        guard: &'g mut Guard<'_>,
        key: &[u8],
        namespace: NamespaceId,
    ) -> Option<EntryRef<'g>> {
        let entry = self.look_up(guard, key, namespace);
        if entry.is_none() {
            self.notify_miss(key);
        }
        entry
    }

    #[inline(never)]
    fn read_otherwise<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8], namespace: NamespaceId) -> Option<EntryRef<'g>> {
        if self.is_quiet {
            return guard.peek(self.database, key, self.now_ms);
        }

        let fill = self.fill(key);
        let is_hit = self.look_up(guard, key, namespace).is_some();
        guard.hit_or_note_miss(&fill, is_hit)
    }

    fn look_up<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8], namespace: NamespaceId) -> Option<EntryRef<'g>> {
        match (self.only_reads, self.no_touch) {
            (true, false) => guard.get(self.database, key, namespace, self.now_ms),
            (true, true) => guard.get_unnoticed(self.database, key, self.now_ms),
            (false, true) => guard.peek(self.database, key, self.now_ms),
            (false, false) => guard.get_fresh(self.database, key, namespace, self.now_ms),
        }
    }

    /// Stores a value for which `guard` has reserved memory. Deletes the key instead if the expiry has already passed.
    pub fn put(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        value: ValueRef<'_>,
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
    ) -> Result<(), WireError> {
        if expires_at_ms.is_some_and(|at| at <= self.now_ms) {
            return guard.remove(self.database, key, self.now_ms).map(|_| ()).map_err(refused);
        }

        let is_new = self.keyspace.events.are_watched()
            && self.keyspace.events.is_of_use(EventClass::NEW)
            && guard.peek(self.database, key, self.now_ms).is_none();
        if is_new {
            self.note(EventClass::NEW, "new", self.database, key);
        }

        let set = guard.set(self.database, key, value, expires_at_ms, namespace, self.now_ms);
        set.map_err(|why| self.refusal(why, key))
    }

    /// Like [`refused`], with the error that the namespace of `key` has for a lack of memory.
    pub fn refusal(&self, why: Refused, key: &[u8]) -> WireError {
        match why {
            Refused::OutOfMemory(_) => self.namespaces.out_of_memory(self.database, key),
            Refused::Journal => refused(why),
        }
    }

    /// Like [`Context::put`], for a string that a command has computed, which is therefore data.
    pub fn put_data(
        &self,
        guard: &mut Guard<'_>,
        key: &[u8],
        value: &[u8],
        expires_at_ms: Option<u64>,
        namespace: NamespaceId,
    ) -> Result<(), WireError> {
        if guard.follows_late_fill(self.database, key, self.now_ms)
            && guard.peek(self.database, key, self.now_ms).is_none()
        {
            return Ok(());
        }

        guard.classify(Class::Data);
        self.put(guard, key, ValueRef::String(value), expires_at_ms, namespace)
    }

    /// Sets or clears the expiry of an existing key. An expiry in the past deletes the key.
    pub fn expire(&self, guard: &mut Guard<'_>, key: &[u8], expires_at_ms: Option<u64>) -> Result<(), WireError> {
        if expires_at_ms.is_some_and(|at| at <= self.now_ms) {
            self.remove(guard, key)?;
        } else {
            let expires_at_ms = self.expiry_within_deadline(guard, key, expires_at_ms);
            guard.set_expiry(self.database, key, expires_at_ms, self.now_ms).map_err(refused)?;
        }
        Ok(())
    }

    /// Deletes the stale value of a `key` that does not otherwise exist, if it has one.
    ///
    /// A command that would have deleted the key must call this, because reads can still return a stale value.
    pub fn remove_stale(&self, guard: &mut Guard<'_>, key: &[u8]) -> Result<(), WireError> {
        if guard.peek_held(self.database, key, self.now_ms).is_some() {
            self.remove(guard, key)?;
        }
        Ok(())
    }

    /// Deletes `key`. Returns whether it existed.
    pub fn remove(&self, guard: &mut Guard<'_>, key: &[u8]) -> Result<bool, WireError> {
        self.note_deletion(guard, key, false);
        guard.remove(self.database, key, self.now_ms).map_err(refused)
    }

    /// Returns whether this node serves `slot`. The engine may still hold entries of slots that the node has lost.
    pub fn is_mine(&self, slot: u16) -> bool {
        Slot::new(slot).is_some_and(|slot| self.slots.is_mine(slot))
    }

    /// Returns the ID by which a scan cursor names the order of the entries in `slot`. It changes with each primary.
    pub(crate) fn order_id(&self, slot: u16) -> u16 {
        match Slot::new(slot).and_then(|slot| self.slots.term_of(slot)) {
            Some(term) => (term % u64::from(u16::MAX)) as u16 + 1,
            None => self.keyspace.engine.order_id(),
        }
    }

    /// Returns the expiry of a write. Uses the namespace's default TTL if none is requested, caps it at the maximum
    /// TTL, and then shortens it by the jitter.
    #[inline]
    pub fn expiry_of_write(&self, namespace: NamespaceId, requested_ms: Option<u64>) -> Option<u64> {
        let spec = self.namespace(namespace);
        let default = spec.default_ttl_ms.map(|ttl| self.now_ms.saturating_add(ttl));
        let expires_at_ms = self.expiry_within(namespace, requested_ms.or(default))?;

        let Some(percent) = spec.ttl_jitter_percent else { return Some(expires_at_ms) };
        let most = (u128::from(expires_at_ms.saturating_sub(self.now_ms)) * u128::from(percent) / 100) as u64;
        Some(expires_at_ms - self.keyspace.random.draw() % (most + 1))
    }

    /// Caps an expiry at the namespace's maximum TTL. `None` stands for no expiry, and is also capped.
    pub fn expiry_within(&self, namespace: NamespaceId, requested_ms: Option<u64>) -> Option<u64> {
        let longest = self.namespace(namespace).max_ttl_ms.map(|ttl| self.now_ms.saturating_add(ttl));
        match (requested_ms, longest) {
            (Some(requested), Some(longest)) => Some(requested.min(longest)),
            (requested, longest) => requested.or(longest),
        }
    }
}
