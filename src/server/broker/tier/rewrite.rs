//! Replaces objects with one that has only their retained messages, and returns offloaded messages to the disks.

use bytes::Bytes;
use mainstem_protocol::feature::Feature;

use super::inventory::Object;
use super::{Tier, TierError, shard_record};
use crate::error::ReadError;
use crate::machine::port::ShardView as _;
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::raft::Group;
use crate::read::reader::{damaged, storage};
use crate::storage::StateDb;
use crate::wire::internal::{self as pb, group_command::Op};
use crate::wire::outline::{self, SegmentBuilder, object_key};

/// The size of the messages that one command recalls. It has at least one frame.
const RECALL_BYTES: usize = 4 << 20;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Rewritten {
    Adopted,
    /// The shard has changed, so the next sweep must plan again.
    Stale,
    /// An object is missing or damaged.
    Unreadable,
}

/// The fields with which the next `Rewrite` or `Recall` shows that it is current.
#[derive(Clone, Copy)]
struct NextCommand {
    losses: u64,
    generation: u64,
}

impl NextCommand {
    fn after(record: &pb::ShardRecord) -> Self {
        Self {
            losses: record.resync.unwrap_or_default().losses,
            generation: record.offloaded.unwrap_or_default().generation + 1,
        }
    }
}

/// Adds the retained frames of an object. Fails with `ReplicaUnavailable` if its outlines have changed. Blocks on the disk.
fn add_object(
    state: &StateDb,
    shard: ShardId,
    builder: &mut SegmentBuilder,
    object: &Object,
    content: &[u8],
) -> Result<(), ReadError> {
    let name = object.name.to_string();
    let current = shard_record(state, shard)?;
    let mut next = object.adopted.start.max(current.offloaded.unwrap_or_default().first);
    let mut records = state.batches(shard, Sequence::new(next));
    while next < object.adopted.end {
        let record = records.next().ok_or(ReadError::ReplicaUnavailable)?.map_err(storage)?;
        let is_own = outline::parse(&record).is_ok_and(|outline| outline.object.is_empty() || outline.object == name);
        let holes = state.deleted_in(shard, &record).map_err(damaged)?;
        let (Some(holes), true) = (holes, is_own && record.base.get() == next) else {
            return Err(ReadError::ReplicaUnavailable);
        };
        next = record.end().get();
        let pushed = builder.push_frame(record, &holes, Sequence::new(current.floor), content);
        pushed.map_err(TierError::from)?;
    }
    Ok(())
}

/// Returns the last outlines of a shard with their holes. Blocks on the disk.
fn last_outlines(
    state: &StateDb,
    shard: ShardId,
    range: pb::Offloaded,
) -> Result<Vec<(StoredBatch, Vec<u32>)>, ReadError> {
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut end = range.end;
    while end > range.first {
        let record = state
            .batch_at_or_before(shard, Sequence::new(end - 1))
            .map_err(damaged)?;
        let record = record.filter(|record| record.end().get() == end && outline::is_outline(&record.batch));
        let record = record.ok_or(ReadError::ReplicaUnavailable)?;
        bytes += outline::expanded_bytes(&record);
        if bytes > RECALL_BYTES && !found.is_empty() {
            break;
        }
        let holes = state.deleted_in(shard, &record).map_err(damaged)?;
        end = record.base.get();
        found.push((record, holes.ok_or(ReadError::ReplicaUnavailable)?));
    }
    found.reverse();
    Ok(found)
}

impl Tier {
    /// Returns whether a shard's tombstones cannot expire while they are padded, and all nodes can replace them.
    pub(super) fn needs_whole_tombstones(&self, shard: ShardId) -> bool {
        let view = &self.broker.view;
        Feature::OffloadedTombstones.is_active(view.feature_level())
            && view.stream_of(shard).is_some_and(|stream| stream.spec.compact_by_key)
    }

    /// Replaces adjacent objects with one. It leaves out the last ones if their sizes were underestimated.
    pub(super) async fn rewrite(
        &self,
        group: &Group,
        shard: ShardId,
        objects: &[Object],
    ) -> Result<Rewritten, ReadError> {
        let _uploading = self.uploads.read().await;
        let _permit = self.segments.acquire().await;
        if !self.settings().next_location.is_empty() {
            return Ok(Rewritten::Stale);
        }
        let store = self.frames.store()?;
        let next = NextCommand::after(&self.scan(group, move |state| shard_record(state, shard)).await?);
        let mut builder = SegmentBuilder::new(next.generation);
        let is_padded = |object: &Object| !object.totals.has_whole_tombstones;
        let rescans_tombstones = objects.iter().any(is_padded) && self.needs_whole_tombstones(shard);
        if rescans_tombstones {
            builder.complete_tombstones();
        }
        for object in objects {
            let content = store.read(&object_key(shard, &object.name.to_string())).await?;
            let content: Bytes = content.unwrap_or_default();
            let owned = object.clone();
            let add = move |state: &StateDb| add_object(state, shard, &mut builder, &owned, &content).map(|()| builder);
            builder = match self.scan(group, add).await {
                Err(ReadError::ReplicaUnavailable) => return Ok(Rewritten::Stale),
                Err(ReadError::Tier(_)) => {
                    self.find_damage(shard, object.adopted.clone()).await?;
                    return Ok(Rewritten::Unreadable);
                }
                added => added?,
            };
            if builder.is_full() {
                break;
            }
        }
        // A trim can have removed frames between two objects.
        let Ok(Some(segment)) = self.scan(group, |_| Ok(builder.finish())).await? else {
            return Ok(Rewritten::Stale);
        };
        self.store_segment(shard, &segment).await?;
        let rewrite = pb::Rewrite {
            shard_id: shard.get(),
            outlines: segment.outlines,
            losses: next.losses,
            generation: next.generation,
            rescans_tombstones,
        };
        let is_adopted = self.adopt(group, Op::Rewrite(rewrite)).await?;
        Ok(if is_adopted {
            Rewritten::Adopted
        } else {
            Rewritten::Stale
        })
    }

    /// Invalidates the segments that await their adoption. Returns the lowest generation of later segments.
    pub(super) async fn fence(&self, group: &Group, shard: ShardId) -> Result<u64, ReadError> {
        let next = NextCommand::after(&self.scan(group, move |state| shard_record(state, shard)).await?);
        if self.propose_recall(group, shard, next, Vec::new()).await? {
            Ok(next.generation)
        } else {
            Err(ReadError::ReplicaUnavailable)
        }
    }

    /// Returns all offloaded messages of a shard to the disks.
    pub(super) async fn recall(&self, shard: ShardId) -> Result<(), ReadError> {
        let (_, group) = self.confirm_led(shard).await?;
        self.fence(&group, shard).await?;
        loop {
            let (_, group) = self.confirm_led(shard).await?;
            if self
                .broker
                .view
                .stream_of(shard)
                .is_some_and(|stream| stream.spec.is_tiered())
            {
                return Err(TierError::Invalid("the stream has local limits again".into()).into());
            }
            let admitted = self.broker.publishes.admit(group.id);
            admitted.map_err(|error| ReadError::Unreachable(error.to_string()))?;
            let read = move |state: &StateDb| {
                let record = shard_record(state, shard)?;
                let outlines = last_outlines(state, shard, record.offloaded.unwrap_or_default())?;
                Ok((NextCommand::after(&record), outlines))
            };
            let (next, outlines) = self.scan(&group, read).await?;
            if outlines.is_empty() {
                return Ok(());
            }
            let mut batches = Vec::new();
            for (batch, holes) in self.frames.expand(shard, outlines).await? {
                let mut batch = pb::MirroredBatch::new(batch, holes);
                batch.erase_deleted().map_err(damaged)?;
                batch.deleted.clear();
                batches.push(batch);
            }
            self.propose_recall(&group, shard, next, batches).await?;
        }
    }

    async fn propose_recall(
        &self,
        group: &Group,
        shard: ShardId,
        next: NextCommand,
        batches: Vec<pb::MirroredBatch>,
    ) -> Result<bool, ReadError> {
        let recall = pb::Recall {
            shard_id: shard.get(),
            batches,
            losses: next.losses,
            generation: next.generation,
            rescans_tombstones: self.needs_whole_tombstones(shard),
        };
        self.adopt(group, Op::Recall(recall)).await
    }
}
