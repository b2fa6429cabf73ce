//! The parsed form of a stream's catalog record, used to serve requests.

use std::borrow::Cow;

use tokio_util::sync::CancellationToken;

use crate::AdminError;
use crate::machine::meta::accepts_publishes;
use crate::model::batch::Codec;
use crate::model::partition::{Partitioning, ShardMap};
use crate::model::subject::{Filter, FilterSet};
use crate::model::transform::Transform;
use crate::model::{Epoch, GroupId, Revision, ShardId, StreamId, TimeUs};
use crate::wire::jetstream;
use crate::wire::{internal as pb, v1};

/// The location of one of a stream's shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardPlace {
    /// Zero-based index within the stream.
    pub index: u32,
    pub shard: ShardId,
    pub group: GroupId,
    /// The latest revision of the stream's settings that the shard is known to have applied.
    pub updated: Revision,
    /// See [`pb::ShardPlacement::recovery_mark`].
    pub recovery_mark: u64,
}

impl ShardPlace {
    fn of(place: &pb::ShardPlacement) -> Self {
        Self {
            index: place.index,
            shard: ShardId::new(place.shard_id),
            group: GroupId::new(place.group_id),
            updated: Revision::new(place.updated_revision),
            recovery_mark: place.recovery_mark,
        }
    }
}

/// A stream with its subjects, partitioning and transform parsed.
#[derive(Debug)]
pub struct StreamView {
    pub id: StreamId,
    pub epoch: Epoch,
    pub revision: Revision,
    /// The revision of the stream's settings that every shard must apply before other streams can take over the name or
    /// subjects that this stream released. 0 if the stream has released none.
    pub publish_revision: Revision,
    /// The catalog waits for every shard to report that it has applied at least this revision of the stream's settings.
    pub awaited: Revision,
    pub state: v1::StreamState,
    /// When the grace period of a removed stream ends.
    pub removed_until: TimeUs,
    /// The length of the grace period, in microseconds.
    pub grace_us: u64,
    /// True if the stream was removed and its grace period has ended. It cannot be restored, and its shards are being
    /// deleted.
    pub doomed: bool,
    pub created: TimeUs,
    /// When the bucket was undeleted after another one had used its name, or 0.
    pub fenced_from_us: u64,
    pub spec: v1::StreamSpec,
    /// Set if sources and transforms follow JetStream's rules.
    pub jetstream: Option<v1::JetStreamSettings>,
    pub partitioning: Partitioning,
    pub subjects: FilterSet,
    /// The subject transform, or `None` if messages are stored under their published subjects.
    pub transform: Option<Transform>,
    pub map: ShardMap,
    /// The stream's shards, ordered by index.
    pub shards: Vec<ShardPlace>,
    /// The further shards that an update has added. They are hidden from clients until they exist.
    pub pending_shards: Vec<ShardPlace>,
    /// This cluster's role for the stream, such as writer or mirror, and the latest writer epoch. `None` in the
    /// stream's first epoch, unless it is a copy.
    pub copy: Option<pb::StreamCopy>,
    /// The stream revision at which the `copy` field last changed. A shard enforces the new role, such as writer or
    /// mirror, once it has applied this revision.
    pub copy_revision: Revision,
    /// See [`pb::StreamRecord::role_revision`].
    pub role_revision: u64,
    /// The ID of the region failover that the stream belongs to, or 0.
    pub failover_id: u64,
    /// The revision of the stream's settings if a rescue (a forced recovery from quorum loss) may have rolled them
    /// back, and otherwise 0. It stays set until an operator confirms the settings by editing the stream.
    pub rescued_revision: u64,
    /// The settings that programs have requested, if they are known.
    pub declaration: Option<pb::Declaration>,
    /// Set while mirrored durability is lowered: the earliest time at which it is restored.
    pub lowered_until_us: Option<u64>,
    /// Empty unless the stream is changing its standby.
    pub standby_change: pb::StandbyChange,
    pub settings_revision: u64,
    /// The writer's values of the options that a mirror can override.
    pub inherited: Option<Box<pb::InheritedOptions>>,
    /// The users with whose rights the stream copies its sources and republishes.
    pub owners: Option<Box<pb::Owners>>,
    /// The sources for which acknowledged messages are kept.
    pub holds: Vec<pb::SourceHold>,
    /// The sources of this stream that may not keep acknowledged messages for it yet.
    pub unconfirmed_sources: Vec<v1::StreamSource>,
    /// Whether the tier may have objects of this stream.
    pub uses_tier: bool,
    /// Cancelled when the stream is removed, which ends long-running reads.
    pub removal: CancellationToken,
    /// Cancelled when the stream fails over to another cluster, so that this cluster no longer accepts publishes to it.
    pub takeover: CancellationToken,
    /// Cancelled when a shard is added or recovered, which an open session would miss.
    pub reshaping: CancellationToken,
}

/// The reason why a stream's catalog record cannot be parsed.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRecord {
    #[error("it has no spec")]
    NoSpec,
    #[error("its id is not 32 hex digits")]
    BadId,
    #[error("it has no shard map")]
    NoShardMap,
    /// A subject, the partitioning, the transform or the shard map cannot be parsed.
    #[error(transparent)]
    Field(Box<dyn std::error::Error + Send + Sync>),
}

impl InvalidRecord {
    fn field(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Field(error.into())
    }
}

impl From<InvalidRecord> for AdminError {
    fn from(error: InvalidRecord) -> Self {
        AdminError::NotReady(error.to_string())
    }
}

impl StreamView {
    pub fn compile(record: &pb::StreamRecord) -> Result<Self, InvalidRecord> {
        let spec = record.spec.clone().ok_or(InvalidRecord::NoSpec)?;
        let filters = spec
            .subjects
            .iter()
            .map(|s| Filter::parse(s).map_err(InvalidRecord::field))
            .collect::<Result<Vec<_>, _>>()?;
        // The creation and the deletion of a stream cover all of its shards.
        let is_active = record.state() == v1::StreamState::Active;
        let existing = record
            .shards
            .iter()
            .take_while(|place| !(is_active && place.is_pending));
        let (shards, pending_shards) = record.shards.split_at(existing.count());
        Ok(Self {
            id: StreamId::parse(&record.stream_id).ok_or(InvalidRecord::BadId)?,
            epoch: Epoch::new(record.epoch),
            revision: Revision::new(record.revision),
            publish_revision: Revision::new(record.publish_revision),
            awaited: Revision::new(
                (record.publish_revision)
                    .max(record.loosened_revision)
                    .max(record.copy_revision),
            ),
            state: record.state(),
            removed_until: TimeUs::new(record.removed_until_us),
            grace_us: record.removed_until_us.saturating_sub(record.removed_us.unwrap_or(0)),
            doomed: record.doomed,
            created: TimeUs::new(record.created_us),
            fenced_from_us: record.fenced_from_us,
            partitioning: spec
                .partitioning
                .as_ref()
                .map(Partitioning::try_from)
                .transpose()
                .map_err(InvalidRecord::field)?
                .unwrap_or_default(),
            subjects: FilterSet::new(filters),
            transform: spec
                .transform
                .as_ref()
                .map(|transform| jetstream::transform(&spec, &transform.filter, &transform.subject))
                .transpose()
                .map_err(InvalidRecord::field)?,
            map: ShardMap::try_from(record.map.as_ref().ok_or(InvalidRecord::NoShardMap)?)
                .map_err(InvalidRecord::field)?,
            shards: shards.iter().map(ShardPlace::of).collect(),
            pending_shards: pending_shards.iter().map(ShardPlace::of).collect(),
            jetstream: jetstream::settings(&spec),
            spec,
            copy: record.copy.clone(),
            failover_id: record.failover_id,
            copy_revision: Revision::new(record.copy_revision),
            role_revision: record.role_revision,
            rescued_revision: record.rescued_revision,
            declaration: record.declaration.clone(),
            lowered_until_us: record.lowered_until_us,
            standby_change: record.standby_change.clone().unwrap_or_default(),
            settings_revision: record.settings_revision,
            inherited: record.inherited.clone().map(Box::new),
            owners: record.owners.clone().map(Box::new),
            holds: record.holds.clone(),
            unconfirmed_sources: record.unconfirmed_sources.clone(),
            uses_tier: record.uses_tier(),
            removal: CancellationToken::new(),
            takeover: CancellationToken::new(),
            reshaping: CancellationToken::new(),
        })
    }

    /// Returns the stream's shards, including the pending ones.
    pub fn all_shards(&self) -> impl Iterator<Item = &ShardPlace> {
        self.shards.iter().chain(&self.pending_shards)
    }

    /// Returns a number that changes with each recovery of a shard, and is 0 before the first.
    pub fn recoveries(&self) -> u64 {
        let marks = self.shards.iter().map(|place| place.recovery_mark);
        marks.fold(0, u64::wrapping_add)
    }

    /// Returns `true` if the stream has a source whose sequences and timestamps it keeps.
    pub fn is_jetstream_mirror(&self) -> bool {
        !self.spec.sources.is_empty() && self.jetstream.as_ref().is_some_and(|settings| settings.mirror)
    }

    /// Returns the stream's failover state if this cluster does not accept publishes to it, for example because it is a
    /// mirror. The state names the cluster to use instead.
    pub fn written_elsewhere(&self) -> Option<&pb::StreamCopy> {
        self.copy.as_ref().filter(|copy| !accepts_publishes(Some(copy)))
    }

    /// Returns the cluster that may have messages which this copy is missing.
    pub fn lags_behind(&self) -> Option<&str> {
        let copy = self.copy.as_ref()?;
        matches!(copy.role(), pb::CopyRole::Mirror | pb::CopyRole::Fenced).then_some(&copy.cluster)
    }

    /// Returns the cluster in which the stream was written before it failed over to this cluster.
    pub fn moved_from(&self) -> Option<&str> {
        let copy = self.copy.as_ref()?;
        let has_moved = accepts_publishes(Some(copy)) && !copy.detached && !copy.first_origin.is_empty();
        has_moved.then_some(copy.first_origin.as_str())
    }

    /// Returns the new writer if the stream has failed over to another cluster and the local copy has not become its
    /// mirror yet. Until then, the local copy receives no messages.
    pub fn taken_over_by(&self) -> Option<&str> {
        let copy = self.copy.as_ref().filter(|copy| copy.role() == pb::CopyRole::Fenced)?;
        Some(&copy.cluster)
    }

    /// Returns whether this copy follows a stream with mirrored durability, and cannot tell that `own_cluster` is the standby.
    pub fn names_other_standby(&self, own_cluster: &str) -> bool {
        let (Some(copy), Some(origin)) = (&self.copy, self.lags_behind()) else {
            return false;
        };
        // The settings of the previous writer can still name its successor.
        let was_writer = copy.role() == pb::CopyRole::Fenced || (copy.granted.is_some() && copy.granted == copy.epoch);
        let is_standby = self.spec.standby == own_cluster || (was_writer && self.spec.standby == origin);
        self.spec.is_mirrored() && !is_standby
    }

    /// If this stream is a mirror that is paused after a rescue (a forced recovery from quorum loss), returns a message
    /// that explains the pause.
    ///
    /// The rescue may have rolled back a change that made the stream independent or a writer. Mirroring the origin
    /// again would then delete the stream's own messages, so the mirror accepts neither messages nor settings until an
    /// operator confirms it.
    pub fn unconfirmed_mirror(&self) -> Option<String> {
        let (name, replicas) = (&self.spec.name, self.spec.replicas);
        (self.rescued_revision != 0).then(|| {
            format!(
                "the mirror is paused after a rescue: if it had been detached or promoted, repeat that (promote with \
                 force); otherwise resume it with `mainstem stream edit {name} --replicas {replicas} --no-wait`"
            )
        })
    }

    /// Returns true if every shard is known to enforce this cluster's current role for the stream, such as writer or
    /// mirror.
    pub fn is_copy_settled(&self) -> bool {
        self.shards.iter().all(|place| place.updated >= self.copy_revision)
    }

    /// Explains why a committed promotion is not in force yet, if that is so.
    pub fn unapplied_promotion(&self) -> Option<String> {
        if self.copy.as_ref()?.role() != pb::CopyRole::Writer {
            return None;
        }
        let behind = self.shards.iter().find(|place| place.updated < self.copy_revision)?;
        Some(format!(
            "this cluster is the writer, but shard {} has not applied that yet; `mainstem cluster report --problems` shows why",
            behind.index
        ))
    }

    /// Returns true if the stream is being restored from a backup, and so may be incomplete.
    pub fn is_restoring(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.restoring)
    }

    /// Returns true if acks and readers wait for the standby. A fenced copy keeps hiding its unconfirmed messages.
    pub fn awaits_standby(&self) -> bool {
        let follows = |copy: &pb::StreamCopy| matches!(copy.role(), pb::CopyRole::Mirror | pb::CopyRole::Aside);
        self.spec.is_mirrored() && self.lowered_until_us.is_none() && !self.copy.as_ref().is_some_and(follows)
    }

    /// Returns true if this cluster writes the stream, and the mirrored durability of its settings is not in force.
    pub fn is_lowered(&self) -> bool {
        (self.lowered_until_us.is_some() || self.standby_change.is_unverified) && self.written_elsewhere().is_none()
    }

    /// Returns true if the settings name a level or a standby that is still being put into force.
    pub fn is_being_raised(&self) -> bool {
        self.standby_change.is_unverified || !self.standby_change.former.is_empty()
    }

    /// Returns true if mirrored durability is in force with this standby, and no change of the standby is pending.
    pub fn is_protected_by(&self, standby: &str) -> bool {
        let is_settled = self.standby_change == pb::StandbyChange::default();
        self.awaits_standby() && self.spec.standby == standby && is_settled
    }

    /// Returns true if every shard has applied the stream's latest settings.
    pub fn is_applied(&self) -> bool {
        self.shards.iter().all(|place| place.updated >= self.awaited)
    }

    /// Returns the settings that the stream's mirrors should have.
    pub fn spec_for_mirrors(&self) -> Cow<'_, v1::StreamSpec> {
        let mut spec = self.spec_with_tier().map_or(Cow::Borrowed(&self.spec), Cow::Owned);
        if !self.standby_change.former.is_empty() {
            spec.to_mut().standby.clone_from(&self.standby_change.former);
        }
        spec
    }

    /// Returns whether the current standby may be replaced without being asked. It confirms nothing in the meantime.
    pub fn is_replacing_lost_standby(&self) -> bool {
        self.standby_change.replaces_lost && self.standby_change.former.is_empty()
    }

    /// Returns the standby that the mirrors know. Only that cluster can be promoted without `--ignore-standby`.
    pub fn announced_standby(&self) -> &str {
        match self.standby_change.former.as_str() {
            "" => &self.spec.standby,
            former => former,
        }
    }

    /// Returns true if all messages of a subject are in one shard.
    pub fn keeps_subject_together(&self) -> bool {
        self.partitioning.keeps_subject_together() && !self.spec.overrides_partitioning()
    }

    /// Returns the codec of the batches that a node builds for this stream.
    pub fn codec(&self) -> Codec {
        match self.spec.compression() {
            v1::Compression::Unspecified | v1::Compression::None => Codec::None,
            v1::Compression::Lz4 => Codec::Lz4,
            v1::Compression::Zstd => Codec::Zstd,
        }
    }

    /// Returns the namespace and name.
    pub fn key(&self) -> (String, String) {
        (self.spec.namespace.clone(), self.spec.name.clone())
    }
}
