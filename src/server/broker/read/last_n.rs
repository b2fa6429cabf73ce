//! Finds the sequence at which the last N messages of a shard start. Deleted messages do not count, so the search scans
//! backwards from the tail. Messages that wait for the standby do not count either, because a failover can discard them.

use std::time::{Duration, Instant};

use super::lookup::Lookups;
use super::reader::damaged;
use crate::error::ReadError;
use crate::machine::Epochs;
use crate::machine::port::{ShardView, ViewError};
use crate::model::{Sequence, ShardId};
use crate::raft::{Positions, ShardHandle};
use crate::storage::StateDb;
use crate::wire::internal as pb;
use crate::{ShardAccess, ShardSource};

/// Time limit for the backward scan. The part of the shard that the scan does not reach is assumed to have no deleted
/// messages.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);

impl Lookups {
    /// Returns the sequence of the `n`th message from the end, or the first retained sequence if the shard has fewer
    /// messages.
    pub(crate) async fn last(&self, access: &ShardAccess, n: u64) -> Result<Sequence, ReadError> {
        let at = access.positions();
        if let Some(known) = start_from_positions(&at, n) {
            return Ok(known);
        }
        let found = match &access.source {
            ShardSource::Local { shared, .. } => self.last_local(shared, n).await?,
            ShardSource::Remote(remote) => {
                let found = remote.look_up(pb::relay_lookup::What::Last(n)).await?;
                found.map_or(at.floor, Sequence::new)
            }
        };
        Ok(found.max(at.floor))
    }

    /// Returns the sequence after the last message, or the visible tail if the shard is empty.
    pub async fn end_of_messages(&self, access: &ShardAccess) -> Result<Sequence, ReadError> {
        let tail = access.positions().visible_tail();
        Ok(self.last(access, 1).await?.plus(1).min(tail))
    }

    /// Like [`last`](Self::last), but reads the local replica.
    pub(crate) async fn last_local(&self, shared: &ShardHandle, n: u64) -> Result<Sequence, ReadError> {
        let at = shared.positions();
        if let Some(known) = start_from_positions(&at, n) {
            return Ok(known);
        }
        let (state, shard, (epochs, _)) = (self.groups.state().clone(), shared.shard, shared.epochs());
        let found = self
            .groups
            .read_disk(shared.group(), move || {
                scan_backwards(&state, shard, &epochs, at.visible_tail(), n, SCAN_TIMEOUT)
            })
            .await?
            .map_err(damaged)?;
        self.ensure_still_local(shared)?;
        Ok(found.max(at.floor))
    }
}

/// Returns the sequence at which the last `n` messages start, if it can be computed without a scan. That is the case if
/// `n` covers all messages or no message was deleted.
fn start_from_positions(at: &Positions, n: u64) -> Option<Sequence> {
    // The last message is located exactly, even if it is the only one.
    if n.max(1) > at.messages || (n == at.messages && n > 1) {
        return Some(at.floor);
    }
    let is_dense = at.messages == at.tail.since(at.floor);
    is_dense.then(|| Sequence::new(at.visible_tail().get().saturating_sub(n)).max(at.floor))
}

/// Scans backwards from `tail` until it has passed `n` messages or the timeout expires.
fn scan_backwards(
    state: &StateDb,
    shard: ShardId,
    epochs: &Epochs,
    tail: Sequence,
    n: u64,
    timeout: Duration,
) -> Result<Sequence, ViewError> {
    let started = Instant::now();
    let (mut at, mut left) = (tail, n);
    while left > 0 {
        at = epochs.before_gaps(at);
        if started.elapsed() >= timeout {
            return Ok(Sequence::new(at.get().saturating_sub(left)));
        }
        let Ok(batch) = state.batch_at_or_before(shard, Sequence::new(at.get() - 1)) else {
            // The reader fetches the unreadable batch from another replica, or reports the damage.
            return Ok(Sequence::new(at.get().saturating_sub(left)));
        };
        let Some(batch) = batch else { return Ok(Sequence::FIRST) };
        let Some(deleted) = state.deleted_in(shard, &batch)? else {
            // This batch and all earlier ones are being trimmed.
            return Ok(batch.end());
        };
        let mut deleted = deleted.into_iter().rev().peekable();
        for offset in (0..at.since(batch.base) as u32).rev() {
            while deleted.next_if(|&gone| gone > offset).is_some() {}
            if deleted.next_if_eq(&offset).is_some() {
                continue;
            }
            left -= 1;
            if left == 0 {
                return Ok(batch.base.plus(u64::from(offset)));
            }
        }
        at = batch.base;
    }
    Ok(at)
}
