//! The tasks of a process that persists keys: its disk, recorder and log threads, and graceful shutdown. The
//! store and leaving the cluster are production code.

use crate::net::MS;
use crate::process::{Process, Signal};
use crate::world::World;
use dcache_node_control::leave::leave;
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
            process.propose(command).await;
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

/// Stops a node gracefully: switches its partitions over if there is a quorum, ends its rounds, and writes its files.
pub async fn stop(world: &Rc<World>, index: usize) {
    let Some(process) = world.process(index) else { return };
    world.note(&format!("node {index} stops"));
    process.run(leave(&*process)).await;
    process.while_alive(process.worker.stop()).await;
    end_rounds(&process).await;
    world.end_process(index, false);

    let saved = process.with(|core| process.store.write_last(&core.view().metadata, Duration::from_secs(3600)));
    world.note(&format!("node {index} has stopped: {saved:?}"));
}

async fn end_rounds(process: &Process) {
    while !process.with(|core| core.end_rounds()) {
        sleep(MS * 5).await;
    }
}
