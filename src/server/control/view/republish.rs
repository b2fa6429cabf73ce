//! Finds the streams that republish their messages.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::{Inner, StreamView, View};
use crate::model::ShardId;

impl View {
    pub(super) fn update_has_republishing(&self, inner: &Inner) {
        self.has_republishing
            .store(!inner.republishing.is_empty(), Ordering::Release);
    }

    /// Returns the shard's stream if it may republish its messages. This runs for every log entry with messages, so it
    /// takes no lock unless some stream republishes.
    pub fn republishing_stream(&self, shard: ShardId) -> Option<Arc<StreamView>> {
        if !self.has_republishing.load(Ordering::Acquire) {
            return None;
        }
        let inner = self.inner.read();
        let (stream, _) = inner.owners.get(&shard)?;
        inner.streams.get(inner.republishing.get(stream)?).cloned()
    }
}
