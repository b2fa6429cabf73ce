//! The operator API of the cluster: reports, events, links, and commands such as drain and remove. Any node can serve
//! this API.

mod commands;
mod durability;
mod error;
mod readiness;
mod region;
mod remotes;
mod report;
mod status;
mod survey;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::reports::service::{METHODS, ReportService};
use super::reports::{ClusterState, GroupBytes, NodeReports, ReportCollector, Reporter, meta_record};
use super::view::{ShardPlace, StreamView, View};
use super::{Control, leader_log};
use crate::base::alarms::Alarms;
use crate::base::boxed;
use crate::base::clock::Clock;
use crate::base::tasks::Tasks;
use crate::model::node_name::{self, Known};
use crate::model::{GroupId, NodeId};
use crate::raft::Groups;
use crate::storage::Store;
use crate::wire::{internal as pb, v1};

pub use commands::Target;
pub(super) use commands::outcome_error;
pub use durability::StandbyNeed;
pub use error::OperationError;
pub use remotes::{BarrierError, LinkError, Links, ReplicationStatus};
pub use report::ReportQuery;
pub use survey::Survey;

/// Default time that a report waits for node responses.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that an operator request may ask to wait for node responses.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// Maximum time that a request for stream statistics waits for the nodes that host the stream's shards.
const STREAM_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves operator requests on this node.
pub struct Operations {
    control: Arc<Control>,
    reporter: Arc<Reporter>,
    gatherer: Arc<ReportCollector>,
}

/// Maps node ids to display names.
struct NodeNames(HashMap<NodeId, String>);

impl NodeNames {
    fn get(&self, node: NodeId) -> String {
        self.0.get(&node).cloned().unwrap_or_else(|| node.to_string())
    }
}

impl Operations {
    /// Creates the operator API. In a cluster, also serves report requests from peers and starts probing their
    /// liveness.
    pub fn start(
        control: Arc<Control>,
        groups: Arc<Groups>,
        store: Arc<Store>,
        clock: Clock,
        alarms: Alarms,
        tasks: &Tasks,
    ) -> Arc<Self> {
        let identity = store.identity();
        let reporter = Arc::new(Reporter {
            node: identity.node_id,
            incarnation: identity.incarnation,
            view: control.view().clone(),
            groups,
            store,
            alarms,
            clock,
            group_bytes: GroupBytes::default(),
            links: OnceLock::new(),
        });
        let gatherer = Arc::new(ReportCollector::new(reporter.clone()));
        if let Some(peers) = reporter.groups.peers() {
            peers.serve_calls(METHODS, Arc::new(ReportService(reporter.clone())));
            tasks.spawn_vital("node probe", gatherer.clone().probe_peers(tasks.token()));
            let log_leaders = leader_log::log_leaders(reporter.groups.clone(), reporter.view.clone(), tasks.token());
            tasks.spawn("leader log", log_leaders);
        }
        Arc::new(Self {
            control,
            reporter,
            gatherer,
        })
    }

    pub fn control(&self) -> &Arc<Control> {
        &self.control
    }

    /// Returns the Raft groups that run on this node.
    pub fn groups(&self) -> &Arc<Groups> {
        &self.reporter.groups
    }

    fn view(&self) -> &Arc<View> {
        &self.reporter.view
    }

    /// Returns this node's id.
    pub fn node(&self) -> NodeId {
        self.reporter.node
    }

    fn names(&self) -> NodeNames {
        let nodes = self.view().nodes();
        NodeNames(nodes.into_iter().map(|n| (NodeId::new(n.node_id), n.name)).collect())
    }

    fn meta_record(&self) -> pb::GroupRecord {
        let cluster = self.view().cluster().unwrap_or_default();
        meta_record(&cluster, &self.view().nodes())
    }

    /// Returns a Raft group's catalog record. The catalog stores no record of its own Raft group, so that record is
    /// synthesised.
    fn group_record(&self, group: GroupId) -> Result<Arc<pb::GroupRecord>, OperationError> {
        if group == GroupId::META {
            return Ok(Arc::new(self.meta_record()));
        }
        self.view()
            .group_record(group)
            .ok_or(OperationError::GroupNotFound { group })
    }

    /// Finds a node by name, or by id if no name matches. A removed node may have the same name as a current node.
    fn find_node(&self, name: &str) -> Result<pb::NodeRecord, OperationError> {
        let nodes = self.view().nodes();
        let present = |node: &&pb::NodeRecord| node.state() != pb::NodeState::Removed;
        let known = nodes.iter().map(|node| Known {
            id: NodeId::new(node.node_id),
            name: &node.name,
            removed: !present(&node),
        });
        let found = node_name::find(name, known);
        let node = nodes.iter().find(|node| Some(NodeId::new(node.node_id)) == found);
        node.cloned().ok_or_else(|| OperationError::NodeNotFound {
            asked: name.to_owned(),
            known: nodes
                .iter()
                .filter(present)
                .map(|node| format!("{} (#{})", node.name, node.node_id))
                .collect::<Vec<_>>()
                .join(", "),
        })
    }

    async fn find_stream(&self, namespace: &str, name: &str) -> Result<Arc<StreamView>, OperationError> {
        let namespace = if namespace.is_empty() { "default" } else { namespace };
        Ok(self.control.streams().find(namespace, name).await?)
    }

    async fn find_shard(&self, address: &v1::ShardAddress) -> Result<GroupId, OperationError> {
        let stream = self.find_stream(&address.namespace, &address.stream).await?;
        let place = stream.shards.get(address.index as usize);
        place.map(|place| place.group).ok_or(OperationError::NoSuchShard {
            stream: address.stream.clone(),
            shards: stream.shards.len(),
            index: address.index,
        })
    }

    /// Collects the state of these shards and their groups. Returns as soon as every group's leader has responded, or
    /// with the available responses after a short timeout.
    #[boxed]
    pub async fn gather_shards(&self, places: &[ShardPlace]) -> NodeReports {
        self.gather_positions(places, false).await
    }

    /// Like [`gather_shards`](Self::gather_shards), optionally with the positions of the shards' consumers.
    #[boxed]
    pub async fn gather_positions(&self, places: &[ShardPlace], consumers: bool) -> NodeReports {
        let groups: BTreeSet<GroupId> = places.iter().map(|place| place.group).collect();
        let nodes: BTreeSet<NodeId> = groups
            .iter()
            .filter_map(|group| self.view().group_record(*group))
            .flat_map(|record| {
                record
                    .replicas
                    .iter()
                    .map(|r| NodeId::new(r.node_id))
                    .collect::<Vec<_>>()
            })
            .collect();
        let call = pb::NodeReportCall {
            groups: groups.iter().map(|group| group.get()).collect(),
            shards: true,
            consumers,
            shard_ids: places.iter().map(|place| place.shard.get()).collect(),
            ..pb::NodeReportCall::default()
        };
        let enough = |gathered: &NodeReports| {
            let picture = ClusterState::new(gathered);
            groups.iter().all(|group| picture.leader(*group).is_some())
        };
        self.gatherer
            .collect(nodes.into_iter().collect(), &call, STREAM_TIMEOUT, enough)
            .await
    }

    /// Builds a group's report from collected node reports. Returns `None` if the group is not in the catalog.
    pub fn group_report(&self, picture: &ClusterState<'_>, group: GroupId) -> Option<v1::GroupReport> {
        let record = self.view().group_record(group)?;
        let names = self.names();
        let last_response = |node| self.gatherer.last_response_us(node);
        Some(picture.group(&record, &|node| names.get(node), &last_response))
    }
}
