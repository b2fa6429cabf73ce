//! Copies messages from a stream's sources into the stream.
//!
//! The node that leads the stream's first shard reads the sources. Each destination shard stores its position in each
//! source and rejects batches that do not continue from it. Two nodes that read the same source concurrently therefore
//! cannot create duplicates.
//!
//! A JetStream mirror is a source whose batches keep their sequences and append times. Unlike a mirror between regions,
//! it has its own name, limits and consumers, and does not follow deletions.

pub(super) mod distributor;
mod error;
mod feed;
pub(super) mod origin;
mod pace;
mod predecessor;
mod release;
mod restored;
pub(super) mod selection;
mod start;
mod store;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use mainstem_protocol::feature::Feature;
use mainstem_protocol::wire::successor::is_unfinished;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use self::error::SourceError;
use self::feed::Feed;
use self::pace::Pace;
use self::predecessor::Inherited;
use self::release::Copied;
use self::selection::Selection;
pub(crate) use self::store::advance_hold;
use self::store::{Unstorable, positions, store};
use super::leadership::Leadership;
use super::link::LinkSet;
use super::local::LocalCluster;
use super::mirror::frames::Frames;
use super::retry::retry_until_cancelled;
use crate::base::Tasks;
use crate::broker::Consistency;
use crate::broker::ShardAccess;
use crate::control::view::{Paused, StreamView};
use crate::machine::Epochs;
use crate::model::{Revision, Sequence, StreamId};
use crate::wire::ancestor::Ancestor;
use crate::wire::{internal as pb, v1};
use distributor::{Distributor, Skipped};

/// Maximum number of source messages by which a destination shard's stored position in the source may lag, when none of
/// them were routed to that shard. Beyond this, an empty batch advances the position, which limits how much a new
/// leader must read again.
const MAX_IDLE_LAG: u64 = 100_000;
/// Maximum time by which such a position may lag. A new leader would otherwise count messages that were read and have
/// expired since as a gap.
const MAX_IDLE_TIME: Duration = Duration::from_secs(5);
/// Time for which a gap fails the health check.
const GAP_ALARM_TIME: Duration = Duration::from_secs(3_600);
/// A sequence that no shard ever reaches. Reading a source shard from this sequence returns only its list of writer
/// epochs, without any messages.
pub(crate) const BEYOND_TAIL: u64 = 1 << 62;
/// Interval at which a source that can gain shards is looked up again.
const GROWTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Identifies a source by its index in one revision of the destination stream's settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct SourceKey {
    stream: StreamId,
    revision: Revision,
    index: usize,
    /// An upgrade restarts the task, so that it registers its source by the rules of the new feature level.
    level: u32,
    is_local: bool,
}

#[derive(Debug, Default)]
struct Progress {
    /// Number of unread messages in each source shard.
    missing: BTreeMap<u32, u64>,
    processed_below: BTreeMap<u32, u64>,
    problem: String,
    skipped: u64,
    /// When messages were last skipped.
    last_gap: Option<Instant>,
    /// The settings of the source stream.
    source_spec: v1::StreamSpec,
}

/// A running task that reads one source.
struct SourceTask {
    stream: Arc<StreamView>,
    source: v1::StreamSource,
    /// The source is read in this cluster.
    is_local: bool,
    progress: Mutex<Progress>,
    ended: CancellationToken,
}

/// A writer epoch of a source shard that has not been read to its end. A writer epoch is the range of messages that one
/// cluster wrote between two failovers.
struct Epoch {
    epoch: pb::EpochStart,
    /// The key under which each destination shard stores how far it has copied this epoch.
    position_key: u64,
    /// The next source sequence that each destination shard expects.
    next: Vec<u64>,
}

/// Returns the sources of a stream that each have their own task. One task applies all filters of a mirror.
pub(crate) fn read_separately(stream: &StreamView) -> &[v1::StreamSource] {
    let sources = &stream.spec.sources[..];
    if stream.is_jetstream_mirror() {
        &sources[..1]
    } else {
        sources
    }
}

/// Returns whether a copy is incomplete without the messages below the floor of a stream with these settings. In a stream
/// that replaces messages, the copy has their replacements instead, unless a limit has deleted them.
fn loses_trimmed_messages(spec: &v1::StreamSpec) -> bool {
    let limits = spec.limits.unwrap_or_default();
    let has_limit = limits.max_messages.or(limits.max_bytes).or(limits.max_age_us).is_some();
    let keeps_last_values = spec.max_per_subject > 0 || spec.compact_after_us.is_some();
    !spec.replaces_messages() || (has_limit && !keeps_last_values)
}

impl SourceTask {
    /// Records that a source shard deleted messages before they were read. Ignores messages deleted before reading first
    /// started.
    fn record_gap(&self, shard: u32, next: &[u64], gap: Range<u64>, epochs: &Epochs) {
        let mut progress = self.progress.lock();
        let read = next.iter().copied().max().unwrap_or_default();
        let unread = gap.start.max(read)..gap.end;
        let count = unread.end.saturating_sub(unread.start) - epochs.unused_in(unread.clone());
        if count > 0 && (read > 0 || progress.missing.contains_key(&shard)) {
            if loses_trimmed_messages(&progress.source_spec) {
                progress.skipped += count;
                progress.last_gap = Some(Instant::now());
            }
            tracing::warn!(
                stream = self.stream.spec.name,
                source = self.source.stream,
                shard,
                from = unread.start,
                below = unread.end,
                "a source deleted messages that may not have been copied"
            );
        }
    }

    fn record_progress(&self, shard: u32, unread: Range<u64>, epochs: &Epochs, skipped: &[Skipped]) {
        let mut progress = self.progress.lock();
        progress.problem.clear();
        let missing = unread.end.saturating_sub(unread.start) - epochs.unused_in(unread.clone());
        progress.missing.insert(shard, missing);
        progress.processed_below.insert(shard, unread.start);
        progress.skipped += skipped.len() as u64;
        if let Some(first) = skipped.first() {
            progress.last_gap = Some(Instant::now());
            tracing::warn!(
                stream = self.stream.spec.name,
                source = self.source.stream,
                shard,
                sequence = first.sequence,
                count = skipped.len(),
                "skipped source messages that cannot be stored: {}",
                first.why
            );
        }
    }
}

/// The sources that this node is reading.
pub(super) struct Sources {
    local: Arc<LocalCluster>,
    links: Arc<LinkSet>,
    running: Mutex<BTreeMap<SourceKey, Arc<SourceTask>>>,
}

impl Sources {
    pub(super) fn new(local: Arc<LocalCluster>, links: Arc<LinkSet>) -> Self {
        Self {
            local,
            links,
            running: Mutex::default(),
        }
    }

    /// Reads the sources of every stream whose first shard this node leads, until cancelled.
    pub(super) async fn run(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        loop {
            let mut leadership = Leadership::current(&self.local);
            self.sync_source_tasks(self.wanted_sources(&mut leadership), &tasks, &token);
            tokio::select! {
                () = token.cancelled() => break,
                () = leadership.changed(&self.local) => {}
            }
        }
    }

    fn wanted_sources(&self, leadership: &mut Leadership) -> BTreeMap<SourceKey, (Arc<StreamView>, v1::StreamSource)> {
        let mut wanted = BTreeMap::new();
        for stream in self.local.control.view().streams_with_sources() {
            let is_written_here = stream.state == v1::StreamState::Active && stream.written_elsewhere().is_none();
            if !is_written_here
                || stream
                    .shards
                    .first()
                    .is_none_or(|first| !leadership.leads(&self.local, first))
            {
                continue;
            }
            for (place, source) in read_separately(&stream).iter().enumerate() {
                let key = SourceKey {
                    stream: stream.id,
                    revision: stream.revision,
                    index: place,
                    level: self.local.control.view().feature_level(),
                    is_local: !self.is_remote(source) || self.local.control.view().moved_together(&stream, source),
                };
                wanted.insert(key, (stream.clone(), source.clone()));
            }
        }
        wanted
    }

    fn sync_source_tasks(
        self: &Arc<Self>,
        wanted: BTreeMap<SourceKey, (Arc<StreamView>, v1::StreamSource)>,
        tasks: &Tasks,
        token: &CancellationToken,
    ) {
        let mut running = self.running.lock();
        running.retain(|key, task| {
            let stays = wanted.contains_key(key);
            if !stays {
                task.ended.cancel();
            }
            stays
        });
        for (key, (stream, source)) in wanted {
            running.entry(key).or_insert_with_key(|key| {
                let task = Arc::new(SourceTask {
                    stream,
                    source,
                    is_local: key.is_local,
                    progress: Mutex::default(),
                    ended: token.child_token(),
                });
                let name = format!("source {} of {}", task.source.stream, task.stream.spec.name);
                tasks.spawn(name, self.clone().read_source(task.clone()));
                task
            });
        }
    }

    async fn read_source(self: Arc<Self>, task: Arc<SourceTask>) {
        let failed = |problem| {
            tracing::debug!(
                stream = task.stream.spec.name,
                source = task.source.stream,
                problem,
                "reading a source was interrupted; retrying"
            );
            task.progress.lock().problem = problem;
        };
        // A source resumes promptly when an ack makes room, or when its owner regains the right.
        let is_paused = |result: &Result<(), SourceError>| {
            result.as_ref().is_err_and(SourceError::is_full) || self.check_owner(&task).is_err()
        };
        retry_until_cancelled(&self.links, &task.ended, is_paused, || self.read_all(&task), failed).await;
    }

    /// Fails if the owner of a task's source may no longer read it.
    fn check_owner(&self, task: &SourceTask) -> Result<(), Paused> {
        let (view, stream) = (self.local.control.view(), &task.stream);
        if stream.is_jetstream_mirror() {
            stream
                .spec
                .sources
                .iter()
                .try_for_each(|source| view.check_source_owner(stream, source))
        } else {
            view.check_source_owner(stream, &task.source)
        }
    }

    /// Reads all shards of a source until reading any of them fails.
    async fn read_all(&self, task: &SourceTask) -> Result<(), SourceError> {
        self.check_owner(task)?;
        let (id, spec) = self.find_stream(task, &task.source.stream).await?;
        let shards = spec.shards;
        if id == task.stream.id.to_string() {
            return Err(SourceError::OwnSource);
        }
        // Its copies may be discarded and made again.
        if is_unfinished(&spec) {
            return Err(SourceError::Unfinished);
        }
        if shards > 1 && task.stream.is_jetstream_mirror() {
            return Err(SourceError::SeveralShards);
        }
        task.progress.lock().source_spec = spec.clone();
        let keeps_times = Feature::Successors.is_active(self.local.control.view().feature_level());
        let pace = (keeps_times && is_unfinished(&task.stream.spec)).then(|| Pace::new(shards));
        tokio::select! {
            read = try_join_all((0..shards).map(|shard| self.read_shard(task, &id, shard, pace.as_ref()))) => read.map(drop),
            () = self.await_growth(task, shards), if spec.explicit_shards => Err(SourceError::NewShards),
        }
    }

    /// Completes when the source has another number of shards.
    async fn await_growth(&self, task: &SourceTask, shards: u32) {
        loop {
            tokio::time::sleep(GROWTH_CHECK_INTERVAL).await;
            if self
                .find_stream(task, &task.source.stream)
                .await
                .is_ok_and(|(_, now)| now.shards != shards)
            {
                return;
            }
        }
    }

    fn is_remote(&self, source: &v1::StreamSource) -> bool {
        !source.cluster.is_empty() && source.cluster != self.local.cluster_name
    }

    /// Returns the id and settings of a stream in the cluster of a task's source.
    async fn find_stream(&self, task: &SourceTask, name: &str) -> Result<(String, v1::StreamSpec), SourceError> {
        let (source, namespace) = (&task.source, &task.stream.spec.namespace);
        if !task.is_local {
            let found = self.links.describe(&source.cluster, namespace, name).await?;
            return Ok((found.stream_id, found.spec.unwrap_or_default()));
        }
        let found = self.local.broker.stream(namespace, name)?;
        Ok((found.id.to_string(), found.spec.clone()))
    }

    async fn open_source(&self, task: &SourceTask, id: &str, shard: u32, from: u64) -> Result<Feed, SourceError> {
        let source = &task.source;
        if !task.is_local {
            let request = pb::FollowRequest {
                stream_id: id.to_owned(),
                shard,
                from,
                gathers: true,
                ..pb::FollowRequest::default()
            };
            let feed = self.links.open_feed(&source.cluster, request).await?;
            return Ok(Feed::Remote(Box::new(Frames::of_source(feed))));
        }
        // Look up by id, because the name may now refer to another stream.
        let stream = self
            .local
            .active_stream(id)
            .await
            .map_err(|error| SourceError::Lookup(error.message))?;
        let access = self.local.broker.shard(&stream, shard)?;
        let ready = self
            .local
            .broker
            .replicas()
            .ready(&access, Consistency::Linearizable)
            .await?;
        let mut parts = self
            .local
            .broker
            .mirroring()
            .chunk_reader(&ready, Sequence::new(from.max(1)));
        parts.awaits_standby = true;
        Ok(Feed::Local(Box::new(parts), stream.removal.clone()))
    }

    /// Reads one source shard, one writer epoch at a time. A writer epoch is the range of messages that one cluster
    /// wrote between two failovers. Epochs are read separately because, after a forced failover, the same sequence can
    /// refer to different messages in different epochs.
    async fn read_shard(
        &self,
        task: &SourceTask,
        id: &str,
        shard: u32,
        pace: Option<&Pace>,
    ) -> Result<(), SourceError> {
        let accesses = self.local.broker.shards_of(&task.stream, &[])?;
        let (mut epochs, ancestor) = self.source_history(task, id, shard).await?;
        if let Some(ancestor) = ancestor {
            self.inherit_positions(task, id, shard, &accesses, (ancestor, &epochs))
                .await?;
        }
        loop {
            let mut unread = None;
            for epoch in epochs.starts() {
                let mark = position_key(id, shard, &task.source, epoch.mark);
                let family = self.family(task, id, shard, epoch.mark);
                let next = positions(&self.local.broker, &task.stream, &accesses, mark, &family).await?;
                let end = epochs.end(epoch.mark);
                if end.is_none_or(|end| next.iter().any(|next| *next < end)) {
                    unread = Some(Epoch {
                        epoch,
                        position_key: mark,
                        next,
                    });
                    break;
                }
            }
            // The newest epoch has no end, so at least one epoch is always unread.
            let epoch = unread.ok_or(SourceError::AmbiguousEpochs)?;
            self.await_standby(&task.stream, &accesses).await?;
            let (copied, receiver) = watch::channel(Copied::default());
            let is_held = self.is_held(task);
            epochs = tokio::select! {
                epochs = self.read_epoch(task, (id, shard), &accesses, epoch, &copied, pace) => epochs?,
                never = self.report_positions(task, (id, shard), receiver), if is_held => match never {},
            };
        }
    }

    /// Returns whether the source stream keeps its messages until the task reports them as copied.
    fn is_held(&self, task: &SourceTask) -> bool {
        Feature::SourceRetention.is_active(self.local.control.view().feature_level())
            && task.progress.lock().source_spec.is_queue()
    }

    /// Waits until the destination's standby has the stored messages. The positions include those of an earlier attempt whose
    /// confirmation failed, and must not be reported as progress before then.
    async fn await_standby(&self, stream: &StreamView, accesses: &[ShardAccess]) -> Result<(), SourceError> {
        if !stream.awaits_standby() {
            return Ok(());
        }
        let replicas = self.local.broker.replicas();
        for access in accesses {
            let access = replicas.ready(access, Consistency::Linearizable).await?;
            replicas.confirmed(&access, access.positions().tail).await?;
        }
        Ok(())
    }

    /// Returns the position keys of all the destination's sources that read the same stream as `task`.
    fn family(&self, task: &SourceTask, id: &str, shard: u32, epoch: u64) -> pb::SourceFamily {
        let name_of = |source: &v1::StreamSource| {
            let cluster = if self.is_remote(source) {
                source.cluster.as_str()
            } else {
                self.local.cluster_name.as_str()
            };
            format!("{cluster}:{}", source.stream)
        };
        let name = name_of(&task.source);
        let members = task.stream.spec.sources.iter().filter(|source| name_of(source) == name);
        pb::SourceFamily {
            id: xxh3_64(format!("{name} {id} {shard} {epoch}").as_bytes()).max(1),
            sources: members.map(|source| position_key(id, shard, source, epoch)).collect(),
        }
    }

    /// Returns a source shard's writer epochs, and its ancestor if the shard was restored.
    async fn source_history(
        &self,
        task: &SourceTask,
        id: &str,
        shard: u32,
    ) -> Result<(Epochs, Option<Ancestor>), SourceError> {
        let (epochs, stamps) = match self.open_source(task, id, shard, BEYOND_TAIL).await? {
            // `Feed::next` would wait for messages.
            Feed::Local(mut parts, _) => {
                let epochs = parts.next().await?.epochs;
                (epochs, parts.source_progress().0.to_vec())
            }
            Feed::Remote(mut frames) => {
                let frame = frames.next().await?;
                (Epochs::of(frame.epochs), frame.gathered)
            }
        };
        Ok((epochs, StreamId::parse(id).and_then(|id| Ancestor::find(id, &stamps))))
    }

    /// Copies the messages of one writer epoch until a failover ends that epoch. Returns the source's list of epochs at
    /// that time. Only an unfinished successor has a `pace`.
    async fn read_epoch(
        &self,
        task: &SourceTask,
        (id, shard): (&str, u32),
        accesses: &[ShardAccess],
        epoch: Epoch,
        copied: &watch::Sender<Copied>,
        pace: Option<&Pace>,
    ) -> Result<Epochs, SourceError> {
        let (stream, source) = (&*task.stream, &task.source);
        // A start sequence does not apply to the source's further shards.
        let is_added = shard >= task.progress.lock().source_spec.original_shards();
        let bounds = start::bounds(task, &self.local.cluster_name);
        let start = if is_added {
            0
        } else {
            start::start_sequence(&self.local.broker, task, accesses, id, &bounds).await?
        };
        let predecessor = pace.map(|_| (shard, epoch.epoch.mark));
        let selection = Selection::new(&stream.spec, source, (start, bounds.time_us), predecessor)?;
        let Epoch {
            epoch,
            position_key: mark,
            mut next,
        } = epoch;
        let mut at = next.iter().copied().min().unwrap_or_default().max(epoch.start);
        at = at.max(selection.start_sequence);
        // A start position is stored immediately, because its key names the source as only this cluster does.
        let has_start = selection.start_sequence > 0 || selection.start_time_us > 0;
        let own_tail = accesses.first().map_or(0, |access| access.positions().tail.get());
        let mut feed = self.open_source(task, id, shard, at).await?;
        let (is_held, mut stored_at) = (self.is_held(task), Instant::now());
        let mut postponed = None;
        let mut inherited = Inherited::default();
        loop {
            let mut part = match postponed.take() {
                Some(part) => part,
                None => feed.next().await?,
            };
            if let Some(pace) = pace {
                let admitted = pace.admit(shard, &part.batches, self.local.clock.now_us()).await;
                postponed = part.split_off(admitted);
            }
            self.check_owner(task)?;
            if !part.epochs.starts().iter().any(|other| other.mark == epoch.mark) {
                // A failover has discarded this epoch. The source's messages now belong to other epochs.
                return Ok(part.epochs);
            }
            if selection.is_mirror && part.tail < own_tail {
                return Err(SourceError::Diverged);
            }
            let end = part.epochs.end(epoch.mark);
            let is_of_epoch = |batch: &&pb::MirroredBatch| end.is_none_or(|end| batch.base < end);
            let floor = part.floor.min(end.unwrap_or(u64::MAX));
            let has_gap = floor > at;
            if has_gap {
                task.record_gap(shard, &next, at..floor, &part.epochs);
                at = floor;
            }
            let mut distributor = Distributor::new(stream, id.to_owned(), &selection, &next);
            for batch in part.batches.iter().take_while(is_of_epoch) {
                if !selection.is_mirror {
                    self.probe_origins(task, accesses, batch, &mut inherited).await?;
                }
                distributor.add(batch, part.floor, &inherited.copied)?;
                at = at.max(batch.base + u64::from(batch.record_count) - batch.rejected.len() as u64);
            }
            // A batch beyond the epoch's end also shows that the epoch is over, because the epoch's last messages may
            // have been deleted.
            let is_over = end.is_some_and(|end| at >= end || part.batches.iter().any(|batch| batch.base >= end));
            // The source deletes the messages below a reported position, so that position must be stored.
            let is_due = is_held || stored_at.elapsed() >= MAX_IDLE_TIME;
            if is_due {
                stored_at = Instant::now();
            }
            let (upto, idle_max) = match end {
                Some(end) if is_over => (end, 0),
                Some(_) | None if has_gap || is_due || (has_start && next.contains(&0)) => (at, 0),
                Some(_) | None => (at, MAX_IDLE_LAG),
            };
            let (gathered, skipped) = distributor.finish(upto, idle_max);
            let unstorable = if is_held { Unstorable::Stop } else { Unstorable::Skip };
            let skipped = skipped.into_iter().map(|message| unstorable.handle(message));
            let mut skipped = skipped.collect::<Result<Vec<_>, _>>()?;
            let broker = &self.local.broker;
            skipped.extend(store(broker, stream, accesses, mark, gathered, &mut next, unstorable).await?);
            task.record_progress(shard, upto..part.tail, &part.epochs, &skipped);
            copied.send_replace(Copied {
                next: upto,
                floor: part.floor,
                epoch_mark: epoch.mark,
            });
            if is_over {
                return Ok(part.epochs);
            }
        }
    }

    /// Returns the status of the sources that this node is reading.
    pub(super) fn status(&self) -> Vec<v1::GatheredSource> {
        let running = self.running.lock();
        let state = |task: &Arc<SourceTask>| {
            let is_retired = !is_unfinished(&task.stream.spec) && self.is_retired(task);
            let progress = task.progress.lock();
            // The backlog is unknown after an error.
            let missing =
                (!progress.missing.is_empty() && progress.problem.is_empty()).then(|| progress.missing.values().sum());
            let spec = &progress.source_spec;
            let may_be_queue = spec.is_queue() || spec.name.is_empty();
            let has_backlog = may_be_queue && !(is_retired && missing == Some(0));
            // This cluster may not know yet that a remote source has a successor.
            let has_remainder = (is_retired || !task.is_local) && (has_backlog || spec.allow_schedules);
            let problem = match missing {
                Some(0) if is_retired && spec.allow_schedules => SourceError::RetiredWithSchedules.to_string(),
                Some(0) if is_retired => SourceError::Retired.to_string(),
                Some(_) | None => progress.problem.clone(),
            };
            v1::GatheredSource {
                namespace: task.stream.spec.namespace.clone(),
                name: task.stream.spec.name.clone(),
                source: Some(task.source.clone()),
                missing,
                problem,
                has_remainder,
                skipped: progress.skipped,
                has_gap: progress.last_gap.is_some_and(|at| at.elapsed() < GAP_ALARM_TIME),
                processed_below: progress.processed_below.clone(),
            }
        };
        running.values().map(state).collect()
    }
}

/// Returns the key under which a destination shard stores how far it has copied one writer epoch of a source shard. A
/// different filter or subject transform has a different key.
pub fn position_key(id: &str, shard: u32, source: &v1::StreamSource, epoch: u64) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(id.as_bytes());
    hash.update(&shard.to_le_bytes());
    hash.update(&epoch.to_le_bytes());
    for text in [&source.filter, &source.subject] {
        hash.update(text.as_bytes());
        hash.update(&[0]);
    }
    hash.digest()
}
