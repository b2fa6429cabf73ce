//! Handles a log entry that needs a batch which this replica cannot read.
//!
//! The entry is never applied with other data, because replicas would diverge. Its partial effects are discarded, and the
//! replica is *blocked* until the batch has been repaired or all replicas [agree](super::resolution) on a resolution. A
//! blocked replica still votes and appends.
//!
//! If no replica can read the batch, a new entry is rejected, so that the group's other shards continue. An entry that is
//! replayed may have been acknowledged, so it waits until an operator accepts the loss of the batch.
//!
//! The client of a rejected entry receives `DAMAGED`, or `GROUP_STOPPED` if a replica is offline. Similar proposals for
//! the shard then fail early with `GROUP_STOPPED` for a short time.

use std::io;
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::recording::shard_of;
use super::resolution::{ResolutionStep, members_in};
use super::{GroupStateMachine, flush, load};
use crate::base::blocking::run_blocking;
use crate::group::ProposeError;
use crate::model::{GroupId, Sequence, ShardId};
use crate::storage::{BatchId, StateBatch};
use crate::transport::EntryGate;
use crate::types::{Applied, LogId};
use crate::wire::internal as pb;
use pb::group_command::Op;

/// Interval at which a blocked replica reads the batch again.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which requests wait for a blocked replica to be repaired. Later requests fail immediately.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(2);
/// A rejection reloads and flushes the state. Similar proposals then fail early for this many times as long as that took.
const REJECTION_PAUSE_FACTOR: u32 = 20;
const REJECTION_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The least such pause while a replica is absent, because each of those rejections is recorded in the applied marker.
const ABSENT_PAUSE_MIN: Duration = Duration::from_secs(5);
/// At this number of recorded rejections, the log is purged instead.
const BLANKED_MAX: usize = 128;
/// Time after a rejection during which commands are not bundled, so that only the command that needs the batch fails.
const BUNDLE_PAUSE: Duration = Duration::from_secs(600);

/// A replica that waits for an unreadable batch.
#[derive(Debug, Clone)]
pub struct Blocked {
    /// The index of the entry that cannot be applied.
    pub index: u64,
    pub batch: BatchId,
    pub since: Instant,
    /// The resolution that this replica has durably promised.
    pub promised: Option<pb::Resolution>,
    pub(super) round: u64,
    /// The IDs of the group's replicas as of the entry.
    pub(super) members: Vec<u64>,
    /// Whether this process has proposed the entry, and has yet to respond.
    pub(super) is_proposer: bool,
    /// Whether the entry has arrived since the replica started, so that the replica has never applied it.
    pub(super) is_first_attempt: bool,
    /// The step that the state machine takes next.
    pub(super) step: Option<ResolutionStep>,
}

impl Blocked {
    fn waits_like(&self, seen: &Self) -> bool {
        (self.index, self.round, self.promised, self.step) == (seen.index, seen.round, seen.promised, None)
    }
}

#[derive(Debug)]
struct Rejection {
    shard: ShardId,
    op: Discriminant<Op>,
    detail: String,
    until: Instant,
    /// Whether a replica was absent, which may have a good copy.
    may_heal: bool,
}

/// The effect of unreadable batches on one replica. Shared between its state machine and its [`Group`](crate::Group).
#[derive(Debug, Default)]
pub struct Containment {
    blocked: watch::Sender<Option<Blocked>>,
    /// The recent rejections, oldest first.
    rejections: Mutex<Vec<Rejection>>,
    last_rejection: Mutex<Option<Instant>>,
    pub(crate) gate: Arc<EntryGate>,
}

impl Containment {
    /// Returns the entry and the batch at which the replica is blocked.
    pub fn blocked(&self) -> Option<Blocked> {
        self.blocked.borrow().clone()
    }

    pub(crate) async fn until_blocked(&self) {
        let _ = self.blocked.subscribe().wait_for(Option::is_some).await;
    }

    /// Returns whether the replica has made no progress since `seen`, and is not taking a step.
    pub fn is_stuck_at(&self, seen: &Blocked) -> bool {
        self.blocked()
            .is_some_and(|at| at.since == seen.since && at.waits_like(seen))
    }

    /// Makes the replica take `step`. Returns `false` if its state is no longer `seen`, on which the step was based.
    pub fn take_step(&self, seen: &Blocked, step: ResolutionStep) -> bool {
        self.blocked.send_if_modified(|blocked| match blocked {
            Some(at) if at.waits_like(seen) => {
                at.step = Some(step);
                true
            }
            Some(_) | None => false,
        })
    }

    /// Explains why the replica serves no requests, if it has been blocked for too long.
    pub(crate) fn outage(&self) -> Option<String> {
        let is_overdue = |at: &Blocked| at.members.len() == 1 || at.since.elapsed() >= REPAIR_TIMEOUT;
        let BatchId { shard, base } = self.blocked().filter(is_overdue)?.batch;
        Some(format!(
            "it needs the damaged batch at sequence {base} of shard {shard}; run `mainstem cluster verify`"
        ))
    }

    /// Fails for a proposal that would wait indefinitely, or that resembles a recently rejected one.
    pub(crate) fn admit(&self, group: GroupId, command: &Bytes) -> Result<(), ProposeError> {
        if let Some(reason) = self.outage() {
            return Err(ProposeError::Stopped { group, reason });
        }
        let rejections = self.rejections.lock();
        let mut recent = rejections.iter().filter(|one| one.until > Instant::now()).peekable();
        if recent.peek().is_some()
            && let Ok(pb::GroupCommand { op: Some(op), .. }) = pb::GroupCommand::decode(command.clone())
            && let Some(similar) = recent.find(|one| (Some(one.shard), one.op) == (shard_of(&op), discriminant(&op)))
        {
            // This proposal may not need the damaged data, so the error must permit a retry.
            let reason = format!(
                "writes of this kind to the shard are paused, because {}; try again",
                similar.detail
            );
            return Err(ProposeError::Stopped { group, reason });
        }
        Ok(())
    }

    pub(crate) fn allows_bundles(&self) -> bool {
        self.last_rejection.lock().is_none_or(|at| at.elapsed() >= BUNDLE_PAUSE)
    }

    /// Converts the result of a proposal. A command has no outcome only if it was rejected.
    pub(crate) fn outcome(&self, group: GroupId, applied: Applied) -> Result<Applied, ProposeError> {
        if matches!(applied, Applied::Done)
            && let Some(last) = self.rejections.lock().last()
        {
            if last.may_heal {
                let reason = format!(
                    "{}, and a replica that may have it is offline; start its node",
                    last.detail
                );
                return Err(ProposeError::Stopped { group, reason });
            }
            return Err(ProposeError::Damaged(last.detail.clone()));
        }
        Ok(applied)
    }

    /// Admits all proposals again, after a lost batch has been deleted.
    pub fn resume(&self) {
        self.rejections
            .lock()
            .iter_mut()
            .for_each(|one| one.until = Instant::now());
    }
}

fn describe(BatchId { shard, base }: BatchId) -> String {
    format!("the batch at sequence {base} of shard {shard} cannot be read")
}

impl GroupStateMachine {
    pub(super) fn is_only_replica(&self) -> bool {
        self.membership.nodes().count() == 1
    }

    /// The IDs of the group's replicas, in ascending order.
    fn member_ids(&self) -> Vec<u64> {
        self.membership.nodes().map(|(replica, _)| *replica).collect()
    }

    fn withhold(&self, promise: &pb::Resolution) -> bool {
        let absent = members_in(promise.absent, &self.member_ids()).collect();
        self.containment.gate.withhold(promise.index, absent)
    }

    /// Makes the gate match the resolutions. With a promise, call it only before the replica starts.
    pub(super) fn update_gate(&self) {
        self.containment.gate.release(&self.resolutions.blanked);
        if let Some(promise) = &self.resolutions.promised {
            self.withhold(promise);
        }
    }

    /// Applies an entry. `is_new` means that this process has proposed it, so that it has never been applied before.
    pub(super) async fn apply_or_contain(
        &mut self,
        id: &LogId,
        commands: &[pb::GroupCommand],
        mut writes: StateBatch,
        is_new: bool,
    ) -> io::Result<Vec<Applied>> {
        let mut first_failure = None;
        loop {
            let batch = if let Some(lost) = self.resolutions.promised.and_then(|promised| promised.batch) {
                BatchId {
                    shard: ShardId::new(lost.shard_id),
                    base: Sequence::new(lost.base),
                }
            } else {
                let damage_before = self.context.state.damage_found();
                let error = match self.apply_commands(id, commands, writes, is_new) {
                    Ok(applied) => return Ok(applied),
                    Err(error) => error,
                };
                let (unreadable, since) = (self.unreadable.take(), *first_failure.get_or_insert_with(Instant::now));
                // Damage to an index or a table cannot be repaired, but rejecting the entry lets the node start again.
                if unreadable.is_none() && self.context.state.damage_found() == damage_before {
                    return Err(error);
                }
                self.machine = load::machine(self.group, &self.context.state, &self.context.directory)?;
                writes = self.context.state.batch();
                if let Some(batch) = unreadable
                    && !self.is_unreadable(batch).await?
                {
                    continue;
                }
                let has_shard = |command: &pb::GroupCommand| command.op.as_ref().and_then(shard_of).is_some();
                if is_new && self.is_only_replica() && commands.iter().all(has_shard) {
                    let detail = unreadable.map_or_else(|| error.to_string(), describe);
                    return Box::pin(self.reject(id, commands, detail, since)).await;
                }
                unreadable.ok_or(error)?
            };
            let since = *first_failure.get_or_insert_with(Instant::now);
            // Boxed, so that the future for an ordinary entry stays small.
            if Box::pin(self.block(id, batch, since, is_new)).await? {
                return Box::pin(self.reject(id, commands, describe(batch), since)).await;
            }
        }
    }

    /// Skips an entry durably, because the data may be readable after a restart.
    async fn reject(
        &mut self,
        id: &LogId,
        commands: &[pb::GroupCommand],
        detail: String,
        since: Instant,
    ) -> io::Result<Vec<Applied>> {
        self.deviate_from_log(*id, |this| this.write_applied(id, this.context.state.batch()))
            .await?;
        *self.containment.last_rejection.lock() = Some(Instant::now());
        if let [pb::GroupCommand { op: Some(op), .. }] = commands
            && let Some(shard) = shard_of(op)
        {
            let may_heal = self.resolutions.blanked.last() == Some(&id.index);
            let pause_min = if may_heal { ABSENT_PAUSE_MIN } else { Duration::ZERO };
            let mut rejections = self.containment.rejections.lock();
            rejections.retain(|one| one.until > since);
            rejections.push(Rejection {
                shard,
                op: discriminant(op),
                detail,
                until: Instant::now()
                    + (since.elapsed() * REJECTION_PAUSE_FACTOR).clamp(pause_min, REJECTION_PAUSE_MAX),
                may_heal,
            });
        }
        Ok(vec![Applied::Done; commands.len()])
    }

    /// Waits for a repair or for one step of a resolution. Returns whether the entry must be rejected.
    async fn block(&mut self, id: &LogId, batch: BatchId, since: Instant, is_proposer: bool) -> io::Result<bool> {
        let earlier = self.resolutions.executed.filter(|executed| executed.index == id.index);
        self.containment.blocked.send_replace(Some(Blocked {
            index: id.index,
            batch,
            since,
            promised: self.resolutions.promised,
            round: earlier.map_or(0, |earlier| earlier.round + 1),
            members: self.member_ids(),
            is_proposer,
            is_first_attempt: Some(*id) > self.logged_at_start,
            step: None,
        }));
        // Waiting would keep the node from starting. The registry starts the replica again without this entry.
        if Some(*id) <= self.committed_at_start {
            return Err(io::Error::other(describe(batch)));
        }
        if self.resolutions.promised.is_none() {
            tracing::warn!(group = %self.group, error = describe(batch), "the replica waits for a damaged batch to be repaired");
        }
        let result = match self.wait_for_step(batch).await {
            Ok(Some(step)) => self.run_step(step).await,
            Ok(None) => Ok(false),
            Err(error) => Err(error),
        };
        self.containment.blocked.send_replace(None);
        result
    }

    /// Returns whether the entry must be rejected.
    async fn run_step(&mut self, step: ResolutionStep) -> io::Result<bool> {
        let previous = self
            .applied
            .ok_or_else(|| io::Error::other("blocked at the first entry"))?;
        let writes = self.context.state.batch();
        match step {
            ResolutionStep::Withdraw => {
                self.resolutions.promised = None;
                self.update_gate();
            }
            ResolutionStep::Promise(resolution) if !self.withhold(&resolution) => {}
            ResolutionStep::Promise(resolution) => {
                self.resolutions.promised = Some(resolution);
                self.deviate_from_log(previous, |this| this.write_applied(&previous, writes))
                    .await?;
            }
            ResolutionStep::Execute(resolution) => {
                let (resolutions, purged) = (&mut self.resolutions, self.log.purged().map(|id| id.index));
                (resolutions.promised, resolutions.executed) = (None, Some(resolution));
                resolutions.blanked.retain(|index| Some(*index) > purged);
                resolutions
                    .blanked
                    .extend((resolution.absent != 0).then_some(resolution.index));
                self.update_gate();
                if !resolution.drops_batch {
                    return Ok(true);
                }
                let command = pb::GroupCommand {
                    feature_level: crate::machine::migrate::DROP_LOST_BATCH_LEVEL,
                    op: resolution.batch.map(Op::DropLostBatch),
                };
                self.deviate_from_log(previous, |this| {
                    this.apply_commands(&previous, &[command], writes, false).map(drop)
                })
                .await?;
            }
        }
        Ok(false)
    }

    /// Durably makes a change at `id` that replaying the log would not reproduce.
    ///
    /// A new replica must therefore start from a snapshot, which it does once any entry has been purged. If none has, the
    /// change is recorded as an installed snapshot and the replica stops, so that its restart purges the log.
    async fn deviate_from_log(
        &mut self,
        id: LogId,
        change: impl FnOnce(&mut Self) -> io::Result<()>,
    ) -> io::Result<()> {
        let purged = self.log.purged().map(|id| id.index);
        let blanked = self.resolutions.blanked.iter().filter(|index| Some(**index) > purged);
        let must_purge = purged.is_none() || blanked.count() >= BLANKED_MAX;
        if must_purge {
            self.installed = Some(id);
        }
        change(self)?;
        flush(&self.context.state).await?;
        if must_purge {
            return Err(io::Error::other(format!(
                "{}: restarting to purge the log after the loss of a batch",
                self.group
            )));
        }
        Ok(())
    }

    async fn is_unreadable(&self, batch: BatchId) -> io::Result<bool> {
        if self.stop.is_cancelled() {
            return Err(io::Error::other(format!(
                "{}: stopped while waiting for a repair",
                self.group
            )));
        }
        let state = self.context.state.clone();
        run_blocking(move || state.is_unreadable(batch))
            .await
            .map_err(io::Error::other)
    }

    /// Returns `None` once the batch is readable, unless the replica is bound by a promise.
    async fn wait_for_step(&self, batch: BatchId) -> io::Result<Option<ResolutionStep>> {
        let (mut damaged, mut orders) = (
            self.context.state.damaged_batches(),
            self.containment.blocked.subscribe(),
        );
        loop {
            let is_unreadable = self.is_unreadable(batch).await?;
            let step = self.containment.blocked().and_then(|at| at.step);
            if step.is_some() || (!is_unreadable && self.resolutions.promised.is_none()) {
                return Ok(step);
            }
            tokio::select! {
                _ = damaged.changed() => {}
                _ = orders.changed() => {}
                () = tokio::time::sleep(RETRY_INTERVAL) => {}
                () = self.stop.cancelled() => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::RetryClass;

    #[test]
    fn replica_that_takes_a_step_is_not_stuck() {
        let seen = Blocked {
            index: 9,
            batch: BatchId {
                shard: ShardId::new(1),
                base: Sequence::FIRST,
            },
            since: Instant::now(),
            promised: Some(pb::Resolution::default()),
            round: 0,
            members: vec![0, 1, 2],
            is_proposer: false,
            is_first_attempt: false,
            step: None,
        };
        let containment = Containment::default();
        containment.blocked.send_replace(Some(seen.clone()));
        assert!(containment.is_stuck_at(&seen));
        assert!(containment.take_step(&seen, ResolutionStep::Execute(pb::Resolution::default())));
        assert!(!containment.is_stuck_at(&seen));
        assert!(!containment.is_stuck_at(&containment.blocked().expect("blocked")));
    }

    #[tokio::test(start_paused = true)]
    async fn proposal_that_only_resembles_a_rejected_one_can_be_retried() {
        let op = |shard_id| {
            Op::Publish(pb::Publish {
                shard_id,
                ..Default::default()
            })
        };
        let containment = Containment::default();
        containment.rejections.lock().push(Rejection {
            shard: ShardId::new(1),
            op: discriminant(&op(1)),
            detail: String::new(),
            until: Instant::now() + REJECTION_PAUSE_MAX,
            may_heal: false,
        });
        let admit = |shard| {
            let command = pb::GroupCommand {
                feature_level: 1,
                op: Some(op(shard)),
            };
            containment
                .admit(GroupId::new(7), &command.encode_to_vec().into())
                .map_err(|error| error.retry_class())
        };
        assert_eq!((admit(1), admit(2)), (Err(RetryClass::DidNotHappen), Ok(())));
        tokio::time::advance(REJECTION_PAUSE_MAX).await;
        assert_eq!(admit(1), Ok(()));
    }
}
