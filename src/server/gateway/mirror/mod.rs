//! Replicates streams from other clusters.
//!
//! The leader of each mirrored shard opens one feed from the origin over the link, and writes the frames through the
//! shard's own Raft log.

mod frames;
mod pipeline;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::Request;

use self::frames::Frames;
pub(super) use self::pipeline::NODE_IN_FLIGHT_MAX;
use self::pipeline::Pipeline;
use super::Gateway;
use super::liveness::{RemoteFeed, SILENCE_TIMEOUT};
use crate::base::Tasks;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::{Sequence, ShardId, StreamId};
use crate::raft::{Group, Positions, ShardHandle};
use crate::wire::{PASSED_ON_HEADER, internal as pb, v1};

/// Interval at which a node checks which shards it must mirror, in addition to reacting to changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A mirror reports permanently missing messages if it has reached its origin's tail but holds fewer messages for this
/// many consecutive frames.
const MISSING_MESSAGES_FRAMES: u32 = 3;
/// Maximum size of a log entry, unless a single batch is larger.
const ENTRY_BYTES: usize = 1 << 20;

/// The origin of a mirrored shard. Replication restarts when any field changes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Origin {
    stream: StreamId,
    index: u32,
    cluster: String,
    /// The origin's writer epoch, as far as this cluster knows.
    epoch: Option<pb::WriterEpoch>,
    /// The quarantined stream that this mirror replaced. It may hold a prefix of the origin's messages.
    quarantined: Option<StreamId>,
}

impl Origin {
    /// Returns the origin of a stream's shard, or `None` if the stream is not an active mirror.
    fn of(stream: &StreamView, index: u32) -> Option<Self> {
        let copy = stream.copy.as_ref()?;
        let follows = copy.role() == pb::CopyRole::Mirror && stream.state == v1::StreamState::Active;
        follows.then(|| Self {
            stream: stream.id,
            index,
            cluster: copy.cluster.clone(),
            epoch: copy.epoch,
            quarantined: StreamId::parse(&copy.aside_id),
        })
    }
}

/// Replication progress of a mirrored shard.
#[derive(Debug, Clone, Default)]
struct Progress {
    origin_tail: Option<u64>,
    /// Append time of the origin's newest message.
    origin_time: u64,
    /// Average message size at the origin.
    message_bytes: u64,
    last_frame: Option<Instant>,
    problem: String,
}

/// A running replication task for one shard.
pub(super) struct MirrorTask {
    origin: Origin,
    progress: Mutex<Progress>,
    ended: CancellationToken,
}

/// The shards that this node is mirroring.
pub(super) type MirrorTasks = Mutex<BTreeMap<ShardId, Arc<MirrorTask>>>;

impl Gateway {
    /// Runs a replication task for every mirrored shard that this node leads, until cancelled.
    pub async fn run_mirrors(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut changes = self.control.view().watch();
        let mut events = self.broker.groups().events();
        loop {
            changes.borrow_and_update();
            self.follow_those(self.to_follow(), &tasks, &token);
            tokio::select! {
                () = token.cancelled() => break,
                _ = changes.changed() => {}
                _ = events.recv() => {}
                () = tokio::time::sleep(SCAN_INTERVAL) => {}
            }
        }
        self.following
            .lock()
            .values()
            .for_each(|followed| followed.ended.cancel());
    }

    fn wanted_mirrors(&self) -> BTreeMap<ShardId, Origin> {
        let mut wanted = BTreeMap::new();
        for stream in self.control.view().copies() {
            for place in &stream.shards {
                if let Some(origin) = Origin::of(&stream, place.index)
                    && self.broker.led_here(place.shard).is_some()
                {
                    wanted.insert(place.shard, origin);
                }
            }
        }
        wanted
    }

    fn sync_mirror_tasks(
        self: &Arc<Self>,
        wanted: BTreeMap<ShardId, Origin>,
        tasks: &Tasks,
        token: &CancellationToken,
    ) {
        let mut following = self.following.lock();
        following.retain(|shard, followed| {
            let stays = wanted.get(shard) == Some(&followed.origin);
            if !stays {
                followed.ended.cancel();
            }
            stays
        });
        for (shard, origin) in wanted {
            following.entry(shard).or_insert_with(|| {
                let followed = Arc::new(MirrorTask {
                    origin,
                    progress: Mutex::default(),
                    ended: token.child_token(),
                });
                let follow = self.clone().follow_shard(shard, followed.clone());
                tasks.spawn(format!("mirror {shard}"), follow);
                followed
            });
        }
    }

    async fn follow_shard(self: Arc<Self>, shard: ShardId, followed: Arc<MirrorTask>) {
        let failed = |problem| {
            tracing::debug!(%shard, problem, "mirroring was interrupted; retrying");
            followed.progress.lock().problem = problem;
        };
        self.keep_trying(&followed.ended, || self.follow_once(shard, &followed), failed)
            .await;
    }

    /// Replicates a shard until an error occurs.
    async fn follow_once(&self, shard: ShardId, followed: &MirrorTask) -> Result<(), String> {
        let not_led = || "this node no longer leads the shard".to_owned();
        let (group, shared) = self.broker.led_here(shard).ok_or_else(not_led)?;
        // A new leader may not have applied all committed entries yet.
        group.read_barrier().await.map_err(|error| error.to_string())?;
        let origin = &followed.origin;
        // Wait until the shard has applied its mirror settings. Until then it may still accept publishes.
        self.wait_for_settings(&shared, origin).await?;
        if let Some(aside) = origin.quarantined
            && let Err(problem) = self.seed_from_quarantined(aside, origin, (&group, &shared)).await
        {
            // Not fatal: the origin has all these messages.
            tracing::debug!(%shard, problem, "cannot reuse messages from the quarantined stream");
        }
        let (epochs, tail) = shared.epochs();
        let request = follow_request(origin.stream, origin.index, (tail, &epochs));
        let mut frames = Frames::new(self.open_feed(&origin.cluster, request).await?);
        let mut rounds_lacking = 0;
        let mut pipeline = Pipeline::new(self, (&group, &shared), origin);
        loop {
            let frame = if pipeline.is_empty() {
                frames.next().await
            } else if let Some(frame) = frames.next().now_or_never() {
                frame
            } else {
                pipeline.finish_oldest().await?;
                continue;
            };
            let frame = frame.map_err(|error| error.to_string())?;
            if let Some(diverged) = frame.diverged {
                return Err(match diverged.common {
                    Some(common) => format!(
                        "this copy has diverged: from sequence {common} it has messages that the copy in {:?} does \
                         not have",
                        origin.cluster
                    ),
                    None => format!(
                        "this copy has no messages in common with the copy in {:?}",
                        origin.cluster
                    ),
                });
            }
            {
                let mut progress = followed.progress.lock();
                progress.origin_tail = Some(frame.tail);
                progress.origin_time = frame.last_time_us;
                progress.message_bytes = frame.bytes / frame.messages.max(1);
                progress.last_frame = Some(Instant::now());
                progress.problem.clear();
            }
            let theirs = (frame.batches.is_empty() && frame.deleted.is_empty()).then_some((frame.tail, frame.messages));
            pipeline.store(frame).await?;
            let at = shared.positions();
            let lacks = theirs
                .filter(|(tail, _)| *tail == at.tail.get())
                .map_or(0, |(_, messages)| messages.saturating_sub(at.messages));
            rounds_lacking = if lacks > 0 { rounds_lacking + 1 } else { 0 };
            if rounds_lacking >= MISSING_MESSAGES_FRAMES {
                followed.progress.lock().problem = format!(
                    "this copy is missing {lacks} messages that the copy in {:?} has: they were acknowledged or \
                     deleted here while that cluster was unreachable. To restore them, remove this copy and create \
                     the mirror again",
                    origin.cluster
                );
            }
        }
    }

    /// Opens a feed from another cluster.
    pub(super) async fn open_feed(&self, cluster: &str, request: pb::FollowRequest) -> Result<RemoteFeed, String> {
        self.link_to(cluster)?.follow(self.as_cluster(request)).await
    }

    /// Opens a feed, returns its first frame, and closes it.
    async fn first_frame(&self, cluster: &str, request: pb::FollowRequest) -> Result<pb::FollowFrame, String> {
        let mut feed = self.open_feed(cluster, request).await?;
        feed.next().await.map_err(|error| error.to_string())
    }

    /// Returns the sequence up to which a local shard equals its copy in `cluster`, or `None` if they have nothing in
    /// common.
    pub(super) async fn common_prefix(
        &self,
        cluster: &str,
        stream: StreamId,
        shard: u32,
        copy: (Sequence, &Epochs),
    ) -> Result<Option<Sequence>, String> {
        let first = self.first_frame(cluster, follow_request(stream, shard, copy)).await?;
        Ok(match first.diverged {
            Some(diverged) => diverged.common.map(Sequence::new),
            None => Some(copy.0),
        })
    }

    /// Copies the prefix that the quarantined stream shares with the origin, so that it does not cross the link again.
    async fn seed_from_quarantined(
        &self,
        aside: StreamId,
        origin: &Origin,
        (group, shared): (&Group, &Arc<ShardHandle>),
    ) -> Result<(), String> {
        let stream = self.control.view().stream_by_id(aside);
        let Some(stream) = stream.filter(|stream| stream.state == v1::StreamState::Active) else {
            return Ok(());
        };
        let access = self
            .broker
            .shard(&stream, origin.index)
            .map_err(|error| error.to_string())?;
        let (epochs, at) = self.committed_state(&access).await?;
        let tail = at.tail;
        if tail <= shared.positions().tail {
            return Ok(());
        }
        let common = self
            .common_prefix(&origin.cluster, origin.stream, origin.index, (tail, &epochs))
            .await?;
        let common = common.unwrap_or(Sequence::FIRST);
        let empty = follow_request(origin.stream, origin.index, (Sequence::FIRST, &Epochs::default()));
        let their_floor = Sequence::new(self.first_frame(&origin.cluster, empty).await?.floor);
        let mut parts = self.broker.parts(&access, shared.positions().tail);
        while shared.positions().tail < common {
            let mut part = parts.next().await.map_err(|error| error.to_string())?;
            // Epochs always end at a batch boundary.
            let is_common = |batch: &pb::MirroredBatch| batch.base < common.get();
            // Stop at local deletions. The message may have been superseded by one that the origin does not have.
            let is_whole = |batch: &pb::MirroredBatch| batch.deleted.is_empty() && part.at.floor <= their_floor;
            let usable = part.batches.iter().take_while(|it| is_common(it) && is_whole(it));
            let (usable, all) = (usable.count(), part.batches.len());
            part.batches.truncate(usable);
            if part.batches.is_empty() {
                return Ok(());
            }
            let frame = pb::FollowFrame {
                batches: part.batches,
                epochs: epochs.below(common).stored().to_vec(),
                floor: part.at.floor.get(),
                tail: common.get(),
                last_time_us: part.at.last_time.map_or(0, |time| time.get()),
                has_schedules: part.at.has_schedules,
                ..pb::FollowFrame::default()
            };
            self.store((group, shared), origin, frame).await?;
            if usable < all {
                break;
            }
        }
        Ok(())
    }

    /// Returns a shard's committed epochs and positions.
    pub(super) async fn committed_state(&self, access: &ShardAccess) -> Result<(Epochs, Positions), String> {
        let text = |error: crate::broker::error::ReadError| error.to_string();
        let ready = self
            .broker
            .ready(access, crate::broker::read::lookup::Consistency::Linearizable);
        let ready = ready.await.map_err(text)?;
        let tail = ready.positions().tail;
        let part = self.broker.parts(&ready, tail).next().await.map_err(text)?;
        Ok((part.epochs.below(part.at.tail), part.at))
    }

    /// Wraps a message in a request that identifies this cluster as the caller.
    pub(super) fn as_cluster<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Ok(name) = self.cluster_name.parse() {
            request.metadata_mut().insert(PASSED_ON_HEADER, name);
        }
        request
    }

    /// Returns the status of the shards that this node is mirroring.
    pub(super) fn mirror_status(&self) -> Vec<pb::MirroredShard> {
        let following = self.following.lock();
        let state = |(shard, followed): (&ShardId, &Arc<MirrorTask>)| {
            let progress = followed.progress.lock().clone();
            let at = self.broker.led_here(*shard).map(|(_, shared)| shared.positions());
            let own_time = at.and_then(|at| at.last_time).map_or(0, |time| time.get());
            let heard_ago = progress
                .heard
                .map(|heard| u64::try_from(heard.elapsed().as_micros()).unwrap_or(u64::MAX));
            // The lag is unknown after an error or a timeout.
            let is_current =
                progress.problem.is_empty() && progress.heard.is_some_and(|heard| heard.elapsed() < SILENCE_TIMEOUT);
            let is_behind = at.is_some_and(|at| progress.origin_tail.is_some_and(|tail| at.tail.get() < tail));
            let behind_us = match is_behind {
                true => progress.origin_time.saturating_sub(own_time),
                false => 0,
            };
            let tail = at.map_or(0, |at| at.tail.get());
            let missing = progress
                .origin_tail
                .filter(|_| is_current)
                .map(|there| there.saturating_sub(tail));
            pb::MirroredShard {
                stream_id: followed.origin.stream.to_string(),
                shard: Some(v1::MirrorShard {
                    index: followed.origin.index,
                    tail,
                    origin_tail: progress.origin_tail,
                    behind_us: missing.map(|_| behind_us),
                    behind_bytes: missing.map(|messages| messages.saturating_mul(progress.message_bytes)),
                    problem: progress.problem,
                    heard_us: heard_ago.map(|ago| self.clock.now_us().saturating_sub(ago)),
                }),
            }
        };
        following.iter().map(state).collect()
    }
}

/// Builds a request for a feed that continues a copy with this tail and these epochs.
fn follow_request(stream: StreamId, shard: u32, (tail, epochs): (Sequence, &Epochs)) -> pb::FollowRequest {
    pb::FollowRequest {
        stream_id: stream.to_string(),
        shard,
        from: tail.get(),
        epochs: epochs.stored().to_vec(),
        gathers: false,
    }
}
