//! Request framing for the memcached text protocol: finds the next complete request, or reports how many bytes are
//! missing.
//!
//! A line is limited to [`LINE_BYTES_MAX`] bytes, except for retrieval commands, whose limit is well above the number
//! of keys that clients send in practice. An oversized value is discarded without being buffered.

use super::binary::Frame;
use crate::memcached::{BAD_FORMAT, number_of};

/// Maximum line length for commands other than retrievals.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Maximum length of an unterminated line, other than a retrieval. Beyond it, the peer is assumed not to be a memcached
/// client and is disconnected.
const UNFINISHED_BYTES_MAX: usize = 2 << 10;

/// Maximum line length for `get`, `gets`, `gat` and `gats`.
const RETRIEVAL_BYTES_MAX: usize = 64 << 20;

/// Maximum number of arguments on a line, the same as for a RESP request.
const ARGS_MAX: usize = 1 << 20;

/// Largest value length that memcached's protocol can express.
const LENGTH_MAX: usize = i32::MAX as usize - 2;

/// A complete request, borrowed from the input.
pub(super) struct MemcachedRequest<'a> {
    pub args: Vec<&'a [u8]>,
    pub data: Option<&'a [u8]>,
    /// Number of bytes to discard after the line because the value is too large, or 0.
    pub excess: usize,
    /// Set for a binary request, which has no `args`.
    pub frame: Option<Frame<'a>>,
}

/// The result of parsing the start of the input.
pub(super) enum NextInInput<'a> {
    Request(MemcachedRequest<'a>, usize),
    /// Send this error and discard this many bytes.
    Refused(&'static str, usize),
    /// Send these bytes and close the connection.
    Closed(Vec<u8>),
    Wanted(usize),
}

/// Parses the next request. The first `searched` bytes of `input` are known to contain no newline.
pub(super) fn next<'a>(input: &'a [u8], value_bytes_max: usize, searched: &mut usize) -> NextInInput<'a> {
    let from = std::mem::take(searched).min(input.len());
    let end = input[from..].iter().position(|byte| *byte == b'\n').map(|at| from + at);
    let is_retrieval = is_retrieval_command(input);
    let bytes_max = if is_retrieval { RETRIEVAL_BYTES_MAX } else { LINE_BYTES_MAX };
    if end.unwrap_or(input.len()) >= bytes_max {
        return NextInInput::Closed(b"CLIENT_ERROR line too long\r\n".to_vec());
    }
    let Some(end) = end else {
        if !is_retrieval && input.len() > UNFINISHED_BYTES_MAX {
            return NextInInput::Closed(Vec::new());
        }
        *searched = input.len();
        return NextInInput::Wanted(1);
    };

    let line = input[..end].strip_suffix(b"\r").unwrap_or(&input[..end]);
    let mut args: Vec<&[u8]> = Vec::with_capacity(8);
    args.extend(line.split(|byte| *byte == b' ').filter(|arg| !arg.is_empty()).take(ARGS_MAX + 1));
    if args.len() > ARGS_MAX {
        return NextInInput::Closed(b"CLIENT_ERROR line too long\r\n".to_vec());
    }

    let at = end + 1;
    let length = match (args.first().copied().unwrap_or_default(), args.len()) {
        (b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas", 5..) => args[4],
        (b"ms", 3..) => args[2],
        (b"ms", 2) => return NextInInput::Refused(BAD_FORMAT, at),
        _ => return NextInInput::Request(MemcachedRequest { args, data: None, excess: 0, frame: None }, at),
    };
    let length = number_of(length).and_then(|length| usize::try_from(length).ok());
    let Some(length) = length.filter(|length| *length <= LENGTH_MAX) else {
        return NextInInput::Refused(if is_silent(&args) { "" } else { BAD_FORMAT }, at);
    };
    if length > value_bytes_max {
        return NextInInput::Request(MemcachedRequest { args, data: None, excess: length + 2, frame: None }, at);
    }

    let whole = at + length + 2;
    if input.len() < whole {
        return NextInInput::Wanted(whole - input.len());
    }
    if &input[at + length..whole] != b"\r\n" {
        // The data does not have the declared length, so discard it up to the next newline.
        let skipped =
            input[at + length..].iter().position(|byte| *byte == b'\n').map_or(length + 2, |end| length + end + 1);
        return NextInInput::Refused("CLIENT_ERROR bad data chunk\r\n", at + skipped);
    }
    NextInInput::Request(MemcachedRequest { args, data: Some(&input[at..at + length]), excess: 0, frame: None }, whole)
}

fn is_retrieval_command(input: &[u8]) -> bool {
    let line = input.trim_ascii_start();
    [&b"get "[..], b"gets ", b"gat ", b"gats "].iter().any(|verb| line.starts_with(verb))
}

/// Returns whether the request ends in a `noreply` option. An argument in the key position does not count, and
/// retrieval commands always reply.
pub(super) fn is_silent(args: &[&[u8]]) -> bool {
    let before = match args.first().copied().unwrap_or_default() {
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" | b"incr" | b"decr" | b"touch" | b"delete" => 2,
        b"flush_all" | b"verbosity" | b"cache_memlimit" | b"slabs" | b"lru" => 1,
        _ => return false,
    };
    args.len() > before && args.last() == Some(&&b"noreply"[..])
}
