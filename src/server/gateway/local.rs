//! The gateway's view of its own cluster.

use std::sync::Arc;

use http::{Extensions, HeaderMap};
use tonic::Request;
use tonic::metadata::MetadataMap;

use super::caller;
use super::pacer::Pacer;
use crate::base::clock::Clock;
use crate::base::{ForwardedCaller, reason};
use crate::broker::error::ReadError;
use crate::broker::{Broker, Consistency, ShardAccess};
use crate::control::Control;
use crate::control::view::StreamView;
use crate::machine::Epochs;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{Revision, Sequence, StreamId};
use crate::raft::Positions;
use crate::service::ServiceError;
use crate::wire::{internal as pb, v1};

/// Returns true if other clusters may discover and copy a stream. A link's rights do not extend to the audit stream.
pub(super) fn is_shared(stream: &StreamView) -> bool {
    stream.state == v1::StreamState::Active && stream.spec.namespace != SYSTEM_NAMESPACE && !stream.is_restoring()
}

/// This node's identity, and its access to the local catalog and shards.
pub(super) struct LocalCluster {
    pub control: Arc<Control>,
    pub broker: Arc<Broker>,
    pub clock: Clock,
    pub cluster_name: String,
    pub node_name: String,
    pub pacer: Pacer,
}

impl LocalCluster {
    /// Returns the catalog's cluster record, which is empty until the catalog has been loaded.
    pub(super) fn record(&self) -> pb::ClusterRecord {
        self.control.view().cluster().unwrap_or_default()
    }

    /// Returns a number that increases after each change of this node's catalog.
    pub(super) fn catalog_revision(&self) -> Revision {
        *self.control.view().watch().borrow()
    }

    /// Returns an active local stream by id, for another cluster. If the stream is not found, the lookup is repeated
    /// after a read barrier on the catalog.
    pub(super) async fn active_stream(&self, id: &str) -> Result<Arc<StreamView>, ServiceError> {
        let view = self.control.view();
        let find = || view.stream_by_id(StreamId::parse(id)?);
        let found = match find() {
            Some(stream) => Some(stream),
            None => {
                self.control.catch_up().await?;
                find()
            }
        };
        found.filter(|stream| is_shared(stream)).ok_or_else(|| {
            let message = format!("cluster {:?} has no active stream with id {id}", self.cluster_name);
            ServiceError::new(reason::STREAM_NOT_FOUND, message)
        })
    }

    /// Returns a shard's writer epochs and its range of sequences, after a linearizable read barrier.
    pub(super) async fn committed_state(&self, access: &ShardAccess) -> Result<(Epochs, Positions), ReadError> {
        let ready = self.broker.replicas().ready(access, Consistency::Linearizable).await?;
        let tail = ready.positions().tail;
        let chunk = self.broker.mirroring().chunk_reader(&ready, tail).next().await?;
        Ok((chunk.epochs.below(chunk.at.tail), chunk.at))
    }

    /// Returns a shard's range of sequences, and one page of the deleted records of the batches from `from` on.
    pub(super) async fn deletions(&self, access: &ShardAccess, from: Sequence) -> Result<pb::FollowFrame, ReadError> {
        let deleted = self.broker.mirroring().deleted(access, from).await?;
        // A trim also drops the lists of deleted records, so the floor must be read afterwards.
        let at = self
            .broker
            .replicas()
            .ready(access, Consistency::Linearizable)
            .await?
            .positions();
        Ok(pb::FollowFrame {
            floor: at.floor.get(),
            tail: at.tail.get(),
            messages: at.messages,
            deleted,
            ..pb::FollowFrame::default()
        })
    }

    /// Returns the role and the shards of this cluster's copy of a stream.
    pub(super) fn probed_copy(&self, stream: &StreamView) -> pb::ProbedCopy {
        let latest = self.control.view().stream_by_id(stream.id);
        let stream = latest.as_deref().unwrap_or(stream);
        pb::ProbedCopy {
            writer: stream.lags_behind().unwrap_or_default().to_owned(),
            shards: stream.shards.len() as u32,
        }
    }

    /// Wraps a protobuf message in a gRPC request that identifies this cluster as the caller.
    pub(super) fn as_cluster<T>(&self, message: T) -> Request<T> {
        let mut headers = HeaderMap::new();
        caller::write(&mut headers, &self.cluster_name, &ForwardedCaller::Link);
        Request::from_parts(MetadataMap::from_headers(headers), Extensions::new(), message)
    }
}
