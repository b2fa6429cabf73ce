//! The shard that a feed reads.

use std::sync::Arc;

use crate::broker::error::ReadError;
use crate::broker::mirror::{ChunkReader, ShardChunk};
use crate::broker::{Broker, Consistency, ShardAccess, ShardSource};
use crate::control::view::StreamView;
use crate::model::Sequence;
use crate::raft::Positions;
use crate::wire::internal as pb;

/// The reads from which a feed builds its frames. The shard can change between any two of them.
pub trait FeedSource {
    /// Returns the feature level of the shard's cluster.
    fn level(&self) -> u32;

    /// Returns whether the receiving cluster is the stream's standby.
    fn is_for_standby(&self) -> bool;

    fn allows_ttls(&self) -> bool;

    fn allows_schedules(&self) -> bool;

    /// Returns the longest deduplication window that may be in force.
    fn duplicate_window_us(&self) -> u64;

    fn positions(&self) -> Positions;

    /// See [`ChunkReader::source_progress`].
    fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence);

    /// See [`ChunkReader::next`].
    fn read(&mut self) -> impl Future<Output = Result<ShardChunk, ReadError>>;

    /// See [`ChunkReader::settled_positions`].
    fn settled_positions(&mut self) -> impl Future<Output = Positions>;

    /// Returns one page of deleted records, for the batches that start at or after `from`.
    fn deleted(&mut self, from: Sequence) -> impl Future<Output = Result<Vec<pb::DeletedRecords>, ReadError>>;

    /// Returns the batches that have changed in `range`, as far as the shard remembers them.
    fn recent_deletions(
        &mut self,
        range: pb::DeletionRange,
    ) -> impl Future<Output = Result<pb::RecentDeletions, ReadError>>;

    fn known_ids(&mut self) -> impl Future<Output = Result<pb::KnownIds, ReadError>>;

    fn dedup_page(&mut self, range: pb::DedupRange) -> impl Future<Output = Result<pb::DedupPage, ReadError>>;
}

/// A shard of this cluster, on any node.
pub(super) struct ClusterShard {
    pub broker: Arc<Broker>,
    pub access: ShardAccess,
    pub reader: ChunkReader,
    /// The receiving cluster, if it is able to be the stream's standby.
    pub candidate: Option<String>,
}

impl ClusterShard {
    pub fn stream(&self) -> Option<Arc<StreamView>> {
        self.broker.view().stream_of(self.access.place.shard)
    }

    /// Waits until `settled_positions` covers the replacements of deleted messages. They must have been read through
    /// `access`, the reader's current replica.
    async fn await_replacements(
        &mut self,
        access: &ShardAccess,
        deleted: &[pb::DeletedRecords],
    ) -> Result<(), ReadError> {
        if !deleted.is_empty() && matches!(access.source, ShardSource::Remote(_)) {
            // Another node's response has no tail.
            let ready = self.broker.replicas().ready(access, Consistency::Linearizable).await?;
            self.broker
                .mirroring()
                .wait_for_tail(access, ready.positions().tail)
                .await;
        }
        Ok(())
    }
}

impl FeedSource for ClusterShard {
    fn level(&self) -> u32 {
        self.broker.view().feature_level()
    }

    fn is_for_standby(&self) -> bool {
        self.stream()
            .is_some_and(|stream| self.candidate.as_ref() == Some(&stream.spec.standby))
    }

    fn allows_ttls(&self) -> bool {
        self.stream().is_some_and(|stream| stream.spec.allow_ttl)
    }

    fn allows_schedules(&self) -> bool {
        self.stream().is_some_and(|stream| stream.spec.allow_schedules)
    }

    fn duplicate_window_us(&self) -> u64 {
        // An edit reaches this node's catalog and the shard in either order.
        let configured = self.stream().map_or(0, |stream| stream.spec.duplicate_window_us());
        configured.max(self.positions().duplicate_window_us)
    }

    fn positions(&self) -> Positions {
        self.reader.positions()
    }

    fn source_progress(&self) -> (Arc<[pb::SourceStamp]>, Sequence) {
        self.reader.source_progress()
    }

    async fn read(&mut self) -> Result<ShardChunk, ReadError> {
        // The next standby must be able to catch up while the current one is lost.
        let is_next = self
            .stream()
            .is_some_and(|stream| self.candidate.as_ref() == Some(&stream.standby_change.next));
        self.reader.awaits_standby = !self.is_for_standby() && !is_next;
        self.reader.next().await
    }

    async fn settled_positions(&mut self) -> Positions {
        let mut settled = self.reader.settled_positions().await;
        // Any message of such a stream may have been replaced.
        if self.stream().is_some_and(|stream| stream.spec.replaces_messages()) {
            settled.standby.replaced_below = Sequence::new(u64::MAX);
        }
        settled
    }

    async fn deleted(&mut self, from: Sequence) -> Result<Vec<pb::DeletedRecords>, ReadError> {
        let access = self.reader.access(self.access.place)?;
        let deleted = self.broker.mirroring().deleted(&access, from).await?;
        self.await_replacements(&access, &deleted).await?;
        Ok(deleted)
    }

    async fn recent_deletions(&mut self, range: pb::DeletionRange) -> Result<pb::RecentDeletions, ReadError> {
        let access = self.reader.access(self.access.place)?;
        let recent = self.broker.mirroring().recent_deletions(&access, range).await?;
        self.await_replacements(&access, &recent.deleted).await?;
        Ok(recent)
    }

    async fn known_ids(&mut self) -> Result<pb::KnownIds, ReadError> {
        self.broker.mirroring().known_ids(&self.access).await
    }

    async fn dedup_page(&mut self, range: pb::DedupRange) -> Result<pb::DedupPage, ReadError> {
        self.broker.mirroring().dedup_page(&self.access, range).await
    }
}
