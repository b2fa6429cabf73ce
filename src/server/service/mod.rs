//! The client-facing operations of a node, independent of any protocol: admission, validation, leader lookup and
//! errors.
//!
//! A protocol frontend only translates its requests into calls to [`Service`], and the results back. This layer decides
//! admission: shutdown, session limit, memory and disk space.

mod admin;
mod consume;
mod error;
mod input;
mod outgoing;
mod publish;
mod read;
mod regions;
mod truncate;

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::Stream;
use tokio::sync::watch;

use crate::base::RetryClass;
use crate::base::alarms::Alarms;
use crate::base::budget::ByteBudget;
use crate::base::metric_names::API_OPEN_SESSIONS;
use crate::base::reason::{self, Reason};
use crate::base::tasks::Tasks;
use crate::broker::error::{ReadError, StreamError};
use crate::broker::{Broker, ShardAccess, namespace_or_default};
use crate::control::Control;
use crate::control::operations::Operations;
use crate::control::view::{ShardPlace, StreamView};
use crate::model::NodeId;
use crate::wire::{internal as pb, v1};

pub use error::ServiceError;
pub use input::Input;
pub use outgoing::Frames;
pub use truncate::{VALUE_BYTES, truncate_message};

/// Time that a client has to send the first frame of a session.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of times that a request looks up its stream again after a concurrent change.
const VIEW_RETRIES_MAX: u32 = 3;

/// Waits until the node starts shutting down.
pub async fn drained(draining: &mut watch::Receiver<bool>) {
    // The sender lives as long as the node, so an error means that the node has already stopped.
    let _ = draining.wait_for(|d| *d).await;
}

/// Runs `wait`, or returns `None` if the node starts shutting down first. Use it for operations that block while other
/// nodes do not respond, for example after they have removed this node.
async fn unless_drained<T>(draining: &watch::Receiver<bool>, wait: impl Future<Output = T>) -> Option<T> {
    let mut draining = draining.clone();
    tokio::select! {
        biased;
        done = wait => Some(done),
        () = drained(&mut draining) => None,
    }
}

/// Static information returned by `GetServerInfo`.
#[derive(Debug, Clone)]
pub struct NodeInfo {
    pub node_name: String,
    pub node_id: u64,
    pub incarnation: u64,
    pub started_us: u64,
}

/// Errors that may be caused by a stale view of the catalog. For example, a cursor may belong to a stream that has
/// replaced the one in the view.
const STALE_VIEW_REASONS: [Reason; 5] = [
    reason::HEADER_NOT_ALLOWED,
    reason::SUBJECT_NOT_IN_STREAM,
    reason::MESSAGE_TOO_LARGE,
    reason::BAD_CURSOR,
    reason::STREAM_IS_MIRROR,
];

/// Limits on a node's sessions and responses.
pub struct ServiceLimits {
    pub sessions_max: usize,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
}

/// The operations that a node offers to its clients.
pub struct Service {
    pub broker: Arc<Broker>,
    pub control: Arc<Control>,
    pub operations: Arc<Operations>,
    pub alarms: Alarms,
    /// The task group that runs the sessions.
    pub tasks: Tasks,
    /// Becomes `true` when the node starts shutting down and asks clients to disconnect.
    pub draining: watch::Receiver<bool>,
    pub sessions_max: usize,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
    pub node_info: NodeInfo,
    sessions: Arc<AtomicUsize>,
    claims: Arc<publish::claims::Claims>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SessionKind {
    Publish,
    Read,
    Consume,
    Watch,
}

impl SessionKind {
    fn label(self) -> &'static str {
        match self {
            SessionKind::Publish => "publish",
            SessionKind::Read => "read",
            SessionKind::Consume => "consume",
            SessionKind::Watch => "watch",
        }
    }
}

/// One of the node's limited session slots. Dropping it releases the slot.
pub struct SessionPermit {
    sessions: Arc<AtomicUsize>,
    open: metrics::Gauge,
}

impl SessionPermit {
    #[cfg(test)]
    fn for_test() -> Self {
        Self {
            sessions: Arc::new(AtomicUsize::new(1)),
            open: metrics::Gauge::noop(),
        }
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        self.sessions.fetch_sub(1, Ordering::AcqRel);
        self.open.decrement(1.0);
    }
}

/// The response stream of a session, together with its permit. A session counts as open until its client has received
/// all frames.
pub struct SessionStream<S> {
    responses: S,
    _permit: SessionPermit,
}

impl<S: Stream + Unpin> Stream for SessionStream<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        Pin::new(&mut self.answers).poll_next(cx)
    }
}

impl Service {
    pub fn new(
        broker: Arc<Broker>,
        operations: Arc<Operations>,
        alarms: Alarms,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
        limits: ServiceLimits,
        node_info: NodeInfo,
    ) -> Arc<Self> {
        Arc::new(Self {
            broker,
            control: operations.control().clone(),
            operations,
            alarms,
            tasks,
            draining,
            sessions_max: limits.sessions_max,
            read_memory: limits.read_memory,
            node_info,
            sessions: Arc::default(),
            claims: Arc::default(),
        })
    }

    /// Rejects new requests if the node is shutting down or was removed from its cluster.
    fn ensure_accepting(&self) -> Result<(), ServiceError> {
        if *self.draining.borrow() {
            return Err(ServiceError::stopping());
        }
        self.ensure_member()
    }

    /// Like [`ensure_accepting`](Self::ensure_accepting), but also rejects changes right after a process pause. The
    /// client may have retried on another node during the pause, and its request ID or message IDs may have left the
    /// deduplication window.
    fn ensure_accepting_changes(&self) -> Result<(), ServiceError> {
        self.ensure_accepting()?;
        if self.broker.clock().has_just_resumed() {
            let message = "the node has just resumed from a pause; nothing was done, try again";
            return Err(ServiceError::new(reason::STOPPING, message));
        }
        Ok(())
    }

    /// Fails if the node was removed from its cluster, because its data is stale.
    fn ensure_member(&self) -> Result<(), ServiceError> {
        let removed = self.alarms.removed();
        removed.map_or(Ok(()), |alarm| Err(ServiceError::removed(alarm.reason)))
    }

    /// Looks up an active stream. Catches up with the catalog before it reports that the stream does not exist.
    async fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, ServiceError> {
        match self.broker.stream(namespace, name) {
            Err(StreamError::NotFound { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        let found = self.broker.stream(namespace, name).map_err(ServiceError::from);
        found.map_err(|refusal| self.with_cluster_hint(refusal, namespace_or_default(namespace), name))
    }

    /// Like [`stream`](Self::stream), but finds the stream that accepts `subject`.
    async fn stream_by_subject(&self, namespace: &str, subject: &str) -> Result<Arc<StreamView>, ServiceError> {
        match self.broker.stream_by_subject(namespace, subject) {
            Err(StreamError::NoStreamForSubject { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        Ok(self.broker.stream_by_subject(namespace, subject)?)
    }

    /// Catches up with the catalog if the error may be caused by a stale view, so that the caller can retry. Otherwise
    /// returns the error.
    async fn refresh_view_or_fail(&self, refusal: ServiceError, retries: &mut u32) -> Result<(), ServiceError> {
        let retries_max = match refusal.reason {
            reason::STREAM_CHANGED | reason::STREAM_REMOVED => VIEW_RETRIES_MAX,
            reason if STALE_VIEW_REASONS.contains(&reason) => 1,
            _ => 0,
        };
        if refusal.retry == RetryClass::MayHaveHappened || *retries >= retries_max {
            return Err(refusal);
        }
        *retries += 1;
        Ok(self.control.catch_up().await?)
    }

    /// Returns all nodes that have not been removed.
    fn nodes(&self) -> Vec<v1::ServerNode> {
        let nodes = self.broker.view().nodes().into_iter();
        nodes
            .filter(|node| node.state() != pb::NodeState::Removed)
            .map(|node| v1::ServerNode {
                node_id: node.node_id,
                name: node.name,
                client_address: node.client_address,
                zone: node.zone,
            })
            .collect()
    }

    /// Returns the leader of a shard and its client address, if known.
    fn leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        Some(v1::ShardLeader {
            shard: place.index,
            node_id: node.get(),
            address: self.broker.view().client_address(node)?,
        })
    }

    /// Returns the leader of a shard if it is another node.
    fn other_leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        if node.get() == self.node_info.node_id {
            return None;
        }
        self.leader_of(place)
    }

    /// Returns the client addresses of the other nodes, ordered by how many of these shards they lead.
    fn other_addresses(&self, places: &[ShardPlace]) -> Vec<String> {
        let view = self.broker.view();
        let nodes = view.nodes().into_iter().filter(|node| {
            let present = node.state() != pb::NodeState::Removed && !node.client_address.is_empty();
            present && node.node_id != self.node_info.node_id
        });
        let leaders: Vec<u64> = places
            .iter()
            .filter_map(|place| self.broker.leader_of(place.group))
            .map(NodeId::get)
            .collect();
        let mut nodes: Vec<_> = nodes.collect();
        nodes.sort_by_key(|node| std::cmp::Reverse(leaders.iter().filter(|id| **id == node.node_id).count()));
        nodes.into_iter().map(|node| node.client_address).collect()
    }

    /// Returns the freshness of the replica that serves a read with local consistency.
    fn freshness(&self, access: &ShardAccess) -> Option<v1::Freshness> {
        let (node, fresh) = self.broker.freshness(access)?;
        Some(v1::Freshness {
            shard: access.place.index,
            node_id: node.get(),
            tail: access.positions().tail.get(),
            heard_ago_us: fresh
                .heard
                .map(|ago| u64::try_from(ago.as_micros()).unwrap_or(u64::MAX)),
            unapplied_entries: fresh.unapplied,
            missing_bytes: fresh.lacks_bytes,
        })
    }

    fn open_session(&self, kind: SessionKind) -> Result<SessionPermit, ServiceError> {
        self.ensure_accepting()?;
        let open = metrics::gauge!(API_OPEN_SESSIONS, "kind" => kind.label());
        open.increment(1.0);
        let before = self.sessions.fetch_add(1, Ordering::AcqRel);
        let permit = SessionPermit {
            sessions: self.sessions.clone(),
            open,
        };
        if before >= self.sessions_max {
            return Err(ReadError::Overloaded { max: self.sessions_max }.into());
        }
        Ok(permit)
    }
}
