//! JSON output of the `cluster`, `node` and `shard` commands. Scripts depend on the field names.

use std::collections::BTreeMap;

use serde::Serialize;

use super::show::{node_state, reason, replica_state};
use crate::client::ClientError;
use crate::client::proto::{
    ClusterSettings, GetClusterResponse, GetReportResponse, GroupReport, Node, PlanResponse, PlannedAction, Problem,
    ProblemKind, ReplicaChangeReport, ReplicaReport, ShardMoveReport, ShardReport, SilentNode,
};

#[derive(Debug, Serialize)]
pub(super) struct SettingsJson {
    meta_voters_max: u32,
    replace_after_us: u64,
    moves_per_node_max: u32,
}

pub(super) fn settings_json(settings: &ClusterSettings) -> SettingsJson {
    SettingsJson {
        meta_voters_max: settings.meta_voters_max,
        replace_after_us: settings.replace_after_us,
        moves_per_node_max: settings.moves_per_node_max,
    }
}

/// The output of `cluster info`.
#[derive(Debug, Serialize)]
pub(super) struct ClusterJson {
    cluster_id: String,
    name: String,
    version: String,
    cluster_version: u32,
    cluster_version_known: u32,
    held_back_by: Vec<u64>,
    revision: u64,
    nodes: u32,
    live_nodes: u32,
    streams: u64,
    shards: u64,
    groups: u64,
    answered_by: u64,
    meta: Option<GroupJson>,
    settings: SettingsJson,
}

pub(super) fn cluster_json(cluster: &GetClusterResponse) -> ClusterJson {
    ClusterJson {
        cluster_id: cluster.cluster_id.clone(),
        name: cluster.name.clone(),
        version: cluster.version.clone(),
        cluster_version: cluster.cluster_version,
        cluster_version_known: cluster.cluster_version_known,
        held_back_by: cluster.held_back_by.clone(),
        revision: cluster.revision,
        nodes: cluster.nodes,
        live_nodes: cluster.live_nodes,
        streams: cluster.streams,
        shards: cluster.shards,
        groups: cluster.groups,
        answered_by: cluster.answered_by,
        meta: cluster.meta.as_ref().map(group_json),
        settings: settings_json(&cluster.settings.unwrap_or_default()),
    }
}

#[derive(Debug, Serialize)]
pub(crate) struct NodeJson {
    node_id: u64,
    name: String,
    zone: String,
    tags: BTreeMap<String, String>,
    state: &'static str,
    live: bool,
    incarnation: u64,
    client_address: String,
    peer_address: String,
    replicas: u32,
    leaders: u32,
    bytes: Option<u64>,
    free_bytes: Option<u64>,
    used_bytes: Option<u64>,
    version: String,
    cluster_version_max: u32,
    meta_role: String,
    registered_us: u64,
    restarted_us: u64,
    last_heard_us: Option<u64>,
    silence: String,
    alarms: Vec<String>,
    replicas_coming: u32,
    replicas_leaving: u32,
}

pub(crate) fn node_json(node: &Node) -> NodeJson {
    NodeJson {
        node_id: node.node_id,
        name: node.name.clone(),
        zone: node.zone.clone(),
        tags: node.tags.clone(),
        state: node_state(node),
        live: node.live,
        incarnation: node.incarnation,
        client_address: node.client_address.clone(),
        peer_address: node.peer_address.clone(),
        replicas: node.replicas,
        leaders: node.leaders,
        bytes: node.bytes,
        free_bytes: node.free_bytes,
        used_bytes: node.used_bytes,
        version: node.version.clone(),
        cluster_version_max: node.cluster_version_max,
        meta_role: node.meta_role.clone(),
        registered_us: node.registered_us,
        restarted_us: node.restarted_us,
        last_heard_us: node.last_heard_us,
        silence: node.silence.clone(),
        alarms: node.alarms.clone(),
        replicas_coming: node.replicas_coming,
        replicas_leaving: node.replicas_leaving,
    }
}

#[derive(Debug, Serialize)]
pub(super) struct ChangeJson {
    reason: &'static str,
    why: String,
    started_us: u64,
    add_nodes: Vec<u64>,
    remove_nodes: Vec<u64>,
    waiting_for: String,
    ready: bool,
    bytes_left: Option<u64>,
    bytes_per_second: Option<u64>,
}

pub(super) fn change_json(change: &ReplicaChangeReport) -> ChangeJson {
    ChangeJson {
        reason: reason(change),
        why: change.why.clone(),
        started_us: change.started_us,
        add_nodes: change.add_nodes.clone(),
        remove_nodes: change.remove_nodes.clone(),
        waiting_for: change.waiting_for.clone(),
        ready: change.ready,
        bytes_left: change.bytes_left,
        bytes_per_second: change.bytes_per_second,
    }
}

#[derive(Debug, Serialize)]
struct ReplicaJson {
    replica_id: u64,
    node_id: u64,
    node: String,
    node_name: String,
    state: &'static str,
    leader: bool,
    voter: bool,
    lag_entries: Option<u64>,
    lag_bytes: Option<u64>,
    lag_us: Option<u64>,
    last_ack_us: Option<u64>,
    offline_since_us: Option<u64>,
    snapshot_bytes: Option<u64>,
    snapshot_total_bytes: Option<u64>,
    snapshot_bytes_per_second: Option<u64>,
}

fn replica_json(replica: &ReplicaReport) -> ReplicaJson {
    ReplicaJson {
        replica_id: replica.replica_id,
        node_id: replica.node_id,
        node: replica.node_name.clone(),
        node_name: replica.node_name.clone(),
        state: replica_state(replica),
        leader: replica.leader,
        voter: replica.voter,
        lag_entries: replica.lag_entries,
        lag_bytes: replica.lag_bytes,
        lag_us: replica.lag_us,
        last_ack_us: replica.last_ack_us,
        offline_since_us: replica.offline_since_us,
        snapshot_bytes: replica.snapshot_bytes,
        snapshot_total_bytes: replica.snapshot_total_bytes,
        snapshot_bytes_per_second: replica.snapshot_bytes_per_second,
    }
}

#[derive(Debug, Serialize)]
struct GroupJson {
    group_id: u64,
    pooled: bool,
    shards: u32,
    leader_node: Option<u64>,
    leader_replica: Option<u64>,
    term: u64,
    leader_since_us: Option<u64>,
    replicas: Vec<ReplicaJson>,
    voters: u32,
    learners: u32,
    quorum_have: u32,
    quorum_need: u32,
    last_quorum_ack_us: Option<u64>,
    leaderless: bool,
    under_replicated: bool,
    replicas_wanted: u32,
    change: Option<ChangeJson>,
    epoch: u64,
    bytes: u64,
}

fn group_json(group: &GroupReport) -> GroupJson {
    GroupJson {
        group_id: group.group_id,
        pooled: group.pooled,
        shards: group.shards,
        leader_node: group.leader_node,
        leader_replica: group.leader_replica,
        term: group.term,
        leader_since_us: group.leader_since_us,
        replicas: group.replicas.iter().map(replica_json).collect(),
        voters: group.voters,
        learners: group.learners,
        quorum_have: group.quorum_have,
        quorum_need: group.quorum_need,
        last_quorum_ack_us: group.last_quorum_ack_us,
        leaderless: group.leaderless,
        under_replicated: group.under_replicated,
        replicas_wanted: group.replicas_wanted,
        change: group.change.as_ref().map(change_json),
        epoch: group.epoch,
        bytes: group.bytes,
    }
}

#[derive(Debug, Serialize)]
struct ShardJson {
    namespace: String,
    stream: String,
    stream_id: String,
    index: u32,
    shard_id: u64,
    group_id: u64,
    leader_node: Option<u64>,
    floor: Option<u64>,
    tail: Option<u64>,
    messages: Option<u64>,
    bytes: Option<u64>,
    last_time_us: Option<u64>,
    leaderless: bool,
    under_replicated: bool,
    replicas_wanted: u32,
    moving: bool,
}

fn shard_json(shard: &ShardReport) -> ShardJson {
    ShardJson {
        namespace: shard.namespace.clone(),
        stream: shard.stream.clone(),
        stream_id: shard.stream_id.clone(),
        index: shard.index,
        shard_id: shard.shard_id,
        group_id: shard.group_id,
        leader_node: shard.leader_node,
        floor: shard.floor,
        tail: shard.tail,
        messages: shard.messages,
        bytes: shard.bytes,
        last_time_us: shard.last_time_us,
        leaderless: shard.leaderless,
        under_replicated: shard.under_replicated,
        replicas_wanted: shard.replicas_wanted,
        moving: shard.moving,
    }
}

/// The output of `shard ls` and `stream report`.
#[derive(Debug, Serialize)]
pub(crate) struct ShardsJson {
    shards: Vec<ShardJson>,
    groups: Vec<GroupJson>,
}

pub(crate) fn shards_json(report: &GetReportResponse) -> ShardsJson {
    ShardsJson {
        shards: report.shards.iter().map(shard_json).collect(),
        groups: report.groups.iter().map(group_json).collect(),
    }
}

#[derive(Debug, Serialize)]
pub(super) struct ProblemJson {
    kind: &'static str,
    text: String,
    next: String,
    node_id: Option<u64>,
    group_id: Option<u64>,
}

pub(super) fn problem_json(problem: &Problem) -> ProblemJson {
    let kind = match problem.kind() {
        ProblemKind::Unspecified => "unknown",
        ProblemKind::NodeSilent => "node_silent",
        ProblemKind::Leaderless => "leaderless",
        ProblemKind::NoQuorum => "no_quorum",
        ProblemKind::UnderReplicated => "under_replicated",
        ProblemKind::Damaged => "damaged",
        ProblemKind::Alarm if problem.overdue_backup.is_some() => "backup_overdue",
        ProblemKind::Alarm => "alarm",
    };
    ProblemJson {
        kind,
        text: problem.text.clone(),
        next: problem.next.clone(),
        node_id: problem.node_id,
        group_id: problem.group_id,
    }
}

#[derive(Debug, Serialize)]
struct SummaryJson {
    shards: u64,
    groups: u64,
    leaderless_shards: u64,
    leaderless_groups: u64,
    under_replicated_shards: u64,
    under_replicated_groups: u64,
    no_quorum_groups: u64,
    changes: u64,
    moves: u64,
    nodes: u32,
    live_nodes: u32,
    maintenance_nodes: u32,
    draining_nodes: u32,
}

fn summary_json(report: &GetReportResponse) -> SummaryJson {
    let summary = report.summary.unwrap_or_default();
    SummaryJson {
        shards: summary.shards,
        groups: summary.groups,
        leaderless_shards: summary.leaderless_shards,
        leaderless_groups: summary.leaderless_groups,
        under_replicated_shards: summary.under_replicated_shards,
        under_replicated_groups: summary.under_replicated_groups,
        no_quorum_groups: summary.no_quorum_groups,
        changes: summary.changes,
        moves: summary.moves,
        nodes: summary.nodes,
        live_nodes: summary.live_nodes,
        maintenance_nodes: summary.maintenance_nodes,
        draining_nodes: summary.draining_nodes,
    }
}

#[derive(Debug, Serialize)]
struct SilentNodeJson {
    node_id: u64,
    name: String,
    reason: String,
    last_heard_us: Option<u64>,
}

fn silent_node_json(node: &SilentNode) -> SilentNodeJson {
    SilentNodeJson {
        node_id: node.node_id,
        name: node.name.clone(),
        reason: node.reason.clone(),
        last_heard_us: node.last_heard_us,
    }
}

#[derive(Debug, Serialize)]
struct MoveJson {
    namespace: String,
    stream: String,
    index: u32,
    shard_id: u64,
    from_group: u64,
    to_group: u64,
    step: String,
    started_us: u64,
}

fn move_json(shard_move: &ShardMoveReport) -> MoveJson {
    MoveJson {
        namespace: shard_move.namespace.clone(),
        stream: shard_move.stream.clone(),
        index: shard_move.index,
        shard_id: shard_move.shard_id,
        from_group: shard_move.from_group,
        to_group: shard_move.to_group,
        step: shard_move.step.clone(),
        started_us: shard_move.started_us,
    }
}

/// The output of `cluster report`.
#[derive(Debug, Serialize)]
pub(super) struct ReportJson {
    summary: SummaryJson,
    meta: Option<GroupJson>,
    #[serde(flatten)]
    shards_and_groups: ShardsJson,
    moves: Vec<MoveJson>,
    planned: Vec<ActionJson>,
    problems: Vec<ProblemJson>,
    silent_nodes: Vec<SilentNodeJson>,
    time_us: u64,
    revision: u64,
    answered_by: u64,
}

pub(super) fn report_json(report: &GetReportResponse, planned: &PlanResponse) -> ReportJson {
    ReportJson {
        summary: summary_json(report),
        meta: report.meta.as_ref().map(group_json),
        shards_and_groups: shards_json(report),
        moves: report.moves.iter().map(move_json).collect(),
        planned: planned.actions.iter().map(action_json).collect(),
        problems: report.problems.iter().map(problem_json).collect(),
        silent_nodes: report.silent_nodes.iter().map(silent_node_json).collect(),
        time_us: report.time_us,
        revision: report.revision,
        answered_by: report.answered_by,
    }
}

/// The output of `cluster health`.
#[derive(Debug, Serialize)]
pub(super) struct HealthJson {
    healthy: bool,
    summary: Option<SummaryJson>,
    problems: Vec<ProblemJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

pub(super) fn health_json(report: &GetReportResponse, healthy: bool) -> HealthJson {
    HealthJson {
        healthy,
        summary: Some(summary_json(report)),
        problems: report.problems.iter().map(problem_json).collect(),
        error: None,
    }
}

/// Returns the output of `cluster health` when the request for a report failed.
pub(super) fn health_error_json(error: &ClientError) -> HealthJson {
    HealthJson {
        healthy: false,
        summary: None,
        problems: Vec::new(),
        error: Some(error.message.clone()),
    }
}

#[derive(Debug, Serialize)]
struct ActionJson {
    action: String,
    why: String,
    blocked_by: String,
    group_id: Option<u64>,
    no_node: bool,
}

fn action_json(action: &PlannedAction) -> ActionJson {
    ActionJson {
        action: action.action.clone(),
        why: action.why.clone(),
        blocked_by: action.blocked_by.clone(),
        group_id: action.group_id,
        no_node: action.no_node,
    }
}

/// An unresponsive node, whose state the placement planner could not take into account.
#[derive(Debug, Serialize)]
struct UnplannedNodeJson {
    node_id: u64,
    reason: String,
}

fn unplanned_node_json(node: &SilentNode) -> UnplannedNodeJson {
    UnplannedNodeJson {
        node_id: node.node_id,
        reason: node.reason.clone(),
    }
}

/// The output of `cluster balance`.
#[derive(Debug, Serialize)]
pub(super) struct PlanJson {
    actions: Vec<ActionJson>,
    silent_nodes: Vec<UnplannedNodeJson>,
}

pub(super) fn plan_json(plan: &PlanResponse) -> PlanJson {
    PlanJson {
        actions: plan.actions.iter().map(action_json).collect(),
        silent_nodes: plan.silent_nodes.iter().map(unplanned_node_json).collect(),
    }
}
