//! What a command on keys runs with, and what all of them do alike: lock a key, read it, put a value there, tell what happened to it.
//!
//! A GET or SET allocates nothing here and makes no dynamic call. [`Slots`] is the only one: for commands that walk over all keys or
//! look beyond the slot of their own.

use super::{KeyPlace, Keyspace};
use crate::events::{EventClass, KeyEvent};
use crate::namespaces::Namespaces;
use dcache_engine::{EntryRef, Guard, Kind, NamespaceId, OutOfMemory, Refused, ValueRef, charge};
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{NamespaceSpec, Slot, slot_in};
use std::time::Duration;

/// Which slots this node serves. It may still hold entries of slots that it lost.
pub trait Slots {
    fn is_mine(&self, slot: Slot) -> bool;

    fn are_all_mine(&self) -> bool;
}

/// What the rules of a client's user leave of a whole database.
pub trait KeyRestrictions {
    /// Names of the namespaces that a request about a whole database may tell of, or empty; none: all.
    fn namespaces(&self, args: Args<'_>) -> Option<Vec<&str>>;
}

/// What a request that found nothing would wait for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WaitsFor {
    pub kind: Kind,
    pub keys: Vec<Box<[u8]>>,
    /// Of the monotonic clock; none: for ever.
    pub until: Option<Duration>,
    /// It also runs again when a key is gone or is of another kind.
    pub when_gone: bool,
    /// What is asked again in the request's place, where that means something else later.
    pub request: Option<Vec<u8>>,
}

/// What a command on keys runs with.
pub struct Context<'a> {
    pub keyspace: &'a Keyspace,
    pub namespaces: &'a Namespaces,
    pub slots: &'a dyn Slots,
    /// None: a whole database is one.
    pub limits: Option<&'a dyn KeyRestrictions>,
    /// What all nodes of the cluster understand ([`dcache_protocol::level`]).
    pub level: u16,
    pub database: u16,
    /// Entry time: Unix milliseconds that never jump; one reading for the whole command.
    pub now_ms: u64,
    /// Names the client in events: its id, or a number that holds on all nodes. 0: not known.
    pub client: u64,
    /// A hash of the client's address without its port; 0: it is not known.
    pub host: u64,
    /// Reads of this client leave the eviction order alone.
    pub no_touch: bool,
    /// The command changes nothing: in a namespace with a grace it may answer from a value whose time is over.
    pub only_reads: bool,
    /// The request came by the door where this node answers for itself.
    pub is_cluster_port: bool,
    /// The whole request, the command's name first.
    pub args: Args<'a>,
    /// The request's first key and where it is.
    pub first_key: Option<(&'a [u8], &'a KeyPlace)>,
    /// Keys whose elements are for clients that have waited longer. A command that waits finds them empty.
    pub promised: &'a [Box<[u8]>],
    /// What the client waits for, if it may, since the command found nothing.
    pub waits_for: &'a mut Option<Box<WaitsFor>>,
    pub reply: Reply<'a>,
}

pub fn wrong_arity(command: &str) -> WireError {
    WireError::WrongArity { command: command.into() }
}

/// What Redis says to a subcommand that counts its arguments itself.
pub fn unknown_subcommand_or_arity(container: &str, subcommand: &[u8]) -> WireError {
    let subcommand = text(subcommand, 128);
    let text = format!("ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {container} HELP.");
    WireError::Other(text)
}

/// At most `bytes_max` bytes of a client's argument, for an error text.
pub fn text(arg: &[u8], bytes_max: usize) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(bytes_max)]).into_owned()
}

/// The bytes of a string value.
pub fn string_of(value: ValueRef<'_>) -> Result<&[u8], WireError> {
    value.as_string().ok_or(WireError::WrongType)
}

/// Why the engine did not make a change, as a client is told.
pub fn refused(refused: Refused) -> WireError {
    match refused {
        Refused::OutOfMemory(_) => WireError::OutOfMemory,
        Refused::Journal => WireError::NotServing,
    }
}

/// Keys of a database, by their namespaces.
pub struct VisibleKeys<'a> {
    namespaces: &'a Namespaces,
    database: u16,
    /// None: all.
    names: Option<Vec<&'a str>>,
}

impl VisibleKeys<'_> {
    pub fn is_everything(&self) -> bool {
        self.names.is_none()
    }

    pub fn has(&self, key: &[u8]) -> bool {
        let name = || self.namespaces.spec(self.namespaces.of(self.database, key)).name.as_str();
        self.names.as_ref().is_none_or(|names| names.contains(&name()))
    }
}

impl<'a> Context<'a> {
    /// The argument at `index`; empty when there is none, which an arity check rules out.
    #[inline]
    pub fn arg(&self, index: usize) -> &'a [u8] {
        self.args.get(index).unwrap_or_default()
    }

    /// The command's name as error texts have it. Not that of a subcommand.
    pub fn name(&self) -> String {
        String::from_utf8_lossy(self.arg(0)).to_ascii_lowercase()
    }

    pub fn wrong_arity(&self) -> WireError {
        wrong_arity(&self.name())
    }

    /// Tells that a command changed a key, or missed it. Call this for every change, under the key's lock or right after it: it is the
    /// only way in which clients that track or watch keys learn of it. Costs one load while nobody wants to know.
    #[inline]
    pub fn notify(&self, class: EventClass, event: &'static str, key: &[u8]) {
        if self.keyspace.events.are_watched() {
            self.note(class, event, self.database, key);
        }
    }

    /// What an expiry did: this `event`, or delete the key when it has passed.
    pub fn event_of_expiry(&self, expires_at_ms: Option<u64>, event: &'static str) -> &'static str {
        if expires_at_ms.is_some_and(|at| at <= self.now_ms) { "del" } else { event }
    }

    /// The same as [`Context::notify`] in another database than the client's.
    #[cold]
    pub fn note(&self, class: EventClass, name: &'static str, database: u16, key: &[u8]) {
        if class.is_change() {
            self.keyspace.changes.count(self.keyspace, database, key);
        }
        if self.keyspace.events.is_of_use(class) {
            let database = database % DATABASES;
            self.keyspace.events.note(KeyEvent { class, name, database, key: key.into(), by: self.client });
        }
    }

    #[inline]
    pub fn namespace_of(&self, key: &[u8]) -> NamespaceId {
        self.namespaces.of(self.database, key)
    }

    /// Which keys of the client's database a request about all of them tells of, or drops.
    pub fn shown(&self) -> VisibleKeys<'a> {
        let names = self.limits.and_then(|limits| limits.namespaces(self.args));
        VisibleKeys { namespaces: self.namespaces, database: self.database, names }
    }

    pub fn namespace(&self, id: NamespaceId) -> &'a NamespaceSpec {
        self.namespaces.spec(id)
    }

    /// The slot of a key of the client's database.
    #[inline]
    pub fn slot_of(&self, key: &[u8]) -> Slot {
        slot_in(self.database, key)
    }

    /// Where a key is: known already for the request's first key itself, of which `key` must be the very bytes for that.
    #[inline(always)]
    pub fn place_of(&self, key: &[u8]) -> KeyPlace {
        match self.first_key {
            Some((first, place)) if std::ptr::eq(first, key) => *place,
            _ => KeyPlace::new(&self.keyspace.engine, self.database, key),
        }
    }

    /// Locks a key's slot for reading, or for a change that needs no room.
    #[inline]
    pub fn lock(&self, key: &[u8]) -> Guard<'a> {
        let place = self.place_of(key);
        self.keyspace.engine.lock(place.slot.number()).knows(place.database, key, place.hash)
    }

    /// Locks a key's slot once there is room for a value of `value_bytes` under it.
    #[inline]
    pub fn reserve_and_lock(
        &self,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        self.reserve_and_lock_place(self.place_of(key), key, namespace, value_bytes)
    }

    /// The same for a key of another database, which this node serves.
    pub fn reserve_and_lock_in(
        &self,
        database: u16,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        self.reserve_and_lock_place(KeyPlace::new(&self.keyspace.engine, database, key), key, namespace, value_bytes)
    }

    fn reserve_and_lock_place(
        &self,
        place: KeyPlace,
        key: &[u8],
        namespace: NamespaceId,
        value_bytes: usize,
    ) -> Result<Guard<'a>, WireError> {
        let bytes = charge(key.len(), value_bytes as u64);
        let guard = self.keyspace.engine.reserve_and_lock(place.slot.number(), namespace, bytes, self.now_ms);
        let guard = guard.map_err(|OutOfMemory| WireError::OutOfMemory)?;
        Ok(guard.knows(place.database, key, place.hash))
    }

    /// The entry of a key, for a command that answers from it: counts a hit or a miss, and as a use of the key unless the
    /// client asked not to (`CLIENT NO-TOUCH`). The entry's time may be over, if the command only reads.
    #[inline]
    pub fn read<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8], namespace: NamespaceId) -> Option<EntryRef<'g>> {
        let entry = match self.only_reads && !self.no_touch && !self.namespaces.has_fills() {
            true => guard.get(self.database, key, namespace, self.now_ms),
            false => self.read_otherwise(guard, key, namespace),
        };
        if entry.is_none() {
            self.notify(EventClass::MISS, "keymiss", key);
        }
        entry
    }

    #[inline(never)]
    fn read_otherwise<'g>(&self, guard: &'g mut Guard<'_>, key: &[u8], namespace: NamespaceId) -> Option<EntryRef<'g>> {
        let Some(fill) = self.fill(key) else { return self.look_up(guard, key, namespace) };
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

    /// Puts a value for which the guard has room. One that has expired already deletes the key instead.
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
        set.map_err(refused)
    }

    /// Gives an existing key this expiry, or none. One in the past deletes the key.
    pub fn expire(&self, guard: &mut Guard<'_>, key: &[u8], expires_at_ms: Option<u64>) -> Result<(), WireError> {
        if expires_at_ms.is_some_and(|at| at <= self.now_ms) {
            self.remove(guard, key)?;
        } else {
            let expires_at_ms = self.expiry_within_deadline(guard, key, expires_at_ms);
            guard.set_expiry(self.database, key, expires_at_ms, self.now_ms).map_err(refused)?;
        }
        Ok(())
    }

    /// Whether there was one to delete.
    pub fn remove(&self, guard: &mut Guard<'_>, key: &[u8]) -> Result<bool, WireError> {
        self.note_deletion(guard, key, false);
        guard.remove(self.database, key, self.now_ms).map_err(refused)
    }

    /// Whether this node serves the slot; it may still hold entries of slots it lost.
    pub fn is_mine(&self, slot: u16) -> bool {
        Slot::new(slot).is_some_and(|slot| self.slots.is_mine(slot))
    }

    /// When a write with this expiry, or none, expires: the namespace's default TTL fills in, its maximum cuts, and its
    /// jitter shortens.
    #[inline]
    pub fn expiry_of_write(&self, namespace: NamespaceId, requested_ms: Option<u64>) -> Option<u64> {
        let spec = self.namespace(namespace);
        let default = spec.default_ttl_ms.map(|ttl| self.now_ms.saturating_add(ttl));
        let expires_at_ms = self.expiry_within(namespace, requested_ms.or(default))?;
        let Some(percent) = spec.ttl_jitter_percent else { return Some(expires_at_ms) };
        let most = (u128::from(expires_at_ms.saturating_sub(self.now_ms)) * u128::from(percent) / 100) as u64;
        Some(expires_at_ms - self.keyspace.random.draw() % (most + 1))
    }

    /// An expiry, or none, cut to the namespace's maximum TTL.
    pub fn expiry_within(&self, namespace: NamespaceId, requested_ms: Option<u64>) -> Option<u64> {
        let longest = self.namespace(namespace).max_ttl_ms.map(|ttl| self.now_ms.saturating_add(ttl));
        match (requested_ms, longest) {
            (Some(requested), Some(longest)) => Some(requested.min(longest)),
            (requested, longest) => requested.or(longest),
        }
    }
}
