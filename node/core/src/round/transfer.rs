//! Carries one key's value to another key, for `RENAME`, `RENAMENX` and `COPY`.
//!
//! ```text
//! small value   START source ─► RESTORE target
//! large value   START source ─► ask every holder for room ─► RESTORE stub ─► take part ─► append part ─► …
//! ```
//!
//! A large target is first removed in parts, once `RESTORE` has found that it would replace it. Each part is an
//! ordinary tentative change, and its replicas have it before the next one starts. The round's locks hide the incomplete
//! values, and its undo data restores both keys after an abort or a failover. `dcache_keyspace::transfer` has the commands.
//!
//! Without undo data, and beside nodes that do not know those commands, a value moves whole or is refused.

use super::compose::{Composed, decoded, encoded, restore_options, wrapped};
use super::retry::AbortCause;
use super::scratch::Dumped;
use crate::node::room::{KeyIn, Shipment};
use dcache_keyspace::internal::PUT;
use dcache_keyspace::late_fill_error;
use dcache_keyspace::transfer::{APPEND, TAKE, large_target_error};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::value::Value;
use dcache_state::sub_request::SubRequest;
use std::collections::BTreeSet;

/// The target of a transfer, and its effect on both keys.
#[derive(Clone, Copy)]
pub(super) struct Transfer {
    /// The target's database.
    pub database: u16,
    pub replaces: bool,
    /// Whether the caller deletes the source, so that its parts may be removed as they move.
    pub removes_source: bool,
    /// The target's events, separated by spaces.
    pub events: &'static str,
}

/// The source as its owner has described it.
struct Source {
    /// The value, or its stub if it is large.
    value: Dumped,
    /// The size of a large value.
    large_bytes: Option<u64>,
    tags: Option<Value>,
}

impl Composed<'_> {
    /// Copies the first key to the second, with its expiry and tags. Returns whether it did, or `None` if there is no
    /// such key.
    pub(super) fn transfer(&mut self, transfer: Transfer) -> Result<Option<bool>, WireError> {
        let may_split = self.owners.may_move_parts();
        let Some(source) = self.fetch_source(may_split)? else { return Ok(None) };

        match self.store(transfer, &source, may_split) {
            Err(WireError::Other(text)) if text.starts_with("BUSYKEY") => Ok(Some(false)),
            Err(error) if !transfer.replaces && error == late_fill_error() => Ok(Some(false)),
            stored => stored.map(Some),
        }
    }

    fn fetch_source(&mut self, may_split: bool) -> Result<Option<Source>, WireError> {
        let args = self.args;
        let wrapper = Self::read_wrapper(false);
        let [mut dump, expiry] = Dumped::requests(&wrapper, &args[1]);
        if may_split {
            dump = wrapped(&wrapper, &[b"START", &args[1], self.part_bytes().as_bytes()]);
        }

        // Read the tags first, so that an invalidation between the reads is newer than their invalidation time.
        let mut replies = self.ask(self.database, &[encoded(&[b"TAG", b"DUMP", &args[1]]), dump, expiry])?;

        let mut large_bytes = None;
        if let Some((bytes, stub)) = replies.get(1).and_then(number_and_bytes) {
            large_bytes = Some(bytes.unsigned_abs());
            replies[1] = Value::Bulk(stub.to_vec());
        }
        Ok(Dumped::pop(&mut replies).map(|value| Source { value, large_bytes, tags: replies.pop() }))
    }

    fn store(&mut self, transfer: Transfer, source: &Source, may_split: bool) -> Result<bool, WireError> {
        let args = self.args;
        let shipment = Shipment {
            source: (self.database, &args[1]),
            target: (transfer.database, &args[2]),
            bytes: source.large_bytes.unwrap_or(source.value.payload().len() as u64),
            removes_source: transfer.removes_source,
        };
        let is_large = source.large_bytes.is_some();

        if is_large {
            // A value that stays where it is needs no room.
            if !transfer.replaces && self.exists(shipment.target)? {
                return Ok(false);
            }
            self.prepare(shipment)?;
        }

        let has_large_target = match self.restore(transfer, source, may_split) {
            Err(error) if error == large_target_error() => true,
            restored => restored.map(|()| false)?,
        };
        if has_large_target && !is_large {
            self.prepare(shipment)?;
        }

        // The client must not see or commit the state between two parts, so any error aborts the attempt.
        let mut finish = || {
            if has_large_target {
                self.discard(shipment.target)?;
                self.restore(transfer, source, false)?;
            }
            if is_large { self.move_parts(shipment) } else { Ok(()) }
        };
        finish().map(|()| true).map_err(|error| self.owners.abort(AbortCause::Failed(error)))
    }

    fn exists(&mut self, (database, key): KeyIn<'_>) -> Result<bool, WireError> {
        let request = wrapped(&Self::read_wrapper(false), &[b"EXISTS", key]);
        Ok(self.ask(database, &[request])? == [Value::Integer(1)])
    }

    /// Stores the value or its stub. If `spares_large` is set, fails instead of replacing a large value.
    fn restore(&mut self, transfer: Transfer, source: &Source, spares_large: bool) -> Result<(), WireError> {
        let part_bytes = self.part_bytes();
        let mut options = restore_options(source.tags.as_ref(), transfer.replaces);
        if source.large_bytes.is_some() {
            options.push(b"STUB");
        }
        if spares_large {
            options.extend([b"MAXREPLACED", part_bytes.as_bytes()]);
        }

        let request = source.value.restore(&Self::write_wrapper(PUT, transfer.events), &self.args[2], &options);
        self.ask(transfer.database, &[request]).map(drop)
    }

    /// Anchors the round and asks for room. Like any refused write, a lack of room undoes the whole request.
    fn prepare(&mut self, shipment: Shipment<'_>) -> Result<(), WireError> {
        self.owners.protect([shipment.source, shipment.target])?;
        self.ask_for_room(shipment).map_err(|error| self.owners.abort(AbortCause::Failed(error)))
    }

    /// Fails if a node that stores one of the keys has no room.
    fn ask_for_room(&mut self, shipment: Shipment<'_>) -> Result<(), WireError> {
        let Composed { node, view, .. } = *self;
        let keys = [shipment.source, shipment.target];

        let mut holders: BTreeSet<_> = keys.into_iter().flat_map(|key| node.holders_of(view, key)).collect();
        if holders.remove(&view.me) {
            node.admit_shipment(view, shipment)?;
        }

        let others = view.nodes().iter().filter(|other| other.is_up && holders.contains(&other.id));
        let requests: Vec<_> =
            others.map(|other| SubRequest::new(other.id, RequestContext::default(), shipment.request())).collect();

        // A replica that does not reply still declines what it cannot store, and a primary aborts the round.
        for reply in self.owners.call_nodes(&requests)?.iter().flatten() {
            decoded(reply)?;
        }
        Ok(())
    }

    /// Removes a key in parts.
    fn discard(&mut self, (database, key): KeyIn<'_>) -> Result<(), WireError> {
        let part_bytes = self.part_bytes();
        let mut cursor = 0;

        loop {
            let take = encoded(&[TAKE.as_bytes(), key, cursor.to_string().as_bytes(), part_bytes.as_bytes(), b"0"]);
            let reply = self.run_part(database, take)?;

            match number_and_bytes(&reply) {
                Some((0, _)) | None => return Ok(()),
                Some((next, _)) => cursor = next,
            }
        }
    }

    /// Appends the source's parts to the stub.
    fn move_parts(&mut self, shipment: Shipment<'_>) -> Result<(), WireError> {
        let (source_database, source) = shipment.source;
        let (target_database, target) = shipment.target;
        let part_bytes = self.part_bytes();
        let size = shipment.bytes.to_string();
        let mut cursor = 0;

        loop {
            let at = cursor.to_string();
            let read = match shipment.removes_source {
                true => encoded(&[TAKE.as_bytes(), source, at.as_bytes(), part_bytes.as_bytes(), b"1"]),
                false => wrapped(&Self::read_wrapper(false), &[b"PART", source, at.as_bytes(), part_bytes.as_bytes()]),
            };
            let reply = self.run_part(source_database, read)?;

            // Locks do not keep a key from being invalidated or evicted. The next attempt finds what is left.
            let Some((next, part)) = number_and_bytes(&reply) else {
                return Err(self.owners.abort(AbortCause::Conflict));
            };

            let append = encoded(&[APPEND.as_bytes(), target, at.as_bytes(), size.as_bytes(), part]);
            let is_appended = self.run_part(target_database, append)? == Value::Integer(1);

            // Only a copy that is a late fill is discarded at once. A rename is refused instead.
            let is_discarded = !is_appended && cursor == 0 && !shipment.removes_source;
            if !is_appended && !is_discarded {
                return Err(self.owners.abort(AbortCause::Conflict));
            }
            if is_discarded || next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Runs a request, and waits until the replicas have its changes, so that none falls behind.
    fn run_part(&mut self, database: u16, request: Vec<u8>) -> Result<Value, WireError> {
        let reply = self.ask(database, &[request])?.pop().unwrap_or(Value::Null);
        self.owners.await_replicas()?;
        Ok(reply)
    }

    fn part_bytes(&self) -> String {
        self.node.part_bytes().to_string()
    }
}

/// Returns the fields of a reply that holds a size and a stub, or a cursor and a part.
fn number_and_bytes(reply: &Value) -> Option<(i64, &[u8])> {
    match reply.as_slice()? {
        [Value::Integer(number), Value::Bulk(bytes)] => Some((*number, bytes)),
        _ => None,
    }
}
