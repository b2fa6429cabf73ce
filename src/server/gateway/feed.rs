//! Streams a shard to a cluster that mirrors it or uses it as a source: the stored batches, followed by later appends
//! and deletions.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _, try_unfold};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::local::LocalCluster;
use crate::base::reason;
use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::broker::mirror::{ChunkReader, ShardChunk, stored_count};
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::machine::shard::PurgesSent;
use crate::model::Sequence;
use crate::service::{ServiceError, drained};
use crate::wire::internal as pb;

/// Interval at which an idle feed sends its positions, so that the follower knows it is caught up.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of batches whose deleted records are listed in one frame.
const MAX_DELETED_BATCHES: usize = 64;

/// Deletions that are withheld until the follower has received everything below `tail`.
///
/// A deleted message may have been superseded by a later one. A follower that was promoted after receiving only the
/// deletion would have neither message.
struct PendingDeletions {
    floor: Sequence,
    deleted: Vec<pb::DeletedRecords>,
    tail: Sequence,
}

/// The sending side of one shard's feed.
struct Feed {
    broker: Arc<Broker>,
    access: ShardAccess,
    parts: ChunkReader,
    /// The first frame, until it is sent.
    first: Option<pb::FollowFrame>,
    /// The follower's tail after the frames sent so far.
    sent: Sequence,
    /// The floor that was last sent.
    floor: Sequence,
    removed: Option<PendingDeletions>,
    /// The most recent `Positions::last_deletion` that the feed has seen.
    seen_deletion: u64,
    /// The batch at which the running scan for deletions continues.
    deleted_from: Option<Sequence>,
    /// More messages were deleted after the running scan started, so another scan is needed.
    deleted_more: bool,
    /// The message-id purges sent to the follower. `None` if the follower does not store message ids.
    purges: Option<PurgesSent>,
    /// Cancelled when the stream is removed or quarantined.
    removal: CancellationToken,
    draining: watch::Receiver<bool>,
    is_over: bool,
}

/// Opens a feed that starts at the caller's tail. If a mirror's copy differs from this one below that point, the only
/// frame reports the divergence.
pub(super) async fn follow(
    local: &LocalCluster,
    draining: watch::Receiver<bool>,
    request: pb::FollowRequest,
) -> Result<BoxStream<'static, Result<pb::FollowFrame, Status>>, ServiceError> {
    let broker = local.broker.clone();
    let stream = local.active_stream(&request.stream_id).await?;
    if !request.gathers {
        check_mirrorable(&stream)?;
    }
    if !request.gathers && request.from <= 1 && stream.rescued_revision != 0 {
        // A new mirror would use the catalog's limits, which may retain less than the limits that the shards enforce.
        let what = "a rescue may have rolled back the stream's settings: check its limits in the origin cluster and \
            confirm them with `mainstem stream edit`";
        return Err(ServiceError::new(reason::MIRROR_FAILED, what));
    }
    let access = broker.shard(&stream, request.shard)?;
    let access = broker.replicas().ready(&access, Consistency::Linearizable).await?;
    let from = Sequence::new(request.from.max(1));
    let tail = access.positions().tail;
    let mut parts = broker.mirroring().chunk_reader(&access, from);
    let part = parts.next().await?;
    let common = Epochs::of(request.epochs).common(from, &part.epochs, tail.max(part.at.tail));
    let is_over = common != Some(from) && !request.gathers;
    if !is_over && from == part.at.tail {
        check_not_fenced(&stream)?;
    }
    // A mirror may hold more than it reports, because entries from its previous feed may still be in flight.
    let may_have_some = from > part.at.floor || !request.gathers;
    let mut feed = Feed {
        broker,
        access,
        parts,
        sent: from,
        floor: Sequence::FIRST,
        removed: None,
        seen_deletion: part.at.last_deletion,
        deleted_more: false,
        removal: stream.removal.clone(),
        // Messages that the follower holds may have been deleted while it was disconnected.
        deleted_from: (may_have_some && part.at.last_deletion > 0).then_some(Sequence::FIRST),
        purges: (!is_over && !request.gathers).then(PurgesSent::default),
        first: None,
        draining,
        is_over,
    };
    let at = part.at;
    let mut first = feed.frame(part, Vec::new());
    if is_over {
        first = pb::FollowFrame {
            diverged: Some(pb::Diverged {
                common: common.map(Sequence::get),
            }),
            ..pb::FollowFrame::default()
        };
    }
    feed.add_ids(&at, &mut first).await?;
    feed.first = Some(first);
    let frames = try_unfold(feed, |mut feed| async move {
        let next = feed.next().await.map_err(Status::from)?;
        Ok(next.map(|frame| (frame, feed)))
    });
    Ok(frames.boxed())
}

/// Rejects mirroring of a detached stream. Clusters exchange neither its settings nor its writer.
fn check_mirrorable(stream: &StreamView) -> Result<(), ServiceError> {
    if !stream.copy.as_ref().is_some_and(|copy| copy.detached) {
        return Ok(());
    }
    let what = format!(
        "stream {:?} was detached and shares its id with its former origin, so it cannot be mirrored: create a \
         stream that has it as a source, and mirror that",
        stream.spec.name
    );
    Err(ServiceError::new(reason::MIRROR_FAILED, what))
}

/// Rejects a follower that has reached the tail of a fenced copy. A heartbeat would wrongly indicate that it is up to
/// date.
fn check_not_fenced(stream: &StreamView) -> Result<(), ServiceError> {
    let Some(writer) = stream.taken_over_by() else {
        return Ok(());
    };
    let message = format!("the origin's copy is out of date: the stream has failed over to cluster {writer:?}");
    Err(ServiceError::new(reason::MIRROR_FAILED, message))
}

impl Feed {
    /// Builds the frame for `part`. Includes the pending deletions if the follower has caught up far enough.
    fn frame(&mut self, part: ShardChunk, deleted: Vec<pb::DeletedRecords>) -> pb::FollowFrame {
        let ShardChunk {
            batches,
            epochs,
            at,
            expired_marker,
        } = part;
        if self.removed.is_none() && (at.floor > self.floor || !deleted.is_empty()) {
            self.removed = Some(PendingDeletions {
                floor: at.floor,
                deleted,
                tail: at.tail,
            });
        }
        if at.floor > self.sent {
            // All messages that the follower holds are below the floor.
            (self.floor, self.sent, self.removed) = (at.floor, at.floor, None);
        }
        if let Some(last) = batches.last() {
            self.sent = Sequence::new(last.base).plus(stored_count(last));
        }
        let removed = self.removed.take_if(|removed| removed.tail <= self.sent);
        self.floor = removed.as_ref().map_or(self.floor, |removed| removed.floor);
        let (gathered, gathered_at) = self.parts.source_progress();
        pb::FollowFrame {
            batches,
            deleted: removed.map(|removed| removed.deleted).unwrap_or_default(),
            gathered: gathered.to_vec(),
            gathered_at: gathered_at.get(),
            epochs: epochs.stored().to_vec(),
            floor: self.floor.get(),
            tail: at.tail.get(),
            messages: at.messages,
            bytes: at.bytes,
            last_time_us: at.last_time.map_or(0, |time| time.get()),
            has_schedules: at.has_schedules,
            expired_marker,
            ..pb::FollowFrame::default()
        }
    }

    /// Returns the next page of deletions. Must be called before reading the messages that are sent with them.
    async fn deleted(&mut self) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let at = self.parts.positions();
        if at.last_deletion > self.seen_deletion {
            self.seen_deletion = at.last_deletion;
            self.deleted_more = true;
        }
        if self.removed.is_some() {
            return Ok(Vec::new());
        }
        if self.deleted_from.is_none() && std::mem::take(&mut self.deleted_more) {
            // Start at the beginning, because the floor may be in the middle of a batch.
            self.deleted_from = Some(Sequence::FIRST);
        }
        let Some(from) = self.deleted_from.take() else {
            return Ok(Vec::new());
        };
        let mut deleted = self.broker.mirroring().deleted(&self.access, from).await?;
        deleted.truncate(MAX_DELETED_BATCHES);
        // An empty page ends the scan.
        self.deleted_from = deleted.last().map(|last| Sequence::new(last.base + 1));
        Ok(deleted)
    }

    /// Adds the deduplication state to the frame if the follower has missed a purge of message ids.
    async fn add_ids(&mut self, at: &crate::raft::Positions, frame: &mut pb::FollowFrame) -> Result<(), ServiceError> {
        let Some(purges) = &mut self.purges else { return Ok(()) };
        if purges.needs_ids(at.ids_purged, frame.batches.first()) {
            let ids = self.broker.mirroring().known_ids(&self.access).await?;
            purges.note_sent(&ids);
            frame.ids = Some(ids);
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<Option<pb::FollowFrame>, ServiceError> {
        if let Some(first) = self.first.take() {
            return Ok(Some(first));
        }
        if self.is_over {
            return Ok(None);
        }
        if *self.draining.borrow() {
            return Err(ServiceError::stopping());
        }
        loop {
            let deleted = self.deleted().await?;
            let part = self.parts.next().await?;
            let (at, floor) = (part.at, self.floor);
            let mut frame = self.frame(part, deleted);
            self.add_ids(&at, &mut frame).await?;
            let has_trimmed = self.floor > floor;
            if self.removal.is_cancelled() {
                return Err(ReadError::Removed.into());
            }
            if self.purges.is_some()
                && let Some(stream) = self.broker.view().stream_of(self.access.place.shard)
            {
                check_mirrorable(&stream)?;
            }
            if has_trimmed || !frame.batches.is_empty() || !frame.deleted.is_empty() || frame.ids.is_some() {
                return Ok(Some(frame));
            }
            if let Some(stream) = self.broker.view().stream_of(self.access.place.shard) {
                check_not_fenced(&stream)?;
            }
            tokio::select! {
                            () = self.parts.changed() => {}
                            () = self.removal.cancelled() => {}
                            () = tokio::time::sleep(HEARTBEAT_INTERVAL) => return if self.broker.replicas().may_be_stale(&self.access) {
            // The replica may be stale, so it must not claim that there are no new messages.
            Err(ServiceError::new(reason::NOT_READY, "the origin node has lost contact with the shard's leader"))
            } else {
            Ok(Some(frame))
            },
                            () = drained(&mut self.draining) => return Err(ServiceError::stopping()),
                        }
        }
    }
}
