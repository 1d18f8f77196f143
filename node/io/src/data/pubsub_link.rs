//! Carries what this node tells others for its clients' sake (`notifications/interests.rs` of core): the first worker sends
//! it over its data links, one request at a time to each node. It also carries what scripts ask of other nodes, for their threads have no links.

use crate::data::worker::Worker;
use dcache_core::SubRequest;
use dcache_core::gateway::SCRIPTS;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;

/// Runs for as long as the worker's thread does.
pub async fn run(worker: Rc<Worker>) {
    let due = Arc::new(Notify::new());
    let core = worker.shared.core.clone();
    {
        let due = due.clone();
        core.set_interests_wake(Arc::new(move || due.notify_one()));
    }
    loop {
        for sub_request in core.interest_requests() {
            tokio::task::spawn_local(send(sub_request, worker.clone(), due.clone()));
        }
        for call in core.scripts().take_calls() {
            let worker = worker.clone();
            tokio::task::spawn_local(async move {
                call.settle(worker.links.request(&call.sub_request, SCRIPTS, &worker).await)
            });
        }
        tokio::select! {
            () = due.notified() => {}
            // Nodes may have come back.
            () = worker.pulse.next() => {}
        }
    }
}

async fn send(sub_request: SubRequest, worker: Rc<Worker>, due: Arc<Notify>) {
    let reply = worker.links.request(&sub_request, 0, &worker).await;
    worker.shared.core.on_interests_reply(sub_request.to, &reply);
    due.notify_one();
}
