//! Combines catalog records with node reports into reports on groups and replicas. Performs no I/O.

use std::collections::{BTreeMap, HashMap};

use super::{FOLLOWER_ACK_TIMEOUT, NodeReports};
use crate::model::{GroupId, NodeId, ReplicaId, micros};
use crate::wire::internal::{self as pb, ReplicaRole};
use crate::wire::v1;

/// Minimum duration of a snapshot transfer before its rate is reported, in microseconds.
const RATE_AFTER_US: u64 = 200_000;

/// Node reports, indexed by Raft group.
pub struct ClusterState<'a> {
    reports: &'a NodeReports,
    /// The replicas of each group that responded, with their nodes.
    groups: HashMap<GroupId, Vec<(NodeId, &'a pb::GroupState)>>,
    /// Each shard as reported by its group's leader, or by the most advanced replica if there is no leader. The key
    /// includes the group, because a moving shard can be in two groups.
    shards: HashMap<(GroupId, u64), &'a pb::ShardState>,
    /// Snapshot transfers in progress, by receiving replica.
    transfers: HashMap<u64, &'a pb::TransferState>,
}

/// Synthesises a `GroupRecord` for the catalog's own group.
pub fn meta_record(cluster: &pb::ClusterRecord, nodes: &[pb::NodeRecord]) -> pb::GroupRecord {
    let meta = cluster.meta.clone().unwrap_or_default();
    let known = !meta.voters.is_empty();
    let replicas: Vec<_> = nodes
        .iter()
        .filter(|node| node.state() != pb::NodeState::Removed)
        // Clusters created before multi-node support record no voters and have only replica 1.
        .map(|node| (node, if known { node.meta_replica_id } else { 1 }))
        .filter(|(_, replica)| *replica != 0)
        .map(|(node, replica)| pb::ReplicaRecord {
            replica_id: replica,
            node_id: node.node_id,
            role: if !known || meta.voters.contains(&replica) {
                ReplicaRole::Voter
            } else {
                ReplicaRole::Learner
            }
            .into(),
            ..pb::ReplicaRecord::default()
        })
        .collect();
    pb::GroupRecord {
        group_id: GroupId::META.get(),
        formed: true,
        epoch: meta.epoch,
        replica_count: if known { meta.voters.len() as u32 } else { 1 },
        replicas,
        ..pb::GroupRecord::default()
    }
}

impl<'a> ClusterState<'a> {
    /// Indexes the node reports by Raft group.
    pub fn new(gathered: &'a NodeReports) -> Self {
        let mut groups: HashMap<GroupId, Vec<_>> = HashMap::new();
        let mut transfers = HashMap::new();
        for (node, report) in &gathered.reports {
            for state in &report.groups {
                groups
                    .entry(GroupId::new(state.group_id))
                    .or_default()
                    .push((*node, state));
            }
            transfers.extend(report.transfers.iter().map(|t| (t.to_replica, t)));
        }
        let mut picture = Self {
            reports: gathered,
            groups,
            shards: HashMap::new(),
            transfers,
        };
        for (id, states) in &picture.groups {
            for shard in states.iter().flat_map(|(_, state)| &state.shards) {
                let known = picture.shards.entry((*id, shard.shard_id)).or_insert(shard);
                if known.tail < shard.tail {
                    *known = shard;
                }
            }
            let led = picture.leader(*id).map(|(_, leader)| &leader.shards[..]);
            let led = led.unwrap_or_default().iter();
            picture.shards.extend(led.map(|shard| ((*id, shard.shard_id), shard)));
        }
        picture
    }

    /// Returns the group's replicas that responded.
    fn states(&self, group: GroupId) -> &[(NodeId, &'a pb::GroupState)] {
        self.groups.get(&group).map_or(&[], Vec::as_slice)
    }

    /// Returns the leader of a group.
    ///
    /// If two replicas claim leadership, the one with the higher Raft term wins, or the one with the higher replica id
    /// if the terms are equal. The other replica is partitioned or paused.
    pub fn leader(&self, group: GroupId) -> Option<(NodeId, &'a pb::GroupState)> {
        let leading = self.states(group).iter().filter(|(_, state)| state.is_leader);
        leading.max_by_key(|(_, state)| (state.term, state.replica_id)).copied()
    }

    /// Returns the leader's report for every group that has a leader.
    pub fn leaders(&self) -> BTreeMap<GroupId, &'a pb::GroupState> {
        let led = self.groups.keys();
        led.filter_map(|id| Some((*id, self.leader(*id)?.1))).collect()
    }

    /// Returns a shard's state as reported by its group's leader, or by the most advanced replica if there is no
    /// leader.
    pub fn shard(&self, group: GroupId, shard: u64) -> Option<&'a pb::ShardState> {
        self.shards.get(&(group, shard)).copied()
    }

    /// Converts an age reported by a node into a timestamp on that node's clock.
    fn at(&self, node: NodeId, ago_us: u64) -> Option<u64> {
        let report = self.reports.reports.get(&node)?;
        Some(report.time_us.saturating_sub(ago_us))
    }

    /// Builds a group's report. `name` returns a node's name, and `last_response` returns when the node last responded.
    pub fn group(
        &self,
        record: &pb::GroupRecord,
        name: &dyn Fn(NodeId) -> String,
        last_response: &dyn Fn(NodeId) -> Option<u64>,
    ) -> v1::GroupReport {
        let id = GroupId::new(record.group_id);
        let leader = self.leader(id);
        let states = self.states(id);
        let mut report = v1::GroupReport {
            group_id: record.group_id,
            pooled: record.pooled,
            shards: record.shards,
            leader_node: leader.map(|(node, _)| node.get()),
            leader_replica: leader.map(|(_, state)| state.replica_id),
            term: states.iter().map(|(_, state)| state.term).max().unwrap_or(0),
            leader_since_us: leader.map(|(_, state)| state.leader_since_us),
            leaderless: leader.is_none() && !record.replicas.is_empty(),
            replicas_wanted: match record.replica_count {
                0 => record.replicas.len() as u32,
                count => count,
            },
            formed: record.formed,
            epoch: record.epoch,
            last_quorum_ack_us: leader.and_then(|(node, state)| self.at(node, state.quorum_ack_ago_us?)),
            bytes: leader.map_or(0, |(_, state)| bytes_of(state)),
            ..v1::GroupReport::default()
        };
        let mut current = 0;
        for replica in &record.replicas {
            let replica = self.replica(record, replica, leader, name, last_response);
            if replica.voter {
                report.voters += 1;
                current += u32::from(replica.state() == v1::ReplicaState::Current);
                report.quorum_have += u32::from(self.counts_for_quorum(&replica, leader.is_some()));
            } else {
                report.learners += 1;
            }
            report.replicas.push(replica);
        }
        report
            .replicas
            .sort_by_key(|replica| (!replica.leader, replica.node_id));
        report.quorum_need = report.voters / 2 + 1;
        report.under_replicated = !record.replicas.is_empty() && current < report.replicas_wanted;
        report.change = record
            .change
            .as_ref()
            .map(|change| self.change(record, change, &report, name));
        report
    }

    /// Returns true if the voter currently counts towards the quorum.
    fn counts_for_quorum(&self, replica: &v1::ReplicaReport, led: bool) -> bool {
        let fresh = self.reports.time_us.saturating_sub(micros(FOLLOWER_ACK_TIMEOUT));
        let is_responding = replica.last_ack_us.is_some_and(|at| at >= fresh);
        match replica.state() {
            v1::ReplicaState::Current | v1::ReplicaState::Waiting => true,
            v1::ReplicaState::Lagging => !led || is_responding,
            // The alarm covers the whole node, but only the replicas that need the damaged data stop.
            v1::ReplicaState::Damaged => replica.leader || is_responding,
            v1::ReplicaState::Unspecified | v1::ReplicaState::Offline | v1::ReplicaState::NotRunning => false,
        }
    }

    fn replica(
        &self,
        record: &pb::GroupRecord,
        replica: &pb::ReplicaRecord,
        leader: Option<(NodeId, &pb::GroupState)>,
        name: &dyn Fn(NodeId) -> String,
        last_response: &dyn Fn(NodeId) -> Option<u64>,
    ) -> v1::ReplicaReport {
        let node = NodeId::new(replica.node_id);
        let follower = leader.and_then(|(at, state)| {
            let found = state.followers.iter().find(|f| f.replica_id == replica.replica_id)?;
            Some((at, found))
        });
        let leads = leader.is_some_and(|(_, state)| state.replica_id == replica.replica_id);
        let mut report = v1::ReplicaReport {
            replica_id: replica.replica_id,
            node_id: replica.node_id,
            node_name: name(node),
            leader: leads,
            voter: match leader {
                Some((_, state)) => state.voters.contains(&replica.replica_id),
                None => replica.role() == ReplicaRole::Voter,
            },
            lag_entries: follower.map(|(_, f)| f.lag),
            last_ack_us: follower.and_then(|(at, f)| self.at(at, f.ack_ago_us?)),
            lag_bytes: follower.map(|(_, f)| f.lag_bytes),
            lag_us: follower.map(|(_, f)| f.lag_us),
            ..v1::ReplicaReport::default()
        };
        if let Some(transfer) = self.transfers.get(&replica.replica_id) {
            report.snapshot_bytes = Some(transfer.sent_bytes);
            // The total is an estimate, so never report it as less than the bytes already sent.
            report.snapshot_total_bytes = Some(transfer.total_bytes)
                .filter(|total| *total > 0)
                .map(|total| total.max(transfer.sent_bytes));
            report.snapshot_bytes_per_second = rate(transfer.sent_bytes, transfer.running_us);
        }
        let fresh = |ago: Option<u64>| ago.is_some_and(|ago| ago <= micros(FOLLOWER_ACK_TIMEOUT));
        let state = match self.reports.reports.get(&node) {
            // The node was not queried, so use the leader's view of the replica.
            None if self.reports.partial && !self.reports.unresponsive.contains_key(&node) => match follower {
                Some((_, f)) if fresh(f.ack_ago_us) => follower_state(leader, f),
                Some(_) => v1::ReplicaState::Offline,
                None => v1::ReplicaState::Unspecified,
            },
            None => v1::ReplicaState::Offline,
            Some(report) if report.alarms.iter().any(|alarm| alarm == "damaged") => v1::ReplicaState::Damaged,
            Some(_) => {
                let mut here = self.states(GroupId::new(record.group_id)).iter();
                let runs = here.any(|(at, state)| *at == node && state.replica_id == replica.replica_id);
                match follower {
                    _ if !runs => v1::ReplicaState::NotRunning,
                    _ if leads => v1::ReplicaState::Current,
                    Some((_, f)) if fresh(f.ack_ago_us) => follower_state(leader, f),
                    _ if leader.is_some() => v1::ReplicaState::Lagging,
                    _ => v1::ReplicaState::Waiting,
                }
            }
        };
        report.set_state(state);
        if state == v1::ReplicaState::Offline {
            report.offline_since_us = last_response(node);
        }
        report
    }

    fn change(
        &self,
        record: &pb::GroupRecord,
        change: &pb::ReplicaChange,
        report: &v1::GroupReport,
        name: &dyn Fn(NodeId) -> String,
    ) -> v1::ReplicaChangeReport {
        let node_of = |id: &u64| {
            let known = record.replicas.iter().chain(&record.removed);
            known.filter(|r| r.replica_id == *id).map(|r| r.node_id).next()
        };
        let mut waits = Vec::new();
        let added = || report.replicas.iter().filter(|r| change.add.contains(&r.replica_id));
        let left: Option<Vec<u64>> = added().map(bytes_left).collect();
        let speeds: Vec<u64> = added().filter_map(|r| r.snapshot_bytes_per_second).collect();
        if report.leaderless {
            waits.push("the group has no leader".to_owned());
        } else if report.quorum_have < report.quorum_need {
            waits.push(format!(
                "{} of {} voters are responding, {} are needed",
                report.quorum_have, report.voters, report.quorum_need
            ));
        }
        for replica in added() {
            let at = format!("{} on {}", ReplicaId::new(replica.replica_id), replica.node_name);
            match (replica.state(), replica.lag_entries) {
                (v1::ReplicaState::Current, _) => {}
                (v1::ReplicaState::Lagging | v1::ReplicaState::Waiting, _) if replica.snapshot_bytes.is_some() => {
                    waits.push(format!("{at} is receiving a snapshot"));
                }
                (v1::ReplicaState::Lagging, Some(lag)) => waits.push(format!("{at} is {lag} entries behind")),
                (v1::ReplicaState::Lagging | v1::ReplicaState::Waiting | v1::ReplicaState::Unspecified, _) => {
                    waits.push(format!("{at} has not responded to the leader yet"));
                }
                (v1::ReplicaState::Offline, _) => waits.push(format!(
                    "{at}: node {} is not responding",
                    name(NodeId::new(replica.node_id))
                )),
                (v1::ReplicaState::Damaged, _) => waits.push(format!("{at} is damaged")),
                (v1::ReplicaState::NotRunning, _) => waits.push(format!("{at} has not started yet")),
            }
        }
        v1::ReplicaChangeReport {
            reason: change_reason(change.reason()).into(),
            why: change.why.clone(),
            started_us: change.started_us,
            add_nodes: change.add.iter().filter_map(node_of).collect(),
            remove_nodes: change.remove.iter().filter_map(node_of).collect(),
            waiting_for: waits.join("; "),
            ready: change.ready,
            bytes_left: left.map(|left| left.iter().sum()),
            bytes_per_second: (!speeds.is_empty()).then(|| speeds.iter().sum()),
        }
    }
}

/// Returns the rate of a snapshot transfer in bytes per second, or `None` if the transfer has only just started.
fn rate(bytes: u64, running_us: u64) -> Option<u64> {
    let rate = u128::from(bytes) * 1_000_000 / u128::from(running_us.max(1));
    (running_us >= RATE_AFTER_US).then(|| u64::try_from(rate).unwrap_or(u64::MAX))
}

/// Returns the bytes that a replica has yet to receive, if known.
fn bytes_left(replica: &v1::ReplicaReport) -> Option<u64> {
    match replica.snapshot_bytes {
        Some(sent) => Some(replica.snapshot_total_bytes?.saturating_sub(sent)),
        None => replica.lag_bytes,
    }
}

/// Returns the state of a follower that is responding to its leader.
fn follower_state(leader: Option<(NodeId, &pb::GroupState)>, follower: &pb::FollowerState) -> v1::ReplicaState {
    if leader.is_some_and(|(_, leader)| leader.current.contains(&follower.replica_id)) {
        v1::ReplicaState::Current
    } else {
        v1::ReplicaState::Lagging
    }
}

/// Returns the total size of a group's shards.
fn bytes_of(state: &pb::GroupState) -> u64 {
    let of_shards = || state.shards.iter().map(|s| s.bytes).sum();
    state.bytes.unwrap_or_else(of_shards)
}

fn change_reason(reason: pb::ChangeReason) -> v1::ReplicaChangeReason {
    match reason {
        pb::ChangeReason::Unspecified => v1::ReplicaChangeReason::Unspecified,
        pb::ChangeReason::Heal => v1::ReplicaChangeReason::Heal,
        pb::ChangeReason::Scale => v1::ReplicaChangeReason::Scale,
        pb::ChangeReason::Drain => v1::ReplicaChangeReason::Drain,
        pb::ChangeReason::Move => v1::ReplicaChangeReason::Move,
        pb::ChangeReason::Balance => v1::ReplicaChangeReason::Balance,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use v1::ReplicaState as State;

    /// Three voters on nodes 1, 2 and 3.
    fn group() -> pb::GroupRecord {
        let replica = |id: u64| pb::ReplicaRecord {
            replica_id: 10 + id,
            node_id: id,
            ..pb::ReplicaRecord::default()
        };
        pb::GroupRecord {
            group_id: 7,
            formed: true,
            replica_count: 3,
            shards: 1,
            replicas: (1..=3).map(replica).collect(),
            ..pb::GroupRecord::default()
        }
    }

    fn state(replica: u64, term: u64, leads: bool, followers: &[(u64, u64, Option<u64>)]) -> pb::GroupState {
        pb::GroupState {
            group_id: 7,
            replica_id: replica,
            term,
            is_leader: leads,
            voters: vec![11, 12, 13],
            quorum_ack_ago_us: leads.then_some(5_000),
            followers: followers
                .iter()
                .map(|(id, lag, ack)| pb::FollowerState {
                    replica_id: *id,
                    voter: true,
                    lag: *lag,
                    ack_ago_us: *ack,
                    lag_bytes: 100 * lag,
                    lag_us: 1_000 * lag,
                    ..pb::FollowerState::default()
                })
                .collect(),
            current: followers
                .iter()
                .filter(|(_, lag, ack)| *lag < 100 && ack.is_some_and(|ago| ago <= micros(FOLLOWER_ACK_TIMEOUT)))
                .map(|(id, ..)| *id)
                .collect(),
            ..pb::GroupState::default()
        }
    }

    fn gathered(states: Vec<(u64, Option<pb::GroupState>)>, silent: &[u64]) -> NodeReports {
        let report = |(node, state): (u64, Option<pb::GroupState>)| {
            let report = pb::NodeReport {
                node_id: node,
                time_us: 1_000_000_000,
                groups: state.into_iter().collect(),
                ..pb::NodeReport::default()
            };
            (NodeId::new(node), report)
        };
        NodeReports {
            time_us: 1_000_000_000,
            by: NodeId::new(1),
            reports: states.into_iter().map(report).collect(),
            unresponsive: silent.iter().map(|n| (NodeId::new(*n), "down".into())).collect(),
            partial: false,
        }
    }

    fn report_of(record: &pb::GroupRecord, gathered: &NodeReports) -> v1::GroupReport {
        let name = |node: NodeId| format!("{node}");
        ClusterState::new(gathered).group(record, &name, &|_| Some(42))
    }

    fn states(report: &v1::GroupReport) -> Vec<(u64, State)> {
        report.replicas.iter().map(|r| (r.node_id, r.state())).collect()
    }

    #[test]
    fn healthy_group_has_no_problems() {
        let leader = state(11, 3, true, &[(11, 0, Some(0)), (12, 2, Some(9)), (13, 0, Some(9))]);
        let all = gathered(
            vec![
                (1, Some(leader)),
                (2, Some(state(12, 3, false, &[]))),
                (3, Some(state(13, 3, false, &[]))),
            ],
            &[],
        );
        let report = report_of(&group(), &all);
        assert_eq!(
            states(&report),
            [(1, State::Current), (2, State::Current), (3, State::Current)]
        );
        assert_eq!((report.leader_node, report.term), (Some(1), 3));
        assert_eq!((report.quorum_have, report.quorum_need), (3, 2));
        assert_eq!(report.last_quorum_ack_us, Some(999_995_000));
        assert!(!report.leaderless && !report.under_replicated);
    }

    #[test]
    fn offline_and_lagging_replicas_are_reported() {
        let followers = [(11, 0, Some(0)), (12, 9_000, Some(9)), (13, 70_000, Some(60_000_000))];
        let all = gathered(
            vec![
                (1, Some(state(11, 3, true, &followers))),
                (2, Some(state(12, 3, false, &[]))),
            ],
            &[3],
        );
        let report = report_of(&group(), &all);
        assert_eq!(
            states(&report),
            [(1, State::Current), (2, State::Lagging), (3, State::Offline)]
        );
        // A lagging replica that still responds counts towards the quorum.
        assert_eq!((report.quorum_have, report.quorum_need), (2, 2));
        assert_eq!(report.replicas[2].offline_since_us, Some(42));
        let lag = &report.replicas[1];
        assert_eq!(
            (lag.lag_entries, lag.lag_bytes, lag.lag_us),
            (Some(9_000), Some(900_000), Some(9_000_000))
        );
        assert!(report.under_replicated && !report.leaderless);
    }

    #[test]
    fn running_replicas_on_damaged_nodes_count_towards_the_quorum() {
        let leader = state(
            11,
            3,
            true,
            &[(11, 0, Some(0)), (12, 0, Some(9)), (13, 5, Some(60_000_000))],
        );
        let mut all = gathered(
            vec![(1, Some(leader)), (2, Some(state(12, 3, false, &[]))), (3, None)],
            &[],
        );
        for node in all.reports.values_mut() {
            node.alarms.push("damaged".into());
        }
        let report = report_of(&group(), &all);
        assert_eq!((report.quorum_have, report.under_replicated), (2, true));
    }

    #[test]
    fn leaderless_group_is_reported() {
        let all = gathered(vec![(2, Some(state(12, 4, false, &[]))), (3, None)], &[1]);
        let report = report_of(&group(), &all);
        assert_eq!(
            states(&report),
            [(1, State::Offline), (2, State::Waiting), (3, State::NotRunning)]
        );
        assert_eq!((report.quorum_have, report.quorum_need), (1, 2));
        assert!(report.leaderless && report.leader_node.is_none());
    }

    /// A partitioned leader does not know that it has been replaced.
    #[test]
    fn leader_with_the_higher_vote_wins() {
        let all = gathered(
            vec![
                (1, Some(state(11, 3, true, &[(11, 0, Some(0))]))),
                (2, Some(state(12, 5, true, &[(12, 0, Some(0)), (13, 0, Some(1))]))),
                (3, Some(state(13, 5, false, &[]))),
            ],
            &[],
        );
        let report = report_of(&group(), &all);
        assert_eq!(report.leader_node, Some(2));
        assert_eq!(report.replicas[0].node_id, 2, "the leader comes first");
        assert_eq!((report.quorum_have, report.term), (2, 5));
        let of_one_term = gathered(
            vec![
                (1, Some(state(11, 5, true, &[(11, 0, Some(0))]))),
                (2, Some(state(12, 5, true, &[(12, 0, Some(0)), (13, 0, Some(1))]))),
                (3, Some(state(13, 5, false, &[]))),
            ],
            &[],
        );
        assert_eq!(report_of(&group(), &of_one_term).leader_node, Some(2));
    }

    #[test]
    fn standalone_catalog_has_one_replica() {
        let node = pb::NodeRecord {
            node_id: 1,
            ..pb::NodeRecord::default()
        };
        let record = meta_record(&pb::ClusterRecord::default(), &[node]);
        assert_eq!(record.replicas.len(), 1);
        assert_eq!((record.replicas[0].replica_id, record.replica_count), (1, 1));
    }

    #[test]
    fn change_without_quorum_reports_voter_counts() {
        let mut record = group();
        record.change = Some(pb::ReplicaChange {
            remove: vec![13],
            ..pb::ReplicaChange::default()
        });
        let long_ago = Some(60_000_000);
        let followers = [(11, 0, Some(0)), (12, 5, long_ago), (13, 5, long_ago)];
        let all = gathered(vec![(1, Some(state(11, 3, true, &followers)))], &[2, 3]);
        let change = report_of(&record, &all).change.unwrap();
        assert_eq!(change.waiting_for, "1 of 3 voters are responding, 2 are needed");
    }

    #[test]
    fn change_reports_what_it_is_waiting_for() {
        let mut record = group();
        record.replicas.push(pb::ReplicaRecord {
            replica_id: 14,
            node_id: 4,
            role: ReplicaRole::Learner.into(),
            ..pb::ReplicaRecord::default()
        });
        record.change = Some(pb::ReplicaChange {
            reason: pb::ChangeReason::Drain.into(),
            add: vec![14],
            remove: vec![13],
            ..pb::ReplicaChange::default()
        });
        let followers = [
            (11, 0, Some(0)),
            (12, 0, Some(9)),
            (13, 0, Some(9)),
            (14, 5_000, Some(9)),
        ];
        let all = gathered(
            vec![
                (1, Some(state(11, 3, true, &followers))),
                (2, Some(state(12, 3, false, &[]))),
                (3, Some(state(13, 3, false, &[]))),
                (4, Some(state(14, 3, false, &[]))),
            ],
            &[],
        );
        let report = report_of(&record, &all);
        let change = report.change.unwrap();
        assert_eq!(change.waiting_for, "r14 on #4 is 5000 entries behind");
        assert_eq!((change.add_nodes, change.remove_nodes), (vec![4], vec![3]));
        assert_eq!((change.bytes_left, change.bytes_per_second), (Some(500_000), None));
        // While a snapshot is being transferred, the report describes the transfer instead of the replica's lag.
        let mut all = all;
        let transfer = pb::TransferState {
            group_id: 7,
            to_replica: 14,
            sent_bytes: 30 << 20,
            running_us: 2_000_000,
            total_bytes: 100 << 20,
        };
        all.reports.get_mut(&NodeId::new(1)).unwrap().transfers = vec![transfer];
        let report = report_of(&record, &all);
        let change = report.change.unwrap();
        assert_eq!(change.waiting_for, "r14 on #4 is receiving a snapshot");
        assert_eq!(
            (change.bytes_left, change.bytes_per_second),
            (Some(70 << 20), Some(15 << 20))
        );
        assert_eq!((report.voters, report.learners), (3, 1));
    }
}
