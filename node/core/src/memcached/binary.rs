//! The opcodes of memcached's binary protocol, and the conversion of text replies to binary responses.
//!
//! The session runs each binary request as a text command (`session/memcached/binary.rs`). Only the client's own node
//! sees frames, so the key's owner may run a release without the binary protocol.
//!
//! A quiet request runs like its normal form, and its response is dropped here. It therefore still waits for replicas
//! and reports failures, except as [`WireFormat::fails_as_miss`] describes.

use super::{NOT_NUMERIC, OUT_OF_MEMORY, TOO_LARGE, number_of};
use dcache_state::clients::wire_format::{FrameId, Status, WireFormat};

/// The reply to a client that has not logged in. Its connection is then closed.
pub(crate) const NO_SASL_LOGIN: &str = "CLIENT_ERROR unauthenticated: log in with SASL PLAIN\r\n";

/// The operation of an opcode, which its quiet and key-returning forms share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    GetAndTouch,
    Touch,
    Set,
    Add,
    Replace,
    Append,
    Prepend,
    Delete,
    Increment,
    Decrement,
    Flush,
    Noop,
    Version,
    Stat,
    Verbosity,
    Quit,
    SaslList,
    SaslAuth,
    Unknown,
}

impl Operation {
    pub fn of(id: FrameId) -> Operation {
        match id.opcode {
            0x00 | 0x09 | 0x0c | 0x0d => Operation::Get,
            0x01 | 0x11 => Operation::Set,
            0x02 | 0x12 => Operation::Add,
            0x03 | 0x13 => Operation::Replace,
            0x04 | 0x14 => Operation::Delete,
            0x05 | 0x15 => Operation::Increment,
            0x06 | 0x16 => Operation::Decrement,
            0x07 | 0x17 => Operation::Quit,
            0x08 | 0x18 => Operation::Flush,
            0x0a => Operation::Noop,
            0x0b => Operation::Version,
            0x0e | 0x19 => Operation::Append,
            0x0f | 0x1a => Operation::Prepend,
            0x10 => Operation::Stat,
            0x1b => Operation::Verbosity,
            0x1c => Operation::Touch,
            0x1d | 0x1e | 0x23 | 0x24 => Operation::GetAndTouch,
            0x20 => Operation::SaslList,
            // PLAIN has a single message, so a SASL step is another attempt.
            0x21 | 0x22 => Operation::SaslAuth,
            _ => Operation::Unknown,
        }
    }
}

/// The parts of a forwarded binary request that [`convert_reply`] needs.
#[derive(Debug)]
pub(crate) struct PendingResponse {
    pub id: FrameId,
    pub key: Vec<u8>,
}

/// Replaces the text reply at `out[start..]` with the responses to the binary request that has `id` and `key`.
pub(crate) fn convert_reply(id: FrameId, key: &[u8], out: &mut Vec<u8>, start: usize) {
    let operation = Operation::of(id);
    let is_retrieval = matches!(operation, Operation::Get | Operation::GetAndTouch);
    let is_quiet = matches!(id.opcode, 0x09 | 0x0d | 0x11..=0x1a | 0x1e | 0x24);
    let echoed_key = if matches!(id.opcode, 0x0c | 0x0d | 0x23 | 0x24) { key } else { b"" };
    if is_retrieval && convert_hit(id, key.len(), echoed_key, out, start).is_some() {
        return;
    }

    let text = &out[start..];
    let (line, rest) = split_at_byte(text, b'\r');
    let (code, detail) = split_at_byte(line, b' ');
    let failure = |status, message: &[u8]| id.response(status, 0, b"", b"", message);
    let response = match (code, operation) {
        _ if WireFormat::MemcachedBinary(id).fails_as_miss() && text != NO_SASL_LOGIN.as_bytes() => Vec::new(),
        (b"END", _) if is_retrieval && is_quiet => Vec::new(),
        (b"END", _) if !echoed_key.is_empty() => id.response(Status::NotFound, 0, b"", key, b""),
        (b"STAT" | b"PREFIX" | b"END" | b"RESET", Operation::Stat) => stat_responses(id, key, text),
        (b"END" | b"NF" | b"NOT_FOUND", _) | (b"NS", Operation::Replace) => failure(Status::NotFound, b"Not found"),
        (b"EX", _) | (b"NS", Operation::Add) => failure(Status::Exists, b"Data exists for key."),
        (b"NS", _) => failure(Status::NotStored, b"Not stored."),
        (b"HD" | b"VA" | b"DELETED" | b"OK", _) if is_quiet => Vec::new(),
        (b"TOUCHED", _) => {
            let flags = (meta_flag(detail, b'f') as u32).to_be_bytes();
            id.response(Status::Success, meta_flag(detail, b'c'), &flags, b"", b"")
        }
        (b"HD" | b"DELETED", _) => id.response(Status::Success, meta_flag(detail, b'c'), b"", b"", b""),
        (b"VA", _) => match number_of(rest.trim_ascii()) {
            Some(number) => id.response(Status::Success, meta_flag(detail, b'c'), b"", b"", &number.to_be_bytes()),
            None => failure(Status::InternalError, line),
        },
        (b"OK", _) => id.response(Status::Success, 0, b"", b"", detail),
        (b"ERROR", _) => failure(Status::UnknownCommand, b"Unknown command"),
        _ if text.starts_with(OUT_OF_MEMORY.as_bytes()) => failure(Status::OutOfMemory, b"Out of memory"),
        _ if text.starts_with(TOO_LARGE.as_bytes()) => failure(Status::TooLarge, b"Too large."),
        _ if text.starts_with(NOT_NUMERIC.as_bytes()) => {
            failure(Status::NotNumeric, b"Non-numeric server-side value for incr or decr")
        }
        // The session builds only well-formed commands, so the remaining client errors are denials.
        (b"CLIENT_ERROR", _) => failure(Status::AuthError, detail),
        _ => failure(Status::InternalError, detail),
    };

    out.truncate(start);
    out.extend_from_slice(&response);
}

/// Converts a `VALUE key flags length cas` reply in place, because its value may be large. Returns `None` for any other
/// reply.
fn convert_hit(id: FrameId, key_bytes: usize, echoed_key: &[u8], out: &mut Vec<u8>, start: usize) -> Option<()> {
    // Skip the key by its length, because it may contain spaces and line breaks.
    let after_key = out[start..].strip_prefix(b"VALUE ")?.get(key_bytes + 1..)?;
    let (line, data) = split_at_byte(after_key, b'\n');
    let (flags, line) = split_at_byte(line.trim_ascii_end(), b' ');
    let (length, cas) = split_at_byte(line, b' ');
    let flags = (number_of(flags)? as u32).to_be_bytes();
    let length = data.get(..number_of(length)? as usize)?.len();
    let header = id.header(Status::Success, number_of(cas)?, flags.len(), echoed_key.len(), length);
    let head = [&header[..], &flags, echoed_key].concat();

    let from = out.len() - data.len();
    let to = start + head.len();
    out.resize(from.max(to) + length, 0);
    out.copy_within(from..from + length, to);
    out[start..to].copy_from_slice(&head);
    out.truncate(to + length);
    Some(())
}

/// Encodes one response per statistic in `text`, and the empty response that ends the list.
#[cold]
fn stat_responses(id: FrameId, group: &[u8], text: &[u8]) -> Vec<u8> {
    let mut responses = Vec::new();
    let mut add = |name, value| responses.extend_from_slice(&id.response(Status::Success, 0, b"", name, value));
    if group == b"detail dump" {
        add(b"detailed", text);
    }
    let mut rest = text;
    while let Some(stats) = rest.strip_prefix(b"STAT ") {
        let (line, next) = split_at_byte(stats, b'\n');
        let (name, value) = split_at_byte(line.trim_ascii_end(), b' ');
        add(name, value);
        rest = next;
    }
    add(b"", b"");
    responses
}

/// Returns the number that follows `flag` among the flags of a meta reply, or 0 if the flag is absent.
#[inline(never)]
fn meta_flag(flags: &[u8], flag: u8) -> u64 {
    number_of(split_at_byte(split_at_byte(flags, flag).1, b' ').0).unwrap_or(0)
}

/// Returns the bytes before and after the first `separator`. If there is none, the second part is empty.
#[inline(never)]
pub(crate) fn split_at_byte(text: &[u8], separator: u8) -> (&[u8], &[u8]) {
    match text.iter().position(|byte| *byte == separator) {
        Some(at) => (&text[..at], &text[at + 1..]),
        None => (text, b""),
    }
}

#[cfg(test)]
pub(crate) mod tests;
