//! Waits for a change to a stream's replicas, and shows its progress.

use std::time::{Duration, Instant};

use crate::client::Client;
use crate::client::proto::{GetReportResponse, GroupReport, PlanResponse, ReplicaState, ShardReport, StreamSpec};
use crate::copy_progress;
use crate::copy_progress::ProgressPrinter;
use crate::failure::{Exit, Failure};

/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Time after which the wait fails if no server responds or one of the stream's Raft groups has no leader. It applies
/// only if `--within` is not set, and is longer than a restart or an election takes.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The progress of a change to a stream's replicas, as of one cluster report.
#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    in_place: u32,
    wanted: u32,
    surplus: u32,
    waits: Vec<String>,
    /// Bytes left to copy. Kept separate because it changes continuously.
    copying: String,
    /// A group that has no leader, and so cannot change its replicas.
    leaderless: Option<u64>,
}

impl Progress {
    fn is_done(&self) -> bool {
        self.in_place == self.wanted && self.surplus == 0 && self.waits.is_empty()
    }

    fn from_report(report: &GetReportResponse, plan: &PlanResponse) -> Self {
        let mut progress = Self::default();
        for shard in &report.shards {
            let group = report.groups.iter().find(|g| g.group_id == shard.group_id);
            progress.add(shard, group, report, plan);
        }
        progress.waits.dedup();
        let holds_stream = |g: &&GroupReport| report.shards.iter().any(|s| s.group_id == g.group_id);
        progress.copying = copy_progress::remaining_bytes_text(report.groups.iter().filter(holds_stream));
        progress
    }

    fn add(
        &mut self,
        shard: &ShardReport,
        group: Option<&GroupReport>,
        report: &GetReportResponse,
        plan: &PlanResponse,
    ) {
        let wanted = shard.replicas_wanted;
        self.wanted += wanted;
        let Some(group) = group else {
            self.waits
                .push(format!("shard {}: no report for its group", shard.index));
            return;
        };
        if group.leader_node.is_none() {
            self.leaderless = Some(group.group_id);
        }
        let current = |r: &&crate::client::proto::ReplicaReport| r.voter && r.state() == ReplicaState::Current;
        let current = group.replicas.iter().filter(current).count();
        self.in_place += wanted.min(u32::try_from(current).unwrap_or(u32::MAX));
        self.surplus += group.voters.saturating_sub(wanted);
        let of = format!("shard {} (g{})", shard.index, group.group_id);
        if let Some(on) = report.moves.iter().find(|m| m.shard_id == shard.shard_id) {
            let text = match on.step.as_str() {
                "planned" => "the new group is being formed",
                "sealed" => "the shard is switching groups",
                _ => "the logs of both groups are being truncated",
            };
            self.waits.push(format!(
                "{of} is moving to a dedicated group (g{}): {text}",
                on.to_group
            ));
            return;
        }
        if let Some(change) = &group.change {
            let text = match (change.waiting_for.as_str(), change.ready) {
                ("", true) => "its voters are being changed",
                ("", false) => "new replicas are catching up",
                (text, _) => text,
            };
            self.waits.push(format!("{of}: {text}"));
            return;
        }
        // Leadership transfers do not count as part of the change.
        let planned = |a: &&crate::client::proto::PlannedAction| {
            a.group_id == Some(group.group_id) && !a.action.contains("hand leadership")
        };
        if let Some(action) = plan.actions.iter().find(planned) {
            let blocked = match action.blocked_by.as_str() {
                "" => String::new(),
                text => format!(", blocked by: {text}"),
            };
            self.waits.push(format!("{of}: next step: {}{blocked}", action.action));
        } else if group.replicas_wanted != wanted {
            self.waits.push(format!("{of} will move to a dedicated group"));
        }
    }

    fn text(&self) -> String {
        if self.wanted == 0 {
            return self.waits.join("; ");
        }
        let mut text = format!("{} of {} replicas are in place", self.in_place, self.wanted);
        if self.surplus > 0 {
            text.push_str(&format!(", {} to be removed", self.surplus));
        }
        match self.waits.as_slice() {
            [] => {}
            [one] => text.push_str(&format!("; {one}")),
            [first, rest @ ..] => text.push_str(&format!("; {first}; and {} more", rest.len())),
        }
        text
    }
}

/// Waits until the stream's replicas match its settings. Fails after `within` if that is set, and otherwise when the
/// change stalls.
pub(super) async fn wait(client: &Client, spec: &StreamSpec, within: Option<Duration>) -> Result<(), Failure> {
    let name = &spec.name;
    let started = Instant::now();
    let mut printer = ProgressPrinter::default();
    // The last time that a server responded, and the last time that every group had a leader.
    let (mut last_answer, mut led) = (started, started);
    loop {
        let progress = match fetch_progress(client, spec).await {
            Ok(progress) => {
                last_answer = Instant::now();
                progress
            }
            // Keep waiting: no server can respond during a leader election, but the change continues.
            Err(e) if e.is_unavailable() && last_answer.elapsed() < within.unwrap_or(STALL_TIMEOUT) => Progress {
                waits: vec![format!("waiting for the cluster: {}", e.message)],
                ..Progress::default()
            },
            Err(e) if e.is_access_denied() => {
                crate::output::warning(format!(
                    "the replicas are still being changed, but this user cannot wait for that: {}",
                    e.message
                ));
                return Ok(());
            }
            Err(e) => return Err(e.into()),
        };
        if progress.leaderless.is_none() {
            led = Instant::now();
        }
        let (text, copying) = (progress.text(), &progress.copying);
        printer.update(&text, copying);
        if progress.is_done() {
            return Ok(());
        }
        let continues = format!(
            "the change continues; `mainstem shard ls {name}` and `mainstem cluster balance --dry-run` show its \
             progress"
        );
        match within {
            Some(within) if started.elapsed() >= within => {
                return Err(Failure::new(Exit::Failed, format!("not done yet: {text}{copying}")).hint(continues));
            }
            None if led.elapsed() >= STALL_TIMEOUT => {
                let group = progress.leaderless.unwrap_or_default();
                let why = format!("not done: g{group} has no leader, so its replicas cannot be changed: {text}");
                return Err(Failure::new(Exit::Unhealthy, why).hint(format!(
                    "`mainstem cluster health` shows the problem; once it is fixed, {continues}"
                )));
            }
            Some(_) | None => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn fetch_progress(client: &Client, spec: &StreamSpec) -> Result<Progress, crate::client::ClientError> {
    let report = client.cluster_report(Some(&spec.name), Vec::new()).await?;
    let plan = match client.plan().await {
        // The plan covers the whole cluster, and only explains why a change is waiting.
        Err(error) if error.is_access_denied() => PlanResponse::default(),
        plan => plan?,
    };
    let mut progress = Progress::from_report(&report, &plan);
    let is_pooled = |shard: &ShardReport| report.groups.iter().any(|g| g.group_id == shard.group_id && g.pooled);
    if spec.dedicated && progress.waits.is_empty() && report.shards.iter().any(is_pooled) {
        progress
            .waits
            .push("its shards will move to dedicated groups".to_owned());
    }
    Ok(progress)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::{PlannedAction, ReplicaReport, ShardMoveReport};

    fn group(voters: u32, wanted: u32) -> GroupReport {
        let replica = |n: u32| ReplicaReport {
            node_id: u64::from(n),
            voter: true,
            state: ReplicaState::Current.into(),
            ..ReplicaReport::default()
        };
        GroupReport {
            group_id: 7,
            voters,
            leader_node: Some(1),
            replicas_wanted: wanted,
            replicas: (1..=voters).map(replica).collect(),
            ..GroupReport::default()
        }
    }

    fn report(group: GroupReport) -> GetReportResponse {
        let shard = ShardReport {
            group_id: 7,
            shard_id: 4,
            replicas_wanted: 3,
            ..ShardReport::default()
        };
        GetReportResponse {
            shards: vec![shard],
            groups: vec![group],
            ..GetReportResponse::default()
        }
    }

    #[test]
    fn progress_text_follows_each_step() {
        let none = PlanResponse::default();
        let mut first = report(group(1, 1));
        let progress = Progress::from_report(&first, &none);
        assert!(!progress.is_done());
        assert_eq!(
            progress.text(),
            "1 of 3 replicas are in place; shard 0 (g7) will move to a dedicated group"
        );
        first.moves.push(ShardMoveReport {
            shard_id: 4,
            to_group: 9,
            step: "sealed".into(),
            ..ShardMoveReport::default()
        });
        let text = Progress::from_report(&first, &none).text();
        assert!(
            text.ends_with("is moving to a dedicated group (g9): the shard is switching groups"),
            "{text}"
        );
        let plan = PlanResponse {
            actions: vec![PlannedAction {
                action: "g7: add a replica on n2".into(),
                blocked_by: "g7 has no leader".into(),
                group_id: Some(7),
                ..PlannedAction::default()
            }],
            ..PlanResponse::default()
        };
        let text = Progress::from_report(&report(group(1, 3)), &plan).text();
        assert!(
            text.contains("next step: g7: add a replica on n2, blocked by: g7 has no leader"),
            "{text}"
        );
        let progress = Progress::from_report(&report(group(5, 3)), &none);
        assert_eq!(progress.text(), "3 of 3 replicas are in place, 2 to be removed");
        assert!(!progress.is_done());
        let done = Progress::from_report(&report(group(3, 3)), &none);
        assert!(done.is_done(), "{done:?}");
        assert_eq!(done.leaderless, None);
        let leaderless = GroupReport {
            leader_node: None,
            ..group(3, 2)
        };
        assert_eq!(Progress::from_report(&report(leaderless), &none).leaderless, Some(7));
    }
}
