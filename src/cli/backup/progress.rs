//! Progress reports and the rate limit of a transfer.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::output;
use crate::units::show_size;

const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// After a pause, the transfer may catch up by at most this much time.
const BURST: Duration = Duration::from_millis(50);

#[derive(Debug)]
struct Counters {
    bytes: u64,
    reported: Instant,
    /// The time at which the rate limit allows the next transfer.
    next: Instant,
}

/// Counts the bytes of all concurrent transfers of a command.
#[derive(Debug)]
pub(super) struct Progress {
    verb: &'static str,
    /// Bytes per second.
    rate: Option<u64>,
    started: Instant,
    counters: Mutex<Counters>,
}

impl Progress {
    pub(super) fn new(verb: &'static str, rate: Option<u64>) -> Self {
        let started = Instant::now();
        Progress {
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

    /// Records a transfer, prints a progress line if one is due, and waits as long as the rate limit requires.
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
            let (total, rate) = (show_size(counters.bytes), show_size(rate as u64));
            output::status(format_args!("{} {total}, {rate}/s", self.verb));
        }
        let cost = Duration::from_secs_f64(bytes as f64 / self.rate? as f64);
        counters.next = counters.next.max(now.checked_sub(BURST).unwrap_or(now)) + cost;
        Some(counters.next)
    }
}
