//! The committed offsets of Kafka's groups. A group has one consumer in each stream for which it has committed.

use std::sync::Arc;

use super::{ConsumerHandler, not_found, query_by_name, target_of, unexpected};
use crate::base::boxed;
use crate::base::reason;
use crate::broker::{Consistency, ShardAccess};
use crate::wire::consumer_spec::RECORDS_PER_QUERY;
use crate::wire::internal::{self as pb, relay_consumer::What, relay_consumer_answer::Result as ConsumerResponse};
use crate::wire::kafka::consumer_name;
use crate::wire::v1;
use crate::{ConsumerTarget, Permission, RequestContext, ServiceError, StreamView};

/// The consumer of a group in one stream.
pub struct GroupOffsets<'a> {
    handler: &'a ConsumerHandler,
    context: &'a RequestContext,
    stream: Arc<StreamView>,
    name: String,
    record: pb::ConsumerRecord,
}

impl ConsumerHandler {
    /// Looks up a group's consumer. With `create`, the result is never `None`.
    pub async fn group_offsets<'a>(
        &'a self,
        context: &'a RequestContext,
        stream: &Arc<StreamView>,
        group: &str,
        mut create: bool,
    ) -> Result<Option<GroupOffsets<'a>>, ServiceError> {
        let (spec, name, is_required) = (&stream.spec, consumer_name(group), create);
        self.admission.ensure_accepting(context, Permission::Connect)?;
        context.require_consumer(&spec.namespace, &spec.name, ConsumerTarget::kafka_group(group))?;
        self.resolver.check_current(stream)?;
        let first = self.broker.shard(stream, 0)?;
        loop {
            let found = self
                .directory
                .query_consumers(&first, query_by_name(&name))
                .await?
                .consumers
                .pop();
            match found.and_then(|found| found.consumer) {
                Some(record) if record.spec.as_ref().is_some_and(|spec| spec.kafka_group == group) => {
                    return Ok(Some(GroupOffsets {
                        handler: self,
                        context,
                        stream: stream.clone(),
                        name,
                        record,
                    }));
                }
                Some(_) => {
                    let why = format!(
                        "stream {:?} has a consumer {name:?} that is not this Kafka group",
                        spec.name
                    );
                    return Err(ServiceError::new(reason::CONSUMER_DIFFERS, why));
                }
                None if !is_required => return Ok(None),
                None if !std::mem::take(&mut create) => return Err(not_found(stream, &name)),
                None => {}
            }
            let spec = Some(v1::ConsumerSpec {
                namespace: spec.namespace.clone(),
                stream: spec.name.clone(),
                name: name.clone(),
                kafka_group: group.to_owned(),
                // The messages that expire before the first commit do not count as skipped.
                start: Some(v1::StartPosition {
                    at: Some(v1::start_position::At::New(v1::New {})),
                }),
                ..v1::ConsumerSpec::default()
            });
            Box::pin(self.create_consumer(context, v1::CreateConsumerRequest { spec, ensure: false })).await?;
        }
    }

    /// Returns the groups that have offsets in a stream. The caller must check permissions before it reveals one.
    pub async fn kafka_groups(&self, stream: &StreamView) -> Result<Vec<String>, ServiceError> {
        let (first, mut groups) = (self.broker.shard(stream, 0)?, Vec::new());
        let mut query = pb::RelayConsumerLook {
            max: RECORDS_PER_QUERY,
            is_brief: true,
            ..Default::default()
        };
        loop {
            let page = self.directory.query_consumers(&first, query.clone()).await?.consumers;
            let is_last = page.len() < RECORDS_PER_QUERY as usize;
            for spec in page.into_iter().filter_map(|report| report.consumer?.spec) {
                groups.extend(Some(spec.kafka_group).filter(|group| !group.is_empty()));
                query.after = spec.name;
            }
            if is_last {
                return Ok(groups);
            }
        }
    }
}

impl GroupOffsets<'_> {
    pub fn stream(&self) -> &Arc<StreamView> {
        &self.stream
    }

    pub async fn get(&self, shard: u32) -> Result<Option<pb::CommittedOffset>, ServiceError> {
        let access = self.handler.broker.shard(&self.stream, shard)?;
        let directory = &self.handler.directory;
        let mut found = self.find_in(&access).await?;
        // The offset is valid only under the first shard's record, which a promoted or recovered shard may not have adopted yet.
        let record = found.as_ref().and_then(|found| found.consumer.as_ref());
        let is_current = record.is_some_and(|record| record.fingerprint() == self.record.fingerprint());
        if !is_current && shard > 0 && directory.has_versions() {
            directory
                .catch_up(&self.handler.broker.shard(&self.stream, 0)?, &access)
                .await?;
            found = self.find_in(&access).await?;
        }
        let is_known = found.is_some();
        if let Some(committed) = found.and_then(|found| found.committed) {
            return Ok(Some(committed));
        }
        // A recovery has lost the group in this shard, which stores this offset when it receives the group again.
        if !is_known && self.record.created_us < access.place.recovery_mark {
            let replicas = self.handler.broker.replicas();
            let access = replicas.ready(&access, Consistency::Linearizable).await?;
            return Ok(Some(pb::CommittedOffset {
                next: access.positions().floor.get(),
                ..Default::default()
            }));
        }
        // Without an offset in a shard that is newer than the group, `auto.offset.reset=latest` would skip its first records.
        // After a promotion, the group's record can list a shard that was lost and has been added again.
        let is_newer = shard as usize >= self.record.starts.len() || self.record.starts_before_epoch != 0;
        let start = (is_newer && shard >= self.stream.spec.original_shards()).then(|| pb::CommittedOffset {
            next: self.stream.spec.first_sequence.max(1),
            ..Default::default()
        });
        Ok(start)
    }

    async fn find_in(&self, access: &ShardAccess) -> Result<Option<pb::ConsumerFigures>, ServiceError> {
        let query = query_by_name(&self.name);
        let found = self
            .handler
            .directory
            .query_consumers(access, query)
            .await?
            .consumers
            .pop();
        Ok(found.filter(|found| {
            found
                .consumer
                .as_ref()
                .is_some_and(|record| record.id == self.record.id)
        }))
    }

    #[boxed]
    pub async fn commit(&self, shard: u32, commit: pb::OffsetCommit) -> Result<(), ServiceError> {
        let Self {
            handler,
            context,
            stream,
            ..
        } = self;
        handler
            .admission
            .ensure_accepting_changes(context, Permission::Connect)?;
        if commit.offset.is_some() {
            context.require_consume_or_manage(stream, target_of(&self.record))?;
        } else {
            context.require_manage_consumer(stream, target_of(&self.record))?;
            let target = format!("{}/{}/{}", stream.spec.namespace, stream.spec.name, self.name);
            handler
                .audit
                .record(
                    context,
                    "consumer.reset",
                    target,
                    format!("without an offset in shard {shard}"),
                )
                .await?;
        }
        let access = handler.broker.shard(stream, shard)?;
        let request = pb::RelayConsume {
            consumer: self.record.id,
            commit: Some(commit),
            ..Default::default()
        };
        let send = || {
            handler
                .broker
                .consumers()
                .consumer_request(&access, What::Consume(request.clone()))
        };
        let mut response = send().await?;
        if matches!(response, ConsumerResponse::NoConsumer(_)) && shard > 0 {
            // Another member's commit is still creating the consumer, or was interrupted.
            handler
                .directory
                .catch_up(&handler.broker.shard(stream, 0)?, &access)
                .await?;
            response = send().await?;
        }
        let ConsumerResponse::Consumed(consumed) = response else {
            return Err(unexpected());
        };
        if consumed.settled == 0 {
            return Err(ServiceError::new(
                reason::STALE_EPOCH,
                "the group has changed since the commit was checked",
            ));
        }
        Ok(())
    }

    pub async fn delete(self) -> Result<(), ServiceError> {
        let (namespace, stream) = self.stream.key();
        let request = v1::DeleteConsumerRequest {
            namespace,
            stream,
            name: self.name,
            id: self.record.id,
        };
        self.handler.delete_consumer(self.context, request).await.map(drop)
    }
}
