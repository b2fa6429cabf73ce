//! Checks that the replicas of each Raft group that this node leads have identical state, and rebuilds a replica that
//! diverges from the majority.
//!
//! Log entries written before feature level 2 could make replicas diverge, and later entries do not repair that.
//!
//! The leader compares the digests of all shards before it acts. A replica is correct only if it agrees with the
//! majority on every shard, because a rebuilt replica receives its whole state from the leader.
//!
//! A digest omits the messages, because checksums detect corrupt bytes, and any divergence also changes the shard's
//! record. Results are not persisted, because comparing again is cheap, and a replaced disk would invalidate them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;

use super::TRANSFER_TIMEOUT;
use super::shard_moves::MoveBlocker;
use crate::base::abbreviate_list;
use crate::base::alarms::AlarmKind;
use crate::catalog::Catalog;
use crate::local::LocalNode;
use crate::machine::GroupOutcome;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, ShardId};
use crate::raft::transport::PeerMethod;
use crate::raft::{Applied, Group, ProposeError};
use crate::wire::internal as pb;
use pb::group_command::Op as GroupOp;
use pb::{CompareStep, MoveStep};

/// Maximum number of shards checked by one Raft log entry. Replicas compute the shard digests while they apply the
/// entry, which takes about a millisecond per 200,000 stored message IDs.
const SHARDS_MAX: usize = 16;
/// Number of shards without message IDs, producers or consumers that count as one shard towards [`SHARDS_MAX`].
const SMALL_SHARDS_PER_SHARD: usize = 32;
/// Delay before a leader starts to compare its group's replicas after a leader or membership change. Also the delay
/// before an incomplete comparison is retried.
const START_DELAY: Duration = Duration::from_secs(10);
/// Timeout for a replica to return its digests.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(2);
const PURGE_TIMEOUT: Duration = Duration::from_secs(5);
const PURGE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of shards listed in a log or alarm message.
const MAX_LISTED_SHARDS: usize = 5;

/// The digests that each replica returned, one for each compared shard.
type Digests = BTreeMap<ReplicaId, Vec<u64>>;

/// The progress of a leader's check that all replicas of its Raft group have identical shards. The check restarts when
/// the group's membership changes.
struct Comparison {
    epoch: u64,
    /// Earliest time at which the comparison starts.
    start_at: Instant,
    /// True if a shard move is waiting for this comparison. The comparison then runs before any shard move.
    urgent: bool,
    /// The shards that remain to be compared, or `None` before the comparison starts.
    remaining: Option<Vec<ShardId>>,
    compared: Vec<ShardId>,
    digests_by_replica: Digests,
    finished: bool,
    /// True if the comparison has finished and no majority of the voters had identical shards.
    undecided: bool,
}

impl Comparison {
    fn new(epoch: u64) -> Self {
        Self {
            epoch,
            start_at: Instant::now() + START_DELAY,
            urgent: false,
            remaining: None,
            compared: Vec::new(),
            digests_by_replica: Digests::new(),
            finished: false,
            undecided: false,
        }
    }

    /// Returns the next shards to compare. They remain pending until [`record`](Self::record) is called.
    fn next(&mut self, all: impl FnOnce() -> Vec<ShardId>, is_small: impl Fn(ShardId) -> bool) -> Vec<ShardId> {
        let left = self.remaining.get_or_insert_with(all);
        let mut cost = 0;
        let excluded = left.iter().rposition(|shard| {
            cost += if is_small(*shard) { 1 } else { SMALL_SHARDS_PER_SHARD };
            cost > SHARDS_MAX * SMALL_SHARDS_PER_SHARD
        });
        left[excluded.map_or(0, |at| at + 1)..].to_vec()
    }

    /// Records the replicas' digests for the shards that were just compared. Returns true if no shards remain.
    fn record(&mut self, shards: Vec<ShardId>, answers: Digests) -> bool {
        if let Some(left) = &mut self.remaining {
            left.truncate(left.len() - shards.len());
        }
        self.compared.extend(shards);
        for (replica, digests) in answers {
            self.digests_by_replica.entry(replica).or_default().extend(digests);
        }
        self.remaining.as_ref().is_some_and(Vec::is_empty)
    }
}

/// The result of comparing the shards of a Raft group's replicas.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// The shards of these replicas differ from those of the majority of the voters.
    Diverged(BTreeSet<ReplicaId>),
    /// No majority of the voters has identical digests for all shards.
    Undecided,
}

fn evaluate_digests(voters: &BTreeSet<ReplicaId>, answers: &Digests) -> Verdict {
    let mut alike: BTreeMap<&Vec<u64>, usize> = BTreeMap::new();
    for (replica, digests) in answers {
        *alike.entry(digests).or_default() += usize::from(voters.contains(replica));
    }
    if alike.len() <= 1 {
        return Verdict::Equal;
    }
    match alike.iter().find(|(_, count)| **count * 2 > voters.len()) {
        None => Verdict::Undecided,
        Some((right, _)) => {
            let odd = answers.iter().filter(|(_, digests)| digests != right);
            Verdict::Diverged(odd.map(|(replica, _)| *replica).collect())
        }
    }
}

/// Lists the shards on which the replicas differ, for log and alarm messages.
fn describe_divergent_shards(compared: &[ShardId], answers: &Digests) -> String {
    let differs = |at: &usize| {
        let digests: BTreeSet<_> = answers.values().map(|digests| digests.get(*at)).collect();
        digests.len() > 1
    };
    let found: Vec<ShardId> = (0..compared.len()).filter(differs).map(|at| compared[at]).collect();
    abbreviate_list(found.iter(), MAX_LISTED_SHARDS)
}

/// Compares the replicas of the Raft groups that this node leads, and responds when other leaders compare this node's
/// replicas.
pub(super) struct ConsistencyChecker {
    local: Arc<LocalNode>,
    catalog: Arc<Catalog>,
    comparisons: Mutex<HashMap<GroupId, Comparison>>,
}

impl ConsistencyChecker {
    pub(super) fn new(local: Arc<LocalNode>, catalog: Arc<Catalog>) -> Self {
        Self {
            local,
            catalog,
            comparisons: Mutex::default(),
        }
    }

    /// Returns `Some` if the group's replicas are due to be compared and are all available. The value is true if a
    /// shard move is waiting for the comparison.
    pub(super) fn comparison_due(&self, group: &Group, current: &BTreeSet<ReplicaId>) -> Option<bool> {
        let record = self.local.view.group_record(group.id)?;
        if self.local.peers.is_none() || record.replicas.len() < 2 {
            return None;
        }
        let urgent = {
            let mut all = self.comparisons.lock();
            let known = all.entry(group.id).or_insert_with(|| Comparison::new(record.epoch));
            if known.epoch != record.epoch {
                *known = Comparison::new(record.epoch);
            }
            if known.finished || (!known.urgent && Instant::now() < known.start_at) {
                return None;
            }
            known.urgent
        };
        let is_there = |replica: &pb::ReplicaRecord| current.contains(&ReplicaId::new(replica.replica_id));
        let can = record.formed && record.replicas.iter().all(is_there) && self.may_compare(group.id, &record);
        can.then_some(urgent)
    }

    /// Returns true if the group's replicas can be compared now: no membership change is in progress, and all shard
    /// moves into or out of the group are still only planned.
    fn may_compare(&self, group: GroupId, record: &pb::GroupRecord) -> bool {
        let moves = self.local.view.moves_of(group);
        record.change.is_none() && moves.iter().all(|on| on.moving.step() == MoveStep::Planned)
    }

    /// Discards the replica comparison of a group that this node no longer leads. The new leader starts again.
    pub(super) fn stop_comparing(&self, group: GroupId) {
        if self.comparisons.lock().remove(&group).is_some() {
            self.local
                .alarms
                .clear_for(AlarmKind::ReplicasDiffer, &group.to_string());
        }
    }

    /// Discards the replica comparisons of groups that no longer run on this node.
    pub(super) fn prune_comparisons(&self) {
        let is_gone = |group: &&GroupId| self.local.groups.get(**group).is_none();
        let gone: Vec<GroupId> = self.comparisons.lock().keys().filter(is_gone).copied().collect();
        gone.into_iter().for_each(|group| self.stop_comparing(group));
    }

    fn with_comparison<T>(&self, group: GroupId, f: impl FnOnce(&mut Comparison) -> T) -> Option<T> {
        self.comparisons.lock().get_mut(&group).map(f)
    }

    /// Returns true if the shard's digest covers only its state record.
    fn is_small(&self, shard: ShardId) -> bool {
        let Some(handle) = self.local.groups.directory().get(shard) else {
            return true;
        };
        let (at, stream) = (handle.positions(), self.local.view.stream_of(shard));
        // A mirror has no expiry deadlines, even if it has producers.
        let is_writer = stream.is_some_and(|stream| stream.written_elsewhere().is_none());
        is_writer && at.ids == 0 && at.due.producers.is_none() && handle.consumers().is_empty()
    }

    /// Compares the next few shards across the group's replicas. After the last shard, rebuilds a diverged replica or
    /// raises an alarm if needed.
    pub(super) async fn compare(&self, group: &Group) -> Result<(), ProposeError> {
        let Some(record) = self.local.view.group_record(group.id) else {
            return Ok(());
        };
        let all = || {
            let shards = self.local.groups.directory().of_group(group.id);
            shards.iter().map(|handle| handle.shard).collect()
        };
        let Some(shards) = self.with_comparison(group.id, |known| known.next(all, |shard| self.is_small(shard))) else {
            return Ok(());
        };
        let over = |known: &mut Comparison| (known.finished, known.urgent) = (true, false);
        if shards.is_empty() {
            self.with_comparison(group.id, over);
            return Ok(());
        }
        let again = |known: &mut Comparison| *known = Comparison::new(known.epoch);
        let (index, answers) = self.collect_digests(group, &record, &shards).await?;
        let Some(answers) = answers else {
            self.with_comparison(group.id, again);
            return Ok(());
        };
        let finished = self.with_comparison(group.id, |known| {
            let done = known.record(shards, answers);
            done.then(|| {
                (
                    std::mem::take(&mut known.compared),
                    std::mem::take(&mut known.digests_by_replica),
                )
            })
        });
        let Some((compared, mut answers)) = finished.flatten() else {
            return Ok(());
        };
        // Ignore replicas that did not return a digest for every shard. That happens if their node was removed during
        // the comparison.
        answers.retain(|_, digests| digests.len() == compared.len());
        let subject = group.id.to_string();
        match evaluate_digests(&group.members().voters, &answers) {
            Verdict::Equal => {
                self.local.alarms.clear_for(AlarmKind::ReplicasDiffer, &subject);
                self.with_comparison(group.id, over);
            }
            Verdict::Undecided => {
                self.purge_logs(group, &record.replicas, index).await;
                let what = describe_divergent_shards(&compared, &answers);
                let reason = format!(
                    "the replicas of {} differ in {what}, and no majority agrees: no replica was rebuilt, and these \
                     shards cannot be moved; see docs/operate/recovery.md",
                    group.id
                );
                self.local.alarms.raise_for(AlarmKind::ReplicasDiffer, &subject, reason);
                self.with_comparison(group.id, over);
                self.with_comparison(group.id, |known| known.undecided = true);
            }
            Verdict::Diverged(odd) => {
                let (what, named) = (
                    describe_divergent_shards(&compared, &answers),
                    odd.iter().map(ReplicaId::to_string),
                );
                let named = named.collect::<Vec<_>>().join(", ");
                tracing::error!(group = %group.id, shards = what, replicas = named, "replicas have diverged from the majority");
                self.with_comparison(group.id, again);
                self.rebuild_diverged(group, &record, &odd, index).await;
            }
        }
        Ok(())
    }

    /// Rebuilds one diverged replica, and leaves any others to later comparisons. If the leader itself has diverged, it
    /// transfers leadership instead.
    async fn rebuild_diverged(
        &self,
        group: &Group,
        record: &pb::GroupRecord,
        diverged: &BTreeSet<ReplicaId>,
        index: LogIndex,
    ) {
        let is_odd = |replica: &&pb::ReplicaRecord| diverged.contains(&ReplicaId::new(replica.replica_id));
        let (bad, good): (Vec<_>, Vec<_>) = record.replicas.iter().partition(is_odd);
        if diverged.contains(&group.replica) {
            let voters = group.members().voters;
            let candidate = good
                .iter()
                .map(|replica: &&pb::ReplicaRecord| ReplicaId::new(replica.replica_id));
            // Prevent the planner from transferring leadership back.
            group.record_transfer_request();
            if let Some(candidate) = candidate.filter(|candidate| voters.contains(candidate)).min()
                && let Err(error) = group.transfer_leader(candidate, TRANSFER_TIMEOUT).await
            {
                tracing::warn!(group = %group.id, %error, "cannot transfer leadership away from the diverged replica");
            }
            return;
        }
        let purged = self.purge_logs(group, good, index).await;
        let is_as_before = || {
            let now = self.local.view.group_record(group.id);
            now.is_some_and(|now| now.epoch == record.epoch && self.may_compare(group.id, &now))
        };
        if !purged || self.catalog.barrier().await.is_err() || !is_as_before() || !group.is_leader() {
            tracing::info!(group = %group.id, "postponing the rebuild of a diverged replica: the other replicas are not ready");
            return;
        }
        if let Some(replica) = bad.first() {
            let gone = self.request_compare_step(group.id, replica, index, CompareStep::GiveUp, DIGEST_TIMEOUT);
            let done = gone.await.is_some();
            tracing::warn!(group = %group.id, replica = replica.replica_id, done, "requested the rebuild of a diverged replica");
        }
    }

    /// Asks the replicas to purge their Raft logs, so that a rebuilt replica starts from a snapshot. Replaying the old
    /// log entries could make the rebuilt replica diverge again. Returns true if all replicas have purged their logs.
    async fn purge_logs<'a>(
        &self,
        group: &Group,
        replicas: impl IntoIterator<Item = &'a pb::ReplicaRecord>,
        index: LogIndex,
    ) -> bool {
        let asked = replicas
            .into_iter()
            .map(|replica| self.request_compare_step(group.id, replica, index, CompareStep::Purge, PURGE_TIMEOUT));
        join_all(asked).await.iter().all(Option::is_some)
    }

    /// Checks that all replicas agree on a shard before it is moved. The inner error is the reason why the move must
    /// wait.
    pub(super) async fn check_shard_consistent(
        &self,
        group: &Group,
        shard: ShardId,
    ) -> Result<Result<(), MoveBlocker>, ProposeError> {
        let Some(record) = self.local.view.group_record(group.id) else {
            return Ok(Ok(()));
        };
        let (_, answers) = self.collect_digests(group, &record, &[shard]).await?;
        let Some(answers) = answers else {
            return Ok(Err(MoveBlocker::MissingDigest { group: group.id }));
        };
        if evaluate_digests(&group.members().voters, &answers) == Verdict::Equal {
            return Ok(Ok(()));
        }
        self.with_comparison(group.id, |known| {
            if known.finished && !known.undecided {
                *known = Comparison::new(known.epoch);
            }
            known.urgent = !known.finished;
        });
        Ok(Err(MoveBlocker::Diverged { group: group.id, shard }))
    }

    /// Returns each replica's digests of `shards` at the same log index, or `None` if a replica does not respond. Skips
    /// replicas on removed nodes, which never run again.
    async fn collect_digests(
        &self,
        group: &Group,
        record: &pb::GroupRecord,
        shards: &[ShardId],
    ) -> Result<(LogIndex, Option<Digests>), ProposeError> {
        let check = pb::CheckShards {
            shard_ids: shards.iter().map(|shard| shard.get()).collect(),
        };
        let (index, applied) = group
            .execute(self.local.view.feature_level(), GroupOp::CheckShards(check))
            .await?;
        if !matches!(applied, Applied::Command(GroupOutcome::Checked(_))) {
            return Ok((index, None));
        }
        let comes_back = |replica: &&pb::ReplicaRecord| {
            let node = self.local.view.node(NodeId::new(replica.node_id));
            node.is_none_or(|node| node.state() != pb::NodeState::Removed)
        };
        let answers = record.replicas.iter().filter(comes_back).map(|replica| async move {
            let answer = self.request_compare_step(group.id, replica, index, CompareStep::Tell, DIGEST_TIMEOUT);
            let digests = answer.await?.digests;
            (digests.len() == shards.len()).then(|| (ReplicaId::new(replica.replica_id), digests))
        });
        Ok((index, join_all(answers).await.into_iter().collect()))
    }

    async fn request_compare_step(
        &self,
        group: GroupId,
        replica: &pb::ReplicaRecord,
        index: LogIndex,
        step: CompareStep,
        timeout: Duration,
    ) -> Option<pb::Compared> {
        let call = pb::CompareReplica {
            group_id: group.get(),
            replica_id: replica.replica_id,
            index: index.get(),
            step: step.into(),
        };
        let node = NodeId::new(replica.node_id);
        let Some(peers) = self.local.peers_for(node) else {
            return tokio::time::timeout(timeout, self.handle_compare_step(&call))
                .await
                .ok()
                .flatten();
        };
        let ping = pb::NodePing {
            compare: Some(call),
            ..pb::NodePing::default()
        };
        let answer = peers.call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), timeout);
        pb::NodePong::decode(answer.await.ok()?).ok()?.compared
    }

    /// Handles a request from the group's leader during a replica comparison, such as a request for shard digests.
    /// Returns `None` if the local replica is missing or has failed.
    pub(super) async fn handle_compare_step(&self, call: &pb::CompareReplica) -> Option<pb::Compared> {
        let (id, index) = (GroupId::new(call.group_id), LogIndex::new(call.index));
        let group = self.local.groups.get(id)?;
        if group.replica.get() != call.replica_id || group.fault().is_some() {
            return None;
        }
        match call.step() {
            CompareStep::Tell => {
                if !group.wait_applied(index, DIGEST_TIMEOUT).await {
                    return None;
                }
                let digests = group.digests_at(index)?;
                Some(pb::Compared { digests })
            }
            CompareStep::Purge => {
                group.set_floor(index);
                while group.is_below_floor() {
                    self.local.groups.purge_to_floors().await;
                    tokio::time::sleep(PURGE_POLL_INTERVAL).await;
                }
                Some(pb::Compared::default())
            }
            CompareStep::GiveUp => {
                // Decline if this replica has become the leader or is not the one that was compared. The comparison
                // will be repeated.
                if group.status().is_leader || group.digests_at(index).is_none() {
                    return None;
                }
                self.local.groups.stop_diverged(&group);
                Some(pb::Compared::default())
            }
            CompareStep::Unspecified => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digests(all: &[&[u64]]) -> Digests {
        let ids = (1..).map(ReplicaId::new);
        ids.zip(all.iter().map(|digests| digests.to_vec())).collect()
    }

    fn ids(raw: &[u64]) -> BTreeSet<ReplicaId> {
        raw.iter().copied().map(ReplicaId::new).collect()
    }

    #[test]
    fn replica_that_differs_in_any_shard_is_diverged() {
        let voters = ids(&[1, 2, 3]);
        assert_eq!(
            evaluate_digests(&voters, &digests(&[&[7, 8], &[7, 8], &[7, 8]])),
            Verdict::Equal
        );
        assert_eq!(
            evaluate_digests(&voters, &digests(&[&[7, 8], &[7, 9], &[7, 8]])),
            Verdict::Diverged(ids(&[2]))
        );
        let two = digests(&[&[7, 8, 1], &[7, 9, 1], &[6, 8, 1]]);
        assert_eq!(
            evaluate_digests(&voters, &two),
            Verdict::Undecided,
            "no two replicas agree on all shards"
        );
        assert_eq!(
            evaluate_digests(&ids(&[1, 2]), &digests(&[&[7], &[8]])),
            Verdict::Undecided
        );
        // A learner does not count towards the majority, but can still be found to have diverged.
        assert_eq!(
            evaluate_digests(&ids(&[1]), &digests(&[&[7], &[8]])),
            Verdict::Diverged(ids(&[2]))
        );
        assert_eq!(describe_divergent_shards(&[4, 5, 6].map(ShardId::new), &two), "s4, s5");
    }

    #[test]
    fn small_shards_share_an_entry() {
        let all: Vec<ShardId> = (1..=1_000).map(ShardId::new).collect();
        let mut comparison = Comparison::new(1);
        assert_eq!(comparison.next(|| all.clone(), |_| true).len(), 512);
        assert_eq!(comparison.next(Vec::new, |shard| shard.get() <= 985).len(), 15 + 32);
    }

    #[test]
    fn every_shard_is_compared_exactly_once() {
        let all: Vec<ShardId> = (1..=40).map(ShardId::new).collect();
        let mut comparison = Comparison::new(1);
        let mut rounds = 0;
        loop {
            let shards = comparison.next(|| all.clone(), |_| false);
            assert!(shards.len() <= SHARDS_MAX);
            rounds += 1;
            let digests = shards.iter().map(|shard| shard.get()).collect();
            if comparison.record(shards, Digests::from([(ReplicaId::new(1), digests)])) {
                break;
            }
        }
        assert_eq!(rounds, 3);
        let seen: BTreeSet<u64> = comparison.digests_by_replica[&ReplicaId::new(1)]
            .iter()
            .copied()
            .collect();
        assert_eq!(seen.len(), 40);
    }
}
