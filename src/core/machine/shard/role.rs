//! Applies the part of new settings that makes a shard a writer or a mirror, or begins a writer epoch.

use mainstem_protocol::feature::Feature;

use super::ShardMachine;
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::model::Revision;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// The change of a shard's role by one update of its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transition {
    None,
    /// The shard stops accepting publishes.
    Demotion,
    /// The shard starts to accept publishes. An aborted handover and the end of a restore begin no epoch.
    Promotion(Option<NewEpoch>),
    /// A writer begins an epoch, because one of the stream's shards was recovered or this one has missed its demotion.
    Renewal(NewEpoch),
}

/// A writer epoch that has begun, with its mark.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NewEpoch {
    /// The former writer has handed over all its messages and consumers.
    Granted(u64),
    Forced(u64),
}

impl Transition {
    fn of(did_follow: bool, follows: bool, epoch: Option<NewEpoch>) -> Self {
        match (did_follow, follows, epoch) {
            (false, true, _) => Self::Demotion,
            (true, false, epoch) => Self::Promotion(epoch),
            (false, false, Some(epoch)) => Self::Renewal(epoch),
            (false, false, None) | (true, true, _) => Self::None,
        }
    }

    fn epoch(self) -> Option<NewEpoch> {
        match self {
            Self::None | Self::Demotion => None,
            Self::Promotion(epoch) => epoch,
            Self::Renewal(epoch) => Some(epoch),
        }
    }

    pub fn is_promotion(self) -> bool {
        matches!(self, Self::Promotion(_))
    }

    fn is_forced(self) -> bool {
        matches!(self.epoch(), Some(NewEpoch::Forced(_)))
    }

    /// Returns the mark of the epoch that has begun.
    pub fn new_epoch(self) -> Option<u64> {
        self.epoch()
            .map(|(NewEpoch::Granted(mark) | NewEpoch::Forced(mark))| mark)
    }
}

impl ShardMachine {
    /// Replaces the settings, which had `old_revision`, and converts the consumers for the new role.
    pub(super) fn change_role(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        old_revision: Revision,
        mut config: pb::ShardConfig,
    ) -> Transition {
        if !Feature::ConsumerSets.is_active(level) {
            config.epoch_number = 0;
        }
        if !Feature::PromotionGap.is_active(level) {
            config.gap_count = 0;
        }
        let old = std::mem::replace(&mut self.config, config);
        self.configure_confirmation();
        let epoch = self.begin_epoch(level, old.follows);
        let transition = Transition::of(old.follows, self.config.follows, epoch);
        let is_recovered = self.config.recovery_mark != 0 && self.config.recovery_mark != old.recovery_mark;
        let is_outdated = is_recovered || old.awaits_consumers;
        let has_complete_copies = FrozenRule::CompleteCopies.is_active(level);
        if transition.is_promotion() && has_complete_copies {
            self.resolve_conflicts(sink, level, is_outdated);
        }
        let is_forced_promotion = transition.is_promotion() && transition.is_forced();
        if is_recovered || (is_forced_promotion && Feature::ConsumerSets.is_active(level)) {
            self.commit_lost_offsets(sink);
        }
        // A change can reach the first shard just before a seal. An interest stream would discard the messages of such a consumer.
        let ends_handover = transition.is_promotion() && (transition.epoch().is_some() || old.consumers_follow);
        let may_lose_interest = ends_handover
            && self.config.retention() == RetentionPolicy::Interest
            && Feature::ConsumerSets.is_active(level);
        let may_differ = transition.is_forced() || may_lose_interest;
        self.set_awaits_consumers(is_outdated || (may_differ && self.may_miss_consumers(level)));
        let has_missed_writer = is_recovered && old_revision.get() < self.config.role_revision;
        let may_predate = transition.is_promotion() || has_missed_writer || old.consumers_predate_promotion;
        self.config.consumers_predate_promotion =
            may_predate && self.config.consumer_wait().can_end() && has_complete_copies;
        let takes_over = transition.is_promotion() || transition.is_forced();
        if takes_over && self.config.awaits_consumers && has_complete_copies {
            self.retention.suspend_limits();
        }
        self.switch_consumers(sink, level, old.follows, transition.new_epoch());
        if transition != Transition::None {
            self.begin_count(level);
        }
        transition
    }

    fn begin_epoch(&mut self, level: u32, did_follow: bool) -> Option<NewEpoch> {
        let before = self.mirror.epochs().newest();
        self.mirror
            .begin_epoch(&self.store, &self.config, self.revision, did_follow);
        let mark = self.mirror.epochs().newest();
        if mark == before || !FrozenRule::PromotionCleanup.is_active(level) {
            None
        } else if self.config.awaits_consumers {
            Some(NewEpoch::Forced(mark))
        } else {
            Some(NewEpoch::Granted(mark))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_pair_of_roles_has_one_transition() {
        let (granted, forced) = (NewEpoch::Granted(7), NewEpoch::Forced(7));
        for (did_follow, follows, epoch, expected) in [
            (false, false, None, Transition::None),
            (true, true, None, Transition::None),
            (false, true, None, Transition::Demotion),
            (true, false, None, Transition::Promotion(None)),
            (true, false, Some(granted), Transition::Promotion(Some(granted))),
            (true, false, Some(forced), Transition::Promotion(Some(forced))),
            (false, false, Some(forced), Transition::Renewal(forced)),
        ] {
            let transition = Transition::of(did_follow, follows, epoch);
            assert_eq!(transition, expected);
            assert_eq!(transition.new_epoch(), epoch.map(|_| 7));
            assert_eq!(transition.is_forced(), epoch == Some(forced));
        }
    }
}
