//! Copies messages from a stream's sources into the stream.
//!
//! The node that leads the stream's first shard reads the sources. Each destination shard stores its position in each
//! source and rejects batches that do not continue from it. Two nodes that read the same source concurrently therefore
//! cannot create duplicates.

pub(super) mod distributor;
mod store;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::Xxh3;

use self::store::{positions, store};
use super::Gateway;
use super::liveness::RemoteFeed;
use crate::base::Tasks;
use crate::broker::ShardAccess;
use crate::broker::mirror::ChunkReader;
use crate::broker::read::lookup::Consistency;
use crate::control::operations::Links as _;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::transform::Transform;
use crate::model::{Revision, Sequence, StreamId};
use crate::wire::{internal as pb, v1};
use distributor::{Distributor, Skipped};

/// Interval at which a node checks which sources it must read, in addition to reacting to changes.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// A destination shard's position is advanced with an empty batch after this many source messages that were not routed
/// to it.
const MAX_IDLE_LAG: u64 = 100_000;
/// A sequence beyond any tail. A feed that starts there returns only the source's epochs.
const BEYOND_TAIL: u64 = 1 << 62;

/// Identifies a source by its index in one revision of the destination stream's settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SourceKey {
    stream: StreamId,
    revision: Revision,
    index: usize,
}

#[derive(Debug, Default)]
struct Progress {
    /// Number of unread messages in each source shard.
    missing: BTreeMap<u32, u64>,
    problem: String,
    skipped: u64,
}

/// A running task that reads one source.
pub(super) struct SourceTask {
    stream: Arc<StreamView>,
    source: v1::StreamSource,
    progress: Mutex<Progress>,
    ended: CancellationToken,
}

/// The sources that this node is reading.
pub(super) type SourceTasks = Mutex<BTreeMap<SourceKey, Arc<SourceTask>>>;

/// A writer epoch of a source shard that has not been read to its end.
struct Epoch {
    epoch: pb::EpochStart,
    /// The key under which destination shards store their position in this epoch.
    position_key: u64,
    /// The next source sequence that each destination shard expects.
    next: Vec<u64>,
}

/// A chunk read from a source shard.
struct Part {
    batches: Vec<pb::MirroredBatch>,
    epochs: Epochs,
    floor: u64,
    tail: u64,
}

/// A reader of a local or remote source shard.
enum Feed {
    /// The token is cancelled when the source stream is removed or quarantined.
    Local(ChunkReader, CancellationToken),
    Remote(RemoteFeed),
}

impl Feed {
    async fn next(&mut self) -> Result<Part, String> {
        match self {
            Feed::Local(parts, removal) => {
                let next = removal.run_until_cancelled(parts.next()).await;
                let part = next
                    .ok_or("the source stream was removed")?
                    .map_err(|error| error.to_string())?;
                if part.batches.is_empty() {
                    let changed = tokio::time::timeout(SCAN_INTERVAL, parts.changed());
                    let _ = removal
                        .run_until_cancelled(changed)
                        .await
                        .ok_or("the source stream was removed")?;
                }
                Ok(Part {
                    batches: part.batches,
                    epochs: part.epochs,
                    floor: part.at.floor.get(),
                    tail: part.at.tail.get(),
                })
            }
            Feed::Remote(feed) => {
                let frame = feed.next().await.map_err(|error| error.to_string())?;
                Ok(Part {
                    batches: frame.batches,
                    epochs: Epochs::of(frame.epochs),
                    floor: frame.floor,
                    tail: frame.tail,
                })
            }
        }
    }
}

impl SourceTask {
    /// Logs that a source shard deleted messages before they were read. Ignores messages deleted before reading first
    /// started.
    fn log_gap(&self, shard: u32, next: &[u64], gap: Range<u64>) {
        let read = next.iter().copied().max().unwrap_or_default();
        let has_begun = read > 0 || self.progress.lock().missing.contains_key(&shard);
        if has_begun && gap.end > read {
            tracing::warn!(
                stream = self.stream.spec.name,
                source = self.source.stream,
                shard,
                from = gap.start.max(read),
                below = gap.end,
                "a source deleted messages that may not have been copied"
            );
        }
    }

    fn record_progress(&self, shard: u32, missing: u64, skipped: &[Skipped]) {
        let mut progress = self.progress.lock();
        progress.problem.clear();
        progress.missing.insert(shard, missing);
        progress.skipped += skipped.len() as u64;
        if let Some(first) = skipped.first() {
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

impl Gateway {
    /// Reads the sources of every stream whose first shard this node leads, until cancelled.
    pub async fn run_sources(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut changes = self.control.view().watch();
        let mut events = self.broker.groups().events();
        loop {
            changes.borrow_and_update();
            self.gather_those(self.to_gather(), &tasks, &token);
            tokio::select! {
                () = token.cancelled() => break,
                _ = changes.changed() => {}
                _ = events.recv() => {}
                () = tokio::time::sleep(SCAN_INTERVAL) => {}
            }
        }
    }

    fn wanted_sources(&self) -> BTreeMap<SourceKey, (Arc<StreamView>, v1::StreamSource)> {
        let mut wanted = BTreeMap::new();
        for stream in self.control.view().gathering() {
            let is_written_here = stream.state == v1::StreamState::Active && stream.written_elsewhere().is_none();
            let first = stream.shards.first().filter(|_| is_written_here);
            if first.is_none_or(|first| self.broker.led_here(first.shard).is_none()) {
                continue;
            }
            for (place, source) in stream.spec.sources.iter().enumerate() {
                let key = SourceKey {
                    stream: stream.id,
                    revision: stream.revision,
                    index: place,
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
        let mut gathering = self.gathering.lock();
        gathering.retain(|key, reading| {
            let stays = wanted.contains_key(key);
            if !stays {
                reading.ended.cancel();
            }
            stays
        });
        for (key, (stream, source)) in wanted {
            gathering.entry(key).or_insert_with(|| {
                let reading = Arc::new(SourceTask {
                    stream,
                    source,
                    progress: Mutex::default(),
                    ended: token.child_token(),
                });
                let name = format!("source {} of {}", reading.source.stream, reading.stream.spec.name);
                tasks.spawn(name, self.clone().read_source(reading.clone()));
                reading
            });
        }
    }

    async fn read_source(self: Arc<Self>, reading: Arc<SourceTask>) {
        let failed = |problem| {
            tracing::debug!(
                stream = reading.stream.spec.name,
                source = reading.source.stream,
                problem,
                "reading a source was interrupted; retrying"
            );
            reading.progress.lock().problem = problem;
        };
        self.keep_trying(&reading.ended, || self.read_all(&reading), failed)
            .await;
    }

    /// Reads all shards of a source until one fails.
    async fn read_all(&self, reading: &SourceTask) -> Result<(), String> {
        let (id, shards) = self.find_source(reading).await?;
        if id == reading.stream.id.to_string() {
            return Err("a stream cannot be its own source".into());
        }
        try_join_all((0..shards).map(|shard| self.read_shard(reading, &id, shard)))
            .await
            .map(drop)
    }

    fn is_remote(&self, source: &v1::StreamSource) -> bool {
        !source.cluster.is_empty() && source.cluster != self.cluster_name
    }

    /// Returns a source's stream id and shard count.
    async fn find_source(&self, reading: &SourceTask) -> Result<(String, u32), String> {
        let (source, namespace) = (&reading.source, &reading.stream.spec.namespace);
        if self.is_remote(source) {
            let found = self.describe(&source.cluster, namespace, &source.stream).await?;
            return Ok((found.stream_id, found.spec.unwrap_or_default().shards));
        }
        let found = self
            .broker
            .stream(namespace, &source.stream)
            .map_err(|error| error.to_string())?;
        Ok((found.id.to_string(), found.spec.shards))
    }

    async fn open_source(&self, reading: &SourceTask, id: &str, shard: u32, from: u64) -> Result<Feed, String> {
        let source = &reading.source;
        if self.is_remote(source) {
            let request = pb::FollowRequest {
                stream_id: id.to_owned(),
                shard,
                from,
                gathers: true,
                ..pb::FollowRequest::default()
            };
            return self.open_feed(&source.cluster, request).await.map(Feed::Remote);
        }
        // Look up by id, because the name may now refer to another stream.
        let stream = self.active_stream(id).await.map_err(|refusal| refusal.message)?;
        let access = self.broker.shard(&stream, shard);
        let access = access.map_err(|error| error.to_string())?;
        let ready = self.broker.ready(&access, Consistency::Linearizable).await;
        let ready = ready.map_err(|error| error.to_string())?;
        let parts = self.broker.parts(&ready, Sequence::new(from.max(1)));
        Ok(Feed::Local(parts, stream.removal.clone()))
    }

    /// Reads one source shard, one writer epoch at a time. After a forced failover, the same sequence can refer to
    /// different messages in different epochs.
    async fn read_shard(&self, reading: &SourceTask, id: &str, shard: u32) -> Result<(), String> {
        let accesses = self.broker.shards_of(&reading.stream, &[]);
        let accesses = accesses.map_err(|error| error.to_string())?;
        let mut epochs = self.source_epochs(reading, id, shard).await?;
        loop {
            let mut unread = None;
            for epoch in epochs.starts() {
                let mark = position_key(id, shard, &reading.source, epoch.mark);
                let next = positions(&self.broker, &reading.stream, &accesses, mark).await?;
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
            // The newest epoch has no end, so there is always an unread one.
            let epoch = unread.ok_or("cannot distinguish the source's writer epochs")?;
            epochs = self.read_epoch(reading, (id, shard), &accesses, epoch).await?;
        }
    }

    async fn source_epochs(&self, reading: &SourceTask, id: &str, shard: u32) -> Result<Epochs, String> {
        let mut feed = self.open_source(reading, id, shard, BEYOND_TAIL).await?;
        Ok(feed.next().await?.epochs)
    }

    /// Reads an epoch to its end, and returns the source's epochs at that time.
    async fn read_epoch(
        &self,
        reading: &SourceTask,
        (id, shard): (&str, u32),
        accesses: &[ShardAccess],
        epoch: Epoch,
    ) -> Result<Epochs, String> {
        let (stream, source) = (&*reading.stream, &reading.source);
        let transform = Transform::new(&source.filter, &source.subject).map_err(|error| error.to_string())?;
        let Epoch {
            epoch,
            position_key: mark,
            mut next,
        } = epoch;
        let mut at = next.iter().copied().min().unwrap_or_default().max(epoch.start);
        let mut feed = self.open_source(reading, id, shard, at).await?;
        loop {
            let part = feed.next().await?;
            if !part.epochs.starts().iter().any(|other| other.mark == epoch.mark) {
                // A failover has discarded this epoch. The source's messages now belong to other epochs.
                return Ok(part.epochs);
            }
            let end = part.epochs.end(epoch.mark);
            let is_of_epoch = |batch: &&pb::MirroredBatch| end.is_none_or(|end| batch.base < end);
            let floor = part.floor.min(end.unwrap_or(u64::MAX));
            let has_gap = floor > at;
            if has_gap {
                reading.log_gap(shard, &next, at..floor);
                at = floor;
            }
            let mut distributor = Distributor::new(stream, id.to_owned(), &transform, &next);
            for batch in part.batches.iter().take_while(is_of_epoch) {
                distributor.add(batch, part.floor)?;
                at = batch.base + u64::from(batch.record_count) - batch.rejected.len() as u64;
            }
            // The epoch's last messages may have been deleted, so a batch beyond its end also ends it.
            let is_over = end.is_some_and(|end| at >= end || part.batches.iter().any(|batch| batch.base >= end));
            let (upto, idle_max) = match end.filter(|_| is_over) {
                Some(end) => (end, 0),
                None if has_gap => (at, 0),
                None => (at, MAX_IDLE_LAG),
            };
            let (gathered, mut skipped) = distributor.finish(upto, idle_max);
            skipped.extend(store(&self.broker, stream, accesses, mark, gathered, &mut next).await?);
            reading.record_progress(shard, part.tail.saturating_sub(upto), &skipped);
            if is_over {
                return Ok(part.epochs);
            }
        }
    }

    /// Returns the status of the sources that this node is reading.
    pub(super) fn source_status(&self) -> Vec<v1::GatheredSource> {
        let gathering = self.sources.lock();
        let state = |reading: &Arc<SourceTask>| {
            let progress = reading.progress.lock();
            v1::GatheredSource {
                namespace: reading.stream.spec.namespace.clone(),
                name: reading.stream.spec.name.clone(),
                source: Some(reading.source.clone()),
                // The backlog is unknown after an error.
                missing: (!progress.missing.is_empty() && progress.problem.is_empty())
                    .then(|| progress.missing.values().sum()),
                problem: progress.problem.clone(),
                skipped: progress.skipped,
            }
        };
        gathering.values().map(state).collect()
    }
}

/// Returns the key under which a destination shard stores its position in one epoch of a source shard. A different
/// filter or subject transform counts as a different source.
fn position_key(id: &str, shard: u32, source: &v1::StreamSource, epoch: u64) -> u64 {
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
