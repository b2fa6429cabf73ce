//! The sending side of a *feed*, a call that streams one shard to a cluster that mirrors it or uses it as a source. The
//! feed's responses, called *frames*, carry the stored batches, followed by later appends and deletions. A mirror's
//! feed also carries the shard's consumers.

pub(crate) mod changes;
mod consumers;
mod deletions;
mod inherited_ids;
pub(crate) mod source;

use std::time::Duration;

use futures_util::stream::{BoxStream, StreamExt as _, try_unfold};
use mainstem_protocol::feature::Feature;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::changes::{ChangeFeed, Polled};
use self::consumers::ConsumerFeed;
use self::source::{ClusterShard, FeedSource as _};
use super::local::LocalCluster;
use super::pacer::Pacer;
use super::source::advance_hold;
use crate::base::reason;
use crate::broker::Consistency;
use crate::broker::error::ReadError;
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::service::{ServiceError, drained};
use crate::wire::internal as pb;
use crate::wire::options::STREAM;

/// Interval at which a call that streams an idle shard sends the shard's current range of sequences, so that the
/// receiving cluster knows that it is caught up.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a call that streams one shard's messages and deletions to another cluster.
struct Feed {
    changes: ChangeFeed<ClusterShard>,
    pacer: Pacer,
    /// The first frame, until it is sent.
    first: Option<pb::FollowFrame>,
    /// The receiving cluster mirrors the stream, and does not only use it as a source.
    is_for_mirror: bool,
    /// The receiving cluster can store batches in Kafka's encoding.
    accepts_kafka_batches: bool,
    /// The receiving cluster has asked for the shard's consumers.
    wants_consumers: bool,
    /// `None` unless the consumers are wanted and this cluster's version supports them.
    consumers: Option<ConsumerFeed>,
    /// Cancelled when the stream is removed or quarantined.
    removal: CancellationToken,
    /// Ends the feed of a source, which finds the new shards when it reconnects.
    growth: CancellationToken,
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
    crate::version::check_level(&caller, request.feature_level)
        .map_err(|error| ServiceError::new(reason::MIRROR_FAILED, error.to_string()))?;
    if !request.gathers {
        check_options(&stream, request.feature_level)?;
    }
    if let Some(from) = request.deleted_from {
        let mut page = local.deletions(&access, Sequence::new(from)).await?;
        page.epochs = broker.mirroring().epochs_of(&access).await?.stored().to_vec();
        page.copy = Some(local.probed_copy(&stream));
        return Ok(futures_util::stream::iter([Ok(page)]).boxed());
    }
    if let Some(position) = request.hold {
        let frame = pb::FollowFrame {
            copy: Some(local.probed_copy(&stream)),
            ..pb::FollowFrame::default()
        };
        if stream.written_elsewhere().is_none() {
            let advanced = advance_hold(&broker, &stream, access, position).await;
            advanced.map_err(|error| ServiceError::new(reason::NOT_READY, error.to_string()))?;
        }
        return Ok(futures_util::stream::iter([Ok(frame)]).boxed());
    }
    if request.inherited_ids {
        let report = inherited_ids::report(&broker, &stream, &access).await?;
        return Ok(futures_util::stream::iter([Ok(report)]).boxed());
    }
    if request.probe {
        return Ok(futures_util::stream::empty().boxed());
    }
    let from = Sequence::new(request.from.max(1));
    let source = ClusterShard {
        reader: broker.mirroring().chunk_reader(&access, from),
        candidate: (!request.gathers).then_some(caller),
        broker,
        access,
    };
    let (changes, mut first) = ChangeFeed::open(source, &request).await?;
    let is_over = first.diverged.is_some();
    if !is_over && from.get() == first.tail {
        check_not_fenced(&stream)?;
    }
    let mut feed = Feed {
        changes,
        pacer: local.pacer.clone(),
        first: None,
        is_for_mirror: !request.gathers,
        accepts_kafka_batches: Feature::KafkaBatches.is_active(request.feature_level),
        removal: stream.removal.clone(),
        growth: stream.reshaping.clone(),
        wants_consumers: request.consumers && !is_over && !request.gathers,
        consumers: None,
        draining,
        is_over,
    };
    feed.add_consumers(&mut first)?;
    feed.first = Some(first);
    let frames = try_unfold(feed, |mut feed| async move {
        let next = feed.next().await.map_err(Status::from)?;
        Ok(next.map(|frame| (frame, feed)))
    });
    Ok(frames.boxed())
}

/// Fails if a mirror at `level` would drop an option that it needs.
fn check_options(stream: &StreamView, level: u32) -> Result<(), ServiceError> {
    let unknown = STREAM.iter().filter(|option| option.is_unsafe_at(level));
    let needed = unknown.filter(|option| option.value(&stream.spec).is_set());
    let Some(version) = needed.filter_map(|option| option.since).max() else {
        return Ok(());
    };
    let name = &stream.spec.name;
    let why = format!("a mirror of stream {name:?} needs cluster version {version}; upgrade the mirroring cluster");
    Err(ServiceError::new(reason::MIRROR_FAILED, why))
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
    let message = format!(
        "the origin's copy is out of date: the stream has failed over to cluster {writer:?}; run `mainstem mirror rejoin {}` \
         in the origin",
        stream.spec.name
    );
    Err(ServiceError::new(reason::MIRROR_FAILED, message))
}

async fn consumers_changed(consumers: &mut Option<ConsumerFeed>) -> Result<(), ReadError> {
    match consumers {
        Some(consumers) => consumers.changed().await,
        None => std::future::pending().await,
    }
}

impl Feed {
    /// Adds the consumer changes that are due. Returns true if there are any.
    fn add_consumers(&mut self, frame: &mut pb::FollowFrame) -> Result<bool, ReadError> {
        let source = &self.changes.source;
        if self.wants_consumers && self.consumers.is_none() {
            self.consumers = Some(ConsumerFeed::new(
                source.broker.clone(),
                source.access.clone(),
                self.pacer.clone(),
            ));
        }
        let Some(consumers) = &mut self.consumers else {
            return Ok(false);
        };
        let update = frame
            .consumers
            .insert(consumers.next_update(self.changes.complete_tail())?);
        update.feature_level = source.level();
        Ok(!update.changes.is_empty())
    }

    async fn next(&mut self) -> Result<Option<pb::FollowFrame>, ServiceError> {
        let Some(frame) = self.next_change().await? else {
            return Ok(None);
        };
        let mut frame = self.changes.with_dedup(frame).await?;
        if !self.accepts_kafka_batches {
            let converted = frame.batches.iter_mut().try_for_each(pb::MirroredBatch::make_native);
            converted.map_err(|error| ReadError::Storage(error.to_string()))?;
        }
        Ok(Some(frame))
    }

    async fn next_change(&mut self) -> Result<Option<pb::FollowFrame>, ServiceError> {
        if let Some(queued) = self.first.take().or_else(|| self.changes.take_queued()) {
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
            let polled = self.changes.poll().await?;
            let has_changes = matches!(polled, Polled::Changed(_));
            let (Polled::Changed(mut frame) | Polled::Unchanged(mut frame)) = polled;
            let has_consumers = self.add_consumers(&mut frame)?;
            if self.removal.is_cancelled() {
                return Err(ReadError::Removed.into());
            }
            if !self.is_for_mirror && self.growth.is_cancelled() {
                return Err(ServiceError::new(reason::NOT_READY, "the stream has new shards"));
            }
            if self.is_for_mirror
                && let Some(stream) = self.changes.source.stream()
            {
                check_mirrorable(&stream)?;
            }
            if has_changes || has_consumers {
                self.pacer.record_frame();
                return Ok(Some(frame));
            }
            if let Some(stream) = self.changes.source.stream() {
                check_not_fenced(&stream)?;
            }
            tokio::select! {
                () = self.changes.source.reader.changed() => {}
                changed = consumers_changed(&mut self.consumers) => changed?,
                () = self.removal.cancelled() => {}
                () = tokio::time::sleep_until(heartbeat_at) => {
                    let source = &self.changes.source;
                    if source.broker.replicas().may_be_stale(&source.access) {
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
        let stream = self.changes.source.stream();
        let copy = stream.as_ref().and_then(|stream| stream.copy.as_ref());
        self.is_for_mirror
            && !self.changes.source.is_for_standby()
            && copy.is_none_or(|copy| copy.role() != pb::CopyRole::HandingOver)
    }
}
