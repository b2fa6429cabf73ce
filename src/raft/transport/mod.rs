//! Communication between replicas on different nodes.
//!
//! | file | what |
//! |------|------|
//! | `config.rs` | settings, and this node's identity |
//! | `map.rs` | replica → node → address, kept up to date by the layers above |
//! | `handshake.rs`, `known_peers.rs` | mutual proof of the cluster's token; the peers seen before |
//! | `convert.rs` | openraft's messages ⇄ `peer.proto` |
//! | `outbox.rs` | the send queue: two lanes, coalesced into frames |
//! | `session.rs`, `append.rs` | the calling side of a session: calls, pipelined append streams, flow control |
//! | `link.rs`, `callers.rs` | one session per peer, reconnected with backoff; those of peers to this node |
//! | `server.rs`, `dispatch.rs` | the called side: handshake, routing to the replicas here, answers |
//! | `service.rs` | calls of the layers above, over the same sessions |
//! | `counts.rs` | metrics of sessions |
//! | `network.rs` | openraft's network traits on top |
//! | `snapshot_send.rs`, `snapshot_receive.rs` | the state of a group for a replica that fell behind |
//! | `snapshot_progress.rs` | progress of snapshot transfers, and their shared rate limits |
//!
//! For every ordered pair of nodes, one gRPC stream carries the requests of all groups. The bytes that a peer has not
//! answered are bounded per append stream and per peer, with the same limits on both sides, because a request keeps its
//! share of the budget until its answer has arrived: a peer that does not read costs that much memory and no more. An
//! append stream without an answer for `append_timeout` is given up, so that it does not hold back the leader's purge.

mod append;
mod callers;
mod config;
mod convert;
mod counts;
mod dispatch;
mod handshake;
mod known_peers;
mod link;
mod map;
mod network;
mod outbox;
mod server;
mod service;
mod session;
mod snapshot_progress;
mod snapshot_receive;
mod snapshot_send;

pub use config::{Dial, PeerConfig, PeerConfigError, PeerIdentity, PeerStream};
pub use handshake::HandshakeRefusal;
pub use known_peers::{KnownPeer, NoMemory, PeerMemory};
pub use link::{LinkReport, Peers};
pub use map::PeerMap;
pub use server::PeerServer;
pub use service::{CallError, CallFailure, CallUnderWay, PeerMethod, PeerService};
pub use snapshot_progress::{SnapshotPhase, SnapshotProgress, SnapshotWay};

pub(super) use append::RECENT;
pub(super) use dispatch::{RaftHandle, Replicas};
pub(super) use network::PeerNetwork;
