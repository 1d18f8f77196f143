//! Runs the remaining steps of an `EXEC` ([`crate::transaction::steps`]) in a session.

use super::Session;
use super::request::{Executed, Request};
use crate::node::Node;
use crate::session::batch::ParsedRequest;
use crate::transaction::steps::ExecStep;
use crate::transaction::{self};
use dcache_keyspace::KeyPlace;
use dcache_protocol::resp::reply::Reply;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::view::View;
use std::time::Duration;

impl Session {
    /// Runs the next step of an unfinished `EXEC`.
    #[cold]
    pub(super) fn resume_exec(&mut self, node: &Node, view: &View, out: &mut ReplyBuffer) -> Executed {
        let Some(rest) = &mut self.state.unfinished_exec else { return Executed::Queued };
        let replies = rest.replies;
        let request = match rest.next_step(self.state.context.version) {
            None => {
                self.state.unfinished_exec = None;
                if let Some(mode) = &mut self.state.tracking {
                    mode.caching = None;
                }
                // The next transaction of a pipeline would delay these again.
                self.client.pushes.take(self.state.context.version, super::OUTPUT_BYTES_MAX, out);
                return Executed::Queued;
            }
            Some(ExecStep::Replied(reply)) => {
                if !replies.is_silent() {
                    out.append_reply(&reply);
                }
                return Executed::Queued;
            }
            Some(ExecStep::InvalidateCache) => {
                node.notifier().invalidate_cache_of(self.client.id);
                return Executed::Queued;
            }
            Some(ExecStep::Run(request)) => request,
        };

        let after = std::mem::replace(&mut self.state.replies, replies);
        let executed = self.run_queued(node, view, &request, out);
        self.state.replies = after;

        if let (Executed::NotServing(_) | Executed::Waiting, Some(rest)) = (&executed, &mut self.state.unfinished_exec)
        {
            rest.put_back(ExecStep::Run(request));
        }
        executed
    }

    /// Runs one of a transaction's requests on its own.
    fn run_queued(&mut self, node: &Node, view: &View, queued: &[u8], out: &mut ReplyBuffer) -> Executed {
        let stats = node.stats().worker(self.worker);
        let listener_kind = self.listener_kind;
        let worker = self.worker;
        let database = self.state.context.database;
        let state = &mut self.state;

        // Commands in a transaction never block.
        state.may_wait = false;
        let ran = transaction::with_request(queued, |command, args| {
            let place = command.first_key(args).map(|key| KeyPlace::new(node.engine(), view.pins(), database, key));
            let parsed = ParsedRequest::apart(command, place);
            let started = node.now();
            let now_ms = node.unix_ms();
            let queue = Duration::ZERO;
            let parsed = &parsed;
            let request = Request { node, view, stats, listener_kind, worker, args, parsed, started, queue, now_ms };
            if state.has_open_requests() && request.is_out_of_order(state) {
                return Executed::Waiting;
            }

            let since = *self.paused_since.get_or_insert(started);
            match request.execute(state, out) {
                Executed::NotServing(why)
                    if started.saturating_sub(since) >= self.node.failure_timeout().gateway_retry() =>
                {
                    request.give_up(&why, state, out);
                    self.paused_since = None;
                    Executed::Refused
                }
                Executed::NotServing(why) => Executed::NotServing(why),
                executed => {
                    self.paused_since = None;
                    if let Executed::Replied { command, outcome } | Executed::Traced { command, outcome, .. } = executed
                    {
                        stats.record(usize::from(command.id), node.now().saturating_sub(started), outcome, 1);
                    }
                    executed
                }
            }
        });
        self.state.may_wait = true;

        ran.unwrap_or_else(|| {
            Reply::new(out, self.state.context.version).error(&transaction::NOT_A_REQUEST);
            Executed::Refused
        })
    }
}
