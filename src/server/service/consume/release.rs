//! Releases an exclusive consumer from the session that holds it.

use futures_util::future::join_all;

use super::unexpected;
use crate::base::reason;
use crate::service::{Service, ServiceError};
use crate::wire::internal as pb;
use crate::wire::v1::{self, ConsumerSharing};
use pb::SettledKind;
use pb::relay_consumer::What;
use pb::relay_consumer_answer::Result as Answered;

impl Service {
    pub async fn release_consumer(
        &self,
        request: v1::ReleaseConsumerRequest,
    ) -> Result<v1::ReleaseConsumerResponse, ServiceError> {
        self.ensure_accepting_changes()?;
        let known = self
            .consumer(&request.namespace, &request.stream, &request.name)
            .await?;
        if known.spec().sharing() != ConsumerSharing::Exclusive {
            let what = "the consumer is not exclusive, so there is nothing to release";
            return Err(ServiceError::new(reason::BAD_REQUEST, what));
        }
        let first = known.shards.first().ok_or_else(unexpected)?;
        let consume = pb::RelayConsume {
            consumer: known.consumer.id,
            claim: Some(pb::Claim::default()),
            ..pb::RelayConsume::default()
        };
        let Answered::Consumed(current) = self.broker.ask_consumer(first, What::Consume(consume)).await? else {
            return Err(unexpected());
        };
        if current.holder == 0 {
            return Ok(v1::ReleaseConsumerResponse::default());
        }
        let shards = self.describe_consumer(&known).await.shards;
        let settled = |kind: SettledKind| pb::Settled {
            kind: kind.into(),
            session: current.holder,
            ..pb::Settled::default()
        };
        let consume = pb::RelayConsume {
            consumer: known.record.id,
            // The client has not returned its prefetched messages, so the session counts as lost.
            settled: [SettledKind::Left, SettledKind::Ended].map(settled).into(),
            ..pb::RelayConsume::default()
        };
        let release = |shard| self.broker.ask_consumer(shard, What::Consume(consume.clone()));
        let Answered::Consumed(_) = release(first).await? else {
            return Err(unexpected());
        };
        // The release is now committed. In any shard that misses it, the next holder takes over.
        join_all(known.shards.iter().skip(1).map(release)).await;
        Ok(v1::ReleaseConsumerResponse {
            holder: match shards.first() {
                Some(shard) if !shard.holder.is_empty() => shard.holder.clone(),
                Some(_) | None => format!("session {:016x}", said.holder),
            },
        })
    }
}
