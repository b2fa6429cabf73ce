//! Transport settings and the node's identity.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use crate::base::io::PeerStream;
use futures_util::future::BoxFuture;

use crate::base::cluster_token;
use crate::model::NodeId;
use crate::wire::internal::PeerHello;

/// A node's identity, which every peer verifies during the handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerIdentity {
    pub cluster_id: String,
    pub node: NodeId,
    /// Generated with the data directory. Detects a disk that was wiped or replaced.
    pub store_id: u128,
    /// Number of times that the node has started. Lets peers detect an older copy of the disk.
    pub incarnation: u64,
    /// A random ID for each recent start of the node, ending with the current start. Lets peers detect an older copy of
    /// the disk even if that copy has been started often enough to catch up in `incarnation`.
    pub starts: Vec<u64>,
}

/// A custom connector for peer connections, used instead of plain TCP.
pub trait Dial: std::fmt::Debug + Send + Sync {
    /// Connects to an address from the [`PeerMap`](super::PeerMap).
    fn dial(&self, address: &str) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

    /// Connects to `at`, one of the addresses that the name in `address` resolves to.
    fn dial_at(&self, address: &str, at: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn PeerStream>>> {
        let _ = address;
        self.dial(&at.to_string())
    }
}

/// Settings of the transport.
#[derive(Debug, Clone)]
pub struct PeerConfig {
    pub identity: PeerIdentity,
    /// The contents of the token file. The token is the cluster's shared secret, and is never sent over the network.
    pub token: Vec<u8>,
    /// Whether this node and its peers may be without a token. Anyone who can reach the listener and knows the cluster ID
    /// is then accepted.
    pub allow_empty_token: bool,
    /// Connector for peers, for example with TLS. `None` means plain TCP.
    pub dial: Option<Arc<dyn Dial>>,
    pub connect_timeout: Duration,
    pub handshake_timeout: Duration,
    /// Idle time after which a connection is probed.
    ///
    /// A request that was forwarded to a frozen node fails after this time plus `keepalive_timeout`. The client may then
    /// spend 2 s on that node itself, and the total must stay below the guaranteed 6 s.
    pub keepalive_interval: Duration,
    /// Time to wait for the response to a probe before closing the connection.
    pub keepalive_timeout: Duration,
    /// Time without a response after which an append stream is aborted. Must exceed the fsync time of a slow disk,
    /// because the requests of an aborted stream are sent again.
    pub append_timeout: Duration,
    /// Maximum delay of a request that only advances the commit index. The next append may carry the commit index
    /// instead.
    pub commit_hold: Duration,
    /// Initial delay between connection attempts.
    pub reconnect_min: Duration,
    /// Maximum delay between connection attempts. The delay doubles after each attempt, and up to 50% jitter is added.
    pub reconnect_max: Duration,
    /// Delay before reconnecting after a rejected handshake, where an early retry would not help.
    pub rejected_retry_delay: Duration,
    /// Maximum in-flight bytes per peer, across all groups. A larger request is sent on its own.
    pub inflight_bytes_max: usize,
    /// Maximum in-flight bytes per append stream.
    pub stream_bytes_max: usize,
    /// Maximum size of a frame of batched messages. A larger message is sent on its own. A vote or heartbeat waits for
    /// at most one frame.
    pub frame_bytes_max: usize,
    /// Maximum number of concurrent inbound sessions and snapshot transfers.
    pub sessions_max: usize,
    /// Rate limit shared by all snapshot transfers, applied separately to each direction. 0 means unlimited.
    pub snapshot_bytes_per_second: u64,
    /// Time without progress after which a snapshot transfer is aborted.
    pub snapshot_stall_timeout: Duration,
    /// Maximum number of snapshots received concurrently.
    pub snapshots_received_max: usize,
}

/// Error returned for an invalid [`PeerConfig`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerConfigError {
    #[error(
        "the cluster's token is empty: set the same secret on every node, or explicitly allow an empty token if the \
         network is trusted"
    )]
    EmptyToken,
    #[error("this node is not part of a cluster: create or join one before connecting to peers")]
    NoCluster,
}

impl PeerConfig {
    /// Returns the default settings.
    pub fn new(identity: PeerIdentity, token: impl Into<Vec<u8>>) -> Self {
        Self {
            identity,
            token: token.into(),
            allow_empty_token: false,
            dial: None,
            connect_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(5),
            keepalive_interval: Duration::from_millis(500),
            keepalive_timeout: Duration::from_secs(3),
            append_timeout: Duration::from_secs(5),
            commit_hold: Duration::from_millis(1),
            reconnect_min: Duration::from_millis(50),
            reconnect_max: Duration::from_secs(1),
            rejected_retry_delay: Duration::from_secs(15),
            inflight_bytes_max: 32 << 20,
            stream_bytes_max: 8 << 20,
            frame_bytes_max: 1 << 20,
            sessions_max: 4_096,
            snapshot_bytes_per_second: 128 << 20,
            snapshot_stall_timeout: Duration::from_secs(30),
            snapshots_received_max: 2,
        }
    }

    /// Returns the key that the handshake with a peer uses.
    pub(super) fn key_for(&self, peer: &PeerHello) -> Vec<u8> {
        if self.allow_empty_token && !peer.has_token {
            Vec::new()
        } else {
            cluster_token::key(&self.token, peer.decodes_token)
        }
    }

    /// Validates the settings.
    pub fn check(&self) -> Result<(), PeerConfigError> {
        if self.token.is_empty() && !self.allow_empty_token {
            return Err(PeerConfigError::EmptyToken);
        }
        if self.identity.cluster_id.is_empty() {
            return Err(PeerConfigError::NoCluster);
        }
        Ok(())
    }
}
