//! An incremental, zero-copy parser for client requests: RESP arrays of bulk strings, and inline commands.
//!
//! [`Parser::parse`] takes the unconsumed input and either completes one request or reports how many more bytes it
//! needs. It remembers its position, so a request that arrives in many chunks is scanned only once. A completed request
//! is a list of ranges into the caller's buffer ([`Args`]), and the parser does not allocate once its buffers have
//! grown. Inline commands may contain quotes and escapes, so their arguments are copied into an internal buffer.
//!
//! Several pipelined requests can be parsed before any of them runs. [`Parser::parse_more`] retains earlier requests
//! until the next [`Parser::forget`], and [`Parser::last`] returns the location of each one.
//!
//! ```text
//!   * 2 \r \n  $ 3 \r \n  G E T \r \n  $ 1 \r \n  k \r \n  * 1 ...
//!   |          |          |-args[0]-|             |args[1]
//!   |          |- bulk header: `position` moves from line to line, `searched` inside an unfinished line
//!   |- first byte: `*` is an array, anything else an inline command            |- consumed
//! ```
//!
//! Error messages match those in Redis's `src/networking.c`. The parser is stricter than Redis in two ways. A bulk
//! string must be followed by CR LF, because a wrong length would otherwise turn the rest of a value into commands.
//! Limits apply equally whether the input arrives in one chunk or many. Memory is never allocated based on a declared
//! length.
//!
//! Replies are parsed in [`super::value`].

use std::ops::{Index, Range};

/// Size limits for a single request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// Maximum size of one argument, in bytes (`proto-max-bulk-len`).
    pub bulk_bytes_max: usize,
    /// Maximum number of arguments, including the command name.
    pub args_max: usize,
    /// Maximum length in bytes of an inline command, an array header or a bulk string header.
    pub inline_bytes_max: usize,
    /// Maximum encoded size of a request, in bytes. Values above 4 GiB − 1 are capped.
    pub request_bytes_max: usize,
}

/// Default limit on a request's encoded size, and separately on the memory for locating and locking its arguments.
const REQUEST_BYTES_MAX: usize = 640 << 20;

/// Memory needed to locate and lock one argument, however short it is.
const ARG_OVERHEAD_BYTES: usize = 40;

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            bulk_bytes_max: 512 << 20,
            args_max: REQUEST_BYTES_MAX / ARG_OVERHEAD_BYTES,
            inline_bytes_max: 64 << 10,
            request_bytes_max: REQUEST_BYTES_MAX,
        }
    }
}

/// A protocol violation. The rest of the input cannot be parsed, so the connection must be closed. `Display` uses
/// Redis's text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    /// An array's length is malformed or too large.
    #[error("Protocol error: invalid multibulk length")]
    InvalidMultibulkLength,
    /// A bulk string's length is malformed or too large.
    #[error("Protocol error: invalid bulk length")]
    InvalidBulkLength,
    /// An element of a request is not a bulk string.
    #[error("Protocol error: expected '$', got '{}'", char::from(*got).escape_default())]
    ExpectedBulk {
        /// The byte found instead of `$`.
        got: u8,
    },
    /// An inline command or reply line exceeds the limits.
    #[error("Protocol error: too big inline request")]
    TooBigInline,
    /// An array header exceeds [`Limits::inline_bytes_max`].
    #[error("Protocol error: too big mbulk count string")]
    TooBigMultibulkCount,
    /// A bulk string header exceeds [`Limits::inline_bytes_max`].
    #[error("Protocol error: too big bulk count string")]
    TooBigBulkCount,
    /// An inline command has an unterminated quote, or text directly after a closing quote.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The request exceeds [`Limits::request_bytes_max`].
    #[error("Protocol error: too big request")]
    TooBigRequest,
    /// A bulk string is not followed by CR LF, so its declared length is wrong.
    #[error("Protocol error: expected CRLF after bulk string")]
    UnterminatedBulk,
    /// A reply starts with an unknown type byte.
    #[error("Protocol error: unknown reply type '{}'", char::from(*got).escape_default())]
    UnknownType {
        /// The unknown type byte.
        got: u8,
    },
    /// A number, boolean, double or line in a reply is malformed.
    #[error("Protocol error: malformed reply")]
    MalformedReply,
    /// A reply is nested deeper than [`super::value::DEPTH_MAX`].
    #[error("Protocol error: reply nested too deeply")]
    TooDeep,
}

/// The result of one call to [`Parser::parse`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// A complete request with at least one argument. [`Parser::args`] returns the arguments.
    Request {
        /// The request's length in bytes.
        consumed: usize,
    },
    /// An empty request (a blank line, `*0` or `*-1`) or part of a discarded one, which must be skipped without a reply.
    Empty {
        /// The number of bytes to skip.
        consumed: usize,
    },
    /// The request is incomplete.
    Incomplete {
        /// The minimum number of additional bytes needed, at least 1. It is a hint for the size of the next read.
        wanted: usize,
    },
}

/// An incremental request parser. Each connection has its own. After an error, it does not advance past the invalid
/// byte.
#[derive(Debug)]
pub struct Parser {
    limits: Limits,
    phase: Phase,
    /// The number of bytes of the request parsed so far, which is the offset of the current line or bulk string.
    position: usize,
    /// The offset up to which the current line has been searched for a terminator.
    searched: usize,
    /// Argument ranges of the retained requests, followed by those of the current request from index `first`. Each
    /// range is relative to the start of its own request.
    ranges: Vec<Range<u32>>,
    first: usize,
    /// The unquoted arguments of inline commands. If `is_inline` is set, `ranges` point into this buffer.
    unquoted: Vec<u8>,
    is_inline: bool,
    prefix: RequestPrefix,
    /// Whether the last request had the same prefix as the one before it.
    is_alike: bool,
    /// Whether the fast path is enabled: no limit can reject a request within the bounds of [`SHORT_ARGS_MAX`] and
    /// [`short_header`].
    takes_short: bool,
}

/// The last request's bytes up to the end of the command name, and its argument count.
///
/// Clients often send runs of the same command. Those requests start with the same bytes, which need not be parsed
/// again.
#[derive(Clone, Copy, Debug)]
struct RequestPrefix {
    bytes: u128,
    /// Selects the bytes to compare. `NONE` has a zero mask and nonzero `bytes`, so it never matches.
    mask: u128,
    length: usize,
    name: (u32, u32),
    args: usize,
}

impl RequestPrefix {
    const NONE: RequestPrefix = RequestPrefix { bytes: 1, mask: 0, length: 0, name: (0, 0), args: 0 };

    /// Captures the prefix of a request that has `args` arguments and its command name at `name`. Returns `NONE` if the
    /// prefix is longer than 16 bytes or `input` is shorter than that.
    fn new(input: &[u8], name: Range<u32>, args: usize) -> RequestPrefix {
        let length = name.end as usize + 2;
        let (Some(first), 1..=16) = (input.first_chunk(), length) else { return RequestPrefix::NONE };
        let mask = u128::MAX >> (128 - 8 * length);
        RequestPrefix { bytes: u128::from_le_bytes(*first) & mask, mask, length, name: (name.start, name.end), args }
    }

    #[inline]
    fn is_of(&self, input: &[u8]) -> bool {
        input.first_chunk().is_some_and(|first| u128::from_le_bytes(*first) & self.mask == self.bytes)
    }
}

/// The location of one request's arguments inside a [`Parser`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArgsLocation {
    first: u32,
    count: u32,
    is_inline: bool,
    /// Whether the request is known to have the same command name, in the same case, and argument count as the previous
    /// one.
    pub is_alike: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// At the first byte of a request.
    Start,
    /// At the header of a bulk string, with `remaining` arguments left to read.
    BulkHeader { remaining: usize },
    /// At the contents of a bulk string.
    BulkBytes { remaining: usize, length: usize },
    /// Inside a discarded request, with `bytes` to skip before its `remaining` arguments.
    Discarding { remaining: usize, bytes: usize },
}

/// The number of ranges for which capacity is retained between requests. Any excess from a larger request is released.
const KEPT_RANGES: usize = 128;
const KEPT_BYTES: usize = 4096;

impl Parser {
    /// Creates a parser that enforces `limits`.
    pub fn new(limits: Limits) -> Parser {
        let limits = Limits { request_bytes_max: limits.request_bytes_max.min(u32::MAX as usize), ..limits };
        Parser {
            limits,
            phase: Phase::Start,
            position: 0,
            searched: 0,
            ranges: Vec::new(),
            first: 0,
            unquoted: Vec::new(),
            is_inline: false,
            prefix: RequestPrefix::NONE,
            is_alike: false,
            takes_short: limits.bulk_bytes_max >= SHORT_BYTES_MAX
                && limits.args_max >= SHORT_ARGS_MAX
                && limits.inline_bytes_max >= SHORT_HEADER_BYTES
                && limits.request_bytes_max >= (SHORT_ARGS_MAX + 1) * (SHORT_HEADER_BYTES + SHORT_BYTES_MAX + 2),
        }
    }

    /// Parses one request.
    ///
    /// `input` must start at the first unconsumed byte and may only grow between calls. When a call returns `Request`
    /// or `Empty`, the caller must drop `consumed` bytes from the front.
    pub fn parse(&mut self, input: &[u8]) -> Result<Progress, ProtocolError> {
        self.forget();
        self.parse_more(input)
    }

    /// Returns the arguments of the request that the last call completed. `input` must be the slice passed to that
    /// call.
    pub fn args<'a>(&'a self, input: &'a [u8]) -> Args<'a> {
        self.args_of(self.last(), input)
    }

    /// Parses one request like [`Parser::parse`], but retains the requests from earlier calls.
    pub fn parse_more(&mut self, input: &[u8]) -> Result<Progress, ProtocolError> {
        if self.phase == Phase::Start {
            self.first = self.ranges.len();
            self.is_inline = false;
            match input.first() {
                None => return Ok(Progress::Incomplete { wanted: 1 }),
                Some(b'*') if self.takes_short && self.searched == 0 => {
                    if let Some(consumed) = self.short(input) {
                        return Ok(Progress::Request { consumed });
                    }
                    self.ranges.truncate(self.first);
                }
                Some(_) => {}
            }

            self.prefix = RequestPrefix::NONE;
            self.is_alike = false;
            if input[0] != b'*' {
                return self.inline(input);
            }

            let Some(line) = self.line(input, ProtocolError::TooBigMultibulkCount)? else {
                return Ok(Progress::Incomplete { wanted: 1 });
            };
            let count = parse_integer(&input[1..line.end]).ok_or(ProtocolError::InvalidMultibulkLength)?;
            if count <= 0 {
                return Ok(self.complete(|consumed| Progress::Empty { consumed }));
            }
            let remaining = usize::try_from(count).unwrap_or(usize::MAX);
            if remaining > self.limits.args_max {
                return Err(ProtocolError::InvalidMultibulkLength);
            }
            self.phase = Phase::BulkHeader { remaining };
        }

        self.bulks(input)
    }

    /// Returns the location of the request that the last call completed.
    pub fn last(&self) -> ArgsLocation {
        let count = (self.ranges.len() - self.first) as u32;
        ArgsLocation { first: self.first as u32, count, is_inline: self.is_inline, is_alike: self.is_alike }
    }

    /// Returns the arguments of a request completed since the last [`Parser::forget`]. `input` must be the slice passed
    /// to the call that completed it.
    pub fn args_of<'a>(&'a self, kept: ArgsLocation, input: &'a [u8]) -> Args<'a> {
        let first = kept.first as usize;
        Args {
            bytes: if kept.is_inline { &self.unquoted } else { input },
            ranges: self.ranges.get(first..first + kept.count as usize).unwrap_or(&[]),
        }
    }

    /// Replaces the command name of the request that the last call completed, and returns the request's new location.
    /// `input` must be the slice passed to that call. The arguments are copied, like those of an inline command.
    #[cold]
    pub fn rename_last(&mut self, name: &[u8], input: &[u8]) -> ArgsLocation {
        for (index, range) in self.ranges[self.first..].iter_mut().enumerate() {
            let start = self.unquoted.len();
            match index {
                0 => self.unquoted.extend_from_slice(name),
                _ if self.is_inline => continue,
                _ => self.unquoted.extend_from_slice(&input[range.start as usize..range.end as usize]),
            }
            *range = start as u32..self.unquoted.len() as u32;
        }

        self.is_inline = true;
        self.last()
    }

    /// Returns the command name of an incomplete request, and its length as far as its headers have declared it.
    /// `input` must start at that request.
    pub fn arriving<'a>(&self, input: &'a [u8]) -> Option<(&'a [u8], usize)> {
        let (length, _) = self.declared()?;
        let name = self.ranges.get(self.first)?;

        Some((&input[name.start as usize..name.end as usize], length))
    }

    /// Discards the request that [`Parser::arriving`] has reported. Later calls return its bytes, from the first one on,
    /// as [`Progress::Empty`], so the caller need not buffer them.
    pub fn discard(&mut self) {
        let Some((bytes, remaining)) = self.declared() else { unreachable!("a request is arriving") };

        self.ranges.truncate(self.first);
        self.phase = Phase::Discarding { remaining, bytes };
    }

    /// Returns the bytes that the headers of an incomplete request account for, and the number of further arguments.
    fn declared(&self) -> Option<(usize, usize)> {
        match self.phase {
            Phase::BulkHeader { remaining } => Some((self.position, remaining)),
            Phase::BulkBytes { remaining, length } => Some((self.position + length + 2, remaining - 1)),
            Phase::Start | Phase::Discarding { .. } => None,
        }
    }

    /// Returns the number of retained arguments, including those of an incomplete request.
    pub fn args_kept(&self) -> usize {
        self.ranges.len()
    }

    /// Returns `true` if the buffers are so small that [`Parser::forget`] would release no memory.
    #[inline]
    pub fn keeps_little(&self) -> bool {
        self.ranges.capacity() <= KEPT_RANGES && self.unquoted.capacity() <= KEPT_BYTES
    }

    /// Discards all completed requests, keeping the state of an incomplete one. Some buffer capacity is retained for
    /// reuse.
    pub fn forget(&mut self) {
        if self.phase == Phase::Start {
            self.ranges.clear();
            if self.ranges.capacity() > KEPT_RANGES {
                self.ranges.shrink_to(KEPT_RANGES);
            }
        } else if self.first > 0 {
            self.ranges.drain(..self.first);
        }

        // An incomplete request has no bytes in this buffer.
        self.unquoted.clear();
        if self.unquoted.capacity() > KEPT_BYTES {
            self.unquoted.shrink_to(KEPT_BYTES);
        }
        self.first = 0;
    }

    /// Fast path: parses a complete request with a few short arguments and returns its length.
    ///
    /// Returns `None` for any other input, which the general path then parses from the start.
    fn short(&mut self, input: &[u8]) -> Option<usize> {
        self.is_alike = self.prefix.is_of(input);
        let RequestPrefix { name, mut args, length: mut at, .. } = self.prefix;
        let mut read = 0;
        if self.is_alike {
            self.ranges.push(name.0..name.1);
            read = 1;
        } else {
            (args, at) = short_header(input, b'*')?;
            if args == 0 || args > SHORT_ARGS_MAX {
                return None;
            }
        }

        for _ in read..args {
            let rest = &input[at..];
            let (length, header) = short_header(rest, b'$')?;
            let end = header + length;
            if rest.get(end..end + 2)? != b"\r\n" {
                return None;
            }
            self.ranges.push((at + header) as u32..(at + end) as u32);
            at += end + 2;
        }

        if !self.is_alike {
            self.prefix = RequestPrefix::new(input, self.ranges[self.first].clone(), args);
        }
        Some(at)
    }

    fn bulks(&mut self, input: &[u8]) -> Result<Progress, ProtocolError> {
        loop {
            let (remaining, length) = match self.phase {
                Phase::BulkHeader { remaining } => {
                    let Some(length) = self.bulk_header(input)? else {
                        // The shortest bulk string is `$0 CR LF CR LF`.
                        let wanted = remaining.saturating_mul(6).saturating_sub(input.len() - self.position).max(1);
                        return Ok(Progress::Incomplete { wanted });
                    };
                    self.phase = Phase::BulkBytes { remaining, length };
                    (remaining, length)
                }
                Phase::BulkBytes { remaining, length } => (remaining, length),
                Phase::Discarding { remaining, bytes } => return self.skip(input, remaining, bytes),
                // Unreachable: `parse_more` leaves `Start` before calling this function, and the last argument returns
                // below.
                Phase::Start => return Ok(Progress::Incomplete { wanted: 1 }),
            };

            let end = self.position + length;
            let Some(terminator) = input.get(end..end + 2) else {
                return Ok(Progress::Incomplete { wanted: end + 2 - input.len() });
            };
            if terminator != b"\r\n" {
                return Err(ProtocolError::UnterminatedBulk);
            }

            self.ranges.push(self.position as u32..end as u32);
            self.position = end + 2;
            self.searched = self.position;
            if remaining == 1 {
                return Ok(self.complete(|consumed| Progress::Request { consumed }));
            }
            self.phase = Phase::BulkHeader { remaining: remaining - 1 };
        }
    }

    /// Skips as much of a discarded request's current argument as has arrived.
    #[cold]
    fn skip(&mut self, input: &[u8], mut remaining: usize, mut bytes: usize) -> Result<Progress, ProtocolError> {
        if bytes == 0 {
            let Some(length) = self.bulk_header(input)? else { return Ok(Progress::Incomplete { wanted: 1 }) };
            remaining -= 1;
            bytes = self.position + length + 2;
        }
        if input.is_empty() {
            return Ok(Progress::Incomplete { wanted: 1 });
        }

        self.position = bytes.min(input.len());
        bytes -= self.position;

        let progress = self.complete(|consumed| Progress::Empty { consumed });
        if remaining > 0 || bytes > 0 {
            self.phase = Phase::Discarding { remaining, bytes };
        }
        Ok(progress)
    }

    /// Consumes the bulk header at `position` and returns its declared length, or `None` if the header is incomplete.
    fn bulk_header(&mut self, input: &[u8]) -> Result<Option<usize>, ProtocolError> {
        match input.get(self.position) {
            None => return Ok(None),
            Some(b'$') => {}
            Some(&got) => return Err(ProtocolError::ExpectedBulk { got }),
        }
        let Some(line) = self.line(input, ProtocolError::TooBigBulkCount)? else { return Ok(None) };
        let length = parse_integer(&input[line.start + 1..line.end])
            .and_then(|length| usize::try_from(length).ok())
            .filter(|&length| length <= self.limits.bulk_bytes_max)
            .ok_or(ProtocolError::InvalidBulkLength)?;
        if self.position.saturating_add(length).saturating_add(2) > self.limits.request_bytes_max {
            return Err(ProtocolError::TooBigRequest);
        }
        Ok(Some(length))
    }

    /// Consumes the header line at `position` and returns its range without the CR LF, or `None` if the line is
    /// incomplete.
    fn line(&mut self, input: &[u8], too_big: ProtocolError) -> Result<Option<Range<usize>>, ProtocolError> {
        let start = self.position;
        let end = input[self.searched..].iter().position(|&b| b == b'\r').map_or(input.len(), |n| self.searched + n);
        if end - start > self.limits.inline_bytes_max {
            return Err(too_big);
        }

        self.searched = end;
        match input.get(end + 1) {
            None => Ok(None),
            Some(b'\n') => {
                self.position = end + 2;
                self.searched = self.position;
                Ok(Some(start..end))
            }
            Some(_) if too_big == ProtocolError::TooBigBulkCount => Err(ProtocolError::InvalidBulkLength),
            Some(_) => Err(ProtocolError::InvalidMultibulkLength),
        }
    }

    fn inline(&mut self, input: &[u8]) -> Result<Progress, ProtocolError> {
        let found = input[self.searched..].iter().position(|&b| b == b'\n').map(|n| self.searched + n);
        let end = found.unwrap_or(input.len());
        if end > self.limits.inline_bytes_max {
            return Err(ProtocolError::TooBigInline);
        }
        self.searched = end;
        if found.is_none() {
            return Ok(Progress::Incomplete { wanted: 1 });
        }

        let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
        split_inline(line, &mut self.unquoted, &mut self.ranges)?;
        if self.ranges.len() - self.first > self.limits.args_max {
            return Err(ProtocolError::TooBigInline);
        }

        self.is_inline = true;
        self.position = end + 1;
        let is_empty = self.ranges.len() == self.first;
        Ok(self
            .complete(|consumed| if is_empty { Progress::Empty { consumed } } else { Progress::Request { consumed } }))
    }

    fn complete(&mut self, progress: impl FnOnce(usize) -> Progress) -> Progress {
        let consumed = self.position;
        self.phase = Phase::Start;
        self.position = 0;
        self.searched = 0;
        progress(consumed)
    }
}

/// Bounds of the fast path, [`Parser::short`]: arguments per request, bytes per argument and bytes per header.
const SHORT_ARGS_MAX: usize = 9;
const SHORT_BYTES_MAX: usize = 9999;
const SHORT_HEADER_BYTES: usize = 7;

/// Parses a complete header of one to four digits. Returns its value and its length in bytes.
fn short_header(input: &[u8], kind: u8) -> Option<(usize, usize)> {
    let digit = |byte: u8| (byte.is_ascii_digit()).then(|| usize::from(byte - b'0'));
    // Reject leading zeros.
    let first = |byte: u8| digit(byte).filter(|&value| value > 0);
    match *input {
        [k, a, b'\r', b'\n', ..] if k == kind => Some((digit(a)?, 4)),
        [k, a, b, b'\r', b'\n', ..] if k == kind => Some((first(a)? * 10 + digit(b)?, 5)),
        [k, a, b, c, b'\r', b'\n', ..] if k == kind => Some((first(a)? * 100 + digit(b)? * 10 + digit(c)?, 6)),
        [k, a, b, c, d, b'\r', b'\n', ..] if k == kind => {
            Some((first(a)? * 1000 + digit(b)? * 100 + digit(c)? * 10 + digit(d)?, 7))
        }
        _ => None,
    }
}

/// The arguments of one request. The first is the command name.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    bytes: &'a [u8],
    ranges: &'a [Range<u32>],
}

impl<'a> Args<'a> {
    /// Creates arguments from their `ranges` within `bytes`.
    pub fn new(bytes: &'a [u8], ranges: &'a [Range<u32>]) -> Args<'a> {
        Args { bytes, ranges }
    }

    /// Returns the number of arguments.
    pub fn len(&self) -> usize {
        self.ranges.len()
    }

    /// Returns `true` if there are no arguments.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Returns the argument at `index`, or `None` if it is out of bounds.
    #[inline]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        self.ranges.get(index).map(|range| &self.bytes[range.start as usize..range.end as usize])
    }

    /// Returns an iterator over the arguments.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &'a [u8]> + ExactSizeIterator + Clone + use<'a> {
        let bytes = self.bytes;
        self.ranges.iter().map(move |range| &bytes[range.start as usize..range.end as usize])
    }

    /// Returns the arguments from index `first` onwards. The result is empty if `first` is out of bounds.
    pub fn from(&self, first: usize) -> Args<'a> {
        Args { bytes: self.bytes, ranges: self.ranges.get(first..).unwrap_or(&[]) }
    }
}

impl Index<usize> for Args<'_> {
    type Output = [u8];

    /// Panics if `index` is out of bounds. Commands check their arity before indexing.
    fn index(&self, index: usize) -> &[u8] {
        let range = &self.ranges[index];
        &self.bytes[range.start as usize..range.end as usize]
    }
}

/// Parses a decimal integer as strictly as Redis's `string2ll`: no plus sign, leading zeros, `-0` or surrounding
/// whitespace.
pub fn parse_integer(bytes: &[u8]) -> Option<i64> {
    let (is_negative, digits) = match bytes {
        [b'-', digits @ ..] => (true, digits),
        digits => (false, digits),
    };
    match digits {
        [b'0'] => return (!is_negative).then_some(0),
        [b'1'..=b'9', ..] if digits.len() <= 19 => {}
        _ => return None,
    }

    let mut magnitude: u64 = 0;
    for &digit in digits {
        if !digit.is_ascii_digit() {
            return None;
        }
        // This cannot overflow: 19 digits are below 10^19, which fits in a `u64`.
        magnitude = magnitude * 10 + u64::from(digit - b'0');
    }

    if is_negative { 0i64.checked_sub_unsigned(magnitude) } else { i64::try_from(magnitude).ok() }
}

/// Splits a command line into arguments, with the quoting rules of `redis-cli`.
pub fn split_command_line(line: &[u8]) -> Result<Vec<Vec<u8>>, ProtocolError> {
    let mut unquoted = Vec::new();
    let mut ranges = Vec::new();
    split_inline(line, &mut unquoted, &mut ranges)?;
    Ok(ranges.into_iter().map(|range| unquoted[range.start as usize..range.end as usize].to_vec()).collect())
}

/// Splits an inline command into arguments, like Redis's `sdssplitargs`.
///
/// Whitespace separates arguments. Double quotes support the escapes `\xHH \n \r \t \b \a \" \\`, and single quotes
/// support `\'`. A closing quote must be followed by whitespace or the end of the line.
fn split_inline(line: &[u8], unquoted: &mut Vec<u8>, ranges: &mut Vec<Range<u32>>) -> Result<(), ProtocolError> {
    let mut rest = line;
    loop {
        rest = rest.trim_ascii_start();
        while let [0x0b, after @ ..] = rest {
            rest = after.trim_ascii_start();
        }
        if rest.is_empty() {
            return Ok(());
        }
        let start = unquoted.len() as u32;
        rest = split_one(rest, unquoted)?;
        ranges.push(start..unquoted.len() as u32);
    }
}

fn split_one<'a>(mut rest: &'a [u8], unquoted: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    loop {
        match rest {
            [] | [b' ' | b'\n' | b'\r' | b'\t', ..] => return Ok(rest),
            [quote @ (b'"' | b'\''), after @ ..] => {
                let after =
                    if *quote == b'"' { double_quoted(after, unquoted) } else { single_quoted(after, unquoted) }?;
                return match after.first() {
                    Some(b) if !is_blank(*b) => Err(ProtocolError::UnbalancedQuotes),
                    _ => Ok(after),
                };
            }
            [byte, after @ ..] => {
                unquoted.push(*byte);
                rest = after;
            }
        }
    }
}

fn double_quoted<'a>(mut rest: &'a [u8], unquoted: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    loop {
        let (byte, after) = match rest {
            [] => return Err(ProtocolError::UnbalancedQuotes),
            [b'"', after @ ..] => return Ok(after),
            [b'\\', b'x', high, low, after @ ..] if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                (hex_digit(*high) << 4 | hex_digit(*low), after)
            }
            [b'\\', escaped, after @ ..] => (unescape(*escaped), after),
            [byte, after @ ..] => (*byte, after),
        };
        unquoted.push(byte);
        rest = after;
    }
}

fn single_quoted<'a>(mut rest: &'a [u8], unquoted: &mut Vec<u8>) -> Result<&'a [u8], ProtocolError> {
    loop {
        let (byte, after) = match rest {
            [] => return Err(ProtocolError::UnbalancedQuotes),
            [b'\'', after @ ..] => return Ok(after),
            [b'\\', b'\'', after @ ..] => (b'\'', after),
            [byte, after @ ..] => (*byte, after),
        };
        unquoted.push(byte);
        rest = after;
    }
}

/// Matches C's `isspace`, which unlike `is_ascii_whitespace` includes the vertical tab.
fn is_blank(byte: u8) -> bool {
    byte.is_ascii_whitespace() || byte == 0x0b
}

fn unescape(byte: u8) -> u8 {
    match byte {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        other => other,
    }
}

fn hex_digit(byte: u8) -> u8 {
    match byte {
        b'0'..=b'9' => byte - b'0',
        b'a'..=b'f' => byte - b'a' + 10,
        _ => byte.wrapping_sub(b'A').wrapping_add(10),
    }
}

#[cfg(test)]
mod tests;
