//! Replicates streams from other clusters.
//!
//! The leader of each mirrored shard opens a *feed*, a streaming call over the link to the origin cluster. It writes
//! the feed's messages, called *frames*, through the shard's own Raft log.

mod barrier;
pub(super) mod comparison;
mod consumers;
pub(super) mod entries;
mod error;
pub(super) mod frames;
mod pipeline;
mod repair;
pub(super) mod reuse;
mod status;
mod store;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use self::barrier::RoleProbes;
use self::consumers::ConsumerImport;
use self::error::MirrorError;
use self::frames::Frames;
use self::pipeline::{NODE_IN_FLIGHT_MAX, Pipeline};
use self::repair::Repair;
use self::reuse::FormerCopy;
use self::status::Progress;
use self::store::ShardWriter;
use super::leadership::Leadership;
use super::link::{LinkSet, follow_request};
use super::local::LocalCluster;
use super::retry::retry_until_cancelled;
use crate::base::Tasks;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::{Sequence, ShardId, StreamId};
use crate::wire::{internal as pb, v1};

/// Number of consecutive updates from the origin in which a caught-up mirror must hold fewer messages than the origin
/// before it reports that messages are permanently missing.
const MISSING_MESSAGES_FRAMES: u32 = 3;
/// Maximum size of a Raft log entry with mirrored messages, unless a single batch is larger.
const ENTRY_BYTES: usize = 1 << 20;

/// The remote shard that a local shard mirrors. Replication restarts when any field changes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Origin {
    stream: StreamId,
    index: u32,
    cluster: String,
    /// The origin's current writer epoch, as far as this cluster knows. It changes with each failover.
    epoch: Option<pb::WriterEpoch>,
    /// The former local copy of the stream, which was quarantined because it had diverged from the origin. Its oldest
    /// messages may still match the origin's.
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

/// A running replication task for one shard.
struct MirrorTask {
    origin: Origin,
    progress: Mutex<Progress>,
    ended: CancellationToken,
}

/// The shards that this node is mirroring.
pub(super) struct Mirrors {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    running: Mutex<BTreeMap<ShardId, Arc<MirrorTask>>>,
    /// Limits the number of Raft log entries that are proposed and not yet applied, across all mirrored shards.
    permits: Semaphore,
    role_probes: RoleProbes,
}

impl Mirrors {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            running: Mutex::default(),
            permits: Semaphore::new(NODE_IN_FLIGHT_MAX),
            role_probes: RoleProbes::default(),
        }
    }

    /// Runs a replication task for every mirrored shard that this node leads, until cancelled.
    pub(super) async fn run(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        loop {
            let mut leadership = Leadership::current(&self.local);
            self.sync_mirror_tasks(self.wanted_mirrors(&mut leadership), &tasks, &token);
            tokio::select! {
                () = token.cancelled() => break,
                () = leadership.changed(&self.local) => {}
            }
        }
        self.running.lock().values().for_each(|task| task.ended.cancel());
    }

    fn wanted_mirrors(&self, leadership: &mut Leadership) -> BTreeMap<ShardId, Origin> {
        let mut wanted = BTreeMap::new();
        for stream in self.local.control.view().copies() {
            for place in &stream.shards {
                if let Some(origin) = Origin::of(&stream, place.index)
                    && leadership.leads(&self.local, place)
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
        let mut running = self.running.lock();
        running.retain(|shard, task| {
            let stays = wanted.get(shard) == Some(&task.origin);
            if !stays {
                task.ended.cancel();
            }
            stays
        });
        for (shard, origin) in wanted {
            running.entry(shard).or_insert_with(|| {
                let task = Arc::new(MirrorTask {
                    origin,
                    progress: Mutex::default(),
                    ended: token.child_token(),
                });
                let follow = self.clone().follow_shard(shard, task.clone());
                tasks.spawn(format!("mirror {shard}"), follow);
                task
            });
        }
    }

    async fn follow_shard(self: Arc<Self>, shard: ShardId, task: Arc<MirrorTask>) {
        let failed = |problem| {
            tracing::debug!(%shard, problem, "mirroring was interrupted; retrying");
            task.progress.lock().problem = problem;
        };
        let is_urgent = |_: &Result<(), MirrorError>| {
            self.local
                .control
                .view()
                .stream_of(shard)
                .is_some_and(|stream| stream.spec.is_mirrored())
        };
        retry_until_cancelled(
            &self.links,
            &task.ended,
            is_urgent,
            || self.follow_once(shard, &task),
            failed,
        )
        .await;
    }

    /// Replicates a shard until an error occurs, or until the feed must be reopened to receive all consumers.
    async fn follow_once(&self, shard: ShardId, task: &MirrorTask) -> Result<(), MirrorError> {
        let (group, shared) = self
            .local
            .broker
            .replicas()
            .local_leader(shard)
            .ok_or(MirrorError::NotLeader)?;
        // A new leader may not have applied all committed entries yet.
        group.read_barrier().await?;
        let origin = &task.origin;
        let writer = ShardWriter {
            local: &self.local,
            group: &group,
            shard: &shared,
            origin,
        };
        // Wait until the shard has applied its mirror settings. Until then it may still accept publishes.
        writer.wait_for_settings().await?;
        // A failure is not fatal, because the mirror can fetch all these messages from the origin instead.
        let log = |error: &MirrorError| tracing::debug!(%shard, %error, "cannot reuse the messages of the former copy");
        if let Ok(Some(former)) = FormerCopy::find(writer, &self.links).await.inspect_err(log) {
            self.follow_feed(task, writer, former.floor).await?;
            let _ = former.copy_to(writer).await.inspect_err(log);
        }
        self.follow_feed(task, writer, Sequence::new(u64::MAX)).await
    }

    /// Stores the frames of one feed. Stops after batches that reach the sequence `until`.
    async fn follow_feed(
        &self,
        task: &MirrorTask,
        writer: ShardWriter<'_>,
        until: Sequence,
    ) -> Result<(), MirrorError> {
        let origin = writer.origin;
        let shared = writer.shard;
        let (epochs, tail) = shared.epochs();
        let request = pb::FollowRequest {
            consumers: true,
            complete_at: shared.positions().standby.complete_at.get(),
            ..follow_request(origin.stream, origin.index, (tail, &epochs))
        };
        let mut frames = Frames::new(self.links.open_feed(&origin.cluster, request).await?);
        if let Some(diverged) = frames.peek().await?.diverged {
            return Err(match diverged.common {
                Some(from) => MirrorError::Diverged {
                    from,
                    origin: origin.cluster.clone(),
                },
                None => MirrorError::Unrelated(origin.cluster.clone()),
            });
        }
        let repair = Repair {
            writer,
            links: &self.links,
            progress: &task.progress,
        };
        tokio::select! {
            biased;
            never = repair.run() => match never {},
            result = self.store_frames(task, writer, frames, until) => result,
        }
    }

    async fn store_frames(
        &self,
        task: &MirrorTask,
        writer: ShardWriter<'_>,
        mut frames: Frames,
        until: Sequence,
    ) -> Result<(), MirrorError> {
        let origin = writer.origin;
        let shared = writer.shard;
        let mut consumers = ConsumerImport::new(writer);
        let mut rounds_lacking = 0;
        let mut has_ignored_deletions = false;
        let mut pipeline = Pipeline::new(writer, &self.permits);
        loop {
            let frame = if pipeline.is_empty() {
                frames.next().await
            } else if let Some(frame) = frames.next().now_or_never() {
                frame
            } else {
                pipeline.finish_oldest().await?;
                continue;
            };
            let mut frame = frame?;
            let update = frame.consumers.take();
            {
                let mut progress = task.progress.lock();
                progress.origin_tail = Some(entries::origin_tail(&frame));
                progress.origin_epochs = Epochs::of(frame.epochs.clone());
                progress.acknowledged_tail = frame.acknowledged_tail;
                progress.origin_time = frame.last_time_us;
                progress.message_bytes = frame.bytes / frame.messages.max(1);
                progress.last_frame = Some(Instant::now());
                progress.problem = consumers.problem().unwrap_or_default();
                progress.consumers = update.as_ref().map(|_| consumers.status());
            }
            let theirs = (frame.batches.is_empty() && frame.deleted.is_empty()).then_some((frame.tail, frame.messages));
            let deletions_need = if frame.deleted.is_empty() { 0 } else { frame.complete_at };
            let is_last = frame.batches.last().is_some_and(|last| last.base >= until.get());
            pipeline.store(frame).await?;
            if is_last {
                return pipeline.finish().await;
            }
            // The shard ignores deletions that arrive before their replacements. A new feed repeats them.
            has_ignored_deletions |= shared.positions().tail.get() < deletions_need;
            if let Some(update) = update {
                if !update.changes.is_empty() {
                    pipeline.finish().await?;
                }
                consumers.store(update).await?;
                let (status, mut progress) = (consumers.status(), task.progress.lock());
                progress.has_consumers |= status.behind_us.is_some();
                progress.consumers = Some(status);
            }
            if consumers.needs_resend() || (has_ignored_deletions && theirs.is_some()) {
                return Ok(());
            }
            let at = shared.positions();
            let lacks = theirs
                .filter(|(tail, _)| *tail == at.tail.get())
                .map_or(0, |(_, messages)| messages.saturating_sub(at.messages));
            rounds_lacking = if lacks > 0 { rounds_lacking + 1 } else { 0 };
            if rounds_lacking >= MISSING_MESSAGES_FRAMES {
                task.progress.lock().problem = format!(
                    "this copy is missing {lacks} messages that the copy in {:?} has: they were acknowledged or \
                     deleted here while that cluster was unreachable. To restore them, remove this copy and create \
                     the mirror again",
                    origin.cluster
                );
            }
        }
    }

    /// Returns the status of the shards that this node is mirroring.
    pub(super) fn status(&self) -> Vec<pb::MirroredShard> {
        let running = self.running.lock();
        let status = running.iter().map(|(shard, task)| pb::MirroredShard {
            stream_id: task.origin.stream.to_string(),
            shard: Some(status::describe(&self.local, *shard, task)),
        });
        status.collect()
    }
}
