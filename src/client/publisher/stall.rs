//! The publisher's retry timeout, and its reports of stalls.

use std::time::{Duration, Instant};

use super::session::Session;
use crate::error::{ClientError, reason};
use crate::model::limits::DUPLICATE_WINDOW_DEFAULT_US;
use crate::wire::v1;

/// How long a stall lasts before it is reported. Most faults, such as a leader election, end sooner.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Minimum time between two reports of the same reason.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// Error reasons that are known to last a long time, so a stall with one of them is reported immediately.
const LASTING_REASONS: [&str; 4] = [IDS_FULL, "DISK_LOW", reason::QUOTA_EXCEEDED, "TOO_MANY_PRODUCERS"];
const IDS_FULL: &str = "MESSAGE_IDS_FULL";
/// Margin added to the deduplication window when waiting for message IDs to expire.
const ID_EXPIRY_MARGIN: Duration = Duration::from_secs(30);

/// A report of a stalled publisher, for [`PublisherBuilder::on_wait`](super::PublisherBuilder::on_wait).
#[derive(Debug)]
#[non_exhaustive]
pub struct WaitReport<'a> {
    /// The error that is causing the stall.
    pub reason: &'a ClientError,
    /// The time since the last progress.
    pub waited: Duration,
    /// The time without progress after which the publisher fails.
    pub timeout: Duration,
}

/// State for timing out and reporting stalls.
#[derive(Debug)]
pub(super) struct StallState {
    /// The stream's deduplication window.
    ids_window: Duration,
    /// Reason and time of the last report.
    last_report: Option<(String, Instant)>,
}

impl StallState {
    pub(super) fn new(spec: Option<&v1::StreamSpec>) -> Self {
        let window = spec.and_then(|spec| spec.duplicate_window_us);
        StallState {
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
                self.last_error = None;
                return Ok(());
            }
        };
        let is_at_quota = |error: &ClientError| error.reason == reason::QUOTA_EXCEEDED;
        if is_at_quota(&error) && !self.last_error.as_ref().is_some_and(is_at_quota) {
            tracing::warn!(%error, "cannot reopen the session yet; retrying");
        }
        // The last attempt may have been cut short, so prefer a more informative earlier error.
        let error = error.merge_earlier(self.last_error.take());
        let timeout = self.timeout(Some(&error));
        if stuck < timeout {
            self.report_wait(stuck, timeout, &error);
            self.last_error = Some(error);
            return Ok(());
        }
        let message = format!(
            "gave up after {:.1} s without progress; last error: {}",
            stuck.as_secs_f64(),
            error.message
        );
        Err(ClientError { message, ..error })
    }

    /// Returns how long to retry messages that are stalled for this reason.
    pub(super) fn timeout(&self, reason: Option<&ClientError>) -> Duration {
        let retry_for = self.config.retry_for;
        match reason {
            // A full deduplication table clears automatically within the deduplication window, so wait at least that
            // long.
            Some(e) if e.reason == IDS_FULL && !retry_for.is_zero() => {
                retry_for.max(self.waiting.ids_window + ID_EXPIRY_MARGIN)
            }
            Some(_) | None => retry_for,
        }
    }

    /// Reports to the `on_wait` hook that the server has not responded for `stuck`. If the stall is still too short to
    /// report, returns the duration at which to call this again.
    pub(super) fn report_no_response(
        &mut self,
        stuck: Duration,
        timeout: Duration,
        no_response: ClientError,
    ) -> Option<Duration> {
        if self.config.on_wait.is_none() || self.last_error.is_some() {
            return None;
        }
        if stuck < REPORT_DELAY {
            return Some(REPORT_DELAY);
        }
        self.report_wait(stuck, timeout, &no_response);
        None
    }

    fn report_wait(&mut self, waited: Duration, timeout: Duration, reason: &ClientError) {
        let Some(hook) = &self.config.on_wait else { return };
        let is_known =
            |(last_reason, at): &(String, Instant)| *last_reason == reason.reason && at.elapsed() < REPORT_INTERVAL;
        if self.waiting.last_report.as_ref().is_some_and(is_known) {
            return;
        }
        if waited >= REPORT_DELAY || LASTING_REASONS.contains(&reason.reason.as_str()) {
            hook(&WaitReport {
                reason,
                waited,
                timeout,
            });
            self.waiting.last_report = Some((reason.reason.clone(), Instant::now()));
        }
    }
}
