//! Finds the streams that republish their messages.

use std::sync::Arc;

use super::{Inner, StreamView, View};
use crate::model::ShardId;
use crate::wire::jetstream::SINCE_VERSION;

impl Inner {
    /// Below cluster version 4, the catalog can contain settings whose author's rights were never checked.
    pub(super) fn may_republish(&self) -> bool {
        self.cluster.as_ref().map_or(0, |cluster| cluster.cluster_version) >= SINCE_VERSION
    }
}

impl View {
    /// Returns the shard's stream if it may republish its messages.
    pub fn republishing_stream(&self, shard: ShardId) -> Option<Arc<StreamView>> {
        let inner = self.inner.read();
        if !inner.may_republish() {
            return None;
        }
        let (stream, _) = inner.owners.get(&shard)?;
        inner.streams.get(stream).cloned()
    }
}
