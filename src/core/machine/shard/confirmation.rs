//! A shard's state for mirrored durability, on the writer and on the standby.

use super::ShardMachine;
use crate::machine::port::ShardSink;
use crate::model::Sequence;

/// The sequences that mirrored durability depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Confirmations {
    /// The standby has the messages below this sequence.
    pub confirmed: Sequence,
    /// Set while the level is in force. Earlier messages were acknowledged without a confirmation.
    pub required_from: Option<Sequence>,
    /// The sequence that this copy confirms as a standby. It has every earlier message, or that message's replacement.
    pub complete_tail: Sequence,
}

impl Confirmations {
    pub const NONE: Self = Self {
        confirmed: Sequence::new(0),
        required_from: None,
        complete_tail: Sequence::new(0),
    };

    /// Returns the first sequence that clients must not see, in a shard whose next sequence is `tail`.
    pub fn visible_tail(&self, tail: Sequence) -> Sequence {
        self.required_from
            .map_or(tail, |from| from.max(self.confirmed).min(tail))
    }
}

impl ShardMachine {
    pub fn confirmations(&self) -> Confirmations {
        let (state, tail) = (&self.confirmation, self.tail());
        Confirmations {
            confirmed: Sequence::new(state.confirmed),
            required_from: state.required_from.map(Sequence::new),
            complete_tail: if tail.get() < state.complete_at {
                Sequence::new(state.last_complete)
            } else {
                tail
            },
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
    pub(super) fn await_replacements(&mut self, complete_at: u64) {
        if complete_at > self.confirmation.complete_at {
            self.confirmation.last_complete = self.confirmations().complete_tail.get();
            self.confirmation.complete_at = complete_at;
        }
    }
}
