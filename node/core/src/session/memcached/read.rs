//! What a memcached client's bytes begin with: a whole request, or what is missing of one.
//!
//! A line has at most [`LINE_BYTES_MAX`] bytes; one that asks for values as many keys as clients bring in practice, and more. A value
//! that is longer than any may be is passed over without being kept.

use crate::memcached::{BAD_FORMAT, VALUE_BYTES_MAX, number_of};

/// Longest line of a request that asks for no values.
const LINE_BYTES_MAX: usize = 64 << 10;

/// So many bytes without a line's end, and who sends them is no client, unless it asks for many values.
const UNFINISHED_BYTES_MAX: usize = 2 << 10;

/// Longest line that asks for values.
const RETRIEVAL_BYTES_MAX: usize = 64 << 20;

/// Most words of a line, as of a request in Redis's protocol.
const ARGS_MAX: usize = 1 << 20;

/// Longest value that memcached's lengths can say.
const LENGTH_MAX: usize = i32::MAX as usize - 2;

/// What requests of memcached's binary protocol begin with, and no line of text.
const BINARY: u8 = 0x80;

/// Bytes of their headers.
const BINARY_HEADER: usize = 24;

const BINARY_REFUSAL: &[u8] = b"Unknown command: this server speaks memcached's text protocol";

/// A request that stands whole in the input.
pub(super) struct MemcachedRequest<'a> {
    pub args: Vec<&'a [u8]>,
    pub data: Option<&'a [u8]>,
    /// So many bytes behind it are a value that is too large for any server; 0: it is none.
    pub excess: usize,
}

/// What the input begins with.
pub(super) enum NextInInput<'a> {
    Request(MemcachedRequest<'a>, usize),
    /// So many bytes are passed over, and this is said.
    Refused(&'static str, usize),
    /// This is the last that is said.
    Closed(Vec<u8>),
    Wanted(usize),
}

/// `searched` bytes of the input are known to have no line's end.
pub(super) fn next<'a>(input: &'a [u8], searched: &mut usize) -> NextInInput<'a> {
    if input.first() == Some(&BINARY) {
        return match input.len().checked_sub(BINARY_HEADER) {
            Some(_) => NextInInput::Closed(binary_refusal(input)),
            None => NextInInput::Wanted(BINARY_HEADER - input.len()),
        };
    }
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
    let args = line.split(|byte| *byte == b' ').filter(|arg| !arg.is_empty());
    let args: Vec<&[u8]> = args.take(ARGS_MAX + 1).collect();
    if args.len() > ARGS_MAX {
        return NextInInput::Closed(b"CLIENT_ERROR line too long\r\n".to_vec());
    }
    let at = end + 1;
    let length = match (args.first().copied().unwrap_or_default(), args.len()) {
        (b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas", 5..) => args[4],
        (b"ms", 3..) => args[2],
        (b"ms", 2) => return NextInInput::Refused(BAD_FORMAT, at),
        _ => return NextInInput::Request(MemcachedRequest { args, data: None, excess: 0 }, at),
    };
    let length = number_of(length).and_then(|length| usize::try_from(length).ok());
    let Some(length) = length.filter(|length| *length <= LENGTH_MAX) else {
        return NextInInput::Refused(if is_silent(&args) { "" } else { BAD_FORMAT }, at);
    };
    if length > VALUE_BYTES_MAX {
        return NextInInput::Request(MemcachedRequest { args, data: None, excess: length + 2 }, at);
    }
    let whole = at + length + 2;
    if input.len() < whole {
        return NextInInput::Wanted(whole - input.len());
    }
    if &input[at + length..whole] != b"\r\n" {
        // What comes up to the next line's end is not what was announced.
        let skipped =
            input[at + length..].iter().position(|byte| *byte == b'\n').map_or(length + 2, |end| length + end + 1);
        return NextInInput::Refused("CLIENT_ERROR bad data chunk\r\n", at + skipped);
    }
    NextInInput::Request(MemcachedRequest { args, data: Some(&input[at..at + length]), excess: 0 }, whole)
}

fn is_retrieval_command(input: &[u8]) -> bool {
    let line = input.trim_ascii_start();
    [&b"get "[..], b"gets ", b"gat ", b"gats "].iter().any(|verb| line.starts_with(verb))
}

/// Whether the client wants no reply: the last word is `noreply`, behind as many as a command has at least. Commands that ask for
/// something have a reply at any rate.
pub(super) fn is_silent(args: &[&[u8]]) -> bool {
    let before = match args.first().copied().unwrap_or_default() {
        b"set" | b"add" | b"replace" | b"append" | b"prepend" | b"cas" | b"incr" | b"decr" | b"touch" | b"delete" => 2,
        b"flush_all" | b"verbosity" | b"cache_memlimit" | b"slabs" | b"lru" => 1,
        _ => return false,
    };
    args.len() > before && args.last() == Some(&&b"noreply"[..])
}

/// The response to a request in the binary protocol, in that protocol: its client reports the status instead of waiting.
fn binary_refusal(request: &[u8]) -> Vec<u8> {
    const RESPONSE: u8 = 0x81;
    const UNKNOWN_COMMAND: u8 = 0x81;
    let mut response = vec![0; BINARY_HEADER];
    (response[0], response[1], response[7]) = (RESPONSE, request[1], UNKNOWN_COMMAND);
    response[8..12].copy_from_slice(&(BINARY_REFUSAL.len() as u32).to_be_bytes());
    // The client's own mark of the request.
    response[12..16].copy_from_slice(&request[12..16]);
    response.extend_from_slice(BINARY_REFUSAL);
    response
}
