//! Records the writes that this node has forwarded, so that neither its replicas nor its clients' caches serve older
//! values.
//!
//! Writes are recorded when the primary's reply arrives, because a retried write can take effect long after it was
//! first sent. `session/replica_read.rs` and `zone.rs` check the records.

use super::{ForwardError, PendingReply};
use crate::node::Node;
use crate::route;
use crate::transaction::{self, with_args};
use dcache_commands::{self as command, Command, Routing, written_keys};
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_state::view::View;

/// Number of arguments of a [`PeerCommand::Block`] request that precede the client's command.
const BLOCK_HEADER_ARGS: usize = 4;

impl Node {
    /// Returns `false` if [`Node::note_remote_write`] has nothing to do for any command.
    #[inline]
    pub(crate) fn notes_remote_writes(&self) -> bool {
        self.replication().allows_replica_reads() || self.notifier().has_trackers()
    }

    /// Records that a command of the local client `by` may have written keys on other nodes. Call this before the client
    /// gets its reply.
    #[inline]
    pub(crate) fn note_remote_write(
        &self,
        view: &View,
        command: &'static Command,
        args: Args<'_>,
        database: u16,
        by: u64,
    ) {
        if self.replication().allows_replica_reads() && command.may_write() {
            self.replication().note_forwarded_write(&route::slots_of(view, command, args, database));
        }
        if self.notifier().has_trackers() && command.is_write() {
            let remote = written_keys(command, args).filter(|key| !view.is_mine(view.slot_in(database, key)));
            for key in remote {
                self.notifier().written_elsewhere(key, by);
            }
        }
    }
}

impl PendingReply {
    /// Records the keys that the request may have written. Failed sub-requests count too, because their outcome may be
    /// unknown.
    #[cold]
    pub(super) fn note_writes(&self, node: &Node, replies: &[Result<Vec<u8>, ForwardError>]) {
        // A script can write keys that it has not declared. Only scripts and rounds have an extended timeout.
        let has_script =
            self.job().is_some() || self.sub_requests.iter().any(|sub_request| !sub_request.extra_timeout.is_zero());
        let declares_keys = matches!(self.origin.command.routing, Routing::Split(_));
        if has_script
            && !declares_keys
            && let Some(underway) = &self.underway
        {
            underway.note_script(node.now());
        }
        let view = node.view();
        let is_rejected = |reply: &Result<Vec<u8>, ForwardError>| match reply {
            Ok(reply) => !has_script && (reply.starts_with(b"-ERR") || reply.starts_with(b"-WRONGTYPE")),
            Err(error) => *error == ForwardError::NotOwner,
        };

        let sent = self.sub_requests.iter().zip(replies).filter(|(_, reply)| !is_rejected(reply));
        let sent = sent.map(|(sub_request, _)| (sub_request.context.database, &sub_request.request));
        for (database, request) in
            sent.chain(self.job().map(|job| (job.request().context.database, &job.request().bytes)))
        {
            let note = |database, args: Args<'_>| {
                if let Some(command) = command::find(args) {
                    node.note_remote_write(&view, command, args, database, self.origin.context.client);
                }
            };
            with_args(request, |args| match args.get(0).and_then(PeerCommand::of) {
                Some(PeerCommand::Exec) => {
                    let _ = transaction::try_each(&view, database, transaction::parts_of(database, args).1, |queued| {
                        note(queued.database, queued.args);
                        Ok(())
                    });
                }
                Some(PeerCommand::Block) if node.replication().allows_replica_reads() => {
                    note(database, args.from(BLOCK_HEADER_ARGS))
                }
                Some(PeerCommand::Memcached) if node.replication().allows_replica_reads() => {
                    node.replication()
                        .note_forwarded_write(&[view.slot_in(0, args.get(1).unwrap_or_default()).number()]);
                }
                _ => note(database, args),
            });
        }
    }
}
