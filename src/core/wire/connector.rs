//! Opens gRPC channels to other nodes, so that the HTTP/2 client is compiled once for all layers.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::TryFutureExt as _;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint, Error, Uri};

use crate::base::io::PeerStream;

type Connecting = BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

/// Opens the connections of a channel, for example with TLS.
#[derive(Clone)]
pub struct Connector(Arc<dyn Fn() -> Connecting + Send + Sync>);

impl Connector {
    pub fn new(dial: impl Fn() -> Connecting + Send + Sync + 'static) -> Self {
        Self(Arc::new(dial))
    }
}

impl tower::Service<Uri> for Connector {
    type Response = TokioIo<Box<dyn PeerStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        Box::pin(self.0().map_ok(TokioIo::new))
    }
}

/// Connects to an endpoint. Without a connector, the channel uses plain TCP.
pub fn connect(endpoint: &Endpoint, connector: Option<Connector>) -> BoxFuture<'_, Result<Channel, Error>> {
    match connector {
        None => Box::pin(endpoint.connect()),
        Some(connector) => Box::pin(endpoint.connect_with_connector(connector)),
    }
}

/// Like [`connect`], but the channel connects at its first call.
pub fn connect_lazily(endpoint: &Endpoint, connector: Option<Connector>) -> Channel {
    match connector {
        None => endpoint.connect_lazy(),
        Some(connector) => endpoint.connect_with_connector_lazy(connector),
    }
}
