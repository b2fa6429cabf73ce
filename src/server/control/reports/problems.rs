//! Derives the cluster's problems from node and group reports, each with a recommended next step.

use std::collections::{BTreeMap, BTreeSet};

use super::NodeReports;
use crate::base::abbreviate_list;
use crate::model::{GroupId, NodeId};
use crate::wire::v1::{self, ProblemKind, ReplicaState};

/// Maximum number of problems in a report.
pub(in crate::control) const PROBLEMS_MAX: usize = 200;
/// Maximum number of shards or groups listed in one problem.
const NAMED_MAX: usize = 3;

/// Returns true if a group is leaderless, under-replicated or without a quorum.
pub(in crate::control) fn is_unhealthy(group: &v1::GroupReport) -> bool {
    group.leaderless || group.under_replicated || group.quorum_have < group.quorum_need
}

/// Returns the cluster's problems. `shards` holds the shard names (such as "ORDERS/0") of each unhealthy group.
/// `in_maintenance` holds the nodes in maintenance.
pub(in crate::control) fn problems(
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
                "check its log and restart it; if it is permanently lost, run `mainstem node remove`",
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
                format!("node {}: {alarm}", name(*node)),
                "check the node's log and its /v1/status endpoint for the cause",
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
                spare.add(group);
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
            let is_waited_for = |r: &v1::ReplicaReport| {
                r.state() == ReplicaState::Offline && in_maintenance.contains(&NodeId::new(r.node_id))
            };
            let next = match &group.change {
                Some(change) if change.waiting_for.is_empty() => {
                    "a replica change is in progress; wait for it to finish"
                }
                Some(_) => "a replica change is in progress; `mainstem cluster report` shows what it is waiting for",
                None if group.replicas.iter().any(is_waited_for) => {
                    "a replica is on a node in maintenance: restart that node; the replica is not rebuilt elsewhere \
                     until the node is undrained"
                }
                None => {
                    "restart the offline nodes; replicas that are offline for longer than `replace_after` are \
                    rebuilt elsewhere"
                }
            };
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
        "most of its replicas were on nodes that have been removed: export the surviving messages with `mainstem \
             sub STREAM --consistency local`, then remove the stream and create it again (the cluster recreates its \
             audit stream automatically); see docs/operate/recovery.md"
    } else {
        "restart the nodes that host its other replicas"
    }
}

/// Unhealthy groups that have no shards. No client depends on them, but new streams may be placed in them.
#[derive(Default)]
struct EmptyGroups {
    unavailable: Vec<GroupId>,
    under_replicated: Vec<GroupId>,
}

impl EmptyGroups {
    fn add(&mut self, group: &v1::GroupReport) {
        let id = GroupId::new(group.group_id);
        if group.leaderless || group.quorum_have < group.quorum_need {
            self.unavailable.push(id);
        } else if group.under_replicated {
            self.under_replicated.push(id);
        }
    }

    /// Returns one problem for each kind of problem rather than for each group, because there may be many empty groups.
    fn problems(&self) -> Vec<(ProblemKind, String, &'static str)> {
        let mut found = Vec::new();
        if !self.unavailable.is_empty() {
            let (count, groups) = (
                self.unavailable.len(),
                abbreviate_list(self.unavailable.iter(), NAMED_MAX),
            );
            found.push((
                ProblemKind::NoQuorum,
                format!("{count} groups without shards have no leader or no quorum: {groups}"),
                "restart the nodes that host their other replicas",
            ));
        }
        if !self.under_replicated.is_empty() {
            let (count, groups) = (
                self.under_replicated.len(),
                abbreviate_list(self.under_replicated.iter(), NAMED_MAX),
            );
            found.push((
                ProblemKind::UnderReplicated,
                format!("{count} groups without shards are under-replicated: {groups}"),
                "restart the offline nodes; replicas that are offline for longer than `replace_after` are rebuilt \
                 elsewhere",
            ));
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
