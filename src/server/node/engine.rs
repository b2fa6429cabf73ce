//! The interface between the node's lifecycle and the engine, which is everything from the store up to the API.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use super::cluster::PeerListener;
use super::config::Config;
use super::gateway::GatewayListener;
use super::tls::Certificates;
use crate::base::tasks::Unfinished;
use crate::base::{Alarms, ByteBudget, Clock, Tasks};
use crate::control::membership::WaitReason;
use crate::control::mode_limits::ModeConflict;
use crate::frontend::http::StatusSource;
use crate::service::Service;
use crate::storage::StorageError;

/// The resources that a node passes to its engine.
#[derive(Clone)]
pub struct Context {
    pub config: Arc<Config>,
    pub clock: Clock,
    /// The node's alarms. The engine must raise `Poisoned` after a storage failure that makes further writes unsafe,
    /// which stops the node. Other alarms, such as `Damaged` and `DiskLow`, are only reported.
    pub alarms: Alarms,
    /// Parent of all the engine's tasks. The node stops if any task panics, or if a task started with `spawn_vital`
    /// exits. The tasks are cancelled after [`Engine::close`].
    pub tasks: Tasks,
    /// Becomes `true` when the node starts to drain. Sessions then ask their clients to reconnect elsewhere, finish the
    /// requests that they have accepted, and end.
    pub draining: watch::Receiver<bool>,
    /// Memory budget for in-flight publishes.
    pub publish_memory: ByteBudget,
    /// Memory budget for messages that were read but not yet sent.
    pub read_memory: ByteBudget,
    /// When the node started, in microseconds since the Unix epoch.
    pub started_us: u64,
    /// The bound address of the client listener.
    pub client_address: SocketAddr,
    /// The node's certificate and trusted CAs, if it uses TLS.
    pub certificates: Option<Arc<Certificates>>,
    /// The peer listener and its bound address, if the node has peers.
    pub peer_listener: Option<(PeerListener, SocketAddr)>,
    /// The gateway listener and its bound address, if one is configured.
    pub gateway_listener: Option<(GatewayListener, SocketAddr)>,
    pub nats: Arc<super::nats::NatsListeners>,
    pub kafka: Arc<super::kafka::KafkaListener>,
    /// Set by the engine while it waits to join a cluster.
    pub wait_reason: WaitReason,
    /// Cancelled when the node is asked to stop, including during startup.
    pub stop: CancellationToken,
}

/// An error that prevents a node from starting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// Stored data is damaged (exit code 6). The message includes the remedy.
    #[error("{0}")]
    Damaged(String),
    /// The configuration is unsafe in the cluster's access mode (exit code 2). The message includes the remedy.
    #[error("{0}")]
    Unsafe(String),
    /// Any other error (exit code 1).
    #[error("{0}")]
    Failed(String),
}

/// An engine did not close cleanly.
#[derive(Debug, thiserror::Error)]
pub enum CloseError {
    #[error(transparent)]
    Tasks(#[from] Unfinished),
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    Panicked(#[from] tokio::task::JoinError),
    #[error("the store did not close within {0:?}")]
    Timeout(Duration),
}

/// An open store and all the layers that run on it.
pub trait Engine: Send + Sync + 'static {
    /// Returns the gRPC services.
    fn routes(&self) -> Routes;

    /// Returns the service behind the web console, if the engine has one.
    fn service(&self) -> Option<Arc<Service>> {
        None
    }

    /// Returns the provider of the data that the HTTP status and metrics endpoints report.
    fn status(&self) -> Arc<dyn StatusSource>;

    /// Transfers leadership of all groups to other nodes, within a bounded time. Called on shutdown before clients are
    /// disconnected, so that they do not have to wait for an election.
    fn transfer_leadership(&self) -> BoxFuture<'_, ()>;

    /// Completes when the node must restart: either a table must be salvaged, or the cluster has agreed to rebuild a
    /// damaged or removed node.
    fn restart_needed(&self) -> BoxFuture<'_, ()>;

    /// Completes when the cluster has an access mode in which the node's configuration is unsafe.
    fn mode_conflict(&self) -> BoxFuture<'_, ModeConflict> {
        Box::pin(std::future::pending())
    }

    /// Returns whether the next start will salvage a damaged table.
    fn needs_salvage(&self) -> bool {
        false
    }

    /// Completes when every accepted publish has a response. Called when no more requests can arrive, and abandoned
    /// after the drain timeout.
    fn drain(&self) -> BoxFuture<'_, ()>;

    /// Stops the Raft groups, then flushes and closes the store. Called once, as the last step of shutdown. If this
    /// fails, the node logs the error and exits with code 1. Acknowledged messages are still safe in the Raft log.
    fn close(&self) -> BoxFuture<'_, Result<(), CloseError>>;
}
