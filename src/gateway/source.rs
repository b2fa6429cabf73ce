//! Adds the messages of other streams to those that have sources. The node that leads the first shard of such a stream reads
//! its sources. Each shard remembers how far each source was added to it, so that two nodes that do so at once are harmless.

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
use super::gather::{Distributor, Skipped};
use super::liveness::RemoteFeed;
use crate::base::Tasks;
use crate::broker::ShardAccess;
use crate::broker::copy::PartReader;
use crate::broker::lookup::Consistency;
use crate::control::operations::Links as _;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::transform::Transform;
use crate::model::{Revision, Sequence, StreamId};
use crate::wire::{internal as pb, v1};

/// How often a node looks which sources it has to read, unless something changes.
const LOOK: Duration = Duration::from_secs(1);
/// A shard is told that so many messages of a source were not for it.
const IDLE_MAX: u64 = 100_000;
/// A position behind every tail: reading from there tells the epochs.
const BEYOND: u64 = 1 << 62;

/// Which source, for which stream with which settings.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    stream: StreamId,
    revision: Revision,
    place: usize,
}

#[derive(Debug, Default)]
struct Progress {
    /// For each shard of the source: how many messages were not looked at yet.
    missing: BTreeMap<u32, u64>,
    problem: String,
    skipped: u64,
}

/// A source that is read here.
pub(super) struct Reading {
    stream: Arc<StreamView>,
    source: v1::StreamSource,
    progress: Mutex<Progress>,
    ended: CancellationToken,
}

/// The sources that this node reads.
pub(super) type Gathering = Mutex<BTreeMap<Key, Arc<Reading>>>;

/// An epoch of a source that was not read completely.
struct Epoch {
    epoch: pb::EpochStart,
    /// Under this number, the stream's shards remember how far it was added to them.
    mark: u64,
    /// For each of them: up to where.
    next: Vec<u64>,
}

/// A part of a source's shard.
struct Part {
    batches: Vec<pb::MirroredBatch>,
    epochs: Epochs,
    floor: u64,
    tail: u64,
}

/// Where the messages of a source's shard come from.
enum Feed {
    /// With a token that is cancelled when the stream is removed, or set aside.
    Here(PartReader, CancellationToken),
    There(RemoteFeed),
}

impl Feed {
    async fn next(&mut self) -> Result<Part, String> {
        match self {
            Feed::Here(parts, removal) => {
                let next = removal.run_until_cancelled(parts.next()).await;
                let part = next.ok_or("it was removed")?.map_err(|error| error.to_string())?;
                if part.batches.is_empty() {
                    let changed = tokio::time::timeout(LOOK, parts.changed());
                    let _ = removal.run_until_cancelled(changed).await.ok_or("it was removed")?;
                }
                Ok(Part {
                    batches: part.batches,
                    epochs: part.epochs,
                    floor: part.at.floor.get(),
                    tail: part.at.tail.get(),
                })
            }
            Feed::There(feed) => {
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

impl Reading {
    /// Logs that a shard of the source has removed messages before they were read; not those from before its first reading.
    fn note_gap(&self, shard: u32, next: &[u64], gap: Range<u64>) {
        let read = next.iter().copied().max().unwrap_or_default();
        let has_begun = read > 0 || self.progress.lock().missing.contains_key(&shard);
        if has_begun && gap.end > read {
            tracing::warn!(
                stream = self.stream.spec.name,
                source = self.source.stream,
                shard,
                from = gap.start.max(read),
                below = gap.end,
                "a source has removed messages that may not have been gathered"
            );
        }
    }

    fn note(&self, shard: u32, missing: u64, skipped: &[Skipped]) {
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
                "messages of a source cannot be added: {}",
                first.why
            );
        }
    }
}

impl Gateway {
    /// Reads the sources of the streams that are led here, until cancelled.
    pub async fn gather(self: Arc<Self>, tasks: Tasks, token: CancellationToken) {
        let mut changes = self.control.view().watch();
        let mut events = self.broker.groups().events();
        loop {
            changes.borrow_and_update();
            self.gather_those(self.to_gather(), &tasks, &token);
            tokio::select! {
                () = token.cancelled() => break,
                _ = changes.changed() => {}
                _ = events.recv() => {}
                () = tokio::time::sleep(LOOK) => {}
            }
        }
    }

    fn to_gather(&self) -> BTreeMap<Key, (Arc<StreamView>, v1::StreamSource)> {
        let mut wanted = BTreeMap::new();
        for stream in self.control.view().gathering() {
            let is_written_here = stream.state == v1::StreamState::Active && stream.written_elsewhere().is_none();
            let first = stream.shards.first().filter(|_| is_written_here);
            if first.is_none_or(|first| self.broker.led_here(first.shard).is_none()) {
                continue;
            }
            for (place, source) in stream.spec.sources.iter().enumerate() {
                let key = Key {
                    stream: stream.id,
                    revision: stream.revision,
                    place,
                };
                wanted.insert(key, (stream.clone(), source.clone()));
            }
        }
        wanted
    }

    fn gather_those(
        self: &Arc<Self>,
        wanted: BTreeMap<Key, (Arc<StreamView>, v1::StreamSource)>,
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
                let reading = Arc::new(Reading {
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

    async fn read_source(self: Arc<Self>, reading: Arc<Reading>) {
        let failed = |problem| {
            tracing::debug!(
                stream = reading.stream.spec.name,
                source = reading.source.stream,
                problem,
                "a source has stopped for now"
            );
            reading.progress.lock().problem = problem;
        };
        self.keep_trying(&reading.ended, || self.read_all(&reading), failed)
            .await;
    }

    /// Reads all shards of a source until something goes wrong with one.
    async fn read_all(&self, reading: &Reading) -> Result<(), String> {
        let (id, shards) = self.find_source(reading).await?;
        if id == reading.stream.id.to_string() {
            return Err("it is the stream itself".into());
        }
        try_join_all((0..shards).map(|shard| self.read_shard(reading, &id, shard)))
            .await
            .map(drop)
    }

    fn is_elsewhere(&self, source: &v1::StreamSource) -> bool {
        !source.cluster.is_empty() && source.cluster != self.cluster_name
    }

    /// The id of a source, and how many shards it has.
    async fn find_source(&self, reading: &Reading) -> Result<(String, u32), String> {
        let (source, namespace) = (&reading.source, &reading.stream.spec.namespace);
        if self.is_elsewhere(source) {
            let found = self.describe(&source.cluster, namespace, &source.stream).await?;
            return Ok((found.stream_id, found.spec.unwrap_or_default().shards));
        }
        let found = self
            .broker
            .stream(namespace, &source.stream)
            .map_err(|error| error.to_string())?;
        Ok((found.id.to_string(), found.spec.shards))
    }

    async fn open_source(&self, reading: &Reading, id: &str, shard: u32, from: u64) -> Result<Feed, String> {
        let source = &reading.source;
        if self.is_elsewhere(source) {
            let request = pb::FollowRequest {
                stream_id: id.to_owned(),
                shard,
                from,
                gathers: true,
                ..pb::FollowRequest::default()
            };
            return self.open_feed(&source.cluster, request).await.map(Feed::There);
        }
        // Not by its name, which another stream may have by now.
        let stream = self.stream_here(id).await.map_err(|refusal| refusal.message)?;
        let access = self.broker.shard(&stream, shard);
        let access = access.map_err(|error| error.to_string())?;
        let ready = self.broker.ready(&access, Consistency::Linearizable).await;
        let ready = ready.map_err(|error| error.to_string())?;
        let parts = self.broker.parts(&ready, Sequence::new(from.max(1)));
        Ok(Feed::Here(parts, stream.removal.clone()))
    }

    /// Reads one shard of a source, epoch by epoch. Where a cluster has gone on with the stream in the place of another one, the
    /// same sequences may stand for other messages.
    async fn read_shard(&self, reading: &Reading, id: &str, shard: u32) -> Result<(), String> {
        let accesses = self.broker.shards_of(&reading.stream, &[]);
        let accesses = accesses.map_err(|error| error.to_string())?;
        let mut epochs = self.source_epochs(reading, id, shard).await?;
        loop {
            let mut unread = None;
            for epoch in epochs.starts() {
                let mark = mark_of(id, shard, &reading.source, epoch.mark);
                let next = positions(&self.broker, &reading.stream, &accesses, mark).await?;
                let end = epochs.end(epoch.mark);
                if end.is_none_or(|end| next.iter().any(|next| *next < end)) {
                    unread = Some(Epoch { epoch, mark, next });
                    break;
                }
            }
            // The newest epoch has no end.
            let epoch = unread.ok_or("its epochs cannot be told apart")?;
            epochs = self.read_epoch(reading, (id, shard), &accesses, epoch).await?;
        }
    }

    async fn source_epochs(&self, reading: &Reading, id: &str, shard: u32) -> Result<Epochs, String> {
        let mut feed = self.open_source(reading, id, shard, BEYOND).await?;
        Ok(feed.next().await?.epochs)
    }

    /// Reads an epoch to its end. Returns the epochs as they are then.
    async fn read_epoch(
        &self,
        reading: &Reading,
        (id, shard): (&str, u32),
        accesses: &[ShardAccess],
        epoch: Epoch,
    ) -> Result<Epochs, String> {
        let (stream, source) = (&*reading.stream, &reading.source);
        let transform = Transform::new(&source.filter, &source.subject).map_err(|error| error.to_string())?;
        let Epoch { epoch, mark, mut next } = epoch;
        let mut at = next.iter().copied().min().unwrap_or_default().max(epoch.start);
        let mut feed = self.open_source(reading, id, shard, at).await?;
        loop {
            let part = feed.next().await?;
            if !part.epochs.starts().iter().any(|other| other.mark == epoch.mark) {
                // The source has gone on without it. What is there now belongs to other epochs.
                return Ok(part.epochs);
            }
            let end = part.epochs.end(epoch.mark);
            let is_of_epoch = |batch: &&pb::MirroredBatch| end.is_none_or(|end| batch.base < end);
            let floor = part.floor.min(end.unwrap_or(u64::MAX));
            let has_gap = floor > at;
            if has_gap {
                reading.note_gap(shard, &next, at..floor);
                at = floor;
            }
            let mut distributor = Distributor::new(stream, id.to_owned(), &transform, &next);
            for batch in part.batches.iter().take_while(is_of_epoch) {
                distributor.add(batch, part.floor)?;
                at = batch.base + u64::from(batch.record_count) - batch.rejected.len() as u64;
            }
            // What came after it may have been removed with its end.
            let is_over = end.is_some_and(|end| at >= end || part.batches.iter().any(|batch| batch.base >= end));
            let (upto, idle_max) = match end.filter(|_| is_over) {
                Some(end) => (end, 0),
                None if has_gap => (at, 0),
                None => (at, IDLE_MAX),
            };
            let (gathered, mut skipped) = distributor.finish(upto, idle_max);
            skipped.extend(store(&self.broker, stream, accesses, mark, gathered, &mut next).await?);
            reading.note(shard, part.tail.saturating_sub(upto), &skipped);
            if is_over {
                return Ok(part.epochs);
            }
        }
    }

    /// The state of the sources that this node reads.
    pub(super) fn gathered_here(&self) -> Vec<v1::GatheredSource> {
        let gathering = self.gathering.lock();
        let state = |reading: &Arc<Reading>| {
            let progress = reading.progress.lock();
            v1::GatheredSource {
                namespace: reading.stream.spec.namespace.clone(),
                name: reading.stream.spec.name.clone(),
                source: Some(reading.source.clone()),
                // After a failure, how much there is at the source is not known.
                missing: (!progress.missing.is_empty() && progress.problem.is_empty())
                    .then(|| progress.missing.values().sum()),
                problem: progress.problem.clone(),
                skipped: progress.skipped,
            }
        };
        gathering.values().map(state).collect()
    }
}

/// Under this number, a shard remembers how far an epoch of a source was added to it. With another filter, or other subjects, it is
/// another source.
fn mark_of(id: &str, shard: u32, source: &v1::StreamSource, epoch: u64) -> u64 {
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
