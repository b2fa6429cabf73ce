//! A connection to one server.

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tonic::body::Body;
use tonic::codegen::{BoxFuture, Service, http};
use tonic::service::interceptor::InterceptedService;
use tonic::{Status, transport};

use super::identity::Destination;
use super::liveness::Probes;

/// Added to a call's timeout, so that a connection attempt with the same timeout fails first. Its error proves that the
/// request was not sent.
const DEADLINE_GRACE: Duration = Duration::from_millis(100);

type Intercepted = InterceptedService<transport::Channel, Destination>;

/// A gRPC channel that connects lazily, and adds the [`Destination`] headers to every call.
///
/// It also applies a call's timeout to connecting. tonic starts its timer only once it has a connection.
#[derive(Debug, Clone)]
pub(crate) struct Channel {
    transport: transport::Channel,
    endpoint: Arc<transport::Endpoint>,
    intercepted: Intercepted,
    destination: Destination,
    pub(super) probes: Arc<Probes>,
}

impl Channel {
    /// Requires a Tokio runtime.
    pub(super) fn new(endpoint: Arc<transport::Endpoint>, destination: Destination, probes: Arc<Probes>) -> Self {
        let transport = endpoint.connect_lazy();
        Self {
            intercepted: InterceptedService::new(transport.clone(), destination.clone()),
            transport,
            endpoint,
            destination,
            probes,
        }
    }

    /// Returns a channel that shares this connection.
    pub(super) fn with_destination(&self, destination: Destination) -> Self {
        Self {
            intercepted: InterceptedService::new(self.transport.clone(), destination.clone()),
            transport: self.transport.clone(),
            endpoint: Arc::clone(&self.endpoint),
            destination,
            probes: Arc::clone(&self.probes),
        }
    }

    pub(super) fn destination(&self) -> &Destination {
        &self.destination
    }

    /// Returns a channel for one session, which an [`Inbox`](super::Inbox) renews when the credential changes.
    pub(crate) fn renewable(&self) -> Self {
        self.with_destination(self.destination.clone().renewable())
    }

    /// Returns a channel with a new connection to the same server.
    pub(super) fn reconnected(&self) -> Self {
        Self::new(
            Arc::clone(&self.endpoint),
            self.destination.clone(),
            Arc::clone(&self.probes),
        )
    }
}

fn timeout_of(request: &http::Request<Body>) -> Option<Duration> {
    let header = request.headers().get("grpc-timeout")?.to_str().ok()?;
    let (count, unit) = header.split_at(header.len().checked_sub(1)?);
    let unit = match unit {
        "n" => Duration::from_nanos(1),
        "u" => Duration::from_micros(1),
        "m" => Duration::from_millis(1),
        "S" => Duration::from_secs(1),
        "M" => Duration::from_secs(60),
        "H" => Duration::from_hours(1),
        _ => return None,
    };
    unit.checked_mul(count.parse().ok()?)
}

impl Service<http::Request<Body>> for Channel {
    type Response = <Intercepted as Service<http::Request<Body>>>::Response;
    type Error = Status;
    type Future = BoxFuture<Self::Response, Status>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.intercepted, context)
            .map_err(|error| Status::from_error(Box::new(error)))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let timeout = timeout_of(&request);
        let response = self.intercepted.call(request);
        Box::pin(async move {
            let response = match timeout {
                Some(timeout) => tokio::time::timeout(timeout + DEADLINE_GRACE, response)
                    .await
                    .map_err(|_| Status::deadline_exceeded(format!("no response within {timeout:?}")))?,
                None => response.await,
            };
            response.map_err(|error| Status::from_error(Box::new(error)))
        })
    }
}
