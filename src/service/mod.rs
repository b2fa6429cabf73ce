//! Everything that a node does for its clients, independent of any protocol: admission, validation, finding the leader,
//! and errors. A protocol only translates: its requests into calls of [`Service`], and the answers back.
//!
//! Admission is decided here: shutdown, number of sessions, memory, disk space.

mod acks;
mod begun;
mod brief;
mod buckets;
mod claims;
mod cluster;
mod confirm;
mod consumers;
mod credit;
mod elsewhere;
mod get;
mod input;
mod mirrors;
mod outgoing;
mod publish;
mod publish_session;
mod read;
mod read_session;
mod refusal;
mod remotes;
mod server;
mod streams;
mod subjects;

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

pub use brief::{VALUE_BYTES, brief};
pub use input::Input;
pub use outgoing::Frames;
pub use refusal::Refusal;

/// How long a session may take to send its first frame.
const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

/// How often a call looks up its stream again. Each time the stream must have changed at that very moment.
const LOOKS_MAX: u32 = 3;

/// Returns once the node is shutting down.
pub async fn drained(draining: &mut watch::Receiver<bool>) {
    // The sender lives as long as the node; an error means that the node is gone already.
    let _ = draining.wait_for(|d| *d).await;
}

/// Waits for something that may take long when other nodes do not answer, such as those that have removed this one. `None`: the node is
/// shutting down.
async fn unless_drained<T>(draining: &watch::Receiver<bool>, wait: impl Future<Output = T>) -> Option<T> {
    let mut draining = draining.clone();
    tokio::select! {
        biased;
        done = wait => Some(done),
        () = drained(&mut draining) => None,
    }
}

/// The contents of `GetServerInfo`.
#[derive(Debug, Clone)]
pub struct ServerFacts {
    pub node_name: String,
    pub node_id: u64,
    pub incarnation: u64,
    pub started_us: u64,
}

/// Errors that may disappear with a newer view than this node's. The cursor may belong to a stream that has replaced
/// the one in the view.
const IS_OF_VIEW: [Reason; 5] = [
    reason::HEADER_NOT_ALLOWED,
    reason::SUBJECT_NOT_IN_STREAM,
    reason::MESSAGE_TOO_LARGE,
    reason::BAD_CURSOR,
    reason::STREAM_IS_MIRROR,
];

/// The limits of a node's sessions and answers.
pub struct Bounds {
    pub sessions_max: usize,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
}

/// The service for a node's clients.
pub struct Service {
    pub broker: Arc<Broker>,
    pub control: Arc<Control>,
    pub operations: Arc<Operations>,
    pub alarms: Alarms,
    /// Sessions are tasks of this group; they end when it is drained.
    pub tasks: Tasks,
    /// True once the node is shutting down: clients are asked to leave.
    pub draining: watch::Receiver<bool>,
    pub sessions_max: usize,
    /// Memory for messages that were read for clients and not yet sent.
    pub read_memory: ByteBudget,
    pub facts: ServerFacts,
    sessions: Arc<AtomicUsize>,
    claims: Arc<claims::Claims>,
}

/// The kind of a session.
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

/// A place among the open sessions; released when dropped.
pub struct SessionPlace {
    sessions: Arc<AtomicUsize>,
    open: metrics::Gauge,
}

impl SessionPlace {
    #[cfg(test)]
    fn for_test() -> Self {
        Self {
            sessions: Arc::new(AtomicUsize::new(1)),
            open: metrics::Gauge::noop(),
        }
    }
}

impl Drop for SessionPlace {
    fn drop(&mut self) {
        self.sessions.fetch_sub(1, Ordering::AcqRel);
        self.open.decrement(1.0);
    }
}

/// The frames of a session, with its place: while a client has not received all frames of an ended session, that still
/// counts as open.
pub struct Placed<S> {
    answers: S,
    _place: SessionPlace,
}

impl<S: Stream + Unpin> Stream for Placed<S> {
    type Item = S::Item;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<S::Item>> {
        Pin::new(&mut self.answers).poll_next(cx)
    }
}

impl Service {
    /// See the fields.
    pub fn new(
        broker: Arc<Broker>,
        operations: Arc<Operations>,
        alarms: Alarms,
        tasks: Tasks,
        draining: watch::Receiver<bool>,
        bounds: Bounds,
        facts: ServerFacts,
    ) -> Arc<Self> {
        Arc::new(Self {
            broker,
            control: operations.control().clone(),
            operations,
            alarms,
            tasks,
            draining,
            sessions_max: bounds.sessions_max,
            read_memory: bounds.read_memory,
            facts,
            sessions: Arc::default(),
            claims: Arc::default(),
        })
    }

    /// Refuses new work once the node is shutting down.
    fn accepting(&self) -> Result<(), Refusal> {
        if *self.draining.borrow() {
            return Err(Refusal::stopping());
        }
        self.belongs()
    }

    /// The same for a change. It may have waited here while the process was suspended: its client may have sent it to another node
    /// since, and its request id or message ids may be forgotten.
    fn accepting_changes(&self) -> Result<(), Refusal> {
        self.accepting()?;
        if self.broker.clock().has_just_resumed() {
            let message = "the node has stood still for a while; nothing was done, try again";
            return Err(Refusal::new(reason::STOPPING, message));
        }
        Ok(())
    }

    /// Refuses everything once the node was removed from its cluster: its data is outdated.
    fn belongs(&self) -> Result<(), Refusal> {
        let removed = self.alarms.removed();
        removed.map_or(Ok(()), |alarm| Err(Refusal::removed(alarm.reason)))
    }

    /// A stream that can be used. "Not found" is returned only if this node has the whole catalog.
    async fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, Refusal> {
        match self.broker.stream(namespace, name) {
            Err(StreamError::NotFound { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        let found = self.broker.stream(namespace, name).map_err(Refusal::from);
        found.map_err(|refusal| self.with_whereabouts(refusal, namespace_or_default(namespace), name))
    }

    /// As [`stream`](Self::stream), for the stream that accepts a subject.
    async fn stream_by_subject(&self, namespace: &str, subject: &str) -> Result<Arc<StreamView>, Refusal> {
        match self.broker.stream_by_subject(namespace, subject) {
            Err(StreamError::NoStreamForSubject { .. }) => self.control.catch_up().await?,
            found => return Ok(found?),
        }
        Ok(self.broker.stream_by_subject(namespace, subject)?)
    }

    /// After a refusal by a shard that knows more of its stream than this node's view: catches up, so that the stream
    /// can be looked up again. Any other refusal is returned.
    async fn look_again(&self, refusal: Refusal, looks: &mut u32) -> Result<(), Refusal> {
        let looks_max = match refusal.reason {
            reason::STREAM_CHANGED | reason::STREAM_REMOVED => LOOKS_MAX,
            reason if IS_OF_VIEW.contains(&reason) => 1,
            _ => 0,
        };
        if refusal.retry == RetryClass::MayHaveHappened || *looks >= looks_max {
            return Err(refusal);
        }
        *looks += 1;
        Ok(self.control.catch_up().await?)
    }

    /// Every node that was not removed.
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

    /// The leader of a shard and its client address; `None` if it is not known.
    fn leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        Some(v1::ShardLeader {
            shard: place.index,
            node_id: node.get(),
            address: self.broker.view().client_address(node)?,
        })
    }

    /// The leader of a shard, if it is another node.
    fn other_leader_of(&self, place: &ShardPlace) -> Option<v1::ShardLeader> {
        let node = self.broker.leader_of(place.group)?;
        if node.get() == self.facts.node_id {
            return None;
        }
        self.leader_of(place)
    }

    /// Client addresses of the other nodes, starting with those that lead most of these shards.
    fn other_addresses(&self, places: &[ShardPlace]) -> Vec<String> {
        let view = self.broker.view();
        let nodes = view.nodes().into_iter().filter(|node| {
            let present = node.state() != pb::NodeState::Removed && !node.client_address.is_empty();
            present && node.node_id != self.facts.node_id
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

    /// How recent the data of a shard is, for a local read.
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

    fn open_session(&self, kind: SessionKind) -> Result<SessionPlace, Refusal> {
        self.accepting()?;
        let open = metrics::gauge!(API_OPEN_SESSIONS, "kind" => kind.label());
        open.increment(1.0);
        let before = self.sessions.fetch_add(1, Ordering::AcqRel);
        let place = SessionPlace {
            sessions: self.sessions.clone(),
            open,
        };
        if before >= self.sessions_max {
            return Err(ReadError::Overloaded { max: self.sessions_max }.into());
        }
        Ok(place)
    }
}
