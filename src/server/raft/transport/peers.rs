//! [`Peers`], the client side of the transport. Keeps one session per peer, which is opened on first use and
//! reconnected with backoff.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::net::TcpStream;
use tokio::sync::{broadcast, watch};
use tonic::transport::{Channel, Endpoint};

use super::config::{PeerConfig, PeerConfigError};
use super::error::{ConnectError, GrpcError, SessionError};
use super::handshake::{ClientHandshake, HandshakeError, rejection};
use super::inbound::InboundSessions;
use super::known_peers::{KnownPeer, KnownPeers, NoMemory, PeerMemory};
use super::map::PeerMap;
use super::outbox::Outbox;
use super::service::Services;
use super::session::Session;
use super::session_metrics::SessionGauge;
use super::snapshot::progress::{SnapshotDirection, SnapshotProgress, Transfers};
use crate::base::{Backoff, Tasks};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::connector::{self, Connector};
use crate::wire::internal as pb;
use pb::peer_client::PeerClient;

/// Maximum size of a frame between peers. Large enough to hold the largest possible log entry.
pub(super) const FRAME_BYTES_LIMIT: usize = GRPC_MESSAGE_BYTES_MAX + (4 << 20);
/// HTTP/2 flow-control window of a stream.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
/// A session that lasted at least this long resets the backoff and is reconnected immediately.
const BACKOFF_RESET_INTERVAL: Duration = Duration::from_secs(5);
/// Time for which calls wait for that reconnect. The kernel of a frozen peer still accepts the connection, so the attempt
/// itself fails much later.
const RECONNECT_WAIT: Duration = Duration::from_millis(300);
/// Delay before each probe of a peer's listener after its session has ended.
const PROBE_DELAYS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(5), Duration::from_millis(15)];
/// Time to wait for a peer's inbound sessions to close. An exiting process closes all its connections together, but
/// this node may notice them at slightly different times.
const INBOUND_CLOSE_TIMEOUT: Duration = Duration::from_millis(100);
/// Capacity of the channel that reports exited peers.
const EXIT_EVENTS_MAX: usize = 64;

/// The state of the connection to a peer.
#[derive(Clone)]
enum LinkState {
    /// The first connection attempt, or the immediate reconnect after a long-lived session, is in progress.
    Connecting,
    Up(Arc<Session>),
    Down(Arc<str>),
}

/// The state of the connection to a peer, for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkReport {
    pub node: NodeId,
    pub up: bool,
    /// The reason why the connection is down.
    pub reason: Option<String>,
    /// Bytes of requests that are awaiting a response.
    pub unanswered_bytes: usize,
}

pub(super) struct PeersInner {
    pub config: PeerConfig,
    pub map: Arc<PeerMap>,
    pub known_peers: KnownPeers,
    pub inbound: InboundSessions,
    pub transfers: Transfers,
    pub services: Arc<Services>,
    pub tunnels: Mutex<Option<super::tunnel::TunnelHandler>>,
    pub tasks: Tasks,
    links: Mutex<HashMap<NodeId, watch::Sender<LinkState>>>,
    /// Number of sessions opened so far, and the peer of the latest one.
    connected: watch::Sender<(u64, NodeId)>,
    /// Reports peers whose process has exited.
    exits: broadcast::Sender<NodeId>,
    /// Whether a peer has reported that this node was removed from the cluster.
    removed: watch::Sender<bool>,
}

/// The client side of the peer transport. Clones share their state.
#[derive(Clone)]
pub struct Peers(pub(super) Arc<PeersInner>);

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").field("links", &self.links()).finish()
    }
}

impl Peers {
    /// Creates a transport for the nodes in `map`. Peer identities are not persisted; see
    /// [`with_memory`](Self::with_memory).
    pub fn new(config: PeerConfig, map: Arc<PeerMap>) -> Result<Self, PeerConfigError> {
        Self::with_memory(config, map, Arc::new(NoMemory))
    }

    /// Like [`new`](Self::new), but persists peer identities in `memory`.
    pub fn with_memory(
        config: PeerConfig,
        map: Arc<PeerMap>,
        memory: Arc<dyn PeerMemory>,
    ) -> Result<Self, PeerConfigError> {
        config.check()?;
        Ok(Self(Arc::new(PeersInner {
            transfers: Transfers::new(config.snapshot_bytes_per_second),
            config,
            map,
            known_peers: KnownPeers::new(memory),
            inbound: InboundSessions::new(),
            services: Arc::default(),
            tunnels: Mutex::default(),
            tasks: Tasks::new("peers"),
            links: Mutex::default(),
            connected: watch::Sender::new((0, NodeId::new(0))),
            exits: broadcast::Sender::new(EXIT_EVENTS_MAX),
            removed: watch::Sender::new(false),
        })))
    }

    /// Returns this node's ID.
    pub fn node(&self) -> NodeId {
        self.0.config.identity.node
    }

    /// Returns the map from replicas to nodes and addresses.
    pub fn map(&self) -> &Arc<PeerMap> {
        &self.0.map
    }

    /// Returns the identities of all known peers.
    pub fn known(&self) -> Vec<KnownPeer> {
        self.0.known_peers.all()
    }

    /// Returns the nodes that have a session with this one. The map need not list them.
    pub fn callers(&self) -> Vec<NodeId> {
        self.0.inbound.nodes()
    }

    /// Forgets a node that has permanently left the cluster. Its ID must never be reused.
    pub fn forget(&self, node: NodeId) {
        self.0.known_peers.forget(node);
    }

    /// Returns a receiver that is notified whenever a session is opened.
    pub fn connected(&self) -> watch::Receiver<(u64, NodeId)> {
        self.0.connected.subscribe()
    }

    /// Subscribes to peers whose process appears to have exited: the sessions in both directions have closed, and the
    /// peer refuses connections.
    pub(crate) fn subscribe_exits(&self) -> broadcast::Receiver<NodeId> {
        self.0.exits.subscribe()
    }

    /// Returns a receiver that becomes `true` when a peer reports that this node was removed from the cluster.
    pub fn watch_removal(&self) -> watch::Receiver<bool> {
        self.0.removed.subscribe()
    }

    /// Keeps a session open to the replica's node, so that an exit of that node is detected.
    pub(crate) fn keep_connected(&self, replica: ReplicaId) {
        if let Some(node) = self.0.map.node_of(replica).filter(|node| *node != self.node()) {
            // Fails only while this node is shutting down.
            drop(self.link(node));
        }
    }

    /// Returns the state of every connection that has been used so far.
    pub fn links(&self) -> Vec<LinkReport> {
        let mut reports: Vec<_> = self
            .0
            .links
            .lock()
            .iter()
            .map(|(node, state)| {
                let state = state.borrow();
                let (up, reason, unanswered_bytes) = match &*state {
                    LinkState::Connecting => (false, Some("connecting".into()), 0),
                    LinkState::Up(session) => (true, None, session.unanswered_bytes()),
                    LinkState::Down(reason) => (false, Some(reason.to_string()), 0),
                };
                LinkReport {
                    node: *node,
                    up,
                    reason,
                    unanswered_bytes,
                }
            })
            .collect();
        reports.sort_by_key(|r| r.node);
        reports
    }

    /// Returns whether all outbound connections are down. This node's heartbeats then reach no follower, even if peers
    /// can still connect to it.
    pub fn is_isolated(&self) -> bool {
        let links = self.0.links.lock();
        let is_down = |state: &watch::Sender<LinkState>| matches!(&*state.borrow(), LinkState::Down(_));
        !links.is_empty() && links.values().all(is_down)
    }

    /// Returns the snapshots that this node is sending.
    pub fn transfers(&self) -> Vec<SnapshotProgress> {
        let mut all = self.snapshots();
        all.retain(|snapshot| snapshot.direction == SnapshotDirection::Sent);
        all
    }

    /// Returns whether this node is sending a snapshot to the replica.
    pub(crate) fn is_sending_snapshot(&self, group: GroupId, to: ReplicaId) -> bool {
        self.0.transfers.is_sending(group, to)
    }

    /// Returns the snapshots that this node is sending or receiving.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        self.0.transfers.all()
    }

    /// Returns the groups whose snapshot was rejected because of low disk space and still does not fit.
    pub fn groups_without_space(&self, free_space: impl FnOnce() -> u64) -> Vec<GroupId> {
        self.0.transfers.groups_without_space(free_space)
    }

    /// Closes every session and stops the transport's tasks.
    pub async fn shutdown(&self, timeout: Duration) {
        self.close();
        if let Err(e) = self.0.tasks.drain(timeout).await {
            tracing::warn!(error = %e, "aborted peer tasks that did not stop in time");
        }
    }

    /// Returns a guard that closes every session and unregisters all services when it is dropped.
    pub fn close_on_drop(&self) -> impl Send + use<> {
        struct Guard(Peers);
        impl Drop for Guard {
            fn drop(&mut self) {
                self.0.close();
            }
        }
        Guard(self.clone())
    }

    fn close(&self) {
        self.0.services.clear();
        self.0.tunnels.lock().take();
        for state in self.0.links.lock().values() {
            if let LinkState::Up(session) = &*state.borrow() {
                session.end("this node is stopping");
            }
        }
    }

    /// Returns the session to the replica's node. Waits up to `timeout` while the session is being opened, but fails
    /// immediately if the peer is down.
    pub(super) async fn session(&self, replica: ReplicaId, timeout: Duration) -> Result<Arc<Session>, SessionError> {
        let Some(node) = self.0.map.node_of(replica) else {
            return Err(SessionError::UnknownReplica(replica));
        };
        self.session_with(node, timeout).await
    }

    /// Like [`session`](Self::session), but takes a node ID.
    pub(super) async fn session_with(&self, node: NodeId, timeout: Duration) -> Result<Arc<Session>, SessionError> {
        let mut state = self.link(node)?;
        let name = || self.0.map.name(node);
        let settled = state.wait_for(|s| !matches!(s, LinkState::Connecting));
        match tokio::time::timeout(timeout, settled).await {
            Ok(Ok(state)) => match &*state {
                LinkState::Up(session) => Ok(session.clone()),
                LinkState::Down(reason) => Err(SessionError::Down {
                    node: name(),
                    reason: reason.clone(),
                }),
                LinkState::Connecting => Err(SessionError::NotConnected(name())),
            },
            Ok(Err(_)) => Err(SessionError::NodeLeft(name())),
            Err(_) => Err(SessionError::NotConnected(name())),
        }
    }

    /// Returns the session with `node`, if it is up and supports node heartbeats. During a migration, it may not.
    fn heartbeat_session(&self, node: NodeId) -> Option<Arc<Session>> {
        match &*self.0.links.lock().get(&node)?.borrow() {
            LinkState::Up(session) => (session.protocol >= 2).then(|| session.clone()),
            LinkState::Down(_) | LinkState::Connecting => None,
        }
    }

    pub(crate) fn can_send_heartbeat(&self, node: NodeId) -> bool {
        self.heartbeat_session(node).is_some()
    }

    pub(crate) fn send_heartbeat(&self, node: NodeId, heartbeat: pb::NodeHeartbeat) {
        if let Some(session) = self.heartbeat_session(node) {
            session.send_heartbeat(heartbeat);
        }
    }

    /// Returns why the connection to `node` is down, if it is.
    pub fn down_reason(&self, node: NodeId) -> Option<String> {
        match &*self.0.links.lock().get(&node)?.borrow() {
            LinkState::Down(reason) => Some(reason.to_string()),
            LinkState::Up(_) | LinkState::Connecting => None,
        }
    }

    fn link(&self, node: NodeId) -> Result<watch::Receiver<LinkState>, SessionError> {
        let mut links = self.0.links.lock();
        if let Some(state) = links.get(&node) {
            return Ok(state.subscribe());
        }
        if self.0.tasks.is_cancelled() {
            return Err(SessionError::Stopping);
        }
        let state = watch::Sender::new(LinkState::Connecting);
        let receiver = state.subscribe();
        links.insert(node, state.clone());
        let inner = self.0.clone();
        self.0.tasks.spawn(format!("link-{node}"), async move {
            let token = inner.tasks.token();
            let end = token.run_until_cancelled(inner.maintain_session(node, &state)).await;
            state.send_replace(LinkState::Down("this node is stopping".into()));
            if end.is_some() {
                inner.links.lock().remove(&node);
            }
        });
        Ok(receiver)
    }
}

impl PeersInner {
    /// Rejects a node that has been removed from the cluster. The removed node may still act as the leader of some
    /// groups, and rejecting it makes their other replicas elect a new leader.
    pub fn check_not_removed(&self, node: NodeId) -> Result<(), HandshakeError> {
        if self.map.is_removed(node) {
            Err(HandshakeError::Removed { node })
        } else {
            Ok(())
        }
    }

    /// Returns whether either node was removed. Removed nodes could otherwise form a quorum among themselves.
    pub fn is_fenced(&self, peer: NodeId) -> bool {
        self.map.is_removed(peer) || self.map.is_removed(self.config.identity.node)
    }

    /// Maintains a session to the node until it is removed from the map.
    async fn maintain_session(&self, node: NodeId, state: &watch::Sender<LinkState>) {
        let mut backoff = Backoff::new(self.config.reconnect_min, self.config.reconnect_max);
        let mut last_end: Option<String> = None;
        loop {
            if self.is_fenced(node) {
                // The link stays, so that callers fail immediately.
                state.send_replace(LinkState::Down("it or this node was removed from the cluster".into()));
                return std::future::pending().await;
            }
            let Some(address) = self.map.address(node) else {
                state.send_replace(LinkState::Down("its address is unknown".into()));
                return;
            };
            let mut connecting = std::pin::pin!(self.connect(node, &address));
            let connected = match tokio::time::timeout(RECONNECT_WAIT, &mut connecting).await {
                Ok(connected) => connected,
                Err(_) => {
                    if let Some(reason) = &last_end {
                        state.send_replace(LinkState::Down(reason.as_str().into()));
                    }
                    connecting.await
                }
            };
            last_end = None;
            let is_rejected = match connected {
                Ok((session, serving)) => {
                    tracing::info!(%node, address, "connected to a peer");
                    self.known_peers.clear_error(node, "calls");
                    state.send_replace(LinkState::Up(session.clone()));
                    self.connected.send_modify(|(n, last)| {
                        *n += 1;
                        *last = node;
                    });
                    let begun = Instant::now();
                    let _up = SessionGauge::new();
                    let reason = self.serve(node, &address, &session, serving).await;
                    session.end(reason.clone());
                    tracing::info!(%node, address, reason, "the session with a peer ended");
                    // A peer that still has an inbound session is alive, even if something at its address refuses
                    // connections.
                    if self.refuses_connections(&address).await
                        && self.inbound.has_left(node, INBOUND_CLOSE_TIMEOUT).await
                    {
                        // There may be no listener.
                        let _ = self.exits.send(node);
                    }
                    if begun.elapsed() >= BACKOFF_RESET_INTERVAL {
                        backoff.reset();
                        last_end = Some(reason);
                        state.send_replace(LinkState::Connecting);
                        continue;
                    }
                    state.send_replace(LinkState::Down(reason.into()));
                    false
                }
                Err(ConnectError::Rejected(error)) => {
                    if error.is_removal() {
                        self.removed.send_replace(true);
                    }
                    let text = error.to_string();
                    if self.known_peers.should_log(node, "calls", &text) {
                        tracing::error!(%node, address, error = text, "the handshake with a peer was rejected");
                    }
                    state.send_replace(LinkState::Down(text.into()));
                    self.map.clear_moved(node, &address);
                    !error.is_transient()
                }
                Err(error) => {
                    let text = error.to_string();
                    if self.known_peers.should_log(node, "calls", &text) {
                        tracing::warn!(%node, address, error = text, "a peer cannot be reached");
                    }
                    state.send_replace(LinkState::Down(text.into()));
                    self.map.clear_moved(node, &address);
                    false
                }
            };
            let delay = backoff.next_delay();
            let wait = if is_rejected {
                self.config.rejected_retry_delay
            } else {
                delay
            };
            let jitter = rand::rng().random_range(0.0..0.5);
            let mut changes = self.map.watch();
            tokio::select! {
                () = tokio::time::sleep(wait.mul_f64(1.0 + jitter)) => {}
                () = address_changes(&self.map, &mut changes, node, &address) => {}
            }
        }
    }

    /// Delivers responses until the session ends, and returns the reason why it ended.
    async fn serve(
        &self,
        node: NodeId,
        address: &str,
        session: &Session,
        mut inbound: tonic::Streaming<pb::PeerFrame>,
    ) -> String {
        let mut changes = self.map.watch();
        let moved = address_changes(&self.map, &mut changes, node, address);
        tokio::pin!(moved);
        loop {
            tokio::select! {
                frame = inbound.message() => match frame {
                    Ok(Some(frame)) => {
                        if let Err(what) = session.handle_frame(frame) {
                            return format!("the peer violated the protocol: {what}");
                        }
                    }
                    Ok(None) => return "the peer closed the session".into(),
                    Err(status) => return GrpcError::from(status).to_string(),
                },
                () = &mut moved => return "its address changed".into(),
                () = session.ended().cancelled() => return session.reason(),
            }
        }
    }

    /// Returns whether the address refuses connections. Probes repeatedly, because an exiting process may take a moment
    /// to close its listener.
    async fn refuses_connections(&self, address: &str) -> bool {
        for pause in PROBE_DELAYS {
            tokio::time::sleep(pause).await;
            let attempt = tokio::time::timeout(self.config.connect_timeout, self.probe(address));
            match attempt.await {
                Ok(Err(e)) => return e.kind() == std::io::ErrorKind::ConnectionRefused,
                Ok(Ok(_)) => {}
                Err(_) => return false,
            }
        }
        false
    }

    async fn probe(&self, address: &str) -> std::io::Result<()> {
        match &self.config.dial {
            None => TcpStream::connect(address).await.map(drop),
            Some(dial) => dial.dial(address).await.map(drop),
        }
    }

    /// Opens an HTTP/2 connection to `address`.
    pub async fn channel(&self, address: &str) -> Result<Channel, ConnectError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|error| ConnectError::InvalidAddress {
                address: address.to_owned(),
                error,
            })?
            .connect_timeout(self.config.connect_timeout)
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(self.config.keepalive_interval)
            .keep_alive_timeout(self.config.keepalive_timeout)
            .keep_alive_while_idle(true);
        let dial = self.config.dial.clone().map(|dial| {
            let address = address.to_owned();
            Connector::new(move || dial.dial(&address))
        });
        let connected = connector::connect(&endpoint, dial).await;
        connected.map_err(ConnectError::Transport)
    }

    async fn connect(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<(Arc<Session>, tonic::Streaming<pb::PeerFrame>), ConnectError> {
        let timeout = self.config.connect_timeout + self.config.handshake_timeout;
        match tokio::time::timeout(timeout, self.handshake(node, address)).await {
            Ok(result) => result,
            Err(_) => Err(ConnectError::TimedOut(timeout)),
        }
    }

    async fn handshake(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<(Arc<Session>, tonic::Streaming<pb::PeerFrame>), ConnectError> {
        let channel = self.channel(address).await?;
        let mut client = PeerClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_LIMIT)
            .max_encoding_message_size(FRAME_BYTES_LIMIT);
        let (outbox, frames) = Outbox::new(self.config.frame_bytes_max);

        let (caller, first) = ClientHandshake::begin(&self.config, node);
        outbox.handshake(first).map_err(|_| ConnectError::Closed)?;
        let mut inbound = client.session(frames).await.map_err(GrpcError::from)?.into_inner();
        let welcome = inbound
            .message()
            .await
            .map_err(GrpcError::from)?
            .and_then(|f| f.handshake);
        let proof = match caller.welcome(&self.config, &self.known_peers, welcome) {
            Ok((_, proof)) => proof,
            Err(error) => {
                // Tell the peer why the handshake was rejected. Ignore a failure, because the peer may already have
                // closed the connection.
                let _ = outbox.handshake(rejection(&error));
                outbox.close();
                return Err(ConnectError::Rejected(error));
            }
        };
        outbox.handshake(proof).map_err(|_| ConnectError::Closed)?;
        let last = inbound
            .message()
            .await
            .map_err(GrpcError::from)?
            .and_then(|f| f.handshake);
        Ok((
            Session::new(node, ClientHandshake::accepted(last)?, &self.config, outbox),
            inbound,
        ))
    }
}

/// Completes when the node's address has changed.
async fn address_changes(map: &PeerMap, changes: &mut watch::Receiver<u64>, node: NodeId, address: &str) {
    while map.address(node).as_deref() == Some(address) {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
