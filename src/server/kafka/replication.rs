//! The replication factor of a topic, and `AlterPartitionReassignments`, which changes it.
//!
//! Two Kafka replicas survive the loss of one, but two Raft voters do not. A topic with the factor 2 therefore has three
//! replicas. Its metadata lists two of them, because tools would otherwise recreate the topic to correct the difference.

use std::collections::BTreeSet;

use kafka_protocol::messages::alter_partition_reassignments_request::ReassignableTopic;
use kafka_protocol::messages::alter_partition_reassignments_response::{
    ReassignablePartitionResponse, ReassignableTopicResponse,
};
use kafka_protocol::messages::metadata_response::MetadataResponsePartition;
use kafka_protocol::messages::{AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse};

use crate::error::{Code, Error, Result, status};
use crate::metadata::broker_id;
use crate::model::limits::REPLICAS_MAX;
use crate::request::{Request, distinct, each};
use crate::service::Service;
use crate::topic_config::TopicConfig;
use crate::wire::spec::REPLICAS_DEFAULT;
use crate::wire::v1::StreamSpec;

/// The key in `kafka_config` that marks a stream whose factor differs from its replicas.
const FACTOR: &str = "replication.factor";

/// Returns the replication factor that Kafka clients see.
pub fn factor_of(spec: &StreamSpec) -> u32 {
    // An operator's own number of replicas ends the declared factor.
    let applies = spec.replicas == 3 || spec.target_replicas != 0;
    let declared = spec.kafka_config.get(FACTOR).and_then(|factor| factor.parse().ok());
    match declared {
        Some(factor @ 1..=2) if applies => spec.replicas.min(factor),
        Some(_) | None => spec.replicas,
    }
}

/// Reduces the replicas of a partition to `factor`, starting with its leader. An offline one is next, so that monitors see it.
pub fn list_replicas(partition: &mut MetadataResponsePartition, factor: u32) {
    let mut listed = partition.replica_nodes.clone();
    listed.sort_by_key(|node| (*node != partition.leader_id, !partition.offline_replicas.contains(node)));
    listed.truncate(factor as usize);
    partition.replica_nodes.retain(|node| listed.contains(node));
    partition.isr_nodes.retain(|node| listed.contains(node));
    partition.offline_replicas.retain(|node| listed.contains(node));
}

fn bad_assignment(why: &str) -> Error {
    Error::new(Code::InvalidReplicaAssignment, why)
}

/// Returns the number of replicas that a request gives to each of a topic's `partitions`.
fn requested_factor(topic: &ReassignableTopic, partitions: usize) -> Result<usize> {
    let mut factors = BTreeSet::new();
    for partition in &topic.partitions {
        let replicas = partition.replicas.as_ref();
        let replicas =
            replicas.ok_or_else(|| bad_assignment("to cancel a change, assign the previous number of replicas"))?;
        factors.insert(replicas.len());
    }
    let named = BTreeSet::from_iter(topic.partitions.iter().map(|partition| partition.partition_index));
    match factors.first() {
        Some(factor) if factors.len() == 1 && named.into_iter().eq(0..partitions as i32) => Ok(*factor),
        Some(_) | None => Err(bad_assignment(
            "the request must give every partition of the topic the same number of replicas",
        )),
    }
}

/// Sets the replicas of a stream from a replication factor. A factor of 1 is the default of many tools, and a majority of
/// two replicas survives no failure, so both get the cluster's default.
pub fn set_factor(service: &Service, spec: &mut StreamSpec, factor: i64) -> Result<()> {
    let nodes = service.nodes().len() as u32;
    let max = REPLICAS_MAX.min(nodes);
    if !(1..=max.into()).contains(&factor) {
        let why = format!("the replication factor must be between 1 and {max}, not {factor}");
        return Err(Error::new(Code::InvalidReplicationFactor, why));
    }
    spec.kafka_config.remove(FACTOR);
    let factor = factor as u32;
    if factor < REPLICAS_DEFAULT {
        service.streams.set_default_replicas(spec);
        if spec.replicas >= factor {
            spec.kafka_config.insert(FACTOR.to_owned(), factor.to_string());
            return Ok(());
        }
    }
    (spec.replicas, spec.target_replicas) = (factor, 0);
    Ok(())
}

impl Request<'_> {
    pub async fn alter_partition_reassignments(
        &self,
        request: AlterPartitionReassignmentsRequest,
    ) -> AlterPartitionReassignmentsResponse {
        let topics = distinct(request.topics, |topic| topic.name.clone());
        let responses = each(topics, |topic| async move {
            let (code, message) = status(&self.reassign(&topic).await);
            let partitions = topic.partitions.iter().map(|partition| {
                ReassignablePartitionResponse::default()
                    .with_partition_index(partition.partition_index)
                    .with_error_code(code)
                    .with_error_message(message.clone())
            });
            ReassignableTopicResponse::default()
                .with_partitions(partitions.collect())
                .with_name(topic.name)
        });
        AlterPartitionReassignmentsResponse::default().with_responses(responses.await)
    }

    /// Changes the factor. The cluster chooses the nodes, so a request that would only move replicas fails.
    async fn reassign(&self, topic: &ReassignableTopic) -> Result<()> {
        self.catch_up().await?;
        let stream = self.topic(&topic.name).await?;
        let factor = requested_factor(topic, stream.shards.len())?;
        let is_in_place = topic.partitions.iter().all(|partition| {
            let (leader, mut nodes) = self.service.replicas_of(&stream, partition.partition_index as usize);
            // With a factor of 1, clients see only the leader.
            nodes.retain(|node| factor > 1 || leader.is_none_or(|leader| leader == *node));
            let nodes = Vec::from_iter(nodes.into_iter().map(broker_id));
            partition.replicas.iter().flatten().all(|node| nodes.contains(node))
        });
        if factor == factor_of(&stream.spec) as usize && !is_in_place {
            return Err(bad_assignment(
                "the cluster places the replicas, so only their number can be changed; see `mainstem stream edit --placement`",
            ));
        }
        let edit = |config: TopicConfig, mut spec| {
            set_factor(self.service, &mut spec, factor as i64)?;
            config.apply(spec)
        };
        self.edit_topic(&topic.name, false, &edit).await
    }
}
