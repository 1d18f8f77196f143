//! Units: the requests that a single server runs atomically, and the comparison of their replies.

use super::memcached;
use dcache_commands::{Routing, lookup, lookup_subcommand};
use dcache_protocol::resp::value::Value;
use std::collections::BTreeSet;

/// The arguments of one command.
pub type Args = Vec<String>;

/// An index into the keys of a run.
pub type KeyId = usize;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    Command,
    /// A blocking command outside a transaction.
    Blocking,
    Transaction,
    /// A script that returns the replies to its commands as an array.
    Script,
    /// A command on the memcached port.
    Memcached,
}

/// One command, transaction or script.
#[derive(Clone, Debug)]
pub struct Unit {
    pub form: Form,
    pub commands: Vec<Args>,
    /// The requests that the client sends. The reply to the last one is the unit's.
    pub requests: Vec<Args>,
    pub keys: BTreeSet<KeyId>,
    pub watch: Option<Watch>,
    /// Whether the user with a restrictive ACL sends the unit.
    pub is_restricted: bool,
}

/// The keys that a connection watches.
#[derive(Clone, Debug)]
pub struct Watch {
    pub keys: BTreeSet<KeyId>,
    /// The number of the last unit before `WATCH`.
    pub since: u64,
}

/// The meaning of a reply, according to "Did a failed write happen?" in `guarantees.md`.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    Replied(Value),
    Refused(String),
    Unknown,
}

/// A fault can also undo a `SCRIPT LOAD`, or make it fail, which causes `-NOSCRIPT`.
const NOT_APPLIED: [&str; 8] =
    ["NOSCRIPT", "CLUSTERDOWN", "TRYAGAIN", "NOREPLICAS", "OOM", "BUSY ", "EXECABORT", "ERR Script stopped"];

/// The words with which such an error says that part of a flush, or of a request that contains one, has run.
const RAN_IN_PART: [&str; 3] =
    ["may have run on other nodes", "ran on all other nodes", "Part of the request may have run"];

/// The commands whose replies have no defined order.
const UNORDERED: &str = "SMEMBERS SINTER SUNION SDIFF SPOP SRANDMEMBER HGETALL HKEYS HVALS HRANDFIELD ZRANDMEMBER KEYS";

/// The most arguments of a command that a message shows.
const WORDS_SHOWN: usize = 24;

pub fn args(words: &[&str]) -> Args {
    words.iter().map(ToString::to_string).collect()
}

/// Returns whether the command table marks a command as read-only.
pub fn is_read(command: &[String]) -> bool {
    let mut row = lookup(command[0].as_bytes());
    if let Some(container) = row.filter(|row| row.is_container) {
        row = lookup_subcommand(container, command[1].as_bytes());
    }
    row.is_some_and(|row| row.is_read())
}

impl Outcome {
    pub fn new(reply: Option<&Value>) -> Outcome {
        match reply {
            None => Outcome::Unknown,
            Some(Value::Error(text)) if text.starts_with("TIMEOUT") => Outcome::Unknown,
            Some(Value::Error(text)) if RAN_IN_PART.iter().any(|words| text.contains(words)) => Outcome::Unknown,
            Some(Value::Error(text)) if NOT_APPLIED.iter().any(|code| text.starts_with(code)) => {
                Outcome::Refused(text.clone())
            }
            Some(reply) => Outcome::Replied(reply.clone()),
        }
    }
}

impl Unit {
    pub fn new(form: Form, commands: Vec<Args>, requests: Vec<Args>, keys: BTreeSet<KeyId>) -> Unit {
        Unit { form, commands, requests, keys, watch: None, is_restricted: false }
    }

    pub fn command(command: Args, keys: BTreeSet<KeyId>) -> Unit {
        Unit::new(Form::Command, vec![command.clone()], vec![command], keys)
    }

    pub fn memcached(command: Args, keys: BTreeSet<KeyId>) -> Unit {
        Unit { form: Form::Memcached, ..Unit::command(command, keys) }
    }

    pub fn transaction(commands: Vec<Args>, keys: BTreeSet<KeyId>) -> Unit {
        let requests = [&[args(&["MULTI"])], &commands[..], &[args(&["EXEC"])]].concat();
        Unit::new(Form::Transaction, commands, requests, keys)
    }

    pub fn writes(&self) -> bool {
        match self.form {
            Form::Memcached => !memcached::is_read(&self.commands[0]),
            _ => !self.commands.iter().all(|command| is_read(command)),
        }
    }

    /// Returns whether the unit is no script, and its only writes set, expire or delete whole values.
    pub fn only_replaces_values(&self) -> bool {
        let replaces = |command: &Args| match &*command[0] {
            "SET" => command.len() == 3 || (command.len() == 5 && ["EX", "PX"].contains(&&*command[3])),
            "SETEX" | "PSETEX" | "MSET" | "DEL" | "UNLINK" | "EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT" => true,
            name => lookup(name.as_bytes()).is_some_and(|command| !command.is_write()),
        };
        self.form != Form::Script && self.commands.iter().all(replaces)
    }

    /// Returns whether the unit's first command can use only one key.
    pub fn is_single_key(&self) -> bool {
        lookup(self.commands[0][0].as_bytes()).is_some_and(|row| row.routing == Routing::Single && !row.is_container)
    }

    pub fn flushes(&self) -> bool {
        self.commands.iter().any(|command| matches!(&*command[0], "FLUSHDB" | "FLUSHALL"))
    }

    /// Returns whether a `SCAN` in the unit has returned a cursor other than 0, as it does before an unreachable node.
    pub fn has_unfinished_scan(&self, outcome: &Outcome) -> bool {
        let Outcome::Replied(reply) = outcome else { return false };
        let is_scan = |command: &Args| command[0] == "SCAN";
        let is_unfinished = |page: &Value| matches!(page.as_slice(), Some([Value::Bulk(cursor), _]) if cursor != b"0");

        self.commands.iter().any(is_scan)
            && self.parts(&mut reply.clone()).iter().any(|(command, page)| is_scan(command) && is_unfinished(page))
    }

    /// Returns each command with its part of `reply`. A transaction or script that has failed as a whole has no parts.
    pub fn parts<'a>(&'a self, reply: &'a mut Value) -> Vec<(&'a Args, &'a mut Value)> {
        match (self.form, reply) {
            (Form::Command | Form::Blocking | Form::Memcached, reply) => vec![(&self.commands[0], reply)],
            (_, Value::Array(replies)) => self.commands.iter().zip(replies).collect(),
            _ => Vec::new(),
        }
    }
}

/// Removes from the reply to `command` what may differ between two correct servers.
pub fn normalize(command: &str, reply: &mut Value) {
    match (command, reply) {
        ("TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME", Value::Integer(time)) => *time = (*time).min(0),
        ("HTTL" | "HPTTL" | "HEXPIRETIME" | "HPEXPIRETIME", Value::Array(times)) => {
            for time in times {
                normalize("TTL", time);
            }
        }
        // The subscribers check this count.
        ("PUBLISH", Value::Integer(count)) => *count = 0,
        // In a transaction, it runs after the other commands and can fail alone ("Atomicity").
        ("PUBLISH", reply @ Value::Error(_)) => *reply = Value::Integer(0),
        // `SCRIPT LOAD` fails alone if a node is down. The call of the script checks its digest.
        ("SCRIPT", reply) => *reply = Value::Null,
        (_, Value::Array(items) | Value::Set(items)) if UNORDERED.split(' ').any(|name| name == command) => {
            items.sort_by_cached_key(|item| format!("{item:?}"));
        }
        // A scan may return a key twice.
        ("SCAN", Value::Array(page)) => {
            if let [_, Value::Array(keys)] = &mut page[..] {
                keys.sort_by_cached_key(|key| format!("{key:?}"));
                keys.dedup();
            }
        }
        ("HGETALL", Value::Map(pairs)) => pairs.sort_by_cached_key(|pair| format!("{pair:?}")),
        _ => {}
    }
}

/// Formats a reply on one line.
pub fn show(reply: &Value) -> String {
    let list = |items: &mut dyn Iterator<Item = &Value>| format!("[{}]", items.map(show).collect::<Vec<_>>().join(" "));

    match reply {
        Value::Bulk(bytes) => shorten(&bytes.escape_ascii().to_string()),
        Value::Simple(text) => text.clone(),
        Value::Error(text) => format!("(-{text})"),
        Value::Integer(number) => format!(":{number}"),
        Value::Null => "nil".into(),
        Value::Array(items) | Value::Set(items) | Value::Push(items) => list(&mut items.iter()),
        Value::Map(pairs) => list(&mut pairs.iter().flat_map(|(key, value)| [key, value])),
        other => format!("{other:?}"),
    }
}

pub fn shorten(text: &str) -> String {
    match text.get(..16).filter(|_| text.len() > 40) {
        Some(start) => format!("{start}…({} bytes)", text.len()),
        None => text.into(),
    }
}

impl std::fmt::Display for Unit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let words = |command: &Args| {
            let shown = command.iter().filter(|arg| !arg.starts_with("absent:")).take(WORDS_SHOWN);
            shown.map(|arg| shorten(&arg.escape_debug().to_string())).collect::<Vec<_>>().join(" ")
        };
        let commands: Vec<String> = self.commands.iter().map(words).collect();

        write!(f, "{:?}({})", self.form, commands.join("; "))?;

        if self.form == Form::Script
            && let Some([_, _, count, rest @ ..]) = self.requests.last().map(Vec::as_slice)
        {
            write!(f, " declaring [{}]", rest[..count.parse().expect("a number of keys")].join(" "))?;
        }
        Ok(())
    }
}
