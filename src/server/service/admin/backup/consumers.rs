//! Gives all shards of a restored stream the consumers of the first shard.
//!
//! Shards are copied at different moments, so a shard can have missed the creation or reset of a consumer. The periodic
//! reconciliation would be too late: interest retention would already have deleted that consumer's messages, and its
//! recorded start could lie among newly published messages.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;

use super::BackupHandler;
use crate::ServiceError;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::wire::internal as pb;

const CONCURRENT_SHARDS_MAX: usize = 16;

/// Consumers by ID.
type Consumers = BTreeMap<u64, pb::ConsumerRecord>;

impl BackupHandler {
    pub(super) async fn align_consumers(&self, stream: &StreamView) -> Result<(), ServiceError> {
        let shards = self.broker.shards_of(stream, &[])?;
        let Some((first, others)) = shards.split_first().filter(|(_, others)| !others.is_empty()) else {
            return Ok(());
        };
        let wanted = self.directory.records_of(first).await?;
        for shards in others.chunks(CONCURRENT_SHARDS_MAX) {
            let aligned = try_join_all(
                shards
                    .iter()
                    .map(|access| self.align_shard(stream, first, access, &wanted)),
            );
            aligned.await?;
        }
        Ok(())
    }

    async fn align_shard(
        &self,
        stream: &StreamView,
        first: &ShardAccess,
        access: &ShardAccess,
        wanted: &Consumers,
    ) -> Result<(), ServiceError> {
        let mut own = self.directory.records_of(access).await?;
        let count = own.len();
        own.retain(|id, own| {
            wanted
                .get(id)
                .is_some_and(|wanted| own.keeps_restored_position(wanted, stream.spec.retention()))
        });
        if own.len() < count {
            // A standby consumer cannot be reset or edited, so it is removed and created again.
            let ids = own.keys().copied().collect();
            let changes = pb::ConsumerChanges {
                existing: Some(pb::ConsumerIds { ids }),
                ..pb::ConsumerChanges::default()
            };
            self.restore_consumers(stream, access, changes).await?;
        }
        for (id, consumer) in wanted {
            if !own.contains_key(id) {
                self.directory.copy_to_shard(first, access, consumer).await?;
            }
        }
        Ok(())
    }
}
