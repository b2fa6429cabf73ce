//! Resolves the conflicts between a mirror's local consumers and those of its origin, so that a promoted shard deletes no
//! message that the origin retains for a consumer. An *original* is a consumer of the origin whose name a local one has.
//!
//! The original does not always win at a promotion, because the clients of the local consumer would then skip the
//! messages that only the original had processed.

use std::collections::BTreeMap;

use mainstem_protocol::feature::Feature;

use super::table::ConsumerTable;
use crate::machine::consumer::{ConsumerState, hidden_from};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::machine::shard::ShardMachine;
use crate::model::Sequence;
use crate::wire::counterpart::{may_start_late, retains_as_much};
use crate::wire::internal::v1 as pb;
use crate::wire::v1::RetentionPolicy;

/// Returns the IDs of the local consumers that a forced promotion would remove, each with the original that replaces it.
pub fn yielding_consumers(
    consumers: impl IntoIterator<Item = ConsumerState>,
    retention: RetentionPolicy,
    floor: Sequence,
) -> BTreeMap<u64, Option<ConsumerState>> {
    let mut table = ConsumerTable::default();
    consumers.into_iter().for_each(|state| table.insert(state));
    let mut removed = BTreeMap::new();
    loop {
        let ids = table.yielding(retention, true);
        if ids.is_empty() {
            return removed;
        }
        for id in ids {
            let original = || table.get(id)?.original(floor..Sequence::new(u64::MAX));
            let (restored, reported) = (original(), original());
            table.remove(id);
            if let Some(restored) = restored {
                table.insert(restored);
            }
            removed.insert(id, reported);
        }
    }
}

impl ConsumerTable {
    /// Returns the local consumers that must yield to those of the origin. A restored original can overlap further ones.
    fn yielding(&self, retention: RetentionPolicy, is_forced: bool) -> Vec<u64> {
        if !matches!(retention, RetentionPolicy::Interest | RetentionPolicy::WorkQueue) {
            return Vec::new();
        }
        let takes_jobs = |local: &pb::ConsumerRecord| {
            retention == RetentionPolicy::WorkQueue && self.first_overlap(local).is_some_and(ConsumerState::is_standby)
        };
        let local = self
            .values()
            .filter(|state| !state.is_standby())
            .map(ConsumerState::consumer);
        let yielding = local.filter(|local| takes_jobs(local) || self.retains_less(local, is_forced));
        yielding.map(|local| local.id).collect()
    }

    /// Returns whether a local consumer may retain fewer messages than its original.
    fn retains_less(&self, local: &pb::ConsumerRecord, is_forced: bool) -> bool {
        let original = self.original_of(local.id).and_then(|original| original.spec.as_ref());
        let Some((ours, theirs)) = local.spec.as_ref().zip(original) else {
            return false;
        };
        // The current settings show neither what earlier ones have skipped, nor how much of a timeout is left.
        if local.revision > 1 || ours.inactive_us.is_some() {
            return true;
        }
        // A planned promotion has already compared their positions.
        !retains_as_much(ours, theirs) || (is_forced && may_start_late(local))
    }

    fn original_of(&self, local: u64) -> Option<&pb::ConsumerRecord> {
        self.get(local)?.shadowed()?.record.as_ref()
    }
}

impl ShardMachine {
    /// Removes the local consumers that must yield to those of the origin at a promotion, and merges Kafka groups.
    ///
    /// A shard `is_outdated` if it still awaits consumers, as after a recovery. It then records no outcome, so that the
    /// decisions of the other shards prevail when the first shard collects them.
    pub(in crate::machine::shard) fn resolve_conflicts(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        is_outdated: bool,
    ) {
        let has_versions = Feature::ConsumerSets.is_active(level);
        if has_versions && !is_outdated {
            self.end_local_set();
        }
        for id in self.hiding_consumers() {
            let retained = self.store.floor()..self.store.tail();
            let Some(state) = self.consumers.get_mut(id) else {
                continue;
            };
            let is_marked = has_versions && state.mark_merged_group();
            if state.merge_hidden_offset(retained) || is_marked {
                self.write_consumer(sink, id);
            }
        }
        let is_forced = self.config.awaits_consumers;
        loop {
            let ids = self.consumers.yielding(self.config.retention(), is_forced);
            if ids.is_empty() {
                break;
            }
            for id in ids {
                let original = self.original_behind(id);
                if is_outdated {
                    self.drop_state(sink, id);
                } else {
                    self.drop_consumer(sink, id);
                }
                self.restore_original(sink, original);
            }
        }
        if !is_outdated {
            for id in self.hiding_consumers() {
                let Some(state) = self.consumers.get_mut(id) else {
                    continue;
                };
                state.outrank_original();
                // In a forced promotion, another shard may keep the original and remove the local consumer.
                if let Some(original) = state.shadowed().map(|hidden| hidden.id).filter(|_| !is_forced) {
                    self.drop_consumer(sink, original);
                }
                self.write_consumer(sink, id);
            }
        }
    }

    fn hiding_consumers(&self) -> Vec<u64> {
        let hiding = self.consumers().filter(|(_, state)| state.shadowed().is_some());
        hiding.map(|(id, _)| id).collect()
    }

    /// Returns the original that the consumer `local` hides.
    pub(super) fn original_behind(&self, local: u64) -> Option<ConsumerState> {
        self.consumers
            .get(local)?
            .original(self.store.floor()..self.store.tail())
    }

    /// Returns the original that a local consumer hides if it replaces the consumer `id`. A shard that was added after the local
    /// consumer can receive the original first.
    pub(super) fn hidden_by_replacing(&self, id: u64) -> Option<pb::ShadowedConsumer> {
        let replaced = self.consumers.get(id)?;
        if !replaced.is_standby() {
            return replaced.shadowed().cloned();
        }
        let part = replaced.checkpoint().into_iter().next()?;
        Some(hidden_from(&part, FrozenRule::CompleteCopies.version(), false))
    }

    pub(super) fn restore_original(&mut self, sink: &mut dyn ShardSink, original: Option<ConsumerState>) {
        let Some(original) = original else { return };
        let id = original.consumer().id;
        self.consumers.insert(original);
        self.write_consumer(sink, id);
        self.forget_removal(sink, id);
    }
}
