//! Turns the changes of a shard into frames. This part of a feed has no timers, and reads only through [`FeedSource`].
//!
//! Besides the batches and deletions, a frame carries the state that a promotion needs:
//!
//! - **Producer sequences** are stored with each batch. If they were copied separately, a producer could retry after a
//!   promotion, and receive an ack for a batch that never reached the mirror.
//! - **The IDs and producer sequences of deleted messages** are stored by the log entry that moves the mirror's tail
//!   past those messages, so a promotion needs no extra step.
//! - **The deduplication window** is in every frame, because settings arrive later than messages. A mirror keeps IDs
//!   for the longer of that window and its own.
//!
//! # Replacements
//!
//! A message may have been deleted because a later one replaced it, and a mirror that is promoted at any instant must
//! have one of the two. The replacement can itself be replaced before the feed reads it, and then arrives as a deleted
//! message. The frame then has `complete_at`, the origin's tail after the read.
//!
//! Until the mirror reaches that tail, it confirms nothing further and keeps its older messages. Below the origin's
//! floor, it deletes only the messages whose replacements it has, those that have expired, and the excess over three
//! times its size limits.

use super::deletions::DeletionQueue;
use super::source::FeedSource;
use crate::broker::error::ReadError;
use crate::broker::mirror::{ShardChunk, stored_count};
use crate::machine::Epochs;
use crate::machine::shard::PurgesSent;
use crate::model::Sequence;
use crate::raft::Positions;
use crate::wire::internal as pb;

/// Size up to which a frame is extended by further reads, so that it ends in a complete state.
const EXTENDED_BYTES_MAX: usize = 256 << 10;
/// Maximum number of such reads.
const EXTENSIONS_MAX: usize = 8;

/// Deletions that are withheld until the receiving cluster has every message below the sequence `tail`, or its
/// replacement.
///
/// A message may have been deleted because a later message superseded it. If the deletion were sent first and the
/// mirror were promoted at that moment, the mirror would have neither message.
struct PendingDeletions {
    floor: Sequence,
    deleted: Vec<pb::DeletedRecords>,
    tail: Sequence,
}

impl PendingDeletions {
    /// Keeps only the deletions that a trim to `floor` does not cover. The mirror may have received those messages
    /// from its previous feed.
    fn forget_below(&mut self, floor: Sequence) {
        for batch in &mut self.deleted {
            batch
                .offsets
                .retain(|offset| batch.base + u64::from(*offset) >= floor.get());
        }
        self.deleted.retain(|batch| !batch.offsets.is_empty());
    }
}

/// The next frame of a feed.
pub enum Polled {
    Changed(pb::FollowFrame),
    /// The frame only repeats the shard's range of sequences.
    Unchanged(pb::FollowFrame),
}

/// Tracks which messages, deletions and message IDs of a shard the receiving cluster has.
pub struct ChangeFeed<S> {
    pub(super) source: S,
    /// The receiving cluster is a mirror that keeps its messages until it reaches `complete_at`.
    awaits_replacements: bool,
    /// The tail that covers the replacements of all messages that the mirror was too late to receive.
    complete_at: u64,
    /// The rest of a frame that was split.
    queued: Option<pb::FollowFrame>,
    /// The sequence below which the receiving cluster has the deduplication state.
    dedup_sent: u64,
    /// The next sequence that the receiving cluster expects after everything sent so far.
    sent: Sequence,
    /// The shard's first retained sequence, as last sent to the receiving cluster.
    floor: Sequence,
    removed: Option<PendingDeletions>,
    deletions: DeletionQueue,
    /// The end of the messages that may have deleted scheduled ones. The mirror confirms them only after a report of sent
    /// deletions has reached this tail.
    held_upto: Sequence,
    /// The last report of sent deletions.
    reported: pb::DeletionsSent,
    /// The next report, with the first retained sequence and the `last_deletion` that must be sent before it.
    unreported: Option<(pb::DeletionsSent, Sequence, u64)>,
    /// Tracks which purges the receiving cluster knows about, because a purge makes message IDs reusable. `None` if
    /// that cluster only uses the stream as a source, and so does not store its message IDs.
    purges: Option<PurgesSent>,
    /// The revision of the shard's settings, as last sent.
    revision: u64,
}

impl<S: FeedSource> ChangeFeed<S> {
    /// Returns a feed with its first frame. If a mirror's earlier messages differ from the shard's, that frame only
    /// reports where the copies diverge.
    pub async fn open(mut source: S, request: &pb::FollowRequest) -> Result<(Self, pb::FollowFrame), ReadError> {
        let from = Sequence::new(request.from.max(1));
        let part = source.read().await?;
        let at = part.at;
        // A mirror may hold more than it reports, because entries from its previous feed may still be in flight.
        let may_have_some = from > at.floor || !request.gathers;
        let may_be_held = at.standby.replaced_below.get() > 0;
        let mut feed = Self {
            source,
            awaits_replacements: !request.gathers,
            // The mirror may be waiting for messages of an earlier writer that this shard does not have.
            complete_at: request.complete_at.min(at.tail.max(at.standby.complete_at).get()),
            sent: from,
            floor: Sequence::FIRST,
            removed: None,
            held_upto: if may_be_held { at.tail } else { Sequence::new(0) },
            reported: pb::DeletionsSent::default(),
            unreported: None,
            // Messages that the receiving cluster holds may have been deleted while it was disconnected.
            deletions: DeletionQueue::after(if may_have_some { 0 } else { at.last_deletion }),
            purges: (!request.gathers).then(PurgesSent::default),
            queued: None,
            revision: 0,
            dedup_sent: from.get(),
        };
        let common = Epochs::of(request.epochs.clone()).common(from, &part.epochs, at.tail);
        if common != Some(from) && !request.gathers {
            let diverged = pb::FollowFrame {
                diverged: Some(pb::Diverged {
                    common: common.map(Sequence::get),
                }),
                ..pb::FollowFrame::default()
            };
            return Ok((feed, diverged));
        }
        // Send the deletions that the receiver has missed with the first batches, if possible. Otherwise a watch there
        // that reloads because of an expired delete marker would still find the deleted value.
        let deleted = feed.deleted().await?;
        feed.withhold(at.floor, deleted).await;
        let part = feed.complete(part).await?;
        let at = part.at;
        let mut first = feed.frame(part);
        feed.add_ids(&at, &mut first).await?;
        Ok((feed, first))
    }

    /// Returns a sequence below which the receiving cluster has every message or its replacement, after all frames so far.
    pub fn complete_tail(&self) -> Sequence {
        if self.is_mirror_complete() {
            self.sent
        } else {
            Sequence::FIRST
        }
    }

    /// Returns the rest of a frame that [`with_dedup`](Self::with_dedup) has split. It precedes further changes.
    pub fn take_queued(&mut self) -> Option<pb::FollowFrame> {
        self.queued.take()
    }

    /// Reads the changes since the previous frame. Every frame must pass [`with_dedup`](Self::with_dedup).
    pub async fn poll(&mut self) -> Result<Polled, ReadError> {
        let deleted = self.deleted().await?;
        self.withhold(self.source.positions().floor, deleted).await;
        let part = self.source.read().await?;
        let previous_floor = self.floor;
        let part = self.complete(part).await?;
        let at = part.at;
        let mut frame = self.frame(part);
        self.add_ids(&at, &mut frame).await?;
        let has_changes = self.floor > previous_floor
            || !frame.batches.is_empty()
            || !frame.deleted.is_empty()
            || frame.ids.is_some()
            || frame.revision > 0
            || frame.deletions_sent.is_some();
        Ok(if has_changes {
            Polled::Changed(frame)
        } else {
            Polled::Unchanged(frame)
        })
    }

    /// Keeps a page of deleted messages for the frame that completes their replacements.
    async fn withhold(&mut self, floor: Sequence, deleted: Vec<pb::DeletedRecords>) {
        if !deleted.is_empty() {
            let tail = self.source.settled_positions().await.tail;
            self.removed = Some(PendingDeletions { floor, deleted, tail });
        }
    }

    /// Extends a small chunk to `complete_at`. Otherwise a mirror of a busy bucket would often be incomplete only
    /// because the shard had changed during the read.
    async fn complete(&mut self, mut part: ShardChunk) -> Result<ShardChunk, ReadError> {
        self.track_replacements(&part, self.sent).await;
        for _ in 0..EXTENSIONS_MAX {
            let end = part.end(self.sent);
            let bytes: usize = part.batches.iter().map(|batch| batch.batch.len()).sum();
            if end.get() >= self.complete_at || end < part.at.tail || bytes >= EXTENDED_BYTES_MAX {
                break;
            }
            let mut next = self.source.read().await?;
            self.track_replacements(&next, end).await;
            if next.at.floor > self.sent {
                self.complete_at = self.complete_at.max(next.at.tail.get());
            }
            part.batches
                .retain(|batch| batch.base + stored_count(batch) > next.at.floor.get());
            next.batches.splice(..0, part.batches);
            part = next;
        }
        if self.awaits_replacements || self.sent.get() < self.complete_at {
            // The mirror may postpone the trim, so it must know that these messages are deleted.
            if let Some(first) = part.batches.first_mut() {
                first.delete_below(part.at.floor.get());
            }
            for batch in &mut part.batches {
                batch
                    .erase_deleted()
                    .map_err(|error| ReadError::Storage(error.to_string()))?;
            }
        }
        Ok(part)
    }

    /// Raises `complete_at` if a chunk, read at `from`, omits messages that later ones may have replaced. Until the
    /// mirror reaches that tail, its older messages may be the only values of their keys.
    async fn track_replacements(&mut self, part: &ShardChunk, from: Sequence) {
        if !self.awaits_replacements || !part.has_omissions(from) {
            return;
        }
        let settled = self.source.settled_positions().await;
        // This shard can be an incomplete mirror itself.
        let awaited = settled.standby.complete_at;
        if from < settled.standby.replaced_below.max(awaited) {
            self.complete_at = self.complete_at.max(settled.tail.max(awaited).get());
            self.floor = self.floor.max(part.at.floor);
        }
    }

    fn is_mirror_complete(&self) -> bool {
        self.sent.get() >= self.complete_at
    }

    /// Builds the response message for a chunk of the shard. Includes the withheld deletions once the receiving cluster
    /// has every message that existed when they happened.
    fn frame(&mut self, part: ShardChunk) -> pb::FollowFrame {
        let ShardChunk {
            batches,
            epochs,
            at,
            expired_marker,
        } = part;
        if self.removed.is_none() && at.floor > self.floor {
            self.removed = Some(PendingDeletions {
                floor: at.floor,
                deleted: Vec::new(),
                tail: at.tail,
            });
        }
        if at.floor > self.sent {
            // This shard has deleted every message that the receiving cluster holds, so send the new first sequence
            // immediately.
            self.floor = at.floor;
            self.sent = at.floor;
            if let Some(removed) = &mut self.removed {
                removed.forget_below(at.floor);
            }
        }
        if let Some(last) = batches.last() {
            self.sent = Sequence::new(last.base).plus(stored_count(last));
        }
        let has_schedules = self.has_schedules(&at, &batches);
        if has_schedules && !batches.is_empty() {
            self.held_upto = self.held_upto.max(self.sent);
            self.reported = pb::DeletionsSent::default();
        }
        let is_complete = self.is_mirror_complete();
        let removed = self.removed.take_if(|removed| is_complete && removed.tail <= self.sent);
        self.floor = removed
            .as_ref()
            .map_or(self.floor, |removed| removed.floor.max(self.floor));
        let is_awaited = at.standby.required_from.is_some() && self.source.is_for_standby();
        let (gathered, gathered_at) = self.source.source_progress();
        let duplicate_window_us = at.duplicate_window_us.max(self.source.duplicate_window_us());
        let is_new_revision = std::mem::replace(&mut self.revision, at.revision.get()) != at.revision.get();
        pb::FollowFrame {
            batches,
            revision: if is_new_revision { self.revision } else { 0 },
            deleted: removed.map(|removed| removed.deleted).unwrap_or_default(),
            gathered: gathered.to_vec(),
            gathered_at: gathered_at.get(),
            epochs: epochs.stored().to_vec(),
            floor: self.floor.get(),
            tail: at.tail.get(),
            whole_tail: at.standby.initial_tail.get(),
            complete_at: self.complete_at,
            replaced_below: at.standby.replaced_below.get(),
            purged_below: at.standby.purged_below.get(),
            lost_backlog: at.standby.lost_backlog,
            acknowledged_tail: is_awaited.then(|| at.visible_tail().get()),
            messages: at.messages,
            bytes: at.bytes,
            last_time_us: at.last_time.map_or(0, |time| time.get()),
            repeated_until_us: at.repeated_until.map(|time| time.get()),
            has_schedules,
            // The settings may have changed since `at` was sampled.
            has_ttls: self.source.allows_ttls() || at.has_ttls || self.source.positions().has_ttls,
            duplicate_window_us: Some(duplicate_window_us),
            expired_marker,
            deletions_sent: self.deletions_sent(expired_marker),
            ..pb::FollowFrame::default()
        }
    }

    /// Returns whether the shard or the receiving cluster may have scheduled messages. The latter can still have those
    /// that the shard has deleted or delivered.
    fn has_schedules(&self, at: &Positions, batches: &[pb::MirroredBatch]) -> bool {
        at.has_schedules
            || self.source.positions().has_schedules
            || self.source.allows_schedules()
            || batches.iter().any(pb::MirroredBatch::is_delivery)
    }

    /// Returns the next page of deleted messages to report. Call this before reading the batches that are sent with the
    /// page, so that those batches include any message that superseded a deleted message.
    async fn deleted(&mut self) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        if self.removed.is_some() {
            return Ok(Vec::new());
        }
        self.deletions.next_page(&mut self.source).await
    }

    /// Reports purges, expired delete markers and replaced schedules to a mirror once it has the resulting deletions. A
    /// watch that reloaded earlier would still find the deleted values there.
    fn deletions_sent(&mut self, expired_marker: u64) -> Option<pb::DeletionsSent> {
        self.purges.as_ref()?;
        let at = self.source.positions();
        let current = pb::DeletionsSent {
            watch_version: at.watch_version,
            expired_marker,
            tail: self.held_upto.get(),
        };
        if current != self.reported {
            self.unreported.get_or_insert((current, at.floor, at.last_deletion));
        }
        if !self.is_mirror_complete() {
            return None;
        }
        let sent = self
            .unreported
            .take_if(|(_, floor, deletion)| *floor <= self.floor && *deletion <= self.deletions.sent());
        self.reported = sent?.0;
        Some(self.reported)
    }

    /// Adds the message IDs that the shard remembers for deduplication to the response, if the receiving cluster has
    /// missed a purge. A purge makes message IDs reusable, so that cluster's own list is out of date.
    async fn add_ids(&mut self, at: &Positions, frame: &mut pb::FollowFrame) -> Result<(), ReadError> {
        let Some(purges) = &mut self.purges else { return Ok(()) };
        if purges.needs_ids(at.ids_purged, frame.batches.first()) {
            let ids = self.source.known_ids().await?;
            purges.note_sent(&ids);
            frame.ids = Some(ids);
        }
        Ok(())
    }

    /// Adds the deduplication state that a mirror cannot derive from the frame's batches. If that state needs several
    /// pages, returns the part of the frame that the first page covers, and queues the rest.
    pub async fn with_dedup(&mut self, mut frame: pb::FollowFrame) -> Result<pb::FollowFrame, ReadError> {
        let start = frame.batches.first().map(|first| first.base);
        let Some(start) = start.or((frame.floor == frame.tail).then_some(frame.floor)) else {
            return Ok(frame);
        };
        let end_of = |batch: &pb::MirroredBatch| batch.base + stored_count(batch);
        let has_gap = self.dedup_sent < start && start <= frame.floor;
        let has_holes = |batch: &&pb::MirroredBatch| !batch.deleted.is_empty();
        let last_placeholder = frame.batches.iter().rfind(|batch| batch.is_placeholder());
        let range = pb::DedupRange {
            from: if has_gap { self.dedup_sent } else { start },
            trimmed_upto: last_placeholder.map_or(start, end_of),
            upto: frame.batches.iter().rfind(has_holes).map_or(start, end_of),
        };
        self.dedup_sent = frame.batches.last().map_or(start, end_of);
        if range.from >= range.upto || self.purges.is_none() {
            return Ok(frame);
        }
        let mut page = self.source.dedup_page(range).await?;
        // A frame can be split only between batches, and a placeholder can have the IDs of several pages.
        while let Some(batch) = frame
            .batches
            .iter()
            .find(|batch| batch.base < page.upto && page.upto < end_of(batch))
        {
            let rest = pb::DedupRange {
                from: page.upto,
                upto: end_of(batch),
                ..range
            };
            let rest = self.source.dedup_page(rest).await?;
            page.upto = rest.upto;
            page.ids.extend(rest.ids);
            page.batches.extend(rest.batches);
        }
        if page.upto < range.upto {
            let covered = frame.batches.partition_point(|batch| batch.base < page.upto);
            let (floor, tail) = match covered {
                0 => (page.upto, page.upto),
                _ if has_gap => (frame.floor, frame.tail),
                _ => (Sequence::FIRST.get(), frame.tail),
            };
            let part = pb::FollowFrame {
                batches: frame.batches.drain(..covered).collect(),
                epochs: frame.epochs.clone(),
                ids: frame.ids.clone(),
                complete_at: frame.complete_at,
                replaced_below: frame.replaced_below,
                purged_below: frame.purged_below,
                lost_backlog: frame.lost_backlog,
                whole_tail: frame.tail.max(frame.whole_tail),
                acknowledged_tail: frame.acknowledged_tail,
                floor,
                tail,
                last_time_us: frame.last_time_us,
                repeated_until_us: frame.repeated_until_us,
                has_schedules: frame.has_schedules,
                has_ttls: frame.has_ttls,
                duplicate_window_us: frame.duplicate_window_us,
                expired_marker: frame.expired_marker,
                ..pb::FollowFrame::default()
            };
            self.dedup_sent = page.upto;
            self.queued = Some(std::mem::replace(&mut frame, part));
        }
        frame.dedup = (!page.ids.is_empty() || !page.batches.is_empty()).then_some(page);
        Ok(frame)
    }
}
