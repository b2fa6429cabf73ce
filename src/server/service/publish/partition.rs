//! Publishes one batch to a shard that the caller has chosen.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::rights::PublishRights;
use super::validated::{Candidate, ValidatedBatch};
use super::{PublishHandler, lost_outcome};
use crate::access::Rate;
use crate::base::reason;
use crate::broker::error::PublishError;
use crate::broker::publish::ingest::{Item, ReplyTo};
use crate::broker::publish::validate::Unvalidated;
use crate::machine::ItemOutcome;
use crate::model::{Sequence, TimeUs};
use crate::wire::{internal as pb, v1};
use crate::{Permission, RequestContext, ServiceError, StreamView};

/// Time that a batch waits for memory, and for room in its queue. A rejection would let the producer's next batch overtake it.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(5);

/// A batch that this node has built, without message IDs.
pub struct PartitionBatch {
    pub shard: u32,
    pub batch: Bytes,
    pub producer: Option<pb::ProducerStamp>,
    /// The producer has not pipelined this batch behind another.
    pub is_oldest: bool,
}

impl PublishHandler {
    /// Queues a batch. The returned future yields its first sequence and its append time, once the batch is durable.
    pub async fn submit(
        &self,
        context: &RequestContext,
        stream: &Arc<StreamView>,
        sent: PartitionBatch,
    ) -> Result<impl Future<Output = Result<(Sequence, TimeUs), ServiceError>> + use<>, ServiceError> {
        context.throttle(Rate::Publish).await;
        let stream = match stream.copy {
            Some(_) => &self.resolver.await_failover(stream).await,
            None => stream,
        };
        let permission = Permission::stream(v1::Action::Publish, &stream.spec.namespace, &stream.spec.name);
        self.admission.ensure_accepting_changes(context, permission)?;
        self.resolver.check_writes(stream)?;
        let (started, access) = (Instant::now(), self.broker.shard(stream, sent.shard)?);
        let admit = async {
            self.broker.publishes().admit(access.place.group)?;
            let candidate = Candidate {
                batch: Unvalidated::Built(&sent.batch),
                shard: sent.shard,
                map_epoch: stream.map.epoch(),
                expect: None,
            };
            let rights = PublishRights::compile(context, stream)?;
            let batch = ValidatedBatch::new(self, (context, &rights), stream, candidate)?;
            if batch.needs_split(stream) {
                let why = "the batch has too many records for this stream; use smaller batches";
                return Err(ServiceError::new(reason::BATCH_TOO_LARGE, why));
            }
            let permit = match batch.reserve(self) {
                Ok(permit) => permit,
                Err(error) => {
                    let memory = self.broker.publish_memory().acquire(batch.bytes());
                    tokio::time::timeout(ADMISSION_TIMEOUT, memory)
                        .await
                        .ok()
                        .and_then(Result::ok)
                        .ok_or(error)?
                }
            };
            Ok((batch, permit))
        };
        let (batch, permit) = admit
            .await
            .inspect_err(|error| self.broker.metrics().record_rejection(error.reason.word))?;
        context.charge_session(Rate::Publish, batch.bytes() as u64);
        let (reply, mut outcome) = mpsc::channel(1);
        let mut content = batch.content;
        // The shard need not compute a digest.
        (content.producer, content.digest) = (sent.producer, sent.producer.map(|_| 0));
        content.earlier_settled = sent.is_oldest;
        let item = Item::new(content, permit, ReplyTo::new(0, started, &reply));
        let ingest = self.broker.publishes().ingest(&access);
        ingest.submit_within(item, ADMISSION_TIMEOUT).await;
        Ok(async move {
            match outcome.recv().await.ok_or_else(lost_outcome)?.1? {
                ItemOutcome::Stored(stored) => Ok((stored.first, stored.append_time)),
                ItemOutcome::Rejected(rejection) => Err(PublishError::Refused(rejection).into()),
                ItemOutcome::AllDuplicates(_) => Err(lost_outcome().into()),
            }
        })
    }
}
