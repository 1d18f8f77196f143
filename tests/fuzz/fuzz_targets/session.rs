//! Fuzzes a whole node with arbitrary requests.
//!
//! Checks that there is no panic or endless loop, that replies are complete, and that the memory limit holds. The input
//! is split into lines and arguments. About half of the lines get a name from the command table, so that the fuzzer
//! reaches argument parsing.
#![no_main]

mod node;

use dcache_core::{ReplyOutcome, ListenerKind, Session, Step};
use dcache_protocol::resp::value::skip_value;
use libfuzzer_sys::fuzz_target;
use node::{check_memory, node};
use std::sync::Arc;

fn requests(input: &[u8]) -> Vec<u8> {
    let names: Vec<&str> = dcache_commands::COMMANDS.iter().map(|command| command.name).collect();
    let mut bytes = Vec::new();
    for line in input.split(|&b| b == b'\n') {
        let mut args: Vec<Vec<u8>> = line.split(|&b| b == b' ').map(<[u8]>::to_vec).collect();
        if let Some(first) = args.first_mut()
            && let [pick, page, ..] = first[..]
            && pick >= 128
        {
            *first = names[(usize::from(pick) << 8 | usize::from(page)) % names.len()].as_bytes().to_vec();
        }
        bytes.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
        for arg in args {
            bytes.extend_from_slice(format!("${}\r\n", arg.len()).as_bytes());
            bytes.extend_from_slice(&arg);
            bytes.extend_from_slice(b"\r\n");
        }
    }
    bytes
}

fuzz_target!(|input: (bool, bool, &[u8])| {
    let (listener_kind, raw, bytes) = input;
    let node = node();
    let listener_kind = if listener_kind { ListenerKind::Gateway } else { ListenerKind::Cluster };
    let mut session = Session::new(node, listener_kind, 0, "127.0.0.1:1".into(), "127.0.0.1:2".into(), Arc::new(|| {}));
    let bytes = if raw { bytes.to_vec() } else { requests(bytes) };
    let mut out = Vec::new();
    let mut at = 0;
    loop {
        let advance = session.advance(node, &bytes[at..], &mut out);
        at += advance.consumed;
        assert!(at <= bytes.len());
        match advance.step {
            Step::NeedInput { .. } | Step::Close | Step::SendFile => break,
            Step::OutputFull => out.clear(),
            // This target has no script thread, so scripts are skipped.
            Step::Forward(pending_reply) if pending_reply.job().is_some() => {}
            Step::Forward(pending_reply) => {
                assert!(pending_reply.sub_requests.is_empty(), "a single node never forwards");
                // The reply to a wrong password is delayed.
                assert!(matches!(pending_reply.finish(node, Vec::new(), &mut out), ReplyOutcome::Done(..)));
            }
            // The node's clock is frozen, so a wait such as `CLIENT PAUSE` would never end.
            Step::Pause | Step::Waiting | Step::Wait(_) => break,
        }
    }
    let mut rest = &out[..];
    while !rest.is_empty() {
        let length = skip_value(rest).expect("well-formed replies").expect("complete replies");
        rest = &rest[length..];
    }
    check_memory();
});
