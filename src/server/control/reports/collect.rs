//! Requests reports from all nodes concurrently and collects those that arrive in time.
//!
//! Unresponsive nodes are listed, so that an incomplete report never looks healthy.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use prost::Message;
use tokio_util::sync::CancellationToken;

use super::{Reporter, wall_us};
use crate::base::alarms::AlarmKind;
use crate::model::NodeId;
use crate::raft::transport::PeerMethod;
use crate::wire::internal as pb;
use pb::NodeState;

/// Interval at which a node probes its peers, to record when each one last responded.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The result of requesting reports from a set of nodes.
#[derive(Debug, Clone, Default)]
pub struct NodeReports {
    /// When collection finished, by this node's clock.
    pub time_us: u64,
    /// The node that collected the reports.
    pub by: NodeId,
    pub reports: BTreeMap<NodeId, pb::NodeReport>,
    /// Nodes that did not respond, with the error.
    pub unresponsive: BTreeMap<NodeId, String>,
    /// True if some nodes were not queried, or if collection ended without waiting for their responses.
    pub partial: bool,
}

/// The reason why a node's report is missing.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error("this node has no peer listener and cannot contact other nodes")]
    NoPeers,
    #[error("{0}")]
    Unreachable(String),
    #[error("cannot decode its report: {0}")]
    Decode(#[from] prost::DecodeError),
    #[error("it identifies itself as #{0}")]
    WrongNode(u64),
}

/// Collects node reports and records when each node last responded.
pub struct ReportCollector {
    reporter: Arc<Reporter>,
    last_response: Mutex<HashMap<NodeId, u64>>,
}

impl ReportCollector {
    pub(crate) fn new(reporter: Arc<Reporter>) -> Self {
        Self {
            reporter,
            last_response: Mutex::default(),
        }
    }

    /// Returns when a node last responded, in microseconds since the Unix epoch.
    pub fn last_response_us(&self, node: NodeId) -> Option<u64> {
        self.last_response.lock().get(&node).copied()
    }

    /// Returns all nodes that have not been removed.
    fn present(&self) -> Vec<NodeId> {
        let nodes = self.reporter.view.nodes();
        nodes
            .iter()
            .filter(|node| node.state() != NodeState::Removed)
            .map(|node| NodeId::new(node.node_id))
            .collect()
    }

    /// Collects the reports of all nodes that respond within `timeout`.
    pub async fn collect_all(&self, call: &pb::NodeReportCall, timeout: Duration) -> NodeReports {
        self.collect(self.present(), call, timeout, |_| false).await
    }

    /// Collects reports from `nodes` until `enough` returns true, all have responded, or `timeout` expires.
    pub async fn collect(
        &self,
        nodes: Vec<NodeId>,
        call: &pb::NodeReportCall,
        timeout: Duration,
        enough: impl Fn(&NodeReports) -> bool,
    ) -> NodeReports {
        let own = self.reporter.node;
        let mut gathered = NodeReports {
            by: own,
            partial: nodes.len() < self.present().len(),
            ..NodeReports::default()
        };
        if nodes.contains(&own) || nodes.is_empty() {
            gathered.reports.insert(own, self.reporter.report(call));
        }
        let payload: bytes::Bytes = call.encode_to_vec().into();
        let mut calls: FuturesUnordered<_> = nodes
            .into_iter()
            .filter(|node| *node != own)
            .map(|node| {
                let payload = payload.clone();
                async move { (node, self.request_report(node, payload, timeout).await) }
            })
            .collect();
        while !enough(&gathered) {
            match calls.next().await {
                None => break,
                Some((node, Ok(report))) => {
                    self.last_response.lock().insert(node, wall_us());
                    gathered.reports.insert(node, report);
                }
                Some((node, Err(reason))) => {
                    gathered.unresponsive.insert(node, reason.to_string());
                }
            }
        }
        gathered.partial |= !calls.is_empty();
        gathered.time_us = self.reporter.clock.now_us();
        gathered
    }

    async fn request_report(
        &self,
        node: NodeId,
        payload: bytes::Bytes,
        timeout: Duration,
    ) -> Result<pb::NodeReport, ReportError> {
        let Some(peers) = self.reporter.groups.peers() else {
            return Err(ReportError::NoPeers);
        };
        let answer = peers
            .call(node, PeerMethod::NodeReport, payload, timeout)
            .await
            // Prefer the reason without the node id, because the error is stored under that node.
            .map_err(|e| ReportError::Unreachable(peers.down_reason(node).unwrap_or(e.message)))?;
        let report = pb::NodeReport::decode(answer)?;
        if report.node_id != node.get() {
            return Err(ReportError::WrongNode(report.node_id));
        }
        Ok(report)
    }

    /// Probes the other nodes periodically until cancelled.
    pub async fn probe_peers(self: Arc<Self>, token: CancellationToken) {
        let call = pb::NodeReportCall {
            no_groups: true,
            ..pb::NodeReportCall::default()
        };
        loop {
            // Probe less often in large clusters, because every node probes every other node.
            let pause = PROBE_INTERVAL.max(Duration::from_millis(50) * self.present().len() as u32);
            tokio::select! {
                () = token.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
            let looked = self.collect_all(&call, PROBE_INTERVAL);
            if token.run_until_cancelled(looked).await.is_none() {
                return;
            }
        }
    }

    /// Converts node reports to the placement planner's input. `now_us` is the current monotonic time.
    pub fn for_planner(&self, gathered: &NodeReports, now_us: u64) -> crate::placement::Reports {
        use crate::model::{GroupId, LogIndex, ReplicaId, TimeUs};
        use crate::placement::{GroupReport, MetaReport, NodeReport, Reports};
        let mut reports = Reports {
            since: TimeUs::new(now_us),
            ..Reports::default()
        };
        let wall = wall_us();
        for (node, report) in &gathered.reports {
            reports.nodes.insert(
                *node,
                NodeReport {
                    last_seen: TimeUs::new(now_us),
                    bytes: report.bytes,
                    full: report.alarms.iter().any(|alarm| alarm == AlarmKind::DiskLow.as_str()),
                    purged: report
                        .groups
                        .iter()
                        .filter_map(|g| Some((GroupId::new(g.group_id), LogIndex::new(g.purged?))))
                        .collect(),
                    ..NodeReport::default()
                },
            );
        }
        for node in gathered.unresponsive.keys() {
            // A node that has never responded counts as offline since collection started. A node that failed to respond
            // this time counts as offline, however recent its previous response was.
            let ago = self.last_response_us(*node).map(|heard| wall.saturating_sub(heard));
            if let Some(ago) = ago {
                let silent_us = ago.max(crate::placement::LIVENESS_TIMEOUT_US + 1);
                let seen = TimeUs::new(now_us.saturating_sub(silent_us));
                reports.since = reports.since.min(seen);
                reports.nodes.insert(
                    *node,
                    NodeReport {
                        last_seen: seen,
                        ..NodeReport::default()
                    },
                );
            }
        }
        let picture = super::ClusterState::new(gathered);
        for (group, leader) in picture.leaders() {
            let current = leader.current.iter().copied().map(ReplicaId::new).collect();
            let id = ReplicaId::new(leader.replica_id);
            if group == GroupId::META {
                reports.meta = MetaReport {
                    leader: Some(id),
                    voters: leader.voters.iter().map(|r| ReplicaId::new(*r)).collect(),
                    current,
                };
            } else {
                reports.groups.insert(group, GroupReport { leader: id, current });
            }
        }
        reports
    }
}
