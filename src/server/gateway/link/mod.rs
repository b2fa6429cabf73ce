//! A node's link to another cluster: a set of connections to one of that cluster's nodes, with health checks and
//! reconnection.
//!
//! A link has five HTTP/2 connections, so that one kind of traffic cannot block another. One carries the health checks,
//! three carry forwarded calls with different flow-control windows, and one carries mirror feeds and failover calls.

mod dial;
mod identity;
mod lanes;
mod set;
mod stall;

use std::error::Error;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use xxhash_rust::xxh3::xxh3_64;

use self::identity::check_identity;
pub(super) use self::lanes::Lane;
use self::lanes::Lanes;
pub(super) use self::set::{LinkSet, follow_request};
use super::error::{CallError, LinkDown};
use super::liveness::{LastReceived, Liveness, RemoteFeed};
use super::version;
use crate::base::{Backoff, error_chain};
use crate::machine::meta::addresses_to_keep;
use crate::model::micros;
use crate::wire::connector;
use crate::wire::internal::gateway_client::GatewayClient;
use crate::wire::v1::LinkState;
use crate::wire::{internal as pb, v1};

/// Timeout for a connection attempt and for the response to `Hello`.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for recording the other cluster's new addresses in the catalog. The next health check (`Hello`) tries again.
const RECORD_ADDRESSES_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between health checks while the link is up.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Interval and timeout of health checks while forwarded calls are in flight. Clients must not wait longer than 6 s for
/// a frozen node.
const BUSY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const BUSY_CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum and maximum backoff between reconnection attempts while no node of the other cluster is reachable.
const MIN_RECONNECT_DELAY: Duration = Duration::from_millis(250);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// Minimum and maximum backoff after the other cluster has rejected the link. The backoff starts short, because that
/// cluster may be about to add its side of the link.
const MIN_REJECTED_DELAY: Duration = Duration::from_secs(1);
const MAX_REJECTED_DELAY: Duration = Duration::from_secs(60);
/// Time after which a link that is down indicates the loss of the other cluster, and not of one of its nodes.
const LOST_TIMEOUT: Duration = Duration::from_secs(15);
/// Time after which a link that is connected to a fallback address tries its preferred address again.
const PREFERRED_ADDRESS_DELAY: Duration = Duration::from_secs(60);
/// Number of consecutive health checks in which the connected remote node must report that it is partitioned from its
/// own cluster before the link looks for another remote node. The search is repeated every `PARTITIONED_RETRY_CHECKS`
/// checks.
const PARTITIONED_CHECKS: u32 = 2;
const PARTITIONED_RETRY_CHECKS: u32 = 12;
/// HTTP/2 flow-control windows for mirrored shards. The per-shard window lets one shard saturate a fast link with a 150
/// ms round trip. The connection window bounds the total memory of all shards.
const MIRROR_WINDOW: u32 = 16 << 20;
const MIRRORS_WINDOW: u32 = 64 << 20;

/// Maximum size of a gRPC message on the mirror connection. It fits one batch of the largest size, or several smaller
/// batches.
const MIRROR_MESSAGE_MAX: usize = 32 << 20;

/// The reason why a link is not connected.
enum ConnectError {
    /// Another address, or a later attempt, may succeed.
    Down(String),
    /// An operator must change the configuration first.
    Rejected(String),
}

impl ConnectError {
    fn rejected(reason: impl Display) -> Self {
        Self::Rejected(reason.to_string())
    }
}

/// The remote node's response to `Hello`.
struct Welcome {
    round_trip: Duration,
    addresses: Vec<String>,
    /// The remote node is partitioned from its own cluster.
    partitioned: bool,
}

/// An established connection to a remote node.
struct Connection {
    address: String,
    /// A separate connection for health checks (`Hello`), so that unread responses to other calls cannot block them.
    hello: GatewayClient<Channel>,
    channels: Channels,
    welcome: Welcome,
}

/// The data connections of a link.
#[derive(Clone)]
struct Channels {
    wide: Channel,
    normal: Channel,
    narrow: Channel,
    /// The connection for mirroring and failover calls, which slow clients must never block.
    mirrors: Channel,
    /// Cancelled when a health check of the remote node times out.
    silent: CancellationToken,
    /// Cancelled when the link has moved to another remote node, because this one has stalled.
    abandoned: CancellationToken,
}

struct State {
    state: LinkState,
    reason: String,
    since_us: u64,
    connects: u64,
    up: Option<(String, Channels)>,
    round_trip: Duration,
    /// The gateway addresses that the other cluster last reported.
    learned: Vec<String>,
}

/// A link to one other cluster.
pub(super) struct Link {
    remote: v1::Remote,
    state: Mutex<State>,
    pub(super) ended: CancellationToken,
    /// Notified when a call fails to connect.
    broken: Notify,
    /// Notified when the response to a call is overdue.
    overdue: Notify,
    /// Notified when reconnecting may succeed, because the other cluster has just called this node, or because the
    /// links in the catalog have changed.
    retry_now: Notify,
    lanes: Lanes,
    calls: AtomicU64,
    /// The version of the other cluster at the last contact.
    pub(super) feature_level: Mutex<Option<u32>>,
    /// The last time that any mirrored shard on this link received more data than a heartbeat.
    last_bulk: LastReceived,
}

impl Link {
    fn new(remote: v1::Remote) -> Arc<Self> {
        Arc::new(Self {
            remote,
            state: Mutex::new(State {
                state: LinkState::Down,
                reason: "no connection has been attempted yet".into(),
                since_us: 0,
                connects: 0,
                up: None,
                round_trip: Duration::ZERO,
                learned: Vec::new(),
            }),
            ended: CancellationToken::new(),
            retry_now: Notify::new(),
            broken: Notify::new(),
            overdue: Notify::new(),
            lanes: Lanes::new(),
            calls: AtomicU64::new(0),
            feature_level: Mutex::default(),
            last_bulk: LastReceived::default(),
        })
    }

    /// Returns true if the link's configuration matches `remote`. Recording the other cluster's id on first contact
    /// does not count as a change.
    fn matches(&self, remote: &v1::Remote) -> bool {
        let known = &self.remote;
        let is_pinned = known.cluster_id.is_empty() || known.cluster_id == remote.cluster_id;
        is_pinned
            && (&known.addresses, &known.rights, known.paused) == (&remote.addresses, &remote.rights, remote.paused)
    }

    pub(super) fn is_up(&self) -> bool {
        self.state.lock().up.is_some()
    }

    /// Returns whether the link is paused or inbound only, so that it makes no attempt to connect.
    pub(super) fn is_idle(&self) -> bool {
        self.remote.paused || self.remote.addresses.is_empty()
    }

    /// Returns whether the link has been down for longer than a switch to another remote node takes.
    pub(super) fn is_lost(&self, now_us: u64) -> bool {
        let state = self.state.lock();
        state.up.is_none() && state.since_us != 0 && now_us.saturating_sub(state.since_us) >= micros(LOST_TIMEOUT)
    }

    /// Makes a link that is down reconnect immediately, without waiting for its backoff delay.
    pub(super) fn try_again(&self) {
        if !self.is_up() {
            self.retry_now.notify_one();
        }
    }

    /// Reports that a call failed to connect although the link appeared to be up. The link then reconnects.
    pub(super) fn report_broken(&self) {
        self.broken.notify_one();
    }

    fn end(&self) {
        self.ended.cancel();
        self.state.lock().up = None;
    }

    fn status(&self) -> v1::GatewayLink {
        let state = self.state.lock();
        v1::GatewayLink {
            node: String::new(),
            state: state.state.into(),
            reason: state.reason.clone(),
            address: state
                .up
                .as_ref()
                .map(|(address, _)| address.clone())
                .unwrap_or_default(),
            round_trip_us: micros(state.round_trip),
            since_us: state.since_us,
            connects: state.connects,
            calls: self.calls.load(Ordering::Relaxed),
            open_calls: u32::try_from(self.lanes.open_calls()).unwrap_or(u32::MAX),
            remote_nodes: u32::try_from(state.learned.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns the connection for this cluster's own calls, or the reason why the link is down.
    fn channel(&self) -> Result<Channel, LinkDown> {
        Ok(self.channel_for(Lane::Normal)?.0)
    }

    /// Like [`channel`](Self::channel), for periodic calls that the link's status does not count.
    pub(super) fn background_channel(&self) -> Result<Channel, LinkDown> {
        Ok(self.channels()?.normal)
    }

    /// Admits a forwarded call, unless too many are in flight. Hold the permit until the call ends.
    pub(super) fn admit(&self, preferred: Lane) -> Option<(Lane, OwnedSemaphorePermit)> {
        self.lanes.admit(preferred)
    }

    /// Returns the connection of a lane and a token that is cancelled if the remote node stops responding, or the
    /// reason why the link is down.
    pub(super) fn channel_for(&self, lane: Lane) -> Result<(Channel, CancellationToken), LinkDown> {
        let channels = self.channels()?;
        self.calls.fetch_add(1, Ordering::Relaxed);
        let channel = match lane {
            Lane::Wide => channels.wide,
            Lane::Normal => channels.normal,
            Lane::Narrow => channels.narrow,
        };
        Ok((channel, channels.silent))
    }

    /// Returns a client on the mirror connection, or the reason why the link is down.
    fn mirrors(&self) -> Result<GatewayClient<Channel>, LinkDown> {
        let client = GatewayClient::new(self.channels()?.mirrors);
        Ok(client.max_decoding_message_size(MIRROR_MESSAGE_MAX))
    }

    fn channels(&self) -> Result<Channels, LinkDown> {
        let state = self.state.lock();
        let (_, channels) = state.up.as_ref().ok_or_else(|| LinkDown(state.reason.clone()))?;
        Ok(channels.clone())
    }

    /// Starts streaming the messages and deletions of a shard in the other cluster.
    async fn follow(&self, request: tonic::Request<pb::FollowRequest>) -> Result<RemoteFeed, CallError> {
        let cluster = self.remote.name.clone();
        let liveness = Liveness::new(self.last_bulk.clone());
        let observer = liveness.clone();
        let observe = move |response: http::Response<tonic::body::Body>| response.map(|body| observer.observe(body));
        let Channels { mirrors, abandoned, .. } = self.channels()?;
        let client = GatewayClient::new(mirrors.map_response(observe));
        let mut client = client.max_decoding_message_size(MIRROR_MESSAGE_MAX);
        let response = self.watch(liveness.unless_silent(client.follow(request))).await?;
        let response = response.ok_or_else(|| CallError::NotResponding(cluster.clone()))?;
        Ok(RemoteFeed {
            frames: response?.into_inner(),
            cluster,
            liveness,
            link_ended: self.ended.clone(),
            abandoned,
        })
    }

    fn set_state(&self, links: &LinkSet, state: LinkState, reason: String) {
        let mut now = self.state.lock();
        if now.state != state || now.since_us == 0 {
            now.since_us = links.local.clock.now_us();
            match state {
                LinkState::Up => tracing::info!(cluster = self.remote.name, "link is up"),
                LinkState::Down | LinkState::Refused => {
                    tracing::warn!(cluster = self.remote.name, reason, "link is down; retrying");
                }
                LinkState::Paused | LinkState::NotCalled | LinkState::Unspecified => {}
            }
        }
        now.state = state;
        now.reason = reason;
        if state == LinkState::Up {
            links.link_up.send_replace(());
        } else {
            now.up = None;
        }
    }

    /// Keeps the link connected until the link is stopped.
    async fn run(self: Arc<Self>, links: Arc<LinkSet>) {
        let ended = self.ended.clone();
        ended.run_until_cancelled(self.maintain(&links)).await;
    }

    async fn maintain(&self, links: &LinkSet) {
        let idle = match (self.remote.paused, self.remote.addresses.is_empty()) {
            (true, _) => Some((
                LinkState::Paused,
                "the link is paused; run `mainstem gateway resume` to resume it",
            )),
            (false, true) => Some((
                LinkState::NotCalled,
                "the link is inbound only, because no address is configured",
            )),
            (false, false) => None,
        };
        if let Some((state, reason)) = idle {
            self.set_state(links, state, reason.to_owned());
            return std::future::pending().await;
        }
        let mut reconnect = Backoff::new(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        let mut rejected = Backoff::new(MIN_REJECTED_DELAY, MAX_REJECTED_DELAY);
        let mut lost: Option<String> = None;
        loop {
            let mut failure = None;
            let mut addresses = self.addresses(links);
            // Try the node that has just failed last. If it is frozen, the attempt takes the whole timeout.
            addresses.sort_by_key(|address| Some(address) == lost.as_ref());
            for address in addresses {
                match self.connect(links, &address).await {
                    Ok(up) => {
                        reconnect.reset();
                        rejected.reset();
                        failure = Some(self.monitor(links, up).await);
                        lost = self.state.lock().up.as_ref().map(|(address, _)| address.clone());
                        break;
                    }
                    // Keep the earlier rejection as the error, because it is more informative than a later connection
                    // failure.
                    Err(ConnectError::Down(_)) if matches!(failure, Some(ConnectError::Rejected(_))) => {}
                    Err(why) => failure = Some(why),
                }
            }
            let wait = match failure {
                Some(ConnectError::Rejected(reason)) => {
                    self.set_state(links, LinkState::Refused, reason);
                    rejected.next_delay()
                }
                Some(ConnectError::Down(reason)) => {
                    self.set_state(links, LinkState::Down, reason);
                    reconnect.next_delay()
                }
                None => MAX_RECONNECT_DELAY,
            };
            let wait = wait.mul_f64(rand::random_range(0.75..1.25));
            // Stop waiting early if a new attempt may succeed.
            let _ = tokio::time::timeout(wait, self.retry_now.notified()).await;
        }
    }

    /// Returns the other cluster's addresses in order of preference: those that were configured and those that it has
    /// reported. Each local node uses a different order, which spreads this cluster's links across the remote nodes.
    fn addresses(&self, links: &LinkSet) -> Vec<String> {
        let node = &links.local.node_name;
        let mut all = self.state.lock().learned.clone();
        if all.is_empty() {
            all = self.recorded(&links.local.record()).to_vec();
        }
        all.extend(self.remote.addresses.iter().cloned());
        all.sort_by_key(|address| xxh3_64(format!("{node} {address}").as_bytes()));
        all.dedup();
        all
    }

    /// Returns the remote addresses that are recorded in the catalog.
    fn recorded<'a>(&self, own: &'a pb::ClusterRecord) -> &'a [String] {
        let reached = own
            .reached_remotes
            .iter()
            .find(|reached| reached.name == self.remote.name);
        reached.map_or(&[], |reached| &reached.addresses)
    }

    /// Health-checks a connection until it fails. Switches to the preferred address when that becomes available again.
    async fn monitor(&self, links: &LinkSet, mut up: Connection) -> ConnectError {
        let mut preferred_at = Instant::now() + PREFERRED_ADDRESS_DELAY;
        let mut partitioned_checks = 0;
        {
            let mut state = self.state.lock();
            state.up = Some((up.address.clone(), up.channels.clone()));
            state.connects += 1;
        }
        self.set_state(links, LinkState::Up, String::new());
        loop {
            {
                let mut state = self.state.lock();
                state.round_trip = up.welcome.round_trip;
                if !up.welcome.addresses.is_empty() {
                    state.learned = std::mem::take(&mut up.welcome.addresses);
                }
            }
            let mut is_overdue = false;
            for _ in 0..HEALTH_CHECK_INTERVAL.as_millis() / BUSY_CHECK_INTERVAL.as_millis() {
                tokio::select! {
                    biased;
                    () = self.broken.notified() => {
                        return ConnectError::Down(format!("{}: cannot open another connection", up.address));
                    }
                    () = self.overdue.notified() => is_overdue = true,
                    () = tokio::time::sleep(BUSY_CHECK_INTERVAL) => {}
                }
                if is_overdue || self.lanes.open_calls() > 0 {
                    break;
                }
            }
            if !is_overdue
                && Instant::now() >= preferred_at
                && let Some(first) = self.addresses(links).into_iter().next()
                && first != up.address
            {
                preferred_at = Instant::now() + PREFERRED_ADDRESS_DELAY;
                if let Ok(better) = self.connect(links, &first).await
                    && !better.welcome.partitioned
                {
                    up = self.switch_to(better);
                    continue;
                }
            }
            match self.check_node(links, &mut up, is_overdue).await {
                Ok(true) => preferred_at = Instant::now() + PREFERRED_ADDRESS_DELAY,
                Ok(false) => {}
                Err(error) => return error,
            }
            partitioned_checks = if up.welcome.partitioned {
                partitioned_checks + 1
            } else {
                0
            };
            if partitioned_checks % PARTITIONED_RETRY_CHECKS == PARTITIONED_CHECKS
                && let Some(better) = self.connect_to_alternative(links, &up.address).await
            {
                up = self.switch_to(better);
            }
        }
    }

    /// Routes new calls to this connection. In-flight calls continue on the previous one.
    fn switch_to(&self, up: Connection) -> Connection {
        self.state.lock().up = Some((up.address.clone(), up.channels.clone()));
        up
    }

    /// Connects to another remote node that is not partitioned from its cluster.
    async fn connect_to_alternative(&self, links: &LinkSet, address: &str) -> Option<Connection> {
        for other in self.addresses(links) {
            if other != address
                && let Ok(up) = self.connect(links, &other).await
                && !up.welcome.partitioned
            {
                return Some(up);
            }
        }
        None
    }

    async fn connect(&self, links: &LinkSet, address: &str) -> Result<Connection, ConnectError> {
        let down = |what: String| ConnectError::Down(format!("{address}: {what}"));
        let endpoint = endpoint(address).map_err(|error| down(error.to_string()))?;
        let dial = Some(dial::connector(links.dial.clone(), address, &self.remote.name));
        let connect = async || {
            let connecting = connector::connect(&endpoint, dial.clone());
            tokio::time::timeout(RESPONSE_TIMEOUT, connecting)
                .await
                .map_err(|_| down(format!("no connection within {RESPONSE_TIMEOUT:?}")))?
                .map_err(|error| {
                    if is_tls_failure(&error) {
                        ConnectError::Rejected(format!("{address}: {}", error_chain(&error)))
                    } else {
                        down(error_chain(&error))
                    }
                })
        };
        let connect_lazily = |stream_window: u32, connection_window: u32| {
            let endpoint = (endpoint.clone())
                .initial_stream_window_size(stream_window)
                .initial_connection_window_size(connection_window);
            connector::connect_lazily(&endpoint, dial.clone())
        };
        let mut hello = GatewayClient::new(connect().await?);
        let silent = CancellationToken::new();
        let welcome = self.hello(links, &mut hello, true, &silent).await?;
        Ok(Connection {
            address: address.to_owned(),
            hello,
            channels: Channels {
                // Connect eagerly, so that the first call does not wait.
                normal: connect().await?,
                wide: connect_lazily(Lane::Wide.stream_window(), Lane::Wide.connection_window()),
                narrow: connect_lazily(Lane::Narrow.stream_window(), Lane::Narrow.connection_window()),
                mirrors: connect_lazily(MIRROR_WINDOW, MIRRORS_WINDOW),
                silent,
                abandoned: CancellationToken::new(),
            },
            welcome,
        })
    }

    /// Sends `Hello`, verifies the identity of the remote cluster, and records its id and addresses.
    async fn hello(
        &self,
        links: &LinkSet,
        client: &mut GatewayClient<Channel>,
        begins: bool,
        silent: &CancellationToken,
    ) -> Result<Welcome, ConnectError> {
        let own = links.local.record();
        let known = own.remotes.iter().find(|remote| remote.name == self.remote.name);
        let pinned = known.map(|remote| remote.cluster_id.clone()).unwrap_or_default();
        let hello = pb::GatewayHello {
            cluster_id: own.cluster_id.clone(),
            cluster_name: links.local.cluster_name.clone(),
            version: version::NEWEST,
            oldest_version: version::OLDEST,
            node_name: links.local.node_name.clone(),
            begins,
            callee_name: self.remote.name.clone(),
            callee_id: pinned.clone(),
        };
        let asked = Instant::now();
        let is_busy = !begins && self.lanes.open_calls() > 0;
        let timeout = if is_busy { BUSY_CHECK_TIMEOUT } else { RESPONSE_TIMEOUT };
        let Ok(answer) = tokio::time::timeout(timeout, client.hello(hello)).await else {
            silent.cancel();
            return Err(ConnectError::Down(format!("no response within {timeout:?}")));
        };
        let answer = answer
            .map_err(|status| match status.source() {
                Some(cause) => format!("no response from the other cluster: {}", error_chain(cause)),
                None => status.message().to_owned(),
            })
            .map_err(ConnectError::Down)?
            .into_inner();
        let round_trip = asked.elapsed();
        if !answer.refused.is_empty() {
            return Err(ConnectError::Rejected(answer.refused));
        }
        check_identity(&self.remote.name, &own, &answer).map_err(ConnectError::rejected)?;
        let clusters = (links.local.cluster_name.as_str(), self.remote.name.as_str());
        version::check(clusters, (answer.oldest_version, answer.version)).map_err(ConnectError::rejected)?;
        *self.feature_level.lock() = Some(answer.feature_level);
        version::check_level(&self.remote.name, answer.feature_level).map_err(ConnectError::rejected)?;
        let pin = pb::PinRemote {
            name: self.remote.name.clone(),
            cluster_id: answer.cluster_id.clone(),
            addresses: addresses_to_keep(&answer.addresses),
        };
        if pinned.is_empty() {
            // If the catalog is unavailable, the next `Hello` records the id.
            let _ = links.local.control.remotes().pin(pin).await;
            // Check again, because another node may have recorded a different cluster id first.
            check_identity(&self.remote.name, &links.local.record(), &answer).map_err(ConnectError::rejected)?;
        } else if !pin.addresses.is_empty() && pin.addresses != self.recorded(&own) {
            let _ = tokio::time::timeout(RECORD_ADDRESSES_TIMEOUT, links.local.control.remotes().pin(pin)).await;
        }
        Ok(Welcome {
            round_trip,
            addresses: answer.addresses,
            partitioned: answer.cut_off,
        })
    }
}

/// Returns true if the TLS handshake failed, because a certificate was rejected or the peer does not use TLS.
fn is_tls_failure(error: &(dyn Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    let mut failures = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    failures.any(|failure| failure.kind() == io::ErrorKind::InvalidData)
}

fn endpoint(address: &str) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(endpoint
        .connect_timeout(RESPONSE_TIMEOUT)
        .initial_stream_window_size(Lane::Normal.stream_window())
        .initial_connection_window_size(Lane::Normal.connection_window())
        .http2_keep_alive_interval(HEALTH_CHECK_INTERVAL)
        .keep_alive_timeout(RESPONSE_TIMEOUT)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true))
}
