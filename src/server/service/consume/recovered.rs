//! Gives a recovered first shard the newest set of consumers that any surviving shard has.
//!
//! The first shard is authoritative, so its losses would otherwise delete acks and messages in shards that have lost nothing.
//! It therefore answers no query until it has that set. The other shards then adopt its consumers.
//!
//! If no shard has adopted the outcome of a promotion, the shard with the newest consumers of the former writer wins. A
//! recovered mirror also collects its consumers before its feed imports any. It takes the newest local consumers and
//! the newest ones of its origin separately.

use futures_util::future::try_join_all;

use super::changes::not_settled;
use super::directory::ConsumerDirectory;
use super::sets::PARTS_MAX;
use super::unexpected;
use crate::ServiceError;
use crate::broker::ShardAccess;
use crate::control::view::StreamView;
use crate::model::NodeId;
use crate::wire::consumer_set::{SetKind, newest};
use crate::wire::internal as pb;

impl ConsumerDirectory {
    /// Fails while another shard is unreachable, unless that shard is permanently lost.
    pub(super) async fn collect_consumers(
        &self,
        stream: &StreamView,
        shards: &[ShardAccess],
    ) -> Result<(), ServiceError> {
        let first = shards.first().ok_or_else(unexpected)?;
        let is_present = |access: &&ShardAccess| access.place.index == 0 || !self.is_lost(access);
        let shards = Vec::from_iter(shards.iter().filter(is_present).cloned());
        let sets = if self.has_versions() {
            try_join_all(shards.iter().map(|access| self.describe_set(access))).await?
        } else {
            Vec::new()
        };
        // A change of role converts a shard's consumers.
        if let Some(index) = sets.iter().position(|set| set.follows != sets[0].follows) {
            return Err(not_settled(&[shards[index].place.index]));
        }
        let mut kinds = vec![SetKind::Own];
        if sets.first().is_none_or(|set| set.follows) {
            // The origin may never send these again.
            kinds.push(SetKind::Originals);
        }
        for kind in kinds {
            match (newest(&sets, kind), kind) {
                (None, _) => self.merge_unversioned(stream, &shards, kind).await?,
                (Some(0), _) => {}
                (Some(index), SetKind::Own) => drop(self.copy_set((&shards[index], first)).await?),
                (Some(index), SetKind::Originals) => self.copy_originals(stream, &shards[index], first).await?,
            }
        }
        Ok(())
    }

    async fn copy_originals(
        &self,
        stream: &StreamView,
        source: &ShardAccess,
        first: &ShardAccess,
    ) -> Result<(), ServiceError> {
        for _ in 0..PARTS_MAX {
            let (known, wanted) = self.compare_sets((source, first), SetKind::Originals).await?;
            let is_partial = wanted
                .difference
                .as_ref()
                .is_some_and(|difference| difference.is_partial);
            if !known.is_collecting {
                return Ok(());
            }
            self.import(first, known.import_of(wanted, stream.spec.original_shards()))
                .await?;
            if !is_partial {
                return Ok(());
            }
        }
        Err(not_settled(&[first.place.index]))
    }

    /// Fails after a promotion. The collection is then repeated for the new revision.
    pub(super) async fn import(&self, first: &ShardAccess, changes: pb::ConsumerChanges) -> Result<(), ServiceError> {
        let import = pb::ImportConsumers {
            changes: Some(changes),
            ..pb::ImportConsumers::default()
        };
        let imported = self.broker.consumers().import_consumers(first, import).await?;
        if imported.status() != pb::ImportStatus::Stored {
            return Err(not_settled(&[first.place.index]));
        }
        Ok(())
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
}
