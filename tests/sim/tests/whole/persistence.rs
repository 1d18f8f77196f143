//! The tasks of a process that persists keys: its disk, recorder and log threads, the leader's recovery decisions, and
//! graceful shutdown. The store and the decisions are production code.

use crate::net::{self, MS, now};
use crate::process::{Process, Signal};
use crate::world::World;
use dcache_cluster::disk_recovery::{LostSince, lost};
use dcache_cluster::failover::Member;
use dcache_cluster::metadata::Command;
use dcache_protocol::NodeState;
use futures_util::future::join_all;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// Runs the disk thread.
pub async fn run_disk(process: Rc<Process>, world: Rc<World>) {
    let store = &process.store;
    loop {
        sleep(MS * 100).await;
        world.net.awake(process.index).await;
        let command = process.with(|core| store.step(&core.view().metadata));
        if let Some(command) = command {
            process.propose(&world, command).await;
        }
    }
}

/// Runs the recorder thread, on a disk that is often slower than the network.
pub async fn run_recorder(process: Rc<Process>, world: Rc<World>) {
    let store = &process.store;
    let has_work = Arc::new(Notify::new());
    let notify = has_work.clone();
    store.on_recorder_work(Arc::new(move || notify.notify_one()));
    loop {
        world.net.awake(process.index).await;
        process.with(|_| store.record_pending());
        has_work.notified().await;
        sleep(MS * world.random(0..20) as u32).await;
    }
}

/// Runs the `log` thread.
pub async fn run_log(process: Rc<Process>, world: Rc<World>) {
    let store = &process.store;
    let log = &process.core.replication().write_log;
    let has_records = Signal::default();
    log.on_records(has_records.waker());

    loop {
        match log.is_recording() {
            true => _ = timeout(MS * 100, has_records.wait()).await,
            false => has_records.wait().await,
        }

        await_disk(&process, &world).await;
        process.with(|_| store.append_to_log());

        if log.is_sync_awaited() {
            process.sync_due.notify();
        }
    }
}

/// Runs the `log-sync` thread.
pub async fn run_log_sync(process: Rc<Process>, world: Rc<World>) {
    let store = &process.store;
    process.core.replication().write_log.on_sync_needed(process.sync_due.waker());

    loop {
        let _ = timeout(Duration::from_secs(1), process.sync_due.wait()).await;

        if process.core.replication().write_log.is_sync_awaited() {
            world.net.awake(process.index).await;
            process.with(|_| store.append_to_log());
        }

        await_disk(&process, &world).await;
        process.with(|_| store.sync_log());
    }
}

/// Waits for as long as a write or sync of the log takes. Some take longer than a request across nodes.
async fn await_disk(process: &Process, world: &World) {
    let longest_ms = if world.random(0..20) == 0 { 40 } else { 3 };
    sleep(MS * world.random(0..longest_ms) as u32).await;

    while world.only_disk.get().is_some_and(|node| node != process.index) {
        sleep(MS).await;
    }
    world.net.awake(process.index).await;
}

/// Has some of the nodes take a checkpoint, if they have a write log.
pub fn request_checkpoints(world: &World) {
    let nodes = world.nodes().filter(|_| world.layout.has_write_log() && world.random(0..3) == 0);

    for process in nodes.filter_map(|node| world.process(node)) {
        process.core.saves().request_rewrite();
    }
}

/// Decides how lost partitions are recovered while this node is the leader.
pub async fn decide_recoveries(process: Rc<Process>, world: Rc<World>) {
    let mut waiting = LostSince::default();
    loop {
        sleep(Duration::from_secs(1)).await;
        world.net.awake(process.index).await;
        let metadata = process.core.view().metadata.clone();
        if !process.log.leadership().borrow().is_me || lost(&metadata).next().is_none() {
            waiting = LostSince::default();
            continue;
        }
        let up = metadata.nodes.values().filter(|node| node.state == NodeState::Up);
        let calls = up.map(|node| {
            let (process, world) = (&process, &world);
            timeout(Duration::from_secs(1), async move {
                let to = world.index_of(node.id)?;
                world.net.carry(process.index, to).await.then_some(())?;
                let there = world.process(to).filter(|there| there.record.incarnation == node.incarnation)?;
                let files = there.with(|_| there.store.report())?;
                world.net.carry(to, process.index).await.then_some((there.member(), files))
            })
        });
        let files = join_all(calls).await.into_iter().flatten().flatten().collect();
        if let Some(command) = waiting.step(process.with(|_| net::monotonic()), &metadata, &files) {
            world.note(&format!("{command:?}"));
            // Ignore failures, because the next step decides again.
            let _ = process.log.propose(command, Duration::from_secs(1)).await;
        }
    }
}

/// Stops a node gracefully: switches its partitions over if there is a quorum, ends its rounds, and writes its files.
pub async fn stop(world: &Rc<World>, index: usize) {
    let Some(process) = world.process(index) else { return };
    world.note(&format!("node {index} stops"));
    // Without a quorum, the node stops without a switchover.
    let _ = timeout(MS * 900, leave(&process, world)).await;
    process.while_alive(process.worker.stop()).await;
    end_rounds(&process).await;
    world.end_process(index, false);

    let saved = process.with(|core| process.store.write_last(&core.view().metadata, Duration::from_secs(3600)));
    world.note(&format!("node {index} has stopped: {saved:?}"));
}

async fn leave(process: &Rc<Process>, world: &Rc<World>) {
    let Member { node, incarnation } = process.member();
    if !process.propose(world, Command::SetStopping { node, incarnation }).await {
        return;
    }
    let until = now() + MS * 200;
    while now() < until {
        let metadata = process.core.view().metadata.clone();
        let served: Vec<_> = metadata.partitions_of(node).collect();
        if served.is_empty() {
            break;
        }
        served.into_iter().for_each(|number| process.with(|core| core.replicator().hand_over(number)));
        process.flush();
        sleep(MS * 10).await;
    }
    end_rounds(process).await;

    // If the caller's timeout ends this wait, the node stops without marking itself down.
    while !process.with(|core| core.replication().refuse_requests()) {
        sleep(MS * 5).await;
    }

    process.core.keep_lost();
    process.is_leaving.set(true);
    process.propose(world, Command::Expire { node, incarnation }).await;
    sleep(MS * 20).await;
}

async fn end_rounds(process: &Process) {
    while !process.with(|core| core.end_rounds()) {
        sleep(MS * 5).await;
    }
}
