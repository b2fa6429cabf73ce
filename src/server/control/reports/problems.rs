//! Derives the cluster's problems from node and group reports, each with a recommended next step.

use std::collections::{BTreeMap, BTreeSet};

use super::NodeReports;
use crate::base::abbreviate_list;
use crate::base::alarms::AlarmKind;
use crate::model::{GroupId, NodeId};
use crate::wire::v1::{self, ProblemKind, ReplicaState};

/// Maximum number of problems in a report.
pub(crate) const PROBLEMS_MAX: usize = 200;
/// Maximum number of shards or groups listed in one problem.
const NAMED_MAX: usize = 3;
/// The advice for a group that has no quorum although none of its nodes is offline.
const RESPONSIVE_NODES_ADVICE: &str =
    "its nodes are responding; check their logs, their load and the network between them";

/// Returns true if a group is leaderless, under-replicated or without a quorum.
pub(crate) fn is_unhealthy(group: &v1::GroupReport) -> bool {
    group.leaderless || group.under_replicated || group.quorum_have < group.quorum_need
}

/// Returns the cluster's problems. `shards` holds the shard names (such as "ORDERS/0") of each unhealthy group.
/// `in_maintenance` holds the nodes in maintenance.
pub(crate) fn problems(
    gathered: &NodeReports,
    groups: &[&v1::GroupReport],
    shards: &BTreeMap<u64, Vec<String>>,
    in_maintenance: &BTreeSet<NodeId>,
    name: &dyn Fn(NodeId) -> String,
) -> Vec<v1::Problem> {
    let mut found = Vec::new();
    let mut add = |kind: ProblemKind, node: Option<NodeId>, group: Option<u64>, text: String, next: &str| {
        found.push(v1::Problem {
            kind: kind.into(),
            text,
            next: next.to_owned(),
            node_id: node.map(|n| n.get()),
            group_id: group,
            overdue_backup: None,
        });
    };
    for (node, reason) in &gathered.unresponsive {
        let name = name(*node);
        let (text, next) = if in_maintenance.contains(node) {
            (
                format!("node {name} is in maintenance and is not responding: {reason}"),
                "restart the node; its replicas are not rebuilt elsewhere until you run `mainstem node undrain`",
            )
        } else {
            (
                format!("node {name} is not responding: {reason}"),
                "check its log and restart it; if it is permanently lost, run `mainstem node remove`, or `mainstem cluster \
                 recover` if a quorum is lost with it",
            )
        };
        add(ProblemKind::NodeSilent, Some(*node), None, text, next);
    }
    for (node, report) in &gathered.reports {
        for alarm in &report.alarms {
            let kind = if alarm == "damaged" {
                ProblemKind::Damaged
            } else {
                ProblemKind::Alarm
            };
            add(
                kind,
                Some(*node),
                None,
                match report.alarm_reasons.get(alarm) {
                    Some(reason) => format!("node {}: {alarm}: {reason}", name(*node)),
                    None => format!("node {}: {alarm}", name(*node)),
                },
                if alarm == AlarmKind::DamagedMessages.as_str() {
                    "run `mainstem cluster verify` to repair the messages and to list those that are lost"
                } else {
                    "check the node's log and its /v1/status endpoint for details"
                },
            );
        }
    }
    let mut spare = EmptyGroups::default();
    for group in groups {
        let id = Some(group.group_id);
        let is_meta = group.group_id == GroupId::META.get();
        if group.shards == 0 && !is_meta {
            // A group that is still forming is expected to have no leader.
            if group.formed {
                spare.add(gathered, group, in_maintenance);
            }
            continue;
        }
        let what = describe(group, shards.get(&group.group_id), is_meta);
        let voters = format!("{} of {} voters are responding", group.quorum_have, group.voters);
        if group.leaderless {
            add(
                ProblemKind::Leaderless,
                None,
                id,
                format!("{what}: no leader; {voters}, {} are needed", group.quorum_need),
                if group.quorum_have < group.quorum_need {
                    quorum_advice(gathered, group)
                } else {
                    "a leader should be elected within a second; if not, check the logs of the group's nodes"
                },
            );
        } else if group.quorum_have < group.quorum_need {
            add(
                ProblemKind::NoQuorum,
                None,
                id,
                format!("{what}: no quorum; {voters}, {} are needed", group.quorum_need),
                quorum_advice(gathered, group),
            );
        } else if group.under_replicated {
            let current = group
                .replicas
                .iter()
                .filter(|r| r.voter && r.state() == ReplicaState::Current)
                .count();
            let next = replication_advice(gathered, group, in_maintenance);
            add(
                ProblemKind::UnderReplicated,
                None,
                id,
                format!("{what}: {current} of {} replicas are current", group.replicas_wanted),
                next,
            );
        }
    }
    for (kind, text, next) in spare.problems() {
        add(kind, None, None, text, next);
    }
    found.truncate(PROBLEMS_MAX);
    found
}

/// Returns the action that is recommended to the operator for a group without a quorum.
fn quorum_advice(gathered: &NodeReports, group: &v1::GroupReport) -> &'static str {
    let is_known = |node| gathered.reports.contains_key(&node) || gathered.unresponsive.contains_key(&node);
    let voters = group.replicas.iter().filter(|r| r.voter);
    let left = voters.filter(|r| is_known(NodeId::new(r.node_id))).count();
    if left < group.quorum_need as usize {
        "most of its replicas were on nodes that have been removed: run `mainstem cluster recover`; if none is left, remove \
         the stream, and restore it from a backup or with `mainstem cluster tier restore`; see docs/operate/recovery.md"
    } else if has_unresponsive_node(gathered, group) {
        "restart the nodes that host its other replicas; if they are permanently lost, see `mainstem cluster recover`"
    } else {
        RESPONSIVE_NODES_ADVICE
    }
}

fn has_unresponsive_node(gathered: &NodeReports, group: &v1::GroupReport) -> bool {
    let mut nodes = group.replicas.iter().map(|replica| NodeId::new(replica.node_id));
    nodes.any(|node| gathered.unresponsive.contains_key(&node))
}

/// Returns the action that is recommended to the operator for an under-replicated group.
fn replication_advice(
    gathered: &NodeReports,
    group: &v1::GroupReport,
    in_maintenance: &BTreeSet<NodeId>,
) -> &'static str {
    let has = |state: ReplicaState| group.replicas.iter().any(|replica| replica.state() == state);
    let is_waited_for = |replica: &v1::ReplicaReport| {
        replica.state() == ReplicaState::Offline && in_maintenance.contains(&NodeId::new(replica.node_id))
    };
    match &group.change {
        Some(change) if change.waiting_for.is_empty() => "a replica change is in progress; wait for it to finish",
        Some(_) => "a replica change is in progress; `mainstem cluster report` shows what it is waiting for",
        None if group.replicas.iter().any(is_waited_for) => {
            "a replica is on a node in maintenance: restart that node; the replica is not rebuilt elsewhere until the \
             node is undrained"
        }
        None if has_unresponsive_node(gathered, group) => {
            "restart the offline nodes; replicas that are offline for longer than `replace_after` are rebuilt elsewhere"
        }
        None if has(ReplicaState::Damaged) => "a replica is damaged; check its node's log to follow the rebuild",
        // The node of an offline replica is not unresponsive here, so it has been removed.
        None if has(ReplicaState::Offline) || (group.replicas.len() as u32) < group.replicas_wanted => {
            "a replica is missing, for example because its node was removed; `mainstem cluster balance --dry-run` \
             shows where it will be rebuilt, or that another node is needed"
        }
        None => "a replica is catching up; if this lasts, check the load, disk and network of its node",
    }
}

/// Unhealthy groups that have no shards. No client depends on them, but new streams may be placed in them.
#[derive(Default)]
struct EmptyGroups {
    /// The groups by their recommended next step.
    unavailable: BTreeMap<&'static str, Vec<GroupId>>,
    under_replicated: BTreeMap<&'static str, Vec<GroupId>>,
}

impl EmptyGroups {
    fn add(&mut self, gathered: &NodeReports, group: &v1::GroupReport, in_maintenance: &BTreeSet<NodeId>) {
        let id = GroupId::new(group.group_id);
        if group.leaderless || group.quorum_have < group.quorum_need {
            // An offline node is reported itself, and it is expected to take its empty single-replica groups with it.
            if !has_unresponsive_node(gathered, group) {
                let next = "they hold no messages; if this lasts, check the logs of their nodes";
                self.unavailable.entry(next).or_default().push(id);
            }
        } else if group.under_replicated {
            let next = replication_advice(gathered, group, in_maintenance);
            self.under_replicated.entry(next).or_default().push(id);
        }
    }

    /// Returns one problem for each cause rather than for each group, because there may be many empty groups.
    fn problems(&self) -> Vec<(ProblemKind, String, &'static str)> {
        let kinds = [
            (ProblemKind::NoQuorum, &self.unavailable, "have no leader or no quorum"),
            (
                ProblemKind::UnderReplicated,
                &self.under_replicated,
                "are under-replicated",
            ),
        ];
        let mut found = Vec::new();
        for (kind, causes, state) in kinds {
            for (next, groups) in causes {
                let (count, groups) = (groups.len(), abbreviate_list(groups.iter(), NAMED_MAX));
                found.push((kind, format!("{count} groups without shards {state}: {groups}"), *next));
            }
        }
        found
    }
}

fn describe(group: &v1::GroupReport, shards: Option<&Vec<String>>, is_meta: bool) -> String {
    if is_meta {
        return "the catalog".to_owned();
    }
    let id = GroupId::new(group.group_id);
    match shards {
        None => id.to_string(),
        Some(names) => format!("{id} ({})", abbreviate_list(names.iter(), NAMED_MAX)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::internal as pb;

    /// Returns the next step for a group on nodes 1 to 3 whose last replicas have `states`. The nodes of offline
    /// replicas are unresponsive, or removed if `is_removed` is set.
    fn next_step(states: &[ReplicaState], is_removed: bool, quorum_have: u32, shards: u32) -> String {
        let mut reports = NodeReports::default();
        let mut group = v1::GroupReport {
            group_id: 7,
            shards,
            formed: true,
            under_replicated: true,
            replicas_wanted: 3,
            quorum_need: 2,
            quorum_have,
            ..v1::GroupReport::default()
        };
        let current = std::iter::repeat_n(&ReplicaState::Current, 3 - states.len());
        for (node_id, state) in (1..).zip(current.chain(states)) {
            if *state != ReplicaState::Offline {
                reports.reports.insert(NodeId::new(node_id), pb::NodeReport::default());
            } else if !is_removed {
                reports.unresponsive.insert(NodeId::new(node_id), "down".into());
            }
            group.replicas.push(v1::ReplicaReport {
                node_id,
                voter: true,
                state: (*state).into(),
                ..v1::ReplicaReport::default()
            });
        }
        let name = |node: NodeId| node.to_string();
        let mut found = problems(&reports, &[&group], &BTreeMap::new(), &BTreeSet::new(), &name);
        found.pop().expect("a problem").next
    }

    #[test]
    fn next_step_fits_the_cause() {
        use ReplicaState::{Damaged, Lagging, Offline};
        for shards in [0, 1] {
            assert!(next_step(&[Offline], false, 2, shards).starts_with("restart the offline nodes"));
            assert!(next_step(&[Offline], true, 2, shards).starts_with("a replica is missing"));
            assert!(next_step(&[Lagging], false, 3, shards).starts_with("a replica is catching up"));
            assert!(next_step(&[Damaged], false, 2, shards).starts_with("a replica is damaged"));
            // Without shards, only the offline nodes are reported.
            let expected = if shards == 0 {
                "check its log"
            } else {
                "restart the nodes"
            };
            assert!(next_step(&[Offline, Offline], false, 1, shards).starts_with(expected));
            assert!(!next_step(&[Lagging, Lagging], false, 1, shards).contains("restart"));
        }
    }
}
