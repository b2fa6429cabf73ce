//! Pipelines a mirror's Raft log entries. With only one entry in flight at a time, a mirror would fall behind a busy
//! origin.
//!
//! An update from the origin (a frame) is pipelined only if it does nothing but append messages. The shard rejects an
//! entry that does not start at its next sequence, so after any failure the same frames can safely be stored again one
//! at a time.

use std::collections::VecDeque;

use tokio::sync::{Semaphore, SemaphorePermit};

use super::ENTRY_BYTES;
use super::entries::{Entries, trim_of};
use super::error::MirrorError;
use super::store::ShardWriter;
use crate::broker::error::PublishError;
use crate::broker::mirror::PendingMirror;
use crate::machine::MirrorOutcome;
use crate::wire::internal as pb;

/// Maximum number of Raft log entries in flight per mirrored shard.
const IN_FLIGHT_MAX: usize = 8;
/// Maximum number of mirrored Raft log entries in flight per node, not counting the first entry of each shard.
pub const NODE_IN_FLIGHT_MAX: usize = 64;

/// The Raft log entries of one mirrored shard that are proposed and not yet applied.
pub(super) struct Pipeline<'a> {
    writer: ShardWriter<'a>,
    permits: &'a Semaphore,
    in_flight: VecDeque<(PendingMirror, pb::FollowFrame, Option<SemaphorePermit<'a>>)>,
}

impl<'a> Pipeline<'a> {
    pub fn new(writer: ShardWriter<'a>, permits: &'a Semaphore) -> Self {
        Self {
            writer,
            permits,
            in_flight: VecDeque::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Stores an update from the origin after all earlier updates. An update that only appends messages may still be in
    /// flight when this returns.
    pub async fn store(&mut self, frame: pb::FollowFrame) -> Result<(), MirrorError> {
        let (group, shared) = (self.writer.group, self.writer.shard);
        if !frame.batches.is_empty()
            && let Err(error @ PublishError::DiskLow { .. }) = self.writer.local.broker.publishes().admit(group.id)
        {
            self.store_only_trim(frame).await?;
            return Err(MirrorError::DiskLow(error));
        }
        let only_adds = !frame.batches.is_empty()
            && frame.deleted.is_empty()
            && (frame.gathered.is_empty() || frame.gathered[..] == shared.source_positions()[..])
            && frame.ids.is_none()
            && frame.revision == 0
            && frame.deletions_sent.is_none()
            && frame.floor < frame.tail
            && frame.floor <= shared.positions().floor.get();
        if !only_adds {
            self.finish().await?;
            return self.writer.store(frame).await;
        }
        let stream = self.writer.local.broker.view().stream_by_id(self.writer.origin.stream);
        let mut entries = Entries::new(frame, stream, ENTRY_BYTES);
        while entries.has_batches() {
            let part = pb::FollowFrame {
                batches: entries.take_batches(),
                ..entries.frame.clone()
            };
            let permit = self.reserve().await?;
            let mirror = pb::Mirror {
                shard_id: shared.shard.get(),
                revision: self.writer.wait_for_settings().await?.get(),
                ..entries.entry(part.batches.clone())
            };
            let proposed = self.writer.local.broker.mirroring().propose_mirror(group, mirror).await;
            self.in_flight.push_back((proposed?, part, permit));
        }
        Ok(())
    }

    /// Applies the origin's floor without its new messages, so that a purge at the origin frees a full disk here.
    async fn store_only_trim(&mut self, frame: pb::FollowFrame) -> Result<(), MirrorError> {
        self.finish().await?;
        let stream = self.writer.local.broker.view().stream_by_id(self.writer.origin.stream);
        match trim_of(frame, self.writer.shard.positions().tail, stream.as_deref()) {
            Some(trim) => self.writer.store(trim).await,
            None => Ok(()),
        }
    }

    /// Waits until the per-shard and per-node limits allow another Raft log entry to be proposed.
    async fn reserve(&mut self) -> Result<Option<SemaphorePermit<'a>>, MirrorError> {
        let permits = self.permits;
        while !self.is_empty() {
            match permits.try_acquire() {
                Ok(room) if self.in_flight.len() < IN_FLIGHT_MAX => return Ok(Some(room)),
                Ok(_) | Err(_) => {}
            }
            self.finish_oldest().await?;
        }
        Ok(None)
    }

    /// Waits until all proposed entries are applied.
    pub async fn finish(&mut self) -> Result<(), MirrorError> {
        while !self.is_empty() {
            self.finish_oldest().await?;
        }
        Ok(())
    }

    /// Waits until the oldest proposed Raft log entry is applied. If the shard rejected that entry, for example after a
    /// settings change, it rejects all later entries too. All rejected entries are then stored again before anything
    /// new is proposed.
    pub async fn finish_oldest(&mut self) -> Result<(), MirrorError> {
        let mut was_refused = false;
        while let Some((proposed, part, _room)) = self.in_flight.pop_front() {
            if let MirrorOutcome::Rejected(_) = proposed.outcome().await? {
                was_refused = true;
                self.writer.store(part).await?;
            }
            if !was_refused {
                break;
            }
        }
        Ok(())
    }
}
