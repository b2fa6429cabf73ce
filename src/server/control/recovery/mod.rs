//! Recovers a cluster from its surviving nodes.
//!
//! The node that receives a request coordinates one step, and keeps no state. It derives the step from a survey of all
//! survivors, so any node can continue an interrupted recovery.
//!
//! 1. **Fence.** Each survivor ends all contact with the lost nodes, and records them in its file `removed-nodes`, with
//!    the IDs that lost entries may have assigned. It could otherwise form a second quorum with nodes that return.
//! 2. **Rescue the catalog.** If the catalog has no quorum, its best replica appends the rescue, the removal of the
//!    lost nodes, and a membership in which it is the only voter. Otherwise the removal is an ordinary entry.
//! 3. **Choose.** One catalog entry names the best replica of each group without a quorum, and begins a writer epoch in
//!    the group's streams.
//! 4. **Rescue the groups.** The reconciler of each chosen node appends the shards' new settings, and then the
//!    membership, so that no message is stored before the new epoch. The other survivors become learners.
//!
//! The last step follows from the catalog, so it finishes without the command. The term of its membership shows a
//! replica that it has been rescued, so a stale catalog cannot make it the only voter again.
//!
//! | Rejected alternative | Reason |
//! |---|---|
//! | Run a command on each stopped survivor | The operator would have to compare the logs of every group. |
//! | Make all survivors voters | A lagging replica would block publishes until it has caught up. |
//! | Replace a lost shard by an empty one | Its stream would look complete, and could not be restored under its name. |

mod choice;
mod local;
mod plan;

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use futures_util::future::join_all;

use self::choice::Choice;
use self::plan::{Plan, Surveys};
use crate::base::boxed;
use crate::base::reason::{self, Reason};
use crate::machine::MetaOutcome;
use crate::model::NodeId;
use crate::model::node_name::{self, Known};
use crate::view::View;
use crate::wire::internal::{self as pb, meta_command::Op};
use crate::wire::v1;
use crate::{AdminError, Control, Origin};

/// Timeout for a node to show that it is running.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a node to survey its data.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(20);

/// A recovery cannot proceed. Nodes are named in lists that `--lost` accepts.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error("node {name:?} was not found; the nodes are: {members}")]
    UnknownNode { name: String, members: String },
    #[error("node {0} is running, so it is not lost")]
    Running(String),
    #[error(
        "these nodes do not respond: {silent}. Start every node that still has its disk. If they are permanently lost, \
         pass `--lost {all}`"
    )]
    Unresponsive { silent: String, all: String },
    #[error("node {node} cannot survey its data: {detail}")]
    Survey { node: String, detail: String },
    #[error("no surviving node has a readable copy of the catalog; export the messages with `mainstem extract`")]
    NoCatalog,
    #[error("node {node} has a newer copy of the catalog: repeat the command with `--server {address}`")]
    NewerCatalog { node: String, address: String },
    #[error(
        "node {0} is running, and joined while this node was offline: repeat the command with that node as `--server`"
    )]
    Unlisted(NodeId),
    #[error(transparent)]
    Catalog(#[from] AdminError),
}

impl RecoveryError {
    pub fn reason(&self) -> Reason {
        match self {
            Self::UnknownNode { .. } => reason::NODE_NOT_FOUND,
            Self::Running(_) | Self::NoCatalog => reason::BAD_CHANGE,
            Self::Unresponsive { .. } => reason::NO_QUORUM,
            Self::Survey { .. } | Self::NewerCatalog { .. } | Self::Unlisted(_) => reason::NOT_READY,
            Self::Catalog(error) => error.reason(),
        }
    }
}

fn names<'a>(nodes: impl IntoIterator<Item = &'a pb::NodeRecord>) -> String {
    Vec::from_iter(nodes.into_iter().map(|node| node.name.as_str())).join(",")
}

/// The nodes of the cluster, as the request divides them.
struct Nodes {
    survivors: Vec<pb::NodeRecord>,
    lost: Vec<pb::NodeRecord>,
    /// The IDs of the lost nodes and of the removed ones.
    gone: Vec<u64>,
    /// The IDs of any nodes that only the lost catalog knows.
    forgotten: Range<u64>,
}

impl Nodes {
    fn resolve(view: &View, lost: &[String]) -> Result<Self, RecoveryError> {
        let all = view.nodes();
        let is_removed = |node: &pb::NodeRecord| node.state() == pb::NodeState::Removed;
        let members = || all.iter().filter(|node| !is_removed(node));
        let known = all.iter().map(|node| Known {
            id: NodeId::new(node.node_id),
            name: &node.name,
            removed: is_removed(node),
        });
        let mut gone = Vec::from_iter(all.iter().filter(|node| is_removed(node)).map(|node| node.node_id));
        for name in lost {
            let id = node_name::find(name.trim(), known.clone()).ok_or_else(|| RecoveryError::UnknownNode {
                name: name.clone(),
                members: names(members()),
            })?;
            gone.push(id.get());
        }
        let (lost, survivors) = members().cloned().partition(|node| gone.contains(&node.node_id));
        Ok(Self {
            survivors,
            lost,
            gone,
            forgotten: 0..0,
        })
    }
}

impl Control {
    /// Returns the plan of a recovery. If the request accepts the loss, also performs its next step.
    #[boxed]
    pub async fn recover(
        &self,
        request: v1::RecoverRequest,
        origin: Origin,
    ) -> Result<v1::RecoverResponse, RecoveryError> {
        let view = &*self.local.view;
        let mut nodes = Nodes::resolve(view, &request.lost_nodes)?;
        self.check_lost(&nodes).await?;
        let mut surveys = self.survey(&nodes.survivors, Vec::new()).await?;
        let plan = Plan::new(view, &surveys);
        self.check_catalog(&plan).await?;
        if plan.catalog().is_some_and(|(_, has_quorum)| !has_quorum) {
            // A rescue forgets the nodes that joined after the surviving catalog ends, and never assigns their IDs.
            let highest = view.nodes().iter().map(|node| node.node_id).max().unwrap_or(0);
            nodes.forgotten = view.cluster().unwrap_or_default().next_node_ids(highest);
        }
        if request.accept_loss {
            // Without contact with the lost nodes, no group that needs them can commit after this survey.
            let fenced = nodes.gone.iter().copied().chain(nodes.forgotten.clone());
            surveys = self.survey(&nodes.survivors, fenced.collect()).await?;
        }
        let plan = Plan::new(view, &surveys);
        let (catalog, has_quorum) = plan.catalog().ok_or(RecoveryError::NoCatalog)?;
        let (command, shards) = (plan.command(), plan.shards());
        let is_recovering = |shard: &v1::ShardRecovery| shard.state() == v1::ShardRecoveryState::Recovering;
        let is_settled = command.is_none() && !plan.is_recovering() && !shards.iter().any(is_recovering);
        let response = v1::RecoverResponse {
            lost_nodes: BTreeMap::from_iter(nodes.lost.iter().map(|node| (node.node_id, node.name.clone()))),
            catalog: (!has_quorum).then(|| v1::CatalogRecovery {
                node: view.node_name(catalog.node),
                contact_us: catalog.replica.contact_us,
            }),
            shards,
            access_mode: view.access().mode().into(),
            is_done: has_quorum && nodes.lost.is_empty() && is_settled,
            unchecked_copies: Vec::new(),
        };
        if !request.accept_loss {
            return Ok(response);
        }
        if !has_quorum {
            self.rescue_catalog(&catalog, &plan, nodes.gone, origin).await?;
        } else if !nodes.lost.is_empty() {
            let removal = pb::RemoveLostNodes {
                node_ids: response.lost_nodes.keys().copied().collect(),
                catalog_voter: 0,
            };
            self.commit(Op::RemoveLostNodes(removal), origin).await?;
        } else if let Some(command) = command {
            self.commit(Op::RecoverGroups(command), origin).await?;
        }
        Ok(response)
    }

    /// Checks that exactly the lost nodes do not respond.
    async fn check_lost(&self, nodes: &Nodes) -> Result<(), RecoveryError> {
        let pongs = self.catalog.liveness.ping_nodes(&[], PING_TIMEOUT).await;
        let responds = |node: &&pb::NodeRecord| {
            let id = NodeId::new(node.node_id);
            id == self.local.facts.node || pongs.iter().any(|(responder, _)| *responder == id)
        };
        if let Some(node) = nodes.lost.iter().find(responds) {
            return Err(RecoveryError::Running(node.name.clone()));
        }
        let silent = Vec::from_iter(nodes.survivors.iter().filter(|node| !responds(node)));
        if silent.is_empty() {
            return Ok(());
        }
        Err(RecoveryError::Unresponsive {
            silent: names(silent.iter().copied()),
            all: names(nodes.lost.iter().chain(silent)),
        })
    }

    /// Checks that this node's catalog is as recent as any survivor's, because it decides the plan and the caller's rights.
    async fn check_catalog(&self, plan: &Plan<'_>) -> Result<(), RecoveryError> {
        let (_, has_quorum) = plan.catalog().ok_or(RecoveryError::NoCatalog)?;
        if has_quorum {
            return Ok(self.catalog.barrier().await?);
        }
        match plan.newer_catalog(self.local.facts.node) {
            None => plan
                .unlisted_node()
                .map_or(Ok(()), |node| Err(RecoveryError::Unlisted(node))),
            Some(node) => Err(RecoveryError::NewerCatalog {
                node: self.local.view.node_name(node),
                address: self.local.view.client_address(node).unwrap_or_default(),
            }),
        }
    }

    async fn survey(&self, survivors: &[pb::NodeRecord], fenced_nodes: Vec<u64>) -> Result<Surveys, RecoveryError> {
        let call = pb::RecoveryCall {
            fenced_nodes,
            rescue: None,
        };
        let calls = survivors.iter().map(async |node| {
            let node = NodeId::new(node.node_id);
            Ok((node, self.call_survivor(node, call.clone()).await?))
        });
        join_all(Vec::from_iter(calls)).await.into_iter().collect()
    }

    async fn call_survivor(&self, node: NodeId, call: pb::RecoveryCall) -> Result<pb::RecoverySurvey, RecoveryError> {
        let detail = match self.node_calls().call(self, node, call, SURVEY_TIMEOUT).await {
            Some(survey) if survey.error.is_empty() => return Ok(survey),
            Some(survey) => survey.error,
            None => "it does not respond".to_owned(),
        };
        let node = self.local.view.node_name(node);
        Err(RecoveryError::Survey { node, detail })
    }

    async fn rescue_catalog(
        &self,
        choice: &Choice<'_>,
        plan: &Plan<'_>,
        fenced_nodes: Vec<u64>,
        origin: Origin,
    ) -> Result<(), RecoveryError> {
        let rescue = Some(pb::CatalogRescue {
            recovery: Some(choice.recovery),
            learners: plan.catalog_replicas(),
            by: origin.actor,
        });
        let call = pb::RecoveryCall { fenced_nodes, rescue };
        self.call_survivor(choice.node, call).await.map(drop)
    }

    async fn commit(&self, op: Op, origin: Origin) -> Result<(), AdminError> {
        if let MetaOutcome::Rejected(rejection) = self.catalog.propose_as(origin, op).await? {
            return Err(AdminError::Refused(rejection));
        }
        Ok(())
    }
}
