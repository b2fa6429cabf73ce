//! Reports on the cluster, its nodes, its problems and its events.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::{DEFAULT_TIMEOUT, NodeNames, Operations};
use crate::base::boxed;
use crate::machine::placement::Settings;
use crate::model::{GroupId, NodeId, StreamId};
use crate::reports::events::StatusSnapshot;
use crate::reports::problems::{is_unhealthy, problems};
use crate::reports::{ClusterState, NodeReports, Watcher};
use crate::version;
use crate::view::{MovingShard, StreamView};
use crate::wire::{internal as pb, v1};

/// Converts a node's state to the public API's enum.
pub(super) fn node_state(node: &pb::NodeRecord) -> v1::NodeState {
    match node.state() {
        pb::NodeState::Active => v1::NodeState::Active,
        pb::NodeState::Draining if node.leaders_only => v1::NodeState::Maintenance,
        pb::NodeState::Draining => v1::NodeState::Draining,
        pb::NodeState::Removed => v1::NodeState::Removed,
    }
}

pub(super) fn settings_report(settings: Settings) -> v1::ClusterSettings {
    v1::ClusterSettings {
        meta_voters_max: settings.meta_voters_max,
        replace_after_us: settings.replace_after_us,
        moves_per_node_max: settings.moves_per_node_max,
    }
}

pub(super) fn is_live(stream: &StreamView) -> bool {
    matches!(stream.state, v1::StreamState::Creating | v1::StreamState::Active)
}

impl Operations {
    async fn gather_all(&self, timeout: Duration) -> NodeReports {
        self.gatherer.collect_all(&pb::NodeReportCall::default(), timeout).await
    }

    pub(super) fn reports(&self, picture: &ClusterState<'_>, names: &NodeNames) -> Vec<v1::GroupReport> {
        self.reports_of(self.view().group_records(), picture, names)
    }

    pub(super) fn reports_of(
        &self,
        records: impl IntoIterator<Item = Arc<pb::GroupRecord>>,
        picture: &ClusterState<'_>,
        names: &NodeNames,
    ) -> Vec<v1::GroupReport> {
        let last_response = |node| self.gatherer.last_response_us(node);
        let name = |node| names.get(node);
        let records = records.into_iter();
        records
            .map(|record| picture.group(&record, &name, &last_response))
            .collect()
    }

    pub(super) fn meta_report(&self, picture: &ClusterState<'_>, names: &NodeNames) -> v1::GroupReport {
        let last_response = |node| self.gatherer.last_response_us(node);
        picture.group(&self.meta_record(), &|node| names.get(node), &last_response)
    }

    /// Returns the cluster's identity, version, settings and catalog status.
    #[boxed]
    pub async fn cluster(&self) -> v1::GetClusterResponse {
        let call = pb::NodeReportCall {
            groups: vec![GroupId::META.get()],
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.collect_all(&call, DEFAULT_TIMEOUT).await;
        let picture = ClusterState::new(&gathered);
        let record = self.view().cluster().unwrap_or_default();
        let settings = settings_report(Settings::of(&record));
        let nodes = self.view().nodes();
        let present = nodes.iter().filter(|n| n.state() != pb::NodeState::Removed).count();
        let supported = |n: &pb::NodeRecord| version::supported_by(n, gathered.reports.get(&NodeId::new(n.node_id)));
        let members = || nodes.iter().filter(|n| n.state() != pb::NodeState::Removed);
        let newest = members().map(supported).max().unwrap_or(1);
        let held_back = members().filter(|n| supported(n) < newest);
        let streams = self.view().all_streams();
        let streams: Vec<_> = streams.iter().filter(|s| is_live(s)).collect();
        v1::GetClusterResponse {
            cluster_id: record.cluster_id,
            name: record.cluster_name,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_version: record.cluster_version.max(1),
            cluster_version_known: newest,
            held_back_by: held_back.map(|n| n.node_id).collect(),
            revision: record.revision,
            meta: Some(self.meta_report(&picture, &self.names())),
            nodes: present as u32,
            live_nodes: gathered.reports.len() as u32,
            streams: streams.len() as u64,
            shards: streams.iter().map(|s| s.shards.len() as u64).sum(),
            groups: self.view().group_records().len() as u64,
            answered_by: self.node().get(),
            settings: Some(settings),
            default_settings: Some(settings_report(Settings::default())),
        }
    }

    /// Returns the status of every node.
    #[boxed]
    pub async fn nodes(&self, include_removed: bool, timeout: Duration) -> Vec<v1::Node> {
        let gathered = self.gather_all(timeout).await;
        self.nodes_of(&gathered, include_removed)
    }

    pub(super) fn nodes_of(&self, gathered: &NodeReports, include_removed: bool) -> Vec<v1::Node> {
        let nodes = self.view().nodes();
        let listed = nodes
            .iter()
            .filter(|node| include_removed || node.state() != pb::NodeState::Removed);
        let picture = ClusterState::new(gathered);
        let records = self.view().group_records();
        let meta = self.meta_report(&picture, &self.names());
        listed
            .map(|node| self.node_of(node, gathered, &picture, &records, &meta))
            .collect()
    }

    fn node_of(
        &self,
        node: &pb::NodeRecord,
        gathered: &NodeReports,
        picture: &ClusterState<'_>,
        records: &[Arc<pb::GroupRecord>],
        meta: &v1::GroupReport,
    ) -> v1::Node {
        let id = NodeId::new(node.node_id);
        let report = gathered.reports.get(&id);
        let mut entry = v1::Node {
            node_id: node.node_id,
            name: node.name.clone(),
            zone: node.zone.clone(),
            tags: node.tags.clone(),
            state: node_state(node).into(),
            live: report.is_some(),
            incarnation: node.incarnation,
            client_address: node.client_address.clone(),
            peer_address: node.peer_address.clone(),
            version: report.map_or_else(|| node.binary_version.clone(), |r| r.version.clone()),
            bytes: report.map(|r| r.bytes),
            free_bytes: report.map(|r| r.free_bytes),
            used_bytes: report.map(|r| r.used_bytes),
            alarms: report.map(|r| r.alarms.clone()).unwrap_or_default(),
            registered_us: node.registered_us,
            restarted_us: node.restarted_us,
            cluster_version_max: version::supported_by(node, report),
            ..v1::Node::default()
        };
        if report.is_none() && node.state() != pb::NodeState::Removed {
            entry.silence = gathered.unresponsive.get(&id).cloned().unwrap_or_default();
            entry.last_heard_us = self.gatherer.last_response_us(id);
        }
        for record in records {
            let Some(replica) = record.replicas.iter().find(|r| r.node_id == node.node_id) else {
                continue;
            };
            entry.replicas += 1;
            let leader = picture.leader(GroupId::new(record.group_id));
            entry.leaders += u32::from(leader.is_some_and(|(at, _)| at == id));
            if let Some(change) = &record.change {
                entry.replicas_coming += u32::from(change.add.contains(&replica.replica_id));
                entry.replicas_leaving += u32::from(change.remove.contains(&replica.replica_id));
            }
        }
        let role = meta.replicas.iter().find(|r| r.node_id == node.node_id).map(|r| {
            if r.leader {
                "leader"
            } else if r.voter {
                "voter"
            } else {
                "learner"
            }
        });
        entry.meta_role = role.unwrap_or_default().to_owned();
        entry
    }

    pub(super) fn unresponsive_nodes(&self, gathered: &NodeReports, names: &NodeNames) -> Vec<v1::SilentNode> {
        let silent = gathered.unresponsive.iter();
        silent
            .map(|(node, reason)| v1::SilentNode {
                node_id: node.get(),
                name: names.get(*node),
                reason: reason.clone(),
                last_heard_us: self.gatherer.last_response_us(*node),
            })
            .collect()
    }

    pub(super) fn nodes_in(&self, state: v1::NodeState) -> BTreeSet<NodeId> {
        let nodes = self.view().nodes();
        let found = nodes.iter().filter(|n| node_state(n) == state);
        found.map(|n| NodeId::new(n.node_id)).collect()
    }

    pub(super) fn problems(
        &self,
        gathered: &NodeReports,
        groups: &[&v1::GroupReport],
        names: &NodeNames,
    ) -> Vec<v1::Problem> {
        let wrong: HashSet<u64> = groups.iter().filter(|g| is_unhealthy(g)).map(|g| g.group_id).collect();
        let shards = if wrong.is_empty() {
            BTreeMap::new()
        } else {
            shard_names(&self.view().all_streams(), &wrong)
        };
        let maintained = self.nodes_in(v1::NodeState::Maintenance);
        problems(gathered, groups, &shards, &maintained, &|n| names.get(n))
    }

    /// Reports the shards that are moving between Raft groups, optionally for one stream only.
    pub(super) fn moves(&self, only: Option<StreamId>) -> Vec<v1::ShardMoveReport> {
        let report = |m: &MovingShard| {
            let id = StreamId::parse(&m.stream).filter(|id| only.is_none_or(|only| only == *id))?;
            let stream = self.view().stream_by_id(id)?;
            Some(v1::ShardMoveReport {
                shard_id: m.shard.get(),
                namespace: stream.spec.namespace.clone(),
                stream: stream.spec.name.clone(),
                index: stream.shards.iter().find(|p| p.shard == m.shard).map_or(0, |p| p.index),
                from_group: m.moving.from_group,
                to_group: m.moving.to_group,
                step: match m.moving.step() {
                    pb::MoveStep::Unspecified => "",
                    pb::MoveStep::Planned => "planned",
                    pb::MoveStep::Sealed => "sealed",
                    pb::MoveStep::Adopted => "adopted",
                    pb::MoveStep::GivenUp => "given up",
                }
                .to_owned(),
                started_us: m.moving.started_us,
            })
        };
        self.view().moves().iter().filter_map(report).collect()
    }

    /// Returns the cluster events that occurred since the previous call with the same `watcher`.
    #[boxed]
    pub async fn events(&self, watcher: &mut Watcher, timeout: Duration) -> Vec<v1::ClusterEvent> {
        let gathered = self.gather_all(timeout).await;
        let picture = ClusterState::new(&gathered);
        let names = self.names();
        let mut groups = self.reports(&picture, &names);
        groups.push(self.meta_report(&picture, &names));
        let problems = self.problems(&gathered, &groups.iter().collect::<Vec<_>>(), &names);
        watcher.observe(&StatusSnapshot {
            time_us: gathered.time_us,
            settings: settings_report(Settings::of(&self.view().cluster().unwrap_or_default())),
            nodes: self.nodes_of(&gathered, true),
            groups,
            problems,
        })
    }
}

/// Returns the display names of the shards in each of these groups.
fn shard_names(streams: &[Arc<StreamView>], groups: &HashSet<u64>) -> BTreeMap<u64, Vec<String>> {
    let mut names: BTreeMap<u64, Vec<String>> = BTreeMap::new();
    for stream in streams.iter().filter(|s| is_live(s)) {
        for place in stream.shards.iter().filter(|place| groups.contains(&place.group.get())) {
            names
                .entry(place.group.get())
                .or_default()
                .push(format!("{}/{}", stream.spec.name, place.index));
        }
    }
    for list in names.values_mut() {
        list.sort_unstable();
    }
    names
}
