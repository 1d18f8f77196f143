//! Starting the node's threads and the tasks it cannot do without. When one of them panics the process ends with 70, to be
//! started again by whoever runs it: a node without its control thread or without a worker would go on answering as if it were
//! whole. A panic in what one client or one peer asked for ends that task alone.

use crate::sys::process;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::thread::{Builder, JoinHandle};

/// The exit code of a bug, as the command line has it (sysexits' `EX_SOFTWARE`).
const PANICKED: i32 = 70;

static BEFORE_EXIT: OnceLock<fn()> = OnceLock::new();

/// Registers a function that runs before a panic ends the process. Only the first call has an effect.
pub fn before_exit(flush: fn()) {
    BEFORE_EXIT.get_or_init(|| flush);
}

/// Starts a thread that lives as long as the node.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn_by(Builder::new(), name, body)
}

/// As [`spawn`], with a stack of that size.
pub fn spawn_by(builder: Builder, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    let what = format!("thread {name}");
    builder.name(name.into()).spawn(move || {
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            end(&what);
        }
    })
}

/// As [`spawn`], for work that no client waits for request by request.
pub fn spawn_beside(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn(name, move || {
        process::yield_to_workers();
        body();
    })
}

/// Has a task run on the current runtime that the node cannot do without.
pub fn spawn_task(name: &'static str, body: impl Future<Output = ()> + Send + 'static) {
    let task = tokio::spawn(body);
    tokio::spawn(async move {
        // It is never cancelled but by the end of its runtime.
        if task.await.is_err_and(|error| error.is_panic()) {
            end(name);
        }
    });
}

fn end(what: &str) -> ! {
    tracing::error!("{what} panicked: the node ends with {PANICKED}, to be started again");
    if let Some(flush) = BEFORE_EXIT.get() {
        flush();
    }
    std::process::exit(PANICKED);
}
