//! Transactions: the commands queued between `MULTI` and `EXEC`, and the keys guarded by `WATCH`.
//!
//! ```text
//! EXEC ─► all keys are local           ─► takes their locks and runs in the session
//!      ─► all keys are on another node ─► forwarded as one request, and runs like that there
//!      ─► keys are on several nodes    ─► a round ([`crate::round`])
//! ```
//!
//! `place.rs` decides where the transaction and each of its commands run, and `run.rs` runs them. On the cluster port,
//! all keys must be in one slot, as in Redis Cluster, so only the first case applies.
//!
//! `WATCH` records a fingerprint of each key, computed from its value, its expiry and its write count
//! ([`dcache_keyspace::changes`]). For a large collection, the fingerprint uses a stamp that every change updates, so
//! that the contents need not be read. Counts and stamps are local to one primary, so the fingerprint also covers the
//! partition's term and the process. Any change of primary therefore aborts the transaction.
//!
//! Replicas apply a transaction's changes one at a time, so a client that reads from a replica may see a partly applied
//! transaction.

mod footprint;
mod place;
mod run;
pub(crate) mod steps;

pub(crate) use footprint::Footprint;
pub(crate) use place::{RequestPlace, TransactionPlace, place_of, place_requests, samples_cluster};
pub(crate) use run::{LocalTransaction, QueuedRequest};

use crate::node::Node;
use dcache_commands::{
    self as command, Categories, Command, Dispatch, Find, Flags, Handler, InternalFlags, KeySpec, Routing,
};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress, parse_integer};
use dcache_state::clients::memory::Charge;
use dcache_state::view::View;
use parking_lot::Mutex;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

/// Maximum number of requests in one transaction. `BYTES_MAX` limits their total size.
const REQUESTS_MAX: usize = 1 << 20;
const BYTES_MAX: usize = 256 << 20;

/// Bytes charged for a queued request or a watched key in addition to its length.
const ENTRY_BYTES: usize = 64;

/// The fingerprints of the watched keys, by database and key.
pub(crate) type Watched = Arc<Mutex<BTreeMap<(u16, Box<[u8]>), u64>>>;

/// A client's transaction state, which exists from its first `MULTI` or `WATCH`.
#[derive(Debug)]
pub(crate) struct Transaction {
    /// Whether the client has sent `MULTI`.
    pub is_open: bool,
    /// Whether a request was rejected while queuing or a key could not be watched, which makes `EXEC` fail.
    pub has_failed: bool,
    pub requests: Vec<Vec<u8>>,
    bytes: usize,
    /// The part of `bytes` that belongs to commands that may store their arguments.
    pub stored_bytes: usize,
    /// Whether every request involves only the owner of its one key.
    pub is_plain: bool,
    /// Whether a queued request changes the function libraries.
    pub changes_functions: bool,
    /// The database chosen by the last queued `SELECT`, in which subsequently queued requests will run.
    pub selected: Option<u16>,
    pub watched: Watched,
    /// The memory of the requests and the watched keys.
    charge: Charge,
}

impl Transaction {
    pub fn new(charge: Charge) -> Transaction {
        Transaction {
            is_open: false,
            has_failed: false,
            requests: Vec::new(),
            bytes: 0,
            stored_bytes: 0,
            is_plain: true,
            changes_functions: false,
            selected: None,
            watched: Watched::default(),
            charge,
        }
    }

    /// Adds a request. A transaction that has failed keeps none, because they will never run.
    pub fn queue(&mut self, node: &Node, command: &Command, args: Args<'_>) -> Result<(), WireError> {
        if self.has_failed {
            return Ok(());
        }

        // Shrinking the request would split off a tiny block, which keeps its neighbours from merging once they are
        // free.
        let request = args.encoded();
        self.bytes += request.len();
        if self.requests.len() >= REQUESTS_MAX || self.bytes > BYTES_MAX {
            self.fail();
            return Err(other("ERR the transaction is too large"));
        }

        if command.may_store() {
            self.stored_bytes += request.len();
            node.check_write_size(self.stored_bytes).inspect_err(|_| self.fail())?;
        }

        self.reserve(request.capacity())?;
        self.requests.push(request);
        Ok(())
    }

    /// Reserves memory for a request or a watched key. The transaction fails if there is none.
    pub fn reserve(&mut self, length: usize) -> Result<(), WireError> {
        self.charge.try_grow(length + ENTRY_BYTES).inspect_err(|_| self.fail())
    }

    /// Makes `EXEC` fail, and frees the transaction's memory.
    pub fn fail(&mut self) {
        self.has_failed = true;
        self.requests = Vec::new();
        self.stored_bytes = 0;
        self.watched = Watched::default();
        self.charge.set(0);
    }
}

/// Encodes the watched keys and the requests as the arguments of a [`PeerCommand::Exec`], for another node or a script
/// thread.
pub(crate) fn to_args<'a>(
    key: &[u8],
    database: u16,
    watched: &Watched,
    requests: impl Iterator<Item = &'a [u8]>,
) -> Vec<Cow<'a, [u8]>> {
    let watched = watched.lock();
    let mut args = vec![PeerCommand::Exec.word().to_vec(), key.to_vec(), watched.len().to_string().into_bytes()];
    args.extend(watched.iter().flat_map(|((of, key), number)| {
        // Keys from another database only occur in a job on this node.
        let number = if *of == database { number.to_string() } else { format!("{number} {of}") };
        [key.to_vec(), number.into_bytes()]
    }));

    args.into_iter().map(Cow::Owned).chain(requests.map(Cow::Borrowed)).collect()
}

fn other(text: impl Into<String>) -> WireError {
    WireError::Other(text.into())
}

/// A command descriptor outside the command table that stands for a whole transaction in routing, consistency checks
/// and stats. It is counted as `EXEC` and has one key.
pub(crate) static ROW: LazyLock<Command> = LazyLock::new(|| {
    const KEY: &[KeySpec] = &[KeySpec { first: 1, last: 0, step: 1, flags: &[], notes: None, find: Find::Range }];
    let exec = command::lookup(b"exec").expect("EXEC is a command");
    Command {
        arity: -3,
        flags: Flags::WRITE,
        groups: Categories::TRANSACTION,
        keys: KEY,
        routing: Routing::Single,
        dispatch: Dispatch::Node(Handler::WholeTransaction),
        ..*exec
    }
});

/// The reply for a queued request that cannot be parsed. This should never happen, but every queued request must get
/// exactly one reply.
pub(crate) const NOT_A_REQUEST: &str = "ERR internal error: a queued request could not be parsed";

/// Remote keys whose fingerprints must be fetched, and the watch list to add them to.
#[derive(Debug)]
pub(crate) struct WatchedKeys {
    pub keys: Vec<Box<[u8]>>,
    pub into: Watched,
}

/// Parses an encoded request and calls `run` with its command and arguments. Returns `None` if the request is
/// incomplete or matches no command.
pub(crate) fn with_request<T>(request: &[u8], run: impl FnOnce(&'static Command, Args<'_>) -> T) -> Option<T> {
    with_args(request, |args| command::find(args).map(|command| run(command, args)))?
}

/// Like [`with_request`], for a request that this node has built, which may be an internal command.
pub(crate) fn with_call<T>(request: &[u8], run: impl FnOnce(&'static Command, Args<'_>) -> T) -> Option<T> {
    with_args(request, |args| command::find_call(args).map(|command| run(command, args)))?
}

/// Parses an encoded request and calls `run` with its arguments. Returns `None` unless it is exactly one request.
#[inline]
pub(crate) fn with_args<T>(request: &[u8], run: impl FnOnce(Args<'_>) -> T) -> Option<T> {
    thread_local! {
        /// Reused parsers. A request can contain others, so several may be in use at once.
        static PARSERS: RefCell<Vec<Parser>> = const { RefCell::new(Vec::new()) };
    }

    let mut parser = PARSERS.with_borrow_mut(Vec::pop).unwrap_or_else(|| Parser::new(Limits::default()));
    if parser.parse_more(request) != Ok(Progress::Request { consumed: request.len() }) {
        return None;
    }

    let result = run(parser.args(request));
    parser.forget();
    PARSERS.with_borrow_mut(|parsers| parsers.push(parser));
    Some(result)
}

/// Calls `visit` for each request, with the database that the preceding `SELECT`s have chosen.
pub(crate) fn try_each<'a>(
    view: &View,
    mut database: u16,
    mut requests: impl Iterator<Item = &'a [u8]>,
    mut visit: impl FnMut(&QueuedRequest<'_>) -> Result<(), WireError>,
) -> Result<(), WireError> {
    requests.try_for_each(|bytes| {
        let visited = with_request(bytes, |command, args| {
            let queued = QueuedRequest { bytes, command, args, database, following: &[] };
            database = selected_by(view, command, args).unwrap_or(database);
            visit(&queued)
        });
        visited.unwrap_or_else(|| Err(other(NOT_A_REQUEST)))
    })
}

/// Returns the database that the request selects, or `None` if it is not a valid `SELECT`.
pub(crate) fn selected_by(view: &View, command: &Command, args: Args<'_>) -> Option<u16> {
    let index = || args.get(1).and_then(parse_integer);
    command.internal_flags.has(InternalFlags::SELECT).then(index)?.and_then(|index| view.database_at(index))
}

/// Decodes the arguments of a [`PeerCommand::Exec`] into the watched keys, with their databases and fingerprints, and
/// the requests.
pub(crate) fn parts_of<'a>(
    database: u16,
    args: Args<'a>,
) -> (impl Iterator<Item = (u16, &'a [u8], u64)>, impl Iterator<Item = &'a [u8]> + Clone) {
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

/// Returns the fingerprint of a key, which covers its value, its write count and its primary.
/// [`dcache_keyspace::changes::Changes::watch`] must be called before the first fingerprint is taken.
pub(crate) fn number_of(node: &Node, view: &View, database: u16, key: &[u8]) -> u64 {
    let changes = u64::from(node.keyspace.changes.of(&node.keyspace, database, key));
    let value = value_number(node, view, database, key);
    let term = view.metadata.of_slot(view.slot_in(database, key)).term;

    [node.config.incarnation.0, term, changes, value].into_iter().fold(0, mix)
}

/// Returns a hash of a key's value and expiry, or 0 if the key does not exist.
fn value_number(node: &Node, view: &View, database: u16, key: &[u8]) -> u64 {
    let mut guard = node.engine().lock(view.slot_in(database, key).number());
    let Some(entry) = guard.peek(database, key, node.unix_ms()) else { return 0 };
    let value = entry.value();

    let contents = node.engine().hash(database, value.beside_key());
    let expiry = entry.expires_at_ms().unwrap_or(u64::MAX);
    let stamp = value.stamp().unwrap_or(0);
    [contents, value.kind() as u64, stamp, expiry].into_iter().fold(0, mix) | 1
}

fn mix(hash: u64, part: u64) -> u64 {
    (hash.rotate_left(29) ^ part).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

#[cfg(test)]
mod tests;
