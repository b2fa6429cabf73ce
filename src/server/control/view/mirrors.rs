//! Catalog lookups for mirrors and for streams that have sources.

use std::sync::Arc;
use std::time::Duration;

use super::{StreamView, View};
use crate::model::{ShardId, StreamId};

impl View {
    /// Returns the stream that owns a shard.
    pub fn stream_of(&self, shard: ShardId) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        let (stream, _) = inner.owners.get(&shard)?;
        inner.streams.get(stream).cloned()
    }

    /// Returns the stream if `shard` is its first shard.
    pub fn stream_of_first_shard(&self, shard: ShardId) -> Option<Arc<StreamView>> {
        let stream = self.stream_of(shard)?;
        (stream.shards.first()?.shard == shard).then_some(stream)
    }

    /// Waits until the stream satisfies `is_met` or the timeout expires, then returns its current state. Returns `None`
    /// if the stream is not in the catalog.
    pub async fn stream_when(
        &self,
        id: StreamId,
        timeout: Duration,
        is_met: impl Fn(&StreamView) -> bool,
    ) -> Option<Arc<StreamView>> {
        let is_over = || self.stream_by_id(id).is_none_or(|stream| is_met(&stream));
        if !is_over() {
            let mut changes = self.watch();
            let met = async { while !is_over() && changes.changed().await.is_ok() {} };
            let _ = tokio::time::timeout(timeout, met).await;
        }
        self.stream_by_id(id)
    }

    /// Returns the mirrors, and the streams that have been part of a region failover.
    pub fn copies(&self) -> Vec<Arc<StreamView>> {
        self.dependent(|stream| stream.copy.is_some() && !stream.is_restoring())
    }

    /// Returns the active streams with a planned region failover in progress.
    pub fn failing_over(&self) -> Vec<StreamId> {
        self.inner.read().failing_over.iter().copied().collect()
    }

    /// Returns the streams that have sources.
    pub fn streams_with_sources(&self) -> Vec<Arc<StreamView>> {
        self.dependent(|stream| !stream.spec.sources.is_empty())
    }

    /// Returns the streams that keep acknowledged messages for a source.
    pub fn streams_with_holds(&self) -> Vec<Arc<StreamView>> {
        self.dependent(|stream| !stream.holds.is_empty())
    }

    /// Returns the active streams that have mirrored durability in their settings.
    pub fn streams_with_standby(&self) -> Vec<Arc<StreamView>> {
        self.dependent(|stream| stream.spec.is_mirrored() && stream.state == crate::wire::v1::StreamState::Active)
    }

    fn dependent(&self, is_wanted: impl Fn(&StreamView) -> bool) -> Vec<Arc<StreamView>> {
        let inner = self.inner.read();
        let streams = inner.copies.iter().filter_map(|id| inner.streams.get(id));
        streams.filter(|stream| is_wanted(stream)).cloned().collect()
    }
}
