//! The data plane: brings requests to the shard that serves them, publishes into the log, and reads from it.

pub mod buckets;
pub mod consumers;
pub mod copy;
pub mod counting;
pub mod counts;
pub mod error;
mod expiry;
pub mod get;
mod hop;
pub mod ingest;
pub mod instructions;
mod last;
pub mod lookup;
mod purge;
pub mod reader;
mod relay;
mod relay_codec;
mod remote;
pub mod renaming;
mod replacing;
mod resume;
mod route;
mod schedules;
pub mod subjects;
pub mod validate;
mod wildcard;
mod worker;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use crate::base::alarms::{AlarmKind, Alarms};
use crate::base::budget::ByteBudget;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::control::view::{ShardPlace, StreamView, View};
use crate::model::{GroupId, LogIndex, NodeId, ShardId};
use crate::raft::transport::Peers;
use crate::raft::{Group, Groups, Positions, ShardHandle};
use crate::storage::{Space, Store};
use crate::wire::v1;

use counts::BrokerMetrics;
use error::{PublishError, ReadError, StreamError};
use ingest::{Ingest, Item};
use relay::Relay;
pub use remote::RemoteShard;
pub use resume::UsedSequences;
pub(crate) use route::READ_TIMEOUT;
use route::Router;
pub use validate::message_bytes_max;

/// How long another node may take to become leader of what a node with a full disk has led.
const HAND_OVER: Duration = Duration::from_secs(10);

/// A shard that was looked up: where it is, and how it is read from this node.
#[derive(Clone)]
pub struct ShardAccess {
    pub place: ShardPlace,
    pub source: ShardSource,
}

/// How a shard is read from this node.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "the large one is the common one")]
pub enum ShardSource {
    /// It has a local replica, which may or may not lead.
    Here { shared: Arc<ShardHandle>, group: Group },
    /// Its replicas are on other nodes.
    There(Arc<RemoteShard>),
}

impl ShardAccess {
    /// As far as this node knows.
    pub fn positions(&self) -> Positions {
        match &self.source {
            ShardSource::Here { shared, .. } => shared.positions(),
            ShardSource::There(remote) => remote.positions(),
        }
    }

    /// The local replica, if there is one.
    pub fn replica(&self) -> Option<&Group> {
        match &self.source {
            ShardSource::Here { group, .. } => Some(group),
            ShardSource::There(_) => None,
        }
    }
}

/// The parts of the data plane.
pub struct Broker {
    this: Weak<Broker>,
    view: Arc<View>,
    groups: Arc<Groups>,
    store: Arc<Store>,
    clock: Clock,
    alarms: Alarms,
    tasks: Tasks,
    publish_memory: ByteBudget,
    metrics: Arc<BrokerMetrics>,
    router: Arc<Router>,
    ingests: Mutex<HashMap<ShardId, Ingest>>,
    /// Shards without a local replica that have readers on this node.
    remotes: Mutex<HashMap<ShardId, Weak<RemoteShard>>>,
    dispatchers: consumers::Dispatchers,
    /// Shards whose local replica has damaged data.
    damaged: Mutex<HashSet<ShardId>>,
    /// Groups whose local replica was found to be behind, and what it must apply before it is read again.
    behind: Mutex<HashMap<GroupId, LogIndex>>,
}

impl Broker {
    /// `publish_memory` limits the memory of batches between their arrival and their ack. With `peers`, this node also
    /// serves shards that are led or replicated on other nodes, and the other nodes shards of this one.
    #[allow(clippy::too_many_arguments)] // The parts of a node, each named once, by its composition.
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
        let broker = Arc::new_cyclic(|this| Self {
            this: this.clone(),
            router: Arc::new(Router::new(groups.clone(), view.clone(), peers.clone())),
            view,
            groups,
            store,
            clock,
            alarms,
            tasks,
            publish_memory,
            metrics: Arc::default(),
            ingests: Mutex::default(),
            remotes: Mutex::default(),
            dispatchers: consumers::Dispatchers::default(),
            damaged: Mutex::default(),
            behind: Mutex::default(),
        });
        if let Some(peers) = peers {
            peers.serve_calls(Relay::METHODS, Relay::new(&broker));
        }
        broker
    }

    /// Lets messages expire. `catch_up` brings the [view](Self::view) up to date, and says whether it did.
    pub fn start_expiry<F>(&self, catch_up: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let Some(broker) = self.this.upgrade() else { return };
        let expiry = expiry::run(broker, catch_up, self.tasks.token());
        self.tasks.spawn_vital("expiry", expiry);
    }

    /// The cluster's streams.
    pub fn view(&self) -> &Arc<View> {
        &self.view
    }

    /// The replicas on this node.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.groups
    }

    /// The node's storage.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    /// The node's clock.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Memory for publishes.
    pub fn publish_memory(&self) -> &ByteBudget {
        &self.publish_memory
    }

    /// The metrics of the data plane.
    pub fn metrics(&self) -> &BrokerMetrics {
        &self.metrics
    }

    /// A stream that can be used.
    pub fn stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, StreamError> {
        let namespace = namespace_or_default(namespace);
        let stream = self.view.stream(namespace, name).ok_or_else(|| StreamError::NotFound {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        })?;
        usable(stream)
    }

    /// The stream that accepts a subject.
    pub fn stream_by_subject(&self, namespace: &str, subject: &str) -> Result<Arc<StreamView>, StreamError> {
        let namespace = namespace_or_default(namespace);
        let stream =
            self.view
                .stream_by_subject(namespace, subject)
                .ok_or_else(|| StreamError::NoStreamForSubject {
                    namespace: namespace.to_owned(),
                    subject: subject.to_owned(),
                })?;
        usable(stream)
    }

    /// One shard of a stream.
    pub fn shard(&self, stream: &StreamView, index: u32) -> Result<ShardAccess, StreamError> {
        let mut place = *stream
            .shards
            .get(index as usize)
            .ok_or_else(|| StreamError::NoSuchShard {
                name: stream.spec.name.clone(),
                shard: index,
                shards: u32::try_from(stream.shards.len()).unwrap_or(u32::MAX),
            })?;
        let found = self.source(place.shard, place.group);
        let (group, source) = found.ok_or_else(|| StreamError::NotLeader {
            name: stream.spec.name.clone(),
            shard: index,
            leader: None,
        })?;
        place.group = group;
        Ok(ShardAccess { place, source })
    }

    /// How a shard is read from this node, and the group that has it. `None` if it cannot be.
    fn source(&self, shard: ShardId, owner: GroupId) -> Option<(GroupId, ShardSource)> {
        let mut owner = owner;
        let shared = self.groups.directory().get(shard);
        // For a shard that was just adopted, the local replica may be ahead of the view, or behind it.
        if let Some(shared) = shared.as_ref().filter(|shared| shared.came_from(owner)) {
            owner = shared.group();
        }
        let here = shared.zip(self.groups.serving(owner));
        let source = match here.filter(|_| !self.is_read_elsewhere(shard, owner)) {
            Some((shared, group)) => ShardSource::Here { shared, group },
            None => ShardSource::There(self.router.peers.is_some().then(|| self.remote(shard, owner))?),
        };
        Some((owner, source))
    }

    /// How a shard is read from this node now; for a reader whose replica has left the node.
    fn source_now(&self, shard: ShardId) -> Option<ShardSource> {
        Some(self.source(shard, self.view.owner_of(shard)?)?.1)
    }

    /// A shard without a local replica; its positions are followed while anything refers to it.
    fn remote(&self, shard: ShardId, group: GroupId) -> Arc<RemoteShard> {
        let mut remotes = self.remotes.lock();
        let known = remotes.get(&shard).and_then(Weak::upgrade);
        if let Some(remote) = known {
            return remote;
        }
        remotes.retain(|_, remote| remote.strong_count() > 0);
        let remote = RemoteShard::new(shard, group, self.router.clone());
        remotes.insert(shard, Arc::downgrade(&remote));
        let follow = remote::follow(Arc::downgrade(&remote), self.router.clone(), self.tasks.token());
        self.tasks.spawn(format!("follow {shard}"), follow);
        remote
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.store.identity().node_id
    }

    /// The node that leads a group, as far as this node knows.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        if self.is_alone() {
            return Some(self.node());
        }
        self.router.leader_of(group)
    }

    /// Whether there are no other nodes, so that every replica is here, and leads.
    pub fn is_alone(&self) -> bool {
        self.router.peers.is_none()
    }

    fn router(&self) -> &Router {
        &self.router
    }

    /// Refuses publishes when the disk is almost full or data is damaged. The disk matters where the shard is led: a
    /// forwarded publish is not stored here, and the leader's node decides about it. A node with damaged data still
    /// accepts publishes for groups with replicas elsewhere: it is rebuilt from them.
    pub fn admit(&self, group: GroupId) -> Result<(), PublishError> {
        let space = self.store.space();
        if space.low && (self.is_alone() || self.leads_on_full_disk(group, &space)) {
            let refusal = PublishError::DiskLow {
                free: space.free,
                needed: space.needed,
            };
            // A client that gets this error must find the alarm already on.
            self.alarms.raise(AlarmKind::DiskLow, refusal.to_string());
            return Err(refusal);
        }
        if let Some(damage) = self.store.first_damage()
            && self.router.others(group).is_empty()
        {
            return Err(PublishError::Damaged(damage.what));
        }
        if let Some(poison) = self.store.poisoned().borrow().as_ref() {
            // This node will stop, and other nodes accept its publishes as well.
            return Err(match self.router.others(group).is_empty() {
                true => PublishError::Damaged(poison.to_string()),
                false => PublishError::Stopping,
            });
        }
        Ok(())
    }

    /// Whether this node leads a group and has been out of space for a while. It should then hand over to another node,
    /// if there is one; until then it continues, using the reserved space.
    fn leads_on_full_disk(&self, group: GroupId, space: &Space) -> bool {
        let leads = self.groups.get(group).is_some_and(|group| group.leads());
        let has_some = space.free > self.store.options().min_free_bytes / 2;
        let hands_over = has_some && space.low_for < HAND_OVER && !self.router.others(group).is_empty();
        leads && !hands_over
    }

    /// Hands a validated batch to its shard. The outcome always comes through the item's reply channel.
    pub fn submit(&self, access: &ShardAccess, item: Item) {
        self.ingest(access).submit(item);
    }

    /// The mailbox of a shard, wherever the shard is led.
    pub fn ingest(&self, access: &ShardAccess) -> Ingest {
        self.ingest_of(access.place.shard, access.place.group)
    }

    fn ingest_of(&self, shard: ShardId, group: GroupId) -> Ingest {
        let mut ingests = self.ingests.lock();
        match ingests.get(&shard) {
            Some(ingest) if !ingest.is_closed() => ingest.clone(),
            Some(_) | None => {
                let (ingest, task) = Ingest::new(
                    shard,
                    group,
                    self.router.clone(),
                    self.clock.clone(),
                    self.metrics.clone(),
                    self.tasks.token(),
                );
                self.tasks.spawn(format!("ingest {shard}"), task);
                // A worker ends with its mailbox. This node may lead a shard that its view does not show yet.
                if ingests.len().is_power_of_two() {
                    let is_here = |shard| self.groups.directory().get(shard).is_some();
                    ingests.retain(|shard, _| self.view.owner_of(*shard).is_some() || is_here(*shard));
                }
                ingests.insert(shard, ingest.clone());
                ingest
            }
        }
    }

    /// Records damage that a read has found, so that health reports it. Returns the error; if another node has the
    /// shard, as a temporary one: the shard is read there from then on.
    pub fn record_damage(&self, shard: ShardId, e: ReadError) -> ReadError {
        let ReadError::Damaged(what) = e else {
            return e;
        };
        tracing::error!(%shard, what, "stored data is damaged");
        self.alarms.raise(AlarmKind::Damaged, what.clone());
        self.damaged.lock().insert(shard);
        let owner = self.view.owner_of(shard);
        match owner.is_some_and(|owner| self.is_read_elsewhere(shard, owner)) {
            true => ReadError::Unreachable(format!(
                "its replica here is damaged, and is read on another node: {what}"
            )),
            false => ReadError::Damaged(what),
        }
    }

    /// Whether a shard with a local replica is still read on another node, because the local one is damaged.
    fn is_read_elsewhere(&self, shard: ShardId, owner: GroupId) -> bool {
        // Called for each access, so the common case must be cheap.
        self.groups.damage_found() > 0 && self.damaged.lock().contains(&shard) && !self.router.others(owner).is_empty()
    }
}

/// An empty namespace means "default".
pub fn namespace_or_default(namespace: &str) -> &str {
    if namespace.is_empty() { "default" } else { namespace }
}

fn usable(stream: Arc<StreamView>) -> Result<Arc<StreamView>, StreamError> {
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
