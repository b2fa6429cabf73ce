//! Proposes a round to the local leader.

use futures_util::future::BoxFuture;
use prost::Message;

use super::forward::EntryOutcome;
use super::queue::Entry;
use super::rounds::Rounds;
use crate::error::PublishError;
use crate::machine::GroupOutcome;
use crate::raft::{Applied, Footprint, Group, Urgency};
use crate::wire::internal as pb;

/// A command of this size starts its replication without waiting for the rest of the round.
const LARGE_BYTES: usize = 32 << 10;

/// Returns a future that passes the outcomes to the queues.
pub(super) async fn propose(rounds: &Rounds, replica: &Group, entries: Vec<Entry>) -> BoxFuture<'static, ()> {
    let Rounds { router, clock, .. } = rounds;
    let (feature_level, ids_share) = (router.view.feature_level(), router.groups.directory().id_budget.share());
    // A waiting consumer claims messages as soon as they are proposed. Its claim should share their round.
    let is_awaited = entries
        .iter()
        .flat_map(|entry| &entry.local)
        .any(|shard| shard.in_flight.is_awaited());
    let is_corked = is_awaited || entries.len() > 1;
    let urgency = if is_corked { Urgency::Corked } else { Urgency::Urgent };
    let mut proposed = Vec::with_capacity(entries.len());
    for mut entry in entries {
        let bytes = entry.items.iter().map(|item| item.batch.len()).sum();
        rounds.metrics.record_entry(entry.items.len(), bytes);
        entry.items.iter_mut().for_each(|item| item.ids_share = ids_share);
        let at = entry.local.as_ref().map(|shard| shard.positions());
        if at.is_some_and(|at| at.standby.required_from.is_some()) {
            // The standby may read from any replica.
            replica.release_commit(None);
        }
        let op = Some(pb::group_command::Op::Publish(pb::Publish {
            shard_id: entry.shard.get(),
            time_us: clock.now_us(),
            items: entry.items,
            window_us: clock.dedup_now_us(at.map_or(0, |at| at.duplicate_window_us)),
        }));
        let retention = router.view.stream_of(entry.shard).map(|stream| stream.spec.retention());
        let footprint = Some(Footprint::of_publish(entry.shard, entry.work).with_retention(retention));
        let command = pb::GroupCommand { feature_level, op }.encode_to_vec();
        match replica.stage(command.into(), footprint, urgency).await {
            Ok(pending) => {
                entry.ticket.sent(entry.local.map(|shard| shard.in_flight.begin()));
                proposed.push((entry.ticket, pending));
            }
            Err(error) => entry.ticket.failed_to_send(error.into()),
        }
        if is_corked && !is_awaited && bytes >= LARGE_BYTES {
            replica.flush_deferred();
        }
    }
    if is_awaited {
        tokio::task::yield_now().await;
    }
    if is_corked {
        replica.flush_deferred();
    }
    Box::pin(async move {
        for (ticket, mut pending) in proposed {
            ticket.complete(match pending.wait().await.map(|(_, _, applied)| applied) {
                Ok(Applied::Command(GroupOutcome::Published(outcomes))) => {
                    EntryOutcome::Each(outcomes.into_iter().map(Ok).collect())
                }
                Ok(Applied::Command(GroupOutcome::Moved { to })) => EntryOutcome::All(PublishError::Moved { to }),
                Ok(Applied::Command(GroupOutcome::NoShard)) => EntryOutcome::NoShard,
                // Applying a publish never returns these outcomes.
                Ok(Applied::Command(_) | Applied::Done) => EntryOutcome::All(PublishError::Removed),
                Err(error) => EntryOutcome::All(error.into()),
            });
        }
    })
}
