//! Serves a consumer's clients while its claim waits at the leader.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::{Source, Task};
use crate::service::{Puller, ServiceError, drained};

/// A claim that fails after this long is assumed to have found its consumer at first. This only selects the status for
/// the pull requests of a deleted consumer.
const PROMPT_FAILURE_LIMIT: Duration = Duration::from_millis(20);

impl Task {
    /// Returns how long the next claim should wait at the leader, if at all.
    pub(super) fn claim_wait(&self) -> Option<Duration> {
        let Some(Source::Stored(puller)) = &self.source else {
            return None;
        };
        // The pin can change while a claim waits.
        if self.needs_response() || self.is_pinning() {
            None
        } else {
            puller.claim_wait()
        }
    }

    fn needs_response(&self) -> bool {
        let now = Instant::now();
        !self.reports.is_empty()
            || self
                .pulls
                .iter()
                .any(|pull| pull.no_wait || pull.deadline.is_some_and(|deadline| deadline <= now))
    }

    pub(super) async fn fill_waiting(
        &mut self,
        puller: &mut Puller,
        demand: u64,
        wait: Duration,
    ) -> Result<(), ServiceError> {
        let started = Instant::now();
        self.progress.waiting = self.pulls.len();
        *self.handle.progress.lock() = self.progress;
        let stream = puller.consumer.stream().clone();
        let interrupt = async {
            stream.removal.run_until_cancelled(self.demand_changed(wait)).await;
        };
        let filled = puller.fill_until(demand, wait, interrupt).await;
        if filled.is_err() && started.elapsed() > PROMPT_FAILURE_LIMIT {
            self.pulls.iter_mut().for_each(|pull| pull.has_waited = true);
        }
        if puller.peek().is_none() && self.next_command.is_none() {
            puller.drop_read_ahead();
        }
        filled
    }

    /// Sends heartbeats until the claim must be withdrawn. Cancel safe.
    async fn demand_changed(&mut self, wait: Duration) {
        let mut draining = self.nats.draining.clone();
        loop {
            // The claim normally ends after `wait`, so this limit adds no wakeup.
            let timer = self.next_timer(Instant::now() + 2 * wait);
            tokio::select! {
                command = self.commands.recv() => {
                    self.next_command = command;
                    return;
                }
                () = self.handle.stop.cancelled() => return,
                () = drained(&mut draining) => return,
                () = sleep_until(timer) => {}
            }
            if self.needs_response() || self.demand() == 0 {
                return;
            }
            self.send_heartbeats(Instant::now());
        }
    }
}
