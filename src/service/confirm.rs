//! Asks the leaders whether a reader has everything there is, while it reads and not only at the start.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;

use super::Service;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::broker::lookup::Consistency;

/// Minimum time between two queries of the leaders, for a reader that catches up again and again.
const CONFIRM_EVERY: Duration = Duration::from_millis(100);
/// For how long an answer of the leaders is valid: a reader that reads what arrived meanwhile need not ask again.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(1);
/// A query that took longer is repeated: the process may have been suspended after the answer arrived.
const ANSWERED_IN: Duration = Duration::from_secs(10);
/// The pause after a failed query.
const CONFIRM_AGAIN: Duration = Duration::from_secs(1);
/// How long a heartbeat waits for the leaders, so that it carries their tails.
const HEARTBEAT_WAIT: Duration = Duration::from_secs(2);

/// Asks the leaders of all shards whether there is more than the local replicas have: otherwise a replica that was
/// partitioned, or suspended, would take its own tail for the end.
pub(super) struct Confirm {
    consistency: Consistency,
    asking: Option<BoxFuture<'static, Result<(), ReadError>>>,
    /// When the leaders answered. Everything that was acknowledged before the query is here: the query was made after
    /// the session started, and after the last "caught up", however long the answer took.
    confirmed: Option<tokio::time::Instant>,
    not_before: tokio::time::Instant,
    /// Heartbeats since then.
    unconfirmed: u32,
    /// Queries that have failed since then.
    failed: u32,
    /// When the last query ended.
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

    /// The leaders have answered recently, and the replicas have what they had then. So a reader at the tail has caught
    /// up.
    pub(super) fn is_confirmed(&self) -> bool {
        self.consistency == Consistency::Local || self.confirmed.is_some_and(|at| at.elapsed() <= CONFIRMED_FOR)
    }

    /// "Caught up" was sent: the next time needs a new confirmation.
    pub(super) fn used(&mut self) {
        self.confirmed = None;
        self.asking = None;
        self.not_before = tokio::time::Instant::now() + CONFIRM_EVERY;
    }

    /// Takes the answer if it has arrived. A reader that is busy delivering calls this, because an answer counts from when it
    /// is taken, and must not be old by then.
    fn take_answer(&mut self) {
        // An error is not lost: the reader asks again when it reaches the tail.
        let _ = self.wait().now_or_never();
    }

    /// Starts a query, unless one is in flight.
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
                false => Err(ReadError::Left),
            }
        }));
    }

    /// Queries the leaders for a heartbeat. Returns how many consecutive heartbeats were not confirmed, including this
    /// one. A local read needs no confirmation, and a node without peers has no other to ask. Fails if the stream is
    /// removed.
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
        // A later answer counts as well.
        match tokio::time::timeout(HEARTBEAT_WAIT, self.wait()).await {
            Ok(Err(e)) if matches!(e, ReadError::Removed) => Err(e),
            Ok(Ok(()) | Err(_)) | Err(_) => Ok(self.unconfirmed),
        }
    }

    /// For a reader that gets no heartbeats, because one shard keeps it busy: another one may be out of reach. Queries the leaders this
    /// often, without waiting for them. Returns how many consecutive queries have failed.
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

    /// Waits for the answer; for ever, if there is no query. Safe to cancel.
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
                // If a replica has left, or is behind, another one is read by then.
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
        assert!(!confirm.is_confirmed(), "it is old by now");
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
            "it is asked again"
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
        assert!(wait.await.is_err(), "nothing is asked");
        assert!(!confirm.is_confirmed());
    }
}
