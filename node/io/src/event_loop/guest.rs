//! An event loop that another runtime drives, one turn at a time. The simulator runs many of them on one thread.
//!
//! It has no poller, so its sockets are [`VirtualSocket`](crate::net::socket::VirtualSocket)s. A panic in any of its
//! tasks propagates.

use super::{CURRENT, EventLoop};
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

/// An event loop without a thread of its own. Dropping it drops its tasks.
pub struct GuestLoop(Rc<EventLoop>);

/// A guard that restores the thread's previous loop.
struct Entered(Option<Rc<EventLoop>>);

impl GuestLoop {
    /// Creates a loop that wakes `waker` if it needs a turn before its next timer.
    pub fn new(waker: Waker) -> GuestLoop {
        GuestLoop(EventLoop::new(None, waker))
    }

    /// Adds a task, which first runs in the next turn.
    pub fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.0.add(Box::pin(future));
        self.0.inbox.waker.wake_by_ref();
    }

    /// Runs the tasks that are ready. Returns the time until the next turn is due, or `None` if no timer is set.
    pub fn turn(&self) -> Option<Duration> {
        let _entered = self.enter();
        let event_loop = &self.0;

        event_loop.timers.borrow_mut().expire();
        event_loop.inbox.deliver(&mut event_loop.tasks.borrow_mut());
        event_loop.run_passes(&mut Vec::new());
        event_loop.unpark_all();

        let until_timer = event_loop.timers.borrow_mut().expire();
        if event_loop.tasks.borrow().has_work() { Some(Duration::ZERO) } else { until_timer }
    }

    fn enter(&self) -> Entered {
        Entered(CURRENT.replace(Some(self.0.clone())))
    }
}

impl Drop for GuestLoop {
    fn drop(&mut self) {
        let _entered = self.enter();
        self.0.drop_tasks();
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        CURRENT.set(self.0.take());
    }
}
