//! Applies data mirrored from another cluster's copy of the shard, the origin.
//!
//! Batches are stored exactly as they are at the origin, with the same sequences, times and bytes. Publish conditions,
//! limits and duplicates are not checked again.

mod applier;
mod promotion;
pub(super) mod state;

use mainstem_protocol::feature::Feature;

use super::ShardMachine;
use super::epochs::Epochs;
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::{MirrorOutcome, MirrorRejection};
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::TimeUs;
use crate::wire::internal::v1 as pb;
pub use applier::KEPT_GAP_MAX;
use applier::MirrorApplier;

impl ShardMachine {
    /// Returns the shard's writer epochs.
    pub fn epochs(&self) -> &Epochs {
        self.mirror.epochs()
    }

    /// Returns whether the shard mirrors another cluster's copy.
    pub fn follows(&self) -> bool {
        self.config.follows
    }

    /// Stores batches received from the origin, and deletes the messages that the origin has deleted.
    ///
    /// The work per log entry is bounded. If the outcome has `more` set, the caller must repeat the command to finish
    /// the deletions.
    pub fn apply_mirror(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        mirror: &pb::Mirror,
    ) -> Result<MirrorOutcome, ViewError> {
        if !self.config.follows || self.config.closed || mirror.revision != self.revision.get() {
            return Ok(MirrorOutcome::Rejected(MirrorRejection::OtherSettings));
        }
        let mut epochs = mirror.epochs.clone();
        if !Feature::PromotionGap.is_active(level) {
            for epoch in &mut epochs {
                epoch.gap_count = 0;
            }
        }
        let epochs = Epochs::of(epochs);
        if let Some(rejection) = self.mirror.check(self.store.tail(), mirror, &epochs) {
            return Ok(MirrorOutcome::Rejected(rejection));
        }
        self.clock = self.clock.max(TimeUs::new(mirror.clock_us));
        if FrozenRule::WatchResync.is_active(level) {
            self.note_missed_marker(mirror);
        }
        if FrozenRule::CompleteCopies.is_active(level) {
            self.track_first_copy(mirror.origin_tail);
            self.note_replacements(mirror.replaced_below.min(mirror.origin_tail));
            self.add_lost_backlog(mirror.lost_backlog.unwrap_or_default());
        }
        self.await_replacements(level, mirror.complete_at);
        let old_tail = self.store.tail();
        let trimmed = self.at_level(level, |shard| {
            let mut applier = MirrorApplier {
                config: &shard.config,
                store: &mut shard.store,
                dedup: &mut shard.dedup,
                retention: &mut shard.retention,
                schedules: &mut shard.schedules,
                sources: &mut shard.sources,
                deleted_ids: Default::default(),
            };
            applier.apply(view, sink, shard.clock, level, mirror)
        })?;
        if FrozenRule::CompleteCopies.is_active(level) {
            self.hold_for_schedules(mirror, old_tail);
            if mirror.origin_revision > 0 {
                self.confirmation.origin_revision = mirror.origin_revision;
            }
        }
        if FrozenRule::WatchResync.is_active(level)
            && !trimmed.more
            && let Some(sent) = mirror.deletions_sent
        {
            self.settle_deletions(sent);
            self.release_hold(sent.tail);
        }
        self.mirror.follow(&epochs, self.store.tail());
        self.write(sink);
        Ok(MirrorOutcome::Stored {
            tail: self.store.tail(),
            more: trimmed.more,
        })
    }
}
