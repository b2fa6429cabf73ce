//! The rule by which a stream's shards agree on its consumers.
//!
//! The first shard numbers each change, and the other shards move from one numbered set to another in one log entry. Every
//! shard therefore has a set that the stream really had. A recovered first shard takes the [`newest`] one as a whole.
//!
//! A set's *version* consists of the writer epoch, the revision of the first shard's settings when it began to count,
//! and the number of changes since then. The first shard begins a new count with each change of role or epoch, so a
//! version outranks every set that the shard has lost or discarded. A mirror has two versions: that of its local
//! consumers, and that of its origin's.
//!
//! `InstallConsumers` names the version that it replaces, so a delayed command changes nothing. After a gap, the node
//! compares the fingerprints of both shards' consumers, and sends the difference. A large difference needs several
//! entries, and the shard's set does not count until the last one.
//!
//! After a forced promotion, the first shard's set wins instead of the newest one. Otherwise consumers would wait for
//! every shard, and lose the starts that only the first shard stores. Edits would still need undoing, because a
//! recovery can choose a replica that has missed the promotion.

use std::collections::BTreeMap;

use prost::Message as _;
use xxhash_rust::xxh3::xxh3_64;

use super::internal as pb;
use super::v1::RetentionPolicy;
use crate::model::Sequence;

/// Maximum number of records in one difference.
const DIFFERENCE_RECORDS_MAX: usize = 1_024;
/// Size at which a difference or an installation takes no further record.
pub const DIFFERENCE_BYTES: usize = 1 << 20;

/// The two sets of consumers that a shard can have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SetKind {
    /// The consumers that serve this cluster's clients.
    Own,
    /// In a mirror, the consumers of its origin.
    Originals,
}

/// Returns the index of the shard whose set a recovered first shard takes, or `None` if no complete set has a version. The
/// first of several equal sets wins.
pub fn newest(shards: &[pb::ConsumerSet], kind: SetKind) -> Option<usize> {
    let ranked = shards.iter().enumerate().filter_map(|(index, set)| {
        let pb::ConsumerSetVersions { writer, local } = set.versions?;
        let (version, tie_breaker) = match kind {
            SetKind::Own if set.follows => (local?, None),
            // A promotion adds the local consumers to those of the former writer.
            SetKind::Own => (writer?, local),
            SetKind::Originals => (writer?, None),
        };
        let rank = (version.rank(), tie_breaker.map(pb::ConsumerSetVersion::rank));
        (!version.is_partial).then_some((rank, index))
    });
    let (_, index) = ranked.rev().max_by_key(|(rank, _)| *rank)?;
    Some(index)
}

impl pb::ConsumerSetVersion {
    fn rank(self) -> (u64, u64, u64) {
        (self.epoch, self.revision, self.changes)
    }

    #[must_use]
    pub fn next(self) -> Self {
        Self {
            changes: self.changes + 1,
            ..self
        }
    }

    #[must_use]
    pub fn partial(self) -> Self {
        Self {
            is_partial: true,
            ..self
        }
    }
}

impl pb::ConsumerSet {
    /// Returns the stored version of the shard's own consumers.
    pub fn stored_version(&self) -> Option<pb::ConsumerSetVersion> {
        let versions = self.versions?;
        if self.follows { versions.local } else { versions.writer }
    }

    /// Returns the step that leads from this set to the own consumers of `source`.
    pub fn step_to(&self, source: &Self) -> pb::ConsumerSetStep {
        pb::ConsumerSetStep {
            follows: source.follows,
            base: self.own,
            version: source.own,
        }
    }

    /// Returns whether the shard has the result of `step`, or a set that results from it.
    pub fn includes(&self, step: &pb::ConsumerSetStep) -> bool {
        let Some((own, goal)) = self.own.zip(step.version) else {
            return false;
        };
        // A higher epoch or revision can have lost the step.
        let is_same_count = (self.follows, own.epoch, own.revision) == (step.follows, goal.epoch, goal.revision);
        is_same_count && !own.is_partial && own.changes >= goal.changes
    }

    /// Returns the import that gives this mirror the originals of `source`, which must have a difference from this set.
    pub fn import_of(&self, source: Self, original_shards: u32) -> pb::ConsumerChanges {
        let difference = source.difference.unwrap_or_default();
        let mut kept = self.fingerprints.clone();
        for id in &difference.removed {
            kept.remove(id);
        }
        let version = source.versions.and_then(|versions| versions.writer);
        pb::ConsumerChanges {
            existing: Some(pb::ConsumerIds {
                ids: kept.into_keys().collect(),
            }),
            version: version.map(|version| pb::ConsumerSetVersion {
                is_partial: difference.is_partial,
                ..version
            }),
            ..pb::ConsumerChanges::of_settings(difference.records, original_shards)
        }
    }
}

impl pb::ConsumerChanges {
    /// Returns an import of records that a shard other than the first has kept.
    pub fn of_settings(records: Vec<pb::ConsumerRecord>, original_shards: u32) -> Self {
        let checkpoint = |mut record: pb::ConsumerRecord| {
            record.recover_starts(None, original_shards);
            pb::ConsumerCheckpoint {
                consumer: Some(record),
                next: Sequence::FIRST.get(),
                ..pb::ConsumerCheckpoint::default()
            }
        };
        Self {
            checkpoints: records.into_iter().map(checkpoint).collect(),
            settings_only: true,
            ..Self::default()
        }
    }
}

impl pb::ConsumerSetQuery {
    pub fn fingerprints(kind: SetKind) -> Self {
        Self {
            originals: kind == SetKind::Originals,
            with_fingerprints: true,
            since: None,
        }
    }

    pub fn difference(kind: SetKind, since: &pb::ConsumerSet) -> Self {
        Self {
            originals: kind == SetKind::Originals,
            with_fingerprints: false,
            since: Some(since.clone()),
        }
    }

    /// Adds the requested details to `set`, which has the consumers `records`.
    pub fn answer<'a>(
        &self,
        mut set: pb::ConsumerSet,
        records: impl Iterator<Item = &'a pb::ConsumerRecord>,
    ) -> pb::ConsumerSet {
        if let Some(since) = &self.since {
            set.difference = Some(difference(since.fingerprints.clone(), records));
        } else if self.with_fingerprints {
            set.fingerprints = records.map(|record| (record.id, record.fingerprint())).collect();
        }
        set
    }
}

fn difference<'a>(
    mut known: BTreeMap<u64, u64>,
    records: impl Iterator<Item = &'a pb::ConsumerRecord>,
) -> pb::ConsumerSetDifference {
    let mut difference = pb::ConsumerSetDifference::default();
    let mut bytes = 0;
    for record in records {
        if known.remove(&record.id) == Some(record.fingerprint()) {
            continue;
        }
        if bytes < DIFFERENCE_BYTES && difference.records.len() < DIFFERENCE_RECORDS_MAX {
            bytes += record.encoded_len();
            difference.records.push(record.clone());
        } else {
            difference.is_partial = true;
        }
    }
    difference.removed = known.into_keys().collect();
    difference
}

impl pb::ConsumerSetStep {
    /// Returns a step from the same base that stops before the end of this one.
    #[must_use]
    pub fn partial(self) -> Self {
        Self {
            // Each part has its own version, so that of two concurrent installations only one applies.
            version: Some(self.base.unwrap_or_default().next().partial()),
            ..self
        }
    }
}

impl pb::SetConsumer {
    /// Returns the command that writes `record` to the shard with this index. Only the first shard stores the starts.
    pub fn for_shard(mut record: pb::ConsumerRecord, index: u32) -> Self {
        // All messages of a shard that was added after the starts were chosen are newer than those.
        let added_start = u64::from(!record.starts.is_empty());
        let next = record.starts.get(index as usize).copied().unwrap_or(added_start);
        if index > 0 {
            record.starts.clear();
            record.created_starts.clear();
        }
        Self {
            consumer: Some(record),
            next,
            undoes_lost_changes: true,
            ..Self::default()
        }
    }
}

impl pb::ConsumerRecord {
    /// Identifies the change that created the record. It is the same in every shard, unlike the record's positions.
    pub fn fingerprint(&self) -> u64 {
        let numbers = [
            self.revision,
            self.change_token,
            self.reset_revision,
            self.filter_revision,
            self.last_edit_token(),
            self.merged_group,
        ];
        xxh3_64(numbers.map(u64::to_le_bytes).as_flattened())
    }

    /// Returns whether a restored shard may keep the position of this consumer, whose record in the first shard is `wanted`.
    pub fn keeps_restored_position(&self, wanted: &Self, retention: RetentionPolicy) -> bool {
        // The first shard's set undoes a later reset, but the skipped messages must still exist then.
        let deletes_on_ack = matches!(retention, RetentionPolicy::Interest | RetentionPolicy::WorkQueue);
        if deletes_on_ack && !self.has_same_edits(wanted) {
            return false;
        }
        !self.misses_reset_of(wanted) && self.filter_revision == wanted.filter_revision
    }

    /// Takes the starts from `own`, the first shard's earlier record, where they still apply. Any other start is unknown. It is
    /// then the beginning, because even a survivor that is missing the consumer can have messages for it.
    pub fn recover_starts(&mut self, own: Option<Self>, original_shards: u32) {
        // An added shard may be newer than the consumer. It must then have no start, so that a Kafka group gets an offset there.
        self.starts = vec![Sequence::FIRST.get(); original_shards as usize];
        self.created_starts.clone_from(&self.starts);
        // The starts can also belong to a reset that a promotion has discarded.
        let Some(own) = own.filter(|own| own.first_edit_missing_in(self).is_none()) else {
            return;
        };
        if own.reset_revision == self.reset_revision {
            (self.starts, self.created_starts) = (own.starts, own.created_starts);
            return;
        }
        self.created_starts = if own.created_starts.is_empty() {
            own.starts
        } else {
            own.created_starts
        };
        if self.reset_start.is_none() {
            self.starts.clone_from(&self.created_starts);
        }
    }
}
