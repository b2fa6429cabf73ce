//! Safety of the catalog and of the nodes that follow it:
//!
//! - A replica's data is deleted only after the catalog has removed the replica or planned its replacement on the same
//!   node, and only while a majority of the current voters has every applied entry on disk.
//! - The catalog records a replica as deleted only once it is. Until then, its node gets no other replica of the group.
//! - A shard belongs to one stream and one group, and changes its group only after the new group has adopted it.
//!
//! The checker observes every version of the catalog's records, in order, and the logs on each node's disk.

use std::collections::{BTreeMap, BTreeSet};

use mainstem::model::{GroupId, ReplicaId, ShardId};
use mainstem_core::wire::internal as pb;

use super::one_leader::Members;
use super::seal_before_adopt::SealBeforeAdopt;
use super::{Verdict, Violation, violation};
use crate::env::net::NodeNo;

pub const NAME: &str = "the catalog protects all data";

/// The logs on a node's disk, each with its owner and last index.
pub type Logs = BTreeMap<GroupId, (ReplicaId, u64)>;

#[derive(Default)]
pub struct Catalog {
    /// The node of each existing replica.
    replicas: BTreeMap<(GroupId, ReplicaId), u64>,
    removed: BTreeSet<ReplicaId>,
    /// Replicas that must be deleted before their replacement can start on the same node.
    replaced_in_place: BTreeSet<ReplicaId>,
    /// Removed replicas whose deletion has not been confirmed.
    leaving: BTreeMap<ReplicaId, (GroupId, u64)>,
    nodes_removed: BTreeSet<u64>,
    owners: BTreeMap<ShardId, (String, u64)>,
    disks: BTreeMap<NodeNo, Logs>,
}

impl Catalog {
    /// Records that a node was removed. It will not confirm any more deletions.
    pub fn node_removed(&mut self, node: u64) {
        self.nodes_removed.insert(node);
    }

    pub fn has_catalog_replica(&self, node: u64) -> bool {
        (self.replicas.iter()).any(|((group, _), on)| *group == GroupId::META && *on == node)
    }

    /// Records a node's catalog replica, which replaces any earlier one. Replica 0 means none.
    pub fn node_of_catalog(&mut self, replica: ReplicaId, node: u64) {
        let is_former = |id: ReplicaId, on: u64| on == node && id != replica;
        let former = (self.replicas.iter()).filter(|((of, id), on)| *of == GroupId::META && is_former(*id, **on));
        let former: BTreeSet<ReplicaId> = former.map(|((_, id), _)| *id).collect();
        self.keep_only(GroupId::META, |id| !former.contains(&id));
        if replica.get() != 0 {
            self.replicas.insert((GroupId::META, replica), node);
        }
    }

    /// Checks a new version of a group's record.
    pub fn group(&mut self, record: &pb::GroupRecord) -> Verdict {
        let group = GroupId::new(record.group_id);
        let wrong = |why: String| Err(violation(NAME, format!("{group}: {why}")));
        self.replaced_in_place.extend(replaced_in_place(record));
        let mut nodes = BTreeSet::new();
        let stays =
            |replica: &&pb::ReplicaRecord| !self.replaced_in_place.contains(&ReplicaId::new(replica.replica_id));
        for replica in record.replicas.iter().chain(&record.removed).filter(stays) {
            if !nodes.insert(replica.node_id) {
                return wrong(format!(
                    "n{} has two replicas of the group: {record:?}",
                    replica.node_id
                ));
            }
        }
        let now: BTreeMap<ReplicaId, u64> = (record.replicas.iter())
            .map(|replica| (ReplicaId::new(replica.replica_id), replica.node_id))
            .collect();
        if let Some(back) = now.keys().find(|id| self.removed.contains(id)) {
            return wrong(format!("{back} reappeared after it was removed"));
        }
        self.keep_only(group, |id| now.contains_key(&id));
        for (id, node) in now {
            let first = *self.replicas.entry((group, id)).or_insert(node);
            if first != node {
                return wrong(format!("{id} was on n{first}, and is on n{node}"));
            }
        }
        let leaving: BTreeSet<ReplicaId> = (record.removed.iter())
            .map(|replica| ReplicaId::new(replica.replica_id))
            .collect();
        let over = (self.leaving.iter()).filter(|(id, (of, _))| *of == group && !leaving.contains(id));
        let over: Vec<(ReplicaId, u64)> = over.map(|(id, (_, node))| (*id, *node)).collect();
        for (id, node) in over {
            self.leaving.remove(&id);
            let there = self.disks.get(&(node as NodeNo)).and_then(|logs| logs.get(&group));
            if there.is_some_and(|(owner, _)| *owner == id) && !self.nodes_removed.contains(&node) {
                return wrong(format!("{id} is recorded as deleted, but n{node} still has its log"));
            }
        }
        for replica in &record.removed {
            let id = ReplicaId::new(replica.replica_id);
            self.leaving.insert(id, (group, replica.node_id));
        }
        Ok(())
    }

    /// Records that only the groups for which `exists` returns `true` remain.
    pub fn groups(&mut self, exists: impl Fn(GroupId) -> bool) {
        let known: BTreeSet<GroupId> = self.replicas.keys().map(|(group, _)| *group).collect();
        for group in known
            .into_iter()
            .filter(|group| *group != GroupId::META && !exists(*group))
        {
            self.keep_only(group, |_| false);
            self.leaving.retain(|_, (of, _)| *of != group);
        }
    }

    fn keep_only(&mut self, group: GroupId, stays: impl Fn(ReplicaId) -> bool) {
        let gone = (self.replicas.keys()).filter(|(of, id)| *of == group && !stays(*id));
        let gone: Vec<_> = gone.copied().collect();
        for key in gone {
            self.replicas.remove(&key);
            self.removed.insert(key.1);
        }
    }

    /// Checks a new version of a stream's record against the adoptions recorded in `shards`.
    pub fn stream(&mut self, record: &pb::StreamRecord, shards: &SealBeforeAdopt) -> Verdict {
        for place in &record.shards {
            let shard = ShardId::new(place.shard_id);
            let wrong = |why: String| Err(violation(NAME, format!("{shard}: {why}")));
            let now = (record.stream_id.clone(), place.group_id);
            let Some(before) = self.owners.insert(shard, now.clone()).filter(|before| *before != now) else {
                continue;
            };
            if before.0 != now.0 {
                return wrong(format!("it belongs to the streams {} and {}", before.0, now.0));
            }
            let moved = place.moving.is_some_and(|moving| {
                let there = (moving.from_group, moving.to_group) == (before.1, now.1);
                there && shards.is_adopted(shard, moving.move_id, GroupId::new(now.1))
            });
            if !moved {
                let what = format!("the catalog moved it to g{} from g{}", now.1, before.1);
                return wrong(format!("{what}, but it was not adopted there: {place:?}"));
            }
        }
        Ok(())
    }

    /// Checks the logs that a node now has on disk, and returns the replicas that it has deleted.
    ///
    /// `applied` returns the highest index that any replica of a group has applied, and `members` the membership at
    /// that index.
    pub fn check_disk(
        &mut self,
        node: NodeNo,
        logs: Logs,
        applied: impl Fn(GroupId) -> u64,
        members: impl Fn(GroupId) -> Option<Members>,
    ) -> Result<Vec<ReplicaId>, Violation> {
        let mut gone = Vec::new();
        let before = self.disks.insert(node, logs).unwrap_or_default();
        for (group, (replica, _)) in before {
            let now = self.disks[&node].get(&group);
            if now.is_some_and(|(owner, _)| *owner == replica) {
                continue;
            }
            let wrong = |why: String| {
                Err(violation(
                    NAME,
                    format!("n{node} has removed {replica} of {group}: {why}"),
                ))
            };
            if !self.removed.contains(&replica) && !self.replaced_in_place.contains(&replica) {
                return wrong("the catalog has not approved this".into());
            }
            gone.push(replica);
            // The data of a deleted group is no longer needed.
            if !self.replicas.keys().any(|(of, _)| *of == group) {
                continue;
            }
            let (upto, Some(members)) = (applied(group), members(group)) else {
                continue;
            };
            let has = |voter: &&ReplicaId| {
                let mut disks = self.disks.values().filter_map(|logs| logs.get(&group));
                disks.any(|(owner, last)| owner == *voter && *last >= upto)
            };
            // During joint consensus one majority is enough, because a later entry may have completed the change.
            let enough = |set: &BTreeSet<ReplicaId>| set.iter().filter(has).count() * 2 > set.len();
            if !members.voters.iter().any(enough) {
                let voters = &members.voters;
                return wrong(format!(
                    "no majority of the voters {voters:?} has every entry up to #{upto}"
                ));
            }
        }
        Ok(gone)
    }
}

/// Returns the replicas that the pending change replaces on the same node.
fn replaced_in_place(record: &pb::GroupRecord) -> impl Iterator<Item = ReplicaId> {
    let change = record.change.clone().unwrap_or_default();
    let on = |ids: &[u64]| -> BTreeMap<u64, u64> {
        let of = record
            .replicas
            .iter()
            .filter(|replica| ids.contains(&replica.replica_id));
        of.map(|replica| (replica.node_id, replica.replica_id)).collect()
    };
    let (add, remove) = (on(&change.add), on(&change.remove));
    let is_followed = move |(node, id): (u64, u64)| add.contains_key(&node).then(|| ReplicaId::new(id));
    remove.into_iter().filter_map(is_followed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId::new(7);
    const SHARD: ShardId = ShardId::new(73);

    /// Builds a group record. Each replica is on the node given by the last digit of its id.
    fn record(replicas: &[u64], removed: &[u64]) -> pb::GroupRecord {
        let all = |ids: &[u64]| {
            let replica = |id: &u64| pb::ReplicaRecord {
                replica_id: *id,
                node_id: *id % 10,
                ..pb::ReplicaRecord::default()
            };
            ids.iter().map(replica).collect()
        };
        pb::GroupRecord {
            group_id: GROUP.get(),
            replicas: all(replicas),
            removed: all(removed),
            ..pb::GroupRecord::default()
        }
    }

    /// Reports a node's log, assuming that #9 has been applied somewhere and that these replicas are the voters.
    fn has(checker: &mut Catalog, node: NodeNo, log: Option<(u64, u64)>, voters: &[u64]) -> Verdict {
        let log = log.map(|(replica, last)| (GROUP, (ReplicaId::new(replica), last)));
        let members = Members {
            index: 5,
            term: (1, 1),
            voters: vec![voters.iter().copied().map(ReplicaId::new).collect()],
        };
        checker
            .check_disk(node, log.into_iter().collect(), |_| 9, |_| Some(members.clone()))
            .map(drop)
    }

    /// Replicas 1 and 3 have every entry, and 2 lags. Replica 4 replaces 3 and has the entries up to `last`.
    fn replaced(last: u64) -> Catalog {
        let mut checker = Catalog::default();
        assert_eq!(checker.group(&record(&[1, 2, 3, 4], &[])), Ok(()));
        for (id, last) in [(1, 9), (2, 5), (3, 9), (4, last)] {
            assert_eq!(has(&mut checker, id as NodeNo, Some((id, last)), &[1, 2, 3]), Ok(()));
        }
        checker
    }

    #[test]
    fn deletion_without_catalog_approval_is_caught() {
        let mut checker = replaced(9);
        assert!(has(&mut checker, 3, None, &[1, 2, 4]).is_err());
        let mut checker = replaced(9);
        assert_eq!(checker.group(&record(&[1, 2, 4], &[3])), Ok(()));
        assert_eq!(has(&mut checker, 3, None, &[1, 2, 4]), Ok(()));
        assert_eq!(checker.group(&record(&[1, 2, 4], &[])), Ok(()));
        assert!(
            checker.group(&record(&[1, 2, 3], &[])).is_err(),
            "a removed replica reappeared"
        );
    }

    #[test]
    fn deletion_before_majority_has_all_entries_is_caught() {
        let mut checker = replaced(8);
        assert_eq!(checker.group(&record(&[1, 2, 4], &[3])), Ok(()));
        assert!(has(&mut checker, 3, None, &[1, 2, 4]).is_err());
        let mut checker = replaced(8);
        checker.groups(|_| false);
        assert_eq!(has(&mut checker, 3, None, &[1, 2, 4]), Ok(()), "there is no such group");
    }

    #[test]
    fn premature_deletion_record_is_caught() {
        let gone = |node_removed: bool| {
            let mut checker = replaced(9);
            assert_eq!(checker.group(&record(&[1, 2, 4], &[3])), Ok(()));
            if node_removed {
                checker.node_removed(3);
            }
            checker.group(&record(&[1, 2, 4], &[]))
        };
        assert!(gone(false).is_err());
        assert_eq!(gone(true), Ok(()), "a removed node need not confirm");
    }

    #[test]
    fn two_replicas_on_one_node_are_caught() {
        let check = |replicas: &[u64], removed: &[u64]| Catalog::default().group(&record(replicas, removed));
        assert_eq!(check(&[1, 2, 3], &[]), Ok(()));
        assert!(check(&[1, 2, 12], &[]).is_err());
        assert!(
            check(&[1, 12], &[2]).is_err(),
            "the old replica has not been deleted yet"
        );
    }

    #[test]
    fn in_place_replacement_needs_a_complete_majority() {
        for (second, is_enough) in [(9, true), (5, false)] {
            let mut checker = Catalog::default();
            let replaced = pb::GroupRecord {
                change: Some(pb::ReplicaChange {
                    add: vec![13],
                    remove: vec![3],
                    ..pb::ReplicaChange::default()
                }),
                ..record(&[1, 2, 3, 13], &[])
            };
            assert_eq!(checker.group(&replaced), Ok(()));
            for (id, last) in [(1, 9), (2, second), (3, 9)] {
                assert_eq!(has(&mut checker, id as NodeNo, Some((id, last)), &[1, 2, 3]), Ok(()));
            }
            assert_eq!(has(&mut checker, 3, Some((13, 0)), &[1, 2, 3]).is_ok(), is_enough);
            assert_eq!(checker.group(&record(&[1, 2, 13], &[3])), Ok(()));
        }
    }

    #[test]
    fn owner_change_without_adoption_is_caught() {
        let stream = |id: &str, group_id| pb::StreamRecord {
            stream_id: id.into(),
            shards: vec![pb::ShardPlacement {
                shard_id: SHARD.get(),
                group_id,
                ..pb::ShardPlacement::default()
            }],
            ..pb::StreamRecord::default()
        };
        let (mut checker, shards) = (Catalog::default(), SealBeforeAdopt::default());
        assert_eq!(checker.stream(&stream("a", 7), &shards), Ok(()));
        assert_eq!(checker.stream(&stream("a", 7), &shards), Ok(()));
        assert!(
            checker.stream(&stream("a", 8), &shards).is_err(),
            "no group has adopted the shard"
        );
        assert!(
            checker.stream(&stream("b", 8), &shards).is_err(),
            "the shard is in two streams"
        );
    }
}
