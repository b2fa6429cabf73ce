//! `Metadata` and `DescribeCluster`.

use std::sync::Arc;

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::describe_cluster_response::DescribeClusterBroker;
use kafka_protocol::messages::metadata_response::{
    MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use kafka_protocol::messages::{
    BrokerId, DescribeClusterRequest, DescribeClusterResponse, MetadataRequest, MetadataResponse, TopicName,
};

use crate::error::{Code, Result};
use crate::replication::{factor_of, list_replicas};
use crate::request::{Request, distinct, each, text, topic_id};
use crate::service::StreamView;
use crate::wire::kafka::topic_name;

/// The endpoint type of brokers, as opposed to controllers.
const BROKERS: i8 = 1;

pub fn broker_id(node: u64) -> BrokerId {
    BrokerId(node as i32)
}

/// The nodes that have a listener, ordered by ID.
pub struct Brokers {
    /// The reachable brokers. If they are not a majority, this node may be isolated, and clients must learn of the others.
    pub listed: Vec<MetadataResponseBroker>,
    unreachable: Vec<BrokerId>,
}

impl Brokers {
    /// Returns the broker for a partition. Every node forwards, so a client need not wait for an election.
    fn choose(&self, leader: Option<BrokerId>, online: &[BrokerId], offline: &[BrokerId]) -> Option<BrokerId> {
        let listed = || self.listed.iter().map(|broker| broker.node_id);
        let is_listed = |node: &BrokerId| listed().any(|broker| broker == *node);
        if offline.len() >= online.len() {
            return offline.iter().copied().find(is_listed);
        }
        let candidates = leader.into_iter().chain(online.iter().copied()).chain(listed());
        candidates
            .filter(is_listed)
            .find(|node| !self.unreachable.contains(node))
    }
}

impl Request<'_> {
    pub fn brokers(&self) -> Brokers {
        let (nodes, reachable) = (self.service.nodes(), (self.kafka.options.brokers)());
        let mut known = self.kafka.addresses.lock().clone();
        known.retain(|id, _| nodes.iter().any(|node| node.node_id == *id));
        known.extend(reachable.clone());
        let unreachable = Vec::from_iter(
            known
                .keys()
                .filter(|id| !reachable.contains_key(id))
                .copied()
                .map(broker_id),
        );
        let listed = if reachable.len() > unreachable.len() {
            reachable
        } else {
            known
        };
        let describe = |(id, address): (u64, String)| {
            let (host, port) = address.rsplit_once(':')?;
            let zone = nodes
                .iter()
                .find(|node| node.node_id == id && !node.zone.is_empty())
                .map(|node| text(&node.zone));
            let broker = MetadataResponseBroker::default()
                .with_node_id(broker_id(id))
                .with_rack(zone);
            Some(
                broker
                    .with_host(text(host.trim_matches(['[', ']'])))
                    .with_port(port.parse().ok()?),
            )
        };
        Brokers {
            listed: listed.into_iter().filter_map(describe).collect(),
            unreachable,
        }
    }

    /// Any node accepts administrative requests, but clients expect all nodes to name the same controller.
    fn cluster(&self, brokers: &Brokers) -> MetadataResponse {
        let (brokers, id) = (brokers.listed.clone(), text(&self.service.cluster_record().cluster_id));
        let controller = brokers.first().map_or(BrokerId(-1), |first| first.node_id);
        MetadataResponse::default()
            .with_cluster_id(Some(id))
            .with_controller_id(controller)
            .with_brokers(brokers)
    }

    pub async fn describe_cluster(&self, request: DescribeClusterRequest) -> DescribeClusterResponse {
        let (cluster, response) = (self.cluster(&self.brokers()), DescribeClusterResponse::default());
        if request.endpoint_type != BROKERS {
            return response.with_error_code(Code::UnsupportedEndpointType.code());
        }
        let brokers = cluster.brokers.into_iter().map(|broker| {
            DescribeClusterBroker::default()
                .with_broker_id(broker.node_id)
                .with_host(broker.host)
                .with_port(broker.port)
                .with_rack(broker.rack)
        });
        response
            .with_cluster_id(cluster.cluster_id.unwrap_or_default())
            .with_controller_id(cluster.controller_id)
            .with_brokers(brokers.collect())
    }

    pub async fn metadata(&self, request: MetadataRequest) -> MetadataResponse {
        let brokers = &self.brokers();
        let response = self.cluster(brokers);
        let Some(wanted) = request
            .topics
            .filter(|topics| !topics.is_empty() || self.header.version > 0)
        else {
            // Without the catalog's quorum, clients can still use the known topics.
            let _ = self.catch_up().await;
            return response.with_topics(
                self.topics()
                    .iter()
                    .map(|stream| self.describe_topic(stream, brokers))
                    .collect(),
            );
        };
        let may_create = request.allow_auto_topic_creation && self.kafka.options.auto_create;
        let wanted = distinct(wanted, |topic| {
            (topic.topic_id, topic.name.clone().filter(|_| topic.topic_id.is_nil()))
        });
        let topics = each(wanted, |wanted| async move {
            let found = match &wanted.name {
                Some(name) if wanted.topic_id.is_nil() => self.topic_or_create(name, may_create).await,
                Some(_) | None => self.topic_by_id(wanted.topic_id).await,
            };
            found
                .map(|stream| self.describe_topic(&stream, brokers))
                .unwrap_or_else(|error| {
                    let code = error.if_temporary(Code::LeaderNotAvailable).report();
                    MetadataResponseTopic::default()
                        .with_name(wanted.name)
                        .with_topic_id(wanted.topic_id)
                        .with_error_code(code)
                })
        });
        response.with_topics(topics.await)
    }

    async fn topic_or_create(&self, name: &TopicName, may_create: bool) -> Result<Arc<StreamView>> {
        match self.topic(name).await {
            Err(error) if may_create && error.code == Code::UnknownTopicOrPartition => {}
            found => return found,
        }
        let topic = CreatableTopic::default()
            .with_name(name.clone())
            .with_num_partitions(-1)
            .with_replication_factor(-1);
        match Box::pin(self.create_topic(&topic, false)).await {
            Err(error) if error.code != Code::TopicAlreadyExists => Err(error),
            _ => self.topic(name).await.map_err(|_| Code::LeaderNotAvailable.into()),
        }
    }

    pub fn describe_topic(&self, stream: &StreamView, brokers: &Brokers) -> MetadataResponseTopic {
        let mut partitions = self.describe_partitions(stream, brokers);
        let factor = factor_of(&stream.spec);
        if factor < stream.spec.replicas {
            partitions
                .iter_mut()
                .for_each(|partition| list_replicas(partition, factor));
        }
        MetadataResponseTopic::default()
            .with_name(Some(text(topic_name(&stream.spec))))
            .with_topic_id(topic_id(stream))
            .with_partitions(partitions)
    }

    /// Describes the partitions with all their replicas.
    pub fn describe_partitions(&self, stream: &StreamView, brokers: &Brokers) -> Vec<MetadataResponsePartition> {
        let partitions = (0..stream.shards.len()).map(|shard| {
            let (leader, replicas) = self.service.replicas_of(stream, shard);
            let replicas = Vec::from_iter(replicas.into_iter().map(broker_id));
            let (offline, online): (Vec<BrokerId>, _) =
                replicas.iter().partition(|node| brokers.unreachable.contains(node));
            let partition = MetadataResponsePartition::default().with_partition_index(shard as i32);
            let partition = match brokers.choose(leader.map(broker_id), &online, &offline) {
                Some(leader) => partition.with_leader_id(leader),
                None => partition
                    .with_leader_id(BrokerId(-1))
                    .with_error_code(Code::LeaderNotAvailable.code()),
            };
            partition
                .with_replica_nodes(replicas)
                .with_isr_nodes(online)
                .with_offline_replicas(offline)
        });
        partitions.collect()
    }
}
