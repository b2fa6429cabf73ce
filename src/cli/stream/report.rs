//! `mainstem stream report`.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use clap::Args;

use crate::client::Client;
use crate::client::proto::{GetReportResponse, GroupReport, ReplicaState, ShardReport};
use crate::cluster::{quorum, shards_json};
use crate::failure::Failure;
use crate::output::{self, Format, FormatArg, Table};
use crate::units::{show_count, show_size};

#[derive(Debug, Args)]
pub(super) struct ReportArgs {
    /// Makes the command an alias of `shard ls STREAM`
    #[arg(hide = true)]
    name: Option<String>,
    #[command(flatten)]
    format: FormatArg,
}

impl ReportArgs {
    /// Runs the command. Without a stream name, it reports all streams in `namespace`.
    pub(super) async fn run(self, client: &Client, namespace: &str) -> Result<(), Failure> {
        if self.name.is_some() {
            return crate::shard::list(client, self.name.as_deref(), self.format).await;
        }
        let mut report = client.cluster_report(None, Vec::new()).await?;
        retain_namespace(&mut report, namespace);
        match self.format.format {
            Format::Json => output::json(&shards_json(&report)),
            Format::Table if report.shards.is_empty() => {
                output::status("no streams; create one with `mainstem stream create NAME`");
                Ok(())
            }
            Format::Table => output::line(streams(&report)),
        }
    }
}

/// Keeps the shards of this namespace, and the groups that hold them.
fn retain_namespace(report: &mut GetReportResponse, namespace: &str) {
    report.shards.retain(|shard| shard.namespace == namespace);
    let holding: HashSet<u64> = report.shards.iter().map(|shard| shard.group_id).collect();
    report.groups.retain(|group| holding.contains(&group.group_id));
}

/// Returns a table with one row per stream.
fn streams(report: &GetReportResponse) -> Table {
    let groups: HashMap<u64, &GroupReport> = report.groups.iter().map(|g| (g.group_id, g)).collect();
    let mut table = output::table(&["stream", ">shards", "replicas", "quorum", ">messages", ">size", "notes"]);
    // The shards of a stream are adjacent.
    for shards in report.shards.chunk_by(|a, b| a.stream_id == b.stream_id) {
        let holding: BTreeSet<u64> = shards.iter().map(|s| s.group_id).collect();
        let holding: Vec<&GroupReport> = holding.iter().filter_map(|id| groups.get(id).copied()).collect();
        table.add_row([
            shards[0].stream.clone(),
            shards.len().to_string(),
            replicas(&holding),
            weakest(&holding),
            total(shards, |s| s.messages).map(show_count).unwrap_or_default(),
            total(shards, |s| s.bytes).map(show_size).unwrap_or_default(),
            notes(shards, &holding),
        ]);
    }
    table
}

/// Formats the replicas of all of a stream's Raft groups as `n1*, n2, n3!`. `*` marks a node that leads at least one
/// group, and `!` a node with a lagging or offline replica.
fn replicas(groups: &[&GroupReport]) -> String {
    #[derive(Default)]
    struct NodeStatus {
        leads: bool,
        behind: bool,
        votes: bool,
    }
    let mut nodes: BTreeMap<(u64, &str), NodeStatus> = BTreeMap::new();
    for replica in groups.iter().flat_map(|group| &group.replicas) {
        let at = nodes.entry((replica.node_id, replica.node_name.as_str())).or_default();
        at.leads |= replica.leader;
        at.behind |= replica.state() != ReplicaState::Current;
        at.votes |= replica.voter;
    }
    let mut nodes: Vec<_> = nodes.into_iter().collect();
    nodes.sort_by_key(|(_, at)| !at.leads);
    let names = nodes.iter().map(|((id, name), at)| {
        let name = if name.is_empty() {
            format!("#{id}")
        } else {
            (*name).to_owned()
        };
        let text = format!(
            "{name}{}{}",
            if at.leads { "*" } else { "" },
            if at.behind { "!" } else { "" }
        );
        if at.votes { text } else { format!("({text})") }
    });
    names.collect::<Vec<_>>().join(", ")
}

/// Formats the quorum of the Raft group that has the fewest voters to spare.
fn weakest(groups: &[&GroupReport]) -> String {
    let spare = |group: &&&GroupReport| i64::from(group.quorum_have) - i64::from(group.quorum_need);
    let weakest = groups.iter().min_by_key(spare);
    weakest.map(|group| quorum(group)).unwrap_or_default()
}

/// Sums a per-shard value over the shards that report it. Returns `None` if no shard does.
fn total(shards: &[ShardReport], of: impl Fn(&ShardReport) -> Option<u64>) -> Option<u64> {
    shards.iter().filter_map(of).reduce(|sum, more| sum + more)
}

fn notes(shards: &[ShardReport], groups: &[&GroupReport]) -> String {
    let changing = |shard: &&ShardReport| {
        let mut holding = groups.iter().filter(|group| group.group_id == shard.group_id);
        holding.any(|group| group.change.is_some())
    };
    let found = [
        ("NO LEADER", shards.iter().filter(|s| s.leaderless).count()),
        ("under-replicated", shards.iter().filter(|s| s.under_replicated).count()),
        ("moving between groups", shards.iter().filter(|s| s.moving).count()),
        ("replicas are being changed", shards.iter().filter(changing).count()),
    ];
    let lines = found
        .iter()
        .filter(|(_, count)| *count > 0)
        .map(|(what, count)| match shards.len() {
            1 => (*what).to_owned(),
            all => format!("{what} ({count} of {all} shards)"),
        });
    lines.collect::<Vec<_>>().join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::proto::ReplicaReport;

    /// Builds a group of n1, n2 and n3. All replicas are current, except for the one on node `behind`.
    fn group(id: u64, leader: u64, behind: Option<u64>) -> GroupReport {
        let replica = |node_id: u64| ReplicaReport {
            node_id,
            leader: node_id == leader,
            voter: true,
            state: if Some(node_id) == behind {
                ReplicaState::Offline
            } else {
                ReplicaState::Current
            }
            .into(),
            ..ReplicaReport::default()
        };
        GroupReport {
            group_id: id,
            replicas: (1..=3).map(replica).collect(),
            voters: 3,
            quorum_have: if behind.is_some() { 2 } else { 3 },
            quorum_need: 2,
            ..GroupReport::default()
        }
    }

    #[test]
    fn stream_row_summarizes_all_its_groups() {
        let (first, second) = (group(7, 2, None), group(8, 3, Some(1)));
        assert_eq!(replicas(&[&first]), "#2*, #1, #3");
        assert_eq!(replicas(&[&first, &second]), "#2*, #3*, #1!");
        assert_eq!(weakest(&[&first, &second]), "2 of 3");
        let shard = |index: u32, under_replicated: bool| ShardReport {
            index,
            under_replicated,
            messages: (index == 0).then_some(5),
            ..ShardReport::default()
        };
        let shards = [shard(0, false), shard(1, true)];
        assert_eq!(notes(&shards, &[]), "under-replicated (1 of 2 shards)");
        assert_eq!(notes(&shards[1..], &[]), "under-replicated");
        assert_eq!(total(&shards, |s| s.messages), Some(5));
        assert_eq!(total(&shards[1..], |s| s.messages), None, "no shard reported a count");
    }

    #[test]
    fn other_namespaces_are_excluded() {
        let shard = |namespace: &str, group_id| ShardReport {
            namespace: namespace.to_owned(),
            group_id,
            ..ShardReport::default()
        };
        let mut report = GetReportResponse {
            shards: vec![shard("default", 7), shard("other", 8)],
            groups: vec![group(7, 1, None), group(8, 1, None)],
            ..GetReportResponse::default()
        };
        retain_namespace(&mut report, "default");
        assert_eq!((report.shards.len(), report.groups.len()), (1, 1));
        assert_eq!(report.groups[0].group_id, 7);
    }
}
