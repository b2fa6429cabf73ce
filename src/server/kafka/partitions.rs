//! The APIs with which tools inspect the placement and the size of partitions.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::describe_log_dirs_response::{
    DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
};
use kafka_protocol::messages::describe_topic_partitions_response::{
    Cursor, DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use kafka_protocol::messages::elect_leaders_response::{PartitionResult, ReplicaElectionResult};
use kafka_protocol::messages::list_partition_reassignments_response::{
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use kafka_protocol::messages::{
    DescribeLogDirsRequest, DescribeLogDirsResponse, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    ElectLeadersRequest, ElectLeadersResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    TopicName,
};

use crate::error::{Code, Error, Result, status};
use crate::metadata::broker_id;
use crate::request::{Request, partition, text};
use crate::wire::kafka::topic_name;
use crate::wire::v1;

/// Kafka's default for the partitions in one page.
const PAGE_MAX: i32 = 2_000;

type Selection = BTreeMap<TopicName, Vec<i32>>;

impl Request<'_> {
    /// Returns the partitions that a request names, or else all.
    fn select<T>(&self, named: Option<Vec<T>>, entry: fn(T) -> (TopicName, Vec<i32>)) -> Selection {
        match named {
            Some(named) => named.into_iter().map(entry).collect(),
            None => self
                .topics()
                .iter()
                .map(|stream| {
                    (
                        text(topic_name(&stream.spec)),
                        (0..stream.shards.len() as i32).collect(),
                    )
                })
                .collect(),
        }
    }

    pub async fn describe_topic_partitions(
        &self,
        request: DescribeTopicPartitionsRequest,
    ) -> DescribeTopicPartitionsResponse {
        let mut names = BTreeSet::from_iter(request.topics.into_iter().map(|topic| topic.name));
        if names.is_empty() {
            names.extend(
                self.topics()
                    .iter()
                    .map(|stream| text::<TopicName>(topic_name(&stream.spec))),
            );
        }
        let (from, brokers, mut response) = (
            request.cursor.unwrap_or_default(),
            self.brokers(),
            DescribeTopicPartitionsResponse::default(),
        );
        let mut left = request.response_partition_limit.clamp(1, PAGE_MAX) as usize;
        for name in names.split_off(&from.topic_name) {
            let found = self
                .topic(&name)
                .await
                .map(|stream| self.describe_topic(&stream, &brokers));
            let mut topic = DescribeTopicPartitionsResponseTopic::default()
                .with_name(Some(name.clone()))
                .with_error_code(status(&found).0);
            let found = found.unwrap_or_default();
            let mut partitions = found
                .partitions
                .into_iter()
                .filter(|one| name != from.topic_name || one.partition_index >= from.partition_index);
            topic.partitions.extend(partitions.by_ref().take(left).map(|one| {
                DescribeTopicPartitionsResponsePartition::default()
                    .with_partition_index(one.partition_index)
                    .with_leader_id(one.leader_id)
                    .with_replica_nodes(one.replica_nodes)
                    .with_isr_nodes(one.isr_nodes)
                    .with_offline_replicas(one.offline_replicas)
                    .with_eligible_leader_replicas(Some(Vec::new()))
                    .with_last_known_elr(Some(Vec::new()))
            }));
            left -= topic.partitions.len();
            if topic.error_code != 0 || !topic.partitions.is_empty() {
                response.topics.push(topic.with_topic_id(found.topic_id));
            }
            if let Some(next) = partitions.next() {
                return response.with_next_cursor(Some(
                    Cursor::default()
                        .with_topic_name(name.clone())
                        .with_partition_index(next.partition_index),
                ));
            }
        }
        response
    }

    pub async fn list_partition_reassignments(
        &self,
        request: ListPartitionReassignmentsRequest,
    ) -> ListPartitionReassignmentsResponse {
        let mut response = ListPartitionReassignmentsResponse::default();
        for (name, indexes) in self.select(request.topics, |topic| (topic.name, topic.partition_indexes)) {
            let Ok(stream) = self.topic(&name).await else { continue };
            let moving = Vec::from_iter(indexes.into_iter().filter_map(|index| {
                let group = self.service.group_of(&stream, index as usize)?;
                let (change, mut moving) = (
                    group.change.as_ref()?,
                    OngoingPartitionReassignment::default().with_partition_index(index),
                );
                for replica in &group.replicas {
                    let node = broker_id(replica.node_id);
                    moving.replicas.push(node);
                    moving
                        .adding_replicas
                        .extend(change.add.contains(&replica.replica_id).then_some(node));
                    moving
                        .removing_replicas
                        .extend(change.remove.contains(&replica.replica_id).then_some(node));
                }
                Some(moving)
            }));
            if !moving.is_empty() {
                response.topics.push(
                    OngoingTopicReassignment::default()
                        .with_name(name)
                        .with_partitions(moving),
                );
            }
        }
        response
    }

    /// Starts no election, because the cluster balances its leaders itself, and never elects one without a quorum.
    pub async fn elect_leaders(&self, request: ElectLeadersRequest) -> ElectLeadersResponse {
        let (brokers, mut response) = (self.brokers(), ElectLeadersResponse::default());
        for (name, indexes) in self.select(request.topic_partitions, |topic| (topic.topic, topic.partitions)) {
            let topic = self.topic(&name).await;
            let described = topic
                .as_ref()
                .map(|stream| self.describe_partitions(stream, &brokers))
                .unwrap_or_default();
            let results = indexes.into_iter().map(|index| {
                let code = match partition(&topic, index).map(|(_, shard)| &described[shard as usize]) {
                    Ok(found) if found.isr_nodes.len() > found.offline_replicas.len() => Code::ElectionNotNeeded,
                    Ok(_) => Code::EligibleLeadersNotAvailable,
                    Err(error) => error.code,
                };
                PartitionResult::default()
                    .with_partition_id(index)
                    .with_error_code(code.code())
            });
            response.replica_election_results.push(
                ReplicaElectionResult::default()
                    .with_topic(name)
                    .with_partition_result(results.collect()),
            );
        }
        response
    }

    pub async fn describe_log_dirs(&self, request: DescribeLogDirsRequest) -> DescribeLogDirsResponse {
        let topics = self
            .local_sizes(self.select(request.topics, |topic| (topic.topic, topic.partitions)))
            .await;
        let directory = DescribeLogDirsResult::default()
            .with_log_dir(text("data"))
            .with_error_code(status(&topics).0);
        DescribeLogDirsResponse::default().with_results(vec![directory.with_topics(topics.unwrap_or_default())])
    }

    /// Returns the uncompressed sizes of the replicas on this node.
    async fn local_sizes(&self, mut wanted: Selection) -> Result<Vec<DescribeLogDirsTopic>, Error> {
        let (mut request, mut topics) = (
            v1::ListStreamsRequest {
                namespace: self.namespace.to_owned(),
                ..Default::default()
            },
            Vec::new(),
        );
        loop {
            let page = self.service.streams.list_streams(self.context, request.clone()).await?;
            for stream in page.streams {
                let Some((name, indexes)) =
                    wanted.remove_entry(&text::<TopicName>(topic_name(&stream.spec.unwrap_or_default())))
                else {
                    continue;
                };
                let shards = indexes
                    .into_iter()
                    .filter_map(|index| stream.shards.get(index as usize));
                let local = shards.filter(|shard| {
                    shard
                        .replicas
                        .iter()
                        .any(|replica| replica.node_id == self.kafka.options.node_id)
                });
                let sizes = local.map(|shard| {
                    DescribeLogDirsPartition::default()
                        .with_partition_index(shard.index as i32)
                        .with_partition_size(shard.bytes.saturating_sub(shard.offloaded_bytes) as i64)
                });
                topics.push(
                    DescribeLogDirsTopic::default()
                        .with_name(name)
                        .with_partitions(sizes.collect()),
                );
            }
            if page.next_page_token.is_empty() {
                return Ok(topics);
            }
            request.page_token = page.next_page_token;
        }
    }
}
