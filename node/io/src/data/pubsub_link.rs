//! Sends pub/sub and client tracking traffic to other nodes.
//!
//! The messages come from `interests.rs` in `dcache-notifications`. The first worker sends them over its data
//! links, with at most one request in flight per node.

use crate::data::worker::Worker;
use crate::event_loop;
use dcache_core::SubRequest;
use std::rc::Rc;
use std::sync::Arc;
use tokio::sync::Notify;

/// Sends pending notifications until the worker stops.
pub async fn run(worker: Rc<Worker>) {
    let due = Arc::new(Notify::new());
    let core = worker.shared.core.clone();
    {
        let due = due.clone();
        core.set_interests_wake(Arc::new(move || due.notify_one()));
    }
    loop {
        for sub_request in core.interest_requests() {
            event_loop::spawn(send(sub_request, worker.clone(), due.clone()));
        }
        tokio::select! {
            () = due.notified() => {}
            // Retry periodically, because unreachable nodes may have recovered.
            () = worker.pulse.next() => {}
        }
    }
}

async fn send(sub_request: SubRequest, worker: Rc<Worker>, due: Arc<Notify>) {
    let reply = worker.links.request(&sub_request, 0, &worker).await;
    worker.shared.core.on_interests_reply(sub_request.to, &reply);
    due.notify_one();
}
