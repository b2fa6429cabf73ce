//! The Kafka listener: an adapter from Kafka's protocol to the [`Service`].
//!
//! The listener stores nothing itself. Nodes learn each other's advertised addresses from the routes of the bus.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod acls;
mod api;
mod configs;
mod connection;
mod error;
mod fetch;
mod fetch_records;
mod fetch_response;
mod frame;
mod groups;
mod handshake;
pub mod import;
mod legacy;
mod list_offsets;
mod message;
mod metadata;
mod parser;
mod partitions;
mod produce;
mod replication;
mod request;
mod topic_config;
mod topics;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use mainstem_core::{base, wire};
use mainstem_protocol::{model, records};
use mainstem_service as service;
use tokio::sync::watch;

use crate::base::io::PeerStream;
use crate::base::net::{BoundedListener, Connection};
use crate::base::{ByteBudget, Principal, Tasks, boxed};
use crate::service::{Service, drained};

/// Memory for large requests that are being received or converted.
const REQUEST_MEMORY: usize = 128 << 20;
const BROKER_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(500);

/// A connection, and the identity that its transport has established.
pub type Transport = (Box<dyn PeerStream>, Principal);
/// Performs the TLS handshake, and reports its failures.
pub type TlsUpgrade = Box<dyn Fn(Connection, SocketAddr) -> BoxFuture<'static, Option<Transport>> + Send + Sync>;

pub struct Options {
    pub node_id: u64,
    /// Returns the advertised addresses of the reachable listeners, including this one, by node ID.
    pub brokers: Box<dyn Fn() -> BTreeMap<u64, String> + Send + Sync>,
    pub tls: Option<TlsUpgrade>,
    pub auto_create: bool,
    /// The number of partitions of a topic that specifies none.
    pub partitions: u32,
    /// The age limit of a topic that specifies none.
    pub retention: std::time::Duration,
}

/// The state that a node's Kafka connections share.
struct Kafka {
    service: Arc<Service>,
    options: Options,
    tasks: Tasks,
    draining: watch::Receiver<bool>,
    request_memory: ByteBudget,
    groups: groups::Loaded,
    group_index: groups::Index,
    patterns: groups::Patterns,
    /// The last advertised address of each broker that has been reachable.
    addresses: parking_lot::Mutex<BTreeMap<u64, String>>,
}

/// Accepts clients until the node drains. Their connections run in `sessions`, and background work in `tasks`.
#[boxed]
pub async fn listen(
    listener: BoundedListener,
    service: Arc<Service>,
    options: Options,
    (tasks, sessions): (Tasks, Tasks),
    mut draining: watch::Receiver<bool>,
) {
    let kafka = Arc::new(Kafka {
        service,
        options,
        tasks,
        draining: draining.clone(),
        request_memory: ByteBudget::new("kafka_requests", REQUEST_MEMORY),
        groups: groups::Loaded::default(),
        group_index: groups::Index::default(),
        patterns: groups::Patterns::default(),
        addresses: Default::default(),
    });
    loop {
        kafka.addresses.lock().extend((kafka.options.brokers)());
        let (socket, peer) = tokio::select! {
            accepted = listener.accept() => accepted,
            () = tokio::time::sleep(BROKER_POLL_INTERVAL) => continue,
            () = drained(&mut draining) => return,
        };
        sessions.spawn_cancellable("Kafka connection", connection::serve(kafka.clone(), socket, peer));
    }
}
