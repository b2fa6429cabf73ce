//! The peer transport, which carries Raft messages, snapshots and service calls between nodes.
//!
//! From each node to each other node, one gRPC stream (a *session*) carries the requests of all groups. [`Peers`] is
//! the client side and [`PeerServer`] is the server side. A session starts with a handshake in which both nodes prove
//! that they hold the cluster token. Snapshots use separate connections.
//!
//! In-flight bytes are limited per append stream and per peer. A request counts against these limits until its response
//! arrives, which bounds memory on both sides even if the peer stops reading. An append stream that gets no response
//! for `append_timeout` is aborted so that it does not block the leader's log purge.

mod append;
mod config;
mod convert;
mod dispatch;
mod error;
mod gate;
mod handshake;
mod inbound;
mod known_peers;
mod map;
mod network;
mod outbox;
mod peers;
mod server;
mod service;
mod session;
mod session_metrics;
mod snapshot;
mod tunnel;

pub use config::{Dial, PeerConfig, PeerConfigError, PeerIdentity, PeerStream};
pub use handshake::HandshakeError;
pub use known_peers::{KnownPeer, NoMemory, PeerMemory};
pub use map::PeerMap;
pub use peers::{LinkReport, Peers};
pub use server::PeerServer;
pub use service::{CallError, CallFailure, PeerMethod, PeerService, PendingCall};
pub use snapshot::progress::{SnapshotDirection, SnapshotPhase, SnapshotProgress};
pub use tunnel::{chunks_of, frames_of};

pub(super) use append::AppendControl;
pub(super) use dispatch::{RaftHandle, Replicas};
pub(super) use error::ReplicaError;
pub(super) use gate::EntryGate;
pub(super) use network::PeerNetwork;
