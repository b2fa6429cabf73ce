//! Deletes expired messages in the shards that this node leads, by proposing an expiry command to their Raft log.
//!
//! The command is proposed only if a deadline has passed, and only while the cluster's clocks agree, so that a wrong
//! clock cannot empty a stream. See `docs/internals/time.md`.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::Broker;
use crate::base::clock::{Correction, Expiry};
use crate::machine::GroupOutcome;
use crate::model::TimeUs;
use crate::raft::{Applied, Group, ShardHandle};
use crate::wire::internal as pb;

/// Interval between checks for expired messages. A message may therefore be deleted this long after its deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A leader that has had no response from a quorum for this long proposes no expiry command. Waiting for such a
/// proposal would delay expiry in all other shards.
const QUORUM_SILENCE_LIMIT: Duration = Duration::from_secs(1);
/// Time to wait for an expiry command to be applied before moving on to the next shard. A command that is applied later
/// does no harm.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Periodically proposes expiry commands for the shards that this node leads.
///
/// `catch_up` brings this node's view of the catalog up to date. It runs before messages are deleted by age, because
/// the catalog may have a higher age limit that the shard has not applied yet. Age-based retention therefore stops
/// while the catalog is unreachable. TTLs and scheduled messages are not affected.
pub(crate) async fn run<F>(broker: Arc<Broker>, catch_up: impl Fn() -> F + Send, token: CancellationToken)
where
    F: Future<Output = bool> + Send,
{
    let mut tick = tokio::time::interval(CHECK_INTERVAL);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = tick.tick() => {}
        }
        let Some(expiry) = broker.clock.expiry() else {
            continue;
        };
        // Corrections only postpone deadlines, so this includes every shard that is due.
        let mut due = broker.groups.directory().due(TimeUs::new(expiry.uncorrected_now_us()));
        due.retain(|shard| leader_if_due(&broker, shard, &expiry).is_some());
        if due.is_empty() {
            continue;
        }
        let may_age_out = token.run_until_cancelled(catch_up()).await == Some(true);
        due.retain(|shard| may_age_out || has_due_timer(shard, &expiry));
        for shard in due {
            let Some(group) = leader_if_due(&broker, &shard, &expiry) else {
                continue;
            };
            if !has_current_revision(&broker, &shard) {
                continue;
            }
            // Propose one entry at a time, so that expiry does not starve publishes, and repeat until nothing is due.
            broker.metrics.expiry_runs.increment(1);
            let level = broker.view.feature_level();
            while !token.is_cancelled()
                && expire(&group, &shard, (&expiry, may_age_out), level).await
                && (may_age_out || has_due_timer(&shard, &expiry))
            {}
        }
    }
}

/// Returns the shard's group if this node leads it and the shard has something to expire.
fn leader_if_due(broker: &Broker, shard: &ShardHandle, expiry: &Expiry) -> Option<Group> {
    let at = shard.positions();
    let is_over = |due: Option<TimeUs>, age_us: u64| due.is_some_and(|due| due.get() <= expiry.now_for_age_us(age_us));
    let is_due = is_over(at.due.messages, at.max_age_us.unwrap_or(0))
        || has_due_timer(shard, expiry)
        || is_over(at.due.ids, at.duplicate_window_us)
        || is_over(at.due.producers, at.producer_idle_us);
    let is_due = is_due && shard.target().is_none();
    let group = is_due.then(|| broker.groups.get(shard.group())).flatten();
    group.filter(|group| group.has_quorum(QUORUM_SILENCE_LIMIT))
}

/// Returns `true` if a TTL or a scheduled message is due.
fn has_due_timer(shard: &ShardHandle, expiry: &Expiry) -> bool {
    shard
        .positions()
        .due
        .timed
        .is_some_and(|due| due.get() <= expiry.uncorrected_now_us())
}

/// Returns `true` if the shard has applied the latest revision of its stream's settings. If it has not, the shard is
/// about to be updated or removed.
fn has_current_revision(broker: &Broker, shard: &ShardHandle) -> bool {
    let wanted = broker.view.revision_of(shard.shard);
    wanted.is_some_and(|wanted| shard.positions().revision >= wanted)
}

fn early(shift: Correction) -> pb::EarlyStamp {
    pb::EarlyStamp {
        from_us: shift.from_us,
        until_us: shift.until_us,
        by_us: shift.by_us,
    }
}

/// Proposes one expiry command, which removes a limited number of messages. Returns `true` if more expired messages
/// remain.
async fn expire(
    group: &Group,
    shard: &ShardHandle,
    (expiry, may_age_out): (&Expiry, bool),
    feature_level: u32,
) -> bool {
    let (at, shard) = (shard.positions(), shard.shard);
    let op = pb::group_command::Op::Expire(pb::Expire {
        shard_id: shard.get(),
        time_us: expiry.now_for_age_us(at.max_age_us.unwrap_or(0)),
        // The shard applies age-based retention only if its settings have this revision, so `u64::MAX` disables it.
        revision: if may_age_out { at.revision.get() } else { u64::MAX },
        ids_us: expiry.now_for_age_us(at.duplicate_window_us),
        producers_us: expiry.now_for_age_us(at.producer_idle_us),
        due_us: at.due.timed.map_or(0, |_| expiry.uncorrected_now_us()),
        early: match at.due.timed {
            Some(_) => expiry.too_early().into_iter().map(early).collect(),
            None => Vec::new(),
        },
    });
    let Ok(outcome) = tokio::time::timeout(APPLY_TIMEOUT, group.execute(feature_level, op)).await else {
        tracing::debug!(%shard, "expiry was not applied in time; will check again");
        return false;
    };
    match outcome {
        Ok((_, Applied::Command(GroupOutcome::Expired(expired)))) => expired.more,
        Ok(_) => false,
        Err(e) => {
            tracing::debug!(%shard, error = %e, "expiry was not proposed");
            false
        }
    }
}
