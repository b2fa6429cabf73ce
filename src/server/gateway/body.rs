//! Cancellable HTTP bodies for forwarded requests and responses.
//!
//! If the link is paused or removed, the caller's access is revoked, or the node shuts down, an in-flight response ends
//! with a gRPC error, just as a local one would.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::Body;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body::{Body as HttpBody, Frame, SizeHint};

use crate::service::ServiceError;

/// Returns true if the gRPC method at `path` is a session of the public protocol, as opposed to a unary call.
pub(super) fn is_session(path: &str) -> bool {
    ["Session", "/Tail", "/Watch", "/WatchEvents", "/Work"]
        .iter()
        .any(|end| path.ends_with(end))
}

/// The body of a forwarded request, which fails when `over` completes. Otherwise the HTTP/2 stream would stay open
/// until the client closed it.
pub(super) struct RequestBody {
    body: Body,
    over: BoxFuture<'static, ()>,
}

impl RequestBody {
    pub fn until(over: impl Future<Output = ()> + Send + 'static, body: Body) -> tonic::body::Body {
        let over = over.boxed();
        tonic::body::Body::new(Self { body, over })
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.over.poll_unpin(cx).is_ready() {
            return Poll::Ready(Some(Err(axum::Error::new("the response has ended"))));
        }
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A response body that is cut short with the error returned by `end`, if that future completes first.
pub(super) struct ResponseBody<B, H> {
    body: Option<B>,
    end: BoxFuture<'static, ServiceError>,
    /// A session ends even while it has frames ready. A unary response that has arrived is always delivered.
    is_session: bool,
    /// Guards, such as concurrency permits, that are released when the response is dropped.
    _held: H,
}

impl<B, H: Send + Unpin + 'static> ResponseBody<B, H>
where
    B: HttpBody<Data = Bytes> + Send + Unpin + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    pub fn until(end: impl Future<Output = ServiceError> + Send + 'static, is_session: bool, held: H, body: B) -> Body {
        Body::new(Self {
            body: Some(body),
            end: end.boxed(),
            is_session,
            _held: held,
        })
    }
}

impl<B: HttpBody<Data = Bytes> + Unpin, H: Unpin> HttpBody for ResponseBody<B, H> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Some(body) = &mut self.body else {
            return Poll::Ready(None);
        };
        let frame = Pin::new(body).poll_frame(cx);
        let is_last = match &frame {
            Poll::Ready(Some(Ok(frame))) => frame.is_trailers(),
            Poll::Ready(None) => true,
            Poll::Ready(Some(Err(_))) | Poll::Pending => false,
        };
        if is_last || (frame.is_ready() && !self.is_session) {
            return frame;
        }
        let Poll::Ready(refusal) = self.end.poll_unpin(cx) else {
            return frame;
        };
        // Dropping the body cancels the call in the other cluster.
        self.body = None;
        let trailers = refusal.into_status().into_http::<tonic::body::Body>();
        Poll::Ready(Some(Ok(Frame::trailers(trailers.headers().clone()))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(HttpBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(HttpBody::size_hint).unwrap_or_default()
    }
}
