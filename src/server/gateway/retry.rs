//! Retries long-running operations that depend on another cluster.

use std::fmt::Display;
use std::time::{Duration, Instant};

use tokio_util::sync::CancellationToken;

use super::link::LinkSet;
use crate::base::Backoff;

/// Bounds of the exponential backoff between attempts.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(100);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The upper bound while clients wait for the operation.
const URGENT_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The backoff is reset if an attempt runs for at least this long before it fails.
const BACKOFF_RESET_TIME: Duration = Duration::from_secs(10);

/// Repeats `attempt` with backoff until `ended` is cancelled. Retries immediately when a link comes up. Calls `failed`
/// with the error message of each attempt.
pub(super) async fn retry_until_cancelled<E: Display, F: Future<Output = Result<(), E>>>(
    links: &LinkSet,
    ended: &CancellationToken,
    is_urgent: impl Fn(&Result<(), E>) -> bool,
    attempt: impl Fn() -> F,
    failed: impl Fn(String),
) {
    let mut link_up = links.watch_up();
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        link_up.borrow_and_update();
        let started = Instant::now();
        let Some(result) = ended.run_until_cancelled(attempt()).await else {
            return;
        };
        let limit = if is_urgent(&result) {
            URGENT_RETRY_DELAY
        } else {
            MAX_RETRY_DELAY
        };
        failed(result.err().map(|error| error.to_string()).unwrap_or_default());
        if started.elapsed() > BACKOFF_RESET_TIME {
            backoff.reset();
        }
        let delay = backoff.next_delay().min(limit).mul_f64(rand::random_range(0.75..1.25));
        match ended
            .run_until_cancelled(tokio::time::timeout(delay, link_up.changed()))
            .await
        {
            None => return,
            Some(Ok(_)) => backoff.reset(),
            Some(Err(_)) => {}
        }
    }
}
