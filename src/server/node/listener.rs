//! The client listener. Serves the gRPC API, health checks and reflection over HTTP/2, and the HTTP API, the web
//! console and metrics over HTTP/1.1 and HTTP/2, with optional TLS.

mod drain;
mod idle;
mod web_layer;

use std::future::ready;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::IntoResponse as _;
use futures_util::TryStreamExt as _;
use mainstem_protocol::payloads::DescriptorSet;
use tokio_util::sync::CancellationToken;
use tonic::codec::CompressionEncoding;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic_health::pb::health_server::HealthServer;
use tower::{Layer as _, ServiceExt as _};

use self::idle::IdleLimited;
use self::web_layer::WebLayer;
use super::accept::Incoming;
use super::config::{Config, LimitsSection};
use super::descriptors::add_reflection;
use super::health::Health;
use super::request_layer::RequestLayer;
use super::tls::{Acceptor, Callers, Certificates};
use crate::base::metric_names as names;
use crate::base::net::BoundedListener;
use crate::base::{Clock, Tasks, error_chain};
use crate::control::membership::WaitReason;
use crate::frontend::grpc::LinkedClusters;
use crate::frontend::http::Monitor;
use crate::frontend::{api, console};
use crate::service::{Service, ServiceError};
use crate::wire::DESCRIPTOR_SET;

/// Maximum HTTP/2 frame size. Large frames reduce the overhead of large batches.
const FRAME_BYTES_MAX: u32 = 1 << 20;
/// Idle time after which a keepalive ping is sent. Consumer sessions rely on the responses to detect a frozen client.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);
/// Time to wait for the response to a keepalive ping before closing the connection.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(47);
/// Maximum size of a request's headers.
const HEADER_BYTES_MAX: u32 = 64 << 10;

/// Maximum number of connections beyond `limits.connections_max` that are accepted only to send them an error, and the
/// time for which each stays open.
const OVERFLOW_CONNECTIONS: usize = 64;
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum HTTP/2 flow-control window of a connection. The HTTP/2 library limits the number of small frames in
/// proportion to the window. With a smaller window, it would close a session that sends many small batches.
const CONNECTION_WINDOW_MIN: u64 = 1 << 20;

/// Maximum time that the start of a node is delayed to close the connections of rejected clients.
const REJECTED_CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// A client listener that is bound but not yet serving.
pub struct ClientListener {
    listener: Arc<BoundedListener>,
    tls: Option<Acceptor>,
    server: Server,
    request_layer: RequestLayer,
    web: api::Settings,
    health: Health,
}

impl ClientListener {
    /// Binds the listener.
    pub async fn bind(
        config: &Config,
        clock: &Clock,
        certificates: Option<&Arc<Certificates>>,
        descriptor_set: Option<DescriptorSet>,
    ) -> Result<Self, BindError> {
        let server = tune(Server::builder(), &config.limits);
        let address = config.listen.client;
        let connections_max = usize::try_from(config.limits.connections_max).unwrap_or(usize::MAX);
        let listener = BoundedListener::bind(address, connections_max)
            .await
            .map_err(BindError::of("client", "--listen", address))?
            .closing_after_pause(clock)
            .bounded_by("limits.connections_max")
            .overflow(OVERFLOW_CONNECTIONS, OVERFLOW_TIMEOUT)
            .metrics(
                metrics::gauge!(names::NODE_CLIENT_CONNECTIONS),
                metrics::counter!(names::NODE_CONNECTION_REFUSALS_TOTAL),
            );
        let tls = certificates.and_then(|certificates| certificates.acceptor(Callers::Clients));
        Ok(Self {
            listener: Arc::new(listener),
            web: api::Settings {
                enabled: config.http.enabled,
                console: console_settings(config, tls.is_some(), descriptor_set),
                origins: config.http.origins.clone().map(|origins| origins.0).unwrap_or_default(),
                memory_bytes: config.http.memory.as_usize(),
                connections_max,
            },
            tls,
            server: server.accept_http1(true),
            request_layer: RequestLayer::new(DESCRIPTOR_SET),
            health: Health::new(),
        })
    }

    /// Returns the bound address.
    pub fn local_addr(&self) -> std::io::Result<SocketAddr> {
        self.listener.local_addr()
    }

    /// Returns a handle to the health service.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// Runs `start`. Once the node has a reason to wait, rejects every request with that reason until `start` completes.
    pub async fn reject_during<T>(&self, reason: &WaitReason, monitor: &Monitor, start: impl Future<Output = T>) -> T {
        let mut start = pin!(start);
        tokio::select! {
            started = &mut start => return started,
            _ = reason.next(None) => {}
        }
        let (grpc_reason, web_reason) = (reason.clone(), reason.clone());
        let grpc: axum::Router = axum::Router::new().fallback(move || {
            // As for a removed node, this error makes every client library try another server.
            let error = ServiceError::removed(grpc_reason.get().unwrap_or_default());
            ready(error.into_status().into_http::<axum::body::Body>())
        });
        let settings = self.web.clone();
        let web = monitor.probe_routes().fallback(move |request: axum::extract::Request| {
            let reason = web_reason.get().unwrap_or_default();
            ready(if api::is_api_request(&request) {
                api::reject(&settings, &request, ServiceError::removed(reason))
            } else {
                (http::StatusCode::SERVICE_UNAVAILABLE, reason).into_response()
            })
        });
        let incoming = Incoming::new(self.listener.clone(), self.tls.clone()).stream();
        let stop = CancellationToken::new();
        let serving = self
            .server
            .clone()
            .layer(WebLayer(web))
            .layer(self.request_layer.clone())
            .add_routes(Routes::from(grpc).add_service(HealthServer::new(self.health.clone())))
            .serve_with_incoming_shutdown(incoming.map_ok(IdleLimited::new), stop.cancelled());
        let mut serving = pin!(serving);
        let started = tokio::select! {
            started = &mut start => started,
            _ = &mut serving => return start.await,
        };
        // GOAWAY makes the clients reconnect to the real services.
        stop.cancel();
        let _ = tokio::time::timeout(REJECTED_CLOSE_TIMEOUT, serving).await;
        started
    }

    /// Serves `routes`, and the HTTP routes of `service`, until `stop` completes. Then sends GOAWAY, stops
    /// accepting, and returns when the in-flight requests have finished.
    pub async fn serve(
        self,
        routes: Routes,
        service: Option<Arc<Service>>,
        monitor: Monitor,
        tasks: Tasks,
        stop: impl Future<Output = ()>,
    ) -> Result<(), ServeError> {
        let web = service.map(|service| {
            let routes = routes.clone().prepare();
            let grpc = self.request_layer.layer(routes.clone());
            let grpc = api::GrpcStack::new(grpc.map_response(|response| response.map(tonic::body::Body::new)));
            api::router(service.clone(), grpc, self.web.clone(), tasks)
                .layer(axum::Extension(LinkedClusters(routes)))
                .merge(monitor.probe_routes())
                .fallback_service(console::router(service, monitor, self.web.console))
        });
        let health = HealthServer::new(self.health)
            .accept_compressed(CompressionEncoding::Gzip)
            .accept_compressed(CompressionEncoding::Deflate);
        let routes = add_reflection(routes.add_service(health));
        let incoming = Incoming::new(self.listener, self.tls).stream();
        self.server
            .layer(WebLayer(web.unwrap_or_default()))
            .layer(self.request_layer)
            .add_routes(routes)
            .serve_with_incoming_shutdown(incoming.map_ok(IdleLimited::new), stop)
            .await
            .map_err(ServeError::from)
    }
}

/// Returns the host names by which HTTP clients may address this node.
pub(super) fn own_hosts(config: &Config) -> Vec<String> {
    let advertised = config.listen.advertise_client.iter().flat_map(|addresses| &addresses.0);
    let advertised = advertised.filter_map(|address| Some(address.rsplit_once(':')?.0.trim_matches(['[', ']'])));
    let configured = config.console.hosts.iter().flat_map(|hosts| &hosts.0);
    advertised.map(str::to_owned).chain(configured.cloned()).collect()
}

fn console_settings(config: &Config, has_tls: bool, descriptor_set: Option<DescriptorSet>) -> console::Settings {
    console::Settings {
        descriptor_set,
        enabled: config.console.enabled,
        hosts: own_hosts(config),
        has_tls,
        insecure: config.listen.insecure,
        is_exposed: !config.listen.client.ip().to_canonical().is_loopback(),
    }
}

pub(super) fn tune(server: Server, limits: &LimitsSection) -> Server {
    let window = |bytes: u64| Some(u32::try_from(bytes).unwrap_or(u32::MAX).min(i32::MAX as u32));
    server
        .initial_stream_window_size(window(limits.stream_window.0))
        .initial_connection_window_size(window(limits.connection_window.0.max(CONNECTION_WINDOW_MIN)))
        .max_frame_size(Some(FRAME_BYTES_MAX))
        .max_concurrent_streams(Some(limits.connection_requests_max))
        // Above this number of calls that were cancelled before they were accepted, h2 closes the connection.
        .http2_max_pending_accept_reset_streams(Some(limits.connection_requests_max as usize))
        .http2_max_header_list_size(Some(HEADER_BYTES_MAX))
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
}

/// A listener cannot bind its address.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} ({listener}): {}", self.hint())]
pub struct BindError {
    listener: &'static str,
    /// The flag that sets the address.
    flag: &'static str,
    address: SocketAddr,
    error: std::io::Error,
}

impl BindError {
    /// Returns a function for `map_err` that attributes an I/O error to a listener.
    pub fn of(
        listener: &'static str,
        flag: &'static str,
        address: SocketAddr,
    ) -> impl Fn(std::io::Error) -> Self + Copy {
        move |error| Self {
            listener,
            flag,
            address,
            error,
        }
    }

    fn hint(&self) -> String {
        let (flag, kind) = (self.flag, self.error.kind());
        if kind == ErrorKind::AddrInUse {
            format!(
                "the address is in use; stop the other process, or choose another address with {flag} (port 0 selects a \
                 free port)"
            )
        } else if kind == ErrorKind::AddrNotAvailable {
            format!("this machine has no such address; choose one with {flag}")
        } else if kind == ErrorKind::PermissionDenied {
            format!("ports below 1024 require privileges; choose another with {flag}")
        } else {
            self.error.to_string()
        }
    }
}

/// The client listener stopped serving.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("the client listener failed: {}", error_chain(.0))]
    Transport(#[from] tonic::transport::Error),
}
