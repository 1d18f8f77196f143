//! Sessions that use memcached's text or binary protocol. The per-key operations are in [`crate::memcached`].
//!
//! ```text
//! line ─► arguments ─► one request per key ─► run locally or on the owner ─► concatenated replies and the final line
//! ```
//!
//! `read.rs` parses text input, `binary.rs` maps binary requests onto text commands, and `admin.rs` handles the server
//! commands. `run.rs` forwards pipelined writes together. The first byte of a connection selects its protocol.

mod admin;
mod binary;
mod login;
mod read;
mod run;
mod shown;

use super::{Advance, OUTPUT_BYTES_MAX, Session, Step};
use crate::gateway::zone::ZoneReader;
use crate::gateway::{Origin, PendingReply};
use crate::memcached::TOO_LARGE_HINT;
use crate::memcached::binary::{Operation, PendingResponse, convert_reply};
use crate::memcached::dump::Dump;
use crate::memcached::{
    BAD_EXPIRY, BAD_FORMAT, KEY_BYTES_MAX, TOO_LARGE, VALUE_BYTES_MAX, VERSION, error_line, row_of,
};
use crate::node::Node;
use dcache_commands::Command;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::encoding::from_base64;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_state::clients::millis;
use dcache_state::clients::order::OrderedTarget;
use dcache_state::clients::wire_format::{FrameId, REQUEST_MAGIC, WireFormat};
use dcache_state::monitoring::memcached::MemcachedCounter;
use dcache_state::monitoring::stages::Stages;
use dcache_state::monitoring::stats::CommandOutcome;
use dcache_state::view::{Owner, View};
use read::{MemcachedRequest, NextInInput, is_silent};
use shown::CompletedRequest;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Maximum time spent on a key dump before yielding to other clients.
const DUMP_STEP: Duration = Duration::from_millis(1);

/// Parser state that persists between reads.
#[derive(Debug, Default)]
pub(super) struct InputState {
    /// Number of bytes still to discard, such as the rest of an oversized value.
    skipped: usize,
    /// Whether the value of the next request is too large for the node's memory.
    refuses_value: bool,
    /// Number of bytes of an incomplete line that have already been scanned.
    searched: usize,
    /// The key dump in progress, if any.
    dump: Option<Dump>,
    /// The first byte that the client sent.
    first_byte: Option<u8>,
    runs: run::Runs,
}

impl InputState {
    /// Returns whether requests of a run have no reply in the output yet.
    pub fn has_run(&self) -> bool {
        self.runs.is_active()
    }

    fn end_request(&mut self, request: &MemcachedRequest<'_>) {
        self.skipped = request.excess;
        self.refuses_value = false;
    }

    fn is_binary(&self) -> bool {
        self.first_byte == Some(REQUEST_MAGIC)
    }
}

/// A command that runs once per key, on the key's owner.
struct KeyCommand<'a> {
    /// The command that the client asked for, which is used in permission checks and traces.
    name: &'a [u8],
    /// The command that runs.
    verb: &'a [u8],
    keys: &'a [&'a [u8]],
    args: &'a [&'a [u8]],
    /// The `K` flag with the original key, if that was base64-encoded.
    key_as_sent: Option<&'a [u8]>,
    data: Option<&'a [u8]>,
    /// The line that follows the per-key replies.
    tail: &'static str,
    is_silent: bool,
}

/// A request that stands for no [`KeyCommand`].
enum Keyless {
    /// The request has this reply, which is usually an error.
    Reply(&'static str),
    /// The request concerns the server or the connection.
    Server,
}

impl<'a> KeyCommand<'a> {
    fn row(&self) -> &'static Command {
        row_of(self.verb, self.args.iter().copied())
    }

    /// Returns the request for the owner of the first key.
    fn frame(&self) -> Vec<&'a [u8]> {
        let mut frame = Vec::with_capacity(self.args.len() + 5);
        frame.extend([PeerCommand::Memcached.word(), self.keys[0], self.verb]);
        frame.extend(self.args);
        frame.extend(self.key_as_sent);
        frame.extend(self.data);
        frame
    }
}

/// The outcome of one request.
#[allow(
    clippy::large_enum_variant,
    reason = "the value is matched immediately, and boxing would allocate for every forwarded request"
)]
enum RequestOutcome {
    Done,
    Forward(PendingReply),
    /// Nothing ran, and the request must be retried.
    NotServing(WireError),
    Close,
}

impl Session {
    /// Returns the format of the reply to a memcached client's next request. `input` must start at the first unconsumed
    /// byte.
    pub fn memcached_format(&self, input: &[u8]) -> WireFormat {
        if !self.reading.is_binary() {
            return WireFormat::MemcachedText;
        }
        WireFormat::MemcachedBinary(input.get(self.reading.skipped..).and_then(FrameId::of).unwrap_or_default())
    }

    pub(super) fn advance_memcached(&mut self, node: &Node, input: &[u8], out: &mut Vec<u8>) -> Advance {
        node.mark_active();
        let view = node.view_of_worker(self.worker);
        let stats = node.stats().worker(self.worker);
        self.look_up(&view);

        let written = out.len();
        let mut consumed = 0;
        let now = node.now();
        self.client.active_ms.store(millis(now), Relaxed);
        node.check_lease(now);
        self.reading.first_byte = self.reading.first_byte.or(input.first().copied());

        let step = loop {
            if (self.state.closing || self.client.is_killed() || self.client.is_ending()) && !self.reading.has_run() {
                break Step::Close;
            }
            if !self.receive_run(&view) {
                break Step::Waiting;
            }
            if out.len() >= OUTPUT_BYTES_MAX {
                break Step::OutputFull;
            }
            if self.reading.dump.is_some() {
                match self.resume_dump(node, &view, out) {
                    true => break Step::Pause,
                    false => continue,
                }
            }

            let skipped = self.reading.skipped.min(input.len() - consumed);
            self.reading.skipped -= skipped;
            consumed += skipped;
            if self.reading.skipped > 0 {
                break Step::NeedInput { wanted: 1 };
            }

            let rest = &input[consumed..];
            let (request, length) = match self.next_memcached(rest) {
                NextInInput::Request(request, length) => (request, length),
                NextInInput::Wanted(wanted) => break Step::NeedInput { wanted },
                NextInInput::Refused(text, skipped) => {
                    out.extend_from_slice(text.as_bytes());
                    self.note_error(node, text.as_bytes());
                    stats.refused.add(1);
                    self.reading.skipped = skipped;
                    continue;
                }
                NextInInput::Closed(last) => {
                    out.extend_from_slice(&last);
                    stats.refused.add(1);
                    consumed = input.len();
                    break Step::Close;
                }
            };
            if self.state.has_open_requests() && self.is_memcached_out_of_order(&view, &request) {
                break Step::Waiting;
            }
            if let Some(step) = self.start_run(node, &view, rest, length) {
                break step;
            }

            let begun = node.now();
            let start = out.len();
            let outcome = match &request.frame {
                _ if self.reply_from_run(node, &view, &request, out) => RequestOutcome::Done,
                Some(frame) => self.run_binary(node, &view, &request, frame, begun, out),
                None => self.run_memcached(node, &view, &request, begun, out),
            };

            let closes = matches!(outcome, RequestOutcome::Close);
            match outcome {
                RequestOutcome::NotServing(why) => {
                    let since = *self.paused_since.get_or_insert(begun);
                    if begun.saturating_sub(since) < self.node.failure_timeout().gateway_retry() {
                        break Step::Pause;
                    }
                    out.extend_from_slice(error_line(&why).as_bytes());
                }
                RequestOutcome::Done | RequestOutcome::Close => {}
                RequestOutcome::Forward(mut pending_reply) => {
                    if let Some(frame) = &request.frame {
                        pending_reply.respond_in_binary(PendingResponse { id: frame.id, key: frame.key.to_vec() });
                    }
                    stats.forwarded.add(pending_reply.sub_requests.len() as u64);
                    consumed += length;
                    self.reading.end_request(&request);
                    self.paused_since = None;
                    break Step::Forward(Box::new(pending_reply).followed(&self.state.order));
                }
            }
            self.note_error(node, &out[start..]);
            if let Some(frame) = &request.frame {
                convert_reply(frame.id, frame.key, out, start);
            }
            consumed += length;
            if closes {
                break Step::Close;
            }
            self.reading.end_request(&request);
            self.paused_since = None;
        };
        stats.bytes_in.add(consumed as u64);
        stats.bytes_out.add(out.len().saturating_sub(written) as u64);
        self.client.waiting_bytes.store(u32::try_from(input.len() - consumed).unwrap_or(u32::MAX), Relaxed);
        Advance { consumed, step, commit_waits: Vec::new(), held: Vec::new() }
    }

    /// Treats the value that is arriving like one above memcached's item size limit, if the node cannot store it.
    /// Returns `true` in that case.
    pub(super) fn refuse_oversized_value(&mut self, input: &[u8]) -> bool {
        // An incomplete line, such as a long multi-get, wants one byte and has no value to refuse.
        let NextInInput::Wanted(wanted @ 2..) = self.next_memcached(input) else { return false };

        self.reading.refuses_value = self.node.check_write_size(input.len() + wanted).is_err();
        self.reading.refuses_value
    }

    /// Parses the request at the start of `input`, in the connection's protocol.
    fn next_memcached<'a>(&mut self, input: &'a [u8]) -> NextInInput<'a> {
        let value_bytes_max = if self.reading.refuses_value { 0 } else { VALUE_BYTES_MAX };

        match self.reading.is_binary() {
            true => binary::next(input, value_bytes_max, self.needs_login()),
            false => read::next(input, value_bytes_max, &mut self.reading.searched),
        }
    }

    /// Returns whether the request must wait for the client's earlier requests to complete, by the rules of
    /// `session/order.rs`. A flush is the only server command whose order other clients can observe.
    fn is_memcached_out_of_order(&self, view: &View, request: &MemcachedRequest<'_>) -> bool {
        let is_flush = match &request.frame {
            Some(frame) => Operation::of(frame.id) == Operation::Flush,
            None => request.args.first().is_some_and(|verb| *verb == b"flush_all"),
        };
        let target_of = |command: &KeyCommand<'_>| match (command.keys, view.owner(view.slot_in(0, command.keys[0]))) {
            ([_], Owner::Other(node)) => OrderedTarget::Node(node.id),
            _ => OrderedTarget::Several,
        };

        let (target, is_read) = match with_key_command(request, |it| (target_of(it), it.row().is_read())) {
            Ok(bound) => bound,
            Err(_) if is_flush => (OrderedTarget::Several, false),
            Err(_) => return false,
        };
        self.state.order.as_ref().is_some_and(|order| !order.admits(target, is_read))
    }

    /// Continues the key dump. Returns `true` if it yielded to other clients before finishing.
    fn resume_dump(&mut self, node: &Node, view: &View, out: &mut Vec<u8>) -> bool {
        let begun = node.now();
        let Some(dump) = &mut self.reading.dump else { return false };
        while dump.step(node, view, self.state.access.database_limits.as_deref(), out) {
            if out.len() >= OUTPUT_BYTES_MAX || node.now().saturating_sub(begun) >= DUMP_STEP {
                return true;
            }
        }
        self.reading.dump = None;
        false
    }

    fn run_memcached(
        &mut self,
        node: &Node,
        view: &View,
        request: &MemcachedRequest<'_>,
        begun: Duration,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        if let Some(outcome) = self.require_login(node, view, request, begun, out) {
            return outcome;
        }
        let args = &request.args;
        let is_silent = is_silent(args);
        let write_line = |text: &str, out: &mut Vec<u8>| {
            if !is_silent {
                out.extend_from_slice(text.as_bytes());
            }
            RequestOutcome::Done
        };
        let Some((&verb, rest)) = args.split_first() else { return write_line(BAD_FORMAT, out) };
        let rest = if is_silent { &rest[..rest.len() - 1] } else { rest };
        if request.excess > 0 {
            node.memcached.count(MemcachedCounter::TooLarge);
        }

        match with_text_command(request, |command| self.run_on_keys(node, view, command, begun, out)) {
            Ok(outcome) => outcome,
            Err(Keyless::Reply(text)) => write_line(text, out),
            Err(Keyless::Server) => match verb {
                b"version" => write_line(&format!("VERSION {VERSION}\r\n"), out),
                b"quit" => RequestOutcome::Close,
                _ => self.administer(node, view, verb, rest, begun, is_silent, out),
            },
        }
    }

    /// Checks the client's permissions, then runs or forwards `command`.
    fn run_on_keys(
        &self,
        node: &Node,
        view: &View,
        command: &KeyCommand<'_>,
        begun: Duration,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        let &KeyCommand { name, keys, tail, is_silent, .. } = command;
        let row = command.row();
        if let Some(denial) = self.deny_keys(node, view, name, row.is_read(), keys) {
            out.extend_from_slice(denial.as_bytes());
            return RequestOutcome::Done;
        }

        self.client.command.store(u32::from(row.id) + 1, Relaxed);
        let origin = self.origin(row, view, begun, is_silent);
        let Some(key_guard) = node.enter_keys(view, self.worker, 0, keys) else {
            return RequestOutcome::NotServing(node.scripts.busy_error());
        };
        let start = out.len();
        let planned = PendingReply::in_order(node, view, origin, keys, command.frame(), tail, out);
        drop(key_guard);
        match planned {
            Ok(Some(pending_reply)) if node.replication().allows_replica_reads() && row.is_read() => {
                return RequestOutcome::Forward(self.read_in_zone(node, view, command, row, pending_reply));
            }
            Ok(Some(pending_reply)) => return RequestOutcome::Forward(pending_reply),
            Ok(None) => {}
            Err(why @ (WireError::NotServing | WireError::NoLease)) => {
                out.truncate(start);
                return RequestOutcome::NotServing(why);
            }
            Err(error) => out.extend_from_slice(error_line(&error).as_bytes()),
        }

        let stages = Stages { queue: origin.queue, ..Stages::run(node.now().saturating_sub(begun)) };
        self.finish_key_command(node, view, command, stages, start, out);
        RequestOutcome::Done
    }

    /// Records a command whose reply is at `out[start..]`, and drops that reply if the client has asked for none.
    fn finish_key_command(
        &self,
        node: &Node,
        view: &View,
        command: &KeyCommand<'_>,
        stages: Stages,
        start: usize,
        out: &mut Vec<u8>,
    ) {
        let &KeyCommand { name, keys, args, data, is_silent, .. } = command;
        let row = command.row();

        let sampler = node.sampler.worker(self.worker);
        if let Some(weight) = sampler.sample() {
            let bytes_in = args.iter().chain(keys).chain(&data).map(|arg| arg.len()).sum();
            let key = keys.first().map(|key| (0, *key));
            let sampled = node.sampled(view, weight, key, self.client.id, bytes_in);
            sampler.keep(sampled.on_reply(row, out.get(start..).unwrap_or_default()));
        }
        if is_silent {
            out.truncate(start);
        }

        let stats = node.stats().worker(self.worker);
        let row = usize::from(row.id);
        stats.count(row, CommandOutcome::Replied, 1);
        stats.time(row, &stages, 1);
        if node.is_observed(&stages) {
            self.show(node, &CompletedRequest { verb: name, keys, data, stages });
        }
    }

    /// Diverts a `get` to the replicas in this node's zone, if its namespaces allow that. The other reads need the primary:
    /// `gets` precedes a `cas`, and `mg` can grant a lease.
    #[inline(never)]
    fn read_in_zone(
        &self,
        node: &Node,
        view: &View,
        command: &KeyCommand<'_>,
        row: &Command,
        pending_reply: PendingReply,
    ) -> PendingReply {
        let keys = || (0, command.keys.iter().copied());
        match ZoneReader::new(node, view, &self.state, row, keys()) {
            Some(reader) if command.name == b"get" && !pending_reply.barrier => reader.divert(pending_reply),
            _ => {
                node.count_cross_zone_reads(view, self.worker, keys());
                pending_reply
            }
        }
    }

    fn origin(&self, command: &'static Command, view: &View, started: Duration, is_silent: bool) -> Origin {
        Origin {
            command,
            worker: self.worker,
            context: self.state.context,
            is_silent,
            started,
            queue: self.paused_since.map_or(Duration::ZERO, |since| started.saturating_sub(since)),
            epoch: view.epoch(),
            only_key: None,
            is_partial: false,
            may_have_run: false,
            is_own: self.state.is_own,
            is_memcached: true,
        }
    }
}

/// Calls `run` with the command that a request stands for, if it operates on keys.
fn with_key_command<T>(request: &MemcachedRequest<'_>, run: impl FnOnce(&KeyCommand<'_>) -> T) -> Result<T, Keyless> {
    match &request.frame {
        Some(frame) => frame.with_key_command(request, run),
        None => with_text_command(request, run),
    }
}

fn with_text_command<T>(request: &MemcachedRequest<'_>, run: impl FnOnce(&KeyCommand<'_>) -> T) -> Result<T, Keyless> {
    let args = &request.args;
    let is_silent = is_silent(args);
    let (&verb, rest) = args.split_first().ok_or(Keyless::Reply(BAD_FORMAT))?;
    let rest = &rest[..rest.len() - usize::from(is_silent)];

    let (keys, before): (&[&[u8]], &[&[u8]]) = match (verb, rest) {
        // An oversized value deletes the old one, as does a value that fails for lack of memory.
        (b"ms", [_, flags @ ..]) if request.excess > 0 && flags.contains(&&b"b"[..]) => {
            (&rest[..1], const { &[b"q", TOO_LARGE_HINT.as_bytes(), b"b"] })
        }
        (b"set" | b"ms", [_, ..]) if request.excess > 0 => (&rest[..1], const { &[b"q", TOO_LARGE_HINT.as_bytes()] }),
        (b"get" | b"gets", keys @ [_, ..]) => (keys, &[]),
        (b"gat" | b"gats", [expiry, ..]) if parse_integer(expiry).is_none() => return Err(Keyless::Reply(BAD_EXPIRY)),
        (b"gat" | b"gats", [_]) => return Err(Keyless::Reply("END\r\n")),
        (b"gat" | b"gats", [expiry, keys @ ..]) => (keys, std::slice::from_ref(expiry)),
        _ if request.excess > 0 => return Err(Keyless::Reply(TOO_LARGE)),
        // One extra argument is ignored, as in memcached.
        (b"set" | b"add" | b"replace" | b"append" | b"prepend", [_, _, _, _] | [_, _, _, _, _]) => {
            (&rest[..1], &rest[1..3])
        }
        (b"cas", [_, _, _, _, _] | [_, _, _, _, _, _]) => (&rest[..1], &rest[1..5]),
        (b"cas", _) if request.data.is_some() => return Err(Keyless::Reply(BAD_FORMAT)),
        (b"incr" | b"decr" | b"touch", [_, _] | [_, _, _]) => (&rest[..1], &rest[1..2]),
        // Old clients send 0 after the key.
        (b"delete", [_] | [_, b"0"]) => (&rest[..1], &[]),
        (b"delete", [_, _] | [_, _, _]) => {
            return Err(Keyless::Reply("CLIENT_ERROR bad command line format.  Usage: delete <key> [noreply]\r\n"));
        }
        (b"mg" | b"ms" | b"md" | b"ma" | b"me", [_, ..]) => (&rest[..1], &rest[1..]),
        (b"me", []) => return Err(Keyless::Reply(BAD_FORMAT)),
        (b"mn", _) => return Err(Keyless::Reply("MN\r\n")),
        _ => return Err(Keyless::Server),
    };

    let is_meta = verb.len() == 2;
    let is_base64 = is_meta && before.contains(&&b"b"[..]);
    let is_malformed = |key: &&[u8]| key.len() > KEY_BYTES_MAX || key.iter().any(|byte| matches!(byte, 0 | b'\r'));
    if keys.iter().any(is_malformed) {
        return Err(Keyless::Reply(BAD_FORMAT));
    }

    let decoded = if is_base64 { decode_base64(keys[0]) } else { None };
    if is_base64 && decoded.is_none() {
        return Err(Keyless::Reply("CLIENT_ERROR error decoding key\r\n"));
    }
    let as_sent = is_base64.then(|| [b"K", keys[0]].concat());
    let one = [decoded.as_deref().unwrap_or(keys[0])];
    let keys: &[&[u8]] = if is_base64 { &one } else { keys };

    let (verb, tail): (&[u8], _) = match verb {
        b"get" | b"gets" | b"gat" | b"gats" => (verb, "END\r\n"),
        _ if request.excess > 0 => (b"md", TOO_LARGE),
        _ => (verb, ""),
    };
    let key_as_sent = as_sent.as_deref();
    let command =
        KeyCommand { name: args[0], verb, keys, args: before, key_as_sent, data: request.data, tail, is_silent };
    Ok(run(&command))
}

/// Decodes a base64 key, with or without padding.
fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    let text = text.strip_suffix(b"==").or_else(|| text.strip_suffix(b"=")).unwrap_or(text);
    // memcached accepts neither the URL-safe alphabet nor excess padding.
    if text.iter().any(|symbol| b"-_=".contains(symbol)) {
        return None;
    }
    from_base64(text).filter(|key| !key.is_empty())
}
