//! Confirms with the shard leaders that a reader has really reached the tail, throughout its session.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::Service;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::lookup::Consistency;

/// Minimum interval between two checks, for a reader that catches up repeatedly.
const CONFIRM_EVERY: Duration = Duration::from_millis(100);
/// Time for which a confirmation stays valid. A reader that is delivering the messages that arrived meanwhile need not
/// check again.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(1);
/// A check that takes longer is repeated, because the process may have been paused after the response arrived.
const ANSWERED_IN: Duration = Duration::from_secs(10);
/// Delay after a failed check.
const CONFIRM_AGAIN: Duration = Duration::from_secs(1);
/// Time that a heartbeat waits for a check, so that it can report the leaders' tails.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(2);

/// Runs read barriers on all shards of a session. Without them, a partitioned or paused replica would report its own
/// tail as the end of the shard.
pub(super) struct Confirm {
    consistency: Consistency,
    asking: Option<BoxFuture<'static, Result<(), ReadError>>>,
    /// Time of the last successful check. The check started after the session opened and after the last "caught up"
    /// frame, and the replicas have everything that was acknowledged before it.
    confirmed: Option<tokio::time::Instant>,
    not_before: tokio::time::Instant,
    /// Number of heartbeats since the last successful check.
    unconfirmed: u32,
    /// Number of failed checks since the last successful one.
    failed: u32,
    /// Time at which the last check ended.
    ended: tokio::time::Instant,
}

impl Confirm {
    pub(super) fn new(consistency: Consistency) -> Self {
        Self {
            consistency,
            asking: None,
            confirmed: None,
            not_before: tokio::time::Instant::now(),
            unconfirmed: 0,
            failed: 0,
            ended: tokio::time::Instant::now(),
        }
    }

    /// Returns `true` if a recent check succeeded, so that a reader at the tail has caught up.
    pub(super) fn is_confirmed(&self) -> bool {
        self.consistency == Consistency::Local || self.confirmed.is_some_and(|at| at.elapsed() <= CONFIRMED_FOR)
    }

    /// Consumes the confirmation after a "caught up" frame was sent. The next frame needs a new one.
    pub(super) fn used(&mut self) {
        self.confirmed = None;
        self.asking = None;
        self.not_before = tokio::time::Instant::now() + CONFIRM_EVERY;
    }

    /// Collects the result of the check if it is ready. A busy reader calls this regularly, because the age of a
    /// confirmation counts from when it is collected.
    fn take_answer(&mut self) {
        // The error can be ignored, because the reader checks again when it reaches the tail.
        let _ = self.wait().now_or_never();
    }

    /// Starts a check unless one is in flight.
    pub(super) fn begin(&mut self, service: &Arc<Service>, accesses: Result<Vec<ShardAccess>, ReadError>) {
        let service = service.clone();
        self.ask(async move { service.broker.barriers(&accesses?).await });
    }

    fn ask(&mut self, leaders: impl Future<Output = Result<(), ReadError>> + Send + 'static) {
        if self.asking.is_some() {
            return;
        }
        let not_before = self.not_before;
        self.asking = Some(Box::pin(async move {
            tokio::time::sleep_until(not_before).await;
            let asked = tokio::time::Instant::now();
            leaders.await?;
            match asked.elapsed() <= ANSWERED_IN {
                true => Ok(()),
                false => Err(ReadError::ReplicaUnavailable),
            }
        }));
    }

    /// Runs a check for a heartbeat, and returns the number of consecutive unconfirmed heartbeats, including this one.
    ///
    /// Local reads and standalone nodes need no check. Fails if the stream was removed.
    pub(super) async fn for_heartbeat(
        &mut self,
        service: &Arc<Service>,
        accesses: Result<Vec<ShardAccess>, ReadError>,
    ) -> Result<u32, ReadError> {
        if self.consistency == Consistency::Local || service.broker.is_alone() {
            return Ok(0);
        }
        self.unconfirmed += 1;
        self.begin(service, accesses);
        // On timeout the check keeps running, and a late result still counts.
        match tokio::time::timeout(HEARTBEAT_WAIT, self.wait()).await {
            Ok(Err(e)) if matches!(e, ReadError::Removed) => Err(e),
            Ok(Ok(()) | Err(_)) | Err(_) => Ok(self.unconfirmed),
        }
    }

    /// Runs a check in the background at the given interval, and returns the number of consecutive failures.
    ///
    /// This is for a reader that gets no heartbeats because one shard keeps it busy, while another shard may be
    /// unreachable.
    pub(super) fn while_busy(
        &mut self,
        every: Duration,
        service: &Arc<Service>,
        accesses: impl FnOnce() -> Result<Vec<ShardAccess>, ReadError>,
    ) -> u32 {
        let is_due = self.asking.is_none() && self.ended.elapsed() >= every;
        if is_due && self.consistency != Consistency::Local && !service.broker.is_alone() {
            self.begin(service, accesses());
        }
        self.take_answer();
        self.failed
    }

    /// Waits for the result of the check. Never completes if no check is in flight. Cancel safe.
    pub(super) async fn wait(&mut self) -> Result<(), ReadError> {
        let Some(asking) = &mut self.asking else {
            return std::future::pending().await;
        };
        let result = asking.await;
        self.asking = None;
        self.ended = tokio::time::Instant::now();
        match result {
            Ok(()) => {
                self.confirmed = Some(tokio::time::Instant::now());
                (self.unconfirmed, self.failed) = (0, 0);
                Ok(())
            }
            Err(e) => {
                // An unavailable replica is not a failure: the reader switches to another one before the next check.
                let has_left = matches!(e, ReadError::Left);
                let pause = if has_left { CONFIRM_EVERY } else { CONFIRM_AGAIN };
                self.failed += u32::from(!has_left);
                self.not_before = tokio::time::Instant::now() + pause;
                Err(e)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_answer_that_took_long_counts_from_when_it_came() {
        let mut confirm = Confirm::new(Consistency::Linearizable);
        confirm.ask(async {
            tokio::time::sleep(CONFIRMED_FOR * 3).await;
            Ok(())
        });
        assert!(!confirm.is_confirmed());
        assert!(confirm.wait().await.is_ok());
        assert!(confirm.is_confirmed());
        tokio::time::advance(CONFIRMED_FOR * 2).await;
        assert!(!confirm.is_confirmed(), "the confirmation has expired");
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_to_an_old_question_does_not_count() {
        let mut confirm = Confirm::new(Consistency::Linearizable);
        confirm.ask(async {
            tokio::time::sleep(ANSWERED_IN * 2).await;
            Ok(())
        });
        assert!(
            matches!(confirm.wait().await, Err(ReadError::Left)),
            "the check must be repeated"
        );
        assert!(!confirm.is_confirmed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_query_from_before_caught_up_was_sent_does_not_count_for_the_next_time() {
        let mut confirm = Confirm::new(Consistency::Linearizable);
        confirm.ask(async { Ok(()) });
        assert!(confirm.wait().await.is_ok());
        confirm.ask(async { Ok(()) });
        confirm.used();
        let wait = tokio::time::timeout(CONFIRMED_FOR, confirm.wait());
        assert!(wait.await.is_err(), "no check is in flight");
        assert!(!confirm.is_confirmed());
    }
}
