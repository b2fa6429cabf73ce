//! The NATS frontend. Core messages go to the [bus], and JetStream requests to the [`Service`]. It stores nothing
//! itself.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod access;
mod client;
mod connection;
mod handshake;
mod headers;
mod jetstream;
mod monitor;
mod protocol;
mod trace;
mod websocket;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use mainstem_bus as bus;
use mainstem_core::{base, wire};
use mainstem_protocol::model;
use mainstem_service as service;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::client::Client;
pub use self::jetstream::import;
use crate::base::Principal;
use crate::base::boxed;
use crate::base::io::PeerStream;
use crate::base::metric_names as names;
use crate::base::net::{BoundedListener, Connection};
use crate::base::tasks::Tasks;
use crate::bus::{Bus, LinkKind};
use crate::service::nats_links::NatsLinks;
use crate::service::{Appender, Service, drained};
use crate::wire::internal::BusHello;

/// The version of nats-server whose features clients may assume.
const VERSION: &str = "2.14.0";

/// A connection, and the identity that its transport has established.
pub type Transport = (Box<dyn PeerStream>, Principal);
/// Performs the TLS handshake, which NATS starts after the server's `INFO`. It reports its own failures.
pub type TlsUpgrade = Box<dyn Fn(Connection, SocketAddr) -> BoxFuture<'static, Option<Transport>> + Send + Sync>;

/// The listener to which a client has connected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Framing {
    #[default]
    Tcp,
    WebSocket,
}

pub struct Options {
    /// The bound address of the listener, if this node has one.
    pub address: Option<SocketAddr>,
    pub websocket_address: Option<SocketAddr>,
    /// The origins whose pages may connect over WebSocket.
    pub websocket_origins: Vec<String>,
    pub payload_max: usize,
    pub connections_max: usize,
    pub tls: Option<TlsUpgrade>,
    pub requires_certificate: bool,
    pub pending_max: usize,
    /// Returns the reason why the node does not serve clients, if any.
    pub unready: Box<dyn Fn() -> Option<String> + Send + Sync>,
    pub monitor_address: Option<SocketAddr>,
    /// The monitoring port shows accounts, streams and consumers even in a closed cluster.
    pub monitor_details: bool,
    /// The node's tags, each as `key:value`.
    pub tags: Vec<String>,
}

/// Totals since the node started.
#[derive(Default)]
struct Totals {
    connections: AtomicU64,
    stale_connections: AtomicU64,
    system_messages: AtomicU64,
    api_requests: AtomicU64,
    api_errors: AtomicU64,
    /// The traffic of closed connections, by namespace.
    closed: Mutex<BTreeMap<String, monitor::Usage>>,
}

/// The state that a node's NATS connections share.
pub struct Nats {
    service: Arc<Service>,
    bus: Arc<Bus>,
    options: Options,
    tasks: Tasks,
    draining: watch::Receiver<bool>,
    started: SystemTime,
    totals: Arc<Totals>,
    samples: monitor::Samples,
    clients: Mutex<BTreeMap<u64, Arc<Client>>>,
    appender: Arc<Appender<jetstream::PublishReceipt>>,
    deliveries: jetstream::Deliveries,
    regions: jetstream::Regions,
}

impl Nats {
    /// Starts the background tasks. A node without a listener needs them too, because it runs the push consumers of the
    /// shards that it leads.
    pub fn start(
        service: Arc<Service>,
        bus: Arc<Bus>,
        links: Arc<dyn NatsLinks>,
        options: Options,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
    ) -> Arc<Self> {
        metrics::gauge!(names::NATS_OPEN_CONNECTIONS).set(0);
        for name in [
            names::NATS_SLOW_CONSUMERS_TOTAL,
            names::NATS_DROPPED_MESSAGES_TOTAL,
            names::NATS_REJECTED_PUBLISHES_TOTAL,
            names::NATS_UNSTORED_MESSAGES_TOTAL,
        ] {
            metrics::counter!(name).increment(0);
        }
        let subscriptions = Arc::downgrade(&bus);
        service.watch_subscriptions(move |namespace, filter| {
            let bus = subscriptions.upgrade()?;
            bus.reaches_listener().then(|| bus.has_overlap(namespace, filter))
        });
        let nats = Arc::new(Self {
            appender: Appender::new(service.publish.clone()),
            service,
            bus,
            options,
            tasks,
            draining,
            started: SystemTime::now(),
            totals: Arc::default(),
            samples: monitor::Samples::default(),
            clients: Mutex::default(),
            deliveries: jetstream::Deliveries::default(),
            regions: jetstream::Regions::new(links),
        });
        nats.regions.links.set_host(Arc::<Self>::downgrade(&nats));
        if nats.options.address.is_some() {
            nats.tasks
                .spawn_cancellable("remote subjects", jetstream::poll_subjects(nats.clone()));
        }
        nats.tasks
            .spawn_cancellable("push consumers", jetstream::supervise(nats.clone()));
        nats.tasks
            .spawn_cancellable("audience queries", jetstream::serve_audience_queries(nats.clone()));
        nats.tasks
            .spawn_cancellable("system requests", monitor::serve_system_requests(nats.clone()));
        nats.tasks
            .spawn_cancellable("advisories and republishing", jetstream::serve_events(nats.clone()));
        nats
    }

    /// Accepts clients until the node drains. Their connections run in `sessions`.
    #[boxed]
    pub async fn listen(self: Arc<Self>, listener: BoundedListener, framing: Framing, sessions: Tasks) {
        let mut draining = self.draining.clone();
        loop {
            let (socket, peer) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = drained(&mut draining) => return,
            };
            let id = self.totals.connections.fetch_add(1, Relaxed) + 1;
            sessions.spawn_cancellable(
                "NATS connection",
                connection::serve(self.clone(), socket, framing, peer, id),
            );
        }
    }

    /// Returns the addresses of the reachable NATS listeners in the cluster, or nothing if there is no other.
    fn connect_urls(&self, framing: Framing) -> Vec<String> {
        let address = |node: &BusHello| match framing {
            Framing::Tcp => node.nats_address.clone(),
            Framing::WebSocket => node.websocket_address.clone(),
        };
        let routes = self.bus.links().into_iter().filter(|link| link.kind == LinkKind::Route);
        let mut urls: Vec<_> = routes.map(|route| address(&route.peer)).collect();
        if !urls.is_empty() && !*self.draining.borrow() {
            urls.insert(0, address(self.bus.hello()));
        }
        urls.retain(|url| !url.is_empty());
        urls
    }
}
