//! Reports the effects of each log entry on the node that proposed it, and therefore at most once in the cluster.

use super::GroupStateMachine;
use super::catalog::MetaChange;
use super::recording::EntryChanges;
use crate::machine::ShardMachine;
use crate::model::StoredBatch;
use crate::shard::ShardHandle;
use crate::wire::internal as pb;

/// Runs when the changes of a log entry have become visible to readers. It must not block.
pub type Notification = Box<dyn FnOnce()>;

/// The effect of a log entry on one shard.
pub struct ShardChange<'a> {
    pub before: &'a ShardHandle,
    pub after: &'a ShardMachine,
    /// The new batches, including messages that the same entry has deleted.
    pub batches: &'a [StoredBatch],
    /// The IDs of the consumers that were changed or removed.
    pub consumers: &'a [u64],
    /// The advisories that did not fit in the shard's queue.
    pub overflow: &'a [pb::DeliveryAdvisory],
}

/// Called while the state database and the view of the catalog still show the state before the entry.
pub trait EntryObserver: Send + Sync {
    fn shard_changed(&self, change: &ShardChange<'_>) -> Option<Notification>;

    fn catalog_changed(&self, changes: &[MetaChange]) -> Option<Notification>;
}

impl GroupStateMachine {
    pub(super) fn observe(&self, all_changes: &[EntryChanges]) -> Vec<Notification> {
        let directory = &self.context.directory;
        let Some(observer) = directory.observer() else {
            return Vec::new();
        };
        let observe = |changes: &EntryChanges| {
            let Some(shard) = changes.shard else {
                return observer.catalog_changed(&changes.meta);
            };
            let before = directory.get(shard)?;
            observer.shard_changed(&ShardChange {
                before: &before,
                after: self.machine.shard(shard)?,
                batches: &changes.batches,
                consumers: &changes.consumers,
                overflow: &changes.overflow,
            })
        };
        all_changes.iter().filter_map(observe).collect()
    }
}
