//! The sending side of a *feed*, a call that streams one shard to a cluster that mirrors it or uses it as a source. The
//! feed's responses, called *frames*, carry the stored batches, followed by later appends and deletions. A mirror's
//! feed also carries the shard's consumers.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _, try_unfold};
use mainstem_protocol::feature::Feature;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::feed_consumers::ConsumerFeed;
use super::local::LocalCluster;
use super::pacer::Pacer;
use crate::base::reason;
use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::broker::mirror::{ChunkReader, ShardChunk, stored_count};
use crate::broker::{Broker, ShardAccess};
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::machine::shard::PurgesSent;
use crate::model::Sequence;
use crate::model::limits::ACK_PENDING_MAX;
use crate::service::{ServiceError, drained};
use crate::wire::{internal as pb, raised_limits};

/// Interval at which a call that streams an idle shard sends the shard's current range of sequences, so that the
/// receiving cluster knows that it is caught up.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of batches whose deleted messages are listed in one response.
const MAX_DELETED_BATCHES: usize = 64;

/// Returns true if this cluster can send and store consumers in feeds.
pub(super) fn mirrors_consumers(broker: &Broker) -> bool {
    Feature::StandbyConsumers.is_active(broker.view().feature_level())
}

/// Deletions that are withheld until the receiving cluster has every message below the sequence `tail`.
///
/// A message may have been deleted because a later message superseded it. If the deletion were sent first and the
/// mirror were promoted at that moment, the mirror would have neither message.
struct PendingDeletions {
    floor: Sequence,
    deleted: Vec<pb::DeletedRecords>,
    tail: Sequence,
}

/// The state of a call that streams one shard's messages and deletions to another cluster.
struct Feed {
    broker: Arc<Broker>,
    access: ShardAccess,
    parts: ChunkReader,
    pacer: Pacer,
    /// The receiving cluster, if it is able to be the stream's standby.
    candidate: Option<String>,
    /// The tail that covers the replacements of all messages that the standby was too late to receive.
    complete_at: u64,
    /// The response message to send next: the first one, or the rest of one that was split.
    queued: Option<pb::FollowFrame>,
    /// The sequence below which the receiving cluster has the deduplication state.
    dedup_sent: u64,
    /// The next sequence that the receiving cluster expects after everything sent so far.
    sent: Sequence,
    /// The shard's first retained sequence, as last sent to the receiving cluster.
    floor: Sequence,
    removed: Option<PendingDeletions>,
    /// The shard's `Positions::last_deletion` when it was last checked. A higher value means that more messages were
    /// deleted.
    seen_deletion: u64,
    /// The sequence at which the running scan for deleted messages continues, or `None` if no scan is running.
    deleted_from: Option<Sequence>,
    /// True if more messages were deleted after the running scan started, so that another scan is needed.
    deleted_more: bool,
    /// The value of `seen_deletion` when the running scan started.
    scan_covers: u64,
    /// The value of `scan_covers` of the last scan whose pages have all been sent.
    sent_deletion: u64,
    /// The last report of sent deletions.
    reported: pb::DeletionsSent,
    /// The next report, with the first retained sequence and the `last_deletion` that must be sent before it.
    unreported: Option<(pb::DeletionsSent, Sequence, u64)>,
    /// Tracks which purges the receiving cluster knows about, because a purge makes message IDs reusable. `None` if
    /// that cluster only uses the stream as a source, and so does not store its message IDs.
    purges: Option<PurgesSent>,
    /// The receiving cluster has asked for the shard's consumers.
    wants_consumers: bool,
    /// `None` unless the consumers are wanted and this cluster's version supports them.
    consumers: Option<ConsumerFeed>,
    /// Cancelled when the stream is removed or quarantined.
    removal: CancellationToken,
    draining: watch::Receiver<bool>,
    is_over: bool,
}

/// Starts streaming a shard to another cluster, from the next sequence that the caller expects. If a mirror's earlier
/// messages differ from this cluster's, the only response reports where the copies diverge.
pub(super) async fn follow(
    local: &LocalCluster,
    draining: watch::Receiver<bool>,
    caller: String,
    request: pb::FollowRequest,
) -> Result<BoxStream<'static, Result<pb::FollowFrame, Status>>, ServiceError> {
    let broker = local.broker.clone();
    let stream = local.active_stream(&request.stream_id).await?;
    if !request.gathers {
        check_mirrorable(&stream)?;
    }
    if !request.gathers && request.from <= 1 && stream.rescued_revision != 0 {
        // Reject a new mirror, because it would take its retention limits from the rolled-back catalog. Those may
        // retain fewer messages than the limits that the shards enforce.
        let what = "a rescue may have rolled back the stream's settings: check its limits in the origin cluster and \
            confirm them with `mainstem stream edit`";
        return Err(ServiceError::new(reason::MIRROR_FAILED, what));
    }
    let access = broker.shard(&stream, request.shard)?;
    let access = broker.replicas().ready(&access, Consistency::Linearizable).await?;
    // An older cluster would drop these settings, and they cannot be added later.
    let spec = &stream.spec;
    let is_newer = spec.explicit_shards || spec.compact_after_us.is_some() || !spec.kafka_topic.is_empty();
    if !request.gathers && is_newer && !Feature::ExplicitShards.is_active(request.feature_level) {
        let why = format!(
            "a mirror of stream {:?} needs cluster version 5; upgrade the mirroring cluster",
            stream.spec.name
        );
        return Err(ServiceError::new(reason::MIRROR_FAILED, why));
    }
    if request.probe {
        return Ok(futures_util::stream::empty().boxed());
    }
    let from = Sequence::new(request.from.max(1));
    let tail = access.positions().tail;
    let mut parts = broker.mirroring().chunk_reader(&access, from);
    let candidate =
        (!request.gathers && Feature::MirroredDurability.is_active(request.feature_level)).then_some(caller);
    parts.awaits_standby = candidate.as_ref() != Some(&stream.spec.standby);
    let mut part = parts.next().await?;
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
        pacer: local.pacer.clone(),
        candidate,
        complete_at: 0,
        sent: from,
        floor: Sequence::FIRST,
        removed: None,
        seen_deletion: part.at.last_deletion,
        deleted_more: false,
        scan_covers: part.at.last_deletion,
        sent_deletion: 0,
        reported: pb::DeletionsSent::default(),
        unreported: None,
        removal: stream.removal.clone(),
        // Messages that the receiving cluster holds may have been deleted while it was disconnected.
        deleted_from: (may_have_some && part.at.last_deletion > 0).then_some(Sequence::FIRST),
        purges: (!is_over && !request.gathers).then(PurgesSent::default),
        wants_consumers: request.consumers && !is_over && !request.gathers,
        consumers: None,
        queued: None,
        dedup_sent: from.get(),
        draining,
        is_over,
    };
    let at = part.at;
    if !is_over {
        // Send the deletions that the receiver has missed with the first batches, if possible. Otherwise a watch there
        // that reloads because of an expired delete marker would still find the deleted value.
        let deleted = feed.deleted().await?;
        feed.removed = (!deleted.is_empty()).then(|| PendingDeletions {
            floor: at.floor,
            deleted,
            // Sampled after the deletions, so that it covers the messages that superseded them.
            tail: feed.parts.positions().tail,
        });
    }
    feed.track_replacements(&mut part).await;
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
    feed.add_consumers(&mut first)?;
    feed.queued = Some(first);
    let is_older = !Feature::RaisedLimits.is_active(request.feature_level);
    let frames = try_unfold(feed, move |mut feed| async move {
        let mut next = feed.next().await.map_err(Status::from)?;
        if is_older && let Some(frame) = &mut next {
            adapt_to_older_cluster(frame).map_err(Status::from)?;
        }
        Ok(next.map(|frame| (frame, feed)))
    });
    Ok(frames.boxed())
}

/// Prepares a frame for a cluster below version 4. Fails if that cluster cannot decode the frame, because its replicas
/// would stop when they apply it.
fn adapt_to_older_cluster(frame: &mut pb::FollowFrame) -> Result<(), ServiceError> {
    let reject = |what: String| {
        let message = format!("{what} of more than 255 bytes: upgrade the receiving cluster to cluster version 4");
        Err(ServiceError::new(reason::MIRROR_FAILED, message))
    };
    if let Some(batch) = frame
        .batches
        .iter()
        .find(|batch| raised_limits::needs_long_subjects(&batch.batch, frame.has_schedules))
    {
        return reject(format!("the batch at sequence {} has a subject", batch.base));
    }
    let changes = frame.consumers.iter_mut().flat_map(|update| &mut update.changes);
    let parts = changes.flat_map(|changes| &mut changes.checkpoints);
    for spec in parts.filter_map(|part| part.consumer.as_mut()?.spec.as_mut()) {
        if raised_limits::any_long(&spec.filters) {
            return reject(format!("consumer {:?} has a filter", spec.name));
        }
        // Earlier releases do not apply this bound themselves.
        spec.max_ack_pending = spec.max_ack_pending.min(ACK_PENDING_MAX as u32);
    }
    Ok(())
}

/// Rejects mirroring of a detached stream, which is a former mirror that was made independent. Clusters do not exchange
/// the settings or the writer of such a stream, so its mirrors could not be kept correct.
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

/// Fails if the stream has failed over to another cluster. Called when the receiving cluster has all local messages,
/// because a heartbeat would otherwise tell that cluster that it is up to date although the new writer may have more.
fn check_not_fenced(stream: &StreamView) -> Result<(), ServiceError> {
    let Some(writer) = stream.taken_over_by() else {
        return Ok(());
    };
    let message = format!("the origin's copy is out of date: the stream has failed over to cluster {writer:?}");
    Err(ServiceError::new(reason::MIRROR_FAILED, message))
}

async fn consumers_changed(consumers: &mut Option<ConsumerFeed>) -> Result<(), ReadError> {
    match consumers {
        Some(consumers) => consumers.changed().await,
        None => std::future::pending().await,
    }
}

impl Feed {
    /// Returns the stream if the receiving cluster is its standby.
    fn standby_of(&self) -> Option<Arc<StreamView>> {
        let stream = self.broker.view().stream_of(self.access.place.shard)?;
        (self.candidate.as_ref() == Some(&stream.spec.standby)).then_some(stream)
    }

    /// Raises `complete_at` if a chunk is missing messages that later ones may have replaced. Otherwise the standby could
    /// confirm a put although it has neither that value nor a newer one.
    async fn track_replacements(&mut self, part: &mut ShardChunk) {
        if part.at.standby.required_from.is_none()
            || !self.standby_of().is_some_and(|stream| stream.spec.replaces_messages())
        {
            return;
        }
        let floor = part.at.floor.get();
        if let Some(first) = part.batches.first_mut().filter(|first| first.base < floor) {
            // The standby may postpone the trim, so it must know that these messages are deleted.
            let trimmed = (floor - first.base).min(stored_count(first)) as u32;
            let listed = first.deleted.partition_point(|offset| *offset < trimmed);
            first.deleted.splice(..listed, 0..trimmed);
        }
        if part.at.floor > self.sent || part.batches.iter().any(|batch| !batch.deleted.is_empty()) {
            self.complete_at = self.parts.settled_tail().await.get();
        }
    }
    /// Builds the response message for a chunk of the shard. Includes the withheld deletions once the receiving cluster
    /// has every message that existed when they happened.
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
            // This shard has deleted every message that the receiving cluster holds, so send the new first sequence
            // immediately.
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
            complete_at: self.complete_at,
            acknowledged_tail: at
                .standby
                .required_from
                .and_then(|_| self.standby_of())
                .map(|_| at.visible_tail().get()),
            messages: at.messages,
            bytes: at.bytes,
            last_time_us: at.last_time.map_or(0, |time| time.get()),
            has_schedules: at.has_schedules,
            expired_marker,
            deletions_sent: self.deletions_sent(expired_marker),
            ..pb::FollowFrame::default()
        }
    }

    /// Returns the next page of deleted messages to report. Call this before reading the batches that are sent with the
    /// page, so that those batches include any message that superseded a deleted message.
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
            // Scan from the first sequence, because the first retained message may be in the middle of a batch.
            self.deleted_from = Some(Sequence::FIRST);
            self.scan_covers = self.seen_deletion;
        }
        let Some(from) = self.deleted_from.take() else {
            return Ok(Vec::new());
        };
        let mut deleted = self.broker.mirroring().deleted(&self.access, from).await?;
        deleted.truncate(MAX_DELETED_BATCHES);
        // An empty page ends the scan.
        self.deleted_from = deleted.last().map(|last| Sequence::new(last.base + 1));
        if deleted.is_empty() {
            self.sent_deletion = self.scan_covers;
        }
        Ok(deleted)
    }

    /// Reports purges and expired delete markers to a mirror once it has the resulting deletions. A watch that reloaded
    /// earlier would still find the deleted values there.
    fn deletions_sent(&mut self, expired_marker: u64) -> Option<pb::DeletionsSent> {
        if self.purges.is_none() || !Feature::WatchResync.is_active(self.broker.view().feature_level()) {
            return None;
        }
        let at = self.parts.positions();
        let current = pb::DeletionsSent {
            watch_version: at.watch_version,
            expired_marker,
        };
        if current != self.reported {
            self.unreported.get_or_insert((current, at.floor, at.last_deletion));
        }
        let sent = self
            .unreported
            .take_if(|(_, floor, deletion)| *floor <= self.floor && *deletion <= self.sent_deletion);
        self.reported = sent?.0;
        Some(self.reported)
    }

    /// Adds the message IDs that the shard remembers for deduplication to the response, if the receiving cluster has
    /// missed a purge. A purge makes message IDs reusable, so that cluster's own list is out of date.
    async fn add_ids(&mut self, at: &crate::raft::Positions, frame: &mut pb::FollowFrame) -> Result<(), ServiceError> {
        let Some(purges) = &mut self.purges else { return Ok(()) };
        if purges.needs_ids(at.ids_purged, frame.batches.first()) {
            let ids = self.broker.mirroring().known_ids(&self.access).await?;
            purges.note_sent(&ids);
            frame.ids = Some(ids);
        }
        Ok(())
    }

    /// Adds the consumer changes that are due. Returns true if there are any.
    fn add_consumers(&mut self, frame: &mut pb::FollowFrame) -> Result<bool, ReadError> {
        // The cluster version can be raised while the feed is open.
        if self.wants_consumers && self.consumers.is_none() && mirrors_consumers(&self.broker) {
            self.consumers = Some(ConsumerFeed::new(
                self.broker.clone(),
                self.access.clone(),
                self.pacer.clone(),
            ));
        }
        let Some(consumers) = &mut self.consumers else {
            return Ok(false);
        };
        let update = frame.consumers.insert(consumers.next_update(self.sent)?);
        update.feature_level = self.broker.view().feature_level();
        Ok(!update.changes.is_empty())
    }

    /// Adds the deduplication state that a mirror cannot derive from the frame's batches. If that state needs several
    /// pages, returns the part of the frame that the first page covers, and queues the rest.
    async fn with_dedup(&mut self, mut frame: pb::FollowFrame) -> Result<pb::FollowFrame, ReadError> {
        let start = frame.batches.first().map(|first| first.base);
        let Some(start) = start.or((frame.floor == frame.tail).then_some(frame.floor)) else {
            return Ok(frame);
        };
        let end_of = |batch: &pb::MirroredBatch| batch.base + stored_count(batch);
        let has_gap = self.dedup_sent < start && start <= frame.floor;
        let has_holes = |batch: &&pb::MirroredBatch| !batch.deleted.is_empty();
        let range = pb::DedupRange {
            from: if has_gap { self.dedup_sent } else { start },
            trimmed_upto: start,
            upto: frame.batches.iter().rfind(has_holes).map_or(start, end_of),
        };
        self.dedup_sent = frame.batches.last().map_or(start, end_of);
        if range.from >= range.upto
            || self.purges.is_none()
            || !Feature::MirrorDeduplication.is_active(self.broker.view().feature_level())
        {
            return Ok(frame);
        }
        let page = self.broker.mirroring().dedup_page(&self.access, range).await?;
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
                floor,
                tail,
                last_time_us: frame.last_time_us,
                has_schedules: frame.has_schedules,
                expired_marker: frame.expired_marker,
                ..pb::FollowFrame::default()
            };
            self.dedup_sent = page.upto;
            self.queued = Some(std::mem::replace(&mut frame, part));
        }
        frame.dedup = (!page.ids.is_empty() || !page.batches.is_empty()).then_some(page);
        Ok(frame)
    }

    async fn next(&mut self) -> Result<Option<pb::FollowFrame>, ServiceError> {
        match self.next_change().await? {
            Some(frame) => Ok(Some(self.with_dedup(frame).await?)),
            None => Ok(None),
        }
    }

    async fn next_change(&mut self) -> Result<Option<pb::FollowFrame>, ServiceError> {
        if let Some(queued) = self.queued.take() {
            return Ok(Some(queued));
        }
        if self.is_over {
            return Ok(None);
        }
        if *self.draining.borrow() {
            return Err(ServiceError::stopping());
        }
        let heartbeat_at = self.pacer.tick_start() + HEARTBEAT_INTERVAL;
        loop {
            let deleted = self.deleted().await?;
            self.parts.awaits_standby = self.standby_of().is_none();
            let mut part = self.parts.next().await?;
            self.track_replacements(&mut part).await;
            let (at, floor) = (part.at, self.floor);
            let mut frame = self.frame(part, deleted);
            self.add_ids(&at, &mut frame).await?;
            let has_consumers = self.add_consumers(&mut frame)?;
            let has_trimmed = self.floor > floor;
            if self.removal.is_cancelled() {
                return Err(ReadError::Removed.into());
            }
            if self.purges.is_some()
                && let Some(stream) = self.broker.view().stream_of(self.access.place.shard)
            {
                check_mirrorable(&stream)?;
            }
            if has_trimmed
                || has_consumers
                || !frame.batches.is_empty()
                || !frame.deleted.is_empty()
                || frame.ids.is_some()
                || frame.deletions_sent.is_some()
            {
                self.pacer.record_frame();
                return Ok(Some(frame));
            }
            if let Some(stream) = self.broker.view().stream_of(self.access.place.shard) {
                check_not_fenced(&stream)?;
            }
            tokio::select! {
                () = self.parts.changed() => {}
                changed = consumers_changed(&mut self.consumers) => changed?,
                () = self.removal.cancelled() => {}
                () = tokio::time::sleep_until(heartbeat_at) => {
                    if self.broker.replicas().may_be_stale(&self.access) {
                        // The replica may be stale, so it must not claim that there are no new messages.
                        let message = "the origin node has lost contact with the shard's leader";
                        return Err(ServiceError::new(reason::NOT_READY, message));
                    }
                    return Ok(Some(frame));
                }
                () = drained(&mut self.draining) => return Err(ServiceError::stopping()),
            }
            if self.may_wait() {
                self.pacer.wait().await;
            }
        }
    }

    /// Returns whether the next frame may wait for other feeds. A source could miss messages that are deleted in the
    /// meantime. Publishers wait for a standby, and for the mirror of a sealed stream.
    fn may_wait(&self) -> bool {
        let stream = self.broker.view().stream_of(self.access.place.shard);
        let copy = stream.as_ref().and_then(|stream| stream.copy.as_ref());
        self.purges.is_some()
            && self.standby_of().is_none()
            && copy.is_none_or(|copy| copy.role() != pb::CopyRole::HandingOver)
    }
}
