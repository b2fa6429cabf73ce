//! The data plane. Routes requests to shards, proposes publishes to the Raft log, and serves reads and consumers.

mod admin;
pub mod consume;
pub mod error;
pub mod metrics;
pub mod mirror;
pub mod publish;
pub mod read;
mod relay;
mod router;
mod wildcard;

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

use error::{PublishError, ReadError, StreamError};
use metrics::BrokerMetrics;
use publish::ingest::{Ingest, Item};
pub use publish::resume::UsedSequences;
pub use publish::validate::message_bytes_max;
pub use read::remote::RemoteShard;
use relay::Relay;
pub(crate) use router::READ_TIMEOUT;
use router::Router;

/// Time that a leader with a full disk keeps accepting publishes while it waits for a leadership transfer.
const FULL_DISK_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// A resolved shard: its placement, and the replica that this node reads it from.
#[derive(Clone)]
pub struct ShardAccess {
    pub place: ShardPlace,
    pub source: ShardSource,
}

/// The replica that this node reads a shard from.
#[derive(Clone)]
#[expect(clippy::large_enum_variant, reason = "the large one is the common one")]
pub enum ShardSource {
    /// The shard has a local replica, which may be a leader or a follower.
    Local { shared: Arc<ShardHandle>, group: Group },
    /// The shard is read from a replica on another node.
    Remote(Arc<RemoteShard>),
}

impl ShardAccess {
    /// Returns the latest positions known to this node.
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
    dispatchers: consume::Dispatchers,
    /// Shards whose local replica has corrupt data.
    damaged: Mutex<HashSet<ShardId>>,
    /// Groups with a lagging local replica, and the log index that it must apply before it serves reads again.
    lagging: Mutex<HashMap<GroupId, LogIndex>>,
}

impl Broker {
    /// Starts the broker.
    ///
    /// `publish_memory` limits the memory that batches hold from their arrival until their ack. With `peers`, the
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
            dispatchers: consume::Dispatchers::default(),
            damaged: Mutex::default(),
            lagging: Mutex::default(),
        });
        if let Some(peers) = peers {
            peers.serve_calls(Relay::METHODS, Relay::new(&broker));
        }
        broker
    }

    /// Starts the task that expires messages. `catch_up` brings the [view](Self::view) up to date with the catalog and
    /// returns whether it succeeded.
    pub fn start_expiry<F>(&self, catch_up: impl Fn() -> F + Send + 'static)
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let Some(broker) = self.this.upgrade() else { return };
        let expiry = admin::expiry::run(broker, catch_up, self.tasks.token());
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

    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }

    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the memory budget for in-flight publishes.
    pub fn publish_memory(&self) -> &ByteBudget {
        &self.publish_memory
    }

    pub fn metrics(&self) -> &BrokerMetrics {
        &self.metrics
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

    /// Returns the group that owns a shard and the replica to read it from, or `None` if no replica is available.
    fn source(&self, shard: ShardId, owner: GroupId) -> Option<(GroupId, ShardSource)> {
        let mut owner = owner;
        let shared = self.groups.directory().get(shard);
        // Right after a shard move, the local replica may be ahead of the view or behind it.
        if let Some(shared) = shared.as_ref().filter(|shared| shared.came_from(owner)) {
            owner = shared.group();
        }
        let here = shared.zip(self.groups.serving(owner));
        let source = match here.filter(|_| !self.is_read_elsewhere(shard, owner)) {
            Some((shared, group)) => ShardSource::Local { shared, group },
            None => ShardSource::Remote(self.router.peers.is_some().then(|| self.remote(shard, owner))?),
        };
        Some((owner, source))
    }

    /// Resolves a shard again, for a reader whose replica was removed from this node.
    fn current_source(&self, shard: ShardId) -> Option<ShardSource> {
        Some(self.source(shard, self.view.owner_of(shard)?)?.1)
    }

    /// Returns the handle for reading a shard from another node. Its positions are polled until the last handle is
    /// dropped.
    fn remote(&self, shard: ShardId, group: GroupId) -> Arc<RemoteShard> {
        let mut remotes = self.remotes.lock();
        let known = remotes.get(&shard).and_then(Weak::upgrade);
        if let Some(remote) = known {
            return remote;
        }
        remotes.retain(|_, remote| remote.strong_count() > 0);
        let remote = RemoteShard::new(shard, group, self.router.clone());
        remotes.insert(shard, Arc::downgrade(&remote));
        let follow = read::remote::follow(Arc::downgrade(&remote), self.router.clone(), self.tasks.token());
        self.tasks.spawn(format!("follow {shard}"), follow);
        remote
    }

    /// Returns the ID of this node.
    pub fn node(&self) -> NodeId {
        self.store.identity().node_id
    }

    /// Returns the last known leader of a group.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        if self.is_standalone() {
            return Some(self.node());
        }
        self.router.leader_of(group)
    }

    /// Returns `true` if this node has no peers, in which case every replica is local and is the leader.
    pub fn is_standalone(&self) -> bool {
        self.router.peers.is_none()
    }

    fn router(&self) -> &Router {
        &self.router
    }

    /// Rejects publishes if the disk is almost full or local data is corrupt.
    ///
    /// Disk space matters only on the leader: a forwarded publish is not stored here, and the leader runs its own
    /// check. A node with corrupt data still accepts publishes for groups that have other replicas, because it is
    /// rebuilt from them.
    pub fn admit(&self, group: GroupId) -> Result<(), PublishError> {
        let space = self.store.space();
        if space.low && (self.is_standalone() || self.leads_on_full_disk(group, &space)) {
            let refusal = PublishError::DiskLow {
                free: space.free,
                needed: space.needed,
            };
            // Raise the alarm first, so that a client that receives this error also sees the alarm.
            self.alarms.raise(AlarmKind::DiskLow, refusal.to_string());
            return Err(refusal);
        }
        if let Some(damage) = self.store.first_damage()
            && self.router.others(group).is_empty()
        {
            return Err(PublishError::Damaged(damage.what));
        }
        if let Some(poison) = self.store.poisoned().borrow().as_ref() {
            // This node is about to stop. If there are other replicas, the client can retry on another node.
            return Err(match self.router.others(group).is_empty() {
                true => PublishError::Damaged(poison.to_string()),
                false => PublishError::Stopping,
            });
        }
        Ok(())
    }

    /// Returns `true` if this node leads `group` and must reject publishes for lack of disk space. While a leadership
    /// transfer is still possible, the leader keeps accepting publishes and uses the reserved space.
    fn leads_on_full_disk(&self, group: GroupId, space: &Space) -> bool {
        let leads = self.groups.get(group).is_some_and(|group| group.leads());
        let has_reserve = space.free > self.store.options().min_free_bytes / 2;
        let awaits_transfer =
            has_reserve && space.low_for < FULL_DISK_TRANSFER_TIMEOUT && !self.router.others(group).is_empty();
        leads && !awaits_transfer
    }

    /// Submits a validated batch to its shard. The outcome is always sent to the item's reply channel.
    pub fn submit(&self, access: &ShardAccess, item: Item) {
        self.ingest(access).submit(item);
    }

    /// Returns the publish queue of a shard, whether its leader is local or remote.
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
                // Dropping a mailbox stops its worker. Keep local shards: this node may lead a shard that is not in its
                // view yet.
                if ingests.len().is_power_of_two() {
                    let is_here = |shard| self.groups.directory().get(shard).is_some();
                    ingests.retain(|shard, _| self.view.owner_of(*shard).is_some() || is_here(*shard));
                }
                ingests.insert(shard, ingest.clone());
                ingest
            }
        }
    }

    /// Records corruption found by a read, so that health checks report it, and returns the error for the client.
    ///
    /// If another node has a replica, the error becomes retryable and later reads go to that node.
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
                "the local replica is damaged, so further reads go to another node: {what}"
            )),
            false => ReadError::Damaged(what),
        }
    }

    /// Returns `true` if the local replica of a shard is corrupt and another node can serve its reads.
    fn is_read_elsewhere(&self, shard: ShardId, owner: GroupId) -> bool {
        // Called for each access, so the common case must be cheap.
        self.groups.damage_found() > 0 && self.damaged.lock().contains(&shard) && !self.router.others(owner).is_empty()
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
