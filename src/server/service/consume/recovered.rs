//! Gives a recovered first shard the changes to consumers that only other shards have kept.
//!
//! The first shard is authoritative, so its losses would otherwise delete acks and messages in shards that have lost nothing.

use std::collections::BTreeMap;

use futures_util::future::{join_all, try_join_all};

use super::reconcile::ConsumerReconciler;
use super::{query_by_name, unexpected};
use crate::ServiceError;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::{NodeId, Sequence};
use crate::wire::internal as pb;
use crate::wire::v1::start_position::At;

/// Returns whether the stream's writer epoch began with a recovery of its first shard.
pub(super) fn has_recovered_first_shard(stream: &StreamView) -> bool {
    let epoch = stream.copy.as_ref().and_then(|copy| copy.epoch).unwrap_or_default();
    let first = stream.shards.first();
    epoch.mark != 0 && first.is_some_and(|first| first.recovery_mark == epoch.mark)
}

impl ConsumerReconciler {
    /// Returns whether a shard may have changes that it has yet to return to the first shard.
    pub(super) async fn may_have_lost_changes(&self, stream: &StreamView, access: &ShardAccess) -> bool {
        if !has_recovered_first_shard(stream) {
            return false;
        }
        let summary = self.broker.consumers().consumer_summary(access, false).await;
        access.place.updated < stream.copy_revision || !summary.is_ok_and(|summary| !summary.awaits_consumers)
    }

    /// Restores the changes of all other shards. Fails while one is unreachable, unless it is permanently lost.
    pub(super) async fn collect_consumers(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
    ) -> Result<(), ServiceError> {
        let others = shards.iter().skip(1).filter(|access| !self.is_lost(access));
        for known in try_join_all(others.map(|access| self.directory.records_of(access))).await? {
            self.restore_lost_changes(stream, shards, &known).await?;
        }
        Ok(())
    }

    /// Returns whether the recovery has left a shard without a quorum.
    fn is_lost(&self, access: &ShardAccess) -> bool {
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

    /// Gives the first shard the creations and edits among `known`, the records of another shard, that it has lost.
    /// It rejects a consumer whose removal it remembers, or that overlaps another one in a work queue.
    pub(super) async fn restore_lost_changes(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        known: &BTreeMap<u64, pb::ConsumerRecord>,
    ) -> Result<(), ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let listed = self.directory.records_of(first).await?;
        let is_ahead =
            |record: &&pb::ConsumerRecord| listed.get(&record.id).is_none_or(|own| own.revision < record.revision);
        for ahead in known.values().filter(is_ahead) {
            let look = query_by_name(&ahead.spec.as_ref().ok_or_else(unexpected)?.name);
            let found = self.directory.query_consumers(first, look).await?.consumers.pop();
            let record = match found.and_then(|found| found.consumer) {
                Some(own) if own.id == ahead.id && own.revision < ahead.revision => edited(own, ahead),
                Some(own) if own.id != ahead.id && own.created_us < ahead.created_us => {
                    self.directory.remove_from(first, own.id).await?;
                    self.created(stream, shards, ahead).await?
                }
                Some(_) => continue,
                None => self.created(stream, shards, ahead).await?,
            };
            if self.directory.set_in_shard(first, &record).await?.is_none() {
                // The periodic reconciliation repeats this for the shards that miss it.
                let others = shards.iter().skip(1);
                join_all(others.map(|access| self.directory.set_in_shard(access, &record))).await;
            }
        }
        Ok(())
    }

    /// Returns the record that creates `lost` again. Its original starts are unknown, so it skips no message after them.
    async fn created(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
        lost: &pb::ConsumerRecord,
    ) -> Result<pb::ConsumerRecord, ServiceError> {
        let spec = lost.spec.as_ref().ok_or_else(unexpected)?;
        let is_new = matches!(
            spec.start.as_ref().and_then(|start| start.at.as_ref()),
            Some(At::New(_))
        );
        let mut starts = vec![Sequence::FIRST.get(); shards.len()];
        // `starts_before_epoch` lowers the tails to the beginning of the epoch. A shard without a survivor has none.
        if (is_new || spec.last_per_subject)
            && let Ok(tails) = self.directory.starts_of(stream, &mut shards.to_vec(), spec, None).await
        {
            starts = tails;
        }
        Ok(pb::ConsumerRecord {
            revision: 1,
            starts,
            starts_before_epoch: stream.shards.first().ok_or_else(unexpected)?.recovery_mark,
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
