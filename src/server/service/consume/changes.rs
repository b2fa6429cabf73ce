//! Commits a change of a consumer in the stream's first shard, and then passes it to the other shards.

use futures_util::future::join_all;

use super::directory::ConsumerDirectory;
use super::unexpected;
use crate::ServiceError;
use crate::base::reason;
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::wire::internal as pb;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as ConsumerResponse;
use pb::relay_consumer_set::Conflict;

/// Returns the error for a consumer change that is committed in the stream's first shard but has not reached the shards
/// in `silent`.
pub(super) fn not_settled(silent: &[u32]) -> ServiceError {
    let shards: Vec<String> = silent.iter().map(u32::to_string).collect();
    let message = format!(
        "the change is made, but shards {} have not responded: they receive it within a minute after they are back, \
         or when you repeat it; until then, interest retention keeps no messages there for a new consumer",
        shards.join(", ")
    );
    ServiceError::new(reason::NOT_SETTLED, message)
}

impl ConsumerDirectory {
    /// Writes a consumer's record to all shards. The first shard decides whether the change is valid. It also stores
    /// the start positions for the other shards, so that an unreachable shard can be updated later.
    pub async fn set_consumer(
        &self,
        shards: &[ShardAccess],
        consumer: &pb::ConsumerRecord,
    ) -> Result<Option<Conflict>, ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let outcome = self
            .propose_set(first, self.set_command(first, consumer).await?)
            .await?;
        if outcome.conflict.is_some() {
            return Ok(outcome.conflict);
        }
        let pass_on = async |access| {
            let Some(step) = outcome.step else {
                return self.set_in_shard(access, consumer).await;
            };
            let install = pb::InstallConsumers {
                sets: vec![self.set_command(access, consumer).await?],
                ..pb::InstallConsumers::default()
            };
            self.follow_step((first, access), step, install).await.map(|()| None)
        };
        let (mut conflict, mut silent) = (None, Vec::new());
        for (access, result) in others.iter().zip(join_all(others.iter().map(pass_on)).await) {
            match result {
                // The only possible conflict here is a deletion after the first shard was updated.
                Ok(other) => conflict = conflict.or(other),
                Err(_) => silent.push(access.place.index),
            }
        }
        if conflict.is_some() || silent.is_empty() {
            Ok(conflict)
        } else {
            Err(not_settled(&silent))
        }
    }

    /// Deletes a consumer. The deletion takes effect when the stream's first shard commits it. If another shard misses
    /// the deletion, periodic reconciliation repeats it there.
    pub async fn remove_consumer(&self, shards: &[ShardAccess], consumer: u64) -> Result<(), ServiceError> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        let step = self.propose_removal(first, consumer).await?;
        let pass_on = async |access| {
            let Some(step) = step else {
                return self.propose_removal(access, consumer).await.map(drop);
            };
            let install = pb::InstallConsumers {
                removed: vec![consumer],
                ..pb::InstallConsumers::default()
            };
            self.follow_step((first, access), step, install).await
        };
        for removed in join_all(others.iter().map(pass_on)).await {
            if let Err(error) = removed {
                tracing::debug!(
                    consumer,
                    why = error.message,
                    "failed to delete a consumer from a shard; will retry"
                );
            }
        }
        Ok(())
    }

    /// Ends the wait of a shard whose settings have this revision. A first shard also gives its consumers a version.
    pub(super) async fn mark_complete(&self, access: &ShardAccess, revision: u64) -> Result<(), ServiceError> {
        let complete = pb::SetConsumer {
            shard_id: access.place.shard.get(),
            complete_at_revision: revision,
            ..pb::SetConsumer::default()
        };
        self.propose_set(access, complete).await.map(drop)
    }

    pub(super) async fn propose_set(
        &self,
        access: &ShardAccess,
        set: pb::SetConsumer,
    ) -> Result<pb::RelayConsumerSet, ServiceError> {
        let ConsumerResponse::Set(outcome) = self.propose(access, What::Set(set)).await? else {
            return Err(unexpected());
        };
        Ok(outcome)
    }

    pub(super) async fn propose_removal(
        &self,
        access: &ShardAccess,
        consumer: u64,
    ) -> Result<Option<pb::ConsumerSetStep>, ServiceError> {
        let remove = pb::RemoveConsumer {
            shard_id: access.place.shard.get(),
            consumer,
        };
        let ConsumerResponse::Removed(outcome) = self.propose(access, What::Remove(remove)).await? else {
            return Err(unexpected());
        };
        Ok(outcome.step)
    }

    async fn propose(&self, access: &ShardAccess, request: What) -> Result<ConsumerResponse, ServiceError> {
        let response = self.broker.consumers().consumer_request(access, request).await?;
        if matches!(response, ConsumerResponse::NoConsumer(_)) {
            return Err(ReadError::Removed.into());
        }
        Ok(response)
    }
}
