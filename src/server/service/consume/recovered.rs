//! Gives a recovered first shard the changes to consumers that only other shards have kept.
//!
//! The first shard is authoritative, so its losses would otherwise delete acks and messages in shards that have lost nothing.
//! It therefore answers no query until it has those changes. The other shards then adopt its consumers.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::try_join_all;

use super::reconcile::{ConsumerReconciler, revisions_query};
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::{NodeId, Sequence};
use crate::wire::internal as pb;
use crate::wire::v1::StartPosition;
use crate::wire::v1::start_position::At;
use pb::relay_consumer_set::Conflict;

impl ConsumerReconciler {
    /// Gives the first shard the creations and edits that it has lost. Fails while another shard is unreachable, unless
    /// that shard is permanently lost.
    ///
    /// The first shard rejects a consumer whose removal it remembers, or that overlaps another one in a work queue.
    pub(super) async fn collect_consumers(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
    ) -> Result<(), ServiceError> {
        let mut changes = self.lost_changes(shards).await?;
        // A later edit may free the subjects that a consumer needs, so rejected changes are repeated.
        loop {
            let mut rejected = Vec::new();
            for change in &changes {
                if self.restore(stream, shards, change).await?.is_some() {
                    rejected.push(change.clone());
                }
            }
            if rejected.len() == changes.len() {
                break;
            }
            changes = rejected;
        }
        if self.follows(shards.first().ok_or_else(unexpected)?).await? {
            self.collect_originals(shards).await?;
        }
        Ok(())
    }

    /// Gives a mirror's first shard the origin's consumers that it has lost, because the origin may never send them again.
    async fn collect_originals(&self, shards: &[ShardAccess]) -> Result<(), ServiceError> {
        let consumers = self.broker.consumers();
        for access in shards.iter().skip(1).filter(|access| !self.is_lost(access)) {
            let mut cursor = Some(pb::ConsumerCursor::default());
            while let Some(since) = cursor {
                let export = consumers.changed_consumers(access, since, Duration::ZERO).await?;
                cursor = export.cursor.filter(|_| export.more);
                let parts = export.changes.into_iter().flat_map(|changes| changes.checkpoints);
                for original in parts.filter(|part| part.from == 0).filter_map(|part| part.consumer) {
                    self.restore_original(shards, original).await?;
                }
            }
        }
        Ok(())
    }

    /// Imports the settings of `original`, unless the first shard has later ones.
    async fn restore_original(
        &self,
        shards: &[ShardAccess],
        mut original: pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let own = self.namesake(first, &original).await?.filter(|found| found.standby);
        let age = |record: &pb::ConsumerRecord| (record.created_us, record.revision);
        if own
            .and_then(|own| own.consumer)
            .is_some_and(|own| age(&own) >= age(&original))
        {
            return Ok(());
        }
        (original.starts, original.created_starts) = (earliest_starts(shards), earliest_starts(shards));
        let checkpoint = pb::ConsumerCheckpoint {
            consumer: Some(original),
            next: Sequence::FIRST.get(),
            ..pb::ConsumerCheckpoint::default()
        };
        let import = pb::ImportConsumers {
            changes: Some(pb::ConsumerChanges {
                existing: None,
                checkpoints: vec![checkpoint],
                settings_only: true,
            }),
            ..pb::ImportConsumers::default()
        };
        // After a promotion, the import is rejected, and the collection is repeated for the new revision.
        self.broker.consumers().import_consumers(first, import).await?;
        Ok(())
    }

    /// Returns the latest record of each consumer for which another shard is ahead of the first, in the order of creation.
    async fn lost_changes(&self, shards: &[ShardAccess]) -> Result<Vec<pb::ConsumerRecord>, ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let others = others.iter().filter(|access| !self.is_lost(access));
        let follows = self.follows(first).await?;
        let local = others.map(async |access| {
            if self.follows(access).await? != follows {
                let why = format!("shard {} has not applied the stream's role yet", access.place.index);
                return Err(ServiceError::new(reason::NOT_SETTLED, why));
            }
            self.directory.records_where(access, |report| !report.standby).await
        });
        let listed = try_join_all(local).await?;
        let mut records = Vec::from_iter(listed.into_iter().flat_map(BTreeMap::into_values));
        records.sort_by_key(|record| (record.created_us, record.id, Reverse(record.revision)));
        records.dedup_by_key(|record| record.id);
        if !records.is_empty() {
            let missing = self.query(first, revisions_query(&records)).await?.missing;
            records.retain(|record| missing.contains(&record.id));
        }
        Ok(records)
    }

    async fn follows(&self, access: &ShardAccess) -> Result<bool, ServiceError> {
        Ok(self.broker.consumers().consumer_summary(access, false).await?.follows)
    }

    /// Queries a shard, even if it is the collecting one.
    async fn query(
        &self,
        access: &ShardAccess,
        mut query: pb::RelayConsumerLook,
    ) -> Result<pb::RelayConsumers, ServiceError> {
        query.is_collecting = true;
        self.directory.query_consumers(access, query).await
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
    ) -> Result<Option<Conflict>, ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let found = self.namesake(first, ahead).await?;
        if found.as_ref().is_some_and(|found| found.standby) {
            return Ok(None);
        }
        let own = match found.and_then(|found| found.consumer) {
            Some(own) if own.id == ahead.id => Some(own),
            Some(other) if other.created_us >= ahead.created_us => return Ok(None),
            Some(replaced) => {
                self.directory.remove_from(first, replaced.id).await?;
                None
            }
            None => None,
        };
        let mut record = ahead.clone();
        match own {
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
        self.directory.set_in_shard(first, &record).await
    }

    /// Returns a shard's consumer that has the name of `record`.
    async fn namesake(
        &self,
        access: &ShardAccess,
        record: &pb::ConsumerRecord,
    ) -> Result<Option<pb::ConsumerFigures>, ServiceError> {
        let query = query_by_name(&record.spec.as_ref().ok_or_else(unexpected)?.name);
        Ok(self.query(access, query).await?.consumers.pop())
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

fn earliest_starts(shards: &[ShardAccess]) -> Vec<u64> {
    vec![Sequence::FIRST.get(); shards.len()]
}
