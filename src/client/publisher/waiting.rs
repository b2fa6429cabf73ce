//! How long a publisher retries, and how it reports waits.

use std::time::{Duration, Instant};

use super::session::Session;
use crate::error::ClientError;
use crate::model::limits::DUPLICATE_WINDOW_DEFAULT_US;
use crate::wire::v1;

/// Most faults are over sooner: a leader is elected, a node restarts.
const REPORT_AFTER: Duration = Duration::from_secs(2);
/// Minimum time between two reports of the same reason.
const REPORT_EVERY: Duration = Duration::from_secs(60);
/// Conditions that last, and are reported at once.
const LASTING: [&str; 3] = [IDS_FULL, "DISK_LOW", "TOO_MANY_PRODUCERS"];
const IDS_FULL: &str = "MESSAGE_IDS_FULL";
/// Added to the time after which the first message ids expire.
const IDS_SLACK: Duration = Duration::from_secs(30);

/// Why messages wait, for [`PublisherBuilder::on_wait`](super::PublisherBuilder::on_wait).
#[derive(Debug)]
pub struct WaitReport<'a> {
    /// The error for which messages wait.
    pub reason: &'a ClientError,
    /// For how long nothing has been stored.
    pub waited: Duration,
    /// How long the publisher waits without progress before it gives up.
    pub timeout: Duration,
}

/// State of the reports.
#[derive(Debug)]
pub(super) struct Waiting {
    /// How long the stream remembers message ids.
    ids_window: Duration,
    /// Reason and time of the last report.
    last_report: Option<(String, Instant)>,
}

impl Waiting {
    pub(super) fn new(spec: Option<&v1::StreamSpec>) -> Self {
        let window = spec.and_then(|spec| spec.duplicate_window_us);
        Waiting {
            ids_window: Duration::from_micros(window.unwrap_or(DUPLICATE_WINDOW_DEFAULT_US)),
            last_report: None,
        }
    }
}

impl Session {
    /// Fails if there was no progress for too long.
    pub(super) fn check_timeout(&mut self, now: Instant, error: ClientError) -> Result<(), ClientError> {
        let stuck = match self.flight.stuck_since().into_iter().chain(self.waiting_since).min() {
            Some(since) => now.saturating_duration_since(since),
            None => {
                self.trouble = None;
                return Ok(());
            }
        };
        // The last attempt may have had no time to be answered: the server's earlier error explains more.
        let error = error.after(self.trouble.take());
        let timeout = self.timeout(Some(&error));
        if stuck < timeout {
            self.report_wait(stuck, timeout, &error);
            self.trouble = Some(error);
            return Ok(());
        }
        let message = format!(
            "gave up after {:.1} s without progress; the last reason given: {}",
            stuck.as_secs_f64(),
            error.message
        );
        Err(ClientError { message, ..error })
    }

    /// How long messages that are stuck for this reason are retried.
    pub(super) fn timeout(&self, reason: Option<&ClientError>) -> Duration {
        let retry_for = self.config.retry_for;
        match reason {
            // This condition ends by itself, at a known time.
            Some(e) if e.reason == IDS_FULL && !retry_for.is_zero() => {
                retry_for.max(self.waiting.ids_window + IDS_SLACK)
            }
            Some(_) | None => retry_for,
        }
    }

    /// Nothing was answered for this long. Returns when to report that, if it is too early now.
    pub(super) fn report_silence(
        &mut self,
        stuck: Duration,
        timeout: Duration,
        silence: ClientError,
    ) -> Option<Duration> {
        if self.config.on_wait.is_none() || self.trouble.is_some() {
            return None;
        }
        if stuck < REPORT_AFTER {
            return Some(REPORT_AFTER);
        }
        self.report_wait(stuck, timeout, &silence);
        None
    }

    fn report_wait(&mut self, waited: Duration, timeout: Duration, reason: &ClientError) {
        let Some(hook) = &self.config.on_wait else { return };
        let is_known =
            |(last_reason, at): &(String, Instant)| *last_reason == reason.reason && at.elapsed() < REPORT_EVERY;
        if self.waiting.last_report.as_ref().is_some_and(is_known) {
            return;
        }
        if waited >= REPORT_AFTER || LASTING.contains(&reason.reason.as_str()) {
            hook(&WaitReport {
                reason,
                waited,
                timeout,
            });
            self.waiting.last_report = Some((reason.reason.clone(), Instant::now()));
        }
    }
}
