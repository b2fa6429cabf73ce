//! Tracks which cluster wrote a shard's messages, across mirroring and promotions.

use mainstem_protocol::feature::Feature;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::machine::outcome::MirrorRejection;
use crate::machine::shard::epochs::Epochs;
use crate::machine::shard::store::MessageStore;
use crate::model::{Revision, Sequence};
use crate::wire::internal::v1 as pb;

/// The history of this cluster's copy of a shard. It decides whether mirrored data continues the copy.
#[derive(Debug, Default)]
pub(crate) struct MirrorState {
    epochs: Epochs,
}

impl MirrorState {
    pub fn load(epochs: Vec<pb::EpochStart>) -> Self {
        Self {
            epochs: Epochs::of(epochs),
        }
    }

    pub fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    /// Returns the first sequence of the current writer epoch.
    pub fn epoch_start(&self) -> Sequence {
        self.epochs.newest_start()
    }

    /// Returns whether this cluster has taken over as the writer and has not stored a message since.
    pub fn has_just_taken_over(&self, tail: Sequence, level: u32) -> bool {
        let mut first = self.epochs.newest_start().get();
        if Feature::PromotionGap.is_active(level) {
            first = self.epochs.after_gaps(first);
        }
        self.epochs.newest() != 0 && first >= tail.get()
    }

    /// Begins a writer epoch if new settings have just made this cluster the stream's writer. `did_follow` is whether
    /// the shard was a mirror before.
    pub fn begin_epoch(
        &mut self,
        store: &MessageStore,
        config: &pb::ShardConfig,
        revision: Revision,
        did_follow: bool,
    ) {
        let (mark, newest) = (config.epoch_mark, self.epochs.newest());
        if config.follows || newest == mark {
            return;
        }
        if mark != 0 && self.epochs.end(mark).is_none() {
            self.epochs.begin(mark, config.gap_count, store.floor(), store.tail());
        } else if did_follow {
            // A rescue of the catalog lost the failover that ended the configured epoch. Start an epoch with a new ID,
            // so that new messages cannot be mistaken for those that the other cluster wrote.
            let own = xxh3_64_with_seed(&newest.to_le_bytes(), revision.get()).max(1);
            self.epochs.begin(own, config.gap_count, store.floor(), store.tail());
        }
    }

    /// See [`Epochs::skip`].
    pub fn skip(&mut self, count: u64) {
        self.epochs.skip(count);
    }

    /// Rejects mirrored data that does not continue this copy at sequence `tail`. `epochs` are the origin's epochs.
    pub(super) fn check(&self, tail: Sequence, mirror: &pb::Mirror, epochs: &Epochs) -> Option<MirrorRejection> {
        let mut next = tail;
        for batch in &mirror.batches {
            let base = Sequence::new(batch.base);
            let is_sound = batch.rejected.len() < batch.record_count as usize;
            let end = base.plus(u64::from(batch.record_count).saturating_sub(batch.rejected.len() as u64));
            if !is_sound {
                return Some(MirrorRejection::Damaged { at: base });
            }
            if end <= tail {
                continue;
            }
            // A gap before the batch is allowed if the origin has deleted the messages in the gap.
            let is_after_gap = base > next && next == tail && mirror.floor >= batch.base;
            if base != next && !is_after_gap {
                return Some(MirrorRejection::Gap { tail });
            }
            next = end;
        }
        // Check for divergence, because the proposing node may have read from a copy that is no longer the origin.
        (!self.epochs.is_part_of(tail, epochs)).then_some(MirrorRejection::OtherHistory {
            common: self.epochs.common(tail, epochs, Sequence::new(u64::MAX)),
        })
    }

    /// Adopts the origin's epochs for which this copy has messages.
    pub(super) fn follow(&mut self, origin: &Epochs, tail: Sequence) {
        self.epochs = origin.below(tail);
    }
}
