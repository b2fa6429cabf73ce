//! Authenticated streams of chunks between two nodes. Each tunnel has its own connection, so its traffic never queues
//! ahead of votes or heartbeats.

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::handshake::{ClientHandshake, ServerHandshake};
use super::peers::{FRAME_BYTES_LIMIT, Peers};
use super::server::PeerServer;
use crate::base::boxed;
use crate::model::NodeId;
use crate::wire::internal::peer_tunnel_client::PeerTunnelClient;
use crate::wire::internal::peer_tunnel_server::{PeerTunnel, PeerTunnelServer};
use crate::wire::internal::{Handshake, TunnelFrame};

type Chunks = BoxStream<'static, Bytes>;
pub(super) type TunnelHandler = Arc<dyn Fn(NodeId, Chunks) -> Option<Chunks> + Send + Sync>;

/// A named type, because the compiler cannot prove that a gRPC call with a boxed request stream is `Send`.
pub struct Frames(BoxStream<'static, TunnelFrame>);

impl Stream for Frames {
    type Item = TunnelFrame;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<TunnelFrame>> {
        self.0.poll_next_unpin(cx)
    }
}

/// Returns the chunks of a gRPC stream, up to its first error.
pub fn chunks_of(frames: Streaming<TunnelFrame>) -> Chunks {
    frames
        .scan((), |(), frame| ready(frame.ok().map(|frame| frame.chunk)))
        .boxed()
}

pub fn frames_of(chunks: Chunks) -> Frames {
    Frames(chunks.map(|chunk| TunnelFrame { handshake: None, chunk }).boxed())
}

/// Returns the frames of one side: its first handshake step and, if `rest` succeeds, its second step and its chunks.
fn outgoing(first: Handshake, rest: impl Future<Output = Option<(Handshake, Chunks)>> + Send + 'static) -> Frames {
    fn step(handshake: Handshake) -> impl Stream<Item = TunnelFrame> {
        stream::iter([TunnelFrame {
            handshake: Some(handshake),
            chunk: Bytes::new(),
        }])
    }
    let rest = stream::once(rest).filter_map(ready);
    let rest = rest.flat_map(|(second, chunks)| step(second).chain(frames_of(chunks)));
    Frames(step(first).chain(rest).boxed())
}

async fn next_step(input: &mut Streaming<TunnelFrame>) -> Option<Handshake> {
    input.message().await.ok()??.handshake
}

impl Peers {
    /// Accepts tunnels until shutdown. `handler` receives the peer's chunks, and returns its own or declines.
    pub fn serve_tunnels(&self, handler: impl Fn(NodeId, Chunks) -> Option<Chunks> + Send + Sync + 'static) {
        *self.0.tunnels.lock() = Some(Arc::new(handler));
    }

    /// Opens a tunnel that sends `output`, and returns the peer's chunks. Returns `None` if the peer is unreachable or
    /// declines. The cause is not logged, because the Raft session to that peer reports it.
    #[boxed]
    pub async fn open_tunnel(&self, node: NodeId, output: Chunks) -> Option<Chunks> {
        let config = &self.0.config;
        let open = async {
            let channel = self.0.channel(&self.0.map.address(node)?).await.ok()?;
            let mut client = PeerTunnelClient::new(channel).max_decoding_message_size(FRAME_BYTES_LIMIT);
            let (handshake, hello) = ClientHandshake::begin(config, node);
            let (send_rest, rest) = oneshot::channel();
            let mut input = client
                .open(outgoing(hello, async { rest.await.ok() }))
                .await
                .ok()?
                .into_inner();
            let (_, proof) = handshake
                .welcome(config, &self.0.known_peers, next_step(&mut input).await)
                .ok()?;
            send_rest.send((proof, output)).ok()?;
            ClientHandshake::accepted(next_step(&mut input).await).ok()?;
            Some(chunks_of(input))
        };
        timeout(config.connect_timeout + config.handshake_timeout, open)
            .await
            .ok()?
    }
}

impl PeerServer {
    /// Returns the gRPC service for tunnels, to add to the peer listener.
    pub fn tunnel_service(&self) -> PeerTunnelServer {
        PeerTunnelServer::new(self.clone()).max_decoding_message_size(FRAME_BYTES_LIMIT)
    }
}

impl PeerTunnel for PeerServer {
    type OpenStream = BoxStream<'static, Result<TunnelFrame, Status>>;

    async fn open(&self, request: Request<Streaming<TunnelFrame>>) -> Result<Response<Self::OpenStream>, Status> {
        let (permit, peers, mut input) = (self.permit()?, self.0.peers.clone(), request.into_inner());
        let hello = timeout(peers.config.handshake_timeout, next_step(&mut input))
            .await
            .ok()
            .flatten();
        let (handshake, welcome) = ServerHandshake::hello(&peers.config, hello)
            .map_err(|error| Status::permission_denied(error.to_string()))?;
        let accept = async move {
            let _permit = permit;
            let proof = timeout(peers.config.handshake_timeout, next_step(&mut input))
                .await
                .ok()?;
            let (peer, accepted) = handshake.proof(&peers.config, &peers.known_peers, proof).ok()?;
            peers.check_not_removed(peer.node).ok()?;
            let handler = peers.tunnels.lock().clone()?;
            Some((accepted, handler(peer.node, chunks_of(input))?))
        };
        Ok(Response::new(outgoing(welcome, accept).map(Ok).boxed()))
    }
}
