//! Imports consumers from another cluster or from a backup. They are *standby* consumers, which serve no clients, until
//! the shard accepts publishes.
//!
//! A standby consumer does not expire, and causes no deletions. If `consumers_follow` is set, the log entry that stops
//! a writer's publishes also puts its consumers on standby, so no ack is confirmed after that entry.
//!
//! Shards import independently, so after a forced promotion they can disagree about a recent change. Every other shard
//! then waits for the first shard's consumers. In an interest stream, it also waits after a planned or aborted
//! promotion, because a creation can reach only the first shard before the seal. A waiting shard delivers nothing,
//! because outdated filters would skip messages, and is not reported as empty.
//!
//! While it waits, an interest stream deletes nothing for its consumers. A work queue deletes no inherited job, because
//! the job may have only the ack of a local consumer that the first shard has removed. The size limits of both are
//! suspended.

use std::collections::HashSet;

use mainstem_protocol::feature::Feature;

use crate::machine::consumer::{CheckpointPart, ConsumerState, hidden_from};
use crate::machine::migrate::FrozenRule;
use crate::machine::port::ShardSink;
use crate::machine::shard::ShardMachine;
use crate::model::Sequence;
use crate::model::limits::CONSUMERS_MAX;
use crate::wire::internal::v1::{self as pb, ImportStatus};
use crate::wire::v1::ConsumerSpec;

/// Maximum number of checkpoint parts in one log entry.
pub const IMPORT_PARTS_MAX: usize = 1_024;
/// Maximum number of runs in one log entry.
const IMPORT_RUNS_MAX: usize = 65_536;
/// Maximum number of consumers after an import. A mirror can have as many local consumers as its origin.
const CONSUMERS_WITH_STANDBY_MAX: usize = 2 * CONSUMERS_MAX;

fn with_status(status: ImportStatus) -> pb::ConsumersImported {
    pb::ConsumersImported {
        status: status.into(),
        ..pb::ConsumersImported::default()
    }
}

fn invalid(reason: impl ToString) -> pb::ConsumersImported {
    pb::ConsumersImported {
        reason: reason.to_string(),
        ..with_status(ImportStatus::Invalid)
    }
}

/// Returns whether the delivery state of `own` applies to the record `new`. They need the same name, filters and last reset.
fn is_continuation(own: &pb::ConsumerRecord, new: &pb::ConsumerRecord) -> bool {
    let specs = own.spec.as_ref().zip(new.spec.as_ref());
    // Only cluster version 6 lists edits, and earlier versions must not apply this rule.
    let has_lost_edit = !own.edits.is_empty() && own.first_edit_missing_in(new).is_some();
    own.reset_revision == new.reset_revision
        && !has_lost_edit
        && specs.is_some_and(|(a, b)| a.name == b.name && a.filters == b.filters && a.sharing == b.sharing)
}

impl ShardMachine {
    /// Returns whether the shard has a standby consumer with this ID.
    pub fn is_standby(&self, consumer: u64) -> bool {
        self.consumers.get(consumer).is_some_and(ConsumerState::is_standby)
    }

    /// Returns whether `set` would change a standby consumer. Repeating its current settings is not a change.
    pub fn changes_standby(&self, set: &pb::SetConsumer) -> bool {
        set.consumer.as_ref().is_some_and(|consumer| {
            let known = self.consumers.get(consumer.id);
            known.is_some_and(|known| known.is_standby() && known.consumer().revision < consumer.revision)
        })
    }

    /// Activates the consumers when the shard starts to accept publishes, and puts them on standby when it stops.
    /// `new_epoch` is the writer epoch that the same log entry began, if any.
    pub(in crate::machine::shard) fn switch_consumers(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        did_follow: bool,
        new_epoch: Option<u64>,
    ) {
        let follows = self.config.follows;
        if follows == did_follow || (follows && !self.config.consumers_follow) {
            return;
        }
        // At a promotion, local consumers are rewritten too, so that they are exported to the shard's mirrors.
        let affected = self
            .consumers()
            .filter(|(_, state)| follows || FrozenRule::StandbyConsumers.is_active(level) || state.is_standby());
        let ids: Vec<u64> = affected.map(|(id, _)| id).collect();
        for id in ids {
            if let Some(state) = self.consumers.get_mut(id) {
                state.set_standby(follows);
                if let Some(mark) = new_epoch {
                    state.begin_epoch(mark);
                }
            }
            self.write_consumer(sink, id);
        }
    }

    /// Stores checkpoints as standby consumers, and removes the standby consumers that their origin no longer has.
    pub fn apply_import_consumers(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        import: &pb::ImportConsumers,
    ) -> pb::ConsumersImported {
        let is_current = import.revision == 0 || import.revision == self.revision.get();
        if !self.config.follows || self.config.closed || !is_current {
            return with_status(ImportStatus::NotFollowing);
        }
        let mut outcome = with_status(ImportStatus::Stored);
        let Some(changes) = &import.changes else {
            return outcome;
        };
        let parts: Result<Vec<_>, _> = changes.checkpoints.iter().map(CheckpointPart::parse).collect();
        let parts = match parts {
            Ok(parts) => parts,
            Err(error) => return invalid(error),
        };
        if parts.len() > IMPORT_PARTS_MAX
            || parts.iter().map(CheckpointPart::run_count).sum::<usize>() > IMPORT_RUNS_MAX
        {
            return invalid("the consumer checkpoints are too large for one log entry");
        }
        if let Some(existing) = &changes.existing {
            self.retain_standby(sink, level, &existing.ids.iter().copied().collect());
        }
        let settings_only = changes.settings_only && FrozenRule::CompleteCopies.is_active(level);
        for part in &parts {
            let known = self.consumers.get(part.consumer.id);
            if known.is_none() && self.consumers.len() >= CONSUMERS_WITH_STANDBY_MAX {
                return invalid("the shard has reached its limit of consumers");
            }
            match self.import_part(sink, level, part, settings_only) {
                Some(capped) => outcome.capped |= capped,
                None => outcome.set_status(ImportStatus::OutOfOrder),
            }
        }
        if Feature::ConsumerSets.is_active(level) {
            self.note_imported_version(sink, changes.version);
        }
        outcome
    }

    /// Removes the standby consumers and name conflicts whose IDs are not in `existing`.
    fn retain_standby(&mut self, sink: &mut dyn ShardSink, level: u32, existing: &HashSet<u64>) {
        let (mut removed, mut resolved) = (Vec::new(), Vec::new());
        for (id, state) in self.consumers() {
            if state.is_standby() && !existing.contains(&id) {
                removed.push(id);
            } else if let Some(original) = state.shadowed().filter(|other| !existing.contains(&other.id)) {
                removed.push(original.id);
                resolved.push(id);
            }
        }
        for id in resolved {
            self.set_shadowed(sink, id, None);
        }
        for id in removed {
            self.drop_original(sink, level, id);
        }
    }

    /// Deletes a consumer that the origin has removed.
    fn drop_original(&mut self, sink: &mut dyn ShardSink, level: u32, id: u64) {
        if FrozenRule::CompleteCopies.is_active(level) {
            self.drop_consumer(sink, id);
        } else {
            self.drop_state(sink, id);
        }
    }

    fn set_shadowed(&mut self, sink: &mut dyn ShardSink, id: u64, shadowed: Option<pb::ShadowedConsumer>) {
        if let Some(state) = self.consumers.get_mut(id) {
            state.set_shadowed(shadowed);
        }
        self.write_consumer(sink, id);
    }

    /// Applies a filter edit as the origin did, so that the consumer keeps its acks although no position is imported.
    fn import_filters(&mut self, new: &pb::ConsumerRecord) {
        let is_edit = |own: &ConsumerState| {
            let record = own.consumer();
            let has_same_sharing =
                record.spec.as_ref().map(ConsumerSpec::sharing) == new.spec.as_ref().map(ConsumerSpec::sharing);
            let is_later = record.revision < new.revision && record.first_edit_missing_in(new).is_none();
            is_later && has_same_sharing && own.has_other_filters(new) && !record.misses_reset_of(new)
        };
        if self.consumers.get(new.id).is_some_and(is_edit) {
            self.edit_filters(new.clone());
        }
    }

    /// Imports one part. Returns whether the consumer's position was capped, or `None` if the part is out of order.
    fn import_part(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        part: &CheckpointPart<'_>,
        settings_only: bool,
    ) -> Option<bool> {
        let id = part.consumer.id;
        let namesake = self.consumers.same_name(part.consumer).map(|other| other.id);
        if let Some(local) = namesake.filter(|other| !self.is_standby(*other)) {
            self.set_shadowed(sink, local, Some(hidden_from(part.encoded, level, settings_only)));
            if FrozenRule::CompleteCopies.is_active(level) {
                self.forget_removal(sink, id);
            }
            return Some(false);
        }
        if settings_only {
            self.import_filters(part.consumer);
        }
        let known = self.consumers.get(id);
        let known = known.filter(|known| is_continuation(known.consumer(), part.consumer));
        if !settings_only && !known.map_or(part.encoded.from == 0, |known| known.expects(part)) {
            return None;
        }
        if known.is_none() {
            if let Some(replaced) = namesake {
                self.drop_original(sink, level, replaced);
            }
            if let Some(state) = self.consumers.get(id) {
                let successor = state.successor(part.consumer.clone());
                self.drop_state(sink, id);
                self.consumers.insert(successor);
            } else {
                self.consumers
                    .insert(ConsumerState::new(part.consumer.clone(), Sequence::FIRST));
            }
            self.forget_removal(sink, id);
        }
        let state = self.consumers.get_mut(id)?;
        let capped = if settings_only {
            state.import_settings(part, self.store.floor());
            false
        } else {
            state.import(part, self.store.tail(), level)
        };
        self.write_consumer(sink, id);
        Some(capped)
    }
}
