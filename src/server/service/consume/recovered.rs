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
use crate::wire::v1::StartPosition;
use crate::wire::v1::start_position::At;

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
        for record in &lost.own {
            self.restore(stream, shards, record).await?;
        }
        // The origin may never send these again.
        for original in lost.originals {
            self.import(first, settings_of(original, shards)).await?;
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

    /// Gives the first shard the record `ahead`, with the starts that only the first shard stores.
    async fn restore(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        ahead: &pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let found = self.namesake(first, ahead).await?;
        let own = found.and_then(|found| found.consumer).filter(|own| own.id == ahead.id);
        let mut record = ahead.clone();
        match own {
            // The starts may belong to a reset that a promotion has discarded.
            Some(own) if own.first_edit_missing_in(ahead).is_some() => {
                (record.starts, record.created_starts) = (earliest_starts(shards), earliest_starts(shards));
            }
            Some(own) if own.reset_revision == ahead.reset_revision => {
                (record.starts, record.created_starts) = (own.starts, own.created_starts);
            }
            own @ (Some(_) | None) => {
                record.created_starts = match own {
                    Some(own) if own.created_starts.is_empty() => own.starts,
                    Some(own) => own.created_starts,
                    None => earliest_starts(shards),
                };
                self.choose_lost_starts(stream, shards, &mut record).await?;
            }
        }
        let set = pb::SetConsumer {
            is_collected: true,
            ..self.directory.set_command(first, &record).await?
        };
        // A conflict is possible only if another leader has finished the collection.
        self.directory.send_set(first, set).await?;
        Ok(())
    }

    /// Returns a shard's consumer that has the name of `record`, even if the shard is the collecting one.
    async fn namesake(
        &self,
        access: &ShardAccess,
        record: &pb::ConsumerRecord,
    ) -> Result<Option<pb::ConsumerFigures>, ServiceError> {
        let query = pb::RelayConsumerLook {
            is_collecting: true,
            ..query_by_name(&record.spec.as_ref().ok_or_else(unexpected)?.name)
        };
        Ok(self.directory.query_consumers(access, query).await?.consumers.pop())
    }

    /// Sets the starts of a lost creation or reset. The real ones are unknown, so these are never later.
    async fn choose_lost_starts(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        record: &mut pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let spec = record.spec.clone().ok_or_else(unexpected)?;
        let is_new = |start: &StartPosition| matches!(start.at, Some(At::New(_)));
        let is_at_tail = match &record.reset_start {
            Some(start) => is_new(start),
            None => spec.last_per_subject || (record.reset_revision == 0 && spec.start.as_ref().is_some_and(is_new)),
        };
        if !is_at_tail {
            record.starts = match record.reset_start {
                Some(_) => earliest_starts(shards),
                None => record.created_starts.clone(),
            };
            return Ok(());
        }
        record.starts = earliest_starts(shards);
        (record.starts_before_epoch, record.starts_in_epoch) = (0, None);
        // `starts_before_epoch` lowers the tails to those of the recovery. A mirror has no such epoch, and a shard without a
        // survivor has no tail.
        let mark = shards.first().ok_or_else(unexpected)?.place.recovery_mark;
        let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch);
        let start = record.reset_start.clone();
        if epoch.is_some_and(|epoch| epoch.mark == mark)
            && let Ok(tails) = self
                .directory
                .starts_of(stream, &mut shards.to_vec(), &spec, start)
                .await
        {
            (record.starts, record.starts_before_epoch) = (tails, mark);
        }
        // A shard that has missed a reset may have received messages after it, so it keeps its position.
        for (index, access) in shards.iter().enumerate().filter(|(_, access)| !self.is_lost(access)) {
            if let Some(found) = self.namesake(access, record).await?
                && found.consumer.is_some_and(|own| own.id == record.id)
                && let Some((start, shard)) = record.starts.get_mut(index).zip(found.shard)
            {
                *start = shard.ack_floor.max(Sequence::FIRST.get());
            }
        }
        Ok(())
    }
}

/// Returns an import of only the settings of `original`.
fn settings_of(mut original: pb::ConsumerRecord, shards: &[ShardAccess]) -> pb::ConsumerChanges {
    (original.starts, original.created_starts) = (earliest_starts(shards), earliest_starts(shards));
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

fn earliest_starts(shards: &[ShardAccess]) -> Vec<u64> {
    vec![Sequence::FIRST.get(); shards.len()]
}
