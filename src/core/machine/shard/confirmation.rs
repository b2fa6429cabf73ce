//! A shard's state for mirrored durability, on the writer and on the standby.
//!
//! Only a *complete* mirror can stand in for its origin, although it may still lag. It has reached the tail that the
//! origin had when the copy began, has been compared with the origin since the last forced promotion, and has deleted
//! no message that the origin retains.
//!
//! Only a complete mirror confirms messages or starts a planned promotion. The exception is a standby that is found to
//! be missing messages while mirrored durability is in force. It keeps confirming, and is rebuilt once the level is
//! lowered.

use super::ShardMachine;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::{CopyCompleteness, DiscardPolicy};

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
    /// A message below this sequence may have been deleted, or passed by a consumer, in favour of a later one.
    pub replaced_below: Sequence,
    /// A purge has selected every message below this sequence. The floor can be higher for other reasons.
    pub purged_below: Sequence,
    /// The tail at which a mirror has finished its first copy.
    pub initial_tail: Sequence,
    /// A mirror's latest comparison with its origin.
    pub check: Option<pb::CopyCheck>,
    /// The sequences whose deleted messages may have lost their replacements in a forced promotion.
    pub lost_backlog: Option<pb::Backlog>,
    /// The last revision of its origin's settings that a mirror's feed has passed.
    pub origin_revision: u64,
}

impl Confirmations {
    pub const NONE: Self = Self {
        confirmed: Sequence::new(0),
        required_from: None,
        complete_tail: Sequence::new(0),
        complete_at: Sequence::new(0),
        replaced_below: Sequence::new(0),
        purged_below: Sequence::new(0),
        initial_tail: Sequence::new(0),
        check: None,
        lost_backlog: None,
        origin_revision: 0,
    };

    /// Returns the result of comparing a mirror with the writer of `epoch`.
    pub fn verdict(&self, epoch: Option<pb::WriterEpoch>) -> Option<pb::CopyVerdict> {
        let check = self.check?;
        (check.epoch_mark == epoch.unwrap_or_default().mark).then(|| check.verdict())
    }

    /// Decides whether a mirror that follows the writer of `epoch` has everything below `complete_tail`. Confirmations,
    /// the restoration of the level, health and failovers all use this definition.
    pub fn completeness(&self, epoch: Option<pb::WriterEpoch>, level: u32) -> CopyCompleteness {
        // Only a forced promotion can undo deletions.
        let is_forced = epoch.is_some_and(|epoch| epoch.mark != 0 && !epoch.granted);
        let has_missed_forced = self
            .check
            .zip(epoch)
            .is_some_and(|(check, epoch)| check.takeover_rank != epoch.takeover_rank());
        if !FrozenRule::CompleteCopies.is_active(level) {
            CopyCompleteness::Unspecified
        } else if self.check.is_some_and(|check| {
            matches!(
                check.verdict(),
                pb::CopyVerdict::MissingMessages | pb::CopyVerdict::MissingInStandby
            )
        }) {
            CopyCompleteness::MissingMessages
        } else if self.complete_tail < self.initial_tail {
            CopyCompleteness::NeverComplete
        } else if (is_forced || has_missed_forced) && self.verdict(epoch).is_none() {
            CopyCompleteness::Unchecked
        } else {
            CopyCompleteness::Complete
        }
    }

    /// Returns the first sequence that clients must not see, in a shard whose next sequence is `tail`.
    pub fn visible_tail(&self, tail: Sequence) -> Sequence {
        self.required_from
            .map_or(tail, |from| from.max(self.confirmed).min(tail))
    }
}

/// Returns whether a shard with these settings deletes messages in favour of later ones. A size limit counts only with
/// mirrored durability, under which an unconfirmed message must not cost the standby a confirmed one.
fn replaces_messages(config: &pb::ShardConfig) -> bool {
    let limits = config.limits.unwrap_or_default();
    let displaces = limits.discard() != DiscardPolicy::New && limits.max_bytes.or(limits.max_messages).is_some();
    (config.mirrored && displaces)
        || config.max_per_subject > 0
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
            complete_tail: self.replaced_tail(),
            complete_at: Sequence::new(0),
            replaced_below: Sequence::new(state.replaced_below),
            purged_below: Sequence::new(state.purged_below),
            initial_tail: Sequence::new(state.initial_tail),
            check: state.check,
            lost_backlog: state.lost_backlog,
            origin_revision: state.origin_revision,
        };
        if self.tail().get() < state.complete_at {
            current.complete_at = Sequence::new(state.complete_at);
        }
        if state.held_from < state.held_upto {
            current.complete_tail = current.complete_tail.min(Sequence::new(state.held_from));
        }
        if replaces_messages(&self.config) {
            current.replaced_below = Sequence::new(u64::MAX);
        }
        current
    }

    /// Returns the sequence below which this copy has every message or its replacement.
    pub(super) fn replaced_tail(&self) -> Sequence {
        if self.tail().get() < self.confirmation.complete_at {
            Sequence::new(self.confirmation.last_complete)
        } else {
            self.tail()
        }
    }

    /// Remembers that messages may have been replaced, if the settings `new` would no longer show it. A promoted mirror
    /// may have missed any of its origin's settings.
    pub(super) fn remember_replacements(&mut self, new: &pb::ShardConfig) {
        let is_promoted = self.config.follows && !new.follows;
        if is_promoted || (replaces_messages(&self.config) && !replaces_messages(new)) {
            self.confirmation.replaced_below = self.tail().get();
        }
    }

    /// Records that messages below `tail` may have replaced earlier ones.
    pub(super) fn note_replacements(&mut self, tail: u64) {
        self.confirmation.replaced_below = self.confirmation.replaced_below.max(tail);
    }

    /// Records that the standby has the messages below `tail`.
    pub fn apply_confirm(&mut self, sink: &mut dyn ShardSink, tail: u64) {
        self.confirmation.confirmed = self.confirmation.confirmed.max(tail.min(self.tail().get()));
        self.write(sink);
    }

    /// Records the result of comparing a mirror with its origin.
    pub fn apply_check(&mut self, sink: &mut dyn ShardSink, check: pb::CopyCheck) {
        if self.config.follows {
            self.confirmation.check = Some(check);
            self.write(sink);
        }
    }

    /// Records where a mirror's first copy ends. A failover can move that tail back.
    pub(super) fn track_first_copy(&mut self, origin_tail: u64) {
        if self.tail() == Sequence::FIRST || (1..self.confirmation.initial_tail).contains(&origin_tail) {
            self.confirmation.initial_tail = origin_tail;
        }
    }

    /// Starts or stops waiting for confirmations, according to the shard's settings.
    pub(super) fn configure_confirmation(&mut self) {
        let from = self.confirmation.required_from.unwrap_or(self.tail().get());
        self.confirmation.required_from = self.config.mirrored.then_some(from);
        if !self.config.follows {
            self.confirmation.complete_at = 0;
            self.confirmation.initial_tail = 0;
            self.confirmation.check = None;
            self.release_hold(u64::MAX);
        }
    }

    /// Withholds confirmations from a message that may have deleted a scheduled one, until the feed has sent the deletions.
    /// After a promotion, the scheduled message would be delivered, and could overwrite an acknowledged value.
    ///
    /// The batches of `mirror` from the sequence `from` on have just been stored.
    pub(super) fn hold_for_schedules(&mut self, mirror: &pb::Mirror, from: Sequence) {
        let has_schedules = mirror.has_schedules && self.schedules.has_timers();
        // A promotion enforces a limit of 1 before it delivers anything.
        let displaces = self.config.max_per_subject > 1;
        for batch in mirror.batches.iter().filter(|batch| batch.base >= from.get()) {
            if mirror.replaced_below == 0 {
                // The origin runs an earlier release, which does not report when it has sent the deletions.
                self.release_hold(u64::MAX);
            } else if has_schedules && (displaces || batch.may_replace_schedules()) {
                let state = &mut self.confirmation;
                if state.held_from == state.held_upto {
                    state.held_from = batch.base;
                }
                state.held_upto = batch.base + 1;
            }
        }
    }

    /// Ends the hold for the messages below `tail`.
    pub(super) fn release_hold(&mut self, tail: u64) {
        let state = &mut self.confirmation;
        if tail < state.held_upto {
            state.held_from = state.held_from.max(tail);
        } else {
            state.held_from = 0;
            state.held_upto = 0;
        }
    }

    /// Withholds a mirror's further confirmations until its tail reaches `complete_at`.
    pub(super) fn await_replacements(&mut self, level: u32, complete_at: u64) {
        // After a failover, the new origin may never reach the tail that the previous one named.
        let may_lower = FrozenRule::CompleteCopies.is_active(level) && complete_at > 0;
        if may_lower || complete_at > self.confirmation.complete_at {
            self.confirmation.last_complete = self.replaced_tail().get();
            self.confirmation.complete_at = complete_at;
        }
    }
}
