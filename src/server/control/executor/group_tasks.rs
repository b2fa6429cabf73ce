//! Tasks of a Raft group's leader: reporting that the group has formed, adding learners, executing the membership
//! changes that the catalog requests, and reporting their completion.
//!
//! Each task is derived from the current state of the catalog and the group, so a new leader resumes where the previous
//! one stopped.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::TRANSFER_TIMEOUT;
use super::consistency::ConsistencyChecker;
use super::shard_moves::{MoveBlocker, ShardMover};
use crate::base::boxed;
use crate::catalog::{Catalog, QUORUM_TIMEOUT};
use crate::local::LocalNode;
use crate::machine::placement::voters_of;
use crate::model::{GroupId, ReplicaId};
use crate::raft::{ChangeError, Group, Members, ProposeError};
use crate::view::MovingShard;
use crate::wire::internal as pb;
use pb::meta_command::Op;

/// Interval at which a node checks the groups that it leads for pending tasks, unless an event wakes it earlier. Also
/// the delay before a failed task is retried.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// Timeout for one task of a group's leader, such as a voter change. A task that times out is started again if it is
/// still needed.
const TASK_TIMEOUT: Duration = Duration::from_secs(20);
/// Time after which a blocked voter change or shard move is aborted.
pub(super) const ABORT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of queued leadership transfers.
const MAX_QUEUED_TRANSFERS: usize = 256;

/// Tracks how long voter changes and shard moves have been blocked, so that they can be aborted after a timeout. The
/// key is the group together with its membership epoch for a voter change, or with the move id for a shard move. The
/// two kinds of key cannot collide, because a group never has a voter change and a move at the same time.
#[derive(Default)]
pub(super) struct BlockedOperations(Mutex<HashMap<(GroupId, u64), (Instant, Instant)>>);

impl BlockedOperations {
    /// Records that an operation is blocked. Returns true if it has been blocked for at least `after`.
    pub(super) fn record(&self, key: (GroupId, u64), after: Duration) -> bool {
        let mut blocked = self.0.lock();
        // Drop the entries of operations that have ended and are no longer checked.
        blocked.retain(|_, (_, found)| found.elapsed() < ABORT_TIMEOUT);
        let now = Instant::now();
        let (since, found) = blocked.entry(key).or_insert((now, now));
        *found = now;
        since.elapsed() >= after
    }

    /// Returns whether an operation is still blocked, and has been for at least `after`.
    pub(super) fn is_overdue(&self, key: (GroupId, u64), after: Duration) -> bool {
        self.0
            .lock()
            .get(&key)
            .is_some_and(|(since, found)| *found - *since >= after && found.elapsed() < ABORT_TIMEOUT)
    }

    /// Clears the blocked state of an operation that has proceeded or was aborted.
    pub(super) fn clear(&self, key: (GroupId, u64)) {
        self.0.lock().remove(&key);
    }
}

/// A step that a group's leader performs.
// The size is irrelevant: each group has at most one task at a time.
#[allow(clippy::large_enum_variant)]
#[derive(Debug, Clone, PartialEq)]
pub(super) enum GroupTask {
    Report(&'static str, Op),
    AddLearner(ReplicaId),
    RemoveLearner(ReplicaId),
    Change(BTreeSet<ReplicaId>),
    TransferLeadership(ReplicaId),
    Seal(MovingShard),
    AbortMove(MovingShard, MoveBlocker),
    Unseal(MovingShard),
    Adopt(MovingShard),
    Compare,
}

/// Converts a group's membership for a report to the catalog.
fn membership(members: &Members) -> pb::GroupMembership {
    pb::GroupMembership {
        voters: members.voters.iter().map(|id| id.get()).collect(),
        learners: members.learners.iter().map(|id| id.get()).collect(),
        index: members.index.get(),
    }
}

pub(super) fn ids(raw: &[u64]) -> BTreeSet<ReplicaId> {
    raw.iter().map(|id| ReplicaId::new(*id)).collect()
}

/// Returns the voters that the group should have after its pending change, if any.
fn wanted_voters(record: &pb::GroupRecord, voters: &BTreeSet<ReplicaId>) -> BTreeSet<ReplicaId> {
    let (add, remove) = match &record.change {
        Some(change) => (ids(&change.add), ids(&change.remove)),
        None => Default::default(),
    };
    voters.union(&add).filter(|id| !remove.contains(id)).copied().collect()
}

/// Returns true if the group's Raft log shows that a leader aborted a membership change that was ready to execute. No
/// later leader may execute that change.
///
/// A leader records an abort by removing the learners that the change had added. If the change has no learners, the
/// leader appends a membership entry with the unchanged members.
fn is_aborted(
    record: &pb::GroupRecord,
    change: &pb::ReplicaChange,
    voters: &BTreeSet<ReplicaId>,
    members: &Members,
) -> bool {
    let left = if change.add.is_empty() {
        members.index.get() > record.membership_index
    } else {
        !ids(&change.add).iter().all(|id| members.contains(*id))
    };
    left && members.voters == *voters
}

/// Returns the next task for the replica `own`, which leads a Raft group that stores shards.
///
/// If the group is still in joint consensus, an earlier attempt at a voter change was interrupted, and this leader must
/// complete the change.
fn next_data_task(
    record: &pb::GroupRecord,
    own: ReplicaId,
    members: &Members,
    current: &BTreeSet<ReplicaId>,
) -> Option<GroupTask> {
    if !members.committed {
        return None;
    }
    let voters = voters_of(record).map(|replica| ReplicaId::new(replica.replica_id));
    let voters: BTreeSet<ReplicaId> = voters.collect();
    if members.joint {
        return Some(GroupTask::Change(wanted_voters(record, &voters)));
    }
    if !record.formed {
        let formed = Op::GroupFormed(pb::GroupFormed {
            group_id: record.group_id,
            membership: Some(membership(members)),
        });
        return (members.voters == voters).then_some(GroupTask::Report("reporting a formed group", formed));
    }
    let Some(change) = &record.change else {
        // Remove learners left behind by an aborted change.
        let stray = members
            .learners
            .iter()
            .find(|id| !record.replicas.iter().any(|replica| replica.replica_id == id.get()));
        return stray.map(|id| GroupTask::RemoveLearner(*id));
    };
    let add = ids(&change.add);
    if change.ready && is_aborted(record, change, &voters, members) {
        if let Some(left) = add.iter().find(|id| members.learners.contains(id)) {
            return Some(GroupTask::RemoveLearner(*left));
        }
        let abort = pb::AbortChange {
            group_id: record.group_id,
            epoch: change.epoch,
            membership: Some(membership(members)),
            why: "too few of the new voters are responding".into(),
        };
        return Some(GroupTask::Report(
            "reporting an aborted replica change",
            Op::AbortChange(abort),
        ));
    }
    if let Some(new) = add.iter().find(|id| !members.contains(**id)) {
        return Some(GroupTask::AddLearner(*new));
    }
    if !change.ready {
        let caught_up = record.replicas.iter().find(|replica| {
            let id = ReplicaId::new(replica.replica_id);
            add.contains(&id) && !replica.caught_up && current.contains(&id)
        });
        return caught_up.map(|replica| {
            let report = pb::ReplicaCaughtUp {
                group_id: record.group_id,
                epoch: change.epoch,
                replica_id: replica.replica_id,
            };
            GroupTask::Report("reporting a caught-up replica", Op::ReplicaCaughtUp(report))
        });
    }
    let wanted = wanted_voters(record, &voters);
    if members.voters == wanted {
        let committed = pb::ChangeCommitted {
            group_id: record.group_id,
            epoch: change.epoch,
            membership: Some(membership(members)),
        };
        return Some(GroupTask::Report(
            "reporting a committed replica change",
            Op::ChangeCommitted(committed),
        ));
    }
    if !wanted.contains(&own) {
        // A leader that is being removed first transfers leadership to a voter that stays. If the change replaces all
        // current voters, no replica can take over yet, so the leader executes the change itself.
        let candidate = wanted
            .iter()
            .find(|id| members.voters.contains(id) && current.contains(id));
        if let Some(candidate) = candidate {
            return Some(GroupTask::TransferLeadership(*candidate));
        }
    }
    Some(GroupTask::Change(wanted))
}

/// Returns the next task for the catalog leader.
fn next_catalog_task(
    wanted: &pb::MetaMembership,
    members: &Members,
    current: &BTreeSet<ReplicaId>,
) -> Option<GroupTask> {
    if !members.committed || wanted.voters.is_empty() {
        return None;
    }
    let (voters, learners) = (ids(&wanted.voters), ids(&wanted.learners));
    if members.joint {
        return Some(GroupTask::Change(voters));
    }
    let missing = voters.union(&learners).find(|id| !members.contains(**id));
    if let Some(new) = missing {
        return Some(GroupTask::AddLearner(*new));
    }
    if members.voters != voters {
        let ready = voters.difference(&members.voters).all(|id| current.contains(id));
        return ready.then_some(GroupTask::Change(voters));
    }
    let stray = members.learners.iter().find(|id| !learners.contains(id));
    stray.map(|id| GroupTask::RemoveLearner(*id))
}

fn to_change_error(group: GroupId, error: &ProposeError) -> ChangeError {
    match error {
        ProposeError::NotLeader { leader, .. } => ChangeError::NotLeader { group, leader: *leader },
        ProposeError::Stopped { reason, .. } | ProposeError::Damaged(reason) => ChangeError::Stopped {
            group,
            reason: reason.clone(),
        },
        ProposeError::Unknown { .. } => ChangeError::Unknown { group },
    }
}

/// Runs the leader's tasks, such as membership changes and shard moves, for the Raft groups that this node leads.
pub(crate) struct GroupTasks {
    pub(super) local: Arc<LocalNode>,
    pub(super) catalog: Arc<Catalog>,
    pub(super) blocked: Arc<BlockedOperations>,
    pub(super) consistency: Arc<ConsistencyChecker>,
    pub(super) mover: ShardMover,
    /// Requested leadership transfers that have not started yet, each with its group and target replica.
    transfers: Mutex<Vec<(GroupId, ReplicaId)>>,
    transfer_queued: Notify,
}

impl GroupTasks {
    pub fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>) -> Self {
        let blocked = Arc::<BlockedOperations>::default();
        let consistency = Arc::new(ConsistencyChecker::new(local.clone(), catalog.clone()));
        Self {
            mover: ShardMover::new(local.clone(), catalog.clone(), blocked.clone(), consistency.clone()),
            local,
            catalog,
            blocked,
            consistency,
            transfers: Mutex::default(),
            transfer_queued: Notify::new(),
        }
    }

    /// Runs the tasks of locally led groups until cancelled. Groups run concurrently, with one task per group at a time.
    #[boxed]
    pub async fn run(self: Arc<Self>, token: CancellationToken) {
        let mut busy: HashSet<GroupId> = HashSet::new();
        let mut work: FuturesUnordered<BoxFuture<'static, GroupId>> = FuturesUnordered::new();
        let mut changes = self.local.view.watch();
        let mut events = self.local.groups.events();
        loop {
            changes.borrow_and_update();
            // A transfer waits for its group's current task, because the seals of a split leave no gaps.
            let orders: Vec<_> = self
                .transfers
                .lock()
                .extract_if(.., |(group, _)| !busy.contains(group))
                .collect();
            self.consistency.prune_comparisons();
            for group in self.local.groups.all() {
                if busy.contains(&group.id) {
                    continue;
                }
                if !group.has_quorum(QUORUM_TIMEOUT) {
                    self.consistency.stop_comparing(group.id);
                    continue;
                }
                let ordered = orders
                    .iter()
                    .find(|(id, to)| *id == group.id && group.members().voters.contains(to));
                let duty = ordered.map(|(_, to)| GroupTask::TransferLeadership(*to));
                if let Some(duty) = duty.or_else(|| self.next_task(&group)) {
                    busy.insert(group.id);
                    let tasks = self.clone();
                    work.push(async move { tasks.run_task(group, duty).await }.boxed());
                }
            }
            tokio::select! {
                () = token.cancelled() => return,
                Some(done) = work.next(), if !work.is_empty() => drop(busy.remove(&done)),
                _ = changes.changed() => {}
                // The periodic check covers missed events.
                _ = events.recv() => {}
                () = self.transfer_queued.notified() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Queues a leadership transfer. If the queue is full, the request is dropped, and the placement planner repeats
    /// the request in its next run.
    pub(super) fn queue_transfer(&self, group: GroupId, to: ReplicaId) {
        let mut waiting = self.transfers.lock();
        if waiting.len() < MAX_QUEUED_TRANSFERS && !waiting.iter().any(|(id, _)| *id == group) {
            waiting.push((group, to));
            self.transfer_queued.notify_one();
        }
    }

    pub(super) fn next_task(&self, group: &Group) -> Option<GroupTask> {
        let (members, current) = (group.members(), group.in_sync_replicas());
        if group.id == GroupId::META {
            return next_catalog_task(&self.local.view.cluster()?.meta?, &members, &current);
        }
        let duty = next_data_task(
            &*self.local.view.group_record(group.id)?,
            group.replica,
            &members,
            &current,
        );
        if duty.is_some() {
            return duty;
        }
        match self.consistency.comparison_due(group, &current) {
            Some(true) => Some(GroupTask::Compare),
            Some(false) => self.mover.next_move_task(group).or(Some(GroupTask::Compare)),
            None => self.mover.next_move_task(group),
        }
    }

    async fn run_task(&self, group: Group, duty: GroupTask) -> GroupId {
        let id = group.id;
        let work = async {
            match &duty {
                GroupTask::Report(what, op) => {
                    // Confirm leadership before reporting an abort. The log of a deposed leader may show an abort that
                    // was never committed, while the next leader has executed the change.
                    if matches!(op, Op::AbortChange(_))
                        && (group.read_barrier().await.is_err() || self.next_task(&group).as_ref() != Some(&duty))
                    {
                        return Err(ChangeError::NotLeader {
                            group: id,
                            leader: None,
                        });
                    }
                    if !self.catalog.try_propose(what, op.clone()).await {
                        // Back off, so that a rejected proposal is not repeated in a tight loop.
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                    Ok(())
                }
                GroupTask::AddLearner(replica) => self.add_learner(&group, *replica).await,
                GroupTask::RemoveLearner(replica) => group.remove_learner(*replica).await.map(drop),
                GroupTask::Change(voters) if id == GroupId::META => self.change_meta_voters(&group, voters).await,
                GroupTask::Change(voters) => self.change_voters(&group, voters).await,
                GroupTask::TransferLeadership(to) => group.transfer_leader(*to, TRANSFER_TIMEOUT).await,
                GroupTask::Seal(on) => self
                    .mover
                    .seal_shard(&group, on)
                    .await
                    .map_err(|e| to_change_error(id, &e)),
                GroupTask::AbortMove(on, why) => {
                    self.mover.request_move_abort(&group, on, why.clone()).await;
                    Ok(())
                }
                GroupTask::Unseal(on) => self
                    .mover
                    .unseal_shard(&group, on)
                    .await
                    .map_err(|e| to_change_error(id, &e)),
                GroupTask::Adopt(on) => self
                    .mover
                    .adopt_shard(&group, on)
                    .await
                    .map_err(|e| to_change_error(id, &e)),
                GroupTask::Compare => self
                    .consistency
                    .compare(&group)
                    .await
                    .map_err(|e| to_change_error(id, &e)),
            }
        };
        match tokio::time::timeout(TASK_TIMEOUT, work).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                match error {
                    ChangeError::NotLeader { .. } | ChangeError::InProgress { .. } => {
                        tracing::debug!(group = %id, ?duty, %error, "group task failed; retrying");
                    }
                    ChangeError::Rejected { .. }
                    | ChangeError::TimedOut { .. }
                    | ChangeError::Stopped { .. }
                    | ChangeError::Unknown { .. } => {
                        tracing::warn!(group = %id, ?duty, %error, "group task failed; retrying");
                    }
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Err(_) => tracing::warn!(group = %id, ?duty, "group task timed out after {TASK_TIMEOUT:?}; retrying"),
        }
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::LogIndex;

    fn set(raw: &[u64]) -> BTreeSet<ReplicaId> {
        ids(raw)
    }

    fn members(voters: &[u64], learners: &[u64]) -> Members {
        Members {
            voters: set(voters),
            learners: set(learners),
            committed: true,
            index: LogIndex::new(9),
            ..Members::default()
        }
    }

    fn record(voters: &[u64], learners: &[u64], remove: &[u64], ready: bool) -> pb::GroupRecord {
        let replica = |role: pb::ReplicaRole| {
            move |id: &u64| pb::ReplicaRecord {
                replica_id: *id,
                node_id: *id,
                role: role.into(),
                ..pb::ReplicaRecord::default()
            }
        };
        let voters = voters.iter().map(replica(pb::ReplicaRole::Voter));
        let change = pb::ReplicaChange {
            epoch: 4,
            add: learners.to_vec(),
            remove: remove.to_vec(),
            ready,
            ..pb::ReplicaChange::default()
        };
        pb::GroupRecord {
            group_id: 7,
            formed: true,
            epoch: 4,
            replicas: voters
                .chain(learners.iter().map(replica(pb::ReplicaRole::Learner)))
                .collect(),
            change: (!learners.is_empty() || !remove.is_empty()).then_some(change),
            ..pb::GroupRecord::default()
        }
    }

    #[test]
    fn any_leader_resumes_a_change_step_by_step() {
        let own = ReplicaId::new(1);
        let before = record(&[1, 2, 3], &[4], &[3], false);
        let step = |record: &pb::GroupRecord, members: &Members, current: &[u64]| {
            next_data_task(record, own, members, &set(current))
        };
        assert_eq!(
            step(&before, &members(&[1, 2, 3], &[]), &[1, 2]),
            Some(GroupTask::AddLearner(ReplicaId::new(4)))
        );
        assert_eq!(
            step(&before, &members(&[1, 2, 3], &[4]), &[1, 2]),
            None,
            "the learner has not caught up"
        );
        let caught_up = step(&before, &members(&[1, 2, 3], &[4]), &[1, 2, 4]);
        assert!(matches!(caught_up, Some(GroupTask::Report(_, Op::ReplicaCaughtUp(_)))));
        let ready = record(&[1, 2, 3], &[4], &[3], true);
        assert_eq!(
            step(&ready, &members(&[1, 2, 3], &[4]), &[1, 2, 4]),
            Some(GroupTask::Change(set(&[1, 2, 4])))
        );
        let joint = Members {
            joint: true,
            ..members(&[1, 2, 3, 4], &[])
        };
        assert_eq!(
            step(&ready, &joint, &[1, 2, 4]),
            Some(GroupTask::Change(set(&[1, 2, 4]))),
            "the new leader completes the joint change"
        );
        let entered = Members {
            committed: false,
            ..joint
        };
        assert_eq!(
            step(&ready, &entered, &[1, 2, 4]),
            None,
            "the joint change is not committed yet"
        );
        let done = step(&ready, &members(&[1, 2, 4], &[]), &[1, 2, 4]);
        assert!(matches!(done, Some(GroupTask::Report(_, Op::ChangeCommitted(_)))));
        let over = record(&[1, 2, 4], &[], &[], false);
        assert_eq!(step(&over, &members(&[1, 2, 4], &[]), &[1, 2, 4]), None);
        assert_eq!(
            step(&over, &members(&[1, 2, 4], &[9]), &[1, 2, 4]),
            Some(GroupTask::RemoveLearner(ReplicaId::new(9)))
        );
    }

    /// The next leader sees the abort in the log and must not execute the change.
    #[test]
    fn aborted_change_is_reported_and_not_executed() {
        let own = ReplicaId::new(1);
        let abort = |duty: &Option<GroupTask>| match duty {
            Some(GroupTask::Report(_, Op::AbortChange(abort))) => abort.membership.clone(),
            _ => None,
        };
        let current = set(&[1, 2, 4]);
        let fewer = pb::GroupRecord {
            membership_index: 9,
            ..record(&[1, 2, 3], &[], &[3], true)
        };
        let now = members(&[1, 2, 3], &[]);
        assert_eq!(
            next_data_task(&fewer, own, &now, &current),
            Some(GroupTask::Change(set(&[1, 2])))
        );
        let once_more = Members {
            index: LogIndex::new(10),
            ..now.clone()
        };
        assert_eq!(
            abort(&next_data_task(&fewer, own, &once_more, &current)),
            Some(membership(&once_more))
        );
        let two_more = pb::GroupRecord {
            membership_index: 9,
            ..record(&[1, 2, 3], &[4, 5], &[3], true)
        };
        assert_eq!(
            next_data_task(&two_more, own, &members(&[1, 2, 3], &[4]), &current),
            Some(GroupTask::RemoveLearner(ReplicaId::new(4)))
        );
        assert_eq!(
            abort(&next_data_task(&two_more, own, &now, &current)),
            Some(membership(&now))
        );
    }

    #[test]
    fn leader_being_removed_transfers_leadership() {
        let ready = record(&[1, 2, 3], &[4], &[1], true);
        let duty = next_data_task(&ready, ReplicaId::new(1), &members(&[1, 2, 3], &[4]), &set(&[1, 3, 4]));
        assert_eq!(duty, Some(GroupTask::TransferLeadership(ReplicaId::new(3))));
    }

    #[test]
    fn group_is_formed_once_it_has_all_voters() {
        let mut new = record(&[1, 2, 3], &[], &[], false);
        new.formed = false;
        let own = ReplicaId::new(2);
        assert_eq!(next_data_task(&new, own, &members(&[1, 2], &[]), &set(&[1, 2])), None);
        let duty = next_data_task(&new, own, &members(&[1, 2, 3], &[]), &set(&[2]));
        assert!(matches!(duty, Some(GroupTask::Report(_, Op::GroupFormed(_)))));
    }

    #[test]
    fn catalog_group_converges_to_requested_membership() {
        let wanted = pb::MetaMembership {
            voters: vec![1, 2, 3],
            learners: vec![4],
            epoch: 1,
        };
        let step = |members: &Members, current: &[u64]| next_catalog_task(&wanted, members, &set(current));
        assert_eq!(
            step(&members(&[1], &[2]), &[1, 2]),
            Some(GroupTask::AddLearner(ReplicaId::new(3)))
        );
        assert_eq!(
            step(&members(&[1], &[2, 3, 4]), &[1, 2]),
            None,
            "one learner has not caught up"
        );
        assert_eq!(
            step(&members(&[1], &[2, 3, 4]), &[1, 2, 3]),
            Some(GroupTask::Change(set(&[1, 2, 3])))
        );
        assert_eq!(
            step(&members(&[1, 2, 3], &[4, 5]), &[1, 2, 3]),
            Some(GroupTask::RemoveLearner(ReplicaId::new(5)))
        );
        assert_eq!(step(&members(&[1, 2, 3], &[4]), &[1, 2, 3]), None);
    }
}
