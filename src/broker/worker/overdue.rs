//! Times out in-flight entries that make no progress.

use std::collections::VecDeque;

use super::{InFlight, NO_QUORUM, RELAY_TIMEOUT, Waiting, Worker};
use crate::wire::internal as pb;

impl Worker {
    /// Checks the oldest in-flight entry for progress.
    ///
    /// If the quorum or the connection to the leader is lost, in-flight batches fail with an unknown outcome, and
    /// queued batches are rejected. The loss must be seen twice in a row, because it also appears right after this
    /// process was briefly paused.
    pub(super) fn look(&mut self) {
        let group = self.group();
        let Some(front) = self.in_flight.front() else {
            return;
        };
        let lost = front.since.elapsed() >= NO_QUORUM
            && match front.to {
                // The local replica may have stopped, or may be stuck waiting for its disk.
                None => self.router.without_quorum(group).is_some() || self.router.groups.serving(group).is_none(),
                // A remote leader reports a lost quorum itself, unless its process is paused.
                Some(node) => self.router.is_apart(node) || self.router.is_silent(group),
            };
        let lost_looks = if lost { self.lost_looks + 1 } else { 0 };
        // Bound the wait even if the quorum is alive but its disks are slow.
        let is_over = |f: &InFlight| f.since.elapsed() >= RELAY_TIMEOUT;
        let is_late = is_over(front);
        self.lost_looks = lost_looks;
        match (lost_looks >= 2, is_late) {
            (true, true) => {}
            (true, false) | (false, true) => return self.answer_overdue(),
            (false, false) => return,
        }
        for waiting in std::mem::take(&mut self.failed) {
            self.refuse(waiting);
        }
        while self.in_flight.front().is_some_and(is_over) {
            let Some(front) = self.in_flight.pop_front() else { break };
            if let Some(node) = front.to {
                self.router.lost(group, node);
            }
            for mut waiting in front.waiting {
                waiting.uncertain |= front.left;
                self.refuse(waiting);
            }
        }
        while let Some(waiting) = self.next() {
            self.refuse(waiting);
        }
    }

    /// Responds to callers that have waited for `NO_QUORUM_TIMEOUT`. Their entries stay in the in-flight queue to
    /// preserve the order.
    fn answer_overdue(&mut self) {
        let is_late = |waiting: &Waiting| waiting.submitted.elapsed() >= NO_QUORUM;
        while let Ok(Some(item)) = self.inbox.try_recv() {
            self.again.push_back(item.into());
        }
        let (mut late, failed): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.failed).into_iter().partition(is_late);
        self.failed = failed;
        for entry in self.in_flight.iter_mut().filter(|f| f.since.elapsed() >= NO_QUORUM) {
            late.extend(entry.take_out(|_| true));
        }
        let (queued, again): (VecDeque<_>, VecDeque<_>) =
            std::mem::take(&mut self.again).into_iter().partition(is_late);
        self.again = again;
        for waiting in late.into_iter().chain(queued) {
            self.refuse(waiting);
        }
    }

    /// Fails the producer's in-flight batches that follow a batch with an unknown outcome. They must not be
    /// acknowledged before that batch is resent.
    pub(super) fn end_behind(&mut self, stamp: &pb::ProducerStamp) {
        let is_behind = |waiting: &Waiting| {
            waiting.stamp().is_some_and(|of| {
                (of.producer_id, of.epoch) == (stamp.producer_id, stamp.epoch) && of.sequence > stamp.sequence
            })
        };
        let mut behind = Vec::new();
        for entry in &mut self.in_flight {
            behind.extend(entry.take_out(is_behind));
        }
        for waiting in behind {
            self.refuse_behind(waiting);
        }
    }
}

impl InFlight {
    /// Detaches the reply channels of the selected batches, so that their callers can be failed. The batches stay in
    /// flight.
    fn take_out(&mut self, which: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let mut taken = Vec::new();
        for waiting in self.waiting.iter_mut().filter(|waiting| which(waiting)) {
            let Some(reply) = waiting.reply.take() else { continue };
            taken.push(Waiting {
                item: pb::PublishItem {
                    producer: waiting.item.producer,
                    ..pb::PublishItem::default()
                },
                submitted: waiting.submitted,
                reply: Some(reply),
                relayed: waiting.relayed,
                until: waiting.until,
                is_query: waiting.is_query,
                uncertain: waiting.uncertain || self.left,
                astray: waiting.astray,
                work: 0,
            });
        }
        taken
    }
}
