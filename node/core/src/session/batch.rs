//! Request batching: parses the complete requests in a client's input before running the first of them.
//!
//! ```text
//! input ─► parse ─► resolve, slot and hash of the first key      one request at a time, up to REQUESTS_MAX
//!       ─► prefetch buckets ─► prefetch entries                  memory latency is paid once per batch
//!       ─► run in order, using the results found here            done by the session
//! ```
//!
//! Parsing ahead makes no routing decisions. Slot ownership and the selected database are checked when each request
//! runs. If the session stops partway, because the output is full or a request was forwarded, the next call resumes the
//! batch. The input must then start at the first request that has not run; the batch keeps no other reference to it.

use crate::node::Node;
use dcache_commands::{self as command, Command, Routing};
use dcache_keyspace::KeyPlace;
use dcache_protocol::Slot;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::Pins;
use dcache_protocol::resp::parse::{Args, ArgsLocation, Limits, Parser, Progress, ProtocolError};
use dcache_state::view::View;
use std::sync::Arc;

/// Maximum number of requests per batch: enough to hide memory latency, but few enough that prefetched data stays in
/// the CPU cache.
const REQUESTS_MAX: usize = 64;

/// Request capacity that an idle session keeps allocated.
const REQUESTS_KEPT: usize = 16;

/// Total number of arguments at which a batch stops parsing further requests.
const ARGS_MAX: usize = 4096;

/// The parsed requests of one client that have not run yet.
#[derive(Debug)]
pub(crate) struct Batch {
    parser: Parser,
    requests: Vec<ParsedRequest>,
    /// The pins from which the requests' slots are computed. Holding them lets the batch parse without a view.
    pins: Arc<Pins>,
    /// Slot and hash of each request's first key.
    keys: Vec<(u16, u64)>,
    /// Index of the next request to run.
    next: usize,
    /// Bytes of empty input, such as blank lines, after the last request.
    skipped: usize,
    /// The command of the last parsed request, if its name alone identifies it.
    recent: Option<&'static Command>,
    /// Whether requests are resolved with the node's renamed commands.
    pub follows_renames: bool,
    /// A protocol error that follows the parsed requests. The connection closes once they have run.
    error: Option<ProtocolError>,
    /// The position of the first request that may be forwarded together with others.
    pub forwards_from: usize,
    /// Whether to parse as many requests as can be forwarded together. Their keys are then prefetched by
    /// [`Batch::has_remote`].
    pub is_wide: bool,
    has_remote: Option<bool>,
}

/// A request that has been parsed ahead.
#[derive(Debug)]
pub(crate) struct ParsedRequest {
    /// Bytes of empty input before the request.
    skipped: usize,
    /// Length of the request in bytes.
    length: usize,
    kept: ArgsLocation,
    /// `None` if the request matches no entry in the command table. The error is reported when it runs.
    pub command: Option<&'static Command>,
    pub place: Option<KeyPlace>,
    /// Whether this is a read that was forwarded in a pipeline, got no reply, and is about to be repeated.
    pub may_have_run: bool,
    /// Whether the input calls the command by a new name. Only the arguments have the original one, so the request's
    /// bytes must not be passed on.
    pub is_renamed: bool,
}

impl ParsedRequest {
    /// Creates an entry for a request that does not come from the client's current input.
    pub fn apart(command: &'static Command, place: Option<KeyPlace>) -> ParsedRequest {
        ParsedRequest {
            skipped: 0,
            length: 0,
            kept: ArgsLocation::default(),
            command: Some(command),
            place,
            may_have_run: false,
            is_renamed: false,
        }
    }

    /// Returns the number of input bytes that running this request consumes.
    pub fn bytes(&self) -> usize {
        self.skipped + self.length
    }
}

/// The result of [`Batch::next`].
#[derive(Debug)]
pub(crate) enum NextInBatch {
    /// A request is available from [`Batch::request`].
    Request,
    /// No complete request remains. `consumed` bytes of empty input were skipped, and at least `wanted` more bytes are
    /// needed.
    Incomplete {
        consumed: usize,
        wanted: usize,
    },
    Broken(ProtocolError),
}

impl Batch {
    pub fn new(pins: Arc<Pins>, follows_renames: bool) -> Batch {
        Batch {
            parser: Parser::new(Limits::default()),
            requests: Vec::new(),
            pins,
            keys: Vec::new(),
            next: 0,
            skipped: 0,
            recent: None,
            follows_renames,
            error: None,
            forwards_from: 0,
            is_wide: false,
            has_remote: None,
        }
    }

    /// Adopts the pins of `view`. `input` must start at the first request that has not run.
    #[inline]
    pub fn follow_pins(&mut self, view: &View, input: &[u8]) {
        if !Arc::ptr_eq(&self.pins, view.pins()) {
            self.replace_pins(view.pins(), input);
        }
    }

    /// Puts back the current request, which did not run, so that [`Batch::next`] yields it again.
    pub fn put_back(&mut self) {
        self.next -= 1;
    }

    /// Discards the incomplete request at the start of `input`, if the node cannot store it beside the `queued` bytes
    /// of its transaction. Returns its command and its error in that case.
    pub fn discard_oversized(
        &mut self,
        node: &Node,
        input: &[u8],
        queued: usize,
    ) -> Option<(&'static Command, WireError)> {
        let (name, length) = self.parser.arriving(input)?;
        let command = if self.follows_renames { node.config.renames.lookup(name) } else { command::lookup(name) }?;
        if !command.may_store() {
            return None;
        }

        let error = node.check_write_size(queued + length).err()?;
        self.parser.discard();
        Some((command, error))
    }

    /// Advances to the next request. `input` must start at the client's first unconsumed byte.
    #[inline]
    pub fn next(&mut self, node: &Node, database: u16, input: &[u8]) -> NextInBatch {
        if self.next == self.requests.len() && input.is_empty() && self.is_small() {
            return NextInBatch::Incomplete { consumed: 0, wanted: 1 };
        }
        if self.next == self.requests.len()
            && let Some(wanted) = self.read(node, database, input)
        {
            return NextInBatch::Incomplete { consumed: std::mem::take(&mut self.skipped), wanted };
        }
        if self.next == self.requests.len() {
            return NextInBatch::Broken(self.error.unwrap_or(ProtocolError::InvalidMultibulkLength));
        }
        self.next += 1;
        NextInBatch::Request
    }

    /// Parses `input` now, unless earlier requests are pending. If it holds exactly one request, returns the slot and
    /// hash of its key, which has not been prefetched.
    #[inline]
    pub fn read_early(&mut self, node: &Node, database: u16, input: &[u8]) -> Option<(u16, u64)> {
        if self.next < self.requests.len() {
            return None;
        }
        self.read(node, database, input);
        self.keys.first().copied().filter(|_| self.requests.len() == 1)
    }

    /// Returns whether the batch has no pending error and holds no more memory than an idle session may keep.
    #[inline]
    fn is_small(&self) -> bool {
        self.requests.capacity() <= REQUESTS_KEPT && self.parser.keeps_little() && self.error.is_none()
    }

    /// Advances to the next request if it has already been parsed and satisfies `is_such`.
    #[inline(always)]
    pub fn next_if(&mut self, is_such: impl Fn(&ParsedRequest) -> bool) -> bool {
        let is_continuation = matches!(self.requests.get(self.next), Some(next) if is_such(next));
        self.next += usize::from(is_continuation);
        is_continuation
    }

    /// Returns the current request and its arguments. `input` must be the slice that was passed to [`Batch::next`].
    #[inline]
    pub fn request<'a>(&'a self, input: &'a [u8]) -> (&'a ParsedRequest, Args<'a>) {
        let parsed = &self.requests[self.next - 1];
        (parsed, self.parser.args_of(parsed.kept, input.get(parsed.skipped..).unwrap_or_default()))
    }

    /// Returns the index of the current request.
    pub fn position(&self) -> usize {
        self.next - 1
    }

    /// Returns the number of requests from the current one on.
    pub fn count_remaining(&self) -> usize {
        self.requests.len() - self.position()
    }

    /// Returns the slot of the first key of each write that has not run yet, if it can change only that key.
    pub fn slots_to_write(&self) -> impl Iterator<Item = Slot> {
        let is_write = |command: &Command| command.is_write() && command.is_plain();
        let writes = self.requests[self.next..].iter().filter(move |request| request.command.is_some_and(is_write));

        writes.filter_map(|request| Some(request.place?.slot))
    }

    /// Returns whether the batch is a single write that splits by key, such as `MSET`.
    #[inline]
    pub fn is_one_split_write(&self) -> bool {
        let is_split_write = |command: &Command| matches!(command.routing, Routing::Split(_)) && command.is_write();
        matches!(&self.requests[..], [only] if only.command.is_some_and(is_split_write))
    }

    /// Returns whether the batch has several requests, and keys on other nodes.
    pub fn has_remote(&mut self, node: &Node, view: &View) -> bool {
        self.requests.len() > 1
            && *self.has_remote.get_or_insert_with(|| {
                let count = self.keys.len();
                self.keys.retain(|(slot, _)| Slot::new(*slot).is_some_and(|slot| view.is_mine(slot)));
                node.engine().prefetch(&self.keys);
                self.keys.len() < count
            })
    }

    /// Returns the current request and those behind it, each with its arguments and its bytes.
    #[inline]
    pub fn remaining<'a>(&'a self, input: &'a [u8]) -> impl Iterator<Item = (&'a ParsedRequest, Args<'a>, &'a [u8])> {
        self.remaining_bytes(input).map(|(parsed, request)| (parsed, self.args_of(parsed, request), request))
    }

    /// Like [`Batch::remaining`], for a caller that rarely needs the arguments.
    #[inline]
    pub fn remaining_bytes<'a>(&'a self, mut input: &'a [u8]) -> impl Iterator<Item = (&'a ParsedRequest, &'a [u8])> {
        self.requests[self.position()..].iter().map(move |parsed| {
            let request = &input[parsed.skipped..parsed.bytes()];
            input = &input[parsed.bytes()..];
            (parsed, request)
        })
    }

    /// Returns the arguments of a request from [`Batch::remaining_bytes`].
    #[inline]
    pub fn args_of<'a>(&'a self, parsed: &ParsedRequest, request: &'a [u8]) -> Args<'a> {
        self.parser.args_of(parsed.kept, request)
    }

    /// Keeps the fast path from running the remaining requests for which `has_reply` yields `true`.
    pub fn mark_replied(&mut self, has_reply: impl Iterator<Item = bool>) {
        let requests = self.requests[self.next - 1..].iter_mut().zip(has_reply);
        for (parsed, has_reply) in requests {
            if has_reply {
                parsed.place = None;
            }
        }
    }

    /// Sets [`ParsedRequest::may_have_run`] for the request that is `offset` places behind the current one.
    pub fn mark_unanswered(&mut self, offset: usize) {
        let index = self.position() + offset;
        self.requests[index].may_have_run = true;
    }

    /// Replaces the batch with the requests at the start of `input`, and prefetches their keys. Returns the number of
    /// additional bytes needed if no request is complete.
    fn read(&mut self, node: &Node, database: u16, input: &[u8]) -> Option<usize> {
        self.reset();
        let wanted = self.parse(node, database, input);

        if self.requests.len() > 1 && !self.is_wide {
            if node.replication().write_log.is_on() {
                node.replication().prefetch_slots(self.keys.iter().map(|(slot, _)| *slot), false);
            }
            node.engine().prefetch(&self.keys);
        }

        (self.requests.is_empty() && self.error.is_none()).then_some(wanted)
    }

    /// Discards the requests that have run, and releases the memory of a large batch.
    #[inline(always)]
    fn reset(&mut self) {
        self.requests.clear();
        self.keys.clear();
        if self.requests.capacity() > REQUESTS_KEPT {
            self.requests.shrink_to(REQUESTS_KEPT);
            self.keys.shrink_to(REQUESTS_KEPT);
        }

        self.next = 0;
        self.forwards_from = 0;
        self.has_remote = None;
        self.parser.forget();
    }

    /// Parses requests until the batch is full, the input ends or a protocol error occurs. Returns the number of
    /// additional bytes needed if the input ended, and 0 otherwise.
    #[inline(always)]
    fn parse(&mut self, node: &Node, database: u16, input: &[u8]) -> usize {
        let requests_max = if self.is_wide { crate::round::pipeline::UNITS_MAX } else { REQUESTS_MAX };

        let mut at = std::mem::take(&mut self.skipped);
        let mut wanted = 0;
        let mut start = 0;
        while self.error.is_none() && self.requests.len() < requests_max {
            // The limit never applies to the first request, whose arguments from earlier input already count towards
            // it.
            if !self.requests.is_empty() && self.parser.args_kept() >= ARGS_MAX {
                break;
            }

            let rest = &input[at..];
            match self.parser.parse_more(rest) {
                Ok(Progress::Request { consumed }) => {
                    let kept = self.parser.last();
                    let args = self.parser.args_of(kept, rest);
                    let command = match self.recent {
                        Some(command) if kept.is_alike => Some(command),
                        _ if self.follows_renames => {
                            self.push_with_renames(node, database, rest, at - start, consumed);
                            at += consumed;
                            start = at;
                            continue;
                        }
                        _ => remember(&mut self.recent, command::find(args), args),
                    };

                    let key = command.and_then(|command| command.first_key(args));
                    let place = key.map(|key| KeyPlace::new(node.engine(), &self.pins, database, key));
                    if let Some(place) = place {
                        self.keys.push((place.slot.number(), place.hash));
                    }

                    let skipped = at - start;
                    self.requests.push(ParsedRequest {
                        skipped,
                        length: consumed,
                        kept,
                        command,
                        place,
                        may_have_run: false,
                        is_renamed: false,
                    });
                    at += consumed;
                    start = at;
                }
                Ok(Progress::Empty { consumed }) => at += consumed,
                Ok(Progress::Incomplete { wanted: bytes }) => {
                    wanted = bytes;
                    break;
                }
                Err(error) => self.error = Some(error),
            }
        }
        self.skipped = at - start;

        wanted
    }

    /// Adds the request that the parser has just completed, on a node with renamed commands. The request is the first
    /// `length` bytes of `input`, and follows `skipped` bytes of empty input.
    #[inline(never)]
    fn push_with_renames(&mut self, node: &Node, database: u16, input: &[u8], skipped: usize, length: usize) {
        let mut kept = self.parser.last();
        let args = self.parser.args_of(kept, input);
        let command = remember(&mut self.recent, node.config.renames.find(args), args);

        let key = command.and_then(|command| command.first_key(args));
        let place = key.map(|key| KeyPlace::new(node.engine(), &self.pins, database, key));
        if let Some(place) = place {
            self.keys.push((place.slot.number(), place.hash));
        }

        let original = command.and_then(|command| command.name_instead_of(&args[0]));
        if let Some(name) = original {
            kept = self.parser.rename_last(name.as_bytes(), input);
            self.recent = None;
        }

        let is_renamed = original.is_some();
        self.requests.push(ParsedRequest { skipped, length, kept, command, place, may_have_run: false, is_renamed });
    }

    /// Replaces the pins. If they differ, recomputes the slots of the requests that have not run.
    #[cold]
    fn replace_pins(&mut self, pins: &Arc<Pins>, mut input: &[u8]) {
        let previous = std::mem::replace(&mut self.pins, Arc::clone(pins));
        if previous == *pins {
            return;
        }

        for parsed in &mut self.requests[self.next..] {
            let Some((request, rest)) = input.split_at_checked(parsed.bytes()) else { return };
            let args = self.parser.args_of(parsed.kept, &request[parsed.skipped..]);
            input = rest;

            let key = parsed.command.and_then(|command| command.first_key(args));
            if let Some(place) = &mut parsed.place
                && let Some(key) = key
            {
                place.slot = pins.slot_in(place.database, key);
            }
        }
    }
}

/// Returns `found`, and caches it in `recent` for the requests that start like `args`.
#[inline(always)]
fn remember(
    recent: &mut Option<&'static Command>,
    found: Option<&'static Command>,
    args: Args<'_>,
) -> Option<&'static Command> {
    *recent = found.filter(|command| command.is_named_alone(args.len()));
    found
}
