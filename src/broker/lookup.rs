//! Single reads: by sequence, last by subject, first at a time; and where a reader starts.

use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use prost::Message;

use super::error::{ReadError, StreamError};
use super::reader::{ShardReader, damaged, storage};
use super::route::{READ_PAUSE, READ_TIMEOUT};
use super::{Broker, ShardAccess, ShardSource};
use crate::control::view::StreamView;
use crate::machine::shard::{WILDCARD_SUBJECTS_MAX, last_of_subject_now, matching_subjects, wildcard_filter};
use crate::model::subject::{FilterSet, validate_subject};
use crate::model::{GroupId, LogIndex, NodeId, Sequence, ShardId, TimeUs};
use crate::raft::{BarrierError, Freshness, Group, Positions, ShardHandle};
use crate::storage::StateDb;
use crate::wire::internal as pb;

/// Groups through which a shard may move during one barrier.
const HOPS: usize = 4;
/// How long a read waits for a local replica that lacks messages acknowledged before it. Then it goes to another node,
/// until the replica has caught up.
const BEHIND: Duration = Duration::from_millis(300);
/// Shards whose leaders are queried at a time.
const TOGETHER: usize = 64;

/// How recent the result of a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Includes everything acknowledged before the read began.
    Linearizable,
    /// Whatever a replica has applied.
    Local,
}

/// Where a reader starts, per shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Start {
    Beginning,
    New,
    Sequence(Sequence),
    Time(TimeUs),
    Last(u64),
}

/// After this much silence a replica may lack what others have.
const OLD: Duration = Duration::from_secs(5);
/// The same for one on another node, which tells how it is every 10 s.
const OLD_THERE: Duration = Duration::from_secs(20);

/// Why a local replica cannot serve a read.
enum Unfit {
    /// It is behind, or gone: another node can serve it.
    Here,
    /// No other node can, either.
    Failed(ReadError),
}

impl From<ReadError> for Unfit {
    fn from(e: ReadError) -> Self {
        Unfit::Failed(e)
    }
}

impl Broker {
    /// Reads of this shard after this call include every message acknowledged before it. Fails if the stream was
    /// removed before: another one may have its name. [`ReadError::Left`]: the shard must be [looked up](Self::ready)
    /// again.
    pub async fn barrier(&self, access: &ShardAccess) -> Result<(), ReadError> {
        match &access.source {
            ShardSource::There(remote) => remote.barrier().await,
            ShardSource::Here { shared, group } => match self.barrier_here(shared, group).await {
                Ok(()) => Ok(()),
                Err(Unfit::Here) => Err(ReadError::Left),
                Err(Unfit::Failed(e)) => Err(e),
            },
        }
    }

    /// As [`barrier`](Self::barrier), for many shards.
    pub async fn barriers(&self, accesses: &[ShardAccess]) -> Result<(), ReadError> {
        for some in accesses.chunks(TOGETHER) {
            try_join_all(some.iter().map(|access| self.barrier(access))).await?;
        }
        Ok(())
    }

    /// A replica that does not lead gets the leader's read index and waits until it has applied that much. There is no
    /// wait for one that is far behind, receives a snapshot, or has ended.
    async fn barrier_here(&self, shared: &ShardHandle, replica: &Group) -> Result<(), Unfit> {
        let mut group = self.as_it_runs(replica);
        for _ in 0..HOPS {
            self.barrier_of(shared, &group).await?;
            // If the shard has moved on, according to what the former group or the local replica has applied, the next
            // group decides.
            let Some(next) = shared.went_on_from(group.id) else {
                return Ok(still_open(&shared.positions())?);
            };
            group = self.groups().get(next).ok_or(Unfit::Here)?;
        }
        Err(ReadError::Unreachable("the shard goes from group to group".into()).into())
    }

    /// A replica that was looked up earlier may have ended and been restarted since.
    fn as_it_runs(&self, replica: &Group) -> Group {
        self.groups().get(replica.id).unwrap_or_else(|| replica.clone())
    }

    async fn barrier_of(&self, shared: &ShardHandle, replica: &Group) -> Result<(), Unfit> {
        let (group, begun) = (replica.id, Instant::now());
        if self.groups().serving(group).is_none() {
            return Err(Unfit::Here);
        }
        while self.is_alone() || replica.leads() {
            match replica.read_barrier().await {
                Ok(()) => return Ok(()),
                // Another replica leads by now.
                Err(BarrierError::NotLeader { .. }) if !self.is_alone() => break,
                Err(BarrierError::Stopped { .. }) if !self.is_alone() => return Err(Unfit::Here),
                // The leader may get answers again in a moment, or another one be elected. A read at another node waits
                // as long.
                Err(BarrierError::NoQuorum { .. }) if !self.is_alone() && begun.elapsed() < READ_TIMEOUT => {
                    tokio::time::sleep(READ_PAUSE).await;
                }
                Err(error) => return Err(ReadError::Barrier(self.router().unconfirmed(group, &error)).into()),
            }
        }
        if self.is_behind(group) {
            return Err(Unfit::Here);
        }
        let read = self.router().read_index(group, shared.shard).await?;
        let index = LogIndex::new(read.applied);
        if replica.wait_applied(index, BEHIND).await {
            return Ok(());
        }
        self.behind.lock().insert(group, index);
        Err(Unfit::Here)
    }

    /// Whether the leader counts the local replica as behind, or it was found to be and has not yet applied what it
    /// lacked then. Called for each batch that is read.
    pub(super) fn is_behind(&self, group: GroupId) -> bool {
        if self.groups().is(group, Group::is_behind) {
            return true;
        }
        let mut behind = self.behind.lock();
        let Some(lacked) = behind.get(&group) else {
            return false;
        };
        let is_behind = self
            .groups()
            .is(group, |replica| replica.status().last_applied < Some(*lacked));
        if !is_behind {
            behind.remove(&group);
        }
        is_behind
    }

    /// Prepares a shard for a read: after a barrier, or at the replica's present state. Returns how to read it from
    /// here: on another node if the local replica is behind, or has left since the lookup.
    pub async fn ready(&self, access: &ShardAccess, consistency: Consistency) -> Result<ShardAccess, ReadError> {
        let now = self.source_now(access.place.shard);
        let source = now.unwrap_or_else(|| access.source.clone());
        Ok(ShardAccess {
            place: access.place,
            source: self.ready_at(source, consistency).await?,
        })
    }

    /// As [`ready`](Self::ready), for many shards.
    pub async fn all_ready(&self, accesses: &mut [ShardAccess], consistency: Consistency) -> Result<(), ReadError> {
        for some in accesses.chunks_mut(TOGETHER) {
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
            (source @ ShardSource::Here { .. }, Consistency::Local) => return Ok(source),
            (ShardSource::There(remote), Consistency::Local) => {
                remote.look().await?;
                return Ok(ShardSource::There(remote));
            }
            (ShardSource::Here { shared, group }, Consistency::Linearizable) => {
                match self.barrier_here(&shared, &group).await {
                    Ok(()) => return Ok(ShardSource::Here { shared, group }),
                    Err(Unfit::Failed(e)) => return Err(e),
                    Err(Unfit::Here) if self.is_alone() => return Err(ReadError::Left),
                    Err(Unfit::Here) => self.remote(shared.shard, group.id),
                }
            }
            (ShardSource::There(remote), Consistency::Linearizable) => remote,
        };
        remote.barrier().await?;
        Ok(ShardSource::There(remote))
    }

    /// The node whose replica of the shard is read, and how recent that replica is.
    pub fn freshness(&self, access: &ShardAccess) -> Option<(NodeId, Freshness)> {
        match &access.source {
            ShardSource::Here { group, .. } => Some((self.node(), self.as_it_runs(group).freshness())),
            ShardSource::There(remote) => remote.freshness(),
        }
    }

    /// Whether the replica that is read may have old positions: it has not heard from its leader for a while or, as the leader, from a
    /// quorum.
    pub fn may_be_old(&self, access: &ShardAccess) -> bool {
        let max = match &access.source {
            ShardSource::Here { group, .. } => OLD.max(group.heartbeat() * 4),
            ShardSource::There(_) => OLD_THERE,
        };
        let heard = self.freshness(access).and_then(|(_, freshness)| freshness.heard);
        heard.is_some_and(|ago| ago >= max)
    }

    /// A reader of one shard.
    pub fn reader(&self, access: &ShardAccess, next: Sequence, filters: Option<FilterSet>) -> ShardReader {
        ShardReader::new(self, access.source.clone(), next, filters)
    }

    /// "Not found" in the local replica counts only while the replica is still here.
    pub(super) fn still_here(&self, shared: &ShardHandle) -> Result<(), ReadError> {
        match self.groups().holds(shared.group()) {
            true => Ok(()),
            false => Err(left()),
        }
    }

    /// The first sequence of a start position, in a shard that is [`ready`](Self::ready).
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
            // A replica may not have applied yet what was read elsewhere. Nothing exists beyond what was acknowledged,
            // and the next messages must not be skipped.
            Start::Sequence(sequence) => match consistency {
                Consistency::Linearizable => sequence.clamp(Sequence::FIRST, at.tail),
                Consistency::Local => sequence.max(Sequence::FIRST),
            },
            Start::Last(n) => self.last(access, n).await?,
            Start::Time(time) => self.first_at(access, time).await?.unwrap_or(at.tail),
        })
    }

    /// The first retained sequence whose batch was appended at or after `time`.
    pub(super) async fn first_at(&self, access: &ShardAccess, time: TimeUs) -> Result<Option<Sequence>, ReadError> {
        match &access.source {
            ShardSource::Here { shared, .. } => self.first_at_here(shared, time).await,
            ShardSource::There(remote) => {
                let found = remote.look_up(pb::relay_lookup::What::FirstAtUs(time.get())).await?;
                Ok(found.map(Sequence::new))
            }
        }
    }

    /// As [`first_at`](Self::first_at), in the local replica.
    pub(super) async fn first_at_here(
        &self,
        shared: &ShardHandle,
        time: TimeUs,
    ) -> Result<Option<Sequence>, ReadError> {
        let at = shared.positions();
        if at.last_time < Some(time) || at.floor == at.tail {
            self.still_here(shared)?;
            return Ok(None);
        }
        let state = self.groups().state().clone();
        let shard = shared.shard;
        let found = tokio::task::spawn_blocking(move || state.first_batch_at_time(shard, time))
            .await
            .map_err(|e| ReadError::Storage(e.to_string()))?
            .map_err(storage)?;
        self.still_here(shared)?;
        Ok(found.map(|batch| batch.base.max(at.floor)))
    }

    /// The shard that holds the messages of a subject, or of all subjects that match a wildcard filter.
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

    /// The sequence of the newest retained message of a subject or a wildcard filter, in the local replica.
    pub(super) async fn last_by_subject_here(
        &self,
        shared: &ShardHandle,
        subject: &str,
    ) -> Result<Option<Sequence>, ReadError> {
        let state = self.groups().state().clone();
        let (of, subject) = ((shared.shard, shared.positions().floor), subject.to_owned());
        let found = tokio::task::spawn_blocking(move || last_matching(&state, of, &subject));
        let found = found.await.map_err(|e| ReadError::Storage(e.to_string()))?;
        self.still_here(shared)?;
        found
    }

    /// The last sequence that a producer's epoch has used, as far as the local replica has applied. For nodes of
    /// cluster version 1, which request it this way; see [`producer_sequences`](Self::producer_sequences).
    pub(super) fn producer_here(
        &self,
        shared: &ShardHandle,
        producer: u64,
        epoch: u64,
    ) -> Result<Option<u64>, ReadError> {
        let records = self.groups().state().producers(shared.shard).map_err(storage)?;
        self.still_here(shared)?;
        let Some((_, raw)) = records.into_iter().find(|(id, _)| *id == producer) else {
            return Ok(None);
        };
        let record = pb::ProducerRecord::decode(raw).map_err(damaged)?;
        Ok((record.epoch == epoch).then_some(record.sequence))
    }

    /// The shards a request names, or all.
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

/// The newest retained message of a subject, or of any subject that matches a wildcard filter.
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

/// The shard's state after a barrier decides, whatever this node's view of its stream is.
pub(super) fn still_open(at: &Positions) -> Result<(), ReadError> {
    match at.closed || at.removed {
        true => Err(ReadError::Removed),
        false => Ok(()),
    }
}

pub(super) fn left() -> ReadError {
    ReadError::Left
}
