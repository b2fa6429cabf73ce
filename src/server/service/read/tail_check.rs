//! Checks with the shard leaders, through read barriers, that a reader at the end of its replica has really seen every
//! acknowledged message. The check is repeated throughout the session.
//!
//! One barrier at the start of a session is not enough. A leader that is later paused, or a follower that is later
//! partitioned, would mistake its own tail for the end of the shard. The barrier is therefore repeated before each
//! `caught_up` frame, and with each heartbeat. One failed barrier is normal during an election.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::broker::{Broker, ShardAccess};

/// Minimum interval between two read barriers, for a reader that reaches the tail repeatedly.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// Time for which a successful read barrier counts as proof that the replica is current. Within this time, a reader can
/// deliver the messages that arrived during the barrier without needing a new one.
pub(crate) const CONFIRMATION_AGE_LIMIT: Duration = Duration::from_secs(1);
/// A read barrier that takes longer than this is repeated, because the process may have been paused after the leader
/// responded.
const CHECK_DURATION_LIMIT: Duration = Duration::from_secs(10);
/// Delay after a failed read barrier.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Time that a heartbeat waits for a read barrier, so that it can report current tails.
const HEARTBEAT_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs read barriers on all shards of a session. Without them, a partitioned or paused replica would report its own
/// tail as the end of the shard.
pub(crate) struct TailCheck {
    consistency: Consistency,
    in_flight: Option<BoxFuture<'static, Result<(), ReadError>>>,
    /// Time of the last successful read barrier. That barrier started after the session opened and after the last
    /// "caught up" frame, so the replicas have every message that was acknowledged before then.
    confirmed: Option<tokio::time::Instant>,
    not_before: tokio::time::Instant,
    /// Number of heartbeats since the last successful read barrier.
    unconfirmed: u32,
    /// Number of consecutive failed read barriers.
    failed: u32,
    /// Time at which the last read barrier ended.
    ended: tokio::time::Instant,
}

impl TailCheck {
    pub(crate) fn new(consistency: Consistency) -> Self {
        Self {
            consistency,
            in_flight: None,
            confirmed: None,
            not_before: tokio::time::Instant::now(),
            unconfirmed: 0,
            failed: 0,
            ended: tokio::time::Instant::now(),
        }
    }

    /// Returns `true` if a recent read barrier succeeded, so that a reader at its replica's tail has really caught up.
    pub(crate) fn is_confirmed(&self) -> bool {
        self.consistency == Consistency::Local
            || self.confirmed.is_some_and(|at| at.elapsed() <= CONFIRMATION_AGE_LIMIT)
    }

    /// Forgets the last read barrier after a "caught up" frame was sent. The next such frame needs a new barrier.
    pub(crate) fn reset(&mut self) {
        self.confirmed = None;
        self.in_flight = None;
        self.not_before = tokio::time::Instant::now() + CHECK_INTERVAL_MIN;
    }

    /// Collects the result of the running read barrier, if it has finished. A busy reader must call this regularly,
    /// because the age of a result is measured from when it is collected.
    fn poll_result(&mut self) {
        // The error can be ignored, because the reader checks again when it reaches the tail.
        let _ = self.wait().now_or_never();
    }

    /// Starts a read barrier on all shards, unless one is already running.
    pub(crate) fn begin(&mut self, broker: &Arc<Broker>, accesses: Result<Vec<ShardAccess>, ReadError>) {
        let broker = broker.clone();
        self.start(async move { broker.replicas().barriers(&accesses?).await });
    }

    fn start(&mut self, leaders: impl Future<Output = Result<(), ReadError>> + Send + 'static) {
        if self.in_flight.is_some() {
            return;
        }
        let not_before = self.not_before;
        self.in_flight = Some(Box::pin(async move {
            tokio::time::sleep_until(not_before).await;
            let started = tokio::time::Instant::now();
            leaders.await?;
            if started.elapsed() <= CHECK_DURATION_LIMIT {
                Ok(())
            } else {
                Err(ReadError::ReplicaUnavailable)
            }
        }));
    }

    /// Runs a read barrier for a heartbeat. Returns the number of heartbeats since the last successful barrier, which
    /// is 0 if this barrier succeeds.
    ///
    /// Reads with local consistency and standalone nodes need no barrier. Fails if the stream was removed.
    pub(crate) async fn for_heartbeat(
        &mut self,
        broker: &Arc<Broker>,
        accesses: Result<Vec<ShardAccess>, ReadError>,
    ) -> Result<u32, ReadError> {
        if self.consistency == Consistency::Local || broker.is_standalone() {
            return Ok(0);
        }
        self.unconfirmed += 1;
        self.begin(broker, accesses);
        // On timeout the check keeps running, and a late result still counts.
        match tokio::time::timeout(HEARTBEAT_CHECK_TIMEOUT, self.wait()).await {
            Ok(Err(e)) if matches!(e, ReadError::Removed) => Err(e),
            Ok(Ok(()) | Err(_)) | Err(_) => Ok(self.unconfirmed),
        }
    }

    /// Runs a read barrier in the background at the given interval, and returns the number of consecutive failures.
    ///
    /// This is for a reader that gets no heartbeats because one shard keeps it busy, while another shard may be
    /// unreachable.
    pub(crate) fn while_busy(
        &mut self,
        every: Duration,
        broker: &Arc<Broker>,
        accesses: impl FnOnce() -> Result<Vec<ShardAccess>, ReadError>,
    ) -> u32 {
        let is_due = self.in_flight.is_none() && self.ended.elapsed() >= every;
        if is_due && self.consistency != Consistency::Local && !broker.is_standalone() {
            self.begin(broker, accesses());
        }
        self.poll_result();
        self.failed
    }

    /// Waits for the result of the running read barrier. Never completes if no barrier is running. Cancel safe.
    pub(crate) async fn wait(&mut self) -> Result<(), ReadError> {
        let Some(check) = &mut self.in_flight else {
            return std::future::pending().await;
        };
        let result = check.await;
        self.in_flight = None;
        self.ended = tokio::time::Instant::now();
        match result {
            Ok(()) => {
                self.confirmed = Some(tokio::time::Instant::now());
                (self.unconfirmed, self.failed) = (0, 0);
                Ok(())
            }
            Err(e) => {
                // An unavailable replica is not a failure: the reader switches to another one before the next check.
                let lost_replica = matches!(e, ReadError::ReplicaUnavailable);
                let pause = if lost_replica { CHECK_INTERVAL_MIN } else { RETRY_DELAY };
                self.failed += u32::from(!lost_replica);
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
    async fn confirmation_ages_from_its_arrival() {
        let mut confirm = TailCheck::new(Consistency::Linearizable);
        confirm.start(async {
            tokio::time::sleep(CONFIRMATION_AGE_LIMIT * 3).await;
            Ok(())
        });
        assert!(!confirm.is_confirmed());
        assert!(confirm.wait().await.is_ok());
        assert!(confirm.is_confirmed());
        tokio::time::advance(CONFIRMATION_AGE_LIMIT * 2).await;
        assert!(!confirm.is_confirmed(), "the confirmation has expired");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_check_does_not_confirm() {
        let mut confirm = TailCheck::new(Consistency::Linearizable);
        confirm.start(async {
            tokio::time::sleep(CHECK_DURATION_LIMIT * 2).await;
            Ok(())
        });
        assert!(
            matches!(confirm.wait().await, Err(ReadError::ReplicaUnavailable)),
            "the check must be repeated"
        );
        assert!(!confirm.is_confirmed());
    }

    #[tokio::test(start_paused = true)]
    async fn reset_discards_check_in_flight() {
        let mut confirm = TailCheck::new(Consistency::Linearizable);
        confirm.start(async { Ok(()) });
        assert!(confirm.wait().await.is_ok());
        confirm.start(async { Ok(()) });
        confirm.reset();
        let wait = tokio::time::timeout(CONFIRMATION_AGE_LIMIT, confirm.wait());
        assert!(wait.await.is_err(), "no check is in flight");
        assert!(!confirm.is_confirmed());
    }
}
