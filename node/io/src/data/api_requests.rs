//! Runs Redis commands that arrive through the control API.
//!
//! A worker executes them like requests from the gateway port, and forwards requests for other nodes' keys over its
//! data links.

use crate::data::worker::Worker;
use crate::event_loop::{self, sleep, timeout};
use crate::state::api_queue::ApiRequest;
use dcache_core::session::PAUSE;
use dcache_core::{ForwardError, HeldRequest, PendingReply, ReplyOutcome, Session, Step, SubRequest};
use dcache_replication::commit_wait::{CommitWait, HeldReplies};
use dcache_state::clients::Wake;
use futures_util::future::join_all;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum number of API requests that run concurrently.
const RUNNING_MAX: usize = 64;

/// Executes queued API requests until the worker stops.
pub async fn run(worker: Rc<Worker>) {
    let Some(mut receiver) = worker.shared.requests.receiver.lock().take() else { return };
    let places = Arc::new(tokio::sync::Semaphore::new(RUNNING_MAX));
    while let Some(ApiRequest { request, reply }) = receiver.recv().await {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let worker = worker.clone();
        event_loop::spawn(async move {
            // The caller may have stopped waiting for the reply.
            let _ = reply.send(execute(&worker, &request).await);
            drop(place);
        });
    }
}

/// Executes the RESP requests in `request` in a new session and returns the encoded replies.
///
/// Only the last request may be one that has to be forwarded to other nodes.
pub async fn execute(worker: &Rc<Worker>, request: &[u8]) -> Vec<u8> {
    let core = &worker.shared.core;
    let wakeup = Arc::new(Notify::new());
    let wake: Wake = {
        let wakeup = wakeup.clone();
        Arc::new(move || wakeup.notify_one())
    };
    let mut session = Session::of_node(core, worker.index, wake.clone());

    let mut consumed = 0;
    let mut out = Vec::new();
    loop {
        let advance = session.advance(core, &request[consumed..], &mut out);
        consumed += advance.consumed;
        worker.flush_replication();
        match advance.step {
            Step::Pause | Step::Waiting => sleep(PAUSE).await,
            Step::Forward(pending_reply) => {
                let waits = carry(worker, *pending_reply, &mut out, &wakeup, &wake).await;
                if !session.has_unfinished_work() {
                    return confirmed(worker, out, waits, &wakeup, &wake).await;
                }
            }
            _ => return confirmed(worker, out, (advance.commit_waits, advance.held), &wakeup, &wake).await,
        }
    }
}

/// The commit waits that hold back a reply, and the requests that complete when it is released.
type ReplyWait = (Vec<CommitWait>, Vec<HeldRequest>);

/// Sends the sub-requests of `pending_reply` to other nodes, repeats until the pending reply is finished, and appends
/// the reply to `out`.
async fn carry(
    worker: &Rc<Worker>,
    mut pending_reply: PendingReply,
    out: &mut Vec<u8>,
    wakeup: &Notify,
    wake: &Wake,
) -> ReplyWait {
    loop {
        sleep(pending_reply.delay).await;
        if let Some(job) = pending_reply.job() {
            worker.run_script(job, wake);
        }
        while !pending_reply.is_ready() {
            wakeup.notified().await;
        }

        let channel = pending_reply.client();
        let request = async |sub_request: &SubRequest| match sub_request.to == worker.shared.id {
            // `NotOwner` causes the request to be routed again, because this node may now be the primary.
            true => Err(ForwardError::NotOwner),
            false => worker.links.request(sub_request, channel, worker).await,
        };
        let replies = join_all(pending_reply.sub_requests.iter().map(request)).await;

        let outcome = pending_reply.finish(&worker.shared.core, replies, out);
        worker.flush_replication();
        match outcome {
            ReplyOutcome::Again(again) => pending_reply = again,
            ReplyOutcome::Done(commit_waits, held) => return (commit_waits, held),
            ReplyOutcome::Wait(_) | ReplyOutcome::HangUp => return ReplyWait::default(),
        }
    }
}

async fn confirmed(
    worker: &Rc<Worker>,
    out: Vec<u8>,
    (commit_waits, requests): ReplyWait,
    wakeup: &Notify,
    wake: &Wake,
) -> Vec<u8> {
    let replication = worker.shared.core.replication();
    let mut held = HeldReplies::new(out, commit_waits, replication, wake).of(requests);
    worker.flush_replication();
    while !held.settle(replication) {
        if timeout(worker.shared.failure_timeout().write_confirmation(), wakeup.notified()).await.is_err() {
            held.give_up();
        }
    }
    worker.shared.core.on_requests_completed(held.take_requests());
    held.bytes
}
