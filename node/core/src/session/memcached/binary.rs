//! Parses requests of memcached's binary protocol and runs each as a text command.
//!
//! ```text
//! get, get and touch                   ─► gets, gats    not `mg`, whose lease flags a frame cannot carry
//! set, add, replace, append, prepend   ─► ms
//! increment, decrement                 ─► ma
//! delete                               ─► delete, or md if it has a CAS ID
//! touch, flush, stat, verbosity        ─► touch, flush_all, stats, verbosity
//! ```
//!
//! The replies are text too, until [`crate::memcached::binary`] converts them. `OK`, optionally followed by a value,
//! stands for a plain success.

use super::read::{MemcachedRequest, NextInInput};
use super::{KeyCommand, Keyless, RequestOutcome, Session};
use crate::memcached::TOO_LARGE_HINT;
use crate::memcached::binary::{NO_SASL_LOGIN, Operation, split_at_byte};
use crate::memcached::{FROM_BINARY, KEY_BYTES_MAX, TOO_LARGE, VERSION};
use crate::node::Node;
use dcache_state::clients::wire_format::{FrameId, HEADER_BYTES, REQUEST_MAGIC, Status};
use dcache_state::monitoring::memcached::MemcachedCounter;
use dcache_state::view::View;
use std::time::Duration;

/// Maximum length of a SASL message, and of any value that is buffered before login, in bytes.
const LOGIN_BYTES_MAX: usize = 16 << 10;

/// The expiry with which an increment or decrement fails on a missing item instead of creating it.
const MUST_EXIST: u64 = u32::MAX as u64;

/// The keys that a stat request may have.
const STAT_GROUPS: [&str; 10] =
    ["", "settings", "items", "slabs", "sizes", "conns", "reset", "detail on", "detail off", "detail dump"];

/// A binary request without its value. The lengths of `extras` and `key` are valid for the opcode.
pub(super) struct Frame<'a> {
    pub id: FrameId,
    pub key: &'a [u8],
    extras: &'a [u8],
    cas: u64,
}

/// Parses the next request. Lengths are checked before the body is buffered. As in memcached, lengths that do not fit
/// the opcode close the connection.
pub(super) fn next(input: &[u8], value_bytes_max: usize, needs_login: bool) -> NextInInput<'_> {
    use Operation::*;
    let Some(id) = FrameId::of(input) else {
        return match input.first() {
            None | Some(&REQUEST_MAGIC) => NextInInput::Wanted(HEADER_BYTES - input.len()),
            Some(_) => NextInInput::Closed(Vec::new()),
        };
    };

    let key_bytes = big_endian(&input[2..4]) as usize;
    let extras_bytes = usize::from(input[4]);
    let Some(value_bytes) = (big_endian(&input[8..12]) as usize).checked_sub(extras_bytes + key_bytes) else {
        return NextInInput::Closed(id.response(Status::UnknownCommand, 0, b"", b"", b"Unknown command"));
    };

    let value_bytes_max = match (Operation::of(id), extras_bytes, key_bytes, value_bytes) {
        (Set | Add | Replace, 8, 1..=KEY_BYTES_MAX, _) | (Append | Prepend, 0, 1..=KEY_BYTES_MAX, _) => {
            if needs_login {
                LOGIN_BYTES_MAX
            } else {
                value_bytes_max
            }
        }
        (SaslAuth, 0, 1..=KEY_BYTES_MAX, ..=LOGIN_BYTES_MAX) => LOGIN_BYTES_MAX,
        (Get | Delete, 0, 1..=KEY_BYTES_MAX, 0)
        | (GetAndTouch | Touch, 4, 1..=KEY_BYTES_MAX, 0)
        | (Increment | Decrement, 20, 1..=KEY_BYTES_MAX, 0)
        | (Flush | Verbosity, 4, 0, 0)
        | (Flush | Noop | Version | Quit | SaslList, 0, 0, 0)
        | (Stat, 0, ..=KEY_BYTES_MAX, 0)
        | (Unknown, _, ..=KEY_BYTES_MAX, _) => 0,
        _ => return NextInInput::Closed(id.response(Status::InvalidArguments, 0, b"", b"", b"Invalid arguments")),
    };
    let excess = if value_bytes > value_bytes_max { value_bytes } else { 0 };
    let length = HEADER_BYTES + extras_bytes + key_bytes + (value_bytes - excess);
    let Some(body) = input.get(HEADER_BYTES..length) else { return NextInInput::Wanted(length - input.len()) };
    let (extras, body) = body.split_at(extras_bytes);
    let (key, value) = body.split_at(key_bytes);
    let frame = Some(Frame { id, key, extras, cas: big_endian(&input[16..HEADER_BYTES]) });
    NextInInput::Request(MemcachedRequest { args: Vec::new(), data: Some(value), excess, frame }, length)
}

impl Session {
    /// Runs a binary request and appends its text reply to `out`.
    pub(super) fn run_binary(
        &mut self,
        node: &Node,
        view: &View,
        request: &MemcachedRequest<'_>,
        frame: &Frame<'_>,
        begun: Duration,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        let operation = Operation::of(frame.id);
        let (reply, outcome) = match operation {
            Operation::SaslAuth => {
                let reply = self.log_in_by_sasl(node, view, frame.key, request.data.unwrap_or_default());
                return self.reply_to_login(view, reply, begun, out);
            }
            Operation::SaslList => ("OK PLAIN\r\n", RequestOutcome::Done),
            Operation::Version => (&*format!("OK {VERSION}\r\n"), RequestOutcome::Done),
            Operation::Quit => ("OK\r\n", RequestOutcome::Close),
            _ if self.needs_login() => (NO_SASL_LOGIN, RequestOutcome::Close),
            Operation::Noop => ("OK\r\n", RequestOutcome::Done),
            Operation::Unknown => ("ERROR\r\n", RequestOutcome::Done),
            Operation::Flush | Operation::Verbosity => {
                let verb = if operation == Operation::Flush { b"flush_all" } else { b"verbosity" };
                let number = big_endian(frame.extras).to_string();
                return self.administer(node, view, verb, &[number.as_bytes()], begun, false, out);
            }
            Operation::Stat if STAT_GROUPS.iter().any(|group| group.as_bytes() == frame.key) => {
                return self.administer(node, view, b"stats", &words(frame.key), begun, false, out);
            }
            Operation::Stat => ("NOT_FOUND\r\n", RequestOutcome::Done),
            _ => {
                if request.excess > 0 {
                    node.memcached.count(MemcachedCounter::TooLarge);
                }
                match frame.with_key_command(request, |command| self.run_on_keys(node, view, command, begun, out)) {
                    Ok(outcome) => return outcome,
                    Err(Keyless::Reply(reply)) => (reply, RequestOutcome::Done),
                    Err(Keyless::Server) => unreachable!("all other operations have a key"),
                }
            }
        };
        out.extend_from_slice(reply.as_bytes());
        outcome
    }
}

impl Frame<'_> {
    /// Calls `run` with the command that this frame of `request` stands for, if it operates on a key.
    pub(super) fn with_key_command<T>(
        &self,
        request: &MemcachedRequest<'_>,
        run: impl FnOnce(&KeyCommand<'_>) -> T,
    ) -> Result<T, Keyless> {
        let operation = Operation::of(self.id);
        let (name, mut verb, mut args) = self.text_command().ok_or(Keyless::Server)?;
        let mut tail = if matches!(operation, Operation::Get | Operation::GetAndTouch) { "END\r\n" } else { "" };

        if request.excess > 0 {
            if operation != Operation::Set || self.cas != 0 {
                return Err(Keyless::Reply(TOO_LARGE));
            }
            // Delete the old value, so that clients do not mistake it for the new one.
            (verb, args, tail) = ("md", format!("q {TOO_LARGE_HINT}"), TOO_LARGE);
        }

        Ok(run(&KeyCommand {
            name: name.as_bytes(),
            verb: verb.as_bytes(),
            keys: &[self.key],
            args: &words(args.as_bytes()),
            key_as_sent: None,
            data: request.data.filter(|_| verb == "ms"),
            tail,
            is_silent: false,
        }))
    }

    /// Returns the `name`, `verb` and `args` of the [`KeyCommand`], if the request operates on a key.
    fn text_command(&self) -> Option<(&'static str, &'static str, String)> {
        use Operation::*;

        let operation = Operation::of(self.id);
        let extra = |from: usize, to: usize| big_endian(self.extras.get(from..to).unwrap_or_default());
        let cas = if self.cas == 0 { String::new() } else { format!("C{}", self.cas) };

        Some(match operation {
            Get => ("get", "gets", String::new()),
            GetAndTouch => ("gat", "gats", extra(0, 4).to_string()),
            Touch => ("touch", "touch", format!("{} {FROM_BINARY}", extra(0, 4))),
            Delete => ("delete", if self.cas == 0 { "delete" } else { "md" }, cas),
            Increment | Decrement => {
                let mode = if operation == Increment { 'I' } else { 'D' };
                let delta = extra(0, 8);
                let initial = extra(8, 16);
                let expiry = extra(16, 20);
                let create = if expiry == MUST_EXIST { String::new() } else { format!(" J{initial} N{expiry}") };
                ("incr", "ma", format!("v c M{mode} D{delta}{create} {cas}"))
            }
            Set | Add | Replace | Append | Prepend => {
                // With a CAS ID, add and replace are a compare-and-swap, as in memcached.
                let (name, mode) = match (operation, self.cas) {
                    (Append, _) => ("append", 'A'),
                    (Prepend, _) => ("prepend", 'P'),
                    (Add, 0) => ("add", 'E'),
                    (Replace, 0) => ("replace", 'R'),
                    _ => ("set", 'S'),
                };
                (name, "ms", format!("{FROM_BINARY} c M{mode} F{} T{} {cas}", extra(0, 4), extra(4, 8)))
            }
            _ => return None,
        })
    }
}

#[inline(never)]
fn big_endian(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

fn words(mut line: &[u8]) -> Vec<&[u8]> {
    let mut words = Vec::new();
    while !line.is_empty() {
        let (word, rest) = split_at_byte(line, b' ');
        words.push(word);
        line = rest;
    }
    words
}
