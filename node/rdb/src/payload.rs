//! Payloads of `DUMP`: one value by itself, or libraries of functions, with a version and a checksum behind.

use super::bytes::{UnreadBytes, put_text};
use super::value::{Element, ReadStep, Templates, ValueReader};
use super::write::EncodedValue;
use super::{Interruption, Parsed, RdbKind, RdbVersion, checksum, codes, whole};

/// The version and the checksum.
const FOOT: usize = 10;

/// Puts the foot behind a value or libraries.
pub fn seal(out: &mut Vec<u8>, version: RdbVersion) {
    out.extend_from_slice(&version.0.to_le_bytes());
    let crc = checksum(0, out);
    out.extend_from_slice(&crc.to_le_bytes());
}

/// As Redis 7 reads it, if the value can be told so.
pub fn of_value(written: EncodedValue) -> Vec<u8> {
    let EncodedValue { number, mut value, version } = written;
    value.reserve(1 + FOOT);
    value.insert(0, number);
    seal(&mut value, version.max(RdbVersion::REDIS_7));
    value
}

/// What stands before the foot, if that fits it. The error is what is wrong with the foot.
pub fn body_of(payload: &[u8]) -> Result<(&[u8], RdbVersion), String> {
    let wrong = || "DUMP payload version or checksum are wrong".to_string();
    let (body, foot) =
        payload.split_at_checked(payload.len().checked_sub(FOOT).ok_or_else(wrong)?).ok_or_else(wrong)?;
    let (version, crc) = foot.split_first_chunk::<2>().ok_or_else(wrong)?;
    let version = RdbVersion(u16::from_le_bytes(*version));
    let is_right = *crc == checksum(0, &payload[..body.len() + 2]).to_le_bytes();
    match (is_right, version.is_known()) {
        (false, _) => Err(wrong()),
        (true, false) => {
            Err(format!("DUMP payload version or checksum are wrong: {version} is newer than this release"))
        }
        (true, true) => Ok((body, version)),
    }
}

/// Reads a value that is there as a whole.
#[derive(Debug)]
pub struct PayloadReader<'a> {
    rest: UnreadBytes<'a>,
    value: ValueReader,
}

impl<'a> PayloadReader<'a> {
    /// Of what [`body_of`] found.
    pub fn new(body: &'a [u8], version: RdbVersion) -> Result<PayloadReader<'a>, &'static str> {
        let (mut number, mut rest) = body.split_first().ok_or("there is no value")?;
        if *number == codes::KEY_NOTES && !version.is_valkey() {
            let mut notes = UnreadBytes(rest);
            whole(super::file::skip_key_notes(&mut notes), "a value ends too soon").map_err(why)?;
            (number, rest) = notes.0.split_first().ok_or("there is no value")?;
        }
        Ok(PayloadReader { rest: UnreadBytes(rest), value: ValueReader::new(*number, version, u64::MAX)? })
    }

    /// None: dcache has no such values.
    pub fn kind(&self) -> Option<RdbKind> {
        self.value.kind
    }

    /// The next element; none at the end, behind which nothing may stand.
    pub fn next_element(&mut self) -> Parsed<Option<Element>> {
        let templates = Templates::new();
        loop {
            match whole(self.value.step(&mut self.rest, &templates), "a value ends too soon")? {
                ReadStep::Element(element) => return Ok(Some(element)),
                ReadStep::Silent => {}
                ReadStep::End if self.rest.0.is_empty() => return Ok(None),
                ReadStep::End => return Err(Interruption::Bad("a value goes on behind its end")),
            }
        }
    }
}

fn why(stop: Interruption) -> &'static str {
    if let Interruption::Bad(why) = stop { why } else { "a value ends too soon" }
}

/// What `FUNCTION DUMP` answers.
pub fn of_libraries<'a>(codes_of: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for code in codes_of {
        out.push(codes::LIBRARY);
        put_text(code, &mut out);
    }
    seal(&mut out, RdbVersion::REDIS_7);
    out
}

/// The codes of libraries in what `FUNCTION RESTORE` is given, if there are at most so many libraries and bytes. The error is a
/// reply's text.
pub fn libraries_of(payload: &[u8], libraries_max: usize, bytes_max: usize) -> Result<Vec<Vec<u8>>, String> {
    let (body, _) = body_of(payload)?;
    let (mut rest, mut found, mut bytes) = (UnreadBytes(body), Vec::new(), 0);
    while let Ok(number) = rest.byte() {
        if number != codes::LIBRARY {
            return Err("given type is not a function".into());
        }
        let code = rest.text().map_err(|_| "failed loading the given functions payload")?;
        bytes += code.len();
        found.push(code);
        if bytes > bytes_max || found.len() > libraries_max {
            return Err(format!("more than {libraries_max} libraries, or {bytes_max} bytes"));
        }
    }
    Ok(found)
}
