//! Progress reports and the rate limit of a transfer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::Store;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// After a pause, the transfer may catch up by at most this much time.
const BURST: Duration = Duration::from_millis(50);

/// A report from a running operation.
#[derive(Debug)]
#[non_exhaustive]
pub enum Event {
    /// A problem that does not stop the operation.
    Warning(String),
    /// The total so far, sent every few seconds. `verb` is "read", "checked" or "restored".
    Progress {
        verb: &'static str,
        bytes: u64,
        bytes_per_second: u64,
    },
    /// Another `operation`, such as "run", holds the lease with this key. An abandoned lease lasts for `expiry`.
    Waiting {
        operation: &'static str,
        lease: String,
        expiry: Duration,
    },
}

#[derive(Debug)]
struct Counters {
    bytes: u64,
    reported: Instant,
    /// The time at which the rate limit allows the next transfer.
    next: Instant,
}

/// Counts the bytes of all concurrent transfers of an operation.
pub(super) struct Progress {
    store: Store,
    verb: &'static str,
    /// Bytes per second.
    rate: Option<u64>,
    started: Instant,
    counters: Mutex<Counters>,
}

impl Progress {
    pub(super) fn new(store: &Store, verb: &'static str, rate: Option<u64>) -> Self {
        let started = Instant::now();
        Progress {
            store: store.clone(),
            verb,
            rate,
            started,
            counters: Mutex::new(Counters {
                bytes: 0,
                reported: started,
                next: started,
            }),
        }
    }

    pub(super) fn is_rate_limited(&self) -> bool {
        self.rate.is_some()
    }

    /// Records a transfer, sends a progress event if one is due, and waits as long as the rate limit requires.
    pub(super) async fn advance(&self, bytes: usize) {
        if let Some(until) = self.record(bytes as u64) {
            tokio::time::sleep_until(until).await;
        }
    }

    fn record(&self, bytes: u64) -> Option<Instant> {
        let now = Instant::now();
        let mut counters = self.counters.lock();
        counters.bytes += bytes;
        if now.duration_since(counters.reported) >= REPORT_INTERVAL {
            counters.reported = now;
            let rate = counters.bytes as f64 / now.duration_since(self.started).as_secs_f64();
            self.store.notify(Event::Progress {
                verb: self.verb,
                bytes: counters.bytes,
                bytes_per_second: rate as u64,
            });
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate? as f64);
        counters.next = counters.next.max(now.checked_sub(BURST).unwrap_or(now)) + cost;
        Some(counters.next)
    }
}
