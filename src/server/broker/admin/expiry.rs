//! Deletes expired messages in the shards that this node leads, by proposing an expiry command to their Raft log.
//!
//! The command is proposed only if a deadline has passed, and only while the cluster's clocks agree, so that a wrong
//! clock cannot empty a stream. See `docs/internals/design.md`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio_util::sync::CancellationToken;

use super::schedule_rights::ScheduleRights;
use crate::Broker;
use crate::base::clock::{Correction, Expiry};
use crate::machine::GroupOutcome;
use crate::model::limits::{TRIM_BATCHES_MAX, TRIM_BYTES_MAX};
use crate::model::{GroupId, TimeUs};
use crate::raft::{Applied, Group, Positions, ProposeError, ShardHandle};
use crate::wire::internal as pb;

/// Interval between checks for expired messages. A message may therefore be deleted this long after its deadline.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A leader that has had no response from a quorum for this long proposes no expiry command. Waiting for such a
/// proposal would delay expiry in all other shards.
const QUORUM_SILENCE_LIMIT: Duration = Duration::from_secs(1);
/// Time to wait for a round of expiry commands to be applied. A command that is applied later does no harm.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of expiry commands in flight per Raft group.
const ROUND_COMMANDS_MAX: usize = 64;
/// Maximum number of Raft groups with expiry commands in flight.
const CONCURRENT_GROUPS_MAX: usize = 32;

/// A shard that needs an expiry command.
struct DueShard {
    shard: Arc<ShardHandle>,
    /// The estimated work, as a fraction of the limit of one log entry.
    work: f64,
}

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
    let schedules = ScheduleRights::default();
    loop {
        tokio::select! {
            () = token.cancelled() => return,
            _ = tick.tick() => {}
        }
        token.run_until_cancelled(schedules.update_alarms(&broker)).await;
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
        token
            .run_until_cancelled(expire_all(&broker, &schedules, due, &expiry, may_age_out))
            .await;
    }
}

async fn expire_all(
    broker: &Broker,
    schedules: &ScheduleRights,
    due: Vec<Arc<ShardHandle>>,
    expiry: &Expiry,
    may_age_out: bool,
) {
    let mut groups: BTreeMap<GroupId, (Group, VecDeque<DueShard>)> = BTreeMap::new();
    for shard in due {
        if let Some(group) = leader_if_due(broker, &shard, expiry)
            && has_current_revision(broker, &shard)
        {
            broker.metrics.expiry_runs.increment(1);
            let work = estimate_work(&shard.positions(), expiry.uncorrected_now_us());
            let (_, queue) = groups.entry(group.id).or_insert((group, VecDeque::new()));
            queue.push_back(DueShard { shard, work });
        }
    }
    // With more groups than slots, waiting for publishes would delay the remaining groups.
    let may_defer = groups.len() <= CONCURRENT_GROUPS_MAX;
    let pass = Pass {
        broker,
        schedules,
        expiry,
        may_age_out,
        may_defer,
    };
    let mut running = FuturesUnordered::new();
    for (group, queue) in groups.into_values() {
        running.push(pass.expire_group(group, queue));
        if running.len() == CONCURRENT_GROUPS_MAX {
            running.next().await;
        }
    }
    while running.next().await.is_some() {}
}

/// The expiry of all shards that were due at one check.
struct Pass<'a> {
    broker: &'a Broker,
    schedules: &'a ScheduleRights,
    expiry: &'a Expiry,
    may_age_out: bool,
    may_defer: bool,
}

impl Pass<'_> {
    /// Proposes rounds of expiry commands until nothing is due. After a failure, the next check finds the shards again.
    async fn expire_group(&self, group: Group, mut queue: VecDeque<DueShard>) {
        while !queue.is_empty() {
            let result = tokio::time::timeout(APPLY_TIMEOUT, self.round(&group, &mut queue)).await;
            if let Err(error) = result.unwrap_or(Err(ProposeError::Unknown { group: group.id })) {
                tracing::debug!(group = %group.id, %error, "expiry failed; will check again");
                return;
            }
        }
    }

    /// Proposes commands for the first shards of `queue`, and requeues the shards that have more expired messages.
    ///
    /// A round has about as much work as one full log entry, so that expiry does not starve publishes. It waits to
    /// share the fsync of a publish, unless a timer is due or there is a backlog.
    async fn round(&self, group: &Group, queue: &mut VecDeque<DueShard>) -> Result<(), ProposeError> {
        let level = self.broker.view.feature_level();
        let (mut proposed, mut total_work, mut has_timer) = (Vec::new(), 0.0, false);
        while proposed.len() < ROUND_COMMANDS_MAX
            && total_work < 1.0
            && let Some(DueShard { shard, work }) = queue.pop_front()
        {
            if shard.moved_to(group.id).is_some() || !has_current_revision(self.broker, &shard) {
                continue;
            }
            total_work += work;
            has_timer |= has_due_timer(&shard, self.expiry);
            let now = TimeUs::new(self.expiry.uncorrected_now_us());
            let rights = self.schedules.check(self.broker, &shard, now).await;
            // Without the result, the command delivers no schedule that has an owner.
            let rights = rights.unwrap_or_else(|_| Some(pb::ScheduleRights::default()));
            let op = command(&shard, self.expiry, self.may_age_out, rights);
            match group.submit_deferred(level, op).await {
                Ok(pending) => proposed.push((shard, pending)),
                // Expiry is paused for a damaged shard, which must not block the others.
                Err(error @ ProposeError::Stopped { .. }) => {
                    tracing::debug!(shard = %shard.shard, %error, "expiry was not proposed");
                }
                Err(error) => return Err(error),
            }
        }
        if has_timer || total_work >= 1.0 || !queue.is_empty() || !self.may_defer {
            group.flush_deferred();
        }
        let is_shared = proposed.len() > 1;
        for (shard, mut pending) in proposed {
            let more = match pending.wait().await {
                Ok((_, _, Applied::Command(GroupOutcome::Expired(expired)))) => expired.more,
                Ok(_) => false,
                // A damaged shard can fail every command in its log entry. Retry each one in a separate round.
                Err(error) => {
                    tracing::debug!(shard = %shard.shard, %error, "expiry failed");
                    is_shared && matches!(error, ProposeError::Stopped { .. })
                }
            };
            if more && (self.may_age_out || has_due_timer(&shard, self.expiry)) {
                queue.push_back(DueShard { shard, work: 1.0 });
            }
        }
        Ok(())
    }
}

/// Estimates the work of an expiry command, as a fraction of the limit of one log entry. For the age limit, assumes
/// that messages arrived at a constant rate. Timers and size limits may affect the whole shard.
fn estimate_work(at: &Positions, now_us: u64) -> f64 {
    let is_over = |due: Option<TimeUs>| due.is_some_and(|due| due.get() <= now_us);
    let whole = (at.messages as f64 / TRIM_BATCHES_MAX as f64).max(at.bytes as f64 / TRIM_BYTES_MAX as f64);
    let aged_fraction = || {
        let (first, last) = (at.first_time?.get(), at.last_time?.get());
        let aged_us = now_us.checked_sub(at.max_age_us?)?.checked_sub(first)?;
        Some((aged_us as f64 / last.saturating_sub(first).max(1) as f64).min(1.0))
    };
    if is_over(at.due.timed) {
        whole
    } else if is_over(at.due.messages) {
        whole * aged_fraction().unwrap_or(1.0)
    } else {
        0.0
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

/// Builds an expiry command, which removes a limited number of messages.
fn command(
    shard: &ShardHandle,
    expiry: &Expiry,
    may_age_out: bool,
    rights: Option<pb::ScheduleRights>,
) -> pb::group_command::Op {
    let (at, shard) = (shard.positions(), shard.shard);
    pb::group_command::Op::Expire(pb::Expire {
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
        rights,
    })
}
