//! Proposes expiry for the shards that this node leads, but only if it would remove something, and only while the
//! clocks agree: a clock that jumped or is wrong must not empty a stream.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::Broker;
use crate::base::clock::{Expiry, Shift};
use crate::machine::GroupOutcome;
use crate::model::TimeUs;
use crate::raft::{Applied, Group, ShardHandle};
use crate::wire::internal as pb;

/// How often deadlines are checked: messages are removed at most this much after their age limit.
const EVERY: Duration = Duration::from_millis(250);

/// A leader without answers from a quorum for this long proposes nothing: it would have to wait, and all other shards
/// with it.
const QUORUM_AGE: Duration = Duration::from_secs(1);
/// How long to wait for an expiry to be applied before the next shard has its turn. A later apply does no harm.
const ANSWER: Duration = Duration::from_secs(2);

/// `catch_up` is the way to the catalog: a longer age limit counts from the moment at which it was granted, and not only when the
/// shard has heard of it. So without the catalog nothing ages out, but messages with a time of their own come and go.
pub(super) async fn run<F>(broker: Arc<Broker>, catch_up: impl Fn() -> F + Send, token: CancellationToken)
where
    F: Future<Output = bool> + Send,
{
    let mut tick = tokio::time::interval(EVERY);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = tick.tick() => {}
        }
        let Some(expiry) = broker.clock.expiry() else {
            continue;
        };
        let mut due = broker.groups.directory().all();
        due.retain(|shard| leader_if_due(&broker, shard, &expiry).is_some());
        if due.is_empty() {
            continue;
        }
        let ages = token.run_until_cancelled(catch_up()).await == Some(true);
        due.retain(|shard| ages || is_timed(shard, &expiry));
        for shard in due {
            let Some(group) = leader_if_due(&broker, &shard, &expiry).filter(|_| has_its_settings(&broker, &shard))
            else {
                continue;
            };
            // One at a time, so that expiry does not displace publishes from the log; as many as are needed to finish.
            broker.metrics.expiry_runs.increment(1);
            let level = broker.view.feature_level();
            while !token.is_cancelled()
                && expire(&group, &shard, (&expiry, ages), level).await
                && (ages || is_timed(&shard, &expiry))
            {}
        }
    }
}

/// The group of a shard with something to expire, if it is led here.
fn leader_if_due(broker: &Broker, shard: &ShardHandle, expiry: &Expiry) -> Option<Group> {
    let at = shard.positions();
    let is_over = |due: Option<TimeUs>, age_us: u64| due.is_some_and(|due| due.get() <= expiry.of_age_us(age_us));
    let is_due = is_over(at.due.messages, at.max_age_us.unwrap_or(0))
        || is_timed(shard, expiry)
        || is_over(at.due.ids, at.duplicate_window_us)
        || is_over(at.due.producers, at.producer_idle_us);
    let is_due = is_due && shard.target().is_none();
    let group = is_due.then(|| broker.groups.get(shard.group())).flatten();
    group.filter(|group| group.leads_quorum(QUORUM_AGE))
}

/// Whether the time of a message has come.
fn is_timed(shard: &ShardHandle, expiry: &Expiry) -> bool {
    shard
        .positions()
        .due
        .timed
        .is_some_and(|due| due.get() <= expiry.now_us())
}

/// Whether a shard has the settings that its stream has by now. It gets them soon, or is about to be removed.
fn has_its_settings(broker: &Broker, shard: &ShardHandle) -> bool {
    let wanted = broker.view.revision_of(shard.shard);
    wanted.is_some_and(|wanted| shard.positions().revision >= wanted)
}

fn early(shift: Shift) -> pb::EarlyStamp {
    pb::EarlyStamp {
        from_us: shift.from_us,
        until_us: shift.until_us,
        by_us: shift.by_us,
    }
}

/// Proposes one expiry. True if there is more to remove than one entry may.
async fn expire(group: &Group, shard: &ShardHandle, (expiry, ages): (&Expiry, bool), feature_level: u32) -> bool {
    let (at, shard) = (shard.positions(), shard.shard);
    let op = pb::group_command::Op::Expire(pb::Expire {
        shard_id: shard.get(),
        time_us: expiry.of_age_us(at.max_age_us.unwrap_or(0)),
        // A shard lets nothing age out by a revision that it does not have.
        revision: if ages { at.revision.get() } else { u64::MAX },
        ids_us: expiry.of_age_us(at.duplicate_window_us),
        producers_us: expiry.of_age_us(at.producer_idle_us),
        due_us: at.due.timed.map_or(0, |_| expiry.now_us()),
        early: match at.due.timed {
            Some(_) => expiry.too_early().into_iter().map(early).collect(),
            None => Vec::new(),
        },
    });
    let Ok(outcome) = tokio::time::timeout(ANSWER, group.execute(feature_level, op)).await else {
        tracing::debug!(%shard, "an expiry is not applied yet; it is looked at again");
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
