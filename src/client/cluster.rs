//! Cluster administration: reports, events, and commands to nodes and groups.

use std::collections::HashSet;

use tonic::{Code, Request};

use super::admin::{request_id, required};
use super::config::GRPC_MESSAGE_BYTES_MAX;
use super::connection::liveness::{Inbox, READER_PROBE_DELAY};
use super::connection::{Channel, Idempotency};
use super::error::ClientError;
use crate::Client;
use crate::message;
use crate::model::NodeId;
use crate::model::node_name::{self, Known};
use crate::wire::v1;
use crate::wire::v1::cluster_service_client::ClusterServiceClient;
use crate::wire::v1::settings_service_client::SettingsServiceClient;
use crate::wire::v1::upgrade_service_client::UpgradeServiceClient;

/// Number of shards per page of a cluster report.
const REPORT_PAGE_SIZE: u32 = 10_000;

fn cluster(channel: Channel) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(channel).max_decoding_message_size(GRPC_MESSAGE_BYTES_MAX)
}

/// How long the server waits for node status during a lookup by name. It can be short because the catalog lists every
/// node, including those that do not respond.
const NODE_LOOKUP_TIMEOUT_US: u64 = 300_000;

/// The shard or Raft group that a command applies to.
///
/// ```
/// use mainstem_client::Target;
///
/// let shard = Target::Shard { stream: "ORDERS".into(), index: 0 };
/// assert_ne!(shard, Target::Group(7));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A shard. The command applies to the Raft group that hosts it.
    Shard {
        /// The name of the stream.
        stream: String,
        /// The zero-based index of the shard.
        index: u32,
    },
    /// A Raft group. Group 1 is the catalog.
    Group(u64),
}

/// A stream of cluster events, returned by [`Client::watch_cluster`].
#[derive(Debug)]
pub struct ClusterEvents {
    inner: Inbox<v1::ClusterEvent>,
}

impl ClusterEvents {
    /// Waits for the next event. Returns `None` if the server has closed the stream.
    pub async fn next(&mut self) -> Result<Option<v1::ClusterEvent>, ClientError> {
        self.inner
            .message(Some(READER_PROBE_DELAY))
            .await
            .map_err(ClientError::from)
    }
}

impl Client {
    /// Lists the connected clients that have `filter` in one of their names. Requires an administrator.
    pub async fn list_clients(&self, filter: &str) -> Result<v1::ListClientsResponse, ClientError> {
        let request = message!(v1::ListClientsRequest {
            filter: filter.to_owned()
        });
        let call = async |c| cluster(c).list_clients(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Closes the connection with this ID, and returns its description. Requires an administrator.
    pub async fn disconnect_client(&self, id: &str) -> Result<v1::ConnectedClient, ClientError> {
        let request = message!(v1::DisconnectClientRequest { id: id.to_owned() });
        let call = async |c| cluster(c).disconnect_client(self.request(request.clone())).await;
        Ok(self
            .connection
            .call(Idempotency::Unsafe, call)
            .await?
            .client
            .unwrap_or_default())
    }

    fn address(&self, stream: String, index: u32) -> v1::ShardAddress {
        message!(v1::ShardAddress {
            namespace: self.namespace(),
            stream,
            index,
        })
    }

    /// Returns the cluster's identity, settings and catalog leader.
    pub async fn cluster(&self) -> Result<v1::GetClusterResponse, ClientError> {
        let call = async |c| {
            cluster(c)
                .get_cluster(self.request(v1::GetClusterRequest::default()))
                .await
        };
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Lists the nodes of the cluster, including removed nodes if `include_removed` is set.
    pub async fn nodes(&self, include_removed: bool) -> Result<Vec<v1::Node>, ClientError> {
        self.list_nodes(include_removed, None).await
    }

    async fn list_nodes(&self, include_removed: bool, patience_us: Option<u64>) -> Result<Vec<v1::Node>, ClientError> {
        let request = message!(v1::ListNodesRequest {
            include_removed,
            patience_us,
        });
        let call = async |c| cluster(c).list_nodes(self.request(request)).await;
        Ok(self.connection.call(Idempotency::Safe, call).await?.nodes)
    }

    /// Finds a node by name or by ID (`6` or `#6`). A current node takes precedence over a removed node with the same
    /// name.
    pub async fn node(&self, name_or_id: &str) -> Result<v1::Node, ClientError> {
        let mut nodes = self.list_nodes(true, Some(NODE_LOOKUP_TIMEOUT_US)).await?;
        let known = |node: &v1::Node| node.state() != v1::NodeState::Removed;
        let found = node_name::find(
            name_or_id,
            nodes.iter().map(|node| Known {
                id: NodeId::new(node.node_id),
                name: &node.name,
                removed: !known(node),
            }),
        );
        if let Some(at) = nodes.iter().position(|node| Some(NodeId::new(node.node_id)) == found) {
            return Ok(nodes.swap_remove(at));
        }
        let there = nodes.iter().filter(|node| known(node));
        let there: Vec<_> = there.map(|node| format!("{} (#{})", node.name, node.node_id)).collect();
        let message = format!("node {name_or_id:?} was not found; the nodes are: {}", there.join(", "));
        Err(ClientError::local(Code::NotFound, "NODE_NOT_FOUND", message))
    }

    /// Returns the state of the Raft groups and shards of one stream, or of all streams if `stream` is `None`.
    ///
    /// The report is fetched in pages and merged. The summary, the list of problems and the list of unresponsive nodes
    /// come from the first page.
    pub async fn cluster_report(
        &self,
        stream: Option<&str>,
        shards: Vec<u32>,
    ) -> Result<v1::GetReportResponse, ClientError> {
        let mut request = message!(v1::GetReportRequest {
            namespace: self.namespace(),
            stream: stream.unwrap_or_default().to_owned(),
            shards,
            page_size: REPORT_PAGE_SIZE,
        });
        let mut whole: Option<v1::GetReportResponse> = None;
        let mut seen = HashSet::new();
        loop {
            let mut page = self.report_page(&request).await?;
            page.groups.retain(|group| seen.insert(group.group_id));
            request.page_token.clone_from(&page.next_page_token);
            request.page_only = true;
            let report = match whole.as_mut() {
                None => whole.insert(page),
                Some(report) => {
                    report.shards.extend(page.shards);
                    report.groups.extend(page.groups);
                    report
                }
            };
            if request.page_token.is_empty() {
                report.next_page_token.clear();
                return Ok(std::mem::take(report));
            }
        }
    }

    /// Returns the totals, problems and unresponsive nodes of the whole cluster.
    ///
    /// Unlike [`cluster_report`](Self::cluster_report), this omits shards and groups, so it stays fast on large
    /// clusters.
    pub async fn cluster_health(&self) -> Result<v1::GetReportResponse, ClientError> {
        let request = message!(v1::GetReportRequest { page_size: 1 });
        let report = self.report_page(&request).await?;
        Ok(message!(v1::GetReportResponse {
            shards: Vec::new(),
            groups: Vec::new(),
            next_page_token: String::new(),
            ..report
        }))
    }

    async fn report_page(&self, request: &v1::GetReportRequest) -> Result<v1::GetReportResponse, ClientError> {
        let call = async |c| cluster(c).get_report(self.request(request.clone())).await;
        let report = self.connection.call(Idempotency::Safe, call).await?;
        self.connection.apply_report(&report);
        Ok(report)
    }

    /// Subscribes to cluster events. The server polls for changes every `interval_us` microseconds (default: one
    /// second).
    pub async fn watch_cluster(&self, interval_us: Option<u64>) -> Result<ClusterEvents, ClientError> {
        let request = message!(v1::WatchEventsRequest { interval_us });
        // No timeout: the stream is open for as long as the caller wants.
        let call = async |c: Channel| {
            let c = c.renewable();
            let response = cluster(c.clone()).watch_events(Request::new(request)).await;
            response.map(|response| response.map(|events| Inbox::new(events, c)))
        };
        let inner = self.connection.call(Idempotency::Safe, call).await?;
        Ok(ClusterEvents { inner })
    }

    /// Transfers leadership of a Raft group to the node with this name or ID. If `to_node` is empty, the most
    /// up-to-date voter is chosen.
    pub async fn step_down(&self, target: Target, to_node: &str) -> Result<v1::StepDownResponse, ClientError> {
        use v1::step_down_request::Target as T;
        let request = message!(v1::StepDownRequest {
            target: Some(match target {
                Target::Shard { stream, index } => T::Shard(self.address(stream, index)),
                Target::Group(group) => T::GroupId(group),
            }),
            to_node: to_node.to_owned(),
        });
        // Without a target node, a retry would transfer leadership a second time.
        let repeat = if to_node.is_empty() {
            Idempotency::Unsafe
        } else {
            Idempotency::Safe
        };
        let call = async |c| cluster(c).step_down(self.request(request.clone())).await;
        self.connection.call(repeat, call).await
    }

    /// Moves a replica from one node to another. Set `whole_group` to allow the move if other streams share the Raft
    /// group.
    pub async fn move_replica(
        &self,
        target: Target,
        from_node: &str,
        to_node: &str,
        whole_group: bool,
    ) -> Result<v1::MoveReplicaResponse, ClientError> {
        use v1::move_replica_request::Target as T;
        let request = message!(v1::MoveReplicaRequest {
            target: Some(match target {
                Target::Shard { stream, index } => T::Shard(self.address(stream, index)),
                Target::Group(group) => T::GroupId(group),
            }),
            from_node: from_node.to_owned(),
            to_node: to_node.to_owned(),
            whole_group,
            request_id: request_id(),
        });
        let call = async |c| cluster(c).move_replica(self.request(request.clone())).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Moves all replicas and leaders off a node, and stops placing new ones on it.
    pub async fn drain_node(&self, node: &str) -> Result<v1::Node, ClientError> {
        self.drain(node, false).await
    }

    /// Moves all leaders off a node before a restart. The node keeps its replicas but receives no new ones.
    pub async fn drain_leaders(&self, node: &str) -> Result<v1::Node, ClientError> {
        self.drain(node, true).await
    }

    async fn drain(&self, node: &str, leaders_only: bool) -> Result<v1::Node, ClientError> {
        let request = message!(v1::DrainNodeRequest {
            node: node.to_owned(),
            request_id: request_id(),
            leaders_only,
        });
        let call = async |c| cluster(c).drain_node(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.node)
    }

    /// Makes a drained node eligible for leaders and replicas again.
    pub async fn undrain_node(&self, node: &str) -> Result<v1::Node, ClientError> {
        let request = message!(v1::UndrainNodeRequest {
            node: node.to_owned(),
            request_id: request_id(),
        });
        let call = async |c| cluster(c).undrain_node(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.node)
    }

    /// Removes a node permanently; see [`v1::RemoveNodeRequest`] for the two ways to force it.
    pub async fn remove_node(&self, node: &str, force: bool, accept_loss: bool) -> Result<v1::Node, ClientError> {
        let request = message!(v1::RemoveNodeRequest {
            node: node.to_owned(),
            force,
            accept_loss,
            request_id: request_id(),
        });
        let call = async |c| cluster(c).remove_node(self.request(request.clone())).await;
        required(self.connection.call(Idempotency::Safe, call).await?.node)
    }

    /// Returns all cluster-wide settings and their defaults.
    pub async fn settings(&self) -> Result<v1::GetSettingsResponse, ClientError> {
        let request = v1::GetSettingsRequest::default();
        let call = async |c| SettingsServiceClient::new(c).get_settings(self.request(request)).await;
        self.connection.call(Idempotency::Safe, call).await
    }

    /// Changes the cluster-wide settings that are present in `changes`, and returns all settings.
    pub async fn set_settings(&self, changes: v1::SettingValues) -> Result<v1::SettingValues, ClientError> {
        let request = message!(v1::SetSettingsRequest {
            settings: Some(changes),
            request_id: request_id(),
        });
        let call = async |c| {
            SettingsServiceClient::new(c)
                .set_settings(self.request(request.clone()))
                .await
        };
        required(self.connection.call(Idempotency::Safe, call).await?.settings)
    }

    /// Returns the active cluster version, and the versions that the nodes support.
    pub async fn upgrade(&self) -> Result<v1::Upgrade, ClientError> {
        let request = v1::GetUpgradeRequest::default();
        let call = async |c| UpgradeServiceClient::new(c).get_upgrade(self.request(request)).await;
        required(self.connection.call(Idempotency::Safe, call).await?.upgrade)
    }

    /// Holds, releases or finishes an upgrade.
    pub async fn update_upgrade(&self, action: v1::UpgradeAction) -> Result<v1::Upgrade, ClientError> {
        self.send_upgrade(message!(v1::UpdateUpgradeRequest { action: action.into() }))
            .await
    }

    /// Finishes an upgrade. The streams in `one_replica`, each named as `NAMESPACE/NAME`, gain no replicas.
    pub async fn finish_upgrade(&self, one_replica: Vec<String>) -> Result<v1::Upgrade, ClientError> {
        let action = v1::UpgradeAction::Finish.into();
        self.send_upgrade(message!(v1::UpdateUpgradeRequest { action, one_replica }))
            .await
    }

    async fn send_upgrade(&self, request: v1::UpdateUpgradeRequest) -> Result<v1::Upgrade, ClientError> {
        let call = async |c| {
            UpgradeServiceClient::new(c)
                .update_upgrade(self.request(request.clone()))
                .await
        };
        required(self.connection.call(Idempotency::Safe, call).await?.upgrade)
    }

    /// Returns the actions that the placement planner would take now, with the reason for each.
    pub async fn plan(&self) -> Result<v1::PlanResponse, ClientError> {
        let call = async |c| cluster(c).plan(self.request(v1::PlanRequest::default())).await;
        self.connection.call(Idempotency::Safe, call).await
    }
}
