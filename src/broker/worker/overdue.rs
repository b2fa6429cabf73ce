//! Handles entries that make no progress: when to answer their callers, and how.

use std::collections::VecDeque;

use super::{InFlight, NO_QUORUM, RELAY_TIMEOUT, Waiting, Worker};
use crate::wire::internal as pb;

impl Worker {
    /// Checks entries that make no progress. Without a quorum, or without a connection to the leader's node, they end
    /// as unknown in time, and batches behind them are refused. The check must fail twice in a row, because a node that
    /// was suspended for a moment has not heard from the others either.
    pub(super) fn look(&mut self) {
        let group = self.group();
        let Some(front) = self.in_flight.front() else {
            return;
        };
        let lost = front.since.elapsed() >= NO_QUORUM
            && match front.to {
                // The replica here may have ended, or wait for a disk for ever.
                None => self.router.without_quorum(group).is_some() || self.router.groups.serving(group).is_none(),
                // The leader's node knows whether it has a quorum, and reports it, unless it is suspended.
                Some(node) => self.router.is_apart(node) || self.router.is_silent(group),
            };
        let lost_looks = if lost { self.lost_looks + 1 } else { 0 };
        // However slow the disks of a quorum are, the wait must end.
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

    /// Answers callers that have waited for the promised time. Their batches stay in flight: their place in the order
    /// of entries is taken.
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

    /// Also ends a producer's batches behind one that ended as unknown. They may be answered at any moment, but must
    /// not be before that one was sent again.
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
    /// Takes out the callers to be answered now; their batches stay in flight.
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
