//! Runs the real feed between two copies, one read or one log entry at a time.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{LocalBoxStream, once, unfold};
use futures_util::{FutureExt as _, StreamExt as _};
use mainstem::broker::error::ReadError;
use mainstem::broker::mirror::ShardChunk;
use mainstem::control::view::StreamView;
use mainstem::gateway::copying::{ChangeFeed, Entries, FeedSource, Polled};
use mainstem::machine::port::ShardView as _;
use mainstem::machine::shard::{dedup_page, known_ids};
use mainstem::machine::{FEATURE_LEVEL, MirrorOutcome, MirrorRejection};
use mainstem::model::Sequence;
use mainstem::raft::Positions;
use mainstem_core::wire::internal::v1 as pb;
use tokio::task::yield_now;

use crate::support::SHARD;
use crate::support::copies::Copy;

pub type SharedCopy = Rc<RefCell<Copy>>;

/// The origin's side. It yields during each read, so that the shard can change in between.
pub struct Source {
    pub shard: SharedCopy,
    pub next: Sequence,
    pub is_for_standby: bool,
    /// The number of batches or blocks in one read.
    pub page_size: usize,
}

impl Source {
    fn id_blocks(&self) -> Vec<(Sequence, Bytes)> {
        self.shard.borrow().store.shard_state(SHARD).unwrap().unwrap().id_blocks
    }
}

impl FeedSource for Source {
    fn level(&self) -> u32 {
        FEATURE_LEVEL
    }

    fn is_for_standby(&self) -> bool {
        self.is_for_standby
    }

    fn allows_ttls(&self) -> bool {
        self.shard.borrow().machine.config().allow_ttl
    }

    fn allows_schedules(&self) -> bool {
        self.shard.borrow().machine.config().allow_schedules
    }

    fn duplicate_window_us(&self) -> u64 {
        self.shard.borrow().machine.duplicate_window_us()
    }

    fn positions(&self) -> Positions {
        self.shard.borrow().positions()
    }

    fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        (Arc::default(), Sequence::FIRST)
    }

    async fn read(&mut self) -> Result<ShardChunk, ReadError> {
        let at = self.positions();
        yield_now().await;
        let mut chunk = self.shard.borrow().chunk(self.next, self.page_size);
        if !chunk.batches.is_empty() {
            chunk.at = at;
        }
        yield_now().await;
        if !self.is_for_standby {
            let end = chunk.required_confirmation(self.next, &self.positions());
            while end > Some(self.positions().visible_tail()) {
                yield_now().await;
            }
            let visible = self.positions().visible_tail().get();
            chunk.batches.retain(|batch| batch.base < visible);
        }
        self.next = chunk.end(self.next);
        Ok(chunk)
    }

    async fn settled_positions(&mut self) -> Positions {
        self.positions()
    }

    async fn deleted(&mut self, from: Sequence) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        yield_now().await;
        Ok(self.shard.borrow().deleted_page(from, 3 * self.page_size))
    }

    async fn recent_deletions(&mut self, range: pb::DeletionRange) -> Result<pb::RecentDeletions, ReadError> {
        let (changed, is_complete) = self.shard.borrow().deletions.changed(range);
        yield_now().await;
        let mut deleted = self.shard.borrow().deleted();
        deleted.retain(|batch| changed.contains(&Sequence::new(batch.base)));
        Ok(pb::RecentDeletions { deleted, is_complete })
    }

    async fn known_ids(&mut self) -> Result<pb::KnownIds, ReadError> {
        let at = self.positions();
        yield_now().await;
        Ok(known_ids(&self.id_blocks(), at.tail, at.ids_purged).unwrap())
    }

    async fn dedup_page(&mut self, range: pb::DedupRange) -> Result<pb::DedupPage, ReadError> {
        yield_now().await;
        let state = self.shard.borrow().store.shard_state(SHARD).unwrap().unwrap();
        let mut starts = state
            .id_blocks
            .iter()
            .map(|(at, _)| at.get())
            .filter(|at| *at > range.from);
        let upto = starts
            .nth(2 * self.page_size)
            .map_or(range.upto, |next| next.min(range.upto));
        Ok(dedup_page(
            range,
            state.id_blocks,
            Sequence::new(upto),
            state.record,
            &state.producers,
        )
        .unwrap())
    }
}

/// Returns the frames of a feed, with `None` in place of each heartbeat.
async fn frames(source: Source, request: pb::FollowRequest) -> LocalBoxStream<'static, Option<pb::FollowFrame>> {
    let (feed, first) = ChangeFeed::open(source, &request).await.unwrap();
    assert_eq!(first.diverged, None);
    let frames = unfold((feed, Some(first)), async |(mut feed, first)| {
        let frame = match first.or_else(|| feed.take_queued()) {
            Some(frame) => frame,
            None => match feed.poll().await.unwrap() {
                Polled::Changed(frame) => frame,
                Polled::Unchanged(_) => return Some((None, (feed, None))),
            },
        };
        Some((Some(feed.with_dedup(frame).await.unwrap()), (feed, None)))
    });
    frames.boxed_local()
}

#[derive(PartialEq, Eq)]
pub enum Applied {
    Nothing,
    Entry,
    /// The origin trimmed messages during a read, so the mirror must open another feed.
    Gap,
}

pub struct Link {
    feed: LocalBoxStream<'static, Option<pb::FollowFrame>>,
    pub in_flight: VecDeque<pb::FollowFrame>,
    entries: Option<Entries>,
}

impl Link {
    pub fn open(source: Source, mirror: &Copy) -> Self {
        let request = pb::FollowRequest {
            from: mirror.machine.tail().get(),
            epochs: mirror.machine.epochs().stored().to_vec(),
            complete_at: mirror.machine.confirmations().complete_at.get(),
            feature_level: FEATURE_LEVEL,
            ..Default::default()
        };
        Self {
            feed: once(frames(source, request)).flatten().boxed_local(),
            in_flight: VecDeque::new(),
            entries: None,
        }
    }

    /// Lets the origin make a number of reads.
    pub fn read(&mut self, reads: usize) {
        for _ in 0..reads {
            self.in_flight
                .extend(self.feed.next().now_or_never().flatten().flatten());
        }
    }

    pub fn apply(&mut self, mirror: &mut Copy, stream: &Arc<StreamView>, entry_bytes: usize) -> Applied {
        let next_frame = || {
            Some(Entries::new(
                self.in_flight.pop_front()?,
                Some(stream.clone()),
                entry_bytes,
            ))
        };
        let Some(mut entries) = self.entries.take().or_else(next_frame) else {
            return Applied::Nothing;
        };
        let Some(entry) = entries.next(&mirror.positions(), &[]) else {
            return self.apply(mirror, stream, entry_bytes);
        };
        let batches = Vec::from_iter(entry.batches.iter().map(|batch| (batch.base, &batch.deleted)));
        trace!(
            "entry {batches:?}, floor {}, complete at {}, deleted {:?}",
            entry.floor, entry.complete_at, entry.deleted
        );
        match mirror.mirror(&entry) {
            MirrorOutcome::Stored { more: false, .. } if entries.is_drained() => {}
            MirrorOutcome::Stored { .. } => self.entries = Some(entries),
            MirrorOutcome::Rejected(MirrorRejection::Gap { .. }) => return Applied::Gap,
            MirrorOutcome::Rejected(rejection) => panic!("the mirror rejected an entry that {rejection}"),
        }
        Applied::Entry
    }
}
