//! Gives a recovered first shard the changes to consumers that only other shards have kept.
//!
//! The first shard is authoritative, so its losses would otherwise delete acks and messages in shards that have lost nothing.
//! It therefore answers no query until it has those changes. The other shards then adopt its consumers.

use futures_util::future::try_join_all;

use super::reconcile::ConsumerReconciler;
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::machine::shard::ListedConsumers;
use crate::model::{NodeId, Sequence};
use crate::wire::internal as pb;

impl ConsumerReconciler {
    /// Gives the first shard the changes that it has lost. Fails while another shard is unreachable, unless that shard is
    /// permanently lost.
    pub(super) async fn collect_consumers(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
    ) -> Result<(), ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let follows = self.follows(first).await?;
        let others = others.iter().filter(|access| !self.is_lost(access));
        let others = try_join_all(others.map(|access| self.list(access, follows))).await?;
        let lost = self
            .list(first, follows)
            .await?
            .lost_changes(others, stream.spec.retention());
        for id in lost.removed {
            self.directory.remove_from(first, id).await?;
        }
        if let Some(ids) = lost.remaining_originals {
            let changes = pb::ConsumerChanges {
                existing: Some(pb::ConsumerIds { ids }),
                ..pb::ConsumerChanges::default()
            };
            self.import(first, changes).await?;
        }
        for record in lost.own {
            self.restore(stream, first, record).await?;
        }
        // The origin may never send these again.
        for original in lost.originals {
            self.import(first, settings_of(original, stream)).await?;
        }
        Ok(())
    }

    /// Lists a shard's consumers. Fails unless the shard's role is `follows`, because a change of role converts them.
    async fn list(&self, access: &ShardAccess, follows: bool) -> Result<ListedConsumers, ServiceError> {
        if self.follows(access).await? != follows {
            let why = format!("shard {} has not applied the stream's role yet", access.place.index);
            return Err(ServiceError::new(reason::NOT_SETTLED, why));
        }
        let query = pb::RelayConsumerLook {
            is_collecting: true,
            ..pb::RelayConsumerLook::default()
        };
        let mut listed = ListedConsumers::default();
        for page in self.directory.list_shard(access, query).await? {
            listed.add(page);
        }
        Ok(listed)
    }

    async fn import(&self, first: &ShardAccess, changes: pb::ConsumerChanges) -> Result<(), ServiceError> {
        let import = pb::ImportConsumers {
            changes: Some(changes),
            ..pb::ImportConsumers::default()
        };
        // After a promotion, the import is rejected, and the collection is repeated for the new revision.
        self.broker.consumers().import_consumers(first, import).await?;
        Ok(())
    }

    async fn follows(&self, access: &ShardAccess) -> Result<bool, ServiceError> {
        Ok(self.broker.consumers().consumer_summary(access, false).await?.follows)
    }

    /// Returns whether the recovery has left a shard without a quorum.
    pub(super) fn is_lost(&self, access: &ShardAccess) -> bool {
        let view = self.broker.view();
        let is_present = |replica: &&pb::ReplicaRecord| {
            let node = view.node(NodeId::new(replica.node_id));
            node.is_some_and(|node| node.state() != pb::NodeState::Removed)
        };
        view.group_record(access.place.group).is_some_and(|group| {
            let voters = || {
                group
                    .replicas
                    .iter()
                    .filter(|replica| replica.role() == pb::ReplicaRole::Voter)
            };
            voters().filter(is_present).count() <= voters().count() / 2
        })
    }

    /// Gives the first shard the lost `record`, with the starts that only the first shard stores.
    async fn restore(
        &self,
        stream: &StreamView,
        first: &ShardAccess,
        mut record: pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let query = pb::RelayConsumerLook {
            is_collecting: true,
            ..query_by_name(&record.spec.as_ref().ok_or_else(unexpected)?.name)
        };
        let found = self.directory.query_consumers(first, query).await?.consumers.pop();
        let own = found.and_then(|found| found.consumer).filter(|own| own.id == record.id);
        restore_starts(&mut record, own, stream);
        let set = pb::SetConsumer {
            is_collected: true,
            ..self.directory.set_command(first, &record).await?
        };
        // A conflict is possible only if another leader has finished the collection.
        self.directory.send_set(first, set).await?;
        Ok(())
    }
}

/// Takes the starts from `own`, the first shard's earlier record, where they still apply. Any other start is unknown. It is then
/// the beginning, because even a survivor that is missing the consumer can have messages for it.
fn restore_starts(record: &mut pb::ConsumerRecord, own: Option<pb::ConsumerRecord>, stream: &StreamView) {
    // An added shard may be newer than the consumer. It must then have no start, so that a Kafka group gets an offset there.
    record.starts = vec![Sequence::FIRST.get(); stream.spec.original_shards() as usize];
    record.created_starts.clone_from(&record.starts);
    // The starts can also belong to a reset that a promotion has discarded.
    let Some(own) = own.filter(|own| own.first_edit_missing_in(record).is_none()) else {
        return;
    };
    if own.reset_revision == record.reset_revision {
        (record.starts, record.created_starts) = (own.starts, own.created_starts);
        return;
    }
    record.created_starts = if own.created_starts.is_empty() {
        own.starts
    } else {
        own.created_starts
    };
    if record.reset_start.is_none() {
        record.starts.clone_from(&record.created_starts);
    }
}

/// Returns an import of only the settings of `original`.
fn settings_of(mut original: pb::ConsumerRecord, stream: &StreamView) -> pb::ConsumerChanges {
    restore_starts(&mut original, None, stream);
    let checkpoint = pb::ConsumerCheckpoint {
        consumer: Some(original),
        next: Sequence::FIRST.get(),
        ..pb::ConsumerCheckpoint::default()
    };
    pb::ConsumerChanges {
        existing: None,
        checkpoints: vec![checkpoint],
        settings_only: true,
    }
}
