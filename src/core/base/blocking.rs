//! Helpers for running blocking work from async code.
//!
//! Server code must use `run_blocking` instead of Tokio's `spawn_blocking`, or the simulation cannot run it.

use std::any::Any;
use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};

thread_local! {
    static IN_PLACE: Cell<bool> = const { Cell::new(false) };
}

/// Makes the current thread run blocking work inline from now on. Used by simulations, which would not be deterministic
/// with a second thread.
pub fn run_in_place_on_this_thread() {
    IN_PLACE.set(true);
}

/// Returns whether the current thread runs blocking work inline.
pub fn runs_in_place() -> bool {
    IN_PLACE.get()
}

/// Runs `work` on Tokio's blocking pool. The work continues if the returned future is dropped. Returns an error if
/// `work` panics.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    if runs_in_place() {
        return Ok(work());
    }
    let result = spawn_blocking(Box::new(|| Box::new(work()))).await?;
    Ok(*result.downcast().expect("the task returns the result of `work`"))
}

/// Erases the types of the work, so that Tokio's code for a task is compiled only once.
fn spawn_blocking(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> JoinHandle<Box<dyn Any + Send>> {
    tokio::task::spawn_blocking(work)
}

/// Awaits a future that is completed by another thread. In a simulation this blocks the current thread instead of
/// yielding, so that the other thread's timing cannot affect the result.
pub async fn await_thread<F: Future>(work: F) -> F::Output {
    if !runs_in_place() {
        return work.await;
    }
    park_until(work)
}

/// Blocks the current thread until `work` completes.
fn park_until<F: Future>(work: F) -> F::Output {
    let mut work = pin!(tokio::task::unconstrained(work));
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A task on the blocking pool that consumes a bounded queue of `I` and produces a `T`.
///
/// Dropping the worker closes the queue. In a simulation, the drop also waits for the task and drops its result, so
/// that the side effects of an aborted worker do not depend on the timing of its thread.
pub struct BlockingWorker<I, T> {
    queue: Option<mpsc::Sender<I>>,
    task: Option<JoinHandle<T>>,
}

impl<I: Send + 'static, T: Send + 'static> BlockingWorker<I, T> {
    /// Starts `work`, which must return once its queue is closed.
    pub fn spawn(capacity: usize, work: impl FnOnce(mpsc::Receiver<I>) -> T + Send + 'static) -> Self {
        let (queue, items) = mpsc::channel(capacity);
        Self {
            queue: Some(queue),
            task: Some(tokio::task::spawn_blocking(move || work(items))),
        }
    }

    /// Queues an item, waiting for capacity. Returns `false` if the task has stopped reading.
    pub async fn send(&self, item: I) -> bool {
        let Some(queue) = &self.queue else { return false };
        await_thread(queue.send(item)).await.is_ok()
    }

    /// Queues an item without waiting. Returns `false` if the queue is full or the task has stopped reading.
    pub fn try_send(&self, item: I) -> bool {
        self.queue.as_ref().is_some_and(|queue| queue.try_send(item).is_ok())
    }

    /// Closes the queue and waits for the result. Returns an error if the task panicked.
    pub async fn finish(mut self) -> Result<T, JoinError> {
        self.queue = None;
        await_thread(self.task.take().expect("only `finish` and `drop` take the task")).await
    }
}

impl<I, T> Drop for BlockingWorker<I, T> {
    fn drop(&mut self) {
        self.queue = None;
        if runs_in_place()
            && let Some(task) = self.task.take()
        {
            drop(park_until(task));
        }
    }
}

/// Makes a busy task yield periodically. Otherwise a task that never waits could delay the tasks that it has woken,
/// because Tokio may not move them to another thread.
pub struct TimeSlice {
    started: Instant,
    resumed: Instant,
}

impl TimeSlice {
    const LENGTH: Duration = Duration::from_millis(2);

    pub fn start() -> Self {
        let now = Instant::now();
        Self {
            started: now,
            resumed: now,
        }
    }

    /// Returns the time since this value was created, including time spent yielding.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Yields if the task has used up its time slice. A simulation never yields, because it must not depend on real
    /// time.
    pub async fn yield_if_spent(&mut self) {
        if !runs_in_place() && self.resumed.elapsed() >= Self::LENGTH {
            tokio::task::yield_now().await;
            self.resumed = Instant::now();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn worker_consumes_its_queue_before_finishing() {
        let worker = BlockingWorker::spawn(1, |mut items: mpsc::Receiver<u32>| {
            std::iter::from_fn(|| items.blocking_recv()).sum::<u32>()
        });
        for item in 1..=4 {
            assert!(worker.send(item).await);
        }
        assert_eq!(worker.finish().await.ok(), Some(10));
    }

    #[tokio::test]
    async fn dropped_worker_releases_its_result_in_a_simulation() {
        run_in_place_on_this_thread();
        let resource = Arc::new(());
        let held = resource.clone();
        let worker = BlockingWorker::spawn(1, move |mut items: mpsc::Receiver<()>| {
            while items.blocking_recv().is_some() {}
            // Stands in for a thread that is starved of CPU time.
            std::thread::sleep(Duration::from_millis(50));
            held
        });
        drop(worker);
        IN_PLACE.set(false);
        assert_eq!(Arc::strong_count(&resource), 1);
    }
}
