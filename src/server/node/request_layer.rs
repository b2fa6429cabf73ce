//! The outermost gRPC middleware. For each request, it sets the principal (the caller's identity) and the tracing span,
//! enforces the deadline, and records metrics. It also adds error details to failed responses that have none.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;

use http::{HeaderMap, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};
use tracing::Instrument;

use super::accept::Caller;
use super::inflate::{self, Reservation};
use crate::base::budget::{ByteBudget, ResponsePermit};
use crate::base::metric_names as names;
use crate::base::{PeerAddress, Principal};
use crate::frontend::grpc::{grpc_code, timeout_of, transport_errors};
use crate::service::ServiceError;
use crate::wire::code_name;

/// Tower middleware that identifies, times and counts gRPC requests. Each listener has its own instance.
#[derive(Clone)]
pub struct RequestLayer {
    methods: Arc<Methods>,
    inflated: ByteBudget,
}

impl RequestLayer {
    /// Creates a layer that labels metrics with the gRPC methods in an encoded `FileDescriptorSet`. Requests for any
    /// other path get the label `other`.
    pub fn new(descriptors: &[u8]) -> Self {
        Self {
            methods: Arc::new(Methods::new(descriptors)),
            inflated: ByteBudget::new("decompression", inflate::BUDGET_BYTES),
        }
    }
}

impl<S> Layer<S> for RequestLayer {
    type Service = RequestService<S>;

    fn layer(&self, inner: S) -> RequestService<S> {
        RequestService {
            inner,
            methods: Arc::clone(&self.methods),
            inflated: self.inflated.clone(),
        }
    }
}

/// The metrics of each method.
struct Methods {
    known: HashMap<String, Arc<Method>>,
    other: Arc<Method>,
}

struct Method {
    /// Metric label, such as `PublishService/Publish`.
    label: String,
    open: metrics::Gauge,
    duration: metrics::Histogram,
}

impl Method {
    fn new(label: String) -> Arc<Self> {
        let open = metrics::gauge!(names::API_OPEN_REQUESTS, "method" => label.clone());
        let duration = metrics::histogram!(names::API_REQUEST_DURATION_SECONDS, "method" => label.clone());
        Arc::new(Self { label, open, duration })
    }
}

impl Methods {
    fn new(descriptors: &[u8]) -> Self {
        let mut known = HashMap::new();
        for file in super::descriptors::files(descriptors) {
            for service in &file.services {
                for method in &service.methods {
                    let path = format!("/{}.{}/{}", file.package, service.name, method.name);
                    known.insert(path, Method::new(format!("{}/{}", service.name, method.name)));
                }
            }
        }
        Self {
            known,
            other: Method::new("other".into()),
        }
    }

    fn get(&self, path: &str) -> Arc<Method> {
        Arc::clone(self.known.get(path).unwrap_or(&self.other))
    }
}

/// Records the metrics of one request, from its arrival until its response ends or is dropped.
struct RequestMetrics {
    method: Arc<Method>,
    began: Instant,
    ended: bool,
}

impl RequestMetrics {
    fn begin(method: Arc<Method>) -> Self {
        method.open.increment(1.0);
        Self {
            method,
            began: Instant::now(),
            ended: false,
        }
    }

    fn record_latency(&self) {
        self.method.duration.record(self.began.elapsed().as_secs_f64());
    }

    fn end(&mut self, code: Code) {
        if !std::mem::replace(&mut self.ended, true) {
            let labels = [
                ("method", self.method.label.clone()),
                ("code", code_name(code).to_owned()),
            ];
            metrics::counter!(names::API_REQUESTS_TOTAL, &labels).increment(1);
        }
    }
}

impl Drop for RequestMetrics {
    fn drop(&mut self) {
        // If no status was recorded, the client disconnected first.
        self.end(Code::Cancelled);
        self.method.open.decrement(1.0);
    }
}

fn code_of(headers: &HeaderMap) -> Option<Code> {
    headers
        .get("grpc-status")
        .map(|value| Code::from_bytes(value.as_bytes()))
}

/// The service that [`RequestLayer`] wraps around the gRPC routes.
#[derive(Clone)]
pub struct RequestService<S> {
    inner: S,
    methods: Arc<Methods>,
    inflated: ByteBudget,
}

impl<S> Service<Request<Body>> for RequestService<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
    S::Error: Send,
{
    type Response = Response<ObservedBody>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        let method = self.methods.get(request.uri().path());
        let mut observed = RequestMetrics::begin(Arc::clone(&method));
        // Start this timer before tonic's own, which would report CANCELLED instead of DEADLINE_EXCEEDED.
        let deadline = timeout_of(request.headers()).map(tokio::time::sleep);
        let caller = request.extensions().get::<Caller>();
        let peer = caller.and_then(|caller| caller.peer);
        let principal = caller.map_or(Some(Principal::Anonymous), Caller::principal);
        let refusal = match (caller.and_then(|caller| caller.exceeded_limit), principal) {
            (Some(max), _) => Err(ServiceError::too_many_connections(max)),
            (None, None) => Err(ServiceError::nameless()),
            (None, Some(principal)) => Ok(principal),
        };
        let principal = match refusal {
            Ok(principal) => principal,
            Err(refusal) => {
                observed.end(grpc_code(refusal.reason.status_code(refusal.retry)));
                let response = refusal.into_status().into_http::<Body>().map(|body| ObservedBody {
                    body,
                    observed,
                    _held: None,
                    _inflated: None,
                });
                return Box::pin(std::future::ready(Ok(response)));
            }
        };
        let span = span_of(&method.label, &principal, &request);
        request.extensions_mut().insert(principal);
        if let Some(peer) = peer {
            request.extensions_mut().insert(PeerAddress(peer.ip().to_canonical()));
        }
        let inflated = inflate::decompress(&mut request, &self.inflated);
        // Call the service that `poll_ready` was called on, and keep the clone.
        let spare = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, spare);
        let respond = async move {
            let call = inner.call(request);
            let mut response = match deadline {
                None => call.await?,
                Some(deadline) => tokio::select! {
                    biased;
                    response = call => response?,
                    () = deadline => ServiceError::expired().into_status().into_http(),
                },
            };
            transport_errors::add_error_details(response.headers_mut());
            observed.record_latency();
            if let Some(code) = code_of(response.headers()) {
                observed.end(code);
            }
            let held = response.extensions_mut().remove::<ResponsePermit>();
            Ok(response.map(|body| ObservedBody {
                body,
                observed,
                _held: held,
                _inflated: inflated,
            }))
        };
        Box::pin(respond.instrument(span))
    }
}

fn span_of(method: &str, principal: &Principal, request: &Request<Body>) -> tracing::Span {
    let span = tracing::debug_span!("request", method, %principal, trace_id = tracing::field::Empty);
    let traceparent = request.headers().get("traceparent");
    if !span.is_disabled()
        && let Some(id) = traceparent.and_then(|value| trace_id(value.to_str().ok()?))
    {
        span.record("trace_id", id);
    }
    span
}

/// Extracts the trace id from a W3C `traceparent` header.
fn trace_id(header: &str) -> Option<&str> {
    let mut parts = header.split('-');
    let (version, id) = (parts.next()?, parts.next()?);
    let hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    (version.len() == 2 && hex(version) && id.len() == 32 && hex(id) && id.bytes().any(|byte| byte != b'0'))
        .then_some(id)
}

/// A response body that records the final status of its request.
pub struct ObservedBody {
    body: Body,
    observed: RequestMetrics,
    /// Memory reserved for the response. It is released when the transport drops the body after sending it.
    _held: Option<ResponsePermit>,
    _inflated: Option<Reservation>,
}

impl HttpBody for ObservedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<bytes::Bytes>, Status>>> {
        let mut polled = Pin::new(&mut self.body).poll_frame(cx);
        match &mut polled {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(trailers) = frame.trailers_mut() {
                    transport_errors::add_error_details(trailers);
                    if let Some(code) = code_of(trailers) {
                        self.observed.end(code);
                    }
                }
            }
            Poll::Ready(Some(Err(status))) => self.observed.end(status.code()),
            Poll::Ready(None) => self.observed.end(Code::Ok),
            Poll::Pending => {}
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_trace_ids_are_ignored() {
        let id = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(trace_id(&format!("00-{id}-00f067aa0ba902b7-01")), Some(id));
        for bad in [
            "",
            "00",
            "00-short-x-01",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "zz-\n-\n",
        ] {
            assert_eq!(trace_id(bad), None, "{bad}");
        }
    }
}
