//! Fuzzes a whole node with arbitrary memcached protocol input.
//!
//! Checks that there is no panic or endless loop, that replies are complete lines or frames, and that the memory limit
//! holds. The input is sent as it is, or expanded to keywords or binary frames so that the fuzzer reaches the commands.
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

/// Builds binary requests with consistent lengths. Each takes an opcode, a byte that selects its layout, and its body.
fn frames(mut input: &[u8]) -> Vec<u8> {
    let mut frames = Vec::new();
    while let [opcode, layout, rest @ ..] = input {
        let (extras, key) = ([0, 4, 8, 20][usize::from(layout & 3)], layout >> 2 & 3);
        let length = extras + key + (layout >> 4 & 7);
        let Some((body, rest)) = rest.split_at_checked(length.into()) else { break };
        frames.extend([0x80, opcode % 0x26, 0, key, extras, 0, 0, 0, 0, 0, 0, length, 0, 0, 0, 0]);
        frames.extend(u64::from(layout >> 7).to_be_bytes());
        frames.extend(body);
        input = rest;
    }
    frames
}

fn check_frames(mut out: &[u8]) {
    while !out.is_empty() {
        let length = u32::from_be_bytes([out[8], out[9], out[10], out[11]]) as usize;
        assert!(out[0] == 0x81 && usize::from(out[3]) + usize::from(out[4]) <= length);
        out = &out[24 + length..];
    }
}

fuzz_target!(|input: (u8, &[u8])| {
    let (mode, bytes) = input;
    let node = node();
    let mut session =
        Session::new(node, ListenerKind::Memcached, 0, "127.0.0.1:1".into(), "127.0.0.1:2".into(), Arc::new(|| {}));
    let bytes = match mode % 3 {
        0 => bytes.to_vec(),
        1 => lines(bytes),
        _ => frames(bytes),
    };
    let is_binary = bytes.first() == Some(&0x80);
    let mut out = Vec::new();
    let mut at = 0;
    loop {
        let advance = session.advance(node, &bytes[at..], &mut out);
        at += advance.consumed;
        assert!(at <= bytes.len());
        match advance.step {
            Step::NeedInput { .. } | Step::Close | Step::SendFile => break,
            Step::OutputFull => out.clear(),
            // The reply to a failed SASL login is delayed.
            Step::Forward(pending_reply) if is_binary && !pending_reply.delay.is_zero() => {
                pending_reply.finish(node, Vec::new(), &mut out);
            }
            Step::Forward(_) => panic!("a single node never forwards"),
            Step::Pause | Step::Waiting | Step::Wait(_) => panic!("a single node never waits"),
        }
    }
    match is_binary {
        true => check_frames(&out),
        false => assert!(out.is_empty() || out.ends_with(b"\r\n"), "complete lines only"),
    }
    check_memory();
});
