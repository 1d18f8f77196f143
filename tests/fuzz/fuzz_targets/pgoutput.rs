//! Fuzzes the decoder of PostgreSQL's row changes.
//!
//! Checks that there is no panic and no allocation out of proportion to the input, and that a message is accepted only
//! if it is whole.
#![no_main]

// The decoder's crate would bring the whole server into this build.
#[path = "../../../cli/postgres/src/postgres/pgoutput.rs"]
mod pgoutput;

use libfuzzer_sys::fuzz_target;
use pgoutput::{DecodeError, Message, decode};

fuzz_target!(|bytes: &[u8]| {
    if decode(bytes).is_ok_and(|message| message != Message::Other) {
        assert_eq!(decode(&bytes[..bytes.len() - 1]), Err(DecodeError::Truncated));
        assert_eq!(decode(&[bytes, b"x"].concat()), Err(DecodeError::TrailingBytes));
    }
});
