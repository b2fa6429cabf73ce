//! Lookups in this node's copy of the catalog, for frontends that must route each message without waiting.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Permission, RequestContext, Service, ServiceError, StreamView};
use crate::wire::v1;

impl Service {
    /// Returns the stream that accepts a subject. The caller must check permissions before it reveals the result.
    pub fn stream_for_subject(&self, namespace: &str, subject: &str) -> Option<Arc<StreamView>> {
        self.broker.view().stream_by_subject(namespace, subject)
    }

    /// Returns a stream's settings without its state. Reads the catalog before it reports that the stream is missing.
    pub async fn find_stream(
        &self,
        context: &RequestContext,
        namespace: &str,
        name: &str,
    ) -> Result<Arc<StreamView>, ServiceError> {
        self.admission
            .ensure_member(context, Permission::visible(namespace, name))?;
        self.streams.resolver.stream(namespace, name).await
    }

    /// Returns the active streams that the caller may see, sorted by namespace and name.
    pub fn visible_streams(&self, context: &RequestContext) -> Vec<Arc<StreamView>> {
        let mut streams = self.broker.view().all_streams();
        streams.retain(|stream| {
            stream.state == v1::StreamState::Active
                && context.allows(Permission::visible(&stream.spec.namespace, &stream.spec.name))
        });
        streams.sort_by_cached_key(|stream| stream.key());
        streams
    }

    /// Adds the state of their shards to streams that the caller has looked up.
    pub async fn describe_streams(&self, streams: &[Arc<StreamView>]) -> Vec<v1::Stream> {
        self.streams
            .describe_all(&streams.iter().map(Arc::as_ref).collect::<Vec<_>>())
            .await
    }

    /// Waits until this node has applied every change that the catalog has committed.
    pub async fn catch_up(&self) -> Result<(), ServiceError> {
        Ok(self.streams.control.catch_up().await?)
    }

    pub fn access_mode(&self) -> v1::AccessMode {
        self.streams
            .control
            .current_access()
            .map_or(v1::AccessMode::Closed, |access| access.mode())
    }

    /// Returns a receiver that is notified when the access mode, a user or a role changes.
    pub fn watch_access(&self) -> watch::Receiver<u64> {
        self.broker.view().watch_access()
    }
}
