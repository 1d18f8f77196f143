//! The replica's side of a zone read: runs it if the replica is fresh enough, and refuses it otherwise.

use super::runs_on_replicas;
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, Invocation, RunMode};
use crate::memcached;
use crate::node::Node;
use crate::round::tasks::RoundContext;
use crate::transaction::with_args;
use dcache_commands::{self as command, keys_of};
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use std::time::Duration;

impl Node {
    /// Runs a read on this node's replicas. Returns `false`, and appends nothing, if one of them may lag by more than
    /// `max_lag` or hold a part of a transaction, or if the read fails.
    pub(crate) fn read_replicas(
        &self,
        read: &Invocation<'_>,
        max_lag: Duration,
        state: &mut ClientState,
        out: &mut ReplyBuffer,
    ) -> bool {
        let Invocation { site: CallSite { view, worker, .. }, command, args, database, .. } = *read;
        let now = self.now();
        let start = out.len();
        let partition_of = |key| view.partition_of(view.slot_in(database, key));
        let is_fresh = |key| {
            self.replication().reads_in_zone(view.namespace_of(database, key))
                && self.replicator().is_fresh(partition_of(key), max_lag, now)
        };
        let may_serve = || keys_of(command, args).all(is_fresh);
        // Versions only increase, so their sum changes with any of them.
        let version = || -> Option<u64> {
            keys_of(command, args).map(|key| self.replication().replica_version(partition_of(key))).sum()
        };

        let before = version();
        if !may_serve() || before.is_none() {
            return false;
        }

        // Check again afterwards, because the replica may have been changed or cleared during the read.
        let is_valid = || may_serve() && version() == before && self.replication().is_numbered_as(view);
        if read.run(state, out).is_ok() && is_valid() {
            self.stats().worker(worker).replica_reads.add(1);
            return true;
        }
        out.truncate(start);
        false
    }
}

/// Handles a [`PeerCommand::ReplicaRead`].
#[inline(never)]
pub fn respond(
    cx: &RoundContext<'_>,
    args: Args<'_>,
    state: &mut ClientState,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    let micros = args.get(1).and_then(memcached::number_of);
    let (micros, request) = micros.zip(args.get(2)).ok_or(WireError::Syntax)?;
    let has_run = with_args(request, |args| run(cx, args, Duration::from_micros(micros), state, out));
    if has_run == Some(true) { Ok(()) } else { Err(WireError::NotServing) }
}

/// Like [`Node::read_replicas`], for the arguments of a sub-request.
pub(super) fn run(
    cx: &RoundContext<'_>,
    args: Args<'_>,
    max_lag: Duration,
    state: &mut ClientState,
    out: &mut ReplyBuffer,
) -> bool {
    let command = match args.get(0).and_then(PeerCommand::of) {
        Some(PeerCommand::Memcached) => args.get(2).map(|verb| memcached::row_of(verb, args.iter().skip(3))),
        _ => command::find(args),
    };
    let Some(command) = command.filter(|command| runs_on_replicas(command)) else { return false };
    let site = cx.call_site(cx.node.time.entry_ms(cx.now));
    let read = site.invocation(command, args, state.context.database, RunMode::Unowned);
    cx.node.read_replicas(&read, max_lag, state, out)
}
