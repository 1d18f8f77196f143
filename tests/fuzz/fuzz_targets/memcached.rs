//! Fuzzes a whole node with arbitrary memcached protocol input.
//!
//! Checks that there is no panic or endless loop, that replies are complete lines, and that the memory limit holds.
//! Input bytes of 128 and above expand to protocol keywords, so that the fuzzer reaches argument parsing.
#![no_main]

mod node;

use dcache_core::{ListenerKind, Session, Step};
use libfuzzer_sys::fuzz_target;
use node::{check_memory, node};
use std::sync::Arc;

const ARGS: [&str; 24] = [
    "get ",
    "gets ",
    "gat ",
    "set ",
    "add ",
    "cas ",
    "append ",
    "incr ",
    "decr ",
    "touch ",
    "delete ",
    "flush_all ",
    "mg ",
    "ms ",
    "md ",
    "ma ",
    "me ",
    "mn",
    "a ",
    "b ",
    "0 ",
    "1 ",
    "noreply",
    "\r\n",
];

fn lines(input: &[u8]) -> Vec<u8> {
    let of = |byte: &u8| match byte {
        128.. => ARGS[usize::from(*byte) % ARGS.len()].as_bytes().to_vec(),
        byte => vec![*byte],
    };
    input.iter().flat_map(of).collect()
}

fuzz_target!(|input: (bool, &[u8])| {
    let (raw, bytes) = input;
    let node = node();
    let mut session =
        Session::new(node, ListenerKind::Memcached, 0, "127.0.0.1:1".into(), "127.0.0.1:2".into(), Arc::new(|| {}));
    let bytes = if raw { bytes.to_vec() } else { lines(bytes) };
    let mut out = Vec::new();
    let mut at = 0;
    loop {
        let advance = session.advance(node, &bytes[at..], &mut out);
        at += advance.consumed;
        assert!(at <= bytes.len());
        match advance.step {
            Step::NeedInput { .. } | Step::Close | Step::SendFile => break,
            Step::OutputFull => out.clear(),
            Step::Forward(_) => panic!("a single node without users neither forwards nor delays a reply"),
            Step::Pause | Step::BlockedByScript | Step::Wait(_) => panic!("a single node never waits"),
        }
    }
    // Binary protocol requests start with this byte, and are rejected with a binary response.
    let may_be_binary = bytes.contains(&0x80);
    assert!(out.is_empty() || out.ends_with(b"\r\n") || may_be_binary, "complete lines only");
    check_memory();
});
