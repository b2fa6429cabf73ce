//! Keeps the finished messages of a work queue or an interest stream until the streams that have it as a source have
//! copied them.
//!
//! The settings list the holds. A hold keeps every message until its source reports a position, so a promoted mirror
//! needs no positions from the former writer.

use std::collections::BTreeMap;
use std::ops::Range;

use super::ShardMachine;
use crate::model::Sequence;
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// The next sequence that each hold needs, by ID.
#[derive(Debug, Default)]
pub(super) struct Holds(BTreeMap<u64, u64>);

impl Holds {
    pub fn load(config: &pb::ShardConfig, stored: &[pb::HoldPosition]) -> Self {
        let mut holds = Self(stored.iter().map(|hold| (hold.id, hold.next)).collect());
        holds.configure(config);
        holds
    }

    fn configure(&mut self, config: &pb::ShardConfig) {
        let position = |id: &u64| (*id, self.0.get(id).copied().unwrap_or(0));
        self.0 = config.holds.iter().map(position).collect();
    }

    pub fn to_stored(&self) -> Vec<pb::HoldPosition> {
        self.0
            .iter()
            .map(|(&id, &next)| pb::HoldPosition {
                id,
                next,
                epoch_mark: 0,
            })
            .collect()
    }

    /// Returns the first sequence that acks must not delete.
    fn first_held(&self) -> u64 {
        self.0.values().copied().min().unwrap_or(u64::MAX)
    }

    /// Removes the held messages from `ranges`.
    pub fn without_held(&self, mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
        let first_held = self.first_held();
        ranges.retain_mut(|range| {
            range.end = range.end.min(first_held);
            range.start < first_held
        });
        ranges
    }
}

impl ShardMachine {
    /// Adds and removes holds according to the shard's settings.
    pub(super) fn configure_holds(&mut self) {
        let first_held = self.holds.first_held();
        self.holds.configure(&self.config);
        self.scan_released(first_held);
    }

    /// Ignores a position among messages that a failover has discarded, because this shard has others at those sequences.
    pub(super) fn advance_hold(&mut self, position: pb::HoldPosition) {
        if !self
            .epochs()
            .continues(Sequence::new(position.next), position.epoch_mark)
        {
            return;
        }
        let first_held = self.holds.first_held();
        if let Some(next) = self.holds.0.get_mut(&position.id) {
            *next = position.next.min(self.store.tail().get()).max(*next);
        }
        self.scan_released(first_held);
    }

    /// Schedules the deletion of the finished messages from sequence `from` on that are no longer held.
    fn scan_released(&mut self, mut from: u64) {
        if self.keeps_unneeded() {
            // The whole shard is scanned when this state ends.
            return;
        }
        if self.config.retention() == RetentionPolicy::Interest && self.consumers.is_empty() {
            // The inherited messages are kept for the consumers of the previous writer.
            from = from.max(self.mirror.epoch_start().get());
        }
        self.retention
            .extend_scan(from..self.holds.first_held().min(self.tail().get()));
    }
}
