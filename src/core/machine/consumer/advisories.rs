//! Describes the messages whose deliveries a log entry has ended without success.

use std::ops::Range;

use super::{ConsumerState, Finished};
use crate::machine::migrate::FrozenRule;
use crate::wire::internal::v1 as pb;

impl ConsumerState {
    /// Adds an advisory for each sequence range with its delivery count. `reason` is set if a client terminated the
    /// messages.
    pub(super) fn advise(&self, ended: Vec<(Range<u64>, u32)>, reason: Option<&str>, done: &mut Finished) {
        if !FrozenRule::Advisories.is_active(self.level) {
            return;
        }
        for (range, attempt) in ended {
            let spec = self.spec();
            done.advisories.push(pb::DeliveryAdvisory {
                number: 0,
                consumer: spec.name.clone(),
                time_us: self.time.get(),
                first: range.start,
                count: range.end - range.start,
                // A filtered consumer claims a message once more to find that it has no attempts left.
                deliveries: match spec.max_deliver {
                    0 => attempt,
                    max => attempt.min(max),
                },
                termination_reason: reason.map(str::to_owned),
            });
        }
    }

    /// Adds advisories for the messages that have become dead letters since the last call.
    pub(super) fn advise_dead(&mut self, reason: Option<&str>, done: &mut Finished) {
        let ended = self.runs.take_newly_dead();
        self.advise(ended, reason, done);
    }
}
