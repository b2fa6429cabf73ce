//! The web console, and the other HTTP routes of the client listener.
//!
//! The console has no rights of its own. A request takes four steps:
//!
//! 1. `guard` rejects a foreign `Host` or `Origin`.
//! 2. [`Service::authenticate`] turns the key, token, session cookie or certificate into a context.
//! 3. The handler from [`ROUTES`] calls [`Service`] with that context. It makes no access decisions, except to hide links
//!    that would be denied.
//! 4. maud templates render the page and escape every value. The Content Security Policy forbids inline scripts and styles.
//!
//! The tests walk [`ROUTES`], so they call each new route without rights and from another site.
//!
//! A script reloads the current page every two seconds with the parameter `live=1`, and merges the response into the
//! document. It pairs elements by `id` or `data-key`, never moves the focused element, and skips elements marked
//! `data-fixed`. Handlers put expensive content, such as messages and dead letters, in those elements and omit it
//! from updates.

mod browse;
mod call;
pub(crate) mod guard;
mod pages;
mod provider_login;
mod routes;
mod session;
mod view;

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawPathParams, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, on};
use mainstem_protocol::payloads::DescriptorSet;
use tokio::sync::Semaphore;

pub use self::guard::{ConnectionInfo, is_from_browser};
pub use self::routes::{Audience, ROUTES, Route, Verb};

use self::call::{Call, Fields, Reply};
use self::guard::Rejection;
use super::http::Monitor;
use crate::base::metric_names as names;
use crate::base::reason::{self, Code};
use crate::service::{Credentials, Permission, Service, ServiceError};

/// Maximum time for receiving a request's body and producing the response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of page requests in progress.
const REQUESTS_MAX: usize = 64;
/// Maximum number of concurrent message searches. Further searches wait.
const SEARCHES_MAX: usize = 4;
/// Maximum size of a submitted form, and of a form that needs no authentication.
const FORM_BYTES_MAX: usize = 1 << 20;
const PUBLIC_FORM_BYTES_MAX: usize = 4 << 10;

/// Headers of every response. Pages can load scripts, styles and images only from this node, and cannot be framed.
const SECURITY_HEADERS: [(&str, &str); 6] = [
    (
        "content-security-policy",
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
         form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    ),
    ("x-content-type-options", "nosniff"),
    ("x-frame-options", "DENY"),
    ("cross-origin-resource-policy", "same-origin"),
    // With `no-referrer`, browsers would send `Origin: null` with the console's own forms.
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
];

/// The parts of the node's configuration that affect the console.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// If false, only the metrics are served.
    pub enabled: bool,
    /// The accepted host names and addresses, besides loopback and the address on which a connection arrived.
    pub hosts: Vec<String>,
    pub has_tls: bool,
    /// Accept keys over plain HTTP from other machines.
    pub insecure: bool,
    /// Other machines can reach the listener.
    pub is_exposed: bool,
    /// Gives the fields of protobuf payloads their names.
    pub descriptor_set: Option<DescriptorSet>,
}

struct Console {
    service: Arc<Service>,
    monitor: Monitor,
    settings: Settings,
    requests: Semaphore,
    searches: Semaphore,
}

/// Returns the HTTP routes of the client listener. Each request must have a [`ConnectionInfo`] in its extensions.
pub fn router(service: Arc<Service>, monitor: Monitor, settings: Settings) -> Router {
    let mut router = Router::new();
    for route in ROUTES {
        if settings.enabled || route.audience == Audience::Scraper {
            let method = match route.verb {
                Verb::Get => MethodFilter::GET,
                Verb::Post => MethodFilter::POST,
            };
            let handler = move |State(console): State<Arc<Console>>, params: RawPathParams, request: Request| {
                let params = params.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
                serve(console, route, Fields(params.collect()), request)
            };
            router = router.route(route.path, on(method, handler));
        }
    }
    let console = Arc::new(Console {
        service,
        monitor,
        settings,
        requests: Semaphore::new(REQUESTS_MAX),
        searches: Semaphore::new(SEARCHES_MAX),
    });
    router
        .fallback(not_found)
        .layer(axum::middleware::map_response(finish_response))
        .with_state(console)
}

/// Counts a response and adds the security headers.
async fn finish_response(mut response: Response) -> Response {
    let code = response.status().as_str().to_owned();
    metrics::counter!(names::CONSOLE_REQUESTS_TOTAL, "code" => code).increment(1);
    for (name, value) in SECURITY_HEADERS {
        let header = response.headers_mut().entry(name);
        header.or_insert(HeaderValue::from_static(value));
    }
    response
}

async fn not_found(State(console): State<Arc<Console>>, request: Request) -> Response {
    let is_grpc = request
        .headers()
        .get("content-type")
        .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
    if !request.method().is_safe() && !is_grpc && !guard::is_from_browser(request.headers()) {
        return crate::api::not_found().await;
    }
    if let Err(rejection) = guard::check(
        &console.service,
        &console.settings,
        Audience::Public,
        &request.into_parts().0,
    ) {
        return rejection.into_response();
    }
    if !console.settings.enabled {
        return plain(StatusCode::NOT_FOUND, "not found; the console is disabled on this node");
    }
    (StatusCode::NOT_FOUND, view::layout::not_found()).into_response()
}

async fn serve(console: Arc<Console>, route: &'static Route, params: Fields, request: Request) -> Response {
    match tokio::time::timeout(REQUEST_TIMEOUT, respond(console, route, params, request)).await {
        Ok(Ok(response)) => response,
        Ok(Err(rejection)) => rejection.into_response(),
        Err(_) if route.verb == Verb::Post => {
            let message = "the request timed out and may have taken effect; check before you repeat it";
            plain(StatusCode::GATEWAY_TIMEOUT, message)
        }
        Err(_) => plain(StatusCode::GATEWAY_TIMEOUT, "the request timed out"),
    }
}

async fn respond(
    console: Arc<Console>,
    route: &'static Route,
    params: Fields,
    request: Request,
) -> Result<Response, Rejection> {
    let (head, body) = request.into_parts();
    let channel = guard::check(&console.service, &console.settings, route.audience, &head)?;
    let label = console.service.overview.label();
    let cookie = session::SessionCookie::new(&label.cluster_id, console.settings.has_tls);
    let query = Fields::parse(head.uri.query().unwrap_or_default().as_bytes());
    let is_live = route.verb == Verb::Get && query.has("live");
    let wants_page = route.audience != Audience::Scraper && !is_live;

    // Public routes must work with an expired cookie, or the user could not log in again.
    let is_public = route.audience == Audience::Public;
    let token = cookie.find(&head.headers);
    let credentials = Credentials {
        principal: &channel.principal,
        authorization: console.service.own_authorization(&head.headers),
        session: if is_public { None } else { token.as_deref() },
        peer: channel.peer,
    };
    let authenticated = console.service.authenticate(credentials).await.and_then(|context| {
        match route.audience {
            Audience::Public => {}
            Audience::User => context.require(Permission::Connect)?,
            Audience::Scraper => context.require(Permission::OBSERVE_CLUSTER)?,
        }
        Ok(context)
    });
    let context = match authenticated {
        Ok(context) => context,
        Err(error) => {
            let can_log_in = wants_page && !is_public && credentials.authorization.is_none();
            if can_log_in && error.reason.code == Code::Unauthenticated {
                return Ok(session::redirect_to_login(&head, &cookie, token.is_some()));
            }
            return Ok(plain_error(&error));
        }
    };

    let limits = console.clone();
    let _slot = match route.audience {
        Audience::User => Some(
            limits
                .requests
                .try_acquire()
                .map_err(|_| Rejection::Busy(REQUESTS_MAX))?,
        ),
        Audience::Public | Audience::Scraper => None,
    };
    let form = match route.verb {
        Verb::Get => Fields::default(),
        Verb::Post => {
            let limit = if is_public {
                PUBLIC_FORM_BYTES_MAX
            } else {
                FORM_BYTES_MAX
            };
            let body = axum::body::to_bytes(body, limit).await;
            Fields::parse(&body.map_err(|_| Rejection::FormTooLarge(limit))?)
        }
    };
    let call = Call {
        console,
        context,
        channel,
        label,
        cookie,
        has_session: token.is_some(),
        path: head.uri.path().to_owned(),
        headers: head.headers,
        params,
        query,
        form,
        is_live,
    };
    Ok(match (route.handler)(&call).await {
        Ok(Reply::Page(page)) => (page.status, view::layout::render(&call, &page)).into_response(),
        Ok(Reply::Raw(response)) => response,
        Err(error) if wants_page => (status_of(&error), view::layout::error(&call, &error)).into_response(),
        Err(error) => plain_error(&error),
    })
}

fn plain(status: StatusCode, message: &str) -> Response {
    let mut response = (status, format!("{message}\n")).into_response();
    if status == StatusCode::UNAUTHORIZED {
        let challenge = HeaderValue::from_static("Bearer");
        response.headers_mut().insert(header::WWW_AUTHENTICATE, challenge);
    }
    response
}

fn plain_error(error: &ServiceError) -> Response {
    plain(status_of(error), &error.message)
}

fn bad_request(message: impl Into<String>) -> ServiceError {
    ServiceError::new(reason::BAD_REQUEST, message)
}

fn status_of(error: &ServiceError) -> StatusCode {
    match error.reason.code {
        Code::InvalidArgument | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted | Code::FailedPrecondition => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable | Code::Cancelled => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}
