//! [`PeerServer`], the gRPC service behind the peer listener.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::{Request, Response, Status, Streaming};

use super::dispatch::{Dispatch, Replicas};
use super::error::GrpcError;
use super::handshake::{HandshakeError, ServerHandshake, rejection};
use super::known_peers::KnownPeer;
use super::outbox::Outbox;
use super::peers::{FRAME_BYTES_LIMIT, Peers, PeersInner};
use crate::Groups;
use crate::model::{GroupId, NodeId};
use crate::wire::internal as pb;

/// Number of calls that a peer may cancel before this node has accepted them, as happens during a pause. Beyond it, h2 closes
/// the connection.
const CANCELLED_CALLS_MAX: usize = 4_096;

/// The server side of the peer transport. Clones share their state.
#[derive(Clone)]
pub struct PeerServer(pub(super) Arc<ServerInner>);

pub(super) struct ServerInner {
    pub peers: Arc<PeersInner>,
    pub groups: Arc<Groups>,
    sessions: Arc<Semaphore>,
    pub transfers: Arc<Semaphore>,
    /// The groups for which a snapshot is being received.
    pub receiving: Mutex<HashSet<GroupId>>,
}

impl PeerServer {
    /// Creates a server for the replicas in `groups`.
    pub fn new(peers: &Peers, groups: &Arc<Groups>) -> Self {
        let config = &peers.0.config;
        Self(Arc::new(ServerInner {
            groups: groups.clone(),
            sessions: Arc::new(Semaphore::new(config.sessions_max.min(Semaphore::MAX_PERMITS))),
            transfers: Arc::new(Semaphore::new(
                config.snapshots_received_max.min(Semaphore::MAX_PERMITS),
            )),
            receiving: Mutex::default(),
            peers: peers.0.clone(),
        }))
    }

    /// Returns the gRPC service to add to the peer listener.
    pub fn service(&self) -> pb::peer_server::PeerServer {
        pb::peer_server::PeerServer::new(self.clone())
            .max_decoding_message_size(FRAME_BYTES_LIMIT)
            .max_encoding_message_size(FRAME_BYTES_LIMIT)
    }

    /// Returns a server builder with the flow-control windows and timeouts that peers expect. The caller adds TLS.
    pub fn tuned(&self) -> tonic::transport::Server {
        let config = &self.0.peers.config;
        tonic::transport::Server::builder()
            .tcp_nodelay(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(8 << 20)
            .max_frame_size(1 << 20)
            .http2_max_pending_accept_reset_streams(Some(CANCELLED_CALLS_MAX))
            .http2_keepalive_interval(Some(config.keepalive_interval))
            .http2_keepalive_timeout(Some(config.keepalive_timeout))
    }

    pub(super) fn permit(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0
            .sessions
            .clone()
            .try_acquire_owned()
            .map_err(|_| Status::resource_exhausted(HandshakeError::Busy.to_string()))
    }
}

type FrameStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl pb::peer_server::Peer for PeerServer {
    type SessionStream = FrameStream<pb::PeerFrame>;
    type SnapshotStream = FrameStream<pb::SnapshotFrame>;

    async fn session(
        &self,
        request: Request<Streaming<pb::PeerFrame>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let permit = self.permit()?;
        let (outbox, frames) = Outbox::new(self.0.peers.config.frame_bytes_max);
        let inbound = request.into_inner();
        let inner = self.0.clone();
        self.0.peers.tasks.spawn("session", async move {
            let _permit = permit;
            let token = inner.peers.tasks.token();
            token.run_until_cancelled(inner.serve(inbound, &outbox)).await;
            outbox.close();
        });
        Ok(Response::new(Box::pin(frames.map(Ok))))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotFrame>>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        let permit = self.permit()?;
        let responses = self.receive_snapshot(request.into_inner(), permit);
        Ok(Response::new(Box::pin(responses)))
    }
}

impl ServerInner {
    async fn serve(&self, mut inbound: Streaming<pb::PeerFrame>, outbox: &Outbox) {
        let config = &self.peers.config;
        let handshake = self.handshake(&mut inbound, outbox);
        let peer = match tokio::time::timeout(config.handshake_timeout, handshake).await {
            Ok(Some(peer)) => peer,
            Ok(None) | Err(_) => return,
        };
        tracing::debug!(node = %peer.node, incarnation = peer.incarnation, "a peer opened a session");
        let _calling = self.peers.inbound.enter(peer.node);
        let reason = self.dispatch(peer, &mut inbound, outbox).await;
        tracing::debug!(node = %peer.node, reason, "the session of a peer ended");
    }

    async fn dispatch(&self, peer: KnownPeer, inbound: &mut Streaming<pb::PeerFrame>, outbox: &Outbox) -> String {
        let replicas: Arc<dyn Replicas> = self.groups.clone();
        let mut dispatch = Dispatch::new(peer.node, replicas, self.peers.services.clone(), outbox.clone());
        loop {
            tokio::select! {
                frame = inbound.message() => match frame {
                    Ok(Some(frame)) => {
                        if !self.peers.known_peers.is_current(peer) {
                            return "a newer incarnation of the peer was seen".into();
                        }
                        if self.peers.is_fenced(peer.node) {
                            return "the peer or this node was removed from the cluster".into();
                        }
                        if let Err(error) = dispatch.handle_frame(frame) {
                            let what = error.to_string();
                            tracing::warn!(node = %peer.node, what, "a peer violated the protocol");
                            return what;
                        }
                    }
                    Ok(None) => return "the peer closed the session".into(),
                    Err(status) => return GrpcError::from(status).to_string(),
                },
                () = dispatch.send_responses() => return "the peer is not reading responses".into(),
            }
        }
    }

    async fn handshake(&self, inbound: &mut Streaming<pb::PeerFrame>, outbox: &Outbox) -> Option<KnownPeer> {
        let mut node = None;
        let result = async {
            let config = &self.peers.config;
            let first = inbound.message().await.ok().flatten().and_then(|f| f.handshake);
            let (called, welcome) = ServerHandshake::hello(config, first)?;
            node = Some(called.node());
            let gone = |_| HandshakeError::Malformed("the connection closed");
            outbox.handshake(welcome).map_err(gone)?;
            let response = inbound.message().await.ok().flatten().and_then(|f| f.handshake);
            let (peer, accepted) = called.proof(config, &self.peers.known_peers, response)?;
            self.peers.check_not_removed(peer.node)?;
            outbox.handshake(accepted).map_err(gone)?;
            Ok(peer)
        };
        match result.await {
            Ok(peer) => {
                self.peers.known_peers.clear_error(peer.node, "called");
                Some(peer)
            }
            Err(error) => {
                self.log_rejection(node, &error);
                // The peer may already have closed the connection.
                let _ = outbox.handshake(rejection(&error));
                None
            }
        }
    }

    /// Logs a rejected handshake, unless the same error was just logged for this peer.
    pub fn log_rejection(&self, node: Option<NodeId>, error: &HandshakeError) {
        let text = error.to_string();
        if self
            .peers
            .known_peers
            .should_log(node.unwrap_or(NodeId::new(0)), "called", &text)
        {
            tracing::error!(error = text, "rejected a peer");
        }
    }
}
