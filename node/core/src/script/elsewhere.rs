//! What a script asks of other nodes: it runs at the node of the keys it declares, and behind a gateway it may use any others.
//!
//! ```text
//! redis.call('LPUSH', 'queue:mail', …) ─► planned as a client's request ([`crate::gateway`]) ─► one [`RemoteCall`] for each node asked
//!   the script's thread rests until they are answered ─► the reply
//! ```
//!
//! The script has the slots of its own node to itself, and no others: what it does elsewhere is done at once and seen at once. A script
//! that rests lets other scripts' calls go before it, so no circle of scripts waits for each other.

use super::job::{AbortReason, Job};
use super::machine::{RunningScript, ScriptHost};
use crate::clients::listener_kind::ListenerKind;
use crate::command::Command;
use crate::gateway::{self, Fanout, FanoutOutcome, Origin};
use crate::route::{self, Route};
use crate::sub_request::{ForwardError, SubRequest};
use crate::view::View;
use dcache_protocol::error::WireError;
use dcache_protocol::resp::parse::Args;
use dcache_protocol::slot_in;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;

/// Before a request is asked again that somebody keeps waiting elsewhere.
const RETRY_DELAY: Duration = Duration::from_millis(10);

type RemoteReply = Result<Vec<u8>, ForwardError>;

/// One request of a script for one other node, in the hands of whoever sends to other nodes.
#[derive(Debug)]
pub struct RemoteCall {
    pub sub_request: SubRequest,
    reply: Mutex<Option<RemoteReply>>,
}

impl RemoteCall {
    pub fn settle(&self, reply: RemoteReply) {
        *self.reply.lock() = Some(reply);
    }
}

impl ScriptHost {
    /// Where a command of a script runs if not on this node alone.
    pub(super) fn route_elsewhere<'v>(
        &self,
        view: &'v View,
        command: &'static Command,
        args: Args<'_>,
        running: &RunningScript,
    ) -> Result<Option<Route<'v>>, WireError> {
        let database = running.state.database;
        let first = command.first_key(args).map(|key| slot_in(database, key));
        let route = route::route(view, ListenerKind::Gateway, command, args, (database, first), self.node.now())?;
        Ok((route != Route::Local).then_some(route))
    }

    /// Runs a command whose keys, or some of them, are elsewhere. `Err`: nothing ran, or not all of it.
    pub(super) fn run_elsewhere(
        &self,
        command: &'static Command,
        args: Args<'_>,
        running: &mut RunningScript,
        reply: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let job = Arc::clone(&running.job);
        let began = self.node.now();
        loop {
            let (view, start) = (self.node.view(), reply.len());
            let request = match self.route_elsewhere(&view, command, args, running)? {
                Some(route) => self.call_remote(&view, route, command, args, running, reply),
                // The keys have come here meanwhile.
                None => match self.reach(Some(&view), command, args, running) {
                    Ok(()) => return self.run(command, args, running, reply),
                    Err(_) => Err(WireError::NotServing),
                },
            };
            let has_not_run = match &request {
                Ok(()) => [&b"-TRYAGAIN "[..], b"-BUSY "].iter().any(|word| reply[start..].starts_with(word)),
                Err(error) => matches!(error, WireError::NotServing | WireError::NoLease),
            };
            if !has_not_run && command.is_write() {
                job.set_written(true);
            }
            // One that has written would lose what it did.
            let may_wait = job.has_written()
                || self.node.now().saturating_sub(began) < self.node.failure_timeout().gateway_retry();
            if !has_not_run || !may_wait || job.end() != AbortReason::Not {
                return request;
            }
            reply.truncate(start);
            self.suspend(&job, |host| host.pause(RETRY_DELAY));
        }
    }

    /// Asks other nodes, and waits for them.
    fn call_remote(
        &self,
        view: &View,
        route: Route<'_>,
        command: &'static Command,
        args: Args<'_>,
        running: &mut RunningScript,
        out: &mut Vec<u8>,
    ) -> Result<(), WireError> {
        let node = &*self.node;
        let origin = Origin {
            command,
            worker: self.worker,
            database: running.state.database,
            version: self.version(),
            client: running.state.id,
            user: running.job.request().user(),
            host: running.state.forwarded_host(view),
            writer: running.state.writer,
            is_silent: false,
            is_memcached: false,
            started: node.now(),
            queue: Duration::ZERO,
            epoch: view.epoch(),
            is_shared: false,
        };
        let planned = match route {
            Route::Local => return Err(WireError::NotServing),
            Route::Remote(to) => Some(Fanout::whole(origin, to, args)),
            Route::Split(merge) => Some(gateway::split(node, view, origin, merge, args)?),
            Route::Everywhere(gather) => gateway::everywhere(node, view, origin, gather, args, None, out)?,
            Route::Together => gateway::fetched(node, view, origin, args, out, &mut running.commit_waits)?,
            Route::InTurn => return Err(WireError::CrossSlot),
        };
        let Some(mut fanout) = planned else { return Ok(()) };
        loop {
            let replies = self.carry(&running.job, &fanout)?;
            match fanout.finish(node, replies, out) {
                FanoutOutcome::Done(commit_waits, held) => {
                    // The script waits for copies, not the request.
                    node.on_requests_completed(held);
                    running.commit_waits.extend(commit_waits);
                    return Ok(());
                }
                FanoutOutcome::Again(again) => fanout = again,
                FanoutOutcome::Wait(_) | FanoutOutcome::HangUp => {
                    return Err(WireError::NotConfirmed { reason: "the link to its node broke".into() });
                }
            }
        }
    }

    /// Has the parts of a request answered.
    fn carry(&self, job: &Arc<Job>, fanout: &Fanout) -> Result<Vec<RemoteReply>, WireError> {
        let me = self.node.config().id;
        self.suspend(job, |host| {
            if !fanout.delay.is_zero() {
                host.pause(fanout.delay);
            }
            let calls: Vec<Option<Arc<RemoteCall>>> = fanout
                .sub_requests
                .iter()
                .map(|sub_request| {
                    (sub_request.to != me)
                        .then(|| Arc::new(RemoteCall { sub_request: sub_request.clone(), reply: Mutex::default() }))
                })
                .collect();
            host.node.scripts.enqueue_calls(calls.iter().flatten().cloned());
            host.node.interests.wake();
            let mut replies = Vec::with_capacity(calls.len());
            for call in calls {
                let Some(call) = call else {
                    // It is planned anew: this node may serve it by now.
                    replies.push(Err(ForwardError::NotOwner));
                    continue;
                };
                replies.push(loop {
                    if let Some(reply) = call.reply.lock().take() {
                        break reply;
                    }
                    if job.end() != AbortReason::Not {
                        return Err(WireError::Other("ERR the script was to end while another node was asked".into()));
                    }
                    host.pause(super::machine::SLOT_POLL_INTERVAL);
                });
            }
            Ok(replies)
        })
    }

    /// Meanwhile what other scripts ask of this one's slots goes before it.
    pub(super) fn suspend<T>(&self, job: &Arc<Job>, wait: impl FnOnce(&ScriptHost) -> T) -> T {
        self.wake_completed();
        job.set_suspended(true);
        let done = wait(self);
        job.set_suspended(false);
        // Whoever went before it is through.
        self.node.scripts.queue.await_workers(&job.all_slots());
        done
    }
}
