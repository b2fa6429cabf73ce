//! Finds where a search by timestamp must read. A timestamp is the event time, or else the append time.

use prost::Message as _;

use super::lookup::Lookups;
use super::reader::storage;
use crate::error::ReadError;
use crate::machine::shard::{TIME_INDEX_PREFIX, indexed_time};
use crate::model::{Sequence, ShardId, TimeUs};
use crate::raft::ShardHandle;
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::{ShardAccess, ShardSource};

impl Lookups {
    /// Returns a lower bound for the first message from the sequence `from` on whose timestamp is at least `time`, or
    /// `None` if there is no such message.
    ///
    /// Messages that were stored below cluster version 6 are found only if their append time is at least `time` too.
    pub async fn next_by_timestamp(
        &self,
        access: &ShardAccess,
        from: Sequence,
        time: TimeUs,
    ) -> Result<Option<Sequence>, ReadError> {
        let search = pb::TimestampSearch {
            from: from.get(),
            time_us: time.get(),
        };
        match &access.source {
            ShardSource::Local { shared, .. } => self.next_by_timestamp_local(shared, search).await,
            ShardSource::Remote(remote) => {
                let found = remote.look_up(pb::relay_lookup::What::Timestamp(search)).await?;
                Ok(found.map(Sequence::new))
            }
        }
    }

    /// Like [`next_by_timestamp`](Self::next_by_timestamp), but reads the local replica.
    pub(crate) async fn next_by_timestamp_local(
        &self,
        shared: &ShardHandle,
        search: pb::TimestampSearch,
    ) -> Result<Option<Sequence>, ReadError> {
        let (state, shard) = (self.groups.state().clone(), shared.shard);
        let read = move || search_index(&state, shard, search);
        let (indexed_from, indexed) = self.groups.read_disk(shared.group(), read).await??;
        let appended = self.first_at_local(shared, TimeUs::new(search.time_us)).await?;
        let unindexed = appended.map(|first| first.get().max(search.from));
        let found = unindexed.filter(|first| *first < indexed_from).or(indexed);
        Ok(found.map(Sequence::new))
    }
}

/// Returns the first indexed sequence, and the result of the search among the indexed messages.
fn search_index(state: &StateDb, shard: ShardId, search: pb::TimestampSearch) -> Result<(u64, Option<u64>), ReadError> {
    // The record is read first. A range that closes afterwards is then found twice instead of never.
    let (_, record) = state
        .shard_record(shard)
        .map_err(storage)?
        .ok_or(ReadError::ReplicaUnavailable)?;
    let record = pb::ShardRecord::decode(record).map_err(|error| ReadError::Storage(error.to_string()))?;
    let Some(index) = record.time_index else {
        return Ok((u64::MAX, None));
    };
    let is_candidate = |highest_us: u64, end: u64| highest_us >= search.time_us && end > search.from;
    let mut first = is_candidate(index.open_max_us, index.open_upto).then_some(index.open_from);
    let scanned = state.postings(shard, TIME_INDEX_PREFIX, |name, base, last| {
        let end = base.get() + u64::from(last.last().copied().unwrap_or_default()) + 1;
        if indexed_time(name).is_some_and(|highest| is_candidate(highest.get(), end)) {
            first = Some(first.unwrap_or(u64::MAX).min(base.get()));
        }
        true
    });
    scanned.map_err(storage)?;
    Ok((index.from, first.map(|first| first.max(search.from))))
}
