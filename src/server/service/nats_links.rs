//! The interface between the NATS frontend and the gateway, which do not depend on each other, and the lookups that
//! route JetStream operations between clusters.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;

use super::{RequestContext, Service, ServiceError, StreamView};
use crate::base::ForwardedCaller;
use crate::wire::internal as pb;

/// One direction of a tunnel. Each chunk contains whole frames.
pub type Chunks = BoxStream<'static, Bytes>;
/// The responses of a tunnel. The last item is an error, whose retry class applies to all unanswered operations.
pub type Responses = BoxStream<'static, Result<Bytes, ServiceError>>;

/// The gateway's side.
pub trait NatsLinks: Send + Sync {
    /// Returns the names of the linked clusters.
    fn clusters(&self) -> Vec<String>;

    /// Opens a tunnel for a client. Nothing is sent until the responses are polled.
    fn open(&self, context: &RequestContext, cluster: &str, requests: Chunks) -> Result<Responses, ServiceError>;

    /// Calls [`NatsHost::subjects`] in a linked cluster. Returns `None` if the cluster is unreachable.
    fn subjects<'a>(&'a self, cluster: &'a str, known: u64) -> BoxFuture<'a, Option<pb::NatsSubjects>>;

    /// Starts to accept the calls of other clusters.
    fn set_host(&self, host: Weak<dyn NatsHost>);
}

/// The NATS frontend's side. The gateway has authenticated the calling cluster, but not the operations in a tunnel.
pub trait NatsHost: Send + Sync {
    fn accept(
        self: Arc<Self>,
        cluster: String,
        caller: ForwardedCaller,
        requests: Chunks,
    ) -> BoxFuture<'static, Result<Chunks, ServiceError>>;

    /// Returns the subjects that a cluster may use. The list is omitted if the digest equals `known`.
    fn subjects(&self, cluster: &str, known: u64) -> pb::NatsSubjects;
}

impl Service {
    /// Returns this cluster's copy of a stream. The caller must check permissions before it reveals the result.
    pub fn stream_for_name(&self, namespace: &str, name: &str) -> Option<Arc<StreamView>> {
        self.broker.view().stream(namespace, name)
    }

    /// Returns a number that changes with every change of the catalog.
    pub fn catalog_change_count(&self) -> u64 {
        self.broker.view().watch().borrow().get()
    }
}
