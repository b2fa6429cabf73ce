//! Keeps other web sites from using a visitor's browser to reach the node.
//!
//! An open cluster accepts any request, so every page on the web could otherwise publish to a developer's local node,
//! or read from it after pointing its own host name at the node's address (DNS rebinding).

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};

use super::{Audience, Settings, plain};
use crate::base::Principal;
use crate::service::{Service, ServiceError};

/// The connection on which a request arrived.
#[derive(Debug, Clone)]
pub struct ConnectionInfo {
    /// `None` if the client's certificate contains no name.
    pub principal: Option<Principal>,
    pub peer: Option<IpAddr>,
    pub local: Option<IpAddr>,
    /// The listener's connection limit, if this connection exceeds it.
    pub exceeded_limit: Option<u32>,
}

/// The properties of a request that passed the checks.
#[derive(Debug)]
pub(crate) struct Channel {
    pub principal: Principal,
    pub peer: Option<IpAddr>,
    /// The browser uses HTTPS, to this node or to a proxy in front of it.
    pub is_https: bool,
    /// A key may be sent on this channel.
    pub accepts_keys: bool,
}

/// The reason why a request was rejected before it reached its handler.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("gRPC requires HTTP/2")]
    Grpc,
    #[error("the request has no valid Host header")]
    NoHost,
    #[error("this node does not serve the host {0:?}; to allow it, add it to the setting console.hosts")]
    ForeignHost(String),
    #[error("the request was sent by another web site")]
    ForeignSite,
    #[error(
        "the Origin {origin:?} does not match the Host {host:?}: the request was sent by another web site, or a \
         proxy changed one of these headers"
    )]
    ForeignOrigin { origin: String, host: String },
    #[error("the request was sent by the web site {0:?}; to allow it, add it to the setting http.origins")]
    UnlistedOrigin(String),
    #[error("a request that changes anything needs an Origin header that names this node")]
    NoOrigin,
    #[error("keys are not accepted over plain HTTP from other machines; use TLS, or set listen.insecure")]
    InsecureKey,
    #[error("{}", ServiceError::nameless().message)]
    NamelessCertificate,
    #[error("{}", ServiceError::too_many_connections(*.0).message)]
    TooManyConnections(u32),
    #[error("the console is already serving {0} requests; try again")]
    Busy(usize),
    #[error("the form is incomplete or larger than {0} bytes")]
    FormTooLarge(usize),
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        plain(self.status(), &self.to_string())
    }
}

impl Rejection {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Grpc => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::NoHost => StatusCode::BAD_REQUEST,
            Self::ForeignHost(_)
            | Self::ForeignSite
            | Self::ForeignOrigin { .. }
            | Self::UnlistedOrigin(_)
            | Self::NoOrigin
            | Self::InsecureKey => StatusCode::FORBIDDEN,
            Self::NamelessCertificate => StatusCode::UNAUTHORIZED,
            Self::TooManyConnections(_) | Self::Busy(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::FormTooLarge(_) => StatusCode::PAYLOAD_TOO_LARGE,
        }
    }
}

/// Returns true if a browser sent the request. Scripts cannot remove or change these headers.
pub fn is_from_browser(headers: &HeaderMap) -> bool {
    // A gRPC client may use `origin` for its own metadata, so only values that a browser would send count.
    let is_web_origin = |origin: &str| origin == "null" || origin.contains("://");
    headers.contains_key("sec-fetch-site") || text(headers, "origin").is_some_and(is_web_origin)
}

/// Returns a header's value. A value that is not ASCII is returned as empty.
fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name).map(|value| value.to_str().unwrap_or_default())
}

/// Checks the connection, host and origin of a request.
pub(super) fn check(
    service: &Service,
    settings: &Settings,
    audience: Audience,
    head: &Parts,
) -> Result<Channel, Rejection> {
    check_channel(service, settings, audience == Audience::Scraper, head, |authority| {
        check_origin(settings, head, authority)
    })
}

/// Like [`check`], for the HTTP API. `is_listed` says whether `http.origins` contains the request's origin.
pub(crate) fn check_api(
    service: &Service,
    settings: &Settings,
    is_listed: bool,
    head: &Parts,
) -> Result<Channel, Rejection> {
    check_channel(service, settings, true, head, |authority| {
        match text(&head.headers, "origin") {
            Some(origin) if is_listed => Ok(origin.starts_with("https://")),
            Some(origin) => {
                check_origin(settings, head, authority).map_err(|_| Rejection::UnlistedOrigin(origin.to_owned()))
            }
            None if is_foreign_site(&head.headers) => Err(Rejection::ForeignSite),
            // Browsers send an origin with every request that can change anything.
            None => Ok(settings.has_tls),
        }
    })
}

/// `is_for_programs` lets a request with a key or a token use any host name. `check_site` returns true if the browser
/// uses HTTPS.
fn check_channel(
    service: &Service,
    settings: &Settings,
    is_for_programs: bool,
    head: &Parts,
    check_site: impl FnOnce(&Authority) -> Result<bool, Rejection>,
) -> Result<Channel, Rejection> {
    let connection = head.extensions.get::<ConnectionInfo>();
    if let Some(max) = connection.and_then(|connection| connection.exceeded_limit) {
        return Err(Rejection::TooManyConnections(max));
    }
    let principal = connection.and_then(|connection| connection.principal.clone());
    let principal = principal.ok_or(Rejection::NamelessCertificate)?;
    let (peer, local) = connection.map_or((None, None), |connection| (connection.peer, connection.local));
    let headers = &head.headers;
    if text(headers, "content-type").is_some_and(|kind| kind.starts_with("application/grpc")) {
        return Err(Rejection::Grpc);
    }

    let authority = head.uri.authority().cloned();
    let authority = authority.or_else(|| text(headers, "host")?.parse::<Authority>().ok());
    let authority = authority.filter(|authority| !authority.as_str().contains('@'));
    let authority = authority.ok_or(Rejection::NoHost)?;
    let host = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
    let has_key = service.own_authorization(headers).is_some();
    // Programs use whatever name their service discovery returns. A wrong key is rejected in every access mode.
    let is_program_with_key = is_for_programs && has_key;
    if !is_program_with_key && !is_own_host(settings, &host, local) {
        return Err(Rejection::ForeignHost(host));
    }

    let is_https = check_site(&authority)?;
    let is_local_peer = peer.is_some_and(|peer| peer.to_canonical().is_loopback());
    // A local peer that sends another host name is a proxy. Only the origin tells whether its client used TLS.
    let is_private = is_local_peer && (is_https || is_loopback(&host) || !headers.contains_key(header::ORIGIN));
    let accepts_keys = settings.has_tls || settings.insecure || is_private;
    if has_key && !accepts_keys {
        return Err(Rejection::InsecureKey);
    }
    Ok(Channel {
        principal,
        peer,
        is_https,
        accepts_keys,
    })
}

/// Rejects requests from other sites, except for following a link. Returns true if the browser uses HTTPS.
fn check_origin(settings: &Settings, head: &Parts, authority: &Authority) -> Result<bool, Rejection> {
    let is_link = head.method.is_safe() && text(&head.headers, "sec-fetch-mode") == Some("navigate");
    if is_foreign_site(&head.headers) && !is_link {
        return Err(Rejection::ForeignSite);
    }
    let Some(origin) = text(&head.headers, "origin") else {
        if head.method.is_safe() {
            return Ok(settings.has_tls);
        }
        return Err(Rejection::NoOrigin);
    };
    // Some proxies drop the port from `Host`. The browser's own verdict then excludes the other ports of the host.
    let is_same_origin = text(&head.headers, "sec-fetch-site") == Some("same-origin");
    let is_own = |origin: &str, default_port: u16| {
        let port = |authority: &Authority| authority.port_u16().unwrap_or(default_port);
        origin.parse::<Authority>().is_ok_and(|origin| {
            origin.host().eq_ignore_ascii_case(authority.host())
                && (port(&origin) == port(authority) || (authority.port().is_none() && is_same_origin))
        })
    };
    match origin.split_once("://") {
        Some(("https", origin)) if is_own(origin, 443) => Ok(true),
        Some(("http", origin)) if is_own(origin, 80) && !settings.has_tls => Ok(false),
        Some(_) | None => Err(Rejection::ForeignOrigin {
            origin: origin.to_owned(),
            host: authority.to_string(),
        }),
    }
}

fn is_foreign_site(headers: &HeaderMap) -> bool {
    matches!(text(headers, "sec-fetch-site"), Some("cross-site" | "same-site"))
}

fn is_loopback(host: &str) -> bool {
    let address = host.parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.to_canonical().is_loopback())
}

fn is_own_host(settings: &Settings, host: &str, local: Option<IpAddr>) -> bool {
    let address = host.parse::<IpAddr>().ok().map(|address| address.to_canonical());
    let is_local_address = address.is_some() && address == local.map(|local| local.to_canonical());
    is_loopback(host) || is_local_address || settings.hosts.iter().any(|own| own.eq_ignore_ascii_case(host))
}
