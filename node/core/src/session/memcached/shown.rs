//! Reports memcached requests in traces, the slow log and the error table, as the equivalent Redis commands.

use super::Session;
use crate::node::{Finished, Node};
use dcache_commands::find;
use dcache_protocol::resp::parse::{Limits, Parser, Progress};
use dcache_protocol::resp::value::encode_request;
use dcache_state::monitoring::stages::Stages;

/// A request that completed on this node.
pub(super) struct CompletedRequest<'r> {
    pub verb: &'r [u8],
    pub keys: &'r [&'r [u8]],
    pub data: Option<&'r [u8]>,
    pub stages: Stages,
}

impl Session {
    #[cold]
    pub(super) fn show(&self, node: &Node, completed: &CompletedRequest<'_>) {
        let (name, more): (&[u8], Option<&[u8]>) = match completed.verb {
            b"get" | b"gets" | b"mg" if completed.keys.len() > 1 => (b"MGET", None),
            b"get" | b"gets" | b"mg" | b"me" => (b"GET", None),
            b"delete" | b"md" => (b"DEL", None),
            b"incr" | b"decr" | b"ma" => (b"INCRBY", Some(b"")),
            b"touch" | b"gat" | b"gats" => (b"EXPIRE", Some(b"")),
            _ => (b"SET", Some(completed.data.unwrap_or_default())),
        };
        let keys = if name == b"MGET" { completed.keys } else { &completed.keys[..completed.keys.len().min(1)] };
        let argv: Vec<&[u8]> = std::iter::once(name).chain(keys.iter().copied()).chain(more).collect();

        let mut request = Vec::new();
        let mut parser = Parser::new(Limits::default());
        encode_request(&argv, &mut request);
        let Ok(Progress::Request { .. }) = parser.parse(&request) else { return };
        let args = parser.args(&request);
        let Some(command) = find(args) else { return };
        node.finish(Finished::new(Some(&self.client), command, args, completed.stages));
    }

    /// Records `reply` in the error statistics if it is an error.
    pub(super) fn note_error(&self, node: &Node, reply: &[u8]) {
        let is_error = matches!(reply.first(), Some(b'C' | b'E' | b'S'))
            && [&b"CLIENT_ERROR "[..], b"SERVER_ERROR ", b"ERROR\r"].iter().any(|word| reply.starts_with(word));
        if is_error {
            node.record_error(self.worker, reply, None, Some(&self.client));
        }
    }
}
