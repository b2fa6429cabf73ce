//! Offloads the batches that exceed a local limit, in the shards that this node leads.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use tokio::sync::OwnedSemaphorePermit;

use super::health::Activity;
use super::{Tier, object_key};
use crate::base::blocking::run_blocking;
use crate::control::view::StreamView;
use crate::error::ReadError;
use crate::machine::{GroupOutcome, UpdateOutcome};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::{Group, ShardHandle};
use crate::read::reader::{FILL_BYTES, damaged, storage};
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::wire::outline::{SEGMENT_BYTES, Segment, SegmentBuilder};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// An age limit is checked this many times per its duration, and at least once in this many passes.
const AGE_CHECKS: u64 = 100;
/// Maximum time for which messages beyond the age limit wait for a full segment.
const LINGER_MAX_US: u64 = 600_000_000;
/// Maximum number of segments that a node holds in memory.
pub(super) const SEGMENTS_MAX: usize = 4;
/// A shard yields to the others after this many segments.
const TURN_SEGMENTS: usize = 16;

/// A segment, with the permit to hold it in memory.
type Built = (Segment, OwnedSemaphorePermit);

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
    losses: u64,
}

impl Due {
    fn read(state: &StateDb, shard: ShardId, stream: &StreamView, now_us: u64) -> Result<Self, ReadError> {
        let (_, record) = state
            .shard_record(shard)
            .map_err(storage)?
            .ok_or(ReadError::ReplicaUnavailable)?;
        let record = pb::ShardRecord::decode(record).map_err(damaged)?;
        let offloaded = record.offloaded.unwrap_or_default();
        let (next, tail) = (
            Sequence::new(record.floor.max(offloaded.end)),
            Sequence::new(record.tail),
        );
        let local = if next < tail {
            record.bytes.saturating_sub(offloaded.bytes)
        } else {
            0
        };
        let older_than = |age_us: Option<u64>| {
            let Some(age_us) = age_us.filter(|_| next < tail) else {
                return Ok(next);
            };
            let first = state.first_batch_at_time(shard, TimeUs::new(now_us.saturating_sub(age_us)));
            first
                .map(|first| first.map_or(tail, |batch| batch.base).clamp(next, tail))
                .map_err(storage)
        };
        let (age_us, limit) = (stream.spec.local_age_us, stream.spec.local_bytes.unwrap_or(u64::MAX));
        let (aged, excess) = (older_than(age_us)?, local.saturating_sub(limit));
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
            losses,
        })
    }

    /// Builds the next segment, and returns it with the rest of the due messages. Blocks on the disk.
    fn take_segment(mut self, state: &StateDb) -> Result<Option<(Segment, Self)>, ReadError> {
        let (mut builder, mut batches) = (SegmentBuilder::default(), Vec::new().into_iter());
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
            let is_partly_trimmed = batch.base < std::mem::replace(&mut self.next, batch.end());
            self.excess = self.excess.saturating_sub(builder.push(batch).map_err(damaged)?);
            if is_partly_trimmed {
                // This frame will stay local.
                builder.end_frame().map_err(damaged)?;
            }
        }
        Ok(builder.finish().map_err(damaged)?.map(|segment| (segment, self)))
    }
}

impl Tier {
    pub(super) async fn run_uploads(&self) {
        let (mut is_behind, mut has_failed) = (false, false);
        for pass in 0_u64.. {
            let (mut running, mut results) = (FuturesUnordered::new(), Vec::new());
            for (shard, stream, _) in self.shards().iter() {
                let Some(handle) = self.broker.groups.directory().get(*shard) else {
                    continue;
                };
                let (at, spec) = (handle.positions(), &stream.spec);
                let is_too_large = spec.local_bytes.is_some_and(|limit| at.local_bytes() > limit);
                let may_be_due = !at.closed && (is_too_large || spec.local_age_us.is_some());
                let Some((_, group)) = self.led(*shard).filter(|_| may_be_due) else {
                    handle.set_waiting_bytes(0);
                    continue;
                };
                let passes =
                    (spec.local_age_us() / AGE_CHECKS / CHECK_INTERVAL.as_micros() as u64).clamp(1, AGE_CHECKS);
                let has_backlog = handle.waiting_bytes() >= SEGMENT_BYTES as u64;
                if is_too_large || has_backlog || has_failed || (pass + shard.get()).is_multiple_of(passes) {
                    let may_upload = !results.iter().any(|result| matches!(result, Err(ReadError::Tier(_))));
                    running.push(self.offload(handle, group, stream.clone(), may_upload).boxed());
                }
                if running.len() == SEGMENTS_MAX {
                    results.extend(running.next().await);
                }
            }
            results.extend(running.collect::<Vec<_>>().await);
            let mut failure = None;
            for result in results {
                match result {
                    Ok(has_more) => is_behind |= has_more,
                    Err(ReadError::Tier(error)) => failure = Some(error),
                    Err(error) => tracing::debug!(%error, "cannot offload messages; will retry"),
                }
            }
            has_failed = failure.is_some();
            self.report(Activity::Upload, failure);
            if !std::mem::take(&mut is_behind) {
                tokio::time::sleep(CHECK_INTERVAL).await;
            }
        }
    }

    /// Gives a shard its turn. Returns whether it has made progress, and has more to offload.
    async fn offload(
        &self,
        shard: Arc<ShardHandle>,
        group: Group,
        stream: Arc<StreamView>,
        may_upload: bool,
    ) -> Result<bool, ReadError> {
        let due = self.due(&shard, stream.clone()).await?;
        if !due.is_ready || !may_upload {
            return Ok(false);
        }
        self.check_owners().await?;
        let segments = stream::try_unfold(due, |due| self.build(&group, due).boxed());
        let uploads = segments
            .take(TURN_SEGMENTS)
            .map_ok(|built| self.upload(due, built).boxed());
        let mut commands = uploads.try_buffered(SEGMENTS_MAX).boxed();
        while let Some(command) = commands.try_next().await? {
            // The object of a rejected or unconfirmed command is left to the sweep.
            if self.propose(&group, pb::group_command::Op::Offload(command)).await?
                != GroupOutcome::Updated(UpdateOutcome::Applied)
            {
                tracing::debug!(shard = %due.shard, "a segment was not adopted");
            }
        }
        let rest = self.due(&shard, stream).await?;
        Ok(rest.next > due.next && rest.bytes >= SEGMENT_BYTES as u64)
    }

    async fn due(&self, shard: &ShardHandle, stream: Arc<StreamView>) -> Result<Due, ReadError> {
        let (state, id, now_us) = (
            self.broker.groups.state().clone(),
            shard.shard,
            self.broker.clock.now_us(),
        );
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
        let state = self.broker.groups.state().clone();
        // Compression takes long enough to look like a stalled read, so it does not count as one.
        let build = run_blocking(move || due.take_segment(&state));
        let built = self
            .broker
            .groups
            .await_disk(group.id, build)
            .await?
            .map_err(damaged)??;
        Ok(built.map(|(segment, rest)| ((segment, permit), rest)))
    }

    async fn upload(&self, due: Due, (segment, _permit): Built) -> Result<pb::Offload, ReadError> {
        let store = self.frames.store()?;
        store
            .write_verified(&object_key(due.shard, &segment.name), segment.content)
            .await?;
        // If a directory was unmounted in the meantime, the object is on this node's own disk.
        store.owners().await?;
        Ok(pb::Offload {
            shard_id: due.shard.get(),
            outlines: segment.outlines,
            losses: due.losses,
        })
    }
}
