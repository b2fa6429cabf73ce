//! Removing consumers: by order, or because nobody uses them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use tokio_util::sync::CancellationToken;

use super::{named, unexpected};
use crate::broker::ShardAccess;
use crate::broker::error::ReadError;
use crate::control::view::StreamView;
use crate::model::ShardId;
use crate::service::{Refusal, Service};
use crate::wire::internal as pb;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Answered;

/// How often ephemeral consumers are looked for that nobody uses.
const LOOK: Duration = Duration::from_secs(5);
/// Each time after so many of these, the shards of a stream compare their consumers.
const LOOKS: u32 = 6;

impl Service {
    /// Removes a consumer. The first shard decides that. One that does not hear of it now asks later.
    pub(super) async fn remove_consumer(&self, shards: &[ShardAccess], consumer: u64) -> Result<(), Refusal> {
        let (first, others) = shards.split_first().ok_or_else(unexpected)?;
        self.remove_from(first, consumer).await?;
        for removed in join_all(others.iter().map(|access| self.remove_from(access, consumer))).await {
            if let Err(refusal) = removed {
                tracing::debug!(
                    consumer,
                    why = refusal.message,
                    "a shard keeps a removed consumer for now"
                );
            }
        }
        Ok(())
    }

    async fn remove_from(&self, access: &ShardAccess, consumer: u64) -> Result<(), Refusal> {
        let remove = pb::RemoveConsumer {
            shard_id: access.place.shard.get(),
            consumer,
        };
        match self.broker.ask_consumer(access, What::Remove(remove)).await? {
            Answered::Removed(_) => Ok(()),
            Answered::NoConsumer(_) => Err(ReadError::Removed.into()),
            Answered::Elsewhere(_) | Answered::Consumed(_) | Answered::Set(_) | Answered::Consumers(_) => {
                Err(unexpected())
            }
        }
    }

    /// Removes consumers that are not needed any more, until cancelled.
    pub async fn remove_unused_consumers(self: Arc<Self>, token: CancellationToken) {
        let mut looks = 0;
        while token.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
            for (shard, consumer) in self.broker.unused_consumers() {
                if let Some(stream) = self.broker.view().stream_of_first_shard(shard) {
                    self.remove_if_unused(&stream, &consumer).await;
                }
            }
            looks += 1;
            if looks % LOOKS == 0 {
                for shard in self.broker.shards_with_consumers() {
                    self.compare(shard).await;
                }
            }
        }
    }

    /// A client may reach the leaders of other shards, and not this one.
    async fn remove_if_unused(&self, stream: &StreamView, consumer: &pb::ConsumerRecord) {
        let spec = consumer.spec.clone().unwrap_or_default();
        let Ok(shards) = self.broker.shards_of(stream, &[]) else {
            return;
        };
        let look = named(&spec.name);
        let begun = Instant::now();
        let unused = shards.iter().map(async |access| {
            let found = self.look(access, look.clone()).await?.consumers;
            // A shard that does not have it yet knows of no client.
            let is_used = |figures: &pb::ConsumerFigures| {
                let is_changed = |now: &pb::ConsumerRecord| now.id == consumer.id && now.revision > consumer.revision;
                Some(figures.unused_us) <= spec.inactive_us || figures.consumer.as_ref().is_some_and(is_changed)
            };
            Ok::<_, Refusal>(!found.iter().any(is_used))
        });
        let is_unused = join_all(unused).await.into_iter().all(|unused| unused.unwrap_or(false));
        // Who was suspended since does not know what happened meanwhile.
        let resumed = self.broker.clock().last_standstill();
        if !is_unused || resumed.is_some_and(|at| at > begun) {
            return;
        }
        let name = spec.name;
        match self.remove_consumer(&shards, consumer.id).await {
            Ok(()) => tracing::info!(stream = stream.spec.name, consumer = name, "removed, as nobody used it"),
            Err(refusal) => tracing::debug!(consumer = name, why = refusal.message, "not removed yet"),
        }
    }

    /// The first shard sees to it that the others have its consumers as they are now, if one was not reached when they were created,
    /// changed or reset. The others ask whether theirs are still there.
    async fn compare(&self, shard: ShardId) {
        let consumers = self.broker.consumers_of(shard);
        let Some(stream) = self.broker.view().stream_of(shard) else {
            return;
        };
        let Ok(shards) = self.broker.shards_of(&stream, &[]) else {
            return;
        };
        let Some((first, others)) = shards.split_first() else {
            return;
        };
        let look = pb::RelayConsumerLook {
            ids: consumers.iter().map(|consumer| consumer.id).collect(),
            ..pb::RelayConsumerLook::default()
        };
        if let Some(access) = others.iter().find(|access| access.place.shard == shard) {
            // Before a shard gets a consumer, the first one has it.
            let found = self.look(first, look).await;
            for id in found.map(|found| found.missing).unwrap_or_default() {
                // It is tried again.
                let _ = self.remove_from(access, id).await;
            }
            return;
        }
        let look = pb::RelayConsumerLook {
            revisions: consumers.iter().map(|consumer| consumer.revision).collect(),
            ..look
        };
        // One that does not answer holds up no other. The first shard is not told: it may have removed a consumer since.
        let set = others.iter().map(async |access| {
            let missing = self.look(access, look.clone()).await?.missing;
            for consumer in consumers.iter().filter(|consumer| missing.contains(&consumer.id)) {
                // It may have been removed since.
                if self.broker.has_consumer(shard, consumer) {
                    // It is tried again, and holds up no other.
                    let _ = self.set_in(access, consumer).await;
                }
            }
            Ok::<_, Refusal>(())
        });
        join_all(set).await;
    }
}
