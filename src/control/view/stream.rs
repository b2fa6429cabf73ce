//! A stream's record in the catalog, in the form that requests use.

use tokio_util::sync::CancellationToken;

use crate::machine::meta::takes_messages;
use crate::model::partition::{Partitioning, ShardMap};
use crate::model::subject::{Filter, FilterSet};
use crate::model::transform::Transform;
use crate::model::{Epoch, GroupId, Revision, ShardId, StreamId, TimeUs};
use crate::wire::{internal as pb, v1};

/// Where a shard of a stream lives.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShardPlace {
    /// Index in the stream, from 0.
    pub index: u32,
    pub shard: ShardId,
    pub group: GroupId,
    /// The newest revision of the stream's settings that the shard is known to have applied.
    pub updated: Revision,
}

/// A stream, compiled for use.
#[derive(Debug)]
pub struct StreamView {
    pub id: StreamId,
    pub epoch: Epoch,
    pub revision: Revision,
    /// Other streams wait until every shard has applied this revision; 0: none waits.
    pub publish_revision: Revision,
    /// The last revision that every shard must report when it has applied it.
    pub awaited: Revision,
    pub state: v1::StreamState,
    /// When the grace period of a removed stream ends.
    pub removed_until: TimeUs,
    /// The length of the grace period, in microseconds.
    pub grace_us: u64,
    /// Removed for good: its shards are being dropped.
    pub doomed: bool,
    pub created: TimeUs,
    pub spec: v1::StreamSpec,
    pub partitioning: Partitioning,
    pub subjects: FilterSet,
    /// `None`: messages are stored under their own subjects.
    pub transform: Option<Transform>,
    pub map: ShardMap,
    /// By index.
    pub shards: Vec<ShardPlace>,
    /// What this cluster's copy is; `None`: no other cluster has ever written the stream.
    pub copy: Option<pb::StreamCopy>,
    /// The revision that every shard must have applied to act as `copy` says.
    pub copy_revision: Revision,
    /// After a rescue, until the stream is edited: the revision that `spec` is of. Otherwise 0.
    pub rescued_revision: u64,
    /// Cancelled when the stream is removed; long-running readers wait for it.
    pub removal: CancellationToken,
    /// Cancelled when another cluster takes the stream over, which makes this copy out of date.
    pub takeover: CancellationToken,
}

impl StreamView {
    pub(in crate::control) fn compile(record: &pb::StreamRecord) -> Result<Self, String> {
        let spec = record.spec.clone().ok_or("it has no spec")?;
        let filters = spec
            .subjects
            .iter()
            .map(|s| Filter::parse(s).map_err(|e| e.to_string()))
            .collect::<Result<Vec<_>, _>>()?;
        Ok(Self {
            id: StreamId::parse(&record.stream_id).ok_or("its id is not 32 hex digits")?,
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
            partitioning: spec
                .partitioning
                .as_ref()
                .map(Partitioning::try_from)
                .transpose()
                .map_err(|e| e.to_string())?
                .unwrap_or_default(),
            subjects: FilterSet::new(filters),
            transform: spec
                .transform
                .as_ref()
                .map(|transform| Transform::new(&transform.filter, &transform.subject))
                .transpose()
                .map_err(|e| e.to_string())?,
            map: ShardMap::try_from(record.map.as_ref().ok_or("it has no shard map")?).map_err(|e| e.to_string())?,
            shards: record
                .shards
                .iter()
                .map(|s| ShardPlace {
                    index: s.index,
                    shard: ShardId::new(s.shard_id),
                    group: GroupId::new(s.group_id),
                    updated: Revision::new(s.updated_revision),
                })
                .collect(),
            spec,
            copy: record.copy.clone(),
            copy_revision: Revision::new(record.copy_revision),
            rescued_revision: record.rescued_revision,
            removal: CancellationToken::new(),
            takeover: CancellationToken::new(),
        })
    }

    /// The cluster that writes the stream, if it is not this one.
    pub fn written_elsewhere(&self) -> Option<&pb::StreamCopy> {
        self.copy.as_ref().filter(|copy| !takes_messages(Some(copy)))
    }

    /// The cluster that has taken the stream over, if this copy has not rejoined it yet. Such a copy receives no messages.
    pub fn taken_over_by(&self) -> Option<&str> {
        let copy = self.copy.as_ref().filter(|copy| copy.role() == pb::CopyRole::Fenced)?;
        Some(&copy.cluster)
    }

    /// Why a mirror takes neither messages nor settings from its origin. A rescue may have forgotten that it became a stream of its
    /// own, whose messages it would delete then.
    pub fn unconfirmed_mirror(&self) -> Option<String> {
        let (name, replicas) = (&self.spec.name, self.spec.replicas);
        (self.rescued_revision != 0).then(|| {
            format!(
                "after a rescue a mirror waits: if it was detached or promoted before, do that again (promote with force); otherwise \
                 let it go on with `mainstem stream edit {name} --replicas {replicas}`"
            )
        })
    }

    /// Whether every shard is known to act as `copy` says.
    pub fn is_copy_settled(&self) -> bool {
        self.shards.iter().all(|place| place.updated >= self.copy_revision)
    }

    /// Namespace and name.
    pub fn key(&self) -> (String, String) {
        (self.spec.namespace.clone(), self.spec.name.clone())
    }
}
