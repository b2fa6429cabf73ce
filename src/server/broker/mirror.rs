//! Shard access for mirrors. Reads batches in their stored form to send them to another cluster, and proposes the
//! batches that another cluster has sent.

use std::sync::Arc;

use super::error::ReadError;
use super::read::Replicas;
use super::read::lookup::Lookups;
use super::read::reader::{ShardReader, storage};
use super::router::Router;
use super::{ShardAccess, ShardSource};
use crate::base::blocking::run_blocking;
use crate::base::boxed;
use crate::control::view::ShardPlace;
use crate::machine::shard::{dedup_page, known_ids};
use crate::machine::{Epochs, GroupOutcome, MirrorOutcome};
use crate::model::Sequence;
use crate::raft::{Applied, Group, Positions, ProposeError, ShardHandle};
use crate::wire::internal as pb;

/// Maximum number of deleted records returned by one lookup.
const DELETED_MAX: usize = 100_000;
/// Size of the message IDs after which a page of deduplication state ends.
const DEDUP_PAGE_BYTES: usize = 256 << 10;

/// A range of a shard's batches in their stored form.
pub struct ShardChunk {
    /// Consecutive batches. Empty if the reader has reached the end of the shard.
    pub batches: Vec<pb::MirroredBatch>,
    /// The shard's writer epochs, which record the cluster that wrote each range of sequences. They cover at least
    /// these batches.
    pub epochs: Epochs,
    /// The shard's first retained sequence, tail and counters, sampled before the batches were read.
    pub at: Positions,
    /// Highest sequence of any expired key-value delete marker, sampled after the batches were read.
    pub expired_marker: u64,
}

impl ShardChunk {
    /// Returns the position of a reader that has read the chunk at `from`.
    pub fn end(&self, from: Sequence) -> Sequence {
        let last = self.batches.last();
        last.map_or(from.max(self.at.floor), |last| {
            Sequence::new(last.base + stored_count(last))
        })
    }

    /// Returns whether the chunk, read at `from`, omits messages because they were deleted.
    pub fn has_omissions(&self, from: Sequence) -> bool {
        self.at.floor > from || self.batches.iter().any(|batch| !batch.deleted.is_empty())
    }

    /// Returns the tail that the standby must confirm before anyone else receives the chunk. A failover would undo the
    /// deletions that unconfirmed messages have caused. `settled` is the shard's state after the read.
    pub fn required_confirmation(&self, from: Sequence, settled: &Positions) -> Option<Sequence> {
        if from < settled.standby.replaced_below && self.has_omissions(from) {
            return Some(settled.tail);
        }
        self.batches.first().map(|first| Sequence::new(first.base + 1))
    }
}

/// Reads the batches of a shard in their stored form.
pub struct ChunkReader {
    reader: ShardReader,
    /// Whether a chunk waits until the stream's standby has confirmed its batches.
    pub awaits_standby: bool,
}

impl ChunkReader {
    /// Returns the shard's first retained sequence, tail and counters, as of the last applied log entry.
    pub fn positions(&self) -> Positions {
        self.reader.positions()
    }

    /// See [`ShardReader::access`].
    pub fn access(&self, place: ShardPlace) -> Result<ShardAccess, ReadError> {
        self.reader.access(place)
    }

    /// Reads the next chunk. It starts with the batch that contains the first retained message at or after the reader's
    /// position.
    #[boxed]
    pub async fn next(&mut self) -> Result<ShardChunk, ReadError> {
        let from = self.reader.next();
        loop {
            let at = self.reader.positions();
            if at.removed {
                return Err(ReadError::Removed);
            }
            let (found, epochs, below) = self.reader.read_stored(at.floor).await?;
            let expired_marker = self.reader.last_expired_marker()?;
            let mut batches: Vec<_> = found
                .into_iter()
                .map(|(batch, deleted)| pb::MirroredBatch::new(batch, deleted))
                .collect();
            // Hold back the batches that the writer epochs do not cover yet.
            batches.retain(|batch| batch.base < below.get());
            let mut chunk = ShardChunk {
                batches,
                epochs,
                at,
                expired_marker,
            };
            if self.awaits_standby && self.positions().standby.required_from.is_some() {
                self.await_confirmation(&mut chunk, from).await?;
            }
            if !chunk.batches.is_empty() {
                self.reader.seek(chunk.end(from));
            } else if self.reader.next() < at.tail && self.reader.next() < self.positions().floor {
                // The batches were trimmed during the read.
                continue;
            }
            return Ok(chunk);
        }
    }

    /// Waits until the standby has confirmed the start of a chunk, and removes the unconfirmed rest.
    async fn await_confirmation(&mut self, chunk: &mut ShardChunk, from: Sequence) -> Result<(), ReadError> {
        let settled = self.settled_positions().await;
        let required = chunk.required_confirmation(from, &settled);
        let confirmed = match required.and_then(|tail| self.reader.confirmation_of(tail)) {
            Some(confirmation) => confirmation.await?,
            None => self.positions(),
        };
        chunk
            .batches
            .retain(|batch| batch.base < confirmed.visible_tail().get());
        Ok(())
    }

    /// Returns this stream's position in each of its source streams, and an exclusive upper bound on the sequences of
    /// the messages copied so far. Valid after [`next`](Self::next).
    pub fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        self.reader.source_progress()
    }

    /// Returns a state whose tail covers the replacement of every message that a chunk has reported as deleted.
    pub async fn settled_positions(&mut self) -> Positions {
        self.reader.wait_for_apply().await;
        self.positions()
    }

    /// Waits until the shard has changed since the last call to [`next`](Self::next).
    pub async fn changed(&mut self) {
        self.reader.changed().await;
    }
}

/// Returns the number of records in `batch` that were stored as messages. Records that were dropped as duplicates do
/// not count.
pub fn stored_count(batch: &pb::MirroredBatch) -> u64 {
    u64::from(batch.record_count) - batch.rejected.len() as u64
}

/// Reads and writes shards on behalf of mirrors and sources.
pub struct Mirroring {
    router: Arc<Router>,
    replicas: Arc<Replicas>,
    lookups: Lookups,
}

impl Mirroring {
    pub(super) fn new(router: Arc<Router>, replicas: Arc<Replicas>) -> Self {
        let lookups = replicas.lookups();
        Self {
            router,
            replicas,
            lookups,
        }
    }

    /// Returns a reader of stored batches that starts at `from`.
    pub fn chunk_reader(&self, access: &ShardAccess, from: Sequence) -> ChunkReader {
        ChunkReader {
            reader: self.replicas.reader(access, from, None),
            awaits_standby: false,
        }
    }

    /// Waits until the shard's tail, as known to this node, reaches `tail`.
    pub async fn wait_for_tail(&self, access: &ShardAccess, tail: Sequence) {
        let mut reader = self.replicas.reader(access, tail, None);
        while reader.positions().tail < tail {
            reader.changed().await;
        }
    }

    /// Waits until a mirror's feed has passed a revision of its origin's settings.
    pub async fn wait_for_origin_revision(&self, access: &ShardAccess, revision: u64) {
        let mut reader = self.replicas.reader(access, access.positions().tail, None);
        while reader.positions().standby.origin_revision < revision {
            reader.changed().await;
        }
    }

    /// Returns the shard's writer epochs, which record the cluster that wrote each range of sequences.
    pub async fn epochs_of(&self, access: &ShardAccess) -> Result<Epochs, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => Ok(shared.epochs().0),
            ShardSource::Remote(_) => Ok(self.chunk_reader(access, access.positions().tail).next().await?.epochs),
        }
    }

    /// Returns one page of deleted records, in ascending order, for the batches that start at or after `from`.
    #[boxed]
    pub async fn deleted(&self, access: &ShardAccess, from: Sequence) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => self.deleted_local(shared, from).await,
            ShardSource::Remote(remote) => {
                let what = pb::relay_lookup::What::DeletedFrom(from.get());
                Ok(remote.find(what).await?.deleted)
            }
        }
    }

    /// Like [`deleted`](Self::deleted), but reads the local replica.
    pub(super) async fn deleted_local(
        &self,
        shared: &ShardHandle,
        from: Sequence,
    ) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let (state, shard) = (self.router.groups.state().clone(), shared.shard);
        let found = run_blocking(move || state.deletions(shard, from, DELETED_MAX)).await;
        let found = found.map_err(|e| ReadError::Storage(e.to_string()))?.map_err(storage)?;
        self.lookups.ensure_still_local(shared)?;
        let deleted = found.into_iter().map(|(base, offsets)| pb::DeletedRecords {
            base: base.get(),
            offsets,
        });
        Ok(deleted.collect())
    }

    /// Returns the batches that have changed in `range`, as far as a replica remembers them.
    #[boxed]
    pub async fn recent_deletions(
        &self,
        access: &ShardAccess,
        range: pb::DeletionRange,
    ) -> Result<pb::RecentDeletions, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => self.recent_deletions_local(shared, range).await,
            ShardSource::Remote(remote) => {
                let found = remote.find(pb::relay_lookup::What::RecentDeletions(range)).await?;
                Ok(found.recent_deletions.unwrap_or_default())
            }
        }
    }

    /// Like [`recent_deletions`](Self::recent_deletions), but reads the local replica.
    pub(super) async fn recent_deletions_local(
        &self,
        shared: &ShardHandle,
        range: pb::DeletionRange,
    ) -> Result<pb::RecentDeletions, ReadError> {
        let (state, shard) = (self.router.groups.state().clone(), shared.shard);
        let (batches, mut is_complete) = shared.deletions.lock().changed(range);
        let found = run_blocking(move || {
            let mut deleted = Vec::new();
            let mut records = 0;
            for base in batches {
                if records >= DELETED_MAX {
                    is_complete = false;
                    break;
                }
                let offsets = state
                    .deleted_offsets(shard, base)
                    .map_err(|e| ReadError::Storage(e.to_string()))?;
                if let Some(offsets) = offsets {
                    records += offsets.len();
                    deleted.push(pb::DeletedRecords {
                        base: base.get(),
                        offsets,
                    });
                }
            }
            Ok::<_, ReadError>(pb::RecentDeletions { deleted, is_complete })
        });
        let recent = found.await.map_err(|e| ReadError::Storage(e.to_string()))??;
        self.lookups.ensure_still_local(shared)?;
        Ok(recent)
    }

    /// Returns the sequences of the messages whose IDs the shard keeps for deduplication.
    #[boxed]
    pub async fn known_ids(&self, access: &ShardAccess) -> Result<pb::KnownIds, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => self.known_ids_local(shared).await,
            ShardSource::Remote(remote) => {
                let purged = remote.positions().ids_purged;
                let found = remote.find(pb::relay_lookup::What::KnownIds(purged)).await?;
                found
                    .ids
                    .ok_or_else(|| ReadError::Unreachable("the other node does not report message IDs".into()))
            }
        }
    }

    /// Like [`known_ids`](Self::known_ids), but reads the local replica.
    pub(super) async fn known_ids_local(&self, shared: &ShardHandle) -> Result<pb::KnownIds, ReadError> {
        let (state, shard) = (self.router.groups.state().clone(), shared.shard);
        // Sample the shard's tail and counters first, so that all messages that they count are already in storage.
        let at = shared.positions();
        let found = run_blocking(move || {
            let blocks = state.id_blocks(shard).map_err(storage)?;
            known_ids(&blocks, at.tail, at.ids_purged).map_err(|e| ReadError::Storage(e.to_string()))
        });
        let ids = found.await.map_err(|e| ReadError::Storage(e.to_string()))??;
        self.lookups.ensure_still_local(shared)?;
        Ok(ids)
    }

    /// Returns the first page of the deduplication state of a range of sequences.
    #[boxed]
    pub async fn dedup_page(&self, access: &ShardAccess, range: pb::DedupRange) -> Result<pb::DedupPage, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => self.dedup_page_local(shared, range).await,
            ShardSource::Remote(remote) => {
                let found = remote.find(pb::relay_lookup::What::Dedup(range)).await?;
                found
                    .dedup
                    .ok_or_else(|| ReadError::Unreachable("the other node does not report message IDs".into()))
            }
        }
    }

    /// Like [`dedup_page`](Self::dedup_page), but reads the local replica.
    pub(super) async fn dedup_page_local(
        &self,
        shared: &ShardHandle,
        range: pb::DedupRange,
    ) -> Result<pb::DedupPage, ReadError> {
        if shared.positions().tail.get() < range.upto {
            return Err(ReadError::ReplicaUnavailable);
        }
        let (state, shard) = (self.router.groups.state().clone(), shared.shard);
        let found = run_blocking(move || {
            let (mut blocks, mut bytes, mut upto) = (Vec::new(), 0, Sequence::new(range.upto));
            let scanned = state.id_blocks_from(shard, Sequence::new(range.from), |at, block| {
                if at >= upto || bytes >= DEDUP_PAGE_BYTES {
                    upto = upto.min(at);
                    return false;
                }
                bytes += block.len();
                blocks.push((at, bytes::Bytes::copy_from_slice(block)));
                true
            });
            scanned.map_err(storage)?;
            let (record, producers) = if range.from < range.trimmed_upto {
                let found = state.shard_record(shard).map_err(storage)?;
                let (_, record) = found.ok_or(ReadError::ReplicaUnavailable)?;
                (record, state.producers(shard).map_err(storage)?)
            } else {
                Default::default()
            };
            dedup_page(range, blocks, upto, record, &producers).map_err(|e| ReadError::Storage(e.to_string()))
        });
        let page = found.await.map_err(|e| ReadError::Storage(e.to_string()))??;
        self.lookups.ensure_still_local(shared)?;
        Ok(page)
    }

    /// Proposes mirrored data from another cluster. The local replica must be the leader.
    pub async fn propose_mirror(&self, group: &Group, mirror: pb::Mirror) -> Result<PendingMirror, ProposeError> {
        while self.router.waits_for_disk(group.id) {
            tokio::time::sleep(super::router::DISK_POLL_INTERVAL).await;
        }
        let stream = self.router.view.stream_of(crate::model::ShardId::new(mirror.shard_id));
        if stream.is_some_and(|stream| stream.spec.is_mirrored()) {
            // Any replica may be the one that confirms these messages.
            group.release_commit(None);
        }
        let op = pb::group_command::Op::Mirror(mirror);
        let pending = group.submit(self.router.view.feature_level(), op).await?;
        Ok(PendingMirror(group.id, pending))
    }
}

/// Mirrored data that has been proposed but not yet applied.
pub struct PendingMirror(crate::model::GroupId, crate::raft::Pending);

impl PendingMirror {
    /// Waits until the proposal is applied.
    pub async fn outcome(mut self) -> Result<MirrorOutcome, ProposeError> {
        match self.1.wait().await?.2 {
            Applied::Command(GroupOutcome::Mirrored(outcome)) => Ok(outcome),
            // The shard was moved to another group or removed.
            Applied::Command(_) | Applied::Done => Err(ProposeError::NotLeader {
                group: self.0,
                leader: None,
            }),
        }
    }
}
