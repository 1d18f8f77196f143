//! Estimates the size of replies before their requests run.
//!
//! While a node's buffers are full, this decides which clients must wait. It is not used otherwise.

use super::{OUTPUT_BYTES_MAX, Session};
use dcache_commands::{Categories, Command, Flags, InternalFlags, Routing, keys_of};
use dcache_engine::Kind;
use dcache_protocol::resp::parse::{Args, Limits, Parser, Progress};
use dcache_state::clients::listener_kind::ListenerKind;
use dcache_state::view::View;

/// Size above which a request or reply counts as large and may have to wait for buffer space.
pub const LARGE_BYTES: usize = 256 << 10;

/// Size above which a reply is unlikely to fit in a socket, so that a client which does not read keeps it buffered.
const HUGE_BYTES: usize = 2 << 20;

/// Maximum number of requests that one estimate looks at.
const REQUESTS_MAX: usize = 32;

/// The expected size of a reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReplySize {
    /// At most [`LARGE_BYTES`], or about as large as the request.
    Small,
    /// The size depends on another node, a script or a transaction.
    Unknown,
    /// The request reads more than [`LARGE_BYTES`] of local values.
    Large,
    /// The request reads more than `HUGE_BYTES` of local values.
    Huge,
}

impl Session {
    /// Returns the size of the largest reply that [`Session::advance`] is expected to write for `input`.
    #[cold]
    pub fn expected_reply(&self, input: &[u8]) -> ReplySize {
        if self.listener_kind == ListenerKind::Memcached {
            return ReplySize::Unknown;
        }

        let view = self.node.view();
        let mut parser = Parser::new(Limits::default());
        let mut rest = &input[..input.len().min(OUTPUT_BYTES_MAX)];
        let mut largest = ReplySize::Small;

        for _ in 0..REQUESTS_MAX {
            let Ok(Progress::Request { consumed }) = parser.parse(rest) else { break };
            let args = parser.args(rest);
            if let Some(command) = self.node.config.renames.find(args) {
                largest = largest.max(self.expected_reply_to(&view, command, args));
            }
            if largest >= ReplySize::Large {
                break;
            }
            rest = &rest[consumed..];
        }

        if rest.is_empty() { largest } else { largest.max(ReplySize::Unknown) }
    }

    fn expected_reply_to(&self, view: &View, command: &'static Command, args: Args<'_>) -> ReplySize {
        let runs_others = command.routing == Routing::Script || command.internal_flags.has(InternalFlags::EXEC);
        if runs_others || matches!(command.routing, Routing::Everywhere(_)) {
            return ReplySize::Unknown;
        }
        if command.is_absolute(args) || (command.groups.has(Categories::KEYSPACE) && command.name != "dump") {
            return ReplySize::Small;
        }

        let database = self.state.context.database;
        let mut size = ReplySize::Small;
        let mut total = 0;

        for key in keys_of(command, args) {
            let slot = view.slot_in(database, key);
            if !view.is_mine(slot) {
                size = ReplySize::Unknown;
                continue;
            }

            let now_ms = self.node.unix_ms();
            let mut guard = self.node.engine().lock(slot.number());
            if guard.is_expiry_deferred(database, key, now_ms) {
                continue;
            }

            let Some(entry) = guard.peek_held(database, key, now_ms) else { continue };
            let (kind, bytes) = entry.kind_and_bytes();

            // Writes and fast commands usually return few elements of a collection.
            if command.is_read() && (kind == Kind::String || !command.flags.has(Flags::FAST)) {
                total += bytes as usize;
            } else if bytes as usize > LARGE_BYTES {
                size = ReplySize::Unknown;
            }
        }

        match total {
            _ if total > HUGE_BYTES => ReplySize::Huge,
            _ if total > LARGE_BYTES => ReplySize::Large,
            _ => size,
        }
    }
}
