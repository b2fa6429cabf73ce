//! Moves advisories from the replicated queues of the shards that this node leads to the streams that store them.
//!
//! Every node derives the same message IDs, so the stream discards a new leader's repetitions within its duplicate
//! window. A stream that is full, unavailable or a mirror is retried, and delays the shard's later advisories.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, sleep_until};

use super::advisory::{Advisory, delivery_subject};
use super::store::{EventAppender, EventReceipt, append};
use crate::Nats;
use crate::base::metric_names::NATS_ADVISORY_RETRIES_TOTAL;
use crate::base::reason;
use crate::model::ShardId;
use crate::service::events::PendingAdvisories;
use crate::service::{ServiceError, StreamView};

/// Maximum number of shards whose advisories are in flight.
const SHARDS_MAX: usize = 32;
/// Interval at which a node checks whether it has become the leader of a shard with queued advisories.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Minimum duration of a round, so that frequent advisories share log entries.
const ROUND_INTERVAL: Duration = Duration::from_millis(5);
const RETRY_DELAY: Duration = Duration::from_millis(500);
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The progress of a shard whose last round failed.
#[derive(Default)]
struct Progress {
    /// The IDs of the stored advisories. They are not resent, because an outage can outlast the duplicate window.
    stored: HashSet<u128>,
    /// Set from the first failure.
    last_warning: Option<Instant>,
}

pub(super) async fn drain(nats: &Nats, appender: &EventAppender) {
    metrics::counter!(NATS_ADVISORY_RETRIES_TOTAL).increment(0);
    let (mut rounds, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut failed, mut last_started) = (BTreeMap::<ShardId, Progress>::new(), ShardId::new(0));
    loop {
        let mut shards = nats.service.shards_with_advisories();
        failed.retain(|shard, _| shards.binary_search(shard).is_ok());
        // The shards take turns, so that blocked shards cannot starve the others.
        let served = shards.partition_point(|shard| *shard <= last_started);
        shards.rotate_left(served);
        for &shard in &shards {
            if running.len() < SHARDS_MAX
                && !running.contains(&shard)
                && let Some(pending) = nats.service.pending_advisories(shard)
            {
                running.insert(shard);
                last_started = shard;
                rounds.push(round(
                    nats,
                    appender,
                    shard,
                    pending,
                    failed.remove(&shard).unwrap_or_default(),
                ));
            }
        }
        tokio::select! {
            Some((shard, progress)) = rounds.next() => {
                running.remove(&shard);
                failed.extend(progress.map(|progress| (shard, progress)));
            }
            () = nats.service.advisories_queued() => {}
            () = sleep(LEADER_POLL_INTERVAL), if !shards.is_empty() => {}
        }
    }
}

/// Returns the progress if the round must be repeated.
async fn round(
    nats: &Nats,
    appender: &EventAppender,
    shard: ShardId,
    pending: PendingAdvisories,
    mut progress: Progress,
) -> (ShardId, Option<Progress>) {
    let started = Instant::now();
    let Err(error) = transfer(nats, appender, shard, &pending, &mut progress).await else {
        sleep_until(started + ROUND_INTERVAL).await;
        return (shard, None);
    };
    metrics::counter!(NATS_ADVISORY_RETRIES_TOTAL).increment(1);
    if progress
        .last_warning
        .is_none_or(|last| last.elapsed() >= WARNING_INTERVAL)
    {
        progress.last_warning = Some(Instant::now());
        let (namespace, stream) = pending.stream.key();
        tracing::warn!(
            namespace,
            stream,
            error = error.message,
            "cannot store a stream's advisories; will retry"
        );
    }
    sleep(RETRY_DELAY).await;
    (shard, Some(progress))
}

async fn transfer(
    nats: &Nats,
    appender: &EventAppender,
    shard: ShardId,
    pending: &PendingAdvisories,
    progress: &mut Progress,
) -> Result<(), ServiceError> {
    let PendingAdvisories { stream, advisories } = pending;
    let Some(last) = advisories.last() else { return Ok(()) };
    // A stale view could miss the stream that stores the advisories.
    nats.service.catch_up().await?;
    let mut missing = Vec::new();
    for record in advisories {
        let subject = delivery_subject(stream, record);
        let Some(target) = nats.service.advisory_stream(&stream.spec.namespace, &subject) else {
            continue;
        };
        for advisory in Advisory::of_deliveries(stream, shard, record) {
            if !progress.stored.contains(&advisory.id) {
                missing.push((target.clone(), advisory));
            }
        }
    }
    // A full stream rejects each message in a log entry of its own, so a retry starts with one message.
    if progress.last_warning.is_some() && !missing.is_empty() {
        store(appender, vec![missing.remove(0)], &mut progress.stored).await?;
    }
    store(appender, missing, &mut progress.stored).await?;
    nats.service.acknowledge_advisories(shard, last.number).await
}

/// Adds the IDs of the advisories that need no retry to `stored`, and fails if any others remain.
async fn store(
    appender: &EventAppender,
    advisories: Vec<(Arc<StreamView>, Advisory)>,
    stored: &mut HashSet<u128>,
) -> Result<(), ServiceError> {
    let (mut messages, mut outcomes) = (Vec::new(), Vec::new());
    for (target, advisory) in advisories {
        let (sender, outcome) = oneshot::channel();
        outcomes.push((advisory.id, outcome));
        messages.push((target, advisory.into_message(), EventReceipt::Retried(sender)));
    }
    append(appender, messages).await;
    let mut result = Ok(());
    for (id, outcome) in outcomes {
        match outcome.await {
            Ok(Ok(())) => {
                stored.insert(id);
            }
            Ok(Err(error)) => result = Err(error),
            Err(_) => result = Err(ServiceError::new(reason::STOPPING, "the node is stopping")),
        }
    }
    result
}
