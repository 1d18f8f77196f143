//! Spawns the node's essential threads and tasks, and exits the process if one of them panics.
//!
//! The process exits with code 70, so that its supervisor restarts it. Otherwise a node that had lost its control
//! thread or a worker would keep responding as if it were healthy. A panic while serving one client or peer ends only
//! that task.

use crate::sys::{process, tasks};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::thread::{Builder, JoinHandle};

/// Exit code after a panic: `EX_SOFTWARE` from sysexits, which the CLI also uses for internal errors.
const PANICKED: i32 = 70;

static BEFORE_EXIT: OnceLock<fn()> = OnceLock::new();

/// Registers a function that runs before a panic ends the process. Only the first call has an effect.
pub fn before_exit(flush: fn()) {
    BEFORE_EXIT.get_or_init(|| flush);
}

/// Spawns a long-lived thread. The process exits if the thread panics.
pub fn spawn(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn_by(Builder::new(), name, body)
}

/// Spawns a thread like [`spawn`], with the settings in `builder`, such as the stack size.
pub fn spawn_by(builder: Builder, name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn_boxed(builder, name, Box::new(body))
}

fn spawn_boxed(builder: Builder, name: &str, body: Box<dyn FnOnce() + Send>) -> io::Result<JoinHandle<()>> {
    let what = format!("thread {name}");
    builder.name(name.into()).spawn(move || {
        if catch_unwind(AssertUnwindSafe(body)).is_err() {
            end(&what);
        }
    })
}

/// Spawns a thread like [`spawn`] at a lower priority, for background work that client requests do not wait for.
pub fn spawn_beside(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    spawn(name, move || {
        process::yield_to_workers();
        body();
    })
}

/// Spawns an essential task on the current runtime. The process exits if the task panics.
pub fn spawn_task(name: &'static str, body: impl Future<Output = ()> + Send + 'static) {
    let task = tasks::spawn(body);
    tasks::spawn(async move {
        // The task is cancelled only when its runtime shuts down, which is not a failure.
        if task.await.is_err_and(|error| error.is_panic()) {
            end(name);
        }
    });
}

fn end(what: &str) -> ! {
    tracing::error!("{what} panicked; exiting with code {PANICKED} so that the node can be restarted");
    if let Some(flush) = BEFORE_EXIT.get() {
        flush();
    }
    std::process::exit(PANICKED);
}
