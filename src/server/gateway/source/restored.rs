//! Resumes copying from a source that was restored from a backup, and therefore has a new stream ID.

use bytes::Bytes;

use super::distributor::SourceBatch;
use super::error::SourceError;
use super::store::{Unstorable, positions, store};
use super::{SourceTask, Sources, position_key};
use crate::broker::ShardAccess;
use crate::machine::Epochs;
use crate::wire::ancestor::Ancestor;

impl Sources {
    /// Starts each destination shard that has not read the restored shard yet at its position in the ancestor. The
    /// position is capped at the ancestor's exported tail, because the restored shard reuses later sequences.
    pub(super) async fn inherit_positions(
        &self,
        task: &SourceTask,
        id: &str,
        shard: u32,
        accesses: &[ShardAccess],
        (ancestor, epochs): (Ancestor, &Epochs),
    ) -> Result<(), SourceError> {
        let (broker, stream) = (&self.local.broker, &*task.stream);
        // Both families are registered every time, so that edits of the sources have the same effect on both.
        let old_id = ancestor.stream.to_string();
        let old_key = position_key(&old_id, shard, &task.source, ancestor.epoch_mark);
        let old_family = self.family(task, &old_id, shard, ancestor.epoch_mark);
        let copied = positions(broker, stream, accesses, old_key, &old_family).await?;
        for (mark, end) in epochs.restored_ends() {
            let key = position_key(id, shard, &task.source, mark);
            let family = self.family(task, id, shard, mark);
            let mut next = positions(broker, stream, accesses, key, &family).await?;
            let mut batches = Vec::new();
            for (destination, position) in copied.iter().copied().enumerate() {
                let upto = position.min(ancestor.tail).min(end);
                if upto == 0 || next.get(destination) != Some(&0) {
                    continue;
                }
                if mark == 0 && position > upto {
                    tracing::warn!(
                        stream = stream.spec.name,
                        source = task.source.stream,
                        shard,
                        from = upto,
                        below = position,
                        "a restored source is behind the copied position; reading these sequences again"
                    );
                }
                batches.push(SourceBatch {
                    shard: destination,
                    batch: Bytes::new(),
                    sequences: Vec::new(),
                    from: 0,
                    upto,
                    time_us: None,
                });
            }
            store(broker, stream, accesses, key, batches, &mut next, Unstorable::Stop).await?;
        }
        Ok(())
    }
}
