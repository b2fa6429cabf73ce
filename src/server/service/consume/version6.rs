//! Keeps a stream's shards in agreement one consumer at a time, while their consumers have no
//! [version](crate::wire::consumer_set). That concerns clusters at version 6, their mirrors, and restores in progress.

use futures_util::future::{join_all, try_join_all};

use super::changes::not_settled;
use super::directory::ConsumerDirectory;
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::machine::shard::ListedConsumers;
use crate::wire::consumer_set::SetKind;
use crate::wire::internal as pb;
use pb::relay_consumer_set::Conflict;

/// Maximum number of revisions by which one reconciliation raises a consumer in the first shard.
const REVISION_STEPS_MAX: u64 = 64;

/// Returns a query for those of `consumers` that a shard does not have, or has at a lower revision.
fn revisions_query(consumers: &[pb::ConsumerRecord]) -> pb::RelayConsumerLook {
    pb::RelayConsumerLook {
        ids: consumers.iter().map(|consumer| consumer.id).collect(),
        revisions: consumers.iter().map(|consumer| consumer.revision).collect(),
        ..pb::RelayConsumerLook::default()
    }
}

impl ConsumerDirectory {
    /// Writes a consumer's record to one shard. The first shard decides the conflicts that another shard reports.
    pub(super) async fn set_in_shard(
        &self,
        access: &ShardAccess,
        consumer: &pb::ConsumerRecord,
    ) -> Result<Option<Conflict>, ServiceError> {
        let (id, mut set) = (consumer.id, self.set_command(access, consumer).await?);
        let stream = self.broker.view().stream_of(access.place.shard);
        set.is_restored = self.has_versions() && stream.is_some_and(|stream| stream.is_restoring());
        loop {
            let conflict = self.propose_set(access, set.clone()).await?.conflict;
            let replaces = match conflict {
                // The first shard has seen both namesakes, and kept at most one.
                Some(Conflict::Exists(other)) if access.place.index > 0 => other.id,
                // A forced promotion, a recovery or a restore can discard a removal that this shard has applied.
                Some(Conflict::Removed(_)) if access.place.index > 0 => id,
                conflict @ (Some(_) | None) => return Ok(conflict),
            };
            if self.is_removed(access, id).await? {
                return Ok(Some(Conflict::Removed(true)));
            }
            set.replaces = replaces;
        }
    }

    /// Returns `true` if the consumer has been deleted, according to the stream's first shard, which is authoritative.
    async fn is_removed(&self, access: &ShardAccess, id: u64) -> Result<bool, ServiceError> {
        let stream = self.broker.view().stream_of(access.place.shard);
        let first = self.broker.shards_of(&*stream.ok_or_else(unexpected)?, &[0])?;
        let look = pb::RelayConsumerLook {
            ids: vec![id],
            ..pb::RelayConsumerLook::default()
        };
        let found = self
            .query_consumers(first.first().ok_or_else(unexpected)?, look)
            .await?;
        Ok(found.missing.contains(&id))
    }

    /// Copies a consumer from the first shard to another shard. It is looked up again, because a `listed` record has no
    /// start positions.
    pub async fn copy_to_shard(
        &self,
        first: &ShardAccess,
        access: &ShardAccess,
        listed: &pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let query = query_by_name(&listed.spec.as_ref().ok_or_else(unexpected)?.name);
        let found = self.query_consumers(first, query).await?.consumers.pop();
        if let Some(consumer) = found.and_then(|found| found.consumer)
            && self.set_in_shard(access, &consumer).await?.is_some()
            && !self.is_removed(access, consumer.id).await?
        {
            return Err(not_settled(&[access.place.index]));
        }
        Ok(())
    }

    /// Copies the first shard's active consumers that a shard is missing. Returns the shard's earlier consumers.
    pub(super) async fn copy_records(
        &self,
        first: &ShardAccess,
        own: &ShardAccess,
    ) -> Result<Vec<pb::ConsumerRecord>, ServiceError> {
        let is_active = |report: &pb::ConsumerFigures| !report.standby;
        let known = self.records_where(own, is_active).await?;
        for record in self.records_where(first, is_active).await?.values() {
            if !known.get(&record.id).is_some_and(|own| own.is_same_change(record)) {
                self.copy_to_shard(first, own, record).await?;
            }
        }
        Ok(known.into_values().collect())
    }

    /// Gives a shard exactly the first shard's active consumers.
    pub(super) async fn adopt_records(&self, own: &ShardAccess, shards: &[ShardAccess]) -> Result<(), ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let known = self.copy_records(first, own).await?;
        self.undo_extra_changes(first, own, shards, &known).await
    }

    /// Repairs `own`, a shard with these `consumers`. The first shard sends the others any change that they have missed. Any other
    /// shard checks whether its consumers still exist in the first. A failure is retried in the next round.
    pub(super) async fn reconcile_records(
        &self,
        own: &ShardAccess,
        shards: &[ShardAccess],
        consumers: &[pb::ConsumerRecord],
    ) {
        let Some((first, others)) = shards.split_first() else {
            return;
        };
        if own.place.index > 0 {
            let _ = self.undo_extra_changes(first, own, shards, consumers).await;
            return;
        }
        let with_revisions = revisions_query(consumers);
        // Never write to the first shard, because that could restore a consumer that was deleted in the meantime.
        let set = others.iter().map(async |access| {
            let missing = self.query_consumers(access, with_revisions.clone()).await?.missing;
            for consumer in consumers.iter().filter(|consumer| missing.contains(&consumer.id)) {
                // The consumer may have been deleted in the meantime.
                if self.broker.consumers().has_consumer(own.place.shard, consumer) {
                    let _ = self.set_in_shard(access, consumer).await;
                }
            }
            Ok::<_, ServiceError>(())
        });
        join_all(set).await;
    }

    /// Undoes the creations and changes among `consumers`, the records of `own`, that the first shard does not have.
    async fn undo_extra_changes(
        &self,
        first: &ShardAccess,
        own: &ShardAccess,
        shards: &[ShardAccess],
        consumers: &[pb::ConsumerRecord],
    ) -> Result<(), ServiceError> {
        if consumers.is_empty() {
            return Ok(());
        }
        let by_revision = revisions_query(consumers);
        let by_id = pb::RelayConsumerLook {
            revisions: Vec::new(),
            ..by_revision.clone()
        };
        let mut outcome = Ok(());
        // A consumer is always created in the first shard before the others. If the first shard does not have it, it
        // was deleted.
        for id in self.query_consumers(first, by_id).await?.missing {
            outcome = outcome.and(self.propose_removal(own, id).await.map(drop));
        }
        let ahead = self.query_consumers(first, by_revision).await?.missing;
        for consumer in consumers.iter().filter(|consumer| ahead.contains(&consumer.id)) {
            outcome = outcome.and(self.raise_revision(first, shards, consumer).await);
        }
        outcome
    }

    /// Raises a consumer's revision in the first shard above `ahead`, its record in another shard, so that all shards
    /// adopt the first shard's settings. Another shard is ahead only if it imported a change that the first shard did
    /// not receive before a forced promotion or a backup.
    async fn raise_revision(
        &self,
        first: &ShardAccess,
        shards: &[ShardAccess],
        ahead: &pb::ConsumerRecord,
    ) -> Result<(), ServiceError> {
        let look = query_by_name(ahead.spec.as_ref().map_or("", |spec| &spec.name));
        let found = self.query_consumers(first, look).await?.consumers.pop();
        let record = found.and_then(|found| found.consumer);
        let Some(mut record) = record.filter(|record| record.id == ahead.id && record.revision < ahead.revision) else {
            return Ok(());
        };
        let is_present = |access: &&ShardAccess| access.place.index == 0 || !self.is_lost(access);
        let shards = &Vec::from_iter(shards.iter().filter(is_present).cloned());
        // The first shard accepts only consecutive revisions, and rejects the record of a deleted consumer.
        for _ in 0..REVISION_STEPS_MAX {
            self.next_revision(&mut record);
            if self.set_consumer(shards, &record).await?.is_some() {
                break;
            }
            if record.revision > ahead.revision {
                return Ok(());
            }
        }
        let why = "a shard still has a later revision of a consumer than the first shard";
        Err(ServiceError::new(reason::NOT_SETTLED, why))
    }

    /// Gives a recovered first shard the changes of one kind that the other surviving `shards` prove.
    pub(super) async fn merge_unversioned(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        kind: SetKind,
    ) -> Result<(), ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let follows = self.follows(first).await?;
        let others = try_join_all(others.iter().map(|access| self.list(access, follows))).await?;
        let listed = self.list(first, follows).await?;
        let lost = listed.lost_changes(others, stream.spec.retention());
        if kind == SetKind::Originals {
            if let Some(ids) = lost.remaining_originals {
                let changes = pb::ConsumerChanges {
                    existing: Some(pb::ConsumerIds { ids }),
                    ..pb::ConsumerChanges::default()
                };
                self.import(first, changes).await?;
            }
            for original in lost.originals {
                let changes = pb::ConsumerChanges::of_settings(vec![original], stream.spec.original_shards());
                self.import(first, changes).await?;
            }
            return Ok(());
        }
        for id in lost.removed {
            self.propose_removal(first, id).await?;
        }
        for mut record in lost.own {
            self.recover_starts(first, &mut record).await?;
            let set = pb::SetConsumer {
                is_collected: true,
                ..self.set_command(first, &record).await?
            };
            // A conflict is possible only if another leader has finished the collection.
            self.propose_set(first, set).await?;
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
        for page in self.list_shard(access, query).await? {
            listed.add(page);
        }
        Ok(listed)
    }

    async fn follows(&self, access: &ShardAccess) -> Result<bool, ServiceError> {
        Ok(self.broker.consumers().consumer_summary(access, false).await?.follows)
    }
}
