//! Records the writes that this node has forwarded, so that its replicas do not serve older values to its clients.
//!
//! Writes are recorded when the primary's reply arrives, because a retried write can take effect long after it was
//! first sent. `session/replica_read.rs` checks the records. Nothing here runs unless a namespace allows replica reads.

use super::{Fanout, FanoutPlan, own_request};
use crate::command::{self, Command};
use crate::node::Node;
use crate::{route, transaction};
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::slot_of;

/// Number of arguments of a [`PeerCommand::Block`] request that precede the client's command.
const BLOCK_HEADER_ARGS: usize = 4;

impl Fanout {
    /// Records the slots that the sub-requests may have written. Failed sub-requests count too, because their outcome
    /// may be unknown.
    pub(super) fn note_writes(&self, node: &Node) {
        // A script can write keys that it has not declared. Only scripts have an extended timeout.
        let has_script = matches!(self.plan, FanoutPlan::Script(_))
            || self.sub_requests.iter().any(|sub_request| !sub_request.extra_timeout.is_zero());
        if has_script && let Some(underway) = &self.underway {
            underway.note_script(node.now());
        }
        if !self.origin.command.may_write() {
            return;
        }
        let mut parser = Parser::new(Limits::default());
        for sub_request in self.sub_requests.iter().filter(|sub_request| !sub_request.request.is_empty()) {
            let note = |command: &'static Command, args: Args<'_>| {
                if command.may_write() {
                    node.note_forwarded_write(&route::slots_of(command, args, sub_request.database));
                }
            };
            let note_request = |args: Args<'_>| command::find(args).into_iter().for_each(|command| note(command, args));
            let args = own_request(&mut parser, &sub_request.request);
            match args.get(0).and_then(PeerCommand::of) {
                Some(PeerCommand::Exec) => transaction::parts_of(sub_request.database, args).1.for_each(|request| {
                    transaction::with_request(request, note);
                }),
                Some(PeerCommand::Block) => note_request(args.from(BLOCK_HEADER_ARGS)),
                Some(PeerCommand::Memcached) => {
                    node.note_forwarded_write(&[slot_of(args.get(1).unwrap_or_default()).number()]);
                }
                _ => note_request(args),
            }
        }
    }
}
