//! Takes batches from a stream's former local copy, so that they do not cross the link again.

use crate::broker::mirror::ShardChunk;
use crate::model::Sequence;
use crate::wire::internal as pb;

/// Returns a frame with the leading batches of a chunk that the origin also has.
pub fn reused_frame(chunk: ShardChunk, their_floor: Sequence, common: Sequence) -> Option<pb::FollowFrame> {
    // Writer epochs end at a batch boundary. A deleted message may still exist at the origin.
    let is_usable = |batch: &pb::MirroredBatch| batch.base < common.get() && batch.deleted.is_empty();
    let batches = Vec::from_iter(chunk.batches.into_iter().take_while(is_usable));
    if batches.is_empty() || chunk.at.floor > their_floor {
        return None;
    }
    Some(pb::FollowFrame {
        batches,
        epochs: chunk.epochs.below(common).stored().to_vec(),
        floor: chunk.at.floor.get(),
        tail: common.get(),
        last_time_us: chunk.at.last_time.map_or(0, |time| time.get()),
        has_schedules: chunk.at.has_schedules,
        ..pb::FollowFrame::default()
    })
}
