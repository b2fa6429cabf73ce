//! Access to the data of replicas that the catalog does not list.

use super::Groups;
use crate::base::blocking::run_blocking;
use crate::model::{GroupId, LogIndex, ShardId};
use crate::storage::StorageError;

impl Groups {
    /// Returns the number of entries in the group's local log that have not been applied.
    pub fn unapplied_entries(&self, id: GroupId) -> Result<u64, StorageError> {
        let last = self.log.meta(id)?.last.map_or(0, LogIndex::get);
        Ok(last.saturating_sub(self.state().applied_index(id).map_or(0, LogIndex::get)))
    }

    /// Stops the replica of group `id` and deletes one of its shards. The replica then differs from the group's other
    /// replicas, so it must never be started again.
    pub async fn delete_shard(&self, id: GroupId, shard: ShardId) -> Result<(), StorageError> {
        self.stop_and_drop(id, shard, |_| true).await
    }

    /// Stops the replica of group `id`, and deletes one of its shards if `should_drop` accepts the shard's record.
    pub(super) async fn stop_and_drop(
        &self,
        id: GroupId,
        shard: ShardId,
        should_drop: fn(&[u8]) -> bool,
    ) -> Result<(), StorageError> {
        let _changing = self.changing.lock().await;
        self.unregister(id).await?;
        self.directory().detach(shard, id);
        let (state, directory) = (self.context.state.clone(), self.directory().clone());
        let dropped = run_blocking(move || {
            let applying = directory.lock(shard);
            state.drop_shard_of(id, shard, should_drop)?;
            drop(applying);
            state.flush()
        });
        dropped.await.map_err(|_| StorageError::Closed)?
    }
}
