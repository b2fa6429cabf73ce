//! Authenticates each gRPC request before its body is read.

use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use http::{Extensions, HeaderMap};
use tonic::body::Body;
use tonic::{Request, Status};

use crate::service::{Credentials, Permission, RequestContext, Service, ServiceError};
use crate::wire::server::Server;

/// The only method that a closed cluster serves without a credential.
const WHO_AM_I_PATH: &str = "/mainstem.v1.AccessService/WhoAmI";

/// Wraps a gRPC service, and adds a [`RequestContext`] to the extensions of each request.
#[derive(Clone)]
pub(super) struct Authenticated {
    pub server: Server,
    pub service: Arc<Service>,
}

async fn admit(
    service: &Service,
    path: &str,
    headers: &HeaderMap,
    extensions: &Extensions,
) -> Result<RequestContext, ServiceError> {
    // An address can lead to another cluster than the client expects. Such a client must not receive an error
    // about its key.
    service.check_cluster_id(headers)?;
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
    context.offer_renewal(headers)?;
    Ok(context)
}

impl tower::Service<axum::extract::Request> for Authenticated {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Self::Response, !>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.server.poll_ready(cx)
    }

    fn call(&mut self, request: axum::extract::Request) -> Self::Future {
        let Self { mut server, service } = self.clone();
        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            match admit(&service, parts.uri.path(), &parts.headers, &parts.extensions).await {
                Ok(context) => {
                    service.clients.attach_http(&parts, &context, "grpc");
                    parts.extensions.insert(context);
                    server.call(http::Request::from_parts(parts, Body::new(body))).await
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
