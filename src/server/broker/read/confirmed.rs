//! Waits for the confirmations of a standby region, which reach every replica through the shard's log.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::Replicas;
use crate::error::ReadError;
use crate::model::{Sequence, ShardId};
use crate::raft::Positions;
use crate::wire::internal::CopyRole;
use crate::{Consistency, ShardAccess, ShardSource};

/// Time that a request waits for the standby. It is below the default timeout of NATS clients.
pub(crate) const STANDBY_TIMEOUT: Duration = Duration::from_secs(4);
/// Interval at which a wait alternates between replicas, because one may be lagging or removed.
const SWITCH_INTERVAL: Duration = Duration::from_millis(500);

impl Replicas {
    /// Returns a shard's tail after a read barrier.
    pub(crate) fn committed_tail(&self, shard: ShardId) -> BoxFuture<'static, Result<Sequence, ReadError>> {
        let replicas = self.this.upgrade();
        Box::pin(async move {
            let replicas = replicas.ok_or(ReadError::Stopping)?;
            let source = replicas.current_source(shard).ok_or(ReadError::Removed)?;
            Ok(match replicas.ready_at(source, Consistency::Linearizable).await? {
                ShardSource::Local { shared, .. } => shared.positions().tail,
                ShardSource::Remote(remote) => remote.positions().tail,
            })
        })
    }

    /// Returns the first state of a shard that satisfies `is_met`.
    pub fn state_when(
        &self,
        shard: ShardId,
        deadline: Instant,
        is_met: impl Fn(&Positions) -> bool + Send + Sync + 'static,
    ) -> BoxFuture<'static, Result<Positions, ReadError>> {
        let replicas = self.this.upgrade();
        Box::pin(async move {
            let (replicas, mut is_remote) = (replicas.ok_or(ReadError::Stopping)?, false);
            loop {
                let remote = is_remote.then(|| replicas.any_replica(shard)).flatten();
                let source = remote
                    .or_else(|| replicas.current_source(shard))
                    .ok_or(ReadError::Removed)?;
                let mut positions = match &source {
                    ShardSource::Local { shared, .. } => shared.watch(),
                    ShardSource::Remote(remote) => remote.watch(),
                };
                let until = deadline.min(Instant::now() + SWITCH_INTERVAL);
                if let Ok(Ok(at)) = timeout_at(until, async { positions.wait_for(&is_met).await.map(|at| *at) }).await {
                    // Setting a diverged copy aside ends the wait too, although its last messages will never be confirmed.
                    let role = || Some(replicas.view.stream_of(shard)?.copy.as_ref()?.role());
                    if at.standby.required_from.is_none() && matches!(role(), Some(CopyRole::Fenced | CopyRole::Aside))
                    {
                        return Err(ReadError::Unconfirmed);
                    }
                    return Ok(at);
                }
                if until == deadline {
                    return Err(ReadError::Unconfirmed);
                }
                is_remote = !is_remote;
            }
        })
    }

    /// Returns a future that waits until clients may see the messages below `end`, or `None` if `at` already allows it.
    pub(crate) fn confirmation(
        &self,
        shard: ShardId,
        at: &Positions,
        end: Sequence,
    ) -> Option<BoxFuture<'static, Result<Positions, ReadError>>> {
        (at.standby.required_from.is_some() && at.visible_tail() < end).then(|| {
            self.state_when(shard, Instant::now() + STANDBY_TIMEOUT, move |at| {
                at.visible_tail() >= end
            })
        })
    }

    /// Waits until clients may see the messages below `end`.
    pub async fn confirmed(&self, access: &ShardAccess, end: Sequence) -> Result<(), ReadError> {
        match self.confirmation(access.place.shard, &access.positions(), end) {
            Some(confirmation) => confirmation.await.map(drop),
            None => Ok(()),
        }
    }
}
