//! Takes batches from the copy that a new mirror replaces, so that they do not cross the link again.
//!
//! Only whole batches that continue the mirror are reused, because a shard derives all of their state from them. Gaps and
//! deleted messages always come from the feed, which also carries their IDs and producers.

use super::error::MirrorError;
use super::store::ShardWriter;
use crate::broker::ShardAccess;
use crate::broker::mirror::ShardChunk;
use crate::link::LinkSet;
use crate::model::Sequence;
use crate::wire::{internal as pb, v1};

/// Returns a frame with the batches of a chunk that continue a mirror at `tail`. The origin shares the former copy's
/// history below `common`.
pub fn reused_frame(chunk: ShardChunk, tail: Sequence, common: Sequence) -> Option<pb::FollowFrame> {
    // Writer epochs end at a batch boundary. A deleted message may still exist at the origin.
    let is_usable = |batch: &pb::MirroredBatch| batch.base < common.get() && batch.deleted.is_empty();
    let batches = Vec::from_iter(chunk.batches.into_iter().take_while(is_usable));
    if batches.first()?.base != tail.get() {
        return None;
    }
    Some(pb::FollowFrame {
        batches,
        epochs: chunk.epochs.below(common).stored().to_vec(),
        floor: Sequence::FIRST.get(),
        whole_tail: common.get(),
        has_schedules: chunk.at.has_schedules,
        has_ttls: chunk.at.has_ttls,
        ..pb::FollowFrame::default()
    })
}

/// A shard of the stream that was set aside for a new mirror.
pub(super) struct FormerCopy {
    access: ShardAccess,
    pub floor: Sequence,
    common: Sequence,
}

impl FormerCopy {
    /// Returns the former copy if it has messages that the mirror still needs.
    pub async fn find(writer: ShardWriter<'_>, links: &LinkSet) -> Result<Option<Self>, MirrorError> {
        let ShardWriter { local, origin, .. } = writer;
        let stream = origin.quarantined.and_then(|id| local.control.view().stream_by_id(id));
        let Some(stream) = stream.filter(|stream| stream.state == v1::StreamState::Active) else {
            return Ok(None);
        };
        let access = local.broker.shard(&stream, origin.index)?;
        let (epochs, at) = local.committed_state(&access).await?;
        let start = writer.shard.positions().tail.max(at.floor);
        if at.tail <= start {
            return Ok(None);
        }
        let common = links.common_prefix(&origin.cluster, origin.stream, origin.index, (at.tail, &epochs));
        let common = common.await?.filter(|common| *common > start);
        Ok(common.map(|common| Self {
            access,
            floor: at.floor,
            common,
        }))
    }

    pub async fn copy_to(&self, writer: ShardWriter<'_>) -> Result<(), MirrorError> {
        let tail = || writer.shard.positions().tail;
        let mut reader = writer.local.broker.mirroring().chunk_reader(&self.access, tail());
        while let Some(frame) = reused_frame(reader.next().await?, tail(), self.common) {
            writer.store(frame).await?;
        }
        Ok(())
    }
}
