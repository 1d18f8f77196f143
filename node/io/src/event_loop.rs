//! A worker's event loop: one `mio` poller, a slab of tasks and their timers.
//!
//! ```text
//! wait for events ─► read every ready socket ─► run the requests ─► write to clients and links ─► expire timers
//!                    first pass                 second pass         third pass
//! ```
//!
//! A task that is woken during a pass runs in the next one. Clients use this to prefetch their keys together, and a link
//! sends the requests of all clients in one write.
//!
//! Tasks never leave their thread, and a socket belongs to the task that registered it. An event therefore schedules its
//! task by index, without the wakers, locks and reference counts that a general runtime needs for each request. tokio's
//! `sync` types and `select!` work here; its sockets, timers and `spawn` do not.
//!
//! Tasks read the time from `tokio::time::Instant`. That is the system's clock, except in the simulator, which drives the
//! loop itself (`guest.rs`).

mod guest;
mod socket;
mod time;

pub use guest::GuestLoop;
pub use socket::LoopSocket;
pub use time::{Interval, sleep, sleep_until, timeout, timeout_at};

use mio::{Events, Registry, Token};
use parking_lot::Mutex;
use socket::Readiness;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::Duration;
use time::Timers;

/// Maximum number of events per turn.
const EVENTS_MAX: usize = 256;

/// Number of passes after which the loop checks its sockets and timers again.
const PASSES_MAX: usize = 4;

/// Number of ready operations after which a task yields, so that a socket that is always ready cannot starve the others.
const BUDGET: u8 = 32;

/// Number of events up to which a busy loop postpones [`unpark_later`].
const EVENTS_PER_UNPARK_MAX: usize = 32;

const REMOTE_WAKE: Token = Token(usize::MAX);

thread_local! {
    static CURRENT: RefCell<Option<Rc<EventLoop>>> = const { RefCell::new(None) };
    /// The bytes to receive before the next call of the [`ReceiveHook`].
    static RECEIVE_LEFT: Cell<usize> = const { Cell::new(0) };
    static RECEIVE_HOOK: RefCell<Option<ReceiveHook>> = const { RefCell::new(None) };
    static BUDGET_LEFT: Cell<u8> = const { Cell::new(0) };
}

/// A callback that returns the number of received bytes after which it is called again.
type ReceiveHook = Box<dyn Fn() -> usize>;

struct EventLoop {
    /// `None` in a [`GuestLoop`].
    registry: Option<Registry>,
    inbox: Arc<Inbox>,
    tasks: RefCell<Tasks>,
    timers: RefCell<Timers>,
    /// Index of the task that is being polled.
    running: Cell<usize>,
    /// Number of tasks in the current pass.
    pass_size: Cell<usize>,
    /// The threads that [`unpark_later`] has been called for.
    to_unpark: RefCell<Vec<Thread>>,
}

#[derive(Default)]
struct Tasks {
    slab: Vec<TaskSlot>,
    free: Vec<usize>,
    /// The tasks of the next pass.
    ready: Vec<usize>,
    /// The wakers of the tasks that have yielded until the next turn.
    yielded: Vec<Waker>,
}

/// A place in the slab. A late wake-up for its previous task only causes a spurious poll.
struct TaskSlot {
    /// `None` while the slot is free or its task is being polled.
    task: Option<Task>,
    is_ready: bool,
    handle: Arc<TaskHandle>,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    waker: Waker,
}

/// The part of a task that other threads can use.
struct TaskHandle {
    index: usize,
    inbox: Arc<Inbox>,
    readiness: Readiness,
}

/// The tasks that other threads have woken. Only the first of a batch costs a system call.
struct Inbox {
    woken: Mutex<Vec<usize>>,
    /// Wakes the loop itself.
    waker: Waker,
}

/// A waker that interrupts the wait for events.
struct PollWaker(mio::Waker);

/// Runs an event loop on this thread until `main` completes, and then drops the other tasks.
///
/// A panic in `main` propagates. A panic in another task ends only that task.
pub fn block_on(main: impl Future<Output = ()> + 'static) -> io::Result<()> {
    let mut poller = mio::Poll::new()?;
    let waker = Arc::new(PollWaker(mio::Waker::new(poller.registry(), REMOTE_WAKE)?));
    let event_loop = EventLoop::new(Some(poller.registry().try_clone()?), waker.into());

    CURRENT.set(Some(event_loop.clone()));
    spawn(main);
    let result = event_loop.run(&mut poller);

    event_loop.drop_tasks();
    CURRENT.take();
    result
}

/// Starts a task on this thread's loop.
pub fn spawn(future: impl Future<Output = ()> + 'static) {
    let future = Box::pin(future);
    with_current(|event_loop| event_loop.add(future));
}

/// Sets the callback that runs as this thread's sockets receive data.
pub fn on_receive(hook: ReceiveHook) {
    RECEIVE_HOOK.set(Some(hook));
}

#[inline]
fn count_received(bytes: usize) {
    let call_hook = || RECEIVE_HOOK.with_borrow(|hook| hook.as_ref().map_or(0, |hook| hook()));
    RECEIVE_LEFT.set(RECEIVE_LEFT.get().checked_sub(bytes).unwrap_or_else(call_hook));
}

/// Unparks `thread`. On a worker, that waits until no socket is ready, so that one wake-up serves many clients.
pub fn unpark_later(thread: &Thread) {
    CURRENT.with_borrow(|current| {
        let Some(event_loop) = current else { return thread.unpark() };

        let mut to_unpark = event_loop.to_unpark.borrow_mut();
        if to_unpark.iter().all(|listed| listed.id() != thread.id()) {
            to_unpark.push(thread.clone());
        }
    });
}

/// Returns `true` if no other task runs in this pass.
pub fn is_alone() -> bool {
    with_current(|event_loop| event_loop.pass_size.get() == 1)
}

/// Waits until the other tasks of this pass have run. Unlike [`yield_now`], this costs no system call.
pub fn next_pass() -> impl Future<Output = ()> {
    let mut has_waited = false;
    poll_fn(move |context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
}

/// Waits until the loop has checked its sockets and timers.
pub async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| if std::mem::replace(&mut has_yielded, true) { Poll::Ready(()) } else { defer(context) }).await;
}

/// Yields if the task has run for long without waiting.
pub async fn consume_budget() {
    poll_fn(poll_budget).await;
}

#[inline]
fn poll_budget(context: &mut Context<'_>) -> Poll<()> {
    let Some(left) = BUDGET_LEFT.get().checked_sub(1) else { return defer(context) };
    BUDGET_LEFT.set(left);
    Poll::Ready(())
}

fn defer(context: &Context<'_>) -> Poll<()> {
    with_current(|event_loop| event_loop.tasks.borrow_mut().yielded.push(context.waker().clone()));
    Poll::Pending
}

fn with_current<T>(act: impl FnOnce(&EventLoop) -> T) -> T {
    CURRENT.with_borrow(|current| act(current.as_ref().expect("called on a worker")))
}

impl EventLoop {
    fn new(registry: Option<Registry>, waker: Waker) -> Rc<EventLoop> {
        Rc::new(EventLoop {
            registry,
            inbox: Arc::new(Inbox { woken: Mutex::default(), waker }),
            tasks: RefCell::default(),
            timers: RefCell::default(),
            running: Cell::new(0),
            pass_size: Cell::new(0),
            to_unpark: RefCell::default(),
        })
    }

    fn run(&self, poller: &mut mio::Poll) -> io::Result<()> {
        let mut events = Events::with_capacity(EVENTS_MAX);
        let mut pass = Vec::new();
        let mut events_since_unpark = 0;

        while self.tasks.borrow().slab[0].task.is_some() {
            let until_timer = self.timers.borrow_mut().expire();
            let must_unpark = !self.to_unpark.borrow().is_empty();
            let is_busy = must_unpark || self.tasks.borrow().has_work();
            match poller.poll(&mut events, if is_busy { Some(Duration::ZERO) } else { until_timer }) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                result => result?,
            }

            self.dispatch(&events);
            self.run_passes(&mut pass);

            if !self.to_unpark.borrow().is_empty() {
                events_since_unpark += events.iter().count();
                if events.is_empty() || events_since_unpark >= EVENTS_PER_UNPARK_MAX {
                    events_since_unpark = 0;
                    self.unpark_all();
                }
            }
        }
        Ok(())
    }

    /// Wakes the tasks that have yielded, and runs the ready ones. `pass` is an empty buffer.
    #[inline]
    fn run_passes(&self, pass: &mut Vec<usize>) {
        self.wake_yielded();

        for _ in 0..PASSES_MAX {
            std::mem::swap(pass, &mut self.tasks.borrow_mut().ready);
            self.pass_size.set(pass.len());
            for index in pass.drain(..) {
                self.poll_task(index);
            }
        }
    }

    /// Drops the unfinished tasks. Their destructors may wake tasks and cancel timers, so the loop must be current.
    fn drop_tasks(&self) {
        let unfinished: Vec<_> = self.tasks.borrow_mut().slab.iter_mut().map(|slot| slot.task.take()).collect();
        drop(unfinished);
        self.unpark_all();
    }

    fn unpark_all(&self) {
        for thread in self.to_unpark.borrow_mut().drain(..) {
            thread.unpark();
        }
    }

    /// Schedules the tasks that have events.
    fn dispatch(&self, events: &Events) {
        let mut tasks = self.tasks.borrow_mut();
        for event in events {
            match event.token() {
                REMOTE_WAKE => self.inbox.deliver(&mut tasks),
                Token(index) => {
                    tasks.slab[index].handle.readiness.record(event);
                    tasks.schedule(index);
                }
            }
        }
    }

    #[inline]
    fn wake_yielded(&self) {
        let mut tasks = self.tasks.borrow_mut();
        if tasks.yielded.is_empty() {
            return;
        }

        let mut yielded = std::mem::take(&mut tasks.yielded);
        drop(tasks);
        for waker in yielded.drain(..) {
            waker.wake();
        }

        // Keep the allocation for the next turn.
        let replaced = std::mem::replace(&mut self.tasks.borrow_mut().yielded, yielded);
        debug_assert!(replaced.is_empty(), "a task yields only while it is polled");
    }

    #[inline]
    fn poll_task(&self, index: usize) {
        let Some(mut task) = self.tasks.borrow_mut().take(index) else { return };
        self.running.set(index);
        BUDGET_LEFT.set(BUDGET);
        match catch_unwind(AssertUnwindSafe(|| task.future.as_mut().poll(&mut Context::from_waker(&task.waker)))) {
            Ok(Poll::Pending) => self.tasks.borrow_mut().slab[index].task = Some(task),
            Err(panic) if index == 0 || self.registry.is_none() => std::panic::resume_unwind(panic),
            // The main task's slot stays empty, which ends the loop.
            _ if index == 0 => {}
            _ => self.tasks.borrow_mut().free.push(index),
        }
    }

    fn add(&self, future: Pin<Box<dyn Future<Output = ()>>>) {
        let mut tasks = self.tasks.borrow_mut();
        let index = tasks.free.pop().unwrap_or(tasks.slab.len());
        if index == tasks.slab.len() {
            let handle = Arc::new(TaskHandle { index, inbox: self.inbox.clone(), readiness: Readiness::default() });
            tasks.slab.push(TaskSlot { task: None, is_ready: false, handle });
        }
        tasks.slab[index].task = Some(Task { future, waker: tasks.slab[index].handle.clone().into() });
        tasks.schedule(index);
    }
}

impl Tasks {
    fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.yielded.is_empty()
    }

    fn schedule(&mut self, index: usize) {
        if !std::mem::replace(&mut self.slab[index].is_ready, true) {
            self.ready.push(index);
        }
    }

    fn take(&mut self, index: usize) -> Option<Task> {
        self.slab[index].is_ready = false;
        self.slab[index].task.take()
    }
}

impl Wake for TaskHandle {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let scheduled = CURRENT.try_with(|current| {
            let current = current.borrow();
            let own = current.as_ref().filter(|event_loop| Arc::ptr_eq(&event_loop.inbox, &self.inbox));
            own.map(|event_loop| event_loop.tasks.borrow_mut().schedule(self.index))
        });
        if scheduled != Ok(Some(())) {
            self.inbox.push(self.index);
        }
    }
}

impl Inbox {
    fn push(&self, index: usize) {
        let mut woken = self.woken.lock();
        let last = woken.last().copied();
        if last != Some(index) {
            woken.push(index);
        }
        drop(woken);
        if last.is_none() {
            self.waker.wake_by_ref();
        }
    }

    fn deliver(&self, tasks: &mut Tasks) {
        for index in self.woken.lock().drain(..) {
            tasks.schedule(index);
        }
    }
}

impl Wake for PollWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // This can fail only once the loop has ended.
        let _ = self.0.wake();
    }
}

#[cfg(test)]
mod tests;
