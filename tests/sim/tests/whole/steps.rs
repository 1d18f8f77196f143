//! Requests and waits with a deadline, for scenarios that run one step at a time.

use crate::connection::Connection;
use crate::net::{MS, now};
use crate::world::World;
use dcache_cluster::failover::Configuration;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// Time limit for a request, including its retries, and for the replicas to catch up.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Sends a request through a random node, and returns its reply or `-no reply`.
pub async fn request(world: &Rc<World>, args: &[&str]) -> String {
    let running: Vec<usize> = world.nodes().filter(|node| world.process(*node).is_some()).collect();
    let node = running[world.random(0..running.len() as u64) as usize];
    let process = world.process(node).expect("the node is running");

    let reply = Connection::open(process).request(args, TIMEOUT).await.unwrap_or("-no reply".into());
    world.note(&format!(
        "{:?} at node {node} => {reply:?}",
        args.iter().filter(|arg| arg.len() < 100).collect::<Vec<_>>()
    ));

    if reply.starts_with('-') {
        world.count_error(&reply);
    }
    reply
}

/// Retries a request until it succeeds, and returns its reply.
pub async fn request_until_served(world: &Rc<World>, args: &[&str]) -> Result<String, String> {
    let deadline = now() + TIMEOUT;
    loop {
        let reply = request(world, args).await;
        if !reply.starts_with('-') {
            return Ok(reply);
        }
        if now() > deadline {
            return Err(format!("{args:?} keeps failing: {reply:?}"));
        }
        sleep(MS * 100).await;
    }
}

/// Waits until every replica is in sync.
pub async fn until_in_sync(world: &Rc<World>) -> Result<(), String> {
    let deadline = now() + TIMEOUT;
    loop {
        let metadata = world.metadata();
        let is_behind =
            |config: &&Configuration| config.in_sync.len() < config.replicas.len() || config.backfill.is_some();

        match metadata.table.iter().find(is_behind) {
            None => return Ok(()),
            Some(partition) if now() > deadline => return Err(format!("a replica stays out of sync: {partition:?}")),
            Some(_) => sleep(MS * 100).await,
        }
    }
}

/// Waits for the running operation, which must fail rather than hang if its moves do not fit.
pub async fn until_no_operation(world: &Rc<World>) -> Result<(), String> {
    let deadline = now() + TIMEOUT * 2;
    while let Some(operation) = world.metadata().operation() {
        if now() > deadline {
            return Err(format!("an operation hangs: {operation:?}"));
        }
        sleep(MS * 100).await;
    }
    Ok(())
}
