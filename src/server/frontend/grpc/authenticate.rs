//! Authenticates each gRPC request before its body is read.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap};
use tonic::body::Body;
use tonic::server::NamedService;
use tonic::{Request, Status};

use crate::service::{Credentials, Permission, RequestContext, Service, ServiceError};
use crate::wire::CLUSTER_ID_HEADER;

/// The only method that a closed cluster serves without a credential.
const WHO_AM_I_PATH: &str = "/mainstem.v1.AccessService/WhoAmI";

/// Wraps a gRPC service, and adds a [`RequestContext`] to the extensions of each request.
#[derive(Clone)]
pub(super) struct Authenticated<S> {
    pub inner: S,
    pub service: Arc<Service>,
}

impl<S: NamedService> NamedService for Authenticated<S> {
    const NAME: &'static str = S::NAME;
}

async fn admit(
    service: &Service,
    path: &str,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<RequestContext, ServiceError> {
    // A client that discovered this node's address through a cluster sends that cluster's ID, because the address may
    // lead to a different server in the client's network. Such a client must not be told that its key is invalid.
    if let Some(expected) = headers.get(CLUSTER_ID_HEADER) {
        service.check_cluster_id(expected.as_bytes())?;
    }
    let context = match extensions.get::<RequestContext>() {
        // The HTTP API has authenticated its own call.
        Some(context) => context.clone(),
        None => {
            service
                .authenticate(Credentials::from_http(headers, extensions))
                .await?
        }
    };
    if path != WHO_AM_I_PATH {
        context.require(Permission::Connect)?;
    }
    Ok(context)
}

impl<S> tower::Service<http::Request<Body>> for Authenticated<S>
where
    S: tower::Service<http::Request<Body>, Response = http::Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        // Call the service that `poll_ready` was called on, and keep the clone.
        let spare = self.clone();
        let Self { mut inner, service } = std::mem::replace(self, spare);
        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            match admit(&service, parts.uri.path(), &parts.headers, &parts.extensions).await {
                Ok(context) => {
                    service.clients.attach_http(&parts, &context, "grpc");
                    parts.extensions.insert(context);
                    inner.call(http::Request::from_parts(parts, body)).await
                }
                Err(error) => Ok(error.into_status().into_http()),
            }
        })
    }
}

/// Returns the context that [`Authenticated`] has added to a request.
pub(super) fn context_of<T>(request: &Request<T>) -> Result<RequestContext, Status> {
    let context = request.extensions().get().cloned();
    context.ok_or_else(|| Status::internal("the request was not authenticated"))
}
