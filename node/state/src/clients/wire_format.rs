//! The wire formats of client replies, and the frame header of memcached's binary protocol.
//!
//! ```text
//! 0       1        2            4               5      6        8             12       16    24
//! magic · opcode · key length · extras length · type · status · body length · opaque · CAS · extras, key, value
//! ```
//!
//! Numbers are big-endian. The meaning of the opcodes is in `memcached/binary.rs`.

/// Length of a binary frame header, in bytes.
pub const HEADER_BYTES: usize = 24;

/// First byte of a binary request. No text command starts with it.
pub const REQUEST_MAGIC: u8 = 0x80;

const RESPONSE_MAGIC: u8 = 0x81;

/// The encoding of the reply to one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WireFormat {
    /// RESP2 or RESP3.
    Resp,
    /// memcached's text protocol.
    MemcachedText,
    /// memcached's binary protocol.
    MemcachedBinary(FrameId),
}

impl WireFormat {
    /// Returns `true` if a failure must be reported as a miss, with no response, unless the connection closes.
    ///
    /// This applies to `GetKQ`, with which clients build multi-gets. Dalli and bmemcached stop reading at an error
    /// there, and would then take the remaining values for the replies to later requests.
    pub fn fails_as_miss(self) -> bool {
        matches!(self, WireFormat::MemcachedBinary(FrameId { opcode: 0x0d, .. }))
    }

    /// Encodes a server error. `message` must be a single line, which for RESP starts with the error code.
    #[cold]
    pub fn error(self, message: &[u8]) -> Vec<u8> {
        match self {
            WireFormat::Resp => [b"-", message, b"\r\n"].concat(),
            WireFormat::MemcachedText => [b"SERVER_ERROR ", message, b"\r\n"].concat(),
            WireFormat::MemcachedBinary(id) => id.response(Status::InternalError, 0, b"", b"", message),
        }
    }
}

/// The fields of a binary request that its responses echo.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FrameId {
    /// The request's opcode.
    pub opcode: u8,
    opaque: [u8; 4],
}

/// The status of a binary response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names are those of memcached's protocol")]
pub enum Status {
    Success = 0x00,
    NotFound = 0x01,
    Exists = 0x02,
    TooLarge = 0x03,
    InvalidArguments = 0x04,
    NotStored = 0x05,
    NotNumeric = 0x06,
    AuthError = 0x20,
    UnknownCommand = 0x81,
    OutOfMemory = 0x82,
    InternalError = 0x84,
}

impl FrameId {
    /// Reads the request header at the start of `input`. Returns `None` unless a complete one is there.
    pub fn of(input: &[u8]) -> Option<FrameId> {
        let header = input.first_chunk::<HEADER_BYTES>().filter(|header| header[0] == REQUEST_MAGIC)?;
        Some(FrameId { opcode: header[1], opaque: [header[12], header[13], header[14], header[15]] })
    }

    /// Encodes a response.
    #[inline(never)]
    pub fn response(self, status: Status, cas: u64, extras: &[u8], key: &[u8], value: &[u8]) -> Vec<u8> {
        [&self.header(status, cas, extras.len(), key.len(), value.len()), extras, key, value].concat()
    }

    /// Encodes the header of a response whose extras, key and value have the given lengths.
    pub fn header(self, status: Status, cas: u64, extras: usize, key: usize, value: usize) -> [u8; HEADER_BYTES] {
        let mut header = [0; HEADER_BYTES];
        (header[0], header[1], header[4], header[7]) = (RESPONSE_MAGIC, self.opcode, extras as u8, status as u8);
        header[2..4].copy_from_slice(&(key as u16).to_be_bytes());
        header[8..12].copy_from_slice(&((extras + key + value) as u32).to_be_bytes());
        header[12..16].copy_from_slice(&self.opaque);
        header[16..].copy_from_slice(&cas.to_be_bytes());
        header
    }
}
