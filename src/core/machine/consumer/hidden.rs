//! The consumer of a mirror's origin that a local consumer hides, because both have the same name. It is the *original*.

use std::ops::Range;

use super::{ConsumerState, offsets};
use crate::machine::migrate::FrozenRule;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;

/// Returns what a local consumer records about the original with this checkpoint. With `settings_only`, the checkpoint's
/// position is not valid in the mirror.
pub(crate) fn hidden_from(part: &pb::ConsumerCheckpoint, level: u32, settings_only: bool) -> pb::ShadowedConsumer {
    let id = part.consumer.as_ref().map_or(0, |record| record.id);
    let record = part
        .consumer
        .clone()
        .filter(|_| FrozenRule::CompleteCopies.is_active(level));
    let is_group = |record: &pb::ConsumerRecord| !super::spec_of(record).kafka_group.is_empty();
    let committed = match &part.committed {
        _ if !record.as_ref().is_some_and(is_group) => 0,
        Some(offset) if !settings_only => offset.next,
        _ => Sequence::FIRST.get(),
    };
    pb::ShadowedConsumer {
        id,
        digest: part.digest,
        record,
        committed,
    }
}

impl ConsumerState {
    /// Returns the origin's consumer that is not imported because it has the same name as this local consumer.
    pub fn shadowed(&self) -> Option<&pb::ShadowedConsumer> {
        self.shadowed.as_deref()
    }

    pub fn set_shadowed(&mut self, shadowed: Option<pb::ShadowedConsumer>) {
        self.shadowed = shadowed.map(Box::new);
    }

    /// Returns the original as a standby consumer. A Kafka group has its offset. Any other consumer needs every message in
    /// `retained` until its position is imported.
    pub fn original(&self, retained: Range<Sequence>) -> Option<Self> {
        let record = self.shadowed()?.record.clone()?;
        let offset = self.hidden_offset(retained.clone());
        let mut original = Self::new(record, offset.unwrap_or(retained.start));
        original.committed = offset.map(offsets::at);
        original.set_standby(true);
        Some(original)
    }

    /// Makes this consumer count as changed after its original, so that it also prevails in a later recovery.
    pub fn outrank_original(&mut self) {
        if let Some(original) = self.shadowed().and_then(|hidden| hidden.record.as_ref()) {
            let later_us = original.last_change_us().saturating_add(1);
            self.consumer.changed_us = self.consumer.changed_us.max(later_us);
        }
    }

    /// Adopts the offset of the origin's group with the same ID if it is lower, so that the members of neither group skip a
    /// message. Returns whether it did.
    pub fn merge_hidden_offset(&mut self, retained: Range<Sequence>) -> bool {
        let Some(other) = self.hidden_offset(retained) else {
            return false;
        };
        let is_lower = self.is_kafka_group() && self.committed.as_ref().is_none_or(|own| own.next > other.get());
        if is_lower {
            (self.next, self.committed) = (other.get(), Some(offsets::at(other)));
        }
        is_lower
    }

    /// Names the origin's group in the record, so that a shard which never had that group restarts. Returns whether this consumer and
    /// its original are Kafka groups.
    pub fn mark_merged_group(&mut self) -> bool {
        let is_group = |record: &&pb::ConsumerRecord| !super::spec_of(record).kafka_group.is_empty();
        let original = self.shadowed().and_then(|hidden| hidden.record.as_ref());
        let Some(original) = original.filter(is_group).filter(|_| self.is_kafka_group()) else {
            return false;
        };
        // A shard that has a later reset of the original has merged an offset that the promotion discards.
        let last_reset = original.edits.last().map_or(0, |edit| edit.token);
        self.consumer.merged_group = original.id.wrapping_add(last_reset).max(1);
        true
    }

    /// Returns the original's committed offset. The result is within `retained`, because clients would otherwise reset it.
    fn hidden_offset(&self, retained: Range<Sequence>) -> Option<Sequence> {
        let next = Some(self.shadowed()?.committed).filter(|next| *next > 0)?;
        Some(Sequence::new(next).max(retained.start).min(retained.end))
    }
}
