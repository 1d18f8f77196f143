//! Commands that carry data between keys on different nodes, expressed as calls to the keys' owners.
//!
//! ```text
//! LMOVE a b LEFT RIGHT    LINDEX a 0 ─► RPUSH b item ─► LPOP a
//! RENAME a b              DUMP a ─► RESTORE b ─► DEL a, or in parts (`transfer.rs`)
//! PFMERGE d a b           DUMP a, b and d ─► the scratch node runs the command ─► RESTORE d
//! ```
//!
//! They run on a script thread, in a round that isolates them like a script. The destination is written first, so that
//! an error there leaves the source unchanged. Large sets and sorted sets are fetched only in part (`samples.rs`).
//!
//! Calls whose events or stats would differ from those of the original command are wrapped in the commands of
//! [`dcache_keyspace::internal`].

use super::plan::by_owner;
use super::retry::AbortCause;
use super::samples::Selection;
use super::scratch::{Change, Computed, Dumped, ScratchOutcome, Values};
use super::transfer::Transfer;
use crate::gateway::blocking::{Share, is_probed, join_streams, probe_of, reads_streams, shares_of};
use crate::node::room::KeyIn;
use crate::node::{Node, ScratchNode};
use dcache_commands::{Command, InternalFlags, Routing, key, keys_of, read_keys, string};
use dcache_keyspace::internal::{MISS, PEEK, PUT, REMOVE};
use dcache_keyspace::late_fill_error;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::resp::reply::{Reply, Version};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_state::sub_request::{ForwardError, SubRequest};
use dcache_state::view::View;
use std::collections::BTreeSet;

/// The attempt in which a composed command runs, and through which it reaches other nodes.
pub(crate) trait Owners {
    /// Runs encoded requests in a database, in one round trip, and returns their encoded replies.
    fn run_batch(&mut self, database: u16, requests: &[Vec<u8>]) -> Result<Vec<Vec<u8>>, WireError>;

    /// Sends requests outside the round, and waits for all replies.
    fn call_nodes(&mut self, requests: &[SubRequest]) -> Result<Vec<Result<Vec<u8>, ForwardError>>, WireError>;

    /// Returns whether the attempt can be undone, and all nodes can move a value in parts.
    fn may_move_parts(&self) -> bool;

    /// Makes a failover undo the changes to `keys` unless the round has committed.
    fn protect(&mut self, keys: [KeyIn<'_>; 2]) -> Result<(), WireError>;

    /// Waits until the replicas have the attempt's changes.
    fn await_replicas(&mut self) -> Result<(), WireError>;

    /// Stops the attempt, unless it has a cause already. Returns the error with which the command must end.
    fn abort(&mut self, cause: AbortCause) -> WireError;
}

/// A command that is about to run on keys of several nodes.
pub(crate) struct Composed<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub command: &'static Command,
    pub args: Args<'a>,
    pub database: u16,
    pub version: Version,
    pub owners: &'a mut dyn Owners,
}

impl Composed<'_> {
    /// Runs the command and appends its reply.
    pub fn run(&mut self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let args = self.args;
        let mut reply = Reply::new(out, self.version);
        match self.command.name {
            "lmove" | "blmove" => self.move_item(is_left(&args[3])?, is_left(&args[4])?, &mut reply)?,
            "rpoplpush" | "brpoplpush" => self.move_item(false, true, &mut reply)?,
            "smove" => reply.integer(self.move_member()?.into()),
            "msetnx" => reply.integer(self.set_all_new()?.into()),
            "msetex" => reply.integer(self.set_all_expiring()?.into()),
            "rename" => match self.rename(true) {
                // Failing would undo the round, which would open the miss again and restore a stale target.
                Err(error) if error == late_fill_error() => reply.error(&error),
                renamed => renamed.map(|_| reply.ok())?,
            },
            "renamenx" => reply.integer(self.rename(false)?.into()),
            "copy" => {
                let (database, replaces) = key::copy_options(args, self.view.by_key(), self.database)?;
                let transfer = Transfer { database, replaces, removes_source: false, events: "new copy_to" };
                let is_copied = self.transfer(transfer)?;
                if is_copied.is_none() {
                    // This emits the `keymiss` that the fetch has suppressed.
                    self.call(&[b"EXISTS", &args[1]])?;
                }
                reply.integer((is_copied == Some(true)).into());
            }
            _ if reads_streams(self.command) => self.read_streams(out)?,
            _ if self.command.routing == Routing::Sequential => self.pop_first(out)?,
            _ if self.command.internal_flags.has(InternalFlags::TAGS_OF_PARTS) => reply.raw(&self.set_with_tags()?),
            _ => reply.raw(&self.compute()?),
        }
        Ok(())
    }

    /// Runs requests and decodes their replies. An error reply becomes the command's error.
    pub(super) fn ask(&mut self, database: u16, requests: &[Vec<u8>]) -> Result<Vec<Value>, WireError> {
        self.owners.run_batch(database, requests)?.into_iter().map(|reply| decoded(&reply)).collect()
    }

    fn call(&mut self, args: &[&[u8]]) -> Result<Value, WireError> {
        Ok(self.ask(self.database, &[encoded(args)])?.pop().unwrap_or(Value::Null))
    }

    /// Like [`Composed::call`], for a read that the original command does not count.
    pub(super) fn peek(&mut self, args: &[&[u8]]) -> Result<Value, WireError> {
        let request = wrapped(&Self::read_wrapper(false), args);
        Ok(self.ask(self.database, &[request])?.pop().unwrap_or(Value::Null))
    }

    /// Returns the arguments that keep a read from counting as a miss, and as a hit unless `counts_hit` is set.
    pub(super) fn read_wrapper(counts_hit: bool) -> Vec<&'static [u8]> {
        let counts_hit = if counts_hit { "1" } else { "0" };
        vec![PEEK.as_bytes(), counts_hit.as_bytes()]
    }

    /// Returns the arguments that make a write emit the space-separated `events`, if any, in place of its own.
    pub(super) fn write_wrapper<'e>(name: &'static str, events: &'e str) -> Vec<&'e [u8]> {
        if events.is_empty() { Vec::new() } else { vec![name.as_bytes(), events.as_bytes()] }
    }

    fn move_item(&mut self, from_left: bool, to_left: bool, reply: &mut Reply<'_>) -> Result<(), WireError> {
        let args = self.args;
        match self.peek(&[b"LINDEX", &args[1], if from_left { b"0" } else { b"-1" }])? {
            Value::Bulk(item) => {
                self.call(&[if to_left { b"LPUSH" } else { b"RPUSH" }, &args[2], &item])?;
                self.call(&[if from_left { b"LPOP" } else { b"RPOP" }, &args[1]])?;
                reply.bulk(&item);
            }
            _ => reply.null(),
        }
        Ok(())
    }

    fn move_member(&mut self) -> Result<bool, WireError> {
        let args = self.args;
        let wrapper = Self::read_wrapper(false);
        let reads = [wrapped(&wrapper, &[b"SCARD", &args[1]]), wrapped(&wrapper, &[b"SISMEMBER", &args[1], &args[3]])];
        let found = self.ask(self.database, &reads)?;

        let is_member = found.last() == Some(&Value::Integer(1));
        if is_member {
            self.call(&[b"SADD", &args[2], &args[3]])?;
            self.call(&[b"SREM", &args[1], &args[3]])?;
        } else if found.first() != Some(&Value::Integer(0)) {
            // If the source exists, a destination of the wrong type is an error.
            self.peek(&[b"SCARD", &args[2]])?;
        }
        Ok(is_member)
    }

    /// Returns whether exactly `count` of the command's keys exist.
    fn has_existing(&mut self, count: usize) -> Result<bool, WireError> {
        let wrapper = Self::read_wrapper(false);
        let requests: Vec<_> =
            keys_of(self.command, self.args).map(|key| wrapped(&wrapper, &[b"EXISTS", key])).collect();

        let replies = self.ask(self.database, &requests)?;
        Ok(replies.iter().filter(|reply| **reply == Value::Integer(1)).count() == count)
    }

    /// Checks the condition of `MSETEX`, and sends each owner its pairs.
    fn set_all_expiring(&mut self) -> Result<bool, WireError> {
        let args = self.args;
        let request = string::Msetex::parse(args, &self.node.keyspace, self.node.unix_ms())?;
        if let Some(count) = request.must_exist
            && !self.has_existing(count)?
        {
            return Ok(false);
        }

        // A key that has expired since the check must not fail a part of the request.
        let options: Vec<_> =
            args.from(request.options_at).iter().filter(|it| !it.eq_ignore_ascii_case(b"xx")).collect();
        self.set_per_owner(2, |pairs| {
            let count = (pairs.len() / 2).to_string();
            encoded(&[&[&args[0], count.as_bytes()], pairs, &options].concat())
        })
    }

    fn set_all_new(&mut self) -> Result<bool, WireError> {
        let build = |pairs: &[&[u8]]| encoded(&[&[b"MSETNX".as_slice()], pairs].concat());

        Ok(self.has_existing(0)? && self.set_per_owner(1, build)?)
    }

    /// Sends each owner the request that `build` makes of its keys and values, which start at the argument `first`. If an
    /// owner refuses them as a late fill, deletes the keys that the others have created and returns `false`.
    fn set_per_owner(&mut self, first: usize, build: impl Fn(&[&[u8]]) -> Vec<u8>) -> Result<bool, WireError> {
        let args = self.args;
        let pair_at = |place: usize| [&args[first + 2 * place], &args[first + 2 * place + 1]];
        let shares: Vec<Vec<&[u8]>> = by_owner(self.view, self.database, self.command, args)?
            .into_iter()
            .map(|(_, places)| places.into_iter().flat_map(pair_at).collect())
            .collect();

        let calls: Vec<_> = shares.iter().map(|pairs| build(pairs)).collect();
        let replies = self.ask(self.database, &calls)?;
        if !replies.contains(&Value::Integer(0)) {
            return Ok(true);
        }

        let stored = shares.iter().zip(&replies).filter(|(_, reply)| **reply == Value::Integer(1));
        let deletions: Vec<_> =
            stored.flat_map(|(pairs, _)| pairs.chunks(2)).map(|pair| encoded(&[b"DEL", pair[0]])).collect();
        self.ask(self.database, &deletions).map(|_| false)
    }

    fn rename(&mut self, replaces: bool) -> Result<bool, WireError> {
        let args = self.args;
        let transfer = Transfer { database: self.database, replaces, removes_source: true, events: "new rename_to" };
        let is_copied = self.transfer(transfer)?;
        if is_copied == Some(true) {
            let delete = wrapped(&Self::write_wrapper(REMOVE, "rename_from"), &[b"DEL", &args[1]]);
            self.ask(self.database, &[delete])?;
        }
        is_copied.ok_or(WireError::NoSuchKey)
    }

    /// Runs `XREAD` or `XREADGROUP` without blocking. All owners validate their streams before any consumes an entry.
    fn read_streams(&mut self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let shares = shares_of(self.view, self.database, self.command, self.args)?;
        let requests: Vec<Vec<u8>> = shares.iter().map(|share| share.request(self.command, self.args)).collect();
        if is_probed(self.command) {
            self.ask(self.database, &Vec::from_iter(requests.iter().map(|request| probe_of(request))))?;
        }

        let mut found = Vec::new();
        for (share, reply) in shares.iter().zip(self.owners.run_batch(self.database, &requests)?) {
            if has_result(&reply)? {
                found.push((share, reply));
            }
        }

        if found.is_empty() {
            Reply::new(out, self.version).null_array();
            return Ok(());
        }
        join_streams(self.command, self.args, &found, self.version, out)
    }

    /// Runs a pop such as `LMPOP` without blocking, on the first of its keys that exists.
    fn pop_first(&mut self, out: &mut Vec<u8>) -> Result<(), WireError> {
        let wrapper = Self::read_wrapper(false);
        let checks: Vec<_> = keys_of(self.command, self.args).map(|key| wrapped(&wrapper, &[b"EXISTS", key])).collect();
        let place = self.ask(self.database, &checks)?.iter().position(|reply| *reply == Value::Integer(1));

        // If none exists, the first one's owner checks the arguments and returns the null.
        let share = Share { owner: self.view.me, places: vec![place.unwrap_or(0)] };
        let reply = self.owners.run_batch(self.database, &[share.request(self.command, self.args)])?.concat();
        has_result(&reply)?;
        out.extend_from_slice(&reply);
        Ok(())
    }

    /// Runs `SET … TAGSOF n key…` with the keys replaced by their tags.
    fn set_with_tags(&mut self) -> Result<Vec<u8>, WireError> {
        let args = self.args;
        let keys = string::parts_of_set(self.args);
        let dumps = self
            .ask(self.database, &keys.clone().map(|key| encoded(&[b"TAG", b"DUMP", &args[key]])).collect::<Vec<_>>())?;

        let mut set: Vec<&[u8]> = args.iter().take(keys.start - 2).chain(args.iter().skip(keys.end)).collect();
        set.extend(dumps.iter().flat_map(|dump| [b"TAGDUMP", dump.as_bytes().unwrap_or_default()]));
        Ok(self.owners.run_batch(self.database, &[encoded(&set)])?.concat())
    }

    /// Fetches the keys, runs the command on the scratch node, and repeats its effects on the owners.
    fn compute(&mut self) -> Result<Vec<u8>, WireError> {
        let scratch = self.node.scratch.get_or_init(|| ScratchNode::of(self.node));
        let args = self.args;
        let keeps_tags = self.command.internal_flags.has(InternalFlags::KEEPS_TAGS);
        let tags = keeps_tags.then(|| self.call(&[b"TAG", b"DUMP", &args[1]])).transpose()?;

        let computed = match Selection::of(self.command) {
            Some(selection) => self.run_on_samples(scratch, selection)?,
            None => self.run_on_whole_values(scratch)?,
        };

        let effects = self.effects_of(&computed, &restore_options(tags.as_ref(), true));
        self.ask(self.database, &effects).map(|_| computed.reply)
    }

    fn run_on_whole_values(&mut self, scratch: &ScratchNode) -> Result<Computed, WireError> {
        let args = self.args;
        let mut wanted: BTreeSet<Vec<u8>> = keys_of(self.command, args).map(<[u8]>::to_vec).collect();
        let sources: BTreeSet<&[u8]> = read_keys(self.command, args).collect();
        let mut values = Values::new();

        loop {
            // Hits are counted here, which saves most read-only commands a round trip. Later passes fetch the keys that
            // patterns read.
            let mut requests = Vec::new();
            for key in &wanted {
                let counts_hit = !values.is_empty() || sources.contains(key.as_slice());
                requests.extend(Dumped::requests(&Self::read_wrapper(counts_hit), key));
            }
            let mut replies = self.ask(self.database, &requests)?;
            values.extend(wanted.into_iter().rev().map(|key| (key, Dumped::pop(&mut replies))));

            match scratch.run(self.command, args, self.version, &values)? {
                ScratchOutcome::Wants(keys) => wanted = keys,
                ScratchOutcome::Computed(computed) => return Ok(computed),
            }
        }
    }

    /// Returns the requests that repeat the misses and changes of a command that has run on the scratch node.
    fn effects_of(&self, computed: &Computed, restore_options: &[&[u8]]) -> Vec<Vec<u8>> {
        let mut requests = Vec::new();

        for (key, count) in &computed.misses {
            requests.push(encoded(&[MISS.as_bytes(), &key[..], count.to_string().as_bytes()]));
        }

        for Change { key, value, events } in &computed.changes {
            let events = events.join(" ");
            requests.push(match value {
                Some(value) => value.restore(&Self::write_wrapper(PUT, &events), key, restore_options),
                None => wrapped(&Self::write_wrapper(REMOVE, &events), &[b"DEL", &key[..]]),
            });
        }
        requests
    }
}

/// Returns the options of a `RESTORE` that applies the reply to `TAG DUMP`.
pub(super) fn restore_options(tags: Option<&Value>, replaces: bool) -> Vec<&[u8]> {
    // A tag dump without a colon holds only an invalidation time and no tags.
    let tags = tags.and_then(Value::as_bytes).filter(|dump| dump.contains(&b':'));
    tags.into_iter().flat_map(|dump| [b"TAGDUMP", dump]).chain(replaces.then_some(&b"REPLACE"[..])).collect()
}

/// Returns whether the reply to a pop or a stream read holds data. An error reply becomes the command's error.
fn has_result(reply: &[u8]) -> Result<bool, WireError> {
    Ok(decoded(reply)?.as_slice().is_some() || reply.starts_with(b"%"))
}

fn is_left(end: &[u8]) -> Result<bool, WireError> {
    let is_left = end.eq_ignore_ascii_case(b"left");
    if is_left || end.eq_ignore_ascii_case(b"right") { Ok(is_left) } else { Err(WireError::Syntax) }
}

pub(crate) fn encoded(args: &[&[u8]]) -> Vec<u8> {
    let mut request = Vec::new();
    encode_request(args, &mut request);
    request
}

/// Encodes a request behind the arguments of the internal command that wraps it, if any.
pub(super) fn wrapped(wrapper: &[&[u8]], args: &[&[u8]]) -> Vec<u8> {
    encoded(&[wrapper, args].concat())
}

pub(super) fn decoded(reply: &[u8]) -> Result<Value, WireError> {
    match parse_value(reply, &Limits { args_max: usize::MAX, ..Limits::default() }) {
        Ok(Some((Value::Error(text), _))) => Err(WireError::Other(text)),
        Ok(Some((value, _))) => Ok(value),
        _ => Err(crate::gateway::merge::malformed()),
    }
}
