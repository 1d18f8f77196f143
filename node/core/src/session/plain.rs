//! Fast path for plain requests: single-key commands on a local slot, from an authorized client in no special mode.
//!
//! Most requests are plain, and they tend to arrive in runs of the same command, so the common checks are done once per
//! run. All other requests take the general path (`request.rs`), as does the rest of a run once anything unusual
//! happens.

use super::request::{Executed, Request};
use super::span::Span;
use super::{OUTPUT_BYTES_MAX, Replies, Session};
use crate::handlers::CommandContext;
use crate::handlers::run::RunMode;
use crate::node::Node;
use crate::session::batch::ParsedRequest;
use dcache_commands::{Command, Dispatch};
use dcache_protocol::resp::reply::Reply;
use dcache_replication::reply_buffer::ReplyBuffer;
use dcache_state::access::AccessChecks;
use dcache_state::access::permissions::Scope;
use dcache_state::monitoring::slow::Bounds;
use dcache_state::monitoring::stats::{CommandOutcome, WorkerStats};
use dcache_state::monitoring::usage::sampler::WorkerSampler;
use dcache_state::view::View;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

/// Context shared by all requests in a batch.
#[derive(Clone, Copy)]
pub(super) struct Common<'a> {
    pub node: &'a Node,
    pub view: &'a View,
    pub stats: &'a WorkerStats,
    pub sampler: &'a WorkerSampler,
    pub bounds: Bounds,
}

/// Returns whether a request runs `command` on a key of this node.
#[inline(always)]
fn is_local_call(parsed: &ParsedRequest, command: &Command, view: &View, database: u16) -> bool {
    match (&parsed.place, parsed.command) {
        (Some(place), Some(next)) => {
            std::ptr::eq(next, command) && place.database == database && view.is_mine(place.slot)
        }
        _ => false,
    }
}

/// Returns whether a plain request must run as an `Invocation`, with its checks.
#[inline(always)]
fn needs_checks(node: &Node, view: &View) -> bool {
    view.fenced().is_some() || view.has_replicas() || node.hides_tagged() || node.replication().write_log.is_in_use()
}

impl Session {
    /// Returns whether the client is logged in, in no special mode, and has no request in progress.
    #[inline(always)]
    fn is_in_usual_state(&self) -> bool {
        let state = &self.state;

        !state.is_special
            && state.replies == Replies::All
            && state.queued_claim.is_none()
            && !state.has_open_requests()
            && self.paused_since.is_none()
            && !matches!(state.access.limits, AccessChecks::Login)
    }

    /// Runs the current request and those after it for as long as they qualify for the fast path. Returns `false` if
    /// the request that is then current must take the general path.
    #[inline]
    #[expect(clippy::too_many_lines, reason = "the loop of the fast path keeps its state in registers")]
    pub(super) fn run_plain(
        &mut self,
        common: &Common<'_>,
        span: &mut Span<'_>,
        input: &[u8],
        consumed: &mut usize,
        out: &mut ReplyBuffer,
    ) -> bool {
        let Common { node, view, stats, sampler, bounds } = *common;
        let database = self.state.context.database;
        let client = &*self.client;
        let announcement = node.locks.announcement(self.worker);

        let (first, _) = self.batch.request(&input[*consumed..]);
        let Some(command) = first.command.filter(|command| command.is_plain()) else { return false };
        let Dispatch::Keys(run) = command.dispatch else { return false };

        if !self.is_in_usual_state() || !is_local_call(first, command, view, database) {
            return false;
        }

        // Clone the permissions, because commands borrow the whole client state.
        let state = &mut self.state;
        let permissions = state.access.permissions();
        let key_rules = permissions.as_deref().map(|permissions| (permissions, permissions.key_rules(command)));

        client.command.store(u32::from(command.id) + 1, Relaxed);
        let version = state.context.version;
        let clean = Some(&node.replication().clean).filter(|clean| !clean.is_empty() && command.is_write());
        let is_guarded = needs_checks(node, view);

        loop {
            let (parsed, args) = self.batch.request(&input[*consumed..]);
            let Some(place) = &parsed.place else { return true };
            if let Some((permissions, rules)) = key_rules
                && !rules.surely_allow(args.get(1).unwrap_or_default())
                && permissions.check(command, args, Scope::new(view.by_key(), database)).is_err()
            {
                return false;
            }

            if clean.is_some_and(|clean| clean.contains(place.slot))
                || !node.locks.enter_free(announcement, place.slot.number())
            {
                announcement.leave();
                return false;
            }

            let start = out.checkpoint();
            let request = || Request {
                node,
                view,
                stats,
                listener_kind: self.listener_kind,
                worker: self.worker,
                args,
                parsed,
                started: span.since,
                queue: Duration::ZERO,
                now_ms: span.now_ms(),
            };

            state.written.unlogged.note(view, command, args, state.context.database);
            let result = if is_guarded {
                state.written.note_single(view, command, place.slot);
                request().invocation(command, state, RunMode::Standalone).run(state, out)
            } else {
                let mut context = CommandContext {
                    node,
                    view,
                    client: &mut *state,
                    listener_kind: self.listener_kind,
                    database,
                    now_ms: span.now_ms(),
                    only_reads: command.is_read(),
                    lone_thread: Some(self.worker),
                    args,
                    first_key: args.get(1).map(|key| (key, place)),
                    reply: Reply::new(&mut *out, version),
                };
                let result = run(&mut context.keys());
                if node.keyspace.events.has_subscribers() {
                    node.notifier().after_command(command, args, true);
                    out.hold_until(start.offset, node.replication().wait_for_events().filter(|_| command.is_write()));
                }
                stats.record_partition(view.partition_of(place.slot).index());
                node.blocking.queue_wakeups(command, args, &mut state.ready);
                result
            };

            announcement.leave();
            node.wake_blocked(view, self.worker, &mut state.ready);

            let outcome = match result {
                Ok(()) => CommandOutcome::Replied,
                Err(error) => {
                    out.truncate(start.offset);
                    let Executed::Replied { outcome, .. } = request().reply_error(command, error, state, out) else {
                        // Nothing ran. The general path handles retries and their timeout.
                        out.rollback(start);
                        return false;
                    };
                    out.hold_as_one(start);
                    outcome
                }
            };

            let at = *consumed..*consumed + parsed.bytes();
            let reply = out.get(start.offset..).unwrap_or_default();
            if at.len() >= bounds.request_bytes || reply.len() >= bounds.reply_bytes {
                request().note_large(client, at.len(), reply.len());
            }
            if let Some(weight) = sampler.sample() {
                request().keep_sampled(state, weight, reply);
            }

            *consumed = at.end;
            span.after(command, outcome, at, out.commit_waits.len());

            let is_over = out.len() >= OUTPUT_BYTES_MAX || client.is_killed() || client.is_ending();
            if is_over
                || !span.slow.is_empty()
                || !self.batch.next_if(|next| is_local_call(next, command, view, database))
            {
                return true;
            }
        }
    }
}
