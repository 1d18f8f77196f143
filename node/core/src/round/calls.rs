//! Parses and runs the calls that a coordinator sends to their owner, and serves batches, which need no round.

use super::tasks::RoundContext;
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, Invocation, PREFETCHING_ARGS, RunMode};
use crate::route;
use dcache_commands::{self as command, Categories, Command, Flags, Routing};
use dcache_engine::ValueRef;
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::DATABASES;
use dcache_protocol::peer::DataHeader;
use dcache_protocol::resp::parse::{Args, ArgsLocation, Limits, Parser, Progress};
use dcache_protocol::resp::reply::Reply;
use dcache_protocol::{PartitionId, Slot};
use dcache_replication::commit::Cut;
use dcache_replication::commit::clock::FrozenClock;
use dcache_replication::commit::message::{Status, calls_in, is_compound};
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::locks::Lock;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

/// Size of the replies after which a node accepts no further calls of a pipeline.
pub(super) const REPLY_BYTES_MAX: usize = 1 << 20;

/// Number of calls whose keys are prefetched together.
const PREFETCHED_MAX: usize = 32;

/// Limits on the buffers that a thread keeps for reuse: their number, and the encoded size of the calls in each.
const SPARES_MAX: usize = 64;
const SPARE_BYTES_MAX: usize = 4 << 10;

thread_local! {
    #[allow(clippy::vec_box, reason = "the calls are moved several times for each message")]
    static SPARES: RefCell<Vec<Box<Calls>>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone, Copy, Debug)]
pub(super) struct ParsedCall {
    pub index: u32,
    pub database: u16,
    pub command: &'static Command,
    pub place: Option<KeyPlace>,
    /// Whether a replica had no memory for the call when it was deferred.
    pub is_refused: bool,
    /// The request's offset and length in [`Calls::bytes`].
    at: usize,
    pub length: usize,
    kept: ArgsLocation,
}

/// The calls of one message.
#[derive(Debug)]
pub(super) struct Calls {
    bytes: Vec<u8>,
    parser: Parser,
    pub list: Vec<ParsedCall>,
    /// Whether a call is a script, which can only run tentatively.
    pub has_scripts: bool,
}

impl Calls {
    /// Parses encoded calls. Returns `None` if one of them is not a command that can be forwarded.
    pub fn parse(cx: &RoundContext<'_>, encoded: &[u8]) -> Option<Box<Calls>> {
        let mut calls = SPARES.with_borrow_mut(Vec::pop).unwrap_or_else(Calls::empty);
        calls.bytes.extend_from_slice(encoded);
        calls.has_scripts = false;

        let mut recent = None;
        for call in calls_in(encoded) {
            let length = call.request.len();
            if calls.parser.parse_more(call.request) != Ok(Progress::Request { consumed: length }) {
                return None;
            }

            let kept = calls.parser.last();
            let args = calls.parser.args_of(kept, call.request);
            let command = match recent {
                Some(command) if kept.is_alike => command,
                _ => {
                    let command = command::find_call(args).filter(|command| is_forwardable(command))?;
                    calls.has_scripts |= command.routing == Routing::Script;
                    recent = command.is_named_alone(args.len()).then_some(command);
                    command
                }
            };

            let place =
                command.first_key(args).map(|key| KeyPlace::new(cx.node.engine(), cx.view.pins(), call.database, key));
            let at = call.request.as_ptr().addr() - encoded.as_ptr().addr();
            calls.list.push(ParsedCall {
                index: call.index,
                database: call.database,
                command,
                place,
                is_refused: false,
                at,
                length,
                kept,
            });
        }
        Some(calls)
    }

    fn empty() -> Box<Calls> {
        let parser = Parser::new(Limits::default());
        Box::new(Calls { bytes: Vec::new(), parser, list: Vec::new(), has_scripts: false })
    }

    /// Keeps the buffers for the next message.
    pub fn recycle(mut self: Box<Calls>) {
        if self.bytes.capacity() <= SPARE_BYTES_MAX {
            self.bytes.clear();
            self.list.clear();
            self.parser.forget();
            SPARES.with_borrow_mut(|spares| spares.extend((spares.len() < SPARES_MAX).then_some(self)));
        }
    }

    #[inline]
    pub fn args(&self, call: &ParsedCall) -> Args<'_> {
        self.parser.args_of(call.kept, &self.bytes[call.at..])
    }

    /// Iterates over the calls, and prefetches their keys a few calls ahead.
    pub fn prefetched<'a>(&'a self, cx: &'a RoundContext<'_>) -> impl Iterator<Item = &'a ParsedCall> {
        self.list.iter().enumerate().map(move |(position, call)| {
            if position % PREFETCHED_MAX == 0 {
                self.prefetch_from(cx, position);
            }
            call
        })
    }

    #[inline(never)]
    fn prefetch_from(&self, cx: &RoundContext<'_>, first: usize) {
        let calls = &self.list[first..self.list.len().min(first + PREFETCHED_MAX)];

        let mut keys = [(0, 0); PREFETCHED_MAX];
        let mut count = 0;
        for place in calls.iter().filter_map(|call| call.place) {
            keys[count] = (place.slot.number(), place.hash);
            count += 1;
        }

        let has_few_keys = |call: &&ParsedCall| call.only_place().is_none() && self.args(call).len() < PREFETCHING_ARGS;
        for call in calls.iter().filter(has_few_keys) {
            for key in command::keys_of(call.command, self.args(call)).skip(1).take(PREFETCHED_MAX - count) {
                let place = KeyPlace::new(cx.node.engine(), cx.view.pins(), call.database, key);
                keys[count] = (place.slot.number(), place.hash);
                count += 1;
            }
        }
        if count <= 1 {
            return;
        }

        if cx.view.has_replicas() {
            let slots = keys[..count].iter().map(|key| key.0);
            cx.node.replication().prefetch_slots(slots, calls[0].command.is_write());
        }
        cx.node.engine().prefetch(&keys[..count]);
    }

    #[inline(always)]
    pub fn is_mine(&self, cx: &RoundContext<'_>, call: &ParsedCall) -> bool {
        let is_mine = match call.only_place() {
            Some(place) => cx.view.is_mine(place.slot),
            None => route::is_all_mine(cx.view, call.command, self.args(call), call.database),
        };
        is_mine && cx.view.database(call.database % DATABASES) == call.database
    }

    /// Returns the lock on the first key of a call, which is at `place`.
    #[inline]
    pub fn first_lock(&self, cx: &RoundContext<'_>, call: &ParsedCall, place: KeyPlace) -> Lock {
        // A lock covers the same name in every database.
        let key = match place.database {
            0 => place.hash,
            _ => cx.node.engine().hash(0, call.command.first_key(self.args(call)).unwrap_or_default()),
        };

        Lock { slot: place.slot.number(), key, is_shared: call.command.is_read() }
    }

    /// Prepares to run a call.
    #[inline]
    pub fn invocation<'a>(&'a self, site: CallSite<'a>, call: &ParsedCall, mode: RunMode) -> Invocation<'a> {
        Invocation::new(site, call.command, self.args(call), call.database, call.place, mode)
    }

    /// Returns the partition in which the calls of a compound unit write first, if they may write several entries.
    pub fn written_partition(cx: &RoundContext<'_>, unit: &[ParsedCall]) -> Option<PartitionId> {
        let mut writes = unit.iter().filter(|call| call.command.is_write());
        let first = writes.next()?;
        let has_several = first.only_place().is_none() || writes.next().is_some();

        first.place.filter(|_| has_several).map(|place| cx.view.partition_of(place.slot))
    }

    /// Returns whether the calls belong to a pipeline, and none of them to a compound unit.
    pub fn are_independent(&self) -> bool {
        !self.list.is_empty() && self.list.iter().all(ParsedCall::is_independent)
    }

    /// Marks the independent calls for which a replica has no memory. Each fails alone at the commit.
    pub fn refuse_for_replicas(&mut self, cx: &RoundContext<'_>) {
        let replication = cx.node.replication();
        if !replication.has_full_replicas() {
            return;
        }

        for call in self.list.iter_mut().filter(|call| call.is_independent()) {
            let args = self.parser.args_of(call.kept, &self.bytes[call.at..]);
            call.is_refused =
                replication.check_replica_memory(cx.node.engine(), cx.view, call.command, args, call.database).is_err();
        }
    }

    /// Returns the number of leading calls that can run together: their replies are expected to fit in one response,
    /// and none uses a key before the remote waiters that an earlier one wakes. It separates no calls with the same
    /// index.
    pub fn count_fitting(&self, cx: &RoundContext<'_>, now_ms: u64) -> usize {
        let last_index = self.list.last().map_or(0, |call| call.index);
        let mut request_bytes = 0;
        let mut reply_bytes = 0;
        let mut count = 0;

        let mut awaited = BTreeSet::new();
        for unit in self.units() {
            if reply_bytes >= REPLY_BYTES_MAX
                || (cx.node.blocking.has_waiters() && self.overtakes_waiter(cx, unit, &mut awaited))
            {
                break;
            }
            count += unit.len();

            for call in unit.iter().filter(|call| call.index != last_index) {
                if !call.command.is_absolute(self.args(call)) {
                    reply_bytes += self.reply_bytes(cx, call, request_bytes, now_ms);
                }
                request_bytes = request_bytes.max(call.length);
            }
        }
        count
    }

    /// Returns whether `unit` uses one of the `awaited` keys. If not, adds those that it writes for remote waiters.
    fn overtakes_waiter<'a>(
        &'a self,
        cx: &RoundContext<'_>,
        unit: &[ParsedCall],
        awaited: &mut BTreeSet<&'a [u8]>,
    ) -> bool {
        let keys = |call: &ParsedCall| command::keys_of(call.command, self.args(call));
        if unit.iter().flat_map(keys).any(|key| awaited.contains(key)) {
            return true;
        }

        for call in unit.iter().filter(|call| call.command.is_write()) {
            awaited.extend(keys(call).filter(|key| cx.node.blocking.has_remote_waiter(call.database, key)));
        }
        false
    }

    /// Returns whether the calls of one unit are compound and read more than fits in a response. Such a unit must run as
    /// an atomic request, whose replies count towards the node's buffers.
    pub fn is_large_unit(&self, cx: &RoundContext<'_>, unit: &[ParsedCall], now_ms: u64) -> bool {
        let reads = unit.iter().filter(|call| is_compound(call.index) && call.command.is_read());

        reads.map(|call| self.reply_bytes(cx, call, 0, now_ms)).sum::<usize>() >= REPLY_BYTES_MAX
    }

    /// Iterates over the calls of each unit. An atomic request is one unit.
    pub fn units(&self) -> impl Iterator<Item = &[ParsedCall]> {
        self.list.chunk_by(|one, other| one.index == other.index)
    }

    /// Drops all calls but the first `count`, and returns the outcome with which only those take effect.
    pub fn cut_after(&mut self, count: usize) -> Cut {
        self.list.drain(count..).next().map_or(Cut::COMMIT, |call| Cut(call.index))
    }

    /// Estimates the size of a call's reply. Earlier calls may have stored up to `stored_bytes` in each of its keys.
    fn reply_bytes(&self, cx: &RoundContext<'_>, call: &ParsedCall, stored_bytes: usize, now_ms: u64) -> usize {
        let args = self.args(call);
        let command = call.command;
        if command.groups.has(Categories::KEYSPACE) && command.name != "dump" {
            return 0;
        }

        let bytes_of = |key| {
            let slot = call.only_place().map_or_else(|| cx.view.slot_in(call.database, key), |place| place.slot);
            stored_bytes + returned_bytes(cx, call, slot, key, now_ms)
        };
        command::keys_of(command, args).map(bytes_of).sum()
    }
}

/// Estimates how much of a key's current value a call returns.
fn returned_bytes(cx: &RoundContext<'_>, call: &ParsedCall, slot: Slot, key: &[u8], now_ms: u64) -> usize {
    let mut guard = cx.node.engine().lock(slot.number());
    if guard.is_expiry_deferred(call.database, key, now_ms) {
        return 0;
    }

    let Some(entry) = guard.peek_held(call.database, key, now_ms) else { return 0 };
    let (kind, bytes) = entry.kind_and_bytes();
    // A fast command returns few elements of a large collection.
    let is_partial = call.command.flags.has(Flags::FAST)
        && kind != dcache_engine::Kind::String
        && matches!(entry.value(), ValueRef::Large(_));
    if is_partial { (bytes as usize).min(REPLY_BYTES_MAX / 64) } else { bytes as usize }
}

impl ParsedCall {
    /// Returns whether the call is a whole unit of a pipeline.
    #[inline]
    pub fn is_independent(&self) -> bool {
        self.index != 0 && !is_compound(self.index)
    }

    #[inline]
    pub fn is_script(&self) -> bool {
        self.command.routing == Routing::Script
    }

    /// Returns the place of the call's key if its command always has exactly one.
    #[inline]
    pub fn only_place(&self) -> Option<KeyPlace> {
        self.place.filter(|_| self.command.routing == Routing::Single)
    }
}

fn is_forwardable(command: &Command) -> bool {
    use Routing::{Everywhere, SameSlot, Script, Sequential, Single, Split};
    matches!(command.routing, Single | Split(_) | SameSlot | Sequential | Everywhere(_) | Script)
}

/// Returns the state in which a client's calls run, or `None` if this node's metadata is too old for them.
pub(super) fn state_of(cx: &RoundContext<'_>, header: DataHeader) -> Option<ClientState> {
    if cx.view.epoch().0 < header.epoch {
        return None;
    }
    ClientState::for_peer(header.context, cx.view)
}

/// Appends the length-prefixed reply or error of `run`. Returns `false`, and appends nothing, if the node was not
/// serving the keys.
#[inline]
pub(super) fn put_reply<B: AsMut<Vec<u8>>>(
    state: &mut ClientState,
    out: &mut B,
    run: impl FnOnce(&mut ClientState, &mut B) -> Result<(), WireError>,
) -> bool {
    let start = out.as_mut().len();
    out.as_mut().extend_from_slice(&[0; 4]);
    let result = run(state, out);

    let out = out.as_mut();
    match result {
        Ok(()) => {}
        Err(WireError::NotServing | WireError::NoLease) => {
            out.truncate(start);
            return false;
        }
        Err(error) => Reply::new(out, state.context.version).error(&error),
    }
    let length = (out.len() - start - 4) as u32;
    out[start..start + 4].copy_from_slice(&length.to_le_bytes());
    true
}

/// Runs calls in order until one would have to wait. Returns the status and the number of calls that ran.
pub(super) fn run_batch(
    cx: &RoundContext<'_>,
    header: DataHeader,
    encoded: &[u8],
    at_ms: Option<u64>,
    out: &mut ReplyBuffer,
) -> (Status, u64) {
    let calls = Calls::parse(cx, encoded).filter(|calls| !calls.has_scripts);
    let state = state_of(cx, header).filter(|_| !cx.view.has_changed_since(header.epoch));
    let Some((calls, mut state)) = calls.zip(state) else { return (Status::NotServing, 0) };

    let node = cx.node;
    let limit = out.len() + REPLY_BYTES_MAX;
    let own_ms = cx.node.time.entry_ms(cx.now);
    let now_ms = at_ms.map_or(own_ms, |at_ms| FrozenClock { at_ms, age_ms: 0 }.local_ms(own_ms));
    let has_strong = node.replication().has_strong();
    let mut count = 0;
    let mut newest = None;
    for call in calls.prefetched(cx).take_while(|call| calls.is_mine(cx, call)) {
        let ParsedCall { command, database, .. } = *call;
        let args = calls.args(call);
        let locks = std::iter::once(()).flat_map(|()| node.locks_of(cx.view, command, args, database));
        let only_slot = call.only_place().map(|place| place.slot.number());
        if only_slot.is_none() && calls.is_large_unit(cx, std::slice::from_ref(call), now_ms) {
            break;
        }

        let Some(_key_guard) = node.locks.enter(cx.thread, only_slot, locks) else { break };

        let start = out.checkpoint();
        let waits = out.commit_waits.len();
        let has_replied = put_reply(&mut state, out, |state, out| {
            calls.invocation(cx.call_site(now_ms), call, RunMode::Standalone).run(state, out)
        });

        // A batch waits for no replica, so it cannot return a value that is not committed yet.
        if !has_replied || (command.is_read() && out.commit_waits.len() > waits) {
            out.rollback(start);
            if !has_replied && count == 0 {
                return (Status::NotServing, 0);
            }
            break;
        }
        node.wake_blocked(cx.view, cx.thread, &mut state.ready);

        if only_slot.is_none() || has_strong {
            newest = newest.max(last_write(cx, &calls, call));
        }
        if at_ms.is_some() && has_missed_entry(cx, &calls, call, now_ms) {
            newest = Some(cx.now);
        }

        count += 1;
        if out.len() >= limit {
            break;
        }
    }

    calls.recycle();
    let age = newest.and_then(|stamp| u32::try_from(cx.since(stamp).as_micros()).ok());
    (Status::Ran(age.unwrap_or(u32::MAX)), count)
}

/// Returns whether an entry that a call could have seen at the instant `now_ms` may have been removed because it expired.
fn has_missed_entry(cx: &RoundContext<'_>, calls: &Calls, call: &ParsedCall, now_ms: u64) -> bool {
    let slots = route::slots_of(cx.view, call.command, calls.args(call), call.database);
    cx.node.replication().expiries.earliest_instant(slots.into_iter()) > now_ms
}

/// Returns the time of the last write that a call may have seen, or now if such writes leave no stamp.
fn last_write(cx: &RoundContext<'_>, calls: &Calls, call: &ParsedCall) -> Option<Duration> {
    let RoundContext { node, view, now, .. } = *cx;
    let replication = node.replication();

    // The successor of a parked primary may be committing writes right now.
    let is_stamped = |partition, is_strong: &dyn Fn() -> bool| {
        replication.is_open(partition) && (view.is_replicated(partition) || !is_strong())
    };

    if call.command.lists_keys() {
        let are_stamped = view.own_partitions().all(|partition| is_stamped(partition, &|| replication.has_strong()));

        return if are_stamped { replication.stamps.newest() } else { Some(now) };
    }

    let of_key = |key| {
        let slot = call.only_place().map_or_else(|| view.slot_in(call.database, key), |place| place.slot);
        let is_strong = || replication.is_strong(view.namespace_of(call.database, key));

        if is_stamped(view.partition_of(slot), &is_strong) { replication.stamps.get(slot) } else { Some(now) }
    };
    command::keys_of(call.command, calls.args(call)).filter_map(of_key).max()
}
