//! Awaiting blocking work.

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

/// From now on this thread runs blocking work itself, immediately. For simulations, which would not be reproducible
/// with a second thread.
pub fn run_in_place_on_this_thread() {
    IN_PLACE.set(true);
}

/// Whether this thread runs blocking work itself.
pub fn runs_in_place() -> bool {
    IN_PLACE.get()
}

/// Runs `work` on a thread where blocking is allowed. It continues if the caller goes away. The error is a panic.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    if runs_in_place() {
        return Ok(work());
    }
    tokio::task::spawn_blocking(work).await
}

/// Awaits the result of blocking work on another thread. On a thread that runs blocking work itself, nothing else runs
/// meanwhile, so that the other thread's speed has no influence.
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

/// Lets a task that works through a queue without ever waiting give its thread to other tasks. The tasks that it has
/// woken may not run on another thread before that.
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

    /// The time since the start, including the pauses.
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
