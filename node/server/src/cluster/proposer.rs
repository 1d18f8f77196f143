//! Proposes clients' changes to function libraries to the metadata log, and returns the results to the clients.

use crate::cluster::Cluster;
use dcache_cluster::metadata::ChangeRefused;
use dcache_core::script::Proposal;
use dcache_node_io::sys::tasks;
use dcache_protocol::Epoch;
use dcache_protocol::error::WireError;
use std::sync::Arc;
use tokio::sync::Notify;

/// Proposes pending library changes until the process exits.
pub async fn run(cluster: Arc<Cluster>) {
    let due = Arc::new(Notify::new());
    let core = cluster.shared.core.clone();
    let notify = due.clone();
    core.scripts().on_proposal(Arc::new(move || notify.notify_one()));
    loop {
        for proposal in core.scripts().take_proposals() {
            tasks::spawn(carry(cluster.clone(), proposal));
        }
        due.notified().await;
    }
}

async fn carry(cluster: Arc<Cluster>, proposal: Proposal) {
    let core = &cluster.shared.core;
    let error = match cluster.propose(proposal.change.clone()).await {
        Ok(Ok(epoch)) => return core.on_committed(proposal, epoch),
        Ok(Err(ChangeRefused::NoChange)) => return core.on_committed(proposal, Epoch(0)),
        Ok(Err(refusal)) => WireError::Other(format!("ERR {refusal}")),
        Err(error) => WireError::ClusterDown { reason: error.message },
    };
    core.scripts().refused(proposal, &error);
}
