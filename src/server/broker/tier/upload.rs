//! Offloads the batches that exceed a local limit, in the shards that this node leads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use mainstem_protocol::wire::topics::imported_end;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::health::Activity;
use super::{Tier, TierError, shard_record};
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::{Group, ShardHandle};
use crate::read::reader::{FILL_BYTES, damaged, storage};
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::wire::outline::{SEGMENT_BYTES, Segment, SegmentBuilder, object_key};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An age limit is checked this many times per its duration.
const AGE_CHECKS: u64 = 100;
const AGE_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The delay after a failed turn doubles up to this limit, because each attempt can leave an unused object.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
/// Maximum number of shards that have a turn concurrently.
const TURNS_MAX: usize = 16;
/// Maximum time for which messages beyond the age limit wait for a full segment.
const LINGER_MAX_US: u64 = 600_000_000;
/// Maximum number of segments that a node holds in memory.
pub(super) const SEGMENTS_MAX: usize = 6;
/// A shard yields to the others after this many segments.
const TURN_SEGMENTS: usize = 64;
/// Maximum number of a shard's commands that are proposed but not applied.
const PROPOSALS_MAX: usize = 8;

/// A segment, with the permit to hold it in memory.
type Built = (Segment, OwnedSemaphorePermit);

/// The state of a shard's turns at offloading.
#[derive(Default)]
struct Turn {
    /// Whether a turn is queued or running.
    is_active: bool,
    ended: Option<Instant>,
    /// Zero unless the last turn has failed.
    delay: Duration,
    error: Option<TierError>,
}

impl Turn {
    /// Records the result of a turn, and returns whether the next one follows immediately.
    fn finish(&mut self, result: Result<bool, ReadError>) -> bool {
        let delay = (self.delay * 2).clamp(CHECK_INTERVAL, RETRY_DELAY_MAX);
        *self = Self {
            ended: Some(Instant::now()),
            delay,
            ..Self::default()
        };
        match result {
            Ok(has_more) => (self.is_active, self.delay) = (has_more, Duration::ZERO),
            Err(ReadError::Tier(error)) => self.error = Some(error),
            Err(error) => tracing::debug!(%error, "cannot offload messages; will retry"),
        }
        self.is_active
    }
}

/// The messages that are due to be offloaded.
#[derive(Debug, Clone, Copy)]
struct Due {
    shard: ShardId,
    next: Sequence,
    /// The messages below this sequence exceed the age limit.
    aged: Sequence,
    /// The number of bytes that exceed the size limit.
    excess: u64,
    /// An estimate of all due bytes.
    bytes: u64,
    /// Whether the messages should not wait for more.
    is_ready: bool,
    /// Whether retention has trimmed all offloaded messages, so that the next segment need not continue the last one.
    is_discontinuous: bool,
    losses: u64,
    generation: u64,
}

impl Due {
    fn read(state: &StateDb, shard: ShardId, stream: &StreamView, now_us: u64) -> Result<Self, ReadError> {
        let record = shard_record(state, shard)?;
        let offloaded = record.offloaded.unwrap_or_default();
        let next = Sequence::new(record.floor.max(offloaded.end));
        let tail = Sequence::new(record.tail);
        let local = if next < tail {
            record.bytes.saturating_sub(offloaded.bytes)
        } else {
            0
        };
        // An import from Kafka restarts the ages of its records, which must not keep a topic's history on the disks.
        let place = stream.shards.iter().find(|place| place.shard == shard);
        let imported = Sequence::new(place.map_or(0, |place| imported_end(&stream.spec, place.index)) + 1);
        let older_than = |age_us: Option<u64>| {
            let (Some(age_us), true) = (age_us, next < tail) else {
                return Ok(next);
            };
            let first = state.first_batch_at_time(shard, TimeUs::new(now_us.saturating_sub(age_us)));
            first
                .map(|first| first.map_or(tail, |batch| batch.base).max(imported).clamp(next, tail))
                .map_err(storage)
        };
        let age_us = stream.spec.local_age_us;
        let limit = stream.spec.local_bytes.unwrap_or(u64::MAX);
        let aged = older_than(age_us)?;
        let excess = local.saturating_sub(limit);
        let bytes = excess.max((local as f64 * aged.since(next) as f64 / tail.since(next).max(1) as f64) as u64);
        let is_overdue = aged > next && older_than(age_us.map(|us| us.saturating_add(us.min(LINGER_MAX_US))))? > next;
        let is_ready = bytes >= SEGMENT_BYTES as u64 || excess >= limit.max(1) || is_overdue;
        let losses = record.resync.unwrap_or_default().losses;
        Ok(Self {
            shard,
            next,
            aged,
            excess,
            bytes,
            is_ready,
            is_discontinuous: record.floor > offloaded.end,
            losses,
            generation: offloaded.upload_generation,
        })
    }

    /// Builds the next segment, and returns it with the rest of the due messages. Blocks on the disk.
    fn take_segment(mut self, state: &StateDb) -> Result<Option<(Segment, Self)>, ReadError> {
        let mut builder = SegmentBuilder::new(self.generation);
        let mut batches = Vec::new().into_iter();
        let record = shard_record(state, self.shard)?;
        let has_holes = record.messages < record.tail - record.floor;
        while !builder.is_full() && (self.next < self.aged || self.excess > 0) {
            if batches.as_slice().is_empty() {
                batches = state
                    .read_batches(self.shard, self.next, FILL_BYTES)
                    .map_err(storage)?
                    .into_iter();
            }
            // After a gap, retention has overtaken the upload.
            let Some(batch) = batches.next().filter(|batch| batch.base <= self.next) else {
                break;
            };
            let holes = if has_holes {
                state.deleted_offsets(self.shard, batch.base).map_err(damaged)?
            } else {
                Some(Vec::new())
            };
            let Some(holes) = holes else { break };
            let floor = std::mem::replace(&mut self.next, batch.end());
            let is_partly_trimmed = batch.base < floor;
            let bytes = builder.push(batch, holes, floor).map_err(damaged)?;
            self.excess = self.excess.saturating_sub(bytes);
            if is_partly_trimmed {
                // This frame will stay local.
                builder.end_frame().map_err(damaged)?;
            }
        }
        Ok(builder.finish().map_err(damaged)?.map(|segment| (segment, self)))
    }
}

impl Tier {
    /// Schedules each shard separately, so that a hung request delays no other shard.
    pub(super) async fn run_uploads(&self) {
        let mut turns = BTreeMap::<ShardId, Turn>::new();
        let mut running = FuturesUnordered::new();
        let mut queue = VecDeque::new();
        let mut tick = tokio::time::interval(CHECK_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = tick.tick() => {
                    let shards = self.shards();
                    turns.retain(|shard, turn| turn.is_active || shards.binary_search_by_key(shard, |(id, ..)| *id).is_ok());
                    for (shard, stream, _) in shards.iter() {
                        let turn = turns.entry(*shard).or_default();
                        if self.is_due(*shard, stream, turn) && !std::mem::replace(&mut turn.is_active, true) {
                            queue.push_back(*shard);
                        }
                    }
                    self.report(Activity::Upload, turns.values().find_map(|turn| turn.error.clone()));
                }
                Some((shard, result)) = running.next() => {
                    if turns.entry(shard).or_default().finish(result) {
                        queue.push_back(shard);
                    }
                }
            }
            while running.len() < TURNS_MAX
                && let Some(shard) = queue.pop_front()
            {
                running.push(self.offload(shard).map(move |result| (shard, result)).boxed());
            }
        }
    }

    /// Returns whether a shard needs a turn, and updates its waiting bytes as far as that needs no disk read.
    fn is_due(&self, shard: ShardId, stream: &StreamView, turn: &mut Turn) -> bool {
        let led = self.led(shard);
        let spec = &stream.spec;
        let excess = |handle: &ShardHandle| {
            handle
                .positions()
                .local_bytes()
                .saturating_sub(spec.local_bytes.unwrap_or(u64::MAX))
        };
        let Some((handle, _)) =
            led.filter(|(handle, _)| !handle.positions().closed && (excess(handle) > 0 || spec.local_age_us.is_some()))
        else {
            self.broker
                .groups
                .directory()
                .get(shard)
                .inspect(|handle| handle.set_waiting_bytes(0));
            turn.error = None;
            return false;
        };
        let excess = excess(&handle);
        handle.set_waiting_bytes(handle.waiting_bytes().max(excess));
        let interval = if excess > 0 || !turn.delay.is_zero() {
            turn.delay
        } else {
            Duration::from_micros(spec.local_age_us() / AGE_CHECKS).min(AGE_INTERVAL_MAX)
        };
        turn.ended.is_none_or(|ended| ended.elapsed() >= interval)
    }

    /// Gives a shard its turn. Returns whether it has made progress, and has more to offload.
    async fn offload(&self, shard: ShardId) -> Result<bool, ReadError> {
        let _uploading = self.uploads.read().await;
        let Some(((shard, group), stream)) = self.led(shard).zip(self.broker.view.stream_of(shard)) else {
            return Ok(false);
        };
        let due = self.due(&shard, stream.clone()).await?;
        if !due.is_ready {
            return Ok(false);
        }
        self.check_owners().await?;
        // Without a current floor, a recovery would take the trimmed messages for lost.
        let floor = if due.is_discontinuous { due.next.get() } else { 0 };
        self.describe(due.shard, &stream, floor).await?;
        // The turn ends early if other work is waiting for the current uploads.
        let is_awaited = || self.uploads.try_read().is_err();
        let segments = stream::try_unfold(due, |due| self.build(&group, due).boxed());
        let uploads = segments
            .take_while(move |_| std::future::ready(!is_awaited()))
            .take(TURN_SEGMENTS)
            .map_ok(|built| self.upload(due, built).boxed());
        // One segment is left for the other shards.
        let commands = uploads.try_buffered(SEGMENTS_MAX - 1).boxed();
        // The uploads continue while a command waits behind publishes. The commands are proposed in order.
        let proposals = commands.map_ok(|command| self.adopt(&group, pb::group_command::Op::Offload(command)).boxed());
        let mut outcomes = proposals.try_buffered(PROPOSALS_MAX).boxed();
        while let Some(is_adopted) = outcomes.try_next().await? {
            // The object of a rejected or unconfirmed command is left to the sweep.
            if !is_adopted {
                tracing::debug!(shard = %due.shard, "a segment was not adopted");
            }
        }
        let rest = self.due(&shard, stream).await?;
        Ok(rest.next > due.next && rest.bytes >= SEGMENT_BYTES as u64)
    }

    async fn due(&self, shard: &ShardHandle, stream: Arc<StreamView>) -> Result<Due, ReadError> {
        let state = self.broker.groups.state().clone();
        let id = shard.shard;
        let now_us = self.broker.clock.now_us();
        let due = self
            .broker
            .groups
            .read_disk(shard.group(), move || Due::read(&state, id, &stream, now_us))
            .await??;
        shard.set_waiting_bytes(due.bytes);
        Ok(due)
    }

    async fn build(&self, group: &Group, due: Due) -> Result<Option<(Built, Due)>, ReadError> {
        let permit = self
            .segments
            .clone()
            .acquire_owned()
            .await
            .map_err(|_| ReadError::Stopping)?;
        let built = self.scan(group, move |state| due.take_segment(state)).await?;
        Ok(built.map(|(segment, rest)| ((segment, permit), rest)))
    }

    async fn upload(&self, due: Due, (segment, _permit): Built) -> Result<pb::Offload, ReadError> {
        self.store_segment(due.shard, &segment).await?;
        Ok(pb::Offload {
            shard_id: due.shard.get(),
            outlines: segment.outlines,
            losses: due.losses,
            generation: due.generation,
            adopts_head: true,
        })
    }

    /// Writes a segment to the tier, and during a move also to its next location. The caller must hold `uploads`.
    pub(super) async fn store_segment(&self, shard: ShardId, segment: &Segment) -> Result<(), TierError> {
        let cluster = self.cluster();
        let settings = cluster.tier.unwrap_or_default();
        self.frames.store()?;
        for location in [settings.location, settings.next_location] {
            if !location.is_empty() {
                let store = self.frames.open(&location, &cluster.cluster_id)?;
                store
                    .write_verified(&object_key(shard, &segment.name), segment.content.clone())
                    .await?;
                // If a directory was unmounted in the meantime, the object is on this node's own disk.
                store.owners().await?;
            }
        }
        // The size is unknown until the first sweep.
        if let Some((handle, _)) = self.led(shard).filter(|(handle, _)| handle.stored_bytes() > 0) {
            handle.set_stored_bytes(handle.stored_bytes() + segment.content.len() as u64);
        }
        Ok(())
    }
}
