//! Binds the NATS listeners, and starts the bus and the NATS frontend.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

use super::accept::FailureLog;
use super::config::{Addresses, ClientAuth, Config};
use super::engine::Context;
use super::listener::{BindError, own_hosts};
use super::tls::{self, Acceptor, Callers};
use crate::base::Principal;
use crate::base::clock::Clock;
use crate::base::net::BoundedListener;
use crate::base::tasks::Tasks;
use crate::bus::Bus;
use crate::frontend::http::{self, Monitor, OwnHosts};
use crate::frontend::nats::{Framing, Nats, Options, TlsUpgrade, Transport};
use crate::service::Service;
use crate::wire::internal as pb;

/// Connections beyond the limit are accepted briefly, so that their clients receive an error.
const OVERFLOW_CONNECTIONS: usize = 64;
const OVERFLOW_TIMEOUT: Duration = Duration::from_secs(2);

/// The NATS listeners, which are bound before the store is opened.
pub struct NatsListeners {
    pub address: Option<SocketAddr>,
    pub monitor_address: Option<SocketAddr>,
    pub websocket_address: Option<SocketAddr>,
    /// The client, monitoring and WebSocket listeners, until the engine takes them.
    pub(super) listeners: Mutex<[Option<BoundedListener>; 3]>,
    monitor: Monitor,
}

impl NatsListeners {
    pub(super) async fn bind(config: &Config, clock: &Clock, monitor: Monitor) -> Result<Arc<Self>, BindError> {
        let mut listeners: [Option<BoundedListener>; 3] = Default::default();
        if let Some(address) = config.nats.listen {
            let listener = BoundedListener::bind(address, config.nats.connections_max as usize).await;
            let listener = listener.map_err(BindError::of("NATS clients", "--nats-listen", address))?;
            listeners[0] = Some(
                listener
                    .closing_after_pause(clock)
                    .bounded_by("nats.connections_max")
                    .overflow(OVERFLOW_CONNECTIONS, OVERFLOW_TIMEOUT),
            );
        }
        if let Some(address) = config.nats.monitor {
            listeners[1] = Some(http::bind(address).await.map_err(BindError::of(
                "NATS monitoring",
                "--nats-monitor-listen",
                address,
            ))?);
        }
        if let (Some(address), Some(clients)) = (config.nats.websocket, &listeners[0]) {
            let listener = BoundedListener::bind(address, 0).await;
            let listener =
                listener.map_err(BindError::of("NATS over WebSocket", "--nats-websocket-listen", address))?;
            listeners[2] = Some(listener.sharing_limit(clients).closing_after_pause(clock));
        }
        let [address, monitor_address, websocket_address] = listeners
            .each_ref()
            .map(|listener| listener.as_ref()?.local_addr().ok());
        Ok(Arc::new(Self {
            address,
            monitor_address,
            websocket_address,
            listeners: Mutex::new(listeners),
            monitor,
        }))
    }
}

fn advertised(config: &Config, setting: Option<&Addresses>, bound: Option<SocketAddr>) -> Option<String> {
    let bound = bound?;
    match setting {
        Some(addresses) => Some(addresses.first().to_owned()),
        None if bound.ip().is_unspecified() => {
            let client = config.listen.advertise_client.as_ref();
            let client = client.map_or(config.listen.client.to_string(), |addresses| {
                addresses.first().to_owned()
            });
            Some(format!("{}:{}", client.rsplit_once(':')?.0, bound.port()))
        }
        None => Some(bound.to_string()),
    }
}

pub(super) fn new_bus(context: &Context, node_id: u64) -> Arc<Bus> {
    let (config, address) = (&context.config, context.nats.address);
    let hello = pb::BusHello {
        cluster: config.cluster.name.clone(),
        node_id,
        name: config.node.name.clone(),
        server_id: nkeys::KeyPair::new_server().public_key(),
        has_listener: address.is_some(),
        kafka_address: advertised(config, config.kafka.advertise.as_ref(), context.kafka.address).unwrap_or_default(),
        nats_address: advertised(config, config.nats.advertise.as_ref(), address).unwrap_or_default(),
        websocket_address: advertised(
            config,
            config.nats.websocket_advertise.as_ref(),
            context.nats.websocket_address,
        )
        .unwrap_or_default(),
    };
    Bus::new(
        hello,
        config.nats.pending_memory.as_usize(),
        config.nats.pending_max.as_usize(),
    )
}

pub(super) fn tls_upgrade(acceptor: Acceptor) -> TlsUpgrade {
    let failures = Arc::new(FailureLog::default());
    Box::new(move |connection, peer| {
        let (acceptor, failures) = (acceptor.clone(), failures.clone());
        Box::pin(async move {
            let stream = acceptor
                .accept(connection)
                .await
                .inspect_err(|error| failures.warn_once(peer, &error.to_string()))
                .ok()?;
            let principal = match stream.get_ref().1.peer_certificates() {
                None | Some([]) => Principal::Anonymous,
                Some([own, ..]) => tls::principal(own)?,
            };
            Some::<Transport>((Box::new(stream), principal))
        })
    })
}

pub(super) fn serve(
    context: &Context,
    service: Arc<Service>,
    bus: Arc<Bus>,
    links: mainstem_gateway::MessageLinks,
    work: &Tasks,
    sessions: &Tasks,
) {
    let (config, listeners) = (&context.config.nats, &context.nats);
    let tags = context.config.node.tags.iter().flat_map(|tags| &tags.0);
    let options = Options {
        address: listeners.address,
        websocket_address: listeners.websocket_address,
        websocket_origins: config
            .websocket_origins
            .clone()
            .map_or_else(Vec::new, |origins| origins.0),
        payload_max: config.payload_max.as_usize(),
        connections_max: config.connections_max as usize,
        pending_max: config.pending_max.as_usize(),
        unready: Box::new({
            let monitor = listeners.monitor.clone();
            move || monitor.unready()
        }),
        monitor_address: listeners.monitor_address,
        monitor_details: config.monitor_details,
        tags: tags.map(|(key, value)| format!("{key}:{value}")).collect(),
        requires_certificate: context.config.tls.client_auth == ClientAuth::Required,
        tls: context
            .certificates
            .as_ref()
            .and_then(|all| all.acceptor(Callers::Clients))
            .map(tls_upgrade),
    };
    let nats = Nats::start(
        service,
        bus,
        Arc::new(links),
        options,
        work.clone(),
        context.draining.clone(),
    );
    let [clients, monitoring, websocket] = std::mem::take(&mut *listeners.listeners.lock());
    if let Some(listener) = clients {
        tracing::info!(
            address = listeners.address.map(|address| address.to_string()),
            "listening for NATS clients"
        );
        work.spawn_cancellable(
            "NATS listener",
            nats.clone().listen(listener, Framing::Tcp, sessions.clone()),
        );
        stop_on_lame_duck_signal(context, work);
    }
    if let Some(listener) = websocket {
        let address = listeners.websocket_address.map(|address| address.to_string());
        tracing::info!(address, "listening for NATS clients over WebSocket");
        work.spawn_cancellable(
            "WebSocket listener",
            nats.clone().listen(listener, Framing::WebSocket, sessions.clone()),
        );
    }
    if let Some(listener) = monitoring {
        let routes = OwnHosts::new(own_hosts(&context.config)).guard(nats.monitor_routes());
        work.spawn_cancellable(
            "NATS monitoring",
            http::serve(listener, routes, work.token().cancelled_owned()),
        );
    }
}

/// Scripts and service units for nats-server request a graceful shutdown with SIGUSR2.
fn stop_on_lame_duck_signal(context: &Context, work: &Tasks) {
    let stop = context.stop.clone();
    match signal(SignalKind::user_defined2()) {
        Ok(mut signals) => work.spawn_cancellable("lame duck signal", async move {
            signals.recv().await;
            stop.cancel();
        }),
        Err(error) => tracing::warn!(%error, "cannot handle SIGUSR2"),
    }
}
