//! Wakes a task from any thread, for example after `CLIENT KILL`, a forwarded reply or the start of shutdown.
//!
//! A task checks for a notification each time it runs, which costs one atomic load; only the notifier takes a lock. The
//! task registers its waker once, so waiting on its socket needs no registration here.

use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};

/// A notification flag for one task. Notifications that arrive before the task checks are coalesced.
#[derive(Default)]
pub struct TaskNotify {
    is_notified: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl TaskNotify {
    /// Sets the flag and wakes the task. A task that has not attached yet sees the flag on its first check.
    pub fn notify(&self) {
        self.is_notified.store(true, Ordering::Release);
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// Registers the task of `context` to be woken by notifications. It must be the only task that calls
    /// [`TaskNotify::take`].
    pub fn attach(&self, context: &Context<'_>) {
        *self.waker.lock() = Some(context.waker().clone());
    }

    /// Clears the flag and returns whether it was set.
    pub fn take(&self) -> bool {
        self.is_notified.load(Ordering::Relaxed) && self.is_notified.swap(false, Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::task::Wake;

    struct Counter(AtomicUsize);

    impl Wake for Counter {
        fn wake(self: Arc<Counter>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn notifications_coalesce_and_wake_attached_task() {
        let counter = Arc::new(Counter(AtomicUsize::new(0)));
        let waker = Waker::from(counter.clone());
        let notify = TaskNotify::default();
        assert!(!notify.take());
        notify.notify();
        notify.attach(&Context::from_waker(&waker));
        assert!(notify.take() && !notify.take(), "a notification sent before attaching is not lost");
        notify.notify();
        notify.notify();
        assert!(notify.take() && !notify.take());
        assert_eq!(counter.0.load(Ordering::Relaxed), 2);
    }
}
