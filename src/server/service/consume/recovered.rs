//! Gives a recovered first shard the changes to consumers that only other shards have kept.
//!
//! The first shard is authoritative, so its losses would otherwise delete acks and messages in shards that have lost nothing.
//! It therefore answers no query until it has those changes. The other shards then adopt its consumers.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use futures_util::future::try_join_all;

use super::reconcile::{ConsumerReconciler, revisions_query};
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::{NodeId, Sequence};
use crate::wire::internal as pb;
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
                return Ok(());
            }
            changes = rejected;
        }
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
            // A mirror imports its standby consumers again, or collects them after a forced promotion.
            self.directory.records_where(access, |report| !report.standby).await
        });
        let listed = try_join_all(local).await?;
        let mut records = Vec::from_iter(listed.into_iter().flat_map(BTreeMap::into_values));
        records.sort_by_key(|record| (record.created_us, record.id, Reverse(record.revision)));
        records.dedup_by_key(|record| record.id);
        if !records.is_empty() {
            let missing = self.query_first(first, revisions_query(&records)).await?.missing;
            records.retain(|record| missing.contains(&record.id));
        }
        Ok(records)
    }

    async fn follows(&self, access: &ShardAccess) -> Result<bool, ServiceError> {
        Ok(self.broker.consumers().consumer_summary(access, false).await?.follows)
    }

    async fn query_first(
        &self,
        first: &ShardAccess,
        mut query: pb::RelayConsumerLook,
    ) -> Result<pb::RelayConsumers, ServiceError> {
        query.is_collecting = true;
        self.directory.query_consumers(first, query).await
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

    /// Gives the first shard the state `ahead` of one consumer.
    async fn restore(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        ahead: &pb::ConsumerRecord,
    ) -> Result<Option<Conflict>, ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let query = query_by_name(&ahead.spec.as_ref().ok_or_else(unexpected)?.name);
        let found = self.query_first(first, query).await?.consumers.pop();
        if found.as_ref().is_some_and(|found| found.standby) {
            return Ok(None);
        }
        let record = match found.and_then(|found| found.consumer) {
            Some(own) if own.id == ahead.id && own.reset_revision < ahead.reset_revision => {
                reset(own, self.created(stream, shards, ahead).await?)
            }
            Some(own) if own.id == ahead.id && own.revision < ahead.revision => edited(own, ahead),
            Some(own) if own.id != ahead.id && own.created_us < ahead.created_us => {
                self.directory.remove_from(first, own.id).await?;
                self.created(stream, shards, ahead).await?
            }
            Some(_) => return Ok(None),
            None => self.created(stream, shards, ahead).await?,
        };
        self.directory.set_in_shard(first, &record).await
    }

    /// Returns the record that creates `lost` again. Its original starts are unknown, so it skips no message after them.
    async fn created(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        lost: &pb::ConsumerRecord,
    ) -> Result<pb::ConsumerRecord, ServiceError> {
        let spec = lost.spec.as_ref().ok_or_else(unexpected)?;
        let start = lost.reset_start.as_ref().or(spec.start.as_ref());
        let is_new = matches!(start.and_then(|start| start.at.as_ref()), Some(At::New(_)));
        let is_at_tail = is_new || (spec.last_per_subject && lost.reset_start.is_none());
        // Only a writer begins an epoch. A mirror's tails have moved on since the recovery.
        let mark = shards.first().ok_or_else(unexpected)?.place.recovery_mark;
        let epoch = stream
            .copy
            .as_ref()
            .and_then(|copy| copy.epoch)
            .filter(|epoch| epoch.mark == mark);
        let mut starts = vec![Sequence::FIRST.get(); shards.len()];
        // `starts_before_epoch` lowers the tails to the beginning of the epoch. A shard without a survivor has none.
        if is_at_tail
            && epoch.is_some()
            && let Ok(tails) = self
                .directory
                .starts_of(stream, &mut shards.to_vec(), spec, lost.reset_start.clone())
                .await
        {
            starts = tails;
        }
        Ok(pb::ConsumerRecord {
            revision: 1,
            starts,
            starts_before_epoch: epoch.map_or(0, |epoch| epoch.mark),
            starts_in_epoch: None,
            ..lost.clone()
        })
    }
}

/// Returns the first shard's next revision, with the settings of `ahead`. Only the first shard has the starts.
fn edited(own: pb::ConsumerRecord, ahead: &pb::ConsumerRecord) -> pb::ConsumerRecord {
    pb::ConsumerRecord {
        revision: own.revision + 1,
        starts: own.starts,
        created_starts: own.created_starts,
        ..ahead.clone()
    }
}

/// Returns the first shard's next revision, with the settings and the starts of `created`.
fn reset(own: pb::ConsumerRecord, created: pb::ConsumerRecord) -> pb::ConsumerRecord {
    let was_reset = !own.created_starts.is_empty();
    pb::ConsumerRecord {
        revision: own.revision + 1,
        created_starts: if was_reset { own.created_starts } else { own.starts },
        ..created
    }
}
