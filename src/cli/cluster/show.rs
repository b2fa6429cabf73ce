//! Human-readable output of the `cluster`, `node` and `shard` commands.

use std::collections::HashMap;

use crate::client::proto::{
    GetClusterResponse, GetReportResponse, GroupReport, Node, NodeState, PlanResponse, Problem, ReplicaChangeReason,
    ReplicaChangeReport, ReplicaReport, ReplicaState, ShardReport,
};
use crate::output::{self, Table};
use crate::units::{show_age_us, show_count, show_duration_us, show_lag, show_quantity, show_size, show_time_us};

pub(super) fn node_state(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Unspecified => "unknown",
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Maintenance => "maintenance",
        NodeState::Removed => "removed",
    }
}

pub(super) fn replica_state(replica: &ReplicaReport) -> &'static str {
    match replica.state() {
        ReplicaState::Unspecified => "unknown",
        ReplicaState::Current => "current",
        ReplicaState::Lagging => "lagging",
        ReplicaState::Offline => "offline",
        ReplicaState::Damaged => "damaged",
        ReplicaState::NotRunning => "starting",
        ReplicaState::Waiting => "waiting",
    }
}

/// Formats replicas as `n1*, n2, n3!`. `*` marks the leader, `!` a lagging or offline replica, and parentheses a
/// learner.
fn replicas(group: &GroupReport) -> String {
    let names = group.replicas.iter().map(|replica| {
        let mark = match replica.state() {
            _ if replica.leader => "*",
            ReplicaState::Current => "",
            ReplicaState::Unspecified
            | ReplicaState::Lagging
            | ReplicaState::Offline
            | ReplicaState::Damaged
            | ReplicaState::NotRunning
            | ReplicaState::Waiting => "!",
        };
        let name = match replica.node_name.as_str() {
            "" => format!("#{}", replica.node_id),
            name => name.to_owned(),
        };
        if replica.voter {
            format!("{name}{mark}")
        } else {
            format!("({name}{mark})")
        }
    });
    names.collect::<Vec<_>>().join(", ")
}

/// Describes lagging replicas and changes in progress.
fn notes(group: &GroupReport, now_us: u64) -> String {
    // Also list followers that count as current but are slightly behind. Lag is measured against the leader.
    let lags = |r: &&ReplicaReport| !r.leader && r.lag_entries.is_some_and(|entries| entries > 0);
    let behind = group
        .replicas
        .iter()
        .filter(|r| r.state() != ReplicaState::Current || lags(r))
        .map(|r| replica_note(r, now_us));
    let mut notes: Vec<_> = behind.collect();
    if let Some(change) = &group.change {
        notes.push(format!("{}{}", reason(change), added_and_removed(group, change)));
    }
    notes.join("; ")
}

/// Formats a replica's state, as in `n3 offline for 2m 5s, 1,200 entries, 3.1 MiB, 2.4 s behind`.
fn replica_note(r: &ReplicaReport, now_us: u64) -> String {
    let mut text = format!("{} {}", r.node_name, replica_state(r));
    if let Some(since) = r.offline_since_us {
        text.push_str(&format!(" for {}", ago(since, now_us)));
    }
    match (r.snapshot_bytes, r.snapshot_total_bytes) {
        (Some(sent), Some(total)) => {
            text.push_str(&format!(
                ", {} of a snapshot of {} sent",
                show_size(sent),
                show_size(total)
            ));
        }
        (Some(sent), None) => text.push_str(&format!(", {} of a snapshot sent", show_size(sent))),
        (None, _) => {}
    }
    match show_lag(r.lag_entries.unwrap_or(0), r.lag_bytes, r.lag_us).as_str() {
        "" => {}
        lag => text.push_str(&format!(", {lag} behind")),
    }
    text
}

fn ago(at_us: u64, now_us: u64) -> String {
    show_age_us(now_us.saturating_sub(at_us))
}

pub(super) fn reason(change: &ReplicaChangeReport) -> &'static str {
    match change.reason() {
        ReplicaChangeReason::Unspecified => "unknown",
        ReplicaChangeReason::Heal => "heal",
        ReplicaChangeReason::Scale => "scale",
        ReplicaChangeReason::Drain => "drain",
        ReplicaChangeReason::Move => "move",
        ReplicaChangeReason::Balance => "balance",
    }
}

/// Formats the nodes that a change adds and removes, as in ` +n4 -n3`.
fn added_and_removed(group: &GroupReport, change: &ReplicaChangeReport) -> String {
    let name = |id: &u64| {
        let known = group.replicas.iter().find(|r| r.node_id == *id);
        let name = known.map(|r| r.node_name.clone()).filter(|name| !name.is_empty());
        name.unwrap_or_else(|| format!("#{id}"))
    };
    let nodes = |ids: &[u64], sign: &str| {
        let signed = ids.iter().map(|id| format!(" {sign}{}", name(id)));
        signed.collect::<String>()
    };
    nodes(&change.add_nodes, "+") + &nodes(&change.remove_nodes, "-")
}

/// Returns a table of the replica changes and shard moves in progress, if there are any.
fn changes_table(report: &GetReportResponse) -> Option<Table> {
    let changing: Vec<_> = report
        .meta
        .iter()
        .chain(&report.groups)
        .filter(|g| g.change.is_some())
        .collect();
    if changing.is_empty() && report.moves.is_empty() {
        return None;
    }
    let mut table = output::table(&["in progress", "reason", ">for", ">left", ">?rate", "waits for"]);
    for group in changing {
        let Some(change) = &group.change else { continue };
        let shards: Vec<_> = report.shards.iter().filter(|s| s.group_id == group.group_id).collect();
        let holds = match shards.as_slice() {
            [] => String::new(),
            [one] => format!(" ({}/{})", one.stream, one.index),
            [first, ..] => format!(" ({}/{} and {} more)", first.stream, first.index, shards.len() - 1),
        };
        let waits = match (change.waiting_for.as_str(), change.ready) {
            ("", true) => "the change of voters",
            ("", false) => "",
            (text, _) => text,
        };
        table.add_row([
            format!(
                "g{}{holds}: {}{}",
                group.group_id,
                reason(change),
                added_and_removed(group, change)
            ),
            change.why.clone(),
            ago(change.started_us, report.time_us),
            change.bytes_left.map(show_size).unwrap_or_default(),
            change
                .bytes_per_second
                .map(|b| format!("{}/s", show_size(b)))
                .unwrap_or_default(),
            waits.to_owned(),
        ]);
    }
    for m in &report.moves {
        table.add_row([
            format!("{}/{}: g{} to g{}", m.stream, m.index, m.from_group, m.to_group),
            "the shard moves to another Raft group".to_owned(),
            ago(m.started_us, report.time_us),
            String::new(),
            String::new(),
            match m.step.as_str() {
                "planned" => "sealing in the old group",
                "sealed" => "adoption by the new group",
                "adopted" => "removal from the old group",
                "given up" => "nothing; the move was aborted",
                _ => "",
            }
            .to_owned(),
        ]);
    }
    Some(table)
}

/// Formats how many of a Raft group's voters count towards its quorum, as in `2 of 3`.
pub(crate) fn quorum(group: &GroupReport) -> String {
    let missing = if group.quorum_have < group.quorum_need {
        format!(", {} needed", group.quorum_need)
    } else {
        String::new()
    };
    format!("{} of {}{missing}", group.quorum_have, group.voters)
}

/// Formats the time since the group's leader was elected; empty if there is no leader.
pub(crate) fn led_for(group: &GroupReport, now_us: u64) -> String {
    group.leader_since_us.map(|at| ago(at, now_us)).unwrap_or_default()
}

/// Formats the time since a quorum last acknowledged the leader, as in `3 ms ago`; empty if it is unknown.
pub(crate) fn last_quorum_ack(group: &GroupReport, now_us: u64) -> String {
    let at = group.last_quorum_ack_us;
    at.map(|at| format!("{} ago", ago(at, now_us))).unwrap_or_default()
}

/// Indexes the report's groups by ID.
fn groups_by_id(report: &GetReportResponse) -> HashMap<u64, &GroupReport> {
    report.groups.iter().map(|g| (g.group_id, g)).collect()
}

/// Returns a table with one row per shard, including the state of the shard's Raft group.
fn shard_table<'a>(shards: impl Iterator<Item = &'a ShardReport>, report: &GetReportResponse) -> Table {
    let groups = groups_by_id(report);
    let mut table = output::table(&[
        "shard",
        "?group",
        ">?led for",
        ">?term",
        "replicas",
        "quorum",
        "?last quorum ack",
        ">messages",
        ">?size",
        "notes",
    ]);
    for shard in shards {
        let empty = GroupReport::default();
        let group = groups.get(&shard.group_id).copied().unwrap_or(&empty);
        let mut notes = notes(group, report.time_us);
        if shard.moving {
            notes = format!("moving between groups; {notes}");
        }
        if shard.leaderless {
            notes = format!("NO LEADER; {notes}");
        }
        table.add_row([
            format!("{}/{}", shard.stream, shard.index),
            format!("g{}", shard.group_id),
            led_for(group, report.time_us),
            group.term.to_string(),
            replicas(group),
            quorum(group),
            last_quorum_ack(group, report.time_us),
            shard.messages.map(show_count).unwrap_or_default(),
            shard.bytes.map(show_size).unwrap_or_default(),
            notes.trim_end_matches([' ', ';']).to_owned(),
        ]);
    }
    table
}

/// Formats the shard table and the changes in progress.
pub(crate) fn shard_page(report: &GetReportResponse) -> String {
    let mut page = format!("{}\n", shard_table(report.shards.iter(), report));
    if let Some(table) = changes_table(report) {
        page.push_str(&format!("\n{table}\n"));
    }
    page
}

fn summary_line(report: &GetReportResponse) -> String {
    let s = report.summary.unwrap_or_default();
    let optional_count = |nodes: u32, what: &str| match nodes {
        0 => String::new(),
        nodes => format!(", {nodes} {what}"),
    };
    let maintained = optional_count(s.maintenance_nodes, "in maintenance");
    let drained = optional_count(s.draining_nodes, "being drained");
    format!(
        "{} of {} nodes online{maintained}{drained} · {} in {}: {} leaderless, {} under-replicated · \
         {} and {} in progress",
        s.live_nodes,
        s.nodes,
        show_quantity(s.shards, "shard"),
        show_quantity(s.groups, "group"),
        show_count(s.leaderless_shards),
        show_count(s.under_replicated_shards),
        show_quantity(s.changes, "change"),
        show_quantity(s.moves, "move"),
    )
}

/// Formats the output of `cluster report`. `planned` holds the planner's next actions.
pub(super) fn report(
    report: &GetReportResponse,
    planned: &PlanResponse,
    only_problems: bool,
    with_groups: bool,
) -> String {
    let groups = groups_by_id(report);
    let mut page = format!("{}\n", output::wrapped(&summary_line(report)));
    if let Some(meta) = &report.meta {
        page.push_str(&format!(
            "catalog: {}, quorum {}, term {}\n",
            replicas(meta),
            quorum(meta),
            meta.term
        ));
    }
    let concerned = |shard: &&ShardReport| {
        let busy = groups.get(&shard.group_id).is_some_and(|g| g.change.is_some());
        !only_problems || shard.leaderless || shard.under_replicated || shard.moving || busy
    };
    if report.shards.iter().any(|s| concerned(&s)) {
        page.push_str(&format!(
            "\n{}\n",
            shard_table(report.shards.iter().filter(concerned), report)
        ));
    }
    let empty: Vec<_> = report
        .groups
        .iter()
        .filter(|g| g.shards == 0 && (with_groups || g.change.is_some()))
        .collect();
    if !empty.is_empty() {
        let mut table = output::table(&["group without shards", "replicas", "quorum", ">?term", "notes"]);
        for group in empty {
            table.add_row([
                format!("g{}", group.group_id),
                replicas(group),
                quorum(group),
                group.term.to_string(),
                notes(group, report.time_us),
            ]);
        }
        page.push_str(&format!("\n{table}\n"));
    }
    if let Some(table) = changes_table(report) {
        page.push_str(&format!("\n{table}\n"));
    }
    if !planned.actions.is_empty() {
        page.push_str(&format!("\n{}\n", plan(planned)));
    }
    page.push_str(&unreplicated(report));
    page.push_str(&problems(&report.problems));
    page
}

/// Lists the streams that have one replica in a cluster that could hold three.
fn unreplicated(report: &GetReportResponse) -> String {
    // The number of voters is no guide, because it changes while a replica moves.
    let is_single = |shard: &&ShardReport| shard.replicas_wanted == 1;
    let name = |shard: &ShardReport| match shard.namespace.as_str() {
        "default" => shard.stream.clone(),
        namespace => format!("{namespace}/{}", shard.stream),
    };
    let mut names: Vec<String> = report.shards.iter().filter(is_single).map(name).collect();
    names.dedup();
    if names.is_empty() || report.summary.unwrap_or_default().nodes < 3 {
        return String::new();
    }
    let line = format!(
        "streams with one replica, which the loss of a disk would lose: {}",
        names.join(", ")
    );
    format!("\n{}\n", output::wrapped(&line))
}

fn problems(problems: &[Problem]) -> String {
    let mut text = String::new();
    for problem in problems {
        let what = output::wrapped(&format!("! {}", problem.text));
        let next = output::wrapped(&format!("  next: {}", problem.next));
        text.push_str(&format!("\n{what}\n{next}\n"));
    }
    text
}

pub(super) fn health(report: &GetReportResponse, healthy: bool) -> String {
    // Leave out numbers that change continuously, because `--watch` prints this text whenever it changes.
    let line = summary_line(report);
    let verdict = if healthy { "healthy" } else { "unhealthy" };
    let line = output::wrapped(&format!("{verdict}: {line}"));
    format!("{line}\n{}", problems(&report.problems))
}

pub(super) fn nodes(nodes: &[Node]) -> Table {
    let mut table = output::table(&[
        "node",
        "??id",
        "zone",
        "state",
        "clients",
        "??peers",
        ">replicas",
        ">leaders",
        ">?size",
        ">?free",
        "?catalog",
        "?version",
        "notes",
    ]);
    for node in nodes {
        let mut notes = Vec::new();
        if !node.live && node.state() != NodeState::Removed {
            notes.push(format!("not responding: {}", node.silence));
        }
        if let Some(at) = node.last_heard_us {
            notes.push(format!("last seen {}", show_time_us(at)));
        }
        if node.replicas_coming > 0 {
            notes.push(format!("{} replicas joining", node.replicas_coming));
        }
        if node.replicas_leaving > 0 {
            notes.push(format!("{} replicas leaving", node.replicas_leaving));
        }
        notes.extend(node.alarms.iter().map(|alarm| format!("alarm {alarm}")));
        if !node.tags.is_empty() {
            let tags: Vec<_> = node.tags.iter().map(|(k, v)| format!("{k}={v}")).collect();
            notes.push(tags.join(" "));
        }
        let live = if node.live || node.state() == NodeState::Removed {
            node_state(node).to_owned()
        } else {
            format!("{}, offline", node_state(node))
        };
        table.add_row([
            node.name.clone(),
            node.node_id.to_string(),
            node.zone.clone(),
            live,
            node.client_address.clone(),
            node.peer_address.clone(),
            node.replicas.to_string(),
            node.leaders.to_string(),
            node.bytes.map(show_size).unwrap_or_default(),
            node.free_bytes.map(show_size).unwrap_or_default(),
            node.meta_role.clone(),
            node.version.clone(),
            notes.join("; "),
        ]);
    }
    table
}

/// Looks up a node's name among the catalog's replicas.
fn name(c: &GetClusterResponse, node_id: u64) -> String {
    let mut replicas = c.meta.iter().flat_map(|meta| &meta.replicas);
    let known = replicas.find(|r| r.node_id == node_id && !r.node_name.is_empty());
    known.map_or_else(|| format!("#{node_id}"), |r| r.node_name.clone())
}

/// Describes which nodes must be upgraded before the cluster can activate a newer cluster version.
fn held_back(c: &GetClusterResponse) -> String {
    if c.cluster_version_known <= c.cluster_version {
        return String::new();
    }
    let nodes: Vec<_> = c.held_back_by.iter().map(|id| name(c, *id)).collect();
    match nodes.as_slice() {
        [] => format!(
            "; all nodes support {}: see `mainstem cluster upgrade`",
            c.cluster_version_known
        ),
        nodes => format!(
            "; {} is held back by {}: upgrade or remove them",
            c.cluster_version_known,
            nodes.join(", ")
        ),
    }
}

pub(super) fn cluster(c: &GetClusterResponse) -> String {
    let meta = c.meta.clone().unwrap_or_default();
    let settings = c.settings.unwrap_or_default();
    let leader = match meta.replicas.iter().find(|r| r.leader) {
        Some(leader) => format!(
            "{} (#{}), term {}, since {}",
            leader.node_name,
            leader.node_id,
            meta.term,
            meta.leader_since_us.map(show_time_us).unwrap_or_default()
        ),
        None => "none".to_owned(),
    };
    output::pairs(&[
        ("cluster", format!("{} ({})", c.name, c.cluster_id)),
        (
            "version",
            format!("{} (cluster version {}{})", c.version, c.cluster_version, held_back(c)),
        ),
        ("nodes", format!("{} of {} online", c.live_nodes, c.nodes)),
        ("catalog leader", leader),
        ("catalog replicas", replicas(&meta)),
        ("catalog quorum", quorum(&meta)),
        ("streams", show_count(c.streams)),
        ("shards", show_count(c.shards)),
        ("groups", show_count(c.groups)),
        ("catalog", format!("revision {}", c.revision)),
        (
            "replace offline nodes after",
            show_duration_us(settings.replace_after_us),
        ),
        ("reported by", name(c, c.answered_by)),
    ])
}

pub(super) fn plan(plan: &PlanResponse) -> Table {
    let mut table = output::table(&["planned", "reason", "waits for"]);
    for action in &plan.actions {
        table.add_row([action.action.clone(), action.why.clone(), action.blocked_by.clone()]);
    }
    table
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_list_marks_leader_lag_and_learners() {
        let replica = |name: &str, leader, voter, state: ReplicaState| ReplicaReport {
            node_name: name.into(),
            leader,
            voter,
            state: state.into(),
            ..ReplicaReport::default()
        };
        let group = GroupReport {
            replicas: vec![
                replica("n1", true, true, ReplicaState::Current),
                replica("n2", false, true, ReplicaState::Current),
                replica("n3", false, true, ReplicaState::Offline),
                replica("n4", false, false, ReplicaState::Lagging),
            ],
            ..GroupReport::default()
        };
        assert_eq!(replicas(&group), "n1*, n2, n3!, (n4!)");
    }

    #[test]
    fn lag_of_a_current_replica_is_shown() {
        let replica = |name: &str, leader, lag_entries| ReplicaReport {
            node_name: name.into(),
            leader,
            voter: true,
            state: ReplicaState::Current.into(),
            lag_entries: Some(lag_entries),
            lag_bytes: Some(100 * lag_entries),
            lag_us: Some(1_000 * lag_entries),
            ..ReplicaReport::default()
        };
        let group = GroupReport {
            replicas: vec![
                replica("n1", true, 1),
                replica("n2", false, 12),
                replica("n3", false, 0),
            ],
            ..GroupReport::default()
        };
        assert_eq!(notes(&group, 0), "n2 current, 12 entries, 1.2 KiB, 12 ms behind");
    }
}
