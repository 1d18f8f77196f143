//! Waking one task from anywhere: another client's kill, an answered forward, the node's stop.
//!
//! A task looks whether it was nudged whenever it runs, which is one load; only who nudges pays more. It says once in its
//! life how to wake it, so a turn that waits for its socket registers nothing here.

use dcache_core::clients::Wake;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Waker};
use tokio::sync::Notify;

/// Nudges that one task waits for; several before it looks are one.
#[derive(Default)]
pub struct TaskNotify {
    is_notified: AtomicBool,
    waker: Mutex<Option<Waker>>,
}

impl TaskNotify {
    /// Has the task look. One that never said how to wake it finds the nudge when it first looks.
    pub fn notify(&self) {
        self.is_notified.store(true, Ordering::Release);
        if let Some(waker) = &*self.waker.lock() {
            waker.wake_by_ref();
        }
    }

    /// From now on nudges wake the task of `context`; it must be the one task that calls [`TaskNotify::take`].
    pub fn attach(&self, context: &Context<'_>) {
        *self.waker.lock() = Some(context.waker().clone());
    }

    /// Whether there was a nudge since the last call.
    pub fn take(&self) -> bool {
        self.is_notified.load(Ordering::Relaxed) && self.is_notified.swap(false, Ordering::Acquire)
    }
}

/// Gathers who is to be woken on one worker's thread. To wake a thread costs a system call; many that are woken together, as
/// when other nodes have acknowledged what many clients wrote, cost one.
#[derive(Default)]
pub struct BatchWaker {
    pending: Mutex<Vec<Wake>>,
    notify: Notify,
}

impl BatchWaker {
    /// What `wake` does is done on the worker's thread, soon.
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

    /// Runs on the worker's thread for as long as that does.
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
    fn a_nudge_is_seen_once_and_wakes_whoever_attached() {
        let counter = Arc::new(Counter(AtomicUsize::new(0)));
        let waker = Waker::from(counter.clone());
        let notify = TaskNotify::default();
        assert!(!notify.take());
        notify.notify();
        notify.attach(&Context::from_waker(&waker));
        assert!(notify.take() && !notify.take(), "one from before is not lost");
        notify.notify();
        notify.notify();
        assert!(notify.take() && !notify.take());
        assert_eq!(counter.0.load(Ordering::Relaxed), 2);
    }
}
