//! `Produce` and `InitProducerId`.
//!
//! One record batch becomes one stored batch without message IDs, because a dropped duplicate would shift the offsets
//! that clients compute.
//!
//! Shards forget idle producers, and not every client recovers from `UNKNOWN_PRODUCER_ID`. An unknown producer can
//! therefore start at any sequence, but only with a batch that it retries on the same connection.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kafka_protocol::messages::produce_response::{PartitionProduceResponse, TopicProduceResponse};
use kafka_protocol::messages::{InitProducerIdRequest, InitProducerIdResponse, ProduceResponse, TopicName};

use crate::error::{Code, Error, Result, code};
use crate::frame::{Frame, Response, invalid};
use crate::message::{Mapping, offset_of};
use crate::parser::Parser;
use crate::records::Batch;
use crate::request::{Request, partition, text};
use crate::service::kafka::PartitionBatch;
use crate::service::{Permission, StreamView};
use crate::topic_config::uses_append_time;
use crate::wire::kafka::{SEQUENCES, stamp};
use crate::wire::{internal as pb, v1};

/// Time after which a connection may forget a producer.
const PIPELINE_TIMEOUT: Duration = Duration::from_secs(120);
const PIPELINES_MAX: usize = 100_000;

pub fn no_transactions() -> Error {
    // Clients retry other codes until they time out.
    Error::new(
        Code::TransactionalIdAuthorizationFailed,
        "Mainstem does not support transactions; remove transactional.id",
    )
}

/// The sequence of the last batch of each producer and partition on a connection.
#[derive(Default)]
pub struct Pipelines(HashMap<u64, (u64, Instant)>);

impl Pipelines {
    /// Records a batch, and returns whether the client has gone back to it. Only then is it known to be the client's
    /// oldest batch, because an earlier one may have failed, or may be in flight to another node.
    fn is_retry(&mut self, partition: (&str, i32), stamp: &pb::ProducerStamp) -> bool {
        if self.0.len() == self.0.capacity() {
            self.0.retain(|_, (_, at)| at.elapsed() < PIPELINE_TIMEOUT);
        }
        let key = self.0.hasher().hash_one((partition, stamp.producer_id, stamp.epoch));
        let previous = self.0.insert(key, (stamp.sequence, Instant::now()));
        previous.is_some_and(|(last, _)| last.wrapping_sub(stamp.sequence) % SEQUENCES < SEQUENCES / 2)
    }
}

impl Request<'_> {
    pub async fn init_producer_id(&self, request: InitProducerIdRequest) -> InitProducerIdResponse {
        let response = InitProducerIdResponse::default();
        if request.transactional_id.is_some_and(|id| !id.is_empty()) {
            return response.with_error_code(no_transactions().report());
        }
        // Random IDs need no coordination, even between regions.
        response.with_producer_id(rand::random_range(1..=i64::MAX).into())
    }

    /// Queues the batches in order. The returned future waits for their acks.
    pub async fn produce(
        &self,
        frame: Frame,
        pipelines: &mut Pipelines,
    ) -> Result<BoxFuture<'static, Result<Response>>> {
        if pipelines.0.len() > PIPELINES_MAX {
            return Err(invalid("the connection has too many producers"));
        }
        let mut parser = Parser::new(&frame.bytes, self.header.version >= 9);
        let (transaction, acks, _timeout) = (parser.string()?, parser.input.i16()?, parser.input.i32()?);
        let mut topics = Vec::new();
        let sent = parser.list(|topic| {
            Ok((
                topic.string()?,
                topic.list(|partition| Ok((partition.input.i32()?, partition.bytes()?)))?,
            ))
        })?;
        for (name, partitions) in sent {
            let topic = match (transaction, acks) {
                ("", -1..=1) => self.writable(name).await,
                ("", _) => Err(Error::new(Code::InvalidRequiredAcks, "acks must be 0, 1 or all")),
                _ => Err(no_transactions()),
            };
            let mut pending = Vec::new();
            for (index, records) in partitions {
                pending.push((index, self.submit(&topic, (name, index), records, pipelines).await));
            }
            topics.push((text::<TopicName>(name), pending));
        }
        let header = self.header.clone();
        Ok(Box::pin(async move {
            let mut response = ProduceResponse::default();
            for (name, pending) in topics {
                let mut topic = TopicProduceResponse::default().with_name(name);
                for (index, submitted) in pending {
                    let stored = async { submitted?.await }.await;
                    let ack = PartitionProduceResponse::default()
                        .with_index(index)
                        .with_error_code(code(&stored));
                    topic.partition_responses.push(match stored {
                        Ok((offset, time_ms)) => ack.with_base_offset(offset).with_log_append_time_ms(time_ms),
                        Err(error) => ack.with_base_offset(-1).with_error_message(Some(text(&error.message))),
                    });
                }
                response.responses.push(topic);
            }
            if acks != 0 {
                header.respond(&response)
            } else if response
                .responses
                .iter()
                .flat_map(|topic| &topic.partition_responses)
                .all(|ack| ack.error_code == 0)
            {
                Ok(Response::default())
            } else {
                // Closing the connection is the only way to report the failure.
                Err(Code::NetworkException.into())
            }
        }))
    }

    async fn writable(&self, name: &str) -> Result<Arc<StreamView>> {
        let stream = self.topic(name).await?;
        let publish = Permission::stream(v1::Action::Publish, self.namespace, &stream.spec.name);
        // Deny the request before its records are decompressed.
        if !self.context.allows(publish) {
            self.context.require(publish)?;
        }
        if mainstem_protocol::wire::topics::is_retired(&stream.spec) {
            return Err(Error::new(
                Code::PolicyViolation,
                format!("stream {name:?} has a successor, or is an unfinished one"),
            ));
        }
        if stream.shards.len() > 1 && !stream.spec.explicit_shards {
            let why = format!(
                "Kafka clients cannot write to stream {name:?}, because it has several shards and was created without --explicit-shards"
            );
            return Err(Error::new(Code::PolicyViolation, why));
        }
        Ok(stream)
    }

    /// Queues one batch. The returned future yields its first offset, and its append time or -1.
    async fn submit(
        &self,
        topic: &Result<Arc<StreamView>>,
        (name, index): (&str, i32),
        records: &[u8],
        pipelines: &mut Pipelines,
    ) -> Result<BoxFuture<'static, Result<(i64, i64)>>> {
        let batch = Batch::parse(records)?;
        let producer = batch.producer.map(|(id, epoch, sequence)| stamp(id, epoch, sequence));
        let is_retry = producer.is_some_and(|stamp| pipelines.is_retry((name, index), &stamp));
        let (stream, shard) = partition(topic, index)?;
        let started = Instant::now();
        let batch = Mapping::new(stream).to_batch(&batch, self.service.stores_kafka_batches(stream));
        if started.elapsed() > Duration::from_millis(1) {
            tokio::task::yield_now().await;
        }
        let sent = PartitionBatch {
            shard,
            batch: batch?,
            producer,
            is_oldest: is_retry,
        };
        let stored = self.service.publish.submit(self.context, stream, sent).await;
        let stored = stored.map_err(|error| self.write_error(error))?;
        let reports_time = uses_append_time(&stream.spec);
        Ok(Box::pin(stored.map(move |stored| match stored.map_err(Error::from) {
            // Some clients treat this error as fatal, even if they are about to retry the preceding batch.
            Err(error) if error.code == Code::OutOfOrderSequenceNumber && !is_retry => {
                Err(Code::RequestTimedOut.into())
            }
            Err(error) => Err(error),
            Ok((first, time)) if reports_time => Ok((offset_of(first), (time.get() / 1_000) as i64)),
            Ok((first, _)) => Ok((offset_of(first), -1)),
        })))
    }
}
