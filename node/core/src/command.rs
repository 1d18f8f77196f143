//! Commands: what one is, and how a request finds its row of the [`table`].
//!
//! [`table`] is the one list; COMMAND, arity checks, key extraction, ACL categories and the gateway's fan-out come from
//! its rows. The functions are in one file per group and named after the command (`string::get`), subcommands
//! `container_subcommand` (`key::object_encoding`); those that differ in one word only share one (`set::joined`), which their
//! rows tell it. Those that only read and write keys are in the crate below, [`dcache_keyspace`]; those about the node, its
//! clients and the cluster are in [`crate::handlers`]. Where a request may run is decided before, in `route`.

pub mod differences;
mod internal_flags;
pub mod manual;
#[cfg(test)]
mod replies;
pub mod table;
#[cfg(test)]
pub(crate) mod transcript;
mod uses;

pub use dcache_keyspace::{
    bitmap, blocking, collection, dump, geo, hash, help, hyperloglog, key, lcs, lease, list, set, sort, sorted_set,
    stream, string, text, unknown_subcommand_or_arity, wrong_arity,
};
pub use internal_flags::InternalFlags;
pub use table::COMMANDS;
pub(crate) use table::needs_tags;
pub use uses::KeyUses;
pub(crate) use uses::actual_flags;

use crate::handlers::{Context, config};
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use std::ops::Range;

/// What runs a command whose arity was checked. The reply goes to the context's `reply`. `Err` only while nothing was written there:
/// the caller encodes the error instead.
#[derive(Clone, Copy, Debug)]
pub enum Run {
    /// Reads and writes keys of this node, and reaches nothing else.
    Keys(fn(&mut dcache_keyspace::Context<'_>) -> Result<(), WireError>),
    Node(fn(&mut Context<'_>) -> Result<(), WireError>),
}

/// One row of the table: a command, or a subcommand right after its container.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// Lowercase; a subcommand's is `container|subcommand`.
    pub name: &'static str,
    /// As Redis counts: the name is included (the subcommand's too); negative means at least that many.
    pub arity: i16,
    pub flags: Flags,
    /// The categories that do not follow from the flags; all of them: [`Command::categories`].
    pub groups: Categories,
    pub keys: &'static [KeySpec],
    /// What it does to the keys of each.
    pub uses: KeyUses,
    /// Hints for cluster-aware clients, as COMMAND INFO prints them.
    pub tips: &'static [&'static str],
    pub docs: Docs,
    pub gateway: Gateway,
    pub run: Run,
    /// Position in [`COMMANDS`], for counters kept per command.
    pub id: u16,
    /// Whether its subcommands' rows follow.
    pub is_container: bool,
    pub internal_flags: InternalFlags,
}

/// What the gateway does with a command, since it answers for the whole cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gateway {
    /// Needs no key: the node asked answers.
    Local,
    /// The owner of the one key answers.
    Single,
    /// Each owner answers for its own keys, and the answers become one. Not atomic over several owners.
    Split(Merge),
    /// Runs where all keys live. When no single node has them all, the node asked has their values brought and runs it on those, if it
    /// writes one key at most; it is refused otherwise.
    SameSlot,
    /// The owners of the keys are tried in the order of the keys, until one has something.
    InTurn,
    /// Every node answers for its own keys, and the answers become one.
    Everywhere(Gather),
    /// At both doors: the node asked does it, and other nodes are told before it is answered.
    Broadcast,
    /// At the gateway every node answers for itself, and the figures are added up. One that does not answer is left out.
    Stats,
    /// Runs on a thread for scripts of the node that has all keys; of the node asked, when it names none.
    Script,
    /// At both doors: the node asked has the cluster agree on it.
    Proposed,
    /// At both doors: whoever serves what the client wrote tells which copies have it.
    WaitForReplicas,
}

/// How the answers of a split command become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Merge {
    /// Integers are added: DEL, UNLINK, EXISTS, TOUCH.
    Sum,
    /// Elements go back to the places of their keys: MGET.
    InOrder,
    /// `OK` when all are: MSET.
    Ok,
}

/// How the answers of all nodes become one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gather {
    /// Integers are added: DBSIZE.
    Sum,
    /// `OK` when all are: FLUSHDB, FLUSHALL.
    Ok,
    /// Arrays are joined: KEYS.
    Concat,
    /// One node after the other, the cursor names which: SCAN.
    Cursor,
    /// Any one that is not null: RANDOMKEY, SCRIPT LOAD.
    Any,
    /// In each place of arrays of integers the greatest: SCRIPT EXISTS.
    Most,
    /// `OK` when one is: SCRIPT KILL.
    AnyOk,
}

/// A set of command flags; names and order as COMMAND INFO prints them. Only those that some command has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Flags(u32);

impl Flags {
    pub const NONE: Flags = Flags(0);
    pub const WRITE: Flags = Flags(1 << 0);
    pub const READONLY: Flags = Flags(1 << 1);
    pub const DENYOOM: Flags = Flags(1 << 2);
    pub const ADMIN: Flags = Flags(1 << 3);
    pub const NOSCRIPT: Flags = Flags(1 << 4);
    pub const BLOCKING: Flags = Flags(1 << 5);
    pub const LOADING: Flags = Flags(1 << 6);
    pub const STALE: Flags = Flags(1 << 7);
    /// `MONITOR` shows it before what it does.
    pub const SKIP_MONITOR: Flags = Flags(1 << 8);
    pub const FAST: Flags = Flags(1 << 9);
    pub const NO_AUTH: Flags = Flags(1 << 10);
    pub const NO_MANDATORY_KEYS: Flags = Flags(1 << 11);
    /// Where keys are depends on what is in the request.
    pub const MOVABLE_KEYS: Flags = Flags(1 << 12);
    pub const ALLOW_BUSY: Flags = Flags(1 << 13);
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

    pub const fn or(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    pub const fn has(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        Flags::NAMES.iter().enumerate().filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| *name)
    }
}

/// A set of ACL categories, in Redis's order. Only those that hold some command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Categories(u32);

impl Categories {
    pub const NONE: Categories = Categories(0);
    pub const KEYSPACE: Categories = Categories(1 << 0);
    pub const READ: Categories = Categories(1 << 1);
    pub const WRITE: Categories = Categories(1 << 2);
    pub const SET: Categories = Categories(1 << 3);
    pub const SORTED_SET: Categories = Categories(1 << 4);
    pub const LIST: Categories = Categories(1 << 5);
    pub const HASH: Categories = Categories(1 << 6);
    pub const STRING: Categories = Categories(1 << 7);
    pub const BITMAP: Categories = Categories(1 << 8);
    pub const HYPERLOGLOG: Categories = Categories(1 << 9);
    pub const GEO: Categories = Categories(1 << 10);
    pub const STREAM: Categories = Categories(1 << 11);
    pub const PUBSUB: Categories = Categories(1 << 12);
    pub const ADMIN: Categories = Categories(1 << 13);
    pub const FAST: Categories = Categories(1 << 14);
    pub const SLOW: Categories = Categories(1 << 15);
    pub const BLOCKING: Categories = Categories(1 << 16);
    pub const DANGEROUS: Categories = Categories(1 << 17);
    pub const CONNECTION: Categories = Categories(1 << 18);
    pub const TRANSACTION: Categories = Categories(1 << 19);
    pub const SCRIPTING: Categories = Categories(1 << 20);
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

    pub const fn or(self, other: Categories) -> Categories {
        Categories(self.0 | other.0)
    }

    pub const fn has(self, other: Categories) -> bool {
        self.0 & other.0 == other.0
    }

    /// The category of this name without its `@`, in any case.
    pub fn named(name: &[u8]) -> Option<Categories> {
        let bit = Categories::NAMES.iter().position(|known| name.eq_ignore_ascii_case(known.as_bytes()))?;
        Some(Categories(1 << bit))
    }

    pub fn names(self) -> impl Iterator<Item = &'static str> + Clone {
        Categories::NAMES.iter().enumerate().filter(move |(bit, _)| self.0 & (1 << bit) != 0).map(|(_, name)| *name)
    }
}

/// How the keys of a request are found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Find {
    /// From one place to another.
    Range,
    /// So many behind the number at a place.
    Count,
    /// Behind this word, from a place on.
    Word(&'static str),
    /// The first half of what is behind STREAMS, which is looked for among options.
    Streams,
    /// Those behind TAGSOF among the options of SET.
    Parts,
}

/// Where the keys of a request are, and what happens to them.
#[derive(Clone, Copy, Debug)]
pub struct KeySpec {
    pub find: Find,
    /// Index of the first key in the request; of the number, for [`Find::Count`]; of where to begin, for [`Find::Word`].
    pub first: u8,
    /// Index of the last: from `first` when not negative, from the request's end (-1: the last argument) when negative.
    pub last: i8,
    /// Distance between keys; 2 for key-value pairs.
    pub step: u8,
    /// As COMMAND INFO prints them: `RO`, `RW`, `OW` or `RM`, then `access`, `update`, `insert`, `delete`…
    pub flags: &'static [&'static str],
    pub notes: Option<&'static str>,
}

/// What COMMAND DOCS tells.
#[derive(Clone, Copy, Debug)]
pub struct Docs {
    pub summary: &'static str,
    pub since: &'static str,
    pub group: &'static str,
    pub complexity: &'static str,
    /// Version and replacement.
    pub deprecated: Option<(&'static str, &'static str)>,
    pub args: &'static [Arg],
}

/// One argument as COMMAND DOCS tells it.
#[derive(Clone, Copy, Debug)]
pub struct Arg {
    pub name: &'static str,
    /// `string`, `integer`, `double`, `key`, `pattern`, `unix-time`, `pure-token`, `oneof` or `block`.
    pub kind: &'static str,
    pub key_spec: Option<u8>,
    pub token: Option<&'static str>,
    pub since: Option<&'static str>,
    pub optional: bool,
    /// May be given several times.
    pub multiple: bool,
    /// Each time with its token.
    pub repeats_token: bool,
    pub args: &'static [Arg],
}

impl Command {
    /// The rows of this container's subcommands; empty for any other command.
    pub fn subcommands(&self) -> &'static [Command] {
        let first = usize::from(self.id) + 1;
        let is_mine = |row: &Command| row.container() == Some(self.name);
        let count = COMMANDS[first..].iter().take_while(|row| is_mine(row)).count();
        &COMMANDS[first..first + count]
    }

    /// Whether the first word of a request of `count` words says that it is of this row: for a subcommand the second one does, and for a
    /// long SET its options.
    pub fn is_named_alone(&self, count: usize) -> bool {
        !self.is_container && self.container().is_none() && !table::has_forms(self, count)
    }

    /// The container's name, for a subcommand.
    pub fn container(&self) -> Option<&'static str> {
        self.name.split_once('|').map(|(container, _)| container)
    }

    /// All its ACL categories: those of its group and those that follow from its flags.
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

    /// First key, last key and step in the way of Redis before key specs: one range over all of them, 0s without keys.
    pub fn legacy_keys(&self) -> (i64, i64, i64) {
        let mut ranges = self.keys.iter().filter(|spec| spec.find == Find::Range);
        let Some(first) = ranges.next() else { return (0, 0, 0) };
        let last = ranges.next_back().unwrap_or(first);
        let end = if last.last < 0 { i64::from(last.last) } else { i64::from(last.first) + i64::from(last.last) };
        (i64::from(first.first), end, i64::from(first.step))
    }

    /// The first key of a request of this command.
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

    /// Whether a request of this command leaves the same and answers the same when it runs a second time, whatever there was
    /// before: it sets whole values and asks nothing.
    pub fn is_absolute(&self, args: Args<'_>) -> bool {
        let units = ["ex", "px", "exat", "pxat"];
        let is_unit = |arg: &[u8]| units.iter().any(|unit| arg.eq_ignore_ascii_case(unit.as_bytes()));
        match self.name {
            "mset" | "setex" | "psetex" => true,
            // With an option: only a time to live and its number.
            "set" => args.len() == 3 || (args.len() == 5 && args.get(3).is_some_and(is_unit)),
            _ => false,
        }
    }

    /// Whether each request of it is as quick as the next, whatever its key holds: then several may be timed together.
    pub fn is_steady(&self) -> bool {
        self.flags.has(Flags::FAST) || self.groups.has(Categories::STRING)
    }

    /// Whether its writes say themselves what they did ([`dcache_keyspace::Context::notify`]). Of others, clients that keep copies are told that all
    /// keys of the request have changed, once it has run.
    pub fn reports_own_changes(&self) -> bool {
        match self.docs.group {
            "string" | "bitmap" | "hyperloglog" | "hash" | "list" | "set" | "sorted-set" | "geo" | "stream" => true,
            group => matches!(group, "generic" | "server" | "connection" | "transactions" | "pubsub"),
        }
    }

    pub fn is_read(&self) -> bool {
        self.flags.has(Flags::READONLY)
    }

    pub fn is_write(&self) -> bool {
        self.flags.has(Flags::WRITE)
    }

    /// Whether it may take memory.
    pub fn may_allocate(&self) -> bool {
        self.flags.has(Flags::DENYOOM)
    }

    /// Whether a cluster of that level has to agree on what a request of it changes.
    pub fn needs_consensus(&self, args: Args<'_>, level: u16) -> bool {
        self.gateway == Gateway::Proposed || config::needs_consensus(self, args, level)
    }

    /// Whether a request may change something: a write, or a script that may do any.
    pub fn may_write(&self) -> bool {
        self.is_write() || self.gateway == Gateway::Script && !self.is_read()
    }

    /// Others than the client see something of it though it writes no key: Redis replicates it.
    pub fn is_passed_on(&self) -> bool {
        self.internal_flags.has(InternalFlags::PASSED_ON)
    }

    /// Whether a request of `count` arguments, the name included, is one of this command: its arity, and whole pairs.
    fn takes(&self, count: usize) -> bool {
        let wanted = usize::from(self.arity.unsigned_abs());
        let counts = if self.arity < 0 { count >= wanted } else { count == wanted };
        let is_whole = |spec: &KeySpec| (count - usize::from(spec.first)).is_multiple_of(usize::from(spec.step));
        counts && self.keys.iter().all(|spec| spec.find != Find::Range || spec.last >= 0 || is_whole(spec))
    }
}

/// A command by its name, in any case; not a subcommand. Allocates nothing.
pub fn lookup(name: &[u8]) -> Option<&'static Command> {
    table::find(name)
}

/// A subcommand by its own name, in any case.
pub fn lookup_subcommand(container: &Command, name: &[u8]) -> Option<&'static Command> {
    let own_name = |row: &Command| row.name.as_bytes()[container.name.len() + 1..].eq_ignore_ascii_case(name);
    container.subcommands().iter().find(|row| own_name(row))
}

/// The name of a row, for lists of clients.
pub(crate) fn name_of(row: usize) -> String {
    COMMANDS.get(row).map_or_else(|| "NULL".into(), |command| command.name.into())
}

/// The row a request asks for, its arity checked. `args` is never empty.
pub fn resolve(args: Args<'_>) -> Result<&'static Command, WireError> {
    find(args).ok_or_else(|| misfit(args))
}

/// The same without saying why there is none.
pub fn find(args: Args<'_>) -> Option<&'static Command> {
    let mut command = lookup(args.get(0)?)?;
    if command.is_container
        && let Some(subcommand) = args.get(1)
    {
        // COMMAND alone is a command of its own; `COMMAND x` is not.
        command = lookup_subcommand(command, subcommand)?;
    }
    command.takes(args.len()).then(|| table::form_of(command, args))
}

/// Why a request fits no row.
#[cold]
fn misfit(args: Args<'_>) -> WireError {
    let Some(command) = lookup(args.get(0).unwrap_or_default()) else { return unknown_command(args) };
    match args.get(1) {
        Some(subcommand) if command.is_container => match lookup_subcommand(command, subcommand) {
            Some(row) => wrong_arity(row.name),
            None => unknown_subcommand(command, subcommand),
        },
        _ => wrong_arity(command.name),
    }
}

pub fn unknown_subcommand(container: &Command, subcommand: &[u8]) -> WireError {
    WireError::UnknownSubcommand { command: container.name.to_ascii_uppercase(), subcommand: text(subcommand, 128) }
}

/// As Redis shows bytes to people: in double quotes, what is not printable as an escape.
pub(crate) fn quote(bytes: &[u8], to: &mut Vec<u8>) {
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

/// Names at most 128 bytes of the command and of its arguments, as Redis does.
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

/// Where the keys of XREAD and XREADGROUP are; nowhere if there is no ID for each, or anything else before them.
fn streams(args: Args<'_>) -> Range<usize> {
    match stream::read::streams_at(args) {
        Some(at) if at < args.len() && (args.len() - at).is_multiple_of(2) => at..(at + args.len()) / 2,
        _ => 0..0,
    }
}

impl KeySpec {
    /// Whether a request has the keys that it says it has.
    pub fn are_all_there(&self, args: Args<'_>) -> bool {
        let count = || args.get(self.first.into()).and_then(dcache_keyspace::number::parse_integer);
        self.find != Find::Count
            || count().and_then(|count| usize::try_from(count).ok()) == Some(self.range(args).len())
    }

    /// Whether its one key is the first argument of every request.
    pub fn is_first_argument(&self) -> bool {
        (self.find, self.first, self.last) == (Find::Range, 1, 0)
    }

    /// Between which indexes its keys are in a request.
    #[inline]
    fn range(&self, args: Args<'_>) -> Range<usize> {
        let (first, count) = (usize::from(self.first), args.len());
        if self.find != Find::Range {
            return self.found(args);
        }
        let end = match usize::try_from(self.last) {
            Ok(from_first) => first + from_first + 1,
            Err(_) => (count + 1).saturating_sub(usize::from(self.last.unsigned_abs())),
        };
        first..end.min(count)
    }

    /// The same where it depends on what is in the request.
    #[cold]
    fn found(&self, args: Args<'_>) -> Range<usize> {
        let first = usize::from(self.first);
        match self.find {
            Find::Count => {
                let count = args.get(first).and_then(dcache_keyspace::number::parse_integer).unwrap_or(0);
                let count = usize::try_from(count).unwrap_or(0).min(args.len().saturating_sub(first + 1));
                first + 1..first + 1 + count
            }
            Find::Word(argument) => {
                let is_it =
                    |index: &usize| args.get(*index).is_some_and(|arg| arg.eq_ignore_ascii_case(argument.as_bytes()));
                // The last one counts, as it does for who runs it.
                match (first..args.len().saturating_sub(1)).rev().find(is_it) {
                    Some(index) => index + 1..index + 2,
                    None => 0..0,
                }
            }
            Find::Streams => streams(args),
            Find::Parts => string::parts_of_set(args),
            Find::Range => 0..0,
        }
    }

    /// Indexes of its keys in a request, ascending.
    pub fn indexes(&self, args: Args<'_>) -> impl Iterator<Item = usize> + Clone + use<> {
        self.range(args).step_by(usize::from(self.step))
    }
}

/// Indexes of a request's keys, ascending within each key spec.
pub fn key_indexes<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = usize> + Clone + use<'a> {
    command.keys.iter().flat_map(move |spec| spec.indexes(args))
}

/// The keys of a request whose arity was checked.
pub fn keys_of<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> + Clone {
    key_indexes(command, args).filter_map(move |index| args.get(index))
}

/// Those of them that it writes.
pub fn written_keys<'a>(command: &'static Command, args: Args<'a>) -> impl Iterator<Item = &'a [u8]> {
    let specs = command.keys.iter().filter(|spec| !spec.flags.contains(&"RO"));
    specs.flat_map(move |spec| spec.indexes(args)).filter_map(move |index| args.get(index))
}

#[cfg(test)]
mod tests {
    use super::transcript::play;
    use super::*;
    use crate::clients::listener_kind::ListenerKind;
    use crate::tests::fixture::Cluster;

    #[test]
    fn requests_that_fit_no_row_are_told_so() {
        let cluster = Cluster::new(1);
        let long = "x".repeat(300);
        let shown = &long[..128];
        play(
            &mut cluster.client(0, ListenerKind::Gateway),
            &format!(
                "FOO => -ERR unknown command 'FOO', with args beginning with:
                 foo a \"b c\" => -ERR unknown command 'foo', with args beginning with: 'a' 'b c'
                 {long} => -ERR unknown command '{shown}', with args beginning with:
                 foo {long} b => -ERR unknown command 'foo', with args beginning with: '{shown}'
                 GET => -ERR wrong number of arguments for 'get' command
                 get a b => -ERR wrong number of arguments for 'get' command
                 MSET a 1 b => -ERR wrong number of arguments for 'mset' command
                 CLIENT => -ERR wrong number of arguments for 'client' command
                 OBJECT FREQ => -ERR wrong number of arguments for 'object|freq' command
                 object Foo a => -ERR unknown subcommand 'Foo'. Try OBJECT HELP.
                 COMMAND {long} => -ERR unknown subcommand '{shown}'. Try COMMAND HELP.
                 GET|x a => -ERR unknown command 'GET|x', with args beginning with: 'a'
                 object|freq a => -ERR unknown command 'object|freq', with args beginning with: 'a'"
            ),
        );
    }

    #[test]
    fn flags_and_categories_are_named_as_redis_does() {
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
