//! `DUMP` payloads: a single value or a set of function libraries, followed by a version and a checksum.

mod borrowed;

pub use borrowed::{ElementRef, visit_elements};

use super::bytes::{UnreadBytes, WIDE_LENGTH, put_text, wide_length};
use super::value::{Element, ReadStep, Templates, ValueReader};
use super::write::EncodedValue;
use super::{Interruption, Parsed, RdbKind, RdbVersion, checksum, codes, types, whole};

/// The size of the footer: a 2-byte version and an 8-byte checksum.
const FOOT: usize = 10;

/// Appends the footer, which is the version and the checksum, to the payload body in `out`.
pub fn seal(out: &mut Vec<u8>, version: RdbVersion) {
    out.extend_from_slice(&version.0.to_le_bytes());
    let crc = checksum(0, out);
    out.extend_from_slice(&crc.to_le_bytes());
}

/// Builds a `DUMP` payload. It uses Redis 7.0's version unless the value requires a newer one.
pub fn of_value(written: EncodedValue) -> Vec<u8> {
    let EncodedValue { number, mut value, version } = written;
    value.reserve(1 + FOOT);
    value.insert(0, number);
    seal(&mut value, version.max(RdbVersion::REDIS_7));
    value
}

/// Marks a string by encoding its length in 64 bits. Redis reads that form, but needs it for no string. dcache marks the
/// strings whose class of eviction cannot be inferred from their content. Other types are returned unchanged.
pub fn marked(mut written: EncodedValue) -> EncodedValue {
    if written.number != types::STRING {
        return written;
    }

    let prefix_bytes = match written.value.first().map(|first| first >> 6) {
        Some(0) => 1,
        Some(1) => 2,
        _ => 5,
    };
    let length = (written.value.len() - prefix_bytes) as u64;
    written.value.splice(..prefix_bytes, wide_length(length));
    written
}

/// Returns whether a payload's body is a string that was [`marked`].
pub fn is_marked(body: &[u8]) -> bool {
    body.starts_with(&[types::STRING, WIDE_LENGTH])
}

/// Verifies a payload's checksum and version, and returns its body and version.
pub fn body_of(payload: &[u8]) -> Result<(&[u8], RdbVersion), String> {
    let wrong = || "DUMP payload version or checksum are wrong".to_string();
    let body_bytes = payload.len().checked_sub(FOOT).ok_or_else(wrong)?;
    let (body, foot) = payload.split_at_checked(body_bytes).ok_or_else(wrong)?;
    let (version, crc) = foot.split_first_chunk::<2>().ok_or_else(wrong)?;
    let version = RdbVersion(u16::from_le_bytes(*version));

    let is_right = *crc == checksum(0, &payload[..body.len() + 2]).to_le_bytes();
    match (is_right, version.is_known()) {
        (false, _) => Err(wrong()),
        (true, false) => {
            Err(format!("DUMP payload version or checksum are wrong: {version} is newer than this release supports"))
        }
        (true, true) => Ok((body, version)),
    }
}

/// A reader for a complete `DUMP` payload.
#[derive(Debug)]
pub struct PayloadReader<'a> {
    rest: UnreadBytes<'a>,
    value: ValueReader,
}

impl<'a> PayloadReader<'a> {
    /// Creates a reader for a body returned by [`body_of`].
    pub fn new(body: &'a [u8], version: RdbVersion) -> Result<PayloadReader<'a>, &'static str> {
        let (mut number, mut rest) = body.split_first().ok_or("the payload has no value")?;
        if *number == codes::KEY_NOTES && !version.is_valkey() {
            let mut notes = UnreadBytes(rest);
            whole(super::file::skip_key_notes(&mut notes), "truncated value").map_err(why)?;
            (number, rest) = notes.0.split_first().ok_or("the payload has no value")?;
        }
        Ok(PayloadReader { rest: UnreadBytes(rest), value: ValueReader::new(*number, version, u64::MAX)? })
    }

    /// Returns the value's type, or `None` if dcache does not support it.
    pub fn kind(&self) -> Option<RdbKind> {
        self.value.kind
    }

    /// Returns the next element, or `None` at the end of the value. Fails if data follows the value.
    pub fn next_element(&mut self) -> Parsed<Option<Element>> {
        let templates = Templates::new();
        loop {
            match whole(self.value.step(&mut self.rest, &templates), "truncated value")? {
                ReadStep::Element(element) => return Ok(Some(element)),
                ReadStep::Silent => {}
                ReadStep::End if self.rest.0.is_empty() => return Ok(None),
                ReadStep::End => return Err(Interruption::Bad("trailing data after the value")),
            }
        }
    }
}

fn why(stop: Interruption) -> &'static str {
    if let Interruption::Bad(why) = stop { why } else { "truncated value" }
}

/// Builds the `FUNCTION DUMP` payload from the source code of each library.
pub fn of_libraries<'a>(codes_of: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for code in codes_of {
        out.push(codes::LIBRARY);
        put_text(code, &mut out);
    }
    seal(&mut out, RdbVersion::REDIS_7);
    out
}

/// Extracts the source code of each library from a `FUNCTION RESTORE` payload.
///
/// Fails if there are more than `libraries_max` libraries or `bytes_max` bytes. The error is the text for the client's
/// reply.
pub fn libraries_of(payload: &[u8], libraries_max: usize, bytes_max: usize) -> Result<Vec<Vec<u8>>, String> {
    let (body, _) = body_of(payload)?;

    let mut rest = UnreadBytes(body);
    let mut found = Vec::new();
    let mut bytes = 0;
    while let Ok(number) = rest.byte() {
        if number != codes::LIBRARY {
            return Err("given type is not a function".into());
        }

        let code = rest.text().map_err(|_| "failed loading the given functions payload")?;
        bytes += code.len();
        found.push(code);
        if bytes > bytes_max || found.len() > libraries_max {
            return Err(format!("the payload exceeds the limit of {libraries_max} libraries or {bytes_max} bytes"));
        }
    }
    Ok(found)
}
