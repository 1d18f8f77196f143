//! Tracks writes to namespaces without a write log while others have one, so that `WAITAOF` does not confirm them.
//!
//! A client's session records the keys that its requests name. A script can also compute keys, and may run on any node.
//! That node records them under the client's writer ID, and checks them when `WAITAOF` asks it to sync. If a node stops
//! in between, `WAITAOF` fails as after a failover.
//!
//! The records name namespaces, not keys. They prove nothing once an operator has moved keys out of the log, so the session
//! also records how many such changes preceded its first unconfirmed write.

use dcache_commands::{Command, written_keys};
use dcache_engine::NamespaceId;
use dcache_keyspace::key::{copy_options, parse_database};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_state::clients::Client;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The start of every error that reports an unlogged write.
pub const REFUSAL: &str = "ERR WAITAOF cannot be used because";

/// Maximum number of records in [`UndeclaredWrites`].
const RECORDS_MAX: usize = 1 << 16;

/// The namespaces without a write log that one client or script may have written to.
#[derive(Debug, Default)]
pub struct UnloggedWrites {
    namespaces: Vec<NamespaceId>,
    /// The view's count of log changes at the first write since the last `WAITAOF`.
    changes_at_write: Option<u64>,
}

/// The namespaces without a write log that scripts on this node have written to without declaring a key there.
///
/// A node does not learn that a remote client has disconnected, so records are never removed.
#[derive(Debug, Default)]
pub struct UndeclaredWrites(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    by_writer: BTreeSet<(u64, u8)>,
    /// The namespaces for which a record did not fit. Any client with a writer ID may have written to them.
    overflowed: BTreeSet<u8>,
}

impl UnloggedWrites {
    /// Records the namespaces that a command may write to. Returns those that are new.
    #[inline]
    pub fn note(&mut self, view: &View, command: &'static Command, args: Args<'_>, database: u16) -> &[NamespaceId] {
        if !command.may_write() {
            return &[];
        }
        self.note_any(view);

        let known = self.namespaces.len();
        if view.is_partly_logged() {
            self.note_keys(view, command, args, database);
        }
        &self.namespaces[known..]
    }

    /// Records a write without its keys, which suffices unless the view is partly logged.
    #[inline]
    pub fn note_any(&mut self, view: &View) {
        self.changes_at_write.get_or_insert(view.log_changes);
    }

    /// Fails if one of the namespaces still has no write log. Also fails if a written key may have left the log, and then
    /// closes the connection, because a pool would otherwise keep one that can never be confirmed.
    pub fn check(&mut self, view: &View, client: Option<&Client>) -> Result<(), WireError> {
        require_logged(view, self.namespaces.iter().copied())?;

        let recent = self.changes_at_write.take();
        let oldest = client.map_or(recent, |client| client.unsynced.add(recent));

        let has_changed = oldest.is_some_and(|changes| changes != view.log_changes);
        if !has_changed || !view.is_partly_logged() {
            return Ok(());
        }

        if let Some(client) = client {
            client.end();
        }
        Err(WireError::Other(format!(
            "{REFUSAL} the namespaces have changed since this connection's writes, which may not be in the write log. \
             Check with dcache namespace list that their keys are logged, and use a new connection"
        )))
    }

    #[inline(never)]
    fn note_keys(&mut self, view: &View, command: &'static Command, args: Args<'_>, database: u16) {
        let destination = destination_database(view, command, args, database);

        for key in written_keys(command, args) {
            self.insert(view, view.namespace_of(destination, key));
            if command.name == "move" {
                self.insert(view, view.namespace_of(database, key));
            }
        }
    }

    fn insert(&mut self, view: &View, id: NamespaceId) {
        if !self.namespaces.contains(&id) && !view.metadata.is_logged(view.namespace(id)) {
            self.namespaces.push(id);
        }
    }
}

impl UndeclaredWrites {
    /// Records that a script of the client with the ID `writer` has written to `namespace`.
    pub fn record(&self, writer: u64, namespace: NamespaceId) {
        let mut records = self.0.lock();
        let record = (writer, namespace.0);

        if records.by_writer.len() < RECORDS_MAX {
            records.by_writer.insert(record);
        } else if !records.by_writer.contains(&record) {
            records.overflowed.insert(namespace.0);
        }
    }

    /// Fails if a script of the client with the ID `writer` may have written to a namespace that still has no write log.
    pub fn check(&self, view: &View, writer: u64) -> Result<(), WireError> {
        if writer == 0 {
            return Ok(());
        }

        let records = self.0.lock();
        let own = records.by_writer.range((writer, 0)..=(writer, u8::MAX));
        let ids = own.map(|(_, id)| id).chain(&records.overflowed);
        require_logged(view, ids.map(|id| NamespaceId(*id)))
    }
}

/// Returns the database that receives the result of a command that runs in `database`.
pub(super) fn destination_database(view: &View, command: &Command, args: Args<'_>, database: u16) -> u16 {
    let destination = match command.name {
        "copy" => copy_options(args, view.by_key(), database).ok().map(|(destination, _)| destination),
        "move" => args.get(2).and_then(|number| parse_database(number, view.by_key()).ok()),
        _ => None,
    };

    destination.unwrap_or(database)
}

fn require_logged(view: &View, ids: impl Iterator<Item = NamespaceId>) -> Result<(), WireError> {
    let mut namespaces = ids.map(|id| view.namespace(id));
    let Some(spec) = namespaces.find(|spec| !view.metadata.is_logged(spec)) else { return Ok(()) };

    let needs_replicas = spec.replicas == Some(0) && view.metadata.is_formed();
    let flags = if needs_replicas { "--replicas none --persist log" } else { "--persist log" };

    Err(WireError::Other(format!(
        "{REFUSAL} this connection may have written to namespace {}, which has no write log. Use a separate connection \
         for logged keys, or give that namespace {flags}",
        spec.name
    )))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{metadata, node};

    #[test]
    fn write_that_does_not_fit_counts_against_all_writers() {
        let view = node(0, &metadata(1)).view();
        let last = RECORDS_MAX as u64;
        let writes = UndeclaredWrites::default();

        for writer in (1..=last).chain([last]) {
            writes.record(writer, NamespaceId(0));
        }
        assert!(writes.check(&view, last).is_err());
        assert!(writes.check(&view, last + 2).is_ok());

        writes.record(last + 1, NamespaceId(0));
        assert!(writes.check(&view, last + 1).is_err());
        assert!(writes.check(&view, last + 2).is_err());
        assert!(writes.check(&view, 0).is_ok());
    }
}
