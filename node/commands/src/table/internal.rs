//! Rows for the internal commands that nodes send each other.
//!
//! They are not in [`super::COMMANDS`], so clients can neither call nor list them, and they have no stats.

use super::row::{docs, keys, row};
use super::streams::STREAMS;
use crate::{Categories, Command, Dispatch, Docs, Flags, Handler, KeySpec, Routing};
use dcache_keyspace::internal::{self, MISS, PEEK, PUT, REMOVE, XPROBE};
use dcache_keyspace::stream::read;
use dcache_keyspace::transfer::{self, APPEND, TAKE};

/// The group makes [`Command::reports_own_changes`] true.
const DOCS: Docs = docs("generic", "", "", "", &[]);

const READ: &[KeySpec] = &[keys(1, 0, 1, &["RO"])];
const WRITE: &[KeySpec] = &[keys(1, 0, 1, &["RW", "access", "update"])];
const WRAPPED_READ: &[KeySpec] = &[keys(3, 0, 1, &["RO", "access"])];
const WRAPPED_WRITE: &[KeySpec] = &[keys(3, 0, 1, &["OW", "update"])];

pub(super) const ROWS: &[Command] = &[
    row(PEEK, -4, Flags::READONLY, Categories::NONE, WRAPPED_READ, DOCS, Dispatch::Keys(internal::peek)),
    row(MISS, 3, Flags::READONLY, Categories::NONE, READ, DOCS, Dispatch::Keys(internal::miss)),
    row(
        PUT,
        -4,
        Flags::WRITE.or(Flags::DENYOOM),
        Categories::NONE,
        WRAPPED_WRITE,
        DOCS,
        Dispatch::Keys(internal::write),
    ),
    row(REMOVE, 4, Flags::WRITE, Categories::NONE, WRAPPED_WRITE, DOCS, Dispatch::Keys(internal::write)),
    row(TAKE, 5, Flags::WRITE, Categories::NONE, WRITE, DOCS, Dispatch::Keys(transfer::take)),
    row(APPEND, 5, Flags::WRITE, Categories::NONE, WRITE, DOCS, Dispatch::Keys(transfer::append)),
    // A memcached read and a memcached write in a run.
    row("dcache.memcached-read", -3, Flags::READONLY, Categories::NONE, READ, DOCS, Dispatch::Node(Handler::Memcached)),
    row(
        "dcache.memcached",
        -3,
        Flags::WRITE.or(Flags::DENYOOM),
        Categories::NONE,
        WRITE,
        DOCS,
        Dispatch::Node(Handler::Memcached),
    ),
    Command {
        routing: Routing::Sequential,
        ..row(
            XPROBE,
            -4,
            Flags::READONLY.or(Flags::BLOCKING),
            Categories::NONE,
            STREAMS,
            DOCS,
            Dispatch::Keys(read::probe),
        )
    },
];
