//! The data plane. Routes requests to shards, proposes publishes to the Raft log, and serves reads and consumers.

// Computing the layout of deeply nested futures exceeds the default limit.
#![recursion_limit = "256"]

mod admin;
pub mod consume;
pub mod error;
pub mod export;
pub mod metrics;
pub mod mirror;
pub mod publish;
pub mod read;
mod relay;
pub mod restore;
mod router;
#[cfg(any(test, feature = "test-util"))]
pub mod testing;
pub mod tier;
mod wildcard;

use mainstem_control as control;
use mainstem_core::{base, machine, wire};
use mainstem_protocol::model;
use mainstem_raft as raft;
use mainstem_storage as storage;

use std::sync::Arc;

use crate::base::alarms::Alarms;
use crate::base::budget::ByteBudget;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::control::view::{ShardPlace, StreamView, View};
use crate::machine::shard::wildcard_filter;
use crate::model::subject::validate_subject;
use crate::model::{GroupId, NodeId};
use crate::raft::transport::Peers;
use crate::raft::{Group, Groups, Positions, ShardHandle};
use crate::storage::Store;
use crate::wire::v1;

use self::error::{PublishError, ReadError, StreamError};
use self::metrics::BrokerMetrics;
use self::relay::Relay;
use self::router::Router;

pub use self::admin::purge::Purger;
pub use self::consume::Consumers;
pub use self::mirror::Mirroring;
pub use self::publish::Publishes;
pub use self::publish::resume::UsedSequences;
pub use self::publish::validate::message_bytes_max;
pub use self::read::Replicas;
pub use self::read::get::PointReads;
pub use self::read::lookup::{Consistency, Lookups};
pub use self::read::remote::RemoteShard;
pub use self::router::READ_TIMEOUT;

/// A resolved shard: the Raft group that stores it, and the replica that this node reads it from.
#[derive(Clone)]
pub struct ShardAccess {
    pub place: ShardPlace,
    pub source: ShardSource,
}

/// The replica that this node reads a shard from.
#[derive(Clone)]
pub enum ShardSource {
    /// The shard has a local replica, which may be a leader or a follower.
    Local { shared: Arc<ShardHandle>, group: Group },
    /// The shard is read from a replica on another node.
    Remote(Arc<RemoteShard>),
}

impl ShardAccess {
    /// Returns the shard's first retained sequence, tail and counters, as last known to this node.
    pub fn positions(&self) -> Positions {
        match &self.source {
            ShardSource::Local { shared, .. } => shared.positions(),
            ShardSource::Remote(remote) => remote.positions(),
        }
    }

    /// Returns the local replica, if the shard is read locally.
    pub fn replica(&self) -> Option<&Group> {
        match &self.source {
            ShardSource::Local { group, .. } => Some(group),
            ShardSource::Remote(_) => None,
        }
    }
}

/// Entry point to the data plane. There is one broker per node.
///
/// The broker resolves stream names and shards. Its components, such as [`Publishes`] and [`Replicas`], do the work.
pub struct Broker {
    node: NodeId,
    view: Arc<View>,
    groups: Arc<Groups>,
    clock: Clock,
    tasks: Tasks,
    metrics: Arc<BrokerMetrics>,
    router: Arc<Router>,
    publishes: Publishes,
    replicas: Arc<Replicas>,
    lookups: Lookups,
    point_reads: PointReads,
    exports: Arc<export::Exports>,
    consumers: Arc<Consumers>,
    mirroring: Mirroring,
    purger: Arc<Purger>,
}

impl Broker {
    /// Starts the broker.
    ///
    /// `publish_memory` limits the memory that batches hold from their arrival until their ack. If `peers` is set, the
    /// broker forwards requests for shards on other nodes, and serves the requests that other nodes forward to it.
    #[allow(clippy::too_many_arguments)] // The node passes each of its components once.
    pub fn start(
        view: Arc<View>,
        groups: Arc<Groups>,
        store: Arc<Store>,
        clock: Clock,
        alarms: Alarms,
        tasks: Tasks,
        publish_memory: ByteBudget,
        peers: Option<Peers>,
    ) -> Arc<Self> {
        let node = store.identity().node_id;
        let metrics = Arc::<BrokerMetrics>::default();
        let router = Arc::new(Router::new(groups.clone(), view.clone(), peers.clone()));
        let replicas = Replicas::new(node, router.clone(), alarms.clone(), tasks.clone());
        let rounds = Arc::new(publish::rounds::Rounds::new(
            &router, &replicas, &clock, &metrics, &tasks,
        ));
        let broker = Arc::new(Self {
            publishes: Publishes {
                router: router.clone(),
                replicas: replicas.clone(),
                store,
                alarms,
                memory: publish_memory,
                ingests: publish::ingest::Ingests::start(rounds.clone()),
                rounds,
            },
            lookups: replicas.lookups(),
            point_reads: PointReads::new(replicas.clone()),
            exports: export::Exports::new(node, router.clone(), replicas.clone(), tasks.clone()),
            consumers: Consumers::new(
                router.clone(),
                replicas.clone(),
                clock.clone(),
                tasks.clone(),
                metrics.clone(),
            ),
            mirroring: Mirroring::new(router.clone(), replicas.clone()),
            purger: Arc::new(Purger { router: router.clone() }),
            node,
            view,
            groups,
            clock,
            tasks,
            metrics,
            router,
            replicas,
        });
        if let Some(peers) = peers {
            peers.serve_calls(Relay::METHODS, Relay::new(&broker));
        }
        broker
    }

    /// Starts the task that expires messages. `catch_up` brings the [view](Self::view) up to date with the catalog and
    /// returns whether it succeeded.
    pub fn start_expiry<F>(self: &Arc<Self>, catch_up: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let expiry = admin::expiry::run(self.clone(), catch_up, self.tasks.token());
        self.tasks.spawn_vital("expiry", expiry);
    }

    /// Returns this node's view of the catalog.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// Returns the Raft groups that have a replica on this node.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the memory budget for in-flight publishes.
    pub fn publish_memory(&self) -> &ByteBudget {
        &self.publishes.memory
    }

    pub fn metrics(&self) -> &BrokerMetrics {
        &self.metrics
    }

    pub fn publishes(&self) -> &Publishes {
        &self.publishes
    }

    pub fn replicas(&self) -> &Replicas {
        &self.replicas
    }

    pub fn lookups(&self) -> &Lookups {
        &self.lookups
    }

    pub fn point_reads(&self) -> &PointReads {
        &self.point_reads
    }

    pub fn exports(&self) -> &Arc<export::Exports> {
        &self.exports
    }

    pub fn consumers(&self) -> &Consumers {
        &self.consumers
    }

    pub fn mirroring(&self) -> &Mirroring {
        &self.mirroring
    }

    pub fn purger(&self) -> &Purger {
        &self.purger
    }

    /// Looks up an active stream by name.
    pub fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, StreamError> {
        let namespace = namespace_or_default(namespace);
        let stream = self.view.stream(namespace, name).ok_or_else(|| StreamError::NotFound {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })?;
        require_active(stream)
    }

    /// Looks up the active stream that accepts `subject`.
    pub fn stream_by_subject(&self, namespace: &str, subject: &str) -> Result<Arc<StreamView>, StreamError> {
        let namespace = namespace_or_default(namespace);
        let stream =
            self.view
                .stream_by_subject(namespace, subject)
                .ok_or_else(|| StreamError::NoStreamForSubject {
                    namespace: namespace.to_owned(),
                    subject: subject.to_owned(),
                })?;
        require_active(stream)
    }

    /// Resolves the shard of `stream` at `index`.
    pub fn shard(&self, stream: &StreamView, index: u32) -> Result<ShardAccess, StreamError> {
        self.replicas.shard(stream, index)
    }

    /// Resolves the shards listed in `named`, or all shards if it is empty.
    pub fn shards_of(&self, stream: &StreamView, named: &[u32]) -> Result<Vec<ShardAccess>, StreamError> {
        self.replicas.shards_of(stream, named)
    }

    /// Returns the shard that stores a subject, or all subjects that match a wildcard filter.
    pub fn shard_of_subject(&self, stream: &StreamView, subject: &str) -> Result<ShardAccess, ReadError> {
        if let Some(filter) = wildcard_filter(subject) {
            let index = wildcard::shard_of_filter(stream, &filter);
            let index = index.map_err(|error| ReadError::BadRequest(error.to_string()))?;
            return Ok(self.shard(stream, index)?);
        }
        validate_subject(subject).map_err(|e| ReadError::BadRequest(e.to_string()))?;
        if !stream.keeps_subject_together() {
            return Err(ReadError::BadRequest(format!(
                "stream {:?} is partitioned by key or by its producers, so a subject has no single last message; read by sequence or with a filter",
                stream.spec.name
            )));
        }
        let slot = stream
            .partitioning
            .slot(subject, None)
            .map_err(|e| ReadError::BadRequest(e.to_string()))?;
        Ok(self.shard(stream, stream.map.shard(slot))?)
    }

    /// Checks that this shard has the data to evaluate the conditions of a conditional publish. The subjects in the
    /// conditions may contain wildcards.
    pub fn check_expectation(
        &self,
        stream: &StreamView,
        shard: u32,
        expect: &v1::Expectation,
    ) -> Result<(), PublishError> {
        wildcard::check_expectation(stream, shard, expect)
    }

    /// Returns `true` if this node has no peers.
    pub fn is_standalone(&self) -> bool {
        self.router.is_standalone()
    }

    /// Returns the ID of this node.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns whether this node reaches no quorum of a group.
    pub fn is_without_quorum(&self, group: GroupId) -> bool {
        self.router.without_quorum(group).is_some()
    }

    /// Returns the last known leader of a group.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        if self.is_standalone() {
            return Some(self.node());
        }
        self.router.leader_of(group)
    }
}

/// Maps the empty namespace to `"default"`.
pub fn namespace_or_default(namespace: &str) -> &str {
    if namespace.is_empty() { "default" } else { namespace }
}

fn require_active(stream: Arc<StreamView>) -> Result<Arc<StreamView>, StreamError> {
    match stream.state {
        v1::StreamState::Active => Ok(stream),
        v1::StreamState::Creating => Err(StreamError::Creating {
            name: stream.spec.name.clone(),
        }),
        v1::StreamState::Removed | v1::StreamState::Unspecified => Err(StreamError::NotFound {
            namespace: stream.spec.namespace.clone(),
            name: stream.spec.name.clone(),
        }),
    }
}
