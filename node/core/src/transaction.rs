//! `MULTI` to `EXEC`: requests that are kept and then run together, and keys that must not have changed until then.
//!
//! ```text
//! EXEC ─► all keys here       ─► atomic: every other worker's batch is over, and none begins until this is through
//!     ─► all at one other node ─► sent there as one request, and atomic there
//!     ─► at several (gateway)  ─► one request after the other, each atomic, as the manual says
//! ```
//!
//! Which requests run with the keys, and which beside them, is in `place.rs`; how they run in `run.rs`.
//!
//! At the cluster door all keys are of one slot, as in Redis Cluster, so it is always the first. A worker holds its view for a batch of
//! work; whoever holds all of them is alone on the node. That costs nothing where no transaction runs.
//!
//! `WATCH` keeps what the keys held as a number, made of the value, the expiry and how often the key was written
//! ([`dcache_keyspace::changes`]). Of a large collection the number is made of a stamp that each change renews, so that none is read for
//! it.
//! Copies take a transaction's changes one after the other: a reader of a copy may see the first of them before the last.

mod place;
mod run;
pub(crate) mod steps;

pub(crate) use place::{RequestPlace, TransactionPlace, place_of, shares_of};
pub(crate) use run::{LocalTransaction, QueuedRequest};

use crate::command::{self, Categories, Command, Find, Flags, Gateway, InternalFlags, KeySpec, Run};
use crate::node::Node;
use crate::route;
use crate::view::View;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress, parse_integer};
use dcache_protocol::{Slot, slot_in};
use parking_lot::Mutex;
use std::sync::{Arc, LazyLock};

/// Requests and bytes of one transaction.
const REQUESTS_MAX: usize = 1 << 20;
const BYTES_MAX: usize = 256 << 20;

/// Databases and keys with what they held.
pub(crate) type Watched = Arc<Mutex<Vec<(u16, Box<[u8]>, u64)>>>;

/// What a client has said since MULTI or WATCH.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    /// MULTI was said.
    pub is_open: bool,
    /// A request was refused; EXEC will be, too.
    pub has_failed: bool,
    pub requests: Vec<Vec<u8>>,
    bytes: usize,
    /// The database that what is queued next will run in, if a SELECT before it says so.
    pub selected: Option<u16>,
    pub watched: Watched,
}

impl Transaction {
    pub fn queue(&mut self, args: Args<'_>) -> Result<(), WireError> {
        let request = args.encoded();
        self.bytes += request.len();
        if self.requests.len() >= REQUESTS_MAX || self.bytes > BYTES_MAX {
            self.has_failed = true;
            return Err(other("ERR the transaction has more than fits one"));
        }
        self.requests.push(request);
        Ok(())
    }
}

/// Requests and watched keys as they are sent to another node, or given to a script thread: see [`PeerCommand::Exec`].
pub(crate) fn to_args<'a>(
    key: &[u8],
    database: u16,
    watched: &Watched,
    requests: impl Iterator<Item = &'a [u8]>,
) -> Vec<Vec<u8>> {
    let watched = watched.lock();
    let mut args = vec![PeerCommand::Exec.word().to_vec(), key.to_vec(), watched.len().to_string().into_bytes()];
    args.extend(watched.iter().flat_map(|(of, key, number)| {
        // Of another database only for a thread of this node.
        let number = if *of == database { number.to_string() } else { format!("{number} {of}") };
        [key.to_vec(), number.into_bytes()]
    }));
    args.extend(requests.map(<[u8]>::to_vec));
    args
}

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

/// For routing, guarding and counting a whole transaction: as EXEC, with one key.
pub(crate) static ROW: LazyLock<Command> = LazyLock::new(|| {
    const KEY: &[KeySpec] = &[KeySpec { first: 1, last: 0, step: 1, flags: &[], notes: None, find: Find::Range }];
    let exec = command::lookup(b"exec").expect("EXEC is a command");
    Command {
        arity: -3,
        flags: Flags::WRITE,
        groups: Categories::TRANSACTION,
        keys: KEY,
        gateway: Gateway::Single,
        run: Run::Node(|_| Err(other("ERR a transaction is not run as one command"))),
        ..*exec
    }
});

/// What stands for the reply of what was queued and is no request: that cannot be, and each request has one reply all the same.
pub(crate) const NOT_A_REQUEST: &str = "ERR a queued request cannot be read any more: this is a fault of the server";

/// Keys to ask about, and where what they hold is kept.
#[derive(Debug)]
pub(crate) struct WatchedKeys {
    pub keys: Vec<Box<[u8]>>,
    pub into: Watched,
}

/// What one request stands for once it is run: its command and its arguments, if it is whole and known.
pub(crate) fn with_request<T>(request: &[u8], run: impl FnOnce(&'static Command, Args<'_>) -> T) -> Option<T> {
    let mut parser = Parser::new(Limits::default());
    let Ok(Progress::Request { .. }) = parser.parse(request) else { return None };
    let args = parser.args(request);
    command::find(args).map(|command| run(command, args))
}

/// The database that requests behind this one are for, if it is a SELECT.
pub(crate) fn selected_by(view: &View, command: &Command, args: Args<'_>) -> Option<u16> {
    let index = || args.get(1).and_then(parse_integer);
    command.internal_flags.has(InternalFlags::SELECT).then(index)?.and_then(|index| view.database_at(index))
}

/// The slots that requests of a transaction are about, as far as this node serves them.
pub(crate) fn slots_of<'a>(view: &View, database: u16, requests: impl Iterator<Item = &'a [u8]>) -> Vec<u16> {
    let (mut slots, mut among) = (Vec::new(), database);
    for request in requests {
        with_request(request, |command, args| {
            slots.extend(route::slots_of(command, args, among));
            among = selected_by(view, command, args).unwrap_or(among);
        });
    }
    slots.retain(|slot| Slot::new(*slot).is_some_and(|slot| view.is_mine(slot)));
    slots
}

/// What follows [`PeerCommand::Exec`] and a key in a transaction that is sent as a whole: watched keys with their numbers, and the requests.
pub(crate) fn parts_of<'a>(
    database: u16,
    args: Args<'a>,
) -> (impl Iterator<Item = (u16, &'a [u8], u64)>, impl Iterator<Item = &'a [u8]>) {
    let count = args.get(2).and_then(dcache_keyspace::key::parse_cursor).unwrap_or(0);
    let count = usize::try_from(count).unwrap_or(usize::MAX).min(args.len() / 2);
    let watched = (0..count).map(move |index| {
        let key = args.get(3 + 2 * index).unwrap_or_default();
        let mut numbers = args.get(4 + 2 * index).unwrap_or_default().split(|byte| *byte == b' ');
        let mut next = || numbers.next().and_then(dcache_keyspace::key::parse_cursor);
        let number = next().unwrap_or(0);
        (next().and_then(|of| u16::try_from(of).ok()).unwrap_or(database), key, number)
    });
    (watched, args.iter().skip(3 + 2 * count))
}

/// Whether one of these requests is a script.
pub(crate) fn has_script<'a>(requests: impl IntoIterator<Item = &'a [u8]>) -> bool {
    let is_script = |request| with_request(request, |command, _| command.gateway == Gateway::Script).unwrap_or(false);
    requests.into_iter().any(is_script)
}

/// A number that says what a key holds, and how often it has changed. To be asked for the first time behind
/// [`dcache_keyspace::changes::Changes::watch`].
pub(crate) fn number_of(node: &Node, database: u16, key: &[u8]) -> u64 {
    let changes =
        u64::from(node.keyspace.changes.of(&node.keyspace, database, key)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    value_number(node, database, key) ^ changes
}

/// A number that says what a key holds; 0 when there is none.
fn value_number(node: &Node, database: u16, key: &[u8]) -> u64 {
    let mut guard = node.engine().lock(slot_in(database, key).number());
    let Some(entry) = guard.peek(database, key, node.unix_ms()) else { return 0 };
    let expiry = entry.expires_at_ms().unwrap_or(u64::MAX).to_le_bytes();
    let value = entry.value();
    // Of this process alone, since another one stamps as it likes.
    let stamp = value
        .stamp()
        .map_or(0, |stamp| stamp ^ node.config.incarnation.0.wrapping_mul(0x9E37_79B9_7F4A_7C15))
        .to_le_bytes();
    let tail = [value.kind() as u8].into_iter().chain(stamp).chain(expiry);
    let hash = |seed: u64| {
        let bytes = value.beside_key().iter().copied().chain(tail);
        bytes.fold(seed, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
    };
    hash(0xcbf2_9ce4_8422_2325) | 1
}

#[cfg(test)]
mod tests;
