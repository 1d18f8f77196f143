//! Requests of a script that take no locks on other nodes, and are forwarded like those of a client.
//!
//! These are `KEYS`, `SCAN`, `RANDOMKEY` and `DBSIZE`, and the search for a script's source.

use super::cache::{self, Script};
use super::execute::Execution;
use crate::gateway::{self, Origin, ReplyOutcome};
use crate::route::Route;
use crate::transaction::with_args;
use dcache_commands::Command;
use dcache_keyspace::scan::COUNT_DEFAULT;
use dcache_protocol::error::WireError;
use dcache_protocol::peer::PeerCommand;
use dcache_protocol::peer::RequestContext;
use dcache_protocol::resp::parse::{Args, Limits};
use dcache_protocol::resp::value::{Value, encode_request, parse_value};
use dcache_state::sub_request::{ForwardError, SubRequest};
use std::time::Duration;

/// Delay before retrying a call that did not run because its slot was busy or moving.
const RETRY_DELAY: Duration = Duration::from_millis(10);

/// The `COUNT` up to which the pages of a script's scan grow. Lua can `unpack` about 8,000 values.
const SCAN_COUNT_MAX: usize = 1000;

impl Execution<'_> {
    /// Forwards a `SCAN`. Each page costs a round trip, so the default `COUNT` doubles with every call of a job.
    pub(super) fn scan(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let has_count = args.iter().skip(2).step_by(2).any(|option| option.eq_ignore_ascii_case(b"count"));
        if has_count || !args.len().is_multiple_of(2) {
            return self.run_unlocked(command, args, out);
        }

        let count = COUNT_DEFAULT.saturating_mul(2usize.saturating_pow(self.attempt.scans));
        let count = count.min(SCAN_COUNT_MAX).to_string();
        self.attempt.scans = self.attempt.scans.saturating_add(1);

        let words: Vec<&[u8]> = args.iter().chain([b"COUNT", count.as_bytes()]).collect();
        let mut request = Vec::new();
        encode_request(&words, &mut request);
        with_args(&request, |args| self.run_unlocked(command, args, out)).unwrap_or(Err(WireError::Syntax))
    }

    /// Forwards a command. An error means that it did not run, or ran only in part.
    pub(super) fn run_unlocked(
        &mut self,
        command: &'static Command,
        args: Args<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let node = &*self.host.node;
        let start = out.len();
        let deadline = node.now() + node.failure_timeout().gateway_retry();
        loop {
            let view = &node.view();
            let Execution { host, job, attempt, state, .. } = &mut *self;
            let result = Execution { host, view, job, attempt, state }.forward(command, args, out);

            // The script must not continue, and commit, without the keys of a node that is down.
            let result = match out[start..].strip_prefix(b"-CLUSTERDOWN ") {
                Some(reason) if result.is_ok() => {
                    Err(WireError::ClusterDown { reason: String::from_utf8_lossy(reason.trim_ascii_end()).into() })
                }
                _ => result,
            };
            if let Err(error @ WireError::ClusterDown { .. }) = result {
                out.truncate(start);
                return Err(self.stop_if_down(error));
            }

            let has_not_run = match &result {
                Ok(()) => [&b"-TRYAGAIN "[..], b"-BUSY "].iter().any(|word| out[start..].starts_with(word)),
                Err(error) => matches!(error, WireError::NotServing | WireError::NoLease),
            };
            job.set_written(job.has_written() || (!has_not_run && command.is_write()));

            // A script that cannot restart keeps retrying.
            if !has_not_run || attempt.round.abort_cause.is_some() || (attempt.can_undo(job) && node.now() >= deadline)
            {
                return result;
            }

            out.truncate(start);
            self.sleep(RETRY_DELAY)?;
        }
    }

    /// Adds the script with the digest `sum` to this node's cache, if it is not there but another node has it.
    pub(super) fn fetch_script(&mut self, sum: &[u8]) -> Result<(), WireError> {
        let cache = &self.host.node.scripts.cache;
        let Some(sum) = cache::parse_sum(sum).filter(|sum| !cache.lock().has(sum)) else { return Ok(()) };

        let mut request = Vec::new();
        encode_request(&[PeerCommand::Script.word(), &sum], &mut request);
        let nodes = self.view.nodes().iter().filter(|node| node.is_up);
        let sub_requests: Vec<_> =
            nodes.map(|node| SubRequest::new(node.id, RequestContext::default(), request.clone())).collect();

        for reply in self.carry(&sub_requests)?.iter().flatten() {
            if let Ok(Some((Value::Bulk(text), _))) = parse_value(reply, &Limits::default()) {
                cache.lock().add_evaluated(&Script::new(cache::sum_of(&text), &text));
                break;
            }
        }
        Ok(())
    }

    fn forward(&mut self, command: &'static Command, args: Args<'_>, out: &mut Vec<u8>) -> Result<(), WireError> {
        let node = &*self.host.node;
        let view = self.view;
        let _key_guard = node.locks.act_for(self.host.worker, &self.attempt.round.local.claim);
        let origin = Origin {
            command,
            worker: self.host.worker,
            context: self.state.context,
            is_silent: false,
            is_memcached: false,
            started: node.now(),
            queue: Duration::ZERO,
            epoch: view.epoch(),
            only_key: None,
            is_partial: false,
            may_have_run: false,
            is_own: true,
        };

        let target = self.target(command, args)?;
        let mut next = match target.route {
            Route::Everywhere(gather) => gateway::everywhere(node, origin, gather, args, out)?,
            _ => return self.execute(target, command, args, out),
        };

        while let Some(pending_reply) = next.take() {
            // The keys have moved to this node, where the script must take them itself.
            if pending_reply.job().is_some() {
                return Err(WireError::NotServing);
            }

            self.sleep(pending_reply.delay)?;
            let replies = self.carry(&pending_reply.sub_requests)?;
            match pending_reply.finish(node, replies, out) {
                ReplyOutcome::Done(commit_waits, held) => {
                    // The commit waits delay the script's reply, not this call.
                    node.on_requests_completed(held);
                    self.attempt.round.local.commit_waits.extend(commit_waits);
                }
                ReplyOutcome::Again(again) => next = Some(again),
                ReplyOutcome::Wait(_) | ReplyOutcome::HangUp => {
                    return Err(WireError::NotConfirmed {
                        reason: "the connection to the key's owner was lost".into(),
                    });
                }
            }
        }
        Ok(())
    }

    fn sleep(&mut self, time: Duration) -> Result<(), WireError> {
        let until = self.host.node.now() + time;
        self.block_on(|_, cx| (cx.now >= until).then_some(()))
    }

    /// Sends requests and waits for all replies. One for this node is refused, which has a pending reply route it
    /// again.
    pub(super) fn carry(
        &mut self,
        sub_requests: &[SubRequest],
    ) -> Result<Vec<Result<Vec<u8>, ForwardError>>, WireError> {
        let calls: Vec<_> = self.block_on(|_, cx| {
            Some(
                sub_requests
                    .iter()
                    .map(|request| (request.to != cx.view.me).then(|| cx.call(request.clone())))
                    .collect(),
            )
        })?;
        let refused = || Some(Err(ForwardError::NotOwner));
        calls
            .iter()
            .map(|call| self.block_on(|_, _| call.as_ref().map_or_else(refused, |call| call.take_reply())))
            .collect()
    }
}
