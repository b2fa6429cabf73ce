//! Keeps the streams of the system namespace in existence, with replica counts that fit the cluster.

use std::sync::Arc;

use super::AdminError;
use super::streams::StreamAdmin;
use super::view::StreamView;
use crate::machine::MetaOutcome;
use crate::machine::meta::audit_replicas_due;
use crate::model::NodeId;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::wire::kafka::GROUPS_STREAM;
use crate::wire::{internal as pb, v1};

impl StreamAdmin {
    /// Creates a system stream or adjusts its replica count, if either is due. Returns the stream if it is active.
    ///
    /// Adjust replicas only on the catalog leader, which knows the unreachable nodes.
    pub async fn ensure_system_stream(&self, name: &str) -> Result<Option<Arc<StreamView>>, AdminError> {
        let view = &self.local.view;
        let current = view.stream(SYSTEM_NAMESPACE, name);
        let unreachable = match self.local.peers {
            Some(_) => self.catalog.liveness.unreachable_nodes(),
            None => Vec::new(),
        };
        let spec = current.as_ref().map(|stream| &stream.spec);
        // A node that was restarted with another zone or other tags must not cost the stream a replica.
        let is_needless_loss = |due: u32| {
            current
                .as_ref()
                .is_some_and(|stream| due < stream.spec.replicas && self.has_all_hosts(stream))
        };
        if audit_replicas_due(spec, view.nodes().iter(), &unreachable).is_some_and(|due| !is_needless_loss(due)) {
            let op = pb::meta_command::Op::EnsureAuditStream(pb::EnsureAuditStream {
                stream_id: uuid::Uuid::now_v7().simple().to_string(),
                kafka_groups: name == GROUPS_STREAM,
                ..pb::EnsureAuditStream::default()
            });
            if let MetaOutcome::Rejected(refusal) = self.catalog.propose_meta(String::new(), op).await? {
                if current.is_none() {
                    return Err(AdminError::Refused(refusal));
                }
                // The stream still accepts events with its previous replica count.
                tracing::debug!(%refusal, name, "cannot change the replica count of a system stream");
            }
        }
        let stream = view.stream(SYSTEM_NAMESPACE, name);
        Ok(stream.filter(|stream| stream.state == v1::StreamState::Active))
    }

    /// Returns whether every shard has all its replicas on nodes that are neither drained nor removed.
    fn has_all_hosts(&self, stream: &StreamView) -> bool {
        let view = &self.local.view;
        let is_kept = |replica: &&pb::ReplicaRecord| {
            view.node(NodeId::new(replica.node_id)).is_some_and(|node| {
                node.state() == pb::NodeState::Active || (node.state() == pb::NodeState::Draining && node.leaders_only)
            })
        };
        stream.shards.iter().all(|place| {
            view.group_record(place.group)
                .is_some_and(|group| group.replicas.iter().filter(is_kept).count() >= stream.spec.replicas as usize)
        })
    }
}
