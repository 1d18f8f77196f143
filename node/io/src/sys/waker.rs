//! Wakes a task from any thread, for example after `CLIENT KILL`, a forwarded reply or the start of shutdown.
//!
//! A task checks for a notification each time it runs, which costs one atomic load; only the notifier takes a lock. The
//! task registers its waker once, so waiting on its socket needs no registration here.

use dcache_core::clients::Wake;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use tokio::sync::Notify;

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

/// A queue of wake-ups for the tasks of one worker.
///
/// Waking a thread costs a system call. With this queue, many simultaneous wake-ups cost only one, for example when a
/// replica acknowledges the writes of many clients.
#[derive(Default)]
pub struct BatchWaker {
    pending: Mutex<Vec<Wake>>,
    notify: Notify,
}

impl BatchWaker {
    /// Schedules `wake` to be called on the worker's thread.
    pub fn wake(&self, wake: &Wake) {
        let is_first = {
            let mut pending = self.pending.lock();
            pending.push(wake.clone());
            pending.len() == 1
        };
        if is_first {
            self.notify.notify_one();
        }
    }

    /// Calls the queued wake-ups as they arrive. Must run on the worker's thread, and never returns.
    pub async fn run(&self) {
        loop {
            self.notify.notified().await;
            let pending = std::mem::take(&mut *self.pending.lock());
            pending.iter().for_each(|wake| wake());
        }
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
