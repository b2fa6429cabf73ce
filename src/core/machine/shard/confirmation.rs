//! A shard's state for mirrored durability, on the writer and on the standby.

use mainstem_protocol::feature::Feature;

use super::ShardMachine;
use crate::machine::port::ShardSink;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// The sequences that mirrored durability depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmations {
    /// The standby has the messages below this sequence.
    pub confirmed: Sequence,
    /// Set while the level is in force. Earlier messages were acknowledged without a confirmation.
    pub required_from: Option<Sequence>,
    /// The sequence that this copy confirms as a standby. It has every earlier message, or that message's replacement.
    pub complete_tail: Sequence,
    /// The tail that covers the replacements that this mirror is waiting for, or 0 if there are none.
    pub complete_at: Sequence,
    /// A deleted message below this sequence may have been replaced by a later one.
    pub replaced_below: Sequence,
}

impl Confirmations {
    pub const NONE: Self = Self {
        confirmed: Sequence::new(0),
        required_from: None,
        complete_tail: Sequence::new(0),
        complete_at: Sequence::new(0),
        replaced_below: Sequence::new(0),
    };

    /// Returns the first sequence that clients must not see, in a shard whose next sequence is `tail`.
    pub fn visible_tail(&self, tail: Sequence) -> Sequence {
        self.required_from
            .map_or(tail, |from| from.max(self.confirmed).min(tail))
    }
}

/// Returns whether a shard with these settings deletes messages in favour of later ones.
fn replaces_messages(config: &pb::ShardConfig) -> bool {
    config.max_per_subject > 0
        || config.allow_rollup
        || config.allow_schedules
        || config.compact_after_us.is_some()
        || config.delete_marker_ttl_us > 0
}

impl ShardMachine {
    pub fn confirmations(&self) -> Confirmations {
        let state = &self.confirmation;
        let mut current = Confirmations {
            confirmed: Sequence::new(state.confirmed),
            required_from: state.required_from.map(Sequence::new),
            complete_tail: self.tail(),
            complete_at: Sequence::new(0),
            replaced_below: Sequence::new(state.replaced_below),
        };
        if self.tail().get() < state.complete_at {
            current.complete_tail = Sequence::new(state.last_complete);
            current.complete_at = Sequence::new(state.complete_at);
        }
        if replaces_messages(&self.config) {
            current.replaced_below = Sequence::new(u64::MAX);
        }
        current
    }

    /// Remembers that messages may have been replaced, if the settings `new` would no longer show it. A promoted mirror
    /// may have missed any of its origin's settings.
    pub(super) fn remember_replacements(&mut self, new: &pb::ShardConfig) {
        let is_promoted = self.config.follows && !new.follows;
        if is_promoted || (replaces_messages(&self.config) && !replaces_messages(new)) {
            self.confirmation.replaced_below = self.tail().get();
        }
    }

    /// Records that the standby has the messages below `tail`.
    pub fn apply_confirm(&mut self, sink: &mut dyn ShardSink, tail: u64) {
        self.confirmation.confirmed = self.confirmation.confirmed.max(tail.min(self.tail().get()));
        self.write(sink);
    }

    /// Starts or stops waiting for confirmations, according to the shard's settings.
    pub(super) fn configure_confirmation(&mut self) {
        let from = self.confirmation.required_from.unwrap_or(self.tail().get());
        self.confirmation.required_from = self.config.mirrored.then_some(from);
        if !self.config.follows {
            self.confirmation.complete_at = 0;
        }
    }

    /// Withholds a mirror's further confirmations until its tail reaches `complete_at`.
    pub(super) fn await_replacements(&mut self, level: u32, complete_at: u64) {
        // After a failover, the new origin may never reach the tail that the previous one named.
        let may_lower = Feature::CompleteCopies.is_active(level) && complete_at > 0;
        if may_lower || complete_at > self.confirmation.complete_at {
            self.confirmation.last_complete = self.confirmations().complete_tail.get();
            self.confirmation.complete_at = complete_at;
        }
    }
}
