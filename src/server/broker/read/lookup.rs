//! Resolves start positions, times and subjects to sequences, in a local or remote replica.

use std::sync::Arc;

use super::reader::{damaged, storage};
use crate::base::boxed;
use crate::control::view::View;
use crate::error::ReadError;
use crate::machine::shard::{WILDCARD_SUBJECTS_MAX, last_of_subject_now, matching_subjects, wildcard_filter};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::{DiskReadError, Groups, Positions, ShardHandle};
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::{ShardAccess, ShardSource};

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

/// Queries on a shard's indexes that return sequences or subjects instead of messages.
#[derive(Clone)]
pub struct Lookups {
    pub(super) view: Arc<View>,
    pub(crate) groups: Arc<Groups>,
}

impl From<DiskReadError> for ReadError {
    fn from(error: DiskReadError) -> Self {
        match error {
            DiskReadError::Stalled => replica_unavailable(),
            DiskReadError::Panicked(error) => Self::Storage(error.to_string()),
        }
    }
}

impl Lookups {
    pub(super) fn new(view: Arc<View>, groups: Arc<Groups>) -> Self {
        Self { view, groups }
    }

    /// Fails if the local replica has been removed from this node. Call this after a read, because a read of a removed
    /// replica wrongly finds nothing.
    pub(crate) fn ensure_still_local(&self, shared: &ShardHandle) -> Result<(), ReadError> {
        if self.groups.is_serving(shared.group()) {
            Ok(())
        } else {
            Err(replica_unavailable())
        }
    }

    /// Resolves a start position to a sequence. The shard must be [`ready`](super::Replicas::ready).
    #[boxed]
    pub async fn start_of(
        &self,
        access: &ShardAccess,
        start: Start,
        consistency: Consistency,
    ) -> Result<Sequence, ReadError> {
        let at = access.positions();
        Ok(match start {
            Start::Beginning => at.floor,
            Start::New => at.visible_tail().max(at.floor),
            // After a read barrier the tail is current, so clamp the start to it. A later start would skip future
            // messages. With local consistency, do not clamp: this replica may not have applied the messages that the
            // client read elsewhere.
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
        let state = self.groups.state().clone();
        let shard = shared.shard;
        let found = self
            .groups
            .read_disk(shared.group(), move || state.first_batch_at_time(shard, time))
            .await?
            .map_err(storage)?;
        self.ensure_still_local(shared)?;
        Ok(found.map(|batch| batch.base.max(at.floor)))
    }

    /// Returns the sequence of the newest retained message of a subject or wildcard filter in the local replica.
    pub(crate) async fn last_by_subject_local(
        &self,
        shared: &ShardHandle,
        subject: &str,
    ) -> Result<Option<Sequence>, ReadError> {
        let state = self.groups.state().clone();
        let (of, subject) = ((shared.shard, shared.positions().floor), subject.to_owned());
        let found = self
            .groups
            .read_disk(shared.group(), move || last_matching(&state, of, &subject))
            .await?;
        self.ensure_still_local(shared)?;
        found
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

/// Fails if the shard is closed or removed. After a read barrier, the shard's own state is more current than this
/// node's view of the catalog.
pub(crate) fn ensure_open(at: &Positions) -> Result<(), ReadError> {
    if at.closed || at.removed {
        Err(ReadError::Removed)
    } else {
        Ok(())
    }
}

pub(crate) fn replica_unavailable() -> ReadError {
    ReadError::ReplicaUnavailable
}
