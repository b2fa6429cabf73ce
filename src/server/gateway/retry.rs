//! Retries long-running operations that depend on another cluster.

use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::Gateway;

/// Bounds of the exponential backoff between attempts.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// An attempt that runs for this long resets the backoff.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(10);

impl Gateway {
    /// Repeats `attempt` with backoff until `ended` is cancelled. Retries immediately when a link comes up. Calls
    /// `failed` with the error of each attempt.
    pub(super) async fn retry_until_cancelled<F: Future<Output = Result<(), String>>>(
        &self,
        ended: &CancellationToken,
        attempt: impl Fn() -> F,
        failed: impl Fn(String),
    ) {
        let mut reached = self.link_up.subscribe();
        let mut pause = MIN_RETRY_DELAY;
        loop {
            reached.borrow_and_update();
            let begun = Instant::now();
            let Some(end) = ended.run_until_cancelled(attempt()).await else {
                return;
            };
            failed(end.err().unwrap_or_default());
            if begun.elapsed() > BACKOFF_RESET_TIME {
                pause = MIN_RETRY_DELAY;
            }
            let wait = tokio::time::timeout(pause.mul_f64(rand::random_range(0.75..1.25)), reached.changed());
            pause = match ended.run_until_cancelled(wait).await {
                None => return,
                Some(Ok(_)) => MIN_RETRY_DELAY,
                Some(Err(_)) => (pause * 2).min(MAX_RETRY_DELAY),
            };
        }
    }
}
