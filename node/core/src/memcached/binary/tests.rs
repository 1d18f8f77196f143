//! Wire-level tests of the memcached binary protocol. The expected statuses and messages are those of memcached 1.6.

use crate::tests::fixture::{self, Caller, Cluster, key_of};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::sub_request::ForwardError;
use std::time::Duration;

pub(crate) const GET: u8 = 0x00;
pub(crate) const SET: u8 = 0x01;
const ADD: u8 = 0x02;
const REPLACE: u8 = 0x03;
const DELETE: u8 = 0x04;
const INCR: u8 = 0x05;
const DECR: u8 = 0x06;
const QUIT: u8 = 0x07;
const FLUSH: u8 = 0x08;
const GETQ: u8 = 0x09;
const NOOP: u8 = 0x0a;
const VERSION: u8 = 0x0b;
const GETK: u8 = 0x0c;
pub(crate) const GETKQ: u8 = 0x0d;
const APPEND: u8 = 0x0e;
const PREPEND: u8 = 0x0f;
const STAT: u8 = 0x10;
pub(crate) const SETQ: u8 = 0x11;
const ADDQ: u8 = 0x12;
const REPLACEQ: u8 = 0x13;
const DELETEQ: u8 = 0x14;
const INCRQ: u8 = 0x15;
const DECRQ: u8 = 0x16;
const QUITQ: u8 = 0x17;
const FLUSHQ: u8 = 0x18;
const APPENDQ: u8 = 0x19;
const PREPENDQ: u8 = 0x1a;
const VERBOSITY: u8 = 0x1b;
const TOUCH: u8 = 0x1c;
const GAT: u8 = 0x1d;
const GATQ: u8 = 0x1e;
const SASL_LIST: u8 = 0x20;
const SASL_AUTH: u8 = 0x21;
const SASL_STEP: u8 = 0x22;
const GATK: u8 = 0x23;
const GATKQ: u8 = 0x24;

/// Extras of a store: the flags `flag`, and no expiry.
pub(crate) const FLAGS: &[u8] = b"flag\0\0\0\0";
const TEN_SECONDS: &[u8] = &[0, 0, 0, 10];

const SUCCESS: &str = "00///";
const NOT_FOUND: &str = "01///Not found";
const EXISTS: &str = "02///Data exists for key.";

/// Encodes a request whose opaque field is `echo`.
pub(crate) fn frame(opcode: u8, extras: &[u8], key: &str, value: &str) -> Vec<u8> {
    let body = [extras, key.as_bytes(), value.as_bytes()].concat();
    let [high, low] = (key.len() as u16).to_be_bytes();
    let start = [0x80, opcode, high, low, extras.len() as u8, 0, 0, 0];
    [&start[..], &(body.len() as u32).to_be_bytes(), b"echo", &[0; 8], &body].concat()
}

/// Checks that `bytes` are complete responses, and returns each as a line `status/extras/key/value`.
pub(crate) fn decode(mut bytes: &[u8]) -> String {
    let mut lines = Vec::new();
    while !bytes.is_empty() {
        let (header, rest) = bytes.split_at(24);
        assert_eq!([header[0], header[2], header[5], header[6]], [0x81, 0, 0, 0]);
        let (body, rest) = rest.split_at(u32::from_be_bytes(header[8..12].try_into().expect("4 bytes")) as usize);
        let (extras, body) = body.split_at(header[4].into());
        let (key, value) = body.split_at(header[3].into());
        lines.push(format!("{:02x}/{}", header[7], String::from_utf8_lossy(&[extras, key, value].join(&b'/'))));
        bytes = rest;
    }
    lines.join("\n")
}

fn call(client: &mut Caller<'_>, opcode: u8, extras: &[u8], key: &str, value: &str) -> String {
    let response = client.send(&frame(opcode, extras, key, value));
    assert!(response.is_empty() || response[1] == opcode && &response[12..16] == b"echo");
    decode(&response)
}

fn counter(delta: u64, initial: u64, expiry: u32) -> Vec<u8> {
    [&delta.to_be_bytes()[..], &initial.to_be_bytes(), &expiry.to_be_bytes()].concat()
}

fn connect(cluster: &Cluster) -> Caller<'_> {
    cluster.client(0, ListenerKind::Memcached)
}

#[test]
fn scattered_writes_share_a_round() {
    let cluster = Cluster::new(3);
    let mut client = connect(&cluster);
    let writes = [(SETQ, 0), (SET, 1), (ADDQ, 2), (ADDQ, 1), (REPLACEQ, 0)];
    let frames = writes.map(|(opcode, node)| frame(opcode, FLAGS, &key_of(node, 3, 0), "v"));

    assert_eq!(decode(&client.send(&frames.concat())), [SUCCESS, EXISTS].join("\n"));
    assert_eq!(call(&mut client, GET, b"", &key_of(2, 3, 0), ""), "00/flag//v");
}

#[test]
fn key_commands_reply_like_memcached_on_any_node() {
    let cluster = Cluster::new(3);
    let (creating, existing) = (counter(2, 7, 0), counter(100, 7, u32::MAX));
    let script: &[(u8, &[u8], &str, &str)] = &[
        (GET, b"", "", NOT_FOUND),
        (GETQ, b"", "", ""),
        (GETK, b"", "", "01//KEY/"),
        (GETKQ, b"", "", ""),
        (GAT, TEN_SECONDS, "", NOT_FOUND),
        (GATQ, TEN_SECONDS, "", ""),
        (GATK, TEN_SECONDS, "", "01//KEY/"),
        (TOUCH, TEN_SECONDS, "", NOT_FOUND),
        (DELETEQ, b"", "", NOT_FOUND),
        (REPLACEQ, FLAGS, "x", NOT_FOUND),
        (APPENDQ, b"", "x", "05///Not stored."),
        (INCRQ, &existing, "", NOT_FOUND),
        (ADD, FLAGS, "x", SUCCESS),
        (ADDQ, FLAGS, "y", EXISTS),
        (REPLACE, FLAGS, "c", SUCCESS),
        (APPEND, b"", "d", SUCCESS),
        (PREPEND, b"", "b", SUCCESS),
        (PREPENDQ, b"", "a", ""),
        (GETQ, b"", "", "00/flag//abcd"),
        (GETKQ, b"", "", "00/flag/KEY/abcd"),
        (GATKQ, TEN_SECONDS, "", "00/flag/KEY/abcd"),
        (TOUCH, TEN_SECONDS, "", "00/flag//"),
        (INCR, &creating, "", "06///Non-numeric server-side value for incr or decr"),
        (SETQ, FLAGS, "\r\nEND\r\n", ""),
        (GET, b"", "", "00/flag//\r\nEND\r\n"),
        (SET, FLAGS, "", SUCCESS),
        (GET, b"", "", "00/flag//"),
        (DELETE, b"", "", SUCCESS),
        (INCR, &creating, "", "00///\0\0\0\0\0\0\0\x07"),
        (INCR, &creating, "", "00///\0\0\0\0\0\0\0\x09"),
        (DECRQ, &creating, "", ""),
        (GET, b"", "", "00/\0\0\0\0//7"),
        (DECR, &existing, "", "00///\0\0\0\0\0\0\0\0"),
        (DELETEQ, b"", "", ""),
    ];
    for node in 0..3 {
        let mut client = cluster.client(node, ListenerKind::Memcached);
        for key in ["k", "noreply", "a 1 2 3\r\n\0", &"k".repeat(250)] {
            for &(opcode, extras, value, expected) in script {
                assert_eq!(call(&mut client, opcode, extras, key, value), expected.replace("KEY", key), "{opcode:#x}");
            }
        }
    }
}

#[test]
fn writes_check_and_return_cas_ids() {
    let cluster = Cluster::new(3);
    let (mut client, key, one) = (connect(&cluster), key_of(1, 3, 0), counter(1, 0, 0));
    let writes = [(SET, FLAGS, "2"), (ADD, FLAGS, "2"), (APPEND, b"", "2"), (INCR, &one, ""), (DELETE, b"", "")];
    for (opcode, extras, value) in writes {
        let stored = client.send(&frame(SET, FLAGS, &key, "1"));
        let mut write = frame(opcode, extras, &key, value);
        write[23] = 2;
        assert_eq!(decode(&client.send(&write)), EXISTS);
        write[16..24].copy_from_slice(&stored[16..24]);
        let written = client.send(&write);
        assert_eq!(written[7], 0);
        assert_eq!(client.send(&frame(GET, b"", &key, ""))[16..24], written[16..24]);
        assert_eq!(client.send(&frame(TOUCH, TEN_SECONDS, &key, ""))[16..24], written[16..24]);
        assert_eq!(decode(&client.send(&write)), if opcode == DELETE { NOT_FOUND } else { EXISTS });
    }
}

#[test]
fn text_clients_share_values_and_expiries() {
    let cluster = Cluster::new(1);
    let (mut client, mut text) = (connect(&cluster), connect(&cluster));
    text.memcached("ms c 1 E1|3|ms d 1|4|");
    call(&mut client, SET, &[0, 0, 0, 5, 0, 0, 0, 10], "a", "1");
    call(&mut client, INCR, &counter(1, 2, 10), "b", "");
    assert_eq!(call(&mut client, GATK, TEN_SECONDS, "c", ""), "00/\0\0\0\0/c/3");
    call(&mut client, TOUCH, TEN_SECONDS, "d", "");
    assert_eq!(text.memcached("mg a f t v|mg b t v|mg c t|mg d t|"), "VA 1 f5 t10|1|VA 1 t10|2|HD t10|HD t10|");
    fixture::pass(Duration::from_secs(11));
    assert_eq!(call(&mut client, GET, b"", "a", ""), NOT_FOUND);
}

#[test]
fn server_commands_reply_like_memcached() {
    let cluster = Cluster::new(3);
    let (mut client, key) = (connect(&cluster), key_of(2, 3, 0));
    assert!(call(&mut client, VERSION, b"", "", "").starts_with("00///1.6."));
    assert_eq!(call(&mut client, VERBOSITY, &[0; 4], "", ""), SUCCESS);
    let stats = call(&mut client, STAT, b"", "", "");
    assert!(stats.starts_with("00//pid/4242\n") && stats.ends_with("\n00///"), "{stats}");
    for (group, expected) in [
        ("items", SUCCESS),
        ("reset", SUCCESS),
        ("detail on", SUCCESS),
        ("detail dump", "00//detailed/END\r\n\n00///"),
        ("cachedump 1 0", NOT_FOUND),
    ] {
        assert_eq!(call(&mut client, STAT, b"", group, ""), expected);
    }
    for (opcode, extras, expected, left) in [
        (FLUSH, TEN_SECONDS, SUCCESS, "00/flag//v"),
        (FLUSH, b"", SUCCESS, NOT_FOUND),
        (FLUSHQ, &[0; 4], "", NOT_FOUND),
    ] {
        call(&mut client, SET, FLAGS, &key, "v");
        assert_eq!(call(&mut client, opcode, extras, "", ""), expected);
        assert_eq!(call(&mut client, GET, b"", &key, ""), left);
    }
}

#[test]
fn quit_and_malformed_frames_close_the_connection() {
    let cluster = Cluster::new(1);
    let invalid = "04///Invalid arguments";
    let mut short_body = frame(GET, b"", "key", "");
    short_body[11] = 1;
    for (request, expected) in [
        (frame(QUIT, b"", "", ""), SUCCESS),
        (frame(QUITQ, b"", "", ""), ""),
        (frame(GET, b"", "", ""), invalid),
        (frame(GET, b"", "k", "v"), invalid),
        (frame(GET, b"", &"k".repeat(251), ""), invalid),
        (frame(SET, b"", "k", "v"), invalid),
        (frame(SASL_AUTH, b"", "PLAIN", &"x".repeat(20_000)), invalid),
        (short_body, "81///Unknown command"),
        (b"get a key with the text protocol\r\n".to_vec(), ""),
    ] {
        let mut client = connect(&cluster);
        assert_eq!(call(&mut client, NOOP, b"", "", ""), SUCCESS);
        assert_eq!(decode(&client.send(&request[..24])), expected);
        assert!(client.closed);
    }
}

#[test]
fn only_failed_set_removes_the_old_value() {
    let cluster = Cluster::new(1);
    let mut metadata = fixture::metadata(1);
    let default = metadata.namespaces.values_mut().next().expect("the default namespace exists");
    (default.eviction, default.memory_max_bytes) = (dcache_protocol::Eviction::None, Some(2 << 20));
    cluster.publish(&metadata);
    let mut client = connect(&cluster);
    for (opcode, left) in [(SETQ, NOT_FOUND), (ADD, "00/flag//old"), (REPLACE, "00/flag//old")] {
        let mut oversized = frame(opcode, FLAGS, "k", "");
        oversized[8..12].fill(0xff);
        let beyond_quota = frame(opcode, FLAGS, "k", &"x".repeat(4 << 20));
        for (request, expected) in [(oversized, "03///Too large."), (beyond_quota, "82///Out of memory")] {
            call(&mut client, SET, FLAGS, "k", "old");
            assert_eq!(decode(&connect(&cluster).send(&request)), expected);
            assert_eq!(call(&mut client, GET, b"", "k", ""), left);
        }
    }
}

#[test]
fn unreachable_owner_fails_quiet_requests_too() {
    let cluster = Cluster::new(3);
    let (mut client, key) = (connect(&cluster), key_of(1, 3, 0));
    for error in [ForwardError::Unreachable, ForwardError::NotOwner] {
        cluster.broken.borrow_mut().insert(fixture::id(1), error);
        for (opcode, extras, key) in [(SETQ, FLAGS, &*key), (GETQ, b"", &key), (GETK, b"", &key), (FLUSHQ, b"", "")] {
            let response = call(&mut client, opcode, extras, key, "");
            assert!(response.starts_with("84///") && !response.contains('\n'), "{response}");
        }
    }
}

#[test]
fn failed_getkq_is_a_miss_and_is_counted() {
    let cluster = Cluster::new(3);
    cluster.broken.borrow_mut().insert(fixture::id(1), ForwardError::Unreachable);
    assert_eq!(call(&mut connect(&cluster), GETKQ, b"", &key_of(1, 3, 0), ""), "");
    assert_eq!(cluster.nodes[0].client_errors().items[0].kind, "SERVER_ERROR");
}

#[test]
fn sasl_login_applies_the_users_permissions() {
    let cluster = Cluster::new(3);
    let mut admin = cluster.client(0, ListenerKind::Gateway);
    assert_eq!(admin.request("ACL SETUSER app on >secret %R~r:* %W~w:* +get +set"), "+OK|");
    assert_eq!(admin.request("ACL SETUSER default >other"), "+OK|");
    // A large value is refused before it arrives.
    for request in [&frame(GETKQ, b"", "r:1", "")[..], &frame(SETQ, FLAGS, "w:1", &"x".repeat(20_000))[..40]] {
        let mut client = connect(&cluster);
        assert_eq!(call(&mut client, SASL_AUTH, b"", "PLAIN", "\0app\0wrong"), "20///authentication failure");
        assert!(decode(&client.send(request)).starts_with("20///unauthenticated") && client.closed);
    }
    let mut client = connect(&cluster);
    assert_eq!(call(&mut client, SASL_LIST, b"", "", ""), "00///PLAIN");
    assert!(call(&mut client, SASL_AUTH, b"", "CRAM-MD5", "\0app\0secret").starts_with("20/"));
    assert!(call(&mut client, SASL_STEP, b"", "PLAIN", "").starts_with("20/"));
    assert_eq!(call(&mut client, SASL_AUTH, b"", "PLAIN", "default\0app\0secret"), "00///Authenticated");
    assert_eq!(call(&mut client, SET, FLAGS, "w:1", "v"), SUCCESS);
    assert_eq!(call(&mut client, GET, b"", "r:1", ""), NOT_FOUND);
    assert_eq!(call(&mut client, GETKQ, b"", "w:1", ""), "");
    for (opcode, extras, key) in [
        (SETQ, FLAGS, "r:1"),
        (GET, b"", "w:1"),
        (GAT, TEN_SECONDS, "r:1"),
        (TOUCH, TEN_SECONDS, "w:1"),
        (APPEND, b"", "w:1"),
        (INCR, &[0; 20], "w:1"),
        (DELETE, b"", "w:1"),
        (FLUSHQ, b"", ""),
        (STAT, b"", ""),
    ] {
        assert!(call(&mut client, opcode, extras, key, "").starts_with("20///"), "{opcode:#x}");
    }
}

fn pipeline() -> Vec<u8> {
    let frames = [
        frame(SETQ, FLAGS, "a", "41"),
        frame(0x50, b"x", "unknown", "opcode"),
        frame(INCRQ, &counter(1, 0, 0), "a", ""),
        frame(GETKQ, b"", "b", ""),
        frame(GATK, TEN_SECONDS, "a", ""),
        frame(NOOP, b"", "", ""),
    ];
    frames.concat()
}

#[test]
fn frames_may_be_split_at_any_byte() {
    let (cluster, input) = (Cluster::new(3), pipeline());
    for size in 1..=input.len() {
        let mut client = cluster.client(size % 3, ListenerKind::Memcached);
        let responses: Vec<u8> = input.chunks(size).flat_map(|chunk| client.send(chunk)).collect();
        assert_eq!(decode(&responses), "81///Unknown command\n00/flag/a/42\n00///", "chunks of {size}");
    }
}

#[test]
fn mutated_frames_get_only_complete_responses() {
    let cluster = Cluster::new(3);
    let mut state = 7_u64;
    let mut below = |bound: usize| {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (state >> 33) as usize % bound
    };
    for _ in 0..5000 {
        let extras = vec![below(256) as u8; [0, 4, 8, 20][below(4)]];
        let mut input = frame(below(0x26) as u8, &extras, ["", "a"][below(2)], ["", "1"][below(2)]);
        input.splice(..0, pipeline());
        for _ in 0..below(4) {
            let at = 1 + below(input.len() - 1);
            input[at] = below(256) as u8 >> below(8);
        }
        let mut client = cluster.client(below(3), ListenerKind::Memcached);
        for chunk in input.chunks(1 + below(input.len())) {
            if !client.closed {
                decode(&client.send(chunk));
            }
        }
    }
}
