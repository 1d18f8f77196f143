//! Fuzzes the RESP request parser and reply reader.
//!
//! Checks that there is no panic or endless loop, and that the parsed requests do not depend on how the input is split.
#![no_main]

use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value;
use libfuzzer_sys::fuzz_target;

/// Parses `bytes` in chunks of `chunk` bytes. Returns the requests, and whether parsing ended in an error.
fn requests(bytes: &[u8], chunk: usize) -> (Vec<Vec<Vec<u8>>>, bool) {
    let mut parser = Parser::new(Limits::default());
    let mut found = Vec::new();
    let (mut start, mut end) = (0, 0);
    loop {
        match parser.parse(&bytes[start..end]) {
            Ok(Progress::Request { consumed }) => {
                let args = parser.args(&bytes[start..end]);
                found.push(args.iter().map(|arg| arg.to_vec()).collect());
                assert!(consumed > 0);
                start += consumed;
            }
            Ok(Progress::Empty { consumed }) => {
                assert!(consumed > 0);
                start += consumed;
            }
            Ok(Progress::Incomplete { .. }) if end == bytes.len() => return (found, false),
            Ok(Progress::Incomplete { .. }) => end = (end + chunk).min(bytes.len()),
            Err(_) => return (found, true),
        }
        assert!(start <= end);
    }
}

fuzz_target!(|input: (u8, &[u8])| {
    let (chunk, bytes) = input;
    let whole = requests(bytes, bytes.len().max(1));
    let cut = requests(bytes, usize::from(chunk).max(1));
    assert_eq!(whole, cut);
    let _ = value::parse_value(bytes, &Limits::default());
    let _ = value::skip_value(bytes);
});
