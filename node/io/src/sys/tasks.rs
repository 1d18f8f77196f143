//! Spawns and joins futures off the data path, compiled only once.
//!
//! tokio and `futures` instantiate their task code for every type of future, at up to 30 KB of machine code each.
//! These functions box the future and its result first, which costs an allocation for each.

use futures_util::future::BoxFuture;
use std::any::Any;
use tokio::runtime::Handle;
use tokio::task::{JoinError, JoinHandle};

type AnyOutput = Box<dyn Any + Send>;

/// Spawns a task on the current runtime.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_on(&Handle::current(), task)
}

/// Spawns a task on `runtime`.
pub fn spawn_on(runtime: &Handle, task: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    runtime.spawn::<BoxFuture<'static, ()>>(Box::pin(task))
}

/// Runs a task on `runtime` and returns its result. The task continues if the caller is cancelled.
pub async fn run_on<T: Send + 'static>(runtime: &Handle, task: BoxFuture<'static, T>) -> Result<T, JoinError> {
    let erased: BoxFuture<'static, AnyOutput> = Box::pin(async { Box::new(task.await) as AnyOutput });
    runtime.spawn(erased).await.map(downcast)
}

/// Runs `work` on a blocking thread of `runtime` and returns its result.
pub async fn run_blocking<T: Send + 'static>(
    runtime: &Handle,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let erased: Box<dyn FnOnce() -> AnyOutput + Send> = Box::new(|| Box::new(work()));
    runtime.spawn_blocking(erased).await.map(downcast)
}

/// Runs the futures concurrently within the current task, and returns their results in order.
pub fn join_all<'a, T: Send + 'a>(
    futures: impl IntoIterator<Item: Future<Output = T> + Send + 'a>,
) -> BoxFuture<'a, Vec<T>> {
    let mut slots: Vec<(BoxFuture<'a, T>, Option<T>)> = Vec::new();
    for future in futures {
        slots.push((Box::pin(future), None));
    }

    Box::pin(async move {
        let mut running: Vec<BoxFuture<'_, ()>> = Vec::new();
        for (future, result) in &mut slots {
            running.push(Box::pin(async move { *result = Some(future.await) }));
        }
        futures_util::future::join_all(running).await;

        let mut results = Vec::new();
        for (_, result) in slots {
            results.push(result.expect("every future has completed"));
        }
        results
    })
}

fn downcast<T: 'static>(output: AnyOutput) -> T {
    *output.downcast().expect("the task has boxed a value of this type")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{Instant, sleep};

    #[tokio::test(start_paused = true)]
    async fn joined_futures_overlap_and_keep_their_order() {
        let began = Instant::now();
        let wait = |seconds| async move {
            sleep(Duration::from_secs(seconds)).await;
            seconds
        };

        assert_eq!(join_all([3, 1, 2].map(wait)).await, [3, 1, 2]);
        assert_eq!(began.elapsed().as_secs(), 3);
    }
}
