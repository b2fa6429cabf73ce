//! Keeps the streams of the system namespace in existence, with replica counts that fit the cluster.

use std::sync::Arc;

use super::AdminError;
use super::streams::StreamAdmin;
use super::view::StreamView;
use crate::machine::MetaOutcome;
use crate::machine::meta::audit_replicas_due;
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
        if audit_replicas_due(spec, view.nodes().iter(), &unreachable).is_some() {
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
}
