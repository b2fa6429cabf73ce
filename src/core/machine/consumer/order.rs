//! Keeps the order of an exclusive consumer across failures, without a commit per message.
//!
//! The client prefetches as usual. After a failure, it returns its prefetched messages, and the shard assigns nothing until
//! that has happened. The shard then assigns its unsettled messages by sequence, so none overtakes one that awaits a retry.

use mainstem_protocol::feature::Feature;

use super::ConsumerState;
use super::runs::{Run, RunState};
use crate::model::TimeUs;
use crate::wire::v1::{AckPolicy, ConsumerSharing};

impl ConsumerState {
    /// Returns whether the rules of this module apply. With `strict_order`, nothing is prefetched.
    pub(super) fn withdraws_on_failure(&self) -> bool {
        let spec = self.spec();
        Feature::OrderedConsumers.is_active(self.level)
            && spec.sharing() == ConsumerSharing::Exclusive
            && spec.ack() != AckPolicy::None
            && !spec.strict_order
    }

    /// Records a nak or an expired ack wait.
    pub(super) fn begin_withdrawal(&mut self) {
        self.is_withdrawing |= self.withdraws_on_failure();
    }

    /// Resumes claims if the client holds no message. Call this before an entry's settlements, because the client returns
    /// every message that it receives before the confirmation of its nak.
    pub(super) fn end_withdrawal(&mut self) {
        self.is_withdrawing &= self.withdraws_on_failure() && self.first_held().is_some();
    }

    /// Returns the held messages with the earliest ack deadline.
    pub(super) fn first_held(&self) -> Option<(u64, Run)> {
        self.runs.overdue(TimeUs::new(u64::MAX))
    }

    /// Returns the pending messages that must be settled, or become ready, before any other is delivered.
    pub(super) fn blocking_run(&self) -> Option<(u64, Run)> {
        let held = self.first_held();
        if self.spec().strict_order {
            // A replayed dead letter precedes the message that is being processed.
            return held.or_else(|| self.runs.from(self.runs.first_pending()?).next());
        }
        if !self.withdraws_on_failure() {
            return None;
        }
        if self.is_withdrawing && held.is_some() {
            return held;
        }
        let (first, next) = self.runs.next_waiting(0)?;
        match next.state {
            RunState::Waiting { from } if from > self.time => self.runs.overdue(from).or(Some((first, next))),
            RunState::Waiting { .. } | RunState::Held { .. } | RunState::Dead => {
                held.filter(|_| next.is_new() && self.delivery_capacity() == 0)
            }
        }
    }
}
