//! Command metadata, and the lookup of a request's entry (row) in the command [`table`].
//!
//! The table is the single source for `COMMAND`, arity checks, key extraction, ACL categories and gateway fan-out.
//! Handlers are grouped into one file per command group and named after the command (`string::get`), or
//! `container_subcommand` for a subcommand (`key::object_encoding`). Commands that differ only in one parameter share a
//! handler (`set::joined`), and their rows pass that parameter.
//!
//! Handlers that only read and write keys are in [`dcache_keyspace`]. Handlers for the node, its clients and the
//! cluster are in `dcache-core`, whose `route` module decides where a request runs before its handler is called.

#![cfg_attr(not(test), warn(clippy::needless_for_each, clippy::too_many_lines))]

pub mod differences;
mod handler;
mod internal_flags;
mod key_indexes;
pub mod manual;
mod renames;
mod repeats;
pub mod table;
mod uses;

pub use dcache_keyspace::{
    bitmap, blocking, collection, dump, geo, hash, help, hyperloglog, key, lcs, lease, list, set, sort, sorted_set,
    stream, string, text, unknown_subcommand_or_arity, wrong_arity,
};
pub use handler::Handler;
pub use internal_flags::InternalFlags;
pub use renames::{RenameError, Renames};
pub use table::COMMANDS;
pub use uses::KeyUses;
pub use uses::actual_flags;

use key_indexes::KeyIndexes;

use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use std::ops::Range;

/// A command's handler, called after the arity check.
///
/// The handler writes its reply to the context's `reply`. It may return `Err` only if it has not written anything yet,
/// because the caller then encodes the error as the reply.
#[derive(Clone, Copy, Debug)]
pub enum Dispatch {
    /// A handler that only has access to this node's keyspace.
    Keys(fn(&mut dcache_keyspace::Context<'_>) -> Result<(), WireError>),
    /// A handler that has access to the node, the cluster view and the client's state.
    Node(Handler),
}

/// An entry (row) of the command table, which describes a command or a subcommand. The entries of subcommands directly
/// follow that of their parent command, which is called a container.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// The lowercase name. A subcommand is named `container|subcommand`.
    pub name: &'static str,
    /// The number of arguments, including the command and subcommand names, as in Redis. A negative value `-n` means at
    /// least `n`.
    pub arity: i16,
    /// The flags that `COMMAND INFO` reports.
    pub flags: Flags,
    /// The ACL categories that are not implied by the flags. [`Command::categories`] returns the complete set.
    pub groups: Categories,
    /// The key specs, which locate the keys in a request.
    pub keys: &'static [KeySpec],
    /// The access that each key spec needs, precomputed for ACL checks.
    pub uses: KeyUses,
    /// Command tips for cluster-aware clients, as reported by `COMMAND INFO`.
    pub tips: &'static [&'static str],
    /// The documentation that `COMMAND DOCS` reports.
    pub docs: Docs,
    /// The gateway's routing strategy for this command.
    pub routing: Routing,
    /// The command's handler.
    pub dispatch: Dispatch,
    /// This command's index in [`COMMANDS`], used to index per-command counters.
    pub id: u16,
    /// Whether the command has subcommands, whose entries follow this one in the command table.
    pub is_container: bool,
    /// Properties that the node uses internally and does not report to clients.
    pub internal_flags: InternalFlags,
}

/// The strategy that the gateway uses to run a command on behalf of the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Routing {
    /// The command has no keys and runs on the node that received it.
    Local,
    /// The command has one key and runs on that key's owner.
    Single,
    /// Each owner runs the command for its own keys, and the replies are merged.
    Split(Merge),
    /// The command runs on the node that owns all its keys. If the keys are on several nodes, one of them runs it as a
    /// sequence of calls in a round.
    SameSlot,
    /// The keys' owners are tried in key order until one returns a result.
    Sequential,
    /// Every node runs the command on its own keys, and the replies are combined.
    Everywhere(Gather),
    /// The receiving node runs the command and notifies other nodes before it replies. This also applies on the cluster
    /// port.
    Broadcast,
    /// On the gateway port, every node reports its own stats and the values are summed. Nodes that do not reply are
    /// skipped.
    Stats,
    /// On the gateway port, every node runs the command on its own clients.
    Clients,
    /// The command runs on a script thread of the node that owns most of its keys, or of the receiving node if it has
    /// no keys.
    Script,
    /// The receiving node commits the change to the metadata log. This also applies on the cluster port.
    Proposed,
    /// The primaries that the client wrote to report which replicas have those writes. This also applies on the cluster
    /// port.
    WaitForReplicas,
    /// Runs on the node that an argument names: `SNAPSHOT READ`.
    Named,
}

/// The rule for merging the replies to a command that was split by key owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Sums the integers: `DEL`, `UNLINK`, `EXISTS`, `TOUCH`.
    Sum,
    /// Puts the elements back in the order of the request's keys: `MGET`.
    InOrder,
    /// Replies `OK` if every owner did: `MSET`.
    Ok,
}

/// The rule for combining the replies to a command that runs on every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gather {
    /// Sums the integers: `DBSIZE`.
    Sum,
    /// Replies `OK` if every node did: `FLUSHDB`, `FLUSHALL`.
    Ok,
    /// Concatenates the arrays: `KEYS`.
    Concat,
    /// Visits the slots in order, with the current slot encoded in the cursor: `SCAN`.
    Cursor,
    /// Picks any non-null reply: `RANDOMKEY`, `SCRIPT LOAD`.
    Any,
    /// Takes the element-wise maximum of the integer arrays: `SCRIPT EXISTS`.
    Most,
    /// Replies `OK` if at least one node did: `SCRIPT KILL`.
    AnyOk,
}

/// A set of command flags, with the names and order of `COMMAND INFO`. Redis flags that no command here uses are
/// omitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(u32);

impl Flags {
    /// The empty set.
    pub const NONE: Flags = Flags(0);
    /// The command may modify data.
    pub const WRITE: Flags = Flags(1 << 0);
    /// The command reads keys without modifying them.
    pub const READONLY: Flags = Flags(1 << 1);
    /// The command may allocate memory, so it can fail with `-OOM`.
    pub const DENYOOM: Flags = Flags(1 << 2);
    /// The command is administrative. This implies the `@admin` and `@dangerous` ACL categories.
    pub const ADMIN: Flags = Flags(1 << 3);
    /// The command cannot be called from a script.
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    /// The command may block the client.
    pub const BLOCKING: Flags = Flags(1 << 5);
    /// Redis allows the command while it is loading its dataset.
    pub const LOADING: Flags = Flags(1 << 6);
    /// Redis allows the command on a replica that has stale data.
    pub const STALE: Flags = Flags(1 << 7);
    /// Redis skips its normal `MONITOR` output for the command, so that a script can be shown before the commands it
    /// calls.
    pub const SKIP_MONITOR: Flags = Flags(1 << 8);
    /// The command runs in constant or logarithmic time.
    pub const FAST: Flags = Flags(1 << 9);
    /// The command is allowed before authentication.
    pub const NO_AUTH: Flags = Flags(1 << 10);
    /// The command's key arguments are optional.
    pub const NO_MANDATORY_KEYS: Flags = Flags(1 << 11);
    /// The positions of the keys depend on the request's arguments.
    pub const MOVABLE_KEYS: Flags = Flags(1 << 12);
    /// Redis allows the command while a long-running script keeps the server busy.
    pub const ALLOW_BUSY: Flags = Flags(1 << 13);
    /// The command belongs to pub/sub.
    pub const PUBSUB: Flags = Flags(1 << 14);

    const NAMES: [&'static str; 15] = [
        "write",
        "readonly",
        "denyoom",
        "admin",
        "noscript",
        "blocking",
        "loading",
        "stale",
        "skip_monitor",
        "fast",
        "no_auth",
        "no_mandatory_keys",
        "movablekeys",
        "allow_busy",
        "pubsub",
    ];

    /// Returns the union of the two sets.
    pub const fn or(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns `true` if every flag in `other` is set.
    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the names of the flags that are set, in `COMMAND INFO` order.
    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        Flags::NAMES.iter().enumerate().filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| *name)
    }
}

/// A set of ACL categories, in Redis's order. Categories that contain no command here are omitted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Categories(u32);

impl Categories {
    /// The empty set.
    pub const NONE: Categories = Categories(0);
    /// `@keyspace`: commands on keys of any type, and on databases.
    pub const KEYSPACE: Categories = Categories(1 << 0);
    /// `@read`: commands that read keys.
    pub const READ: Categories = Categories(1 << 1);
    /// `@write`: commands that modify data.
    pub const WRITE: Categories = Categories(1 << 2);
    /// `@set`: set commands.
    pub const SET: Categories = Categories(1 << 3);
    /// `@sortedset`: sorted set commands.
    pub const SORTED_SET: Categories = Categories(1 << 4);
    /// `@list`: list commands.
    pub const LIST: Categories = Categories(1 << 5);
    /// `@hash`: hash commands.
    pub const HASH: Categories = Categories(1 << 6);
    /// `@string`: string commands.
    pub const STRING: Categories = Categories(1 << 7);
    /// `@bitmap`: bitmap commands.
    pub const BITMAP: Categories = Categories(1 << 8);
    /// `@hyperloglog`: HyperLogLog commands.
    pub const HYPERLOGLOG: Categories = Categories(1 << 9);
    /// `@geo`: geospatial commands.
    pub const GEO: Categories = Categories(1 << 10);
    /// `@stream`: stream commands.
    pub const STREAM: Categories = Categories(1 << 11);
    /// `@pubsub`: pub/sub commands.
    pub const PUBSUB: Categories = Categories(1 << 12);
    /// `@admin`: administrative commands.
    pub const ADMIN: Categories = Categories(1 << 13);
    /// `@fast`: commands with the [`Flags::FAST`] flag.
    pub const FAST: Categories = Categories(1 << 14);
    /// `@slow`: all commands that are not in `@fast`.
    pub const SLOW: Categories = Categories(1 << 15);
    /// `@blocking`: commands that may block the client.
    pub const BLOCKING: Categories = Categories(1 << 16);
    /// `@dangerous`: commands that can disrupt the service, destroy data or expose sensitive information.
    pub const DANGEROUS: Categories = Categories(1 << 17);
    /// `@connection`: commands that manage client connections.
    pub const CONNECTION: Categories = Categories(1 << 18);
    /// `@transaction`: `MULTI`, `EXEC` and related commands.
    pub const TRANSACTION: Categories = Categories(1 << 19);
    /// `@scripting`: script and function commands.
    pub const SCRIPTING: Categories = Categories(1 << 20);
    /// `@all`: every category.
    pub const ALL: Categories = Categories((1 << 21) - 1);

    const NAMES: [&'static str; 21] = [
        "keyspace",
        "read",
        "write",
        "set",
        "sortedset",
        "list",
        "hash",
        "string",
        "bitmap",
        "hyperloglog",
        "geo",
        "stream",
        "pubsub",
        "admin",
        "fast",
        "slow",
        "blocking",
        "dangerous",
        "connection",
        "transaction",
        "scripting",
    ];

    /// Returns the union of the two sets.
    pub const fn or(self, other: Categories) -> Categories {
        Categories(self.0 | other.0)
    }

    /// Returns `true` if every category in `other` is in this set.
    pub const fn has(self, other: Categories) -> bool {
        self.0 & other.0 == other.0
    }

    /// Looks up a category by its case-insensitive name, given without the leading `@`.
    pub fn named(name: &[u8]) -> Option<Categories> {
        let bit = Categories::NAMES.iter().position(|known| name.eq_ignore_ascii_case(known.as_bytes()))?;
        Some(Categories(1 << bit))
    }

    /// Returns the names of the categories in this set, without the leading `@`.
    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        Categories::NAMES.iter().enumerate().filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| *name)
    }
}

/// The method that a [`KeySpec`] uses to locate keys in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// The keys occupy a range of argument indexes.
    Range,
    /// An argument gives the number of keys, and the keys follow it.
    Count,
    /// The key is the operand of this option. The options start at [`KeySpec::first`].
    Word(&'static str),
    /// The keys are the first half of the arguments after the `STREAMS` option.
    Streams,
    /// The keys are the arguments of the `TAGSOF` option of `SET`.
    Parts,
}

/// A key specification: the position of some of a request's keys, and how the command accesses them.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    /// The method for locating the keys.
    pub find: Find,
    /// The index of the first key. For [`Find::Count`] this is the index of the key count, and for [`Find::Word`] the
    /// index where the search starts.
    pub first: u8,
    /// The index of the last key, relative to `first`. A negative value counts from the end of the request, where -1 is
    /// the last argument.
    pub last: i8,
    /// The distance between consecutive keys: 2 for key-value pairs.
    pub step: u8,
    /// The access flags that `COMMAND INFO` reports: `RO`, `RW`, `OW` or `RM`, followed by flags such as `access`,
    /// `update`, `insert` and `delete`.
    pub flags: &'static [&'static str],
    /// An optional explanation of the flags, reported by `COMMAND INFO`.
    pub notes: Option<&'static str>,
}

/// A command's documentation, as reported by `COMMAND DOCS`.
#[derive(Clone, Copy, Debug)]
pub struct Docs {
    /// A one-line description.
    pub summary: &'static str,
    /// The Redis or Valkey version that introduced the command, or the dcache version for dcache's own commands.
    pub since: &'static str,
    /// The command group, such as `string` or `server`.
    pub group: &'static str,
    /// The time complexity.
    pub complexity: &'static str,
    /// For a deprecated command, the version that deprecated it and its replacement.
    pub deprecated: Option<(&'static str, &'static str)>,
    /// The command's arguments.
    pub args: &'static [Arg],
}

/// A command argument, as reported by `COMMAND DOCS`.
#[derive(Clone, Copy, Debug)]
pub struct Arg {
    /// The argument's name.
    pub name: &'static str,
    /// The argument's type: `string`, `integer`, `double`, `key`, `pattern`, `unix-time`, `pure-token`, `oneof` or
    /// `block`.
    pub kind: &'static str,
    /// For a key argument, the index of its spec in [`Command::keys`].
    pub key_spec: Option<u8>,
    /// The keyword that precedes the argument, such as `EX`.
    pub token: Option<&'static str>,
    /// The version that added the argument, if it is newer than the command.
    pub since: Option<&'static str>,
    /// Whether the argument may be omitted.
    pub optional: bool,
    /// Whether the argument may be repeated.
    pub multiple: bool,
    /// Whether the token must precede every repetition of the argument.
    pub repeats_token: bool,
    /// The nested arguments of a `oneof` or `block`.
    pub args: &'static [Arg],
}

impl Command {
    /// Returns whether the command's reply may depend on a save or a sync.
    #[inline]
    pub fn may_await_disk(&self) -> bool {
        matches!(self.dispatch, Dispatch::Node(Handler::Save | Handler::Bgsave | Handler::Shutdown | Handler::Waitaof))
    }

    /// Returns the command table entries of this command's subcommands, or an empty slice if it has none.
    pub fn subcommands(&self) -> &'static [Command] {
        let first = usize::from(self.id) + 1;
        let is_mine = |row: &Command| row.container() == Some(self.name);
        let count = COMMANDS[first..].iter().take_while(|row| is_mine(row)).count();
        &COMMANDS[first..first + count]
    }

    /// Returns `true` if the command name alone selects this command table entry for a request with `count` arguments.
    /// That is not the case for a subcommand, which depends on the second argument, or for a `SET` that is long enough
    /// to have a `TAGSOF` option.
    pub fn is_named_alone(&self, count: usize) -> bool {
        !self.is_container && self.container().is_none() && !table::has_forms(self, count)
    }

    /// Returns the parent command's name if this is a subcommand: `client` for `client|list`.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// Returns all the command's ACL categories: the explicit ones and those implied by its flags.
    pub fn categories(&self) -> Categories {
        let implied = [
            (Flags::WRITE, Categories::WRITE),
            (Flags::READONLY, Categories::READ),
            (Flags::ADMIN, Categories::ADMIN.or(Categories::DANGEROUS)),
            (Flags::FAST, Categories::FAST),
            (Flags::BLOCKING, Categories::BLOCKING),
        ];
        let all = implied.iter().filter(|(flag, _)| self.flags.has(*flag)).fold(self.groups, |all, (_, c)| all.or(*c));
        if all.has(Categories::FAST) { all } else { all.or(Categories::SLOW) }
    }

    /// Returns the first key, last key and step in the format that Redis used before key specs: one range that covers
    /// all range specs. All three are 0 if the command has no such spec.
    pub fn legacy_keys(&self) -> (i64, i64, i64) {
        let mut ranges = self.keys.iter().filter(|spec| spec.find == Find::Range);
        let Some(first) = ranges.next() else { return (0, 0, 0) };
        let last = ranges.next_back().unwrap_or(first);
        let end = if last.last < 0 { i64::from(last.last) } else { i64::from(last.first) + i64::from(last.last) };
        (i64::from(first.first), end, i64::from(first.step))
    }

    /// Returns the first key of a request for this command.
    #[inline]
    pub fn first_key<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        if let [spec] = self.keys
            && spec.is_first_argument()
        {
            return args.get(1);
        }
        self.first_key_elsewhere(args)
    }

    #[inline(never)]
    fn first_key_elsewhere<'a>(&self, args: Args<'a>) -> Option<&'a [u8]> {
        let first_of = |spec: &KeySpec| {
            let range = spec.range(args);
            (!range.is_empty()).then_some(range.start)
        };
        args.get(self.keys.iter().find_map(first_of)?)
    }

    /// Returns `true` if the request overwrites whole values unconditionally, so that neither its effect nor its reply
    /// depends on the previous values.
    #[inline]
    pub fn is_absolute(&self, args: Args<'_>) -> bool {
        let units = ["ex", "px", "exat", "pxat"];
        let is_unit = |arg: &[u8]| units.iter().any(|unit| arg.eq_ignore_ascii_case(unit.as_bytes()));
        match self.name {
            "mset" | "setex" | "psetex" => true,
            // The only option allowed is an expiry: one unit keyword and its value.
            "set" => args.len() == 3 || (args.len() == 5 && args.get(3).is_some_and(is_unit)),
            _ => false,
        }
    }

    /// Returns `true` if the command reads the names or the number of a database's keys.
    #[inline]
    pub fn lists_keys(&self) -> bool {
        (self.internal_flags.has(InternalFlags::OF_DATABASE) && self.is_read())
            || self.internal_flags.has(InternalFlags::FREEZES)
    }

    /// Returns `true` if the command lists or flushes keys, which may be in any slot.
    #[inline]
    pub fn uses_all_slots(&self) -> bool {
        self.lists_keys() || self.internal_flags.has(InternalFlags::FLUSHES)
    }

    /// Returns `true` if the request merely sets, expires or deletes whole values.
    pub fn replaces_values(&self, args: Args<'_>) -> bool {
        let removes = matches!(self.name, "del" | "unlink" | "expire" | "pexpire" | "expireat" | "pexpireat");
        removes || self.is_absolute(args)
    }

    /// Returns `true` if the request reads no value, and writes only what its arguments say. Repeating a sequence of such
    /// requests completes it, whichever of its writes a failure has left.
    #[inline]
    pub fn is_blind(&self, args: Args<'_>) -> bool {
        match self.name {
            _ if !self.is_write() => self.keys.is_empty(),
            "flushdb" | "flushall" | "hset" | "hmset" | "hdel" | "sadd" | "srem" | "zrem" | "xdel" => true,
            "expire" | "pexpire" | "expireat" | "pexpireat" => args.len() == 3,
            // Every option starts with a letter.
            "zadd" => args.get(2).and_then(<[u8]>::first).is_some_and(|byte| !byte.is_ascii_alphabetic()),
            _ => self.replaces_values(args),
        }
    }

    /// Returns `true` if the request replaces one key with a value that it computes from others.
    pub fn stores_result(&self, args: Args<'_>) -> bool {
        match self.name {
            "copy" => true,
            "sunionstore" | "sinterstore" | "sdiffstore" | "zunionstore" | "zinterstore" | "zdiffstore" => {
                !args.iter().skip(2).any(|input| Some(input) == args.get(1))
            }
            _ => false,
        }
    }

    /// Returns `true` if the command takes about the same time whatever its key holds, so that consecutive requests can
    /// be timed together.
    pub fn is_steady(&self) -> bool {
        self.flags.has(Flags::FAST) || self.groups.has(Categories::STRING)
    }

    /// Returns `true` if the command reports its own changes through [`dcache_keyspace::Context::notify`]. After any
    /// other write command, tracking clients receive an invalidation for every key in the request.
    pub fn reports_own_changes(&self) -> bool {
        match self.docs.group {
            "string" | "bitmap" | "hyperloglog" | "hash" | "list" | "set" | "sorted-set" | "geo" | "stream" => true,
            group => matches!(group, "generic" | "server" | "connection" | "transactions" | "pubsub"),
        }
    }

    /// Returns `true` if the command has the `readonly` flag.
    pub fn is_read(&self) -> bool {
        self.flags.has(Flags::READONLY)
    }

    /// Returns whether the command is plain, and so qualifies for the fast path: its only key is the first argument,
    /// and it involves only that key's owner.
    #[inline]
    pub fn is_plain(&self) -> bool {
        let has_key = matches!(self.keys, [spec] if spec.is_first_argument());
        let is_special = self.flags.has(Flags::BLOCKING)
            || self.flags.has(Flags::ADMIN)
            || self.internal_flags != InternalFlags::NONE;
        self.routing == Routing::Single && has_key && !is_special
    }

    /// Returns `true` if the command has the `write` flag.
    pub fn is_write(&self) -> bool {
        self.flags.has(Flags::WRITE)
    }

    /// Returns `true` if the command may allocate memory (the `denyoom` flag).
    pub fn may_allocate(&self) -> bool {
        self.flags.has(Flags::DENYOOM)
    }

    /// Returns `true` if the command, or the script that it runs, may store its arguments.
    pub fn may_store(&self) -> bool {
        self.may_allocate() || (self.routing == Routing::Script && self.may_write())
    }

    /// Returns `true` for write commands and for script commands that are not read-only.
    pub fn may_write(&self) -> bool {
        self.is_write() || self.routing == Routing::Script && !self.is_read()
    }

    /// Returns `true` for `EXEC`, and for scripts and functions that may write. An unknown outcome of these closes the
    /// connection, because queue libraries take an error reply for the failure of their job.
    pub fn hangs_up_if_unknown(&self) -> bool {
        (self.routing == Routing::Script && !self.is_read()) || self.internal_flags.has(InternalFlags::EXEC)
    }

    /// Returns `true` if the command has side effects although it is not a write command, like `PUBLISH`
    /// ([`InternalFlags::PASSED_ON`]).
    pub fn is_passed_on(&self) -> bool {
        self.internal_flags.has(InternalFlags::PASSED_ON)
    }

    /// Returns `true` if `count` arguments, including the name, satisfy the arity and leave no key-value pair
    /// incomplete.
    fn takes(&self, count: usize) -> bool {
        let wanted = usize::from(self.arity.unsigned_abs());
        let counts = if self.arity < 0 { count >= wanted } else { count == wanted };
        let is_whole = |spec: &KeySpec| (count - usize::from(spec.first)).is_multiple_of(usize::from(spec.step));
        counts && self.keys.iter().all(|spec| spec.find != Find::Range || spec.last >= 0 || is_whole(spec))
    }
}

/// Looks up a top-level command by its case-insensitive name, without allocating.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    table::find(name)
}

/// Looks up a subcommand of `container` by its case-insensitive name.
pub fn lookup_subcommand(container: &Command, name: &[u8]) -> Option<&'static Command> {
    let own_name = |row: &Command| row.name.as_bytes()[container.name.len() + 1..].eq_ignore_ascii_case(name);
    container.subcommands().iter().find(|row| own_name(row))
}

/// Returns the name of the command at index `row` of the command table, for client listings, or `NULL` if the index is
/// out of range.
pub fn name_of(row: usize) -> String {
    COMMANDS.get(row).map_or_else(|| "NULL".into(), |command| command.name.into())
}

/// Returns the command table entry for a request, or an error if the command is unknown or the arity is wrong. `args`
/// must not be empty.
pub fn resolve(args: Args<'_>) -> Result<&'static Command, WireError> {
    find(args).ok_or_else(|| misfit(args))
}

/// Returns the command table entry for a request like [`resolve`], but returns `None` instead of building an error.
pub fn find(args: Args<'_>) -> Option<&'static Command> {
    find_in(lookup(args.get(0)?)?, args)
}

/// Returns the command table entry for a request whose first argument names `command`.
#[inline(always)]
fn find_in(mut command: &'static Command, args: Args<'_>) -> Option<&'static Command> {
    if command.is_container
        && let Some(subcommand) = args.get(1)
    {
        // `COMMAND` without arguments is a command itself, but any argument must name a subcommand.
        command = lookup_subcommand(command, subcommand)?;
    }

    match command.takes(args.len()) {
        true => Some(table::form_of(command, args)),
        false => table::unpaired_form_of(command, args.len()),
    }
}

/// Like [`find`], but also finds the internal commands. The request must not come from a client.
#[inline]
pub fn find_call(args: Args<'_>) -> Option<&'static Command> {
    find(args).or_else(|| table::find_internal(args.get(0)?).filter(|command| command.takes(args.len())))
}

/// Builds the error for a request that matches no entry in the command table.
#[cold]
pub fn misfit(args: Args<'_>) -> WireError {
    match lookup(args.get(0).unwrap_or_default()) {
        Some(command) => misfit_of(command, args),
        None => unknown_command(args),
    }
}

/// Builds the error for a request that names `command`, but has the wrong arguments.
fn misfit_of(command: &Command, args: Args<'_>) -> WireError {
    match args.get(1) {
        Some(subcommand) if command.is_container => match lookup_subcommand(command, subcommand) {
            Some(row) => wrong_arity(row.name),
            None => unknown_subcommand(command, subcommand),
        },
        _ => wrong_arity(command.name),
    }
}

/// Builds the error for an unknown subcommand of `container`.
pub fn unknown_subcommand(container: &Command, subcommand: &[u8]) -> WireError {
    WireError::UnknownSubcommand { command: container.name.to_ascii_uppercase(), subcommand: text(subcommand, 128) }
}

/// Appends `bytes` to `to` in double quotes, escaping unprintable bytes as Redis does.
pub fn quote(bytes: &[u8], to: &mut Vec<u8>) {
    to.push(b'"');
    for byte in bytes {
        match byte {
            b'"' | b'\\' => to.extend([b'\\', *byte]),
            b'\n' => to.extend(b"\\n"),
            b'\r' => to.extend(b"\\r"),
            b'\t' => to.extend(b"\\t"),
            7 => to.extend(b"\\a"),
            8 => to.extend(b"\\b"),
            b' '..=b'~' => to.push(*byte),
            byte => to.extend(format!("\\x{byte:02x}").bytes()),
        }
    }
    to.push(b'"');
}

/// Builds the unknown command error. As in Redis, it quotes at most 128 bytes of the name and 128 bytes of the
/// arguments.
fn unknown_command(args: Args<'_>) -> WireError {
    let mut shown = Vec::new();
    let mut bytes = 0;
    for arg in args.iter().skip(1) {
        if bytes >= 128 {
            break;
        }
        let arg = text(arg, 128 - bytes);
        bytes += arg.len() + 3;
        shown.push(arg);
    }
    WireError::UnknownCommand { command: text(args.get(0).unwrap_or_default(), 128), args: shown }
}

/// Returns the key indexes of an `XREAD` or `XREADGROUP` request. The range is empty if a key has no matching ID or an
/// unknown option precedes `STREAMS`.
fn streams(args: Args<'_>) -> Range<usize> {
    match stream::read::streams_at(args) {
        Some(at) if at < args.len() && (args.len() - at).is_multiple_of(2) => at..(at + args.len()) / 2,
        _ => 0..0,
    }
}

/// The options of `SORT` and `GEORADIUS` that take operands, and the number of operands of each.
const OPERANDS: [(&str, usize); 6] =
    [("by", 1), ("count", 1), ("get", 1), ("limit", 2), ("store", 1), ("storedist", 1)];

/// Returns the index of the operand of the option `keyword`, given that the options start at index `at`.
///
/// Operands are skipped, because a key or a pattern can look like a keyword. If the option is repeated, the last one
/// wins, as it does in the handlers.
fn operand_of(keyword: &str, args: Args<'_>, mut at: usize) -> Range<usize> {
    let mut found = 0..0;
    while let Some(option) = args.get(at) {
        let is = |name: &str| option.eq_ignore_ascii_case(name.as_bytes());
        if is(keyword) && at + 1 < args.len() {
            found = at + 1..at + 2;
        }
        at += 1 + OPERANDS.iter().find(|(name, _)| is(name)).map_or(0, |(_, count)| *count);
    }
    found
}

impl KeySpec {
    /// Returns `false` if the request's key count argument is invalid or exceeds the number of arguments that follow
    /// it.
    pub fn are_all_there(&self, args: Args<'_>) -> bool {
        let count = || args.get(self.first.into()).and_then(dcache_keyspace::number::parse_integer);
        self.find != Find::Count
            || count().and_then(|count| usize::try_from(count).ok()) == Some(self.indexes(args).count())
    }

    /// Returns `true` if this spec always matches exactly one key, the first argument after the command name.
    pub fn is_first_argument(&self) -> bool {
        (self.find, self.first, self.last) == (Find::Range, 1, 0)
    }

    /// Returns the range of argument indexes that contains this spec's keys.
    #[inline]
    fn range(&self, args: Args<'_>) -> Range<usize> {
        let first = usize::from(self.first);
        let count = args.len();
        if self.find != Find::Range {
            return self.found(args);
        }

        let end = match usize::try_from(self.last) {
            Ok(from_first) => first + from_first + 1,
            Err(_) => (count + 1).saturating_sub(usize::from(self.last.unsigned_abs())),
        };
        first..end.min(count)
    }

    /// Computes [`Self::range`] for specs whose key positions depend on the arguments.
    #[cold]
    fn found(&self, args: Args<'_>) -> Range<usize> {
        let first = usize::from(self.first);
        match self.find {
            Find::Count => {
                let count = args.get(first).and_then(dcache_keyspace::number::parse_integer).unwrap_or(0);
                let length = usize::try_from(count).unwrap_or(0).saturating_mul(self.step.into());
                first + 1..first + 1 + length.min(args.len().saturating_sub(first + 1))
            }
            Find::Word(keyword) => operand_of(keyword, args, first),
            Find::Streams => streams(args),
            Find::Parts => string::parts_of_set(args),
            Find::Range => 0..0,
        }
    }

    /// Returns the indexes of this spec's keys in a request, in ascending order.
    pub fn indexes(&self, args: Args<'_>) -> impl Iterator<Item = usize> + Clone + use<> {
        self.range(args).step_by(usize::from(self.step))
    }
}

/// Returns the indexes of a request's keys, ascending within each key spec.
#[inline]
pub fn key_indexes<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = usize> + Clone + use<'a> {
    KeyIndexes::new(command.keys, args)
}

/// Returns the keys of a request. The arity must already have been checked.
#[inline]
pub fn keys_of<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + Clone {
    key_indexes(command, args).filter_map(move |index| args.get(index))
}

/// Returns the keys whose values a request reads.
pub fn read_keys<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
    let specs = command.keys.iter().filter(|spec| spec.flags.contains(&"access"));
    specs.flat_map(move |spec| spec.indexes(args)).filter_map(move |index| args.get(index))
}

/// Returns the keys that a request may write.
pub fn written_keys<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
    // Redis marks the keys of `XREADGROUP` as read-only, although it changes their consumer groups.
    let writes_all = command.is_write() && command.keys.len() == 1;

    let specs = command.keys.iter().filter(move |spec| writes_all || !spec.flags.contains(&"RO"));
    specs.flat_map(move |spec| spec.indexes(args)).filter_map(move |index| args.get(index))
}

/// Returns the number of leading arguments that may appear in logs and `MONITOR` output. The remaining arguments may
/// contain secrets.
pub fn shown_args(command: &Command) -> usize {
    match command.name {
        "auth" | "hello" => 1,
        "config|set" | "acl|setuser" | "acl|deluser" | "acl|getuser" => 2,
        // The password may appear anywhere after the address.
        "migrate" => 3,
        _ => usize::MAX,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flag_and_category_names_match_redis() {
        let names = |command: &str| {
            let command = lookup(command.as_bytes()).expect("a command");
            let categories: Vec<&str> = command.categories().names().collect();
            (command.flags.names().collect::<Vec<_>>().join(" "), categories.join(" "))
        };
        assert_eq!(names("get"), ("readonly fast".into(), "read string fast".into()));
        assert_eq!(names("set"), ("write denyoom".into(), "write string slow".into()));
        assert_eq!(names("role"), ("noscript loading stale fast".into(), "admin fast dangerous".into()));
        assert_eq!(Categories::named(b"FAST"), Some(Categories::FAST));
        assert_eq!(Categories::named(b"@fast"), None);
    }
}
