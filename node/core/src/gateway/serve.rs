//! Execution of forwarded requests and local fragments. Except for replica reads, a request runs only if this node
//! owns all of its keys.

use super::admit::admit_and_serve;
use super::{apply_barrier, blocking, replica_wait, scripts, watched, zone};
use crate::handlers::ClientState;
use crate::handlers::run::{CallSite, RunMode};
use crate::job::Job;
use crate::node::Node;
use crate::round::scripts::ScriptRunner;
use crate::round::tasks::RoundContext;
use crate::script::LuaVm;
use crate::transaction::{LocalTransaction, with_args};
use crate::{memcached, route, transaction};
use dcache_commands::{self as command, Command};
use dcache_keyspace::KeyPlace;
use dcache_protocol::error::WireError;
use dcache_protocol::namespace::{DATABASES, Pins};
use dcache_protocol::peer::{DataHeader, DataStatus, PeerCommand, RequestContext};
use dcache_protocol::resp::parse::{Args, Limits, Parser};
use dcache_protocol::resp::reply::Reply;
use dcache_replication::commit::message::Message;
use dcache_replication::commit_wait::CommitWait;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::View;
use std::cell::RefCell;
use std::sync::Arc;

/// Maximum key length for prefetching. Hashing a longer first argument, such as a script's source, costs more than the
/// prefetch saves.
const PREFETCHED_KEY_BYTES_MAX: usize = 256;

/// The result of [`Node::serve_peer`].
#[derive(Debug)]
pub enum Served {
    /// The request was handled immediately, with this status.
    Now(DataStatus),
    /// The request was deferred. Pass the job to [`Node::submit`], then get its outcome from
    /// [`Node::settled`].
    Later(Arc<Job>),
}

impl Node {
    /// Prefetches the keys of forwarded requests that are about to run. The first argument is assumed to be the key; a
    /// wrong guess only wastes the prefetch.
    pub fn prefetch_for_peer<'a>(&self, requests: impl Iterator<Item = (u16, &'a [u8])>) {
        let places = requests.filter(|(_, request)| !Message::is_one(request)).filter_map(|(database, request)| {
            with_args(request, |args| {
                let key = args.get(1).filter(|key| key.len() <= PREFETCHED_KEY_BYTES_MAX)?;
                let place = KeyPlace::new(self.engine(), &Pins::NONE, database, key);
                Some((place.slot.number(), place.hash))
            })?
        });
        self.engine().prefetch(&places.collect::<Vec<_>>());
    }

    /// Runs a forwarded request and appends its RESP reply to `out`. Appends nothing if this node does not own the keys
    /// or the request is deferred.
    pub fn serve_peer(
        &self,
        worker: usize,
        header: DataHeader,
        request: &[u8],
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Served {
        self.serve_peer_with(worker, None, header, request, out, commit_waits)
    }

    /// Like [`Node::serve_peer`], but runs the scripts of pipelines on the worker's `machine` instead of refusing them.
    pub fn serve_peer_with(
        &self,
        worker: usize,
        machine: Option<&RefCell<LuaVm>>,
        header: DataHeader,
        request: &[u8],
        out: &mut Vec<u8>,
        commit_waits: &mut Vec<CommitWait>,
    ) -> Served {
        self.mark_active();
        let view = self.view_of_worker(worker);
        let scripts = machine.map(|machine| machine as &dyn ScriptRunner);
        let cx = RoundContext { scripts, ..RoundContext::new(self, &view, worker) };

        self.check_lease(cx.now);
        ReplyBuffer::with_parts(out, commit_waits, |out| admit_and_serve(&cx, (header, false), request, out))
    }
}

/// Runs a forwarded request or a local fragment that has been admitted, and appends its reply and commit waits. Runs
/// nothing unless this node owns all of the keys.
pub(crate) fn serve(
    node: &Node,
    view: &View,
    worker: usize,
    header: DataHeader,
    request: &[u8],
    out: &mut ReplyBuffer,
) -> DataStatus {
    let status = with_forwarded(header, request, out, |args, out| dispatch(node, view, worker, header, args, out));
    status.unwrap_or(DataStatus::Replied)
}

/// Calls `run` with the arguments of a forwarded request. If it is malformed, appends an error and returns `None`.
pub(super) fn with_forwarded<T>(
    header: DataHeader,
    request: &[u8],
    out: &mut ReplyBuffer,
    run: impl FnOnce(Args<'_>, &mut ReplyBuffer) -> T,
) -> Option<T> {
    let result = with_args(request, |args| run(args, out));
    if result.is_none() {
        let mut reply = Reply::new(out, header.context.version);
        match Parser::new(Limits::default()).parse(request) {
            Err(error) => reply.error(&format_args!("ERR {error}")),
            Ok(_) => reply.error(&"ERR Protocol error: a forwarded frame must contain exactly one request"),
        }
    }
    result
}

/// Like [`serve`], for a request that has been parsed.
pub(super) fn dispatch(
    node: &Node,
    view: &View,
    worker: usize,
    header: DataHeader,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DataStatus {
    let RequestContext { database, version, .. } = header.context;
    if view.database(database % DATABASES) != database {
        // The database has been pinned or unpinned, and one of the two nodes has not learned of it yet.
        return DataStatus::NotOwner;
    }
    if view.epoch().0 < header.epoch {
        return DataStatus::NotOwner;
    }

    let Some(mut state) = ClientState::for_peer(header.context, view) else { return DataStatus::NotOwner };
    let start = out.checkpoint();
    let Some(result) = run_handler(node, view, worker, header, args, &mut state, out) else {
        return DataStatus::NotOwner;
    };
    node.wake_blocked(view, worker, &mut state.ready);

    match result {
        Ok(()) => {}
        Err(WireError::NotServing | WireError::NoLease) => {
            out.rollback(start);
            return DataStatus::NotOwner;
        }
        Err(error) => {
            out.truncate(start.offset);
            Reply::new(out, version).error(&error);
        }
    }
    DataStatus::Replied
}

/// Runs the handler of a forwarded request. Returns `None`, and runs nothing, if this node does not own the keys.
#[inline(always)]
fn run_handler(
    node: &Node,
    view: &View,
    worker: usize,
    header: DataHeader,
    args: Args<'_>,
    state: &mut ClientState,
    out: &mut ReplyBuffer,
) -> Option<Result<(), WireError>> {
    let RequestContext { database, version, .. } = header.context;

    let result = match args.get(0).and_then(PeerCommand::of) {
        Some(PeerCommand::ReplicaAcks) => replica_wait::respond(node, version, args, out),
        Some(PeerCommand::ReplicaRead) => {
            zone::replica::respond(&RoundContext::new(node, view, worker), args, state, out)
        }
        Some(PeerCommand::SyncLog) => replica_wait::respond_when_synced(node, view, header.context, out),
        Some(PeerCommand::Acts) => apply_barrier::respond(node, version, args, out),
        Some(PeerCommand::Script) => scripts::respond(node, version, args, out),
        Some(PeerCommand::Room) => node.respond_with_room(view, version, args, out),
        Some(PeerCommand::Watch) => {
            let number = watched::respond(node, view, database, args)?;
            Reply::new(out, version).simple(&number);
            Ok(())
        }
        Some(PeerCommand::Exec) => serve_transaction(node, view, worker, args, state, out),
        Some(PeerCommand::Invalidate) => node.invalidator().handle_invalidate(view, version, args, out),
        Some(PeerCommand::ListInvalidations) => {
            node.invalidator().write_invalidations(version, out);
            Ok(())
        }
        Some(PeerCommand::InvalidateVia) => node.invalidator().handle_invalidate_via(version, args, out),
        Some(PeerCommand::PubSub) => {
            let result = node.notifier().handle_pubsub(version, args, out);
            // The message may have withdrawn waiters for which keys are held.
            node.serve_scheduled(worker);
            result
        }
        Some(PeerCommand::Block | PeerCommand::Poll) => {
            blocking::handle_block(node, view, worker, header.context, args, out)
        }
        Some(PeerCommand::Memcached) if args.len() >= 3 => {
            let command = memcached::row_of(&args[2], args.iter().skip(3));
            if !route::is_all_mine(view, command, args, database) {
                return None;
            }

            let invocation =
                CallSite::for_peer(node, view, worker).invocation(command, args, database, RunMode::Standalone);
            match invocation.run(state, out) {
                // The gateway passes the reply on as it is, so it must be in the client's protocol.
                Err(error) if !matches!(error, WireError::NotServing | WireError::NoLease) => {
                    out.extend_from_slice(memcached::error_line(&error).as_bytes());
                    Ok(())
                }
                result => result,
            }
        }
        Some(PeerCommand::Memcached) | None => match command::resolve(args) {
            Ok(command) if !route::is_all_mine(view, command, args, database) => return None,
            Ok(_) if view.has_changed_since(header.epoch) => return None,
            Ok(command) => check_forwardable(command).and_then(|()| {
                CallSite::for_peer(node, view, worker)
                    .invocation(command, args, database, RunMode::Standalone)
                    .run(state, out)
            }),
            Err(error) => Err(error),
        },
    };

    Some(result)
}

/// Runs a forwarded transaction. Runs none of it if this node does not own all of the keys.
fn serve_transaction(
    node: &Node,
    view: &View,
    worker: usize,
    args: Args<'_>,
    state: &mut ClientState,
    out: &mut ReplyBuffer,
) -> Result<(), WireError> {
    let (watched, requests) = transaction::parts_of(state.context.database, args);
    let together = LocalTransaction {
        node,
        view,
        worker,
        version: state.context.version,
        database: state.context.database,
        client: None,
        watched: watched.collect(),
        requests: requests.collect(),
    };
    together.run(out, &mut |queued, out| {
        check_forwardable(queued.command)?;
        let site = CallSite::for_peer(node, view, worker);
        let ran =
            site.invocation(queued.command, queued.args, state.context.database, RunMode::Admitted).run(state, out);
        // Blocking commands do not block in a transaction.
        state.waits_for = None;
        ran
    })
}

/// Fails if the command needs its client's session.
#[inline]
fn check_forwardable(command: &Command) -> Result<(), WireError> {
    use command::Routing::{Broadcast, Local, Proposed, WaitForReplicas};

    if matches!(command.routing, Local | WaitForReplicas | Broadcast | Proposed) {
        let text = format!("ERR '{}' runs on the node that receives it and cannot be forwarded", command.name);
        return Err(WireError::Other(text));
    }
    Ok(())
}
