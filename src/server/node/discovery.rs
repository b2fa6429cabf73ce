//! Announces this node and finds its peers on the local network, with multicast DNS.
//!
//! An announcement contains the cluster name, the peer address, and whether the node is a member. It contains nothing
//! that is derived from the cluster token.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use mdns_sd::{IfKind, MDNS_PORT, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tokio_util::sync::CancellationToken;

use super::config::value::SettingValue as _;
use super::config::{Addresses, Config, Discovery};
use super::ports::Ports;
use crate::base::Tasks;
use crate::control::membership::{Announcement, Announcements};

const SERVICE_TYPE: &str = "_mainstem._tcp.local.";
const MDNS_GROUP: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
/// Duration of one search. Searches are restarted because a continuous one backs off to one query per hour.
const SEARCH_TIME: Duration = Duration::from_secs(5);
/// Maximum time to withdraw the announcement when the node stops.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of other clusters' processes that are logged.
const LOGGED_INSTANCES_MAX: usize = 256;

/// Discovery cannot start.
#[derive(Debug, thiserror::Error)]
pub enum DiscoveryError {
    #[error("cluster.discovery: cannot list the network interfaces: {0}")]
    Interfaces(io::Error),
    #[error(
        "cluster.discovery: cannot choose this node's address on the local network from {candidates:?}; set it with \
         --peer-listen IP:7412"
    )]
    NoAddress { candidates: Vec<IpAddr> },
    #[error("cluster.discovery: cannot use multicast DNS: {0}")]
    Mdns(#[from] mdns_sd::Error),
}

/// Returns this node's address on the local network.
fn local_ip(config: &Config) -> Result<IpAddr, DiscoveryError> {
    if let Some(peer) = config.listen.peer.filter(|peer| !peer.ip().is_unspecified()) {
        return Ok(peer.ip());
    }
    let mut interfaces = if_addrs::get_if_addrs().map_err(DiscoveryError::Interfaces)?;
    interfaces.retain(|interface| !interface.is_loopback());
    let advertised = config.listen.advertise_peer.as_ref();
    let advertised = advertised.and_then(|address| address.first().parse::<SocketAddr>().ok());
    if let Some(address) = advertised.filter(|address| interfaces.iter().any(|own| own.ip() == address.ip())) {
        return Ok(address.ip());
    }
    let candidates: Vec<IpAddr> = interfaces.iter().map(|own| own.ip()).filter(IpAddr::is_ipv4).collect();
    if let [only] = candidates[..] {
        return Ok(only);
    }
    // Connecting a UDP socket selects a route without sending anything.
    let routed = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).and_then(|socket| {
        socket.connect((MDNS_GROUP, MDNS_PORT))?;
        socket.local_addr()
    });
    match routed {
        Ok(address) if candidates.contains(&address.ip()) => Ok(address.ip()),
        Ok(_) | Err(_) => Err(DiscoveryError::NoAddress { candidates }),
    }
}

/// If discovery is on, advertises this node's address on the local network for each listener that has a wildcard
/// address and no advertised address.
pub(super) fn advertise_local_address(config: &mut Config, ports: &Ports) -> Result<(), DiscoveryError> {
    if config.cluster.discovery == Discovery::Off {
        return Ok(());
    }
    let ip = local_ip(config)?;
    let listen = &mut config.listen;
    for (bound, advertised) in [
        (ports.peer, &mut listen.advertise_peer),
        (Some(ports.client), &mut listen.advertise_client),
    ] {
        if let Some(bound) = bound.filter(|bound| bound.ip().is_unspecified()) {
            advertised.get_or_insert_with(|| Addresses(vec![SocketAddr::new(ip, bound.port()).to_string()]));
        }
    }
    Ok(())
}

/// This node's presence on the local network.
#[derive(Clone)]
pub(super) struct Announcer {
    daemon: ServiceDaemon,
    /// A random name for this process.
    instance: String,
    ip: IpAddr,
    cluster_name: String,
    peer_address: String,
    /// The announcements of other nodes with the same cluster name.
    pub announcements: Arc<Announcements>,
}

impl Announcer {
    /// Announces this node until `tasks` is cancelled. Returns `None`, and opens no socket, if discovery is off.
    /// `configured` lists further addresses at which to search for the cluster.
    pub fn start(
        config: &Config,
        peer_address: &str,
        is_member: bool,
        configured: Vec<String>,
        tasks: &Tasks,
    ) -> Result<Option<Self>, DiscoveryError> {
        if config.cluster.discovery == Discovery::Off {
            return Ok(None);
        }
        let announcer = Self {
            ip: local_ip(config)?,
            daemon: ServiceDaemon::new()?,
            instance: format!("mainstem-{:016x}", rand::random::<u64>()),
            cluster_name: config.cluster.name.clone(),
            peer_address: peer_address.to_owned(),
            announcements: Arc::new(Announcements::new(configured)),
        };
        announcer.daemon.disable_interface(IfKind::All)?;
        announcer.daemon.enable_interface(IfKind::Addr(announcer.ip))?;
        tasks.spawn("discovery", announcer.clone().run(tasks.token()));
        announcer.announce(is_member)?;
        tracing::info!(interface = %announcer.ip, peer_address, "announcing this node with multicast DNS");
        Ok(Some(announcer))
    }

    /// Publishes or updates the announcement.
    pub fn announce(&self, is_member: bool) -> Result<(), DiscoveryError> {
        let properties = [
            ("cluster", self.cluster_name.as_str()),
            ("peer", self.peer_address.as_str()),
            ("member", if is_member { "1" } else { "0" }),
        ];
        let port = self
            .peer_address
            .rsplit_once(':')
            .and_then(|(_, port)| port.parse().ok());
        let host = format!("{}.local.", self.instance);
        let port = port.unwrap_or_default();
        let mut service = ServiceInfo::new(SERVICE_TYPE, &self.instance, &host, self.ip, port, &properties[..])?;
        // The names are random, so they cannot conflict.
        service.set_requires_probe(false);
        Ok(self.daemon.register(service)?)
    }

    fn full_name(&self) -> String {
        format!("{}.{SERVICE_TYPE}", self.instance)
    }

    /// Searches whenever announcements are needed. Withdraws this node's announcement when cancelled.
    async fn run(self, token: CancellationToken) {
        let searches = async {
            let mut logged = HashSet::new();
            loop {
                self.announcements.next_search().await;
                let (searched, ()) = tokio::join!(self.search(&mut logged), tokio::time::sleep(SEARCH_TIME));
                if let Err(error) = searched {
                    tracing::warn!(%error, "cannot search for peers with multicast DNS; retrying");
                }
            }
        };
        token.run_until_cancelled(searches).await;
        // If the withdrawal fails, other nodes forget the announcement after their next searches.
        let _ = self.daemon.unregister(&self.full_name());
        if let Ok(stopped) = self.daemon.shutdown() {
            let _ = tokio::time::timeout(WITHDRAW_TIMEOUT, stopped.recv_async()).await;
        }
    }

    async fn search(&self, logged: &mut HashSet<String>) -> Result<(), mdns_sd::Error> {
        let events = self.daemon.browse(SERVICE_TYPE)?;
        let receive = async {
            while let Ok(event) = events.recv_async().await {
                if let ServiceEvent::ServiceResolved(service) = event {
                    self.record(&service, logged);
                }
            }
        };
        // The timeout is the normal end of a search.
        let _ = tokio::time::timeout(SEARCH_TIME, receive).await;
        self.daemon.stop_browse(SERVICE_TYPE)
    }

    fn record(&self, service: &ResolvedService, logged: &mut HashSet<String>) {
        let (instance, property) = (service.get_fullname(), |key| service.get_property_val_str(key));
        let (Some(cluster), Some(addresses)) = (property("cluster"), property("peer").and_then(Addresses::parse))
        else {
            return;
        };
        let address = addresses.first();
        if cluster != self.cluster_name {
            if logged.len() < LOGGED_INSTANCES_MAX && logged.insert(instance.to_owned()) {
                tracing::info!(address, cluster, "ignoring a discovered node with another cluster name");
            }
        } else if instance != self.full_name() {
            let announcement = Announcement {
                address: address.to_owned(),
                is_member: property("member") == Some("1"),
            };
            self.announcements.insert(instance, announcement);
        }
    }
}
