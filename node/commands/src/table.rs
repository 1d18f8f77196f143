//! The command table: every command and subcommand, with the metadata for `COMMAND`, ACLs and the gateway.
//!
//! Each entry is called a row, and a subcommand's row follows that of its parent command (its container). Arity, flags,
//! key positions and tips match Redis 7.2, because clients rely on them. `LEASE` is specific to dcache; `IFEQ`,
//! `DELIFEQ` and `CLIENT CAPA` come from Valkey, and `differences.rs` marks the commands from Redis 8. `MIGRATE` and
//! the `CLUSTER` subcommands that change the cluster only return an error that names the equivalent `dcache` command.
//!
//! Names are looked up in a hash table that is built at compile time. A name of up to eight bytes is compared as a
//! single `u64`.

mod bitmaps;
mod blocking;
mod cluster;
mod connection;
mod function;
mod geo;
mod hashes;
mod internal;
mod keys;
mod leases;
mod lists;
mod others;
mod pubsub;
mod row;
mod scripting;
mod server;
mod sets;
mod snapshot;
mod sorted_sets;
mod streams;
mod strings;
mod tags;
mod transactions;
mod watch;

use super::{Command, Dispatch, Find, Flags, Handler, InternalFlags, KeySpec, Routing, string, uses};
use dcache_protocol::resp::parse::Args;

/// The command table entries of each submodule, in the order in which they appear in [`COMMANDS`].
const GROUPS: &[&[Command]] = &[
    connection::ROWS,
    cluster::ROWS,
    server::ROWS,
    pubsub::ROWS,
    transactions::ROWS,
    scripting::ROWS,
    function::ROWS,
    watch::ROWS,
    keys::ROWS,
    strings::ROWS,
    leases::ROWS,
    hashes::ROWS,
    lists::ROWS,
    sets::ROWS,
    sorted_sets::ROWS,
    blocking::ROWS,
    streams::ROWS,
    bitmaps::ROWS,
    geo::ROWS,
    others::ROWS,
    tags::ROWS,
    snapshot::ROWS,
];

/// All commands and subcommands. Each entry's `id` is its index in this array.
pub static COMMANDS: [Command; count()] = numbered();

/// The command table entry for `SET … TAGSOF n key…`, which reads additional keys and so needs its own key specs for
/// ACL checks and routing.
///
/// It is counted as `SET` in the stats, and `COMMAND` reports only the plain `SET` entry. If `SET` were reported as
/// having movable keys, cluster clients would need an extra round trip per request to find them.
static SET_TAGSOF: Command = {
    const SET: Command = row_named("set");
    const KEYS: &[KeySpec] = &[SET.keys[0], KeySpec { find: Find::Parts, ..row::keys(3, 0, 1, &["RO", "access"]) }];
    Command {
        keys: KEYS,
        uses: uses::of_specs(KEYS),
        routing: Routing::SameSlot,
        internal_flags: InternalFlags::TAGS_OF_PARTS,
        ..SET
    }
};

/// The command table entries for `MSET` and `MSETNX` whose last key has no value. They have no keys and only fail.
///
/// Redis finds the missing value when it runs the command, so a transaction queues it and runs its other commands.
static UNPAIRED: [Command; 2] = [unpaired("mset"), unpaired("msetnx")];

const fn unpaired(name: &str) -> Command {
    let paired = row_named(name);
    let dispatch = Dispatch::Node(Handler::Unpaired);

    Command { id: paired.id, ..row::command(paired.name, paired.arity, Flags::NONE, paired.groups, dispatch) }
}

/// Returns the command table entry for a request that `command` does not take, if it only lacks its last value.
#[cold]
pub(super) fn unpaired_form_of(command: &Command, count: usize) -> Option<&'static Command> {
    let has_arity = count >= usize::from(command.arity.unsigned_abs());
    UNPAIRED.iter().find(|form| form.id == command.id && has_arity)
}

const fn row_named(name: &str) -> Command {
    let rows = numbered();
    let mut at = 0;
    while !rows[at].name.eq_ignore_ascii_case(name) {
        at += 1;
    }
    rows[at]
}

/// Returns `true` if `command` is `SET` and `count` arguments are enough for a `TAGSOF` option, which selects a
/// different command table entry.
#[inline]
pub(super) fn has_forms(command: &Command, count: usize) -> bool {
    // The shortest such request is `SET key value TAGSOF 1 part`.
    count >= 6 && command.id == SET_TAGSOF.id
}

/// Returns the command table entry that applies to this request: `SET_TAGSOF` for a `SET` with `TAGSOF`, and otherwise
/// `command`.
#[inline]
pub(super) fn form_of(command: &'static Command, args: Args<'_>) -> &'static Command {
    if has_forms(command, args.len()) && !string::parts_of_set(args).is_empty() { &SET_TAGSOF } else { command }
}

const BUCKETS: usize = 512;

/// Maximum length of a name that fits into a `u64` and can be matched with one comparison.
pub(super) const SHORT: usize = 8;

/// An open-addressing hash table of the top-level commands, indexed by [`bucket_of`]. Each bucket holds the [`packed`]
/// name and the command's index in the command table plus one, or 0 if the bucket is empty.
static INDEX: [(u64, u16); BUCKETS] = index();

/// Looks up a top-level command by its case-insensitive name.
pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    let packed = packed_now(name);
    let mut bucket = bucket_of(packed, name.len());
    loop {
        let (known, position) = INDEX[bucket];
        let command = &COMMANDS[usize::from(position.checked_sub(1)?)];
        let is_alike = known == packed && command.name.len() == name.len();
        if is_alike && (name.len() <= SHORT || command.name.as_bytes().eq_ignore_ascii_case(name)) {
            return Some(command);
        }
        bucket = (bucket + 1) % BUCKETS;
    }
}

/// Looks up an internal command by its exact name.
#[cold]
pub(super) fn find_internal(name: &[u8]) -> Option<&'static Command> {
    internal::ROWS.iter().find(|command| command.name.as_bytes() == name)
}

/// Packs the first [`SHORT`] bytes of `name`, lowercased, into a `u64`. Among names of the same length, up to [`SHORT`]
/// bytes, the result is unique.
const fn packed(name: &[u8]) -> u64 {
    let mut packed = 0;
    let mut at = 0;
    while at < name.len() && at < SHORT {
        packed = packed << 8 | name[at].to_ascii_lowercase() as u64;
        at += 1;
    }
    packed
}

/// Computes the same value as [`packed`] without a loop, for use at run time.
#[inline]
pub(super) fn packed_now(name: &[u8]) -> u64 {
    let word = match *name {
        [a, b, c, d, e, f, g, h, ..] => u64::from_be_bytes([a, b, c, d, e, f, g, h]),
        [a, b, c, d, ..] => {
            let tail = name.last_chunk().map_or(0, |tail| u32::from_be_bytes(*tail));
            u64::from(u32::from_be_bytes([a, b, c, d])) << (8 * (name.len() - 4)) | u64::from(tail)
        }
        [a, b, c] => u64::from_be_bytes([0, 0, 0, 0, 0, a, b, c]),
        [a, b] => u64::from_be_bytes([0, 0, 0, 0, 0, 0, a, b]),
        [a] => u64::from(a),
        [] => 0,
    };
    lowercase(word)
}

/// Lowercases eight ASCII bytes at once.
///
/// One addition carries into a byte's high bit if the byte is at least `A`, and another if it is above `Z`. The byte is
/// an uppercase letter if exactly one of them carries.
const fn lowercase(word: u64) -> u64 {
    const ONES: u64 = u64::MAX / 0xff;
    let low = word & (ONES * 0x7f);
    let from_a = low + ONES * (0x80 - b'A' as u64);
    let beyond_z = low + ONES * (0x7f - b'Z' as u64);
    let is_upper = (from_a ^ beyond_z) & !word & (ONES << 7);
    word | is_upper >> 2
}

/// Returns the first bucket to probe for a name. Uses Fibonacci hashing, which takes the product's high bits because
/// they are the best distributed.
const fn bucket_of(packed: u64, length: usize) -> usize {
    ((packed ^ length as u64).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> (u64::BITS - BUCKETS.ilog2())) as usize
}

const fn index() -> [(u64, u16); BUCKETS] {
    let mut index = [(0, 0); BUCKETS];
    let mut at = 0;
    while at < COMMANDS.len() {
        let name = COMMANDS[at].name.as_bytes();
        if !is_subcommand(name) {
            let packed = packed(name);
            let mut bucket = bucket_of(packed, name.len());
            while index[bucket].1 != 0 {
                bucket = (bucket + 1) % BUCKETS;
            }
            index[bucket] = (packed, COMMANDS[at].id + 1);
        }
        at += 1;
    }
    index
}

const fn is_subcommand(name: &[u8]) -> bool {
    let mut at = 0;
    while at < name.len() {
        if name[at] == b'|' {
            return true;
        }
        at += 1;
    }
    false
}

const fn is_subcommand_of(name: &[u8], container: &[u8]) -> bool {
    let mut at = 0;
    while at < container.len() {
        if at >= name.len() || name[at] != container[at] {
            return false;
        }
        at += 1;
    }
    at < name.len() && name[at] == b'|'
}

const fn count() -> usize {
    let mut count = 0;
    let mut group = 0;
    while group < GROUPS.len() {
        count += GROUPS[group].len();
        group += 1;
    }
    count
}

/// Builds the command table by concatenating the entries of all submodules, and fills in the derived fields: `id`,
/// `uses` and `is_container`.
const fn numbered() -> [Command; count()] {
    let mut rows = [GROUPS[0][0]; count()];
    let mut at = 0;
    let mut group = 0;
    let mut row = 0;
    while at < rows.len() {
        if row == GROUPS[group].len() {
            group += 1;
            row = 0;
            continue;
        }

        rows[at] = GROUPS[group][row];
        rows[at].id = at as u16;
        rows[at].uses = uses::of_specs(rows[at].keys);
        at += 1;
        row += 1;
    }

    at = 1;
    while at < rows.len() {
        rows[at - 1].is_container = is_subcommand_of(rows[at].name.as_bytes(), rows[at - 1].name.as_bytes());
        at += 1;
    }

    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Find, Flags, KeySpec, Routing, keys_of, lookup, lookup_subcommand};
    use std::collections::BTreeSet;

    #[test]
    fn lookup_is_case_insensitive_and_exact() {
        for command in COMMANDS.iter().filter(|command| command.container().is_none()) {
            for name in [command.name.to_string(), command.name.to_ascii_uppercase()] {
                assert_eq!(lookup(name.as_bytes()).map(|found| found.id), Some(command.id), "{name}");
            }
        }
        for name in ["", "ge", "gett", "client|id", "object|freq", &"x".repeat(1 << 20)] {
            assert!(lookup(name.as_bytes()).is_none(), "{name:.20}");
        }
    }

    #[test]
    fn subcommands_follow_their_container() {
        let mut seen = 0;
        for container in COMMANDS.iter().filter(|command| command.container().is_none()) {
            for row in container.subcommands() {
                seen += 1;
                let own = row.name.split_once('|').expect("a subcommand's name contains a pipe").1;
                assert_eq!(lookup_subcommand(container, own.to_uppercase().as_bytes()).map(|r| r.id), Some(row.id));
            }
        }
        assert_eq!(seen, COMMANDS.iter().filter(|command| command.container().is_some()).count());
    }

    #[test]
    fn rows_are_consistent() {
        let names: BTreeSet<&str> = COMMANDS.iter().map(|command| command.name).collect();
        assert_eq!(names.len(), COMMANDS.len(), "duplicate command name");
        for (command, id) in COMMANDS.iter().zip(0..) {
            let name = command.name;
            assert_eq!(command.id, id);
            assert_eq!(name, name.to_ascii_lowercase());
            assert!(!command.docs.summary.is_empty() && !command.docs.since.is_empty(), "{name}");
            assert!(!(command.flags.has(Flags::WRITE) && command.flags.has(Flags::READONLY)), "{name}");
            let by_key = matches!(
                command.routing,
                Routing::Single | Routing::Split(_) | Routing::SameSlot | Routing::Sequential | Routing::Script
            );
            // A shard channel has a key spec but is not a key.
            let has_keys = !command.keys.is_empty() && command.routing != Routing::Broadcast;
            assert_eq!(by_key, has_keys, "{name}: a command must be routed by key exactly if it has keys");
            let has_one_key = matches!(command.keys, [KeySpec { find: Find::Range, last: 0, .. }]);
            assert!(command.routing != Routing::Single || has_one_key, "{name}: only its first key is routed");
            assert!(!command.flags.has(Flags::DENYOOM) || command.is_write(), "{name}");
            let is_placed = |spec: &&KeySpec| !matches!(spec.find, Find::Word(_) | Find::Streams);
            for spec in command.keys.iter().filter(is_placed) {
                // A range that extends to the end of the request may be empty, unless it starts at the first argument.
                let needed = i16::from(spec.first) + i16::from(spec.last >= 0 || spec.first == 1);
                assert!(command.arity.abs() >= needed && spec.step >= 1, "{name}: the arity does not cover every key");
            }
        }
    }

    #[test]
    fn key_specs_locate_keys() {
        use dcache_protocol::resp::parse::{Limits, Parser, Progress};
        let keys = |line: &str| -> Vec<String> {
            let input = format!("{line}\r\n");
            let mut parser = Parser::new(Limits::default());
            assert!(matches!(parser.parse(input.as_bytes()), Ok(Progress::Request { .. })));
            let args = parser.args(input.as_bytes());
            let command = crate::resolve(args).expect("a valid request");
            keys_of(command, args).map(|key| String::from_utf8_lossy(key).into_owned()).collect()
        };
        assert_eq!(keys("GET a"), ["a"]);
        assert_eq!(keys("DEL a b a"), ["a", "b", "a"]);
        assert_eq!(keys("MSET a 1 b 2"), ["a", "b"]);
        assert_eq!(keys("MSETEX 2 a 1 b 2 EX 5"), ["a", "b"]);
        assert_eq!(keys("XREADGROUP GROUP g c CLAIM 5 STREAMS a >"), ["a"]);
        assert_eq!(keys("RENAME a b"), ["a", "b"]);
        assert_eq!(keys("COPY a b DB 1 REPLACE"), ["a", "b"]);
        assert_eq!(keys("OBJECT ENCODING a"), ["a"]);
        assert_eq!(keys("MEMORY USAGE a SAMPLES 1"), ["a"]);
        assert_eq!(keys("ZUNIONSTORE t 2 a b WEIGHTS 1 2"), ["t", "a", "b"]);
        assert_eq!(keys("ZUNION 9 a b"), ["a", "b"]);
        assert_eq!(keys("LMPOP x a LEFT"), [""; 0]);
        assert_eq!(keys("BLPOP a b 0"), ["a", "b"]);
        assert_eq!(keys("BZMPOP 0 2 a b MIN COUNT 3"), ["a", "b"]);
        assert_eq!(keys("BLMOVE a b LEFT RIGHT 0"), ["a", "b"]);
        assert_eq!(keys("SORT a BY w_* STORE x STORE t"), ["a", "t"]);
        assert_eq!(keys("GEORADIUS a 1 2 3 km STOREDIST t"), ["a", "t"]);
        assert_eq!(keys("PFMERGE t"), ["t"]);
        assert_eq!(keys("XREAD COUNT 5 BLOCK streams STREAMS a b $ 0"), ["a", "b"]);
        assert_eq!(keys("XREADGROUP GROUP streams c NOACK STREAMS a >"), ["a"]);
        assert_eq!(keys("XREAD STREAMS a b 0"), [""; 0]);
        assert_eq!(keys("XREAD FOO STREAMS a 0"), [""; 0]);
        assert_eq!(keys("XGROUP CREATE a g $"), ["a"]);
        assert_eq!(keys("PING a"), [""; 0]);
        assert_eq!(keys("COMMAND GETKEYS GET a"), [""; 0]);
    }
}
