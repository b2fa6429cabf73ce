//! The state machine of one shard: ordering, deduplication, producers, conditional publishes and retention.
//!
//! A shard retains sequences from its *floor* up to, but excluding, its *tail*. A publish command contains *items*,
//! each of which is one batch. See [`port`](super::port) for the storage terms.
//!
//! Every field is either stored in the shard's records or derived from them, so a reloaded machine behaves exactly like
//! the one that wrote the records. Fields marked as caches never affect the writes or the outcome of a log entry.

mod advisories;
mod budget;
mod confirmation;
mod consumers;
mod dedup;
mod epochs;
mod expire;
mod gap;
mod holds;
mod ids;
mod invariants;
mod lookup;
mod mirror;
mod moving;
mod publish;
mod purge;
mod resync;
mod retention;
mod role;
mod schedules;
mod store;
mod timers;

use prost::Message as _;

use crate::machine::LoadError;
use crate::machine::advisories::AdvisoryQueue;
use crate::machine::migrate::FrozenRule;
use crate::machine::outcome::UpdateOutcome;
use crate::machine::port::{ShardSink, ShardView, ViewError};
use crate::model::{Epoch, GroupId, Revision, Sequence, ShardId, StreamId, TimeUs};
use crate::wire::internal::v1 as pb;
use consumers::table::ConsumerTable;
use dedup::Deduplication;
use holds::Holds;
use mirror::state::MirrorState;
use moving::MoveState;
use publish::rollup::RollupState;
use publish::sources::SourcePositions;
use retention::Retention;
use schedules::Schedules;
use store::{MessageStore, first_sequence};

pub use confirmation::Confirmations;
pub use consumers::{
    ConsumerConflict, ConsumerWait, IMPORT_PARTS_MAX, ListedConsumers, LostChanges, yielding_consumers,
};
pub use epochs::Epochs;
pub use expire::ExpiryDeadlines;
pub use ids::deleted::{dedup_page, is_valid_id_page, select_ids};
pub use ids::mirrored::{PurgesSent, has_ids_of, known_ids};
pub use ids::uncertain::report_uncertain;
pub use lookup::history::{last_of_subject_now, messages_of_subject};
pub use lookup::wildcard::{WILDCARD_SUBJECTS_MAX, matching_subjects, wildcard_filter};
pub use mirror::KEPT_GAP_MAX;
pub use moving::AdoptFault;
pub use publish::producers::batch_digest;
pub use schedules::timing::Timing;
pub use store::times::{TIME_INDEX_PREFIX, indexed_time};
pub use timers::positions;

/// The state machine of one shard.
///
/// It applies a command by calling its parts in a fixed order. Each part owns its state and borrows the other parts
/// that it needs.
#[derive(Debug)]
pub struct ShardMachine {
    group: GroupId,
    config: pb::ShardConfig,
    /// The revision of `config`.
    revision: Revision,
    /// The latest timestamp of any applied log entry.
    clock: TimeUs,
    store: MessageStore,
    dedup: Deduplication,
    retention: Retention,
    schedules: Schedules,
    mirror: MirrorState,
    confirmation: pb::Confirmation,
    consumers: ConsumerTable,
    consumer_versions: pb::ConsumerSetVersions,
    advisories: AdvisoryQueue,
    sources: SourcePositions,
    holds: Holds,
    resync: Option<pb::WatchResync>,
    moves: MoveState,
    rollups: RollupState,
}

impl ShardMachine {
    /// Creates an empty shard.
    pub fn create(sink: &mut dyn ShardSink, shard: ShardId, group: GroupId, mut config: pb::ShardConfig) -> Self {
        config.awaits_consumers = false;
        config.consumers_predate_promotion = false;
        // A recovery can repeat a lost creation. Its update must then still count as new.
        config.recovery_mark = 0;
        // The creation may be below level 7. Each later epoch arrives with an update.
        config.epoch_number = 0;
        config.gap_count = 0;
        let mut machine = Self {
            group,
            revision: Revision::new(0),
            clock: TimeUs::new(0),
            store: MessageStore::new(shard, &config),
            dedup: Deduplication::new(shard),
            retention: Retention::load(&config, &pb::ShardRecord::default()),
            schedules: Schedules::default(),
            mirror: MirrorState::default(),
            confirmation: pb::Confirmation::default(),
            consumers: ConsumerTable::default(),
            consumer_versions: pb::ConsumerSetVersions::default(),
            advisories: AdvisoryQueue::default(),
            sources: SourcePositions::default(),
            holds: Holds::load(&config, &[]),
            resync: None,
            moves: MoveState::default(),
            rollups: RollupState::default(),
            config,
        };
        machine.configure_confirmation();
        machine.write(sink);
        machine
    }

    /// Loads a shard from its encoded `ShardRecord`, its separate `ProducerRecord`s by producer ID, and its blocks of
    /// message IDs in ascending order of their first sequence.
    pub fn load<'a>(
        shard: ShardId,
        group: GroupId,
        record: &[u8],
        producers: impl IntoIterator<Item = (u64, &'a [u8])>,
        id_blocks: impl IntoIterator<Item = (Sequence, &'a [u8])>,
    ) -> Result<Self, LoadError> {
        let fail = |why: String| LoadError::new(format!("shard {shard}"), why);
        let mut record = pb::ShardRecord::decode(record).map_err(|error| fail(error.to_string()))?;
        let config = record
            .config
            .take()
            .ok_or_else(|| fail("the record has no config".into()))?;
        let (floor, tail) = (Sequence::new(record.floor), Sequence::new(record.tail));
        if floor < Sequence::FIRST || floor > tail || record.messages > tail.since(floor) {
            return Err(fail(format!(
                "floor {floor}, tail {tail} and message count {} are inconsistent",
                record.messages
            )));
        }
        Ok(Self {
            group,
            revision: Revision::new(record.revision),
            clock: TimeUs::new(record.clock_us),
            store: MessageStore::load(shard, &config, &record),
            dedup: Deduplication::load(shard, &config, &record, producers, id_blocks)?,
            retention: Retention::load(&config, &record),
            schedules: Schedules::load(&record),
            sources: SourcePositions::load(&record.sources),
            holds: Holds::load(&config, &record.holds),
            resync: record.resync,
            moves: MoveState::load(&record),
            mirror: MirrorState::load(record.epochs),
            confirmation: record.confirmation.unwrap_or_default(),
            consumers: ConsumerTable::with_removed(record.removed_consumers),
            consumer_versions: record.consumer_versions.unwrap_or_default(),
            advisories: AdvisoryQueue::default(),
            rollups: RollupState::default(),
            config,
        })
    }

    /// Returns the shard's ID.
    pub fn shard(&self) -> ShardId {
        self.store.shard()
    }

    /// Returns the group that owns the shard.
    pub fn group(&self) -> GroupId {
        self.group
    }

    pub fn config(&self) -> &pb::ShardConfig {
        &self.config
    }

    /// Returns whether the shard's stream is removed. The stream may still be restored.
    pub fn is_closed(&self) -> bool {
        self.config.closed
    }

    /// Returns the ID of the shard's stream, or `None` if the config has no valid ID.
    pub fn stream_id(&self) -> Option<StreamId> {
        StreamId::parse(&self.config.stream_id)
    }

    /// Returns the stream epoch recorded in the shard's config.
    pub fn epoch(&self) -> Epoch {
        Epoch::new(self.config.epoch)
    }

    /// Returns the revision of the shard's settings.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the first retained sequence, or the next sequence to be assigned if the shard is empty.
    pub fn floor(&self) -> Sequence {
        self.store.floor()
    }

    /// Returns the next sequence to be assigned.
    pub fn tail(&self) -> Sequence {
        self.store.tail()
    }

    /// Returns the number of retained messages.
    pub fn messages(&self) -> u64 {
        self.store.messages()
    }

    /// Returns the total size of the retained messages, in bytes.
    pub fn bytes(&self) -> u64 {
        self.store.bytes()
    }

    /// Returns the append time of the oldest retained message.
    pub fn first_time(&self) -> Option<TimeUs> {
        self.store.first_time()
    }

    /// Returns the append time of the newest message, even if it is no longer retained. Returns `None` if the shard has
    /// never stored a message.
    pub fn last_time(&self) -> Option<TimeUs> {
        (self.store.tail() > first_sequence(&self.config)).then_some(self.store.last_time())
    }

    /// Returns the number of message IDs in the deduplication window.
    pub fn ids(&self) -> usize {
        self.dedup.ids().len()
    }

    /// Returns the time for which the shard keeps message IDs.
    pub fn duplicate_window_us(&self) -> u64 {
        self.dedup.length_us(&self.config)
    }

    /// Returns the memory used by the deduplication window, in bytes.
    pub fn id_memory(&self) -> usize {
        self.dedup.ids().bytes()
    }

    /// Returns the number of message IDs that purges have removed from the deduplication window.
    pub fn ids_purged(&self) -> u64 {
        self.dedup.ids_purged()
    }

    /// Returns the number of tracked producers.
    pub fn producers(&self) -> usize {
        self.dedup.producers().len()
    }

    /// Returns a producer's current session epoch and the last batch sequence that it has used.
    pub fn producer(&self, id: u64) -> Option<(u64, u64)> {
        self.dedup.producers().get(id)
    }

    /// Returns how far this shard has copied from each shard of its source streams.
    pub fn source_positions(&self) -> Vec<pb::SourceStamp> {
        self.sources.to_stamps()
    }

    /// Returns whether the shard has ever copied from a source.
    pub fn has_source_positions(&self) -> bool {
        !self.sources.is_empty()
    }

    /// Returns whether the shard may contain scheduled messages. They remain even after the stream stops allowing
    /// schedules.
    pub fn has_schedules(&self) -> bool {
        self.config.allow_schedules || self.schedules.has_timers()
    }

    /// Returns a time up to which every repeating schedule has been delivered.
    pub fn repeated_until(&self) -> TimeUs {
        self.schedules.repeated_until(self.last_time().unwrap_or_default())
    }

    /// Returns whether the shard may contain messages with a TTL, even if their expiry is suspended.
    pub fn has_ttls(&self) -> bool {
        self.config.allow_ttl || self.retention.has_ttl_timers()
    }

    /// Returns whether the shard may retain several messages of one subject.
    pub fn has_history(&self) -> bool {
        self.config.max_per_subject != 1 || self.store.has_excess()
    }

    /// Applies new settings. Messages that exceed a lowered limit are deleted up to the work limit of one log entry,
    /// and later expiries delete the rest.
    pub fn apply_update(
        &mut self,
        view: &dyn ShardView,
        sink: &mut dyn ShardSink,
        level: u32,
        revision: Revision,
        config: pb::ShardConfig,
    ) -> Result<UpdateOutcome, ViewError> {
        if revision <= self.revision {
            return Ok(UpdateOutcome::Stale);
        }
        let old_revision = std::mem::replace(&mut self.revision, revision);
        if FrozenRule::CompleteCopies.is_active(level) {
            self.remember_replacements(&config);
            if config.epoch_mark != self.config.epoch_mark {
                // Each cluster numbers its own revisions.
                self.confirmation.origin_revision = 0;
            }
            if !config.follows {
                self.forget_unreplaced(view, sink)?;
                if config.duplicate_window_us > self.config.duplicate_window_us {
                    self.dedup.note_longer_window();
                }
            }
        }
        self.retention.configure(&self.config, &config, level);
        self.store.configure(&config);
        if FrozenRule::HistoryEdits.is_active(level) {
            self.retention
                .configure_history(&mut self.store, &self.config, &config, level);
        }
        let transition = self.change_role(sink, level, old_revision, config);
        let (is_promoted, new_epoch) = (transition.is_promotion(), transition.new_epoch());
        let epoch_start = self.mirror.epoch_start();
        self.configure_holds();
        if new_epoch.is_some() {
            self.retention.inherit_surplus(&self.store, epoch_start);
        }
        if is_promoted && !FrozenRule::CopiedTimers.is_active(level) {
            self.schedules.assume_delivered(self.clock);
        }
        self.dedup.configure(sink, &self.config);
        self.retention.trim_history(view, sink, &mut self.store, level)?;
        let mut work = self.store.budget(level);
        let is_scheduled = is_promoted
            && self
                .retention
                .schedule_inherited_scan(&self.store, &self.consumers, level);
        self.retention
            .enforce_limits(view, sink, &mut self.store, epoch_start, &mut work)?;
        if is_promoted && !is_scheduled && !self.consumers.is_empty() {
            // As a mirror, the shard had to keep messages that local consumers had acknowledged. Delete them now. If
            // there are no local consumers, keep all messages, because consumers in the previous writer cluster may
            // still need them.
            self.start_cleanup(view, sink)?;
        }
        if new_epoch.is_some() && self.config.skipped_min > 0 {
            self.at_level(level, |shard| shard.skip_sequences(view, sink))?;
        }
        self.write(sink);
        Ok(UpdateOutcome::Applied)
    }

    /// Removes the shard with all its data.
    pub fn apply_remove(self, sink: &mut dyn ShardSink) {
        sink.drop_shard(self.store.shard());
    }

    /// Runs `apply` with the store's feature level set to `level`, so that nested code can choose the storage format of
    /// that level.
    fn at_level<T>(&mut self, level: u32, apply: impl FnOnce(&mut Self) -> T) -> T {
        let outer = self.store.replace_level(level);
        let result = apply(self);
        self.store.replace_level(outer);
        result
    }

    /// Writes the shard's record. This is the last step of applying every log entry.
    fn write(&mut self, sink: &mut dyn ShardSink) {
        self.store.finish_entry();
        self.retention.discard_pending();
        self.schedules.discard_pending();
        // A sealed shard has no limits, but needs its surplus again if the promotion is aborted.
        if !self.config.follows {
            self.retention.shrink_surplus(&self.store, self.mirror.epoch_start());
        }
        self.debug_check();
        sink.put_shard(self.store.shard(), self.group, &self.record().encode_to_vec());
    }

    fn record(&self) -> pb::ShardRecord {
        let mut record = pb::ShardRecord {
            config: Some(self.config.clone()),
            revision: self.revision.get(),
            clock_us: self.clock.get(),
            seal: self.moves.seal,
            origin: self.moves.origin,
            given_up: self.moves.aborted,
            epochs: self.mirror.epochs().stored().to_vec(),
            sources: self.source_positions(),
            holds: self.holds.to_stored(),
            resync: self.resync,
            confirmation: Some(self.confirmation).filter(|state| *state != pb::Confirmation::default()),
            removed_consumers: self.consumers.removed().to_vec(),
            consumer_versions: Some(self.consumer_versions).filter(|all| *all != pb::ConsumerSetVersions::default()),
            ..pb::ShardRecord::default()
        };
        self.store.save(&mut record);
        self.dedup.save(self.clock, &mut record);
        self.retention.save(&mut record);
        self.schedules.save(&mut record);
        record
    }
}
