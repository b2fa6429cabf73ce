//! Copies of a shard in other clusters: reads a shard as it is stored, for them to store it likewise, and stores what
//! another cluster's copy has.

use std::sync::Arc;

use super::error::ReadError;
use super::reader::{ShardReader, storage};
use super::relay_codec::stamp_to_pb;
use super::{Broker, ShardAccess, ShardSource};
use crate::machine::shard::known_ids;
use crate::machine::{Epochs, GroupOutcome, MirrorOutcome};
use crate::model::{Sequence, ShardId, StoredBatch};
use crate::raft::{Applied, Group, Positions, ProposeError, ShardHandle};
use crate::wire::internal as pb;

/// Deleted records that are read at a time.
const DELETED_MAX: usize = 100_000;

/// A part of a shard as it is stored.
pub struct Part {
    /// Consecutive. Empty at the tail.
    pub batches: Vec<pb::MirroredBatch>,
    /// The epochs of everything up to their end, and possibly later ones.
    pub epochs: Epochs,
    /// As of before the batches were read.
    pub at: Positions,
    /// The highest sequence of an expired removal marker, as of after the batches were read.
    pub expired_marker: u64,
}

/// Reads a shard as it is stored.
pub struct PartReader {
    reader: ShardReader,
}

impl PartReader {
    /// Positions as of the last apply.
    pub fn positions(&self) -> Positions {
        self.reader.positions()
    }

    /// The next part, beginning with the batch that holds the first retained message at or after the reader's position.
    pub async fn next(&mut self) -> Result<Part, ReadError> {
        loop {
            let at = self.reader.positions();
            if at.removed {
                return Err(ReadError::Removed);
            }
            let (found, epochs, below) = self.reader.whole(at.floor).await?;
            let expired_marker = self.reader.last_expired_marker()?;
            let mut batches: Vec<_> = found
                .into_iter()
                .map(|(batch, deleted)| mirrored(batch, deleted))
                .collect();
            // The epochs of what was stored a moment ago may not be known yet.
            batches.retain(|batch| batch.base < below.get());
            let Some(last) = batches.last() else {
                // It may have been trimmed while it was read.
                if self.reader.next() < at.tail && self.reader.next() < self.reader.positions().floor {
                    continue;
                }
                return Ok(Part {
                    batches,
                    epochs,
                    at,
                    expired_marker,
                });
            };
            self.reader.go_back(Sequence::new(last.base).plus(stored_count(last)));
            return Ok(Part {
                batches,
                epochs,
                at,
                expired_marker,
            });
        }
    }

    /// How far other streams were gathered into this one, with a tail below which all of that is. Known after [`next`](Self::next).
    pub fn gathered(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        self.reader.gathered()
    }

    /// Returns when the shard has changed since the last call of [`next`](Self::next).
    pub async fn changed(&mut self) {
        self.reader.changed().await;
    }
}

/// How many messages of it have a sequence.
pub fn stored_count(batch: &pb::MirroredBatch) -> u64 {
    u64::from(batch.record_count) - batch.rejected.len() as u64
}

fn mirrored(batch: StoredBatch, deleted: Vec<u32>) -> pb::MirroredBatch {
    pb::MirroredBatch {
        base: batch.base.get(),
        append_time_us: batch.append_time.get(),
        term: batch.term.get(),
        record_count: batch.record_count,
        rejected: batch.rejected,
        deleted,
        batch: batch.batch,
        producer: batch.producer.map(stamp_to_pb),
        // Whoever stores it reads them from the headers.
        instructions: None,
    }
}

impl Broker {
    /// Reads a shard from this sequence on, as it is stored.
    pub fn parts(&self, access: &ShardAccess, from: Sequence) -> PartReader {
        PartReader {
            reader: self.reader(access, from, None),
        }
    }

    /// Returns when a shard has everything below this sequence, as far as this node knows.
    pub async fn reaches(&self, access: &ShardAccess, tail: Sequence) {
        let mut reader = self.reader(access, tail, None);
        while reader.positions().tail < tail {
            reader.changed().await;
        }
    }

    /// The epochs in which a shard's messages were written.
    pub async fn epochs_of(&self, access: &ShardAccess) -> Result<Epochs, ReadError> {
        match &access.source {
            ShardSource::Here { shared, .. } => Ok(shared.epochs().0),
            ShardSource::There(_) => Ok(self.parts(access, access.positions().tail).next().await?.epochs),
        }
    }

    /// The deleted records of a shard's batches from this base on: a part of them, ascending.
    pub async fn deleted(&self, access: &ShardAccess, from: Sequence) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        match &access.source {
            ShardSource::Here { shared, .. } => self.deleted_here(shared, from).await,
            ShardSource::There(remote) => {
                let what = pb::relay_lookup::What::DeletedFrom(from.get());
                Ok(remote.find(what).await?.deleted)
            }
        }
    }

    /// As [`deleted`](Self::deleted), in the local replica.
    pub(super) async fn deleted_here(
        &self,
        shared: &ShardHandle,
        from: Sequence,
    ) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let (state, shard) = (self.groups().state().clone(), shared.shard);
        let found = tokio::task::spawn_blocking(move || state.deletions(shard, from, DELETED_MAX)).await;
        let found = found.map_err(|e| ReadError::Storage(e.to_string()))?.map_err(storage)?;
        self.still_here(shared)?;
        let deleted = found.into_iter().map(|(base, offsets)| pb::DeletedRecords {
            base: base.get(),
            offsets,
        });
        Ok(deleted.collect())
    }

    /// Whose message ids a shard remembers.
    pub async fn known_ids(&self, access: &ShardAccess) -> Result<pb::KnownIds, ReadError> {
        match &access.source {
            ShardSource::Here { shared, .. } => self.known_ids_here(shared).await,
            ShardSource::There(remote) => {
                let purged = remote.positions().ids_purged;
                let found = remote.find(pb::relay_lookup::What::KnownIds(purged)).await?;
                found
                    .ids
                    .ok_or_else(|| ReadError::Unreachable("the other node does not tell message ids".into()))
            }
        }
    }

    /// As [`known_ids`](Self::known_ids), in the local replica.
    pub(super) async fn known_ids_here(&self, shared: &ShardHandle) -> Result<pb::KnownIds, ReadError> {
        let (state, shard) = (self.groups().state().clone(), shared.shard);
        // Whatever these count is stored already.
        let at = shared.positions();
        let found = tokio::task::spawn_blocking(move || {
            let blocks = state.id_blocks(shard).map_err(storage)?;
            known_ids(&blocks, at.tail, at.ids_purged).map_err(|e| ReadError::Storage(e.to_string()))
        });
        let ids = found.await.map_err(|e| ReadError::Storage(e.to_string()))??;
        self.still_here(shared)?;
        Ok(ids)
    }

    /// The replica here of a shard, if it leads.
    pub fn led_here(&self, shard: ShardId) -> Option<(Group, Arc<ShardHandle>)> {
        let shared = self.groups().directory().get(shard)?;
        let group = self.groups().get(shared.group()).filter(Group::leads)?;
        shared.target().is_none().then_some((group, shared))
    }

    /// Proposes what another cluster's copy has, for a shard that is led here.
    pub async fn propose_copy(&self, group: &Group, mirror: pb::Mirror) -> Result<ProposedCopy, ProposeError> {
        while self.router().waits_for_disk(group.id) {
            tokio::time::sleep(super::route::DISK_LOOK).await;
        }
        let op = pb::group_command::Op::Mirror(mirror);
        let pending = group.submit(self.view().feature_level(), op).await?;
        Ok(ProposedCopy(group.id, pending))
    }
}

/// A part of a copy on its way through the log.
pub struct ProposedCopy(crate::model::GroupId, crate::raft::Pending);

impl ProposedCopy {
    /// Waits until it is applied.
    pub async fn outcome(mut self) -> Result<MirrorOutcome, ProposeError> {
        match self.1.wait().await?.2 {
            Applied::Command(GroupOutcome::Mirrored(outcome)) => Ok(outcome),
            // The shard has moved to another group, or is removed.
            Applied::Command(_) | Applied::Done => Err(ProposeError::NotLeader {
                group: self.0,
                leader: None,
            }),
        }
    }
}
