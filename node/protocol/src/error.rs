//! RESP error replies and their exact text.
//!
//! Client libraries match on this text, so every error that Redis also has uses Redis's wording (from its
//! `src/server.c` and `src/cluster.c`).

use crate::Slot;
use std::borrow::Cow;
use std::fmt;

/// The phrase by which an error promises that its request had no effect. See [`denies_running`].
pub const DID_NOT_RUN: &str = "did not run";

/// An error reply. `Display` produces the exact text on the wire, without the leading `-`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WireError {
    /// The key holds a value of another type.
    WrongType,
    /// The command's arguments have invalid syntax.
    Syntax,
    /// A value is not an integer or is out of range.
    NotInteger,
    /// A value is not a valid float.
    NotFloat,
    /// An increment or decrement would overflow.
    Overflow,
    /// An increment would produce NaN or infinity.
    NanOrInfinity,
    /// The command has the wrong number of arguments.
    WrongArity {
        /// The command's name.
        command: String,
    },
    /// The command does not exist.
    UnknownCommand {
        /// The name that the client sent.
        command: String,
        /// The first arguments, which are quoted in the message.
        args: Vec<String>,
    },
    /// The subcommand does not exist.
    UnknownSubcommand {
        /// The container command's name.
        command: String,
        /// The subcommand that the client sent.
        subcommand: String,
    },
    /// An expiry time is invalid.
    InvalidExpire {
        /// The command's name.
        command: &'static str,
    },
    /// The key does not exist.
    NoSuchKey,
    /// The write does not fit in memory.
    OutOfMemory,
    /// Like `OutOfMemory`, in a namespace that evicts only cached values.
    OnlyDataLeft,
    /// The reply would take too much of the node's memory.
    ReplyTooLarge,
    /// The client requested an unsupported RESP version.
    NoProto,
    /// The request's keys are in different slots.
    CrossSlot,
    /// A redirection to the node that serves the slot.
    Moved {
        /// The key's slot.
        slot: Slot,
        /// The address to redirect to, as `host:port`.
        address: String,
    },
    /// The slot's primary is down or not responding. The text says whether the request is known not to have run.
    ClusterDown {
        /// The text that follows `CLUSTERDOWN`.
        reason: String,
    },
    /// The request failed temporarily and may be retried.
    TryAgain {
        /// The text that follows `TRYAGAIN`.
        reason: String,
    },
    /// Fewer nodes are in sync than the namespace requires. The request did not run.
    TooFewReplicas,
    /// A change of the pins that would relocate the key is being checked. The request did not run.
    PinsChanging,
    /// The write log of a cluster member cannot be written. The request did not run.
    LogUnavailable {
        /// The error of the disk.
        reason: String,
    },
    /// This node is not currently serving the slot. The request did not run. It is retried internally, and this error
    /// never reaches a client.
    NotServing,
    /// The request requires a lease that this node does not currently hold. The request did not run and is retried for
    /// a limited time.
    NoLease,
    /// A write was forwarded to another node but got no reply, so its outcome is unknown.
    NotConfirmed {
        /// The reason why there is no reply.
        reason: String,
    },
    /// A Redis administration command that is a CLI command in dcache.
    UseVerb {
        /// The Redis command that the client sent.
        what: String,
        /// The dcache command line to use instead.
        verb: &'static str,
    },
    /// A string would exceed the maximum size.
    ValueTooLarge,
    /// A scan cursor is invalid.
    InvalidCursor,
    /// A database index is out of range.
    InvalidDatabase,
    /// Any other error. The text includes the leading error code.
    Other(String),
}

impl fmt::Display for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        use WireError::*;

        match self {
            WrongType => f.write_str("WRONGTYPE Operation against a key holding the wrong kind of value"),
            Syntax => f.write_str("ERR syntax error"),
            NotInteger => f.write_str("ERR value is not an integer or out of range"),
            NotFloat => f.write_str("ERR value is not a valid float"),
            Overflow => f.write_str("ERR increment or decrement would overflow"),
            NanOrInfinity => f.write_str("ERR increment would produce NaN or Infinity"),
            WrongArity { command } => write!(f, "ERR wrong number of arguments for '{command}' command"),
            UnknownCommand { command, args } => {
                write!(f, "ERR unknown command '{command}', with args beginning with: ")?;
                args.iter().try_for_each(|arg| write!(f, "'{arg}' "))
            }
            UnknownSubcommand { command, subcommand } => {
                write!(f, "ERR unknown subcommand '{subcommand}'. Try {command} HELP.")
            }
            InvalidExpire { command } => write!(f, "ERR invalid expire time in '{command}' command"),
            NoSuchKey => f.write_str("ERR no such key"),
            OutOfMemory => f.write_str("OOM command not allowed when used memory > 'maxmemory'."),
            ReplyTooLarge => f.write_str("ERR the reply is too large. Request less at once, or raise --memory"),
            OnlyDataLeft => write!(
                f,
                "{OutOfMemory} The policy volatile-cached (--evict cached) keeps data, and too few cached values are left. \
                 Delete keys, add memory, or allow any eviction with --evict all or maxmemory-policy allkeys-lru"
            ),
            NoProto => f.write_str("NOPROTO unsupported protocol version"),
            CrossSlot => f.write_str("CROSSSLOT Keys in request don't hash to the same slot"),
            Moved { slot, address } => write!(f, "MOVED {slot} {address}"),
            ClusterDown { reason } => write!(f, "CLUSTERDOWN {reason}"),
            TryAgain { reason } => write!(f, "TRYAGAIN {reason}"),
            PinsChanging => write!(f, "TRYAGAIN The pinning of this key is being changed: the request {DID_NOT_RUN}"),
            TooFewReplicas => f.write_str("NOREPLICAS Not enough good replicas to write."),
            LogUnavailable { reason } => write!(f, "MISCONF Errors writing to the write log: {reason}"),
            NotServing => write!(f, "TRYAGAIN Hash slot is changing hands: this node {DID_NOT_RUN} the request"),
            NoLease => write!(
                f,
                "CLUSTERDOWN Hash slot not served: this node lost contact with the cluster's majority and \
                 {DID_NOT_RUN} the request",
            ),
            NotConfirmed { reason } => write!(f, "TIMEOUT the write is not confirmed: {reason}"),
            UseVerb { what, verb } => write!(f, "ERR {what} is not available to clients in dcache; use: {verb}"),
            ValueTooLarge => f.write_str("ERR string exceeds maximum allowed size (proto-max-bulk-len)"),
            InvalidCursor => f.write_str("ERR invalid cursor"),
            InvalidDatabase => f.write_str("ERR DB index is out of range"),
            Other(text) => f.write_str(text),
        }
    }
}

impl std::error::Error for WireError {}

/// Returns whether an error reply promises that its request did not run. The reply may come from another node.
pub fn denies_running(text: &[u8]) -> bool {
    text.windows(DID_NOT_RUN.len()).any(|window| window == DID_NOT_RUN.as_bytes())
}

/// Returns the first word of an error reply, truncated to 32 bytes.
///
/// A script can reply with any text, and the result becomes a metric label. A word with characters other than ASCII
/// letters, digits, `_` and `-` is therefore reported as `ERR`.
pub fn error_kind(text: &[u8]) -> Cow<'_, str> {
    let text = text.strip_prefix(b"-").unwrap_or(text);
    let code = text.split(|b| matches!(b, b' ' | b'\r' | b'\n')).next().unwrap_or_default();
    let code = &code[..code.len().min(32)];
    let is_code = !code.is_empty() && code.iter().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'_' | b'-'));
    String::from_utf8_lossy(if is_code { code } else { b"ERR" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arbitrary_text_is_not_an_error_kind() {
        assert_eq!(error_kind(b"-MY_CODE details\r\n"), "MY_CODE");
        for reply in ["-ada@example.org is unknown", "-\x1b[31m", "-\u{202e}RRE", "-\r\n"] {
            assert_eq!(error_kind(reply.as_bytes()), "ERR", "{reply:?}");
        }
    }
}
