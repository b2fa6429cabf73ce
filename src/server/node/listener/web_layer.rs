//! Separates the requests of the HTTP API, the console and scrapers from gRPC requests.
//!
//! The gRPC services accept any content type, so a web page could call them with a plain form. They therefore receive only
//! HTTP/2 requests, and a request with a browser's `Origin` or `Sec-Fetch-Site` only if its content type is
//! `application/grpc`. A gRPC-Web proxy sends such requests. Another site cannot, because the node rejects its CORS
//! preflights, and browsers use HTTP/2 only with TLS.

use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::TryFutureExt as _;
use futures_util::future::{BoxFuture, Either, MapOk};
use http::{Request, Response, Version, header};
use tonic::body::Body;
use tower::{BoxError, Layer, Service, ServiceExt as _};

use super::drain::SharedBody;
use crate::accept::Caller;
use crate::frontend::api::is_api_request;
use crate::frontend::console::ConnectionInfo;

/// Tower middleware that passes gRPC requests to the inner service, and all other requests to a router.
#[derive(Clone)]
pub(super) struct WebLayer(pub axum::Router);

impl<S> Layer<S> for WebLayer {
    type Service = WebService<S>;

    fn layer(&self, grpc: S) -> WebService<S> {
        WebService {
            grpc,
            web: self.0.clone(),
        }
    }
}

#[derive(Clone)]
pub(super) struct WebService<S> {
    grpc: S,
    web: axum::Router,
}

/// Returns true if the gRPC services may receive the request.
///
/// The services accept any content type, and report errors with status 200, which other clients would take for success.
/// A request must therefore have gRPC's content type. That also keeps web pages out, because another site cannot
/// send that type: it would need a CORS preflight, which succeeds only for `http.origins`, and DNS rebinding
/// does not work because browsers use HTTP/2 only with TLS.
fn is_grpc(request: &Request<Body>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
        && !is_api_request(request)
}

impl<S, B> Service<Request<Body>> for WebService<S>
where
    S: Service<Request<Body>, Response = Response<B>>,
    S::Error: 'static,
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<BoxError>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<
        MapOk<S::Future, fn(Response<B>) -> Response<Body>>,
        BoxFuture<'static, Result<Response<Body>, S::Error>>,
    >;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.grpc.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(client) = request
            .extensions_mut()
            .get_mut::<Caller>()
            .and_then(|caller| caller.client.take())
        {
            request.extensions_mut().insert(client);
        }
        if is_grpc(&request) {
            let boxed: fn(Response<B>) -> Response<Body> = |response| response.map(Body::new);
            return Either::Left(self.grpc.call(request).map_ok(boxed));
        }
        if let Some(caller) = request.extensions().get::<Caller>().cloned() {
            request.extensions_mut().insert(ConnectionInfo {
                principal: caller.principal(),
                peer: caller.peer.map(|address| address.ip().to_canonical()),
                local: caller.local.map(|address| address.ip().to_canonical()),
                exceeded_limit: caller.exceeded_limit,
            });
        }
        let body = (request.version() == Version::HTTP_2).then(|| SharedBody::of(request.body_mut()));
        let response = self.web.clone().oneshot(request);
        Either::Right(Box::pin(async move {
            let Ok(response) = response.await;
            if let Some(body) = body.filter(|_| !response.status().is_success()) {
                body.drain().await;
            }
            Ok(response.map(Body::new))
        }))
    }
}
