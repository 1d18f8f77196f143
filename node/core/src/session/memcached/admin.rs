//! Server commands of the memcached protocol. A feature that dcache lacks is refused with the error that memcached
//! gives when that feature is disabled.

use super::{RequestOutcome, Session};
use crate::gateway::{self, PendingReply};
use crate::job::{EncodedRequest, Job};
use crate::memcached::dump::Dump;
use crate::memcached::{BAD_EXPIRY, BAD_FORMAT, RELATIVE_SECONDS_MAX, error_line, number_of, stats};
use crate::node::Node;
use dcache_commands as command;
use dcache_keyspace::number::parse_integer;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use dcache_state::monitoring::memcached::MemcachedCounter;
use dcache_state::view::View;
use std::time::Duration;

/// Maximum number of slab classes in memcached. dcache reports a single class, number 1.
const CLASSES_MAX: u64 = 64;

/// Range of memory limits that `cache_memlimit` accepts, in MiB.
const MEMORY_MIB: std::ops::RangeInclusive<u64> = 8..=1_000_000_000;

impl Session {
    #[allow(clippy::too_many_arguments)]
    pub(super) fn administer(
        &mut self,
        node: &Node,
        view: &View,
        verb: &[u8],
        rest: &[&[u8]],
        begun: Duration,
        is_silent: bool,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        // Close on an HTTP request, which a web page could make a browser send to this port.
        if rest.last().is_some_and(|arg| arg.starts_with(b"HTTP/")) {
            return RequestOutcome::Close;
        }
        if let Some(denial) = self.deny_server_command(node, view, verb, rest) {
            out.extend_from_slice(denial.as_bytes());
            return RequestOutcome::Done;
        }
        let stats = &node.memcached;
        let reply: std::borrow::Cow<'_, str> = match (verb, rest) {
            (b"flush_all", [] | [_] | [_, _]) => {
                return self.flush_all(node, view, rest.first(), begun, is_silent, out);
            }
            (b"cache_memlimit", [mib, ..]) => match number_of(mib) {
                None => "ERROR\r\n".into(),
                Some(mib) if mib < *MEMORY_MIB.start() => {
                    "MEMLIMIT_TOO_SMALL cannot set maxbytes to less than 8m\r\n".into()
                }
                Some(mib) if mib > *MEMORY_MIB.end() => {
                    "MEMLIMIT_ADJUST_FAILED input value is megabytes not bytes\r\n".into()
                }
                Some(mib) => return RequestOutcome::Forward(self.limit_memory(node, view, mib, begun, is_silent)),
            },
            (b"verbosity", []) if !is_silent => "ERROR\r\n".into(),
            (b"verbosity", [level, ..]) if number_of(level).is_none() => BAD_FORMAT.into(),
            (b"verbosity", _) => "OK\r\n".into(),
            (b"shutdown", _) => "ERROR: shutdown not enabled\r\n".into(),
            (b"watch", _) => "CLIENT_ERROR watch commands not allowed\r\n".into(),
            (b"stats", []) => stats::general(node, view).into(),
            (b"stats", [b"reset", ..]) => {
                stats::reset(node);
                "RESET\r\n".into()
            }
            (b"stats", [b"settings", ..]) => stats::settings(node, view, &self.client.local).into(),
            (b"stats", [b"items", ..]) => stats::by_class(node, view).into(),
            (b"stats", [b"slabs", ..]) => stats::slabs(node, view).into(),
            (b"stats", [b"sizes", ..]) => stats::sizes().into(),
            (b"stats", [b"conns", ..]) => stats::connections(node).into(),
            (b"stats", [b"detail", what @ ..]) => match what.first().copied().unwrap_or_default() {
                on @ (b"on" | b"off") => {
                    stats.set_details(on == b"on");
                    "OK\r\n".into()
                }
                b"dump" => {
                    out.extend(stats.details());
                    "END\r\n".into()
                }
                _ => "CLIENT_ERROR usage: stats detail on|off|dump\r\n".into(),
            },
            (b"stats", [b"cachedump", class, limit, ..]) => match (number_of(class), number_of(limit)) {
                (Some(CLASSES_MAX..), _) => "CLIENT_ERROR Illegal slab id\r\n".into(),
                (Some(1), Some(limit)) => {
                    self.reading.dump = Some(Dump::cached(usize::try_from(limit).unwrap_or(usize::MAX)));
                    "".into()
                }
                (Some(_), Some(_)) => "END\r\n".into(),
                _ => BAD_FORMAT.into(),
            },
            (b"stats", [b"cachedump", ..]) => "CLIENT_ERROR bad command line\r\n".into(),
            (b"lru_crawler", [b"metadump", classes]) => {
                match classes.iter().all(u8::is_ascii_digit) && *classes != b"1" {
                    true => "BADCLASS invalid class id\r\n".into(),
                    false => {
                        self.reading.dump = Some(Dump::meta());
                        "".into()
                    }
                }
            }
            // Expired keys are already removed promptly in the background, so there is no crawler to start.
            (b"lru_crawler", [b"crawl", _] | [b"enable"]) => "OK\r\n".into(),
            (b"lru_crawler", [b"disable"]) => "ERROR failed to stop lru crawler thread\r\n".into(),
            (b"slabs", [b"automove", b"0", ..]) => "OK\r\n".into(),
            (b"slabs", [b"automove", level, ..]) if number_of(level).is_none() => BAD_FORMAT.into(),
            (b"slabs", [b"automove", _, ..] | [b"reassign", _, _]) => {
                "CLIENT_ERROR slab reassignment disabled\r\n".into()
            }
            _ => "ERROR\r\n".into(),
        };
        if !is_silent {
            out.extend_from_slice(reply.as_bytes());
        }
        RequestOutcome::Done
    }

    /// Handles `flush_all`, immediately or after a delay in seconds. A large delay is a Unix timestamp.
    fn flush_all(
        &self,
        node: &Node,
        view: &View,
        delay: Option<&&[u8]>,
        begun: Duration,
        is_silent: bool,
        out: &mut Vec<u8>,
    ) -> RequestOutcome {
        let mut write_line = |text: &str| {
            if !is_silent {
                out.extend_from_slice(text.as_bytes());
            }
            RequestOutcome::Done
        };
        let seconds = match delay.map(|delay| parse_integer(delay)) {
            None => 0,
            Some(None) => return write_line(BAD_EXPIRY),
            Some(Some(seconds)) if seconds > RELATIVE_SECONDS_MAX => seconds - (node.wall_ms() / 1000) as i64,
            Some(Some(seconds)) => seconds,
        };
        if let Ok(seconds @ 1..) = u64::try_from(seconds) {
            node.memcached.count(MemcachedCounter::FlushCommands);
            node.delayed_flush.set(begun + Duration::from_secs(seconds));
            return write_line("OK\r\n");
        }
        let row = command::lookup(b"flushdb").expect("FLUSHDB is a command");
        let Some(_admitted) = node.enter_all(self.worker) else {
            return RequestOutcome::NotServing(node.scripts.busy_error());
        };
        match gateway::flush(node, self.origin(row, view, begun, is_silent)) {
            Err(why @ (WireError::NotServing | WireError::NoLease)) => RequestOutcome::NotServing(why),
            Err(error) => write_line(&error_line(&error)),
            Ok(pending_reply) => {
                node.memcached.count(MemcachedCounter::FlushCommands);
                node.delayed_flush.cancel();
                pending_reply.map_or_else(|| write_line("OK\r\n"), RequestOutcome::Forward)
            }
        }
    }

    /// Handles `cache_memlimit` as `CONFIG SET maxmemory`, which is committed to the cluster metadata.
    fn limit_memory(&self, node: &Node, view: &View, mib: u64, begun: Duration, is_silent: bool) -> PendingReply {
        let mut bytes = Vec::new();
        encode_request(&["CONFIG", "SET", "maxmemory", &format!("{mib}mb")], &mut bytes);
        let mut parser = Parser::new(Limits::default());
        let progress = parser.parse(&bytes);
        assert!(
            matches!(progress, Ok(Progress::Request { .. })),
            "a request encoded by this node is complete and valid"
        );
        let args = parser.args(&bytes);
        let row = command::find(args).expect("CONFIG SET is a command");
        let request = EncodedRequest::new(self.state.context, bytes.clone());
        PendingReply::script(self.origin(row, view, begun, is_silent), Job::of(node, view, request, row, args), true)
    }
}
