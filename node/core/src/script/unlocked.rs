//! Remote calls from scripts. A script runs on the owner of its declared keys, but through a gateway it may use any
//! other key.
//!
//! ```text
//! redis.call('LPUSH', 'queue:mail', …) ─► planned like a client's request ([`crate::gateway`]) ─► one [`RemoteCall`] per node
//!   the script is suspended until all have replied ─► the reply
//! ```
//!
//! A script has exclusive access only to slots on its own node. Its remote calls take effect and become visible
//! immediately. While a script is suspended, calls from other scripts may run on its slots, which prevents deadlocks
//! between scripts.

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

/// Delay before retrying a remote call that did not run because its slot was busy or moving.
const RETRY_DELAY: Duration = Duration::from_millis(10);

type RemoteReply = Result<Vec<u8>, ForwardError>;

/// A request from a script to another node. The I/O layer sends it and stores the reply.
#[derive(Debug)]
pub struct RemoteCall {
    /// The request to send.
    pub sub_request: SubRequest,
    reply: Mutex<Option<RemoteReply>>,
}

impl RemoteCall {
    /// Stores the reply, which the suspended script polls for.
    pub fn settle(&self, reply: RemoteReply) {
        *self.reply.lock() = Some(reply);
    }
}

impl ScriptHost {
    /// Returns the route of a script's command, or `None` if it runs entirely on this node.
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

    /// Runs a command that has remote keys. An error means that the command did not run, or ran only in part.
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
                // The keys have moved to this node in the meantime.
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
            // A script that has written keeps retrying, because it cannot be restarted.
            let may_wait = job.has_written()
                || self.node.now().saturating_sub(began) < self.node.failure_timeout().gateway_retry();
            if !has_not_run || !may_wait || job.end() != AbortReason::Not {
                return request;
            }
            reply.truncate(start);
            self.suspend(&job, |host| host.pause(RETRY_DELAY));
        }
    }

    /// Forwards the command to other nodes and waits for their replies.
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
                    // The commit waits delay the script's reply, not this call.
                    node.on_requests_completed(held);
                    running.commit_waits.extend(commit_waits);
                    return Ok(());
                }
                FanoutOutcome::Again(again) => fanout = again,
                FanoutOutcome::Wait(_) | FanoutOutcome::HangUp => {
                    return Err(WireError::NotConfirmed {
                        reason: "the connection to the key's owner was lost".into(),
                    });
                }
            }
        }
    }

    /// Sends the sub-requests of `fanout` and suspends the script until all have completed.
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
                    // Force a retry, because this node may be serving the slot by now.
                    replies.push(Err(ForwardError::NotOwner));
                    continue;
                };
                replies.push(loop {
                    if let Some(reply) = call.reply.lock().take() {
                        break reply;
                    }
                    if job.end() != AbortReason::Not {
                        return Err(WireError::Other(
                            "ERR the script was aborted while waiting for another node".into(),
                        ));
                    }
                    host.pause(super::machine::SLOT_POLL_INTERVAL);
                });
            }
            Ok(replies)
        })
    }

    /// Runs `wait` with the script suspended, which lets calls from other scripts run on its slots.
    pub(super) fn suspend<T>(&self, job: &Arc<Job>, wait: impl FnOnce(&ScriptHost) -> T) -> T {
        self.wake_completed();
        job.set_suspended(true);
        let done = wait(self);
        job.set_suspended(false);
        // Wait for any calls that entered the script's slots during the suspension.
        self.node.scripts.queue.await_workers(&job.all_slots());
        done
    }
}
