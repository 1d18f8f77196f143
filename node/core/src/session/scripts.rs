//! Runs short scripts within their client's batch, and writes their replies in place.
//!
//! Only a script that must wait, or restart on a script thread, becomes a [`PendingReply`].

use super::plain::Common;
use super::request::Request;
use super::span::Span;
use super::{Replies, Session};
use crate::gateway::PendingReply;
use crate::job::Job;
use crate::route::{self, Route};
use dcache_commands::{Command, Routing};
use dcache_protocol::resp::parse::Args;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::AccessChecks;
use dcache_state::monitoring::stats::CommandOutcome;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// A client's script that this node will run.
pub(super) struct LocalScript {
    pub command: &'static Command,
    pub job: Arc<Job>,
}

impl Session {
    /// Returns the current request as a job, if it is a local script from an authorized client in no special mode.
    pub(super) fn local_script(&mut self, common: &Common<'_>, span: &Span<'_>, input: &[u8]) -> Option<LocalScript> {
        let Common { node, view, stats, .. } = *common;
        let state = &mut self.state;
        let (parsed, args, bytes) = self.batch.remaining(input).next()?;
        let command = parsed.command.filter(|command| command.routing == Routing::Script)?;

        let listener_kind = self.listener_kind;
        let worker = self.worker;
        let started = span.since;
        let queue = span.queue;
        let now_ms = span.now_ms();
        let request = Request { node, view, stats, listener_kind, worker, args, parsed, started, queue, now_ms };
        let target = (state.context.database, request.place(command, state).map(|place| place.slot));

        let is_usual = !state.is_special
            && state.replies == Replies::All
            && !state.has_open_requests()
            && !parsed.is_renamed
            && (matches!(state.access.limits, AccessChecks::None) || !request.is_refused(state));
        if !is_usual || !matches!(route::route(view, listener_kind, command, args, target, started), Ok(Route::Local)) {
            return None;
        }

        self.client.command.store(u32::from(command.id) + 1, Relaxed);
        state.note_writes(node, view, command, args, target);
        let job = Job::at(started, node, view, request.encoded_request(bytes.to_vec(), state), command, args);
        Some(LocalScript { command, job })
    }

    /// Consumes the current request and writes the script's reply. If there is none yet, returns the pending reply that
    /// waits for it.
    pub(super) fn finish_script(
        &self,
        common: &Common<'_>,
        span: &mut Span<'_>,
        (LocalScript { command, job }, reply): (LocalScript, Option<ReplyBuffer>),
        (input, consumed): (&[u8], &mut usize),
        out: &mut ReplyBuffer,
    ) -> Option<Box<PendingReply>> {
        let state = &self.state;
        let started = span.since;

        let (parsed, args) = self.batch.request(&input[*consumed..]);
        let at = *consumed..*consumed + parsed.bytes();
        *consumed = at.end;

        let Some(reply) = reply else {
            let origin = Request { started, ..self.request_of(common, parsed, args) }.origin(command, state);
            let has_started = job.has_started();
            let pending_reply =
                Box::new(PendingReply::script(origin, job, command.first_key(args).is_none())).followed(&state.order);
            // A job that restarts has left the queue of its slot, so later scripts could overtake it.
            if has_started {
                pending_reply.hold_back_later_requests();
            }
            return Some(pending_reply);
        };

        let start = out.checkpoint();
        out.extend_from_slice(&reply.bytes);
        out.hold_until(start.offset, reply.commit_waits);
        if command.hangs_up_if_unknown() && !state.is_own {
            out.hang_up_if_unconfirmed(start);
        }

        span.after(command, CommandOutcome::Replied, at, out.commit_waits.len());
        job.note_run(span.since.saturating_sub(started));
        self.observe(common, parsed, args, &reply.bytes);
        self.note_script_writes(common, command, args, span.since);
        None
    }

    /// Records that a script has ended at `now`, so that the client reads its writes even from a replica.
    #[inline]
    pub(super) fn note_script_writes(
        &self,
        common: &Common<'_>,
        command: &'static Command,
        args: Args<'_>,
        now: Duration,
    ) {
        let Common { node, view, .. } = *common;
        let state = &self.state;
        if !node.replication().allows_replica_reads() || command.is_read() {
            return;
        }

        if let Some(order) = &state.order {
            order.note_script(now);
        }
        node.note_remote_write(view, command, args, state.context.database, state.context.client);
    }
}
