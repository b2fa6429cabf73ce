//! One session per peer, opened when it is first needed, and opened again with backoff whenever it ends.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryFutureExt as _;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::net::TcpStream;
use tokio::sync::{broadcast, watch};
use tonic::transport::{Channel, Endpoint};

use super::callers::Callers;
use super::config::{PeerConfig, PeerConfigError};
use super::counts::Up;
use super::handshake::{Caller, HandshakeRefusal, refused};
use super::known_peers::{KnownPeer, KnownPeers, NoMemory, PeerMemory};
use super::map::PeerMap;
use super::outbox::Outbox;
use super::service::Services;
use super::session::Session;
use super::snapshot_progress::{SnapshotProgress, SnapshotWay, Transfers};
use crate::base::{Tasks, error_chain};
use crate::model::limits::GRPC_MESSAGE_BYTES_MAX;
use crate::model::{GroupId, NodeId, ReplicaId};
use crate::wire::internal as pb;
use pb::peer_client::PeerClient;

/// Room for a frame with one entry of the largest size.
pub(super) const FRAME_BYTES_LIMIT: usize = GRPC_MESSAGE_BYTES_MAX + (4 << 20);
/// The flow-control window of a stream: the data that the other side has not read yet.
const STREAM_WINDOW: u32 = 4 << 20;
const CONNECTION_WINDOW: u32 = 8 << 20;
/// After a session of at least this length, the next attempt is made at once.
const GOOD_SESSION: Duration = Duration::from_secs(5);
/// The pauses before each check whether a node whose session has ended still listens.
const PROBES: [Duration; 3] = [Duration::ZERO, Duration::from_millis(5), Duration::from_millis(15)];
/// A process that ends closes all its connections at once. This is how much later the end of one of them may be noticed
/// here than that of another.
const ALL_CLOSED: Duration = Duration::from_millis(100);
/// The number of ended nodes by which a slow listener may lag.
const ENDED_MAX: usize = 64;

/// The state of a link.
#[derive(Clone)]
enum LinkState {
    /// The first attempt, or the first after a good session.
    Connecting,
    Up(Arc<Session>),
    Down(Arc<str>),
}

/// The state of a link for operators.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LinkReport {
    pub node: NodeId,
    pub up: bool,
    /// Why there is no session.
    pub reason: Option<String>,
    /// Bytes of requests that the peer has not answered.
    pub unanswered_bytes: usize,
}

pub(super) struct PeersInner {
    pub config: PeerConfig,
    pub map: Arc<PeerMap>,
    pub known_peers: KnownPeers,
    pub callers: Callers,
    pub transfers: Transfers,
    pub services: Arc<Services>,
    pub tasks: Tasks,
    links: Mutex<HashMap<NodeId, watch::Sender<LinkState>>>,
    /// The node of the newest session, and the number of sessions so far.
    connected: watch::Sender<(u64, NodeId)>,
    /// Nodes whose process has ended.
    ended: broadcast::Sender<NodeId>,
    /// Whether another node has reported that this one was removed.
    removed: watch::Sender<bool>,
}

/// The peers of this node: the calling side. Clones share their state.
#[derive(Clone)]
pub struct Peers(pub(super) Arc<PeersInner>);

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers").field("links", &self.links()).finish()
    }
}

impl Peers {
    /// Connects to the nodes of `map`. The records of peers are lost with the process: see
    /// [`with_memory`](Self::with_memory).
    pub fn new(config: PeerConfig, map: Arc<PeerMap>) -> Result<Self, PeerConfigError> {
        Self::with_memory(config, map, Arc::new(NoMemory))
    }

    /// As [`new`](Self::new), with persistent records of peers.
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
            callers: Callers::new(),
            services: Arc::default(),
            tasks: Tasks::new("peers"),
            links: Mutex::default(),
            connected: watch::Sender::new((0, NodeId::new(0))),
            ended: broadcast::Sender::new(ENDED_MAX),
            removed: watch::Sender::new(false),
        })))
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.0.config.identity.node
    }

    /// The locations of replicas.
    pub fn map(&self) -> &Arc<PeerMap> {
        &self.0.map
    }

    /// The records of all known peers.
    pub fn known(&self) -> Vec<KnownPeer> {
        self.0.known_peers.all()
    }

    /// Forgets a node that has left the cluster for good. Its id must never come back.
    pub fn forget(&self, node: NodeId) {
        self.0.known_peers.forget(node);
    }

    /// Wakes with the node whenever a session was opened.
    pub fn connected(&self) -> watch::Receiver<(u64, NodeId)> {
        self.0.connected.subscribe()
    }

    /// Reports nodes whose process has ended, as far as this node can see: the sessions in both directions have ended,
    /// and the node refuses connections since.
    pub(in crate::raft) fn ended(&self) -> broadcast::Receiver<NodeId> {
        self.0.ended.subscribe()
    }

    /// Becomes true when another node reports that this one was removed from the cluster.
    pub fn watch_removal(&self) -> watch::Receiver<bool> {
        self.0.removed.subscribe()
    }

    /// Keeps a session with the node of a replica, so that its end is noticed.
    pub(in crate::raft) fn keep_up_with(&self, replica: ReplicaId) {
        if let Some(node) = self.0.map.node_of(replica).filter(|node| *node != self.node()) {
            // It fails only while this node stops.
            drop(self.link(node));
        }
    }

    /// The state of every link that was needed so far.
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

    /// Whether this node can connect to none of the others, even if they can connect to it: its heartbeats as a leader
    /// would reach no replica.
    pub fn is_isolated(&self) -> bool {
        let links = self.0.links.lock();
        let is_down = |state: &watch::Sender<LinkState>| matches!(&*state.borrow(), LinkState::Down(_));
        !links.is_empty() && links.values().all(is_down)
    }

    /// The running transfers of snapshots from this node.
    pub fn transfers(&self) -> Vec<SnapshotProgress> {
        let mut all = self.snapshots();
        all.retain(|snapshot| snapshot.way == SnapshotWay::Sent);
        all
    }

    /// Whether a replica is getting a snapshot from this node.
    pub(in crate::raft) fn sends_snapshot(&self, group: GroupId, to: ReplicaId) -> bool {
        self.0.transfers.sends(group, to)
    }

    /// The snapshots being sent and received by this node.
    pub fn snapshots(&self) -> Vec<SnapshotProgress> {
        self.0.transfers.all()
    }

    /// Groups whose state was too large for this node at the last attempt.
    pub fn without_room(&self, room: impl FnOnce() -> u64) -> Vec<GroupId> {
        self.0.transfers.without_room(room)
    }

    /// Ends every session and the tasks that serve them.
    pub async fn shutdown(&self, timeout: Duration) {
        self.0.services.clear();
        for state in self.0.links.lock().values() {
            if let LinkState::Up(session) = &*state.borrow() {
                session.end("this node is stopping");
            }
        }
        if let Err(e) = self.0.tasks.drain(timeout).await {
            tracing::warn!(error = %e, "tasks of the peers had to be aborted");
        }
    }

    /// The session to the node of a replica. Waits up to `timeout` for one that is being opened; if the peer is down,
    /// it returns an error at once.
    pub(super) async fn session(&self, replica: ReplicaId, timeout: Duration) -> Result<Arc<Session>, String> {
        let Some(node) = self.0.map.node_of(replica) else {
            return Err(format!("it is not known which node hosts {replica}"));
        };
        self.session_with(node, timeout).await
    }

    /// The session to a node, as [`session`](Self::session).
    pub(super) async fn session_with(&self, node: NodeId, timeout: Duration) -> Result<Arc<Session>, String> {
        let mut state = self.link(node)?;
        let settled = state.wait_for(|s| !matches!(s, LinkState::Connecting));
        match tokio::time::timeout(timeout, settled).await {
            Ok(Ok(state)) => match &*state {
                LinkState::Up(session) => Ok(session.clone()),
                LinkState::Down(reason) => Err(format!("node {node} is down: {reason}")),
                LinkState::Connecting => Err(format!("node {node} is not connected yet")),
            },
            Ok(Err(_)) => Err(format!("node {node} has left")),
            Err(_) => Err(format!("node {node} is not connected yet")),
        }
    }

    fn link(&self, node: NodeId) -> Result<watch::Receiver<LinkState>, String> {
        let mut links = self.0.links.lock();
        if let Some(state) = links.get(&node) {
            return Ok(state.subscribe());
        }
        if self.0.tasks.is_cancelled() {
            return Err("this node is stopping".into());
        }
        let state = watch::Sender::new(LinkState::Connecting);
        let receiver = state.subscribe();
        links.insert(node, state.clone());
        let inner = self.0.clone();
        self.0.tasks.spawn(format!("link-{node}"), async move {
            let token = inner.tasks.token();
            let end = token.run_until_cancelled(inner.keep(node, &state)).await;
            state.send_replace(LinkState::Down("this node is stopping".into()));
            if end.is_some() {
                inner.links.lock().remove(&node);
            }
        });
        Ok(receiver)
    }
}

impl PeersInner {
    /// Refuses the messages of a removed node: it may still lead groups, whose other replicas have to elect another
    /// leader.
    pub fn belongs(&self, node: NodeId) -> Result<(), HandshakeRefusal> {
        match self.map.is_removed(node) {
            true => Err(HandshakeRefusal::Removed { node }),
            false => Ok(()),
        }
    }

    /// Keeps a session to a node until the node is removed from the map.
    async fn keep(&self, node: NodeId, state: &watch::Sender<LinkState>) {
        let mut pause = self.config.reconnect_min;
        loop {
            let Some(address) = self.map.address(node) else {
                state.send_replace(LinkState::Down("its address is not known".into()));
                return;
            };
            let refused = match self.connect(node, &address).await {
                Ok((session, serving)) => {
                    tracing::info!(%node, address, "connected to a peer");
                    self.known_peers.no_refusal(node, "calls");
                    state.send_replace(LinkState::Up(session.clone()));
                    self.connected.send_modify(|(n, last)| {
                        *n += 1;
                        *last = node;
                    });
                    let begun = Instant::now();
                    let _up = Up::new();
                    let reason = self.serve(node, &address, &session, serving).await;
                    session.end(reason.clone());
                    tracing::info!(%node, address, reason, "the session with a peer ended");
                    // A node that still has a session to this one is alive, even if something at its address refuses
                    // connections.
                    if self.refuses(&address).await && self.callers.has_left(node, ALL_CLOSED).await {
                        // There may be no listener.
                        let _ = self.ended.send(node);
                    }
                    if begun.elapsed() >= GOOD_SESSION {
                        pause = self.config.reconnect_min;
                        state.send_replace(LinkState::Connecting);
                        continue;
                    }
                    state.send_replace(LinkState::Down(reason.into()));
                    false
                }
                Err(ConnectError::Refused(refusal)) => {
                    if refusal.is_removal() {
                        self.removed.send_replace(true);
                    }
                    let text = refusal.to_string();
                    if self.known_peers.is_new(node, "calls", &text) {
                        tracing::error!(%node, address, error = text, "a peer and this node do not speak");
                    }
                    state.send_replace(LinkState::Down(text.into()));
                    self.map.not_at(node, &address);
                    true
                }
                Err(ConnectError::Failed(text)) => {
                    if self.known_peers.is_new(node, "calls", &text) {
                        tracing::warn!(%node, address, error = text, "a peer cannot be reached");
                    }
                    state.send_replace(LinkState::Down(text.into()));
                    self.map.not_at(node, &address);
                    false
                }
            };
            let wait = if refused { self.config.refused_retry } else { pause };
            pause = (pause * 2).min(self.config.reconnect_max);
            let jitter = rand::rng().random_range(0.0..0.5);
            let mut changes = self.map.watch();
            tokio::select! {
                () = tokio::time::sleep(wait.mul_f64(1.0 + jitter)) => {}
                () = address_changes(&self.map, &mut changes, node, &address) => {}
            }
        }
    }

    /// Passes answers on until the session ends; returns the reason for its end.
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
                        if let Err(what) = session.answers(frame) {
                            return format!("it does not keep to the protocol: {what}");
                        }
                    }
                    Ok(None) => return "it ended the session".into(),
                    Err(status) => return describe(&status),
                },
                () = &mut moved => return "its address changed".into(),
                () = session.ended().cancelled() => return session.reason(),
            }
        }
    }

    /// Whether an address refuses connections. A process that is being killed may take a moment to close its listener.
    async fn refuses(&self, address: &str) -> bool {
        for pause in PROBES {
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

    /// Connects without making a call.
    pub async fn channel(&self, address: &str) -> Result<Channel, String> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"))
            .map_err(|e| format!("{address:?} is no address: {e}"))?
            .connect_timeout(self.config.connect_timeout)
            .tcp_nodelay(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(self.config.keepalive_interval)
            .keep_alive_timeout(self.config.keepalive_timeout)
            .keep_alive_while_idle(true);
        let connected = match self.config.dial.clone() {
            None => endpoint.connect().await,
            Some(dial) => {
                let address = address.to_owned();
                let connector = tower::service_fn(move |_| dial.dial(&address).map_ok(TokioIo::new));
                endpoint.connect_with_connector(connector).await
            }
        };
        connected.map_err(|e| error_chain(&e))
    }

    async fn connect(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<(Arc<Session>, tonic::Streaming<pb::PeerFrame>), ConnectError> {
        let timeout = self.config.connect_timeout + self.config.handshake_timeout;
        match tokio::time::timeout(timeout, self.shake_hands(node, address)).await {
            Ok(result) => result,
            Err(_) => Err(ConnectError::Failed(format!(
                "it did not answer the handshake within {timeout:?}"
            ))),
        }
    }

    async fn shake_hands(
        &self,
        node: NodeId,
        address: &str,
    ) -> Result<(Arc<Session>, tonic::Streaming<pb::PeerFrame>), ConnectError> {
        let failed = |status: tonic::Status| ConnectError::Failed(describe(&status));
        let channel = self.channel(address).await.map_err(ConnectError::Failed)?;
        let mut client = PeerClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_LIMIT)
            .max_encoding_message_size(FRAME_BYTES_LIMIT);
        let (outbox, frames) = Outbox::new(self.config.frame_bytes_max);
        let gone = || ConnectError::Failed("the connection ended during the handshake".into());
        let (caller, first) = Caller::begin(&self.config, node);
        outbox.handshake(first).map_err(|_| gone())?;
        let mut inbound = client.session(frames).await.map_err(failed)?.into_inner();
        let welcome = inbound.message().await.map_err(failed)?.and_then(|f| f.handshake);
        let proof = match caller.welcome(&self.config, &self.known_peers, welcome) {
            Ok((_, proof)) => proof,
            Err(refusal) => {
                // Sends the reason to the other side, which may have closed the connection already.
                let _ = outbox.handshake(refused(&refusal));
                outbox.close();
                return Err(ConnectError::Refused(refusal));
            }
        };
        outbox.handshake(proof).map_err(|_| gone())?;
        let last = inbound.message().await.map_err(failed)?.and_then(|f| f.handshake);
        Caller::accepted(last).map_err(ConnectError::Refused)?;
        Ok((Session::new(node, &self.config, outbox), inbound))
    }
}

pub(super) enum ConnectError {
    Refused(HandshakeRefusal),
    Failed(String),
}

/// Returns when the node's address has changed.
async fn address_changes(map: &PeerMap, changes: &mut watch::Receiver<u64>, node: NodeId, address: &str) {
    while map.address(node).as_deref() == Some(address) {
        if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// The text of a status, as a reason.
pub(super) fn describe(status: &tonic::Status) -> String {
    use std::error::Error as _;
    match status.source() {
        Some(source) => {
            let (text, chain) = (status.message(), error_chain(source));
            if chain.starts_with(text) {
                chain
            } else {
                format!("{text}: {chain}")
            }
        }
        None => format!("{:?}: {}", status.code(), status.message()),
    }
}
