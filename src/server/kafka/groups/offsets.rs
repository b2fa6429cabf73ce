//! `OffsetCommit`, `OffsetFetch` and `OffsetDelete`.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::offset_commit_request::OffsetCommitRequestPartition;
use kafka_protocol::messages::offset_commit_response::{OffsetCommitResponsePartition, OffsetCommitResponseTopic};
use kafka_protocol::messages::offset_delete_response::{OffsetDeleteResponsePartition, OffsetDeleteResponseTopic};
use kafka_protocol::messages::offset_fetch_response::{
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};
use kafka_protocol::messages::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse, OffsetFetchRequest,
    OffsetFetchResponse, TopicName,
};

use super::index::Purpose;
use super::state::{CONSUMER, Caller, topics_of};
use super::{CHANGE, check_id, store};
use crate::error::{Code, Error, Result, code};
use crate::message::sequence_of;
use crate::model::Sequence;
use crate::request::{Request, distinct, each, partition, text};
use crate::service::kafka::GroupOffsets;
use crate::wire::internal as pb;
use crate::wire::kafka::topic_name;

/// Kafka's default.
const METADATA_BYTES_MAX: usize = 4_096;

/// The partitions to fetch, or `None` for all that have an offset.
type Wanted = Option<Vec<(TopicName, Vec<i32>)>>;

/// Maps the failure of a shard. After any other code, librdkafka never starts to read its assigned partitions.
pub fn for_offsets(error: impl Into<Error>) -> Error {
    error.into().if_temporary(Code::CoordinatorLoadInProgress)
}

/// Treats a deleted topic as one without offsets.
pub fn unless_deleted<T: Default>(result: Result<T, impl Into<Error>>) -> Result<T> {
    match result.map_err(for_offsets) {
        Err(error) if error.code == Code::UnknownTopicOrPartition => Ok(T::default()),
        result => result,
    }
}

impl<'a> Request<'a> {
    async fn offsets(&self, topic: &str, group: &str, create: bool) -> Result<Option<GroupOffsets<'a>>> {
        let (stream, consumers) = (self.topic(topic).await?, &self.service.consumers);
        let found = consumers.group_offsets(self.context, &stream, group, create).await;
        let found = found.map_err(Error::from).map_err(|error| {
            let has_other_groups = || self.context.may_see_groups(self.namespace, &stream.spec.name);
            if error.code == Code::TopicAuthorizationFailed && has_other_groups() && !self.may_see_group(&stream, group)
            {
                Error::new(Code::GroupAuthorizationFailed, error.message)
            } else {
                error
            }
        })?;
        if create {
            self.kafka.group_index.add(stream.id, group);
        }
        Ok(found)
    }

    pub async fn offset_commit(&self, request: OffsetCommitRequest) -> OffsetCommitResponse {
        let (id, caller) = (
            &request.group_id,
            Caller {
                id: &request.member_id,
                instance: request.group_instance_id.as_deref(),
            },
        );
        let revision = &self
            .with_group(id, CHANGE, |group| {
                group.check_commit(caller, request.generation_id_or_member_epoch)
            })
            .await;
        let topics = each(request.topics, |topic| async move {
            let stream = &self.topic(&topic.name).await;
            let check = |wanted: &OffsetCommitRequestPartition| {
                let revision = revision.clone()?;
                partition(stream, wanted.partition_index)?;
                if wanted.committed_metadata.as_deref().unwrap_or_default().len() > METADATA_BYTES_MAX {
                    return Err(Code::OffsetMetadataTooLarge.into());
                }
                Ok::<_, Error>(revision)
            };
            // A rejected commit must not create its group.
            let found = &if topic.partitions.iter().any(|wanted| check(wanted).is_ok()) {
                self.offsets(&topic.name, id, true).await
            } else {
                Ok(None)
            };
            let partitions = each(topic.partitions, |wanted| async move {
                let commit = async {
                    let revision = check(&wanted)?;
                    let offsets = found.as_ref().map_err(Error::clone)?;
                    let offsets = offsets.as_ref().ok_or(Code::CoordinatorLoadInProgress)?;
                    let metadata = wanted.committed_metadata.as_deref().unwrap_or_default().to_owned();
                    let offset = Some(pb::CommittedOffset {
                        next: sequence_of(wanted.committed_offset).get(),
                        metadata,
                    });
                    let commit = pb::OffsetCommit { offset, revision };
                    let committed = offsets.commit(wanted.partition_index as u32, commit).await;
                    committed.map_err(|error| self.write_error(error))
                };
                OffsetCommitResponsePartition::default()
                    .with_partition_index(wanted.partition_index)
                    .with_error_code(code(&commit.await.map_err(for_offsets)))
            });
            OffsetCommitResponseTopic::default()
                .with_name(topic.name)
                .with_partitions(partitions.await)
        });
        OffsetCommitResponse::default().with_topics(topics.await)
    }

    pub async fn offset_fetch(&self, request: OffsetFetchRequest) -> OffsetFetchResponse {
        let mut response = OffsetFetchResponse::default();
        for group in distinct(request.groups, |group| group.group_id.clone()) {
            let wanted = group.topics.map(|topics| {
                topics
                    .into_iter()
                    .map(|topic| (topic.name, topic.partition_indexes))
                    .collect()
            });
            response.groups.push(self.fetch_group(&group.group_id, wanted).await);
        }
        if self.header.version < 8 {
            let wanted = request.topics.map(|topics| {
                topics
                    .into_iter()
                    .map(|topic| (topic.name, topic.partition_indexes))
                    .collect()
            });
            let group = self.fetch_group(&request.group_id, wanted).await;
            response.error_code = if self.header.version >= 2 { group.error_code } else { 0 };
            response.topics.extend(group.topics.into_iter().map(|topic| {
                let partitions = topic.partitions.into_iter().map(|found| {
                    let partition = OffsetFetchResponsePartition::default()
                        .with_partition_index(found.partition_index)
                        .with_error_code(found.error_code);
                    partition
                        .with_committed_offset(found.committed_offset)
                        .with_metadata(found.metadata)
                });
                OffsetFetchResponseTopic::default()
                    .with_name(topic.name)
                    .with_partitions(partitions.collect())
            }));
        }
        response
    }

    async fn fetch_group(&self, id: &str, wanted: Wanted) -> OffsetFetchResponseGroup {
        let topics = async {
            check_id(id)?;
            if let Some(wanted) = wanted {
                let mut merged = BTreeMap::<TopicName, Vec<i32>>::new();
                wanted
                    .into_iter()
                    .for_each(|(name, indexes)| merged.entry(name).or_default().extend(indexes));
                return Ok(each(Vec::from_iter(merged), |(name, indexes)| async move {
                    self.fetch_topic(id, &self.offsets(&name, id, false).await, name, indexes)
                        .await
                })
                .await);
            }
            let mut topics = Vec::new();
            for offsets in self.all_offsets(id, Purpose::View).await? {
                let (name, count) = (
                    text(topic_name(&offsets.stream().spec)),
                    offsets.stream().shards.len() as i32,
                );
                let mut topic = self
                    .fetch_topic(id, &Ok(Some(offsets)), name, (0..count).collect())
                    .await;
                topic
                    .partitions
                    .retain(|found| found.committed_offset >= 0 || found.error_code != 0);
                topics.extend(Some(topic).filter(|topic| !topic.partitions.is_empty()));
            }
            Ok(topics)
        }
        .await;
        let mut group = OffsetFetchResponseGroup::default()
            .with_group_id(text(id))
            .with_error_code(code(&topics))
            .with_topics(topics.unwrap_or_default());
        // Clients retry only after an error of the whole group, and some treat a failed partition as having no offset.
        let of_group = [
            Code::CoordinatorLoadInProgress,
            Code::InvalidGroupId,
            Code::GroupAuthorizationFailed,
        ];
        let of_group = of_group.map(|error| error.code());
        if let Some(failed) = group
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .find(|found| of_group.contains(&found.error_code))
        {
            group.error_code = failed.error_code;
        }
        group
    }

    pub async fn offset_delete(&self, request: OffsetDeleteRequest) -> OffsetDeleteResponse {
        let mut response = OffsetDeleteResponse::default();
        let (group, revision) = match self.existing_group(&request.group_id, CHANGE).await {
            Ok((group, _)) if !group.members.is_empty() && group.protocol_type != CONSUMER => {
                return response.with_error_code(Code::NonEmptyGroup.code());
            }
            Ok(found) => found,
            Err(error) => return response.with_error_code(error.report()),
        };
        for topic in request.topics {
            let is_subscribed = group
                .members
                .values()
                .flat_map(topics_of)
                .any(|name| name == topic.name.as_str());
            let indexes = Vec::from_iter(topic.partitions.iter().map(|wanted| wanted.partition_index));
            let results = if is_subscribed {
                vec![Err(Code::GroupSubscribedToTopic.into()); indexes.len()]
            } else {
                self.delete_offsets(&topic.name, &group.id, revision, &indexes).await
            };
            let stream = self.topic(&topic.name).await;
            let partitions = indexes.into_iter().zip(results).map(|(index, deleted)| {
                let deleted = partition(&stream, index).and(deleted);
                OffsetDeleteResponsePartition::default()
                    .with_partition_index(index)
                    .with_error_code(code(&deleted.map_err(for_offsets)))
            });
            response.topics.push(
                OffsetDeleteResponseTopic::default()
                    .with_name(topic.name)
                    .with_partitions(partitions.collect()),
            );
        }
        response
    }

    /// Deletes a group's offsets in some partitions of a topic, and returns the result for each.
    async fn delete_offsets(&self, topic: &str, group: &str, revision: u64, indexes: &[i32]) -> Vec<Result<()>> {
        let offsets = match self.offsets(topic, group, false).await {
            Ok(Some(offsets)) => offsets,
            absent => return vec![absent.map(drop); indexes.len()],
        };
        let all = BTreeSet::from_iter(0..offsets.stream().shards.len() as i32);
        // A consumer without offsets would report the whole topic as its backlog.
        if all == indexes.iter().copied().collect() {
            return vec![self.delete_consumer(offsets).await; indexes.len()];
        }
        let offsets = &offsets;
        each(indexes.to_vec(), |index| async move {
            let deletion = pb::OffsetCommit { offset: None, revision };
            Ok(offsets.commit(index as u32, deletion).await?)
        })
        .await
    }

    async fn fetch_topic(
        &self,
        group: &str,
        offsets: &Result<Option<GroupOffsets<'_>>>,
        name: TopicName,
        indexes: Vec<i32>,
    ) -> OffsetFetchResponseTopics {
        let topic = &name;
        let partitions = each(distinct(indexes, Clone::clone), |index| async move {
            let found = unless_deleted(match offsets {
                Ok(offsets) => self.resume_offset(group, offsets.as_ref(), topic, index as u32).await,
                Err(error) => Err(error.clone()),
            });
            let partition = OffsetFetchResponsePartitions::default()
                .with_partition_index(index)
                .with_error_code(code(&found));
            let found = found.ok().flatten().unwrap_or_default();
            partition
                .with_committed_offset(found.next.wrapping_sub(1) as i64)
                .with_metadata(Some(found.metadata.into()))
        });
        let partitions = partitions.await;
        OffsetFetchResponseTopics::default()
            .with_name(name)
            .with_partitions(partitions)
    }

    /// Returns the offset at which a group resumes a partition.
    async fn resume_offset(
        &self,
        group: &str,
        offsets: Option<&GroupOffsets<'_>>,
        topic: &str,
        shard: u32,
    ) -> Result<Option<pb::CommittedOffset>> {
        if let Some(offsets) = offsets
            && let Some(mut committed) = offsets.get(shard).await?
        {
            // An offset after the last record would make the group's lag negative.
            let (read, next) = (&self.service.read, Sequence::new(committed.next));
            committed.next = read
                .equivalent_position(self.context, offsets.stream(), shard, next)
                .await?
                .get();
            return Ok(Some(committed));
        }
        let stream = self.topic(topic).await?;
        if !(stream.spec.original_shards()..stream.spec.shards).contains(&shard) {
            return Ok(None);
        }
        // With `auto.offset.reset=latest`, a running group would skip the first records of an added partition.
        let (_, record) = store::load(self.service, &store::subject(self.namespace, group))
            .await
            .map_err(|error| Error::new(Code::CoordinatorLoadInProgress, error.message))?;
        let is_added = record
            .initial_partitions
            .get(topic)
            .is_some_and(|count| shard >= *count);
        Ok(is_added.then(|| pb::CommittedOffset {
            next: stream.spec.first_sequence.max(1),
            ..Default::default()
        }))
    }
}
