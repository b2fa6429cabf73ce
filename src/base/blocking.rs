//! Helpers for running blocking work from async code.

use std::cell::Cell;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use tokio::task::JoinError;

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
    tokio::task::spawn_blocking(work).await
}

/// Awaits a future that is completed by another thread. In a simulation this blocks the current thread instead of
/// yielding, so that the other thread's timing cannot affect the result.
pub async fn settled<F: Future>(work: F) -> F::Output {
    if !runs_in_place() {
        return work.await;
    }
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

/// Makes a busy task yield periodically. Without this, a task that never waits could delay the tasks that it has woken,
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

    /// Returns the time since the start, including time spent yielding.
    pub fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Yields if the slice is used up. A simulation never yields, because it must not depend on real time.
    pub async fn yield_if_spent(&mut self) {
        if !runs_in_place() && self.resumed.elapsed() >= Self::LENGTH {
            tokio::task::yield_now().await;
            self.resumed = Instant::now();
        }
    }
}
