//! A batch: the requests that stand whole in a client's input, read before the first of them runs.
//!
//! ```text
//! input ─► parse ─► resolve, slot and hash of the first key      one request after the other, up to REQUESTS_MAX
//!       ─► prefetch buckets ─► prefetch entries                  memory is waited for once, not once a request
//!       ─► run, in order, each with what was found here          the session
//! ```
//!
//! Reading ahead decides nothing: who owns a slot, and in which database a request runs, is looked at when its turn comes.
//! A session that stops in the middle (a full output, a forward) goes on with the rest of the batch when it is called again:
//! the input then begins at the first request that has not run, and that is all a batch knows about it.
//!
//! What runs, and what it answers, is the session's.

use crate::command::{self, Command};
use crate::node::Node;
use dcache_keyspace::KeyPlace;
use dcache_protocol::resp::parse::{Args, ArgsLocation, Limits, Parser, Progress, ProtocolError};

/// Most requests read ahead: enough to hide the memory's latency, few enough that what was prefetched is still there.
const REQUESTS_MAX: usize = 64;

/// An idle client's session has room for this many.
const REQUESTS_KEPT: usize = 16;

/// No further request is read ahead once those read have this many arguments together.
const ARGS_MAX: usize = 1024;

/// The requests read from one client's input that have not run yet.
#[derive(Debug)]
pub(crate) struct Batch {
    parser: Parser,
    requests: Vec<Ahead>,
    /// Slot and hash of their first keys.
    keys: Vec<(u16, u64)>,
    /// Those before this one have run.
    next: usize,
    /// Bytes behind the last request that ask nothing.
    skipped: usize,
    /// That of the request read last, if its name alone says which it is.
    recent: Option<&'static Command>,
    /// What comes behind the requests is broken, and the connection ends once they have run.
    error: Option<ProtocolError>,
}

/// One request read ahead.
#[derive(Debug)]
pub(crate) struct Ahead {
    /// Bytes before it that ask nothing.
    skipped: usize,
    /// Its own bytes.
    length: usize,
    kept: ArgsLocation,
    /// None: it fits no row of the command table, and whoever runs it says why.
    pub command: Option<&'static Command>,
    pub place: Option<KeyPlace>,
}

impl Ahead {
    /// A request that was not read from a client's input just now.
    pub fn apart(command: &'static Command, place: Option<KeyPlace>) -> Ahead {
        Ahead { skipped: 0, length: 0, kept: ArgsLocation::default(), command: Some(command), place }
    }

    /// Bytes of the input that are done with once it has run.
    pub fn bytes(&self) -> usize {
        self.skipped + self.length
    }
}

/// What a batch has to offer next.
#[derive(Debug)]
pub(crate) enum NextInBatch {
    /// [`Batch::request`] has it.
    Request,
    /// `consumed` bytes ask nothing; at least `wanted` more complete the next request.
    Incomplete {
        consumed: usize,
        wanted: usize,
    },
    Broken(ProtocolError),
}

impl Batch {
    pub fn new() -> Batch {
        Batch {
            parser: Parser::new(Limits::default()),
            requests: Vec::new(),
            keys: Vec::new(),
            next: 0,
            skipped: 0,
            recent: None,
            error: None,
        }
    }

    /// The request that [`Batch::next`] answered last did not run, and is the next one again.
    pub fn put_back(&mut self) {
        self.next -= 1;
    }

    /// The next request to run. `input` begins at the first byte of the client's that is not consumed.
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

    /// Reads `input` now, unless requests of earlier input are left. Answers slot and hash of the key if it has just one, for which
    /// nothing was prefetched.
    #[inline]
    pub fn read_early(&mut self, node: &Node, database: u16, input: &[u8]) -> Option<(u16, u64)> {
        if self.next < self.requests.len() {
            return None;
        }
        self.read(node, database, input);
        self.keys.first().copied().filter(|_| self.requests.len() == 1)
    }

    /// Nothing is left of it but memory that an idle client's session may keep.
    #[inline]
    fn is_small(&self) -> bool {
        self.requests.capacity() <= REQUESTS_KEPT && self.parser.keeps_little() && self.error.is_none()
    }

    /// Goes on to the next request if it was read already and is such a one.
    #[inline]
    pub fn next_if(&mut self, is_such: impl Fn(&Ahead) -> bool) -> bool {
        let is_continuation = self.requests.get(self.next).is_some_and(is_such);
        self.next += usize::from(is_continuation);
        is_continuation
    }

    /// The request that [`Batch::next`] answered and its arguments, from the input it was given.
    #[inline]
    pub fn request<'a>(&'a self, input: &'a [u8]) -> (&'a Ahead, Args<'a>) {
        let ahead = &self.requests[self.next - 1];
        (ahead, self.parser.args_of(ahead.kept, input.get(ahead.skipped..).unwrap_or_default()))
    }

    /// Reads requests until there are enough or no more. How many bytes are wanted, when there is not one.
    fn read(&mut self, node: &Node, database: u16, input: &[u8]) -> Option<usize> {
        self.requests.clear();
        self.keys.clear();
        if self.requests.capacity() > REQUESTS_KEPT {
            self.requests.shrink_to(REQUESTS_KEPT);
            self.keys.shrink_to(REQUESTS_KEPT);
        }
        self.next = 0;
        self.parser.forget();
        let mut at = std::mem::take(&mut self.skipped);
        let mut wanted = 0;
        let mut start = 0;
        while self.error.is_none() && self.requests.len() < REQUESTS_MAX {
            // The first request is read however long it is: its arguments that came before count as kept too.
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
                        _ => {
                            let found = command::find(args);
                            self.recent = found.filter(|command| command.is_named_alone(args.len()));
                            found
                        }
                    };
                    let key = command.and_then(|command| command.first_key(args));
                    let place = key.map(|key| KeyPlace::new(node.engine(), database, key));
                    if let Some(place) = place {
                        self.keys.push((place.slot.number(), place.hash));
                    }
                    self.requests.push(Ahead { skipped: at - start, length: consumed, kept, command, place });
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
        if self.requests.len() > 1 {
            node.engine().prefetch(&self.keys);
        }
        (self.requests.is_empty() && self.error.is_none()).then_some(wanted)
    }
}
