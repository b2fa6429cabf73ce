//! Compares the plan of a recovery with the mirrors and the tier, which can have messages that no survivor has.
//!
//! Neither comparison needs a local quorum. A stream that another cluster has taken over is not compared, because that
//! promotion outranks the recovery. The command decides before the first step, so a copy that becomes unreachable later
//! cannot interrupt a recovery.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all, try_join_all};
use tokio::time::Instant;

use super::RecoveryHandler;
use crate::base::boxed;
use crate::control::operations::LinkError;
use crate::control::view::StreamView;
use crate::model::access::SYSTEM_NAMESPACE;
use crate::model::{ShardId, StreamId};
use crate::wire::v1::{self, ShardRecoveryState};

/// It is well below the clients' default timeout for the whole call.
const TIMEOUT: Duration = Duration::from_secs(15);
/// A survivor that has just started needs this time to connect to a linked cluster.
const LINK_TIMEOUT: Duration = Duration::from_secs(5);
const LINK_POLL_INTERVAL: Duration = Duration::from_millis(100);
const CONCURRENT_STREAMS_MAX: usize = 32;

/// The next sequence of each shard in one place.
type Tails = BTreeMap<ShardId, u64>;

impl RecoveryHandler {
    /// Adds the better copies to the shards without a quorum, and lists the places that cannot be checked.
    #[boxed]
    pub(super) async fn compare_copies(&self, plan: &mut v1::RecoverResponse) {
        let view = self.operations.control().view();
        let (mut rows, mut streams) = (BTreeMap::new(), BTreeMap::<StreamId, _>::new());
        for row in &mut plan.shards {
            let shard = ShardId::new(row.shard_id);
            // A recovered mirror copies its missing messages from the writer.
            if matches!(row.state(), ShardRecoveryState::Planned | ShardRecoveryState::NoReplica)
                && let Some(stream) = view.stream_of(shard)
                && stream.lags_behind().is_none()
            {
                rows.insert(shard, row);
                // Other clusters cannot mirror the system's streams.
                if stream.spec.namespace != SYSTEM_NAMESPACE {
                    streams.insert(stream.id, stream);
                }
            }
        }
        if rows.is_empty() {
            return;
        }
        let (cluster, streams) = (
            view.cluster().unwrap_or_default(),
            Vec::from_iter(streams.into_values()),
        );
        let mut places = Vec::<(&str, BoxFuture<'_, _>)>::new();
        for remote in &cluster.remotes {
            places.push((&remote.name, Box::pin(self.mirrored_tails(&remote.name, &streams))));
        }
        if cluster.tier.as_ref().is_some_and(|tier| !tier.location.is_empty()) {
            places.push(("", Box::pin(self.stored_tails(rows.keys().copied().collect()))));
        }
        let (names, calls): (Vec<_>, Vec<_>) = places.into_iter().unzip();
        let results = join_all(Vec::from_iter(calls.into_iter().map(with_timeout))).await;
        for (name, result) in names.into_iter().zip(results) {
            let tails = result.unwrap_or_else(|error| {
                plan.unchecked_copies.push(v1::UncheckedCopy {
                    cluster: name.to_owned(),
                    problem: error.to_string(),
                });
                Tails::new()
            });
            for (shard, tail) in tails {
                let last_sequence = tail.saturating_sub(1);
                if let Some(row) = rows.get_mut(&shard)
                    && last_sequence > row.last_sequence
                {
                    let cluster = name.to_owned();
                    row.better_copies.push(v1::BetterCopy { cluster, last_sequence });
                }
            }
        }
    }

    async fn stored_tails(&self, shards: Vec<ShardId>) -> Result<Tails, LinkError> {
        let ends = self.tier.stored_ends(shards.clone()).await?;
        Ok(shards.into_iter().zip(ends).collect())
    }

    /// Ignores the streams that `cluster` has taken over, because the recovered cluster will follow those.
    async fn mirrored_tails(&self, cluster: &str, streams: &[Arc<StreamView>]) -> Result<Tails, LinkError> {
        if streams.is_empty() {
            return Ok(Tails::new());
        }
        let started = Instant::now();
        while !self.operations.is_linked(cluster) && started.elapsed() < LINK_TIMEOUT {
            tokio::time::sleep(LINK_POLL_INTERVAL).await;
        }
        let mirrored = self.operations.mirrored_in(cluster, streams).await?;
        let mut tails = Tails::new();
        for streams in mirrored.chunks(CONCURRENT_STREAMS_MAX) {
            let calls = Vec::from_iter(streams.iter().map(|stream| self.mirror_tails(cluster, stream)));
            tails.extend(try_join_all(calls).await?.into_iter().flatten());
        }
        Ok(tails)
    }

    async fn mirror_tails(&self, cluster: &str, stream: &StreamView) -> Result<Tails, LinkError> {
        let (namespace, name) = stream.key();
        let mirror = self.operations.describe_in(cluster, &namespace, &name).await?;
        // Such a shard is described as empty.
        if mirror.shards.iter().any(|shard| shard.leader_node.is_none()) {
            return Err(format!("a shard of its mirror of {name:?} has no leader").into());
        }
        let shards = stream.shards.iter().zip(mirror.shards);
        Ok(shards.map(|(place, shard)| (place.shard, shard.tail)).collect())
    }
}

async fn with_timeout(call: BoxFuture<'_, Result<Tails, LinkError>>) -> Result<Tails, LinkError> {
    let result = tokio::time::timeout(TIMEOUT, call).await;
    result.unwrap_or_else(|_| Err(format!("it did not respond within {} s", TIMEOUT.as_secs()).into()))
}
