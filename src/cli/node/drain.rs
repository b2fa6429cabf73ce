//! `mainstem node drain`: starts a drain, and shows its progress until it finishes or needs operator intervention.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use clap::Args;

use super::{find_member, print_result};
use crate::client::model::micros;
use crate::client::proto::{
    GetReportResponse, GroupReport, Node, NodeState, PlanResponse, ReplicaReport, ReplicaState,
};
use crate::client::{Client, ClientError};
use crate::confirm::confirm;
use crate::connect::{Connect, Globals};
use crate::copy_progress;
use crate::copy_progress::ProgressPrinter;
use crate::failure::{Exit, Failure};
use crate::output::{self, FormatArg};
use crate::stream::placement::describe_reduced_streams;
use crate::units::{self, show_age_us, show_count, show_quantity, show_size};

/// Interval between progress checks. Leadership transfers are faster than replica moves, so they are checked more
/// often.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a blocked drain is reported as stuck. It is long enough for another node to finish a restart.
const STUCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for which all servers may be unavailable before the command fails.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of shards listed by name.
const NAMED_MAX: usize = 3;

/// Move all leaders and replicas off a node, and show the progress
#[derive(Debug, Args)]
pub(super) struct DrainArgs {
    /// Node name or id
    node: String,
    /// Prepare for a restart: transfer leadership but keep the replicas, which are not rebuilt elsewhere while the node
    /// is offline. Returns when the node is safe to restart; `mainstem node undrain` ends the maintenance
    #[arg(long)]
    leaders_only: bool,
    /// Start the drain and return immediately
    #[arg(long, conflicts_with = "within")]
    no_wait: bool,
    /// Wait at most this long, even while the drain is blocked (which otherwise exits with 10); the drain continues
    /// afterwards
    #[arg(long, value_name = "DURATION", value_parser = units::duration)]
    within: Option<Duration>,
    /// Do not ask for confirmation when a stream would fall to one replica
    #[arg(long, short = 'y')]
    yes: bool,
    #[command(flatten)]
    format: FormatArg,
}

/// Describes the redundancy that draining `node` would remove, if the user must confirm that.
async fn describe_risk(client: &Client, connect: (&Connect, &Globals), node: &Node) -> Result<Option<String>, Failure> {
    let is_host = |node: &Node| node.state() != NodeState::Draining;
    if !is_host(node) {
        return Ok(None);
    }
    if client.nodes(false).await?.into_iter().filter(is_host).count() == 2 {
        return Ok(Some("One node will have the only copy of every message.".to_owned()));
    }
    describe_reduced_streams(client, connect, node).await
}

impl DrainArgs {
    pub(super) async fn run(self, client: &Client, connect: (&Connect, &Globals)) -> Result<(), Failure> {
        let started = Instant::now();
        let node = find_member(client, &self.node).await?;
        let node = if self.leaders_only {
            client.drain_leaders(&node.name).await
        } else {
            if !self.yes
                && let Some(risk) = describe_risk(client, connect, &node).await?
            {
                confirm(false, &format!("Drain {}? {risk}", node.name))?;
            }
            client.drain_node(&node.name).await
        };
        let node = node.map_err(drain_rejected)?;
        let what = if self.leaders_only {
            "is in maintenance and is transferring leadership"
        } else {
            "is being drained"
        };
        print_result(&node, self.format, what)?;
        if self.no_wait {
            return Ok(());
        }
        let last = self.wait(client, &node, started).await?;
        let name = &node.name;
        if !last.left.is_empty() {
            return Err(self.not_done(name, &last));
        }
        if !self.leaders_only {
            output::status(format!(
                "the node is empty: remove it with `mainstem node remove {name}`, or use it again with `mainstem \
                 node undrain {name}`"
            ));
            return Ok(());
        }
        let took = show_age_us(micros(started.elapsed()));
        if !last.unavailable_shards.is_empty() {
            output::status(format!(
                "{} will be unavailable while the node is down, because there are too few other replicas; add \
                 replicas with `mainstem stream edit NAME --replicas 3`",
                last.unavailable_shards
            ));
        }
        output::status(format!(
            "leadership was transferred in {took}, and the node is safe to restart; afterwards, run `mainstem node \
             undrain {name}`"
        ));
        Ok(())
    }

    /// Polls until the drain is done, is stuck, or exceeds `--within`. Prints each change once.
    async fn wait(&self, client: &Client, node: &Node, begun: Instant) -> Result<Progress, Failure> {
        let pause = if self.leaders_only {
            LEADER_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        let mut printer = ProgressPrinter::default();
        let (mut last_answer, mut stuck_since) = (Instant::now(), None);
        loop {
            let started = Instant::now();
            let progress = match fetch_progress(client, node.node_id, self.leaders_only).await {
                Ok(progress) => {
                    last_answer = Instant::now();
                    progress
                }
                // Keep waiting: no server can respond during a leader election, but the drain continues.
                Err(e) if e.is_unavailable() && last_answer.elapsed() < self.within.unwrap_or(UNAVAILABLE_TIMEOUT) => {
                    Progress {
                        left: format!("waiting for the cluster: {}", e.message),
                        ..Progress::default()
                    }
                }
                Err(e) => return Err(e.into()),
            };
            let text = format!("{}{}", progress.left, progress.waits);
            if !text.is_empty() {
                printer.update(&text, &progress.copying);
            }
            stuck_since = progress.is_stuck.then(|| stuck_since.unwrap_or_else(Instant::now));
            let is_over = match self.within {
                Some(within) => begun.elapsed() >= within,
                None => stuck_since.is_some_and(|since| since.elapsed() >= STUCK_TIMEOUT),
            };
            if progress.left.is_empty() || is_over {
                return Ok(progress);
            }
            // Poll less often if a check is slow.
            tokio::time::sleep(pause.max(started.elapsed())).await;
        }
    }

    fn not_done(&self, name: &str, last: &Progress) -> Failure {
        let left = &last.left;
        match (self.leaders_only, last.is_stuck) {
            (true, true) => {
                Failure::new(Exit::Unhealthy, format!("node {name} is not safe to restart: {left}")).hint(format!(
                    "`mainstem cluster health` shows the problem; `mainstem node undrain {name}` ends the maintenance"
                ))
            }
            (false, true) => Failure::new(
                Exit::Unhealthy,
                format!("no other node can take the remaining replicas of node {name}: {left}"),
            )
            .hint(format!(
                "for a restart, `mainstem node drain {name} --leaders-only` is enough; to empty the node, add \
                 another node. The drain continues until you run `mainstem node undrain {name}`"
            )),
            (_, false) => Failure::new(Exit::Failed, format!("node {name} is not drained yet: {left}"))
                .hint("the drain continues; `mainstem cluster balance --dry-run` shows what blocks it"),
        }
    }
}

/// Converts a rejected drain into a failure. Here `WOULD_BREAK_QUORUM` means that another node is in maintenance, so
/// the usual hint about `--accept-loss` does not apply.
fn drain_rejected(e: ClientError) -> Failure {
    let other_in_maintenance = e.reason == "WOULD_BREAK_QUORUM";
    let failure = Failure::from(e);
    if other_in_maintenance {
        failure.hint(
            "another node is in maintenance (see `mainstem cluster nodes`); run `mainstem node undrain NODE` for it \
             first",
        )
    } else {
        failure
    }
}

/// The progress of a drain.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// Description of the remaining work; empty when the drain is done.
    left: String,
    /// Description of what blocks the remaining work.
    waits: String,
    /// Bytes left to copy. Kept separate because it changes continuously.
    copying: String,
    /// The drain cannot proceed without operator intervention.
    is_stuck: bool,
    /// Shards that have too few replicas to stay available while this node is down.
    unavailable_shards: String,
}

async fn fetch_progress(client: &Client, node_id: u64, leaders_only: bool) -> Result<Progress, ClientError> {
    let report = client.cluster_report(None, Vec::new()).await?;
    let plan = client.plan().await?;
    if leaders_only {
        return Ok(Progress::for_leaders_only(node_id, &report, &plan));
    }
    let nodes = client.nodes(false).await?;
    let node = nodes.iter().find(|n| n.node_id == node_id);
    Ok(node.map_or_else(Progress::default, |node| Progress::for_full_drain(node, &report, &plan)))
}

impl Progress {
    /// Returns the progress of a full drain, which is done when the node has no replicas.
    fn for_full_drain(node: &Node, report: &GetReportResponse, plan: &PlanResponse) -> Self {
        if node.replicas == 0 && node.leaders == 0 {
            return Self::default();
        }
        let held = report.groups.iter().filter(|g| has_replica(g, node.node_id));
        let copying = copy_progress::remaining_bytes_text(held.clone());
        let held: HashSet<u64> = held.map(|g| g.group_id).collect();
        let is_held = |group: Option<u64>| group.is_some_and(|id| held.contains(&id));
        let planned: Vec<_> = plan.actions.iter().filter(|a| is_held(a.group_id)).collect();
        let named: HashSet<u64> = planned.iter().filter_map(|a| a.group_id).collect();
        let waits = planned.iter().find(|a| !a.blocked_by.is_empty());
        Self {
            left: format!(
                "{} leaders and {} replicas ({}) remain",
                node.leaders,
                node.replicas,
                show_size(node.bytes.unwrap_or(0)),
            ),
            waits: waits.map_or_else(String::new, |a| format!("; {} is blocked: {}", a.action, a.blocked_by)),
            copying,
            is_stuck: node.replicas_leaving == 0
                && named == held
                && planned.iter().all(|a| !a.blocked_by.is_empty())
                && planned.iter().any(|a| a.no_node),
            unavailable_shards: String::new(),
        }
    }

    /// Returns the progress of a `--leaders-only` drain. The drain is done when the node has transferred every
    /// leadership that another voter can take, and every fault-tolerant Raft group would keep its quorum if the node
    /// stopped.
    fn for_leaders_only(node_id: u64, report: &GetReportResponse, plan: &PlanResponse) -> Self {
        let on_it = || {
            let all = report.meta.iter().chain(&report.groups);
            all.filter(move |g| has_replica(g, node_id))
        };
        let ids = |blocked: bool| -> HashSet<u64> {
            let actions = plan.actions.iter().filter(|a| a.blocked_by.is_empty() != blocked);
            actions.filter_map(|a| a.group_id).collect()
        };
        let (ready, blocked) = (ids(false), ids(true));
        let can_proceed = |g: &&GroupReport| ready.contains(&g.group_id) || !blocked.contains(&g.group_id);
        let led: Vec<_> = on_it()
            .filter(|g| g.leader_node == Some(node_id) && g.voters > 1)
            .collect();
        let needing: Vec<_> = on_it().filter(|g| quorum_needs_node(g, node_id)).collect();
        let mut left = Vec::new();
        if !led.is_empty() {
            left.push(format!(
                "the node still leads {}",
                show_quantity(led.len() as u64, "group")
            ));
        }
        if !needing.is_empty() {
            left.push(format!(
                "{} would have no quorum without the node",
                names(&needing, report)
            ));
        }
        let held_up = |g: &&GroupReport| others(g, node_id).all(|r| is_settled(r.state()));
        let alone: Vec<_> = on_it()
            .filter(|g| g.shards > 0 && votes(g, node_id) && g.voters <= g.quorum_need)
            .collect();
        Self {
            left: left.join("; "),
            waits: String::new(),
            copying: String::new(),
            is_stuck: !left.is_empty() && !led.iter().any(can_proceed) && needing.iter().all(held_up),
            unavailable_shards: if alone.is_empty() {
                String::new()
            } else {
                names(&alone, report)
            },
        }
    }
}

fn has_replica(group: &GroupReport, node_id: u64) -> bool {
    group.replicas.iter().any(|r| r.node_id == node_id)
}

fn votes(group: &GroupReport, node_id: u64) -> bool {
    group.replicas.iter().any(|r| r.node_id == node_id && r.voter)
}

/// Returns the group's voters on all nodes except `node_id`.
fn others(group: &GroupReport, node_id: u64) -> impl Iterator<Item = &ReplicaReport> {
    group.replicas.iter().filter(move |r| r.voter && r.node_id != node_id)
}

/// Returns whether a normally fault-tolerant group needs this node for its quorum, because other voters are offline or
/// lagging.
fn quorum_needs_node(group: &GroupReport, node_id: u64) -> bool {
    let current = others(group, node_id).filter(|r| r.state() == ReplicaState::Current);
    let matters = group.shards > 0 || group.group_id == META_GROUP;
    matters && votes(group, node_id) && group.voters > group.quorum_need && current.count() < group.quorum_need as usize
}

/// ID of the catalog's Raft group.
const META_GROUP: u64 = 1;

/// Returns whether a replica state is stable, as opposed to a transient state such as lagging or starting.
fn is_settled(state: ReplicaState) -> bool {
    matches!(
        state,
        ReplicaState::Current | ReplicaState::Offline | ReplicaState::Damaged
    )
}

/// Lists the first few shards of these groups by name, and counts the rest.
fn names(groups: &[&GroupReport], report: &GetReportResponse) -> String {
    let ids: HashSet<u64> = groups.iter().map(|g| g.group_id).collect();
    let meta = ids.contains(&META_GROUP).then(|| "the catalog".to_owned());
    let shards = report.shards.iter().filter(|s| ids.contains(&s.group_id));
    let mut all = meta
        .into_iter()
        .chain(shards.map(|s| format!("{}/{}", s.stream, s.index)));
    let mut named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
    let more = all.count();
    if more > 0 {
        named.push(format!("{} more", show_count(more as u64)));
    }
    named.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::{PlannedAction, ShardReport};

    /// Builds a group with voters on nodes 1 to `voters`, led by node 1. Nodes in `away` have the given state.
    fn group(voters: u64, away: &[(u64, ReplicaState)]) -> GroupReport {
        let replica = |node_id: u64| {
            let state = away.iter().find(|(id, _)| *id == node_id);
            ReplicaReport {
                node_id,
                voter: true,
                state: state.map_or(ReplicaState::Current, |(_, state)| *state).into(),
                ..ReplicaReport::default()
            }
        };
        GroupReport {
            group_id: 7,
            shards: 1,
            voters: voters as u32,
            quorum_need: voters as u32 / 2 + 1,
            leader_node: Some(1),
            replicas: (1..=voters).map(replica).collect(),
            ..GroupReport::default()
        }
    }

    fn report(group: GroupReport) -> GetReportResponse {
        GetReportResponse {
            shards: vec![ShardReport {
                stream: "s".into(),
                group_id: 7,
                ..ShardReport::default()
            }],
            groups: vec![group],
            ..GetReportResponse::default()
        }
    }

    fn plan(blocked_by: &str, no_node: bool) -> PlanResponse {
        PlanResponse {
            actions: vec![PlannedAction {
                blocked_by: blocked_by.into(),
                group_id: Some(7),
                no_node,
                ..PlannedAction::default()
            }],
            ..PlanResponse::default()
        }
    }

    #[test]
    fn leader_drain_is_stuck_only_if_transfer_is_blocked() {
        let none = PlanResponse::default();
        let led = Progress::for_leaders_only(1, &report(group(3, &[])), &none);
        assert_eq!(
            (led.left.as_str(), led.is_stuck),
            ("the node still leads 1 group", false)
        );
        assert!(!Progress::for_leaders_only(1, &report(group(3, &[])), &plan("", false)).is_stuck);
        assert!(Progress::for_leaders_only(1, &report(group(3, &[])), &plan("nobody", false)).is_stuck);
        assert_eq!(
            Progress::for_leaders_only(2, &report(group(3, &[])), &none),
            Progress::default()
        );
    }

    #[test]
    fn node_needed_for_quorum_is_not_safe_to_restart() {
        let none = PlanResponse::default();
        let behind = report(group(3, &[(3, ReplicaState::Lagging)]));
        let progress = Progress::for_leaders_only(2, &behind, &none);
        assert_eq!(
            (progress.left.as_str(), progress.is_stuck),
            ("s/0 would have no quorum without the node", false)
        );
        let away = report(group(3, &[(3, ReplicaState::Offline)]));
        assert!(Progress::for_leaders_only(2, &away, &none).is_stuck);
        assert_eq!(Progress::for_leaders_only(3, &away, &none).left, "");
    }

    #[test]
    fn shards_without_redundancy_are_reported_not_awaited() {
        for voters in [1, 2] {
            let progress = Progress::for_leaders_only(voters, &report(group(voters, &[])), &PlanResponse::default());
            assert_eq!(
                (progress.left.as_str(), progress.unavailable_shards.as_str()),
                ("", "s/0"),
                "{voters}"
            );
        }
    }

    #[test]
    fn drain_is_stuck_when_no_node_can_take_replicas() {
        let node = |replicas_leaving| Node {
            node_id: 2,
            replicas: 1,
            replicas_leaving,
            ..Node::default()
        };
        let held = report(group(3, &[]));
        let is_stuck = |leaving, plan| Progress::for_full_drain(&node(leaving), &held, &plan).is_stuck;
        assert!(is_stuck(0, plan("no node can take it", true)));
        assert!(!is_stuck(1, plan("no node can take it", true)), "a replica is leaving");
        assert!(!is_stuck(0, plan("its slots are taken", false)));
        assert!(!is_stuck(0, PlanResponse::default()));
        let empty = Node {
            node_id: 2,
            ..Node::default()
        };
        assert_eq!(
            Progress::for_full_drain(&empty, &held, &PlanResponse::default()),
            Progress::default()
        );
    }
}
