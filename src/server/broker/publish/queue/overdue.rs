//! Times out in-flight entries that make no progress.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

use super::{InFlight, Item, NO_QUORUM_TIMEOUT, PROGRESS_CHECK_INTERVAL, RELAY_TIMEOUT, ShardQueue};
use crate::wire::internal as pb;

impl ShardQueue {
    /// Runs the check for progress if it is due. Returns the time until the next one, or `None` if nothing is in flight.
    pub fn check(&mut self) -> Option<Duration> {
        if self.checked_at.elapsed() >= PROGRESS_CHECK_INTERVAL {
            self.check_progress();
        }
        self.advance();
        let due = (self.in_flight.front()?.since + NO_QUORUM_TIMEOUT).max(self.checked_at + PROGRESS_CHECK_INTERVAL);
        Some(due.saturating_duration_since(Instant::now()))
    }

    /// Checks the oldest in-flight log entry for progress.
    ///
    /// If the quorum or the connection to the leader is lost, in-flight batches fail with an unknown outcome, and
    /// queued batches are rejected. Two consecutive checks must detect the loss, because a single check can be wrong
    /// right after this process was briefly paused.
    fn check_progress(&mut self) {
        let Some(front) = self
            .in_flight
            .front()
            .filter(|front| front.since.elapsed() >= NO_QUORUM_TIMEOUT)
        else {
            self.failed_checks = 0;
            return;
        };
        self.checked_at = Instant::now();
        if self.rounds.router.is_standalone() {
            return;
        }
        let group = self.group();
        let lost = match front.to {
            // The local replica may have stopped, or may be stuck waiting for its disk.
            None => {
                self.rounds.router.without_quorum(group).is_some() || self.rounds.router.groups.serving(group).is_none()
            }
            // A remote leader reports a lost quorum itself, unless its process is paused.
            Some(node) => self.rounds.router.is_disconnected(node) || self.rounds.router.is_leader_silent(group),
        };
        let failed_checks = if lost { self.failed_checks + 1 } else { 0 };
        // Bound the wait even if the quorum is alive but its disks are slow.
        let is_over = |f: &InFlight| f.since.elapsed() >= RELAY_TIMEOUT;
        let is_late = is_over(front);
        self.failed_checks = failed_checks;
        match (failed_checks >= 2, is_late) {
            (true, true) => {}
            (true, false) | (false, true) => return self.fail_overdue(),
            (false, false) => return,
        }
        for waiting in std::mem::take(&mut self.failed) {
            self.reject(waiting);
        }
        while let Some(front) = self.in_flight.pop_front_if(|front| is_over(front)) {
            if let Some(node) = front.to {
                self.rounds.router.clear_leader_hint(group, node);
            }
            for mut waiting in front.batches {
                waiting.uncertain |= front.was_sent;
                self.reject(waiting);
            }
        }
        while let Some(waiting) = self.waiting.pop_front() {
            self.reject(waiting);
        }
    }

    /// Fails the batches whose callers have waited for `NO_QUORUM_TIMEOUT`. Their log entries stay in the in-flight
    /// queue to preserve the order.
    fn fail_overdue(&mut self) {
        let is_late = |waiting: &Item| waiting.submitted.elapsed() >= NO_QUORUM_TIMEOUT;
        let (mut late, failed): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.failed).into_iter().partition(is_late);
        self.failed = failed;
        for entry in self
            .in_flight
            .iter_mut()
            .filter(|f| f.since.elapsed() >= NO_QUORUM_TIMEOUT)
        {
            late.extend(entry.detach_replies(|_| true));
        }
        let (queued, again): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.waiting).into_iter().partition(is_late);
        self.waiting = again;
        for waiting in late.into_iter().chain(queued) {
            self.reject(waiting);
        }
    }

    /// Fails the producer's in-flight batches that come after the batch `stamp`, whose outcome is unknown. They must
    /// not be acknowledged before that batch is resent.
    pub(super) fn fail_later_batches(&mut self, stamp: &pb::ProducerStamp) {
        let is_later = |waiting: &Item| {
            waiting.stamp().is_some_and(|other| {
                (other.producer_id, other.epoch) == (stamp.producer_id, stamp.epoch) && other.sequence > stamp.sequence
            })
        };
        let mut later = Vec::new();
        for entry in &mut self.in_flight {
            later.extend(entry.detach_replies(is_later));
        }
        for waiting in later {
            self.reject_blocked(waiting);
        }
    }
}

impl InFlight {
    /// Detaches the reply channels of the selected batches, so that their callers can be failed. The batches stay in
    /// flight.
    fn detach_replies(&mut self, which: impl Fn(&Item) -> bool) -> Vec<Item> {
        let mut taken = Vec::new();
        for waiting in self.batches.iter_mut().filter(|waiting| which(waiting)) {
            if let Some(reply) = waiting.reply.take() {
                taken.push(Item {
                    content: pb::PublishItem {
                        producer: waiting.content.producer,
                        ..pb::PublishItem::default()
                    },
                    reply: Some(reply),
                    uncertain: waiting.uncertain || self.was_sent,
                    ..*waiting
                });
            }
        }
        taken
    }
}
