//! Prepares shards for reads: runs the read barrier, selects a replica, and resolves start positions and subjects.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use prost::Message;

use super::reader::{ShardReader, damaged, storage};
use crate::broker::error::{ReadError, StreamError};
use crate::broker::router::{READ_RETRY_DELAY, READ_TIMEOUT};
use crate::broker::{Broker, ShardAccess, ShardSource};
use crate::control::view::StreamView;
use crate::machine::shard::{WILDCARD_SUBJECTS_MAX, last_of_subject_now, matching_subjects, wildcard_filter};
use crate::model::subject::{FilterSet, validate_subject};
use crate::model::{GroupId, LogIndex, NodeId, Sequence, ShardId, TimeUs};
use crate::raft::{BarrierError, Freshness, Group, Positions, ShardHandle};
use crate::storage::StateDb;
use crate::wire::internal as pb;

/// Maximum number of shard moves that one read barrier follows.
const BARRIER_HOPS_MAX: usize = 4;
/// Time that a read waits for the local replica to reach the read index. After that, reads go to another node until the
/// replica has caught up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(300);
/// Maximum number of concurrent read barriers per request.
const CONCURRENT_BARRIERS_MAX: usize = 64;

/// Consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// The read includes every message acknowledged before it started.
    Linearizable,
    /// The read returns the state of one replica, which may be stale.
    Local,
}

/// Start position of a reader in each shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Beginning,
    New,
    Sequence(Sequence),
    Time(TimeUs),
    Last(u64),
}

/// A local replica is considered stale after this long without contact to its leader or quorum.
const LOCAL_STALENESS_LIMIT: Duration = Duration::from_secs(5);
/// The staleness limit for a remote replica, which reports its state only every 10 s.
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

impl Broker {
    /// Runs a read barrier: later reads of this shard include every message acknowledged before the call.
    ///
    /// Fails if the stream has been removed, because a new stream may have taken its name. On
    /// [`ReadError::ReplicaUnavailable`], resolve the shard again with [`ready`](Self::ready).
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
            // If the former group or the local replica shows that the shard has moved, repeat the barrier in the next
            // group.
            let Some(next) = shared.moved_to(group.id) else {
                return Ok(ensure_open(&shared.positions())?);
            };
            group = self.groups().get(next).ok_or(LocalReadError::TryRemote)?;
        }
        Err(ReadError::Unreachable("the shard keeps moving between groups".into()).into())
    }

    /// Returns the running instance of `replica`, which may have been restarted since it was looked up.
    fn current_instance(&self, replica: &Group) -> Group {
        self.groups().get(replica.id).unwrap_or_else(|| replica.clone())
    }

    async fn barrier_of(&self, shared: &ShardHandle, replica: &Group) -> Result<(), LocalReadError> {
        let (group, started) = (replica.id, Instant::now());
        if self.groups().serving(group).is_none() {
            return Err(LocalReadError::TryRemote);
        }
        while self.is_standalone() || replica.is_leader() {
            match replica.read_barrier().await {
                Ok(()) => return Ok(()),
                // Leadership has moved to another replica.
                Err(BarrierError::NotLeader { .. }) if !self.is_standalone() => break,
                Err(BarrierError::Stopped { .. }) if !self.is_standalone() => return Err(LocalReadError::TryRemote),
                // The quorum may recover, or another leader may be elected. Wait as long as a remote read would.
                Err(BarrierError::NoQuorum { .. }) if !self.is_standalone() && started.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(READ_RETRY_DELAY).await;
                }
                Err(error) => {
                    return Err(ReadError::Barrier(self.router().describe_barrier_error(group, &error)).into());
                }
            }
        }
        if self.is_lagging(group) {
            return Err(LocalReadError::TryRemote);
        }
        let read = self.router().read_index(group, shared.shard).await?;
        let index = LogIndex::new(read.applied);
        if replica.wait_applied(index, CATCH_UP_TIMEOUT).await {
            return Ok(());
        }
        self.lagging.lock().insert(group, index);
        Err(LocalReadError::TryRemote)
    }

    /// Returns `true` if the leader reports the local replica as lagging, or if the replica has not yet reached a read
    /// index that it missed earlier. Called for each batch that is read.
    pub(crate) fn is_lagging(&self, group: GroupId) -> bool {
        if self.groups().is(group, Group::is_behind) {
            return true;
        }
        let mut behind = self.lagging.lock();
        let Some(missed_index) = behind.get(&group) else {
            return false;
        };
        let is_behind = self
            .groups()
            .is(group, |replica| replica.status().last_applied < Some(*missed_index));
        if !is_behind {
            behind.remove(&group);
        }
        is_behind
    }

    /// Prepares a shard for a read at the given consistency, and returns the replica to read. Selects a remote replica
    /// if the local one is lagging or has been removed since the lookup.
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

    pub(crate) async fn ready_at(
        &self,
        source: ShardSource,
        consistency: Consistency,
    ) -> Result<ShardSource, ReadError> {
        let remote = match (source, consistency) {
            (source @ ShardSource::Local { .. }, Consistency::Local) => return Ok(source),
            (ShardSource::Remote(remote), Consistency::Local) => {
                remote.look().await?;
                return Ok(ShardSource::Remote(remote));
            }
            (ShardSource::Local { shared, group }, Consistency::Linearizable) => {
                match self.barrier_local(&shared, &group).await {
                    Ok(()) => return Ok(ShardSource::Local { shared, group }),
                    Err(LocalReadError::Failed(e)) => return Err(e),
                    Err(LocalReadError::TryRemote) if self.is_standalone() => {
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
            ShardSource::Local { group, .. } => Some((self.node(), self.current_instance(group).freshness())),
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
        let heard = self.freshness(access).and_then(|(_, freshness)| freshness.heard);
        heard.is_some_and(|ago| ago >= max)
    }

    /// Creates a reader for one shard.
    pub fn reader(&self, access: &ShardAccess, next: Sequence, filters: Option<FilterSet>) -> ShardReader {
        ShardReader::new(self, access.source.clone(), next, filters)
    }

    /// Fails if the local replica has been removed. Call this after a read: "not found" is only valid if the replica
    /// still exists.
    pub(crate) fn ensure_still_local(&self, shared: &ShardHandle) -> Result<(), ReadError> {
        match self.groups().holds(shared.group()) {
            true => Ok(()),
            false => Err(replica_unavailable()),
        }
    }

    /// Resolves a start position to a sequence. The shard must be [`ready`](Self::ready).
    pub async fn start_of(
        &self,
        access: &ShardAccess,
        start: Start,
        consistency: Consistency,
    ) -> Result<Sequence, ReadError> {
        let at = access.positions();
        Ok(match start {
            Start::Beginning => at.floor,
            Start::New => at.tail,
            // After a barrier, nothing exists beyond the tail, so clamp to avoid skipping future messages. Without a
            // barrier, this replica may not have applied what the client read elsewhere.
            Start::Sequence(sequence) => match consistency {
                Consistency::Linearizable => sequence.clamp(Sequence::FIRST, at.tail),
                Consistency::Local => sequence.max(Sequence::FIRST),
            },
            Start::Last(n) => self.last(access, n).await?,
            Start::Time(time) => self.first_at(access, time).await?.unwrap_or(at.tail),
        })
    }

    /// Returns the first retained sequence whose batch was appended at or after `time`.
    pub(crate) async fn first_at(&self, access: &ShardAccess, time: TimeUs) -> Result<Option<Sequence>, ReadError> {
        match &access.source {
            ShardSource::Local { shared, .. } => self.first_at_local(shared, time).await,
            ShardSource::Remote(remote) => {
                let found = remote.look_up(pb::relay_lookup::What::FirstAtUs(time.get())).await?;
                Ok(found.map(Sequence::new))
            }
        }
    }

    /// Like [`first_at`](Self::first_at), but reads the local replica.
    pub(crate) async fn first_at_local(
        &self,
        shared: &ShardHandle,
        time: TimeUs,
    ) -> Result<Option<Sequence>, ReadError> {
        let at = shared.positions();
        if at.last_time < Some(time) || at.floor == at.tail {
            self.ensure_still_local(shared)?;
            return Ok(None);
        }
        let state = self.groups().state().clone();
        let shard = shared.shard;
        let found = tokio::task::spawn_blocking(move || state.first_batch_at_time(shard, time))
            .await
            .map_err(|e| ReadError::Storage(e.to_string()))?
            .map_err(storage)?;
        self.ensure_still_local(shared)?;
        Ok(found.map(|batch| batch.base.max(at.floor)))
    }

    /// Returns the shard that stores a subject, or all subjects that match a wildcard filter.
    pub fn shard_of_subject(&self, stream: &StreamView, subject: &str) -> Result<ShardAccess, ReadError> {
        if let Some(filter) = wildcard_filter(subject) {
            let index = self.shard_of_filter(stream, &filter).map_err(ReadError::BadRequest)?;
            return Ok(self.shard(stream, index)?);
        }
        validate_subject(subject).map_err(|e| ReadError::BadRequest(e.to_string()))?;
        if !stream.partitioning.keeps_subject_together() {
            return Err(ReadError::BadRequest(format!(
                "stream {:?} is partitioned by key, so a subject has no single last message; read by sequence or with a filter",
                stream.spec.name
            )));
        }
        let slot = stream
            .partitioning
            .slot(subject, None)
            .map_err(|e| ReadError::BadRequest(e.to_string()))?;
        Ok(self.shard(stream, stream.map.shard(slot))?)
    }

    /// Returns the sequence of the newest retained message of a subject or wildcard filter in the local replica.
    pub(crate) async fn last_by_subject_local(
        &self,
        shared: &ShardHandle,
        subject: &str,
    ) -> Result<Option<Sequence>, ReadError> {
        let state = self.groups().state().clone();
        let (of, subject) = ((shared.shard, shared.positions().floor), subject.to_owned());
        let found = tokio::task::spawn_blocking(move || last_matching(&state, of, &subject));
        let found = found.await.map_err(|e| ReadError::Storage(e.to_string()))?;
        self.ensure_still_local(shared)?;
        found
    }

    /// Returns the last sequence of a producer epoch that the local replica has applied. Only nodes of cluster version
    /// 1 request this; later versions use [`producer_sequences`](Self::producer_sequences).
    pub(crate) fn producer_sequence_local(
        &self,
        shared: &ShardHandle,
        producer: u64,
        epoch: u64,
    ) -> Result<Option<u64>, ReadError> {
        let records = self.groups().state().producers(shared.shard).map_err(storage)?;
        self.ensure_still_local(shared)?;
        let Some((_, raw)) = records.into_iter().find(|(id, _)| *id == producer) else {
            return Ok(None);
        };
        let record = pb::ProducerRecord::decode(raw).map_err(damaged)?;
        Ok((record.epoch == epoch).then_some(record.sequence))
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
}

/// Returns the newest retained message of a subject, or of any subject that matches a wildcard filter.
fn last_matching(state: &StateDb, place: (ShardId, Sequence), subject: &str) -> Result<Option<Sequence>, ReadError> {
    let Some(filter) = wildcard_filter(subject) else {
        return last_of_subject_now(state, place, subject).map_err(damaged);
    };
    let mut budget = WILDCARD_SUBJECTS_MAX;
    let subjects = matching_subjects(state, place, &filter, &mut budget).map_err(damaged)?;
    let mut last = None;
    for subject in subjects.ok_or(ReadError::FilterTooBroad)? {
        last = last.max(last_of_subject_now(state, place, &subject).map_err(damaged)?);
    }
    Ok(last)
}

/// Fails if the shard is closed or removed. After a barrier, the shard's state takes precedence over this node's view
/// of the catalog.
pub(crate) fn ensure_open(at: &Positions) -> Result<(), ReadError> {
    match at.closed || at.removed {
        true => Err(ReadError::Removed),
        false => Ok(()),
    }
}

pub(crate) fn replica_unavailable() -> ReadError {
    ReadError::ReplicaUnavailable
}
