//! Derives cluster events by comparing consecutive snapshots of the cluster's status.

use std::collections::BTreeMap;

use crate::model::{GroupId, NodeId, Term};
use crate::wire::v1::{self, cluster_event::Kind};

/// The cluster's status at one point in time.
#[derive(Debug, Clone, Default)]
pub(crate) struct StatusSnapshot {
    pub time_us: u64,
    pub settings: v1::ClusterSettings,
    pub nodes: Vec<v1::Node>,
    pub groups: Vec<v1::GroupReport>,
    pub problems: Vec<v1::Problem>,
}

/// Remembers the previous status snapshot of the cluster for one event subscriber.
#[derive(Debug, Default)]
pub struct Watcher {
    last: Option<Digest>,
}

#[derive(Debug, Default)]
struct Digest {
    settings: v1::ClusterSettings,
    nodes: BTreeMap<u64, (bool, i32, u64)>,
    leaders: BTreeMap<u64, (u64, Option<u64>)>,
    changes: BTreeMap<u64, u64>,
    problems: BTreeMap<(i32, Option<u64>, Option<u64>, String), v1::Problem>,
}

impl Watcher {
    /// Returns the events that occurred between the previous status snapshot and this one. The first call returns no
    /// events.
    pub(crate) fn observe(&mut self, snapshot: &StatusSnapshot) -> Vec<v1::ClusterEvent> {
        let now = Digest {
            settings: snapshot.settings,
            nodes: snapshot
                .nodes
                .iter()
                .map(|n| (n.node_id, (n.live, n.state, n.incarnation)))
                .collect(),
            leaders: snapshot
                .groups
                .iter()
                .map(|g| (g.group_id, (g.term, g.leader_node)))
                .collect(),
            changes: snapshot
                .groups
                .iter()
                .filter_map(|g| Some((g.group_id, g.change.as_ref()?.started_us)))
                .collect(),
            problems: snapshot.problems.iter().map(|p| (key(p), p.clone())).collect(),
        };
        let mut events = Vec::new();
        if let Some(last) = &self.last {
            let mut report = |text: String, kind: Kind| {
                events.push(v1::ClusterEvent {
                    time_us: snapshot.time_us,
                    text,
                    kind: Some(kind),
                });
            };
            if last.settings != now.settings {
                let settings = Some(now.settings);
                let text = describe_settings_change(&last.settings, &now.settings);
                report(text, Kind::Settings(v1::SettingsChanged { settings }));
            }
            node_events(last, &snapshot.nodes, &mut report);
            group_events(last, &now, &snapshot.groups, &snapshot.nodes, &mut report);
            for (key, problem) in &now.problems {
                if !last.problems.contains_key(key) {
                    report(
                        format!("problem: {}", problem.text),
                        Kind::Problem(v1::ProblemAppeared {
                            problem: Some(problem.clone()),
                        }),
                    );
                }
            }
            for (key, problem) in &last.problems {
                if !now.problems.contains_key(key) {
                    report(
                        format!("resolved: {}", problem.text),
                        Kind::Solved(v1::ProblemSolved {
                            problem: Some(problem.clone()),
                        }),
                    );
                }
            }
        }
        self.last = Some(now);
        events
    }
}

/// Returns a key that identifies a problem even when the numbers in its text change.
fn key(problem: &v1::Problem) -> (i32, Option<u64>, Option<u64>, String) {
    // Include the text for alarms, because a node can have several active alarms.
    let text = match problem.kind() {
        // The text is `node NAME: ALARM: REASON`, and the reason can change while the alarm is active.
        v1::ProblemKind::Alarm if problem.node_id.is_some() => problem.text.split(": ").take(2).collect(),
        v1::ProblemKind::Alarm => problem.text.clone(),
        v1::ProblemKind::Unspecified
        | v1::ProblemKind::NodeSilent
        | v1::ProblemKind::Leaderless
        | v1::ProblemKind::NoQuorum
        | v1::ProblemKind::UnderReplicated
        | v1::ProblemKind::Damaged => String::new(),
    };
    (problem.kind, problem.node_id, problem.group_id, text)
}

/// Describes a settings change, for example "replace_after is 10m, was 5m".
fn describe_settings_change(was: &v1::ClusterSettings, is: &v1::ClusterSettings) -> String {
    let mut parts = Vec::new();
    if was.replace_after_us != is.replace_after_us {
        let time = crate::model::duration::show;
        let (was, is) = (time(was.replace_after_us), time(is.replace_after_us));
        parts.push(format!("replace_after is {is}, was {was}"));
    }
    if was.moves_per_node_max != is.moves_per_node_max {
        let (was, is) = (was.moves_per_node_max, is.moves_per_node_max);
        parts.push(format!("moves_per_node_max is {is}, was {was}"));
    }
    if was.meta_voters_max != is.meta_voters_max {
        let (was, is) = (was.meta_voters_max, is.meta_voters_max);
        parts.push(format!("meta_voters_max is {is}, was {was}"));
    }
    format!("the cluster's settings have changed: {}", parts.join(", "))
}

fn node_events(last: &Digest, nodes: &[v1::Node], report: &mut dyn FnMut(String, Kind)) {
    for node in nodes {
        let (name, id) = (&node.name, NodeId::new(node.node_id));
        let known = last.nodes.get(&node.node_id);
        let (was_live, was_state, was) = known.copied().unwrap_or((false, node.state, 0));
        if node.live && (!was_live || was != node.incarnation) {
            let text = match known {
                None => format!("node {name} ({id}) has joined"),
                Some(_) if was != node.incarnation => format!("node {name} ({id}) has restarted"),
                Some(_) => format!("node {name} ({id}) is reachable again"),
            };
            report(
                text,
                Kind::NodeUp(v1::NodeUp {
                    node_id: node.node_id,
                    name: name.clone(),
                    incarnation: node.incarnation,
                }),
            );
        }
        if !node.live && was_live {
            report(
                format!("node {name} ({id}) is not responding: {}", node.silence),
                Kind::NodeDown(v1::NodeDown {
                    node_id: node.node_id,
                    name: name.clone(),
                    reason: node.silence.clone(),
                }),
            );
        }
        if node.state != was_state {
            let state = match node.state() {
                v1::NodeState::Unspecified => "in a state that this version does not recognise",
                v1::NodeState::Active => "active",
                v1::NodeState::Draining => "being drained",
                v1::NodeState::Maintenance => "in maintenance",
                v1::NodeState::Removed => "removed",
            };
            report(
                format!("node {name} ({id}) is {state}"),
                Kind::NodeState(v1::NodeStateChanged {
                    node_id: node.node_id,
                    name: name.clone(),
                    state: node.state,
                }),
            );
        }
    }
}

fn group_events(
    last: &Digest,
    now: &Digest,
    groups: &[v1::GroupReport],
    nodes: &[v1::Node],
    report: &mut dyn FnMut(String, Kind),
) {
    let name = |id: u64| {
        let known = nodes.iter().find(|n| n.node_id == id);
        known.map_or_else(|| NodeId::new(id).to_string(), |n| n.name.clone())
    };
    for group in groups {
        let id = if group.group_id == GroupId::META.get() {
            "the catalog".to_owned()
        } else {
            GroupId::new(group.group_id).to_string()
        };
        // Do not report a new group's first leader.
        let before = last.leaders.get(&group.group_id).copied();
        if let Some((term, leader)) = before
            && (leader, term) != (group.leader_node, group.term)
            && (leader != group.leader_node || group.leader_node.is_some())
        {
            let text = match group.leader_node {
                Some(node) => format!("{id} is led by {} ({})", name(node), Term::new(group.term)),
                None => format!("{id} has no leader"),
            };
            report(
                text,
                Kind::Leader(v1::LeaderChanged {
                    group_id: group.group_id,
                    term: group.term,
                    leader_node: group.leader_node,
                    former_leader_node: leader,
                }),
            );
        }
        let begun = now.changes.get(&group.group_id);
        let had = last.changes.get(&group.group_id);
        if had.is_some() && begun != had {
            report(
                format!("{id}: the replica change has ended"),
                Kind::ChangeEnded(v1::ChangeEnded {
                    group_id: group.group_id,
                }),
            );
        }
        if begun.is_some() && begun != had {
            let why = group.change.as_ref().map(|c| c.why.clone()).unwrap_or_default();
            report(
                format!("{id}: a replica change has started: {why}"),
                Kind::ChangeStarted(v1::ChangeStarted {
                    group_id: group.group_id,
                    change: group.change.clone(),
                }),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(live: bool, leader: Option<u64>, term: u64) -> StatusSnapshot {
        StatusSnapshot {
            time_us: 1,
            nodes: vec![v1::Node {
                node_id: 2,
                name: "b".into(),
                live,
                incarnation: 1,
                ..v1::Node::default()
            }],
            groups: vec![v1::GroupReport {
                group_id: 7,
                term,
                leader_node: leader,
                ..v1::GroupReport::default()
            }],
            ..StatusSnapshot::default()
        }
    }

    fn texts(events: &[v1::ClusterEvent]) -> Vec<&str> {
        events.iter().map(|e| e.text.as_str()).collect()
    }

    #[test]
    fn a_change_is_reported_once() {
        let mut watcher = Watcher::default();
        assert!(watcher.observe(&snapshot(true, Some(2), 3)).is_empty());
        assert!(watcher.observe(&snapshot(true, Some(2), 3)).is_empty());
        let events = watcher.observe(&snapshot(false, None, 3));
        assert_eq!(texts(&events), ["node b (#2) is not responding: ", "g7 has no leader"]);
        // A higher term without a leader is not an event.
        assert!(watcher.observe(&snapshot(false, None, 4)).is_empty());
        let events = watcher.observe(&snapshot(true, Some(2), 5));
        assert_eq!(
            texts(&events),
            ["node b (#2) is reachable again", "g7 is led by b (t5)"]
        );
        let mut set = snapshot(true, Some(2), 5);
        set.settings.moves_per_node_max = 3;
        set.nodes[0].set_state(v1::NodeState::Maintenance);
        let events = watcher.observe(&set);
        assert_eq!(
            texts(&events),
            [
                "the cluster's settings have changed: moves_per_node_max is 3, was 0",
                "node b (#2) is in maintenance"
            ]
        );
    }
}
