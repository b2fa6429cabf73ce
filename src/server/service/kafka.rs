//! Operations for Kafka's clients, which address single shards and track their own positions.

use std::sync::Arc;
use std::time::Duration;

use mainstem_protocol::feature::Feature;

pub use crate::broker::error::ReadError;
pub use crate::broker::read::reader::{Delivery, UnconvertedBatches};
pub use crate::consume::offsets::GroupOffsets;
pub use crate::publish::partition::PartitionBatch;
pub use crate::read::partition::{PartitionReader, partition_permission};

use crate::base::reason;
use crate::broker::Consistency;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{NodeId, StreamId};
use crate::wire::kafka::GROUPS_STREAM;
use crate::wire::{internal as pb, v1};
use crate::{RequestContext, Service, ServiceError, StreamView};

/// A leader stops coordinating groups after this long without a response from its quorum.
const QUORUM_SILENCE_LIMIT: Duration = Duration::from_secs(3);

/// Rejects groups on a stream whose retention needs acks.
pub(crate) fn check_retention(stream: &StreamView) -> Result<(), ServiceError> {
    if matches!(
        stream.spec.retention(),
        v1::RetentionPolicy::Interest | v1::RetentionPolicy::WorkQueue
    ) {
        let why = format!(
            "Kafka clients cannot consume stream {:?}, because its retention policy needs acks",
            stream.spec.name
        );
        return Err(ServiceError::new(reason::BAD_CONSUMER, why));
    }
    Ok(())
}

/// The caller must check permissions before it reveals a result.
impl Service {
    pub fn stream_for_id(&self, id: StreamId) -> Option<Arc<StreamView>> {
        self.broker.view().stream_by_id(id)
    }

    /// Returns a number that rises with every change of this node's catalog.
    pub fn catalog_revision(&self) -> crate::model::Revision {
        *self.broker.view().watch().borrow()
    }

    /// Returns the active streams of a namespace that the caller may see. Copies that were set aside are omitted, because
    /// a subscription by pattern would receive their history again.
    pub fn active_streams(&self, context: &RequestContext, namespace: &str) -> Vec<Arc<StreamView>> {
        let request = v1::ListStreamsRequest {
            namespace: namespace.to_owned(),
            ..Default::default()
        };
        let mut streams = self
            .streams
            .visible_streams(context, &request, crate::model::limits::STREAMS_MAX);
        streams.retain(|stream| {
            let is_aside = stream
                .copy
                .as_ref()
                .is_some_and(|copy| copy.role() == pb::CopyRole::Aside);
            stream.state == v1::StreamState::Active && !stream.is_restoring() && !is_aside
        });
        streams
    }

    /// Returns whether a stream may store Kafka's batches as they are. Only Kafka's consumers gain from that.
    pub fn stores_kafka_batches(&self, stream: &StreamView) -> bool {
        Feature::KafkaBatches.is_active(self.broker.view().feature_level()) && check_retention(stream).is_ok()
    }

    /// Returns whether every node can load a group whose equal subscriptions are stored once.
    pub fn shares_subscriptions(&self) -> bool {
        Feature::SharedSubscriptions.is_active(self.broker.view().feature_level())
    }

    pub fn cluster_record(&self) -> pb::ClusterRecord {
        self.broker.view().cluster().unwrap_or_default()
    }

    pub fn nodes(&self) -> Vec<v1::ServerNode> {
        self.topology.nodes()
    }

    /// Returns the Raft group that stores a shard.
    pub fn group_of(&self, stream: &StreamView, shard: usize) -> Option<Arc<pb::GroupRecord>> {
        self.broker.view().group_record(stream.shards.get(shard)?.group)
    }

    /// Returns the last known leader of a shard, and the nodes of its voters.
    pub fn replicas_of(&self, stream: &StreamView, shard: usize) -> (Option<u64>, Vec<u64>) {
        let Some(place) = stream.shards.get(shard) else {
            return (None, Vec::new());
        };
        let record = self.broker.view().group_record(place.group);
        let voters = record
            .iter()
            .flat_map(|group| &group.replicas)
            .filter(|replica| replica.role() == pb::ReplicaRole::Voter);
        (
            self.broker.leader_of(place.group).map(NodeId::get),
            voters.map(|replica| replica.node_id).collect(),
        )
    }

    /// Returns whether this node reaches no quorum of a shard's replicas.
    pub fn is_offline(&self, stream: &StreamView, shard: usize) -> bool {
        let place = stream.shards.get(shard);
        place.is_some_and(|place| self.broker.is_without_quorum(place.group))
    }

    /// Creates the stream of the groups if necessary, and finds its leader.
    pub async fn prepare_groups(&self) -> Result<(), ServiceError> {
        let view = self.broker.view();
        if view.stream(SYSTEM_NAMESPACE, GROUPS_STREAM).is_none() {
            self.streams
                .control
                .streams()
                .ensure_system_stream(GROUPS_STREAM)
                .await?;
            self.catch_up().await?;
        }
        if let Some(stream) = view.stream(SYSTEM_NAMESPACE, GROUPS_STREAM) {
            view.stream_when(stream.id, Duration::from_secs(3), |stream| {
                stream.state == v1::StreamState::Active
            })
            .await;
        }
        let access = self
            .broker
            .shard(&*self.broker.stream(SYSTEM_NAMESPACE, GROUPS_STREAM)?, 0)?;
        self.broker.replicas().ready(&access, Consistency::Linearizable).await?;
        Ok(())
    }

    /// Returns the node that leads the stream of the groups, and its term, which is 0 without a local replica.
    pub fn groups_leader(&self) -> Option<(u64, u64)> {
        let id = self
            .broker
            .view()
            .stream(SYSTEM_NAMESPACE, GROUPS_STREAM)?
            .shards
            .first()?
            .group;
        let term = match self.broker.groups().get(id) {
            Some(group) if group.is_leader() && !group.has_quorum(QUORUM_SILENCE_LIMIT) => return None,
            Some(group) => group.watch_leader().borrow().term.get(),
            None => 0,
        };
        Some((self.broker.leader_of(id)?.get(), term))
    }
}
