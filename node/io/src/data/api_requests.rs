//! Requests of clients that come by the control API: a worker runs them as it runs those of connections at the gateway door, and what other
//! nodes are to do goes over its links.

use crate::data::worker::Worker;
use crate::state::api_queue::ApiRequest;
use dcache_core::clients::Wake;
use dcache_core::replication::commit_wait::{CommitWait, HeldReplies};
use dcache_core::session::PAUSE;
use dcache_core::{Fanout, FanoutOutcome, ForwardError, HeldRequest, Session, Step, SubRequest};
use futures_util::future::join_all;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// Those that run at a time.
const RUNNING_MAX: usize = 64;

/// Runs for as long as the worker's thread does.
pub async fn run(worker: Rc<Worker>) {
    let Some(mut receiver) = worker.shared.requests.receiver.lock().take() else { return };
    let places = Arc::new(tokio::sync::Semaphore::new(RUNNING_MAX));
    while let Some(ApiRequest { request, reply }) = receiver.recv().await {
        let Ok(place) = places.clone().acquire_owned().await else { return };
        let worker = worker.clone();
        tokio::task::spawn_local(async move {
            // Whoever asked may have gone.
            let _ = reply.send(execute(&worker, &request).await);
            drop(place);
        });
    }
}

/// Runs requests of one client, the last of which may be other nodes' to answer; the replies.
pub async fn execute(worker: &Rc<Worker>, request: &[u8]) -> Vec<u8> {
    let core = &worker.shared.core;
    let wakeup = Arc::new(Notify::new());
    let wake: Wake = {
        let wakeup = wakeup.clone();
        Arc::new(move || wakeup.notify_one())
    };
    let mut session = Session::of_node(core, worker.index, wake.clone());
    let (mut consumed, mut out) = (0, Vec::new());
    loop {
        let advance = session.advance(core, &request[consumed..], &mut out);
        consumed += advance.consumed;
        worker.flush_replication();
        match advance.step {
            Step::Pause | Step::BlockedByScript => sleep(PAUSE).await,
            Step::Forward(fanout) => {
                let waits = carry(worker, fanout, &mut out).await;
                return confirmed(worker, out, waits, &wakeup, &wake).await;
            }
            _ => return confirmed(worker, out, (advance.commit_waits, advance.held), &wakeup, &wake).await,
        }
    }
}

/// What a reply waits for, and the requests behind it.
type ReplyWait = (Vec<CommitWait>, Vec<HeldRequest>);

/// Has other nodes do their part, as often as it takes.
async fn carry(worker: &Rc<Worker>, mut fanout: Fanout, out: &mut Vec<u8>) -> ReplyWait {
    loop {
        sleep(fanout.delay).await;
        let line = fanout.client();
        let request = async |sub_request: &SubRequest| match sub_request.to == worker.shared.id {
            // It is planned anew: this node may serve it by now.
            true => Err(ForwardError::NotOwner),
            false => worker.links.request(sub_request, line, worker).await,
        };
        let replies = join_all(fanout.sub_requests.iter().map(request)).await;
        let outcome = fanout.finish(&worker.shared.core, replies, out);
        worker.flush_replication();
        match outcome {
            FanoutOutcome::Again(again) => fanout = again,
            FanoutOutcome::Done(commit_waits, held) => return (commit_waits, held),
            FanoutOutcome::Wait(_) | FanoutOutcome::HangUp => return ReplyWait::default(),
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
    while !held.settle(replication) {
        if timeout(worker.shared.failure_timeout().write_confirmation(), wakeup.notified()).await.is_err() {
            held.give_up();
        }
    }
    worker.shared.core.on_requests_completed(held.take_requests());
    held.bytes
}
