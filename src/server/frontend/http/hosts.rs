//! Keeps web pages from reading a monitoring port through a host name that they control (DNS rebinding).

use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::header;
use axum::http::uri::Authority;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};

use crate::console::guard::Rejection;

/// The advertised and configured host names of a node.
#[derive(Clone)]
pub struct OwnHosts(Arc<[String]>);

impl OwnHosts {
    pub fn new(names: Vec<String>) -> Self {
        Self(names.into())
    }

    /// Rejects requests for other hosts. Probes are exempt, because load balancers send any name.
    pub fn guard(&self, routes: Router) -> Router {
        routes.layer(from_fn_with_state(self.clone(), check))
    }

    /// Addresses and names without a dot are accepted, because no web site can register them.
    fn accepts(&self, host: &str) -> bool {
        let is_address = host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok();
        is_address || !host.contains('.') || self.0.iter().any(|own| own.eq_ignore_ascii_case(host))
    }
}

async fn check(State(hosts): State<OwnHosts>, request: Request, next: Next) -> Response {
    let path = request.uri().path();
    let is_probe = path == "/healthz" || path.starts_with("/readyz");
    // Browsers always send the header.
    if !is_probe && let Some(host) = request.headers().get(header::HOST) {
        let Ok(authority) = Authority::try_from(host.as_bytes()) else {
            return Rejection::NoHost.into_response();
        };
        if !hosts.accepts(authority.host()) {
            return Rejection::ForeignHost(authority.host().to_owned()).into_response();
        }
    }
    next.run(request).await
}
