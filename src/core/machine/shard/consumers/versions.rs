//! Keeps the [versions](crate::wire::consumer_set) of a shard's consumers, and installs the set of another shard.

use mainstem_protocol::feature::Feature;

use super::definitions::{Restart, restart_for};
use crate::machine::consumer::ConsumerState;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::machine::shard::ShardMachine;
use crate::wire::internal::v1 as pb;

impl ShardMachine {
    /// Describes the shard's consumers, without listing them.
    pub fn consumer_set(&self) -> pb::ConsumerSet {
        pb::ConsumerSet {
            versions: Some(self.consumer_versions),
            own: self.own_version(),
            follows: self.config.follows,
            revision: self.revision.get(),
            is_collecting: self.config.collects_consumers(),
            ..pb::ConsumerSet::default()
        }
    }

    fn stored_version(&self) -> Option<pb::ConsumerSetVersion> {
        if self.config.follows {
            self.consumer_versions.local
        } else {
            self.consumer_versions.writer
        }
    }

    fn store_version(&mut self, version: Option<pb::ConsumerSetVersion>) {
        if self.config.follows {
            self.consumer_versions.local = version;
        } else {
            self.consumer_versions.writer = version;
        }
    }

    /// See [`pb::ConsumerSet::own`]. The first consumer of a stream thus reaches the other shards like any later change.
    pub(super) fn own_version(&self) -> Option<pb::ConsumerSetVersion> {
        let empty = || self.consumers.is_empty().then(pb::ConsumerSetVersion::default);
        self.stored_version().or_else(empty)
    }

    fn counts_changes(&self, level: u32) -> bool {
        Feature::ConsumerSets.is_active(level) && self.config.shard_index == 0 && !self.config.collects_consumers()
    }

    /// Returns whether the shard ignores a change of one consumer. Such a command predates the shard's version, which includes it.
    pub(super) fn accepts_only_sets(&self) -> bool {
        self.config.shard_index > 0 && self.stored_version().is_some()
    }

    /// Makes the first shard's consumers outrank every earlier set, including those that it has never had.
    pub(in crate::machine::shard) fn begin_count(&mut self, level: u32) {
        if !self.counts_changes(level) {
            return;
        }
        let last_epoch = self.stored_version().map_or(0, |version| version.epoch);
        let epoch = if self.config.follows {
            0
        } else {
            self.config.epoch_number
        };
        self.store_version(Some(pb::ConsumerSetVersion {
            epoch: epoch.max(last_epoch),
            revision: self.revision.get(),
            changes: 1,
            is_partial: false,
        }));
    }

    /// Records in the first shard that a command was applied to the set `base`.
    pub(super) fn count_change(
        &mut self,
        sink: &mut dyn ShardSink,
        level: u32,
        base: Option<pb::ConsumerSetVersion>,
        is_change: bool,
    ) -> Option<pb::ConsumerSetStep> {
        if !self.counts_changes(level) {
            return None;
        }
        let before = self.stored_version();
        match before {
            None => self.begin_count(level),
            Some(version) if is_change => self.store_version(Some(version.next())),
            Some(_) => {}
        }
        if self.stored_version() != before {
            self.write(sink);
        }
        Some(pb::ConsumerSetStep {
            follows: self.config.follows,
            base,
            version: self.stored_version(),
        })
    }

    /// Records that a promotion has turned the local consumers into the writer's, so that a shard which has missed it cannot
    /// bring them back.
    pub(super) fn end_local_set(&mut self) {
        self.consumer_versions.local = Some(pb::ConsumerSetVersion {
            revision: self.revision.get(),
            ..pb::ConsumerSetVersion::default()
        });
    }

    /// Records the version of the consumers that a mirror has imported.
    pub(super) fn note_imported_version(&mut self, sink: &mut dyn ShardSink, version: Option<pb::ConsumerSetVersion>) {
        let is_complete = version.is_none_or(|version| !version.is_partial);
        if is_complete && self.consumer_versions.writer != version {
            self.consumer_versions.writer = version;
            self.write(sink);
        }
    }

    /// Turns the shard's own consumers into another shard's set. Does nothing if they have changed since the caller compared both.
    pub fn apply_install_consumers(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        install: &pb::InstallConsumers,
    ) -> Result<(), ViewError> {
        let step = install.step.unwrap_or_default();
        let is_authority = self.config.shard_index == 0 && !self.config.collects_consumers();
        if is_authority || step.follows != self.config.follows || step.base != self.own_version() {
            return Ok(());
        }
        for id in &install.removed {
            if !self.is_standby(*id) {
                let original = self.original_behind(*id);
                self.drop_state(sink, *id);
                self.restore_original(sink, original);
            }
        }
        let mut may_free = !install.removed.is_empty();
        for set in &install.sets {
            may_free |= self.install_consumer(sink, set);
        }
        self.store_version(step.version);
        self.write(sink);
        // A message that only a removed consumer needed can be needed by a new one.
        if may_free {
            self.clean_up_if_interest(view, sink)?;
        }
        Ok(())
    }

    /// Returns whether the shard may now have messages that no consumer needs.
    fn install_consumer(&mut self, sink: &mut dyn ShardSink, set: &pb::SetConsumer) -> bool {
        // A promotion and a later demotion turn a local consumer into an original.
        let Some(record) = set.consumer.clone().filter(|record| !self.is_standby(record.id)) else {
            return false;
        };
        let id = record.id;
        self.forget_removal(sink, id);
        let restart = self
            .consumers
            .get(id)
            .and_then(|own| self.restart_of(own, set, &record));
        let is_unknown = self.consumers.get(id).is_none();
        let has_merged_offsets = record.merged_group != 0;
        let may_free = self.store_consumer(sink, set, record, restart);
        // See `commit_lost_offsets`.
        if is_unknown && (self.config.awaits_consumers || has_merged_offsets) {
            let floor = self.store.floor();
            if self
                .consumers
                .get_mut(id)
                .is_some_and(|new| new.commit_if_missing(floor))
            {
                self.write_consumer(sink, id);
            }
        }
        may_free
    }

    /// Returns where a consumer restarts, unless its position is valid under the record `new`.
    fn restart_of(&self, own: &ConsumerState, set: &pb::SetConsumer, new: &pb::ConsumerRecord) -> Option<Restart> {
        // This shard never had the other group's offset, which may be lower.
        if new.merged_group != 0 && new.merged_group != own.consumer().merged_group {
            return Some(Restart::Rewind(self.store.floor()));
        }
        // Only a forced promotion or a recovery discards edits.
        if self.config.awaits_consumers && own.consumer().has_unverifiable_edit(new) {
            return Some(Restart::Reset);
        }
        restart_for(own, set, new, self.config.retention())
    }
}
