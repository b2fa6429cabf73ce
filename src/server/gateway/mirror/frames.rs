//! Merges consecutive *frames*, the messages in which the origin cluster sends a shard's changes.
//!
//! The origin sends a frame for each change. Frames that arrive during a local write are stored together in the next
//! write, so that a mirror keeps up even when writes are slow.

use futures_util::FutureExt as _;

use super::ENTRY_BYTES;
use crate::liveness::{FeedError, RemoteFeed};
use crate::wire::internal as pb;

pub(crate) struct Frames {
    feed: RemoteFeed,
    is_source: bool,
    /// A frame or error that was received early and could not be merged into the previous frame. It is returned next.
    ahead: Option<Result<pb::FollowFrame, FeedError>>,
}

impl Frames {
    pub(crate) fn new(feed: RemoteFeed) -> Self {
        Self {
            feed,
            is_source: false,
            ahead: None,
        }
    }

    /// Like [`new`](Self::new), but a later frame's floor never hides the messages of an earlier frame. A source must
    /// copy every message that it has received.
    pub(crate) fn of_source(feed: RemoteFeed) -> Self {
        Self {
            is_source: true,
            ..Self::new(feed)
        }
    }

    /// Returns the next frame without consuming it.
    pub(crate) async fn peek(&mut self) -> Result<pb::FollowFrame, FeedError> {
        let frame = self.next_unmerged().await?;
        self.ahead = Some(Ok(frame.clone()));
        Ok(frame)
    }

    async fn next_unmerged(&mut self) -> Result<pb::FollowFrame, FeedError> {
        match self.ahead.take() {
            Some(ahead) => ahead,
            None => self.feed.next().await,
        }
    }

    /// Returns the next frame, merged with any that have already arrived after it. Cancel safe.
    pub(crate) async fn next(&mut self) -> Result<pb::FollowFrame, FeedError> {
        let mut all = self.next_unmerged().await?;
        let mut bytes = size(&all);
        while bytes < ENTRY_BYTES
            && let Some(next) = self.feed.next().now_or_never()
        {
            match next {
                Ok(mut next) if continues(&all, &next) && !(self.is_source && is_partly_trimmed(&next)) => {
                    if self.is_source {
                        next.floor = all.floor;
                    }
                    bytes += size(&next);
                    all = join(all, next);
                }
                other => {
                    self.ahead = Some(other);
                    break;
                }
            }
        }
        Ok(all)
    }
}

fn is_partly_trimmed(frame: &pb::FollowFrame) -> bool {
    frame.batches.first().is_some_and(|first| first.base < frame.floor)
}

fn size(frame: &pb::FollowFrame) -> usize {
    let consumers = frame.consumers.as_ref().map_or(0, prost::Message::encoded_len);
    consumers + frame.batches.iter().map(|batch| batch.batch.len()).sum::<usize>()
}

/// Returns true if two frames can be merged: both only append messages, and the second starts where the first ends.
fn continues(one: &pb::FollowFrame, next: &pb::FollowFrame) -> bool {
    let end = |batch: &pb::MirroredBatch| {
        let stored = u64::from(batch.record_count).saturating_sub(batch.rejected.len() as u64);
        batch.base.saturating_add(stored)
    };
    let adds = |frame: &pb::FollowFrame| {
        frame.deleted.is_empty()
            && frame.ids.is_none()
            && frame.dedup.is_none()
            && frame.deletions_sent.is_none()
            && frame.diverged.is_none()
    };
    let end = one.batches.last().map(end);
    adds(one) && adds(next) && end.is_some() && end == next.batches.first().map(|first| first.base)
}

/// Merges two consecutive frames. The result has the batches and consumer changes of both frames. Its other fields,
/// such as the origin's range of sequences and writer epochs, come from the second frame.
fn join(one: pb::FollowFrame, next: pb::FollowFrame) -> pb::FollowFrame {
    let mut batches = one.batches;
    batches.extend(next.batches);
    let consumers = match (one.consumers, next.consumers) {
        (Some(mut all), Some(next)) => {
            all.changes.extend(next.changes);
            all.early |= next.early;
            all.behind_us = next.behind_us;
            Some(all)
        }
        (one, next) => one.or(next),
    };
    pb::FollowFrame {
        batches,
        consumers,
        has_schedules: one.has_schedules || next.has_schedules,
        has_ttls: one.has_ttls || next.has_ttls,
        ..next
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(batches: &[(u64, u32)], tail: u64) -> pb::FollowFrame {
        let batch = |(base, count): &(u64, u32)| pb::MirroredBatch {
            base: *base,
            record_count: *count,
            ..pb::MirroredBatch::default()
        };
        pb::FollowFrame {
            batches: batches.iter().map(batch).collect(),
            floor: 1,
            tail,
            ..pb::FollowFrame::default()
        }
    }

    #[test]
    fn only_contiguous_appends_are_merged() {
        let (one, next) = (frame(&[(1, 5), (6, 2)], 8), frame(&[(8, 1)], 9));
        assert!(continues(&one, &next));
        let all = join(one.clone(), next.clone());
        assert_eq!(all, frame(&[(1, 5), (6, 2), (8, 1)], 9));
        assert!(!continues(&all, &next), "the batch is already included");
        assert!(
            !continues(&one, &frame(&[(9, 1)], 10)),
            "the origin deleted a message between the frames"
        );
        assert!(!continues(&one, &frame(&[], 8)), "a heartbeat is not merged");
        assert!(!continues(&frame(&[], 8), &next));
        let removes = pb::FollowFrame {
            deleted: vec![pb::DeletedRecords::default()],
            ..next.clone()
        };
        assert!(!continues(&one, &removes) && !continues(&removes, &frame(&[(9, 1)], 10)));
        let purged = pb::FollowFrame {
            ids: Some(pb::KnownIds::default()),
            ..next.clone()
        };
        assert!(!continues(&one, &purged) && !continues(&purged, &frame(&[(9, 1)], 10)));
        // Rejected records have no sequence.
        let mut refused = one.clone();
        refused.batches[1].rejected = vec![1];
        assert!(!continues(&refused, &next) && continues(&refused, &frame(&[(7, 1)], 8)));
    }
}
