//! Operator commands: leadership transfer, replica moves, node drain and removal, and cluster settings.

use std::time::Duration;

use prost::Message;
use tokio::time::Instant;

use super::status::node_state;
use super::{DEFAULT_TIMEOUT, OperationError, Operations};
use crate::base::RetryClass;
use crate::base::boxed;
use crate::machine::MetaOutcome;
use crate::model::{GroupId, NodeId, ReplicaId, TimeUs, micros};
use crate::placement::{Settings, Step, plan};
use crate::raft::transport::PeerMethod;
use crate::reports::service::{MAX_TRANSFER_TIMEOUT, transfer_leadership};
use crate::reports::{ClusterState, NodeReports};
use crate::wire::{internal as pb, v1};
use crate::{AdminError, Origin};
use pb::meta_command::Op;

/// Timeout for a leadership transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of attempts at a leadership transfer when the leader changes concurrently.
const MAX_TRANSFER_ATTEMPTS: u32 = 5;
const TRANSFER_RETRY_DELAY: Duration = Duration::from_millis(100);

const _: () = assert!(TRANSFER_TIMEOUT.as_micros() <= MAX_TRANSFER_TIMEOUT.as_micros());

/// The shard or Raft group that a command applies to.
#[derive(Debug, Clone)]
pub enum Target {
    Shard(v1::ShardAddress),
    Group(GroupId),
}

impl Operations {
    async fn group_of(&self, target: &Target) -> Result<GroupId, OperationError> {
        match target {
            Target::Shard(address) => self.find_shard(address).await,
            Target::Group(group) => Ok(*group),
        }
    }

    /// Returns the node that leads the group.
    async fn find_leader(&self, record: &pb::GroupRecord) -> Result<NodeId, OperationError> {
        let group = GroupId::new(record.group_id);
        if self.groups().get(group).is_some_and(|g| g.status().is_leader) {
            return Ok(self.node());
        }
        let call = pb::NodeReportCall {
            groups: vec![record.group_id],
            ..pb::NodeReportCall::default()
        };
        let nodes = record.replicas.iter().map(|r| NodeId::new(r.node_id)).collect();
        let led = |gathered: &NodeReports| ClusterState::new(gathered).leader(group).is_some();
        let gathered = self.gatherer.collect(nodes, &call, DEFAULT_TIMEOUT, led).await;
        let picture = ClusterState::new(&gathered);
        if let Some((node, _)) = picture.leader(group) {
            return Ok(node);
        }
        let names = self.names();
        let report = picture.group(record, &|n| names.get(n), &|_| None);
        Err(OperationError::Leaderless {
            group,
            have: report.quorum_have,
            voters: report.voters,
            need: report.quorum_need,
        })
    }

    /// Transfers leadership of a group to the node `to`, or to any suitable voter if `to` is empty.
    #[boxed]
    pub async fn step_down(&self, target: &Target, to: &str) -> Result<v1::StepDownResponse, OperationError> {
        let group = self.group_of(target).await?;
        let to = match to {
            "" => None,
            name => Some(self.find_node(name)?),
        };
        if let Some(to) = to.as_ref().filter(|to| to.state() == pb::NodeState::Draining) {
            return Err(OperationError::Invalid(format!(
                "node {} is drained and cannot lead; run `mainstem node undrain {0}` first",
                to.name
            )));
        }
        let begun = Instant::now();
        let mut tries = 0;
        loop {
            tries += 1;
            let record = self.group_record(group)?;
            let to_replica = match &to {
                None => None,
                Some(node) => Some(replica_on(&record, node)?),
            };
            match self.try_transfer(&record, to_replica).await {
                Ok(mut response) => {
                    response.took_us = micros(begun.elapsed());
                    return Ok(response);
                }
                // The leader has changed, or none is elected yet.
                Err(e) if e.retry_class() == RetryClass::DidNotHappen && tries < MAX_TRANSFER_ATTEMPTS => {
                    tokio::time::sleep(TRANSFER_RETRY_DELAY).await;
                }
                Err(e) => return Err(e),
            }
        }
    }

    async fn try_transfer(
        &self,
        record: &pb::GroupRecord,
        to_replica: Option<u64>,
    ) -> Result<v1::StepDownResponse, OperationError> {
        let group = GroupId::new(record.group_id);
        let leader = self.find_leader(record).await?;
        let transfer = pb::TransferLeader {
            to_replica,
            timeout_us: micros(TRANSFER_TIMEOUT),
        };
        let peers = if leader == self.node() {
            None
        } else {
            self.groups().peers()
        };
        let answer = match peers {
            None => transfer_leadership(self.groups(), group, &transfer).await?,
            Some(peers) => {
                let call = pb::GroupAdminCall {
                    group_id: record.group_id,
                    op: Some(pb::group_admin_call::Op::TransferLeader(transfer)),
                };
                let payload = call.encode_to_vec().into();
                let answer = peers
                    .call(
                        leader,
                        PeerMethod::GroupAdmin,
                        payload,
                        TRANSFER_TIMEOUT + DEFAULT_TIMEOUT,
                    )
                    .await?;
                pb::GroupAdminAnswer::decode(answer).map_err(|e| OperationError::TransferFailed {
                    message: format!("cannot decode the leader's response: {e}"),
                    retry: RetryClass::MayHaveHappened,
                })?
            }
        };
        let node = |replica: u64| {
            record
                .replicas
                .iter()
                .find(|r| r.replica_id == replica)
                .map(|r| r.node_id)
        };
        Ok(v1::StepDownResponse {
            group_id: record.group_id,
            from_node: leader.get(),
            to_node: answer.leader_replica.and_then(node).unwrap_or_default(),
            term: answer.term,
            took_us: 0,
        })
    }

    /// Replaces one replica of a group with a replica on another node. Returns as soon as the change is recorded in the
    /// catalog.
    pub async fn move_replica(
        &self,
        target: &Target,
        from: &str,
        to: &str,
        whole_group: bool,
        origin: Origin,
    ) -> Result<v1::MoveReplicaResponse, OperationError> {
        let group = self.group_of(target).await?;
        if group == GroupId::META {
            return Err(OperationError::Invalid(
                "the catalog has a replica on every node and cannot be moved; to change its leader, run `mainstem \
                 shard leader step-down --group 1`"
                    .into(),
            ));
        }
        let (from, to) = (self.find_node(from)?, self.find_node(to)?);
        let record = self.group_record(group)?;
        // The client may be retrying after a lost response.
        if let Some(MetaOutcome::GroupChanged(planned)) = self.control.catalog.cached_outcome(&origin.request_id)?
            && planned.group_id == record.group_id
            && planned.replicas.iter().any(|r| r.node_id == to.node_id)
        {
            return Ok(self.move_planned(&planned));
        }
        let replica = replica_on(&record, &from)?;
        if record.replicas.iter().any(|r| r.node_id == to.node_id) {
            return Err(OperationError::ReplicaThere { group, node: to.name });
        }
        if to.state() != pb::NodeState::Active {
            return Err(OperationError::Invalid(format!(
                "node {} is not active and cannot receive replicas",
                to.name
            )));
        }
        if record.pooled && record.shards > 1 && !whole_group && matches!(target, Target::Shard(_)) {
            return Err(OperationError::Shared {
                group,
                shards: record.shards,
            });
        }
        let outcome = self
            .control
            .catalog
            .propose_as(
                origin,
                Op::PlanReplicaChange(pb::PlanReplicaChange {
                    group_id: record.group_id,
                    base_epoch: record.epoch,
                    add_nodes: vec![to.node_id],
                    remove_replicas: vec![replica],
                    reason: pb::ChangeReason::Move.into(),
                    why: format!("an operator requested a move from {} to {}", from.name, to.name),
                }),
            )
            .await?;
        let MetaOutcome::GroupChanged(record) = outcome else {
            return Err(outcome_error(outcome));
        };
        Ok(self.move_planned(&record))
    }

    fn move_planned(&self, record: &pb::GroupRecord) -> v1::MoveReplicaResponse {
        let gathered = NodeReports::default();
        let names = self.names();
        let report = ClusterState::new(&gathered).group(record, &|n| names.get(n), &|_| None);
        v1::MoveReplicaResponse {
            group_id: record.group_id,
            // The change has not started, so it is not waiting for anything yet.
            change: report.change.map(|change| v1::ReplicaChangeReport {
                waiting_for: String::new(),
                ..change
            }),
        }
    }

    async fn change_node(&self, origin: Origin, op: Op) -> Result<v1::Node, OperationError> {
        let outcome = self.control.catalog.propose_as(origin, op).await?;
        let MetaOutcome::NodeChanged(record) = outcome else {
            return Err(outcome_error(outcome));
        };
        let gathered = self
            .gatherer
            .collect_all(&pb::NodeReportCall::default(), DEFAULT_TIMEOUT)
            .await;
        let mut nodes = self.nodes_of(&gathered, true);
        let at = nodes.iter().position(|node| node.node_id == record.node_id);
        let mut node = at.map(|at| nodes.swap_remove(at)).unwrap_or_default();
        // Use the node record from the command's outcome, because this node's copy of the catalog may not include the
        // change yet.
        node.node_id = record.node_id;
        node.name = record.name.clone();
        node.set_state(node_state(&record));
        Ok(node)
    }

    /// Drains a node: moves its replicas, or only the leadership of its Raft groups, to other nodes. A drained node
    /// receives no new replicas and is not chosen as a leader.
    #[boxed]
    pub async fn drain_node(&self, node: &str, leaders_only: bool, origin: Origin) -> Result<v1::Node, OperationError> {
        let node_id = self.find_node(node)?.node_id;
        let drain = pb::DrainNode { node_id, leaders_only };
        self.change_node(origin, Op::DrainNode(drain)).await
    }

    /// Ends a drain, so that the node can receive replicas and leadership again.
    #[boxed]
    pub async fn undrain_node(&self, node: &str, origin: Origin) -> Result<v1::Node, OperationError> {
        let node_id = self.find_node(node)?.node_id;
        self.change_node(origin, Op::UndrainNode(pb::UndrainNode { node_id }))
            .await
    }

    /// Permanently removes a node from the cluster.
    #[boxed]
    pub async fn remove_node(
        &self,
        node: &str,
        force: bool,
        accept_loss: bool,
        origin: Origin,
    ) -> Result<v1::Node, OperationError> {
        // Catch up first, because a stale copy of the catalog could resolve the name to a node that has since been
        // replaced.
        self.control.catch_up().await?;
        let node_id = match self.control.catalog.cached_outcome(&origin.request_id)? {
            // The client is retrying after a lost response.
            Some(MetaOutcome::NodeChanged(removed)) if removed.name == node => removed.node_id,
            Some(_) | None => self.find_node(node)?.node_id,
        };
        let call = pb::NodeReportCall {
            no_groups: true,
            ..pb::NodeReportCall::default()
        };
        let gathered = self.gatherer.collect_all(&call, DEFAULT_TIMEOUT).await;
        let remove = pb::RemoveNode {
            node_id,
            force,
            accept_loss,
            unreachable_nodes: gathered.unresponsive.keys().map(|node| node.get()).collect(),
            keep_removed: true,
            // The catalog leader fills in the remaining fields.
            ..pb::RemoveNode::default()
        };
        self.change_node(origin, Op::RemoveNode(remove)).await
    }

    /// Updates the cluster settings. Unset fields keep their values.
    pub async fn update_settings(
        &self,
        update: pb::UpdateSettings,
        origin: Origin,
    ) -> Result<Settings, OperationError> {
        let outcome = self
            .control
            .catalog
            .propose_as(origin, Op::UpdateSettings(update))
            .await?;
        let MetaOutcome::ClusterChanged(cluster) = outcome else {
            return Err(outcome_error(outcome));
        };
        let settings = Settings::of(&cluster);
        tracing::info!(?settings, "updated the cluster settings");
        Ok(settings)
    }

    /// Returns the actions that the placement planner would take now, based on fresh node reports.
    #[boxed]
    pub async fn plan(&self) -> v1::PlanResponse {
        let gathered = self
            .gatherer
            .collect_all(&pb::NodeReportCall::default(), DEFAULT_TIMEOUT)
            .await;
        let now = self.reporter.clock.monotonic_us();
        let reports = self.gatherer.for_planner(&gathered, now);
        let shape = self.view().shape().unwrap_or_default();
        let actions = plan(&shape, &reports, TimeUs::new(now));
        let names = self.names();
        v1::PlanResponse {
            actions: actions
                .into_iter()
                .map(|action| v1::PlannedAction {
                    no_node: matches!(action.step, Step::Hold { no_node: true, .. }),
                    action: action.step.describe(&|node| names.get(node)),
                    why: action.why,
                    blocked_by: action.blocked.unwrap_or_default(),
                    group_id: action.step.group().map(|g| g.get()),
                })
                .collect(),
            silent_nodes: self.unresponsive_nodes(&gathered, &names),
        }
    }
}

fn replica_on(record: &pb::GroupRecord, node: &pb::NodeRecord) -> Result<u64, OperationError> {
    let replica = record.replicas.iter().find(|r| r.node_id == node.node_id);
    replica
        .map(|replica| ReplicaId::new(replica.replica_id).get())
        .ok_or_else(|| OperationError::NoReplicaThere {
            group: GroupId::new(record.group_id),
            node: node.name.clone(),
        })
}

/// Converts the outcome of a catalog command into an error, for a command that was rejected or had an unexpected
/// result.
pub(crate) fn outcome_error(outcome: MetaOutcome) -> OperationError {
    if let MetaOutcome::Rejected(refusal) = outcome {
        return OperationError::Admin(AdminError::Refused(refusal));
    }
    OperationError::Admin(AdminError::NotReady(
        "the catalog returned an unexpected response to a command".into(),
    ))
}
