//! Selects the replica that serves a read, and runs read barriers on it.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use parking_lot::Mutex;

use super::lookup::{Consistency, Lookups, ensure_open};
use super::reader::ShardReader;
use super::remote::{RemoteShard, follow as follow_positions};
use crate::base::alarms::{AlarmKind, Alarms};
use crate::base::boxed;
use crate::base::tasks::Tasks;
use crate::control::view::{StreamView, View};
use crate::error::{ReadError, StreamError};
use crate::model::subject::FilterSet;
use crate::model::{GroupId, LogIndex, NodeId, Sequence, ShardId};
use crate::raft::{BarrierError, Freshness, Group, Groups, ShardHandle};
use crate::router::{READ_RETRY_DELAY, READ_TIMEOUT, Router};
use crate::tier::Frames;
use crate::{ShardAccess, ShardSource};

/// Maximum number of shard moves that one read barrier follows.
const BARRIER_HOPS_MAX: usize = 4;
/// Time that a read waits for the local replica to reach the read index. After that, reads go to another node until the
/// replica has caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of concurrent read barriers per request.
const CONCURRENT_BARRIERS_MAX: usize = 64;

/// A local replica is considered stale after this long without contact with its leader or, if it is the leader, with a
/// quorum.
const LOCAL_STALENESS_LIMIT: Duration = Duration::from_secs(5);
/// The staleness limit for a remote replica. It is higher, because a remote replica reports its state only every 10 s.
const REMOTE_STALENESS_LIMIT: Duration = Duration::from_secs(20);

/// The reason that the local replica cannot serve a read.
enum LocalReadError {
    /// The replica is lagging or was removed. Another node can serve the read.
    TryRemote,
    /// The read would fail on any node.
    Failed(ReadError),
}

impl From<ReadError> for LocalReadError {
    fn from(e: ReadError) -> Self {
        LocalReadError::Failed(e)
    }
}

/// Decides which replica this node reads each shard from. It prefers the local replica unless that is corrupt or lagging.
pub struct Replicas {
    pub(super) this: Weak<Self>,
    node: NodeId,
    pub(super) view: Arc<View>,
    pub(super) groups: Arc<Groups>,
    router: Arc<Router>,
    alarms: Alarms,
    tasks: Tasks,
    pub(crate) frames: Arc<Frames>,
    /// Shards that readers on this node read from another node.
    remotes: Mutex<HashMap<ShardId, Weak<RemoteShard>>>,
    /// Shards whose local replica has corrupt data.
    damaged: Mutex<HashSet<ShardId>>,
    /// Groups with a lagging local replica, and the log index that it must apply before it serves reads again.
    lagging: Mutex<HashMap<GroupId, LogIndex>>,
}

impl Replicas {
    pub(crate) fn new(node: NodeId, router: Arc<Router>, alarms: Alarms, tasks: Tasks) -> Arc<Self> {
        Arc::new_cyclic(|this| Self {
            this: this.clone(),
            frames: Frames::new(router.view.clone(), tasks.clone()),
            node,
            view: router.view.clone(),
            groups: router.groups.clone(),
            router,
            alarms,
            tasks,
            remotes: Mutex::default(),
            damaged: Mutex::default(),
            lagging: Mutex::default(),
        })
    }

    pub(crate) fn lookups(&self) -> Lookups {
        Lookups::new(self.view.clone(), self.groups.clone())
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

    /// Resolves the shards listed in `named`, or all shards if it is empty.
    pub fn shards_of(&self, stream: &StreamView, named: &[u32]) -> Result<Vec<ShardAccess>, StreamError> {
        let mut indexes: Vec<u32> = if named.is_empty() {
            stream.shards.iter().map(|s| s.index).collect()
        } else {
            named.to_vec()
        };
        indexes.sort_unstable();
        indexes.dedup();
        indexes.into_iter().map(|index| self.shard(stream, index)).collect()
    }

    /// Returns the group that owns a shard and the replica to read it from, or `None` if no replica is available.
    fn source(&self, shard: ShardId, mut owner: GroupId) -> Option<(GroupId, ShardSource)> {
        let shared = self.groups.directory().get(shard);
        // Right after a shard move, the local replica and this node's view of the catalog may disagree about the owning
        // group. Either may be ahead.
        if let Some(shared) = shared.as_ref().filter(|shared| shared.came_from(owner)) {
            owner = shared.group();
        }
        let source = match shared.zip(self.groups.serving(owner)) {
            Some((shared, group)) if !self.is_read_elsewhere(shard, owner) => ShardSource::Local { shared, group },
            Some(_) | None if self.router.is_standalone() => return None,
            Some(_) | None => ShardSource::Remote(self.remote(shard, owner)),
        };
        Some((owner, source))
    }

    /// Resolves a shard again, for a reader whose replica was removed from this node.
    pub(super) fn current_source(&self, shard: ShardId) -> Option<ShardSource> {
        Some(self.source(shard, self.view.owner_of(shard)?)?.1)
    }

    /// Returns the handle for reading a shard from another node. That node is polled for changes until the last handle
    /// is dropped.
    fn remote(&self, shard: ShardId, group: GroupId) -> Arc<RemoteShard> {
        let mut remotes = self.remotes.lock();
        let known = remotes.get(&shard).and_then(Weak::upgrade);
        if let Some(remote) = known {
            return remote;
        }
        remotes.retain(|_, remote| remote.strong_count() > 0);
        let remote = RemoteShard::new(shard, group, self.router.clone());
        remotes.insert(shard, Arc::downgrade(&remote));
        let follow = follow_positions(Arc::downgrade(&remote), self.router.clone(), self.tasks.token());
        self.tasks.spawn(format!("follow {shard}"), follow);
        remote
    }

    /// Returns the local replica of a shard if it is the leader and the shard is not moving.
    pub fn local_leader(&self, shard: ShardId) -> Option<(Group, Arc<ShardHandle>)> {
        let shared = self.groups.directory().get(shard)?;
        let group = self.groups.get(shared.group()).filter(Group::is_leader)?;
        shared.target().is_none().then_some((group, shared))
    }

    /// Runs a read barrier: later reads of this shard include every message acknowledged before the call.
    ///
    /// Fails if the stream has been removed, because a new stream may have taken its name. On
    /// [`ReadError::ReplicaUnavailable`], resolve the shard again with [`ready`](Self::ready).
    #[boxed]
    pub async fn barrier(&self, access: &ShardAccess) -> Result<(), ReadError> {
        match &access.source {
            ShardSource::Remote(remote) => remote.barrier().await,
            ShardSource::Local { shared, group } => match self.barrier_local(shared, group).await {
                Ok(()) => Ok(()),
                Err(LocalReadError::TryRemote) => Err(ReadError::ReplicaUnavailable),
                Err(LocalReadError::Failed(e)) => Err(e),
            },
        }
    }

    /// Runs a [`barrier`](Self::barrier) on several shards concurrently.
    pub async fn barriers(&self, accesses: &[ShardAccess]) -> Result<(), ReadError> {
        for some in accesses.chunks(CONCURRENT_BARRIERS_MAX) {
            try_join_all(some.iter().map(|access| self.barrier(access))).await?;
        }
        Ok(())
    }

    /// Runs a read barrier on the local replica. A follower fetches the leader's read index and waits until it has
    /// applied that index. Fails without waiting if the replica is far behind, is installing a snapshot, or has
    /// stopped.
    async fn barrier_local(&self, shared: &ShardHandle, replica: &Group) -> Result<(), LocalReadError> {
        let mut group = self.current_instance(replica);
        for _ in 0..BARRIER_HOPS_MAX {
            self.barrier_of(shared, &group).await?;
            // If the shard has moved out of this group, repeat the barrier in the group that it moved to.
            let Some(next) = shared.moved_to(group.id) else {
                return Ok(ensure_open(&shared.positions())?);
            };
            group = self.groups.get(next).ok_or(LocalReadError::TryRemote)?;
        }
        Err(ReadError::Unreachable("the shard keeps moving between groups".into()).into())
    }

    /// Returns the running instance of `replica`. The replica may have been restarted since the caller obtained its
    /// handle.
    fn current_instance(&self, replica: &Group) -> Group {
        self.groups.get(replica.id).unwrap_or_else(|| replica.clone())
    }

    async fn barrier_of(&self, shared: &ShardHandle, replica: &Group) -> Result<(), LocalReadError> {
        let (group, started) = (replica.id, Instant::now());
        if self.groups.serving(group).is_none() {
            return Err(LocalReadError::TryRemote);
        }
        while self.router.is_standalone() || replica.is_leader() {
            match replica.read_barrier().await {
                Ok(()) => return Ok(()),
                // Leadership has moved to another replica.
                Err(BarrierError::NotLeader { .. }) if !self.router.is_standalone() => break,
                Err(BarrierError::Stopped { .. }) if !self.router.is_standalone() => {
                    return Err(LocalReadError::TryRemote);
                }
                // The quorum may recover, or another leader may be elected. Wait as long as a remote read would.
                Err(BarrierError::NoQuorum { .. })
                    if !self.router.is_standalone()
                        && started.elapsed() < READ_TIMEOUT
                        && !self.router.is_hopeless(group, started) =>
                {
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
                Err(error) => {
                    return Err(ReadError::Barrier(self.router.describe_barrier_error(group, &error)).into());
                }
            }
        }
        if self.is_lagging(group) {
            return Err(LocalReadError::TryRemote);
        }
        let read = self.router.read_index(group, shared.shard).await?;
        let index = LogIndex::new(read.applied);
        if replica.wait_applied(index, CATCH_UP_TIMEOUT).await {
            return Ok(());
        }
        self.lagging.lock().insert(group, index);
        Err(LocalReadError::TryRemote)
    }

    /// Returns `true` if the leader reports the local replica as lagging, or if the replica has not yet reached a read
    /// index that it missed earlier. Called for each batch that is read.
    pub(super) fn is_lagging(&self, group: GroupId) -> bool {
        if self.groups.check(group, Group::is_behind) {
            return true;
        }
        let mut lagging = self.lagging.lock();
        let Some(missed_index) = lagging.get(&group) else {
            return false;
        };
        let is_behind = self
            .groups
            .check(group, |replica| replica.status().last_applied < Some(*missed_index));
        if !is_behind {
            lagging.remove(&group);
        }
        is_behind
    }

    /// Prepares a shard for a read at the given consistency, and returns the replica to read. Selects a remote replica
    /// if the local one is lagging or has been removed since the lookup.
    #[boxed]
    pub async fn ready(&self, access: &ShardAccess, consistency: Consistency) -> Result<ShardAccess, ReadError> {
        let now = self.current_source(access.place.shard);
        let source = now.unwrap_or_else(|| access.source.clone());
        Ok(ShardAccess {
            place: access.place,
            source: self.ready_at(source, consistency).await?,
        })
    }

    /// Runs [`ready`](Self::ready) on several shards concurrently.
    pub async fn all_ready(&self, accesses: &mut [ShardAccess], consistency: Consistency) -> Result<(), ReadError> {
        for some in accesses.chunks_mut(CONCURRENT_BARRIERS_MAX) {
            let ready = try_join_all(some.iter().map(|access| self.ready(access, consistency))).await?;
            for (access, ready) in some.iter_mut().zip(ready) {
                *access = ready;
            }
        }
        Ok(())
    }

    pub(super) async fn ready_at(
        &self,
        source: ShardSource,
        consistency: Consistency,
    ) -> Result<ShardSource, ReadError> {
        let remote = match (source, consistency) {
            (source @ ShardSource::Local { .. }, Consistency::Local) => return Ok(source),
            (ShardSource::Remote(remote), Consistency::Local) => {
                remote.refresh().await?;
                return Ok(ShardSource::Remote(remote));
            }
            (ShardSource::Local { shared, group }, Consistency::Linearizable) => {
                match self.barrier_local(&shared, &group).await {
                    Ok(()) => return Ok(ShardSource::Local { shared, group }),
                    Err(LocalReadError::Failed(e)) => return Err(e),
                    Err(LocalReadError::TryRemote) if self.router.is_standalone() => {
                        return Err(ReadError::ReplicaUnavailable);
                    }
                    Err(LocalReadError::TryRemote) => self.remote(shared.shard, group.id),
                }
            }
            (ShardSource::Remote(remote), Consistency::Linearizable) => remote,
        };
        remote.barrier().await?;
        Ok(ShardSource::Remote(remote))
    }

    /// Returns the node whose replica is read, and the freshness of that replica.
    pub fn freshness(&self, access: &ShardAccess) -> Option<(NodeId, Freshness)> {
        match &access.source {
            ShardSource::Local { group, .. } => Some((self.node, self.current_instance(group).freshness())),
            ShardSource::Remote(remote) => remote.freshness(),
        }
    }

    /// Returns `true` if the replica may be stale: a follower without recent contact to its leader, or a leader without
    /// recent contact to a quorum.
    pub fn may_be_stale(&self, access: &ShardAccess) -> bool {
        let max = match &access.source {
            ShardSource::Local { group, .. } => LOCAL_STALENESS_LIMIT.max(group.heartbeat_interval() * 4),
            ShardSource::Remote(_) => REMOTE_STALENESS_LIMIT,
        };
        let heard = self.freshness(access).and_then(|(_, freshness)| freshness.last_contact);
        heard.is_some_and(|ago| ago >= max)
    }

    /// Creates a reader for one shard.
    pub fn reader(&self, access: &ShardAccess, next: Sequence, filters: Option<FilterSet>) -> ShardReader {
        ShardReader::new(self, access.source.clone(), next, filters)
    }

    /// Records corruption found by a read, so that health checks report it, and returns the error for the client.
    ///
    /// If another node has a replica, the error becomes retryable and later reads go to that node.
    pub fn record_damage(&self, shard: ShardId, e: ReadError) -> ReadError {
        let ReadError::Damaged(what) = e else {
            return e;
        };
        tracing::error!(%shard, what, "stored data is damaged");
        // A damaged batch is tracked by the store until it is repaired, and does not affect the node.
        if self.groups.damage_found() > 0 {
            self.alarms.raise(AlarmKind::Damaged, what.clone());
            self.damaged.lock().insert(shard);
        }
        let owner = self.view.owner_of(shard);
        if owner.is_some_and(|owner| self.is_read_elsewhere(shard, owner)) {
            ReadError::Unreachable(format!(
                "the local replica is damaged, so further reads go to another node: {what}"
            ))
        } else {
            ReadError::Damaged(what)
        }
    }

    /// Returns `true` if the local replica of a shard is corrupt and another node can serve its reads.
    fn is_read_elsewhere(&self, shard: ShardId, owner: GroupId) -> bool {
        // Called for each access, so the common case must be cheap.
        let is_damaged = self.groups.state().has_damaged_batch(shard)
            || (self.groups.damage_found() > 0 && self.damaged.lock().contains(&shard));
        is_damaged && !self.router.other_nodes(owner).is_empty()
    }

    /// Returns a source that reads each batch from any replica that can, or `None` if there is no other replica.
    pub(super) fn any_replica(&self, shard: ShardId) -> Option<ShardSource> {
        let owner = self.view.owner_of(shard)?;
        (!self.router.other_nodes(owner).is_empty()).then(|| ShardSource::Remote(self.remote(shard, owner)))
    }
}
