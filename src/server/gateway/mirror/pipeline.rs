//! Pipelines a mirror's log entries. With one entry in flight at a time, a mirror would fall behind a busy origin.
//!
//! Only frames that do nothing but append messages are pipelined. The shard rejects an entry that does not continue
//! from its tail, so after any failure the same frames can safely be stored again one at a time.

use std::collections::VecDeque;
use std::sync::Arc;

use tokio::sync::SemaphorePermit;

use super::Origin;
use super::store::next_entry;
use crate::broker::mirror::PendingMirror;
use crate::gateway::Gateway;
use crate::machine::MirrorOutcome;
use crate::raft::{Group, ShardHandle};
use crate::wire::internal as pb;

/// Maximum number of entries in flight per shard.
const IN_FLIGHT_MAX: usize = 8;
/// Maximum number of entries in flight per node, not counting the first entry of each shard.
pub const NODE_IN_FLIGHT_MAX: usize = 64;

/// The entries of one shard that are proposed and not yet applied.
pub(super) struct Pipeline<'a> {
    gateway: &'a Gateway,
    shard: (&'a Group, &'a Arc<ShardHandle>),
    origin: &'a Origin,
    in_flight: VecDeque<(PendingMirror, pb::FollowFrame, Option<SemaphorePermit<'a>>)>,
}

impl<'a> Pipeline<'a> {
    pub fn new(gateway: &'a Gateway, shard: (&'a Group, &'a Arc<ShardHandle>), origin: &'a Origin) -> Self {
        Self {
            gateway,
            shard,
            origin,
            in_flight: VecDeque::new(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Stores a frame after all earlier ones. If it only appends messages, it may still be in flight when this returns.
    pub async fn store(&mut self, mut frame: pb::FollowFrame) -> Result<(), String> {
        let (group, shared) = self.shard;
        let only_adds = !frame.batches.is_empty()
            && frame.deleted.is_empty()
            && frame.gathered.is_empty()
            && frame.ids.is_none()
            && frame.floor < frame.tail
            && frame.floor <= shared.positions().floor.get();
        if !only_adds {
            while !self.is_empty() {
                self.finish_oldest().await?;
            }
            return self.gateway.store(self.shard, self.origin, frame).await;
        }
        let stream = self.gateway.broker.view().stream_by_id(self.origin.stream);
        let mut batches = std::mem::take(&mut frame.batches).into_iter().peekable();
        while batches.peek().is_some() {
            let part = pb::FollowFrame {
                batches: next_entry(&mut batches, stream.as_deref(), frame.has_schedules),
                ..frame.clone()
            };
            let permit = self.reserve().await?;
            let mirror = pb::Mirror {
                shard_id: shared.shard.get(),
                revision: self.gateway.wait_for_settings(shared, self.origin).await?.get(),
                epochs: part.epochs.clone(),
                clock_us: part.last_time_us,
                floor: part.floor,
                expired_marker: part.expired_marker,
                batches: part.batches.clone(),
                ..pb::Mirror::default()
            };
            let proposed = self.gateway.broker.propose_copy(group, mirror).await;
            self.in_flight
                .push_back((proposed.map_err(|error| error.to_string())?, part, permit));
        }
        Ok(())
    }

    /// Waits until another entry may be proposed.
    async fn reserve(&mut self) -> Result<Option<SemaphorePermit<'a>>, String> {
        let gateway = self.gateway;
        while !self.is_empty() {
            match gateway.mirror_permits.try_acquire() {
                Ok(room) if self.in_flight.len() < IN_FLIGHT_MAX => return Ok(Some(room)),
                Ok(_) | Err(_) => {}
            }
            self.finish_oldest().await?;
        }
        Ok(None)
    }

    /// Waits for the oldest in-flight entry. If it was rejected, for example after a settings change, all later entries
    /// are rejected too. They are then stored again before anything new is proposed.
    pub async fn finish_oldest(&mut self) -> Result<(), String> {
        let mut was_refused = false;
        while let Some((proposed, part, _room)) = self.in_flight.pop_front() {
            if let MirrorOutcome::Rejected(_) = proposed.outcome().await.map_err(|error| error.to_string())? {
                was_refused = true;
                self.gateway.store(self.shard, self.origin, part).await?;
            }
            if !was_refused {
                break;
            }
        }
        Ok(())
    }
}
