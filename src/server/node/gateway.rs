//! Serves the gateway listener for other clusters, and forwards client calls to them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use axum::middleware::from_fn_with_state;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::transport::Server;

use super::accept::Incoming;
use super::config::{ClientAuth, Config, GatewaySection, TlsSection};
use super::listener::{BindError, tune};
use super::request_layer::RequestLayer;
use super::tls::{AdvertisedAddresses, Callers, Certificates, TlsError, Watched, dial_cluster, watch};
use crate::base::clock::Clock;
use crate::base::net::BoundedListener;
use crate::base::{Alarms, Backoff, Tasks, error_chain, metric_names as names};
use crate::control::Control;
use crate::control::operations::Links as _;
use crate::control::view::{StreamView, View};
use crate::frontend::grpc::LinkedClusters;
use crate::frontend::http::{CopyReport, LinkReport};
use crate::model::StreamId;
use crate::raft::transport::PeerStream;
use crate::service::Service;
use crate::wire::internal::CopyRole;
use crate::wire::internal::gateway_server::GatewayServer;
use crate::wire::{DESCRIPTOR_SET, v1};
use mainstem_gateway::{CLUSTER_URI, Dial, Forwarder, Gateway, LinkService, admit, forward};

/// Maximum number of gateway connections. Each node of a linked cluster uses four connections, and more while it
/// reconnects.
pub(super) const CONNECTIONS_MAX: usize = 4_096;
/// Maximum number of concurrent requests on one connection.
const REQUESTS_MAX: u32 = 65_536;
/// Minimum and maximum backoff between attempts to add a configured link.
const LINK_RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const LINK_RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// A bound gateway listener, shared until the task that serves it takes ownership.
pub type GatewayListener = Arc<Mutex<Option<BoundedListener>>>;

/// Binds the gateway listener, if one is configured.
pub async fn bind(config: &Config, clock: &Clock) -> Result<Option<(GatewayListener, SocketAddr)>, BindError> {
    let Some(address) = config.gateway.listen else {
        return Ok(None);
    };
    let failed = BindError::of("gateway", "--gateway-listen", address);
    let limit = CONNECTIONS_MAX.min(super::file_limit::connections_cap(config));
    let listener = BoundedListener::bind(address, limit).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    let listener = listener.closing_after_pause(clock);
    Ok(Some((Arc::new(Mutex::new(Some(listener))), address)))
}

/// The gateway's certificates cannot be loaded.
#[derive(Debug, thiserror::Error)]
#[error("{}", use_gateway_setting_names(.0.to_string()))]
pub struct GatewayTlsError(TlsError);

/// Loads the node's gateway certificate and the CAs that it trusts for other clusters. Returns `None` if links do not
/// use TLS.
pub fn certificates(section: &GatewaySection) -> Result<Option<Arc<Certificates>>, GatewayTlsError> {
    let section = TlsSection {
        cert: section.cert.clone(),
        key: section.key.clone(),
        client_ca: section.ca.clone(),
        client_auth: ClientAuth::Required,
        peer_ca: section.ca.clone(),
    };
    Certificates::load(&section).map_err(GatewayTlsError)
}

/// Dials other clusters with the most recently loaded certificates.
pub struct ClusterDial(pub Arc<Certificates>);

impl Dial for ClusterDial {
    fn dial(&self, address: String, cluster: String) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let certificates = self.0.clone();
        Box::pin(async move {
            let dialed = dial_cluster(&certificates, &address, &format!("{CLUSTER_URI}{cluster}")).await;
            dialed.map_err(|error| io::Error::new(error.kind(), use_gateway_setting_names(error.to_string())))
        })
    }
}

/// Rewrites the setting names in a TLS error from the `tls` section to the `gateway` section.
fn use_gateway_setting_names(error: String) -> String {
    error
        .replace("tls.client_ca", "gateway.ca")
        .replace("tls.peer_ca", "gateway.ca")
        .replace("tls.", "gateway.")
}

/// Serves other clusters until `stop` is cancelled. They can call the public API, within the rights that they have been
/// granted, and the internal gateway service.
pub fn serve(
    (listener, config): (BoundedListener, &Config),
    certificates: Option<&Arc<Certificates>>,
    (gateway, routes): (Arc<Gateway>, Routes),
    tasks: &Tasks,
    stop: CancellationToken,
) {
    let acceptor = certificates.and_then(|all| all.acceptor(Callers::Clients));
    let routes = routes.add_service(GatewayServer::new(LinkService(gateway.clone())));
    let admitted = routes
        .into_axum_router()
        .layer(from_fn_with_state(gateway.clone(), admit));
    // If the handshake fails, the caller's cluster is unknown, so record its IP address instead.
    let refused = move |caller: IpAddr, reason: &str| {
        gateway.record_rejected_caller(&caller.to_string(), &use_gateway_setting_names(reason.to_owned()))
    };
    let incoming = Incoming::new(Arc::new(listener), acceptor).reporting(refused).stream();
    let server = tune(Server::builder(), &config.limits)
        // Each mirrored shard uses one HTTP/2 stream.
        .max_concurrent_streams(Some(REQUESTS_MAX))
        .layer(RequestLayer::new(DESCRIPTOR_SET))
        .add_routes(Routes::from(admitted));
    // Also stop when the task group is cancelled, because the node can exit without a stop request.
    let (asked, over) = (stop, tasks.token());
    tasks.spawn("gateway listener", async move {
        let ended = async move {
            tokio::select! {
                () = asked.cancelled() => {}
                () = over.cancelled() => {}
            }
        };
        let served = server.serve_with_incoming_shutdown(incoming, ended);
        if let Err(error) = served.await {
            tracing::error!(error = error_chain(&error), "the gateway listener failed");
        }
    });
}

/// Reloads the gateway certificates when their files change. `address` is the address that other clusters dial.
pub async fn watch_certificates(
    certificates: Arc<Certificates>,
    (gateway, address): (Arc<Gateway>, Option<String>),
    alarms: Alarms,
    stop: CancellationToken,
) {
    let watched = Watched {
        subject: "gateway",
        named: use_gateway_setting_names,
        expiry_metric: names::GATEWAY_CERTIFICATE_EXPIRY_SECONDS,
        called: AdvertisedAddresses {
            peers: address,
            clients: None,
        },
        serves_clients: false,
    };
    // Retry immediately any links that were rejected because of the old certificate.
    watch(certificates, watched, alarms, || gateway.try_links_again(), stop).await;
}

/// Adds the links of `gateway.remotes` to the catalog, and retries until that succeeds.
pub async fn add_configured_links(control: Arc<Control>, remotes: Vec<crate::control::region::ConfiguredLink>) {
    let known = control.view().cluster().unwrap_or_default();
    for link in &known.remotes {
        if known.configured_remotes.contains(&link.name) && remotes.iter().all(|other| other.remote.name != link.name) {
            let name = &link.name;
            tracing::warn!(
                "gateway.remotes no longer lists {name:?}, but the link remains: remove it with `mainstem gateway rm \
                 {name}`"
            );
        }
    }
    for configured in remotes {
        let remote = &configured.remote;
        let mut backoff = Backoff::new(LINK_RETRY_DELAY_MIN, LINK_RETRY_DELAY_MAX);
        let cluster = loop {
            let delay = backoff.next_delay();
            match control.remotes().add_configured(configured.clone()).await {
                Ok(cluster) => break cluster,
                Err(error) if delay == LINK_RETRY_DELAY_MAX => {
                    tracing::warn!(cluster = remote.name, %error, "gateway.remotes: cannot add the link yet");
                }
                // The catalog may have no leader yet.
                Err(_) => {}
            }
            tokio::time::sleep(delay).await;
        };
        let is_same = |link: &v1::Remote| {
            (&link.name, &link.addresses, &link.rights) == (&remote.name, &remote.addresses, &remote.rights)
        };
        let name = &remote.name;
        if !configured.protect.is_empty() && cluster.region_policy(name).is_none() {
            tracing::warn!(
                "`protect` in gateway.remotes applies only to a new link, so {name:?} is not protected: run `mainstem \
                 region protect --from {name}`"
            );
        }
        if !cluster.remotes.iter().any(is_same) || cluster.sharing(name) != configured.sharing.unwrap_or_default() {
            tracing::warn!(
                "gateway.remotes differs from the cluster's link to {name:?}, which takes precedence: see `mainstem \
                 gateway ls`, and change it with `mainstem gateway add {name}`"
            );
        }
    }
}

/// Wraps the client listener's services so that calls addressed to other clusters are forwarded.
pub fn with_other_clusters(routes: Routes, gateway: Arc<Gateway>, service: Arc<Service>) -> Routes {
    let forwarding = from_fn_with_state(Forwarder { gateway, service }, forward);
    let router = routes.into_axum_router().layer(forwarding);
    let linked = LinkedClusters(Routes::from(router.clone()).prepare());
    Routes::from(router.layer(axum::Extension(linked)))
}

/// Returns the lag of the node's mirrors and sources, for the monitoring endpoints. A mirror's lag is the lag of its
/// slowest shard.
pub fn copy_reports(gateway: &Gateway, view: &View, now_us: u64) -> Vec<CopyReport> {
    let seconds = |us: u64| us as f64 / 1e6;
    let mut behind: BTreeMap<String, f64> = BTreeMap::new();
    for mirrored in gateway.mirrored() {
        let stream = StreamId::parse(&mirrored.stream_id).and_then(|id| view.stream_by_id(id));
        let (Some(stream), Some(shard)) = (stream, mirrored.shard) else {
            continue;
        };
        let since_contact = shard
            .heard_us
            .map_or(f64::INFINITY, |heard| seconds(now_us.saturating_sub(heard)));
        let at = behind.entry(stream.spec.name.clone()).or_default();
        *at = at.max(shard.behind_us.map_or(since_contact, seconds));
    }
    let mut missing: BTreeMap<String, u64> = BTreeMap::new();
    for source in gateway.sources() {
        if !source.problem.is_empty() {
            behind.insert(source.name.clone(), f64::INFINITY);
        }
        *missing.entry(source.name).or_default() += source.missing.unwrap_or_default();
    }
    let is_taken_over = |stream: &Arc<StreamView>| {
        let role = stream.copy.as_ref().map(|copy| copy.role());
        stream.state == v1::StreamState::Active && role == Some(CopyRole::Fenced)
    };
    let taken_over = view.copies().into_iter().filter(is_taken_over);
    behind.extend(taken_over.map(|stream| (stream.spec.name.clone(), f64::INFINITY)));
    let mirrors = behind.into_iter().map(|(stream, behind)| CopyReport {
        stream,
        behind: Some(behind),
        missing: None,
    });
    let gathering = missing.into_iter().map(|(stream, missing)| CopyReport {
        stream,
        behind: None,
        missing: Some(missing),
    });
    mirrors.chain(gathering).collect()
}

/// Returns the status of the node's links, for the monitoring endpoints.
pub fn link_reports(gateway: &Gateway) -> Vec<LinkReport> {
    let (links, _) = gateway.status();
    let report = |(cluster, link): (String, v1::GatewayLink)| LinkReport {
        cluster,
        state: match link.state() {
            v1::LinkState::Up => "up",
            v1::LinkState::Down | v1::LinkState::Unspecified => "down",
            v1::LinkState::Refused => "refused",
            v1::LinkState::Paused => "paused",
            v1::LinkState::NotCalled => "not_called",
        },
        reason: link.reason,
        address: link.address,
        round_trip_us: link.round_trip_us,
        since_us: link.since_us,
        connects: link.connects,
        forwarded: link.calls,
        in_flight: link.open_calls,
    };
    links.into_iter().map(report).collect()
}
