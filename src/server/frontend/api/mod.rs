//! The HTTP API of the client listener.
//!
//! Handlers translate a request into a call of the node's own gRPC services, so grants, quotas, metrics and forwarding to
//! other regions apply unchanged.
//!
//! A new unary method needs no HTTP code, because the descriptors drive its conversion. A new short route must also be
//! described in `openapi.json`.
//!
//! | Threat from a browser | Defence |
//! |---|---|
//! | A request from another site | `Origin` must be the node's own, or listed. No `GET` changes anything. |
//! | DNS rebinding | `Host` must name the node, unless the request has a key. A wrong key is always rejected. |
//! | A page uses the console's session | Cookies are ignored. |
//! | The browser remembers a Basic password | Browsers receive no Basic challenge. |
//! | A stored value runs as a page | Values are `application/octet-stream`, with `nosniff` and a sandbox policy. |

mod call;
mod connect;
mod cors;
mod error;
mod etag;
mod events;
mod jobs;
mod json;
mod kv;
mod memory;
mod messages;
mod query;
mod webhook;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get, post};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use tower::util::BoxCloneSyncService;

use self::call::Call;
use self::error::ApiError;
use self::memory::Memory;
use self::query::Query;
use crate::base::{PeerAddress, Tasks, reason};
use crate::console::{self, guard};
use crate::service::{Service, ServiceError};

const SHORT_PREFIX: &str = "/v1/";
const METHOD_PREFIX: &str = "/mainstem.v1.";
const ROUTES_HINT: &str = "/v1/openapi.json lists the short routes, and other operations are methods such as \
                           POST /mainstem.v1.StreamService/CreateStream";

/// Headers of every response. The console shares the origin, so a browser must never render or run stored bytes.
const SECURITY_HEADERS: [(&str, &str); 4] = [
    ("content-security-policy", "default-src 'none'; sandbox"),
    ("x-content-type-options", "nosniff"),
    ("cross-origin-resource-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The node's gRPC services with all their middleware.
pub type GrpcStack = BoxCloneSyncService<Request<tonic::body::Body>, Response<tonic::body::Body>, !>;

/// The parts of the node's configuration that affect the HTTP API.
#[derive(Debug, Clone)]
pub struct Settings {
    pub enabled: bool,
    /// The API accepts the same hosts as the console.
    pub console: console::Settings,
    /// The origins of the web pages that may call the API.
    pub origins: Vec<String>,
    pub memory_bytes: usize,
    /// The limit of the listener. An event stream usually occupies a whole connection.
    pub connections_max: usize,
}

struct Api {
    service: Arc<Service>,
    grpc: GrpcStack,
    settings: Settings,
    memory: Memory,
    event_streams: Arc<tokio::sync::Semaphore>,
}

/// Returns the routes of the API. Each request must have a [`console::ConnectionInfo`] in its extensions.
pub fn router(service: Arc<Service>, grpc: GrpcStack, settings: Settings, tasks: Tasks) -> Router {
    let memory = Memory::new(settings.memory_bytes, tasks);
    let event_streams = crate::service::readers_share(settings.connections_max);
    let api = Arc::new(Api {
        event_streams: Arc::new(tokio::sync::Semaphore::new(event_streams)),
        service,
        grpc,
        settings,
        memory,
    });
    Router::new()
        .route("/mainstem.v1.{service}/{method}", post(connect::call_method))
        .route("/v1/pub/{*subject}", post(messages::publish).head(messages::probe))
        .route("/v1/streams/{stream}/messages", get(messages::read))
        .route("/v1/streams/{stream}/consumers/{consumer}/next", post(jobs::next))
        .route("/v1/acks/{token}", post(jobs::ack))
        .route("/v1/openapi.json", get(openapi))
        .merge(kv::routes())
        .method_not_allowed_fallback(method_not_allowed)
        .route("/v1/{*unknown}", any(not_found))
        .layer(from_fn_with_state(api, serve))
}

/// Returns true if the path or the content type shows that a request is for this API, and not for gRPC.
pub fn is_api_request<B>(request: &Request<B>) -> bool {
    let path = request.uri().path();
    path.starts_with(SHORT_PREFIX)
        || (path.starts_with(METHOD_PREFIX) && connect::Codec::of(request.headers()).is_some())
}

/// Rejects a request on a node that has no services yet.
pub fn reject(settings: &Settings, request: &Request, error: ServiceError) -> Response {
    let finish = Finish::new(settings, request.method(), request.uri(), request.headers());
    let response = if finish.is_preflight {
        cors::preflight(request.headers())
    } else {
        ApiError::from(error).into_response()
    };
    finish.apply(response)
}

/// The middleware around every handler.
async fn serve(State(api): State<Arc<Api>>, request: Request, next: Next) -> Response {
    let (mut head, body) = request.into_parts();
    let finish = Finish::new(&api.settings, &head.method, &head.uri, &head.headers);
    if !api.settings.enabled {
        let error = ApiError::new(
            reason::METHOD_UNKNOWN,
            "the HTTP API is disabled on this node (http.enabled)",
        );
        return finish.apply(error.with_status(StatusCode::NOT_FOUND).into_response());
    }
    // A preflight has no key, so the host check must wait for the actual request.
    if finish.is_preflight {
        return finish.apply(cors::preflight(&head.headers));
    }
    let response = match guard::check_api(&api.service, &api.settings.console, finish.origin.is_some(), &head) {
        Ok(channel) => {
            head.extensions.insert(channel.principal);
            if let Some(peer) = channel.peer {
                head.extensions.insert(PeerAddress(peer));
            }
            head.extensions.insert(api.clone());
            api.memory.send(next.run(Request::from_parts(head, body)).await)
        }
        Err(rejection) => Err(rejection.into()),
    };
    finish.apply(response.into_response())
}

/// The properties of a request that affect its response, whichever handler produces it.
struct Finish {
    /// The request's origin, if `http.origins` lists it.
    origin: Option<HeaderValue>,
    is_preflight: bool,
    /// Some webhook senders send their password only after a challenge. A browser would prompt for it.
    offers_basic: bool,
    /// Set for a request for events.
    last_event_id: Option<String>,
}

impl Finish {
    fn new(settings: &Settings, method: &Method, uri: &http::Uri, headers: &HeaderMap) -> Self {
        let origin = cors::listed_origin(&settings.origins, headers);
        Self {
            offers_basic: uri.path().starts_with("/v1/pub/") && !guard::is_from_browser(headers),
            is_preflight: origin.is_some() && method == Method::OPTIONS,
            last_event_id: (method == Method::GET && events::is_requested(headers))
                .then(|| events::last_id(headers, uri)),
            origin,
        }
    }

    fn apply(self, mut response: Response) -> Response {
        if let Some(error) = response.extensions_mut().remove::<ApiError>()
            && let Some(last_id) = &self.last_event_id
            && error.is_retryable()
        {
            response = events::reconnect(&error, last_id);
        }
        let headers = response.headers_mut();
        if self.offers_basic && headers.contains_key(header::WWW_AUTHENTICATE) {
            headers.append(
                header::WWW_AUTHENTICATE,
                HeaderValue::from_static("Basic realm=\"mainstem\""),
            );
        }
        for (name, value) in SECURITY_HEADERS {
            headers.entry(name).or_insert(HeaderValue::from_static(value));
        }
        if let Some(origin) = self.origin {
            cors::allow(headers, origin);
        }
        response
    }
}

async fn openapi() -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "application/json")],
        include_str!("openapi.json"),
    )
}

pub(crate) async fn not_found() -> Response {
    let error = ApiError::new(reason::METHOD_UNKNOWN, format!("unknown path; {ROUTES_HINT}"));
    error.with_status(StatusCode::NOT_FOUND).into_response()
}

async fn method_not_allowed(method: Method) -> ApiError {
    let message = format!("this path does not accept {method}; use a method from the Allow header; {ROUTES_HINT}");
    ApiError::new(reason::METHOD_UNKNOWN, message).with_status(StatusCode::METHOD_NOT_ALLOWED)
}
