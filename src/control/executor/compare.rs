//! Compares the replicas of each group that is led here, shard by shard, and has a replica rebuilt that differs from
//! the majority. Entries written before feature level 2 could leave replicas unequal, and nothing later makes them
//! equal (docs/decisions/0066).
//!
//! A leader compares all shards of its group before it decides: a replica is right only if it agrees with the majority
//! in all of them, since a rebuilt replica gets its whole state from the leader.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use prost::Message;

use super::TRANSFER;
use crate::base::alarms::AlarmKind;
use crate::base::some_of;
use crate::control::Control;
use crate::machine::GroupOutcome;
use crate::model::{GroupId, LogIndex, NodeId, ReplicaId, ShardId};
use crate::raft::transport::PeerMethod;
use crate::raft::{Applied, Group, ProposeError};
use crate::wire::internal as pb;
use pb::group_command::Op as GroupOp;
use pb::{CompareStep, MoveStep};

/// From this feature level on, entries leave equal replicas equal, and replicas report digests.
const LEVEL: u32 = 2;
/// Shards of one entry. Each replica computes their digests while it applies the entry: this takes about a millisecond
/// for 200,000 message ids, and next to nothing without any.
const SHARDS_MAX: usize = 16;
/// A leader starts comparing this long after it took over the group or the group changed, and retries after the same
/// time if a comparison could not be finished.
const CALM: Duration = Duration::from_secs(10);
/// How long a replica may take to return its digests, and to purge its log.
const ANSWER: Duration = Duration::from_secs(2);
const PURGE: Duration = Duration::from_secs(5);
const PURGE_LOOK: Duration = Duration::from_millis(50);
/// Shards that a message names.
const NAMED_MAX: usize = 5;

/// The digests that each replica returned, one for each compared shard.
type Digests = BTreeMap<ReplicaId, Vec<u64>>;

/// How far the comparison of the groups led here has come.
#[derive(Default)]
pub struct Comparisons(Mutex<HashMap<GroupId, Comparison>>);

/// The comparison of one group by one leader. The epoch is that of the group's members.
struct Comparison {
    epoch: u64,
    /// When it starts.
    from: Instant,
    /// A shard waits to be moved, so the comparison comes before the moves.
    urgent: bool,
    /// The shards left to compare; `None`: it has not started.
    left: Option<Vec<ShardId>>,
    compared: Vec<ShardId>,
    answers: Digests,
    over: bool,
    /// It is over, without a majority that agrees.
    undecided: bool,
}

impl Comparison {
    fn new(epoch: u64) -> Self {
        Self {
            epoch,
            from: Instant::now() + CALM,
            urgent: false,
            left: None,
            compared: Vec::new(),
            answers: Digests::new(),
            over: false,
            undecided: false,
        }
    }

    /// The next shards to compare. Returns the same ones until [`note`](Self::note) has recorded their digests.
    fn next(&mut self, all: impl FnOnce() -> Vec<ShardId>) -> Vec<ShardId> {
        let left = self.left.get_or_insert_with(all);
        left[left.len().saturating_sub(SHARDS_MAX)..].to_vec()
    }

    /// Records digests. True: those were the last shards.
    fn note(&mut self, shards: Vec<ShardId>, answers: Digests) -> bool {
        if let Some(left) = &mut self.left {
            left.truncate(left.len() - shards.len());
        }
        self.compared.extend(shards);
        for (replica, digests) in answers {
            self.answers.entry(replica).or_default().extend(digests);
        }
        self.left.as_ref().is_some_and(Vec::is_empty)
    }
}

/// The result of a comparison.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// These replicas differ from the majority of the voters.
    Odd(BTreeSet<ReplicaId>),
    /// No majority agrees on all shards.
    Undecided,
}

fn judge(voters: &BTreeSet<ReplicaId>, answers: &Digests) -> Verdict {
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
            Verdict::Odd(odd.map(|(replica, _)| *replica).collect())
        }
    }
}

/// Names the shards in which the replicas differ.
fn unequal(compared: &[ShardId], answers: &Digests) -> String {
    let differs = |at: &usize| {
        let digests: BTreeSet<_> = answers.values().map(|digests| digests.get(*at)).collect();
        digests.len() > 1
    };
    let found: Vec<ShardId> = (0..compared.len()).filter(differs).map(|at| compared[at]).collect();
    some_of(found.iter(), NAMED_MAX)
}

impl Control {
    /// Whether replicas of a group led here have yet to be compared, and all are available for it. `Some(true)`: a
    /// shard waits to be moved until they are.
    pub(super) fn is_to_compare(&self, group: &Group, current: &BTreeSet<ReplicaId>) -> Option<bool> {
        let record = self.view.group_record(group.id)?;
        if self.peers.is_none() || record.replicas.len() < 2 || self.view.feature_level() < LEVEL {
            return None;
        }
        let urgent = {
            let mut all = self.comparisons.0.lock();
            let known = all.entry(group.id).or_insert_with(|| Comparison::new(record.epoch));
            if known.epoch != record.epoch {
                *known = Comparison::new(record.epoch);
            }
            if known.over || (!known.urgent && Instant::now() < known.from) {
                return None;
            }
            known.urgent
        };
        let is_there = |replica: &pb::ReplicaRecord| current.contains(&ReplicaId::new(replica.replica_id));
        let can = record.formed && record.replicas.iter().all(is_there) && self.may_compare(group.id, &record);
        can.then_some(urgent)
    }

    /// Whether no replica is being added or removed, and no shard is between two groups.
    fn may_compare(&self, group: GroupId, record: &pb::GroupRecord) -> bool {
        let moves = self.view.moves_of(group);
        record.change.is_none() && moves.iter().all(|on| on.moving.step() == MoveStep::Planned)
    }

    /// The group is not led here any more: its new leader compares.
    pub(super) fn stop_comparing(&self, group: GroupId) {
        if self.comparisons.0.lock().remove(&group).is_some() {
            self.alarms.clear_for(AlarmKind::ReplicasDiffer, &group.to_string());
        }
    }

    /// Forgets groups that are not here any more.
    pub(super) fn stop_comparing_gone(&self) {
        let is_gone = |group: &&GroupId| self.groups.get(**group).is_none();
        let gone: Vec<GroupId> = self.comparisons.0.lock().keys().filter(is_gone).copied().collect();
        gone.into_iter().for_each(|group| self.stop_comparing(group));
    }

    fn with_comparison<T>(&self, group: GroupId, f: impl FnOnce(&mut Comparison) -> T) -> Option<T> {
        self.comparisons.0.lock().get_mut(&group).map(f)
    }

    /// Compares the next shards. After the last of them it decides what to do.
    pub(super) async fn compare(&self, group: &Group) -> Result<(), ProposeError> {
        let Some(record) = self.view.group_record(group.id) else {
            return Ok(());
        };
        let all = || {
            let here = self.groups.directory().all();
            let ours = here.iter().filter(|handle| handle.group() == group.id);
            ours.map(|handle| handle.shard).collect()
        };
        let Some(shards) = self.with_comparison(group.id, |known| known.next(all)) else {
            return Ok(());
        };
        let over = |known: &mut Comparison| (known.over, known.urgent) = (true, false);
        if shards.is_empty() {
            self.with_comparison(group.id, over);
            return Ok(());
        }
        let again = |known: &mut Comparison| *known = Comparison::new(known.epoch);
        let (index, answers) = self.ask_digests(group, &record, &shards).await?;
        let Some(answers) = answers else {
            self.with_comparison(group.id, again);
            return Ok(());
        };
        let finished = self.with_comparison(group.id, |known| {
            let done = known.note(shards, answers);
            done.then(|| (std::mem::take(&mut known.compared), std::mem::take(&mut known.answers)))
        });
        let Some((compared, mut answers)) = finished.flatten() else {
            return Ok(());
        };
        // Drops a replica that answered only for some shards: its node was removed meanwhile.
        answers.retain(|_, digests| digests.len() == compared.len());
        let subject = group.id.to_string();
        match judge(&group.members().voters, &answers) {
            Verdict::Equal => {
                self.alarms.clear_for(AlarmKind::ReplicasDiffer, &subject);
                self.with_comparison(group.id, over);
            }
            Verdict::Undecided => {
                self.purge_logs(group, &record.replicas, index).await;
                let what = unequal(&compared, &answers);
                let reason = format!(
                    "the replicas of {} differ in {what}, and no majority agrees: nothing is changed, and these shards do not move; \
                     docs/guides/cluster.md says what to do",
                    group.id
                );
                self.alarms.raise_for(AlarmKind::ReplicasDiffer, &subject, reason);
                self.with_comparison(group.id, over);
                self.with_comparison(group.id, |known| known.undecided = true);
            }
            Verdict::Odd(odd) => {
                let (what, named) = (unequal(&compared, &answers), odd.iter().map(ReplicaId::to_string));
                let named = named.collect::<Vec<_>>().join(", ");
                tracing::error!(group = %group.id, shards = what, replicas = named, "replicas differ from the majority");
                self.with_comparison(group.id, again);
                self.replace_odd(group, &record, &odd, index).await;
            }
        }
        Ok(())
    }

    /// Has one replica that differs rebuilt; the others follow after it. A leader that differs hands over first.
    async fn replace_odd(&self, group: &Group, record: &pb::GroupRecord, odd: &BTreeSet<ReplicaId>, index: LogIndex) {
        let is_odd = |replica: &&pb::ReplicaRecord| odd.contains(&ReplicaId::new(replica.replica_id));
        let (bad, good): (Vec<_>, Vec<_>) = record.replicas.iter().partition(is_odd);
        if odd.contains(&group.replica) {
            let voters = group.members().voters;
            let candidate = good
                .iter()
                .map(|replica: &&pb::ReplicaRecord| ReplicaId::new(replica.replica_id));
            // This keeps the planner from handing the group back.
            group.record_order();
            if let Some(candidate) = candidate.filter(|candidate| voters.contains(candidate)).min()
                && let Err(error) = group.transfer_leader(candidate, TRANSFER).await
            {
                tracing::warn!(group = %group.id, %error, "the replica that differs still leads");
            }
            return;
        }
        let purged = self.purge_logs(group, good, index).await;
        let is_as_before = || {
            let now = self.view.group_record(group.id);
            now.is_some_and(|now| now.epoch == record.epoch && self.may_compare(group.id, &now))
        };
        if !purged || self.barrier().await.is_err() || !is_as_before() || !group.leads() {
            tracing::info!(group = %group.id, "the replica that differs stays for now: the others are not ready");
            return;
        }
        if let Some(replica) = bad.first() {
            let gone = self.ask_compared(group.id, replica, index, CompareStep::GiveUp, ANSWER);
            let done = gone.await.is_some();
            tracing::warn!(group = %group.id, replica = replica.replica_id, done, "a replica that differs is to be rebuilt");
        }
    }

    /// Has the replicas purge their logs, so that a rebuilt replica starts from a snapshot: older entries could make it
    /// as unequal as its predecessor was. False: not every replica has purged its log.
    async fn purge_logs<'a>(
        &self,
        group: &Group,
        replicas: impl IntoIterator<Item = &'a pb::ReplicaRecord>,
        index: LogIndex,
    ) -> bool {
        let asked = replicas
            .into_iter()
            .map(|replica| self.ask_compared(group.id, replica, index, CompareStep::Purge, PURGE));
        join_all(asked).await.iter().all(Option::is_some)
    }

    /// Whether all replicas are equal in a shard that is to be moved; otherwise the reason why it must wait.
    pub(super) async fn must_be_equal(
        &self,
        group: &Group,
        shard: ShardId,
    ) -> Result<Result<(), String>, ProposeError> {
        let Some(record) = self
            .view
            .group_record(group.id)
            .filter(|_| self.view.feature_level() >= LEVEL)
        else {
            return Ok(Ok(()));
        };
        let (_, answers) = self.ask_digests(group, &record, &[shard]).await?;
        let Some(answers) = answers else {
            return Ok(Err(format!(
                "not every replica of {} has reported what it has",
                group.id
            )));
        };
        if judge(&group.members().voters, &answers) == Verdict::Equal {
            return Ok(Ok(()));
        }
        self.with_comparison(group.id, |known| {
            if known.over && !known.undecided {
                *known = Comparison::new(known.epoch);
            }
            known.urgent = !known.over;
        });
        Ok(Err(format!("the replicas of {} differ in {shard}", group.id)))
    }

    /// Each replica's digests of some shards, as of one entry; `None`: a replica did not answer. Replicas on removed
    /// nodes are left out, since they never run again.
    async fn ask_digests(
        &self,
        group: &Group,
        record: &pb::GroupRecord,
        shards: &[ShardId],
    ) -> Result<(LogIndex, Option<Digests>), ProposeError> {
        let check = pb::CheckShards {
            shard_ids: shards.iter().map(|shard| shard.get()).collect(),
        };
        let (index, applied) = group
            .execute(self.view.feature_level(), GroupOp::CheckShards(check))
            .await?;
        if !matches!(applied, Applied::Command(GroupOutcome::Checked(_))) {
            return Ok((index, None));
        }
        let comes_back = |replica: &&pb::ReplicaRecord| {
            let node = self.view.node(NodeId::new(replica.node_id));
            node.is_none_or(|node| node.state() != pb::NodeState::Removed)
        };
        let answers = record.replicas.iter().filter(comes_back).map(|replica| async move {
            let answer = self.ask_compared(group.id, replica, index, CompareStep::Tell, ANSWER);
            let digests = answer.await?.digests;
            (digests.len() == shards.len()).then(|| (ReplicaId::new(replica.replica_id), digests))
        });
        Ok((index, join_all(answers).await.into_iter().collect()))
    }

    async fn ask_compared(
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
        let Some(peers) = self.peers.as_ref().filter(|_| node != self.facts.node) else {
            return tokio::time::timeout(timeout, self.compared(&call)).await.ok().flatten();
        };
        let ping = pb::NodePing {
            compare: Some(call),
            ..pb::NodePing::default()
        };
        let answer = peers.call(node, PeerMethod::NodePing, ping.encode_to_vec().into(), timeout);
        pb::NodePong::decode(answer.await.ok()?).ok()?.compared
    }

    /// Carries out a comparison step that the leader of a group requests from the replica here. `None`: the replica is
    /// not here, or failed.
    pub(super) async fn compared(&self, call: &pb::CompareReplica) -> Option<pb::Compared> {
        let (id, index) = (GroupId::new(call.group_id), LogIndex::new(call.index));
        let group = self.groups.get(id)?;
        if group.replica.get() != call.replica_id || group.fault().is_some() {
            return None;
        }
        match call.step() {
            CompareStep::Tell => {
                if !group.wait_applied(index, ANSWER).await {
                    return None;
                }
                let digests = group.checked(index)?;
                Some(pb::Compared { digests })
            }
            CompareStep::Purge => {
                group.set_floor(index);
                while group.is_below_floor() {
                    self.groups.purge_to_floors().await;
                    tokio::time::sleep(PURGE_LOOK).await;
                }
                Some(pb::Compared::default())
            }
            CompareStep::GiveUp => {
                // This replica leads by now, or is not the one that was compared: the comparison is repeated.
                if group.status().is_leader || group.checked(index).is_none() {
                    return None;
                }
                self.groups.give_up(&group);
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
    fn a_replica_that_differs_from_the_majority_in_any_shard_is_odd() {
        let voters = ids(&[1, 2, 3]);
        assert_eq!(judge(&voters, &digests(&[&[7, 8], &[7, 8], &[7, 8]])), Verdict::Equal);
        assert_eq!(
            judge(&voters, &digests(&[&[7, 8], &[7, 9], &[7, 8]])),
            Verdict::Odd(ids(&[2]))
        );
        let two = digests(&[&[7, 8, 1], &[7, 9, 1], &[6, 8, 1]]);
        assert_eq!(judge(&voters, &two), Verdict::Undecided, "no two agree on all");
        assert_eq!(judge(&ids(&[1, 2]), &digests(&[&[7], &[8]])), Verdict::Undecided);
        // A learner does not count for the majority, but can be odd.
        assert_eq!(judge(&ids(&[1]), &digests(&[&[7], &[8]])), Verdict::Odd(ids(&[2])));
        assert_eq!(unequal(&[4, 5, 6].map(ShardId::new), &two), "s4, s5");
    }

    #[test]
    fn every_shard_is_compared_once_before_anything_is_decided() {
        let all: Vec<ShardId> = (1..=40).map(ShardId::new).collect();
        let mut comparison = Comparison::new(1);
        let mut rounds = 0;
        loop {
            let shards = comparison.next(|| all.clone());
            assert!(shards.len() <= SHARDS_MAX);
            rounds += 1;
            let digests = shards.iter().map(|shard| shard.get()).collect();
            if comparison.note(shards, Digests::from([(ReplicaId::new(1), digests)])) {
                break;
            }
        }
        assert_eq!(rounds, 3);
        let seen: BTreeSet<u64> = comparison.answers[&ReplicaId::new(1)].iter().copied().collect();
        assert_eq!(seen.len(), 40);
    }
}
